"""The consumer side of pop: decodes responses, and builds the requests that acknowledge or hide a message."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from trimq.message.names import retry_topic
from trimq.message.pop import (
    GROUP_RETRY,
    NORMAL,
    POP_CK,
    Handle,
    parse_counts,
    parse_offsets,
    parse_starts,
    real_topic,
    retry_flag,
)
from trimq.message.properties import parse
from trimq.message.record import Record, unpack_records
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import AckHeader, ChangeInvisibleHeader, ChangeInvisibleResponse, PopResponse

__all__ = ["Popped", "ack_request", "hidden", "hide_request", "read_popped"]


_POP_CK = POP_CK.encode()


class Popped(msgspec.Struct, frozen=True, gc=False):
    """A popped message and its handle."""

    record: Record
    handle: Handle
    topic: str
    """The topic that stores the message: the subscribed topic or its retry topic."""
    count: int
    """The attempts that failed while the message stayed in its queue, which its record does not count."""
    awaits_start: bool = False
    """Whether a timeout uses an attempt only after the consumer has reported a start."""
    is_suspect: bool = False
    is_returned: bool = False
    """Whether it has been delivered from this queue before."""


def read_popped(ext: Mapping[str, str], body: bytes, broker: str, topic: str, consumer_group: str) -> list[Popped]:
    """Decode the messages in the response to a pop of `topic`. Raises `ProtocolError` or `RecordError`."""
    head = PopResponse.from_ext(ext)
    starts, counts = parse_starts(head.start_offset_info), parse_counts(head.order_count_info)
    suspects, returned = _messages(head.suspects), _messages(head.returned)
    found: list[Popped] = []
    stored_as = topic.encode()
    pop_ms, invisible_ms, revive_queue = head.pop_time, head.invisible_time, head.revive_qid
    for record in unpack_records(body):
        if _POP_CK in record.properties and (text := parse(record.properties).get(POP_CK)) is not None:
            handle = Handle.parse(text)
            flag, queue, offset = handle.retry, handle.queue, handle.offset
        else:
            queue, offset = record.queue_id, record.queue_offset
            flag = NORMAL if record.topic == stored_as else _retry_flag(record.topic.decode(), consumer_group)
            if (start := starts.get((flag, queue))) is None:
                start = starts[flag, queue] = min(parse_offsets(head.msg_offset_info).get((flag, queue), [offset]))
            handle = Handle(start, pop_ms, invisible_ms, revive_queue, flag, broker, queue, offset)
        count = counts.get((flag, queue, offset), counts.get((flag, queue, -1), 0)) if counts else 0
        stored_in = real_topic(topic, consumer_group, flag) if flag else topic
        if returned and (place := (flag, queue, offset)) in returned:
            found.append(Popped(record, handle, stored_in, count, head.awaits_starts, place in suspects, True))
        else:
            found.append(Popped(record, handle, stored_in, count, head.awaits_starts))
    return found


def _retry_flag(topic: str, consumer_group: str) -> int:
    return GROUP_RETRY if topic == retry_topic(consumer_group) else retry_flag(topic)


def _messages(text: str) -> set[tuple[int, int, int]]:
    return {(*queue, offset) for queue, offsets in parse_offsets(text).items() for offset in offsets}


def hide_request(
    consumer_group: str,
    topic: str,
    handle: Handle,
    invisible_ms: int,
    broker: str = "",
    *,
    release: bool = False,
    event: str = "",
    failure: str = "",
) -> Command:
    """Return a request that makes a message invisible for `invisible_ms` from now.

    With `release`, the redelivery does not use up an attempt. `topic` is the topic that stores the message.
    """
    header = ChangeInvisibleHeader(
        consumer_group=consumer_group,
        topic=topic,
        queue_id=handle.queue,
        extra_info=str(handle),
        offset=handle.offset,
        invisible_time=invisible_ms,
        bname=broker,
        suspend=release or None,
        event=event,
        failure=failure,
    )
    return Command(code=RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ext=header.to_ext())


def hidden(handle: Handle, ext: Mapping[str, str]) -> Handle:
    """Return the new handle, given the ext fields of the response to `hide_request`.

    Apache's broker records the change as a new pop of this one message, so the handle starts at its own offset.
    """
    got = ChangeInvisibleResponse.from_ext(ext)
    return replace(
        handle, start=handle.offset, pop_ms=got.pop_time, invisible_ms=got.invisible_time, revive_queue=got.revive_qid
    )


def ack_request(
    consumer_group: str, topic: str, handle: Handle, broker: str = "", *, may_wait: bool = False
) -> Command:
    """Return a request that acknowledges a message. `topic` is the topic that stores it."""
    header = AckHeader(
        consumer_group=consumer_group,
        topic=topic,
        queue_id=handle.queue,
        extra_info=str(handle),
        offset=handle.offset,
        bname=broker,
        may_wait=may_wait,
    )
    return Command(code=RequestCode.ACK_MESSAGE, ext=header.to_ext())
