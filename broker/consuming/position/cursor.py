"""The owner of a consumer group's state in one queue. Only it and its `Change` build lease ops or read the lease table.

For a consumer group, a message is unread, under a lease (`broker.metadata.leases`), or finished. Every change goes
through a `Cursor`, which adds its ops to a `Change`. Writing that logs them in one entry, starts the timers of the new
leases, and tells the listeners, so that derived state cannot miss an event.

A *delivery* lasts from a pop until the message is acknowledged, fails, is released or times out. Its handles all have
the same pop time, and a later delivery of the message has a later one. Settling a delivery is therefore safe to repeat,
under any leader, and never affects another.

A cursor reads the leader's view. It holds no state itself, and what it returns is valid until the next `await`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import islice, pairwise, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import trio
from msgspec.structs import replace

from broker.consuming.position.change import Change
from broker.consuming.position.lease_timers import LeaseTimer, LeaseTimers
from broker.hooks import Component, on_term_begin, on_term_end
from broker.log.admission import Pace
from broker.log.steady_time import stored_shift_ms
from broker.metadata import legacy
from broker.metadata.holds import HOLDS, IMPORTED, Hold
from broker.metadata.leases import Lease, LeaseState, LeaseTable
from broker.metadata.lite import bound_topic
from broker.metadata.ops import LEVEL_7, LEVEL_8, LeasePut, OffsetsPut, Op, PopDone, queue_of, tid_of
from broker.metadata.pop import CopiedDeliveries, Place
from broker.metadata.retry_topics import named_owner, pop_retries
from broker.metadata.skips import NO_SKIPS, SKIPS, Cause, Skip, Skips, gaps, runs
from broker.topics.chained import ChainedQueue
from trimq.message.names import is_retry
from trimq.wire.body.holds import (
    COPIED_PAIRS_MAX,
    NO_PROGRESS,
    PAIRS_MAX,
    RENEW_S,
    Delay,
    QueueProgress,
    includes,
    union,
)

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.log.requests import Response
    from broker.metadata.groups import GroupInfo
    from broker.metadata.tables import Tables
    from broker.topics.resolver import Queues

__all__ = ["Cursor", "Cursors", "LeaseCount", "LeaseOf"]

LeaseOf: TypeAlias = Callable[[int], Lease | None]

SUSPECT_AT: Final = 2
"""The number of crashes that make a suspect. One is an ordinary event, and must cost no concurrency."""
ADOPT_MAX: Final = 1_024
"""The maximum number of messages in one queue that are adopted but not copied yet."""
_NO_LEASES: Final = LeaseTable(0)
_UNDELIVERED: Final = Lease(LeaseState.READY, 0, 0)
_PARKED: Final = replace(_UNDELIVERED, ordered=True, keyed=True)


class LeaseCount(NamedTuple):
    """The number of messages with a lease and of the ready ones among them, and the first offset of each, or -1."""

    unfinished: int
    ready: int
    first: int
    first_ready: int

    @classmethod
    def of(cls, unfinished: Sequence[int], ready: Sequence[int]) -> LeaseCount:
        return cls(len(unfinished), len(ready), min(unfinished, default=-1), min(ready, default=-1))


_NO_COUNT: Final = LeaseCount.of((), ())


class Cursors(Component):
    """The cursors of one replica, with their timers and listeners."""

    def __init__(self, admission: Admission, queues: Queues, mode_of: Callable[[int, str], str | None]) -> None:
        self.mode_of = mode_of
        """Returns how a consumer group last read a topic, by the group's id."""
        self.timers = LeaseTimers()
        self.on_available: list[Callable[[int, int], None]] = []
        """Called with a consumer group id and a queue key when popped messages are ready again, or stop blocking."""
        self.on_settled: list[Callable[[int, int, Sequence[int]], None]] = []
        """Called with those and the offsets of messages that are finished, or that no consumer holds any more."""
        self.on_recalled: list[Callable[[int, str], None]] = []
        """Called with a consumer group id and a topic when a seek or a takeover affects a prefetched message."""
        self.pulled: dict[Place, int] = {}
        """The offsets at which members that pull have taken over queues with leases, in this term."""
        self._with_ready: dict[Place, None] = {}
        """The queues that may have ready messages."""
        self._admission = admission
        self._queues = queues
        self._copied_in_term = CopiedDeliveries()
        """Below level 7, the log does not record these."""
        self._leads_since = 0.0
        queues.on_arrived.append(self._arrived)

    def at(self, gid: int, key: int) -> Cursor:
        """Return a cursor. Raises `NotLeading`."""
        return Cursor(self, self._admission.view.tables, gid, key)

    def applied(self, gid: int, key: int) -> Cursor:
        """Return a cursor that reads the applied state, on any replica. It must not be changed."""
        return Cursor(self, self._admission.state.tables, gid, key)

    def leased(self, *, applied: bool = False) -> list[Cursor]:
        """Return the cursors that have leases."""
        tables = self._admission.state.tables if applied else self._admission.view.tables
        return [Cursor(self, tables, gid, key) for gid, key in sorted(tables.pop.places())]

    def is_popped(self, gid: int, key: int) -> bool:
        """Return whether a group has a pop position in a queue, by the applied state."""
        return self._admission.state.tables.pop.queue(gid, key) is not None

    def is_unwritten(self, key: int, offset: int) -> bool:
        """Return whether a message is in the leader's view, but cannot be read yet. It may have been leased early."""
        queue = self._queues.find(key)
        return queue is not None and queue.bounds()[1] <= offset < queue.pending_end()

    def has_leases(self, gid: int) -> bool:
        return bool(self._admission.view.tables.pop.places_of(gid))

    @property
    def has_states(self) -> bool:
        """Whether the log stores a lease's state. Otherwise `FETCHED` and `FAILED` are stored as `STARTED`."""
        return self._admission.view.tables.settings.feature_level >= LEVEL_7

    @property
    def has_history(self) -> bool:
        """Whether the log stores skips, notes and a lease's crashes. Otherwise the first crash makes a suspect."""
        return self._admission.view.tables.settings.feature_level >= LEVEL_8

    def log_time(self) -> int:
        """Return the time that orders pops and resets."""
        return self._admission.log_time()

    def reach(self, pop_ms: int) -> None:
        """Move a log time that stands still on to a pop's time, so that a later reset is not taken for an earlier."""
        if self._admission.clock_shift_ms():
            view = self._admission.view
            view.log_time = max(view.log_time, pop_ms)

    def steady_time(self) -> int:
        """Return the time at which leases end."""
        return self._admission.steady_time()

    def loan_time(self) -> int:
        """Return the time up to which loans have timed out. After a leader change, it waits for their renewals."""
        if trio.current_time() < self._leads_since + RENEW_S:
            return self._admission.leader_term.leading.inherited_ms
        return self.steady_time()

    def log_time_of(self, steady_ms: int) -> int:
        if not self._admission.clock_shift_ms():
            return steady_ms
        return steady_ms - self.steady_time() + self.log_time()

    def wall_time_of(self, steady_ms: int) -> int:
        return steady_ms - stored_shift_ms(self._admission.view.tables)

    def newest_offset(self, gid: int, key: int) -> int:
        """Return the latest offset that a member which pulls has committed, even if it is not in the log yet."""
        return self._admission.committed(gid, key) or 0

    # --- writing

    def write(self, change: Change, responses: Sequence[Response] = (), pace: Pace = Pace.PROMPT) -> None:
        """Log a change. Even an empty one is written, so that the response to a repeat waits for the original.

        Raises the errors of `Admission.put_ops`.
        """
        self._admission.put_ops(self.ops_of(change), responses=responses, pace=pace)
        self.written(change)

    def ops_of(self, change: Change) -> list[Op]:
        """Return a change's ops, for a caller that logs them together with messages and then calls `written`."""
        return change.all_ops(has_states=self.has_states)

    def written(self, change: Change) -> None:
        """Start the timers of a change that was logged, and tell the listeners."""
        available, settled = dict(change.batches), [*change.finished.items()]
        for put in change.leased:
            place = put.gid, put.tid << 16 | put.queue
            if self._admission.fenced:
                self._admission.leader_term.leading.commits.saw_pop(*place)
            if not put.offsets:
                continue
            if put.lease.is_ready:
                available[place] = self._with_ready[place] = None
                settled.append((place, [*put.offsets]))
            elif not put.lease.is_in_batch:
                self.start_timer(*place, put.lease, put.offsets)
                if not put.lease.is_held:
                    settled.append((place, [*put.offsets]))
        if change.copied:
            settled += change.copied_by_place().items()
            self._remember(change.copied)
        for gid, key in available:
            if not self.at(gid, key).time_batch():
                self.wake(gid, key)
        for (gid, key), offsets in settled:
            for listener in self.on_settled:
                listener(gid, key, offsets)

    def wake(self, gid: int, key: int) -> None:
        """Have the pops that wait for a queue try again."""
        for listener in self.on_available:
            listener(gid, key)

    def recall(self, gid: int, topic: str) -> None:
        for listener in self.on_recalled:
            listener(gid, topic)

    def _remember(self, copied: Iterable[tuple[int, int, int, int]]) -> None:
        if not self.has_states:
            for delivery in copied:
                self._copied_in_term.add(*delivery)
            self._copied_in_term.forget_oldest()

    def may_have_copied(self, gid: int, key: int, offset: int, pop_ms: int) -> bool:
        """Return False if a delivery that has ended certainly did not end in a copy."""
        queue = self._queues.find(key)
        if isinstance(queue, ChainedQueue) and any(pop_ms <= item.sealed_ms for item in queue.chain[:-1]):
            return True  # its former owners know
        copied = self._admission.view.tables.pop.copied if self.has_states else self._copied_in_term
        return copied.may_include(gid, key, offset, pop_ms)

    def hand_to_pullers(self, group: GroupInfo, key: int) -> None:
        """Note that a member which pulls takes over a queue, and with it the pop retries of its topic."""
        queue = self._queues.find(key) if self._admission.admitting else None
        if queue is not None:
            retries = pop_retries(self._admission.view.tables, group.name, queue.topic.name)
            for taken in (queue, *(() if retries is None else self._queues.served(retries))):
                self.at(group.gid, taken.key).hand_to_pullers()

    def watch_ready(self, place: Place) -> None:
        self._with_ready[place] = None

    def find_passed(self) -> None:
        """Have the ready messages copied that a member which pulls has committed past, unknown to this leader."""
        for gid, key in list(self._with_ready):
            cursor = self.at(gid, key)
            if not cursor.ready:
                del self._with_ready[gid, key]
            elif cursor.floor < cursor.passed:
                del self._with_ready[gid, key]
                cursor.hand_to_pullers()

    # --- timers

    def start_timer(self, gid: int, key: int, lease: Lease, offsets: Sequence[int], grace_s: float = 0.0) -> None:
        """Start the timer of a lease on these ascending offsets. A consumer that holds it gets at least `grace_s`."""
        left_s = max((lease.until_ms - self.steady_time()) / 1000, grace_s if lease.is_held else 0.0)
        self.timers.start(LeaseTimer(trio.current_time() + left_s, gid, key, offsets[0], offsets[-1], lease))

    def _arrived(self, queues: Sequence[ChainedQueue]) -> None:
        keys = {queue.key for queue in queues}
        for cursor in self.leased():
            if cursor.key in keys:
                for _ in cursor.start_timers():
                    pass

    @on_term_begin
    def begin_term(self) -> None:
        self._leads_since = trio.current_time()
        if self._admission.admitting:
            self._copied_in_term = CopiedDeliveries(since_ms=self._admission.log_time())

    @on_term_end
    def end_term(self) -> None:
        self.timers.clear()
        self.pulled.clear()
        self._with_ready.clear()
        self._copied_in_term = CopiedDeliveries(since_ms=1 << 63)


