"""The id window, which detects retries by clients that send no sequence numbers. It is derived from the log.

For every record that has a UNIQ_KEY and that a client sent without a producer sequence, the window maps a 64-bit hash
of topic, UNIQ_KEY and reconsume count to the record's position. The hash only finds a suspect, which the leader then
compares in full (`broker.log.dedup`). The broker's own records are excluded, because a delayed or retried message
deliberately keeps its id.

There are two generations, rotated by log time or by count. So an id is remembered for one to two periods, and for less
only if more than `COUNT_MAX` ids arrive in a period. A pause counts as at most `PAUSE_MS`, so a replica group that was
idle or had no leader still has the last ids from before the pause. Rotation happens between entries, so it is the same
on every replica.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Mapping
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from broker.store.fs import pack_column, unpack_column

if TYPE_CHECKING:
    from broker.store.dispatch import Columns
    from trimq.message.record import Buffer

__all__ = ["COUNT_MAX", "PERIOD_MS", "IdTable", "IdWindow", "PlainIdTable", "id_key"]

PERIOD_MS = 30_000
COUNT_MAX = 131_072
PAUSE_MS = 1_000
"""The time between two entries counts as at most this much."""


def id_key(topic: bytes, uniq_key: bytes, reconsume_times: int) -> int:
    """Return the 64-bit key of a message. The separator is NUL, which cannot occur in a topic name."""
    text = b"%b\0%b\0%d" % (topic, uniq_key, reconsume_times)
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "big")


class PlainIdTable(dict[int, int]):
    """One generation: id key → position, in order of arrival. The Python fallback for the compiled `IdTable`."""

    def has_any(self, keys: Collection[int | None]) -> bool:
        return not self.keys().isdisjoint(keys)

    def columns(self) -> tuple[array[int], array[int]]:
        return array("Q", self), array("Q", self.values())

    def enter_all(self, found: Columns, covered: Buffer, key_of: Callable[[bytes, bytes, int], int]) -> None:
        for topic, uniq, again, position, mark in zip(
            found.topics, found.uniques, found.reconsumes, found.positions, covered, strict=True
        ):
            if uniq and not mark:
                self[key_of(topic, uniq, again)] = position


try:
    from trimq.message._fast import IdTable
except ImportError:  # installed without a compiler
    IdTable = PlainIdTable


class IdWindow:
    """Recent message ids → positions."""

    __slots__ = ("_count_max", "_fresh", "_newest_ms", "_old", "_period_ms", "_turned_ms", "enabled")

    def __init__(self, *, period_ms: int = PERIOD_MS, count_max: int = COUNT_MAX) -> None:
        self._period_ms = period_ms
        self.enabled = period_ms > 0
        """A period of 0 disables the window, so that nothing is added or found."""
        self._count_max = count_max
        self._fresh: PlainIdTable = IdTable()
        self._old: PlainIdTable = IdTable()
        self._turned_ms = 0
        """The start time of the fresh generation, shifted forward by pauses."""
        self._newest_ms = 0
        """Log time of the newest entry."""

    def __len__(self) -> int:
        return len(self._fresh) + len(self._old)

    def get(self, key: int) -> int | None:
        """Return the position of the record with this key, or None if it is not in the window."""
        found = self._fresh.get(key)
        return self._old.get(key) if found is None else found

    def has_any(self, keys: Collection[int | None]) -> bool:
        return self._fresh.has_any(keys) or self._old.has_any(keys)

    def turn(self, log_time_ms: int) -> None:
        """Rotate the generations if due. Call this with each entry's log time before adding its ids."""
        self._turned_ms += max(0, log_time_ms - self._newest_ms - PAUSE_MS)
        self._newest_ms = log_time_ms
        if log_time_ms - self._turned_ms < self._period_ms and len(self._fresh) < self._count_max:
            return
        self._old, self._fresh = self._fresh, IdTable()
        self._turned_ms = log_time_ms

    def enter(self, key: int, position: int) -> None:
        """Add a key. The newest record wins, because that is the one that a retry would repeat."""
        self._fresh[key] = position

    def enter_all(self, found: Columns, covered: Buffer) -> None:
        """Add an entry's records that have an id and a zero in `covered`, which has one byte per record."""
        self._fresh.enter_all(found, covered, id_key)

    def flat(self) -> dict[str, Any]:
        return {
            "fresh": self._fresh.columns(),
            "old": self._old.columns(),
            "turned": self._turned_ms,
            "newest": self._newest_ms,
        }

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "turned": flat["turned"],
            "newest": flat["newest"],
            **{name: [pack_column(column) for column in flat[name]] for name in ("fresh", "old")},
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self._turned_ms = data["turned"]
        self._newest_ms = data.get("newest", self._turned_ms)  # not in snapshots of earlier versions
        self._fresh, self._old = IdTable(), IdTable()
        for table, name in ((self._fresh, "fresh"), (self._old, "old")):
            for key, position in zip(*(unpack_column("Q", column) for column in data[name]), strict=True):
                table[key] = position
