"""Consumer offsets, derived from ops 5 and 6 and from the deletion of topics and consumer groups.

The leader validates updates before they enter the log (`broker.log.offset_commits`), so whatever is in the log is
applied unchecked. Offsets are stored per consumer group, so that listing one group does not scan all of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from broker.index import Index
from broker.metadata.ops import key_of, tid_of
from broker.metadata.overlay import OverlayDict, Stamp

__all__ = ["FENCE_MS", "Offsets", "OffsetsOverlay", "OffsetsView"]

FENCE_MS = 60_000
"""After a reset, commits for the queue are ignored for this long, or until its consumer reads at the new offset."""


class OffsetsView(Protocol):
    """The interface shared by the applied offsets and the leader's overlay."""

    def get(self, gid: int, key: int) -> int | None: ...
    def put(self, gid: int, key: int, offset: int) -> None: ...
    def reset(self, gid: int, key: int, offset: int, log_time: int) -> None: ...
    def fence(self, gid: int, key: int) -> tuple[int, int] | None: ...
    def readers(self, tid: int) -> set[int]: ...
    def expire(self, log_time: int, is_lasting: Callable[[int, int], bool]) -> None: ...
    def drop_topic(self, tid: int) -> None: ...
    def drop_group(self, gid: int) -> None: ...


class Offsets:
    """The applied offsets: consumer group id → queue key → next offset to consume."""

    __slots__ = ("_expiring", "_fences", "_groups", "_readers", "_shared")

    def __init__(self) -> None:
        self._groups: dict[int, dict[int, int]] = {}
        self._readers: Index[int, int] = Index()
        """Topic id → the consumer groups that have offsets in it."""
        self._shared: set[int] = set()
        """Groups whose dict a snapshot may be reading. It is copied before the next change."""
        self._fences: dict[tuple[int, int], tuple[int, int]] = {}
        self._expiring: deque[tuple[int, int, int]] = deque()
        """(log time, gid, key) of the resets that `expire` has yet to look at, oldest first."""

    def get(self, gid: int, key: int) -> int | None:
        queues = self._groups.get(gid)
        return None if queues is None else queues.get(key)

    def readers(self, tid: int) -> set[int]:
        """Return the ids of the consumer groups that have offsets in a topic."""
        return set(self._readers.get(tid))

    def of_group(self, gid: int) -> Mapping[int, int]:
        """Return a consumer group's current offsets by queue key. Do not modify the result."""
        return self._groups.get(gid, {})

    def put(self, gid: int, key: int, offset: int) -> None:
        queues = self._groups.get(gid)
        if queues is None or key not in queues:
            self._readers.add(tid_of(key), gid)
        if queues is None:
            self._groups[gid] = {key: offset}
        elif gid in self._shared:
            self._writable(gid)[key] = offset
        else:
            queues[key] = offset

    def _writable(self, gid: int) -> dict[int, int]:
        if gid in self._shared:
            self._shared.remove(gid)
            self._groups[gid] = self._groups[gid].copy()
        return self._groups[gid]

    def reset(self, gid: int, key: int, offset: int, log_time: int) -> None:
        """Set an offset and record the log time, so that late commits of the old offset can be fenced."""
        self.put(gid, key, offset)
        self._fences[gid, key] = (offset, log_time)
        self._expiring.append((log_time, gid, key))

    def expire(self, log_time: int, is_lasting: Callable[[int, int], bool]) -> None:
        """Drop the fences that have expired, unless `is_lasting(gid, key)`."""
        while self._expiring and self._expiring[0][0] <= log_time - FENCE_MS:
            since, gid, key = self._expiring.popleft()
            fence = self._fences.get((gid, key))
            if fence is not None and fence[1] == since and not is_lasting(gid, key):
                del self._fences[gid, key]

    def fence(self, gid: int, key: int) -> tuple[int, int] | None:
        """Return the last reset of this queue as (offset, log time), or None if its fence was dropped."""
        return self._fences.get((gid, key))

    @property
    def any_fence(self) -> bool:
        return bool(self._fences)

    def drop_topic(self, tid: int) -> None:
        low, high = key_of(tid, 0), key_of(tid + 1, 0)
        for gid in self._readers.pop(tid):
            queues = self._groups[gid]
            keys = [key for key in queues if low <= key < high]
            for key in keys if self._fences else ():
                self._fences.pop((gid, key), None)
            if len(keys) == len(queues):
                self._groups[gid] = {}
            else:
                for key in keys:
                    del self._writable(gid)[key]

    def drop_group(self, gid: int) -> None:
        for key in self._groups.pop(gid, ()):
            self._readers.discard(tid_of(key), gid)
            self._fences.pop((gid, key), None)

    def flat(self) -> dict[str, Any]:
        self._shared = set(self._groups)
        return {"groups": dict(self._groups), "fences": dict(self._fences)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "groups": [[gid, list(queues), list(queues.values())] for gid, queues in flat["groups"].items()],
            "fences": [[gid, key, offset, since] for (gid, key), (offset, since) in flat["fences"].items()],
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self._groups = {gid: dict(zip(keys, values, strict=True)) for gid, keys, values in data["groups"]}
        self._readers.clear()
        for gid, queues in self._groups.items():
            for key in queues:
                self._readers.add(tid_of(key), gid)
        self._fences = {(gid, key): (offset, since) for gid, key, offset, since in data["fences"]}
        self._expiring = deque(sorted((since, gid, key) for gid, key, _, since in data["fences"]))


class OffsetsOverlay:
    """The offsets of unapplied entries, laid over the applied ones.

    Deletions need no tombstone: ids are never reused, so no request reads a deleted topic's offsets.
    """

    __slots__ = ("_base", "_fences", "_rows")

    def __init__(self, base: Offsets, stamp: Stamp) -> None:
        self._base = base
        no_rows: Mapping[tuple[int, int], int] = {}
        self._rows: OverlayDict[tuple[int, int], int] = OverlayDict(no_rows, stamp)
        no_fences: Mapping[tuple[int, int], tuple[int, int]] = {}
        self._fences: OverlayDict[tuple[int, int], tuple[int, int]] = OverlayDict(no_fences, stamp)

    def get(self, gid: int, key: int) -> int | None:
        own = self._rows.find((gid, key))
        return self._base.get(gid, key) if own is None else own

    def readers(self, tid: int) -> set[int]:
        return self._base.readers(tid) | {gid for gid, key in self._rows if tid_of(key) == tid}

    def put(self, gid: int, key: int, offset: int) -> None:
        self._rows[gid, key] = offset

    def reset(self, gid: int, key: int, offset: int, log_time: int) -> None:
        self._rows[gid, key] = offset
        self._fences[gid, key] = (offset, log_time)

    def fence(self, gid: int, key: int) -> tuple[int, int] | None:
        return self._fences.find((gid, key)) or self._base.fence(gid, key)

    @property
    def any_fence(self) -> bool:
        """Whether any reset may still be in effect."""
        return self._fences.own_count > 0 or self._base.any_fence

    def expire(self, log_time: int, is_lasting: Callable[[int, int], bool]) -> None:
        """Do nothing: old fences are already applied, and expire in the base."""

    def drop_topic(self, tid: int) -> None:
        for row in [each for each in self._rows if tid_of(each[1]) == tid]:
            del self._rows[row]

    def drop_group(self, gid: int) -> None:
        for row in [each for each in self._rows if each[0] == gid]:
            del self._rows[row]

    def forget(self, applied: int) -> None:
        self._rows.forget(applied)
        self._fences.forget(applied)
