"""What the cursors of one replica share: their clocks, their timers and listeners, and the writing of their changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import trio

from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor
from broker.consuming.position.lease_timers import LeaseTimer, LeaseTimers
from broker.hooks import Component, on_term_begin, on_term_end
from broker.log.admission import Pace
from broker.log.steady_time import stored_shift_ms
from broker.metadata.leases import Lease
from broker.metadata.ops import LEVEL_7, LEVEL_8, Op
from broker.metadata.pop import CopiedDeliveries, Place
from broker.metadata.retry_topics import pop_retries
from broker.topics.chained import ChainedQueue
from trimq.wire.body.holds import (
    RENEW_S,
)

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.log.requests import Response
    from broker.metadata.groups import GroupInfo
    from broker.topics.resolver import Queues

__all__ = ["Cursors"]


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
