"""Headers for reading messages: pull (11, 361), query by key (12), view by position (33), and their responses."""

from __future__ import annotations

from enum import IntFlag

import msgspec

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "NO_EPOCH",
    "OFFSET_RESET",
    "PullFlag",
    "PullHeader",
    "PullResponse",
    "QueryMessageHeader",
    "QueryMessageResponse",
    "ViewMessageHeader",
    "ViewMessageResponse",
]

NO_EPOCH = -1
"""The `log_epoch` of a reader that does not know its own yet."""
OFFSET_RESET = "OFFSET_RESET"
"""RocketMQ's status code for a pull that a reset redirects. It is sent as the remark of PULL_OFFSET_MOVED."""


class QueryMessageHeader(Header, frozen=True, kw_only=True):
    """Code 12. The response body contains the stored messages. If none are found, the code is 22."""

    topic: str
    key: str
    max_num: I32
    begin_timestamp: I64
    end_timestamp: I64
    unique_key: bool = msgspec.field(name="_UNIQUE_KEY_QUERY", default=False)
    """Whether the key is a unique id rather than one of KEYS. If so, `maxNum` is treated as 32."""
    index_type: str = ""
    last_key: str = ""
    bname: str = ""


class QueryMessageResponse(Header, frozen=True, kw_only=True):
    index_last_update_timestamp: I64 = 0
    index_last_update_phyoffset: I64 = 0


class ViewMessageHeader(Header, frozen=True, kw_only=True):
    """Code 33. The response body is one stored message."""

    offset: I64
    """The log position, taken from an offset message id."""
    more: str = ""
    """trimq extension: additional comma-separated positions.

    The response body has their messages in the same order, but the broker may return only some of them.
    """
    topic: str = ""
    bname: str = ""


class ViewMessageResponse(Header, frozen=True, kw_only=True):
    stored_at: str = ""
    """trimq extension: the addresses (`ip:port;...`) of all replicas that have the message at this position.

    The offset id may name any of them: the replica that stored the message, or the leader at the time of the lookup.
    """


class PullFlag(IntFlag):
    """Bits of a pull's `sysFlag`."""

    COMMIT_OFFSET = 1
    """Commit `commitOffset`."""
    SUSPEND = 2
    """Long polling: the request may be held until a message arrives."""
    SUBSCRIPTION = 4
    """Use this request's `subscription` and `expressionType` instead of those from the last heartbeat."""
    CLASS_FILTER = 8
    """Obsolete."""
    LITE_PULL = 16


class PullHeader(Header, frozen=True, kw_only=True):
    consumer_group: str
    topic: str
    queue_id: I32
    queue_offset: I64
    max_msg_nums: I32
    sys_flag: I32
    commit_offset: I64 = -1
    suspend_timeout_millis: I64 = 0
    subscription: str = ""
    sub_version: I64 = 0
    expression_type: str = "TAG"
    max_msg_bytes: I32 | None = None
    request_source: I32 | None = None
    queue_uid: I64 | None = None
    """trimq extension: the identity of the queue that the offset belongs to. 0 only requests the identity."""
    log_epoch: I64 | None = None
    """trimq extension: the log's epoch in which the reader reached the offset. -1 only requests the epoch."""
    inspect: bool | None = None
    """trimq extension: read even a topic or queue that is closed to consumers, as a query by key does."""
    bname: str = ""
    lo: bool | None = None
    """False if the owner of a logical queue is reading one physical queue."""
    origin: str = ""
    """trimq extension: the client's address, if another replica group forwarded the request."""


class PullResponse(Header, frozen=True, kw_only=True):
    """The response to a pull. Clients read the first four fields for each of the codes 0, 19, 20 and 21."""

    suggest_which_broker_id: I64 = 0
    next_begin_offset: I64
    min_offset: I64
    max_offset: I64
    """Exclusive."""
    offset_delta: I64 | None = None
    queue_uid: I64 | None = None
    """trimq extension, if requested: the queue's identity, which changes when the topic is recreated."""
    log_epoch: I64 | None = None
    """trimq extension, if requested: the epoch to send with the next offset."""
    topic_sys_flag: I32 | None = None
    group_sys_flag: I32 | None = None
    forbidden_type: I32 | None = None
