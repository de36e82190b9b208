"""Messages that are in no queue of their topic yet: delayed ones, retries, and undecided transactions.

Every broker hands out what waits at a delay level; only trimq says which timed messages still wait. These can be
copied. The others are counted, so that a command can say what it leaves behind.
"""

# ruff: noqa: RUF012  (msgspec gives each value a dict of its own)

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Sequence

import anyio
import msgspec

from trimq.admin.messages import transactions_at
from trimq.admin.replica_groups import is_trimq, stats_at
from trimq.admin.session import if_supported, in_parallel
from trimq.admin.topics import queue_offsets
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.client.pull_consumer import PullConsumer
from trimq.errors import BadInput, NoRoute
from trimq.message.names import LOGICAL_GROUP, TRANSIT_TOPIC
from trimq.message.properties import get
from trimq.message.record import Record, iter_records
from trimq.wire.body import fastjson
from trimq.wire.body.base import Body, decode_body
from trimq.wire.body.timers import TimedMessage, TimerList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import ViewMessageHeader

__all__ = ["LEVELS_TOPIC", "Waiting", "destination"]

LEVELS_TOPIC = "SCHEDULE_TOPIC_XXXX"
REVIVE_PREFIX = "rmq_sys_REVIVE_LOG_"
"""With the cluster's name, the topic for which RocketMQ keeps pops and acknowledgements as timers."""
TRANSIT_S = 10.0
"""So long a group may bring none of its messages in transit home."""
AT_ONCE = 32
VIEW_MAX = 256
VIEW_BYTES = 256 << 10
"""Timed messages, and roughly their bytes, to fetch with one request."""
HALVES = {"topic": "RMQ_SYS_TRANS_HALF_TOPIC", "queueId": "0"}


class _Delivered(Body, frozen=True, kw_only=True):
    offsetTable: dict[int, int] = {}
    """Delay level → messages delivered."""


class _Timer(Body, frozen=True, kw_only=True):
    count: int = 0


class _Timers(Body, frozen=True, kw_only=True):
    timingCount: dict[str, _Timer] = {}


def destination(record: Record, broker: str) -> Queue:
    """Where a waiting message goes at its time."""
    queue = get(record.properties, b"REAL_QID") or b""
    return Queue(_topic(record.properties), broker, int(queue) if queue.isdigit() and len(queue) < 10 else 0)


def _topic(properties: bytes) -> str:
    return (get(properties, b"REAL_TOPIC") or b"").decode(errors="replace")


