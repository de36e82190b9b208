"""Chooses the retry queue in which a consumer group gets a redriven dead letter.

Push consumers read `%RETRY%group` in every replica group. Pop consumers get its messages only where they pop, which is
where the message's topic is readable.
"""

from __future__ import annotations

from collections.abc import Mapping

from trimq.admin.consumers import connected
from trimq.admin.session import Session
from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.polling import readable_groups
from trimq.errors import Denied, NoRoute
from trimq.message.names import retry_topic
from trimq.message.pop import FIRST_POP_TIME
from trimq.wire.body.stats import ConsumerConnection

__all__ = ["RetryQueues"]


class RetryQueues:
    """The retry queues of one consumer group. It caches routes and members, so use it for one redrive."""

    def __init__(self, instance: Instance, session: Session, group: str) -> None:
        self._instance = instance
        self._session = session
        self._group = group
        self._topic = retry_topic(group)
        self._readable: dict[str, list[str] | None] = {}
        """For each topic, the replica groups in which it is readable. None if no name server responds."""
        self._members: dict[str, ConsumerConnection | None] = {}

    async def choose(self, topic: str, replica_group: str, properties: Mapping[str, str]) -> Queue:
        """Return the queue for a dead letter of `topic` that is stored in `replica_group`. Raises `TrimqError`."""
        if topic not in self._readable:
            try:
                self._readable[topic] = readable_groups(await self._instance.namesrv.route(topic))
            except NoRoute:
                self._readable[topic] = None
        readable = self._readable[topic]
        if readable is None or replica_group in readable:
            return Queue(self._topic, replica_group, 0)
        if readable:  # whatever the members do now, they may pop by the time that they read it
            return Queue(self._topic, readable[0], 0)
        if await self.pops(replica_group, properties):
            raise NoRoute(
                f"topic {topic!r} has no readable queue, so the pop consumers of {self._group} cannot get this message",
                advice="create it if it was deleted, or else run trimq doctor; then redrive again",
            )
        return Queue(self._topic, replica_group, 0)

    async def pops(self, replica_group: str, properties: Mapping[str, str]) -> bool:
        """Return whether the group's members pop or, if it has none, whether the dead letter was popped."""
        if replica_group not in self._members:
            try:
                found = await connected(self._session, self._group, replica_group)
            except Denied:
                found = None
            self._members[replica_group] = None if found is None else found[0]
        members = self._members[replica_group]
        if members is None:
            return FIRST_POP_TIME in properties
        return self._topic not in members.subscriptionTable
