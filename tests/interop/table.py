"""Results of the interop tests, by client and feature, and the table of `docs/reference/compatibility.md`.

Every interop test calls `record` before it asserts, so failures are recorded too. Rows are JSON lines in a file next to
the clients' environments, and the last row for a (client, version, feature) wins. `python -m tests.interop.table`
prints them as Markdown. With `--publish`, and at the end of the suite, they are merged into `results.jsonl`, which
keeps the rows that were not run again, and summarised in the manual.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import groupby
from pathlib import Path

__all__ = [
    "FAILED",
    "NOT_TO_BE_HAD",
    "PASSED",
    "Row",
    "clear",
    "markdown",
    "publish",
    "read",
    "record",
    "recorded",
    "section",
    "summary",
]

ROOT = Path(__file__).resolve().parents[2]
DOCUMENT = ROOT / "docs/reference/compatibility.md"
RESULTS = Path(__file__).with_name("results.jsonl")
BEGIN, END = "<!-- compatibility: written by tests/run.sh --interop -->", "<!-- compatibility ends -->"

PASSED = "passed"
FAILED = "failed"
NOT_TO_BE_HAD = "not to be had here"
"""The client is unavailable from this machine's registries. `note` says which package was requested."""

TABLE = Path(os.environ.get("TRIMQ_INTEROP_TABLE", ROOT / ".interop" / "table.jsonl"))
"""Ignored by git, like the environments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The result of one feature with one client."""

    client: str
    """The client's common name, such as `rocketmq-client (Java)` or `ali-ons (npm)`."""
    version: str
    feature: str
    """A short description, such as `send + push, 3 leader kills`."""
    result: str
    """`PASSED`, `FAILED`, `NOT_TO_BE_HAD`, or a test-specific result explained in `note`."""
    messages: int | None = None
    """Messages acknowledged to the client. For all counts, None means not applicable."""
    kills: int | None = None
    """Leaders killed meanwhile."""
    lost: int | None = None
    """Acknowledged and not found in any queue."""
    twice: int | None = None
    """Stored more than once."""
    errors: int | None = None
    """Errors that reached the application."""
    note: str = ""


recorded: list[Row] = []
"""The rows recorded by this process."""


def _line(row: Row) -> str:
    return json.dumps(asdict(row)) + "\n"


def record(row: Row) -> Row:
    """Save and print a row, and return it for the assertions that follow."""
    recorded.append(row)
    TABLE.parent.mkdir(parents=True, exist_ok=True)
    # Write the line in one call, so that concurrent suites do not interleave.
    with TABLE.open("a", encoding="utf-8") as file:
        file.write(_line(row))
    sys.stdout.write("\n" + " ".join(f"{key}={value}" for key, value in asdict(row).items() if value not in (None, "")))
    return row


def read(path: Path | None = None) -> list[Row]:
    """Return the newest row of each (client, version, feature), sorted."""
    path = path or TABLE
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return _newest(Row(**json.loads(line)) for line in lines)


def _newest(rows: Iterable[Row]) -> list[Row]:
    newest = {(row.client, row.version, row.feature): row for row in rows}
    return [newest[key] for key in sorted(newest)]


def clear() -> None:
    """Delete all rows. A full run of the suite starts with this."""
    TABLE.unlink(missing_ok=True)


_HEAD = (
    "| client | version | what it did | result | messages | kills | lost | twice | errors | |",
    "|---|---|---|---|---:|---:|---:|---:|---:|---|",
)


def markdown(rows: Iterable[Row]) -> str:
    """Return the full table, omitting repeated names."""
    lines = [*_HEAD]
    before: tuple[str, str] = ("", "")
    for row in rows:
        names = (row.client, row.version)
        shown = row if names != before else replace(row, client="", version="")
        before = names
        counts = [
            "" if count is None else f"{count:,}"
            for count in (row.messages, row.kills, row.lost, row.twice, row.errors)
        ]
        cells = [shown.client, shown.version, row.feature, row.result, *counts, row.note]
        lines.append("| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def summary(rows: Iterable[Row]) -> str:
    """Return a table with one line for each version of a client.

    Messages and kills are not summed, because one test may record a row for each of its producers and consumers.
    """
    lines = ["| client | version | passed | messages | kills | lost |", "|---|---|---:|---:|---:|---:|"]
    for (client, version), found in groupby(rows, lambda row: (row.client, row.version)):
        each = [row for row in found if row.result != NOT_TO_BE_HAD]
        if each:
            passed = sum(row.result == PASSED for row in each)
            counts = [max(getattr(row, name) or 0 for row in each) for name in ("messages", "kills")]
            counts.append(sum(row.lost or 0 for row in each))
            cells = [client, version, f"{passed} of {len(each)}", *(f"{count:,}" for count in counts)]
            lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def publish(rows: Iterable[Row], document: Path = DOCUMENT, results: Path = RESULTS) -> None:
    """Merge rows into `results`, and write the summary of all results between the document's markers."""
    head, begin, rest = document.read_text(encoding="utf-8").partition(BEGIN)
    _, end, tail = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"{document} has no markers for the table")
    merged = _newest((*read(results), *rows))
    results.write_text("".join(map(_line, merged)), encoding="utf-8")
    document.write_text(f"{head}{section(merged)}{tail}", encoding="utf-8")


def section(rows: Sequence[Row]) -> str:
    """Return the summary with its markers."""
    return f"{BEGIN}\n\n{summary(rows)}\n{END}"


if __name__ == "__main__":
    if sys.argv[1:] == ["--clear"]:
        clear()
    elif sys.argv[1:] == ["--publish"]:
        publish(read())
    else:
        sys.stdout.write(markdown(read()))
