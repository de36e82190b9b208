"""The gRPC calls of consumers: receive, acknowledge, change the invisible time, and dead-letter.

All of them map to pop consumption (`broker.consuming.pop`): a message is leased under a handle, and is redelivered
unless it is acknowledged in time. A receipt handle consists of the pop handle and the message's log position, which is
needed to dead-letter it.

A response holds at most `RESPONSE_BYTES` decompressed bytes; the pop leaves the rest in the queue. A larger or
undecodable message is delivered alone, because a client that cannot decode one message drops the whole response. If the
client is known to reject a message of that size, the message becomes a dead letter at once.

Push consumers set `auto_renew`, and their leases are renewed while they are members (`broker.grpc.renewal`).

**QueryAssignment** returns the queues that a consumer should poll. Pop shares messages rather than queues, so every
member gets the same list, with one "any queue" entry per replica group. Members of an ordered consumer group poll each
queue separately, because a queue delivers nothing more until its in-flight messages are settled.

**Mixed groups.** Members that pull (all but gRPC and other pop consumers) own queues. Each of them runs the same
allocation over all member ids, including those of gRPC clients. If a consumer group has such members, a gRPC client
therefore receives only from the queues that this allocation gives it (`share`), so each message has one reader. The
share is requested from the leader, which has the member list, and is cached for a few seconds.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Final

import trio
from msgspec import structs

from broker.config import BrokerConfig
from broker.consuming.members.relayed import RelayedDeliveries
from broker.consuming.pop.checks import INVISIBLE_MAX_MS
from broker.grpc.lite import LiteCalls
from broker.grpc.messages import milliseconds, received, set_time, timestamp
from broker.grpc.renewal import LEASE_MS, Renewal, receipt_of
from broker.metadata.clients import ClientTable
from broker.metadata.groups import retry_policy, settings_of
from broker.metadata.lite import bound_topic
from broker.metadata.ops import LEVEL_7, key_of
from broker.metadata.state import GroupState
from broker.topics.delivery import LAST_ATTEMPT_FAILED
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.backoff import retry_delay_ms
from trimq.grpc.calls import ENTRIES_MAX, RECEIVE_DEFAULT_BYTES, Commands, Exchange, GrpcClient, Steps
from trimq.grpc.route import Routing, assignment
from trimq.grpc.status import OK, Code, Refusal, common, status_of, validate_name
from trimq.message.names import LOGICAL_GROUP, check_group, dlq_topic, retry_topic
from trimq.message.pop import ANY_QUEUE, NORMAL, real_topic
from trimq.message.properties import get
from trimq.message.tags import tags_in
from trimq.wire.body.pop import QueryAssignmentRequest, QueryAssignmentResponse
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import PopHeader
from trimq.wire.headers.send import SendBackHeader, SendBackResponse
from trimq.wire.pop import Popped, ack_request, hidden, hide_request, read_popped

__all__ = ["SHARE_S", "Assigning", "Receiving"]

SHARE_S: Final = 5.0
"""The cache lifetime of a share. Push consumers query their assignment at the same interval."""


class Assigning:
    """Computes assignments from the topic's route and the consumer group's members."""

    def __init__(
        self, config: BrokerConfig, state: GroupState, clients: ClientTable, routing: Routing, address: str
    ) -> None:
        self._config = config
        self._state = state
        self._clients = clients
        self._routing = routing
        self._address = address

    def query(self, exchange: Exchange, request: pb.QueryAssignmentRequest) -> Steps:
        self._note_address(exchange.client, request.endpoints)
        route = yield from self._routing.look_up(exchange, request.topic)
        group = self._state.groups.get(request.group.name)
        ordered = group is not None and settings_of(group.settings).consume_message_orderly
        return assignment(route, by_queue=ordered and not bound_topic(group))

    def _note_address(self, client: GrpcClient, configured: pb.Endpoints) -> None:
        """If the client found this broker through a name server on the same host, advertise the host name it used."""
        namesrv = [each.rpartition(":") for each in self._config.namesrv]
        own, _, port = self._address.rpartition(":")
        if (
            client.dialled is None
            and len(configured.addresses) == 1
            and all(host in (own, "127.0.0.1", "localhost") for host, _, _ in namesrv)
            and str(configured.addresses[0].port) in {each for _, _, each in namesrv}
        ):
            there = pb.Address(host=configured.addresses[0].host, port=int(port))
            client.dialled = pb.Endpoints(scheme=configured.scheme, addresses=[there])

    def share(self, exchange: Exchange, group: str, topic: str) -> Generator[Commands, Commands, frozenset[int] | None]:
        """Return the local queues that this member may receive from, or None for all, as when no member pulls."""
        members = self._clients.consumer_group(group)
        if members is None or not members.pulls:
            return None
        client, now = exchange.client, trio.current_time()
        until, known = client.shares.get((group, topic), (0.0, frozenset()))
        if now < until:
            return known
        request = QueryAssignmentRequest(topic=topic, consumerGroup=group, clientId=client.id)
        (response,) = yield [Command(code=RequestCode.QUERY_ASSIGNMENT, ext={"member": "1"}, body=request.to_json())]
        found = None
        if response.code == ResponseCode.SUCCESS:
            found = QueryAssignmentResponse.from_json(response.body).messageQueueAssignments
        if found is not None:  # otherwise keep the previous share
            queues = [each.messageQueue for each in found]
            names = self._config.broker_name, LOGICAL_GROUP
            here = frozenset(each.queueId for each in queues if each.brokerName in names)
            known = None if ANY_QUEUE in here else here
        client.shares[group, topic] = now + SHARE_S, known
        return known


BATCH_MAX: Final = 32
RESPONSE_BYTES: Final = RECEIVE_DEFAULT_BYTES - (64 << 10)
"""The margin is for metadata, so that every client can receive a message that shares its response."""
TOO_LARGE: Final = "the message is too large for this gRPC client, which receives at most 4 MiB including metadata"
POLL_MS: Final = 20_000
"""The default and maximum long polling time."""
RESERVE_MS: Final = 1_500
"""The margin before the client's deadline, which leaves time for the response to arrive."""
INVISIBLE_MIN_MS: Final = 1_000
"""The minimum invisible time of a failed message, unless the consumer group has a retry policy."""


