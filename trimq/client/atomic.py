"""Selection of the replica group and queues for an atomic send, which must be one entry in one log."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import anyio

from trimq.client.connection import Instance
from trimq.client.model import Message, Queue
from trimq.client.partitioner import ROUTE_WAIT_S, Partitioners
from trimq.client.requests import BrokerApi
from trimq.client.route_cache import Routes
from trimq.errors import BadRequest, TrimqError
from trimq.message.keys import pick_by_key
from trimq.message.names import LOGICAL_GROUP

__all__ = ["MOVE_PAUSE_S", "place_atomic", "refresh_routes", "renew_stale_routes"]

MOVE_PAUSE_S = 0.1
"""The delay before a route is refreshed, which gives the name servers time to learn of a move."""
_REFRESHES_MAX = 5


async def place_atomic(
    routes: Routes, partitioners: Partitioners, messages: Sequence[Message]
) -> tuple[str, list[Queue]]:
    """Return the replica group for an atomic send, and the queue for each message.

    Raises `BadRequest` if no replica group has all the queues, or `NoRoute`.
    """
    refreshes = 0
    while True:
        chosen = [(await partitioners.find(message.topic)).choose(message) for message in messages]
        group = _replica_group(routes, partitioners, messages, chosen)
        pairs = list(zip(messages, chosen, strict=True))
        queues = [message._sent_to or _within(routes, partitioners, message, queue, group) for message, queue in pairs]
        if all(queues):
            for message in messages:
                object.__setattr__(message, "_sent_through", group)
            return group, list(filter(None, queues))
        if refreshes == _REFRESHES_MAX:
            raise BadRequest(
                f"the logical queue for message {queues.index(None) + 1} is not in replica group {group} with the "
                "others",
                advice="an atomic send needs all its queues in one replica group: use `trimq topic move`",
            )
        refreshes += 1
        await refresh_routes(routes, chosen)


async def refresh_routes(routes: Routes, queues: Sequence[Queue]) -> None:
    """Pause, then refresh the routes of these queues, which may have moved."""
    await anyio.sleep(MOVE_PAUSE_S)
    for topic in sorted({queue.topic for queue in queues}):
        await routes.refresh(topic)


async def renew_stale_routes(instance: Instance, queues: Sequence[Queue]) -> None:
    """Let the next atomic send succeed, after a broker has reported that one of these queues does not exist."""
    with anyio.move_on_after(ROUTE_WAIT_S), suppress(TrimqError):
        for topic in sorted({queue.topic for queue in queues}):
            await BrokerApi(instance).recreate_deleted(topic)
            await instance.routes.refresh(topic)


def _replica_group(
    routes: Routes, partitioners: Partitioners, messages: Sequence[Message], chosen: Sequence[Queue]
) -> str:
    """Choose the replica group.

    A retry goes where the first attempt may be stored. Otherwise the most constrained message decides.
    """
    for message in messages:
        if message._sent_to is not None:
            moves = message._sent_to.group == LOGICAL_GROUP
            return (moves and message._sent_through) or routes.owner(message._sent_to)
    logical = [(each, queue) for each, queue in zip(messages, chosen, strict=True) if queue.group == LOGICAL_GROUP]
    keyed = [queue for message, queue in logical if message.order_key is not None]
    if logical:
        return routes.owner(keyed[0] if keyed else logical[0][1])
    known = partitioners.known
    keyed = [
        queue for each, queue in zip(messages, chosen, strict=True) if known[each.topic].atomic_key_of(each) is not None
    ]
    shared = set.intersection(*(known[topic].groups for topic in {each.topic for each in messages}))
    awaited = set.intersection(*(known[topic].key_groups for topic in {each.topic for each in messages}))
    if keyed and keyed[0].group in awaited:  # also if it has just left the route
        return keyed[0].group
    groups = [queue.group for queue in (*keyed, chosen[0])]
    return next((group for group in (*groups, *sorted(shared)) if group in shared), groups[0])


def _within(routes: Routes, partitioners: Partitioners, message: Message, chosen: Queue, group: str) -> Queue | None:
    """Return the message's queue in a replica group, or None if it has none there.

    On a topic with logical queues, an order key keeps the queue that `send` would give it.
    """
    partitioner = partitioners.known[message.topic]
    if chosen.group != LOGICAL_GROUP:
        return partitioner.within(message, group)
    if routes.owner(chosen) == group:
        return chosen
    owned = tuple(queue for queue in partitioner.sorted if routes.owner(queue) == group)
    return pick_by_key(owned, message.topic) if owned and message.order_key is None else None
