"""The lifecycle of a batch: it collects admitted requests, is closed, taken as an entry, settled and applied.

Only the leader appends, so a batch knows its index, its position and the position of every record while it is still
open. Records are packed once and never modified. `BatchQueue` opens, closes and seals batches in order:

- A batch closes at 1 MiB or 1,024 records. A larger request gets a batch of its own, of up to 8 MiB and 65,535 records.
- The replicator decides when a batch is taken. Requests that arrive meanwhile open a new batch after the closed one.
  Closing fixes the control payload, so the batch's end and all following positions are known.
- A batch with nothing but acknowledgements that nobody waits for *lingers*, so that they share the next write's entry.
- An entry never spans segments. A batch that might not fit in the rest of a segment starts after a filler. This is
  decided when its first item arrives. Until a batch closes, upper bounds are used for the size of its control payload.

A `Term` owns the batches that are not taken yet, and they are dropped when it ends. `PendingBatches` tracks those that
have become entries, across all terms: an entry may still be committed after its leader was deposed, and its clients
then get a success response.

Nothing in this module blocks or interprets a record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from broker.log.offset_commits import ROW_BYTES, ROWS_MAX, CommitBuffer, notify_all
from broker.log.requests import Response, RunResponse, illegal, report_failure
from broker.log.steady_time import SteadyTime
from broker.metadata.ops import LEVEL_7, Op, OwnRecords, ProducerRun, ProducersPut, assemble, encode_op
from broker.metadata.row_kinds import CLOCK_SHIFT
from broker.replication.base import OK, EntryFate, Fate, Overloaded, Settled, SourceOwner, TooFewInSync, WriteOutcome
from broker.store.entry import (
    ENTRY_MAX_BYTES,
    HEADER_BYTES,
    RECORDS_MAX_COUNT,
    Entry,
    EntryKind,
    StoredEntryId,
    fits,
    seal_entry,
    seal_filler,
)
from trimq.remoting.server import Replies

if TYPE_CHECKING:
    from broker.histogram import PutTimes
    from broker.log.leader_view import LeaderView
    from broker.log.resends import ResponseTracker
    from broker.metadata.state import GroupState
    from trimq.env import Clock

__all__ = [
    "CLOSE_BYTES",
    "CLOSE_RECORDS",
    "OWN_BYTES",
    "RUN_BYTES",
    "BatchQueue",
    "OpenBatch",
    "PendingBatches",
    "Term",
    "TooLarge",
]

CLOSE_BYTES: Final = 1 << 20
CLOSE_RECORDS: Final = 1024
QUEUED_BYTES_MAX: Final = 16 << 20
"""Limit on closed batches that wait for the replicator. Above it, requests are rejected as busy."""

_PAYLOAD_BYTES: Final = 64
"""Upper bound on the framing of a payload's ops, plus the headers of ops 7 and 8."""
RUN_BYTES: Final = 48
"""Upper bound on one producer run in op 7: six numbers of at most nine bytes, usually far fewer."""
_SHIFT_BYTES: Final = 64
"""Upper bound on the op that stores the clock's shift."""
OWN_BYTES: Final = 12
"""Upper bound on one range in op 8."""


class TooLarge(Exception):
    """A single request does not fit in an entry or in a segment."""


