"""Cron schedules, cuts and past offsets.

Each schedule is kept by one replica group of its topic. A cut has a part in every replica group.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from zlib import crc32

import anyio

from trimq.admin.base import AdminBase
from trimq.admin.session import Session, in_parallel
from trimq.admin.topics import queue_offsets, topic_table
from trimq.client.encoding import BODY_BYTES_MAX, is_postponed, prepare
from trimq.client.model import Message, Queue, from_ms, to_ms
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, Denied, NoRoute
from trimq.message.names import check_group, check_topic, is_system_topic, retry_topic
from trimq.wire.body.base import decode_body
from trimq.wire.body.history import CutRow, Places, RestoredCut
from trimq.wire.body.timers import ScheduleRow
from trimq.wire.codes import RequestCode

__all__ = [
    "Cut",
    "HistoryAdmin",
    "Schedule",
    "StoredSchedule",
    "cut_places",
    "cuts_at",
    "get_schedule",
    "put_schedule",
    "restore_cut",
    "schedules_at",
]

SEARCH_PAUSE_S = 0.05


@dataclass(frozen=True, slots=True, order=True)
class Schedule:
    """A message that the brokers send again and again."""

    topic: str
    name: str
    group: str
    """The replica group that keeps it."""
    cron: str
    zone: str
    due: datetime
    """Its next occurrence."""


@dataclass(frozen=True, slots=True)
class Cut:
    """A named place in the log of each replica group."""

    name: str
    at: datetime
    groups: Sequence[str]
    missing: Sequence[str]
    """Replica groups that should have it too: making it was broken off, or they are gone."""


@dataclass(frozen=True, slots=True)
class StoredSchedule:
    """A schedule with its message, as a broker keeps it."""

    topic: str
    name: str
    cron: str
    zone: str
    properties: str
    flag: int
    body: bytes


class HistoryAdmin(AdminBase):
    """The calls of `Admin` for schedules, cuts and past offsets."""

    async def set_schedule(self, message: Message, name: str, cron: str, zone: str = "UTC") -> Schedule:
        """Create or replace a schedule; see `Client.repeat`."""
        if is_postponed(message) or message.order_key or message.lite_topic:
            raise BadRequest("a repeating message has neither a delay nor an order_key or lite_topic")
        topic, routes = check_topic(message.topic), self._instance.routes
        outgoing = prepare(message, BODY_BYTES_MAX + 1)
        if await routes.refresh(topic) is None:
            await BrokerApi(self._instance).create_missing(topic)
        groups = [each.group for each in await self._schedule_copies(topic, name)][:1]
        groups = groups or sorted({routes.owner(queue) for queue in (await routes.route(topic)).write_queues})
        if not groups:
            raise NoRoute(f"no queue of {topic!r} may be written", advice="check the permission of topic and broker")
        group = groups[crc32(name.encode()) % len(groups)]
        stored = StoredSchedule(topic, name, cron, zone, outgoing.properties, message.flag, outgoing.body)
        await put_schedule(self._routed, group, stored)
        # Somebody who saw another route may have chosen another group. All keep the first by name.
        copies = await self._schedule_copies(topic, name)
        await self._delete_schedules(copies[1:])
        if not copies:
            raise NoRoute(f"the schedule {name} was cancelled meanwhile, or {group} left", advice="declare it again")
        return copies[0]

    async def schedules(self, topic: str | None = None) -> Sequence[Schedule]:
        """The cron schedules (`Client.repeat`) of one topic, or of all."""
        await self._routed.require_all(topic=topic or "")
        found = await self._schedules(topic or "")
        if not found:
            await self._require_visible(topic or "")
        return found

    async def cancel_schedule(self, topic: str, name: str) -> bool:
        """End a schedule; False if the topic has none of this name."""
        copies = await self._schedule_copies(check_topic(topic), name)
        await self._delete_schedules(copies)
        if not copies:
            await self._require_visible(topic)
        return bool(copies)

    async def _require_visible(self, topic: str) -> None:
        """Raise unless an empty list means that there are no schedules: brokers omit what the account may not see."""
        group = (await self._every_group(topic))[0]
        if topic:
            await queue_offsets(self._routed, topic, group)
        elif reason := await self._routed.inspect_refusal(group):
            names = (await topic_table(self._routed, group)).topicConfigTable
            if all(is_system_topic(name) or name.endswith("_REPLY_TOPIC") for name in names):
                raise Denied(f"{group} refuses: {reason}")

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

    async def create_cut(self, name: str) -> Cut:
        """Give a name to the present ends of all queues: in each replica group, to one place of its log."""
        groups = await self._every_group()
        if any(cut.name == name for cut in await self.cuts()):
            raise BadRequest(f"there is a cut {name} already", advice="delete it, or choose another name")
        ext = {"name": name, "token": str(self._instance.rng.getrandbits(53)), "groups": " ".join(groups)}
        for group in groups:  # in one order, so that of two who choose the same name one gets all groups
            await self._routed.request(group, RequestCode.CREATE_CUT, ext)
        return await self._cut(name)

    async def cuts(self) -> Sequence[Cut]:
        """All cuts, the oldest first."""
        rows: dict[tuple[str, int], dict[str, CutRow]] = {}
        for group in await self._running_groups():
            for row in await cuts_at(self._routed, group):
                rows.setdefault((row.name, row.token), {})[group] = row
        found: list[Cut] = []
        for parts in rows.values():
            first = next(iter(parts.values()))
            found.append(Cut(first.name, from_ms(first.atMs), list(parts), sorted(first.groups - parts.keys())))
        return sorted(found, key=lambda cut: (cut.at, cut.name))

    async def delete_cut(self, name: str) -> bool:
        """Forget a cut; False when there is none of this name."""
        groups = [group for cut in await self.cuts() if cut.name == name for group in cut.groups]
        for group in groups:
            await self._routed.request(group, RequestCode.DELETE_CUT, {"name": name})
        await self._every_group()  # a group that is down may still have it
        return bool(groups)

    async def _cut(self, name: str) -> Cut:
        found = [cut for cut in await self.cuts() if cut.name == name]
        if not found:
            raise BadRequest(f"there is no cut {name}", advice="check its name")
        if missing := [group for cut in found for group in cut.missing]:
            raise BadRequest(f"the cut {name} lacks {', '.join(missing)}", advice="start that group, or delete the cut")
        return found[0]

    async def cut_offsets(self, name: str, *topics: str) -> Mapping[Queue, int]:
        """The first offset after a cut in each queue of these topics, or of all."""
        await self._cut(name)
        return await self._all_queues(await self._places(RequestCode.READ_CUT, {"name": name}), topics)

    async def offsets_at(self, group: str, at: datetime, *topics: str) -> Mapping[Queue, int]:
        """What a consumer group had committed at a time, in these topics or in all that it reads.

        0 for a queue that it had not begun. Raises `BadRequest` when the log does not reach back far enough.
        """
        ext = {"consumerGroup": group, "timestamp": str(to_ms(at)), "topics": " ".join(topics)}
        parts = await self._places(RequestCode.QUERY_PAST_OFFSETS, ext)
        if not any(part.offsets for part in parts):
            where = f" in {', '.join(topics)}" if topics else ""
            raise BadRequest(f"consumer group {group} had no offsets{where} at {at}", advice="check name and time")
        return await self._all_queues(parts, topics)

    async def _places(self, code: int, ext: dict[str, str]) -> list[Places]:
        return await in_parallel(await self._every_group(), lambda group: _places(self._routed, group, code, ext))

    async def _all_queues(self, parts: Sequence[Places], topics: Sequence[str]) -> dict[Queue, int]:
        """An offset for every queue of these topics, or of all that are named: 0 where none is told."""
        known = {topic for part in parts for topic in part.topics}
        if unknown := sorted(set(topics) - known):
            raise BadRequest(f"no offsets are known of {', '.join(unknown)}", advice="check the topic's name")
        routes = await in_parallel(sorted(topics or known), self._instance.routes.whole)
        offsets = dict.fromkeys(sorted(queue for route in routes for queue in route.read_queues), 0)
        for topic, group, number, offset in (row for part in parts for row in part.offsets):
            if (queue := Queue(topic, group, number)) in offsets:
                offsets[queue] = max(offsets[queue], offset)  # each group that a logical queue was in tells of it
        return offsets

    async def replay(self, group: str, offsets: Mapping[Queue, int]) -> None:
        """Have a new consumer group begin at what `cut_offsets` or `offsets_at` gave.

        Raises `BadRequest` and sets nothing when messages from there on are deleted, or the group stands elsewhere in
        one of the queues. A call that was broken off may be repeated.
        """
        api = BrokerApi(self._instance)

        async def check(queue: Queue) -> None:
            if (await api.stands(group, queue))[0] not in (None, offsets[queue]):
                raise BadRequest(f"consumer group {group} reads {queue.topic} already", advice="name a new group")
            if (gone := await api.first_offset(queue) - offsets[queue]) > 0:
                raise BadRequest(
                    f"{gone} messages of {queue} that the replay needs are deleted",
                    advice="choose other topics, or begin later",
                )

        check_group(group)
        await in_parallel(offsets, check)
        await in_parallel(offsets.items(), lambda each: api.commit(group, *each))
        # Tools find a consumer group by the route of its retry topic, which brokers register a moment later.
        with anyio.move_on_after(1 if offsets else 0):
            while await self._instance.namesrv.route(retry_topic(group)) is None:  # noqa: ASYNC110
                await anyio.sleep(0.02)


async def schedules_at(session: Session, group: str, topic: str = "") -> list[Schedule]:
    """The schedules that one replica group keeps, for a topic or for all."""
    response = await session.request(group, RequestCode.LIST_SCHEDULES, {"topic": topic})
    rows = decode_body(response.body, list[ScheduleRow])
    return [Schedule(row.topic, row.name, group, row.cron, row.zone, from_ms(row.dueMs)) for row in rows]


async def get_schedule(session: Session, schedule: Schedule) -> StoredSchedule | None:
    """None if it has been cancelled."""
    topic, name = schedule.topic, schedule.name
    response = await session.request(schedule.group, RequestCode.GET_SCHEDULE, {"topic": topic, "name": name})
    if "cron" not in (ext := response.ext):
        return None
    properties = ext.get("properties", "")
    return StoredSchedule(topic, name, ext["cron"], ext["zone"], properties, int(ext["flag"]), bytes(response.body))


async def put_schedule(session: Session, group: str, schedule: StoredSchedule) -> None:
    ext = {key: str(getattr(schedule, key)) for key in ("topic", "name", "cron", "zone", "properties", "flag")}
    await session.request(group, RequestCode.PUT_SCHEDULE, ext, schedule.body)


async def cuts_at(session: Session, group: str) -> list[CutRow]:
    return decode_body((await session.request(group, RequestCode.LIST_CUTS)).body, list[CutRow])


async def cut_places(session: Session, group: str, name: str) -> Places:
    """The ends of one replica group's queues at a cut."""
    return await _places(session, group, RequestCode.READ_CUT, {"name": name})


async def restore_cut(session: Session, group: str, cut: RestoredCut) -> None:
    await session.request(group, RequestCode.RESTORE_CUT, body=cut.to_json())


async def _places(session: Session, group: str, code: int, ext: Mapping[str, str]) -> Places:
    """A broker searches its log in steps, and continues when the request is repeated."""
    while (places := Places.from_json((await session.request(group, code, ext)).body)).more:  # noqa: ASYNC110
        await anyio.sleep(SEARCH_PAUSE_S)
    return places
