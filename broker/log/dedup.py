"""Deduplication: detect a send that duplicates a message that is in the log or in flight.

There are two mechanisms. trimq's client numbers its sends, and `broker.metadata.producers.validate` decides by the
sequence number alone. Other clients' messages are identified by their unique id. The id window finds a *suspect*,
`broker.log.resends` decides whether its client may still be retrying it, and this module checks that the suspect's
record really is the same message. That check is needed because a 64-bit hash proves nothing, and an application may
send the same `Message` object again with a different body.

The comparison covers topic, body, properties, flag and reconsume count. It ignores the fields that a client sets for
each attempt: born time, queue and host.

**Lookups** (`Lookups`) handle sends that cannot be checked without reading from disk. One task processes them in order.
There are two kinds:

- A *suspect*: the id of an unnumbered send is in the window, but the record that it points to is not in memory.
- `again=1`: the application resends a message whose outcome was unknown, so its id is looked up in the key index,
  starting at the time encoded in the id. The index holds only applied entries, so the lookup first waits until
  everything that was in flight when it started is applied.

While a numbered send (`pid`) waits for a lookup, later sends of that producer queue up after it. Otherwise they would
be rejected as out of sequence.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import trio

from broker.log.requests import PutMessage, Response
from broker.metadata.state import UNIQ_KEY
from broker.metadata.tables import Overlaid
from broker.metadata.transactions import End
from broker.replication.base import Overloaded
from broker.store.errors import StoreError
from trimq.errors import RecordError
from trimq.message.ids import unique_id_time_ms
from trimq.message.names import HALF_TOPIC
from trimq.message.properties import MAX_BYTES, STAMPS, TIMER_SHIFT, append, without
from trimq.message.properties import format as format_properties
from trimq.message.properties import get as get_property
from trimq.message.record import Buffer, Record, unpack_record

if TYPE_CHECKING:
    from broker.log.batch import Term
    from broker.log.leader_term import LeaderTerm
    from broker.log.requests import Elements

__all__ = [
    "Ids",
    "Job",
    "KeyLookup",
    "Lookups",
    "PendingSend",
    "StoredAt",
    "identified",
    "is_void",
    "matching_record",
    "same_id",
    "stamped",
    "stamps",
]


JOBS_MAX: Final = 4096
HELD_MAX: Final = 256
"""Limit on a producer's requests that wait for its lookup. trimq's client has at most 64 in flight."""
_CLOCK_SLACK_MS: Final = 86_400_000
"""Allowed clock skew between the client's time in an id and the leader's time in the index."""
_ANY_TIME_MS: Final = 1 << 62
_MATCHES_MAX: Final = 64


class Ids(Protocol):
    """A source of unique ids of 32 hex digits each (`trimq.message.ids.IdSource`)."""

    def new_id(self) -> str:
        """Return an id that was never returned before."""
        ...

    def new_ids(self, count: int) -> list[str]:
        """Return `count` new ids."""
        ...


class KeyLookup(Protocol):
    """The part of the store's key index that admission uses."""

    async def lookup(self, tid: int, key: bytes, begin_ms: int, end_ms: int, limit: int) -> Sequence[int]:
        """Return the positions of records stored between the two times that may have this key."""
        ...


class StoredAt(NamedTuple):
    """The location of a stored message. A queue offset of −1 means that its record has expired."""

    queue_id: int
    queue_offset: int
    position: int


def matching_record(
    raw: Buffer, *, topic: bytes, body: Buffer, properties: bytes, flag: int, reconsume_times: int
) -> Record | None:
    """Return the record in `raw` if it matches the message being sent, else None."""
    try:
        record = unpack_record(raw, check_body=False)
    except RecordError:
        return None
    same = (
        record.topic == topic
        and record.reconsume_times == reconsume_times
        and record.flag == flag
        and (record.properties == properties or _stable_properties(record.properties) == _stable_properties(properties))
        and record.body == body
    )
    return record if same else None


def _stable_properties(properties: bytes) -> set[bytes]:
    """Return the properties as a set, without those that the broker sets for each attempt.

    This makes a retry of a delayed or half message compare equal. A set is needed because Go's client writes properties
    in a different order each time, and Java 4.9 omits the last separator.
    """
    return set(
        without(properties, b"REAL_QID", b"TIMER_OUT_MS", b"TIMER_ENQUEUE_MS", TIMER_SHIFT, *STAMPS).split(b"\x02")
    ) - {b""}


def same_id(raw: Buffer, topic: bytes, uniq_key: bytes) -> Record | None:
    """Return the record in `raw` if it has this topic and id. The key index matches by hash alone."""
    try:
        record = unpack_record(raw, check_body=False)
    except RecordError:
        return None
    return record if record.topic == topic and get_property(record.properties, UNIQ_KEY) == uniq_key else None


def is_void(tables: Overlaid, record: Record) -> bool:
    """Return whether a stored copy was rolled back or its topic deleted, so that a resend is no duplicate of it."""
    ended = tables.transactions.ended.get(record.queue_offset) if record.topic == HALF_TOPIC.encode() else None
    return (ended is not None and ended.end is not End.COMMIT) or tables.topics.is_orphan(record)


def stamps(region: str, cluster: str, *, trace_on: bool) -> bytes:
    """Return the properties added to every client message, which RocketMQ's consumers and tools read."""
    values = (region, "true" if trace_on else "false", cluster)
    return format_properties({name.decode(): value for name, value in zip(STAMPS, values, strict=True)}).encode()


