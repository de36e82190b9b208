"""The topics that one replica group has registered."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile

from trimq.wire.body.route import MappingInfo
from trimq.wire.sorted_names import SortedNames

__all__ = ["GroupTopics", "TopicQueues"]


@dataclass(frozen=True, slots=True)
class TopicQueues:
    """The queues of one topic on one replica group."""

    read_queues: int
    write_queues: int
    perm: int
    """2 = writable, 4 = readable."""
    sys_flag: int = 0
    """1 = unit topic, 2 = has a unit subscription."""
    mapping: MappingInfo | None = None
    """The queue mapping, if the topic has logical queues."""
    key_map: tuple[tuple[str, int], ...] = ()
    """By this replica group's copy of the directory: all that have the topic, each with its queues that take keys."""
    spreads_by_sends: bool = False
    """Whether a send has created the topic and the directory lacks it yet, so that sends create it in the others."""


@lru_cache(maxsize=1_024)
def _shared(queues: TopicQueues) -> TopicQueues:
    """Return one object for equal queues. An object for each topic would make garbage collections stall."""
    return queues


class GroupTopics:
    """A table with its indexes. Change it only through its methods."""

    def __init__(self) -> None:
        self.queues: dict[str, TopicQueues] = {}
        self.names = SortedNames()
        self.logical: set[str] = set()

    def put(self, topic: str, queues: TopicQueues) -> None:
        if topic not in self.queues:
            self.names.add(topic)
        if queues.mapping is None:
            self.queues[topic] = _shared(queues)
            self.logical.discard(topic)
        else:
            self.queues[topic] = queues
            self.logical.add(topic)

    def drop(self, topic: str) -> None:
        if self.queues.pop(topic, None) is not None:
            self.names.remove(topic)
            self.logical.discard(topic)

    def keep_only(self, kept: Container[str], after: str, through: str) -> None:
        """Drop the other topics in a range of names. An empty bound is open."""
        for topic in takewhile(lambda name: not through or name <= through, self.names.after(after)):
            if topic not in kept:
                self.drop(topic)
