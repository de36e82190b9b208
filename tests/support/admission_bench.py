"""A test bench for admission: a replica with an in-memory log and no disk or network.

The test drives the replicator and the dispatcher by calling `take`, `settle` and `apply`, so it controls which writes
are open, in flight, committed or applied. `apply` checks the invariants that the real dispatcher relies on: queue
offsets are consecutive, and each record holds its own position.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING

import trio

from broker.log.admission import Admission
from broker.log.leader_term import AdmissionConfig
from broker.log.requests import PutMessage, Response
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.replication.base import EntryFate, KnownLeader, Shortfall, WriteOutcome
from broker.replication.receipts import Receipts
from broker.store.dispatch import columns_of
from broker.store.entry import START, Entry, EntryKind, StoredEntryId, seal_entry
from trimq.message.ids import host_bytes
from trimq.message.properties import get as get_property
from trimq.message.record import Record, RecordHead, iter_records, unpack_record
from trimq.wire.command import Command, decode

if TYPE_CHECKING:
    from trimq.message.batch import BatchElement

HOST = host_bytes("10.0.0.1:10911")
OK = WriteOutcome(EntryFate.OK)
LOST = WriteOutcome(EntryFate.LOST, KnownLeader("n1", "10.0.0.2:10911", 2))
UNKNOWN = WriteOutcome(EntryFate.UNKNOWN, KnownLeader("n1", "10.0.0.2:10911", 2))


class ManualClock:
    """A wall clock that the test sets."""

    def __init__(self, now_ms: int = 1_700_000_000_000) -> None:
        self.now_ms = now_ms

    def wall_ms(self) -> int:
        return self.now_ms


class Client:
    """A fake client connection that decodes and collects its responses."""

    def __init__(self) -> None:
        self.peer, self.local = "10.9.9.9:5000", "10.0.0.1:10911"
        self.closed = self.lost = False
        self.sends = 0
        self.got: list[Command] = []
        self._opaque = 0
        self._news = trio.Event()

    def close(self, *, lost: bool = True) -> None:
        """Close the connection, as broken if `lost` is true."""
        self.closed, self.lost = True, self.lost or lost

    def send(self, frame: bytes) -> None:
        if self.closed:
            self.lost = True
            return
        self.sends += 1
        while frame:
            length = int.from_bytes(frame[:4], "big") + 4
            self.got.append(decode(frame[4:length]))
            frame = frame[length:]
        self._news.set()

    def respond(self, *, oneway: bool = False, is_trimq: bool = False) -> Response:
        """Return the `Response` handle for a new request. Opaques count up from 1."""
        self._opaque += 1
        return Response(self, self._opaque, 0, oneway=oneway, is_trimq=is_trimq)

    async def responded(self, count: int = 1) -> None:
        """Wait until `count` responses have arrived."""
        while len(self.got) < count:
            self._news = trio.Event()
            await self._news.wait()

    def take(self) -> list[Command]:
        got, self.got = self.got, []
        return got


class Log:
    """An in-memory log for the admission. `cached` controls whether reads hit the cache."""

    lineage = 77

    def __init__(self, segment_bytes: int = 16 << 20) -> None:
        self.segment_bytes = segment_bytes
        self.entries: list[Entry] = []
        self.first_position = 0
        self.cached = True
        self.reads = 0

    @property
    def last(self) -> StoredEntryId:
        return self.entries[-1].id if self.entries else START

    def _at(self, position: int, size: int) -> bytes | None:
        for entry in self.entries:
            if entry.position <= position < entry.end:
                return entry.data[position - entry.position :][:size]
        return None

    def cached_bytes(self, position: int, size: int) -> memoryview | None:
        found = self._at(position, size) if self.cached else None
        return None if found is None else memoryview(found)

    async def read_record(self, position: int) -> bytes:
        self.reads += 1
        head = self._at(position, 4)
        assert head is not None
        raw = self._at(position, int.from_bytes(head, "big"))
        assert raw is not None
        return raw


class Queues:
    """The end offsets of the queues, as applied."""

    def __init__(self) -> None:
        self.ends: dict[int, int] = {}

    def next_offset(self, key: int) -> int:
        return self.ends.get(key, 0)


class Keys:
    """A key index that scans all applied entries."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.requested: list[tuple[int, bytes, int, int]] = []

    async def lookup(self, tid: int, key: bytes, begin_ms: int, end_ms: int, limit: int) -> Sequence[int]:
        self.requested.append((tid, key, begin_ms, end_ms))
        state = self._replica.state
        return [
            record.position
            for entry in self._replica.log.entries
            if entry.index <= state.applied_index
            for record in records_of(entry)
            if get_property(record.properties, b"UNIQ_KEY") == key and state.topic_id(record.topic) == tid
            if begin_ms <= record.store_ms <= end_ms
        ][:limit]


