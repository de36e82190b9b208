"""Every parser of external bytes or text, with valid samples and the errors that it may raise.

Each parser is called as trimq calls it. Its result must also be usable, so a case includes the next step where that
could fail, such as evaluating a filter or extracting an entry's control bytes.
"""

from __future__ import annotations

import json
import zlib
from base64 import b64encode
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from struct import pack_into
from types import SimpleNamespace
from typing import Any, cast

import msgspec
from wsproto import ConnectionType, WSConnection
from wsproto.connection import Connection
from wsproto.events import AcceptConnection, BytesMessage, Ping, Request

import broker.config
import broker.server.routes  # registers all request headers
import namesrv.config
from broker.admin.http_status import alive
from broker.auth.plain_acl import read_plain_acl
from broker.filter.selection import FilterError, parse_filter
from broker.metadata import ops
from broker.replication.membership import (
    GroupDetail,
    MembershipDamaged,
    decode_membership,
    encode_membership,
    member_of,
)
from broker.server.access import Access
from broker.store.dispatch import columns_of, walk_in_python
from broker.store.entry import HEADER_BYTES, START, EntryKind, parse_entries, seal_entry
from broker.store.errors import EntryDamaged, StoreRefused
from broker.store.segment import SegmentHeader
from broker.store.snapshot import Snapshot
from namesrv.kv_config import KVConfig
from namesrv.processor import read_registration
from raft import codec
from raft.core.messages import (
    AppendReply,
    AppendRequest,
    CampaignNow,
    Heartbeat,
    HeartbeatReply,
    VoteReply,
    VoteRequest,
)
from raft.core.types import EntryId, Health, Membership
from raft.introduction import read_hello
from raft.transport import PeerTransport
from trimq.errors import BadRequest, ConnectFailed, ProtocolError, RecordError
from trimq.message import compression, ids, pop, properties, trace
from trimq.message.batch import BatchElement, encode_batch, iter_batch
from trimq.message.model import decode_messages
from trimq.message.record import body_crc, pack_record, properties_of, unpack_records
from trimq.message.tags import parse_tags
from trimq.remoting import proxy_protocol
from trimq.remoting.address_page import fetch_addresses
from trimq.remoting.client import split_addr
from trimq.remoting.gateway import Gateway
from trimq.remoting.status_page import StatusPage
from trimq.remoting.unknown_protocols import sniff
from trimq.remoting.websocket import Codec
from trimq.typed_text import LineReader, decode, read_properties, read_toml
from trimq.typed_values import ConfigError
from trimq.wire import requests as hot
from trimq.wire.body import atomic, fastjson, running, stats
from trimq.wire.body.base import Body
from trimq.wire.body.registration import RegisterBrokerBody
from trimq.wire.codes import RequestCode, SerializeType
from trimq.wire.command import Command, encode, encode_response
from trimq.wire.command import decode as decode_command
from trimq.wire.frame import FrameDecoder
from trimq.wire.headers.base import Header
from trimq.wire.headers.route import RegisterBrokerHeader
from trimq.wire.headers.transaction import make_handle, read_handle
from trimq.wire.signature import Credentials, signed_bytes

try:
    from broker.auth.fast_login import read_signed
    from broker.log.fast_path import RecordBatch, SendRun
except ImportError:  # no compiler
    read_signed = RecordBatch = SendRun = None

__all__ = ["PARSERS", "Parser"]


@dataclass(frozen=True)
class Parser:
    """A parser under test. `read` must return a value or raise one of `refusals`."""

    read: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]
    samples: Sequence[bytes]
    words: Sequence[bytes] = ()
    share: int = 10
    """Its relative share of all cases, which is lower for slow parsers."""


def text(data: bytes) -> str:
    """Decode bytes to text as the protocol's decoder would."""
    return data.decode("utf-8", "replace")


# --- requests, responses and their bodies


def _example(kind: Any, depth: int = 0) -> Any:
    """Return a JSON value that msgspec accepts for this type."""
    match kind:
        case msgspec.inspect.StructType():
            return {each.encode_name: _example(each.type, depth + 1) for each in kind.fields} if depth < 6 else {}
        case msgspec.inspect.UnionType():
            return _example(kind.types[0], depth)
        case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType() | msgspec.inspect.SetType():
            return [_example(kind.item_type, depth + 1)]
        case msgspec.inspect.DictType():
            return {str(_example(kind.key_type)): _example(kind.value_type, depth + 1)}
        case msgspec.inspect.IntType():
            return 3
        case msgspec.inspect.FloatType():
            return 0.5
        case msgspec.inspect.BoolType():
            return True
        case msgspec.inspect.StrType():
            return "T1"
    return None


