"""Computes one member's share of the queues of a consumer group.

There is no coordinator. Each member fetches the member list from a broker, takes the topic's queues from the route,
sorts both, and applies the same strategy. The result converges once all members see the same lists. Until then a queue
may have two readers, which causes redelivery but never loss; ordered consumers prevent it with `queue_locks`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import anyio

from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.requests import BrokerApi
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.allocation import AllocationStrategy, Averagely
from trimq.message.names import retry_topic

__all__ = ["AssignmentChange", "Shares", "allocate", "allocate_averagely"]

log = library_log(__name__)

MEMBERS_TIMEOUT_S = 5.0
"""Longer than an election. A replica group that is gone delays the assignment of all topics by this much."""


def allocate(strategy: AllocationStrategy, queues: Iterable[Queue], members: Iterable[str], me: str) -> Sequence[Queue]:
    """The queues that fall to member `me`, in order.

    A member that is not in the list (its heartbeat has not arrived yet) gets nothing.
    """
    everyone = sorted(set(members))
    if me not in everyone:
        return ()
    return strategy.allocate(sorted(queues), everyone, me)


def allocate_averagely(queues: Iterable[Queue], members: Iterable[str], me: str) -> Sequence[Queue]:
    """The default strategy."""
    return allocate(Averagely(), queues, members, me)


@dataclass(frozen=True, slots=True)
class AssignmentChange:
    """What to take up and what to let go."""

    gained: tuple[Queue, ...]
    lost: tuple[Queue, ...]
    complete: bool
    """False when some topic could not be shared out now: try again soon."""


class Shares:
    """One member's share of the queues of some topics."""

    def __init__(
        self, instance: Instance, api: BrokerApi, consumer_group: str, strategy: AllocationStrategy, *, everything: bool
    ) -> None:
        self._instance = instance
        self._strategy = strategy
        self._api = api
        self._group = consumer_group
        self._everything = everything
        """Broadcast: every member reads every queue."""
        self._members: dict[str, list[str]] = {}
        """Replica group to the members that it knows, for the length of one `change`."""
        self._crowded: set[str] = set()
        """Topics of which the log has said that this member has no queue."""

    async def change(self, topics: Mapping[str, bool], held: frozenset[Queue]) -> AssignmentChange:
        """Compare what should be ours with what is. `topics` says of each whether its absence matters."""
        self._members.clear()
        mine: set[Queue] = set()
        complete = True
        for topic, required in topics.items():
            share = await self._share(topic)
            if share is not None:
                mine.update(share)
            else:
                mine.update(queue for queue in held if queue.topic == topic)
                complete = complete and not required
        return AssignmentChange(tuple(sorted(mine - held)), tuple(sorted(held - mine)), complete)

    async def _share(self, topic: str) -> tuple[Queue, ...] | None:
        """Our queues of a topic; None when that cannot be told now, so that what is held stays held."""
        route = self._instance.routes.known(topic)
        if route is None:
            return None
        queues = route.read_queues
        if self._everything or not queues:
            return queues
        for group in route.groups:
            members = self._members.get(group.name)
            if members is None:
                members = self._members[group.name] = await self._request(group.name)
            if self._instance.client_id in members:
                share = tuple(allocate(self._strategy, queues, members, self._instance.client_id))
                if not share and len(members) > len(queues):
                    self._warn_crowded(topic, len(members), len(queues))
                return share
        return None

    def _warn_crowded(self, topic: str, members: int, queues: int) -> None:
        if topic not in self._crowded and topic != retry_topic(self._group):
            self._crowded.add(topic)
            log.warning(
                "this member gets nothing, since its group has more members than the topic has queues:"
                " add queues with admin.create_topic(topic, queues=...), or share single messages with pop()",
                extra={"topic": topic, "group": self._group, "members": members, "queues": queues},
            )

    async def _request(self, group: str) -> list[str]:
        members: list[str] = []
        try:
            with anyio.move_on_after(MEMBERS_TIMEOUT_S):
                members = await self._api.members(self._group, group)
        except TrimqError as error:
            log.info("consumer list not available", extra={"group": self._group, "error": error})
            return []
        if self._instance.client_id not in members:
            self._instance.heartbeat_soon()  # our heartbeat has not arrived there, or the broker has just restarted
        return members
