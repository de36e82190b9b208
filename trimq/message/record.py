"""The record of one stored message, byte for byte as RocketMQ stores and delivers it.

The leader packs a record once, and the same bytes go to the log, the followers and the consumers. All integers are
big-endian:

| at (IPv4) | size | field | | at | size | field |
|---|---|---|---|---|---|---|
| 0 | 4 | size of the record | | 56 | 8 | store time, ms |
| 4 | 4 | magic: V1 or V2 | | 64 | 8 or 20 | store host |
| 8 | 4 | CRC32 of the body & 0x7FFFFFFF | | 72 | 4 | reconsume times |
| 12 | 4 | queue id | | 76 | 8 | position of the half message, else 0 |
| 16 | 4 | the producer's flag | | 84 | 4 + n | body |
| 20 | 8 | offset in the queue | | | 1 + n | topic (V2: 2 + n) |
| 28 | 8 | position in the log | | | 2 + n | properties |
| 36 | 4 | sysFlag | | | | |
| 40 | 8 | born time, ms | | | | |
| 48 | 8 or 20 | born host: address, port as 4 bytes | | | | |

A host has 20 bytes if its IPv6 bit is set in sysFlag. V2 is written only for topics longer than 127 bytes, which only
retry and dead-letter topics can be. The readers cross-check all lengths before they trust any, and raise `RecordError`.
On the hot path, `pack_record` costs one struct pack, one CRC and one join, and `iter_records` reads only what dispatch
needs.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct as Layout
from typing import Final

import msgspec
from zlib_ng.zlib_ng import crc32

from trimq.errors import BadRequest, RecordError
from trimq.message.properties import get
from trimq.message.sysflag import BORN_HOST_V6, HOST_MASK, STORE_HOST_V6

try:
    from trimq.message._fast import ordinary_heads, unpack_ordinary
except ImportError:  # installed without a compiler
    _unpack = _heads = None
else:
    _unpack, _heads = unpack_ordinary, ordinary_heads

__all__ = [
    "MAGIC_V1",
    "MAGIC_V2",
    "MAX_TOPIC_V1",
    "MIN_RECORD_BYTES",
    "Buffer",
    "Record",
    "RecordHead",
    "age_basis",
    "body_crc",
    "iter_records",
    "iter_records_in_python",
    "pack_record",
    "properties_of",
    "record_size",
    "renumbered",
    "unpack_record",
    "unpack_records",
    "unpack_records_in_python",
    "with_position",
    "with_store_host",
]

Buffer = bytes | bytearray | memoryview

MAGIC_V1: Final = 0xDAA320A7
MAGIC_V2: Final = 0xDAA320AB
MAX_TOPIC_V1: Final = 127
MIN_RECORD_BYTES: Final = 91
"""The size of a record with IPv4 hosts and an empty body, topic and properties."""
_FIXED_BYTES: Final = 88
"""The size up to and including the body length, with IPv4 hosts."""
_POSITION_AT: Final = 28
_STORE_HOST_AT: Final = 64
"""The offset of the store host if the born host is IPv4."""
_CRC_MASK: Final = 0x7FFFFFFF
_MAX_PROPERTIES: Final = 32767

_V4: Final = Layout(">IIIiiqqiq8sq8siqI")
_ANY_HOSTS: Final = {
    0: _V4,
    BORN_HOST_V6: Layout(">IIIiiqqiq20sq8siqI"),
    STORE_HOST_V6: Layout(">IIIiiqqiq8sq20siqI"),
    HOST_MASK: Layout(">IIIiiqqiq20sq20siqI"),
}
_HEAD: Final = Layout(">II4xi4xqqi8x8xq8xi8xI")
"""For dispatch: size, magic, queue id, queue offset, position, sysFlag, store time, reconsume times, body size."""
_PLACE: Final = Layout(">iiq")
"""Queue id, flag and queue offset, starting at byte 12."""
_U16: Final = Layout(">H")
_I32: Final = Layout(">i")
_BYTE: Final = tuple(bytes((n,)) for n in range(128))


class Record(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A decoded record. Text fields are bytes, and the body is a view into the source buffer."""

    size: int
    body_crc: int
    queue_id: int
    flag: int
    queue_offset: int
    position: int
    sys_flag: int
    born_ms: int
    born_host: bytes
    store_ms: int
    store_host: bytes
    reconsume_times: int
    prepared_offset: int
    body: memoryview
    topic: bytes
    properties: bytes


