"""Whether a worker can read a topic, as its `/readyz` reports."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import anyio

from trimq.client.model import Queue
from trimq.client.routes import LEADER_ID, Route
from trimq.errors import TrimqError, group_is_down
from trimq.message.names import LOGICAL_GROUP

if TYPE_CHECKING:
    from trimq.client.client import Client
    from trimq.wire.body.route import ClusterInfo

__all__ = ["PROBE_S", "problem_of"]

PROBE_S: Final = 3.0


async def problem_of(client: Client, topic: str) -> str:
    """Return why no replica group serves a topic, or "". A pattern, or a topic that does not exist, needs no reads."""
    if "*" in topic:
        return await _ask_name_server(_problem_of_pattern(client))
    routes = client.instance.routes
    route = routes.known(topic)
    queues = () if route is None else _queues_to_probe(route)
    if not queues:
        return await _ask_name_server(_problem_without_route(client, topic))
    if problem := await _problem_of_queues(client, queues):
        with anyio.move_on_after(PROBE_S), suppress(TrimqError):  # a cached route outlives its topic
            if await client.instance.namesrv.is_deleted(topic, map(routes.owner, queues)):
                return await _problem_without_route(client, topic)
    return problem


async def _ask_name_server(check: Awaitable[str]) -> str:
    try:
        with anyio.fail_after(PROBE_S):
            return await check
    except (TrimqError, TimeoutError) as error:
        return str(error) or "no name server responds"


async def _problem_of_pattern(client: Client) -> str:
    """A pattern finds its topics by asking every leader."""
    cluster = await client.instance.namesrv.cluster()
    return "" if cluster.is_complete else _problem_of_cluster(cluster)


async def _problem_without_route(client: Client, topic: str) -> str:
    cluster = await client.instance.namesrv.cluster(topic)
    return "" if cluster.leader_count > 0 and not cluster.missing else _problem_of_cluster(cluster)


def _queues_to_probe(route: Route) -> Sequence[Queue]:
    """Return queues in the replica groups that serve a topic. A paused topic has no readable ones."""
    if not route.owners:
        return route.read_queues or [Queue(route.topic, group.name, 0) for group in route.groups]
    owned = [number for number in range(len(route.owners)) if number not in route.unowned]
    return [Queue(route.topic, LOGICAL_GROUP, number) for number in owned or [0]]


async def _problem_of_queues(client: Client, queues: Sequence[Queue]) -> str:
    """Return why none of the queues' replica groups responds, or ""."""
    routes, problem = client.instance.routes, ""
    async with client.pull() as reader:
        for queue in {routes.owner(queue): queue for queue in queues}.values():
            try:
                with anyio.fail_after(PROBE_S):
                    await reader.bounds(queue)
                return ""
            except (TrimqError, TimeoutError) as error:
                problem = str(error) or f"replica group {routes.owner(queue)} does not respond"
    return problem


def _problem_of_cluster(cluster: ClusterInfo) -> str:
    if cluster.missing:
        return str(group_is_down(*cluster.missing))
    for name, group in sorted(cluster.brokerAddrTable.items()):
        if LEADER_ID not in group.brokerAddrs:
            return f"replica group {name} has no leader"
    return "no broker is registered with the name server"
