"""Cron schedules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from trimq.cli.output import echo, fail, print_json, print_table, with_client

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.history import Schedule


__all__ = ["create", "delete", "print_schedules"]


def print_schedules(found: Sequence[Schedule], as_json: bool) -> None:
    if as_json:
        print_json([{**asdict(each), "due": each.due.isoformat()} for each in found])
    else:
        rows = [[s.topic, s.name, s.cron, s.zone, f"{s.due:%Y-%m-%d %H:%M:%S}", s.group] for s in found]
        print_table(["topic", "name", "cron", "zone", "next (UTC)", "broker"], rows)


def create(
    namesrv: str, topic: str, name: str, cron: str, body: str, zone: str, tag: str | None, as_json: bool
) -> None:
    content = body.encode("utf-8", "surrogateescape")
    made = with_client(namesrv, lambda mq: mq.repeat(topic, content, name=name, cron=cron, zone=zone, tag=tag))
    print_schedules([made], as_json)


async def delete(admin: Admin, topic: str, name: str, as_json: bool) -> None:
    if not await admin.cancel_schedule(topic, name):
        fail(f"topic {topic} has no schedule {name}: see trimq schedule list")
    if as_json:
        print_json({"name": name, "cancelled": True})
    else:
        echo(f"{name}: cancelled")
