"""Selects the messages for a pop: from which queues, in which order, and from which offset.

Names, rights and queues are validated before selection starts. Messages are selected in the leader's view, so a
selection is valid until the next `await`. Selecting writes nothing to the log. The state that is kept in memory (the
round-robin position, the ranges that a filter did not match) may be dropped at any time.

A consumer group's subscription decides where it starts in a queue, and the group's first pop logs that offset for every
queue that it examines. RocketMQ's counterpart is PopMessageProcessor.

Messages that are ready again come before a queue's unread ones.

In a PRIORITY topic, a pop reads from the last queue down, and reads retries after all of them. It takes nothing from a
lower queue while a higher one has more messages, even if those must be read from disk.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile

from broker.consuming.cursor import Change, Cursor, Cursors
from broker.consuming.pop.checks import topic_of
from broker.consuming.pop.waits import PopWait
from broker.feature import Feature, ReplicaContext
from broker.filter.selection import ALL, Selection
from broker.metadata.leases import Lease
from broker.metadata.ops import queue_of, tid_of
from broker.metadata.retry_topics import pop_retries
from broker.server.request import Refused
from broker.store.message_store import Found
from broker.topics.queue import Queue
from trimq.errors import BadRequest, RecordError
from trimq.message.compression import decompress
from trimq.message.pop import ANY_QUEUE, NORMAL, RETRY
from trimq.message.record import iter_records, unpack_record
from trimq.message.sysflag import COMPRESSED
from trimq.wire.headers.pop import COUNT_MAX, INIT_MIN

__all__ = ["Gathered", "NotInMemory", "Part", "PopSelector", "expanded_size", "wanted_of"]

log = logging.getLogger(__name__)


IN_FLIGHT_MAX = 10_000
"""The limit on one consumer group's in-flight messages in one queue (RocketMQ's popInflightMessageThreshold).

It bounds their memory use. At the limit, the queue delivers nothing until some are acknowledged or their leases expire.
"""
TURNS_MAX = 65_536
"""The size of the LRU cache of round-robin positions, by consumer group and topic."""
RETRY_FIRST_EVERY = 5
"""One in this many pops of a group and topic reads the retry topic first. The others read it last."""
SKIPPED_MAX = 65_536
"""The maximum number of cached non-matching ranges, one per consumer group, queue and filter."""
SKIPPED_LOGGED = 1_000
"""The number of messages that a filter must skip before the new position is worth logging."""
RETURNED_SPAN = 256
"""The range of offsets that a small pop reads to find a queue's ready messages."""


class NotInMemory(Exception):
    """Raised when a consumer group's start offset in a queue cannot be determined without awaiting `Queue.is_young`."""

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue.key)
        self.queue = queue


@dataclass(slots=True)
class Part:
    """One queue's contribution to a response."""

    flag: int
    cursor: Cursor
    queue: Queue
    start: int
    next: int
    records: list[bytes] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)
    returned: Sequence[int] = ()
    """The messages from `start` on that have been delivered before."""
    unread: int = 0
    """With those, the offset of the first unread message."""
    left_out: int = 0
    """The number of ready messages that are not in `returned`."""
    continues: bool = False
    """Whether unread messages may follow the returned ones in this part."""
    obsolete: Sequence[int] = ()
    refusal: Refused | None = None
    expired: bool = False
    """Whether messages were skipped because their time to live had expired."""
    expanded: int = 0
    """The decompressed size of the records. Measured only for a pop with `expanded_max`."""
    incomplete: bool = False
    """Whether the queue's next message did not fit into `expanded_max`."""

    @property
    def gid(self) -> int:
        return self.cursor.gid

    @property
    def key(self) -> int:
        return self.queue.key

    @property
    def rest(self) -> int:
        """The number of messages that are available after this part."""
        if self.returned:
            ready = len(self.returned) - bisect_left(self.returned, self.next) + self.left_out
            return ready + self.queue.count_from(self.following)
        return self.queue.count_from(self.next)

    @property
    def following(self) -> int:
        """The offset of the first unread message, once a part with returned messages is leased."""
        return max(self.unread, self.next) if self.continues else self.unread

    def wants(self, offset: int) -> bool:
        """Return whether a message that was read for a part with returned messages belongs in it."""
        if offset >= self.unread:
            return self.continues
        at = bisect_left(self.returned, offset)
        return at < len(self.returned) and self.returned[at] == offset

    @property
    def has_more(self) -> bool:
        return self.rest > 0 if self.returned else self.next < self.queue.bounds()[1]

    def earlier(self) -> dict[int, Lease]:
        """Return the leases of the messages that have been delivered before, until the part is leased."""
        leases = {offset: self.cursor.lease(offset) for offset in (self.offsets if self.returned else ())}
        return {offset: lease for offset, lease in leases.items() if lease is not None}

    def lease(self, change: Change, lease: Lease) -> None:
        """Lease the messages, and finish those that turned out to be deleted, expired or unwanted."""
        if self.returned:
            examined = self.returned[: bisect_left(self.returned, self.next)]
            dropped = sorted({*examined}.difference(self.offsets))
            self.cursor.take_again(change, self.offsets, lease, self.following, dropped)
        else:
            self.cursor.take(change, self.offsets, lease, self.next)
        self.cursor.finish(change, self.obsolete)

    @property
    def size(self) -> int:
        return sum(map(len, self.records))


