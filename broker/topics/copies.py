"""Copies of stored messages, for delayed delivery, retries and dead letters.

These functions accept any record, including one that an older version stored. They edit properties as bytes, and omit
any added property that would exceed the size limit.
"""

from __future__ import annotations

from typing import Final

from broker.log.requests import PutMessage
from broker.metadata.retry_topics import subscribed_topic
from broker.topics.delivery import Dead, Redeliver
from trimq.message import names, properties
from trimq.message.ids import offset_message_id
from trimq.message.pop import FIRST_POP_TIME
from trimq.message.record import Record
from trimq.message.sysflag import HOST_MASK

__all__ = ["copy_of", "dead_letter", "note_first_pop", "origin_notes", "origin_topic", "read_topic", "retry_of"]

_ATTEMPTS_MAX: Final = (1 << 31) - 2
"""The highest attempt count. A record holds it in 32 bits, and gRPC reports a delivery attempt that is one higher."""
_SPARE_BYTES: Final = 1_024
"""What a traceback leaves free for the properties that a dead letter's own retries get."""
_FIRST_FAILURE: Final = properties.FIRST_FAILURE.encode()
_FIRST_POP_TIME: Final = FIRST_POP_TIME.encode()


def copy_of(record: Record) -> PutMessage:
    """Return a broker-generated message with the content and origin of a stored one."""
    return PutMessage(
        record.topic,
        record.queue_id,
        bytes(record.body),
        record.properties,
        record.flag,
        record.sys_flag & ~HOST_MASK,
        record.born_ms,
        record.born_host,
        record.reconsume_times,
        own=True,
    )


def origin_topic(record: Record, group: str) -> bytes:
    """Return the topic to which a message that this consumer group received was originally sent."""
    if not names.is_derived(record.topic.decode()):
        return record.topic
    named = properties.get(record.properties, b"RETRY_TOPIC")
    return named or subscribed_topic(record.topic.decode(), group).encode()


def read_topic(record: Record, group: str) -> str:
    """Return the topic that the group read to get this message, or a retry of it."""
    source = record.topic.decode()
    if source != names.retry_topic(group):
        return subscribed_topic(source, group)
    return properties.read_from(record.properties).decode(errors="replace") or source


def origin_notes(record: Record, origin: bytes) -> dict[bytes, bytes]:
    """Return the properties that name the origin of a record's copy."""
    notes = {b"RETRY_TOPIC": origin}
    if (read := subscribed_topic(record.topic.decode())).startswith(names.DLQ_PREFIX):
        notes[properties.RETRIED_DLQ.encode()] = read.encode()
    return notes


def _attempted(record: Record, topic: str, attempts: int) -> PutMessage:
    """Return a copy for queue 0 of a retry or dead-letter topic."""
    message = copy_of(record)
    message.topic, message.queue_id, message.reconsume_times = topic.encode(), 0, min(attempts, _ATTEMPTS_MAX)
    claimed = () if names.is_derived(record.topic.decode()) else properties.ORIGIN  # older versions did not strip these
    inherited = (_FIRST_POP_TIME,) if record.topic.decode().startswith(names.DLQ_PREFIX) else ()
    message.properties = properties.without(record.properties, b"POP_CK", *claimed, *inherited)
    return message


def _original_id(record: Record) -> bytes:
    known = properties.get(record.properties, b"ORIGIN_MESSAGE_ID")
    return known or offset_message_id(record.store_host, record.position).encode()


def retry_of(record: Record, topic: str, origin: bytes, state: Redeliver, now_ms: int) -> PutMessage:
    """Return the copy for the next attempt, in the retry topic `topic`. `origin` is the original topic."""
    message = _attempted(record, topic, state.attempts)
    notes = {**origin_notes(record, origin), b"ORIGIN_MESSAGE_ID": _original_id(record)}
    if state.attempts == 1 > record.reconsume_times:
        notes[_FIRST_FAILURE] = b"%d" % now_ms
    message.properties = properties.annotated(message.properties, notes)
    return message


def dead_letter(record: Record, group: str, origin: bytes, state: Dead, now_ms: int) -> PutMessage:
    """Return a copy for the dead-letter topic of `group`. `origin` is the original topic."""
    message = _attempted(record, names.dlq_topic(group), state.attempts)
    first = b"%d" % now_ms if state.attempts == 1 else properties.get(message.properties, _FIRST_FAILURE)
    notes = {  # most important first, in case not all fit
        **origin_notes(record, origin),
        properties.DLQ_REASON.encode(): state.cause.reason.encode(),
        b"ORIGIN_MESSAGE_ID": _original_id(record),
        properties.DLQ_ERROR_TYPE.encode(): state.cause.error_type.encode(),
        _FIRST_FAILURE: first or b"",
        properties.DLQ_WORKER.encode(): state.cause.worker.encode(),
        properties.DLQ_TRACEBACK.encode(): state.cause.traceback.encode(),
    }
    raw = properties.without(message.properties, *properties.PLACE, *properties.DELAYS, *notes)
    notes = {name: value for name, value in notes.items() if value}
    if len(properties.updated(raw, notes)) > properties.MAX_BYTES - _SPARE_BYTES:
        notes.pop(properties.DLQ_TRACEBACK.encode(), None)
    if len(properties.updated(raw, notes)) > properties.MAX_BYTES:
        raw = properties.without(raw, *properties.STAMPS, b"WAIT")
    message.properties = properties.annotated(raw, notes)
    return message


def note_first_pop(copy: PutMessage, pop_ms: int) -> None:
    """Record in the copy of a popped message when it was first popped. `pop_ms` is 0 if it never was."""
    if pop_ms and properties.get(copy.properties, _FIRST_POP_TIME) is None:
        copy.properties = properties.annotated(copy.properties, {_FIRST_POP_TIME: b"%d" % pop_ms})
