"""Savepoints and the offsets of consumer groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from trimq.cli.output import echo, fail, print_json, print_table, read_time

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.history import Savepoint
    from trimq.client.model import Position, Queue


__all__ = [
    "clone",
    "delete_savepoint",
    "list_savepoints",
    "print_offsets",
    "print_savepoints",
    "read_position",
    "replay",
]


def print_savepoints(savepoints: Sequence[Savepoint], as_json: bool) -> None:
    if as_json:
        print_json([{**asdict(each), "at": each.at.isoformat()} for each in savepoints])
    else:
        rows = [[c.name, f"{c.at:%Y-%m-%d %H:%M:%S}", " ".join(c.groups), " ".join(c.missing)] for c in savepoints]
        print_table(["savepoint", "created (UTC)", "brokers", "missing"], rows)


def print_offsets(offsets: Mapping[Queue, int], as_json: bool) -> None:
    rows = [[queue.topic, queue.group, queue.id, offset] for queue, offset in sorted(offsets.items())]
    if as_json:
        print_json([dict(zip(("topic", "broker", "queue", "offset"), row, strict=True)) for row in rows])
    else:
        print_table(["topic", "broker", "queue", "offset"], rows)


async def list_savepoints(admin: Admin, as_json: bool) -> None:
    """Print the savepoints, and then fail if a replica group is down."""
    print_savepoints(await admin.savepoints(), as_json)
    await admin.session.require_all()


async def delete_savepoint(admin: Admin, name: str, as_json: bool) -> None:
    if not await admin.delete_savepoint(name):
        fail(f"savepoint {name} does not exist: see trimq savepoint list")
    if as_json:
        print_json({"name": name, "deleted": True})
    else:
        echo(f"deleted savepoint {name}")


async def replay(admin: Admin, into: str, offsets: Mapping[Queue, int], as_json: bool) -> None:
    await admin.replay(into, offsets)
    print_offsets(offsets, as_json)


async def clone(admin: Admin, source: str, destination: str, topic: str, as_json: bool) -> None:
    await admin.clone(source, destination, topic)
    if as_json:
        print_json({"source": source, "destination": destination, "topic": topic or None})
    else:
        echo(f"copied the offsets of {source} to {destination}")


def read_position(text: str) -> Position:
    from trimq.client.model import Start

    word = text.strip().lower()
    if word in ("first", "last", "now"):
        return Start.FIRST if word == "first" else Start.LAST
    if word.isascii() and word.isdigit():
        return int(word)
    return read_time(text, "--to")
