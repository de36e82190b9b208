"""The store's errors, grouped by the action that they require.

`StoreError`
    ├── `StoreRefused`   the store must not be opened (another cluster, a newer format): the operator must act
    ├── `StoreBroken`    an invariant is violated (a queue offset used twice): this replica group stops
    ├── `LogMismatch`    the caller's entries do not continue the log: nothing was written
    ├── `EntryDamaged`   bytes on the disk are not what was written: the replica is damaged until repaired
    └── `LogUnusable`    the log is impaired, damaged, unformed or closed: reopen, repair or form it first

Disk errors propagate as `OSError`. `NoSpace` and `TierError` leave the log intact.
"""

from __future__ import annotations

import errno

__all__ = [
    "EntryDamaged",
    "GivenUp",
    "LogMismatch",
    "LogUnusable",
    "NoSpace",
    "StoreBroken",
    "StoreError",
    "StoreRefused",
    "TierDamaged",
    "TierError",
    "is_disk_error",
]


class StoreError(Exception):
    """Base class of the store's own errors."""


class StoreRefused(StoreError):
    """The files under this root belong to another store, or to a newer version. Nothing was modified."""


class StoreBroken(StoreError):
    """An invariant is violated. Continuing could serve wrong data, so the replica group stops (fail-stop)."""


class LogMismatch(StoreError):
    """The entries do not chain onto the log's last entry. Nothing was written."""


class EntryDamaged(StoreError):
    """An entry is corrupt: its length, checksum, position, lineage or chain is wrong.

    `position` is where the bad entry starts in the log. `index` is its index, or 0 if unknown.
    """

    def __init__(self, reason: str, *, position: int, index: int = 0) -> None:
        super().__init__(f"{reason} (position {position}, index {index or 'unknown'})")
        self.reason = reason
        self.position = position
        self.index = index


class GivenUp(LookupError):
    """The position is in a damaged range that an operator has given up."""

    def __init__(self, position: int) -> None:
        super().__init__(f"the message at position {position} was lost to damage")


class LogUnusable(StoreError):
    """The log cannot accept this call in its current state. The message gives the state and its cause."""


def is_disk_error(error: Exception) -> bool:
    """Return whether the local disk has failed, as opposed to the tier or a limit of the process."""
    return isinstance(error, OSError) and error.errno == errno.EIO and not isinstance(error, TierError)


class TierError(OSError):
    """The tier cannot read or store a file now. This never means that a message is gone, so retry."""


class TierDamaged(TierError):
    """The tier responds, but no object in it yields the correct bytes of the file at `path`."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(reason)
        self.path = path


class NoSpace(OSError):
    """The disk is full. The rejected data was not written, and the log accepts appends again once space is free."""

    def __init__(self, what: str) -> None:
        super().__init__(errno.ENOSPC, f"no space left for {what}")
