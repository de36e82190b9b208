"""Fast encoding of hot responses from byte templates: a successful send, and the head of a pull response.

In a JSON header only numbers and hex ids vary, so one `%` operation builds it (0.3 to 0.5 µs). Other formats use the
general encoder. Values are always strings, because some clients accept nothing else.
"""

from __future__ import annotations

import re
from functools import lru_cache
from struct import Struct as Layout
from typing import Final

from trimq.wire.codes import VERSION
from trimq.wire.command import encode_response, encode_response_head
from trimq.wire.header_binary import encode_pairs
from trimq.wire.header_json import json_text
from trimq.wire.headers.pull import PullResponse
from trimq.wire.headers.send import SendResponse

__all__ = [
    "DEFAULT_REGION",
    "MAX_LISTED_IDS",
    "encode_pull_head",
    "encode_send_response",
    "joined_ids",
    "send_response_fields",
    "send_response_parts",
]

DEFAULT_REGION: Final = "DefaultRegion"

MAX_LISTED_IDS: Final = 900
"""The maximum offset ids in a batch response. More would exceed a 64 KiB header, and clients use only the first."""

_WORDS: Final = Layout(">II")
_TAIL: Final = b',"serializeTypeCurrentRPC":"JSON","version":%d}' % VERSION
_SEND: Final = (
    b'{"code":%d,"extFields":{%b"msgId":"%b","queueId":"%d","queueOffset":"%d"%b},"flag":1,'
    b'"language":"PYTHON","opaque":%d' + _TAIL
)
_BETWEEN: Final = re.compile(rb"%[bd]")
_PULL: Final = (
    b'{"code":%d,"extFields":{"maxOffset":"%d","minOffset":"%d","nextBeginOffset":"%d","suggestWhichBrokerId":"%d"'
    b'%b},"flag":1,"language":"PYTHON","opaque":%d%b' + _TAIL
)


def joined_ids(ids: list[str]) -> str:
    """Return the `msgId` of a batch response: as many comma-separated ids as fit in a header."""
    return ",".join(ids[:MAX_LISTED_IDS])


@lru_cache(maxsize=64)
def _region(region: str, trace_on: bool) -> bytes:
    return b'"MSG_REGION":%b,"TRACE_ON":"%b",' % (json_text(region), b"true" if trace_on else b"false")


def encode_send_response(
    opaque: int,
    serialize: int,
    msg_id: str,
    queue_id: int,
    queue_offset: int,
    *,
    code: int = 0,
    transaction_id: str = "",
    region: str = DEFAULT_REGION,
    trace_on: bool = True,
    dup: bool = False,
    recall_handle: str = "",
) -> bytes:
    """Encode the response to a send. `msg_id` is one offset id, or several separated by commas."""
    if serialize != 0:
        ext = SendResponse(
            msg_id=msg_id,
            queue_id=queue_id,
            queue_offset=queue_offset,
            transaction_id=transaction_id,
            dup=dup,
            recall_handle=recall_handle,
            region=region,
            trace_on=trace_on,
        ).to_ext()
        return encode_response(opaque, serialize, code, ext)
    more = send_response_fields(0, transaction_id, recall_handle) if transaction_id or recall_handle else b""
    if dup:
        more += b',"dup":"1"'
    header = _SEND % (code, _region(region, trace_on), msg_id.encode(), queue_id, queue_offset, more, opaque)
    return _WORDS.pack(len(header) + 4, len(header)) + header


def send_response_fields(serialize: int, transaction_id: str, recall_handle: str) -> bytes:
    """Encode the fields after the queue offset in the JSON or binary response to a half or timed message."""
    if serialize != 0:
        return encode_pairs({"transactionId": transaction_id, "recallHandle": recall_handle})
    fields = b',"transactionId":' + json_text(transaction_id) if transaction_id else b""
    return fields + b',"recallHandle":' + json_text(recall_handle) if recall_handle else fields


def send_response_parts(
    id_prefix: str, region: str, *, trace_on: bool, serialize: int = 0
) -> tuple[bytes, bytes, bytes, bytes, bytes]:
    """Return the constant parts of the JSON or binary header that `encode_send_response` builds.

    They surround the four values that vary: the last 16 digits of the id (which starts with `id_prefix`), the queue id,
    the queue offset and the opaque.

    In a binary header, the two numbers also need length prefixes, and the first part has placeholders for the opaque
    and the total length of the pairs. In a JSON header, the quote after the queue offset is omitted, since more fields
    may follow.
    """
    if serialize != 0:
        msg_id = id_prefix + "0" * 16
        header = encode_send_response(0, serialize, msg_id, 0, 0, region=region, trace_on=trace_on)[8:]
        before_id, _, rest = header.partition(msg_id.encode())
        to_queue, to_offset, end = rest.split(b"\0\0\0\x010", 2)
        return before_id + id_prefix.encode(), to_queue, to_offset, b"", end
    begin, to_region, to_id, to_queue, to_offset, _quote, to_opaque, end = _BETWEEN.split(_SEND)
    before_id = b"".join((begin, b"0", to_region, _region(region, trace_on), to_id, id_prefix.encode()))
    return before_id, to_queue, to_offset, to_opaque, end


def encode_pull_head(
    opaque: int,
    serialize: int,
    code: int,
    next_offset: int,
    min_offset: int,
    max_offset: int,
    body_bytes: int,
    *,
    suggest: int = 0,
    remark: str = "",
    queue_uid: int | None = None,
    log_epoch: int | None = None,
) -> bytes:
    """Encode the head of a pull response, to be followed by `body_bytes` of records. Every code has all four fields."""
    if serialize != 0 or body_bytes > 0xFFFFFF:
        ext = PullResponse(
            suggest_which_broker_id=suggest,
            next_begin_offset=next_offset,
            min_offset=min_offset,
            max_offset=max_offset,
            queue_uid=queue_uid,
            log_epoch=log_epoch,
        ).to_ext()
        return encode_response_head(opaque, serialize, code, ext, remark, body_bytes)
    encoded_remark = b',"remark":' + json_text(remark) if remark else b""
    uid = b"" if queue_uid is None else b',"queueUid":"%d"' % queue_uid
    epoch = b"" if log_epoch is None else b',"logEpoch":"%d"' % log_epoch
    header = _PULL % (code, max_offset, min_offset, next_offset, suggest, uid + epoch, opaque, encoded_remark)
    return _WORDS.pack(len(header) + 4 + body_bytes, len(header)) + header
