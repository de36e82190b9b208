"""Lite consumers over gRPC: SyncLiteSubscription, and the pops that implement their ReceiveMessage.

Push consumers call every replica group of the parent topic. Simple consumers call only the first, which therefore polls
the others in turn and relays the acknowledgements of their messages.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

import trio
from msgspec import structs

from broker.features.feature import Feature, ReplicaContext
from broker.metadata.lite import bound_topic
from trimq.errors import BadName
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import Commands, Exchange, GrpcClient, Steps
from trimq.grpc.route import route_request
from trimq.grpc.status import Code, Refusal, status_of
from trimq.message.lite import ALL_LITE_TOPICS, check_lite_topic
from trimq.message.pop import Handle
from trimq.wire.body.base import UNSET
from trimq.wire.body.lite import LiteAction, LiteSubscription, LiteSubscriptionRequest, OffsetOption
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import UNSUBSCRIBED, PopLiteHeader, RelayLiteHeader
from trimq.wire.headers.pop import PopHeader

__all__ = ["LiteCalls", "checked_name", "unsubscribe_all"]

ROUTE_S: Final = 5.0
TURN_MS: Final = 200
"""The time that a simple consumer's poll waits in each replica group, if there are several."""
_LITE_CLIENTS: Final = (pb.LITE_PUSH_CONSUMER, pb.LITE_SIMPLE_CONSUMER)
_ACTIONS: Final[tuple[LiteAction, ...]] = ("PARTIAL_ADD", "PARTIAL_REMOVE", "COMPLETE_ADD", "COMPLETE_REMOVE")


def checked_name(name: str) -> str:
    """Validate and return a lite topic name. Raises `Refusal`."""
    try:
        return check_lite_topic(name)
    except BadName as error:
        raise Refusal(Code.ILLEGAL_LITE_TOPIC, str(error)) from None


def unsubscribe_all(client: GrpcClient) -> list[Command]:
    """Return the requests that remove the lite subscriptions of a client that is shutting down."""
    if client.data is None or client.data.client_type not in _LITE_CLIENTS:
        return []
    declared = client.data.subscription
    return [
        _change(
            LiteSubscription(
                action="COMPLETE_REMOVE", clientId=client.id, group=declared.group.name, topic=each.topic.name
            )
        )
        for each in declared.subscriptions
    ]


def _change(change: LiteSubscription) -> Command:
    body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
    return Command(code=RequestCode.LITE_SUBSCRIPTION_CTL, body=body)


def _offset_option(option: pb.OffsetOption) -> OffsetOption:
    if option.HasField("offset"):
        return OffsetOption(type="OFFSET", value=option.offset)
    if option.HasField("tail_n"):
        return OffsetOption(type="TAIL_N", value=option.tail_n)
    if option.HasField("timestamp"):
        return OffsetOption(type="TIMESTAMP", value=option.timestamp)
    return OffsetOption(type="POLICY", value=option.policy)