class CountedIds:
    """Generates sequential unique ids of 32 characters."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._made = 0

    def new_id(self) -> str:
        self._made += 1
        return f"{self._prefix}{self._made:0{32 - len(self._prefix)}d}"

    def new_ids(self, count: int) -> list[str]:
        return [self.new_id() for _ in range(count)]


class Owner:
    def __init__(self) -> None:
        self.has_capacity = True
        self.shortage = ""
        self.wakes = 0
        self.receipts = Receipts()
        self.silence_ms: int | None = None
        self.leader = KnownLeader("n1", "10.0.0.2:10911", 2)

    def wake(self) -> None:
        self.wakes += 1

    def shortfall(self, position: int) -> Shortfall:
        return Shortfall.NONE


class Replica:
    """One replica. Call `lead()` to make it the leader."""

    def __init__(self, *, segment_bytes: int = 16 << 20, config: AdmissionConfig | None = None, **window: int) -> None:
        self.clock = ManualClock()
        self.log = Log(segment_bytes)
        self.queues = Queues()
        self.keys = Keys(self)
        self.state = GroupState(**window)
        self.owner = Owner()
        self.admission = Admission(
            self.state,
            self.log,
            self.queues,
            self.keys,
            self.clock,
            config or AdmissionConfig(store_host=HOST),
            CountedIds("BROKER"),
        )
        self.admission.leader_term.attach(self.owner)
        self.term = 0

    # --- replicator

    def lead(self) -> None:
        """Become the leader and apply the whole log, including the new term's no-op."""
        self.elect()
        self.apply()

    def elect(self, *, scan: bool = True) -> None:
        """Become the leader by appending a no-op and scanning the unapplied entries, as the real replicators do."""
        self.term += 1
        self.owner.leader = KnownLeader("n1", "10.0.0.2:10911", self.term)
        noop = seal_entry(
            kind=EntryKind.NOOP, prev=self.log.last, term=self.term, lineage=77, commit_hint=self.state.applied_index
        )
        self.log.entries.append(noop)
        if scan:
            run_scan(self.admission, self.term, self.log.entries[self.state.applied_index :])
        self.admission.leader_term.begin_term(self.term, self.log.last)

    def elect_noop(self) -> None:
        """Append a no-op from the replicator while the open batch is empty."""
        entry = seal_entry(kind=EntryKind.NOOP, prev=self.log.last, term=self.term, lineage=77, commit_hint=0)
        self.log.entries.append(entry)
        self.admission.leader_term.rebase(entry.id)

    def take(self) -> list[Entry]:
        """Move all pending batches into the log, as the replicator would, and return their entries."""
        out: list[Entry] = []
        while self.admission.leader_term.in_flight.has_work():
            taken = self.admission.leader_term.in_flight.take(self.log.last, self.state.applied_index, 0.0, short=False)
            self.log.entries += taken
            out += taken
        return out

    def settle(self, outcome: WriteOutcome = OK) -> None:
        """Complete all in-flight entries with `outcome`."""
        self.admission.leader_term.in_flight.settle(lambda _: outcome)

    def apply(self, up_to: int | None = None) -> None:
        """Apply entries up to index `up_to`, or all of them, as the dispatcher would."""
        for entry in self.log.entries[self.state.applied_index : up_to]:
            apply_entry(self.state, self.queues, entry)

    def flush(self) -> list[Entry]:
        """Take, commit and apply everything."""
        entries = self.take()
        self.settle()
        self.apply()
        return entries

    # --- requests

    def put(self, client: Client | None = None, **fields: object) -> None:
        self.admission.sends.put(message(**fields), client.respond() if client is not None else None)

    def put_elements(self, elements: Sequence[BatchElement], client: Client | None = None, **fields: object) -> None:
        self.admission.sends.put_elements(message(**fields), elements, client.respond() if client is not None else None)

    def records(self) -> list[Record]:
        return [record for entry in self.log.entries for record in records_of(entry)]


def message(**fields: object) -> PutMessage:
    given: dict[str, object] = {
        "topic": b"orders",
        "queue_id": 0,
        "body": b"body",
        "born_ms": 1_699_999_999_000,
        "born_host": host_bytes("10.9.9.9:5000"),
        "producer_group": "producers",
    }
    given.update(fields)
    if "uniq" in given:
        uniq = given.pop("uniq")
        assert isinstance(uniq, bytes)
        given["properties"] = b"UNIQ_KEY\x01%b\x02" % uniq
    return PutMessage(**given)  # type: ignore[arg-type]  # a test's keyword arguments


def records_of(entry: Entry) -> list[Record]:
    out: list[Record] = []
    raw, at = entry.records, 0
    while entry.kind == EntryKind.MESSAGES and at < len(raw):
        out.append(unpack_record(raw, at))
        at += out[-1].size
    return out


def apply_entry(state: GroupState, queues: Queues, entry: Entry) -> None:
    """Apply one committed entry, as the dispatcher does."""
    assert entry.index == state.applied_index + 1
    payload = entry.control
    if payload:
        state.apply_control(entry, payload)
    touched: dict[int, int] = {}
    if entry.kind == EntryKind.MESSAGES:
        heads: list[RecordHead] = list(iter_records(entry.records))
        assert len(heads) == entry.record_count
        for head in heads:
            assert head.position == entry.position + 64 + head.at
            key = key_of(state.topic_id(head.topic), head.queue_id)
            assert head.queue_offset == queues.next_offset(key), "queue offsets are dense"
            queues.ends[key] = touched[key] = head.queue_offset + 1
        state.apply_records(entry, columns_of(entry.records, state.topic_id))
    state.entry_applied(entry, touched)


def run_scan(
    admission: Admission, term: int, entries: Sequence[Entry], between: Callable[[], None] = lambda: None
) -> None:
    """Run `scan` from synchronous code, calling `between` wherever other tasks could run."""

    async def stream() -> AsyncIterator[Entry]:
        for entry in entries:
            yield entry

    drive(admission.leader_term.scan(term, stream()), between)


def drive(coroutine: object, between: Callable[[], None] = lambda: None) -> None:
    """Run a coroutine that only checkpoints and never blocks, calling `between` at its checkpoints."""

    async def main() -> None:
        async with trio.open_nursery() as nursery:

            async def others() -> None:
                while True:
                    between()
                    await trio.lowlevel.checkpoint()

            nursery.start_soon(others)
            await coroutine  # type: ignore[misc]  # any awaitable
            nursery.cancel_scope.cancel()

    trio.run(main)
