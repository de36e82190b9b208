"""The interface of a group's log: the core's synchronous view, and the disk operations that the driver needs.

The host owns the log (the CommitLog), and this package only defines the interface. One writer task per group calls the
methods that write, never two at once. Reads run concurrently with them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raft.core.types import EntryId, EntryLike, EntryMaker, LogView, Membership, Recovered
from raft.hard_state import StoredState

__all__ = ["DamagedRange", "LogStorage", "StorageDamaged"]


class StorageDamaged(Exception):
    """The log is corrupt, starting in the entry at `index` (0 if unknown)."""

    def __init__(self, detail: str, index: int = 0) -> None:
        super().__init__(detail)
        self.index = index


@dataclass(frozen=True, slots=True)
class DamagedRange:
    """A hole in the log: a range of corrupt entries that starts at `first_index`."""

    first_index: int
    prev: EntryId
    """The intact entry before the hole."""
    next_index: int
    """The first intact entry after the hole, or 0 if none is known and the extent of the loss is unknown."""
    needs_install: bool
    """Whether the damage is too extensive to repair with entries."""
    detail: str


class LogStorage(LogView, Protocol):
    """A group's log, open and recovered."""

    @property
    def maker(self) -> EntryMaker:
        """The encoder of the entries that the core appends itself."""
        ...

    @property
    def formed(self) -> bool:
        """Whether the log already belongs to a group, which means that it has a lineage."""
        ...

    @property
    def lineage(self) -> int:
        """The positive tag of the group's lineage, or 0 while the log is unformed."""
        ...

    @property
    def suspect(self) -> bool:
        """The log's own record that an acknowledged tail may be missing."""
        ...

    async def note_suspect(self) -> None:
        """Durably record that acknowledged entries may be missing, until `clear_suspect`. Raises OSError."""
        ...

    @property
    def tail_truncated(self) -> bool:
        """Whether the last scan of the log (on opening or after a repair) truncated its tail."""
        ...

    async def clear_suspect(self) -> None:
        """Clear the suspect mark, after the core has cleared it in the hard state. Raises OSError."""
        ...

    def recovered(self, state: StoredState) -> Recovered:
        """Return the recovered state for the core. Called once, when the core starts."""
        ...

    async def form(self, lineage: int, membership: Membership, first: Sequence[EntryLike] | None) -> None:
        """Durably write entry 1 to the empty log: `first`, or an entry built from `lineage` (64 bits) and `membership`.

        A crash leaves the log either unformed or formed. Raises OSError.
        """
        ...

    @property
    def damage(self) -> DamagedRange | None:
        """The range that must be repaired before the log can be relied on, if any."""
        ...

    async def repair(self, entries: Sequence[EntryLike]) -> None:
        """Replace damaged entries with verified ones. Afterwards, `damage` shows what is still missing.

        Raises `raft.codec.CodecError` if they do not fit the hole, or OSError.
        """
        ...

    def parse(self, body: memoryview) -> Sequence[EntryLike]:
        """Parse and validate entries received from a peer. Raises `raft.codec.CodecError`."""
        ...

    def pack_membership(self, membership: Membership) -> bytes:
        """Encode a membership for sending to peers, as the payload of its entry."""
        ...

    def unpack_membership(self, payload: bytes) -> Membership:
        """Decode the result of `pack_membership`. Raises `raft.codec.CodecError`."""
        ...

    async def write(self, entries: Sequence[EntryLike], *, sync: bool) -> None:
        """Append entries.

        Raises OSError. With ENOSPC nothing was written and the log remains usable; any other error is permanent. Raises
        StorageDamaged if the log is found corrupt, after which nothing can be written until it is repaired.
        """
        ...

    def begin_write(self, entries: Sequence[EntryLike], done: Callable[[OSError | None], None], *, sync: bool) -> bool:
        """Start an append if that requires no waiting. Otherwise return False, and the caller must use `write`.

        `done` is called once, in a later scheduler pass and outside the caller's tasks. An error is permanent, and it
        is unknown how much was written. No other write may start before `done`. Must not be used for membership
        entries.
        """
        ...

    async def truncate(self, to: EntryId) -> None:
        """Durably truncate the log after `to`. Raises OSError."""
        ...

    def cached(self, first: int, last: int) -> Sequence[EntryLike] | None:
        """Return the entries [first, last] if all of them are in memory, or None."""
        ...

    async def read(self, first: int, last: int) -> Sequence[EntryLike]:
        """Read and validate the entries [first, last], or a prefix of them. Raises OSError or StorageDamaged."""
        ...