class LiteCalls(Feature):
    """Serves the lite consumers of one replica."""

    def __init__(self, replica: ReplicaContext) -> None:
        super().__init__(replica)
        self._routes: dict[str, tuple[float, list[str]]] = {}
        self._turn = 0
        self._state.on_topics.append(self._routes.clear)

    def sync(self, exchange: Exchange, request: pb.SyncLiteSubscriptionRequest) -> Steps:
        if not 0 <= request.action < len(_ACTIONS):
            raise Refusal(Code.BAD_REQUEST, f"unknown action {request.action}")
        change = LiteSubscription(
            action=_ACTIONS[request.action],
            clientId=exchange.client.id,
            group=request.group.name,
            topic=request.topic.name,
            liteTopicSet=[each if each == ALL_LITE_TOPICS else checked_name(each) for each in request.lite_topic_set],
            offsetOption=_offset_option(request.offset_option) if request.HasField("offset_option") else UNSET,
        )
        (response,) = yield [_change(change)]
        return pb.SyncLiteSubscriptionResponse(status=status_of(response))

    def is_lite(self, client: GrpcClient, group: str) -> bool:
        """Return whether the client is a lite consumer, by its declared type or else by its consumer group."""
        if client.data is not None:
            return client.data.client_type in _LITE_CLIENTS
        return bool(bound_topic(self._state.groups.get(group)))

    def pop(
        self, client: GrpcClient, pop: PopHeader, *, everywhere: bool
    ) -> Generator[Commands, Commands, tuple[Command, str]]:
        """Pop for a lite consumer. Return the response and the replica group that served it."""
        if pop.exp.strip() not in ("", "*"):
            raise Refusal(
                Code.ILLEGAL_FILTER_EXPRESSION, "a lite consumer cannot use a filter: subscribe to lite topics instead"
            )
        header = PopLiteHeader(
            client_id=client.id,
            consumer_group=pop.consumer_group,
            topic=pop.topic,
            max_msg_num=pop.max_msg_nums,
            invisible_time=pop.invisible_time,
            poll_time=pop.poll_time,
            expanded_max=pop.expanded_max,
        )
        groups = (yield from self._replica_groups(pop.topic)) if everywhere else [self._config.broker_name]
        deadline, tries = trio.current_time() + pop.poll_time / 1000, 0
        first = self._turn = self._turn + 1
        while True:
            owner = groups[(first + tries) % len(groups)]
            if len(groups) > 1:
                header = structs.replace(header, poll_time=0 if tries < len(groups) else TURN_MS)
            command = Command(code=RequestCode.POP_LITE_MESSAGE, ext=header.to_ext())
            (response,) = yield [self.routed(command, pop.consumer_group, owner)]
            self._report_takeovers(client, response)
            tries += 1
            over = len(groups) == 1 or client.left or (tries >= len(groups) and trio.current_time() >= deadline)
            if over or response.code != ResponseCode.POLLING_TIMEOUT:
                return response, owner

    def routed(self, command: Command, group: str, owner: str) -> Command:
        """Return a consumer's request for the replica group `owner`, wrapped in a relay request if necessary."""
        if owner == self._config.broker_name or not bound_topic(self._state.groups.get(group)):
            return command
        relay = RelayLiteHeader(relay_code=command.code, relay_to=owner, consumer_group=group)
        return Command(code=RequestCode.RELAY_LITE_REQUEST, ext=command.ext | relay.to_ext())

    def check_local(self, group: str, receipt: str) -> None:
        """Raise `Refusal` for a relayed message, whose position means nothing in this replica group's log."""
        if bound_topic(self._state.groups.get(group)):
            owner = Handle.parse(receipt).broker
            if owner != self._config.broker_name:
                raise Refusal(
                    Code.BAD_REQUEST,
                    f"the message is in {owner}: send the request there, or let its attempts run out",
                )

    def _replica_groups(self, topic: str) -> Generator[Commands, Commands, list[str]]:
        own = self._config.broker_name
        until, groups = self._routes.get(topic, (0.0, [own]))
        if trio.current_time() >= until and self._state.topics.get(topic.encode()) is not None:
            (response,) = yield [route_request(topic)]
            if response.code == ResponseCode.SUCCESS:
                queues = TopicRouteData.from_json(response.body).queueDatas
                groups = sorted({own, *(each.brokerName for each in queues if each.perm & 4)})
            self._routes[topic] = trio.current_time() + ROUTE_S, groups
        return groups

    @staticmethod
    def _report_takeovers(client: GrpcClient, response: Command) -> None:
        for name in filter(None, response.ext.get(UNSUBSCRIBED, "").split(",")):
            if client.telemetry is not None:
                notice = pb.NotifyUnsubscribeLiteCommand(lite_topic=name)
                client.telemetry.send(
                    client.encode_command(pb.TelemetryCommand(notify_unsubscribe_lite_command=notice))
                )
