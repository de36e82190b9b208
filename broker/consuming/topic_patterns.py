"""Finds the topics that match a pattern. Only those that begin like the pattern are examined."""

from __future__ import annotations

from bisect import bisect_left
from fnmatch import fnmatchcase

from broker.metadata.state import GroupState
from broker.metadata.topics import Topic

__all__ = ["TopicPatterns"]


class TopicPatterns:
    """The sorted names of one replica's applied topics, from the first use of a pattern on."""

    def __init__(self, state: GroupState) -> None:
        self._topics = state.topics
        self._changes = state.topics.changes
        self._names: list[bytes] | None = None
        state.on_topics.append(self._catch_up)

    def matching(self, pattern: str) -> list[Topic]:
        """Return the topics whose names match, sorted by id."""
        self._catch_up()
        if self._names is None:
            self._names = sorted(self._topics.names())
        prefix = pattern.partition("*")[0].encode()
        near = self._names[bisect_left(self._names, prefix) : bisect_left(self._names, prefix + b"\xff")]
        found = [self._topics.by_name[name] for name in near if fnmatchcase(name.decode(), pattern)]
        return sorted(found, key=lambda topic: topic.tid)

    def _catch_up(self) -> None:
        changed, self._changes = self._topics.changed_since(self._changes), self._topics.changes
        if changed is None or self._names is None:
            self._names = None
            return
        for name in map(str.encode, changed):
            at = bisect_left(self._names, name)
            if self._names[at : at + 1] == [name]:
                del self._names[at]
            if name in self._topics.by_name:
                self._names.insert(at, name)
