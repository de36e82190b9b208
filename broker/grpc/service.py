"""The broker's table of gRPC calls, and the authentication and registration of gRPC clients.

Every call is translated into remoting requests on the client's behalf and served by the same dispatcher, so
authorization, limits and forwarding to the leader work as for any request.

The telemetry stream, heartbeats and termination notices maintain a gRPC client's group membership. A client declares
its role in its settings, and is then registered with the same heartbeat request as a remoting client. As a result,
operators see it, its consumer group counts it, and transactions are checked with the producers that declared the
message's topic. A consumer that has not sent its settings to this replica is registered by its heartbeats, without
subscriptions: after a restart, the Go client works for minutes before it opens a new stream.

A transaction check is sent as a command on the telemetry stream. A producer without a stream cannot receive checks, so
it is unregistered until it has one. Otherwise, undelivered checks would count towards the limit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from msgspec import structs

from broker.auth.rights import HEARTBEAT, SEND
from broker.config import BrokerConfig
from broker.consuming.members.relayed import RelayedDeliveries
from broker.consuming.pop.waits import PopWaits
from broker.grpc.lite import LiteCalls, unsubscribe_all
from broker.grpc.messages import ACCEPTED, Sending, received
from broker.grpc.receiving import Assigning, Receiving
from broker.grpc.relay import login
from broker.grpc.renewal import Renewal
from broker.log.requests import Refused
from broker.metadata.clients import ClientTable
from broker.metadata.groups import retry_policy, settings_of
from broker.metadata.lite import LiteSettings
from broker.metadata.state import GroupState
from broker.replication.base import Gate
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import CallKind, Exchange, GrpcClient, GrpcClients, Steps
from trimq.grpc.decisions import Decisions, transaction_id
from trimq.grpc.lite import LiteSubscribing
from trimq.grpc.route import EVERY_TYPE, Routing
from trimq.grpc.settings import respond
from trimq.grpc.status import OK, Code, Refusal, status_of
from trimq.message.record import Record, unpack_record
from trimq.message.sysflag import COMPRESSED
from trimq.wire.body.heartbeat import ConsumerData, HeartbeatData, ProducerData, SubscriptionData
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.client import UnregisterClientHeader
from trimq.wire.headers.transaction import CheckTransactionHeader

__all__ = ["ClientRegistry", "open_calls"]

_ROUTE_TYPES: Final = {**ACCEPTED, "PRIORITY": EVERY_TYPE, "LITE": EVERY_TYPE}
"""The message types listed in a route, by `message.type`. PRIORITY and LITE break older clients, even consumers."""


class ClientRegistry:
    """Registers the gRPC clients of one replica. Implements `calls.Telemetry`."""

    def __init__(self, config: BrokerConfig, state: GroupState, clock: Clock, access: Access, renewal: Renewal) -> None:
        self._config = config
        self._state = state
        self._clock = clock
        self._access = access
        self._renewal = renewal
        self._sent: WeakKeyDictionary[GrpcClient, bytes] = WeakKeyDictionary()
        """The settings last sent to each client."""
        self._terminated: WeakSet[GrpcClient] = WeakSet()
        """The clients that have announced their shutdown. A heartbeat may still be on its way."""

    def on_telemetry(self, client: GrpcClient, command: pb.TelemetryCommand) -> None:
        """Respond to a client's settings. Other commands are replies that nothing waits for, and are ignored."""
        if not command.HasField("settings"):
            return
        settings = command.settings
        assert client.telemetry is not None
        if not settings.HasField("pub_sub"):
            raise Refusal(Code.BAD_REQUEST, "settings must include publishing or subscription")
        self._authorise(client, settings)
        client.data = settings
        self._sent.pop(client, None)
        self._send_settings(client, settings)
        client.notify([_heartbeat(client, settings, self._clock.wall_ms())])

    def _send_settings(self, client: GrpcClient, declared: pb.Settings) -> None:
        """Send the client its settings, unless they are unchanged."""
        group = self._state.groups.get(declared.subscription.group.name)
        stored = group.settings if group is not None else {}
        settings = respond(
            declared,
            ordered=settings_of(stored).consume_message_orderly,
            policy=retry_policy(stored),
            lite_quota=LiteSettings.of(stored).quota,
            body_max=self._config.max_message_bytes,
        )
        command = client.encode_command(settings)
        if client.telemetry is not None and self._sent.get(client) != command:
            self._sent[client] = command
            client.telemetry.send(command)

    def _authorise(self, client: GrpcClient, settings: pb.Settings) -> None:
        """Raise `Refusal` unless the client's account may do what its settings declare."""
        if not self._access.on:
            return
        requests = [(_heartbeat(client, settings, 0), HEARTBEAT)]
        for topic in settings.publishing.topics:
            requests.append((Command(code=RequestCode.SEND_MESSAGE, ext={"topic": topic.name}), SEND))
        try:
            for request, right in requests:
                if client.credentials is not None:
                    client.credentials.sign(request.ext, request.body)
                self._access.check(request, client.peer, right)
        except Refused as refusal:
            raise Refusal(Code.FORBIDDEN, refusal.remark) from None

    def heartbeat(self, exchange: Exchange, request: pb.HeartbeatRequest) -> Steps:
        client, settings = exchange.client, exchange.client.data
        if settings is not None:
            if settings.HasField("subscription"):
                self._send_settings(client, settings)  # the group's retry policy may have changed
            heartbeat = _heartbeat(client, settings, self._clock.wall_ms())
        elif request.group.name and request.client_type != pb.PRODUCER and client not in self._terminated:
            heartbeat = _heartbeat_without_settings(client, request.group.name)
        else:
            return pb.HeartbeatResponse(status=OK)
        (response,) = yield [heartbeat]
        return pb.HeartbeatResponse(status=status_of(response))

    def unregister(self, exchange: Exchange, request: pb.NotifyClientTerminationRequest) -> Steps:
        client = exchange.client
        leaving = _leave_topics(client) + unsubscribe_all(client)
        if request.group.name:
            leaving.append(_leave(UnregisterClientHeader(client_id=client.id, consumer_group=request.group.name)))
        client.data = None
        self._terminated.add(client)
        yield from self._renewal.release(client)
        yield leaving
        return pb.NotifyClientTerminationResponse(status=OK)

    def on_request(self, client: GrpcClient, request: Command) -> None:
        """Relay a transaction check to the client. gRPC cannot carry other requests, so they get no response."""
        if client.telemetry is None or request.code != RequestCode.CHECK_TRANSACTION_STATE:
            return
        header = CheckTransactionHeader.from_ext(request.ext)
        half = unpack_record(request.body)
        command = _transaction_check(header, half)
        if not client.can_receive(command):  # it would end the stream, and with it the checks of other transactions
            command = _transaction_check(header, structs.replace(half, body=b"", sys_flag=half.sys_flag & ~COMPRESSED))
        client.telemetry.send(client.encode_command(command))

    def left(self, client: GrpcClient) -> None:
        """Unregister a producer whose stream ended. A consumer stays until it disconnects or its heartbeats stop."""
        if not client.closed and (leaving := _leave_topics(client)):
            client.data = None
            client.notify(leaving)