def stamped(properties: bytes, stamp: bytes) -> bytes:
    """Return `properties` with the stamp appended, or unchanged if the result would be too long."""
    between = b"\x02" if properties and not properties.endswith(b"\x02") and stamp else b""
    longer = b"".join((properties, between, stamp))
    return longer if len(longer) <= MAX_BYTES else properties


def identified(properties: bytes, new_id: str) -> bytes:
    """Return `properties` with a broker-assigned unique id, or unchanged if the result would be too long."""
    longer = append(properties, UNIQ_KEY, new_id.encode())
    return longer if len(longer) <= MAX_BYTES else properties


@dataclass(slots=True)
class PendingSend:
    """A send that has not been checked for duplicates yet."""

    head: PutMessage
    elements: Elements
    """A single element unless the send is a batch."""
    response: Response | None


@dataclass(slots=True)
class Job:
    """The lookup for one send, and its results."""

    send: PendingSend
    term: Term
    ids: Sequence[bytes | None]
    """Unique id of each element."""
    tid: int
    suspects: Sequence[int] = ()
    """Positions of the records to read for an unnumbered send. Empty for `again`."""
    records: dict[int, bytes | None] = field(default_factory=dict)
    """Position → the record, or None if it has expired."""
    places: dict[int, StoredAt] = field(default_factory=dict)
    """Element number → location of its first copy (for `again`)."""
    failed: bool = False
    """A record was unreadable (disk error, or corruption under repair). The send is undecided, so it is not stored."""


class Lookups:
    """The queue of lookups, and the requests that wait for them."""

    def __init__(
        self,
        leader_term: LeaderTerm,
        keys: KeyLookup | None,
        *,
        finish: Callable[[Job], None],
        readmit: Callable[[PendingSend], None],
    ) -> None:
        self._leader_term = leader_term
        self._log = leader_term.log
        self._keys = keys
        self._finish = finish
        self._readmit = readmit
        self._jobs: deque[Job] = deque()
        self._held: dict[int, deque[PendingSend]] = {}
        self._wake = trio.Event()

    def __len__(self) -> int:
        return len(self._jobs) + sum(len(held) for held in self._held.values())

    def holds(self, pid: int) -> bool:
        """Return whether a send of this producer is waiting here. If so, its next send must be held too."""
        return pid in self._held

    def hold(self, pid: int, send: PendingSend) -> None:
        """Hold a send until its producer's earlier send has been looked up. Raises `Overloaded`."""
        held = self._held[pid]
        if len(held) >= HELD_MAX:
            raise Overloaded(f"{HELD_MAX} requests of this producer are already waiting for a duplicate lookup")
        held.append(send)

    def add(self, job: Job) -> None:
        """Queue a lookup. Raises `Overloaded`."""
        if len(self._jobs) >= JOBS_MAX:
            raise Overloaded(f"{JOBS_MAX} duplicate lookups are already queued")
        self._jobs.append(job)
        if job.send.head.sequence is not None:
            self._held.setdefault(job.send.head.sequence[0], deque())
        self._wake.set()

    def drop(self) -> list[PendingSend]:
        """Remove and return all waiting sends, in each producer's order of arrival. Called when the term ends."""
        sends = [job.send for job in self._jobs]
        sends += [send for held in self._held.values() for send in held]
        self._jobs.clear()
        self._held.clear()
        return sends

    async def run(self) -> None:
        """Process lookups until cancelled."""
        while True:
            while self._jobs:
                job = self._jobs[0]
                await self._resolve(job)
                if self._jobs and self._jobs[0] is job:
                    self._jobs.popleft()
                    self._done(job)
            self._wake = trio.Event()
            await self._wake.wait()

    def _done(self, job: Job) -> None:
        self._finish(job)
        sequence = job.send.head.sequence
        if sequence is not None:
            # A held send may need a lookup itself. The remaining sends then wait for that lookup.
            for send in self._held.pop(sequence[0], ()):
                self._readmit(send)

    async def _resolve(self, job: Job) -> None:
        try:
            if job.suspects:
                for position in job.suspects:
                    job.records[position] = await self._read(position)
            elif await self._leader_term.all_applied(job.term):
                for number, uniq in enumerate(job.ids):
                    place = await self._find(job, uniq) if uniq else None
                    if place is not None:
                        job.places[number] = place
        except (OSError, StoreError):
            job.failed = True

    async def _find(self, job: Job, uniq: bytes) -> StoredAt | None:
        if self._keys is None:
            return None
        made = unique_id_time_ms(uniq.decode(errors="replace"), self._leader_term.clock.wall_ms() + _CLOCK_SLACK_MS)
        begin = max(0, (made or _CLOCK_SLACK_MS) - _CLOCK_SLACK_MS)
        for position in await self._keys.lookup(job.tid, uniq, begin, _ANY_TIME_MS, _MATCHES_MAX):
            raw = await self._read(position)
            record = None if raw is None else same_id(raw, job.send.head.topic, uniq)
            if record is not None and not is_void(job.term.view.tables, record):
                return StoredAt(record.queue_id, record.queue_offset, record.position)
        return None

    async def _read(self, position: int) -> bytes | None:
        """Return the record at `position`, or None if it has expired."""
        if position < self._log.first_position:
            return None
        try:
            return await self._log.read_record(position)
        except LookupError:
            return None  # deleted by retention during the read