class OpenBatch:
    """An entry under construction, and the requests that wait for it."""

    __slots__ = (
        "at",
        "callbacks",
        "capacity",
        "control",
        "cost",
        "filler",
        "index",
        "is_due",
        "limit",
        "opened_ms",
        "ops",
        "own",
        "position",
        "records",
        "responses",
        "runs",
        "settled",
        "short",
        "taken_s",
        "term",
        "when_applied",
    )

    def __init__(self, index: int, term: int, position: int, capacity: int, *, filler: bool) -> None:
        self.index = index
        self.term = term
        self.position = position
        self.capacity = capacity
        """The maximum size of header, records and payload at this position."""
        self.limit = min(capacity, CLOSE_BYTES)
        """The size beyond which no further request is added."""
        self.opened_ms = 0
        """The wall-clock time of its first request."""
        self.is_due = False
        """False while it has only ops that may wait for a later request."""
        self.filler = filler
        """Whether a filler precedes it."""
        self.cost = HEADER_BYTES + _PAYLOAD_BYTES
        """Upper bound on the entry's current size."""
        self.records: list[bytes] = []
        self.at = position + HEADER_BYTES
        """Position of the next record."""
        self.ops: list[bytes] = []
        self.runs: list[ProducerRun] = []
        self.own: list[tuple[int, int]] = []
        self.control: bytes | None = None
        """The payload, once closed."""
        self.responses: list[tuple[Response | RunResponse, bytes]] = []
        """Responses to send when the entry is acknowledged, pre-encoded for success. A run's frames are concatenated.
        """
        self.callbacks: list[Settled] = []
        """Called with the outcome when the entry is settled."""
        self.when_applied: list[Settled] = []
        """Called with OK when the entry is applied on this replica, or with a failure when it is settled."""
        self.taken_s = 0.0
        self.short = False
        """See `broker.replication.base.Taken` for this and `taken_s`."""
        self.settled = False
        """Whether the entry is known to be stored and its responses have been sent."""

    @property
    def end(self) -> int:
        """End position of the entry (exclusive). Known once the batch is closed."""
        assert self.control is not None
        return self.at + len(self.control)

    def add_records(self, records: Sequence[bytes], end: int) -> None:
        """Add records that were packed for consecutive positions from `at` to `end`."""
        self.records += records
        self.cost += end - self.at
        self.at = end

    def add_op(self, encoded: bytes) -> None:
        self.ops.append(encoded)
        self.cost += len(encoded)

    def add_run(self, run: ProducerRun) -> None:
        """Add the producer sequence numbers of records that were, or are about to be, added."""
        self.runs.append(run)
        self.cost += RUN_BYTES

    def add_own(self, ordinal: int, count: int) -> None:
        """Mark records as the broker's own. Adjacent ranges are merged."""
        if self.own and sum(self.own[-1]) == ordinal:
            first, length = self.own[-1]
            self.own[-1] = (first, length + count)
        else:
            self.own.append((ordinal, count))
            self.cost += OWN_BYTES

    def __contains__(self, position: int) -> bool:
        """Return whether `position` is within the entry."""
        return self.position <= position < self.at

    def record_at(self, position: int) -> bytes | None:
        """Return the record that starts at `position`, or None if this batch has no such record."""
        at = self.position + HEADER_BYTES
        for record in self.records:
            if at == position:
                return record
            at += len(record)
        return None