class Receiving:
    """The gRPC calls of consumers."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        clock: Clock,
        queues: Queues,
        renewal: Renewal,
        assigning: Assigning,
        lite: LiteCalls,
        relayed: RelayedDeliveries,
    ) -> None:
        self._config = config
        self._state = state
        self._clock = clock
        self._queues = queues
        self._lite = lite
        self._relayed = relayed
        self._assigning = assigning
        self._renewal = renewal
        self._turn = 0

    def receive(self, exchange: Exchange, request: pb.ReceiveMessageRequest) -> Steps:
        group, topic = request.group.name, request.message_queue.topic.name
        requested = request.HasField("invisible_duration") and not request.auto_renew
        invisible_ms = _invisible(milliseconds(request.invisible_duration)) if requested else LEASE_MS
        validate_name(check_group, group, Code.ILLEGAL_CONSUMER_GROUP)
        if self._relayed.is_paused:
            raise Refusal(Code.HA_NOT_AVAILABLE, f"{self._config.broker_name} is being removed: try again")
        ordered = self._ordered(group)
        poll_ms = milliseconds(request.long_polling_timeout) if request.HasField("long_polling_timeout") else POLL_MS
        own = yield from self._assigning.share(exchange, group, topic)
        own_retries = yield from self._assigning.share(exchange, group, retry_topic(group))
        if own is not None or own_retries is not None:
            poll_ms = min(poll_ms, int(SHARE_S * 1000))  # the share may change after that
        left_ms = min(exchange.left_s * 1000 - RESERVE_MS, POLL_MS)
        header = PopHeader(
            consumer_group=group,
            topic=topic,
            # Push consumers of an ordered group poll each queue separately. All others read from any queue.
            queue_id=request.message_queue.id if ordered and request.auto_renew else ANY_QUEUE,
            max_msg_nums=min(max(request.batch_size, 1), BATCH_MAX),
            invisible_time=invisible_ms,
            poll_time=max(0, int(min(poll_ms, left_ms))),
            born_time=self._clock.wall_ms(),
            exp_type="SQL92" if request.filter_expression.type == pb.SQL else "TAG",
            exp=request.filter_expression.expression,
            order=ordered,
            attempt_id=request.attempt_id,
            own_queues=_text(own),
            own_retries=_text(own_retries),
            expanded_max=RESPONSE_BYTES,
            member=exchange.client.id,
        )
        owner = self._config.broker_name
        if self._lite.is_lite(exchange.client, group):
            response, owner = yield from self._lite.pop(exchange.client, header, auto_renew=request.auto_renew)
        else:
            elsewhere = None if request.auto_renew else self._queue_elsewhere(request.message_queue)
            (response,) = yield [_pop(header if elsewhere is None else structs.replace(header, poll_time=0))]
            if elsewhere is not None and response.code == ResponseCode.POLLING_TIMEOUT:
                (response,) = yield [_pop(structs.replace(header, queue_id=elsewhere))]
        if response.code != ResponseCode.SUCCESS:
            return self._describe(status_of(response))
        found = read_popped(response.ext, response.body, owner, topic, group)
        if not (found := _with_tags(exchange.client, header, found)):
            return self.nothing()
        delivered = [self._message(popped, topic) for popped in found]
        _meter_expansion(exchange.client, found, delivered)
        oversized = len(delivered) == 1 and delivered[0].ByteSize() > RECEIVE_DEFAULT_BYTES
        if oversized and not exchange.client.can_receive(delivered[0]):
            yield from self._bury_oversized(exchange, request, delivered[0].message.system_properties)
            return self.nothing()
        # A client that cancels an oversized response would cancel it every time, so that must use an attempt.
        release = not oversized or exchange.call is None or exchange.call.over
        exchange.undelivered = [hide_request(group, each.topic, each.handle, 0, release=release) for each in found]
        if owner != self._config.broker_name:
            exchange.undelivered = [self._lite.routed(each, group, owner) for each in exchange.undelivered]
        if self._relayed.is_paused:  # since this poll began
            releases, exchange.undelivered = exchange.undelivered, ()
            yield releases
            return self.nothing()
        if not requested:
            self._renewal.took(exchange.client, group, found)
        else:
            ids = [each.message.system_properties.message_id for each in delivered]
            self._relayed.add(group, ids, invisible_ms)
        return self._describe(OK, delivered)

    def _bury_oversized(
        self, exchange: Exchange, request: pb.ReceiveMessageRequest, system: pb.SystemProperties
    ) -> Generator[Commands, Commands, None]:
        """Make a dead letter of a message. If that fails, or it is one of this group already, its lease runs out."""
        if request.message_queue.topic.name != dlq_topic(request.group.name):
            letter = pb.ForwardMessageToDeadLetterQueueRequest(
                group=request.group,
                topic=request.message_queue.topic,
                receipt_handle=system.receipt_handle,
                message_id=system.message_id,
                delivery_attempt=system.delivery_attempt,
            )
            yield from self.give_up(exchange, letter, TOO_LARGE)

    def _queue_elsewhere(self, named: pb.MessageQueue) -> int | None:
        """Return a queue of another replica group to poll, if the queue that a simple consumer names is not served
        here.

        A simple consumer cycles through its route one poll at a time, so it must not wait where no message will arrive.
        """
        topic = self._state.topics.get(named.topic.name.encode())
        if topic is None or not topic.read_count or (named.id < 0 and topic.writable_queues):
            return None
        self._turn += 1
        number = (named.id if named.id >= 0 else self._turn) % topic.read_count
        return number if self._queues.find(key_of(topic.tid, number)) is None else None

    def nothing(self) -> Sequence[pb.ReceiveMessageResponse]:
        """Return the response to a poll that found no messages."""
        return self._describe(pb.Status(code=Code.MESSAGE_NOT_FOUND, message="no message"))

    def _describe(
        self, status: pb.Status, messages: Sequence[pb.ReceiveMessageResponse] = ()
    ) -> Sequence[pb.ReceiveMessageResponse]:
        now = timestamp(self._clock.wall_ms())
        return [
            pb.ReceiveMessageResponse(status=status),
            *messages,
            pb.ReceiveMessageResponse(delivery_timestamp=now),
        ]

    def _ordered(self, group: str) -> bool:
        known = self._state.groups.get(group)
        return known is not None and settings_of(known.settings).consume_message_orderly

    @staticmethod
    def _message(popped: Popped, topic: str) -> pb.ReceiveMessageResponse:
        response = pb.ReceiveMessageResponse()
        system = received(popped.record, topic, response.message).system_properties
        system.receipt_handle = receipt_of(popped)
        set_time(system.invisible_duration, popped.handle.invisible_ms)
        system.delivery_attempt += popped.count
        return response

    def ack(self, exchange: Exchange, request: pb.AckMessageRequest) -> Steps:
        group, topic = request.group.name, request.topic.name
        if len(request.entries) > ENTRIES_MAX:
            raise Refusal(
                Code.BAD_REQUEST, f"the request has {len(request.entries)} entries, over the limit of {ENTRIES_MAX}"
            )
        stay_valid = self._state.settings.feature_level >= LEVEL_7
        handles = [
            self._renewal.current(group, entry.receipt_handle, during_renewal=stay_valid) for entry in request.entries
        ]
        acks = [ack_request(group, real_topic(topic, group, each.retry), each) for each in handles]
        if {each.broker for each in handles} != {self._config.broker_name}:
            acks = [self._lite.routed(ack, group, each.broker) for ack, each in zip(acks, handles, strict=True)]
        responses = yield acks
        result, statuses = pb.AckMessageResponse(), list(map(status_of, responses))
        for entry, status in zip(request.entries, statuses, strict=True):
            receipt = entry.receipt_handle
            if status is OK:
                self._renewal.settled(group, receipt)
                self._relayed.settled(group, entry.message_id)
            result.entries.add(message_id=entry.message_id, receipt_handle=receipt, status=status)
        result.status.CopyFrom(common(statuses))
        return result

    def change_invisible(self, exchange: Exchange, request: pb.ChangeInvisibleDurationRequest) -> Steps:
        group, topic = request.group.name, request.topic.name
        handle = self._renewal.current(group, request.receipt_handle)  # a later renewal would undo this change
        known = self._state.groups.get(group)
        policy = retry_policy(known.settings if known is not None else {})
        # A retry policy's delays are honoured, however short.
        wanted_ms = _invisible(max(milliseconds(request.invisible_duration), 1 if policy.delays else INVISIBLE_MIN_MS))
        failures = self._renewal.failures(group, request.receipt_handle)
        if failures is not None and not request.suspend:
            wanted_ms = retry_delay_ms(exchange.client, policy, failures + 1, wanted_ms)
        place = real_topic(topic, group, handle.retry)
        hide = hide_request(group, place, handle, wanted_ms, release=request.suspend)
        (response,) = yield [self._lite.routed(hide, group, handle.broker)]
        if response.code != ResponseCode.SUCCESS:
            return pb.ChangeInvisibleDurationResponse(status=status_of(response))
        self._renewal.settled(group, request.receipt_handle)
        self._relayed.change_invisible(group, request.message_id, wanted_ms)
        position = request.receipt_handle.rpartition(" ")[2]
        return pb.ChangeInvisibleDurationResponse(
            status=OK, receipt_handle=f"{hidden(handle, response.ext)} {position}"
        )

    def give_up(
        self, exchange: Exchange, request: pb.ForwardMessageToDeadLetterQueueRequest, reason: str = LAST_ATTEMPT_FAILED
    ) -> Steps:
        """Make a dead letter of the message, and end its delivery."""
        group, topic = request.group.name, request.topic.name
        position = request.receipt_handle.rpartition(" ")[2]
        if not position.isdecimal() or len(position) > 18:
            raise Refusal(
                Code.INVALID_RECEIPT_HANDLE, "invalid receipt handle: use the one that was delivered with the message"
            )
        handle = self._renewal.current(group, request.receipt_handle, during_renewal=True)
        back = SendBackHeader(
            offset=int(position),
            group=group,
            delay_level=-1,
            origin_msg_id=request.message_id,
            origin_topic=topic,
            attempt=max(request.delivery_attempt, request.max_delivery_attempts),
            reason=reason,
            handle=str(handle),
            handle_topic=real_topic(topic, group, handle.retry),
        )
        (response,) = yield [self._lite.send_back(exchange, back, handle.broker)]
        if response.code == ResponseCode.NO_MESSAGE and _is_push_consumer(exchange.client):
            # The message has its retry or its dead letter already, and this client would repeat the call forever.
            return pb.ForwardMessageToDeadLetterQueueResponse(status=OK)
        if SendBackResponse.from_ext(response.ext).acknowledged:
            self._renewal.settled(group, request.receipt_handle)
            self._relayed.settled(group, request.message_id)
        elif response.code == ResponseCode.SUCCESS:  # the lease is in another replica group, or the leader is older
            entries = [pb.AckMessageEntry(message_id=request.message_id, receipt_handle=request.receipt_handle)]
            yield from self.ack(
                exchange, pb.AckMessageRequest(group=request.group, topic=request.topic, entries=entries)
            )
        return pb.ForwardMessageToDeadLetterQueueResponse(status=status_of(response))


def _meter_expansion(
    client: GrpcClient, found: Sequence[Popped], delivered: Sequence[pb.ReceiveMessageResponse]
) -> None:
    """Count what decompression has added to the messages. The pop's response was counted by their stored size."""
    if client.pacing.meter is not None:
        added = sum(len(each.message.body) for each in delivered) - sum(len(each.record.body) for each in found)
        client.pacing.meter(max(0, added))