class Waiting:
    """What waits at one broker name. What waits for logical queues is counted by the groups that took it."""

    def __init__(self, mq: Client, broker: str) -> None:
        self._mq = mq
        self._session = mq.admin.session
        self._broker = broker
        self.unread = 0
        """After `read`: timed messages that the broker does not hand out."""

    async def count(self) -> int:
        """How many wait for their time at most, of all topics."""
        if self._broker == LOGICAL_GROUP:
            return sum([len(await each._in_transit()) for each in await self._groups()])
        levels = sum(map(len, (await self._levels()).values()))
        if await is_trimq(self._session, self._broker):
            return levels + TimerList.from_json((await self._request(RequestCode.LIST_TIMERS, maxNum="1")).body).waiting
        timers = await self._rocketmq_timers()
        return levels + sum(count for topic, count in timers.items() if not topic.startswith(REVIVE_PREFIX))

    async def undecided(self) -> int:
        """Open transactions of all topics. Apache's brokers count a decided one until their next check."""
        if self._broker == LOGICAL_GROUP:
            return 0
        ours = await if_supported(transactions_at(self._session, self._broker))
        if ours is not None:
            return ours.open
        done = await self._try(RequestCode.QUERY_CONSUMER_OFFSET, consumerGroup="CID_RMQ_SYS_TRANS", **HALVES)
        end = await self._request(RequestCode.GET_MAX_OFFSET, **HALVES)
        return max(0, int(end.ext["offset"]) - (int(done.ext["offset"]) if done else 0))

    async def has_unsettled_pops(self, reader: PullConsumer, cluster: str) -> bool:
        """Whether a RocketMQ broker may still redeliver a popped message. trimq's offsets never pass such a message.

        RocketMQ advances the offset when it delivers, and writes a checkpoint. That waits in a timer for the invisible
        time, and then in the revive topic, whose reader moves what was not acknowledged to a retry topic.
        """
        topic = REVIVE_PREFIX + cluster
        if self._broker == LOGICAL_GROUP or await is_trimq(self._session, self._broker):
            return False
        if (await self._rocketmq_timers()).get(topic):
            return True
        for queue, bounds in (await queue_offsets(self._session, topic, self._broker) or {}).items():
            ext = {"consumerGroup": "CID_RMQ_SYS_REVIVE_GROUP", "topic": topic, "queueId": str(queue.queueId)}
            done = await self._try(RequestCode.QUERY_CONSUMER_OFFSET, **ext, setZeroIfNotFound="false")
            # The offset is that of the last checkpoint that was handled. Acknowledgements may follow it for ever.
            at = max(bounds.minOffset, int(done.ext["offset"]) + 1 if done else 0)
            while at < bounds.maxOffset:
                got = await reader.read_stored(Queue(topic, self._broker, queue.queueId), at, max=1024, wait=0)
                if got.next_offset <= at or any(get(it.properties, b"TAGS") == b"ck" for it in iter_records(got.body)):
                    return True
                at = got.next_offset
        return False

    async def read(self, reader: PullConsumer, topics: Container[str]) -> AsyncIterator[bytes]:
        """The record of each message for these topics that waits now, and still does when this ends; some more."""
        if self._broker == LOGICAL_GROUP:
            for group in await self._groups():
                async for record in group.read(reader, topics):
                    yield record
                self.unread += group.unread
                await group._arrived()
            return
        for number, offsets in (await self._levels()).items():
            queue, at = Queue(LEVELS_TOPIC, self._broker, number), offsets.start
            while at < offsets.stop:
                got = await reader.read_stored(queue, at, max=min(offsets.stop - at, 4096), wait=0)
                if got.next_offset <= at:
                    raise BadInput(f"{queue} gives nothing at {at}", advice="trimq doctor looks for the reason")
                at = got.next_offset
                for head in iter_records(got.body):
                    if _topic(head.properties) in topics:
                        yield got.body[head.at : head.at + head.size]
        if not await is_trimq(self._session, self._broker):
            self.unread = sum(count for topic, count in (await self._rocketmq_timers()).items() if topic in topics)
            return
        positions = [each.position for each in await self._timers() if each.topic in topics]
        self.unread = positions.count(-1)
        known = [position for position in positions if position >= 0]
        at, per_request = 0, 1
        while at < len(known):
            end = min(len(known), at + AT_ONCE * per_request)
            chunks = [known[first : min(end, first + per_request)] for first in range(at, end, per_request)]
            largest = 1
            for records in await in_parallel(chunks, self._records):
                for record in records:
                    largest = max(largest, len(record))
                    yield record
            at, per_request = end, max(1, min(VIEW_MAX, VIEW_BYTES // largest, 8 * per_request))

    async def _groups(self) -> list[Waiting]:
        return [Waiting(self._mq, group.name) for group in (await self._mq.admin.cluster()).groups]

    async def _in_transit(self) -> range:
        """Offsets of the messages that have waited here, and are on their way to another group."""
        for row in (await queue_offsets(self._session, TRANSIT_TOPIC, self._broker) or {}).values():
            return range(row.minOffset, row.maxOffset)
        return range(0)

    async def _arrived(self) -> None:
        """Wait until what is in transit now is in its queues."""
        left, since = await self._in_transit(), anyio.current_time()
        while left:
            await anyio.sleep(0.1)
            if (start := (await self._in_transit()).start) > left.start:
                left, since = range(start, left.stop), anyio.current_time()
            elif anyio.current_time() - since > TRANSIT_S:
                raise NoRoute(
                    f"{len(left)} messages of {self._broker} do not reach their logical queues",
                    advice="its log says why",
                )

    async def _records(self, positions: Sequence[int]) -> list[bytes]:
        """A broker returns the first one at least; earlier versions never more."""
        records: list[bytes] = []
        while rest := positions[len(records) :]:
            header = ViewMessageHeader(offset=rest[0], more=",".join(map(str, rest[1:])))
            body = (await self._request(RequestCode.VIEW_MESSAGE_BY_ID, **header.to_ext())).body
            found = [body[head.at : head.at + head.size] for head in iter_records(body)]
            if not found:
                raise BadInput(f"{self._broker} returns no message at {rest[0]}", advice="run trimq doctor")
            records += found
        return records

    async def _timers(self) -> list[TimedMessage]:
        """The broker may move a message to a page that was read already, so a second walk looks for moved ones."""
        found: list[TimedMessage] = []
        seen: dict[tuple[str, int], int] = {}
        for walk in range(2):
            after = None
            while after != "":
                page = await self._request(RequestCode.LIST_TIMERS, maxNum="1000", after=after or "")
                after = page.ext.get("next", "")
                for each in TimerList.from_json(page.body).messages:
                    before = seen.get((each.msgId, each.dueMs))
                    if before is None or (not walk and before == each.rolled):  # or one object that was sent twice
                        seen[each.msgId, each.dueMs] = each.rolled
                        found.append(each)
        return found

    async def _levels(self) -> dict[int, range]:
        """Queue of each delay level → the offsets that are not delivered."""
        if await is_trimq(self._session, self._broker):
            figures = await stats_at(self._session, self._broker)
            delivered = {
                int(key.rpartition("_")[2]): int(value.partition(",")[0])
                for key, value in figures.items()
                if key.startswith("scheduleMessageOffset_")
            }
        else:
            table = fastjson.parse((await self._request(RequestCode.GET_ALL_DELAY_OFFSET)).body)
            delivered = msgspec.convert(table, _Delivered, strict=False).offsetTable
        return {
            mq.queueId: range(max(at.minOffset, delivered.get(mq.queueId + 1, 0)), at.maxOffset)
            for mq, at in (await queue_offsets(self._session, LEVELS_TOPIC, self._broker) or {}).items()
        }

    async def _rocketmq_timers(self) -> dict[str, int]:
        """By topic; RocketMQ has them from 5.0 on."""
        response = await self._try(RequestCode.GET_TIMER_METRICS)
        timers = decode_body(response.body, _Timers).timingCount if response else {}
        return {topic: max(0, each.count) for topic, each in timers.items()}

    async def _request(self, code: RequestCode, **ext: str) -> Command:
        return await self._session.request(self._broker, code, ext)

    async def _try(self, code: RequestCode, **ext: str) -> Command | None:
        response = await self._mq.instance.call(self._broker, Command(code=code, ext=ext))
        return response if response.code == ResponseCode.SUCCESS else None