class BatchQueue:
    """Batches in log order: the closed ones that wait to be taken, then the open one.

    `on_open` is called with every new batch. `on_close` is called with a batch that is about to close and the number of
    bytes that it still has for ops. `log_time` returns the log time for a payload.
    """

    def __init__(
        self,
        *,
        lineage_tag: int,
        segment_bytes: int,
        term: int,
        last: StoredEntryId,
        log_time: Callable[[], int],
        on_open: Callable[[OpenBatch], None],
        on_close: Callable[[OpenBatch, int], None],
    ) -> None:
        self._lineage_tag = lineage_tag
        self._segment_bytes = segment_bytes
        self._term = term
        self._log_time = log_time
        self._on_open = on_open
        self._on_close = on_close
        self._index = last.index
        self._end = last.end
        self._closed: deque[OpenBatch] = deque()
        self.current: OpenBatch | None = None
        self.closed_bytes = 0
        """Total size of the closed batches."""

    @property
    def last_index(self) -> int:
        """Index of the newest entry that exists or is being formed."""
        return self.current.index if self.current is not None else self._index

    @property
    def waiting(self) -> list[OpenBatch]:
        """All batches that are not taken yet, in order."""
        return [*self._closed, *([self.current] if self.current is not None else [])]

    @property
    def has_work(self) -> bool:
        return self.current is not None or bool(self._closed)

    def discard_empty(self) -> None:
        """Discard the open batch if it is empty, because the request that opened it was rejected."""
        batch = self.current
        if batch is not None and not batch.records and not batch.ops:
            self.current = None

    @property
    def full(self) -> bool:
        """Whether any batch is closed or has reached its limit."""
        if self._closed:
            return True
        batch = self.current
        return batch is not None and (len(batch.records) >= CLOSE_RECORDS or batch.cost >= CLOSE_BYTES)

    def reserve(self, size: int, count: int) -> OpenBatch:
        """Return a batch with capacity for one request of `count` records and at most `size` bytes.

        Raises `TooLarge` before anything is changed.
        """
        batch = self.current
        if batch is not None and batch.cost + size <= batch.limit and len(batch.records) + count <= CLOSE_RECORDS:
            return batch
        size += _PAYLOAD_BYTES
        if count > RECORDS_MAX_COUNT or size + HEADER_BYTES > min(ENTRY_MAX_BYTES, self._segment_bytes - HEADER_BYTES):
            raise TooLarge(f"the request needs {size} bytes (record count {count})")
        if batch is not None:
            self.close()
        return self._open(size)

    def _open(self, size: int) -> OpenBatch:
        index, position = self._index + 1, self._end
        # The entry may turn out shorter than its upper bound, and must not leave a remainder too small for a filler. So
        # the exact fit that `fits` allows is not used.
        capacity = self._segment_bytes - position % self._segment_bytes - HEADER_BYTES
        filler = size + HEADER_BYTES > capacity
        if filler:
            index += 1
            position += capacity + HEADER_BYTES
            capacity = self._segment_bytes - HEADER_BYTES
        batch = self.current = OpenBatch(index, self._term, position, min(capacity, ENTRY_MAX_BYTES), filler=filler)
        self._on_open(batch)
        return batch

    def close(self) -> None:
        """Close the open batch. This fixes its payload, and so its end position."""
        batch = self.current
        assert batch is not None
        self._on_close(batch, batch.capacity - batch.cost)
        ops = batch.ops
        if batch.runs:
            ops.append(encode_op(ProducersPut(batch.runs)))
        if batch.own:
            ops.append(encode_op(OwnRecords(batch.own)))
        batch.control = assemble(self._log_time(), ops)
        assert batch.end - batch.position <= batch.capacity, (batch.index, batch.end - batch.position, batch.capacity)
        self._index, self._end = batch.index, batch.end
        self.current = None
        self._closed.append(batch)
        self.closed_bytes += batch.end - batch.position

    def take(self, prev: StoredEntryId, commit: int) -> tuple[list[Entry], OpenBatch]:
        """Seal the oldest batch after `prev`. Return its entry, preceded by a filler if needed, and the batch."""
        if not self._closed:
            self.close()
        batch = self._closed.popleft()
        self.closed_bytes -= batch.end - batch.position
        entries: list[Entry] = []
        if batch.filler:
            filler = seal_filler(
                prev=prev,
                term=self._term,
                lineage=self._lineage_tag,
                commit_hint=commit,
                segment_bytes=self._segment_bytes,
            )
            entries.append(filler)
            prev = filler.id
        assert batch.control is not None
        entry = seal_entry(
            kind=EntryKind.MESSAGES if batch.records else EntryKind.METADATA,
            prev=prev,
            term=self._term,
            lineage=self._lineage_tag,
            commit_hint=commit,
            records=batch.records,
            control=batch.control,
            record_count=len(batch.records),
        )
        # The records already contain their positions, so sealing the batch anywhere else would corrupt the log.
        assert (entry.index, entry.position, entry.end) == (batch.index, batch.position, batch.end), (entry.id, prev)
        assert fits(entry.position, entry.size, self._segment_bytes)
        entries.append(entry)
        return entries, batch

    def rebase(self, last: StoredEntryId) -> None:
        """Continue after `last`, an entry that did not come from this queue. The queue must be empty."""
        assert not self.has_work, "cannot move a batch, because its records contain their positions"
        self._index, self._end = last.index, last.end