@dataclass(slots=True)
class Gathered:
    """The result of selecting messages for one pop."""

    parts: list[Part]
    rest: int
    """The number of messages that are available but were not selected."""
    disk: Part | None
    """A queue whose messages must be read from disk, if nothing else was found."""
    unacknowledged: int = 0
    """The in-flight count of a queue that was skipped for reaching `IN_FLIGHT_MAX`, or 0."""
    more: bool = False
    """Whether the filter dropped everything that one read may examine, so that reading should continue soon."""
    refusal: Refused | None = None
    """The error of an extension that blocks one of the queues."""

    @property
    def count(self) -> int:
        return sum(len(part.offsets) for part in self.parts)


class PopSelector(Feature):
    """Selects messages for all pops of one replica."""

    def __init__(self, replica: ReplicaContext, cursors: Cursors, full: set[tuple[int, int]]) -> None:
        super().__init__(replica)
        self.reading: set[tuple[int, int]] = set()  # membership only
        """The (gid, queue key) pairs that are being read from disk. No other pop takes from them in the meantime."""
        self._cursors = cursors
        self._full = full
        """The (gid, queue key) pairs that reached `IN_FLIGHT_MAX` and have not dropped to half of it since."""
        self._skipped: dict[tuple[int, int, str], tuple[int, int]] = {}
        """The offset ranges that a filter did not match. They are not logged, so at worst they are scanned again."""
        self._turns: dict[tuple[str, str], int] = {}

    def queues(self, wait: PopWait) -> Iterator[tuple[int, Queue]]:
        """Yield (retry flag, queue) in read order, starting at a different queue each time so that none starves.

        Raises `QueueElsewhere` if the pop requests a queue that has moved.
        """
        topic = topic_of(self._admission.view, wait.topic)
        turn = self._turns[wait.pair] = self._turns.pop(wait.pair, -1) + 1
        if len(self._turns) > TURNS_MAX:
            del self._turns[next(iter(self._turns))]
        retry = pop_retries(self._admission.view.tables, wait.group, wait.topic)
        again = [(RETRY, queue) for queue in self._queues.served(retry)] if retry and not wait.forwarded else []
        factor = 0 if wait.ordered else topic.priority_percent(self._admission.ensure_group(wait.group))
        wait.by_priority = turn * factor % 100 < factor
        # count only non-priority pops, or they might always start at the same queues
        turn = (turn * (100 - factor)) // 100
        retries_first = turn % RETRY_FIRST_EVERY == 0 and not wait.by_priority
        if retries_first:
            yield from again
        if wait.queue != ANY_QUEUE:
            if wait.own is None or wait.queue in wait.own:
                yield NORMAL, self._queues.resolve(topic, wait.queue)
        else:
            served = self._queues.served(topic)
            for number in range(len(served)):
                queue = served[(-1 - number if wait.by_priority else turn + number) % len(served)]
                if wait.own is None or queue.number in wait.own:
                    yield NORMAL, queue
        if not retries_first:
            yield from again

    def _first_unread(self, wait: PopWait, cursor: Cursor, queue: Queue) -> int:
        first, end = queue.bounds()
        if cursor.committed is not None:
            return max(first, cursor.next)
        start = self._subscriptions.start(wait.group, queue.topic, queue.number)
        if wait.init == INIT_MIN or start == 0:
            return first
        young = queue.young()
        if young is None:
            raise NotInMemory(queue)
        return first if young else end if start is None else min(max(first, start), end)

    def gather(self, wait: PopWait) -> Gathered:
        """Select the messages that are currently available to a pop, without leasing them. Raises `NotInMemory`."""
        gid = wait.gid = self._admission.ensure_group(wait.group).gid
        got = Gathered([], 0, None)
        capacity = self._config.hot_bytes
        for flag, queue in self.queues(wait):
            cursor = self._cursors.at(gid, queue.key)
            if not wait.ordered and (out := self._out(cursor)) >= IN_FLIGHT_MAX:
                got.unacknowledged = out
                continue
            left = wait.count - got.count
            part = self.part(wait, flag, cursor, queue, left)
            if part is None:
                continue
            if left <= 0 or capacity <= 0 or (gid, part.key) in self.reading:
                got.rest += part.rest
            elif part.returned or part.start < queue.bounds()[1]:
                used = sum(each.expanded for each in got.parts)
                in_memory = self._read(wait, part, self.allowance(part, left), capacity, used)
                if not in_memory:
                    got.disk = got.disk or part
                elif part.refusal is not None:
                    got.refusal = part.refusal
                else:
                    got.rest += part.rest
                    got.more = got.more or (part.has_more and not part.offsets)
                    capacity = 0 if part.incomplete else capacity - part.size
            if wait.by_priority and part.has_more and part.refusal is None:
                capacity = 0
            if part.offsets or self.worth_logging(wait, part):
                got.parts.append(part)
        if got.count:
            got.disk = None
        return got

    def allowance(self, part: Part, count: int) -> int:
        """Return how many messages to read. A large pop exceeds `IN_FLIGHT_MAX` by no more than an ordinary one."""
        if part.returned:
            more = count - len(part.returned) if part.continues else 0
            return part.returned[-1] - part.start + 1 + more
        return min(count, max(IN_FLIGHT_MAX - part.cursor.unfinished, COUNT_MAX))

    def _out(self, cursor: Cursor) -> int:
        """Return a consumer group's in-flight count in a queue, and log a warning when it reaches the limit."""
        view, gid, key, count = self._admission.view, cursor.gid, cursor.key, cursor.in_flight
        place = (gid, key)
        if count >= IN_FLIGHT_MAX and place not in self._full:
            self._full.add(place)
            group, topic = view.tables.groups.by_id.get(gid), view.tables.topics.by_id.get(tid_of(key))
            log.warning(
                "pausing delivery from a queue because the consumer group has too many unacknowledged messages",
                extra={
                    "group": group.name if group is not None else gid,
                    "topic": topic.name if topic is not None else tid_of(key),
                    "queue": queue_of(key),
                    "unacknowledged": count,
                },
            )
        elif self._full and count <= IN_FLIGHT_MAX // 2:
            self._full.discard(place)
        return count

    def part(self, wait: PopWait, flag: int, cursor: Cursor, queue: Queue, count: int) -> Part | None:
        """Return an empty part for `count` messages, or None if the queue is blocked. Raises `NotInMemory`."""
        blocking = cursor.blocking()
        if blocking and not (wait.ordered and wait.attempt and wait.attempt == next(iter(blocking.values())).request):
            return None
        unread = self._first_unread(wait, cursor, queue)
        if not blocking and not cursor.ready:
            return Part(flag, cursor, queue, unread, unread)
        first = queue.bounds()[0]
        obsolete = cursor.obsolete(first)
        lowest, most = max(first, cursor.passed), max(count, 1)
        waiting = (offset for offset in blocking or cursor.ready_offsets() if offset >= lowest)
        returned = list(islice(waiting, most))
        if not returned:
            return None if blocking else Part(flag, cursor, queue, unread, unread, obsolete=obsolete)
        start = returned[0]
        if not blocking:
            returned = list(takewhile(lambda offset: offset < start + max(most, RETURNED_SPAN), returned))
        part = Part(flag, cursor, queue, start, start, returned=returned, unread=unread, obsolete=obsolete)
        part.left_out = 0 if blocking else cursor.ready - len(obsolete) - len(returned)
        part.continues = not blocking and len(returned) < count and returned == list(range(start, unread)[:most])
        return part

    def _read(self, wait: PopWait, part: Part, count: int, size: int, used: int) -> bool:
        """Fill a part from memory. Return False if its messages must be fetched."""
        wanted = wanted_of(wait, part)
        at = part.start
        skipped = self._skipped.get((part.gid, part.key, wanted.expression))
        if skipped is not None and skipped[0] == part.start and not part.returned:
            at = skipped[1]
        expired = self._counters.expired_messages
        try:
            found = part.queue.read(wait, wanted, at, count, size, counted=False)
        except Refused as refusal:
            part.refusal = refusal
            return True
        part.expired = self._counters.expired_messages > expired
        if found is not None:
            self.fill(wait, part, found, used)
        return found is not None

    def fill(self, wait: PopWait, part: Part, found: Found, used: int = 0) -> None:
        """Add the found records to a part. `used` is the decompressed size of the preceding parts."""
        part.next = found.next_offset
        for raw in found.parts:
            for head in iter_records(raw):
                if part.returned and not part.wants(head.queue_offset):
                    continue
                record = bytes(raw[head.at : head.at + head.size])
                if wait.expanded_max >= 0:
                    before = used + part.expanded
                    size = expanded_size(record, wait.expanded_max - before)
                    if before and before + size > wait.expanded_max:
                        part.next, part.incomplete = head.queue_offset, True
                        return
                    part.expanded += size
                part.records.append(record)
                part.offsets.append(head.queue_offset)

    def worth_logging(self, wait: PopWait, part: Part) -> bool:
        """Return whether to log the group's position in a queue that yielded no messages.

        A group's first pop logs its start in every queue, even an empty one, so that the next pop does not skip
        messages sent in between. Ranges that a filter skips are logged only once they are large.
        """
        if part.expired or part.obsolete or part.cursor.committed is None:
            return True
        if part.next == part.start or part.returned:
            return part.next > part.start
        wanted = wanted_of(wait, part)
        self._skipped[part.gid, part.key, wanted.expression] = (part.start, part.next)
        if len(self._skipped) > SKIPPED_MAX:
            del self._skipped[next(iter(self._skipped))]
        return part.next - part.start >= SKIPPED_LOGGED

    def taken(self, wait: PopWait, part: Part) -> None:
        """Drop the cached non-matching range of a queue whose new position has been logged."""
        self._skipped.pop((part.gid, part.key, wait.filter.expression), None)

    def forget(self) -> None:
        """Clear the cached state after this replica has lost leadership."""
        self._skipped.clear()
        self._full.clear()


def expanded_size(raw: bytes, max_bytes: int) -> int:
    """Return a record's size with its body decompressed, or more than `max_bytes` if it is larger or undecodable."""
    if len(raw) > max_bytes:
        return len(raw)
    try:
        record = unpack_record(raw, check_body=False)
        if not record.sys_flag & COMPRESSED:
            return len(raw)
        return len(raw) - len(record.body) + len(decompress(record.body, record.sys_flag, max_bytes))
    except (RecordError, BadRequest):
        return max_bytes + 1


def wanted_of(wait: PopWait, part: Part) -> Selection:
    """Return the filter for a queue. Retries are not filtered, because they have matched before."""
    return wait.filter if part.flag == NORMAL else ALL
