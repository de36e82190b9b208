"""Size limits for requests, by request code. Brokers and name servers check them before they decode a body.

A request code without an entry in `BODY_LIMITS` gets `DEFAULT_LIMIT`, so a new request is bounded by default. These
limits bound the cost of decoding. Each handler separately limits the number of topics, queues or messages in a request.
docs/reference/limits.md lists both.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from trimq.errors import ProtocolError
from trimq.logs import ThrottledLog
from trimq.remoting.server import ReplyTo
from trimq.wire.body.fastjson import is_standard
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode, code_name
from trimq.wire.command import FLAG_RESPONSE, MAX_HEADER_BYTES, decode
from trimq.wire.frame import MAX_FRAME_BYTES
from trimq.wire.requests import peek, peek_code, refusal_of

__all__ = ["BODY_LIMITS", "DEFAULT_LIMIT", "FIELDS_MAX", "NAME_FIELDS", "NAME_MAX", "BodyLimit", "RequestLimits"]

log = logging.getLogger(__name__)

KIB, MIB = 1 << 10, 1 << 20


class BodyLimit(NamedTuple):
    size: int
    """The maximum body size, in bytes."""
    values: int | None = None
    """The maximum JSON values, estimated from commas and opening brackets. None for a non-JSON or small body."""
    dialect_values: int = 20_000
    """The same limit for a body in fastjson's dialect, whose parser is fifty times slower."""


DEFAULT_LIMIT: Final = BodyLimit(4 * KIB)
_MESSAGES: Final = BodyLimit(MAX_FRAME_BYTES)
"""The handlers enforce `maxMessageSize`, and name it in their error."""
_SETTINGS: Final = BodyLimit(256 * KIB, 20_000)
_LIST: Final = BodyLimit(4 * MIB, 100_000)
_LOCKS: Final = BodyLimit(8 * MIB, 300_000)

BODY_LIMITS: Final[Mapping[int, BodyLimit]] = {
    Code.SEND_MESSAGE: _MESSAGES,
    Code.SEND_MESSAGE_V2: _MESSAGES,
    Code.SEND_BATCH_MESSAGE: _MESSAGES,
    Code.SEND_ATOMIC: _MESSAGES,
    Code.SEND_ONCE: _MESSAGES,
    Code.HAND_OVER_KEYS: _SETTINGS,
    Code.SEND_REPLY_MESSAGE: _MESSAGES,
    Code.SEND_REPLY_MESSAGE_V2: _MESSAGES,
    Code.PUT_SCHEDULE: _MESSAGES,
    Code.HEART_BEAT: BodyLimit(4 * MIB, 300_000),
    Code.CHECK_CLIENT_CONFIG: _SETTINGS,
    Code.LOCK_BATCH_MQ: _LOCKS,
    Code.UNLOCK_BATCH_MQ: _LOCKS,
    Code.BATCH_ACK_MESSAGE: _LIST,
    Code.LITE_SUBSCRIPTION_CTL: _LIST,
    Code.SPREAD_LITE_SUBSCRIPTION: _LIST,
    Code.RELAY_GRPC_REQUEST: _LIST,
    Code.MARK_REDRIVEN: _SETTINGS,
    Code.HOLD_QUEUES: _SETTINGS,
    Code.UPDATE_AND_CREATE_TOPIC_LIST: _LIST,
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: _SETTINGS,
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: _LIST,
    Code.UPDATE_BROKER_CONFIG: BodyLimit(64 * KIB),
    Code.AUTH_CREATE_USER: _SETTINGS,
    Code.AUTH_UPDATE_USER: _SETTINGS,
    Code.AUTH_CREATE_ACL: _LIST,
    Code.AUTH_UPDATE_ACL: _LIST,
    Code.POLL_DIRECTORY: BodyLimit(64 * KIB),
    Code.GET_CATALOG: _SETTINGS,
    Code.MERGE_CATALOG: BodyLimit(8 * MIB, 500_000),
    Code.RESTORE_CUT: BodyLimit(8 * MIB, 500_000),
    Code.MOVE_QUEUES: _SETTINGS,
    Code.SHORTEN_ITEMS: _SETTINGS,
    Code.UPDATE_AND_CREATE_STATIC_TOPIC: BodyLimit(4 * MIB, 200_000, 200_000),
    Code.HAND_OVER_QUEUES: BodyLimit(MAX_FRAME_BYTES, 2_000_000),
    # Name servers. A compressed registration is not JSON, so its parser enforces the limits.
    Code.REGISTER_BROKER: BodyLimit(MAX_FRAME_BYTES, 2_000_000, 200_000),
    Code.REGISTER_TOPIC_IN_NAMESRV: _SETTINGS,
}

