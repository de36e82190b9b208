"""Messages: lookup by id, key or offset, paging through a topic, tracking, and listing pending messages.

An offset id contains an address and a log position. The address may no longer exist, so every replica group is queried
for that position and the id of the result is compared. Unique ids and business keys are looked up in the key index of
each replica group that has the topic.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from heapq import heappop, heappush

import anyio

from trimq.admin.base import AdminBase
from trimq.admin.consumers import connected, progress_at
from trimq.admin.job_states import JobQuery
from trimq.admin.redriven import redrive_progress
from trimq.admin.session import (
    Session,
    in_parallel,
    leader_of,
    leaders,
    note_gap,
    optional,
    own_gaps,
    read_available,
    skips_failures,
)
from trimq.admin.topic_requests import readers_of
from trimq.admin.topics import report_unreadable, unreadable_queues
from trimq.client.connection import Instance, refusal
from trimq.client.encoding import decode_records
from trimq.client.job_status import JobState, JobStatus
from trimq.client.model import Queue, Received, Tag, Timed, to_ms
from trimq.client.options import PullOptions
from trimq.client.pull_consumer import UNACKNOWLEDGED, PullConsumer, known_queue, open_pull_consumer
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, Denied, NoRoute, RecordError, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.ids import host_text, parse_offset_message_id
from trimq.message.names import LOGICAL_GROUP, dlq_topic
from trimq.message.properties import DLQ_REASON
from trimq.message.record import unpack_records
from trimq.message.trace import TRACE_TOPIC, Step, read_steps
from trimq.wire.body.jobs import FILTERED
from trimq.wire.body.running import ConsumeDirectlyResult
from trimq.wire.body.stats import ConsumerConnection, ConsumeStats, OffsetWrapper, QueryConsumeQueue
from trimq.wire.body.transactions import TransactionList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import QueryMessageHeader, ViewMessageHeader, ViewMessageResponse
from trimq.wire.leader_reads import AT_LEADER

__all__ = [
    "UNTRACKABLE",
    "IndexEntry",
    "MessageAdmin",
    "MessagePage",
    "PendingTransaction",
    "QueueIndex",
    "Track",
    "TrackKind",
    "Transactions",
    "carry_gaps",
    "known_queue",
    "read_page",
    "require_continued",
    "transactions_at",
]

log = library_log(__name__)

FOREVER_MS = (1 << 63) - 1
LIMIT_MAX = 64
PAGE_MAX = 10_000
SCAN_MAX = 5_000
SCAN_S = 3.0
"""A page ends early after `SCAN_MAX` non-matching messages or `SCAN_S` seconds."""
READ_MAX = 256
GAP_MAX = 4096
"""The maximum number of offsets to skip in one step where compaction has left a gap."""
UNTRACKABLE = "progress is unavailable because the topic has logical queues"
_PARTIAL = ",partial"
_STEPS = {"Pub": 0, "SubBefore": 1, "SubAfter": 2}


class TrackKind(enum.Enum):
    """The state of a message in one consumer group. The names are mqadmin's."""

    CONSUMED = "CONSUMED"
    """It is done. For a broker before 0.5, `Track.detail` notes if it may be waiting for a retry instead."""
    CONSUMED_BUT_FILTERED = "CONSUMED_BUT_FILTERED"
    """The message was skipped because its tag does not match the subscription."""
    PULL = "PULL"
    """The group's members are pull consumers, which track their own progress."""
    NOT_CONSUME_YET = "NOT_CONSUME_YET"
    """The group's offset is not past the message. `Track.detail` notes if it may be finished all the same."""
    NOT_ONLINE = "NOT_ONLINE"
    """No member is connected, and the group's offset is not past the message."""
    CONSUME_BROADCASTING = "CONSUME_BROADCASTING"
    """Every member consumes independently and stores its own offset."""
    DEAD_LETTER = "DEAD_LETTER"
    """The message was dead-lettered. `Track.detail` has the reason. mqadmin reports CONSUMED."""
    RETRYING = "RETRYING"
    """It has failed, and will be delivered again. `Track.detail` has the error. mqadmin reports CONSUMED."""
    GONE = "GONE"
    """It was cancelled, skipped or purged, or has expired, as `Track.detail` says. mqadmin reports CONSUMED."""
    UNKNOWN = "UNKNOWN"