class Term:
    """One term as leader: the leader's view, and the batches that are not taken yet."""

    def __init__(
        self,
        term: int,
        view: LeaderView,
        last: StoredEntryId,
        commits: CommitBuffer,
        response_tracker: ResponseTracker,
        owner: SourceOwner,
        clock: Clock,
        *,
        lineage_tag: int,
        segment_bytes: int,
    ) -> None:
        """Start a term whose entries follow `last`."""
        self.term = term
        self.view = view
        self.inherited_ms = view.log_time
        """The log time of the last entry before this term."""
        self.commits = commits
        self.response_tracker = response_tracker
        self.batches = BatchQueue(
            lineage_tag=lineage_tag,
            segment_bytes=segment_bytes,
            term=term,
            last=last,
            log_time=self.now,
            on_open=self._opened,
            on_close=self._closing,
        )
        self._clock = clock
        self._owner = owner
        self.steady = SteadyTime(view.tables)

    def now(self) -> int:
        """Return the log time: the wall clock, but no less than any earlier log time."""
        view = self.view
        now = self._clock.wall_ms()
        if now > view.log_time:
            view.log_time = now
        return view.log_time

    def steady_now(self) -> int:
        """Return the steady time. Below level 7 it is the log time, as it is for a leader of an earlier release."""
        view, steady, wall_ms = self.view, self.steady, self._clock.wall_ms()
        if wall_ms >= view.log_time:
            view.log_time = wall_ms
            if not steady.shift_ms and steady.last_ms <= wall_ms:  # the clock has never gone back
                return wall_ms
        return steady.read(wall_ms, view.log_time) if self._may_shift else view.log_time

    def shift_ms(self) -> int:
        """Return how far steady time is ahead of the wall clock. This does not advance the log time."""
        if self._may_shift:
            self.steady.read(self._clock.wall_ms(), self.view.log_time)
        return self.steady.shift_ms

    @property
    def _may_shift(self) -> bool:
        return self.view.tables.settings.feature_level >= LEVEL_7

    def reserve(self, size: int, count: int, *, may_linger: bool = False) -> OpenBatch:
        """Return a batch with capacity for `size` bytes and `count` records. Raises `Refused` or `Overloaded`.

        With `may_linger`, the caller has to `hurry` later unless the batch is due.
        """
        batches, owner = self.batches, self._owner
        # Skip the check while only one batch is open: the amount in flight changes per batch, not per message.
        check_capacity = batches.current is None or batches.closed_bytes
        if check_capacity and (batches.closed_bytes > QUEUED_BYTES_MAX or not owner.has_capacity):
            if owner.shortage:
                raise TooFewInSync(owner.shortage)
            raise Overloaded("the replication backlog is full")
        try:
            batch = batches.reserve(size, count)
        except TooLarge as problem:
            raise illegal(f"too large for one entry: {problem}") from None
        if not batch.is_due and (batches.closed_bytes or not may_linger):
            batch.is_due = True
            owner.wake()
        return batch

    def hurry(self) -> None:
        """Have the open batch taken as soon as possible."""
        if (batch := self.batches.current) is not None and not batch.is_due:
            batch.is_due = True
            self._owner.wake()

    def add_ops(self, batch: OpenBatch, ops: Sequence[Op], encoded: Sequence[bytes]) -> None:
        """Add ops to a batch in which capacity was reserved for them."""
        self.now()
        for op, raw in zip(ops, encoded, strict=True):
            notify_all(self.commits.overtaken_by(op))
            batch.add_op(raw)
            self.view.apply(op)

    def _opened(self, batch: OpenBatch) -> None:
        self.view.at_entry(batch.index, batch.position)
        batch.opened_ms = self._clock.wall_ms()
        self.response_tracker.at_entry(batch.position, batch.opened_ms)

    def _closing(self, batch: OpenBatch, capacity_bytes: int) -> None:
        """Add the steady time and the pending consumer offsets to a batch that is closing."""
        if capacity_bytes >= _SHIFT_BYTES and self._may_shift:
            self.steady.read(self._clock.wall_ms(), self.now())
            if (row := self.steady.to_save()) is not None:
                put = CLOCK_SHIFT.put(row)
                self.add_ops(batch, [put], [encode_op(put)])
                capacity_bytes -= _SHIFT_BYTES
        op, waiting = self.commits.take(capacity_bytes)
        if op:
            batch.add_op(op)
            batch.when_applied += waiting