FIELDS_MAX: Final = 256
"""The maximum number of ext fields in a header."""
NAME_MAX: Final = 1_024
"""The maximum characters in each of `NAME_FIELDS`. Other fields are bounded by the header size."""
# fmt: off
NAME_FIELDS: Final = frozenset(
    {
        "a", "b", "c", "n", "AccessKey", "accessKey", "account", "bname", "brokerAddr", "brokerName", "client",
        "clientAddr", "clientID", "clientId", "cluster", "clusterName", "compareGroup", "consumerGroup",
        "defaultTopic", "destGroup", "group", "groupName", "name", "node", "originTopic", "producerGroup", "srcGroup",
        "topic", "username",
    }
)
# fmt: on
"""Fields whose values become keys of tables, caches and metrics."""

_SMALL_HEADER: Final = NAME_MAX.to_bytes(3)
"""A header length as encoded in a frame. A header this short cannot exceed `NAME_MAX` or `FIELDS_MAX`."""


class RequestLimits:
    """Checks the requests of one server, and responds to those that exceed a limit."""

    def __init__(self) -> None:
        self._complaints = ThrottledLog(log)

    def admitted(self, reply: ReplyTo, frames: Sequence[bytes]) -> Sequence[bytes]:
        """Return the frames that are within the limits. Raises `ProtocolError` for an unreadable header."""
        if not frames or _all_small(frames):
            return frames
        return [frame for frame in frames if not self.refuses(reply, frame, len(frame))]

    def refuses(self, reply: ReplyTo, frame: bytes, size: int) -> bool:
        """Reject a frame of `size` bytes that exceeds a limit, and return whether it did. The body may be partial."""
        reason = _violation(frame, size)
        if reason:
            self._complaints.warning("request rejected: over a size limit", reply.peer, reason=reason)
            if response := refusal_of(frame, ResponseCode.MESSAGE_ILLEGAL, reason):
                reply.send(response)
        return bool(reason)


def _all_small(frames: Sequence[bytes]) -> bool:
    """Return whether all frames are trivially within the limits. This common case needs no Python loop.

    A frame starts with the format and the length of its header, so among frames of one format, the greatest has the
    longest header.
    """
    if len(frames) == 1:
        return frames[0][1:4] <= _SMALL_HEADER and len(frames[0]) <= DEFAULT_LIMIT.size
    greatest = max(frames)
    return (
        greatest[1:4] <= _SMALL_HEADER
        and greatest[:1] == min(frames)[:1]
        and max(map(len, frames)) <= DEFAULT_LIMIT.size
    )


def _violation(frame: bytes, size: int) -> str:
    """Return a description of the limit that the request exceeds, or an empty string."""
    header_bytes = int.from_bytes(frame[1:4])
    body_at = 4 + header_bytes
    if header_bytes > MAX_HEADER_BYTES:
        return f"a header of {header_bytes} bytes is over the limit of {MAX_HEADER_BYTES}"
    if header_bytes > NAME_MAX and (reason := _header_violation(decode(frame[:body_at]).ext)):
        return reason
    body_bytes = size - body_at
    if body_bytes <= DEFAULT_LIMIT.size:
        return ""
    peeked = peek(frame)
    # With two codes, one code's handler could be reached under the other's limit.
    if peeked is None or peeked[0] != peek_code(frame):
        raise ProtocolError(f"a frame of {size} bytes has an unreadable or unusual header")
    code, _, flag = peeked
    if flag & FLAG_RESPONSE:
        return ""
    limit = BODY_LIMITS.get(code, DEFAULT_LIMIT)
    if body_bytes > limit.size:
        return f"a body of {body_bytes} bytes is over the limit of {limit.size} for {code_name(code)}"
    if limit.values is None or len(frame) < size or (code == Code.REGISTER_BROKER and _is_zlib(frame, body_at)):
        return ""
    values = sum(frame.count(mark, body_at) for mark in (b",", b"[", b"{"))
    if values > limit.values:
        return f"a body of about {values} JSON values is over the limit of {limit.values} for {code_name(code)}"
    if values > limit.dialect_values and not is_standard(frame[body_at:]):
        return f"a body of more than {limit.dialect_values} values must be standard JSON without $ref"
    return ""


def _header_violation(ext: Mapping[str, str]) -> str:
    if len(ext) > FIELDS_MAX:
        return f"a header of {len(ext)} fields is over the limit of {FIELDS_MAX}"
    for name, value in ext.items():
        if len(value) > NAME_MAX and name in NAME_FIELDS:
            return f"the header field {name} of {len(value)} characters is over the limit of {NAME_MAX}"
    return ""


def _is_zlib(frame: bytes, body_at: int) -> bool:
    return frame[body_at] == 0x78
