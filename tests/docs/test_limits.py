"""The documented limits match the code."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import pytest

from broker.config import BrokerConfig
from broker.consuming import long_poll
from broker.consuming.lite.members import PER_CONNECTION_MAX
from broker.consuming.lite.requests import NAMES_MAX
from broker.consuming.members import clients
from broker.consuming.pop import waits
from broker.consuming.pop.acks import ACKS_MAX
from broker.consuming.push.requests import LOCKS_MAX
from broker.filter import sql
from broker.grpc.messages import DELIVERED_MAX_BYTES, GROUP_BYTES_MAX, USER_PROPERTIES_MAX
from broker.grpc.receiving import RESPONSE_BYTES
from broker.log import batch, metadata_ops
from broker.server import client_calls
from broker.server.worker_pool import WorkerPools
from broker.store import pulls
from namesrv import route_info
from trimq.grpc import calls, fields
from trimq.message import compression, properties, tags
from trimq.message.batch import ELEMENTS_MAX
from trimq.remoting import gateway, grpc_transport, request_limits, status_page
from trimq.remoting.request_limits import BODY_LIMITS
from trimq.remoting.server import ServerLimits
from trimq.remoting.system import connection_limit
from trimq.wire.body import atomic, heartbeat, registration
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import MAX_HEADER_BYTES
from trimq.wire.frame import MAX_FRAME_BYTES

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/limits.md").read_text(encoding="utf-8")
LIMITS, CONFIG = ServerLimits(), BrokerConfig()
POOLS = WorkerPools.of(CONFIG.pool_queue)
MIB, KIB = 1 << 20, 1 << 10


def size(count: int) -> str:
    return f"{count // MIB} MiB" if not count % MIB else f"{count // KIB} KiB"


def body(code: int) -> str:
    return f"{size(BODY_LIMITS[code].size)}, {BODY_LIMITS[code].values:,} values"


EXPECTED: dict[str, Sequence[str]] = {
    "connections": (f"{LIMITS.connections_max:,}", "512"),
    "connections from one address": ("half",),
    "unauthenticated connections; without accounts, those that have sent no request": ("half",),
    "bytes buffered for all unauthenticated connections": (size(LIMITS.unauthenticated_held_max_bytes),),
    "time until the first request": (f"{LIMITS.first_frame_s:g} s",),
    f"time to complete a partial request, or to send {size(LIMITS.half_frame_progress_bytes)} more of it": (
        f"{LIMITS.half_frame_s:g} s",
    ),
    "idle time": (f"{LIMITS.idle_s:g} s",),
    "concurrent WebSocket handshakes": (f"{gateway.HANDSHAKES_MAX}, each {gateway.HANDSHAKE_S:g} s",),
    "concurrent HTTP requests": (f"{status_page.CONNECTIONS_MAX}, each {status_page.REQUEST_S:g} s",),
    "frame": (size(CONFIG.max_frame_bytes),),
    "header": (size(MAX_HEADER_BYTES),),
    "fields of a header": (f"{request_limits.FIELDS_MAX};", f"{request_limits.NAME_MAX:,}"),
    "messages of a batch": (f"{ELEMENTS_MAX:,}",),
    "body of a message or batch": (size(CONFIG.max_message_bytes),),
    "properties of a message": (f"{properties.MAX_BYTES:,}",),
    "messages of an atomic send": (f"{atomic.MESSAGES_MAX:,}",),
    "unread responses of one client": (
        size(LIMITS.queued_high_bytes),
        f"closed at {size(LIMITS.queued_max_bytes)}",
    ),
    "partial requests and unread responses of all connections": (size(LIMITS.held_max_bytes),),
    "requests that wait for a worker": (
        f"{POOLS.client._requests_max:,}",
        f"{POOLS.disk._bytes_max // MIB} or {size(POOLS.client._bytes_max)}",
        f"{POOLS.query._requests_max:,}",
    ),
    "replies and queries that wait for one client": (
        size(client_calls.CLIENT_BYTES_MAX),
        size(client_calls.CALL_BYTES),
        size(client_calls.WAITING_BYTES_MAX),
    ),
    "messages that wait for the disk or other replicas": (size(batch.QUEUED_BYTES_MAX),),
    "heartbeat": (body(Code.HEART_BEAT),),
    "lock or unlock": (body(Code.LOCK_BATCH_MQ), f"{LOCKS_MAX:,}"),
    "batch acknowledgement": (body(Code.BATCH_ACK_MESSAGE), f"{ACKS_MAX:,}"),
    "list of topics, consumer groups, policies or lite subscriptions; relayed gRPC request": (
        body(Code.LITE_SUBSCRIPTION_CTL),
        body(Code.RELAY_GRPC_REQUEST),
        body(Code.UPDATE_AND_CREATE_TOPIC_LIST),
        body(Code.AUTH_CREATE_ACL),
    ),
    "consumer group, account, subscription check, queue move or recovery, topic registration, holds, redrive marks, "
    "catalog query, handover of keys": tuple(
        map(body, (Code.AUTH_CREATE_USER, Code.HOLD_QUEUES, Code.MARK_REDRIVEN, Code.GET_CATALOG))
    ),
    "poll of the directory": (size(BODY_LIMITS[Code.POLL_DIRECTORY].size),),
    "catalog merge, restored savepoint": (body(Code.MERGE_CATALOG), body(Code.RESTORE_CUT)),
    "static topic": (body(Code.UPDATE_AND_CREATE_STATIC_TOPIC),),
    "broker registration, queue handover": (f"{BODY_LIMITS[Code.REGISTER_BROKER].values:,}",),
    "broker configuration": (size(BODY_LIMITS[Code.UPDATE_BROKER_CONFIG].size),),
    "every other request that carries no message": (size(request_limits.DEFAULT_LIMIT.size),),
    "headers of a call": (size(grpc_transport.HEADERS_MAX_BYTES),),
    "request, decompressed": (size(calls.REQUEST_MAX_BYTES), *map(size, calls.LARGER_REQUESTS.values())),
    "protobuf fields of a request": (f"{fields.FIELDS_MAX:,}",),
    "entries of a send or acknowledgement": (f"{calls.ENTRIES_MAX:,}",),
    "user properties of a message; its message group": (f"{USER_PROPERTIES_MAX}; {GROUP_BYTES_MAX - 1} bytes",),
    "gzip bodies of one send, decompressed": ("maxMessageSize",),
    "messages of one receive, decompressed": (f"{RESPONSE_BYTES:,}",),
    "groups of one connection, or one gRPC client": (f"{heartbeat.GROUPS_MAX:,}",),
    "subscriptions of that connection or client": (
        f"{heartbeat.ALL_SUBSCRIPTIONS_MAX:,}",
        size(heartbeat.FILTER_TEXT_MAX),
    ),
    "names in a heartbeat": (f"{heartbeat.NAME_MAX} ", f"{heartbeat.CLIENT_ID_MAX:,}"),
    "tag filter": (f"{tags.EXPRESSION_MAX:,}", size(tags.EXPRESSION_BYTES_MAX), size(heartbeat.TAG_TEXT_MAX)),
    "topics of one consumer in one group": (f"{clients.SUBSCRIPTIONS_MAX:,}",),
    "lite topics in one change of subscriptions": (f"{NAMES_MAX:,}",),
    "lite subscriptions of one connection or gRPC client": (f"{PER_CONNECTION_MAX:,}",),
    "waiting pulls (long polling)": (f"{CONFIG.held_pulls_max:,}",),
    "waiting pulls on one connection": (f"{long_poll.PER_LINK_MAX:,}",),
    "waiting pops on one connection": (f"{waits.PER_LINK_MAX:,}",),
    "SQL filter": (f"{sql.LENGTH_MAX:,} characters, {sql.DEPTH_MAX} levels, {sql.LOOKUPS_MAX} lookups",),
    "messages that a filter scans for one response": (f"{pulls.SCAN_UNITS}",),
    "topics of a replica group, including retry and dead-letter topics": (f"{metadata_ops.TOPICS_MAX:,}",),
    "consumer groups of a replica group": (f"{metadata_ops.GROUPS_MAX:,}",),
    "topics at a name server, counted once for each replica group": (f"{route_info.TOPICS_MAX:,}",),
    "topic table for a name server of Apache RocketMQ, or of trimq up to 0.3": (size(MAX_FRAME_BYTES),),
    "body that a client decompresses": (size(compression.MAX_EXPANDED_BYTES),),
    "body that a broker decompresses for a gRPC consumer": (size(DELIVERED_MAX_BYTES),),
    "compressed topic table of a RocketMQ broker": (size(registration.MAX_EXPANDED_BYTES),),
}


def rows() -> dict[str, str]:
    found = re.findall(r"^\| ([^|]+) \| (.+) \|$", PAGE, re.MULTILINE)
    return {name: rest for name, rest in found if name != "limit"}


def test_the_table_has_these_limits() -> None:
    assert list(rows()) == list(EXPECTED)


@pytest.mark.parametrize("name", EXPECTED)
def test_documented_limits_match_the_code(name: str) -> None:
    assert [part for part in EXPECTED[name] if part not in rows()[name]] == []


def test_derived_limits() -> None:
    assert LIMITS.per_address == LIMITS.unauthenticated == LIMITS.connections_max // 2
    assert LIMITS.frame_max_bytes == CONFIG.max_frame_bytes == MAX_FRAME_BYTES
    assert connection_limit.__defaults__ == (512, LIMITS.connections_max)


def test_keys_are_those_of_the_configuration() -> None:
    named = set(re.findall(r"\| `(\w+)`", PAGE))
    keys = {each.metadata["key"] for each in BrokerConfig.__dataclass_fields__.values() if "key" in each.metadata}
    assert len(named) == 5
    assert named <= keys
