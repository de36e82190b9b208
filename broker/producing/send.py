"""Send requests, served synchronously for all frames of one read.

A send is decoded here, passes through the produce pipeline (`broker.producing.pipeline`), and goes to the admission,
which assigns offsets, deduplicates, and responds once the entry is acknowledged. Plain sends bypass this module if the
compiled path is available (`broker.log.plain_sends`).

An atomic send, a trimq extension, stores messages for several topics in one entry, all or none. It has a hot route like
a send, so that it stays in order with its producer's other sends. Only a retry after an unknown outcome (`again`) must
look up ids first. It waits for that in a small queue, and anything that the same producer sends meanwhile is rejected
as out of sequence and retried.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from broker.auth import rights
from broker.hooks import Component
from broker.log.admission import Admission
from broker.log.charging import on_behalf_of
from broker.log.requests import Placed, PutMessage, Response, born_host, illegal
from broker.metadata.clients import ClientTable
from broker.metadata.groups import retry_policy
from broker.metadata.retry_topics import named_owner, possible_owners
from broker.metadata.topic_rules import Use, conflict
from broker.producing.pipeline import ATOMIC, BATCH, SEND, Pipeline, is_deferred
from broker.producing.resends import Resends
from broker.server.metrics import Counters
from broker.server.request import Refused, TypedRequest, later
from broker.server.routes import Needs, hot_route
from broker.topics.delivery import Dead, DeliveryEvent, consumer_policy, transition
from trimq.errors import ProtocolError, RecordError
from trimq.message import names, properties
from trimq.message.batch import iter_batch
from trimq.message.imports import is_import, redrive_group
from trimq.message.names import LOGICAL_GROUP, is_retry
from trimq.remoting.server import ReplyTo
from trimq.wire.body.atomic import decode_atomic
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.send import AtomicHeader, SendHeader
from trimq.wire.requests import decode_atomic_send, decode_send

__all__ = ["MAX_RECONSUME_VERSION", "AtomicProcessor", "SendProcessor", "decode_message"]

log = logging.getLogger(__name__)

MAX_RECONSUME_VERSION = 121
"""V3_4_9, the first client version whose own maxReconsumeTimes is honoured."""
_CANCEL: Final = b"TIMER_DEL_UNIQKEY"


class SendProcessor(Component):
    """Serves the sends of one replica. Requires a leader that admits writes."""

    def __init__(
        self,
        admission: Admission,
        counters: Counters,
        clients: ClientTable,
        pipeline: Pipeline,
        cancel: Callable[[str, str, Response], None],
    ) -> None:
        self._clients = clients
        self._admission = admission
        self._counters = counters
        self._pipeline = pipeline
        self._cancel = cancel
        self._admission.sends.duplicates.on_same_id = self._count_same_ids

    def _count_same_ids(self, duplicates: int, stored: int) -> None:
        self._counters.duplicates += duplicates
        self._counters.same_ids += stored

    @hot_route(
        RequestCode.SEND_MESSAGE,
        RequestCode.SEND_MESSAGE_V2,
        RequestCode.SEND_BATCH_MESSAGE,
        decoder=decode_send,
        needs=Needs.ADMITTING,
        right=rights.SEND,
    )
    def send(self, request: TypedRequest[SendHeader], reply: ReplyTo) -> bytes | None:
        """Admit one send. The admission sends the response. Raises `Refused` before anything is stored."""
        header = request.header
        try:
            head = decode_message(header, request.body, reply.peer)
            topic = self._admission.view.topic(head.topic)
            if topic is None and header.broker_name.startswith(LOGICAL_GROUP):
                raise _no_topic(header.topic)
            response = later(request, reply, is_trimq=head.sequence is not None)
            if topic is None and header.payer:
                with on_behalf_of(self._admission.state.accounts.by_name.get(header.payer)):
                    self._admit(head, request, response)
            else:
                self._admit(head, request, response)
        except Refused as refused:
            self._counters.refused(refused.remark, refused.code)
            raise
        return None

    def admit(self, request: TypedRequest[SendHeader], response: Response, *, duplicate_only: bool = False) -> None:
        """Like `send`, for a send to a logical queue that comes through `broker.logical.sends`.

        With `duplicate_only`, respond only if it is already stored, and otherwise reject it with NOT_LEADER_FOR_QUEUE.
        """
        head = decode_message(request.header, request.body, response.reply.peer)
        if self._admission.view.topic(head.topic) is None:
            raise _no_topic(request.header.topic)
        head.relayed = True
        if duplicate_only:
            head.refusal = _not_owned()
        self._admit(head, request, response)

    def _admit(self, head: PutMessage, request: TypedRequest[SendHeader], response: Response) -> None:
        header = request.header
        if header.batch or request.code == RequestCode.SEND_BATCH_MESSAGE:
            self._admit_batch(head, request, response)
            return
        self._pipeline.validate(SEND, head)
        if is_retry(header.topic):
            self._retry(head, request)
        if key := properties.get(head.properties, _CANCEL):
            topic = self._admission.view.topic(head.topic)
            if topic is not None and (reason := conflict(topic, Use.CANCEL_BY_SEND)):
                raise illegal(reason)
            self._cancel(header.topic, key.decode(), response)
            return
        self._pipeline.prepare(SEND, head)
        self._admission.sends.put(head, response)
        self._counters.took(1, len(head.body), header.topic)

    def _admit_batch(self, head: PutMessage, request: TypedRequest[SendHeader], response: Response) -> None:
        if is_deferred(head.properties):
            raise illegal("a batch cannot contain delayed or transactional messages: send them individually")
        sends, head.properties = self._admission.sends, b""
        plain = None if self._pipeline.reads_elements(head.topic) else sends.plain_batch(head, request.body)
        try:
            listed = None if plain else list(iter_batch(request.body))
        except RecordError as error:
            raise illegal(f"cannot decode the batch: {error}") from None
        self._pipeline.validate(BATCH, head, listed)
        self._pipeline.prepare(BATCH, head, listed)
        elements = plain or listed or ()
        sends.put_elements(head, elements, response)
        self._counters.took(len(elements), len(request.body), request.header.topic)

    def _retry(self, head: PutMessage, request: TypedRequest[SendHeader]) -> None:
        """Handle a failed message that a consumer sends to its retry topic. Dead-letter it after its last attempt.

        Ordered consumers, which hold locks, retry in place and send a message here only when its attempts are used up.
        Their count covers the attempts already made, whereas other consumers also count the next one.
        """
        header = request.header
        owner = named_owner(header.topic)
        if is_import(header.producer_group):  # an archive may hold pop retries under their legacy name
            owner = next(possible_owners(self._admission.view.tables, header.topic), owner)
        group = owner.group
        info = self._admission.view.group(group)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {group} does not exist on this broker: send a heartbeat to create it",
            )
        if header.producer_group == redrive_group(group):
            self._require_origin(group, properties.read_from(head.properties))
        if head.sequence is None and not is_import(header.producer_group):
            self._admission.require_slaves_for_retry()
        own_limit = header.max_reconsume_times if request.version >= MAX_RECONSUME_VERSION else None
        attempt = header.reconsume_times + self._admission.view.tables.locks.held(info.gid)
        state = transition(DeliveryEvent.FAILED, attempt, consumer_policy(retry_policy(info.settings), own_limit))
        if isinstance(state, Dead) and not is_import(header.producer_group):
            head.topic = names.dlq_topic(group).encode()
            head.queue_id = 0
            key = properties.DLQ_REASON.encode()
            reason = {key: properties.get(head.properties, key) or state.cause.reason.encode()}
            head.properties = properties.annotated(properties.without(head.properties, *properties.DELAYS), reason)
            self._admission.ensure_topic(head.topic)
            topic = properties.get(head.properties, b"RETRY_TOPIC") or header.topic.encode()
            self._counters.add("dead_letters", 1, topic.decode(errors="replace"), group)

    def _require_origin(self, group: str, origin: bytes) -> None:
        """Refuse a redrive that has overlapped with its topic's deletion. Only a pop of that topic would deliver it."""
        members = self._clients.consumer_group(group)
        if origin and members is not None and not members.has_push_members and not self._admission.view.topic(origin):
            raise illegal(
                f"topic {origin.decode(errors='replace')} does not exist, so the pop consumers of {group} cannot get"
                " this message: create it, then redrive again"
            )