def _is_push_consumer(client: GrpcClient) -> bool:
    """Without settings, as after a restart of this replica, the client may be one too."""
    return client.data is None or client.data.client_type in (pb.PUSH_CONSUMER, pb.LITE_PUSH_CONSUMER)


def _pop(header: PopHeader) -> Command:
    return Command(code=RequestCode.POP_MESSAGE, ext=header.to_ext())


def _invisible(ms: int) -> int:
    if not 0 < ms <= INVISIBLE_MAX_MS:
        problem = f"the invisibleTime is too {'large' if ms > 0 else 'small'}"  # programs look for these words
        raise Refusal(Code.ILLEGAL_INVISIBLE_TIME, f"{problem}: it must be 1 to {INVISIBLE_MAX_MS} ms, got {ms}")
    return ms


def _with_tags(client: GrpcClient, header: PopHeader, found: Sequence[Popped]) -> list[Popped]:
    """Return the messages whose tag matches, and acknowledge the others.

    A pop compares only tag hashes, and gRPC clients do not filter again.
    """
    tags = {tag.encode() for tag in tags_in(header.exp)} if header.exp_type == "TAG" else set()
    if not tags or b"*" in tags:
        return list(found)
    wanted = []
    for each in found:
        if each.handle.retry != NORMAL or get(each.record.properties, b"TAGS") in tags:
            wanted.append(each)
        else:
            client.notify([ack_request(header.consumer_group, each.topic, each.handle)])
    return wanted


def _text(own: frozenset[int] | None) -> str:
    """Format a share for `PopHeader.own_queues`."""
    return "" if own is None else f",{','.join(map(str, sorted(own)))},"
