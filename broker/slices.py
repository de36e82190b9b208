"""Iteration in slices, so that long work does not stall the event loop."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Self, TypeVar

import trio

__all__ = ["Sliced"]

T = TypeVar("T")


class Sliced(Generic[T]):
    """Iterates over a copy of `items`, and lets other tasks run after every `size` of them.

    Unlike an asynchronous generator, it needs no closing if the loop ends early.
    """

    def __init__(self, items: Iterable[T], size: int = 256) -> None:
        self._items = list(items)
        self._size = size
        self._next = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        at = self._next
        if at == len(self._items):
            raise StopAsyncIteration
        if at and at % self._size == 0:
            await trio.lowlevel.checkpoint()
        self._next += 1
        return self._items[at]
