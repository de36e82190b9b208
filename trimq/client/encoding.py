"""Encoding of a `Message` as a send request, and decoding of pull responses into `Received` messages.

The formats are RocketMQ's (MessageDecoder). Properties are `name 0x01 value` pairs joined by 0x02. A batch body is a
sequence of elements, each with 20 bytes of lengths and flags, a body and properties. Messages are validated here,
before they enter an accumulator.

A broker filters tags by hash only, so the exact comparison is done here. A message from the retry topic is given its
original topic again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta

import msgspec

from trimq.client.callbacks import failure_observers
from trimq.client.model import Filter, Message, MessageOwner, Queue, Received, Tag, draft_class, to_ms
from trimq.client.telemetry import carried
from trimq.errors import BadRequest, RecordError
from trimq.logs import library_log
from trimq.message.batch import ELEMENT_OVERHEAD, BatchElement, encode_batch
from trimq.message.compression import compress, decompress
from trimq.message.ids import offset_message_id, source_time_ms
from trimq.message.lite import check_lite_topic
from trimq.message.names import DLQ_PREFIX, is_derived
from trimq.message.properties import EXPIRES, LITE_TOPIC, MAX_BYTES, PRIORITY, RESERVED, format, parse, priority_of
from trimq.message.record import Record, unpack_records
from trimq.message.sysflag import COMPRESSED, TRANSACTION_PREPARED
from trimq.wire.body.atomic import AtomicMessage, encode_atomic

__all__ = [
    "BODY_BYTES_MAX",
    "DELAY_LEVELS_S",
    "Outgoing",
    "batch_body",
    "check_flag",
    "check_size",
    "decode_record",
    "decode_records",
    "delay_level",
    "expiry",
    "is_postponed",
    "is_timed",
    "key_tuple",
    "prepare",
    "send_fields",
    "tags_of",
    "with_stored_keys",
]

log = library_log(__name__)

BODY_BYTES_MAX = 4 * 1024 * 1024
"""RocketMQ's maxMessageSize."""

BATCHABLE_BYTES_MAX = 64 * 1024
"""Larger messages gain nothing from sharing a request."""

