"""An overlay mapping: the leader's changes on top of the applied state.

The leader decides based on what *will be* applied: the applied state plus the entries in (dispatched, last] and its
open batch. Every table works on a `MutableMapping`, so the same code serves the applied state (a plain dict) and the
leader's view (an `OverlayDict`). Each change is stamped with the index of its entry, and is dropped as soon as that
entry is applied, because the base then has the same value.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from itertools import repeat
from typing import Any, Final, Generic, TypeVar, cast

__all__ = ["OverlayDict", "Stamp"]

K = TypeVar("K")
V = TypeVar("V")


class Stamp:
    """The index of the entry to which current changes belong. Shared by all overlays of one view."""

    __slots__ = ("index",)

    def __init__(self) -> None:
        self.index = 0


_GONE: Final = object()


class OverlayDict(MutableMapping[K, V], Generic[K, V]):
    """`base` with pending changes on top. `forget(applied)` drops the changes that have reached the base."""

    __slots__ = ("_base", "_own", "_stamp", "log")

    def __init__(self, base: Mapping[K, V], stamp: Stamp) -> None:
        self._base = base
        self._stamp = stamp
        self._own: dict[K, tuple[Any, int]] = {}  # Any: a value, or `_GONE`
        self.log: deque[tuple[int, K]] = deque()
        """(entry index, key) of each change, for `forget`."""

    def __getitem__(self, key: K) -> V:
        own = self._own.get(key)
        if own is None:
            return self._base[key]
        if own[0] is _GONE:
            raise KeyError(key)
        value: V = own[0]
        return value

    def find(self, key: K) -> V | None:
        """Like `get`, but without the cost of an exception for a missing key."""
        own = self._own.get(key)
        if own is None:
            return self._base.get(key)
        value: V = own[0]
        return None if value is _GONE else value

    def __setitem__(self, key: K, value: V) -> None:
        self._own[key] = (value, self._stamp.index)
        self.log.append((self._stamp.index, key))

    def __delitem__(self, key: K) -> None:
        if key not in self:
            raise KeyError(key)
        self._own[key] = (_GONE, self._stamp.index)
        self.log.append((self._stamp.index, key))

    def __contains__(self, key: object) -> bool:
        own = self._own.get(cast(K, key))  # `in` accepts any object
        return key in self._base if own is None else own[0] is not _GONE

    def __iter__(self) -> Iterator[K]:
        for key in self._base:
            if key not in self._own:
                yield key
        for key, (value, _) in self._own.items():
            if value is not _GONE:
                yield key

    def __len__(self) -> int:
        return len(self._base) + sum((key in self) - (key in self._base) for key in self._own)

    @property
    def own_count(self) -> int:
        """The number of keys that may differ from the base."""
        return len(self._own)

    def changed_keys(self) -> Iterator[K]:
        """Yield the keys that may differ from the base."""
        return iter(self._own)

    def stored_keys(self) -> list[K]:
        """Return the keys that have a pending value."""
        return [key for key, (value, _) in self._own.items() if value is not _GONE]

    def delete_all(self, keys: Sequence[K]) -> None:
        """Delete these keys, whether or not they exist."""
        self._own.update(zip(keys, repeat((_GONE, self._stamp.index))))
        self.log.extend(zip(repeat(self._stamp.index), keys))

    def forget(self, applied: int) -> None:
        """Drop the changes of entries up to `applied`, which are now in the base."""
        log = self.log
        while log and log[0][0] <= applied:
            key = log.popleft()[1]
            own = self._own.get(key)
            if own is not None and own[1] <= applied:
                del self._own[key]
