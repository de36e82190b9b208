"""A replica's terms as leader, from the log's side: when requests are admitted, and how they complete.

`LeaderTerm` is the `EntrySource` that the replicator notifies when a term starts and ends. `batch.py` describes the
batches within a term. A duplicate may arrive at any stage of its first copy's batch, and `respond_with` decides where
its response waits.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

import trio

from broker.histogram import PutTimes
from broker.log.batch import OpenBatch, PendingBatches, Term
from broker.log.leader_view import LeaderView, QueueEnds
from broker.log.metadata_ops import CreationRules
from broker.log.offset_commits import CommitBuffer, OffsetCounters, ProvisionalOffsets
from broker.log.requests import NO_HOST, Response, SendResponses, failure_frame, with_shortfall
from broker.log.resends import ResponseTracker, TermTails
from broker.metadata.ops import Op, encode_op, queue_of, tid_of
from broker.replication.base import NO_LEADER, EntryFate, NotLeading, Overloaded, Shortfall, WriteOutcome
from broker.replication.receipts import Receipts
from trimq.remoting.server import Replies

if TYPE_CHECKING:
    from broker.metadata.state import GroupState
    from broker.replication.base import Settled, SourceOwner
    from broker.store.entry import Entry, StoredEntryId
    from trimq.env import Clock

__all__ = ["AdmissionConfig", "AdmissionStatistics", "LeaderTerm", "LogReader", "as_callback"]


log = logging.getLogger(__name__)

OFFSETS_DELAY_S: Final = 0.2
"""Delay after which pending consumer offsets get an entry of their own, if no other entry has taken them."""
LINGER_S: Final = 0.008
"""How long a lingering batch waits for another write. It may have to wait for the timer of the previous one first."""
SWEEP_S: Final = 1.5
"""A duplicate of an inherited message times out after one to two of these intervals."""


class LogReader(Protocol):
    """The part of the store's CommitLog that admission reads."""

    @property
    def lineage(self) -> int:
        """The 32-bit tag of the replica group's lineage."""
        ...

    @property
    def segment_bytes(self) -> int: ...

    @property
    def first_position(self) -> int:
        """The position below which everything has expired."""
        ...

    @property
    def last(self) -> StoredEntryId: ...

    def cached_bytes(self, position: int, size: int) -> memoryview | None:
        """Return bytes of the log, or None if they are not in memory. Raises `LookupError` if they have expired."""
        ...

    async def read_record(self, position: int) -> bytes:
        """Return the record that starts at `position`. Raises `LookupError` if it has expired."""
        ...


@dataclass(frozen=True, slots=True)
class AdmissionConfig:
    """The configurable parts of admission."""

    store_host: bytes = NO_HOST
    """The address and port at which clients reach this replica, in 8 or 20 bytes. Part of every offset id."""
    region: str = "DefaultRegion"
    trace_on: bool = True
    stamp: bytes = b""
    """Properties that are added to every client message (`dedup.stamps`)."""
    creation: CreationRules = field(default_factory=CreationRules)


