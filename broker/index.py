"""A secondary index, which finds some items of a table without a scan."""

from __future__ import annotations

from typing import Generic, TypeVar

__all__ = ["Index"]

K = TypeVar("K")
V = TypeVar("V")


class Index(Generic[K, V]):
    """Key → distinct items, in the order of their insertion. A key without items uses no memory."""

    __slots__ = ("_items",)

    def __init__(self) -> None:
        self._items: dict[K, dict[V, None]] = {}

    def get(self, key: K) -> list[V]:
        return list(self._items.get(key, ()))

    def pop(self, key: K) -> list[V]:
        """Remove and return the items of a key."""
        return list(self._items.pop(key, ()))

    def add(self, key: K, item: V) -> None:
        if key in self._items:
            self._items[key][item] = None
        else:
            self._items[key] = {item: None}

    def discard(self, key: K, item: V) -> None:
        items = self._items.get(key)
        if items is not None and item in items:
            del items[item]
            if not items:
                del self._items[key]

    def clear(self) -> None:
        self._items.clear()
