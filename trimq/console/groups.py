"""The pages and actions for consumer groups."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from operator import itemgetter
from typing import Any

import trio

from trimq.admin.consumers import Lag, Member, Members, replayed_and_skipped
from trimq.admin.session import in_parallel, optional
from trimq.client.client import Client
from trimq.client.model import Queue, Start
from trimq.console.arguments import Arguments, Row, integer, matching, needed, paged, queue_text, time
from trimq.console.traffic import Traffic, total
from trimq.errors import BadRequest, TrimqError

__all__ = ["GroupPages"]

MEMBER_S = 2.0
"""Timeout for a member's running info."""
_NO_MEMBERS = Members([], "", "", "", {}, [])
_SORT_KEYS: dict[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"].lower(),
    **{name: itemgetter(name) for name in ("lag", "members", "retries", "topics")},
    "trend": lambda row: row["trend"] or 0,
    "consumed": lambda row: row["consumed"] or 0,
    "age": lambda row: (bool(row["since"]), -row["since"]),
}


class GroupPages:
    def __init__(self, client: Client, traffic: Traffic) -> None:
        self._admin = client.admin
        self._own_id = client.instance.client_id
        self._traffic = traffic

    async def groups(self, arguments: Arguments) -> Row:
        """Return one page of the consumer groups that match `q`, totals over all pages, and the connected producers."""
        now, matches = await self._traffic.current(), matching(arguments)
        groups, rates = await self._admin.list_groups(system=bool(arguments.get("system"))), self._traffic.rates()
        rows = [
            {"enabled": it.enabled, **_summary(now.groups.get(it.name) or Lag(it.name, []), rates(("group", it.name)))}
            for it in groups
            if matches(it.name)
        ]

        async def add_members(row: Row) -> None:
            members = await self._members(row["name"])
            row |= {"members": len(members.members), "warnings": members.warnings}

        if arguments.get("sort", "").endswith("members"):  # costs a request per group, so only for sorting
            await in_parallel(rows, add_members)
        page = paged(rows, arguments, "-lag", _SORT_KEYS)
        await in_parallel([row for row in page["rows"] if "members" not in row], add_members)
        totals = {name: total(rows, name) for name in ("lag", "consumed", "retries")}
        return {**page, "totals": totals, "producers": await self._producers()}

    async def _members(self, group: str) -> Members:
        with optional(group):
            return await self._admin.group_members(group)
        return _NO_MEMBERS

    async def _producers(self) -> list[Row]:
        with optional("producers"):
            found = [each for each in await self._admin.producers() if each.client_id != self._own_id]
            return [
                {"group": it.group, "id": it.client_id, "address": it.host, "language": it.language} for it in found
            ]
        return []

    async def group(self, arguments: Arguments) -> Row:
        admin, name = self._admin, needed(arguments, "name")
        info, lag, members = await admin.group_info(name), await admin.lag(name), await self._members(name)
        assigned: dict[Queue, str] = {}

        async def describe(member: Member) -> Row:
            row: Row = {"id": member.client_id, "address": member.address, "language": member.language}
            with suppress(TrimqError), trio.move_on_after(MEMBER_S):  # not every client provides running info
                report = await admin.running_info(name, member.client_id)
                if report.pops:
                    return row
                assigned.update({Queue(it.topic, it.brokerName, it.queueId): member.client_id for it in report.queues})
                row["queues"] = sum(assigned.get(each.queue) == member.client_id for each in lag.queues)
                row["failed"] = sum(each.consumeFailedMsgs for each in report.statuses.values())
                row["took"] = max((it.consumeRT for it in report.statuses.values() if it.consumeOKTPS), default=None)
            return row

        dead = {"letters": 0, "open": 0}
        with optional("dead letters"):
            for each in await admin.dead_letter_queues(name):
                dead = {"letters": each.total, "open": each.open}
        return {
            **_summary(lag, self._traffic.rates()(("group", name))),
            "members": await in_parallel(members.members, describe),
            "filters": members.subscriptions,
            "warnings": members.warnings,
            "queues": [
                {
                    "topic": each.queue.topic,
                    "queue": queue_text(each.queue),
                    "end": each.end_offset,
                    "at": each.consumer_offset,
                    "lag": each.messages,
                    "since": each.behind_since_ms,
                    "member": assigned.get(each.queue, ""),
                }
                for each in lag.queues
            ],
            "settings": {"enabled": info.enabled, "retries": info.max_retries},
            "dead": dead,
        }

    async def preview_reset(self, arguments: Arguments) -> Row:
        group, topic = needed(arguments, "group"), needed(arguments, "topic")
        changes = await self._admin.preview_reset(group, topic, _position(needed(arguments, "to")))
        again, skipped = replayed_and_skipped(changes)
        return {
            "rows": [
                {"queue": queue_text(it.queue), "now": it.current, "new": it.new, "moves": it.moves} for it in changes
            ],
            "again": again,
            "skipped": skipped,
        }

    async def reset(self, arguments: Arguments) -> Row:
        group, topic = needed(arguments, "group"), needed(arguments, "topic")
        offsets = await self._admin.reset(group, topic, to=_position(needed(arguments, "to")))
        self._traffic.offsets_moved(group, topic)
        return {"queues": len(offsets)}

    async def enable(self, arguments: Arguments) -> None:
        """Pause or resume a consumer group."""
        await self._admin.update_group(needed(arguments, "group"), enabled=arguments.get("on") == "yes", create=False)

    async def create_group(self, arguments: Arguments) -> Row:
        """Create a consumer group, or change the `retries` of an existing one."""
        name = needed(arguments, "name")
        await self._admin.update_group(name, max_retries=integer(arguments, "retries", -1, 1_000, default=16))
        return {"name": name}

    async def clone(self, arguments: Arguments) -> None:
        source, name = needed(arguments, "group"), needed(arguments, "name")
        if any(each.name == name for each in await self._admin.list_groups(system=True)):
            raise BadRequest(f"consumer group {name} already exists", advice="choose another name, or reset that group")
        topics = (await self._admin.lag(source)).topics
        await self.create_group(arguments)
        for topic in topics:  # one by one, which needs no right on other topics
            await self._admin.clone(source, name, topic)

    async def delete_group(self, arguments: Arguments) -> None:
        await self._admin.delete_group(needed(arguments, "group"))

    async def stack(self, arguments: Arguments) -> str:
        group, client = needed(arguments, "group"), needed(arguments, "client")
        return (await self._admin.running_info(group, client, stacks=True)).stacks


def _summary(lag: Lag, rates: Row) -> Row:
    return {
        "name": lag.group,
        "topics": lag.topics,
        "lag": lag.messages,
        "since": lag.oldest_ms,
        "retries": lag.retries,
        "trend": None if rates["produced"] is None else rates["produced"] - rates["consumed"],
        **rates,
    }


def _position(text: str) -> datetime | Start:
    """Parse `first`, `last`, or milliseconds since the Unix epoch."""
    return Start.FIRST if text == "first" else Start.LAST if text == "last" else time(text)
