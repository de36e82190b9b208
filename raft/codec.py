"""Encoding and decoding of peer frames, and of the Raft messages that they carry.

    u32 length of the rest of the frame
    u32 (2 << 24 | header length)          2 = CBOR header, as in the remoting frame's serialize type
    header: canonical CBOR array
    body: raw bytes (log entries, forwarded client frames, file chunks)

Any input either decodes or raises `CodecError`. An oversized frame is rejected before its body is buffered. The header
is an array of plain values, which the receiving component validates field by field.

A core message is a flat array of plain values that starts with its code. Entries are sent as the frame's body, exactly
as they are stored in the log. Sender and receiver are not encoded. They are established once per session
(`raft.transport`), so a replica cannot accidentally send a message in another's name.

Any array either decodes to a message whose fields have valid types and ranges, or raises `CodecError`. The core checks
the semantics.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any, Final, Never

import cbor2

from raft.core.log import check_chain
from raft.core.messages import (
    AppendReply,
    AppendRequest,
    CampaignNow,
    Heartbeat,
    HeartbeatReply,
    Message,
    VoteReply,
    VoteRequest,
)
from raft.core.types import EntryId, EntryLike, Health, InvariantBroken, NodeId

__all__ = [
    "DRIVER_CODES",
    "FRAME_MAX_BYTES",
    "HEADER_MAX_BYTES",
    "CodecError",
    "FrameReader",
    "decode_message",
    "encode_frame",
    "encode_message",
    "entry_id_fields",
    "frame_parts",
    "split_frame",
    "take_entry_id",
    "take_int",
]


FRAME_MAX_BYTES = 20 << 20
"""Large enough for an 8 MiB entry or 16 MiB of client frames, plus the header."""
HEADER_MAX_BYTES = 1 << 20
CBOR_HEADER = 2
_WORDS = struct.Struct(">II")
_WORD = struct.Struct(">I")

VOTE_REQUEST: Final = 1
VOTE_REPLY: Final = 2
APPEND_REQUEST: Final = 3
APPEND_REPLY: Final = 4
HEARTBEAT: Final = 5
HEARTBEAT_REPLY: Final = 6
CAMPAIGN_NOW: Final = 7
DRIVER_CODES: Final = 16
"""The first message code that belongs to the driver (formation, installation, repair) instead of the core."""

NUMBER_MAX: Final = (1 << 63) - 1
_HEALTH = {int(health): health for health in Health}


class CodecError(Exception):
    """Data from a peer violates the protocol."""


def _refuse(*_: object) -> Never:
    raise ValueError("CBOR references are not allowed")


_REFERENCES: Final = dict.fromkeys((25, 28, 29, 256), _refuse)
"""CBOR tags that refer to an earlier value. With them, 200 bytes can expand to billions of values."""


def encode_frame(header: Sequence[Any], body: Sequence[bytes | memoryview] = ()) -> bytes:
    """Return a complete frame, including the length prefix."""
    return b"".join(frame_parts(header, body))


def frame_parts(header: Sequence[Any], body: Sequence[bytes | memoryview]) -> tuple[bytes | memoryview, ...]:
    """Return a frame as a sequence of buffers, without copying the body."""
    head = cbor2.dumps(header, canonical=True)
    assert len(head) <= HEADER_MAX_BYTES, "peer header too long"
    size = 4 + len(head) + sum(map(len, body))
    assert size <= FRAME_MAX_BYTES, "peer frame too long"
    return _WORDS.pack(size, CBOR_HEADER << 24 | len(head)), head, *body


def split_frame(frame: bytes | memoryview) -> tuple[list[Any], memoryview]:
    """Split a frame without its length prefix into header and body. Raises CodecError."""
    view = memoryview(frame)
    if len(view) < 4:
        raise CodecError(f"frame of {len(view)} bytes is too short for a header")
    (word,) = _WORD.unpack_from(view)
    length = word & 0xFFFFFF
    if word >> 24 != CBOR_HEADER:
        raise CodecError(f"header type {word >> 24} is not {CBOR_HEADER} (CBOR): not a peer protocol frame")
    if length > HEADER_MAX_BYTES or 4 + length > len(view):
        raise CodecError(f"header length {length} is invalid for a frame of {len(view)} bytes")
    try:
        header = cbor2.loads(view[4 : 4 + length], semantic_decoders=_REFERENCES)
    except Exception as error:  # the input is untrusted, so any decoder exception means invalid data
        raise CodecError(f"header is not CBOR: {type(error).__name__}") from error
    if not isinstance(header, list) or not header:
        raise CodecError("header is not an array")
    return header, view[4 + length :]


class FrameReader:
    """Splits a byte stream into frames, without their length prefixes.

    Frames are views of the received data. A frame that spans several reads is joined once, and others are not copied.
    """

    __slots__ = ("_needed", "_parts", "_size", "limit_bytes")

    def __init__(self, limit_bytes: int = FRAME_MAX_BYTES) -> None:
        self.limit_bytes = limit_bytes
        """Maximum frame size. It is lower until the connection's handshake is complete."""
        self._parts: list[bytes] = []
        self._size = 0
        self._needed = 4
        """Number of bytes that must be buffered before a frame can be complete."""

    @property
    def buffered(self) -> int:
        """Number of buffered bytes of an incomplete frame."""
        return self._size

    def feed(self, data: bytes) -> list[memoryview]:
        """Add received data, and return the frames that are now complete. Raises CodecError."""
        whole = self._gather(data) if self._size else data
        if whole is None:
            return []
        frames: list[memoryview] = []
        view = memoryview(whole)
        at, end = 0, len(whole)
        needed = 4
        while end - at >= 4:
            (size,) = _WORD.unpack_from(whole, at)
            self._check(size)
            if end - at - 4 < size:
                needed = 4 + size
                break
            frames.append(view[at + 4 : at + 4 + size])
            at += 4 + size
        if self._size or at < end:
            self._keep(whole[at:], needed)
        return frames

    def feed_one(self, data: bytes) -> memoryview | None:
        """Like `feed`, but return only the first frame and keep the rest buffered. Raises CodecError."""
        whole = self._gather(data)
        if whole is None:
            return None
        (size,) = _WORD.unpack_from(whole)
        self._check(size)
        if len(whole) < 4 + size:
            self._keep(whole, 4 + size)
            return None
        self._keep(whole[4 + size :], 4)
        return memoryview(whole)[4 : 4 + size]

    def _gather(self, data: bytes) -> bytes | None:
        """Buffer `data`, and return the whole buffer if it may contain a complete frame."""
        if data:
            self._parts.append(data)
            self._size += len(data)
        if self._size < self._needed:
            return None
        return self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)

    def _keep(self, rest: bytes, needed: int) -> None:
        self._parts = [rest] if rest else []
        self._size = len(rest)
        self._needed = needed

    def _check(self, size: int) -> None:
        if size > self.limit_bytes or size < 4:
            raise CodecError(f"frame length {size} is outside 4..{self.limit_bytes}: not a peer protocol frame")


