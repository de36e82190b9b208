"""Pending messages that are not yet in a queue of their topic: delayed messages, retries and open transactions.

Any broker serves the messages that wait at a delay level, but only trimq lists its pending timer messages. Those can be
copied. The rest are only counted, so that a command can report what it omits.
"""

# ruff: noqa: RUF012  (msgspec copies the default for each instance)

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Sequence

import anyio
import msgspec

from trimq.admin.messages import transactions_at
from trimq.admin.replica_groups import is_trimq, stats_at
from trimq.admin.session import if_supported, in_parallel
from trimq.admin.topic_requests import queue_offsets
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.client.pull_consumer import PullConsumer
from trimq.errors import BadInput, NoRoute
from trimq.message.names import LOGICAL_GROUP, TRANSIT_TOPIC
from trimq.message.properties import get, read_from
from trimq.message.record import Record, iter_records
from trimq.plural import plural
from trimq.wire.body import fastjson
from trimq.wire.body.base import Body, decode_body
from trimq.wire.body.timers import TimedMessage, TimerList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import ViewMessageHeader

__all__ = ["LEVELS_TOPIC", "Waiting", "destination"]

LEVELS_TOPIC = "SCHEDULE_TOPIC_XXXX"
REVIVE_PREFIX = "rmq_sys_REVIVE_LOG_"
"""Followed by the cluster name, the topic for which RocketMQ stores pops and acknowledgements as timers."""
TRANSIT_S = 10.0
"""The timeout for a replica group to make progress forwarding its in-transit messages to their owners."""
AT_ONCE = 32
VIEW_MAX = 256
VIEW_BYTES = 256 << 10
"""The maximum number of timer messages, and roughly their bytes, to fetch in one request."""
HALVES = {"topic": "RMQ_SYS_TRANS_HALF_TOPIC", "queueId": "0"}


class _Delivered(Body, frozen=True, kw_only=True):
    offsetTable: dict[int, int] = {}
    """Delay level → number of messages delivered."""


class _Timer(Body, frozen=True, kw_only=True):
    count: int = 0


class _Timers(Body, frozen=True, kw_only=True):
    timingCount: dict[str, _Timer] = {}


def destination(record: Record, broker: str) -> Queue:
    """Return the queue that a pending message goes to when it is due."""
    queue = get(record.properties, b"REAL_QID") or b""
    return Queue(_topic(record.properties), broker, int(queue) if queue.isdigit() and len(queue) < 10 else 0)


def _topic(properties: bytes) -> str:
    return (get(properties, b"REAL_TOPIC") or b"").decode(errors="replace")