class LeaderTerm:
    """The leader state of one replica, across all its terms. Use it only from the event loop."""

    def __init__(
        self, state: GroupState, log_view: LogReader, queues: QueueEnds, clock: Clock, config: AdmissionConfig
    ) -> None:
        self.state = state
        self.log = log_view
        self.clock = clock
        self.config = config
        self.owner: SourceOwner = _NoOwner()
        self.statistics = AdmissionStatistics()
        self.responses = SendResponses(config.store_host, config.region, trace_on=config.trace_on)
        self.provisional = ProvisionalOffsets()
        """Consumer offsets that this replica received while there was no leader."""
        self.on_flush: list[Callable[[], None]] = []
        """Called by `flush`, so that components that write periodically write now."""
        self.on_end: list[Callable[[], None]] = []
        """Called in the step that ends a term, so that nothing that needs its view runs afterwards."""
        self.first_ops: list[Callable[[], Iterable[Op]]] = []
        """Each returns ops that precede every request of a term. They are written whatever the backlog."""
        self.readers_of: Callable[[str], Sequence[str]] = lambda _topic: ()
        """Returns the consumer groups whose connected members share a topic's messages."""
        self.lingering = trio.Event()
        """Set when the open batch is not due."""
        self._queues = queues
        self._scanned: LeaderView | None = None
        self._progressed: trio.Event | None = None
        self._offsets_wake = trio.Event()
        self.in_flight = PendingBatches(state, clock, self.statistics.put_times)
        self._inherited = Inherited()
        self._tails = self._scanned_tails = TermTails()
        self._tails.skip_to(state.applied_end)
        state.on_restored.append(lambda: self._tails.skip_to(state.applied_end))
        state.on_applied.append(self._on_applied)

    @property
    def present(self) -> Term | None:
        """The term in which requests are admitted, or None if this replica is not, or not yet, admitting."""
        return self.in_flight.term

    @property
    def leading(self) -> Term:
        """The current term. Raises `NotLeading`."""
        if (term := self.in_flight.term) is None:
            raise NotLeading(self.owner.leader)
        return term

    # --- EntrySource: called by the replicator

    def attach(self, owner: SourceOwner) -> None:
        self.owner = owner

    async def scan(self, term: int, entries: AsyncIterator[Entry]) -> None:
        """Build a new leader's view, yielding every 256 KiB. If cancelled, only the partial view remains."""
        view = self._scanned = LeaderView(self.state, self._queues)
        silence_ms = self.owner.silence_ms
        if silence_ms is not None:
            self._tails.leader_went_silent(self.clock.wall_ms() - silence_ms)
        tails = self._scanned_tails = self._tails.became_leader(self.clock.wall_ms())
        applied = self.state.applied_index
        async for entry in entries:
            if entry.index > applied:
                tails.add(entry.index, entry.end, entry.term, entry.commit_hint)
            for _ in view.absorb(entry):
                await trio.lowlevel.checkpoint()
        view.forget(self.state.applied_index)
        log.debug("leader view built", extra={"term": term, "applied": self.state.applied_index})

    def begin_term(self, term: int, last: StoredEntryId) -> None:
        view = self._scanned or LeaderView(self.state, self._queues)
        tails = self._tails if self._scanned is None else self._scanned_tails
        self._scanned = None
        view.catch_up()
        view.forget(self.state.applied_index)
        self.in_flight.term = begun = Term(
            term,
            view,
            last,
            CommitBuffer(view, self.statistics.offsets),
            ResponseTracker(last.end, tails, view.earlier, self.clock),
            self.owner,
            self.clock,
            lineage_tag=self.log.lineage,
            segment_bytes=self.log.segment_bytes,
        )
        for op in (op for source in self.first_ops for op in source()):
            encoded = encode_op(op)
            begun.add_ops(begun.batches.reserve(len(encoded), 0), [op], [encoded])
        begun.hurry()

    def end_term(self) -> None:
        self._scanned = None
        ended, self.in_flight.term = self.present, None
        if ended is None:
            return
        replies, leader = Replies(), self.owner.leader
        lost, unknown = WriteOutcome(EntryFate.LOST, leader), WriteOutcome(EntryFate.UNKNOWN, leader)
        for batch in ended.batches.waiting:
            self.in_flight.notify(batch, lost, replies)
        self._keep_provisional(ended, ended.commits.drop(lost, replies))
        for _ in range(2):
            self._inherited.sweep(unknown, replies)
        replies.flush()
        for each in self.on_end:
            each()
        self._progress()

    def rebase(self, prev: StoredEntryId) -> None:
        self.leading.batches.rebase(prev)

    def flush(self) -> None:
        """Form an entry for all writes that are waiting to be batched, before a leadership transfer or a clean stop."""
        for each in self.on_flush:
            each()
        self.flush_offsets()
        if self.present is not None:
            self.present.hurry()

    def flush_offsets(self) -> None:
        """Form an entry for the offsets that are pending now."""
        if self.present is not None and len(self.present.commits):
            self.present.commits.due = True
            self.owner.wake()

    def signal_pending_offsets(self) -> None:
        """Signal that a consumer offset is waiting for an entry."""
        if self.leading.commits.due:
            self.owner.wake()
        self._offsets_wake.set()

    def _on_applied(self, index: int, end: int) -> None:
        state, leader, now = self.state, self.owner.leader, self.clock.wall_ms()
        led = bool(leader.leader_id) and leader.term == state.applied_term
        self._tails.applied(index, end, state.applied_term, state.commit_hint, state.log_time, now, led=led)
        view = self._scanned if (term := self.present) is None else term.view
        if view is not None:
            view.forget(index)
        self.in_flight.applied(index)
        self._inherited.applied(end, now, self.repeated_frame)
        self._progress()

    # --- recently admitted messages

    def _batches(self, term: Term) -> Sequence[OpenBatch]:
        """Return all batches of a term that are not applied yet."""
        return (*self.in_flight.of_term(term.term), *term.batches.waiting)

    def respond_with(self, position: int, response: Response, frame: bytes) -> None:
        """Send `frame` as soon as the message at `position` is committed, never earlier."""
        if position >= self.state.applied_end:
            batch = next((each for each in self._batches(self.leading) if position in each), None)
            if batch is None:
                # Written by an earlier leader, or its outcome is unknown. The only signal will be that it is applied.
                self._inherited.add(position, response, frame)
                return
            if not batch.settled:
                batch.responses.append((response, frame))
                return
        response.responded_ms = self.clock.wall_ms()
        response.reply.send(self.repeated_frame(position, response, frame))

    def repeated_frame(self, position: int, response: Response, frame: bytes) -> bytes:
        """Return the response for a duplicate of the message at `position`, which too few slaves may have."""
        return with_shortfall(response, frame, self.owner.shortfall(position))

    def cached_record(self, position: int) -> bytes | memoryview | None:
        """Return the record at `position`, or None if it is not in memory. Raises `Overloaded` if it is unwritten."""
        for batch in self._batches(self.leading):
            if position in batch:
                return batch.record_at(position)
        if position < self.log.first_position:
            return None
        if position >= self.log.last.end:  # its batch timed out before it was written
            raise Overloaded("an earlier copy of this message is still being written: try again")
        head = self.log.cached_bytes(position, 4)
        return None if head is None else self.log.cached_bytes(position, int.from_bytes(head, "big"))

    async def all_applied(self, term: Term) -> bool:
        """Wait until everything now in flight is applied. Return False if the term has ended."""
        if self.present is not term:
            return False
        term.hurry()
        target = term.batches.last_index
        while self.present is term and self.state.applied_index < target:
            if self._progressed is None:
                self._progressed = trio.Event()
            await self._progressed.wait()
        return self.present is term

    def _progress(self) -> None:
        if self._progressed is not None:
            self._progressed.set()
            self._progressed = None

    def _keep_provisional(self, ended: Term, rows: list[tuple[int, int, int]]) -> None:
        """Keep unconfirmed offsets for the next leader. Losing them causes at worst a redelivery."""
        tables = ended.view.tables
        for gid, key, offset in rows:
            group, topic = tables.groups.by_id.get(gid), tables.topics.by_id.get(tid_of(key))
            if group is not None and topic is not None:
                self.provisional.put(group.name, topic.name, queue_of(key), offset)

    # --- tasks

    async def form_for_offsets(self) -> None:
        """Form entries for consumer offsets when no other write takes them along."""
        while True:
            self._offsets_wake = trio.Event()
            if self.present is None or not len(self.present.commits):
                await self._offsets_wake.wait()
            await trio.sleep(OFFSETS_DELAY_S)
            self.flush_offsets()

    async def end_lingering(self) -> None:
        """Form entries for the lingering batches that no other write has joined."""
        while True:
            await self.lingering.wait()
            self.lingering = trio.Event()
            if (term := self.present) is not None and (batch := term.batches.current) is not None:
                await trio.sleep(LINGER_S)
                if term.batches.current is batch:
                    term.hurry()

    async def sweep(self) -> None:
        """Time out duplicates that have waited too long for an inherited entry."""
        while True:
            await trio.sleep(SWEEP_S)
            replies = Replies()
            self._inherited.sweep(WriteOutcome(EntryFate.UNKNOWN, self.owner.leader), replies)
            replies.flush()