AHEAD_MS = 2_000
"""More than the clocks of two replicas usually differ."""


class RecordHead(msgspec.Struct, gc=False):
    """The fields of a record that dispatch needs. The record occupies `[at, at + size)` of the buffer."""

    at: int
    size: int
    queue_id: int
    queue_offset: int
    position: int
    sys_flag: int
    store_ms: int
    reconsume_times: int
    topic: bytes
    properties: bytes


def age_basis(record: Buffer, now_ms: int | None) -> int:
    """Return a record's store time. If a wrong clock has left that after `now_ms`, return when it was sent or due."""
    found = unpack_record(record)
    if now_ms is None or not 0 < found.born_ms <= now_ms < found.store_ms - AHEAD_MS:
        return found.store_ms
    due = get(found.properties, b"TIMER_OUT_MS") or b""
    is_past = due.isdigit() and len(due) < 20 and found.born_ms < int(due) <= now_ms
    return int(due) if is_past else found.born_ms


def body_crc(body: Buffer) -> int:
    """Return a record's body checksum: CRC32 without the sign bit."""
    return crc32(body) & _CRC_MASK


def record_size(topic_len: int, body_len: int, props_len: int, sys_flag: int) -> int:
    """Return the size of a record in bytes. The host bits of `sys_flag` must be correct (`sysflag.with_hosts`)."""
    size = _FIXED_BYTES + body_len + topic_len + props_len + (3 if topic_len <= MAX_TOPIC_V1 else 4)
    if sys_flag & HOST_MASK:
        size += (12 if sys_flag & BORN_HOST_V6 else 0) + (12 if sys_flag & STORE_HOST_V6 else 0)
    return size


def pack_record(
    *,
    topic: bytes,
    queue_id: int,
    queue_offset: int,
    position: int,
    flag: int,
    sys_flag: int,
    born_ms: int,
    born_host: bytes,
    store_ms: int,
    store_host: bytes,
    reconsume_times: int,
    prepared_offset: int,
    body: Buffer,
    properties: bytes,
) -> bytes:
    """Build a record. The host bits of `sys_flag` are overwritten to match the hosts (8 or 20 bytes each).

    Raises `BadRequest` for properties over 32,767 bytes or hosts of another size. Validate client input first.
    """
    topic_len = len(topic)
    props_len = len(properties)
    hosts = 0
    layout = _V4
    if len(born_host) != 8 or len(store_host) != 8:
        hosts, layout = _hosts(born_host, store_host)
    size = layout.size + len(body) + topic_len + props_len + 3
    if topic_len <= MAX_TOPIC_V1:
        magic = MAGIC_V1
        topic_word = _BYTE[topic_len]
    else:
        size += 1
        magic = MAGIC_V2
        topic_word = _U16.pack(topic_len)
    if props_len > _MAX_PROPERTIES:
        raise BadRequest(f"the properties are {props_len} bytes long, over the limit of {_MAX_PROPERTIES}")
    return b"".join(
        (
            layout.pack(
                size,
                magic,
                crc32(body) & _CRC_MASK,
                queue_id,
                flag,
                queue_offset,
                position,
                sys_flag & ~HOST_MASK | hosts,
                born_ms,
                born_host,
                store_ms,
                store_host,
                reconsume_times,
                prepared_offset,
                len(body),
            ),
            body,
            topic_word,
            topic,
            _U16.pack(props_len),
            properties,
        )
    )


def _hosts(born_host: bytes, store_host: bytes) -> tuple[int, Layout]:
    if len(born_host) not in (8, 20) or len(store_host) not in (8, 20):
        raise BadRequest(f"hosts must be 8 or 20 bytes, got {len(born_host)} and {len(store_host)}")
    bits = (BORN_HOST_V6 if len(born_host) == 20 else 0) | (STORE_HOST_V6 if len(store_host) == 20 else 0)
    return bits, _ANY_HOSTS[bits]


