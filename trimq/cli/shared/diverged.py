"""The messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.admin.times import utc
from trimq.cli.output import echo, fail, print_json, print_table, with_client
from trimq.errors import RecordError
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
    resent = with_client(namesrv, lambda mq: diverged.resend(mq, records, group))
    skipped = len(records) - resent
    if as_json:
        print_json({"resent": resent, "skipped": skipped})
    else:
        echo(f"{plural(resent, 'message')} resent")
    if skipped:
        fail(f"skipped {plural(skipped, 'record')} of retries, transactions or other system topics: see diverged list")
