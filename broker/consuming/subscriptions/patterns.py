"""The topics that a pattern covers, kept up to date without scanning the topic table again."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import chain, islice, takewhile
from typing import Final

import trio

from broker.metadata.state import GroupState
from broker.metadata.topics import Topic

__all__ = ["PatternMatches"]

SLICE: Final = 512
FEW_CHANGES: Final = 8
"""Up to this many missed topic changes are checked without counting the topics with a pattern's prefix."""
CACHED_MAX: Final = 500_000
"""The limit on the patterns and their matches together. Beyond it, all are found anew."""


@dataclass(slots=True)
class _Matches:
    changes: int | None = None
    """The count of topic changes up to which `names` is current, or None before the first scan."""
    names: set[str] = field(default_factory=set)
    lock: trio.Lock = field(default_factory=trio.Lock)


class PatternMatches:
    """`is_readable(accounts, topic)` tells whether a pattern of these accounts may cover a topic."""

    def __init__(self, state: GroupState, is_readable: Callable[[Iterable[str], str], bool]) -> None:
        self._topics = state.topics
        self._is_readable = is_readable
        self._known: dict[tuple[str, tuple[str, ...]], _Matches] = {}
        self._size = 0
        state.on_accounts.append(self._clear)

    def _clear(self) -> None:
        self._known, self._size = {}, 0

    async def of(self, pattern: str, accounts: tuple[str, ...]) -> list[Topic]:
        """Return the applied topics that match a pattern and that any of the accounts may read, sorted by id."""
        if self._size > CACHED_MAX:
            self._clear()
        if (matches := self._known.get((pattern, accounts))) is None:
            matches = self._known[pattern, accounts] = _Matches()
            self._size += 1
        async with matches.lock:
            await self._update(matches, pattern, accounts)
        found = filter(None, (self._topics.get(name.encode()) for name in matches.names))
        return sorted(found, key=lambda topic: topic.tid)

    def _starting_with(self, prefix: str) -> Iterator[str]:
        return chain([prefix], takewhile(lambda name: name.startswith(prefix), self._topics.sorted_names.after(prefix)))

    def _has_more_than(self, prefix: str, count: int) -> bool:
        return any(islice(self._starting_with(prefix), count, None))

    async def _update(self, matches: _Matches, pattern: str, accounts: tuple[str, ...]) -> None:
        topics, prefix = self._topics, pattern.partition("*")[0]
        changes, size = topics.changes, len(matches.names)
        names: Iterable[str] | None = None
        if matches.changes is not None:
            # Checking the topics with the prefix is cheaper than checking the changes if there are fewer of them.
            missed = changes - matches.changes
            if missed <= FEW_CHANGES or self._has_more_than(prefix, min(missed, SLICE)):
                names = topics.changed_since(matches.changes)
        if names is None:
            matches.changes = None
            matches.names.clear()
            names = self._starting_with(prefix)
        for number, name in enumerate(names, 1):
            if fnmatchcase(name, pattern) and topics.get(name.encode()) and self._is_readable(accounts, name):
                matches.names.add(name)
            else:
                matches.names.discard(name)
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()
        matches.changes = changes
        self._size += len(matches.names) - size