@dataclass(frozen=True, slots=True)
class Track:
    """The state of a message in one consumer group, with details."""

    group: str
    kind: TrackKind
    detail: str = ""


@dataclass(frozen=True, slots=True)
class MessagePage:
    """One page of `Admin.browse`. A search may return fewer messages than its limit even though more follow."""

    messages: Sequence[Received]
    cursor: str
    """The cursor to pass to the next call, or empty after the last page."""
    scanned: int
    """The number of messages examined, whether or not they matched."""
    ends: Mapping[Queue, int]
    """The end offsets of the queues at the time of the call, for use as `newer_than`."""
    is_partial: bool = False
    """Whether this page or an earlier one had a gap within `partial_results`, so that queues may be missing."""

    @property
    def newest_cursor(self) -> str:
        """The cursor of the newest page at the time of the call. Later messages do not shift it."""
        return _marked(_write_cursor(self.ends)) if self.is_partial else _write_cursor(self.ends)


@dataclass(frozen=True, slots=True)
class PendingTransaction:
    """A half message that its producer has neither committed nor rolled back."""

    id: str
    topic: str
    producer_group: str
    broker: str
    begun_ms: int
    checks: int
    checked_ms: int
    offset: int
    """The offset in the replica group's half message topic."""


@dataclass(frozen=True, slots=True)
class Transactions:
    """The number of open transactions, and the oldest ones of each replica group."""

    open: int
    oldest: Sequence[PendingTransaction]


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """A message's position and size in the log, and whether it matches a consumer group's filter."""

    offset: int
    position: int
    bytes: int
    tag_code: int
    taken: bool


@dataclass(frozen=True, slots=True)
class QueueIndex:
    """A slice of a queue's index. The queue holds the offsets from `first` up to, but not including, `end`."""

    first: int
    end: int
    entries: Sequence[IndexEntry]


