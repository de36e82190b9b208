"""Validation of what a browser sends. Every argument of a page or an action is a string."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from trimq.client.model import Queue
from trimq.errors import BadRequest
from trimq.message.names import LOGICAL_GROUP

__all__ = [
    "LOGICAL_LABEL",
    "PAGE_SIZE",
    "Arguments",
    "Row",
    "integer",
    "matching",
    "needed",
    "paged",
    "queue_of",
    "queue_text",
    "time",
]

Arguments = Mapping[str, str]
Row = dict[str, Any]  # Any: any JSON value
PAGE_SIZE = 25
LOGICAL_LABEL = "logical"
"""Shown in place of the pseudo broker name of logical queues, as on the command line."""


def needed(arguments: Arguments, name: str) -> str:
    if not arguments.get(name):
        raise BadRequest(f"{name} is missing", advice="")
    return arguments[name]


def integer(arguments: Arguments, name: str, least: int, most: int, default: int | None = None) -> int:
    if default is not None and not arguments.get(name):
        return default
    text = needed(arguments, name)
    try:
        if least <= (number := int(text)) <= most:
            return number
    except ValueError:
        pass
    raise BadRequest(f"{name} must be a number from {least} to {most}, not {text[:40]!r}", advice="")


def time(text: str) -> datetime:
    """Parse a time given in milliseconds since the Unix epoch."""
    try:
        return datetime.fromtimestamp(int(text) / 1000, tz=UTC)
    except (ValueError, OverflowError, OSError):
        raise BadRequest(f"{text[:40]!r} is not a valid time", advice="") from None


def queue_of(topic: str, text: str) -> Queue:
    """Parse the output of `queue_text`. The caller must resolve `LOGICAL_LABEL`."""
    group, _, number = text.rpartition(":")
    if not group or not number.isdecimal():
        raise BadRequest(f"{text!r} is not a valid queue", advice="use the form broker-a:3")
    return Queue(topic, group, int(number))


def queue_text(queue: Queue) -> str:
    return f"{LOGICAL_LABEL if queue.group == LOGICAL_GROUP else queue.group}:{queue.id}"


def matching(arguments: Arguments) -> Callable[[str], bool]:
    """Return a predicate that tests whether a name contains the filter `q`, ignoring case."""
    word = arguments.get("q", "").strip().lower()
    return lambda name: word in name.lower()


def paged(rows: Sequence[Row], arguments: Arguments, default: str, keys: Mapping[str, Callable[[Row], Any]]) -> Row:
    """Sort the rows and return the requested `page`. `sort` is a name in `keys`, prefixed with "-" for descending."""
    sort = arguments.get("sort") or default
    if (key := keys.get(sort.removeprefix("-"))) is None:
        raise BadRequest(f"cannot sort by {sort[:40]!r}", advice=f"the columns are {', '.join(keys)}")
    page = min(integer(arguments, "page", 1, 1 << 31, default=1), max(1, -(-len(rows) // PAGE_SIZE)))
    ordered = sorted(rows, key=key, reverse=sort.startswith("-"))
    shown = ordered[(page - 1) * PAGE_SIZE : page * PAGE_SIZE]
    return {"rows": shown, "total": len(rows), "page": page, "size": PAGE_SIZE, "sort": sort}
