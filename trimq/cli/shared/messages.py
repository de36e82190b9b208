"""Stored and delayed messages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from trimq.cli.output import body_fields, echo, fail, print_json, print_table
from trimq.errors import NoRoute
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.messages import Track
    from trimq.client.model import Received


__all__ = [
    "cancel_delayed",
    "existing",
    "fields",
    "list_delayed",
    "print_message",
    "print_tracks",
    "require_known",
    "show",
    "stamp",
    "trace",
    "track",
    "track_rows",
]


def fields(found: Received) -> dict[str, Any]:  # Any: JSON values
    return {
        "id": found.id,
        "offset_id": found.offset_id,
        "topic": found.queue.topic,
        "broker": found.queue.group,
        "queue": found.queue.id,
        "offset": found.offset,
        "tag": found.tag,
        "keys": list(found.keys),
        "attempt": found.attempt,
        "born": stamp(found.born_ms),
        "born_host": found.born_host,
        "stored": stamp(found.stored_ms),
        "properties": dict(found.all_properties),
        **body_fields(found.body),
    }


def stamp(millis: int) -> str:
    return (
        datetime.fromtimestamp(millis / 1000, tz=UTC).isoformat(sep=" ", timespec="milliseconds").removesuffix("+00:00")
    )


async def existing(admin: Admin, id: str, topic: str) -> Received:
    found = await admin.message(id, topic)
    if found is None:
        elsewhere = "it may have expired, or not be due yet: see trimq message delayed"
        advice = elsewhere if topic else "for a unique id, pass its topic with -t"
        raise NoRoute(f"message {id} not found", advice=advice)
    return found


def track_rows(tracks: Sequence[Track]) -> list[dict[str, str]]:
    return [{"group": each.group, "track": each.kind.value, "detail": each.detail} for each in tracks]


def require_known(tracks: Sequence[Track]) -> None:
    if unknown := [each for each in tracks if each.kind.value == "UNKNOWN"]:
        fail(f"cannot determine whether {', '.join(each.group for each in unknown)} consumed it: {unknown[0].detail}")


def print_tracks(tracks: Sequence[Track]) -> None:
    print_table(["group", "status", "detail"], [list(each.values()) for each in track_rows(tracks)])


def print_message(found: Received) -> None:
    shown = fields(found)
    properties = shown.pop("properties")
    rows = [[name, " ".join(value) if isinstance(value, list) else value] for name, value in shown.items()]
    print_table(
        ["field", "value"], [*rows[:-1], *([f"  {name}", value] for name, value in properties.items()), rows[-1]]
    )


async def show(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    found = await existing(admin, id, topic)
    if as_json:
        print_json(fields(found))
    else:
        print_message(found)


async def track(admin: Admin, id: str, topic: str, as_json: bool) -> None:
    tracks = await admin.track(await existing(admin, id, topic))
    if as_json:
        print_json(track_rows(tracks))
    else:
        print_tracks(tracks)
    require_known(tracks)


async def trace(admin: Admin, id: str, trace_topic: str, as_json: bool) -> None:
    found = await admin.trace(id, trace_topic)
    if as_json:
        print_json([asdict(each) for each in found])
        return
    print_table(
        ["step", "group", "topic", "at (UTC)", "ms", "ok", "attempt", "host"],
        [
            [s.what, s.group, s.topic, stamp(s.at_ms) if s.at_ms else "", s.cost_ms, s.success, s.attempt, s.host]
            for s in found
        ],
    )


async def list_delayed(admin: Admin, topic: str | None, count: int, as_json: bool) -> None:
    found = (await admin.timers(topic, limit=count))[:count]
    if as_json:
        print_json([{**asdict(each), "due": each.due.isoformat(), "sent": each.sent.isoformat()} for each in found])
        return
    print_table(
        ["due (UTC)", "topic", "broker", "queue", "id", "keys", "bytes", "rolled"],
        [
            [f"{t.due:%Y-%m-%d %H:%M:%S}", t.topic, t.group, t.queue, t.id, " ".join(t.keys), t.body_bytes, t.rolled]
            for t in found
        ],
    )


async def cancel_delayed(admin: Admin, topic: str, ids: tuple[str, ...], as_json: bool) -> None:
    ids = tuple(dict.fromkeys(ids))
    done = await admin.cancel_timers(topic, ids)
    results = [{"id": wanted, "cancelled": cancelled} for wanted, cancelled in zip(ids, done, strict=True)]
    if as_json:
        print_json(results)
    else:
        for result in results:
            echo(f"{result['id']}: {'cancelled' if result['cancelled'] else 'not pending'}")
    missed = sum(not result["cancelled"] for result in results)
    if missed:
        fail(f"could not cancel {missed} of {plural(len(results), 'message')}: not pending")