class MessageAdmin(AdminBase):
    """The message methods of `Admin`."""

    async def browse(
        self,
        topic: str,
        *,
        queue: Queue | None = None,
        limit: int = 50,
        contains: bytes = b"",
        since: datetime | None = None,
        cursor: str = "",
        newer_than: Mapping[Queue, int] | None = None,
    ) -> MessagePage:
        """Return a page of messages from a topic or one queue, without consuming them.

            page = await mq.admin.browse("orders", limit=10)
            for message in page.messages:
                print(message.stored_at, message.text)

        Messages are ordered newest first or, with `since`, oldest first from that time. `contains` filters by a
        substring of the body. To get the next page, repeat the call with the page's `cursor`.

        Raises `NoRoute` if some of the messages are in a queue that is down or write-only. A page that skips
        those within `partial_results` is marked `is_partial`, and so are later pages, which may lack them too.
        """

        async def read(cursor: str) -> MessagePage:
            if queue is None:
                with optional(topic):
                    await self._routed.require_all(topic=topic)
            elif queue.group in (await self._routed.cluster()).missing:
                raise group_is_down(queue.group)
            page = await read_page(
                self._instance,
                topic,
                lambda message: contains in message.body,
                queue=queue,
                limit=limit,
                since=since,
                cursor=cursor,
                newer_than=newer_than,
            )
            if queue is None:
                await require_continued(self._routed, topic, cursor, page)
                for held in await unreadable_queues(self._routed, topic):
                    is_recent = since is None or held.last_ms >= to_ms(since)
                    if is_recent and held.end > (newer_than or {}).get(held.queue, 0):
                        report_unreadable(held.queue)
            return page

        return await carry_gaps(read, topic, cursor)

    async def message_at(self, queue: Queue, offset: int) -> Received:
        """Return the message at an offset. Raises `NoRoute` if there is none."""
        if queue.group in (await self._routed.cluster()).missing:
            raise group_is_down(queue.group)
        async with open_pull_consumer(self._instance, PullOptions()) as reader:
            first, end = await reader.bounds(await known_queue(reader, queue))
            found = (await reader.read(queue, offset, max=1, wait=0)).messages if first <= offset < end else ()
        if not found or found[0].offset != offset:
            held = f"valid offsets are {first} to {end - 1}" if first < end else "the queue is empty"
            raise NoRoute(f"{queue} has no message at offset {offset}", advice=held)
        return found[0]

    async def message(self, id: str, topic: str = "") -> Received | None:
        """Return a message by its offset id or, given `topic`, its unique id. Returns None if it is not found.

        An offset id works even if the broker whose address it contains no longer exists, because the replica group
        still has the message. Raises `NoRoute` if it may be in a replica group that is down or has no leader.
        """
        found = await self._by_id(id, topic, await self._running_groups(), at_leader=False)
        if found is None:  # any replica can find a message, but only a leader knows that there is none
            groups = await (self._groups_of(topic) if topic else self._every_group())
            found = await self._by_id(id, topic, groups, at_leader=True)
        return found

    async def _by_id(self, id: str, topic: str, groups: Sequence[str], *, at_leader: bool) -> Received | None:
        denied: Denied | None = None
        try:
            found = await self._by_offset_id(id, groups, at_leader=at_leader)
        except Denied as error:  # a unique id can look like an offset id
            found, denied = None, error
        if found is None and topic:
            unique = await self._by_key(topic, id, unique=True, at_leader=at_leader, limit=1)
            found = unique[0] if unique else None
        if found is None and denied is not None:
            raise denied
        return found

    async def find(
        self,
        topic: str,
        key: str,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        limit: int = 32,
    ) -> Sequence[Received]:
        """Return the messages with this business key or unique id, newest first. `limit` is at most 64.

        For example:

            for message in await mq.admin.find("orders", "42"):  # sent with keys=["42"]
                print(message.stored_at, message.text)
        """
        return await self._by_key(topic, key, unique=False, since=since, until=until, limit=limit)

    async def _by_offset_id(self, message_id: str, groups: Sequence[str], *, at_leader: bool) -> Received | None:
        try:
            host, position = parse_offset_message_id(message_id)
            address = host_text(host)
        except RecordError:
            return None
        denied: TrimqError | None = None
        ext = ViewMessageHeader(offset=position).to_ext() | ({AT_LEADER: "true"} if at_leader else {})
        for name in groups:
            response = await self._routed.request(name, RequestCode.VIEW_MESSAGE_BY_ID, ext, ok=tuple(ResponseCode))
            if response.code == ResponseCode.NO_PERMISSION:
                denied = refusal(response, name)  # may concern another message at the same position, so continue
            elif response.code == ResponseCode.SUCCESS:
                replicas = ViewMessageResponse.from_ext(response.ext).stored_at.split(";")
                for message in _messages(response.body, name):
                    if address in replicas or message.offset_id == message_id.upper():
                        return message
        if denied is not None:
            raise denied
        return None

    async def _by_key(
        self,
        topic: str,
        key: str,
        *,
        unique: bool,
        at_leader: bool = True,
        since: datetime | None = None,
        until: datetime | None = None,
        limit: int = LIMIT_MAX,
    ) -> Sequence[Received]:
        if not key or not 0 < limit <= LIMIT_MAX:
            raise BadRequest(
                f"key must not be empty and limit must be between 1 and {LIMIT_MAX}, got key {key!r} and limit {limit}"
            )
        header = QueryMessageHeader(
            topic=topic,
            key=key,
            max_num=limit,
            begin_timestamp=0 if since is None else to_ms(since),
            end_timestamp=FOREVER_MS if until is None else to_ms(until),
            unique_key=unique,
        )
        found: list[Received] = []
        ext = header.to_ext()
        if at_leader:
            await self._routed.require_all(topic=topic)
            ext[AT_LEADER] = "true"
        for group in (await self._instance.routes.whole(topic)).groups:
            ok = (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND)
            response = await self._routed.request(group.name, RequestCode.QUERY_MESSAGE, ext, ok=ok)
            if response.code == ResponseCode.SUCCESS:
                found += _messages(response.body, group.name)
        exact = [message for message in found if key == message.id or (not unique and key in message.keys)]
        return sorted(exact, key=lambda message: message.stored_ms, reverse=True)[:limit]

    async def track(self, message: Received) -> Sequence[Track]:
        """Return the state of a message in each consumer group of its topic, like `mqadmin queryMsgById`."""
        at = await self._instance.routes.find_owner(message.queue)
        return [
            await self._track_of(group, message) for group in await readers_of(self._routed, message.queue.topic, at)
        ]

    async def _track_of(self, group: str, message: Received) -> Track:
        try:
            query = JobQuery(self._instance, self._routed, message.queue.topic, group)
            status = await query.status(message.id, body_max=0)
        except TrimqError as error:
            if not isinstance(error, BadRequest | Denied):
                return Track(group, TrackKind.UNKNOWN, error.message)
            return await self._track_by_offsets(group, message)
        if status.state is JobState.UNKNOWN:  # as for a message without a unique id
            return await self._track_by_offsets(group, message)
        if status.state is JobState.WAITING and not status.attempt:  # its members may keep their own offsets
            track = await self._progress_of(group, message)
            return Track(group, TrackKind.NOT_CONSUME_YET) if track.kind is TrackKind.CONSUMED else track
        return _track(status)

    async def _track_by_offsets(self, group: str, message: Received) -> Track:
        """For brokers that do not know what has become of a message."""
        try:
            found = await self._by_key(dlq_topic(group), message.id, unique=True, at_leader=False)
        except TrimqError as error:
            track = await self._progress_of(group, message)
            if isinstance(error, NoRoute) and await self._routed.route(dlq_topic(group)) is None:
                return track  # the group has never had a dead letter
            unchecked = f"may be a dead letter instead: {error.message}"
            return Track(group, track.kind, unchecked) if track.kind is TrackKind.CONSUMED else track
        for letter in found:
            if letter.topic == message.topic:
                detail = letter.all_properties.get(DLQ_REASON, "")
                with suppress(Denied):
                    if letter.offset in await redrive_progress(self._instance, self._routed, group, letter.queue):
                        detail = f"{detail} (since redriven)".lstrip()
                return Track(group, TrackKind.DEAD_LETTER, detail)
        return await self._progress_of(group, message)

    async def _progress_of(self, group: str, message: Received) -> Track:
        at = await self._instance.routes.find_owner(message.queue)
        try:
            consumers, _ = await connected(self._routed, group, at) or (None, "")
            if consumers is not None and consumers.messageModel == "BROADCASTING":
                return Track(group, TrackKind.CONSUME_BROADCASTING)
            if consumers is not None and consumers.consumeType == "CONSUME_ACTIVELY":
                return Track(group, TrackKind.PULL)
            stats = await progress_at(self._routed, group, message.queue.topic, at)
        except TrimqError as error:
            return Track(group, TrackKind.UNKNOWN, error.message)
        if stats is None:
            return Track(group, TrackKind.UNKNOWN, f"the consumer group does not exist in {at}")
        if (offsets := _offsets_for(stats, message)) is None:
            return Track(group, TrackKind.UNKNOWN, UNTRACKABLE)
        passed = offsets.consumerOffset > message.offset
        if passed and consumers is not None and _filtered(consumers, message):
            return Track(group, TrackKind.CONSUMED_BUT_FILTERED)
        if passed:
            retries = sum(each.lag for each in stats.offsetTable.values() if each.origin == message.queue.topic)
            return Track(
                group, TrackKind.CONSUMED, f"may be waiting for a retry instead ({retries} pending)" if retries else ""
            )
        kind = TrackKind.NOT_ONLINE if consumers is None else TrackKind.NOT_CONSUME_YET
        if offsets.consumerOffset < message.offset < offsets.pullOffset:
            return Track(group, kind, "may be finished instead: the offset waits for an earlier message")
        return Track(group, kind)

    async def trace(self, id: str, trace_topic: str = TRACE_TOPIC) -> Sequence[Step]:
        """Return the trace of a message, by unique id or business key, in chronological order.

        At most 64 trace messages are read. Clients write them only if tracing is enabled (`trimq.connect(trace=True)`).
        """
        found = await self._by_key(trace_topic, id, unique=False)
        steps = [step for message in found for step in read_steps(message.body)]
        own = [step for step in steps if id == step.message_id or id in step.keys.split(" ")]
        return sorted(own, key=lambda step: (step.at_ms, _STEPS.get(step.what, 1)))

    async def consume_directly(self, group: str, client_id: str, message: Received) -> ConsumeDirectlyResult:
        """Make one member of a consumer group process a message now, regardless of its queues and offsets.

        Raises `BrokerError` if the member is not connected (code 1) or does not respond in time (code 207).
        """
        ext = {"consumerGroup": group, "clientId": client_id, "msgId": message.offset_id, "topic": message.queue.topic}
        command = Command(code=RequestCode.CONSUME_MESSAGE_DIRECTLY, ext=ext)
        response = await self._instance.call_once(await self._instance.routes.find_owner(message.queue), command)
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, message.queue.group)
        return ConsumeDirectlyResult.from_json(response.body)

    async def timers(self, topic: str | None = None, *, limit: int = 1_000) -> Sequence[Timed]:
        """Return the pending delayed messages of one topic or of all, sorted by due time.

            for timed in await mq.admin.timers("reminders"):
                print(timed.id, timed.due)

        At most about `limit` are returned per replica group.
        """
        found: list[Timed] = []
        for group in await self._every_group(topic or ""):
            found += await BrokerApi(self._instance).timers(group, topic or "", limit)
        return sorted(found, key=lambda each: each.due)

    async def cancel_timer(self, timed: Timed) -> bool:
        """Cancel a message returned by `timers`. Returns False if it is no longer pending."""
        return await BrokerApi(self._instance).recall(timed.group, timed.topic, timed.recall_handle, "")

    async def cancel_timers(self, topic: str, ids: Sequence[str]) -> Sequence[bool]:
        """Cancel delayed messages by id, concurrently. The result is False for each one that is not pending."""
        groups = await self._running_groups()
        cancel = partial(BrokerApi(self._instance).recall_by_id, groups, topic)
        cancelled = await in_parallel(ids, cancel)
        if not all(cancelled):
            await self._every_group(topic)  # the rest may be pending in a replica group that is down
        return cancelled

    async def transactions(self) -> Transactions:
        """Return the open transactions. Apache RocketMQ brokers do not list them."""
        lists = await self.session.read_each(partial(transactions_at, self.session))
        oldest = [
            PendingTransaction(
                it.msgId, it.topic, it.producerGroup, broker, it.begunMs, it.checks, it.checkedMs, it.offset
            )
            for broker, listed in lists.items()
            for it in listed.oldest
        ]
        return Transactions(sum(each.open for each in lists.values()), sorted(oldest, key=lambda it: it.begun_ms))

    async def queue_index(self, queue: Queue, offset: int, count: int = 10, *, group: str = "") -> QueueIndex:
        """Return a queue's index entries from `offset` on. `group` is the consumer group for `IndexEntry.taken`."""
        ext = {"topic": queue.topic, "queueId": str(queue.id), "index": str(offset), "count": str(count)}
        ext |= {"consumerGroup": group} if group else {}
        (leader,) = (await leaders(self.session, None, queue.group)).items()
        response = await self.session.request(
            self.session.target(*leader),
            RequestCode.QUERY_CONSUME_QUEUE,
            ext,
        )
        index = QueryConsumeQueue.from_json(response.body)
        entries = [
            IndexEntry(at, unit.physicOffset, unit.physicSize, unit.tagsCode, unit.eval)
            for at, unit in enumerate(index.queueData, max(offset, index.minQueueIndex))
        ]
        return QueueIndex(index.minQueueIndex, index.maxQueueIndex, entries)


