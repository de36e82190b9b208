"""Cron schedules, savepoints and historical offsets.

Each schedule is stored in one of its topic's replica groups. A savepoint has a part in every replica group. The
protocol and the stored formats call a savepoint a "cut".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from zlib import crc32

import anyio

from trimq.admin.base import AdminBase
from trimq.admin.session import Session, in_parallel
from trimq.admin.topic_requests import queue_offsets, topic_table
from trimq.client.encoding import BODY_BYTES_MAX, is_postponed, prepare
from trimq.client.model import Message, Queue, from_ms, to_ms
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.message.names import check_group, check_topic, is_system_topic, retry_topic
from trimq.plural import plural
from trimq.wire.body.base import decode_body
from trimq.wire.body.history import Places, RestoredSavepoint, SavepointRow
from trimq.wire.body.timers import ScheduleRow
from trimq.wire.codes import RequestCode
from trimq.wire.reasons import Reason

__all__ = [
    "Cut",
    "HistoryAdmin",
    "Savepoint",
    "Schedule",
    "StoredSchedule",
    "get_schedule",
    "put_schedule",
    "restore_savepoint",
    "savepoint_places",
    "savepoints_at",
    "schedules_at",
]

SEARCH_PAUSE_S = 0.05
CREATION_S = 2.0
"""The time for another caller to complete a savepoint, before it counts as abandoned."""


@dataclass(frozen=True, slots=True, order=True)
class Schedule:
    """A cron schedule on which the brokers send a message."""

    topic: str
    name: str
    group: str
    """The replica group that stores the schedule."""
    cron: str
    zone: str
    due: datetime
    """The time of the next occurrence."""


@dataclass(frozen=True, slots=True)
class Cut:
    """A named position in the log of every replica group."""

    name: str
    at: datetime
    groups: Sequence[str]
    missing: Sequence[str]
    """Replica groups that should have the savepoint but do not, because its creation was interrupted or they are down.
    """


Savepoint = Cut
"""The preferred name. The class itself keeps the name under which it was released."""


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule and its message, as stored by a broker."""

    topic: str
    name: str
    cron: str
    zone: str
    properties: str
    flag: int
    body: bytes