class Waiting:
    """The pending messages of one broker name.

    Pending messages for logical queues are counted by the replica groups that accepted them.
    """

    def __init__(self, mq: Client, broker: str) -> None:
        self._mq = mq
        self._session = mq.admin.session
        self._broker = broker
        self.unread = 0
        """The number of timer messages that the broker does not expose. Set by `read`."""
        self.delayed_topics: set[str] = set()
        """The topics with delayed messages that `read` has seen, including those that it was not asked for."""

    async def count(self) -> int:
        """Return an upper bound on the number of delayed messages, over all topics."""
        if self._broker == LOGICAL_GROUP:
            return sum([len(await each._in_transit()) for each in await self._groups()])
        levels = sum(map(len, (await self._levels()).values()))
        if await is_trimq(self._session, self._broker):
            levels += sum([1 async for _ in self._deleted_retries()])
            return levels + TimerList.from_json((await self._request(RequestCode.LIST_TIMERS, maxNum="1")).body).waiting
        timers = await self._rocketmq_timers()
        return levels + sum(count for topic, count in timers.items() if not topic.startswith(REVIVE_PREFIX))

    async def undecided(self) -> int:
        """Count the open transactions of all topics. Apache RocketMQ includes finished ones until its next check."""
        if self._broker == LOGICAL_GROUP:
            return 0
        listed = await if_supported(transactions_at(self._session, self._broker))
        if listed is not None:
            return listed.open
        done = await self._try(RequestCode.QUERY_CONSUMER_OFFSET, consumerGroup="CID_RMQ_SYS_TRANS", **HALVES)
        end = await self._request(RequestCode.GET_MAX_OFFSET, **HALVES)
        return max(0, int(end.ext["offset"]) - (int(done.ext["offset"]) if done else 0))

    async def has_unsettled_pops(self, reader: PullConsumer, cluster: str) -> bool:
        """Return whether a RocketMQ broker may still redeliver a popped message.

        trimq's offsets never pass such a message. RocketMQ advances the offset on delivery and writes a checkpoint. The
        checkpoint waits in a timer for the invisible time, and then in the revive topic, whose reader moves
        unacknowledged messages to a retry topic.
        """
        topic = REVIVE_PREFIX + cluster
        if self._broker == LOGICAL_GROUP or await is_trimq(self._session, self._broker):
            return False
        if (await self._rocketmq_timers()).get(topic):
            return True
        for queue, bounds in (await queue_offsets(self._session, topic, self._broker) or {}).items():
            ext = {"consumerGroup": "CID_RMQ_SYS_REVIVE_GROUP", "topic": topic, "queueId": str(queue.queueId)}
            done = await self._try(RequestCode.QUERY_CONSUMER_OFFSET, **ext, setZeroIfNotFound="false")
            # The offset is that of the last checkpoint handled. Acknowledgements may remain after it indefinitely.
            at = max(bounds.minOffset, int(done.ext["offset"]) + 1 if done else 0)
            while at < bounds.maxOffset:
                got = await reader.read_stored(Queue(topic, self._broker, queue.queueId), at, max=1024, wait=0)
                if got.next_offset <= at or any(get(it.properties, b"TAGS") == b"ck" for it in iter_records(got.body)):
                    return True
                at = got.next_offset
        return False

    async def read(self, reader: PullConsumer, topics: Container[str]) -> AsyncIterator[bytes]:
        """Yield the records of the pending messages for these topics.

        Every message that is pending for the whole call is included. Others may be too.
        """
        if self._broker == LOGICAL_GROUP:
            for group in await self._groups():
                async for record in group._delayed(reader, topics):
                    yield record
                self.unread += group.unread
                await group._wait_for_transit()
            return
        async for record in self._delayed(reader, topics):
            yield record
        async for properties, record in self._deleted_retries():
            if _topic(properties) in topics:
                yield record
            elif read_from(properties).decode(errors="replace") in topics:
                self.unread += 1

    async def _deleted_retries(self) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield the properties and records of the pop retries whose topic has deleted the original."""
        after = ""
        # An earlier release denies a request that it does not know, except to admins.
        ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, ResponseCode.NO_PERMISSION)
        while True:
            page = await self._session.request(self._broker, RequestCode.LIST_DELETED_RETRIES, {"after": after}, ok=ok)
            for head in iter_records(page.body):
                yield head.properties, page.body[head.at : head.at + head.size]
            if not (after := page.ext.get("next", "")):
                return

    async def _delayed(self, reader: PullConsumer, topics: Container[str]) -> AsyncIterator[bytes]:
        for number, offsets in (await self._levels()).items():
            queue, at = Queue(LEVELS_TOPIC, self._broker, number), offsets.start
            while at < offsets.stop:
                got = await reader.read_stored(queue, at, max=min(offsets.stop - at, 4096), wait=0)
                if got.next_offset <= at:
                    raise BadInput(f"{queue} returned no message at offset {at}", advice="run trimq doctor")
                at = got.next_offset
                for head in iter_records(got.body):
                    self.delayed_topics.add(topic := _topic(head.properties))
                    if topic in topics:
                        yield got.body[head.at : head.at + head.size]
        if not await is_trimq(self._session, self._broker):
            counts = await self._rocketmq_timers()
            self.delayed_topics.update(topic for topic, count in counts.items() if count)
            self.unread = sum(count for topic, count in counts.items() if topic in topics)
            return
        timers = await self._timers()
        self.delayed_topics.update(each.topic for each in timers)
        positions = [each.position for each in timers if each.topic in topics]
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
        """Return the offsets of the messages that became due here and are being forwarded to another replica group."""
        for row in (await queue_offsets(self._session, TRANSIT_TOPIC, self._broker) or {}).values():
            return range(row.minOffset, row.maxOffset)
        return range(0)

    async def _wait_for_transit(self) -> None:
        """Wait until the messages that are now in transit have reached their queues."""
        left, since = await self._in_transit(), anyio.current_time()
        while left:
            await anyio.sleep(0.1)
            if (start := (await self._in_transit()).start) > left.start:
                left, since = range(start, left.stop), anyio.current_time()
            elif anyio.current_time() - since > TRANSIT_S:
                raise NoRoute(
                    f"{self._broker} cannot forward {plural(len(left), 'message')} to logical queues",
                    advice="see the broker's log",
                )

    async def _records(self, positions: Sequence[int]) -> list[bytes]:
        """Fetch the records at these positions. A response has at least one, and from older brokers exactly one."""
        records: list[bytes] = []
        while rest := positions[len(records) :]:
            header = ViewMessageHeader(offset=rest[0], more=",".join(map(str, rest[1:])))
            body = (await self._request(RequestCode.VIEW_MESSAGE_BY_ID, **header.to_ext())).body
            found = [body[head.at : head.at + head.size] for head in iter_records(body)]
            if not found:
                raise BadInput(f"{self._broker} returned no message at position {rest[0]}", advice="run trimq doctor")
            records += found
        return records

    async def _timers(self) -> list[TimedMessage]:
        """List all timer messages in two passes, because the broker may move one to a page that was already read."""
        found: list[TimedMessage] = []
        seen: dict[tuple[str, int, str, int, int], int] = {}
        for walk in range(2):
            after = None
            while after != "":
                page = await self._request(RequestCode.LIST_TIMERS, maxNum="1000", after=after or "")
                after = page.ext.get("next", "")
                for each in TimerList.from_json(page.body).messages:
                    key = each.topic, each.queueId, each.msgId, each.dueMs, each.bornMs
                    before = seen.get(key)
                    if before is None or (not walk and before == each.rolled):  # or one message sent twice
                        seen[key] = each.rolled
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
