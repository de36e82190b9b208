"""The reader of one queue: long polling, flow control, offset corrections and failover.

There is one task per assigned queue. It prefetches only as far as its consumer allows (`Sink.capacity`), so a slow
handler applies backpressure and memory stays bounded. A long poll returns as soon as a message arrives.

Pulls go to the leader first, because only the leader can hold a pull at the end of a queue and report that there is
nothing new. If it does not respond, any other replica serves committed messages, so reading continues through a
failover. Each response suggests the broker for the next pull (`suggestWhichBrokerId`): a slave for old messages, or the
same slave while there is no master.

`ProcessQueue` tracks the offsets that were fetched but are not finished. Concurrent handlers finish messages in any
order, but each queue has a single committed offset, below which everything counts as consumed. The commit offset is
therefore the *smallest unfinished* offset, so a crash cannot skip a message that is still in a handler. It corresponds
to Java's ProcessQueue, without the clock and locks. Its amortised cost is a few set operations per message, in any
order of finishing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from itertools import pairwise
from typing import Protocol

import anyio

from trimq.client.connection import Instance
from trimq.client.encoding import decode_records
from trimq.client.model import Filter, Queue, Received
from trimq.client.queue_history import QueueHistory
from trimq.client.read_only import ReadOnly
from trimq.client.refusals import FailureStreak
from trimq.client.requests import BrokerApi, Pulled
from trimq.client.routes import LEADER_ID
from trimq.client.timing import Backoff
from trimq.errors import Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.wire.body.holds import QueueProgress
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pull import NO_EPOCH

__all__ = ["HOLD_S", "ProcessQueue", "QueueLease", "Reader", "Sink"]


class ProcessQueue:
    """The unfinished offsets of one queue, and the memory that their messages use."""

    __slots__ = ("_deleted", "_done", "_end", "_order", "bytes_held", "dropped")

    def __init__(self, next_offset: int) -> None:
        self._order: deque[int] = deque()
        self._done: set[int] = set()
        self._end = next_offset
        self._deleted: list[range] = []
        self.bytes_held = 0
        """The total size of the unfinished messages' bodies."""
        self.dropped = False
        """True once the queue was released or seeked. Nothing from this object may be committed after that."""

    def __len__(self) -> int:
        """Return the number of unfinished messages."""
        return len(self._order) - len(self._done)

    @property
    def commit_offset(self) -> int:
        """The offset below which all messages are finished or were filtered out."""
        return self._order[0] if self._order else self._end

    @property
    def next_offset(self) -> int:
        """The offset at which the next read starts."""
        return self._end

    @property
    def span(self) -> int:
        """The distance from the oldest unfinished offset to the newest fetched one, or 0 if all are finished."""
        if not self._order:
            return 0
        first, last = self._order[0], self._order[-1]
        if not self._deleted:
            return last - first
        return last - first - sum(len(gap) for gap in self._deleted if first < gap.start < last)

    def is_finished(self, offset: int) -> bool:
        """Return whether the message at this offset is finished."""
        order = self._order
        return not order or offset < order[0] or offset in self._done

    def finished_ranges(self) -> list[tuple[int, int]]:
        """Return the offsets above the commit offset that are finished or were filtered out, as `(first, end)`."""
        unfinished = [offset for offset in self._order if offset not in self._done]
        return [(offset + 1, end) for offset, end in pairwise([*unfinished, self._end]) if offset + 1 < end]

    def add(self, offsets: Iterable[int], next_offset: int, size: int) -> None:
        """Add the ascending offsets of fetched messages, and set the next offset to read.

        `next_offset` may be well past the last message, because filtered messages need no acknowledgement.
        """
        self._order.extend(offsets)
        assert next_offset >= self._end, "a queue is read forwards"
        self._end = next_offset
        self.bytes_held += size

    def skip_to(self, offset: int) -> None:
        """Continue after messages that the broker has deleted."""
        self._deleted = [gap for gap in (*self._deleted, range(self._end, offset)) if gap.start > self.commit_offset]
        self._end = offset

    def rewind(self, unstarted: Mapping[int, int]) -> None:
        """Forget the last fetched messages, as far back as they are in `unstarted`, which maps offsets to sizes."""
        while self._order and self._order[-1] in unstarted:
            self._end = self._order.pop()
            self.bytes_held -= unstarted[self._end]

    def finish(self, offset: int, size: int) -> bool:
        """Mark a message as finished, and return whether the commit offset advanced.

        This is idempotent. A seek creates a new `ProcessQueue`, so a late call on the old one is harmless.
        """
        order, done = self._order, self._done
        if not order or offset < order[0] or offset in done:
            return False
        self.bytes_held -= size
        if offset != order[0]:
            done.add(offset)
            return False
        order.popleft()
        while order and order[0] in done:
            done.remove(order.popleft())
        return True


