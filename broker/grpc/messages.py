"""Conversion between gRPC messages and log records, and the SendMessage call.

A record keeps its metadata in one property string, under RocketMQ's names. gRPC has dedicated fields for the system
properties and a map for the rest. Bodies are delivered decompressed, with an MD5 digest that some clients verify.

The born timestamp is a record field, not a property, because clients renew it on each attempt and deduplication
compares all properties.

A call's messages are separate sends. The leader admits those for its own ordinary queues in one pass, where a lack of
capacity refuses only the last ones. Any other send can fail alone on its way, so it waits until the previous message of
its key is stored, and fails with it.

A gRPC producer has no producer group, so its topics serve as groups: a transaction is checked with any producer that
declared the topic in its settings (`broker.grpc.service`).
"""

from __future__ import annotations

import logging
import zlib
from collections import deque
from collections.abc import Callable, Generator, Hashable, Mapping, Sequence
from hashlib import md5, sha1
from typing import Final

import trio
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from msgspec import structs

from broker.config import BrokerConfig
from broker.metadata.directory import HEADER, RECORDS
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import no_lite_topics
from broker.metadata.topics import Topic
from broker.replication.base import Gate
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.topics.keys import KeyRouter, implied_key
from trimq.env import Clock
from trimq.errors import BadRequest, NoRoute, RecordError, topic_may_be_down
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import ENTRIES_MAX, Commands, Exchange, GrpcClient, Steps
from trimq.grpc.decisions import transaction_id
from trimq.grpc.lite import checked_name
from trimq.grpc.route import QUEUES_OF_NEW, route_request
from trimq.grpc.status import OK, Code, Refusal, common, status_of, validate_name
from trimq.logs import ThrottledLog
from trimq.message import properties
from trimq.message.compression import decompress
from trimq.message.ids import host_text, offset_message_id, parse_offset_message_id
from trimq.message.names import DEFAULT_TOPIC, DLQ_PREFIX, check_topic, is_users_topic
from trimq.message.permissions import PERM_READ_WRITE
from trimq.message.record import Record
from trimq.message.sysflag import COMPRESSED, COMPRESSION_ZLIB, TRANSACTION_PREPARED
from trimq.wire.body.catalog import TOPIC
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.send import SendHeader, SendResponse
from trimq.wire.reasons import Reason, reason_of

__all__ = [
    "ACCEPTED",
    "Sending",
    "body_of",
    "milliseconds",
    "properties_of",
    "received",
    "set_time",
    "timestamp",
    "type_of",
]

log = logging.getLogger(__name__)

TIME: Final = "TIMER_DELIVER_MS"
GROUP: Final = properties.SHARDING_KEY
PRIORITY: Final = properties.PRIORITY
LITE: Final = properties.LITE_TOPIC
IMMUNITY: Final = "CHECK_IMMUNITY_TIME_IN_SECONDS"
TRACE: Final = "TRACE_CONTEXT"
BORN_HOST: Final = "__BORNHOST"

USER_PROPERTIES_MAX: Final = 128
GROUP_BYTES_MAX: Final = 64
DELIVERED_MAX_BYTES: Final = 16 << 20
"""A body that decompresses to more than this is delivered compressed. Clients do not send more than 4 MiB."""
_LAST_MS: Final = 253_402_300_799_999
"""The end of the year 9999. Protobuf libraries reject later timestamps."""
_GZIP_MAGIC: Final = b"\x1f\x8b"

_HIDDEN: Final = properties.RESERVED | {PRIORITY, LITE}
"""The properties that are not exposed as user properties."""
_TYPE_FIELDS: Final = {
    pb.FIFO: "message_group",
    pb.DELAY: "delivery_timestamp",
    pb.PRIORITY: "priority",
    pb.LITE: "lite_topic",
}


