"""Lookup of the replica groups that own logical queues, and requests to them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio
from msgspec.structs import replace

from broker.log.requests import Refused, no_such_queue
from broker.metadata.topics import LogicalTopic
from broker.topics.queue import QueueContext
from trimq.errors import ConnectFailed, TrimqError
from trimq.remoting.transfers import outlast_transfer
from trimq.wire.body.route import ClusterInfo, MappingDetail, MappingItem, TopicRouteData
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import FLAG_TOOL, Command
from trimq.wire.headers.route import ClusterInfoHeader, GetRouteHeader, LogicalHeader
from trimq.wire.reasons import reason_ext
from trimq.wire.requests import SEND_CODES
from trimq.wire.signature import unsigned

__all__ = ["AGAIN_S", "FORWARDED_HOLD_MS", "HOPS_MAX", "ROUTE_S", "WAIT_S", "Owners", "succeeded"]

ROUTE_S = 1.0
"""How long a route from the name server is cached."""
_ROUTE_PAUSES_S = (0.0, 0.05, 0.15, 0.3, 0.5)
"""The pause before each route lookup. A queue is missing from the route from its seal until its new owner registers."""
REQUEST_TIMEOUT_S = 3.0
FORWARDED_HOLD_MS = 2_000
"""The long polling limit for a forwarded pull or pop, so that an unresponsive replica group is detected."""
HOPS_MAX = 6
AGAIN_S = 0.2
"""The pause before retrying a transfer to another replica group."""
WAIT_S = 2.0
"""How long a request waits for a handover, and a send for its predecessors. Clients time out after 3 s."""


def succeeded(response: Command) -> Command:
    """Return another replica group's response, or raise its error as `Refused`."""
    if response.code != ResponseCode.SUCCESS:
        raise Refused(response.code, response.remark, reason_ext(response))
    return response