def _transaction_check(header: CheckTransactionHeader, half: Record) -> pb.TelemetryCommand:
    check = pb.RecoverOrphanedTransactionCommand(
        message=received(half, half.topic.decode()),
        transaction_id=transaction_id(header.bname, header.tran_state_table_offset, header.commit_log_offset),
    )
    return pb.TelemetryCommand(recover_orphaned_transaction_command=check)


def _leave_topics(client: GrpcClient) -> list[Command]:
    topics = client.data.publishing.topics if client.data is not None else ()
    return [_leave(UnregisterClientHeader(client_id=client.id, producer_group=topic.name)) for topic in topics]


def _leave(header: UnregisterClientHeader) -> Command:
    return Command(code=RequestCode.UNREGISTER_CLIENT, ext=header.to_ext())


def _heartbeat(client: GrpcClient, settings: pb.Settings, version: int) -> Command:
    consumers, producers = [], []
    if settings.HasField("subscription"):
        declared = settings.subscription
        consumers.append(
            ConsumerData(
                groupName=declared.group.name,
                consumeType="CONSUME_POP",
                subscriptionDataSet=[
                    SubscriptionData(  # no tag sets: the heartbeat handler checks the limits, then parses
                        topic=each.topic.name,
                        subString=each.expression.expression or "*",
                        subVersion=version,
                        expressionType="SQL92" if each.expression.type == pb.SQL else "TAG",
                    )
                    for each in declared.subscriptions
                ],
            )
        )
    else:
        producers = [ProducerData(groupName=topic.name) for topic in settings.publishing.topics]
    heartbeat = HeartbeatData(clientID=client.id, consumerDataSet=consumers, producerDataSet=producers)
    return Command(code=RequestCode.HEART_BEAT, body=heartbeat.to_json())