def _all(base: type) -> list[Any]:
    found: dict[str, type] = {}
    waiting = [base]
    while waiting:
        for each in waiting.pop().__subclasses__():
            if f"{each.__module__}.{each.__qualname__}" not in found and "tests." not in each.__module__:
                found[f"{each.__module__}.{each.__qualname__}"] = each
                waiting.append(each)
    return [found[name] for name in sorted(found)]


def _numbered(kinds: Sequence[Any]) -> list[bytes]:
    """Return an example of each type, prefixed with the type's index."""
    return [
        number.to_bytes(2) + msgspec.json.encode(_example(msgspec.inspect.type_info(kind)))
        for number, kind in enumerate(kinds)
    ]


HEADERS = _all(Header)
BODIES = _all(Body)
READERS: Sequence[Callable[[bytes], object]] = (
    *(each.from_json for each in BODIES),
    stats.ConsumeStats.from_json,
    stats.TopicStatsTable.from_json,
    stats.read_consume_stats_list,
    running.ConsumerRunningInfo.from_json,
    running.read_reset_body,
    running.read_queue_table,
    running.read_consumer_table,
    atomic.decode_places,
)
_JAVA = (
    b'{"offsetTable":{{"brokerName":"b","queueId":0,"topic":"T"}:{"brokerOffset":5,"consumerOffset":3}}}',
    b'{"offsetTable":[{"brokerName":"b","queueId":0,"topic":"T","offset":7}]}',
    b'{"messageQueueTable":{"{\\"brokerName\\":\\"b\\",\\"queueId\\":0,\\"topic\\":\\"T\\"}":7}}',
    b'{"consumerTable":{"c":{{"brokerName":"b","queueId":0,"topic":"T"}:7}}}',
    b'[{"a":{"x":1},"b":{"$ref":"$[0].a"},"c":{"$ref":".."},1:2,n:Set[1,2]}]',
    b'[[0,17,"7F00000100002A9F0000000000000011"]]',
)


def _header(data: bytes) -> object:
    ext = msgspec.json.decode(data[2:])
    if not isinstance(ext, dict):
        raise ValueError
    return HEADERS[int.from_bytes(data[:2]) % len(HEADERS)].from_ext(ext).to_ext()


def _body(data: bytes) -> object:
    return READERS[int.from_bytes(data[:2]) % len(READERS)](data[2:])


SEND = {
    "a": "PG",
    "b": "orders",
    "c": "TBW102",
    "d": "4",
    "e": "1",
    "f": "0",
    "g": "1700000000000",
    "h": "0",
    "i": "TAGS\x01A\x02UNIQ_KEY\x017F0000010000C35012345678\x02",
    "j": "0",
    "k": "false",
    "l": "0",
    "m": "false",
}
PULL = {
    "consumerGroup": "CG",
    "topic": "orders",
    "queueId": "0",
    "queueOffset": "5",
    "maxMsgNums": "32",
    "sysFlag": "7",
    "commitOffset": "4",
    "suspendTimeoutMillis": "15000",
    "subscription": "*",
    "subVersion": "0",
}
_DECODERS: Mapping[int, Callable[[bytes], object]] = {
    **dict.fromkeys(hot.PULL_CODES, hot.decode_pull),
    RequestCode.UPDATE_CONSUMER_OFFSET: hot.decode_update_offset,
    RequestCode.POP_MESSAGE: hot.decode_pop,
    RequestCode.ACK_MESSAGE: hot.decode_ack,
    RequestCode.CHANGE_MESSAGE_INVISIBLETIME: hot.decode_change_invisible,
    RequestCode.NOTIFICATION: hot.decode_notification,
    RequestCode.QUERY_CONSUMER_OFFSET: hot.decode_query_offset,
    RequestCode.SEND_ATOMIC: hot.decode_atomic_send,
    RequestCode.SEND_ONCE: hot.decode_send_once,
}