class PendingBatches:
    """The `Batches` of one replica: its entries in flight, in the order in which they were taken."""

    def __init__(self, state: GroupState, clock: Clock, put_times: PutTimes) -> None:
        self.term: Term | None = None
        """The current term, which supplies new batches."""
        self._state = state
        self._clock = clock
        self._put_times = put_times
        self._taken: deque[OpenBatch] = deque()
        self._settled: deque[OpenBatch] = deque()
        """Batches that are known to be stored, but not yet applied on this replica."""
        self.before_take: list[Callable[[OpenBatch], None]] = []
        """Called with an open batch that has messages, at the last moment at which ops can join them."""

    @property
    def unsettled(self) -> bool:
        return bool(self._taken)

    def of_term(self, term: int) -> Iterator[OpenBatch]:
        """Yield the batches that were taken in a term, oldest first."""
        for batch in (*self._settled, *self._taken):
            if batch.term == term:
                yield batch

    def has_work(self) -> bool:
        term = self.term
        return term is not None and (term.batches.has_work or term.commits.wants_entry)

    def is_due(self) -> bool:
        if (term := self.term) is None:
            return False
        batches = term.batches
        return bool((batches.current and batches.current.is_due) or batches.closed_bytes or term.commits.wants_entry)

    @property
    def full(self) -> bool:
        return self.term is not None and self.term.batches.full

    def take(self, prev: StoredEntryId, commit: int, now_s: float, *, short: bool) -> Sequence[Entry]:
        term = self.term
        assert term is not None, "take() requires has_work()"
        if not term.batches.has_work:
            term.batches.reserve(ROW_BYTES * min(len(term.commits), ROWS_MAX), 0)
        elif (last := term.batches.current) is not None and last.records and not term.batches.closed_bytes:
            for join in self.before_take:
                join(last)
        entries, batch = term.batches.take(prev, commit)
        batch.taken_s, batch.short = now_s, short
        self._taken.append(batch)
        return entries

    def settle(self, fate: Fate) -> None:
        taken, replies = self._taken, Replies()
        while taken and (outcome := fate(taken[0])) is not None:
            self.notify(taken.popleft(), outcome, replies)
        replies.flush()

    def notify(self, batch: OpenBatch, outcome: WriteOutcome, replies: Replies) -> None:
        """Send the outcome of a batch to its waiting requests and callbacks."""
        now = self._clock.wall_ms()
        responses, batch.responses = batch.responses, []
        if outcome.result is EntryFate.OK:
            for response, frame in responses:
                response.responded_ms = now
                replies.add(response.reply, frame)
        else:
            report_failure(responses, outcome, replies, now)
        for callback in batch.callbacks:
            callback(outcome, replies)
        if outcome.result in (EntryFate.OK, EntryFate.SHORT):
            batch.settled = True
            if batch.records:
                self._put_times.add(len(batch.records), now - batch.opened_ms, now)
                self._put_times.sizes.add_all(list(map(len, batch.records)))
            if batch.index > self._state.applied_index:
                self._settled.append(batch)
                return
            outcome = OK
        for callback in batch.when_applied:
            callback(outcome, replies)

    def applied(self, index: int) -> None:
        """Run the `when_applied` callbacks of entries up to `index`."""
        settled = self._settled
        if not settled:
            return
        replies = Replies()
        while settled and settled[0].index <= index:
            for callback in settled.popleft().when_applied:
                callback(OK, replies)
        replies.flush()