def unpack_record(buf: Buffer, at: int = 0, *, check_body: bool = True) -> Record:
    """Read the record at `at`. Raises `RecordError` if it is corrupt, truncated or fails its checksum."""
    left = len(buf) - at
    if left < MIN_RECORD_BYTES:
        raise RecordError(f"truncated record at {at}: only {left} bytes left")
    (sys_flag,) = _I32.unpack_from(buf, at + 36)
    layout = _ANY_HOSTS[sys_flag & HOST_MASK]
    if left < layout.size:
        raise RecordError(f"truncated record with IPv6 hosts at {at}: only {left} bytes left")
    (
        size,
        magic,
        crc,
        queue_id,
        flag,
        queue_offset,
        position,
        _,
        born_ms,
        born_host,
        store_ms,
        store_host,
        reconsume_times,
        prepared_offset,
        body_len,
    ) = layout.unpack_from(buf, at)
    if size > left:
        raise RecordError(f"truncated record at {at}: its size is {size} bytes, but only {left} are left")
    body_at = at + layout.size
    topic_at, props_at = _tail(buf, at, size, magic, body_at + body_len)
    view = memoryview(buf)
    body = view[body_at : body_at + body_len]
    if check_body and crc32(body) & _CRC_MASK != crc:
        raise RecordError(f"record at {at} (position {position}): the body does not match its checksum")
    return Record(
        size=size,
        body_crc=crc,
        queue_id=queue_id,
        flag=flag,
        queue_offset=queue_offset,
        position=position,
        sys_flag=sys_flag,
        born_ms=born_ms,
        born_host=born_host,
        store_ms=store_ms,
        store_host=store_host,
        reconsume_times=reconsume_times,
        prepared_offset=prepared_offset,
        body=body,
        topic=bytes(view[topic_at : props_at - 2]),
        properties=bytes(view[props_at : at + size]),
    )


def _tail(buf: Buffer, at: int, size: int, magic: int, topic_word_at: int) -> tuple[int, int]:
    """Validate the magic and all lengths against the size, and return the offsets of topic and properties."""
    end = at + size
    if magic == MAGIC_V1:
        topic_at = topic_word_at + 1
    elif magic == MAGIC_V2:
        topic_at = topic_word_at + 2
    else:
        raise RecordError(f"record at {at}: invalid magic 0x{magic:08x}")
    if topic_at + 2 > end:
        raise RecordError(f"record at {at}: the body exceeds the record size of {size} bytes")
    topic_len = buf[topic_word_at] if magic == MAGIC_V1 else (buf[topic_word_at] << 8) | buf[topic_word_at + 1]
    props_at = topic_at + topic_len + 2
    if props_at > end:
        raise RecordError(f"record at {at}: the topic exceeds the record size of {size} bytes")
    props_len = (buf[props_at - 2] << 8) | buf[props_at - 1]
    if props_at + props_len != end:
        raise RecordError(
            f"record at {at}: the field lengths add up to {props_at + props_len - at}, but the size is {size} bytes"
        )
    return topic_at, props_at


def properties_of(buf: Buffer, at: int = 0) -> bytes:
    """Return only the property string of the record at `at`. Raises `RecordError`."""
    if len(buf) - at < MIN_RECORD_BYTES:
        raise RecordError(f"truncated record at {at}: only {len(buf) - at} bytes left")
    size, magic, *_, sys_flag, _store_ms, _reconsume, body_len = _HEAD.unpack_from(buf, at)
    topic_word_at = at + _FIXED_BYTES + body_len
    if sys_flag & HOST_MASK:
        body_len_at = _ANY_HOSTS[sys_flag & HOST_MASK].size - 4
        if len(buf) - at < body_len_at + 4:
            raise RecordError(f"truncated record with IPv6 hosts at {at}: only {len(buf) - at} bytes left")
        topic_word_at = at + body_len_at + 4 + int.from_bytes(buf[at + body_len_at : at + body_len_at + 4], "big")
    if size > len(buf) - at or topic_word_at + 2 > len(buf):
        raise RecordError(f"truncated record at {at}: its size is {size} bytes, but only {len(buf) - at} are left")
    _, props_at = _tail(buf, at, size, magic, topic_word_at)
    return bytes(buf[props_at : at + size])