def _frames() -> list[bytes]:
    """Return requests in all three header forms, signed and unsigned, without their length prefixes."""
    found = []
    for code, ext in ((310, SEND), (320, SEND), (11, PULL), (15, PULL), (200050, PULL), (34, {})):
        for serialize in SerializeType:
            signed = dict(ext)
            Credentials("orders", "s3cret-orders").sign(signed, b"body")
            found += [
                encode(Command(code=code, opaque=7, ext=each, body=b"body", serialize=serialize))[4:]
                for each in (ext, signed)
            ]
    found.append(encode_response(7, 0, 0, {"msgId": "7F"}, "all well", b"body")[4:])
    return found


FRAMES = _frames()


def _stream(data: bytes) -> object:
    """Decode the data in two reads, as a connection might deliver it."""
    decoder = FrameDecoder()
    half = len(data) // 2
    return decoder.feed(data[:half]) + decoder.feed(data[half:])


def _request(frame: bytes) -> object:
    code = hot.peek_code(frame)
    hot.peek_opaque(frame)
    return _DECODERS.get(code, hot.decode_send)(frame)


def _plain_send(frame: bytes) -> object:
    """Check that the Python decoder agrees on any send that the compiled one accepts."""
    run = SendRun([frame], 0, 1, 4 << 20)
    if not run.count:
        return None
    read = hot.decode_send(frame)
    assert run.topics == [read.header.topic.encode()]
    wanted = len(read.header.topic.encode()) + len(read.body) + len((read.header.properties or "").encode())
    assert run.bytes_wanted(0, 0) >= wanted
    run.keys(lambda *of: of)
    return run


def _login(frame: bytes) -> object:
    """Check that the Python decoder agrees on any signed request that the compiled one accepts."""
    found = read_signed(frame)
    if found is not None:
        command = decode_command(frame)
        assert b"\\" in found[1] or found[1].decode() == command.ext["Signature"]  # no signature needs an escape
        assert found[2] == signed_bytes(command.ext, command.body)
    return found


def _registration(data: bytes) -> object:
    """Fuzz the contents of a compressed registration. Mutating the compressed bytes would only fail the checksum."""
    header = RegisterBrokerHeader(
        broker_name="b", broker_addr="10.0.0.1:1", cluster_name="c", ha_server_addr="", broker_id=0, compressed=True
    )
    return read_registration(header, Command(code=103, body=zlib.compress(data, 1)), whole=True)


# --- messages


def _packed(**changes: Any) -> bytes:
    fields: dict[str, Any] = {
        "topic": b"orders",
        "queue_id": 1,
        "queue_offset": 5,
        "position": 1000,
        "flag": 0,
        "sys_flag": 0,
        "born_ms": 1700000000000,
        "born_host": bytes.fromhex("7f0000010000c350"),
        "store_ms": 1700000000001,
        "store_host": bytes.fromhex("7f00000100002a9f"),
        "reconsume_times": 0,
        "prepared_offset": 0,
        "body": b"hello",
        "properties": b"TAGS\x01A\x02KEYS\x01k1 k2\x02UNIQ_KEY\x017F000001\x02",
    }
    return pack_record(**fields | changes)


_COMPRESSED = [compression.compress(b"hello " * 50, method) for method in ("zlib", "lz4", "zstd")]
RECORDS = [
    _packed(),
    _packed() + _packed(queue_offset=6, topic=b"%RETRY%CG"),
    _packed(topic=b"t" * 200, born_host=bytes(20), store_host=bytes(20)),
    *(_packed(body=body, sys_flag=bits) for body, bits in _COMPRESSED),
]


def _records(data: bytes) -> object:
    """Check that the compiled and the Python record iterators agree."""
    unpack_records(data, check_body=False)
    properties_of(data)
    found = columns_of(data, len)
    assert (found) == (walk_in_python(data, len))
    return found


def _messages(data: bytes) -> object:
    """Fix up the checksum first, so that the body is parsed."""
    if len(data) >= 88:
        size = int.from_bytes(data[84:88])
        data = data[:8] + body_crc(data[88 : 88 + size]).to_bytes(4) + data[12:]
    return [(each.message_id, each.tag, each.keys, each.born_address) for each in decode_messages(data, 1 << 20)]


def _expanded(data: bytes) -> object:
    """The first byte selects the compression method."""
    body = compression.decompress(data[1:], 1 | (data[0] % 5 if data else 0) << 8, 4096)
    assert len(body) <= 4096
    return body


