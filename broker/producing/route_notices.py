"""Tells trimq's clients that a topic has changed, so that they need not wait for their next refresh of its route.

Until then, two producers would put one key into two queues. Every replica sends the notice to its own clients. It has
checksums of the names, because not every account may see every topic.
"""

from __future__ import annotations

from typing import Final

from broker.hooks import Component, on_connection_closed, on_topics_changed
from broker.metadata.state import GroupState
from trimq.message.names import is_derived
from trimq.remoting.server import Connection
from trimq.wire.codes import RequestCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode
from trimq.wire.headers.client import RoutesChangedHeader

__all__ = ["RouteNotices"]

TOPICS_MAX: Final = 256
"""If more change at once, clients find out at their next refresh."""


class RouteNotices(Component):
    def __init__(self, state: GroupState) -> None:
        self._topics = state.topics
        self._changes, self._highest = state.topics.changes, state.topics.highest
        self._connections: dict[Connection, None] = {}

    def add(self, connection: Connection) -> None:
        self._connections[connection] = None

    @on_connection_closed
    def closed(self, connection: Connection) -> None:
        self._connections.pop(connection, None)

    @on_topics_changed
    def topics_changed(self) -> None:
        """A topic with a new name needs no notice, since nobody has its route."""
        topics, highest = self._topics, self._highest
        changed = topics.changed_since(self._changes) if self._connections else None
        self._changes, self._highest = topics.changes, topics.highest
        known = [
            name
            for name in sorted(changed or ())
            if (topic := topics.get(name.encode())) is not None
            and (topic.tid <= highest or name.encode() in topics.deleted)
            and not is_derived(name)
        ]
        if 0 < len(known) <= TOPICS_MAX:
            ext = RoutesChangedHeader.of(known).to_ext()
            notice = encode(Command(code=RequestCode.NOTIFY_ROUTES_CHANGED, flag=FLAG_ONEWAY, ext=ext))
            for connection in [each for each in self._connections if each.known]:
                connection.send(notice)
