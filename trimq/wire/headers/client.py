"""Headers for group membership: unregister (35), consumer list (38) and change notification (40), and leader hints.

Heartbeats (34) are bodies; only their response has header fields.

A leader hint is a trimq extension: three ext fields that may appear in any response of a replica and identify the
leader of its group. A client follows a hint only if its term is at least the newest that it has seen for that group.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Self
from zlib import crc32

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.headers.base import I64, Header

__all__ = [
    "ALL_TOPICS",
    "ConsumerListHeader",
    "HeartbeatResponse",
    "HelloHeader",
    "LeaderHint",
    "NotifyIdsChangedHeader",
    "RoutesChangedHeader",
    "UnregisterClientHeader",
]


class LeaderHint(Header, frozen=True, kw_only=True):
    leader_addr: str
    """The leader's `ip:port` for clients."""
    leader_id: str = ""
    leader_term: I64

    @classmethod
    def find(cls, ext: Mapping[str, str]) -> Self | None:
        """Return the hint in a response's ext fields, or None if it is missing or invalid."""
        if "leaderAddr" not in ext:
            return None
        try:
            return cls.from_ext(ext)
        except ProtocolError:
            return None


class HeartbeatResponse(Header, frozen=True, kw_only=True):
    """The response to 34. Java 5.x reads the first two fields; other clients ignore them."""

    heartbeat_v2: bool = msgspec.field(name="IS_SUPPORT_HEART_BEAT_V2", default=True)
    sub_change: bool = msgspec.field(name="IS_SUB_CHANGE", default=True)
    conflicts: str | None = None
    """trimq extension: a JSON object that describes subscription conflicts in the client's consumer groups."""
    clashes: str | None = None
    """trimq extension: a JSON object that lists the functions of those groups whose members run different tasks."""


class UnregisterClientHeader(Header, frozen=True, kw_only=True):
    """Code 35: a client leaves one group."""

    client_id: str = msgspec.field(name="clientID")
    producer_group: str = ""
    consumer_group: str = ""


class ConsumerListHeader(Header, frozen=True, kw_only=True):
    """Code 38. The response is a `ConsumerIdList`, or code 1 if the consumer group has no members."""

    consumer_group: str


ALL_TOPICS = "*"


class NotifyIdsChangedHeader(Header, frozen=True, kw_only=True):
    """Code 40, broker to client, oneway: rebalance now."""

    consumer_group: str
    refetch: str | None = None
    """trimq's: a topic or `ALL_TOPICS`, whose prefetched messages must be fetched again before they may start."""


class HelloHeader(Header, frozen=True, kw_only=True):
    """Code 9000, from a client that sends no body."""

    client: str = ""
    features: str = ""
    """Separated by commas."""


class RoutesChangedHeader(Header, frozen=True, kw_only=True):
    """Code 9122, broker to client."""

    topics: str = ""
    """The CRC-32 of each changed topic's name, with spaces between them."""

    @classmethod
    def of(cls, names: Iterable[str]) -> RoutesChangedHeader:
        return cls(topics=" ".join(str(crc32(name.encode())) for name in names))

    def among(self, names: Iterable[str]) -> list[str]:
        """Return those of these topics that may have changed."""
        listed = set(self.topics.split())
        return [name for name in names if str(crc32(name.encode())) in listed]