def _track(status: JobStatus) -> Track:
    group, error = status.group, "" if status.error is None else str(status.error)
    match status.state:
        case JobState.DONE:
            return Track(group, TrackKind.CONSUMED)
        case JobState.DEAD:
            return Track(group, TrackKind.DEAD_LETTER, "" if status.error is None else status.error.reason)
        case JobState.GONE if status.reason == FILTERED:
            return Track(group, TrackKind.CONSUMED_BUT_FILTERED)
        case JobState.GONE:
            return Track(group, TrackKind.GONE, status.reason)
        case JobState.RUNNING:
            return Track(group, TrackKind.NOT_CONSUME_YET, f"attempt {status.attempt} is running")
        case _ if status.attempt:
            return Track(group, TrackKind.RETRYING, f"attempt {status.attempt} failed{f': {error}' if error else ''}")
    return Track(group, TrackKind.NOT_CONSUME_YET, status.state)


async def transactions_at(session: Session, address: str) -> TransactionList:
    return TransactionList.from_json((await session.request(address, RequestCode.LIST_TRANSACTIONS)).body)


@dataclass(slots=True)
class _Scan:
    """A forward or backward scan over the offsets `range(first, end)` of one queue."""

    queue: Queue
    first: int
    end: int
    forward: bool
    step: int
    buffer: deque[Received] = field(default_factory=deque)

    async def fill(self, reader: PullConsumer, deadline: float) -> None:
        """Read until a message is buffered, the range is exhausted or the deadline passes. Reads at least once."""
        while not self.buffer and self.first < self.end:
            at = start = self.first if self.forward else max(self.first, self.end - self.step)
            stop = min(self.end, start + self.step)
            found: list[Received] = []
            while at < stop:
                batch = await reader._read_before(stop, self.queue, at, max=min(stop - at, READ_MAX))
                found += [message for message in batch.messages if message.offset < stop]
                at = batch.next_offset if batch.next_offset > at else stop
            self.buffer.extend(found if self.forward else reversed(found))
            self.first, self.end = (stop, self.end) if self.forward else (self.first, start)
            self.step = min(2 * self.step, READ_MAX if found else GAP_MAX)
            if anyio.current_time() >= deadline:
                return

    @property
    def stalled(self) -> bool:
        """Whether the next message is unknown, in which case the merge cannot take one from another queue either."""
        return not self.buffer and self.first < self.end

    @property
    def position(self) -> int:
        """The offset at which the next page starts."""
        if self.buffer:
            return self.buffer[0].offset + (not self.forward)
        return self.first if self.forward else self.end