log = library_log(__name__)

HOLD_S = 15.0
"""The long polling timeout of a pull, the same as in RocketMQ's push consumer."""

PULL_COUNT_MAX = 256
"""The maximum number of messages per pull. RocketMQ's brokers return at most 32 regardless."""

QUIET_S = 0.05
"""The pause after a broker returns an empty response without holding the pull, which prevents a busy loop."""

CONFIRM_S = 1.0
"""How long the first messages after a lost connection wait for the hold to be confirmed. There may be no leader."""


class Sink(Protocol):
    """The consumer to which a reader passes its messages."""

    def has_capacity(self, reader: Reader) -> bool:
        """Return whether it is worth reading more now. The sink calls `reader.nudge` when this becomes true."""
        ...

    def capacity(self, reader: Reader) -> int:
        """Return how many messages may be read now."""
        ...

    def arrived(self, lease: QueueLease, messages: list[Received]) -> None: ...

    def probed(self) -> None:
        """Called when a reader has found that the broker still delivers from its queue."""
        ...

    def drop_prefetched(self, readers: Collection[Reader]) -> None:
        """Move readers back over the messages that have not started."""
        ...

    def forgot(self, lease: QueueLease) -> None:
        """Stop accounting for the unfinished messages of a lease that was dropped."""
        ...


class QueueLease:
    """A queue from an assignment or seek until the next one. Outcomes from before then have no effect."""

    __slots__ = ("borrowed", "history", "leaving", "process", "reader", "stamps")

    def __init__(self, reader: Reader, offset: int, history: QueueHistory | None = None) -> None:
        self.reader = reader
        self.process = ProcessQueue(offset)
        self.history = history or QueueHistory()
        self.borrowed: dict[int, Received] = {}
        """The fetched messages that are `QueueHistory.lent`. They stay unfinished, and do not start."""
        self.leaving = False
        """True once delivery has stopped because the queue is being released."""
        self.stamps: dict[str, int] = {}
        """The stamps of the retries and dead letters that a failure could still lose, each with its last position."""

    @property
    def is_over(self) -> bool:
        """True once no more of its messages may start."""
        return self.leaving or self.process.dropped

    def progress(self) -> QueueProgress:
        """Return what the next owner must know besides the commit offset."""
        return self.history.progress(self.process.commit_offset, self.process.finished_ranges())