class HistoryAdmin(AdminBase):
    """The methods of `Admin` for schedules, savepoints and historical offsets."""

    async def set_schedule(self, message: Message, name: str, cron: str, zone: str = "UTC") -> Schedule:
        """Create or replace a schedule; see `Client.repeat`."""
        if is_postponed(message) or message.order_key or message.lite_topic:
            raise BadRequest("a message on a cron schedule cannot have a delay, order_key or lite_topic")
        topic, routes = check_topic(message.topic), self._instance.routes
        outgoing = prepare(message, BODY_BYTES_MAX + 1)
        if await routes.refresh(topic) is None:
            await BrokerApi(self._instance).create_missing(topic)
        known = (await self._schedule_copies(topic, name))[:1]
        writable = sorted({routes.owner(queue) for queue in (await routes.route(topic)).write_queues})
        if not (known or writable):
            raise NoRoute(f"topic {topic!r} has no writable queue", advice="check the topic and broker permissions")
        chosen = writable[crc32(name.encode()) % len(writable)] if writable else ""
        group = known[0].group if known else chosen
        stored = StoredSchedule(topic, name, cron, zone, outgoing.properties, message.flag, outgoing.body)
        try:
            await put_schedule(self._routed, group, stored)
        except BadRequest as error:
            if error.reason != Reason.READ_ONLY or chosen in ("", group):
                raise
            # Its replica group is being drained, and sends no more occurrences. So none is sent twice.
            known = [each for each in await self._schedule_copies(topic, name) if each.group == group]
            overdue = [each.due for each in known if to_ms(each.due) <= self._instance.clock.wall_ms()]
            await put_schedule(self._routed, group := chosen, stored, min(overdue, default=None))
            await self._delete_schedules(known)
        # A concurrent caller with a different route may have chosen another replica group. Every caller keeps the copy
        # in the first replica group by name.
        copies = await self._schedule_copies(topic, name)
        await self._delete_schedules(copies[1:])
        if not copies:
            raise NoRoute(f"schedule {name} was cancelled concurrently, or {group} went down", advice="set it again")
        return copies[0]

    async def schedules(self, topic: str | None = None) -> Sequence[Schedule]:
        """Return the cron schedules (see `Client.repeat`) of one topic, or of all topics.

        For example:

            for schedule in await mq.admin.schedules("reports"):
                print(schedule.name, schedule.cron, schedule.due)
        """
        await self._routed.require_all(topic=topic or "")
        found = await self._schedules(topic or "")
        if not found:
            await self._require_visible(topic or "")
        return found

    async def cancel_schedule(self, topic: str, name: str) -> bool:
        """Cancel a schedule. Returns False if the topic has no schedule with this name.

            await mq.admin.cancel_schedule("reports", "morning")

        Raises `NoRoute` if a replica group of the topic is down, because it may have a copy.
        """
        copies = await self._schedule_copies(check_topic(topic), name)
        await self._delete_schedules(copies)
        await self._routed.require_all(topic=topic)
        if not copies:
            await self._require_visible(topic)
        return bool(copies)

    async def _require_visible(self, topic: str) -> None:
        """Raise `Denied` if an empty list of schedules may be due to the account's rights."""
        group = (await self._every_group(topic))[0]
        if topic:
            await queue_offsets(self._routed, topic, group)
        elif reason := await self._routed.inspect_refusal(group):
            names = (await topic_table(self._routed, group)).topicConfigTable
            if all(is_system_topic(name) or name.endswith("_REPLY_TOPIC") for name in names):
                raise Denied(f"{group} denied the request: {reason}")

    async def _schedules(self, topic: str) -> list[Schedule]:
        if topic:
            groups = [group.name for group in (await self._instance.routes.whole(topic)).groups]
        else:
            groups = await self._running_groups()
        return sorted([each for group in groups for each in await schedules_at(self._routed, group, topic)])

    async def _schedule_copies(self, topic: str, name: str) -> list[Schedule]:
        return [each for each in await self._schedules(topic) if each.name == name]

    async def _delete_schedules(self, copies: Sequence[Schedule]) -> None:
        for each in copies:
            await self._routed.request(
                each.group, RequestCode.DELETE_SCHEDULE, {"topic": each.topic, "name": each.name}
            )

    async def create_savepoint(self, name: str) -> Savepoint:
        """Create a savepoint at the current end of all queues. Raises `BadRequest` if the name is in use.

        In each replica group, the savepoint is a single position in the log. It replaces one of this name that an
        interrupted call left in only some replica groups.
        """
        groups = await self._every_group()
        found = [savepoint for savepoint in await self._savepoints(groups) if savepoint.name == name]
        if any(savepoint.missing for savepoint in found):
            await anyio.sleep(CREATION_S)
            found = [savepoint for savepoint in await self._savepoints(groups) if savepoint.name == name]
        if not all(set(savepoint.missing) & set(groups) for savepoint in found):
            raise BadRequest(f"savepoint {name} already exists", advice="delete it, or choose another name")
        if found:
            await self.delete_savepoint(name)
        ext = {"name": name, "token": str(self._instance.rng.getrandbits(53)), "groups": " ".join(groups)}
        for group in groups:  # fixed order, so that one of two callers racing for a name gets all replica groups
            await self._routed.request(group, RequestCode.CREATE_CUT, ext)
        return await self._savepoint(name)

    async def savepoints(self) -> Sequence[Savepoint]:
        """Return all savepoints, oldest first. Each lists the replica groups that are down as `missing`."""
        if not (found := await self._savepoints(await self._running_groups())):
            await self._routed.require_all()
        return found

    async def _savepoints(self, groups: Sequence[str]) -> list[Savepoint]:
        rows: dict[tuple[str, int], dict[str, SavepointRow]] = {}
        for group in groups:
            for row in await savepoints_at(self._routed, group):
                rows.setdefault((row.name, row.token), {})[group] = row
        found: list[Savepoint] = []
        for parts in rows.values():
            first = next(iter(parts.values()))
            found.append(Savepoint(first.name, from_ms(first.atMs), list(parts), sorted(first.groups - parts.keys())))
        return sorted(found, key=lambda savepoint: (savepoint.at, savepoint.name))

    async def delete_savepoint(self, name: str) -> bool:
        """Delete a savepoint. Returns False if it does not exist."""
        groups = [
            group for savepoint in await self.savepoints() if savepoint.name == name for group in savepoint.groups
        ]
        for group in groups:
            await self._routed.request(group, RequestCode.DELETE_CUT, {"name": name})
        await self._every_group()  # a replica group that is down may still have it
        return bool(groups)

    async def _savepoint(self, name: str) -> Savepoint:
        found = [savepoint for savepoint in await self.savepoints() if savepoint.name == name]
        if not found:
            await self._routed.require_all()
            raise BadRequest(f"savepoint {name} does not exist", advice="check the name")
        if missing := [group for savepoint in found for group in savepoint.missing]:
            raise BadRequest(
                f"savepoint {name} is missing from {', '.join(missing)}",
                advice="start that replica group, or delete the savepoint",
            )
        return found[0]

    async def savepoint_offsets(self, name: str, *topics: str) -> Mapping[Queue, int]:
        """Return the first offset after a savepoint in each queue of these topics, or of all topics."""
        await self._savepoint(name)
        return await self._all_queues(await self._places(RequestCode.READ_CUT, {"name": name}), topics)

    async def create_cut(self, name: str) -> Savepoint:
        """An alias of `create_savepoint`."""
        return await self.create_savepoint(name)

    async def cuts(self) -> Sequence[Savepoint]:
        """An alias of `savepoints`."""
        return await self.savepoints()

    async def delete_cut(self, name: str) -> bool:
        """An alias of `delete_savepoint`."""
        return await self.delete_savepoint(name)

    async def cut_offsets(self, name: str, *topics: str) -> Mapping[Queue, int]:
        """An alias of `savepoint_offsets`."""
        return await self.savepoint_offsets(name, *topics)

    async def offsets_at(self, group: str, at: datetime, *topics: str) -> Mapping[Queue, int]:
        """Return the offsets that a consumer group had committed at a time, in these topics or in all that it reads.

        The offset is 0 for a queue that the group had not started reading. Raises `BadRequest` if the log does not go
        back far enough.
        """
        ext = {"consumerGroup": group, "timestamp": str(to_ms(at)), "topics": " ".join(topics)}
        parts = await self._places(RequestCode.QUERY_PAST_OFFSETS, ext)
        if not any(part.offsets for part in parts):
            where = f" in {', '.join(topics)}" if topics else ""
            raise BadRequest(
                f"consumer group {group} had no offsets{where} at {at}", advice="check the name and the time"
            )
        return await self._all_queues(parts, topics)

    async def _places(self, code: int, ext: dict[str, str]) -> list[Places]:
        return await in_parallel(await self._every_group(), lambda group: _places(self._routed, group, code, ext))

    async def _all_queues(self, parts: Sequence[Places], topics: Sequence[str]) -> dict[Queue, int]:
        """Return an offset for every queue of `topics` (default: all topics in `parts`), 0 where none is reported."""
        known = {topic for part in parts for topic in part.topics}
        if unknown := sorted(set(topics) - known):
            raise BadRequest(f"no offsets found for {', '.join(unknown)}", advice="check the topic name")
        routes = await in_parallel(sorted(topics or known), self._instance.routes.whole)
        offsets = dict.fromkeys(sorted(queue for route in routes for queue in route.read_queues), 0)
        for topic, group, number, offset in (row for part in parts for row in part.offsets):
            if (queue := Queue(topic, group, number)) in offsets:
                offsets[queue] = max(offsets[queue], offset)  # reported by every past owner of a logical queue
        return offsets

    async def replay(self, group: str, offsets: Mapping[Queue, int]) -> None:
        """Start a new consumer group at the offsets returned by `savepoint_offsets` or `offsets_at`.

            await mq.admin.create_savepoint("before-release")
            await mq.admin.replay("billing-again", await mq.admin.savepoint_offsets("before-release", "orders"))

        Raises `BadRequest` and changes nothing if messages from those offsets on have been deleted, or if the group
        already has a different offset in one of the queues. An interrupted call is safe to retry.
        """
        api = BrokerApi(self._instance)

        async def check(queue: Queue) -> None:
            if (await api.group_position(group, queue))[0] not in (None, offsets[queue]):
                raise BadRequest(f"consumer group {group} already reads {queue.topic}", advice="use a new group name")
            if (gone := await api.first_offset(queue) - offsets[queue]) > 0:
                raise BadRequest(
                    f"cannot replay {queue}: it no longer has the first {plural(gone, 'message')}",
                    advice="choose other topics or a later starting point",
                )

        check_group(group)
        await in_parallel(offsets, check)
        await in_parallel(offsets.items(), lambda each: api.commit(group, *each, set_back=True))
        # Tools find a consumer group by the route of its retry topic, which brokers register a moment later.
        with anyio.move_on_after(1 if offsets else 0):
            while await self._instance.namesrv.route(retry_topic(group)) is None:  # noqa: ASYNC110
                await anyio.sleep(0.02)


