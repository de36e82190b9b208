"""What consumers call: receive, acknowledge, change the invisible time, give up.

All of it is pop consumption (`broker.features.pop`): a message is given out under a handle and comes again unless it is
acknowledged in time. A receipt handle is the pop's handle and the message's position in the log, by which a dead letter
is made.

A response holds `BODY_MAX` decompressed bytes; the pop leaves the rest in the queue. A larger or undecodable message
comes alone, since a client that cannot read one message of a response drops all of them.

Push consumers set `auto_renew`: their messages stay out while the client is there (`broker.grpc.renewal`).

**QueryAssignment** says from where a consumer receives.
Pop shares the messages, not the queues, so every member gets the same list: each replica group with any of its queues.
Members of an ordered group read each queue by itself, since a queue gives nothing more until its messages are settled.

**Members that pull** (all but gRPC's and other pop consumers) own queues. They divide them among all members by id,
gRPC's included, each for itself and all alike. So where there are some, a gRPC client gets messages only of the queues
that this division leaves to it (`share`), and each message has one reader. The leader knows the members: it is asked,
and its answer holds for a few seconds.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import replace
from typing import Final

import trio
from msgspec import structs

from broker.features.feature import Feature, ReplicaContext
from broker.features.pop.checks import INVISIBLE_MAX_MS
from broker.grpc.lite import LiteCalls
from broker.grpc.messages import milliseconds, received, set_time, timestamp
from broker.grpc.renewal import KEPT_MS, Renewal, receipt_of
from broker.metadata.groups import retry_policy, settings_of
from broker.metadata.lite import bound_topic
from broker.metadata.ops import key_of
from broker.queues.delivery import LAST_ATTEMPT_FAILED
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import ENTRIES_MAX, NODE, Commands, Exchange, GrpcClient, Steps
from trimq.grpc.route import Routing, assignment
from trimq.grpc.settings import BACKOFF_S, BODY_MAX
from trimq.grpc.status import OK, Code, Refusal, common, status_of, validate_name
from trimq.message.names import LOGICAL_GROUP, check_group, retry_topic
from trimq.message.pop import ANY_QUEUE, NORMAL, real_topic
from trimq.message.properties import get
from trimq.message.tags import tags_in
from trimq.wire.body.pop import QueryAssignmentRequest, QueryAssignmentResponse
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import PopHeader
from trimq.wire.headers.send import SendBackHeader
from trimq.wire.pop import Popped, ack_request, hidden, hide_request, read_popped

__all__ = ["SHARE_S", "Assigning", "Receiving"]

SHARE_S: Final = 5.0
"""How long a share holds: push consumers ask for their assignment as often."""


class Assigning(Feature):
    """Answers from the topic's route, and from the group's members."""

    def __init__(self, replica: ReplicaContext, routing: Routing, address: str) -> None:
        super().__init__(replica)
        self._routing = routing
        self._address = address

    def query(self, exchange: Exchange, request: pb.QueryAssignmentRequest) -> Steps:
        self._note_address(exchange.client, request.endpoints)
        route = yield from self._routing.look_up(exchange, request.topic)
        group = self._state.groups.get(request.group.name)
        ordered = group is not None and settings_of(group.settings).consume_message_orderly
        return assignment(route, by_queue=ordered and not bound_topic(group))

    def _note_address(self, client: GrpcClient, configured: pb.Endpoints) -> None:
        """A client that found this broker by a name server on the same host reaches both by the same name."""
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
        """The queues here from which this member may take; None: all, since nobody pulls."""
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
        if found is not None:  # else nothing can be said now: it keeps what it has
            queues = [each.messageQueue for each in found]
            names = self._config.broker_name, LOGICAL_GROUP
            here = frozenset(each.queueId for each in queues if each.brokerName in names)
            known = None if ANY_QUEUE in here else here
        client.shares[group, topic] = now + SHARE_S, known
        return known


BATCH_MAX: Final = 32
POLL_MS: Final = 20_000
"""The longest poll, and that of a client that names none."""
RESERVE_MS: Final = 1_500
"""Before the client's deadline: the answer has to travel."""
INVISIBLE_MIN_MS: Final = 1_000
"""Of a failed message, unless the group has a retry policy."""