def _batch(data: bytes) -> object:
    if RecordBatch is not None:
        count = len(RecordBatch(data, False))
        assert not count or count == len(iter_batch(data))
    return iter_batch(data)


_FIELDS: Sequence[tuple[Callable[[str], object], type[Exception], bytes]] = (
    (pop.Handle.parse, ProtocolError, b"5 1700000000000 60000 0 0 b 1 17"),
    (pop.parse_starts, ProtocolError, b"0 1 5;1 2 7"),
    (pop.parse_offsets, ProtocolError, b"0 1 5,6,7;2 2 7"),
    (pop.parse_counts, ProtocolError, b"0 qo1%5 3;0 1 3"),
    (read_handle, ValueError, make_handle("orders", "b", 1700000000000, "7F000001").encode()),
    (ids.parse_offset_message_id, RecordError, b"7F00000100002A9F0000000000000011"),
    (ids.host_bytes, BadRequest, b"[::1]:10911"),
    (split_addr, ConnectFailed, b"[::1]:10911"),
    (parse_tags, FilterError, b"A || B"),
    (properties.parse, BadRequest, b"TAGS\x01A\x02KEYS\x01k1 k2\x02"),
)
"""Parsers of the text within fields, each with its own error."""


def _field(data: bytes) -> object:
    """The first byte selects the parser."""
    read, refusal, _ = _FIELDS[(data[0] if data else 0) % len(_FIELDS)]
    try:
        return read(text(data[1:]))
    except refusal:
        return None


_SOME = b"price\x0112\x02colour\x01red\x02a\x015\x02b\x01x\x02"


def _filter(data: bytes) -> object:
    """Parse the filter and evaluate it, since it must handle any properties."""
    test = parse_filter(text(data), "SQL92").test
    assert test is not None
    return [test(each) for each in (b"", _SOME, data)]


# --- between replicas, and in their logs

_ID = EntryId(7, 3, 0xAABBCCDD, 1000)
_WHO = {"sender": "n1", "to": "n0"}
_HELLO = {
    "cluster": "c",
    "group": "g",
    "id": "n1",
    "uuid": "u",
    "client": "10.0.0.1:1",
    "lineage": 1,
    "term": 2,
    "feature": 1,
    "members": 3,
    "starts": 1,
    "life": 1,
    "known": {"n0": ["u", 1, 1, 5]},
}
_MEMBERS = Membership(
    tuple(
        member_of(f"n{n}", rank=n, address=f"10.0.0.{n}:1", client_address=f"10.0.0.{n}:2", uuid="u") for n in range(3)
    ),
    detail=GroupDetail(lineage=9, segment_bytes=1 << 20),
)
_ENTRY = seal_entry(
    kind=EntryKind.MESSAGES, prev=START, term=4, lineage=9, commit_hint=0, records=[_packed()], control=b"control",
    record_count=1,
)  # fmt: skip
_MESSAGES = [
    AppendRequest(4, "n1", "n0", START, _ENTRY.id, commit=0, echo=5),
    AppendReply(
        term=4, match=7, rejected=-1, hint_index=1, hint_term=1, first_index=1, health=Health(0), incarnation=1, **_WHO
    ),
    Heartbeat(term=4, commit=3, round=9, echo=5, **_WHO),
    HeartbeatReply(term=4, round=9, health=Health(0), incarnation=1, **_WHO),
    VoteRequest(term=4, last=_ID, nonce=5, pre=True, transfer=False, resumes=False, **_WHO),
    VoteReply(term=4, nonce=5, pre=True, granted=True, sticky=False, **_WHO),
    CampaignNow(term=4, **_WHO),
]  # fmt: skip


def _peer(data: bytes) -> object:
    found = []
    for frame in codec.FrameReader().feed(data):
        header, body = codec.split_frame(frame)
        if isinstance(header[-1], dict):
            found.append(read_hello(header[-1]))
        found.append(codec.decode_message(header, body, "n1", "n0", _entries))
    return found


def _entries(body: memoryview) -> Any:
    try:
        return parse_entries(body)
    except EntryDamaged as error:
        raise codec.CodecError(str(error)) from None


def _peer_hello(data: bytes) -> object:
    us: Any = SimpleNamespace(address="10.0.0.2:1")
    return PeerTransport._parse_hello(us, memoryview(data))