def decode_message(header: SendHeader, body: bytes, peer: str) -> PutMessage:
    """Build the message of a send or reply from the client at `peer`. Raises `Refused`."""
    try:
        raw = header.properties.encode()
    except UnicodeEncodeError:
        raise illegal("the properties are not valid UTF-8") from None
    return PutMessage(
        header.topic.encode(errors="replace"),
        header.queue_id,
        body,
        raw,
        header.flag,
        header.sys_flag,
        header.born_timestamp,
        born_host(peer),
        header.reconsume_times,
        sequence=header.sequence,
        again=header.again,
        new_id=header.new_id,
        default_topic=header.default_topic.encode(),
        default_queues=header.default_topic_queue_nums,
        producer_group=header.producer_group,
        unit=header.unit_mode,
    )


def _not_owned() -> Refused:
    return Refused(ResponseCode.NOT_LEADER_FOR_QUEUE, "this queue does not accept sends in this replica group")


def _no_topic(name: str) -> Refused:
    return Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {name} does not exist on this broker: refresh the route")


class AtomicProcessor(Component):
    """Serves atomic sends. Requires a leader that admits writes."""

    def __init__(self, admission: Admission, counters: Counters, pipeline: Pipeline, resends: Resends) -> None:
        self._admission = admission
        self._counters = counters
        self._pipeline = pipeline
        self._resends = resends

    @hot_route(RequestCode.SEND_ATOMIC, decoder=decode_atomic_send, needs=Needs.ADMITTING, right=rights.SEND_ALL)
    def send(self, request: TypedRequest[AtomicHeader], reply: ReplyTo) -> bytes | None:
        """Admit an atomic send. The admission sends the response. Raises `Refused` before anything is stored."""
        try:
            self._admit(request, reply)
        except Refused as refused:
            self._counters.refused(refused.remark, refused.code)
            raise
        return None

    def _admit(self, request: TypedRequest[AtomicHeader], reply: ReplyTo) -> None:
        header, host = request.header, born_host(reply.peer)
        try:
            rows, sequence = decode_atomic(request.body), header.sequence
        except ProtocolError as error:
            raise illegal(str(error)) from None
        messages = [
            PutMessage(
                topic.encode(), queue, body, raw, flag, sys_flag, header.born_timestamp, host,
                sequence=sequence, default_topic=header.default_topic.encode(), producer_group=header.producer_group,
            )
            for topic, queue, sys_flag, flag, raw, body in rows
        ]  # fmt: skip
        if any(map(self._has_moved, messages)):  # say so even if this replica group is full or read-only
            for message in messages:
                message.refusal = _not_owned()
        for number, message in enumerate(messages, 1):
            try:
                self._pipeline.validate(ATOMIC, message)
            except Refused as refusal:
                raise Refused(refusal.code, f"{refusal.remark} (message {number})", refusal.ext) from None
        for message in messages:
            self._pipeline.prepare(ATOMIC, message)
        response = later(request, reply, is_trimq=True)
        if header.again:
            self._resends.add(partial(self._serve_retry, messages, sequence, response), response)
            return
        self._admission.sends.put_atomic(messages, sequence, response)
        for message in messages:
            self._counters.took(1, len(message.body), message.topic.decode())

    def _has_moved(self, message: PutMessage) -> bool:
        topic = self._admission.view.topic(message.topic)
        return topic is not None and message.queue_id >= 0 and topic.physical(message.queue_id) is None

    async def _serve_retry(
        self, messages: list[PutMessage], sequence: tuple[int, int, int, int] | None, response: Response
    ) -> None:
        while True:
            known = self._producer(sequence)
            await self._admission.settle()
            records = [await self._resends.find(message, message.topic) for message in messages]
            if any(record is not None for record in records):
                break
            if self._producer(sequence) == known:  # the original has not arrived in the meantime
                self._admission.sends.put_atomic(messages, sequence, response)
                return
        if any(record is None for record in records):
            raise illegal("only some of these messages have already been stored")
        places: list[Placed] = []
        for message, record in zip(messages, filter(None, records), strict=True):
            stored_at = record.queue_id, record.queue_offset, record.position
            places += self._admission.sends.duplicates.located(message, [stored_at])
        term = self._admission.leader_term
        if not response.oneway:
            term.respond_with(places[-1][2], response, term.responses.atomic(response, places, duplicate=True))

    def _producer(self, sequence: tuple[int, int, int, int] | None) -> object:
        return None if sequence is None else self._admission.view.producers.find(sequence[0])
