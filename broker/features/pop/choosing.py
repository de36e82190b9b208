"""Chooses the messages that a pop is given: which queues, in which order, from which offset.

Names, rights and queues are checked before anything is looked for. Messages are chosen by the leader's view, so a
choice holds until the next step that awaits; nothing here changes what the log knows. What is remembered beside the log
(whose turn it is, what a filter was seen not to match) may be forgotten at any time.

Where a consumer group begins in a queue is decided by its subscription; the group's first pop logs that
for every queue it looks at. Java's counterpart is PopMessageProcessor.

In a topic of the type PRIORITY a pop looks from the last queue down, and at retries after all of them. It takes nothing
below a queue that has more to give, also when that has to come from the disk.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from broker.features.feature import Feature, ReplicaContext
from broker.features.pop.checks import topic_of
from broker.features.pop.revive import PopRevive
from broker.features.pop.waits import PopWait
from broker.filter.selection import ALL, Selection
from broker.metadata.ops import queue_of, tid_of
from broker.metadata.retry_topics import pop_retries
from broker.queues.queue import Queue
from broker.server.request import Refused
from broker.store.message_store import Found
from trimq.errors import BadRequest, RecordError
from trimq.message.compression import decompress
from trimq.message.pop import ANY_QUEUE, NORMAL, RETRY
from trimq.message.record import iter_records, unpack_record
from trimq.message.sysflag import COMPRESSED
from trimq.wire.headers.pop import COUNT_MAX, INIT_MIN

if TYPE_CHECKING:
    from broker.metadata.in_flight import OrderedBatch

__all__ = ["Gathered", "NotInMemory", "Part", "PopSelector", "expanded_size", "wanted_of"]

log = logging.getLogger(__name__)


OUT_MAX = 10_000
"""Messages of one queue that one consumer group may have out (RocketMQ's popInflightMessageThreshold): a queue gives no
more until some are acknowledged, or come back. It bounds the memory that they take."""
TURNS_MAX = 65_536
"""(Consumer group, topic) pairs whose turn is remembered; the least recently used goes."""
RETRY_FIRST_EVERY = 5
"""Every so many pops of a pair look at the retry topic first; the others last."""
SKIPPED_MAX = 65_536
"""Queues, per consumer group and filter, of which it is remembered what the filter does not match."""
SKIPPED_LOGGED = 1_000
"""What a filter skips is worth an op when it is so much."""


class NotInMemory(Exception):
    """Where a consumer group starts in this queue is known only after `Queue.is_young`."""

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue.key)
        self.queue = queue


@dataclass(slots=True)
class Part:
    """What one queue gives to an answer."""

    flag: int
    gid: int
    queue: Queue
    start: int
    next: int
    records: list[bytes] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)
    batch: OrderedBatch | None = None
    """Ordered: what was out of the queue before."""
    refusal: Refused | None = None
    expired: bool = False
    """Messages were passed over for their time to live."""
    expanded: int = 0
    """Bytes of its records, decompressed; measured only for a pop with `expanded_max`."""
    incomplete: bool = False
    """Its next message did not fit into `expanded_max`."""

    @property
    def key(self) -> int:
        return self.queue.key

    @property
    def size(self) -> int:
        return sum(map(len, self.records))


@dataclass(slots=True)
class Gathered:
    """What there is for one pop."""

    parts: list[Part]
    rest: int
    """Messages that could be had and were not."""
    disk: Part | None
    """A queue whose messages have to be read from the disk, when nothing else was found."""
    unacknowledged: int = 0
    """A queue gave nothing because the group has so many of its messages out."""
    more: bool = False
    """The filter dropped everything that one read may examine: read on soon."""
    refusal: Refused | None = None
    """An extension holds up one of the queues."""

    @property
    def count(self) -> int:
        return sum(len(part.offsets) for part in self.parts)


class PopSelector(Feature):
    """Chooses for all pops of one replica."""

    def __init__(self, replica: ReplicaContext, revive: PopRevive, full: set[tuple[int, int]]) -> None:
        super().__init__(replica)
        self.reading: set[tuple[int, int]] = set()  # membership only
        """(gid, queue key) of queues that are read from disk right now: no other pop takes from them meanwhile."""
        self._revive = revive
        self._full = full
        """(gid, queue key) of queues that reached the limit, and have not come down to half of it since."""
        self._skipped: dict[tuple[int, int, str], tuple[int, int]] = {}
        """What a filter was seen not to match: from where, to where. Not logged: at worst it is looked at again."""
        self._turns: dict[tuple[str, str], int] = {}

    def queues(self, wait: PopWait) -> Iterator[tuple[int, Queue]]:
        """(retry flag, queue) in the order to look: beginning elsewhere each time, so that none starves.

        Raises `QueueElsewhere` if the pop names a queue that has moved.
        """
        topic = topic_of(self._admission.view, wait.topic)
        turn = self._turns[wait.pair] = self._turns.pop(wait.pair, -1) + 1
        if len(self._turns) > TURNS_MAX:
            del self._turns[next(iter(self._turns))]
        retry = pop_retries(self._admission.view.tables, wait.group, wait.topic)
        again = [(RETRY, queue) for queue in self._queues.served(retry)] if retry and not wait.forwarded else []
        factor = 0 if wait.ordered else topic.priority_percent(self._admission.ensure_group(wait.group))
        wait.by_priority = turn * factor % 100 < factor
        turn = (turn * (100 - factor)) // 100  # counts the others, or they might always begin at the same queues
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

    def start(self, wait: PopWait, gid: int, queue: Queue) -> int:
        """Where the next pop of this queue begins. Raises `NotInMemory`."""
        view = self._admission.view
        first, end = queue.bounds()
        committed = view.offset(gid, queue.key)
        out = view.tables.pop.queue(gid, queue.key)
        if out is not None:  # for an ordered pop too: leased messages come again through the retry topic
            return max(first, out.next, committed or 0)
        if committed is not None:
            return max(first, committed)
        start = self._subscriptions.start(wait.group, queue.topic, queue.number)
        if wait.init == INIT_MIN or start == 0:
            return first
        young = queue.young()
        if young is None:
            raise NotInMemory(queue)
        return first if young else end if start is None else min(max(first, start), end)

    def gather(self, wait: PopWait) -> Gathered:
        """What there is for this pop now. Changes nothing. Raises `NotInMemory`."""
        gid = wait.gid = self._admission.ensure_group(wait.group).gid
        got = Gathered([], 0, None)
        capacity = self._config.hot_bytes
        for flag, queue in self.queues(wait):
            if not wait.ordered and (out := self._out(gid, queue.key)) >= OUT_MAX:
                got.unacknowledged = out
                continue
            part = self.part(wait, flag, gid, queue)
            if part is None:
                continue
            end = queue.bounds()[1]
            left = wait.count - got.count
            if left <= 0 or capacity <= 0 or (gid, part.key) in self.reading:
                got.rest += queue.count_from(part.start)
            elif part.start < end:
                used = sum(each.expanded for each in got.parts)
                in_memory = self._read(wait, part, self.allowance(part, left), capacity, used)
                if not in_memory:
                    got.disk = got.disk or part
                elif part.refusal is not None:
                    got.refusal = part.refusal
                else:
                    got.rest += queue.count_from(part.next)
                    got.more = got.more or (part.next < end and not part.offsets)
                    capacity = 0 if part.incomplete else capacity - part.size
            if wait.by_priority and part.next < end and part.refusal is None:
                capacity = 0
            if part.offsets or self.worth_logging(wait, part):
                got.parts.append(part)
        if got.count:
            got.disk = None
        return got

    def allowance(self, part: Part, count: int) -> int:
        """Reduce `count`, so that a large pop exceeds `OUT_MAX` by no more than an ordinary one does."""
        in_flight = self._admission.view.tables.pop.queue(part.gid, part.key)
        return min(count, max(OUT_MAX - len(in_flight or ()), COUNT_MAX))

    def _out(self, gid: int, key: int) -> int:
        """How many messages of a queue a consumer group has out. The operator hears of it when the limit is reached."""
        view = self._admission.view
        queue = view.tables.pop.queue(gid, key)
        count = len(queue) if queue is not None else 0
        place = (gid, key)
        if count >= OUT_MAX and place not in self._full:
            self._full.add(place)
            group, topic = view.tables.groups.by_id.get(gid), view.tables.topics.by_id.get(tid_of(key))
            log.warning(
                "a queue gives nothing more to a consumer group, too many of its messages are not acknowledged",
                extra={
                    "group": group.name if group is not None else gid,
                    "topic": topic.name if topic is not None else tid_of(key),
                    "queue": queue_of(key),
                    "unacknowledged": count,
                },
            )
        elif self._full and count <= OUT_MAX // 2:
            self._full.discard(place)
        return count

    def part(self, wait: PopWait, flag: int, gid: int, queue: Queue) -> Part | None:
        """A queue to look at; None when its messages may not be given out now. Raises `NotInMemory`."""
        pop, key = self._admission.view.tables.pop, queue.key
        batch = pop.batch(gid, key)
        if batch is not None and self._revive.is_blocked(gid, key):
            repeats = wait.ordered and wait.attempt and wait.attempt == batch.attempt
            if not repeats:
                return None
        start = self.start(wait, gid, queue)
        return Part(flag, gid, queue, start, start, batch=batch if wait.ordered else None)

    def _read(self, wait: PopWait, part: Part, count: int, size: int, used: int) -> bool:
        """Fill a part from memory; False if its messages have to be fetched."""
        wanted = wanted_of(wait, part)
        at = part.start
        skipped = self._skipped.get((part.gid, part.key, wanted.expression))
        if skipped is not None and skipped[0] == part.start:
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
        """Give a part what was found for it. `used`: the decompressed bytes of the parts before it."""
        part.next = found.next_offset
        for raw in found.parts:
            for head in iter_records(raw):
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
        """Whether to log, for a queue that gave nothing, where this group begins in it or what it skipped.

        The first pop of a group logs its start in every queue, empty ones too: so the next pop does not skip what is
        sent meanwhile. What a filter skips is logged now and then.
        """
        if part.expired or self._admission.view.offset(part.gid, part.key) is None:
            return True
        if part.next == part.start:
            return False
        wanted = wanted_of(wait, part)
        self._skipped[part.gid, part.key, wanted.expression] = (part.start, part.next)
        if len(self._skipped) > SKIPPED_MAX:
            del self._skipped[next(iter(self._skipped))]
        return part.next - part.start >= SKIPPED_LOGGED

    def taken(self, wait: PopWait, part: Part) -> None:
        """The log knows where this queue goes on: what was skipped before it is no news."""
        self._skipped.pop((part.gid, part.key, wait.filter.expression), None)

    def forget(self) -> None:
        """This replica leads no more."""
        self._skipped.clear()
        self._full.clear()


def expanded_size(raw: bytes, max_bytes: int) -> int:
    """The size of a record with its body decompressed; more than `max_bytes` if it is larger, or undecodable."""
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
    """What is looked for in a queue: a message that comes again was selected before."""
    return wait.filter if part.flag == NORMAL else ALL