def take_int(value: Any, low: int = 0) -> int:  # Any: untrusted input
    """Return `value` if it is an integer from `low` to 2^63-1. Raises CodecError otherwise."""
    if type(value) is not int or not low <= value <= NUMBER_MAX:
        raise CodecError(f"{value!r:.40} is not an integer from {low} to 2^63-1")
    return value


def take_ints(values: Sequence[Any]) -> Sequence[int]:  # Any: untrusted input
    """Validate each value like `take_int`, with a minimum of 0."""
    for value in values:
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            take_int(value)
    return values


def _flag(value: Any) -> bool:  # Any: untrusted input
    if type(value) is not bool:
        raise CodecError(f"{value!r:.40} is not a boolean")
    return value


def _health(value: Any) -> Health:  # Any: untrusted input
    health = _HEALTH.get(value) if type(value) is int else None
    if health is None:
        raise CodecError(f"unknown health {value!r:.40}")
    return health


def entry_id_fields(entry: EntryId) -> tuple[int, int, int, int]:
    """Return an entry id as four integers."""
    return entry.index, entry.term, entry.crc, entry.end


def take_entry_id(fields: Sequence[Any], at: int) -> EntryId:
    """Decode the entry id that starts at `fields[at]`. Raises CodecError."""
    return EntryId(*take_ints(fields[at : at + 4]))