def timestamp(ms: int) -> Timestamp:
    return Timestamp(seconds=ms // 1000, nanos=ms % 1000 * 1_000_000)


def set_time(time: Duration | Timestamp, ms: int) -> None:
    time.seconds, time.nanos = ms // 1000, ms % 1000 * 1_000_000


def milliseconds(time: Duration | Timestamp) -> int:
    return time.seconds * 1000 + time.nanos // 1_000_000


# --- sending


def type_of(message: pb.Message) -> int:
    """Return the type of a message. Raises `Refusal` if its fields conflict with the type."""
    system = message.system_properties
    requested = [kind for kind, name in _TYPE_FIELDS.items() if system.HasField(name)]
    kind = system.message_type or pb.NORMAL
    if kind == pb.NORMAL and requested:
        kind = requested[0]
    if requested not in ([], [kind]) or (kind in _TYPE_FIELDS and not requested):
        raise Refusal(
            Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
            "conflicting message types: a message can have only one of a message group (FIFO), a delivery time, "
            "a priority and a lite topic, it must match the message type, and a transactional message can have "
            "none",
        )
    return kind


def properties_of(message: pb.Message, kind: int) -> str:
    """Return the property string for the message's record. Raises `Refusal` or `BadRequest`."""
    system = message.system_properties
    own, tag = message.user_properties, system.tag  # each access creates an object
    if len(own) > USER_PROPERTIES_MAX:
        raise Refusal(
            Code.MESSAGE_PROPERTIES_TOO_LARGE,
            f"the message has {len(own)} properties, over the limit of {USER_PROPERTIES_MAX}",
        )
    found = dict(sorted(own.items())) if own else {}  # sorted, so that a retry produces the same string
    for name in found:
        if name in _HIDDEN:
            raise Refusal(Code.ILLEGAL_MESSAGE_PROPERTY_KEY, f"property name {name!r} is reserved: choose another name")
    if "|" in tag or tag != tag.strip():
        raise Refusal(
            Code.ILLEGAL_MESSAGE_TAG,
            f"invalid tag {tag!r}: it must not contain | or start or end with whitespace",
        )
    found[properties.UNIQ_KEY] = system.message_id
    if tag:
        found[properties.TAGS] = tag
    if system.keys:
        found[properties.KEYS] = " ".join(system.keys)
    if system.trace_context:
        found[TRACE] = system.trace_context
    found[BORN_HOST] = system.born_host
    if kind == pb.FIFO:
        if not 0 < len(system.message_group.encode()) < GROUP_BYTES_MAX:
            raise Refusal(
                Code.ILLEGAL_MESSAGE_GROUP, f"the message group must be 1 to {GROUP_BYTES_MAX - 1} bytes long"
            )
        found[GROUP] = system.message_group
    elif kind == pb.LITE:
        found[LITE] = checked_name(system.lite_topic)
    elif kind == pb.DELAY:
        found[TIME] = str(milliseconds(system.delivery_timestamp))
    elif kind == pb.PRIORITY:
        found[PRIORITY] = str(system.priority)
    elif kind == pb.TRANSACTION:
        found[properties.TRAN_MSG] = "true"
        found[properties.PGROUP] = message.topic.name
        if system.HasField("orphaned_transaction_recovery_duration"):
            found[IMMUNITY] = str(system.orphaned_transaction_recovery_duration.seconds)
    return properties.format(found)


def body_of(message: pb.Message, kind: int, max_bytes: int) -> tuple[bytes, int, int]:
    """Verify the body. Return it with the record's flags and the number of bytes decompressed, at most `max_bytes`.

    A gzip body is stored decompressed, because remoting clients support only the zlib format. Raises `Refusal`.
    """
    flags = TRANSACTION_PREPARED if kind == pb.TRANSACTION else 0
    digest = message.system_properties.body_digest
    if digest.checksum and digest.checksum.upper() != _checksum(message.body, digest.type):
        raise Refusal(Code.MESSAGE_CORRUPTED, "the body does not match its digest: send the message again")
    if message.system_properties.body_encoding != pb.GZIP:
        return message.body, flags, 0
    unpacker = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        body = unpacker.decompress(message.body, max_bytes + 1)
    except zlib.error:
        if message.body.startswith(_GZIP_MAGIC):  # it may have failed late, so charge the whole budget
            return message.body, flags | COMPRESSED | COMPRESSION_ZLIB, max_bytes
        body = b""
    if len(body) > max_bytes:
        raise Refusal(Code.MESSAGE_BODY_TOO_LARGE, "the decompressed bodies of this call exceed maxMessageSize")
    if unpacker.eof:
        return body, flags, len(body)
    return message.body, flags | COMPRESSED | COMPRESSION_ZLIB, len(body)


def _checksum(body: bytes, kind: int) -> str:
    if kind == pb.CRC32:
        return f"{zlib.crc32(body):X}"
    made = sha1 if kind == pb.SHA1 else md5
    return made(body, usedforsecurity=False).hexdigest().upper()


# --- receiving


def received(record: Record, topic: str, into: pb.Message | None = None) -> pb.Message:
    """Convert a record to the message that a gRPC client receives from `topic`.

    Fields are set in place, because a constructor would copy every nested message. Passing `into` also avoids a copy of
    the body.
    """
    found = properties.parse(record.properties)
    try:
        body, encoding = decompress(record.body, record.sys_flag, DELIVERED_MAX_BYTES), pb.IDENTITY
    except (RecordError, BadRequest):  # Deliver it as stored, so that one bad message does not block the others.
        body, encoding = bytes(record.body), pb.GZIP
    message = pb.Message() if into is None else into
    message.topic.name, message.body = topic, body
    system = message.system_properties
    system.message_id = found.get(properties.UNIQ_KEY) or offset_message_id(record.store_host, record.position)
    digest = system.body_digest
    digest.type, digest.checksum = pb.MD5, _checksum(body, pb.MD5)
    system.body_encoding, system.message_type = encoding, _type_of_record(found)
    set_time(system.born_timestamp, min(max(record.born_ms, 0), _LAST_MS))
    set_time(system.store_timestamp, record.store_ms)
    system.born_host = found.get(BORN_HOST) or host_text(record.born_host)
    system.store_host = host_text(record.store_host)
    system.queue_id, system.queue_offset = record.queue_id, record.queue_offset
    system.delivery_attempt = min(max(record.reconsume_times, 0), 1 << 30) + 1
    if keys := found.get(properties.KEYS):
        system.keys.extend(filter(None, keys.split(" ")))
    if tag := found.get(properties.TAGS):
        system.tag = tag
    if group := found.get(GROUP):
        system.message_group = group
    if LITE in found:
        system.lite_topic = found[LITE]
    if due := found.get(TIME) or found.get("TIMER_OUT_MS", ""):  # TIMER_OUT_MS holds the due time
        set_time(system.delivery_timestamp, _number(due, 14))
    if trace := found.get(TRACE):
        system.trace_context = trace
    if priority := found.get(PRIORITY):
        system.priority = _number(priority, 9)
    if origin := found.get("DLQ_ORIGIN_TOPIC") or (topic.startswith(DLQ_PREFIX) and found.get("RETRY_TOPIC")):
        system.dead_letter_queue.topic = origin
        system.dead_letter_queue.message_id = found.get("DLQ_ORIGIN_MESSAGE_ID", system.message_id)
    for name, value in found.items():
        if name not in _HIDDEN:
            message.user_properties[name] = value
    return message


def _number(text: str, digits: int) -> int:
    """Parse a number, or return 0 if it does not fit its field. Remoting clients can put anything in a property."""
    return int(text) if text.isdecimal() and len(text) <= digits else 0


def _type_of_record(found: Mapping[str, str]) -> pb.MessageType:
    if found.get(properties.TRAN_MSG) == "true":
        return pb.TRANSACTION
    if found.get(properties.DELAY) or TIME in found or "TIMER_OUT_MS" in found:
        return pb.DELAY
    if LITE in found:
        return pb.LITE
    if GROUP in found:
        return pb.FIFO
    return pb.PRIORITY if PRIORITY in found else pb.NORMAL


ACCEPTED: Final = {
    "NORMAL": (pb.NORMAL,),
    "FIFO": (pb.FIFO,),
    "DELAY": (pb.DELAY,),
    "TRANSACTION": (pb.TRANSACTION,),
    "PRIORITY": (pb.PRIORITY,),
    "LITE": (pb.LITE,),
}
"""The message types that a topic accepts, by its `message.type`. Other topics accept all types."""

_STORED: Final = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.FLUSH_DISK_TIMEOUT,
        ResponseCode.FLUSH_SLAVE_TIMEOUT,
        ResponseCode.SLAVE_NOT_AVAILABLE,
    }
)