def with_position(raw: bytes, position: int) -> bytes:
    """Return a copy of the record with its log position replaced."""
    return raw[:_POSITION_AT] + position.to_bytes(8, "big") + raw[_POSITION_AT + 8 :]


def with_store_host(raw: bytes, host: bytes) -> bytes:
    """Return the record with its store host replaced, or unchanged if the hosts differ in size (8 or 20 bytes)."""
    sys_flag = _HEAD.unpack_from(raw)[5]
    host_at = _STORE_HOST_AT + (12 if sys_flag & BORN_HOST_V6 else 0)
    if len(host) != (20 if sys_flag & STORE_HOST_V6 else 8):
        return raw
    return raw[:host_at] + host + raw[host_at + len(host) :]


def unpack_records(buf: Buffer, *, check_body: bool = True) -> list[Record]:
    """Read all concatenated records, as in the body of a pull response."""
    if _unpack is not None and type(buf) is bytes and check_body and (found := _unpack(buf, Record, crc32)) is not None:
        return found
    return unpack_records_in_python(buf, check_body=check_body)


def unpack_records_in_python(buf: Buffer, *, check_body: bool = True) -> list[Record]:
    """The pure Python version of `unpack_records`. It supports every layout, and raises all errors."""
    records: list[Record] = []
    at = 0
    while at < len(buf):
        record = unpack_record(buf, at, check_body=check_body)
        records.append(record)
        at += record.size
    return records


def iter_records(buf: Buffer) -> Iterator[RecordHead]:
    """Iterate over concatenated records for dispatch. Validates the layout, but neither reads nor verifies bodies.

    Raises `RecordError` at the first invalid record, after yielding those before it.
    """
    if _heads is not None and (found := _heads(buf, RecordHead)) is not None:
        return iter(found)
    return iter_records_in_python(buf)


def iter_records_in_python(buf: Buffer) -> Iterator[RecordHead]:
    """The pure Python version of `iter_records`. It supports every layout, and raises all errors."""
    data = buf if type(buf) is bytes else memoryview(buf)
    head = _HEAD.unpack_from
    total = len(buf)
    at = 0
    while at < total:
        if total - at < MIN_RECORD_BYTES:
            raise RecordError(f"truncated record at {at}: only {total - at} bytes left")
        size, magic, queue_id, queue_offset, position, sys_flag, store_ms, reconsume, body_len = head(data, at)
        topic_at = at + 89 + body_len
        end = at + size
        if magic != MAGIC_V1 or sys_flag & 0x30:
            yield _unusual_head(data, at)
            at = end
            continue
        if end > total or topic_at + 2 > end:
            raise RecordError(
                f"record at {at} is out of bounds: size {size}, body length {body_len}, {total - at} bytes left"
            )
        props_at = topic_at + data[topic_at - 1] + 2
        if props_at > end or props_at + ((data[props_at - 2] << 8) | data[props_at - 1]) != end:
            raise RecordError(f"record at {at}: the field lengths do not add up to the size of {size} bytes")
        yield RecordHead(
            at,
            size,
            queue_id,
            queue_offset,
            position,
            sys_flag,
            store_ms,
            reconsume,
            bytes(data[topic_at : props_at - 2]),
            bytes(data[props_at:end]),
        )
        at = end


def _unusual_head(data: bytes | memoryview, at: int) -> RecordHead:
    record = unpack_record(data, at, check_body=False)
    return RecordHead(
        at,
        record.size,
        record.queue_id,
        record.queue_offset,
        record.position,
        record.sys_flag,
        record.store_ms,
        record.reconsume_times,
        record.topic,
        record.properties,
    )


def renumbered(records: bytes, queue_id: int, start: int) -> bytes:
    """Rewrite a physical queue's records as those of logical queue `queue_id`, adding `start` to their offsets."""
    changed = bytearray(records)
    at = 0
    while at < len(records):
        size = int.from_bytes(records[at : at + 4], "big")
        if not MIN_RECORD_BYTES <= size <= len(records) - at:
            raise RecordError(f"invalid record size {size} at byte {at} of {len(records)}")
        _, flag, offset = _PLACE.unpack_from(records, at + 12)
        _PLACE.pack_into(changed, at + 12, queue_id, flag, start + offset)
        at += size
    return bytes(changed)
