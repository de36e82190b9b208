"""Lite consumers over gRPC: the pops that implement their ReceiveMessage.

Push consumers call every replica group of the parent topic. Simple consumers call only the first, which therefore polls
the others in turn and relays the acknowledgements of their messages.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

import trio
from msgspec import structs

from broker.config import BrokerConfig
from broker.metadata.lite import bound_topic
from broker.metadata.state import GroupState
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import Commands, Exchange, GrpcClient
from trimq.grpc.lite import change_request
from trimq.grpc.relay import relayed
from trimq.grpc.route import route_request
from trimq.grpc.status import Code, Refusal
from trimq.message.permissions import PERM_READ
from trimq.wire.body.lite import LiteSubscription
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import UNSUBSCRIBED, PopLiteHeader, RelayLiteHeader
from trimq.wire.headers.pop import PopHeader
from trimq.wire.headers.send import SendBackHeader

__all__ = ["LiteCalls", "unsubscribe_all"]

ROUTE_S: Final = 5.0
TURN_MS: Final = 200
"""The time that a simple consumer's poll waits in each replica group, if there are several."""
_LITE_CLIENTS: Final = (pb.LITE_PUSH_CONSUMER, pb.LITE_SIMPLE_CONSUMER)


def unsubscribe_all(client: GrpcClient) -> list[Command]:
    """Return the requests that remove the lite subscriptions of a client that is shutting down."""
    if client.data is None or client.data.client_type not in _LITE_CLIENTS:
        return []
    declared = client.data.subscription
    return [
        change_request(
            LiteSubscription(
                action="COMPLETE_REMOVE", clientId=client.id, group=declared.group.name, topic=each.topic.name
            )
        )
        for each in declared.subscriptions
    ]


class LiteCalls:
    """Serves the lite consumers of one replica."""

    def __init__(self, config: BrokerConfig, state: GroupState) -> None:
        self._config = config
        self._state = state
        self._routes: dict[str, tuple[float, list[str]]] = {}
        self._turn = 0
        self._state.on_topics.append(self._routes.clear)

    def is_lite(self, client: GrpcClient, group: str) -> bool:
        """Return whether the client is a lite consumer, by its declared type or else by its consumer group."""
        if client.data is not None:
            return client.data.client_type in _LITE_CLIENTS
        return bool(bound_topic(self._state.groups.get(group)))

    def pop(
        self, client: GrpcClient, pop: PopHeader, *, auto_renew: bool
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
        # The Go client's push consumer does not ask for renewal.
        is_push = auto_renew or (client.data is not None and client.data.client_type == pb.LITE_PUSH_CONSUMER)
        groups = [self._config.broker_name] if is_push else (yield from self._replica_groups(pop.topic))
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

    def send_back(self, exchange: Exchange, back: SendBackHeader, owner: str) -> Command:
        """Return a send-back for the replica group that has the message, since its position is valid only there."""
        command = Command(code=RequestCode.CONSUMER_SEND_MSG_BACK, ext=back.to_ext())
        if owner != self._config.broker_name and (topic := bound_topic(self._state.groups.get(back.group))):
            return relayed(exchange, command, topic, owner)
        return command

    def _replica_groups(self, topic: str) -> Generator[Commands, Commands, list[str]]:
        own = self._config.broker_name
        until, groups = self._routes.get(topic, (0.0, [own]))
        if trio.current_time() >= until and self._state.topics.get(topic.encode()) is not None:
            (response,) = yield [route_request(topic)]
            if response.code == ResponseCode.SUCCESS:
                queues = TopicRouteData.from_json(response.body).queueDatas
                groups = sorted({own, *(each.brokerName for each in queues if each.perm & PERM_READ)})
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