class Owners:
    """Locates logical queues and sends requests to the other replica groups of their topics."""

    def __init__(
        self,
        context: QueueContext,
        name_server: Callable[[Command], Awaitable[Command | None]],
        invoke: Callable[[str, Command], Awaitable[Command]],
        lacks_account: Callable[[], bool],
    ) -> None:
        """`lacks_account` returns whether accounts are enabled and this broker has none to sign its requests with."""
        self._name = context.broker_name
        self._state = context.state
        self._admission = context.admission
        self._replicator = context.replicator
        self._name_server = name_server
        self._invoke = invoke
        self.lacks_account = lacks_account
        self._routes: dict[str, tuple[float, TopicRouteData]] = {}
        self.changed = trio.Event()
        """Set and replaced whenever a topic changes."""
        self._state.on_topics.append(self._topics_changed)

    def _topics_changed(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    async def topic(self, name: str) -> LogicalTopic:
        """Wait until no change to the topic is in flight, and return it.

        The result is current until the next `await`. Raises `NotLeading` or `Refused`.
        """
        while (info := self._admission.view.topic(name.encode())) is not self._state.topics.get(name.encode()):
            await self._admission.settle()
            await trio.lowlevel.checkpoint()
        if not isinstance(info, LogicalTopic):
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST, f"topic {name} does not exist on {self._name}, or has no logical queues"
            )
        return info

    async def after_handover(self, name: str, queue: int) -> LogicalTopic:
        """Like `topic`, but also wait for any handover of this queue to finish."""
        why = "is being moved"
        with trio.move_on_after(WAIT_S):
            while queue in (info := await self.topic(name)).mapping.leaving:
                if queue in info.mapping.doubted:
                    why = f"may have moved before {self._name} was recovered, and waits for all other replica groups"
                await self.changed.wait()
            if not 0 <= queue < info.mapping.total:
                raise no_such_queue(name, queue, info.mapping.total, "logical queues")
            return info
        raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, f"queue {queue} of topic {name} {why}: try again")

    async def route(self, topic: str, max_age_s: float = ROUTE_S) -> TopicRouteData:
        """Return the topic's route, cached for `max_age_s`. If the lookup fails, return the last known route."""
        until, route = self._routes.get(topic, (0.0, TopicRouteData()))
        if trio.current_time() >= until - ROUTE_S + max_age_s:
            if route.brokerDatas:
                self._routes[topic] = trio.current_time() + ROUTE_S, route  # concurrent callers use the old route
            ext = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True).to_ext()
            response = await self._name_server(Command(code=Code.GET_ROUTEINFO_BY_TOPIC, ext=ext))
            if response is not None and response.code == ResponseCode.SUCCESS:
                route = TopicRouteData.from_json(response.body)
                self._routes[topic] = trio.current_time() + ROUTE_S, route
        return route

    async def down(self, topic: str) -> list[str]:
        """Return the replica groups that may have the topic, and are missing from its route."""
        ext = ClusterInfoHeader(missing=True, topic=topic).to_ext()
        response = await self._name_server(Command(code=Code.GET_BROKER_CLUSTER_INFO, ext=ext))
        if response is None or response.code != ResponseCode.SUCCESS:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "no name server responds")
        return list(ClusterInfo.from_json(response.body).missing)

    async def _addresses(self, topic: str, group: str) -> list[str]:
        """Return the addresses of a replica group's replicas, leader first."""
        if group == self._name:
            return [self._replicator.leader.addr] if self._replicator.leader.addr else []
        for _ in range(2):
            route = await self.route(topic)
            for each in route.brokerDatas:
                if each.brokerName == group:
                    return [address for _, address in sorted(each.brokerAddrs.items())]
            self._routes[topic] = 0.0, route  # the group may be newer than the route
        return []

    async def next_owner(self, info: LogicalTopic, queue: int, *, shortcut: bool = False) -> str:
        """Return the replica group to forward to for a queue that is not owned here. Raises `Refused`.

        Following the queue's chain from group to group always ends at its owner. The route is a shortcut, but may be
        stale.
        """
        chain = info.mapping.chains.get(queue)
        for pause_s in _ROUTE_PAUSES_S:
            if pause_s:
                await trio.sleep(pause_s)
            routed = (await self.route(info.name, max_age_s=pause_s or ROUTE_S)).owners().get(queue, self._name)
            has_route = routed != self._name
            if chain is not None and not (shortcut and has_route) and await self._addresses(info.name, chain[-1].group):
                return chain[-1].group
            if has_route:
                return routed
        raise Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE, f"no running replica group owns queue {queue} of topic {info.name}"
        )

    async def request(self, topic: str, group: str, command: Command, *, for_admin: bool = False) -> Command:
        """Send a request to another replica group, or to this one's leader. Raises `Refused` without a response.

        A broker that has no account of its own keeps the client's signature, which is valid if nothing was changed.
        A request `for_admin` outlasts a transfer of that group's leadership, since no client library retries it.
        """
        ext = command.ext if self.lacks_account() else unsigned(command.ext)
        code, why = ResponseCode.SERVICE_NOT_AVAILABLE, "it is not registered or has no leader"
        for address in await self._addresses(topic, group):
            invoke, sent = partial(self._invoke, address), replace(command, flag=command.flag & FLAG_TOOL, ext=ext)
            try:
                with trio.fail_after(REQUEST_TIMEOUT_S):
                    response = await (outlast_transfer(invoke, sent) if for_admin else invoke(sent))
            except ConnectFailed as error:
                why = error.message
            except (TrimqError, trio.TooSlowError):
                why = f"{address} did not respond, so the outcome is unknown"
                if command.code in SEND_CODES and command.ext.get("lo") != "false":
                    code = ResponseCode.SYSTEM_ERROR
                break
            else:
                if response.code == ResponseCode.NO_PERMISSION and self.lacks_account():
                    needed = "when accounts are enabled, all brokers need the same innerClientAuthenticationCredentials"
                    raise Refused(response.code, f"{group} denied a request from {self._name}: {needed}")
                # Drop the leader hints, which trimq's client would apply to this replica group.
                return replace(response, ext={k: v for k, v in response.ext.items() if not k.startswith("leader")})
        raise Refused(code, f"cannot reach replica group {group}, which holds part of topic {topic}: {why}")

    async def hosted_queues(self, topic: str, group: str) -> dict[int, list[MappingItem]]:
        """Return the mapping items of the logical queues that another replica group owns. Raises `Refused`."""
        command = Command(code=Code.GET_TOPIC_CONFIG, ext={"topic": topic, "lo": "true"})
        response = succeeded(await self.request(topic, group, command, for_admin=True))
        detail = TopicConfig.from_json(response.body).mappingDetail
        return detail.hostedQueues if isinstance(detail, MappingDetail) else {}

    async def forward(self, command: Command, peer: str, topic: str, group: str) -> Command:
        """Forward a client's request to another replica group."""
        hops = LogicalHeader.from_ext(command.ext).hops
        if hops >= HOPS_MAX:
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE, f"this queue of topic {topic} has moved: refresh the route"
            )
        ext = {"origin": peer, **command.ext, "hops": str(hops + 1)}
        response = await self.request(topic, group, replace(command, ext=ext))
        response.ext.setdefault("home", group)
        return response

    async def forward_to_owner(self, command: Command, peer: str, info: LogicalTopic, queue: int) -> Command:
        """Forward a client's request to the queue's owner."""
        group = await self.next_owner(info, queue, shortcut="hops" not in command.ext)
        return await self.forward(command, peer, info.name, group)