DELAY_LEVELS_S = (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""RocketMQ's default messageDelayLevel, in seconds, starting with level 1."""

DEFAULT_TOPIC_QUEUES = 4
"""The number of queues per replica group of a topic that a send creates (RocketMQ's defaultTopicQueueNums)."""

_NOT_OWN = RESERVED | {PRIORITY, LITE_TOPIC}
_ReceivedDraft = draft_class(Received)


class Outgoing(msgspec.Struct, gc=False):
    """A message that is encoded for sending."""

    message: Message
    body: bytes
    properties: str
    sys_flag: int
    size: int
    """Its size in a batch body, in bytes."""
    alone: bool
    """True if it must not share a request with other messages."""
    placed_as: Message | None = None
    """The message whose keys select the queue, if that is not `message`."""
    used_attempts: int = 0
    """For the copy of a retry. It must be sent alone."""


def prepare(
    message: Message,
    compress_over: int,
    method: str = "zlib",
    *,
    half_of: str = "",
    stored: str | None = None,
    once: bool = False,
) -> Outgoing:
    """Validate and encode one message. Raises `BadRequest`, or `BadName` for the topic.

    `half_of` makes it a half message of that producer group. `stored` is the property string of a message that was
    stored before, and replaces the encoded properties. `once` means that the caller honours an idempotency key.
    """
    if message.idempotency_key is not None and not once:
        raise BadRequest("a one-way send, transaction, request or schedule cannot have an idempotency key")
    if message.require_same_body and message.idempotency_key is None:
        raise BadRequest("require_same_body needs an idempotency_key on the same message", advice="")
    body = message.body
    if not isinstance(body, bytes):
        raise BadRequest(
            f"the body must be bytes, got {type(body).__name__}",
            advice="use Message.of(topic, body) for text and objects",
        )
    if message.flag != 0:
        flag = check_flag(message.flag)
        message = message if flag is message.flag else replace(message, flag=flag)
    postponed = is_postponed(message)
    try:
        properties = _properties(message, postponed) if stored is None else stored
    except (TypeError, AttributeError):
        _check_types(message)
        raise
    sys_flag = 0
    if half_of:
        properties += f"\x02TRAN_MSG\x01true\x02PGROUP\x01{half_of}"
        sys_flag = TRANSACTION_PREPARED
    if stored is not None and len(body) > BODY_BYTES_MAX:  # a broker limits only the compressed size
        body, bits = compress(body, method)
        sys_flag |= bits
    elif len(body) >= compress_over or len(body) > BODY_BYTES_MAX:
        body, bits = pack_body(body, compress_over, method)
        sys_flag |= bits
    size = len(body) + len(properties) + ELEMENT_OVERHEAD
    ranked = message.priority is not None  # the broker chooses its queue
    alone = postponed or ranked or size > BATCHABLE_BYTES_MAX or bool(sys_flag or message._carried)
    return Outgoing(message, body, properties, sys_flag, size, alone)


def check_flag(flag: int) -> int:
    """Return the flag as an integer. Earlier releases also sent one that was None or text."""
    with suppress(TypeError, ValueError, OverflowError):
        if -(1 << 31) <= (number := int(flag or 0)) < 1 << 31:
            return number
    raise BadRequest(f"flag must be a signed 32-bit integer, got {flag!r}")


def _check_types(message: Message) -> None:
    """Raise `BadRequest` for a field of the wrong type. Only called after encoding fails, to keep sends fast."""
    keys = message.keys if isinstance(message.keys, list | tuple) else [message.keys]
    fields: list[tuple[str, object, type, str]] = [
        ("delay", message.delay, timedelta, "timedelta(seconds=...)"),
        ("ttl", message.ttl, timedelta, "timedelta(seconds=...)"),
        ("at", message.at, datetime, "datetime.fromtimestamp(...)"),
        ("tag", message.tag, str, "str(...)"),
        ("order_key", message.order_key, str, "str(...)"),
        *(("a key", key, str, "str(...)") for key in keys),
        *((f"the property {name!r}", value, str, "str(...)") for name, value in message.properties.items()),
    ]
    for name, value, wanted, how in fields:
        if value is not None and not isinstance(value, wanted):
            raise BadRequest(
                f"{name} must be a {wanted.__name__}, got {type(value).__name__}", advice=f"pass {how}"
            ) from None


def prepare_stored(properties: Mapping[str, str]) -> str:
    """Return the property string for resending a message that was stored before. Raises `BadRequest`."""
    return _checked(format(properties))


def with_stored_keys(message: Message, stored: bytes) -> Message:
    """Return the message if it has any key, or else one to the same topic with the keys in a property string."""
    if message.keys or message.order_key is not None or message.lite_topic is not None:
        return message
    found = parse(stored)
    return Message(
        topic=message.topic,
        body=b"",
        id=message.id,
        keys=keys.split(" ") if (keys := found.get("KEYS")) else (),
        order_key=found.get("__SHARDINGKEY"),
        lite_topic=found.get(LITE_TOPIC),
    )


def check_size(body: bytes) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise BadRequest(
            f"the body is {len(body):,} bytes, which exceeds the limit of {BODY_BYTES_MAX:,}",
            advice="send a reference to the data, or split it",
        )


def pack_body(body: bytes, compress_over: int, method: str = "zlib") -> tuple[bytes, int]:
    """Return the body, compressed if that is worthwhile, and the flag bits for its compression."""
    check_size(body)
    size = len(body)
    if size >= compress_over:
        packed, bits = compress(body, method)
        if len(packed) < size:
            return packed, bits
    return body, 0


def _properties(message: Message, postponed: bool) -> str:
    text = f"UNIQ_KEY\x01{message.id}\x02WAIT\x01true"
    if message.tag:
        _plain("tag", message.tag)
        if "|" in message.tag:
            raise BadRequest(
                f"the tag {message.tag!r} contains '|', which separates tags in filters", advice="remove it"
            )
        text += f"\x02TAGS\x01{message.tag}"
    if message.keys:
        text += f"\x02KEYS\x01{_keys(message.keys)}"
    if message.order_key:
        _plain("order_key", message.order_key)
        text += f"\x02__SHARDINGKEY\x01{message.order_key}"
    if message.lite_topic is not None:
        text += _lite_topic(message)
    if postponed:
        text += _timing(message)
    if message.priority is not None:
        text += _priority(message)
    for name, value in message.properties.items():
        if name in RESERVED:
            raise BadRequest(
                f"the property name {name!r} is reserved",
                advice="choose another name; tags, keys and delays have their own options",
            )
        if not name or not value:
            raise BadRequest(
                f"property {name!r}={value!r} has an empty name or value, which RocketMQ would drop",
                advice="leave it out",
            )
        _plain("property", name)
        _plain("property", value)
        text += f"\x02{name}\x01{value}"
    if message.ttl is not None:
        text += f"\x02{EXPIRES}\x01{expiry(message, message.ttl)}"
    for name, value in carried().items():
        if name not in message.properties:
            text += f"\x02{name}\x01{value}"
    if message._carried:
        text += "".join(f"\x02{name}\x01{value}" for name, value in message._carried.items())
    return text if len(text) <= MAX_BYTES and text.isascii() else _checked(text)


def _checked(text: str) -> str:
    try:
        size = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError as error:
        raise BadRequest(
            f"the properties, tag or keys contain {text[error.start]!r}, which cannot be encoded as UTF-8",
            advice="if it is a file name, encode it with os.fsencode and send it in the body",
        ) from None
    if size > MAX_BYTES:
        raise BadRequest(f"the properties, tag and keys exceed {MAX_BYTES} bytes", advice="move data into the body")
    return text


def key_tuple(keys: Sequence[str]) -> tuple[str, ...]:
    """Return a message's keys. A `str` is one key."""
    return (keys,) if keys and isinstance(keys, str) else tuple(keys)


def _keys(keys: Sequence[str]) -> str:
    keys = key_tuple(keys)
    for key in keys:
        _plain("key", key)
        if not key or " " in key:
            raise BadRequest(
                f"the key {key!r} is empty or contains a space, which separates stored keys",
                advice="pass each word as a separate key",
            )
    return " ".join(keys)


def _plain(what: str, text: str) -> None:
    if "\x01" in text or "\x02" in text:
        raise BadRequest(
            f"the {what} {text!r} contains U+0001 or U+0002, which separate properties", advice="escape it"
        )


def is_postponed(message: Message) -> bool:
    """Return whether the message has any kind of delay."""
    return message.delay is not None or message.at is not None or message.delay_level is not None


def is_timed(message: Message) -> bool:
    """Return whether the message has `delay` or `at`, which RocketMQ supports from version 5.0."""
    return message.delay is not None or message.at is not None


def _lite_topic(message: Message) -> str:
    if message.order_key is not None or message.priority is not None:
        raise BadRequest("lite_topic cannot be combined with order_key or priority, since each selects the queue")
    return f"\x02{LITE_TOPIC}\x01{check_lite_topic(message.lite_topic or '')}"


def _priority(message: Message) -> str:
    if not isinstance(message.priority, int) or not 0 <= message.priority < 1 << 31:
        raise BadRequest(f"priority must be a non-negative 32-bit integer, got {message.priority!r}")
    if message.order_key:
        raise BadRequest("priority cannot be combined with order_key, since each selects the queue")
    return f"\x02{PRIORITY}\x01{message.priority:d}"


def _timing(message: Message) -> str:
    if (message.delay is not None) + (message.at is not None) + (message.delay_level is not None) > 1:
        raise BadRequest("delay, at and delay_level cannot be combined", advice="pass only one")
    if message.delay_level is not None:
        if message.delay_level < 0:
            raise BadRequest(
                f"delay_level must be at least 1, got {message.delay_level}", advice="leave it out for no delay"
            )
        return f"\x02DELAY\x01{message.delay_level}" if message.delay_level else ""
    if message.at is not None:
        return f"\x02TIMER_DELIVER_MS\x01{to_ms(message.at)}"
    assert message.delay is not None
    ms = round(message.delay.total_seconds() * 1000)
    return f"\x02TIMER_DELAY_MS\x01{ms}" if ms > 0 else ""


def expiry(message: Message, ttl: timedelta) -> int:
    """Return the expiry time, in Unix milliseconds, of a message that is sent now. Raises `BadRequest`."""
    now = source_time_ms()
    found = now + round(ttl.total_seconds() * 1000)
    if found <= now or ttl <= (message.delay or timedelta()) or (message.at and found <= to_ms(message.at)):
        raise BadRequest(
            f"with a ttl of {ttl.total_seconds():g} s the message would expire before it is due",
            advice="increase the ttl, which counts from the send",
        )
    return found


def delay_level(delay: timedelta) -> int:
    """Return the smallest of RocketMQ's default delay levels that is at least `delay`, or 0 for no delay.

    Raises `BadRequest` for more than two hours.
    """
    seconds = delay.total_seconds()
    if seconds <= 0:
        return 0
    for level, length in enumerate(DELAY_LEVELS_S, 1):
        if seconds <= length:
            return level
    raise BadRequest(f"a delay of {delay} is longer than the longest delay level, 2 hours")


def batch_body(messages: Sequence[Outgoing]) -> bytes:
    """Return the body of a batch request, with one element per message."""
    return encode_batch([BatchElement(each.body, each.properties.encode(), each.message.flag) for each in messages])


def send_fields(
    queue: Queue, messages: Sequence[Outgoing], producer_group: str, born_ms: int, template: str
) -> dict[str, str]:
    """Return a send's header fields (SendMessageRequestHeaderV2), without the producer's sequence."""
    head = messages[0]
    batch = len(messages) > 1
    fields = {
        "a": producer_group,
        "b": queue.topic,
        "c": template,
        "d": str(DEFAULT_TOPIC_QUEUES),
        "e": str(queue.id),
        "f": str(head.sys_flag),
        "g": str(born_ms),
        "h": str(head.message.flag),
        "i": "WAIT\x01true" if batch else head.properties,
        "j": "0",
        "k": "false",
        "m": "true" if batch else "false",
        "n": queue.group,
    }
    if head.used_attempts:  # with a limit above them, or RocketMQ would make it a dead letter
        fields |= {"j": str(head.used_attempts), "l": str(head.used_attempts + 1)}
    return fields


def atomic_body(messages: Iterable[tuple[Queue, Outgoing]]) -> bytes:
    """Return the body of an atomic send, in which each message has its own topic and queue."""
    return encode_atomic(
        [
            AtomicMessage(queue.topic, queue.id, each.sys_flag, each.message.flag, each.properties.encode(), each.body)
            for queue, each in messages
        ]
    )


def atomic_fields(group: str, producer_group: str, born_ms: int, template: str) -> dict[str, str]:
    """Return an atomic send's header fields, without the producer's sequence."""
    return {"producerGroup": producer_group, "bornTimestamp": str(born_ms), "bname": group, "defaultTopic": template}


# Decoding


def decode_records(body: bytes, queue: Queue, wanted: Filter, owner: MessageOwner) -> list[Received]:
    """Decode the messages of a pull response that match the filter. Raises `RecordError` if it is corrupt."""
    tags = tags_of(wanted)
    found = [decode_record(record, queue, tags, owner) for record in unpack_records(body)]
    return [message for message in found if message is not None]


def tags_of(wanted: Filter) -> frozenset[str]:
    """Return the tags that the client must check, or an empty set if there are none to check."""
    return wanted.names if isinstance(wanted, Tag) else frozenset()


def decode_record(record: Record, queue: Queue, tags: frozenset[str], owner: MessageOwner) -> Received | None:
    """Decode one record. Return None if `tags` is not empty and does not contain its tag."""
    properties = parse(record.properties)
    tag = properties.get("TAGS")
    if tags and tag not in tags:
        return None
    position = record.position
    keys = properties.get("KEYS")
    offset_id = offset_message_id(record.store_host, position)
    message = _ReceivedDraft()
    message.topic = _topic(record, queue, properties)
    message.body = _body(record, queue)
    message.tag = tag
    message.keys = tuple(keys.split(" ")) if keys else ()
    message.order_key = properties.get("__SHARDINGKEY")
    message.lite_topic = properties[LITE_TOPIC] if LITE_TOPIC in properties else None
    message.priority = priority_of(properties) if PRIORITY in properties else None
    message.properties = {} if _NOT_OWN.issuperset(properties) else _own(properties)
    message.id = properties.get("UNIQ_KEY") or offset_id
    message.flag = record.flag
    message.queue = queue
    message.offset = record.queue_offset
    message.attempt = record.reconsume_times + 1
    message.position = position
    message.born_ms = record.born_ms
    message.stored_ms = record.store_ms
    message.born_host_bytes = record.born_host
    message.offset_id = offset_id
    message.all_properties = properties
    message._home = owner
    message.__class__ = Received
    received: Received = message
    if failure_observers and record.topic.startswith(DLQ_PREFIX.encode()):
        received._report_recovery()
    return received


def _topic(record: Record, queue: Queue, properties: Mapping[str, str]) -> str:
    """Return the original topic. Any producer can set RETRY_TOPIC, so trust it only in retry and dead-letter topics."""
    if "RETRY_TOPIC" in properties and is_derived(record.topic.decode(errors="replace")):
        return properties["RETRY_TOPIC"]
    return queue.topic or record.topic.decode(errors="replace")


def _own(properties: dict[str, str]) -> dict[str, str]:
    own = {}
    for name in properties:  # a comprehension would cost a call
        if name not in _NOT_OWN:
            own[name] = properties[name]
    return own


def _body(record: Record, queue: Queue) -> bytes:
    if not record.sys_flag & COMPRESSED:
        return bytes(record.body)
    try:
        return decompress(record.body, record.sys_flag)
    except (RecordError, BadRequest) as error:
        # Dropping the message would lose it silently, and raising would block its queue forever.
        log.error(
            "cannot decompress message body, delivering it unchanged",
            extra={"queue": str(queue), "offset": record.queue_offset, "error": error},
        )
        return bytes(record.body)
