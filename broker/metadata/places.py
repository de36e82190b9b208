"""The index of a table that has state for a consumer group in a queue, which is deleted with either."""

from __future__ import annotations

from collections.abc import Iterable

from broker.index import Index

__all__ = ["Place", "PlaceIndex"]

Place = tuple[int, int]
"""Consumer group id, queue key."""


class PlaceIndex:
    """Places by the id of their consumer group, and by that of their topic."""

    __slots__ = ("by_group", "by_topic")

    def __init__(self, places: Iterable[Place] = ()) -> None:
        self.by_group: Index[int, Place] = Index()
        self.by_topic: Index[int, Place] = Index()
        for place in places:
            self.add(place)

    def add(self, place: Place) -> None:
        self.by_group.add(place[0], place)
        self.by_topic.add(place[1] >> 16, place)

    def discard(self, place: Place) -> None:
        self.by_group.discard(place[0], place)
        self.by_topic.discard(place[1] >> 16, place)
