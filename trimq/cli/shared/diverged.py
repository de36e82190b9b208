"""The messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.admin.times import utc
from trimq.cli.output import echo, fail, print_json, print_table, with_client
from trimq.errors import RecordError
from trimq.platform import open_private
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.message.record import Record


__all__ = ["file_argument", "list_messages", "resend"]

_BODY_SHOWN = 40

file_argument: Callable[[Any], Any] = click.argument(
    "file", type=click.Path(path_type=Path, exists=True, dir_okay=False)
)


def _read(file: Path) -> list[Record]:
    from trimq.message.record import unpack_records

    try:
        return unpack_records(file.read_bytes())
    except (OSError, RecordError) as error:
        fail(f"cannot read diverged messages from {file}: {error}")


def list_messages(file: Path, as_json: bool) -> None:
    from trimq.backup.restore import body_of, unique_id
    from trimq.message import properties

    records = _read(file)
    if as_json:
        print_json(
            [
                {
                    "topic": record.topic.decode(),
                    "queue": record.queue_id,
                    "id": unique_id(record),
                    "stored": utc(record.store_ms),
                    "properties": properties.parse(record.properties),
                    "body_base64": b64encode(body_of(record)).decode(),
                }
                for record in records
            ]
        )
        return
    rows = [
        (
            record.topic.decode(),
            record.queue_id,
            unique_id(record),
            utc(record.store_ms),
            body_of(record)[:_BODY_SHOWN].decode(errors="backslashreplace"),
        )
        for record in records
    ]
    print_table(["topic", "queue", "id", "stored", "body"], rows)


def resend(namesrv: str, file: Path, group: str, as_json: bool) -> None:
    from trimq.backup import diverged

    records = _read(file)
    result = with_client(namesrv, lambda mq: diverged.resend(mq, records, group))
    if as_json:
        left = {"skipped": result.skipped, "outdated": result.outdated, "unsent": len(result.unsent)}
        print_json({"resent": result.stored, "present": result.present, **left})
    else:
        echo(f"{plural(result.stored, 'message')} resent")
        if result.present:
            echo(f"{plural(result.present, 'transaction')} left out: already committed again")
        if result.outdated:
            echo(f"{plural(result.outdated, 'message')} of compacted topics left out: their keys have newer values")
    problems = []
    if result.skipped:
        count = plural(result.skipped, "record")
        problems.append(f"skipped {count} of retries, transactions or other system topics: see diverged list")
    if result.unsent:
        advice = _save_unsent(file, [record for record, _ in result.unsent])
        problems.append(f"{plural(len(result.unsent), 'message')} failed: {result.unsent[0][1].message} ({advice})")
    if problems:
        fail("; ".join(problems))


def _save_unsent(file: Path, records: Sequence[Record]) -> str:
    """Write the records to a file of their own, and return what to do next."""
    from trimq.message.record import iter_records

    rest, positions = file.with_name(f"{file.name}.unsent"), {record.position for record in records}
    try:
        data = file.read_bytes()
        with open(rest, "wb", opener=open_private) as out:
            out.writelines(data[it.at : it.at + it.size] for it in iter_records(data) if it.position in positions)
    except OSError as error:
        return f"cannot save them: {error}. Another run stores the others again"
    return f"fix the cause, and resend only {rest}"