async def schedules_at(session: Session, group: str, topic: str = "") -> list[Schedule]:
    """Return the schedules stored in one replica group, for one topic or for all."""
    response = await session.request(group, RequestCode.LIST_SCHEDULES, {"topic": topic})
    rows = decode_body(response.body, list[ScheduleRow])
    return [Schedule(row.topic, row.name, group, row.cron, row.zone, from_ms(row.dueMs)) for row in rows]


async def get_schedule(session: Session, schedule: Schedule) -> StoredSchedule | None:
    """Return a schedule with its message, or None if it has been cancelled."""
    topic, name = schedule.topic, schedule.name
    response = await session.request(schedule.group, RequestCode.GET_SCHEDULE, {"topic": topic, "name": name})
    if "cron" not in (ext := response.ext):
        return None
    properties = ext.get("properties", "")
    return StoredSchedule(topic, name, ext["cron"], ext["zone"], properties, int(ext["flag"]), bytes(response.body))


async def put_schedule(session: Session, group: str, schedule: StoredSchedule, due: datetime | None = None) -> None:
    ext = {key: str(getattr(schedule, key)) for key in ("topic", "name", "cron", "zone", "properties", "flag")}
    ext |= {} if due is None else {"dueMs": str(to_ms(due))}
    await session.request(group, RequestCode.PUT_SCHEDULE, ext, schedule.body)


async def savepoints_at(session: Session, group: str) -> list[SavepointRow]:
    return decode_body((await session.request(group, RequestCode.LIST_CUTS)).body, list[SavepointRow])


async def savepoint_places(session: Session, group: str, name: str) -> Places:
    """Return the end offsets of one replica group's queues at a savepoint."""
    return await _places(session, group, RequestCode.READ_CUT, {"name": name})


async def restore_savepoint(session: Session, group: str, savepoint: RestoredSavepoint) -> None:
    await session.request(group, RequestCode.RESTORE_CUT, body=savepoint.to_json())


async def _places(session: Session, group: str, code: int, ext: Mapping[str, str]) -> Places:
    """Repeat a request until the broker, which searches its log incrementally, has the complete result."""
    while (places := Places.from_json((await session.request(group, code, ext)).body)).more:  # noqa: ASYNC110
        await anyio.sleep(SEARCH_PAUSE_S)
    return places
