"""What is selected for a pop: one part for each queue that contributes to the response."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field

from broker.consuming.pop.keys import KeyChains
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor
from broker.metadata.leases import Lease
from broker.metadata.skips import gaps, runs
from broker.server.request import Refused
from broker.topics.queue import Queue
from trimq.errors import BadRequest, RecordError
from trimq.message.compression import decompress
from trimq.message.record import unpack_record
from trimq.message.sysflag import COMPRESSED

__all__ = ["Fetch", "Gathered", "Part", "expanded_size"]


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
    skipped: bool = False
    """Whether messages were skipped for good, because they have expired or a push consumer has finished them."""
    is_filtered: bool = False
    is_stopped: bool = False
    """Whether the next message is for a member with another filter."""
    expanded: int = 0
    """The decompressed size of the records. Measured only for a pop with `expanded_max`."""
    incomplete: bool = False
    """Whether the queue's next message did not fit into `expanded_max`."""
    chains: KeyChains | None = None
    """For a pop by key."""
    keys: dict[int, bytes] = field(default_factory=dict)
    """With that, the keys of the unread messages that are delivered or parked."""
    parked: list[int] = field(default_factory=list)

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
    def is_untouched(self) -> bool:
        """Whether leasing it would only store where the group starts."""
        return self.next == self.start and not (self.offsets or self.obsolete or self.skipped)

    @property
    def has_more(self) -> bool:
        if self.is_stopped:
            return False
        return self.rest > 0 if self.returned else self.next < self.queue.bounds()[1]

    @property
    def has_unwritten(self) -> bool:
        """Like `has_more`, with the messages that are not committed yet."""
        return max(self.next, self.unread) < self.queue.pending_end()

    def earlier(self) -> dict[int, Lease]:
        """Return the leases of the messages that have been delivered before, until the part is leased."""
        if not self.returned:
            return {}
        lease_of = self.cursor.lookup()
        return {offset: lease for offset in self.offsets if (lease := lease_of(offset)) is not None}

    def lease(self, change: Change, lease: Lease) -> None:
        """Lease the messages, and finish those that turned out to be deleted, expired or unwanted."""
        cursor, unread = self.cursor, self.cursor.next
        if self.returned:
            examined = self.returned[: bisect_left(self.returned, self.next)]
            cursor.take_again(change, self.offsets, lease, self.following)
            cursor.drop(change, [*{*examined}.difference(self.offsets)], self.queue.bounds()[0])
        else:
            cursor.take_unread(change, self.offsets, lease, self.next)
            cursor.park(change, self.parked, self.next)
        if self.returned or self.next - unread != len(self.offsets):
            self._note_skips(change, unread)
        if self.obsolete:
            first = self.queue.bounds()[0]
            cursor.drop(change, [offset for offset in self.obsolete if offset < first], first)
            cursor.finish(change, [offset for offset in self.obsolete if offset >= first])

    def _note_skips(self, change: Change, unread: int) -> None:
        """Most gaps of a filter or of compaction are not recorded. They are many, and the message itself tells."""
        start, end = (self.unread, self.following) if self.returned else (self.start, self.next)
        if not self.skipped and (self.is_filtered or not self.queue.topic.deletes_oldest_first):
            end = start
        taken = runs(sorted([*self.offsets, *self.parked]))
        self.cursor.note_skips(change, gaps(unread, end, taken), self.queue.bounds()[0])

    @property
    def size(self) -> int:
        return sum(map(len, self.records))


@dataclass(frozen=True, slots=True)
class Fetch:
    """A read that a pop must wait for, because its messages are not in memory."""

    run: Callable[[], Awaitable[Gathered]]
    """Reads, and returns what may still be leased after that. Raises the errors of `Queue.fetch`."""
    is_remote: bool = False
    reserves: Collection[Hashable] = ()
    """What other pops must skip meanwhile. It is kept in `Subscription.reading`."""


@dataclass(slots=True)
class Gathered:
    """The result of selecting messages for one pop. It is valid until the next `await`."""

    parts: list[Part] = field(default_factory=list)
    rest: int = 0
    """The number of messages that are available but were not selected."""
    fetch: Fetch | None = None
    """What to read if the parts have no message."""
    unacknowledged: int = 0
    """The in-flight count of a queue that was skipped for being at the limit, or 0."""
    more: bool = False
    """Whether messages are left that were not examined, so that another attempt should follow soon."""
    is_preparing: bool = False
    """Whether the strategy may find messages by itself in a moment, and then wakes the pop."""
    refusal: Refused | None = None
    """The error of an extension that blocks some of the messages."""

    @property
    def count(self) -> int:
        return sum(len(part.offsets) for part in self.parts)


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