def _heartbeat_without_settings(client: GrpcClient, group: str) -> Command:
    consumer = ConsumerData(groupName=group, consumeType="CONSUME_POP")
    heartbeat = HeartbeatData(clientID=client.id, consumerDataSet=[consumer], withoutSub=True)
    return Command(code=RequestCode.HEART_BEAT, body=heartbeat.to_json())


def open_calls(
    grpc: GrpcClients,
    config: BrokerConfig,
    state: GroupState,
    clients: ClientTable,
    clock: Clock,
    access: Access,
    gate: Gate,
    counters: Counters,
    queues: Queues,
    serve: Callable[[GrpcClient, Sequence[bytes]], object],
    waits: PopWaits,
    renewal: Renewal,
    relayed: RelayedDeliveries,
    address: str,
    on_close: Sequence[Callable[[GrpcClient], None]],
) -> None:
    """Start serving gRPC clients on this replica."""

    def types(topic: str) -> Sequence[pb.MessageType]:
        known = state.topics.get(topic.encode())
        return EVERY_TYPE if known is None else _ROUTE_TYPES.get(known.message_type, EVERY_TYPE)

    def closed(client: GrpcClient) -> None:
        for callback in on_close:
            callback(client)

    routing = Routing(address, types)
    assigning = Assigning(config, state, clients, routing, address)
    lite = LiteCalls(config, state)
    sending, receiving, membership = (
        Sending(config, state, clock, access, gate, counters, grpc.start),
        Receiving(config, state, clock, queues, renewal, assigning, lite, relayed),
        ClientRegistry(config, state, clock, access, renewal),
    )
    kinds = {
        "QueryRoute": CallKind(pb.QueryRouteRequest, pb.QueryRouteResponse, routing.query),
        "QueryAssignment": CallKind(pb.QueryAssignmentRequest, pb.QueryAssignmentResponse, assigning.query),
        "Heartbeat": CallKind(pb.HeartbeatRequest, pb.HeartbeatResponse, membership.heartbeat),
        "NotifyClientTermination": CallKind(
            pb.NotifyClientTerminationRequest, pb.NotifyClientTerminationResponse, membership.unregister
        ),
        "SendMessage": CallKind(pb.SendMessageRequest, pb.SendMessageResponse, sending.send),
        **Decisions(config.broker_name).kinds,
        "ReceiveMessage": CallKind(
            pb.ReceiveMessageRequest, pb.ReceiveMessageResponse, receiving.receive, receiving.nothing
        ),
        **LiteSubscribing(broker_name=config.broker_name).kinds,
        "AckMessage": CallKind(pb.AckMessageRequest, pb.AckMessageResponse, receiving.ack),
        "ChangeInvisibleDuration": CallKind(
            pb.ChangeInvisibleDurationRequest, pb.ChangeInvisibleDurationResponse, receiving.change_invisible
        ),
        "ForwardMessageToDeadLetterQueue": CallKind(
            pb.ForwardMessageToDeadLetterQueueRequest,
            pb.ForwardMessageToDeadLetterQueueResponse,
            receiving.give_up,
        ),
    }
    grpc.open(
        kinds,
        membership,
        serve,
        login=lambda metadata: login(state, access, metadata),
        guarded=lambda: access.on,
        cancelled=waits.cancelled,
        closed=closed,
    )