class _NoOwner:
    """The placeholder owner until `attach` is called."""

    commit = 0
    has_capacity = True
    shortage = ""
    next_shortfall = Shortfall.NONE
    leader = NO_LEADER
    silence_ms = None
    receipts = Receipts()

    def wake(self) -> None:
        """Do nothing: no replicator is attached yet."""

    def shortfall(self, position: int) -> Shortfall:
        return Shortfall.NONE


def as_callback(settled: Callable[[WriteOutcome], None]) -> Settled:
    """Adapt a function that only needs the outcome to the signature of a batch's callbacks."""

    def notify(outcome: WriteOutcome, _: Replies) -> None:
        settled(outcome)

    return notify


class Inherited:
    """Duplicates whose first copy is in an uncommitted entry that another leader wrote.

    This replica gets no outcome for such an entry, so the response is sent when the entry is applied, never earlier. If
    that takes longer than one to two sweeps, or the term ends first, the response is "outcome unknown".
    """

    __slots__ = ("_fresh", "_old")

    def __init__(self) -> None:
        self._fresh: list[tuple[int, Response, bytes]] = []
        self._old: list[tuple[int, Response, bytes]] = []

    def add(self, position: int, response: Response, frame: bytes) -> None:
        self._fresh.append((position, response, frame))

    def applied(self, end: int, now_ms: int, finish: Callable[[int, Response, bytes], bytes]) -> None:
        """Send the responses for positions before `end`, which are now applied."""
        if not self._fresh and not self._old:
            return
        replies = Replies()
        for waiting in (self._old, self._fresh):
            for position, response, frame in waiting:
                if position < end:
                    response.responded_ms = now_ms
                    replies.add(response.reply, finish(position, response, frame))
        replies.flush()
        self._old = [each for each in self._old if each[0] >= end]
        self._fresh = [each for each in self._fresh if each[0] >= end]

    def sweep(self, unknown: WriteOutcome, replies: Replies) -> None:
        """Fail the duplicates that were already waiting at the previous sweep."""
        for _, response, _ in self._old:
            response.responded_ms = -1
            replies.add(response.reply, failure_frame(response, unknown))
        self._old, self._fresh = self._fresh, []


@dataclass(slots=True)
class AdmissionStatistics:
    """Admission counters. They are updated in place, so copy them to keep a reading."""

    stored: int = 0
    duplicates: int = 0
    same_ids: int = 0
    """Messages that were stored although their unique id had been stored recently."""
    stale: int = 0
    out_of_sequence: int = 0
    offsets: OffsetCounters = field(default_factory=OffsetCounters)
    put_times: PutTimes = field(default_factory=PutTimes)
