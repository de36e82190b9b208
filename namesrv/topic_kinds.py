"""The topics that are not plain (compacted, logical, with priorities or limits), by replica group.

Leaders watch this table with a long poll and keep it in their logs, so that a send does not create such a topic as a
plain one while its own replica group is down. A missing replica group keeps its topics in the table. A removed replica
group is listed without topics, which releases their names. A replica group that is not listed is unknown to this name
server.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple
from zlib import crc32

from trimq.wire.body.base import encode_body

__all__ = ["KindsPoll", "TopicKindTable"]

EMPTY_MAX = 1_024
"""Maximum number of replica groups that are listed without topics."""

Respond = Callable[[str, bytes], None]
"""Sends the response to a held request: a version, and the table as JSON."""


class KindsPoll(NamedTuple):
    """A request that is held until the table differs from the version that a replica group has."""

    group: str
    version: str


class TopicKindTable:
    """The table, and at most one held request per connection."""

    def __init__(self) -> None:
        self._kinds: dict[str, dict[str, str]] = {}
        """Replica group → topic → kind."""
        self._held: dict[int, tuple[KindsPoll, Respond]] = {}

    def groups(self) -> Collection[str]:
        """Return the replica groups that are listed, including the removed ones."""
        return self._kinds.keys()

    def replace(self, group: str, kinds: Mapping[str, str]) -> None:
        """Set all topics of a replica group. Those with an empty kind are plain."""
        special = {topic: kind for topic, kind in kinds.items() if kind}
        if self._kinds.get(group) == special:
            return
        self._kinds[group] = special
        for name in [name for name, topics in self._kinds.items() if not topics][:-EMPTY_MAX]:
            del self._kinds[name]
        for conn_id, (poll, respond) in list(self._held.items()):
            if poll.group != group:
                self.poll(conn_id, poll, respond)

    def update(self, group: str, kinds: Mapping[str, str]) -> None:
        """Set some topics of a replica group."""
        known = self._kinds.get(group, {})
        if any(known.get(topic, "") != kind for topic, kind in kinds.items()):
            self.replace(group, {**known, **kinds})

    def poll(self, conn_id: int, poll: KindsPoll, respond: Respond) -> None:
        """Respond with the topics of all other replica groups, as soon as they differ from the poll's version."""
        body = encode_body({name: topics for name, topics in self._kinds.items() if name != poll.group})
        current = f"{len(body)}-{crc32(body):08x}"
        if current == poll.version:
            self._held[conn_id] = poll, respond
        else:
            self._held.pop(conn_id, None)
            respond(current, body)

    def connection_closed(self, conn_id: int) -> None:
        self._held.pop(conn_id, None)