def _entry(data: bytes) -> object:
    """Recompute the checksums first, to simulate a peer with corrupted memory."""
    if len(data) >= HEADER_BYTES:
        changed = bytearray(data)
        pack_into(">I", changed, HEADER_BYTES - 8, zlib.crc32(data[HEADER_BYTES:]))
        pack_into(">I", changed, HEADER_BYTES - 4, zlib.crc32(changed[: HEADER_BYTES - 4]))
        data = bytes(changed)
    return [(bytes(each.records), each.control) for each in parse_entries(data)]


_OPS = [
    ops.TopicPut(3, "orders", 8, 8, 6, 0, 0, False, {"a": "b"}),
    ops.GroupPut(4, "CG", {"retry": 16}),
    ops.OffsetsPut([(4, 3, 0, 17)]),
    ops.Reset(4, [(3, 0, 17)], "CG"),
    ops.ProducersPut([ops.ProducerRun(5, 1, 2, 3, 4, 5)]),
    ops.MembersPut(4, ("c1", "c2")),
    ops.LocksPut(4, "c1", [(3, 0)]),
    ops.FeatureLevel(2),
]


def _stored(data: bytes) -> object:
    """Parse blocks that have their own checksums, which must detect any corruption."""
    return SegmentHeader.parse(data), Snapshot.unpack(data)


# --- connections of other kinds


class _Wire:
    """A stream that delivers one case and accepts every response, without ever blocking."""

    peer = "10.0.0.9:1"
    local = "10.0.0.2:1"

    def __init__(self, data: bytes) -> None:
        self._data = data

    async def receive_some(self, max_bytes: int) -> bytes:
        data, self._data = self._data[:max_bytes], self._data[max_bytes:]
        return data

    async def send_all(self, data: bytes) -> None:
        pass

    async def aclose(self) -> None:
        pass

    async def connect(self, host: str, port: int) -> Any:
        return self


def _run(work: Coroutine[Any, Any, object]) -> object:
    """Run a coroutine that never blocks."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it waits for more than the stream")


async def _served(stream: Any) -> None:
    await stream.receive_some(65536)


_GATEWAY = Gateway(_served)
_PAGES = StatusPage({"/health": alive}, Access({}, required=True))


def _gateway(data: bytes) -> object:
    return _run(_GATEWAY.accept(_Wire(data)))  # type: ignore[arg-type]


def _status(data: bytes) -> object:
    return _run(_PAGES._handle(_Wire(data)))  # type: ignore[arg-type]


def _address_page(data: bytes) -> object:
    return _run(fetch_addresses(_Wire(data), "http://10.0.0.1/page"))  # type: ignore[arg-type]


def _websocket_samples() -> list[bytes]:
    client, server = WSConnection(ConnectionType.CLIENT), WSConnection(ConnectionType.SERVER)
    begin = client.send(Request(host="10.0.0.1", target="/", extra_headers=[(b"Origin", b"http://10.0.0.1")]))
    server.receive_data(begin)
    list(server.events())
    client.receive_data(server.send(AcceptConnection()))
    list(client.events())
    frame = encode(Command(code=34, body=b"body"))
    return [
        begin,
        begin + client.send(BytesMessage(data=frame)) + client.send(Ping()),
        client.send(BytesMessage(frame)),
    ]


_WEBSOCKET = _websocket_samples()


def _proxy_header(data: bytes) -> None:
    header = b""
    while (missing := proxy_protocol.missing_bytes(header)) and len(header) < len(data):
        header = data[: len(header) + missing]
    if not missing:
        proxy_protocol.parse_header(header)


def _websocket(data: bytes) -> object:
    """Start after the handshake, when a `WSConnection` behaves as a plain `Connection`."""
    opened = Codec(cast(WSConnection, Connection(ConnectionType.SERVER)))
    return opened.receive(data), opened.reply(), opened.failure


# --- files

_CONF = [
    b" listenPort=9876\nkvConfigPath=kv.json\nadminAllowFrom=10.0.0.1\n",
    b"# a comment\nbrokerName=b\nlistenPort : 10911\nfileReservedTime=48h\\\n\nenableDLegerCommitLog=true\n",
    b"dLegerPeers=n0-10.0.0.1:40911;n1-10.0.0.2:40911;n2-10.0.0.3:40911\ndLegerSelfId=n0\nadminAllowFrom=10.0.0.0/8\n",
    b'brokerName = "b"\nlistenPort = 10911\nnamesrvAddr = ["10.0.0.1:9876", "10.0.0.2:9876"]\n',
    b'innerClientAuthenticationCredentials={"accessKey":"brokers","secretKey":"s3cret-secret"}\nmaxMessageSize=4MiB\n',
    "brokerName=b\nlistenPort=1\ndeleteWhen=04\n".encode("utf-16"),
]
_KEYS = [key.encode() for key in broker.config._SPELLINGS]


def _configuration(data: bytes) -> object:
    try:
        content = decode(data)
    except ValueError:
        return None
    if content.startswith(" "):
        return namesrv.config.parse(content)
    return broker.config.parse_settings((read_toml if '"' in content else read_properties)(content))


def _lines(data: bytes) -> object:
    reader = LineReader()
    half = len(data) // 2
    return reader.feed(data[:half]) + reader.feed(data[half:]) + reader.end()


_ACL = (
    b"""globalWhiteRemoteAddresses: [10.10.103.*]
