"""Headers of the name server: routes (105), registration (103, 104, 322), key-value configuration (100-102, 219)."""

from __future__ import annotations

import msgspec

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "ClusterInfoHeader",
    "DeleteKVHeader",
    "GetKVHeader",
    "GetKVListHeader",
    "GetKVResponse",
    "GetRouteHeader",
    "LogicalHeader",
    "PutKVHeader",
    "QueryDataVersionHeader",
    "QueryDataVersionResponse",
    "Recovery",
    "RegisterBrokerHeader",
    "RegisterBrokerResponse",
    "UnregisterBrokerHeader",
]


class ClusterInfoHeader(Header, frozen=True, kw_only=True):
    """Code 106. All fields are trimq extensions."""

    missing: bool = False
    """Also list the replica groups that have no registered replica left."""
    topic: str = ""
    """Limit that list to the groups that had this topic."""
    removed: bool = False
    """Also list the replica groups that have been removed."""
    cluster: str | None = None
    """The cluster that the client is looking for. If that is an alias, the response uses it as the cluster's name."""


class GetRouteHeader(Header, frozen=True, kw_only=True):
    topic: str
    accept_standard_json_only: bool | None = None
    logical: bool | None = None
    """trimq extension: the client supports `topicQueueMappingByBroker`."""
    key_map: bool | None = None
    """trimq extension: the client wants the queues of the replica groups that are down, which `logical` implies."""


class LogicalHeader(Header, frozen=True, kw_only=True):
    """Additional fields that any request for a logical queue may have."""

    lo: bool = True
    """False if the request comes from a broker and refers to one physical queue."""
    hops: int = 0
    """trimq extension: the number of brokers that have forwarded the request."""
    generation: int | None = None
    """trimq extension: the target mapping item, the only one that may store a send. -1 queries the open item."""


class RegisterBrokerHeader(Header, frozen=True, kw_only=True):
    """Code 103; the body is a `RegisterBrokerBody`."""

    broker_name: str
    broker_addr: str
    cluster_name: str
    ha_server_addr: str = ""
    broker_id: I64
    compressed: bool = False
    body_crc32: I32 = msgspec.field(name="bodyCrc32", default=0)
    """The CRC32 of the body as sent, without its sign bit. 0 disables the check."""
    heartbeat_timeout_millis: I64 | None = None
    enable_acting_master: bool | None = None


class RegisterBrokerResponse(Header, frozen=True, kw_only=True):
    """The master's addresses. Set only in the response to a slave."""

    ha_server_addr: str = ""
    master_addr: str = ""


class Recovery(Header, frozen=True, kw_only=True):
    """trimq's addition to a registration and its response, which fences the members that a recovery left behind."""

    lineage: I64 = 0
    term: I64 = 0
    recovered: I64 = 0
    """The term of the replica group's last forced recovery, or 0."""


class UnregisterBrokerHeader(Header, frozen=True, kw_only=True):
    """Code 104."""

    broker_name: str
    broker_addr: str
    cluster_name: str
    broker_id: I64


class QueryDataVersionHeader(UnregisterBrokerHeader, frozen=True, kw_only=True):
    """Code 322, with the broker's `DataVersion` as the body. It also counts as a heartbeat."""


class QueryDataVersionResponse(Header, frozen=True, kw_only=True):
    changed: bool


class PutKVHeader(Header, frozen=True, kw_only=True):
    namespace: str
    key: str
    value: str


class GetKVHeader(Header, frozen=True, kw_only=True):
    namespace: str
    key: str


class GetKVResponse(Header, frozen=True, kw_only=True):
    value: str = ""


class DeleteKVHeader(Header, frozen=True, kw_only=True):
    namespace: str
    key: str


class GetKVListHeader(Header, frozen=True, kw_only=True):
    namespace: str
