"""Headers for consumer offsets (14, 15), queue bounds and times (29 to 32), and resets and progress (220 to 223)."""

from __future__ import annotations

import msgspec

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "ConsumerStatusHeader",
    "EarliestStoreTimeHeader",
    "EarliestStoreTimeResponse",
    "GetMaxOffsetHeader",
    "GetMinOffsetHeader",
    "OffsetResponse",
    "QueryOffsetHeader",
    "ResetClientHeader",
    "ResetOffsetHeader",
    "SearchOffsetHeader",
    "UpdateOffsetHeader",
]


class ResetOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 222, tool to broker. The response is a table of the new offsets."""

    topic: str
    group: str
    timestamp: I64 = -1
    """Negative means the end of each queue."""
    is_force: bool = True
    """If false, reset only the queues whose offset would move backwards."""
    queue_id: I32 = -1
    """Negative means every queue."""
    offset: I64 | None = None
    """An explicit offset, instead of a timestamp."""
    reset_id: I64 | None = None
    """trimq: a random number, by which the broker recognises a request that is repeated after a failover."""


class ResetClientHeader(Header, frozen=True, kw_only=True):
    """Code 220, broker to client, oneway."""

    topic: str
    group: str
    timestamp: I64 = -1
    is_force: bool = True


class ConsumerStatusHeader(Header, frozen=True, kw_only=True):
    """Codes 223 (tool to broker) and 221 (broker to client)."""

    topic: str
    group: str
    client_addr: str = ""
    """For 223, the client id of one member. Empty means all members."""


class QueryOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 14. If no offset is committed, the response is code 22, or offset 0 while the queue is young."""

    consumer_group: str
    topic: str
    queue_id: I32
    set_zero_if_not_found: bool = True
    bname: str = ""


class OffsetResponse(Header, frozen=True, kw_only=True):
    """The response to 14, 29, 30 and 31."""

    quiet = frozenset({"provisional", "uncommitted"})

    offset: I64
    provisional: bool = False
    """trimq extension: the replica knows no leader, so a later response may be lower."""
    uncommitted: bool = False
    """trimq extension: the consumer group has no committed offset in this queue, and this is its start offset."""


class UpdateOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 15. A negative offset means that the client has nothing to commit, and is ignored."""

    quiet = frozenset({"set_back", "tool"})

    consumer_group: str
    topic: str
    queue_id: I32
    commit_offset: I64
    set_back: bool = msgspec.field(name="set", default=False)
    """trimq extension: this is a seek, so the offset applies even if it is lower than the stored one."""
    tool: bool = False
    """trimq extension: the sender does not read the queue, so the offset also applies after a reset."""
    queue_uid: I64 | None = None
    """trimq extension, as in a pull: the offset is rejected if the queue's identity differs."""
    bname: str = ""
    origin: str = ""
    """trimq extension: the client's address, if another replica group forwarded the request."""


class GetMaxOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 30. The response is the queue's end offset (exclusive)."""

    topic: str
    queue_id: I32
    committed: bool = True
    bname: str = ""


class GetMinOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 31."""

    topic: str
    queue_id: I32
    bname: str = ""


class SearchOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 29: find an offset by store time."""

    topic: str
    queue_id: I32
    timestamp: I64
    """Wall-clock time in milliseconds."""
    boundary_type: str = "LOWER"
    """`LOWER` finds the first offset stored at or after the time, and `UPPER` the last stored at or before it."""
    bname: str = ""


class EarliestStoreTimeHeader(Header, frozen=True, kw_only=True):
    """Code 32."""

    topic: str
    queue_id: I32
    bname: str = ""


class EarliestStoreTimeResponse(Header, frozen=True, kw_only=True):
    timestamp: I64
    """Wall-clock time in milliseconds, or -1 if the queue is empty."""