class Reader:
    """The reader of one queue. `run` is its task."""

    def __init__(
        self,
        instance: Instance,
        api: BrokerApi,
        consumer_group: str,
        queue: Queue,
        wanted: Filter,
        offset: int,
        sink: Sink,
        moved: Callable[[], None] = lambda: None,
        uid: int | None = None,
        *,
        epoch: int = NO_EPOCH,
        history: QueueHistory | None = None,
        check_hold: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self.queue = queue
        self.uid = uid
        """The uid of the queue that the offsets refer to. None if not requested yet, or 0 if the broker has none."""
        self.epoch = epoch
        """The log's epoch in which the offsets are valid."""
        self._moved = moved
        """Called when the broker redirects the reader to another offset, which invalidates the cached commit."""
        self._check_hold = check_hold
        """Returns True if the queue is held, and then follows a reset, or stops the reader if the hold is lost."""
        self.lease = QueueLease(self, offset, history)
        """The lease of the unfinished messages. A seek replaces it."""
        self.scope = anyio.CancelScope()
        self._instance = instance
        self._api = api
        self._consumer_group = consumer_group
        self._wanted = wanted
        self._sink = sink
        self._owner = ReadOnly(instance, consumer_group)
        self.last_pull_ms = 0
        """The wall clock time of the latest pull response."""
        self.last_pull_s = 0.0
        """The duration of the latest pull."""
        self._replica = 0
        """The index of the replica to read from, where 0 is the leader."""
        self._suggested = LEADER_ID
        """The broker id that the last response suggested."""
        self._reading: anyio.CancelScope | None = None
        self._waiting: anyio.Event | None = None
        self._moved_by: str | None = None
        """The replica that corrected the offset. It gets the next pull, since a leader repeats a reset until then."""
        self._recreated = False
        """True if the topic was recreated, and no route has listed this queue since."""
        self._was_disconnected = False
        """Whether another member may have taken the queue since the last messages arrived."""
        self.is_probing = False
        """True from a notice that the broker may have stopped delivering from this queue, until it accepts a pull."""

    @property
    def process(self) -> ProcessQueue:
        return self.lease.process

    @property
    def position(self) -> int:
        """The next offset to read."""
        return self.process.next_offset

    def seek(self, offset: int, history: QueueHistory | None = None) -> None:
        """Continue from another offset, and discard the messages that were already fetched."""
        self._begin_at(offset, history)
        self.uid, self.epoch = None, NO_EPOCH
        self.interrupt()
        self.nudge()

    def interrupt(self) -> None:
        """Cancel the pull in flight, after a pause or a seek."""
        if self._reading is not None:
            self._reading.cancel()

    def start_probing(self) -> None:
        """Find out whether the broker still delivers from this queue."""
        self.is_probing = True
        self.interrupt()
        self.nudge()

    def _begin_at(self, offset: int, history: QueueHistory | None) -> None:
        self._forget()
        self.lease = QueueLease(self, offset, history)

    def drop(self) -> None:
        """Stop reading, because the queue was released."""
        self._forget()
        self.scope.cancel()

    def _forget(self) -> None:
        self.lease.process.dropped = True
        self._sink.forgot(self.lease)

    @property
    def waiting(self) -> bool:
        """True while the reader is waiting for capacity."""
        return self._waiting is not None

    def nudge(self) -> None:
        """Wake the reader to check for capacity again."""
        if self._waiting is not None:
            self._waiting.set()

    async def run(self) -> None:
        """Read until dropped."""
        with self.scope:
            backoff = Backoff(self._instance.rng, first_s=0.05, most_s=1.0)
            refusals = FailureStreak(self._instance)
            while True:
                try:
                    await self._wait_for_capacity()
                    with anyio.CancelScope() as self._reading:
                        await (self._probe() if self.is_probing else self._read_once())
                    self._reading = None
                    backoff.reset()
                    refusals.reset()
                except Disconnected as error:
                    log.debug("pull failed, trying another replica", extra={"queue": str(self.queue), "error": error})
                    self._was_disconnected = True
                    self._replica += 1
                    self._suggested = LEADER_ID
                    await anyio.sleep(backoff.next_s())
                    await self._instance.routes.find_leader(self.queue.group, self.queue.topic)
                except TrimqError as error:
                    log.log(refusals.level(error), "pull rejected", extra={"queue": str(self.queue), "error": error})
                    self._replica = 0
                    self._suggested = LEADER_ID
                    await anyio.sleep(backoff.next_s())

    async def _wait_for_capacity(self) -> None:
        while not self.is_probing and not self._sink.has_capacity(self):
            self._waiting = anyio.Event()
            await self._waiting.wait()
            self._waiting = None

    async def _confirm_queue(self) -> None:
        """Raise `NoRoute` unless the recreated topic's route still lists this queue.

        A recreated topic may name its queues differently, while a broker also serves them under the old names.
        Continuing would duplicate the messages that the reader of the new name gets.
        """
        if not await self._instance.routes.lists(self.queue):
            raise NoRoute(f"the recreated topic has no queue {self.queue}")
        self._recreated = False

    async def _pull(self, address: str, *, count: int, hold_s: float) -> Pulled:
        return await self._api.pull(
            address,
            self._consumer_group,
            self.queue,
            self.position,
            self._wanted,
            count=count,
            hold_s=hold_s,
            uid=self.uid or 0,
            epoch=self.epoch,
        )

    async def _probe(self) -> None:
        """Raise `TrimqError` if the broker refuses a pull. Its messages are dropped: there may be no capacity."""
        address, offset = self._address(), self.position
        pulled = await self._pull(address, count=1, hold_s=0)
        await anyio.lowlevel.checkpoint_if_cancelled()  # another notice may have arrived together with the response
        if pulled.code == ResponseCode.PULL_OFFSET_MOVED and self._is_other_topic(pulled):
            self._take(pulled, offset)
            self._moved_by = address
        self.is_probing = False
        self._sink.probed()

    async def _read_once(self) -> None:
        if self._recreated:
            await self._confirm_queue()
        lease = self.lease
        offset = self.position
        began = anyio.current_time()
        count = max(1, min(self._sink.capacity(self), PULL_COUNT_MAX))
        # The first pull is not a long poll, so that the uid is known before the topic can be deleted during one.
        hold_s = 0 if self.uid is None else HOLD_S
        address, self._moved_by = self._moved_by or self._address(), None
        pulled = await self._pull(address, count=count, hold_s=hold_s)
        self.last_pull_ms = self._instance.clock.wall_ms()
        self.last_pull_s = anyio.current_time() - began
        if pulled.is_reset and self._check_hold is not None and await self._check_hold():
            await anyio.sleep(QUIET_S)  # a seek cancels this
            return
        if self._was_disconnected and pulled.code == ResponseCode.SUCCESS and self._check_hold is not None:
            with anyio.move_on_after(CONFIRM_S):
                await self._check_hold()
            await anyio.lowlevel.checkpoint_if_cancelled()  # it is lost
            self._was_disconnected = False
        if lease is self.lease and offset == self.position:
            self._take(pulled, offset)
        if pulled.code == ResponseCode.PULL_OFFSET_MOVED:
            self._moved_by = address
        is_idle = pulled.code == ResponseCode.PULL_NOT_FOUND and hold_s > 0
        is_stuck = pulled.code == ResponseCode.PULL_RETRY_IMMEDIATELY and pulled.next_offset <= offset
        if (is_idle or is_stuck) and anyio.current_time() - began < QUIET_S:
            await anyio.sleep(QUIET_S)

    def _take(self, pulled: Pulled, offset: int) -> None:
        is_new_epoch = NO_EPOCH < self.epoch < pulled.epoch
        self._suggested, self.epoch = pulled.suggested_id, pulled.epoch
        if self._suggested == LEADER_ID:
            self._replica = 0
        if pulled.code == ResponseCode.PULL_OFFSET_MOVED:
            self._recreated = self._is_other_topic(pulled)
            self.uid = pulled.uid or self.uid or 0
            log.warning(
                "the topic was recreated, reading the new one"
                if self._recreated
                else "offset is out of range and was corrected by the broker",
                extra={"queue": str(self.queue), "offset": offset, "corrected": pulled.next_offset},
            )
            is_restart = self._recreated or pulled.is_reset
            if pulled.next_offset > offset and not is_restart:
                self._sink.drop_prefetched([self])  # they were deleted. Those that have started still get their retries
                self.process.skip_to(pulled.next_offset)
            elif is_restart:
                self._begin_at(pulled.next_offset, None)
            else:  # the log has lost its tail, but unfinished messages may have survived
                end, stamps = pulled.next_offset, self.lease.stamps
                progress = self.lease.progress().below(end)
                if not is_new_epoch:  # `end` may already include new messages, which have used no attempts
                    progress = QueueProgress(finished=progress.finished)
                self._begin_at(min(end, self.process.commit_offset), QueueHistory(progress))
                self.lease.stamps = dict(stamps)
            self._moved()
            return
        self.uid = self.uid or pulled.uid
        lease = self.lease
        messages: list[Received] = []
        if pulled.code == ResponseCode.SUCCESS:
            messages = lease.history.unfinished(decode_records(pulled.body, self.queue, self._wanted, self._owner))
        size = sum(len(message.body) for message in messages)
        lease.process.add([message.offset for message in messages], max(pulled.next_offset, offset), size)
        if messages:
            self._sink.arrived(lease, messages)

    def _is_other_topic(self, pulled: Pulled) -> bool:
        return bool(self.uid) and pulled.uid not in (0, self.uid)

    def _address(self) -> str:
        view = self._instance.routes.group(self._instance.routes.owner(self.queue))
        suggested = view.addresses.get(self._suggested) if self._suggested != LEADER_ID else None
        if suggested is not None:
            return suggested
        addresses = view.targets(replicas=True)
        if not addresses:
            raise Disconnected(f"no address is known for replica group {self.queue.group}")
        return addresses[self._replica % len(addresses)]