class Receiving(Feature):
    """Serves consumers."""

    def __init__(self, replica: ReplicaContext, renewal: Renewal, assigning: Assigning, lite: LiteCalls) -> None:
        super().__init__(replica)
        self._lite = lite
        self._assigning = assigning
        self._renewal = renewal
        self._turn = 0

    def receive(self, exchange: Exchange, request: pb.ReceiveMessageRequest) -> Steps:
        group, topic = request.group.name, request.message_queue.topic.name
        requested = request.HasField("invisible_duration") and not request.auto_renew
        invisible_ms = _invisible(milliseconds(request.invisible_duration)) if requested else KEPT_MS
        validate_name(check_group, group, Code.ILLEGAL_CONSUMER_GROUP)
        ordered = self._ordered(group)
        poll_ms = milliseconds(request.long_polling_timeout) if request.HasField("long_polling_timeout") else POLL_MS
        own = yield from self._assigning.share(exchange, group, topic)
        own_retries = yield from self._assigning.share(exchange, group, retry_topic(group))
        if own is not None or own_retries is not None:
            poll_ms = min(poll_ms, int(SHARE_S * 1000))  # then its share may be another one
        left_ms = min(exchange.left_s * 1000 - RESERVE_MS, POLL_MS)
        header = PopHeader(
            consumer_group=group,
            topic=topic,
            # Push consumers of an ordered group read each queue by itself; all others take what there is.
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
            expanded_max=BODY_MAX,
        )
        owner = self._config.broker_name
        if self._lite.is_lite(exchange.client, group):
            response, owner = yield from self._lite.pop(exchange.client, header, everywhere=not request.auto_renew)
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
        exchange.undelivered = [hide_request(group, each.topic, each.handle, 0, release=True) for each in found]
        if owner != self._config.broker_name:
            exchange.undelivered = [self._lite.routed(each, group, owner) for each in exchange.undelivered]
        if not requested:
            self._renewal.took(exchange.client, group, found)
        return self._describe(OK, [self._message(each, topic) for each in found])

    def _queue_elsewhere(self, named: pb.MessageQueue) -> int | None:
        """A queue of another replica group to poll, if the one that a simple consumer names is not served here.

        That consumer goes round its route one poll at a time, so it must not wait where no message will come.
        """
        topic = self._state.topics.get(named.topic.name.encode())
        if topic is None or not topic.read_count or (named.id < 0 and topic.writable_queues):
            return None
        self._turn += 1
        number = (named.id if named.id >= 0 else self._turn) % topic.read_count
        return number if self._queues.find(key_of(topic.tid, number)) is None else None

    def nothing(self) -> Sequence[pb.ReceiveMessageResponse]:
        """The answer to a poll that brought nothing."""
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
            raise Refusal(Code.BAD_REQUEST, f"{len(request.entries)} entries are over the limit of {ENTRIES_MAX}")
        handles = [self._renewal.current(entry.receipt_handle) for entry in request.entries]
        acks = [ack_request(group, real_topic(topic, group, each.retry), each) for each in handles]
        if {each.broker for each in handles} != {self._config.broker_name}:
            acks = [self._lite.routed(ack, group, each.broker) for ack, each in zip(acks, handles, strict=True)]
        responses = yield acks
        result, statuses = pb.AckMessageResponse(), list(map(status_of, responses))
        for entry, status in zip(request.entries, statuses, strict=True):
            receipt = entry.receipt_handle
            if status is OK:
                self._renewal.settled(receipt)
            result.entries.add(message_id=entry.message_id, receipt_handle=receipt, status=status)
        result.status.CopyFrom(common(statuses))
        return result

    def change_invisible(self, exchange: Exchange, request: pb.ChangeInvisibleDurationRequest) -> Steps:
        group, topic = request.group.name, request.topic.name
        handle = self._renewal.current(request.receipt_handle)
        known = self._state.groups.get(group)
        policy = retry_policy(known.settings if known is not None else {})
        # A policy's delays are meant, however short they are.
        wanted_ms = _invisible(max(milliseconds(request.invisible_duration), 1 if policy.delays else INVISIBLE_MIN_MS))
        failures = self._renewal.failures(request.receipt_handle)
        if failures is not None and exchange.client.language == NODE and not request.suspend:
            # It knows no lists, and requests milliseconds where its policy says seconds.
            delay_s = replace(policy, delays=policy.delays or BACKOFF_S).delay_after(failures + 1) or 0
            wanted_ms = round(delay_s * 1000) if policy.delays else max(wanted_ms, round(delay_s * 1000))
        place = real_topic(topic, group, handle.retry)
        hide = hide_request(group, place, handle, wanted_ms, release=request.suspend)
        (response,) = yield [self._lite.routed(hide, group, handle.broker)]
        if response.code != ResponseCode.SUCCESS:
            return pb.ChangeInvisibleDurationResponse(status=status_of(response))
        self._renewal.settled(request.receipt_handle)
        position = request.receipt_handle.rpartition(" ")[2]
        return pb.ChangeInvisibleDurationResponse(
            status=OK, receipt_handle=f"{hidden(handle, response.ext)} {position}"
        )

    def give_up(self, exchange: Exchange, request: pb.ForwardMessageToDeadLetterQueueRequest) -> Steps:
        """The message becomes a dead letter, and is done."""
        group, topic = request.group.name, request.topic.name
        position = request.receipt_handle.rpartition(" ")[2]
        if not position.isdecimal() or len(position) > 18:
            raise Refusal(Code.INVALID_RECEIPT_HANDLE, "the receipt handle is none that came with a message")
        self._lite.check_local(group, request.receipt_handle)
        back = SendBackHeader(
            offset=int(position),
            group=group,
            delay_level=-1,
            origin_msg_id=request.message_id,
            origin_topic=topic,
            attempt=max(request.delivery_attempt, request.max_delivery_attempts),
            reason=LAST_ATTEMPT_FAILED,
        )
        (response,) = yield [Command(code=RequestCode.CONSUMER_SEND_MSG_BACK, ext=back.to_ext())]
        if response.code == ResponseCode.SUCCESS:
            entries = [pb.AckMessageEntry(message_id=request.message_id, receipt_handle=request.receipt_handle)]
            yield from self.ack(
                exchange, pb.AckMessageRequest(group=request.group, topic=request.topic, entries=entries)
            )
        return pb.ForwardMessageToDeadLetterQueueResponse(status=status_of(response))


def _pop(header: PopHeader) -> Command:
    return Command(code=RequestCode.POP_MESSAGE, ext=header.to_ext())


def _invisible(ms: int) -> int:
    if not 0 < ms <= INVISIBLE_MAX_MS:
        raise Refusal(Code.ILLEGAL_INVISIBLE_TIME, f"an invisible time of {ms} ms: 1 to {INVISIBLE_MAX_MS} are allowed")
    return ms


def _with_tags(client: GrpcClient, header: PopHeader, found: Sequence[Popped]) -> list[Popped]:
    """Those that have a wanted tag; the others are done. A pop compares hashes, and gRPC clients compare nothing."""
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
    """For `PopHeader.own_queues`."""
    return "" if own is None else f",{','.join(map(str, sorted(own)))},"