def _check_type(name: str, topic: Topic | None, kind: int) -> None:
    if kind == pb.LITE and (reason := no_lite_topics(name, topic)):
        raise Refusal(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, reason)
    if topic is not None and kind not in ACCEPTED.get(topic.message_type, (kind,)):
        raise Refusal(
            Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
            f"topic {name} accepts only {topic.message_type} messages, as set by its message.type",
        )


def _creation(topic: str) -> Command:
    header = CreateTopicHeader(
        topic=topic, read_queue_nums=QUEUES_OF_NEW, write_queue_nums=QUEUES_OF_NEW, perm=PERM_READ_WRITE, auto=True
    )
    return Command(code=RequestCode.UPDATE_AND_CREATE_TOPIC, ext=header.to_ext())


def _in_order(
    exchange: Exchange, requests: Commands, keys: Sequence[Hashable]
) -> Generator[Commands, Commands, Commands]:
    """Make each send once the previous one with its key is stored. Those after a failure get the same response.

    A send that waited at the leader while the leadership moved is retried once, and then goes to the successor.
    """
    by_key: dict[Hashable, deque[int]] = {}
    for number, key in enumerate(keys):
        by_key.setdefault(key, deque()).append(number)
    responses: dict[int, Command] = {}
    retried: set[int] = set()  # membership only
    lines = list(by_key.values())
    while lines:
        if exchange.call is not None and exchange.call.over:  # the client may already be sending later messages
            raise Refusal(Code.PROXY_TIMEOUT, "the call ended before all its messages were stored")
        replies = yield [requests[line[0]] for line in lines]
        for line, reply in zip(lines, replies, strict=True):
            if reason_of(reply) == Reason.NOT_LEADER and line[0] not in retried:
                retried.add(line[0])
                continue
            responses[line.popleft()] = reply
            while line and reply.code not in _STORED:
                responses[line.popleft()] = reply
        lines = [line for line in lines if line]
    return [responses[number] for number in range(len(requests))]


