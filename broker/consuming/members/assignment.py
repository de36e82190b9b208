"""Server-side rebalancing (RocketMQ 5), in which the broker assigns queues to the members that request it.

The broker tracks a consumer group's members. A topic's queues are spread over replica groups, so it gets them from a
name server, as a client would. In POP mode, an assignment may name a whole replica group (queue -1), and the consumer
pops from any queue there. The mode of each topic and consumer group is stored in the log (op 36).

The broker also lists the topics that match a pattern subscription. A consumer group's settings record when it first
subscribed to the pattern, and members read the topics that they discover later from that time on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

import trio
from msgspec import structs

from broker.accounts import GROUP, SUB, TOPIC
from broker.auth.rights import ASSIGN, LOGIN, SEE_ROUTE, USE
from broker.consuming.members.groups import GroupMembers
from broker.consuming.subscriptions.registry import SubscriptionRegistry, Usage
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.ops import RequestMode
from broker.metadata.state import GroupState
from broker.metadata.subscriptions import Subscription
from broker.server.access import Access
from broker.server.name_servers import NameServers
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.slices import Sliced
from trimq.message.allocation import AllocationStrategy, Averagely, AveragelyByCircle
from trimq.message.names import BadName, check_group, check_pattern, is_retry
from trimq.message.permissions import PERM_READ
from trimq.message.pop import ANY_QUEUE
from trimq.message.tags import EXPRESSION_MAX
from trimq.wire.body.base import encode_body
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.pop import (
    POP,
    PULL,
    QueryAssignmentRequest,
    QueryAssignmentResponse,
    QueueAssignment,
    RequestModeTable,
    SetRequestModeRequest,
)
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.base import Header
from trimq.wire.paging import Page

__all__ = ["AssignmentProcessor", "allocate_for_pop"]

_STRATEGIES: Mapping[str, AllocationStrategy] = {each.name: each for each in (Averagely(), AveragelyByCircle())}
_BROADCASTING = frozenset({"BROADCASTING", 0})
MATCHES_MAX = 4_000


class _MatchHeader(Header, frozen=True, kw_only=True):
    consumer_group: str
    pattern: str
    broadcast: bool = False
    """Whether each member starts on its own, at the current time."""
    from_first: bool = False
    expression: str | None = None
    """The filter, used to compute the group's lag. Older clients omit it."""
    expression_type: str = "TAG"


class _Queue(NamedTuple):
    topic: str
    group: str
    id: int


