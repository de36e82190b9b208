"""The core's view of the log: the entries on disk (the `LogView`), followed by those whose write is pending.

`durable` is the boundary. Lookups up to it use the view, and lookups above it use only the pending entries, because the
view may still show a tail that a queued truncation removes or that a later batch restores. Three operations change the
log:

- `append` adds entries and validates the chain: index, previous header CRC, byte position, and non-decreasing terms
  (invariant S15: a position is a function of the log's prefix).
- `truncate_after` lowers `durable` immediately, before the disk is truncated.
- `written` raises `durable` to the index that the write queue reports (`writes.py` describes the ABA race that this
  avoids).

Every id is computed from the current log, so no cached term of a durable index can survive a truncation.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft.core.types import ZERO, EntryId, EntryIdLike, EntryLike, InvariantBroken, LogView

__all__ = ["RaftLog", "check_chain"]


def check_chain(prev: EntryIdLike, entries: Sequence[EntryLike]) -> None:
    """Raise InvariantBroken (S15) unless the entries form an unbroken chain after `prev`."""
    for entry in entries:
        if entry.index != prev.index + 1 or entry.prev_crc != prev.crc or entry.position != prev.end:
            raise InvariantBroken(
                "S15",
                f"entry {entry.index} at position {entry.position} (previous CRC {entry.prev_crc:08x}) does not follow "
                f"entry {prev.index} that ends at {prev.end} (CRC {prev.crc:08x})",
            )
        if entry.term < prev.term:
            raise InvariantBroken("S15", f"entry {entry.index} has term {entry.term} after term {prev.term}")
        prev = entry


class RaftLog:
    """This replica's log. `last` is its last entry, durable or not."""

    __slots__ = ("_pending", "durable", "last", "view")

    def __init__(self, view: LogView) -> None:
        self.view = view
        self.last: EntryId = EntryId.of(view.last)
        self.durable: int = self.last.index
        """The highest index up to which all entries are known to be on stable storage."""
        self._pending: list[EntryLike] = []

    @property
    def first_index(self) -> int:
        return self.view.first_index

    def entry_id(self, index: int) -> EntryId | None:
        """Return the id of an entry, or None if `index` is outside [first_index - 1, last.index]."""
        if index >= self.last.index:
            return self.last if index == self.last.index else None
        if index > self.durable:
            return EntryId.of(self._pending[index - self.durable - 1])
        if index == 0 and self.view.first_index == 1:
            return ZERO
        found = self.view.entry_id(index)
        return None if found is None else EntryId.of(found)

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if `entry_id` returns None."""
        found = self.entry_id(index)
        return None if found is None else found.term

    def last_index_at_most(self, index: int, term: int) -> int:
        """Return the largest index <= `index` with a term <= `term`, the last possible match of two logs. No I/O."""
        index = min(index, self.last.index)
        pending = self._pending
        low, high = 0, max(0, index - self.durable)
        while low < high:  # count the pending entries with a term <= `term`
            middle = (low + high) // 2
            if pending[middle].term <= term:
                low = middle + 1
            else:
                high = middle
        if low:
            return self.durable + low
        return min(index, self.durable, self.view.last_index_at_most(term))

    def pending(self, first: int, last: int) -> list[EntryLike]:
        """Return the entries of [first, last] whose write is pending. They are a suffix of the range."""
        start = max(first, self.durable + 1)
        return self._pending[start - self.durable - 1 : max(0, last - self.durable)]

    def append(self, entries: Sequence[EntryLike]) -> None:
        check_chain(self.last, entries)
        self._pending.extend(entries)
        self.last = EntryId.of(entries[-1])

    def truncate_after(self, index: int) -> EntryId:
        """Discard the entries after `index`, and return the id of the entry to which storage must be truncated."""
        kept = self.entry_id(index)
        if kept is None:
            raise InvariantBroken(
                "S10", f"cannot truncate after index {index}: the log contains {self.first_index}..{self.last.index}"
            )
        if index < self.durable:
            self.durable = index
            self._pending.clear()
        else:
            del self._pending[index - self.durable :]
        self.last = kept
        return kept

    def written(self, index: int) -> None:
        """Record that all entries up to `index` are on disk, and that no queued batch will change them."""
        if index <= self.durable:
            return
        entry = self.entry_id(index)
        shown = self.view.entry_id(index)
        if entry is None or shown is None or shown.crc != entry.crc or shown.term != entry.term:
            raise InvariantBroken("S11", f"entry {index} was reported as written, but is not in the log on disk")
        del self._pending[: index - self.durable]
        self.durable = index

    def fit(self, before: EntryId, max_bytes: int) -> EntryId:
        """Return the last id of the longest run after `before` that fits in `max_bytes`, with at least one entry."""
        limit = before.end + max_bytes
        if self.last.end <= limit:
            return self.last
        low, high = before.index + 1, self.last.index  # the result is in [low, high)
        while high - low > 1:
            middle = (low + high) // 2
            found = self.entry_id(middle)
            if found is not None and found.end <= limit:
                low = middle
            else:
                high = middle
        end = self.entry_id(low)
        assert end is not None, "the index is between first and last"
        return end