class Cursor:
    """One consumer group in one queue."""

    __slots__ = ("_all", "_tables", "gid", "key")

    def __init__(self, cursors: Cursors, tables: Tables, gid: int, key: int) -> None:
        self._all = cursors
        self._tables = tables
        self.gid = gid
        self.key = key

    # --- reading

    @property
    def _leases(self) -> LeaseTable:
        return self._tables.pop.queue(self.gid, self.key) or _NO_LEASES

    @property
    def committed(self) -> int | None:
        """The offset of the first unfinished message, or None if the group has not started in this queue."""
        return self._tables.offsets.get(self.gid, self.key)

    @property
    def next(self) -> int:
        """The offset after everything that the group has leased or consumed."""
        return max(self._leases.next, self.committed or 0)

    def first_unread(self, first: int) -> int:
        """Like `next`, but at least `first`, and after an offset that a member has committed and the log lacks yet."""
        return max(first, self.next, self._all.newest_offset(self.gid, self.key))

    def has_delivered(self, end: int) -> bool:
        """Return whether every message before `end` is finished, or in flight under a lease that has no order."""
        leases, committed = self._leases, self.committed
        return committed is not None and max(leases.next, committed) == end and not (leases.ready or leases.ordered)

    @property
    def floor(self) -> int:
        """The lowest offset that has a lease."""
        return self._leases.floor

    @property
    def passed(self) -> int:
        """The offset below which no pop takes a message, because a member that pulls has started or committed there."""
        pulled = self._all.pulled.get((self.gid, self.key), 0)
        if pulled and (ordered := self.first_ordered) is not None:
            pulled = min(pulled, ordered)  # ordered messages are never copied for it
        return max(self.committed or 0, pulled)

    @property
    def unfinished(self) -> int:
        """The number of messages that have a lease."""
        return len(self._leases)

    @property
    def ready(self) -> int:
        """The number of those that wait for the next pop."""
        return self._leases.ready

    @property
    def in_flight(self) -> int:
        """The number of the others."""
        leases = self._leases
        return len(leases) - leases.ready

    @property
    def held(self) -> int:
        """The number of those in flight that a consumer has. The rest wait out a delay."""
        return self._leases.held

    @property
    def failed(self) -> int:
        """The number of those that wait out the delay of a retry."""
        return self._leases.failed

    @property
    def skips(self) -> Skips:
        return self._tables.rows.get(SKIPS, (self.gid, self.key)) or NO_SKIPS

    def lease(self, offset: int) -> Lease | None:
        return self._leases.lease(offset)

    def lookup(self) -> LeaseOf:
        """Return a faster `lease` for many messages. It is valid until the next write."""
        return self._leases.lease

    def lite_lookup(self) -> LeaseOf:
        """Like `lookup`, but without the messages for which `was_passed` is true."""
        leases, committed = self._leases, self.committed or 0
        if leases.floor >= committed:
            return leases.lease
        return lambda at: None if (lease := leases.lease(at)) is None or self.was_passed(at, lease) else lease

    def offsets(self) -> Iterator[int]:
        """Yield the offsets of the messages that have a lease, ascending."""
        return self._leases.offsets()

    def ready_offsets(self) -> Iterator[int]:
        return self._leases.ready_offsets()

    def offsets_in(self, states: Container[LeaseState], start: int) -> Iterator[int]:
        return self._leases.offsets_in(states, start)

    def without_lease(self, first: int, end: int) -> Iterator[int]:
        return self._leases.without_lease(first, end)

    def blocking(self) -> dict[int, Lease]:
        """Return the ordered leases that keep the queue from delivering anything else, by ascending offset."""
        leases = self._leases.batch() if self._leases.blocking else {}
        return {offset: lease for offset, lease in leases.items() if lease.is_in_batch and not lease.is_ready}

    @property
    def has_busy_keys(self) -> bool:
        """Whether a pop by key has a message in flight. The queue then delivers nothing in queue order."""
        return self._leases.keyed > 0

    @property
    def has_order(self) -> bool:
        """Whether a message is under an ordered lease, so that others may be waiting for its end."""
        return self._leases.ordered > 0

    @property
    def has_held_batch(self) -> bool:
        """Whether a consumer has a message under an ordered lease."""
        return any(lease.is_held for lease in self._leases.batch().values())

    @property
    def first_ordered(self) -> int | None:
        """The offset of the first message under an ordered lease, in any state."""
        return self._leases.first_ordered()

    def first_in_flight(self, since_ms: int) -> int | None:
        """Return the offset of the first message that was popped after this time, and is neither ready nor ordered."""
        for offset in self.offsets() if self.in_flight and not self._is_lite else ():
            lease = self.lease(offset)
            if lease is not None and lease.pop_ms > since_ms and not (lease.is_ready or lease.ordered):
                return offset
        return None

    def was_passed(self, offset: int, lease: Lease) -> bool:
        """Return whether a tool has committed past a lite topic's undelivered message, as a restore or mirror does."""
        return not lease.pop_ms and offset < (self.committed or 0) and self._is_lite

    def obsolete(self, first: int, most: int | None = None) -> list[int]:
        """Return the waiting messages that must not be delivered, given the queue's first offset.

        They were deleted or passed, or are ordered and a member that pulls has consumed them. A deleted message that
        waits out a delay is among them only if others wait behind it. Otherwise it is retried.
        """
        leases = self._leases
        found: list[int] = []
        if leases.floor < first:
            waiting = leases.waiting_offsets() if leases.ordered or self._is_lite else leases.ready_offsets()
            found += islice(takewhile(lambda offset: offset < first, waiting), most)
        committed = self.committed or 0
        if leases.ordered and leases.floor < committed:
            passed = ((at, lease) for at, lease in leases.batch().items() if first <= at < committed)
            found += [at for at, lease in passed if lease.is_ready or (lease.keyed and not lease.is_held)]
        if not found and leases.floor < committed and self._is_lite:
            below = takewhile(lambda offset: offset < committed, leases.ready_offsets())
            found += islice((at for at in below if (lease := leases.lease(at)) and self.was_passed(at, lease)), most)
        return found

    def retriable(self, first: int, end: int) -> int:
        """Count the messages in this range that are copied for a retry if they fail, even if they are deleted."""
        if self.floor >= end:
            return 0
        leases = (self.lease(offset) for offset in takewhile(end.__gt__, self.offsets()) if offset >= first)
        return sum(not (lease.is_released or self.stays(lease, failed=True)) for lease in leases if lease is not None)

    def backlog(self, first: int, end: int) -> tuple[list[int], list[int]]:
        """Return the offsets in this range that have a lease, and those of them that are ready.

        Leases below the committed offset count too, because a group that has changed its mode can commit past them.
        """
        leases, consumed = self._leases, self._pushed_in_batch()
        unfinished = [offset for offset in leases.offsets() if first <= offset < end and offset not in consumed]
        return unfinished, [at for at in leases.ready_offsets() if first <= at < end and at not in consumed]

    def count_backlog(self, first: int, end: int) -> LeaseCount:
        """Count the result of `backlog`, usually without listing it."""
        leases = self._leases
        if not leases:
            return _NO_COUNT
        is_pushed = leases.ordered and (leases.floor < (self.committed or 0) or self.pushed.finished)
        if is_pushed or leases.floor < first or end < leases.next:
            return LeaseCount.of(*self.backlog(first, end))
        return LeaseCount(len(leases), leases.ready, leases.floor, next(leases.ready_offsets(), -1))

    def was_pushed(self, offset: int) -> bool:
        """Return whether a member that pulls has finished a message that is under an ordered lease."""
        return self._pushed_test()(offset)

    def _pushed_in_batch(self) -> set[int]:
        """Return the offsets of an ordered pop's leases whose messages a member that pulls has finished since."""
        batch = self._leases.batch()
        return set(filter(self._pushed_test(), batch)) if batch else set()

    def _pushed_test(self) -> Callable[[int], bool]:
        committed, finished = self.committed or 0, self.pushed.finished
        return lambda offset: offset < committed or includes(finished, offset)

    def pull_start(self) -> int | None:
        """Return where a member that pulls continues: after the leases, except for the ordered ones."""
        leases = self._leases
        if not leases or self._is_lite:  # a lite group's messages are never copied for it
            return self.committed
        return max(self.committed or 0, min(leases.batch(), default=leases.next))

    @property
    def pushed(self) -> QueueProgress:
        """What the group's push consumers have stored with its offset. A pop continues with that too."""
        hold = self._tables.rows.get(HOLDS, (self.gid, self.key))
        return NO_PROGRESS if hold is None else hold.progress_at(self.committed)

    @property
    def holder(self) -> str:
        """The client id of the push consumer that has this queue's hold, lock or a loan, or "". It may be dead."""
        hold = self._tables.rows.get(HOLDS, (self.gid, self.key))
        if hold is not None and hold.client and not hold.is_abandoned:
            return hold.client
        if hold is not None and self.lent:
            return hold.loans[0].client
        return self._tables.locks.owner(self.gid, self.key) or ""

    @property
    def lent(self) -> tuple[int, ...]:
        """The messages that still run at push consumers which have released the queue."""
        hold = self._tables.rows.get(HOLDS, (self.gid, self.key))
        return hold.lent(self._all.loan_time()) if hold is not None and hold.loans else ()

    @property
    def pushed_to(self) -> dict[int, str]:
        """By offset, the client ids of the push consumers that were last known to run a message. They may be dead."""
        hold = self._tables.rows.get(HOLDS, (self.gid, self.key))
        if hold is None:
            return {}
        own = (*hold.started, self.pushed.running) if hold.client and not hold.is_abandoned else ()
        lent = {at: loan.client for loan in hold.loans for at in loan.running_at(self._all.loan_time())}
        return {at: hold.client for at in own if at is not None} | lent

    def failures(self, offsets: Sequence[int]) -> dict[int, int]:
        """Return the attempts that have failed in place, under pop or push, for those messages that have any."""
        leases, pushed = self._leases, dict(self.pushed.attempts)
        if pushed and self._is_lite:  # its own leases have taken the counts over, and a seek clears them
            ordered = leases.batch()
            pushed = {at: attempt for at, attempt in pushed.items() if at >= self.next or at in ordered}
        counts = {offset: pushed[offset] - 1 for offset in offsets if pushed.get(offset, 1) > 1} if pushed else {}
        for offset in offsets if offsets and offsets[0] < leases.next else ():
            if (lease := leases.lease(offset)) is not None and lease.failures > counts.get(offset, 0):
                counts[offset] = lease.failures
        return counts

    def with_popped(self, progress: QueueProgress) -> QueueProgress:
        """Return the progress for a push consumer that continues with the first message of an ordered pop.

        It skips the later messages that have failed under an unordered pop, because it gets their retries.
        """
        batch = self._leases.batch()
        if not batch:
            return progress
        head, lease = next(iter(batch.items()))
        retried = {at for at in self.offsets() if at not in batch and self._has_failed(at)}
        unfinished = [*(at for at in self.offsets() if at >= head and at not in retried), self._leases.next]
        gaps = [(at + 1, end) for at, end in pairwise(unfinished) if at + 1 < end]
        progress = replace(progress, finished=union([*progress.finished, *gaps]))
        if (left_ms := lease.until_ms - self._all.steady_time()) > 0:
            due_ms = self._all.wall_time_of(lease.until_ms)
            progress = replace(progress, delayed=Delay(offset=head, due_ms=due_ms, length_ms=left_ms))
        attempts = dict(progress.attempts)
        for offset, lease in batch.items():
            attempt = lease.failures + ((offset == head or lease.keyed) and self._has_failed(offset)) + 1
            if attempt > attempts.get(offset, 1):
                attempts[offset] = attempt
        return replace(progress, attempts=tuple(sorted(attempts.items())))

    def _has_failed(self, offset: int) -> bool:
        return (lease := self.lease(offset)) is not None and lease.state is LeaseState.FAILED

    def earliest_pop_ms(self, offsets: Iterable[int]) -> int:
        """Return the earliest pop time that tells a new delivery of these messages from all earlier ones."""
        leases = self._leases
        times = [lease.pop_ms for offset in offsets if (lease := leases.lease(offset)) is not None]
        return max(*times, self._reset_ms, self._tables.pop.copied.since_ms) + 1

    @property
    def _reset_ms(self) -> int:
        """The time of a recent reset, or 0."""
        reset = self._tables.offsets.fence(self.gid, self.key)
        return 0 if reset is None else reset[1]

    # --- delivering

    def take(self, change: Change, offsets: Sequence[int], lease: Lease, following: int) -> None:
        """Lease unread messages. Everything else below `following` was skipped."""
        if self._all.pulled and not self._leases:
            self._all.pulled.pop((self.gid, self.key), None)
        self._lease(change, [LeasePut(self.gid, tid_of(self.key), queue_of(self.key), following, lease, offsets)])

    def take_unread(self, change: Change, offsets: Sequence[int], lease: Lease, following: int) -> None:
        """Like `take`, but the messages keep the attempts that a push consumer has used."""
        if failures := self.failures(offsets):
            leases = {offset: replace(lease, failures=failures.get(offset, 0)) for offset in offsets}
            self._lease(change, LeasePut.grouped(self.gid, self.key, following, leases))
        else:
            self.take(change, offsets, lease, following)

    def park(self, change: Change, offsets: Sequence[int], following: int) -> None:
        """Make unread messages ready that wait for earlier ones with their keys."""
        if offsets:
            self.take_unread(change, offsets, _PARKED, following)

    def take_again(self, change: Change, offsets: Sequence[int], lease: Lease, following: int) -> None:
        """Lease messages that are ready, or that a repeated ordered pop gets again. They keep their attempts.

        Unread messages may follow, as in `take`.
        """
        unread, again, failures = self.next, dict[int, Lease](), self.failures(offsets)
        for offset, known in zip(offsets, map(self.lookup(), offsets), strict=True):
            if known is not None:
                again[offset] = replace(
                    lease,
                    failures=failures.get(offset, 0),
                    suspect=known.suspect,
                    crashes=known.crashes,
                    lite_topic=known.lite_topic,
                )
            elif offset in failures:
                again[offset] = replace(lease, failures=failures[offset])
        if (blocking := self.blocking()) and not self._is_lite:  # there they block only their own lite topics
            self._change(change, {at: _ready(known) for at, known in blocking.items() if at not in again})
        puts = LeasePut.grouped(self.gid, self.key, 0, again)
        if following > unread:
            first_time = [offset for offset in offsets if offset not in again]
            puts.insert(0, LeasePut(self.gid, tid_of(self.key), queue_of(self.key), following, lease, first_time))
        if puts:
            self._lease(change, puts)

    def enqueue(self, change: Change, lite_topics: Mapping[int, int], following: int) -> None:
        """Make messages ready for their first attempt, even if they were in flight or finished.

        Unread ones keep the attempts that a push consumer has used. `lite_topics` has the value of `Lease.lite_topic`
        for each of the ascending offsets.
        """
        offsets, hashes = list(lite_topics), dict.fromkeys(lite_topics.values())
        failures = self.failures(offsets[bisect_left(offsets, self.next) :])
        if (failures or any(hashes)) and self._all.has_states:
            leases = {name: replace(_UNDELIVERED, lite_topic=name) for name in hashes}
            by_offset = {offset: leases[name] for offset, name in lite_topics.items()}
            by_offset |= {offset: replace(by_offset[offset], failures=count) for offset, count in failures.items()}
            self._lease(change, LeasePut.grouped(self.gid, self.key, following, by_offset))
        else:
            self.take(change, offsets, _UNDELIVERED, following)
        change.ops += self._failure_rows(dict.fromkeys(offsets, 0))
        if offsets and offsets[0] < self.next and self.skips.ranges:
            skips = self.skips
            for first, end in runs(offsets):
                skips = skips.excluding(first, end)
            change.skips[self.gid, self.key] = skips.including(())
        if offsets and offsets[0] < (self.committed or 0):
            change.ops.append(OffsetsPut([(self.gid, tid_of(self.key), queue_of(self.key), offsets[0])]))

    def adopt(self, change: Change, first: int, end: int) -> None:
        """Have the unread messages of a retry queue with these bounds moved to the retry topic that the group reads."""
        start = self.first_unread(first)
        if unread := range(start, min(end, start + ADOPT_MAX - self.unfinished)):
            finished = self.pushed.finished
            offsets = [offset for offset in unread if not includes(finished, offset)]
            self.take_unread(change, offsets, Lease(LeaseState.RELEASED, 0, self._all.steady_time()), unread.stop)

    def adopt_ready(self) -> None:
        """Do the same for the ready messages, which otherwise wait in their queue."""
        for lease, offsets in self._leases.rows() if self.ready else ():
            if lease.is_ready:
                self._all.start_timer(self.gid, self.key, lease, offsets)

    def keep_in_order(self, change: Change, *, is_ordered: bool) -> None:
        """Make the released messages that a new holder will pull ordered, so that they are not copied for it too.

        An ordered holder pulls all that come after the last message that is in flight or has failed.
        """
        start, committed = self.pull_start() or 0, self.committed or 0
        leases = {at: lease for at in self.offsets() if at >= committed and (lease := self.lease(at)) is not None}
        if is_ordered:
            released = takewhile(lambda at: leases[at].is_ready and not leases[at].failures, reversed(leases))
            start = min([start, *released])
        pulled = [at for at, lease in leases.items() if at >= start and lease.is_released and not lease.ordered]
        self._change(change, {at: replace(_ready(leases[at]), ordered=True) for at in pulled})

    def finish_pushed(self, change: Change) -> None:
        """End the ordered leases of the messages that a push consumer has finished."""
        self.finish(change, sorted(self._pushed_in_batch()))

    def revoke_hold(self, change: Change) -> None:
        """Take the queue from a push consumer that seems dead. If it returns, it must not continue where it was."""
        hold = self._tables.rows.get(HOLDS, (self.gid, self.key))
        if hold is not None and hold.client:
            progress = replace(hold.progress, window=0, running=None)
            change.ops.append(HOLDS.put((self.gid, self.key), replace(hold, client="", token="", progress=progress)))

    def skip(self, change: Change, following: int) -> None:
        """Move past the unread messages below `following`."""
        self.take(change, (), _UNDELIVERED, following)

    def finish(self, change: Change, offsets: Iterable[int]) -> None:
        """End the leases of messages that are acknowledged, copied by others or cancelled."""
        if finished := list(offsets):
            change.finished.setdefault((self.gid, self.key), []).extend(finished)
            self._ended(change, finished)

    def drop(self, change: Change, offsets: Sequence[int], first: int) -> None:
        """End the leases of messages that will not be delivered, given the queue's first offset."""
        self.finish(change, offsets)
        self.note_skips(change, runs(sorted(offsets)), first)

    def note_skips(self, change: Change, ranges: Iterable[tuple[int, int]], first: int) -> None:
        """Record that the group moves past these offsets without running them, given the queue's first offset."""
        added: list[Skip] = []
        for start, stop in ranges:
            for low, high in gaps(start, stop, self.pushed.finished):
                added += [(low, min(high, first), Cause.DELETED)] if low < first else []
                added += [(max(low, first), high, Cause.UNDELIVERED)] if high > first else []
        if added and self._all.has_history:
            place = self.gid, self.key
            change.skips[place] = change.skips.get(place, self.skips).including(added)

    def reset_ops(self, target: int) -> list[Op]:
        """Return the ops that follow a reset to this offset. They record what it skips, and what it repeats."""
        if not self._all.has_history:
            return []
        place, finished = (self.gid, self.key), self.pushed.finished
        held = runs(takewhile(target.__gt__, self.offsets_in((LeaseState.STARTED, LeaseState.FETCHED), 0)))
        waiting = runs(takewhile(target.__gt__, self._leases.waiting_offsets()))
        skipped = [(*each, Cause.RESET) for each in (*waiting, *gaps(self.next, target, finished))]
        skipped += [(*each, Cause.RUNNING) for each in held]
        skips = self.skips.after_reset(target, self.next, self._all.log_time()).including(skipped)
        ops: list[Op] = [SKIPS.put(place, skips)]
        start, hold = max(target, self.next), self._tables.rows.get(HOLDS, place)
        cancelled = tuple((max(first, start), end) for first, end in finished if end > start)
        if hold is not None and cancelled and not hold.token:  # no push consumer has finished them
            progress = replace(NO_PROGRESS, finished=cancelled)
            ops.append(HOLDS.put(place, replace(hold.after_reset(), offset=target, progress=progress)))
        return ops

    def finish_unread(self, change: Change, offset: int) -> bool:
        """Finish a message before the group reaches it, as a push consumer can. Return False if too many are."""
        hold, progress = self._tables.rows.get(HOLDS, (self.gid, self.key)) or Hold(), self.pushed
        needed = [each for each in progress.finished if each[1] > (self.committed or 0)]
        progress = replace(progress, finished=union([*needed, (offset, offset + 1)]))
        if progress.pairs > (COPIED_PAIRS_MAX if hold.token == IMPORTED else PAIRS_MAX):
            return False
        change.ops.append(HOLDS.put((self.gid, self.key), replace(hold, offset=self.committed or 0, progress=progress)))
        return True

    def hasten(self, change: Change, offset: int) -> None:
        """End the delay of a failed message, and of those that wait with it in an ordered queue."""
        lease, blocking = self.lease(offset), self.blocking()
        if lease is not None and lease.state is LeaseState.FAILED:
            waiting = blocking if offset in blocking else {offset: lease}
            now_ms = self._all.steady_time()
            self._change(
                change, {at: replace(each, until_ms=now_ms) for at, each in waiting.items() if not each.is_held}
            )

    # --- settling

    def ack(self, change: Change, pop_ms: int, offsets: Iterable[int], *, ordered: bool) -> list[int]:
        """Acknowledge the deliveries of one pop. Return the offsets for which that is too late.

        It is in time for as long as the message has not been delivered again or copied. An `ordered` consumer also has
        to learn that a reset has skipped the message, because it has skipped the rest of the batch too.
        """
        leases, done, late = self._leases, [], []
        for offset in offsets:
            lease = leases.lease(offset)
            if lease is not None and lease.pop_ms == pop_ms:
                done.append(offset)
            elif not self.was_finished(pop_ms, offset) or (ordered and pop_ms <= self._reset_ms):
                late.append(offset)
        self.finish(change, done)
        return late

    def was_finished(self, pop_ms: int, offset: int) -> bool:
        """Return whether a message is finished, and this delivery of it was not copied for another attempt."""
        if offset >= self.next or self.lease(offset) is not None:
            return False
        return not self._all.may_have_copied(self.gid, self.key, offset, pop_ms)

    def delivery(self, pop_ms: int, offset: int) -> Lease | None:
        """Return a message's lease if it belongs to this delivery, in any state."""
        lease = self.lease(offset)
        return lease if lease is not None and lease.pop_ms == pop_ms else None

    def _held(self, pop_ms: int, offset: int) -> Lease | None:
        lease = self.delivery(pop_ms, offset)
        return lease if lease is not None and lease.is_held else None

    def extend(self, change: Change, pop_ms: int, offset: int, until_ms: int) -> bool:
        """Set the deadline of a delivery. Return False if it has ended."""
        if (lease := self._held(pop_ms, offset)) is not None:
            self._change(change, {offset: replace(lease, until_ms=until_ms)})
        return lease is not None

    def start(self, change: Change, pop_ms: int, offset: int) -> Lease | None:
        """Record that a handler may start, so that a timeout uses an attempt. Return None if the delivery has ended."""
        lease = self._held(pop_ms, offset)
        if lease is not None and lease.state is LeaseState.FETCHED:
            self._change(change, {offset: replace(lease, state=LeaseState.STARTED)})
        return lease

    def abandon(self, change: Change, pop_ms: int, offset: int, until_ms: int) -> bool:
        """Undo `start`, so that the message becomes a suspect at `until_ms`. Return False if the delivery has ended."""
        if (lease := self._held(pop_ms, offset)) is not None:
            crashes = max(lease.crashes, SUSPECT_AT - 1) if self._all.has_history else 0
            self._change(change, {offset: replace(lease, state=LeaseState.FETCHED, until_ms=until_ms, crashes=crashes)})
        return lease is not None

    def fail(self, change: Change, pop_ms: int, offset: int, until_ms: int) -> bool:
        """End a delivery as a failed attempt, to be retried at `until_ms`. Return False if there was no delivery."""
        if (lease := self._held(pop_ms, offset)) is not None:
            failed = replace(lease, state=LeaseState.FAILED, until_ms=until_ms, suspect=False, crashes=0)
            self._change(change, {offset: failed})
        return offset < self.next

    def release(self, change: Change, pop_ms: int, offset: int, until_ms: int, *, at_once: bool) -> bool:
        """End a delivery without using an attempt, to be repeated at `until_ms`, which is now if `at_once`.

        Return False if it is known to have timed out.
        """
        lease = self._held(pop_ms, offset)
        if lease is None:
            return self.lease(offset) is not None or self.was_finished(pop_ms, offset)
        if at_once and self._stays_when_released(lease):
            self._change(change, {offset: _ready(lease)})
        else:
            self._change(change, {offset: replace(lease, state=LeaseState.RELEASED, until_ms=until_ms)})
        return True

    # --- expiry

    def due(self, timer: LeaseTimer) -> list[int]:
        """Return the offsets that are still under a timer's lease."""
        return self._leases.leased(timer.lease, timer.first, timer.last)

    def stays(self, lease: Lease, *, failed: bool) -> bool:
        """Return whether a message whose lease has expired waits in this queue. Otherwise it must be copied.

        A suspect stays after a timeout too, because its copy would not be known as one.
        """
        if failed and not (lease.suspect or lease.ordered or self._is_lite):
            return False
        return not lease.is_ready and self._stays_when_released(lease)

    def _stays_when_released(self, lease: Lease) -> bool:
        return lease.ordered or self._is_lite or self._is_popped

    @property
    def _is_lite(self) -> bool:
        return bool(bound_topic(self._tables.groups.by_id.get(self.gid)))

    @property
    def _is_popped(self) -> bool:
        """Whether a pop would find a message that is ready in this queue."""
        topic, leases = self._tables.topics.by_id.get(tid_of(self.key)), self._leases
        if topic is None or leases.floor < self.passed:
            return False
        subscribed = named_owner(topic.name).topic if is_retry(topic.name) else topic.name
        return bool(subscribed) and self._all.mode_of(self.gid, subscribed) != "pull"

    def requeue(self, change: Change, offsets: Iterable[int], *, failed: bool) -> None:
        """Make messages ready again, after their leases have expired."""
        leases, ready = self._leases, dict[int, Lease]()
        for offset in offsets:
            if (lease := leases.lease(offset)) is not None:
                ready[offset] = replace(_ready(lease), failures=lease.failures + failed)
                if lease.state is LeaseState.FETCHED:
                    ready[offset] = self._after_crash(ready[offset])
        self._change(change, ready)
        if failed:
            change.ops += self._failure_rows({offset: lease.failures for offset, lease in ready.items()})

    def _after_crash(self, lease: Lease) -> Lease:
        if not self._all.has_history:
            return replace(lease, suspect=True)
        crashes = lease.crashes + 1
        return replace(lease, crashes=crashes, suspect=lease.suspect or crashes >= SUSPECT_AT)

    def unblock(self, change: Change, offsets: Iterable[int]) -> None:
        """Make the ordered messages ready that waited behind the first, and so cannot have started."""
        blocking = self.blocking()
        self._change(change, {offset: _ready(blocking[offset]) for offset in offsets})

    def copied(self, change: Change, offset: int) -> None:
        """End the lease of a message whose retry or dead letter is in the same entry."""
        lease = self.lease(offset) or _UNDELIVERED
        change.copied.append((self.gid, self.key, offset, lease.pop_ms))
        self._ended(change, [offset])

    def hand_to_pullers(self) -> None:
        """Have released messages copied to the group's retry topic, because a member that pulls starts after them."""
        if not self._leases or self._is_lite:
            return
        self._all.pulled[self.gid, self.key] = self.pull_start() or 0
        for lease, offsets in self._leases.rows() if self.ready else ():
            if lease.is_ready and not lease.ordered:
                self._all.start_timer(self.gid, self.key, lease, offsets)

    def start_timers(self, grace_s: float = 0.0) -> Iterator[None]:
        """Start the timers of all leases, one for each step. The caller may yield to other tasks meanwhile."""
        self.time_batch(grace_s)
        if not self._is_popped:
            self.hand_to_pullers()
        elif self.ready:
            self._all.watch_ready((self.gid, self.key))
        for lease, offsets in self._leases.copy().rows() if self.in_flight else ():
            if not lease.is_ready and not lease.is_in_batch:
                self._all.start_timer(self.gid, self.key, lease, offsets, grace_s)
            yield

    def time_batch(self, grace_s: float = 0.0) -> bool:
        """Start the timer of the ordered leases, which expire together. Return whether they block the queue."""
        if (span := self._leases.blocking_span()) is not None:
            self._all.start_timer(self.gid, self.key, span[0], span[1:], grace_s)
        return span is not None

    # --- copying

    def progress_after(self, offset: int) -> QueueProgress:
        """Return what the group has finished and tried from an offset on, in whichever mode, for `import_ops`."""
        unfinished, _ = self.backlog(offset, self.next)
        # A message without a lease may be in a lite topic that nobody has subscribed to yet.
        popped = () if self._is_lite else gaps(offset, self.next, runs(unfinished))
        finished = union([*popped, *((max(first, offset), end) for first, end in self.pushed.finished if end > offset)])
        attempts = {at: attempt for at, attempt in self.pushed.attempts if at >= offset and not includes(finished, at)}
        head = self.first_ordered
        for at in unfinished:
            lease = self.lease(at) or _UNDELIVERED
            has_failed = lease.state is LeaseState.FAILED and (at == head or not lease.is_in_batch)
            if (attempt := lease.failures + has_failed + 1) > attempts.get(at, 1):
                attempts[at] = attempt
        most = COPIED_PAIRS_MAX // 2
        return QueueProgress(finished=finished[:most], attempts=tuple(sorted(attempts.items()))[:most])

    def import_ops(self, offset: int, progress: QueueProgress, *, follows_reset: bool = False) -> list[Op]:
        """Return the ops that give a group at this offset the result of another's `progress_after`."""
        place = self.gid, self.key
        hold = self._tables.rows.get(HOLDS, place) or Hold()
        progress = QueueProgress(finished=progress.finished, attempts=tuple(sorted(dict(progress.attempts).items())))
        if not self._all.has_states or progress == (NO_PROGRESS if follows_reset else hold.progress_at(offset)):
            return []
        hold = hold.after_reset() if follows_reset else hold
        token = hold.token if hold.client else IMPORTED
        ops: list[Op] = [HOLDS.put(place, replace(hold, token=token, offset=offset, progress=progress, loans=()))]
        if self._all.has_history and not follows_reset:  # how those messages have ended is not known here
            unclear = [(first, end, Cause.UNCLEAR) for first, end in progress.finished]
            ops.append(SKIPS.put(place, self.skips.excluding(offset, 1 << 62).including(unclear)))
        return ops

    # --- moving with a logical queue

    def export(self) -> LeaseTable:
        """Return a copy of the leases."""
        return self._leases.copy()

    def restore_ops(self, leases: LeaseTable) -> list[Op]:
        """Return the ops that store exported leases. They must follow the op that sets the offset."""
        if not self._all.has_states:
            if any(lease.keyed for lease, _ in leases.rows()):
                return []  # the group starts again at its offset, which keeps the order
            return legacy.rebuild_ops(self.gid, self.key, leases)
        by_offset = {offset: lease for lease, offsets in leases.rows() for offset in offsets}
        if not self._all.has_history:
            by_offset = {offset: replace(lease, crashes=0) for offset, lease in by_offset.items()}
        return [*LeasePut.grouped(self.gid, self.key, leases.next, by_offset)]

    def forget_ops(self) -> list[Op]:
        """Return the ops that end all leases of a queue that has left. Its offset stays, in case the move is lost."""
        ops: list[Op] = [PopDone([(self.gid, tid_of(self.key), queue_of(self.key), list(self.offsets()))])]
        if self.committed is not None:
            ops.append(OffsetsPut([(self.gid, tid_of(self.key), queue_of(self.key), self.committed)]))
        return ops

    # --- ops

    def _lease(self, change: Change, puts: Sequence[LeasePut]) -> None:
        change.ops += puts if self._all.has_states else legacy.take_ops(puts)
        change.leased += puts
        if puts[-1].lease.is_in_batch and puts[-1].offsets:
            change.batches[self.gid, self.key] = None

    def _change(self, change: Change, leases: Mapping[int, Lease]) -> None:
        if not leases:
            return
        if self._all.has_states:
            puts = LeasePut.grouped(self.gid, self.key, 0, leases)
            change.ops += puts
        else:
            older = legacy.change_ops(self.gid, self.key, leases, self._leases, is_lite=self._is_lite)
            puts = [put for op in older for put in legacy.newer_ops(op, self._leases) if isinstance(put, LeasePut)]
            change.ops += older
        change.leased += puts
        if self._leases.ordered:
            change.batches[self.gid, self.key] = None

    def _ended(self, change: Change, offsets: Iterable[int]) -> None:
        if self._leases.ordered:
            change.batches[self.gid, self.key] = None
        if not self._all.has_states:
            change.ops += self._failure_rows(dict.fromkeys(offsets, 0))

    def _failure_rows(self, counts: Mapping[int, int]) -> list[Op]:
        if self._all.has_states or not self._is_lite:
            return []
        return legacy.failure_row_ops(self._tables.rows, self.gid, self.key, counts)


def _ready(lease: Lease) -> Lease:
    return replace(lease, state=LeaseState.READY, until_ms=0)
