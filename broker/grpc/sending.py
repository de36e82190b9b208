"""SendMessage.

A producer has no group here, so its topics stand for it: a transaction is checked with any producer that named the
topic in its settings (`broker.grpc.service`).
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from broker.features.feature import Feature, ReplicaContext
from broker.grpc.messages import body_of, milliseconds, properties_of, type_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import Exchange, Steps
from trimq.grpc.decisions import transaction_id
from trimq.grpc.route import QUEUES_OF_NEW
from trimq.grpc.status import Code, Refusal, common, status_of
from trimq.message.ids import parse_offset_message_id
from trimq.message.names import DEFAULT_TOPIC
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.send import SendResponse

__all__ = ["ACCEPTED", "Sending"]

ACCEPTED: Final = {
    "NORMAL": (pb.NORMAL,),
    "FIFO": (pb.FIFO,),
    "DELAY": (pb.DELAY,),
    "TRANSACTION": (pb.TRANSACTION,),
    "PRIORITY": (pb.PRIORITY,),
}
"""A topic's `message.type` → what it takes. All others take everything."""

_STORED: Final = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.FLUSH_DISK_TIMEOUT,
        ResponseCode.FLUSH_SLAVE_TIMEOUT,
        ResponseCode.SLAVE_NOT_AVAILABLE,
    }
)


class Sending(Feature):
    """Serves producers."""

    def __init__(self, replica: ReplicaContext) -> None:
        super().__init__(replica)
        self._turn = 0

    def send(self, exchange: Exchange, request: pb.SendMessageRequest) -> Steps:
        if not request.messages:
            raise Refusal(Code.MESSAGE_CORRUPTED, "a send has a message")
        answers = yield [self._request(message) for message in request.messages]
        response = pb.SendMessageResponse()
        for message, answer in zip(request.messages, answers, strict=True):
            self._enter(response.entries.add(), message, answer)
        response.status.MergeFrom(common([entry.status for entry in response.entries]))
        return response

    def _request(self, message: pb.Message) -> Command:
        kind = type_of(message)
        topic = message.topic.name
        self._check_type(topic, kind)
        born = message.system_properties.born_timestamp
        body, flags = body_of(message, kind)
        # `SendHeader.to_short_ext`, written out: it would take a tenth of the whole call.
        header = {
            "a": topic,
            "b": topic,
            "c": DEFAULT_TOPIC,
            "d": str(QUEUES_OF_NEW),
            "e": str(self._queue(message, kind)),
            "f": str(flags),
            "g": str(milliseconds(born) or self._clock.wall_ms()),
            "h": "0",
            "i": properties_of(message, kind),
        }
        return Command(code=RequestCode.SEND_MESSAGE_V2, ext=header, body=body)

    def _check_type(self, topic: str, kind: int) -> None:
        known = self._state.topics.get(topic.encode())
        wanted = known.attributes.get("message.type", "") if known is not None else ""
        if kind not in ACCEPTED.get(wanted, (kind,)):
            raise Refusal(
                Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
                f"topic {topic} takes {wanted} messages only: that is its message.type",
            )

    def _queue(self, message: pb.Message, kind: int) -> int:
        """By its message group, for all of these stand in one queue. Clients choose too, each language differently."""
        topics, said = self._state.topics, message.system_properties
        if kind not in (pb.FIFO, pb.PRIORITY):
            # In turn; the queue is named, since then the compiled way takes the message.
            known = topics.get(message.topic.name.encode())
            self._turn += 1
            return self._turn % known.write_queues if known is not None and known.write_queues else -1
        queues = QUEUES_OF_NEW
        if (known := topics.get(message.topic.name.encode()) or topics.get(DEFAULT_TOPIC.encode())) is not None:
            queues = known.write_queues if known.name != DEFAULT_TOPIC else min(queues, known.write_queues)
        if kind == pb.FIFO:
            return crc32(said.message_group.encode()) % max(queues, 1)
        return min(max(said.priority, 0), max(queues, 1) - 1)

    def _enter(self, entry: pb.SendResultEntry, message: pb.Message, answer: Command) -> None:
        """What became of a message."""
        entry.status.MergeFrom(status_of(answer))
        entry.message_id = message.system_properties.message_id
        if answer.code == ResponseCode.MESSAGE_ILLEGAL and len(message.body) > self._config.max_message_bytes:
            entry.status.code = Code.MESSAGE_BODY_TOO_LARGE
        if answer.code in _STORED:
            stored = SendResponse.from_ext(answer.ext)
            entry.offset = stored.queue_offset
            entry.recall_handle = stored.recall_handle
            if message.system_properties.message_type == pb.TRANSACTION:
                _, position = parse_offset_message_id(stored.msg_id)
                entry.transaction_id = transaction_id(self._config.broker_name, stored.queue_offset, position)