class AssignmentProcessor(Component):
    """Assigns queues to members. Requires a ready leader."""

    def __init__(
        self,
        state: GroupState,
        admission: Admission,
        access: Access,
        subscriptions: SubscriptionRegistry,
        members: GroupMembers,
        name_servers: NameServers,
    ) -> None:
        self._state = state
        self._admission = admission
        self._access = access
        self._subscriptions = subscriptions
        self._members = members
        self._name_servers = name_servers

    @route(RequestCode.QUERY_ASSIGNMENT, pool="client", right=ASSIGN)
    async def query(self, request: Request) -> bytes:
        """Return a member's assignment. An empty list assigns nothing, and a missing list means no change."""
        body = QueryAssignmentRequest.from_json(request.command.body)
        if "member" in request.ext and self._state.groups.get(body.consumerGroup) is not None:
            self._members.note_assignment_request(body.consumerGroup, body.clientId)
        mode, share = self._mode(body.topic, body.consumerGroup)
        queues = await self._routed_queues(body.topic, mode)
        chosen: Sequence[_Queue] | None = queues
        if queues is not None and body.messageModel not in _BROADCASTING:
            members = await self._members.readers(body.consumerGroup)
            strategy = _STRATEGIES.get(body.strategyName)
            if not members or strategy is None:
                chosen = None
            elif mode == POP:
                chosen = allocate_for_pop(strategy, queues, members, body.clientId, share)
            else:
                chosen = strategy.allocate(queues, members, body.clientId)
        assignments = None
        if chosen is not None:
            assignments = [
                QueueAssignment(messageQueue=MQ(topic=topic, brokerName=group, queueId=queue), mode=mode)
                for topic, group, queue in dict.fromkeys(chosen)
            ]
        return request.success(body=QueryAssignmentResponse(messageQueueAssignments=assignments).to_json())

    def _mode(self, topic: str, group: str) -> tuple[str, int]:
        if is_retry(topic):
            return PULL, 0
        return self._state.pop.mode(topic, group) or (PULL, 0)

    @route(RequestCode.MATCH_TOPICS, pool="client", right=USE)
    async def match(self, request: Request) -> bytes:
        """List the local topics that match a pattern and that the account may read."""
        header = _MatchHeader.from_ext(request.ext)
        try:
            check_group(header.consumer_group)
            check_pattern(header.pattern)
        except BadName as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
        account = self._access.account_of(request.command)
        readable = await self._subscriptions.patterns.of(header.pattern, (account.name,) if account else ())
        topics = [info.name async for info in Sliced(readable) if self._access.sees(request, TOPIC, info.name, (SUB,))]
        if len(topics) > MATCHES_MAX:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"{len(topics)} topics match {header.pattern}, over the limit of {MATCHES_MAX}: use a narrower pattern",
            )
        since = self._admission.log_time() if header.broadcast else await self._since(request, header)
        return request.success({"since": str(since)}, body=encode_body(topics))

    async def _since(self, request: Request, header: _MatchHeader) -> int:
        """Subscribe the group to a pattern or update its filter, and return the time at which it first subscribed."""
        group = self._state.groups.get(header.consumer_group)
        known = self._subscriptions.pattern(group, header.pattern) if group is not None else None
        wanted = known or Subscription(self._admission.log_time(), "last")
        if header.from_first:
            wanted = structs.replace(wanted, start="first")
        if header.expression is not None:
            if len(header.expression) > EXPRESSION_MAX:
                raise Refused(
                    ResponseCode.INVALID_PARAMETER, f"the filter exceeds the limit of {EXPRESSION_MAX} characters"
                )
            wanted = Usage(wanted.mode, header.expression, header.expression_type).applied_to(wanted)
        if (account := self._access.account_of(request.command)) is not None:
            wanted = wanted.read_by(account.name)
        if wanted == known:
            return wanted.since_ms
        since_ms = await self._subscriptions.subscribe_pattern(header.consumer_group, header.pattern, wanted)
        if group is None:
            await self._name_servers.published()  # the client requests its retry topic's route next
        return since_ms

    @route(RequestCode.GET_ROUTEINFO_BY_TOPIC, pool="query", needs=Needs.NOTHING, right=SEE_ROUTE)
    async def topic_route(self, request: Request) -> bytes:
        """Forward a route request to a name server, for clients that have only a broker's address."""
        header = {key: request.ext[key] for key in ("topic", "acceptStandardJsonOnly", "logical") if key in request.ext}
        header["clientAddr"] = request.reply.peer
        response = await self._name_servers.request(Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext=header))
        if response is None:
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE, "this broker cannot reach any name server: try again later"
            )
        ext = {"down": response.ext["down"]} if "down" in response.ext else {}
        return request.respond(response.code, response.remark, ext, body=response.body)

    async def _routed_queues(self, topic: str, mode: str) -> list[_Queue] | None:
        """Return a topic's readable queues, sorted, or None if no name server responds or the topic is unknown."""
        command = Command(
            code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext={"topic": topic, "acceptStandardJsonOnly": "true"}
        )
        response = await self._name_servers.request(command)
        if response is None or response.code != ResponseCode.SUCCESS:
            return None
        route = TopicRouteData.from_json(response.body)
        if mode == POP and (groups := route.disguised_groups()):
            return [_Queue(topic, group, ANY_QUEUE) for group in groups]  # each has its own retry queue
        return sorted(
            _Queue(topic, data.brokerName, number)
            for data in route.queueDatas
            if data.perm & PERM_READ
            for number in range(data.readQueueNums)
        )

    @route(RequestCode.SET_MESSAGE_REQUEST_MODE)
    async def set_mode(self, request: Request) -> bytes:
        """Set a consumer group's mode for a topic to PULL or POP, and respond once that is applied."""
        body = SetRequestModeRequest.from_json(request.command.body)
        if is_retry(body.topic):
            raise Refused(ResponseCode.NO_PERMISSION, "retry topic is not allowed to set mode")
        if body.mode not in (PULL, POP):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"mode must be PULL or POP, got {body.mode!r}")
        if self._admission.view.topic(body.topic.encode()) is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic[{body.topic}] not exist")
        try:
            check_group(body.consumerGroup)
        except BadName as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
        self._admission.ensure_group(body.consumerGroup)  # tools set the mode before the first consumer starts
        share = max(0, body.popShareQueueNum)
        await self._admission.apply([RequestMode(body.topic, body.consumerGroup, body.mode, share)])
        return request.success()

    @route(RequestCode.GET_ALL_MESSAGE_REQUEST_MODE, needs=Needs.NOTHING, right=LOGIN)
    async def all_modes(self, request: Request) -> bytes:
        """List the modes that have been set, by topic and consumer group."""
        page, table = Page(request.ext), dict[str, dict[str, SetRequestModeRequest]]()
        topics = groupby(sorted(self._state.pop.modes().items()), key=lambda item: item[0][0])
        for topic, rows in page.select(topics, itemgetter(0)):
            for (_, group), (mode, share) in rows:
                if self._access.sees(request, GROUP, group):
                    row = SetRequestModeRequest(topic=topic, consumerGroup=group, mode=mode, popShareQueueNum=share)
                    table.setdefault(topic, {})[group] = row
                    page.size += len(row.to_json())
            await trio.lowlevel.checkpoint()
        return request.success(page.ext, body=RequestModeTable(messageRequestModeMap=table).to_json())


def allocate_for_pop(
    strategy: AllocationStrategy, queues: Sequence[_Queue], members: Sequence[str], me: str, share: int
) -> list[_Queue]:
    """Return the queues that a member pops from: all, or its own share and those of the next `share` members."""
    if share <= 0 or share >= len(members) - 1 or any(queue.id == ANY_QUEUE for queue in queues):
        return [_Queue(queue.topic, queue.group, ANY_QUEUE) for queue in queues]
    if me not in members or not queues:
        return []
    index = members.index(me)
    if len(members) > len(queues):
        return [queues[index % len(queues)]]  # every member gets a queue
    found: list[_Queue] = []
    for step in range(share + 1):
        found += strategy.allocate(queues, members, members[(index + step) % len(members)])
    return found
