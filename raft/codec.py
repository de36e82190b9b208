"""The codec of peer frames, and of the consensus messages that they carry.

    u32 length of everything after it
    u32 (2 << 24 | header length)          2 = CBOR header, as in the remoting frame's serialize type
    header: canonical CBOR array
    body: raw bytes (log entries, forwarded client frames, file chunks)

Promise: any bytes decode or raise `CodecError`; the size of a frame is refused before its body is buffered. The header
is an array of plain values; the receiving part checks what it means, field by field.

A message of the core is a flat array of plain values, its code first; entries travel as the frame's body, byte for byte
as they stand in the log. Sender and receiver are not in it: a session has told once who is who (`raft.transport`), so
no replica can speak in another's name by accident.

Promise: any array decodes to a message whose fields have the right types and ranges, or raises `CodecError`. Whether
the content makes sense is the core's business.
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
"""An 8 MiB entry, or client frames of 16 MiB, with room for the header."""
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
"""Codes from here on belong to the driver (formation, installation, repair), not to the core."""

NUMBER_MAX: Final = (1 << 63) - 1
_HEALTH = {int(health): health for health in Health}


class CodecError(Exception):
    """The peer's bytes are not what this protocol says."""


def _refuse(*_: object) -> Never:
    raise ValueError("plain values only: nothing is repeated by reference")


_REFERENCES: Final = dict.fromkeys((25, 28, 29, 256), _refuse)
"""Tags by which a value stands for an earlier one: with them 200 bytes are a tree of billions of values."""


def encode_frame(header: Sequence[Any], body: Sequence[bytes | memoryview] = ()) -> bytes:
    """One whole frame, length word included."""
    return b"".join(frame_parts(header, body))


def frame_parts(header: Sequence[Any], body: Sequence[bytes | memoryview]) -> tuple[bytes | memoryview, ...]:
    """The same in parts, without a copy of the body."""
    head = cbor2.dumps(header, canonical=True)
    assert len(head) <= HEADER_MAX_BYTES, "peer header too long"
    size = 4 + len(head) + sum(map(len, body))
    assert size <= FRAME_MAX_BYTES, "peer frame too long"
    return _WORDS.pack(size, CBOR_HEADER << 24 | len(head)), head, *body


def split_frame(frame: bytes | memoryview) -> tuple[list[Any], memoryview]:
    """Header and body of a frame without its length word. Raises CodecError."""
    view = memoryview(frame)
    if len(view) < 4:
        raise CodecError(f"frame of {len(view)} bytes has no header word")
    (word,) = _WORD.unpack_from(view)
    length = word & 0xFFFFFF
    if word >> 24 != CBOR_HEADER:
        raise CodecError(f"header type {word >> 24} is not {CBOR_HEADER} (CBOR): not a replica's frame")
    if length > HEADER_MAX_BYTES or 4 + length > len(view):
        raise CodecError(f"header length {length} does not fit a frame of {len(view)} bytes")
    try:
        header = cbor2.loads(view[4 : 4 + length], semantic_decoders=_REFERENCES)
    except Exception as error:  # the decoder meets arbitrary bytes: whatever it raises, the bytes are at fault
        raise CodecError(f"header is not CBOR: {type(error).__name__}") from error
    if not isinstance(header, list) or not header:
        raise CodecError("header is not an array")
    return header, view[4 + length :]


class FrameReader:
    """Cut a byte stream into frames (without their length words).

    Frames are views of what was received: a large one is put together once, a small one not at all.
    """

    __slots__ = ("_needed", "_parts", "_size", "limit_bytes")

    def __init__(self, limit_bytes: int = FRAME_MAX_BYTES) -> None:
        self.limit_bytes = limit_bytes
        """Largest frame taken; a connection that has not introduced itself gets less."""
        self._parts: list[bytes] = []
        self._size = 0
        self._needed = 4
        """Nothing can be complete before so many bytes are here."""

    @property
    def buffered(self) -> int:
        """Bytes of a frame that has not arrived in full."""
        return self._size

    def feed(self, data: bytes) -> list[memoryview]:
        """Take what was received, return the frames that are complete now. Raises CodecError."""
        whole = self._gather(data)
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
        self._keep(whole[at:] if at else whole, needed)
        return frames

    def feed_one(self, data: bytes) -> memoryview | None:
        """Like `feed`, but takes out the first frame only; the rest comes with the next `feed`. Raises CodecError."""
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
        """Everything that is here, once there may be a whole frame in it."""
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
            raise CodecError(f"frame length {size} is outside 4..{self.limit_bytes}: not a replica's frame")


def take_int(value: Any, low: int = 0) -> int:  # Any: a peer's bytes
    """A plain number from `low` to 2^63-1. Raises CodecError."""
    if type(value) is not int or not low <= value <= NUMBER_MAX:
        raise CodecError(f"{value!r:.40} is not a number from {low} to 2^63-1")
    return value


def take_ints(values: Sequence[Any]) -> Sequence[int]:  # Any: a peer's bytes
    """`take_int` for several, from 0."""
    for value in values:
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            take_int(value)
    return values


def _flag(value: Any) -> bool:  # Any: a peer's bytes
    if type(value) is not bool:
        raise CodecError(f"{value!r:.40} is not true or false")
    return value


def _health(value: Any) -> Health:  # Any: a peer's bytes
    health = _HEALTH.get(value) if type(value) is int else None
    if health is None:
        raise CodecError(f"health {value!r:.40} is unknown")
    return health


def entry_id_fields(entry: EntryId) -> tuple[int, int, int, int]:
    """An entry id, flat."""
    return entry.index, entry.term, entry.crc, entry.end


def take_entry_id(fields: Sequence[Any], at: int) -> EntryId:
    """Four numbers from `fields[at]` on. Raises CodecError."""
    return EntryId(*take_ints(fields[at : at + 4]))


def encode_message(message: Message) -> list[Any]:
    """The fields of a message; the entries of an append request are not among them (they are the body)."""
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
    """The message in a frame from `sender`. `parse_entries` checks the body and raises CodecError itself."""
    code = fields[0] if fields else None
    known = _DECODERS.get(code) if type(code) is int else None
    if known is None:
        raise CodecError(f"message code {code!r:.40} is unknown")
    count, decode = known
    if len(fields) != count:
        raise CodecError(f"message {code} has {len(fields)} fields instead of {count}")
    message = decode(fields, sender, to)
    if type(message) is AppendRequest:
        entries = parse_entries(body) if len(body) else ()
        if (entries[-1].index if entries else message.prev.index) != message.last.index:
            raise CodecError("an append request does not hold the entries that it announces")
        try:
            check_chain(message.prev, entries)
        except InvariantBroken as error:
            raise CodecError(f"an append request is not a run of the log: {error}") from None
        m = message
        return AppendRequest(m.term, m.sender, m.to, m.prev, m.last, m.commit, m.echo, entries)
    if len(body):
        raise CodecError(f"message {code} has a body")
    return message