def encode_message(message: Message) -> list[Any]:
    """Return the header fields of a message. The entries of an append request are sent separately, as the body."""
    match message:
        case AppendRequest() as m:
            return [APPEND_REQUEST, m.term, *entry_id_fields(m.prev), *entry_id_fields(m.last), m.commit, m.echo]
        case AppendReply() as m:
            return [
                APPEND_REPLY, m.term, m.match, m.rejected, m.hint_index, m.hint_term, m.first_index,
                int(m.health), m.incarnation,
            ]  # fmt: skip
        case Heartbeat() as m:
            return [HEARTBEAT, m.term, m.commit, m.round, m.echo]
        case HeartbeatReply() as m:
            return [HEARTBEAT_REPLY, m.term, m.round, int(m.health), m.incarnation]
        case VoteRequest() as m:
            return [VOTE_REQUEST, m.term, *entry_id_fields(m.last), m.nonce, m.pre, m.transfer, m.resumes]
        case VoteReply() as m:
            return [VOTE_REPLY, m.term, m.nonce, m.pre, m.granted, m.sticky]
        case CampaignNow() as m:
            return [CAMPAIGN_NOW, m.term]


def _append_request(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    take_ints(f)
    return AppendRequest(f[1], sender, to, EntryId(*f[2:6]), EntryId(*f[6:10]), commit=f[10], echo=f[11])


def _append_reply(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    term, match, hint_index, hint_term, first_index, incarnation = take_ints((f[1], f[2], *f[4:7], f[8]))
    return AppendReply(
        term=term,
        sender=sender,
        to=to,
        match=match,
        rejected=take_int(f[3], -1),
        hint_index=hint_index,
        hint_term=hint_term,
        first_index=first_index,
        health=_health(f[7]),
        incarnation=incarnation,
    )


def _heartbeat(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    return Heartbeat(take_ints(f)[1], sender, to, commit=f[2], round=f[3], echo=f[4])


def _heartbeat_reply(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    return HeartbeatReply(
        term=take_int(f[1]),
        sender=sender,
        to=to,
        round=take_int(f[2]),
        health=_health(f[3]),
        incarnation=take_int(f[4]),
    )


def _vote_request(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    return VoteRequest(
        term=take_int(f[1]),
        sender=sender,
        to=to,
        last=take_entry_id(f, 2),
        nonce=take_int(f[6]),
        pre=_flag(f[7]),
        transfer=_flag(f[8]),
        resumes=_flag(f[9]),
    )


def _vote_reply(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    return VoteReply(
        term=take_int(f[1]),
        sender=sender,
        to=to,
        nonce=take_int(f[2]),
        pre=_flag(f[3]),
        granted=_flag(f[4]),
        sticky=_flag(f[5]),
    )


def _campaign_now(f: Sequence[Any], sender: NodeId, to: NodeId) -> Message:
    return CampaignNow(term=take_int(f[1]), sender=sender, to=to)


_DECODERS: Final[dict[int, tuple[int, Callable[[Sequence[Any], NodeId, NodeId], Message]]]] = {
    VOTE_REQUEST: (10, _vote_request),
    VOTE_REPLY: (6, _vote_reply),
    APPEND_REQUEST: (12, _append_request),
    APPEND_REPLY: (9, _append_reply),
    HEARTBEAT: (5, _heartbeat),
    HEARTBEAT_REPLY: (5, _heartbeat_reply),
    CAMPAIGN_NOW: (2, _campaign_now),
}


def decode_message(
    fields: Sequence[Any],
    body: memoryview,
    sender: NodeId,
    to: NodeId,
    parse_entries: Callable[[memoryview], Sequence[EntryLike]],
) -> Message:
    """Decode the message in a frame from `sender`. Raises CodecError, as must `parse_entries` for an invalid body."""
    code = fields[0] if fields else None
    known = _DECODERS.get(code) if type(code) is int else None
    if known is None:
        raise CodecError(f"unknown message code {code!r:.40}")
    count, decode = known
    if len(fields) != count:
        raise CodecError(f"message {code} has {len(fields)} fields instead of {count}")
    message = decode(fields, sender, to)
    if type(message) is AppendRequest:
        entries = parse_entries(body) if len(body) else ()
        if (entries[-1].index if entries else message.prev.index) != message.last.index:
            raise CodecError("an append request does not contain the entries that it declares")
        try:
            check_chain(message.prev, entries)
        except InvariantBroken as error:
            raise CodecError(f"the entries of an append request do not form a chain: {error}") from None
        m = message
        return AppendRequest(m.term, m.sender, m.to, m.prev, m.last, m.commit, m.echo, entries)
    if len(body):
        raise CodecError(f"message {code} has an unexpected body")
    return message