class Sending:
    """The gRPC calls of producers."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        clock: Clock,
        access: Access,
        gate: Gate,
        counters: Counters,
        start: Callable[[GrpcClient, Steps], None],
    ) -> None:
        """`start` runs steps in the background on behalf of a client."""
        self._config = config
        self._state = state
        self._clock = clock
        self._access = access
        self._gate = gate
        self._counters = counters
        self._start = start
        self._keys = KeyRouter(self._config.broker_name, self._state.tables, QUEUES_OF_NEW)
        self._turn = 0
        self._log = ThrottledLog(log)

    def send(self, exchange: Exchange, request: pb.SendMessageRequest) -> Steps:
        try:
            return (yield from self._send(exchange, request))
        except Refusal as refusal:
            self._counters.refused(str(refusal))
            raise

    def _send(self, exchange: Exchange, request: pb.SendMessageRequest) -> Steps:
        if not request.messages:
            raise Refusal(Code.MESSAGE_CORRUPTED, "the request contains no messages")
        if len(request.messages) > ENTRIES_MAX:
            raise Refusal(
                Code.BAD_REQUEST, f"the request has {len(request.messages)} messages, over the limit of {ENTRIES_MAX}"
            )
        requests, budget = [], self._config.max_message_bytes
        keys: list[Hashable] = []
        is_local = True
        for message in request.messages:
            kind = type_of(message)
            body, flags, decompressed = body_of(message, kind, budget)
            budget -= decompressed
            topic, system = message.topic.name, message.system_properties
            known = self._state.topics.get(topic.encode())
            if known is None:
                validate_name(check_topic, topic, Code.ILLEGAL_TOPIC)
                if kind != pb.LITE and self._is_unrecorded(topic):
                    yield [_creation(topic)]  # if it fails, the send says why
                    known = self._state.topics.get(topic.encode())
            _check_type(topic, known, kind)
            raw = properties_of(message, kind)
            key = system.message_group if kind == pb.FIFO else implied_key(known, system.keys)
            if kind == pb.LITE:
                key = system.lite_topic
            if kind == pb.FIFO and (queue := self._keys.by_old_rule(topic, system.message_group)) is not None:
                owner = ""
            elif key is not None:
                owner, queue = yield from self._by_key(exchange, topic, key)
            else:
                owner, queue = "", self._in_turn(known)
            requests.append(self._request(message, owner, queue, raw, body, flags))
            keys.append(len(keys) if key is None else (topic, key))
            is_local = is_local and not owner and not (known is not None and known.renumbers)
        if is_local and (len(requests) == 1 or self._gate.admitting):
            responses = yield requests
        else:
            responses = yield from _in_order(exchange, requests, keys)
        response = pb.SendMessageResponse()
        for message, reply in zip(request.messages, responses, strict=True):
            self._enter(response.entries.add(), message, reply)
        if all(reply.code == ResponseCode.SUCCESS for reply in responses):
            response.status.MergeFrom(OK)
        else:
            response.status.MergeFrom(common([entry.status for entry in response.entries]))
        return response

    def _is_unrecorded(self, topic: str) -> bool:
        """Return whether a directory lacks a topic. Then the home creates it, so that its first keys need not move."""
        rows, config = self._state.rows, self._config
        has_record = is_users_topic(topic, config.cluster_name, config.broker_name) and rows.single(HEADER) is not None
        return has_record and rows.get(RECORDS, (TOPIC, topic)) is None

    def _request(self, message: pb.Message, owner: str, queue: int, raw: str, body: bytes, flags: int) -> Command:
        topic = message.topic.name
        born = message.system_properties.born_timestamp
        # `SendHeader.to_short_ext` inlined, because it would cost a tenth of the whole call.
        header = {
            "a": topic,
            "b": topic,
            "c": DEFAULT_TOPIC,
            "d": str(QUEUES_OF_NEW),
            "e": str(queue),
            "f": str(flags),
            "g": str(milliseconds(born) or self._clock.wall_ms()),
            "h": "0",
            "i": raw,
            "newId": "true",
        }
        if not owner:
            return Command(code=RequestCode.SEND_MESSAGE_V2, ext=header, body=body)
        header["c"] = self._keys.template_for(topic, owner)
        # Use code 10, because the compiled path ignores unknown fields.
        spelled_out = SendHeader(**{**structs.asdict(SendHeader.from_ext(header)), "key_owner": owner})
        return Command(code=RequestCode.SEND_MESSAGE, ext=spelled_out.to_ext(), body=body)

    def _in_turn(self, topic: Topic | None) -> int:
        """Return the next queue in round-robin order, or -1. The compiled path handles only sends that name a queue."""
        self._turn += 1
        if topic is None or not topic.write_count:
            return -1
        queues = topic.writable_queues or range(topic.write_count)
        return queues[self._turn % len(queues)]

    def _by_key(self, exchange: Exchange, topic: str, key: str) -> Generator[Commands, Commands, tuple[str, int]]:
        """Return the replica group ("" for this one) and the queue of a key.

        The client's own choice is ignored, because it differs between languages.
        """
        config = self._config
        if config.namesrv or config.fetch_namesrv:
            if self._keys.needs_route(topic, trio.current_time()):
                yield from self._learn_route(topic)
            elif self._keys.claim_refresh(topic, trio.current_time()):
                self._start(exchange.client, self._learn_route(topic))
        try:
            owner, queue = self._keys.choose(topic, key)
        except NoRoute as error:
            raise Refusal(Code.INTERNAL_SERVER_ERROR, str(error)) from None
        if owner == config.broker_name:
            return "", queue
        if self._access.on and not config.inner_account and (known := self._state.topics.get(topic.encode())):
            event = "message groups are ordered only within a replica group: set innerClientAuthenticationCredentials"
            self._log.warning(event, "", topic=topic)
            return "", queue % max(1, known.write_count)
        return owner, queue

    def _learn_route(self, topic: str) -> Generator[Commands, Commands, tuple[()]]:
        """Fetch the topic's route. Raises `Refusal` if none is known, since a guess could break a key's order."""
        learn: Callable[[str, TopicRouteData, float], None] = self._keys.learn
        (response,) = yield [route_request(topic)]
        if down := response.ext.get("down"):
            if self._keys.keep(topic, trio.current_time()):
                return ()
            raise Refusal(Code.INTERNAL_SERVER_ERROR, str(topic_may_be_down(topic, down)))
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            learn = self._keys.learn_unknown
            (response,) = yield [route_request(DEFAULT_TOPIC)]
        if response.code == ResponseCode.SUCCESS:
            learn(topic, TopicRouteData.from_json(response.body), trio.current_time())
        elif response.code == ResponseCode.TOPIC_NOT_EXIST:
            learn(topic, TopicRouteData(), trio.current_time())
        elif not self._keys.keep(topic, trio.current_time()):
            status = status_of(response)
            raise Refusal(
                Code(status.code), f"cannot choose a queue for the key without the route of {topic}: {status.message}"
            )
        return ()

    def _enter(self, entry: pb.SendResultEntry, message: pb.Message, response: Command) -> None:
        """Fill in the result entry for one message."""
        entry.status.MergeFrom(status_of(response))
        system = message.system_properties
        entry.message_id = system.message_id
        if response.code == ResponseCode.MESSAGE_ILLEGAL and len(message.body) > self._config.max_message_bytes:
            entry.status.code = Code.MESSAGE_BODY_TOO_LARGE
        if response.code in _STORED:
            stored = SendResponse.from_ext(response.ext)
            entry.offset = stored.queue_offset
            if stored.recall_handle:
                entry.recall_handle = stored.recall_handle
            if system.message_type == pb.TRANSACTION:
                _, position = parse_offset_message_id(stored.msg_id)
                entry.transaction_id = transaction_id(self._config.broker_name, stored.queue_offset, position)