accounts:
- accessKey: RocketMQ
  secretKey: 12345678
  defaultTopicPerm: DENY
  topicPerms:
  - topicB=PUB|SUB
""",
    b'accounts:\n- {accessKey: admin, secretKey: "s3cret-admin", admin: true}\n',
)
_HTTP = (
    b"GET /health HTTP/1.1\r\nHost: 10.0.0.1\r\nAuthorization: Basic " + b64encode(b"orders:s3cret") + b"\r\n\r\n",
    b"GET / HTTP/1.0\r\n\r\n",
)
_SQL = (
    *(b"price > 10 AND colour = 'red'", b"a BETWEEN 1 AND 5 OR NOT (b IN ('x', 'y'))", b"a IS NOT NULL"),
    *(b"colour CONTAINS 'e' AND b STARTSWITH 'x'", b"-a < 3.5e2 AND TRUE", b"((a)) = 5 /* why */"),
)
_SQL_WORDS = (
    *(b" AND ", b" OR ", b" NOT ", b"(", b")", b"'", b" IN ", b" BETWEEN ", b" IS NULL", b"<>", b"<=", b"TRUE", b"-"),
    *(b"'x'", b"5", b"9223372036854775807", b"1e308", b"0x7F", b"5L", b"3.5", b"a", b"/*", b"*/", b",", b"NULL"),
)

PARSERS: Mapping[str, Parser] = {
    "frames": Parser(
        _stream, (ProtocolError,), [b"".join(len(each).to_bytes(4) + each for each in FRAMES[:3])], share=20
    ),
    "commands": Parser(decode_command, (ProtocolError,), FRAMES, share=40),
    "requests": Parser(_request, (ProtocolError,), FRAMES[:30], share=40),
    "headers": Parser(_header, (ProtocolError, ValueError), _numbered(HEADERS), share=30),
    "bodies": Parser(
        _body,
        (ProtocolError,),
        [*_numbered(BODIES), *((len(BODIES) + n).to_bytes(2) + each for n in range(8) for each in _JAVA)],
        share=30,
    ),
    "fastjson": Parser(fastjson.parse, (ProtocolError,), _JAVA, (b'{"$ref":"$"}', b"Set[", b"new Date(1)"), share=20),
    "registrations": Parser(
        _registration,
        (ProtocolError,),
        [
            zlib.decompress(
                RegisterBrokerBody.from_json(
                    b'{"filterServerList":[],"topicConfigSerializeWrapper":{"topicConfigTable":{"T":{"topicName":"T",'
                    b'"readQueueNums":4,"writeQueueNums":4,"perm":6,"attributes":{"+a":"b"}}}}}'
                ).compress(version)
            )
            for version in (400, 460)
        ],
    ),
    "atomic": Parser(
        atomic.decode_atomic,
        (ProtocolError,),
        [atomic.encode_atomic([atomic.AtomicMessage("orders", n, 0, 0, b"TAGS\x01A\x02", b"body") for n in range(2)])],
    ),
    "records": Parser(_records, (RecordError,), RECORDS, share=30),
    "messages": Parser(_messages, (RecordError,), RECORDS, share=20),
    "compressed": Parser(
        _expanded, (RecordError,), [b"\0" + _COMPRESSED[0][0], b"\1" + _COMPRESSED[1][0], b"\2" + _COMPRESSED[2][0]]
    ),
    "batches": Parser(
        _batch,
        (RecordError,),
        [encode_batch([BatchElement(flag=0, body=b"body", properties=b"TAGS\x01A\x02UNIQ_KEY\x017F\x02")] * 2)],
        share=30,
    ),
    "fields": Parser(
        _field, (), [bytes((n,)) + each[2] for n, each in enumerate(_FIELDS)], (b"\x01", b"\x02", b";", b",", b"qo"), 50
    ),
    "traces": Parser(
        trace.read_steps,
        (),
        [
            b"Pub\x011700000000000\x01R\x01PG\x01orders\x01id\x01A\x01k\x01h\x015\x013\x010\x01oid\x01true\x02",
            b"SubBefore\x011\x01R\x01CG\x01r\x01id\x010\x01k\x02SubAfter\x01r\x01id\x015\x01true\x01k\x010\x02",
        ],
        (b"\x01", b"\x02"),
        share=20,
    ),
    "filters": Parser(_filter, (FilterError,), _SQL, _SQL_WORDS, share=20),
    "peers": Parser(
        _peer,
        (codec.CodecError,),
        [
            codec.encode_frame(codec.encode_message(each), [_ENTRY.data] if isinstance(each, AppendRequest) else [])
            for each in _MESSAGES
        ]
        + [codec.encode_frame([2, "g", _HELLO])],
        share=30,
    ),
    "peer hellos": Parser(
        _peer_hello,
        (codec.CodecError,),
        [codec.encode_frame([1, {"v": 1, "from": "10.0.0.1:1", "to": "10.0.0.2:1", "groups": {"g": _HELLO}}])[4:]],
        share=20,
    ),
    "entries": Parser(_entry, (EntryDamaged,), [_ENTRY.data], share=30),
    "operations": Parser(
        ops.decode_payload, (ops.ControlError,), [ops.encode_payload(1700000000000, [each]) for each in _OPS], share=30
    ),
    "memberships": Parser(decode_membership, (MembershipDamaged,), [encode_membership(_MEMBERS, 5)], share=20),
    "stored blocks": Parser(
        _stored, (StoreRefused,), [SegmentHeader(9, 1 << 20, 1, 0, 0, 0).block()[:600], bytes(600)], share=20
    ),
    "strangers": Parser(
        sniff,
        (),
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x05\x01\x04\0\0\0\x01\x82\x86\x84\x41\x8a", *_HTTP],
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",),
        share=20,
    ),
    "proxy headers": Parser(
        _proxy_header,
        (ProtocolError,),
        [b"PROXY TCP6 ::1 ::2 1 2\r\n", proxy_protocol.V2 + b"\x21\x11\x00\x0c" + bytes(12)],
        (b"\r\n", b" ", b"TCP4", b"UNKNOWN"),
        share=20,
    ),
    "websocket": Parser(_websocket, (), _WEBSOCKET[2:], share=7),
    "websocket handshakes": Parser(_gateway, (), _WEBSOCKET[:2], (b"\r\n", b":"), share=2),
    "status pages": Parser(_status, (), _HTTP, (b"\r\n", b":"), share=2),
    "address pages": Parser(
        _address_page,
        (ConnectFailed,),
        [b"HTTP/1.1 200 OK\r\nContent-Length: 27\r\n\r\n10.0.0.1:9876;10.0.0.2:9876"],
        (b"\r\n", b":", b";"),
        share=2,
    ),
    "configuration": Parser(_configuration, (ConfigError,), _CONF, (b"\n", b"\\", *_KEYS), share=7),
    "lines": Parser(_lines, (ValueError,), _CONF, (b"\r", b"\n", b"\xff\xfe"), share=10),
    "accounts": Parser(lambda data: read_plain_acl(data.decode()), (ValueError,), _ACL, (b"&a", b"*a", b"- "), share=7),
    "name server values": Parser(
        KVConfig.decode, (ValueError,), [json.dumps({"configTable": {"NS": {"key": "value"}}}, indent=1).encode()]
    ),
}
if SendRun is not None:
    PARSERS = {
        **PARSERS,
        "compiled sends": Parser(_plain_send, (), FRAMES[:12], share=40),
        "compiled logins": Parser(_login, (ProtocolError,), FRAMES, share=30),
    }
