"""Each number in the table of limits is the code's."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import pytest

from broker.config import BrokerConfig
from broker.features import clients, long_poll
from broker.features.pop import choosing
from broker.filter import sql
from broker.log import batch
from broker.server import http_status
from broker.server.routes import Lanes
from broker.store import pulls
from trimq.message import compression, properties
from trimq.remoting import gateway
from trimq.remoting.server import Limits
from trimq.remoting.system import connection_limit
from trimq.wire.body import atomic, topic_config
from trimq.wire.command import MAX_HEADER_BYTES
from trimq.wire.frame import MAX_FRAME_BYTES

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "limits.md").read_text(encoding="utf-8")
LIMITS, CONFIG = Limits(), BrokerConfig()
LANES = Lanes.of(CONFIG.lane_queue)
MIB, KIB = 1 << 20, 1 << 10


def size(count: int) -> str:
    return f"{count // MIB} MiB" if not count % MIB else f"{count // KIB} KiB"


EXPECTED: dict[str, Sequence[str]] = {
    "connections": (f"{LIMITS.connections_max:,}", "512"),
    "from one address": ("half",),
    "not logged in; without accounts: without any request": ("half",),
    "until the first request": (f"{LIMITS.first_frame_s:g} s",),
    f"until a request that has begun is whole, or {size(LIMITS.half_frame_progress_bytes)} more of it have come": (
        f"{LIMITS.half_frame_s:g} s",
    ),
    "silence": (f"{LIMITS.idle_s:g} s",),
    "WebSocket handshakes at once": (f"{gateway.HANDSHAKES_MAX}, each {gateway.HANDSHAKE_S:g} s",),
    "HTTP pages at once": (f"{http_status.CONNECTIONS_MAX}, each {http_status.REQUEST_S:g} s",),
    "frame": (size(CONFIG.max_frame_bytes),),
    "header": (size(MAX_HEADER_BYTES),),
    "body of a message or batch": (size(CONFIG.max_message_bytes),),
    "properties of a message": (f"{properties.MAX_BYTES:,}",),
    "messages that are stored together": (f"{atomic.MESSAGES_MAX:,}",),
    "answers that a client has not read": (
        size(LIMITS.queued_high_bytes),
        f"closed at {size(LIMITS.queued_max_bytes)}",
    ),
    "unfinished requests and unread answers of all connections": (size(LIMITS.held_max_bytes),),
    "requests that wait for a worker": (
        f"{LANES.client._requests_max:,}",
        f"{LANES.disk._bytes_max // MIB} or {size(LANES.client._bytes_max)}",
        f"{LANES.query._requests_max:,}",
    ),
    "messages that wait for the disk or other replicas": (size(batch.QUEUED_BYTES_MAX),),
    "groups of one client": (f"{clients.GROUPS_PER_HEARTBEAT_MAX:,}",),
    "topics of one consumer in one group": (f"{clients.SUBSCRIPTIONS_MAX:,}",),
    "pulls that wait for a message": (f"{CONFIG.held_pulls_max:,}",),
    "of these on one connection": (f"{long_poll.PER_LINK_MAX:,}",),
    "pops that wait, on one connection": (f"{choosing.PER_LINK_MAX:,}",),
    "SQL filter": (f"{sql.LENGTH_MAX:,} characters, {sql.DEPTH_MAX} levels, {sql.LOOKS_MAX} looks",),
    "messages that a filter looks at for one answer": (f"{pulls.SCAN_UNITS}",),
    "body that a client expands": (size(compression.MAX_EXPANDED_BYTES),),
    "topics that a broker registers with a name server": (size(topic_config.MAX_EXPANDED_BYTES),),
}


def rows() -> dict[str, str]:
    found = re.findall(r"^\| ([^|]+) \| (.+) \|$", PAGE, re.MULTILINE)
    return {name: rest for name, rest in found if name != "limit"}


def test_the_table_has_these_limits() -> None:
    assert list(rows()) == list(EXPECTED)


@pytest.mark.parametrize("name", EXPECTED)
def test_the_number_is_the_codes(name: str) -> None:
    assert [part for part in EXPECTED[name] if part not in rows()[name]] == []


def test_what_follows_from_other_limits() -> None:
    assert LIMITS.per_address == LIMITS.strangers == LIMITS.connections_max // 2
    assert LIMITS.frame_max_bytes == CONFIG.max_frame_bytes == MAX_FRAME_BYTES
    assert connection_limit.__defaults__ == (512, LIMITS.connections_max)


def test_keys_are_those_of_the_configuration() -> None:
    named = set(re.findall(r"\| `(\w+)`", PAGE))
    keys = {each.metadata["key"] for each in BrokerConfig.__dataclass_fields__.values() if "key" in each.metadata}
    assert len(named) == 5
    assert named <= keys
