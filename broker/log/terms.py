"""A replica's terms as the leader, seen from the log: when requests are admitted, and what becomes of them.

`Terms` is the `EntrySource` that the replicator calls. `Term` is one leadership: what the leader decides with, and the
batches that are not taken yet. What is admitted is decided by those who write into it (`sends`, `admission`).

The life of a batch: it grows (`BatchQueue.current`), is closed, is taken as an entry (`InFlight`), is settled, is
applied. A repeat of one of its messages may arrive at any of these moments: `answer_with` decides where its answer
waits.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

import trio

from broker.log.batch import BatchQueue, OpenBatch, TooLarge
from broker.log.in_flight import InFlight, Inherited, IntakeStatistics
from broker.log.leader_view import LeaderView, QueueEnds
from broker.log.metadata_ops import CreationRules
from broker.log.offset_commits import ROW_BYTES, ROWS_MAX, OffsetCommits, ProvisionalOffsets, tell_all
from broker.log.requests import NO_HOST, Answer, Refused, SendAnswers
from broker.metadata.ops import queue_of, tid_of
from broker.replication.base import NO_LEADER, Busy, EntryFate, NotLeader, Outcome, Replies, TooFewInSync
from broker.replication.resends import TermTails, Unheard
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.metadata.ops import Op
    from broker.metadata.state import GroupState
    from broker.replication.base import Fate, Owner, Settled
    from broker.store.entry import Entry, EntryId
    from trimq.env import Clock

__all__ = ["IntakeConfig", "LogView", "Term", "Terms", "illegal", "told"]


log = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = 16 << 20
"""Closed batches that wait for the replicator; above it requests are refused as busy."""
OFFSETS_DELAY_S: Final = 0.2
"""With no entry forming, one is formed for pending consumer offsets after so long."""
SWEEP_S: Final = 1.5
"""Repeats of an inherited message are given up after one to two of these."""


class LogView(Protocol):
    """What the intake reads of the log (the store's CommitLog)."""

    @property
    def lineage(self) -> int:
        """The 32-bit tag of the group's lineage."""
        ...

    @property
    def segment_bytes(self) -> int: ...

    @property
    def first_position(self) -> int:
        """Everything below has expired."""
        ...

    def cached_bytes(self, position: int, size: int) -> memoryview | None:
        """Bytes of the log, when they are in memory. Raises `LookupError` when they have expired."""
        ...

    async def read_record(self, position: int) -> bytes:
        """The record that begins at `position`. Raises `LookupError` when it has expired."""
        ...


@dataclass(frozen=True, slots=True)
class IntakeConfig:
    """What an operator can have an opinion on."""

    store_host: bytes = NO_HOST
    """Address and port by which clients reach this replica, 8 or 20 bytes: part of every record's offset id."""
    region: str = "DefaultRegion"
    trace_on: bool = True
    stamp: bytes = b""
    """Properties that every message of a client is stored with (`dedup.stamps`)."""
    creation: CreationRules = field(default_factory=CreationRules)


class Term:
    """One leadership."""

    def __init__(self, terms: Terms, term: int, view: LeaderView, last: EntryId, tails: TermTails) -> None:
        """Entries follow `last`."""
        self.term = term
        self.view = view
        self.commits = OffsetCommits(view, terms.statistics.offsets)
        self.unheard = Unheard(last.end, tails, view.earlier)
        self.batches = BatchQueue(
            lineage_tag=terms.log.lineage,
            segment_bytes=terms.log.segment_bytes,
            term=term,
            last=last,
            log_time=self.now,
            on_open=self._opened,
            on_close=self.commits.fill,
        )
        self._clock = terms.clock
        self._owner = terms.owner

    def now(self) -> int:
        """Log time: the wall clock, never less than what was used before."""
        view = self.view
        now = self._clock.wall_ms()
        if now > view.log_time:
            view.log_time = now
        return view.log_time

    def reserve(self, size: int, count: int) -> OpenBatch:
        """The batch that takes a request of `size` bytes and `count` records. Raises `Refused` or `Busy`."""
        batches, owner = self.batches, self._owner
        # Not asked for each message of the only batch: what is in flight moves with the batches.
        asks = batches.current is None or batches.closed_bytes
        if asks and (batches.closed_bytes > QUEUED_BYTES_MAX or not owner.has_room):
            if owner.shortage:
                raise TooFewInSync(owner.shortage)
            raise Busy("too much is waiting to be replicated")
        try:
            return batches.reserve(size, count)
        except TooLarge as problem:
            raise illegal(f"too large for one entry: {problem}") from None

    def add_ops(self, batch: OpenBatch, ops: Sequence[Op], encoded: Sequence[bytes]) -> None:
        """Put ops into a batch that has room for them."""
        self.now()
        for op, raw in zip(ops, encoded, strict=True):
            tell_all(self.commits.overtaken_by(op))
            batch.add_op(raw)
            self.view.apply(op)

    def _opened(self, batch: OpenBatch) -> None:
        self.view.at_entry(batch.index)
        batch.opened_ms = self._clock.wall_ms()
        self.unheard.at_entry(batch.position, max(batch.opened_ms, self.view.log_time))
        self._owner.wake()


class Terms:
    """All terms of one replica. Used from the loop only."""

    def __init__(
        self, state: GroupState, log_view: LogView, queues: QueueEnds, clock: Clock, config: IntakeConfig
    ) -> None:
        self.state = state
        self.log = log_view
        self.clock = clock
        self.config = config
        self.owner: Owner = _NoOwner()
        self.statistics = IntakeStatistics()
        self.answers = SendAnswers(config.store_host, config.region, trace_on=config.trace_on)
        self.provisional = ProvisionalOffsets()
        """Consumer offsets told to this replica while nobody led."""
        self.on_flush: list[Callable[[], None]] = []
        """Called by `flush`: who puts things into the log only now and then puts them now."""
        self.on_end: list[Callable[[], None]] = []
        """Called when a term is over."""
        self.present: Term | None = None
        """The term in which requests are admitted; None: this replica does not lead, or not yet."""
        self._queues = queues
        self._scanned: LeaderView | None = None
        self._progressed: trio.Event | None = None
        self._offsets_wake = trio.Event()
        self._in_flight = InFlight(state, clock, self.statistics.put_times)
        self._inherited = Inherited()
        self._tails = TermTails()
        state.on_applied.append(self._on_applied)

    @property
    def leading(self) -> Term:
        """The present term. Raises `NotLeader`."""
        if self.present is None:
            raise NotLeader(self.owner.leader)
        return self.present

    # --- EntrySource: called by the replicator

    def attach(self, owner: Owner) -> None:
        self.owner = owner

    async def scan(self, term: int, entries: AsyncIterator[Entry]) -> None:
        """Build the view of a new leader; lets others run every 256 KiB. Cancelled: nothing is left but the view."""
        view = self._scanned = LeaderView(self.state, self._queues)
        self._tails.succeeded(self.clock.wall_ms())
        silence_ms = self.owner.silence_ms
        if silence_ms is not None:
            self._tails.broke_off(self.clock.wall_ms() - silence_ms)
        async for entry in entries:
            for _ in view.absorb(entry):
                await trio.lowlevel.checkpoint()
        view.forget(self.state.applied_index)
        log.debug("leader view built", extra={"term": term, "applied": self.state.applied_index})

    def begin_term(self, term: int, last: EntryId) -> None:
        view = self._scanned or LeaderView(self.state, self._queues)
        self._scanned = None
        view.catch_up()
        view.forget(self.state.applied_index)
        self._tails.close()
        self.present = Term(self, term, view, last, self._tails)

    def end_term(self) -> None:
        self._scanned = None
        ended, self.present = self.present, None
        if ended is None:
            return
        replies, leader = Replies(), self.owner.leader
        lost, unknown = Outcome(EntryFate.LOST, leader), Outcome(EntryFate.UNKNOWN, leader)
        for batch in ended.batches.waiting:
            self._in_flight.tell(batch, lost, replies)
        self._keep_provisional(ended, ended.commits.drop(lost, replies))
        for _ in range(2):
            self._inherited.sweep(unknown, replies)
        replies.flush()
        for each in self.on_end:
            each()
        self._progress()

    def has_work(self) -> bool:
        term = self.present
        return term is not None and (term.batches.has_work or term.commits.wants_entry)

    @property
    def full(self) -> bool:
        return self.present is not None and self.present.batches.full

    def take(self, prev: EntryId, commit: int, now_s: float, *, short: bool) -> Sequence[Entry]:
        term = self.leading
        batches = term.batches
        if not batches.has_work:
            if not len(term.commits):
                return ()
            batches.reserve(ROW_BYTES * min(len(term.commits), ROWS_MAX), 0)
        entries, batch = batches.take(prev, commit)
        self._in_flight.take(batch, now_s, short=short)
        return entries

    @property
    def unsettled(self) -> bool:
        return self._in_flight.unsettled

    def settle(self, fate: Fate) -> None:
        self._in_flight.settle(fate)

    def rebase(self, prev: EntryId) -> None:
        self.leading.batches.rebase(prev)

    def flush(self) -> None:
        """Form an entry for all that only waits for company (before a transfer or a clean stop)."""
        for each in self.on_flush:
            each()
        self.flush_offsets()

    def flush_offsets(self) -> None:
        """Form an entry for the offsets that are pending now."""
        if self.present is not None and len(self.present.commits):
            self.present.commits.due = True
            self.owner.wake()

    def offsets_pend(self) -> None:
        """A consumer offset waits for an entry."""
        if self.leading.commits.due:
            self.owner.wake()
        self._offsets_wake.set()

    def _on_applied(self, index: int, end: int) -> None:
        state, leader, now = self.state, self.owner.leader, self.clock.wall_ms()
        led = bool(leader.leader_id) and leader.term == state.applied_term
        self._tails.applied(index, end, state.applied_term, state.commit_hint, now, led=led)
        view = self._scanned if self.present is None else self.present.view
        if view is not None:
            view.forget(index)
        self._in_flight.applied(index)
        self._inherited.applied(end, now)
        self._progress()

    # --- what was admitted shortly before

    def _batches(self, term: Term) -> Sequence[OpenBatch]:
        """All batches of a term that are not applied yet."""
        return (*self._in_flight.of_term(term.term), *term.batches.waiting)

    def answer_with(self, position: int, answer: Answer, frame: bytes) -> None:
        """Send `frame` as soon as the message at `position` is committed, never earlier."""
        if position >= self.state.applied_end:
            batch = next((each for each in self._batches(self.leading) if position in each), None)
            if batch is None:
                # Written by an earlier leader, or its fate is unknown: all that will be seen is that it is applied.
                self._inherited.add(position, answer, frame)
                return
            if not batch.settled:
                batch.answers.append((answer, frame))
                return
        answer.told_ms = self.clock.wall_ms()
        answer.reply.send(frame)

    def record_now(self, position: int) -> bytes | memoryview | None:
        """The record at `position`, when it is in memory."""
        for batch in self._batches(self.leading):
            if position in batch:
                return batch.record_at(position)
        if position < self.log.first_position:
            return None
        head = self.log.cached_bytes(position, 4)
        return None if head is None else self.log.cached_bytes(position, int.from_bytes(head, "big"))

    async def all_applied(self, term: Term) -> bool:
        """Wait until everything in flight now is applied; False when the term is over."""
        if self.present is not term:
            return False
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
        """Offsets that no replica has confirmed: keep them for the next leader. Lost is at worst a redelivery."""
        tables = ended.view.tables
        for gid, key, offset in rows:
            group, topic = tables.groups.by_id.get(gid), tables.topics.by_id.get(tid_of(key))
            if group is not None and topic is not None:
                self.provisional.put(group.name, topic.name, queue_of(key), offset)

    # --- tasks

    async def form_for_offsets(self) -> None:
        """Form entries for consumer offsets that would otherwise wait."""
        while True:
            self._offsets_wake = trio.Event()
            if self.present is None or not len(self.present.commits):
                await self._offsets_wake.wait()
            await trio.sleep(OFFSETS_DELAY_S)
            self.flush_offsets()

    async def sweep(self) -> None:
        """Give up repeats that wait too long."""
        while True:
            await trio.sleep(SWEEP_S)
            replies = Replies()
            self._inherited.sweep(Outcome(EntryFate.UNKNOWN, self.owner.leader), replies)
            replies.flush()


class _NoOwner:
    """Before `attach`."""

    has_room = True
    shortage = ""
    leader = NO_LEADER
    silence_ms = None

    def wake(self) -> None:
        """Nobody takes entries yet."""


def told(settled: Callable[[Outcome], None]) -> Settled:
    """For a batch's callbacks: who only wants to know the outcome."""

    def tell(outcome: Outcome, _: Replies) -> None:
        settled(outcome)

    return tell


def illegal(remark: str) -> Refused:
    """What is said to a message that cannot be stored as it is."""
    return Refused(ResponseCode.MESSAGE_ILLEGAL, remark)