async def read_page(
    instance: Instance,
    topic: str,
    matches: Callable[[Received], bool],
    *,
    limit: int,
    cursor: str,
    queue: Queue | None = None,
    since: datetime | None = None,
    newer_than: Mapping[Queue, int] | None = None,
) -> MessagePage:
    """Merge a topic's queues by store time. The cursor lists the position in each queue that has more messages."""
    if not 0 < limit <= PAGE_MAX:
        raise BadRequest(f"limit must be between 1 and {PAGE_MAX}, got {limit}")
    positions, forward = _read_cursor(topic, cursor), since is not None
    deadline = anyio.current_time() + SCAN_S
    ends: dict[Queue, int] = {}
    async with open_pull_consumer(instance, PullOptions()) as reader:
        queues = [await known_queue(reader, queue)] if queue else await BrokerApi(instance).read_queues(topic)

        async def begin(queue: Queue) -> _Scan:
            first, end = await reader.bounds(queue)
            newest, first = end, max(first, (newer_than or {}).get(queue, 0))
            if since is not None:
                first = max(first, positions.get(queue, end) if cursor else await reader.offset_at(queue, since))
            elif cursor:
                end = min(end, positions.get(queue, 0))
            scan = _Scan(queue, first, end, forward, step=min(READ_MAX, limit // len(queues) + 2))
            await scan.fill(reader, deadline)
            ends[queue] = newest
            return scan

        scans = list((await read_available(queues, begin, lambda queue: queue.group)).values())
        heads: list[tuple[int, int]] = []
        found: list[Received] = []
        scanned, refilled = 0, range(len(scans))
        while len(found) < limit and scanned - len(found) < SCAN_MAX:
            for number in refilled:
                if scans[number].buffer:
                    heappush(heads, (scans[number].buffer[0].stored_ms * (1 if forward else -1), number))
            if not heads or any(scans[number].stalled for number in refilled):
                break
            _, number = heappop(heads)
            scanned, refilled = scanned + 1, range(number, number + 1)
            if matches(message := scans[number].buffer.popleft()):
                found.append(message)
            if anyio.current_time() < deadline:
                await scans[number].fill(reader, deadline)
    left = {it.queue: it.position for it in scans if it.buffer or it.stalled}
    return MessagePage(found, _write_cursor(left), scanned, ends)


async def require_continued(session: Session, topic: str, cursor: str, page: MessagePage) -> None:
    """Raise `NoRoute` if a page lacks a queue of its cursor that still exists. The next cursor would omit that."""
    if not (skipped := [each for each in _read_cursor(topic, cursor) if each not in page.ends]):
        return
    route, cluster = await session.route(topic), await session.cluster()
    counts = {each.brokerName: each.readQueueNums for each in route.queueDatas} if route else {}
    leaderless = {name for name, each in cluster.brokerAddrTable.items() if not leader_of(each)}
    for queue in skipped:
        if queue.group in (LOGICAL_GROUP, *cluster.missing, *leaderless) or queue.id < counts.get(queue.group, 0):
            raise NoRoute(f"cannot continue in queue {queue}", advice="try again, or start from the first page")


async def carry_gaps(read: Callable[[str], Awaitable[MessagePage]], topic: str, cursor: str) -> MessagePage:
    """Read the page at a cursor. If it has a gap, its cursors are marked, and later pages report the gap too."""
    if is_marked := cursor.endswith(_PARTIAL):
        gap = NoRoute("some queues could not be read for an earlier page", advice="start from the first page")
        note_gap(topic, gap)
        if not skips_failures():
            log.warning("this page may lack the queues that an earlier page could not read", extra={"topic": topic})
    with own_gaps() as gaps:
        page = await read(cursor.removesuffix(_PARTIAL))
    return replace(page, cursor=_marked(page.cursor), is_partial=True) if is_marked or gaps else page


def _marked(cursor: str) -> str:
    return cursor and cursor + _PARTIAL


def _write_cursor(positions: Mapping[Queue, int]) -> str:
    return ",".join(f"{queue.group}:{queue.id}@{offset}" for queue, offset in positions.items())


def _read_cursor(topic: str, cursor: str) -> dict[Queue, int]:
    positions = {}
    for part in cursor.split(",") if cursor else ():
        if not (found := re.fullmatch(r"(.+):([0-9]{1,5})@([0-9]{1,18})", part)):
            raise BadRequest(f"invalid page cursor {cursor[:80]!r}")
        positions[Queue(topic, found[1], int(found[2]))] = int(found[3])
    return positions


def _messages(body: bytes, group: str) -> list[Received]:
    found: list[Received] = []
    at = 0
    for record in unpack_records(body):
        queue = Queue(record.topic.decode("utf-8", "replace"), group, record.queue_id)
        found += decode_records(body[at : at + record.size], queue, Tag(), UNACKNOWLEDGED)
        at += record.size
    return found


def _offsets_for(stats: ConsumeStats, message: Received) -> OffsetWrapper | None:
    queue = message.queue
    for mq, offsets in stats.offsetTable.items():
        if (mq.topic, mq.brokerName, mq.queueId) == (queue.topic, queue.group, queue.id):
            return offsets
        if mq.brokerName == LOGICAL_GROUP != queue.group:
            return None  # a message found by id or key has the id and offset of its physical queue
    return OffsetWrapper()


def _filtered(consumers: ConsumerConnection, message: Received) -> bool:
    """Return whether the group's tag filter excludes the message. SQL filters are evaluated only by the broker."""
    subscription = consumers.subscriptionTable.get(message.queue.topic)
    if subscription is None or subscription.expressionType not in ("", "TAG"):
        return False
    wanted = Tag(subscription.subString).names
    return bool(wanted) and message.tag not in wanted
