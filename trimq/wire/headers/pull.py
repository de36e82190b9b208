"""Headers of reading messages: pull (11, 361), query by key (12), view by position (33), and their answers."""

from __future__ import annotations

from enum import IntFlag

import msgspec

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "PullFlag",
    "PullHeader",
    "PullResponse",
    "QueryMessageHeader",
    "QueryMessageResponse",
    "ViewMessageHeader",
    "ViewMessageResponse",
]


class QueryMessageHeader(Header, frozen=True, kw_only=True):
    """Code 12. The body of the answer is the stored messages; none found is code 22."""

    topic: str
    key: str
    max_num: I32
    begin_timestamp: I64
    end_timestamp: I64
    unique_key: bool = msgspec.field(name="_UNIQUE_KEY_QUERY", default=False)
    """The key is a unique id, not one of KEYS; `maxNum` then counts as 32."""
    index_type: str = ""
    last_key: str = ""
    bname: str = ""


class QueryMessageResponse(Header, frozen=True, kw_only=True):
    index_last_update_timestamp: I64 = 0
    index_last_update_phyoffset: I64 = 0


class ViewMessageHeader(Header, frozen=True, kw_only=True):
    """Code 33. The body of the answer is one stored message."""

    offset: I64
    """Position in the log, from an offset message id."""
    more: str = ""
    """A trimq extension: further positions, separated by commas. The body holds as many of their messages as the broker
    chooses, in this order."""
    topic: str = ""
    bname: str = ""


class ViewMessageResponse(Header, frozen=True, kw_only=True):
    stored_at: str = ""
    """trimq extension: addresses of all replicas that have the message at this position, `ip:port;...`. Its offset id
    may name any of them: the one that stored it, or the leader when it was looked up."""


class PullFlag(IntFlag):
    """Bits of a pull's `sysFlag`."""

    COMMIT_OFFSET = 1
    """`commitOffset` is meant."""
    SUSPEND = 2
    """May be held until a message comes (long poll)."""
    SUBSCRIPTION = 4
    """`subscription` and `expressionType` of this very request count, not those of the last heartbeat."""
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
    """trimq extension: the identity of the queue that the offset belongs to; 0 only asks for it."""
    bname: str = ""
    lo: bool | None = None
    """False: the owner of a logical queue reads one physical queue."""
    origin: str = ""
    """trimq extension: the client's address, if another replica group forwarded the request."""


class PullResponse(Header, frozen=True, kw_only=True):
    """Clients read the first four fields on codes 0, 19, 20 and 21 alike."""

    suggest_which_broker_id: I64 = 0
    next_begin_offset: I64
    min_offset: I64
    max_offset: I64
    """Exclusive."""
    offset_delta: I64 | None = None
    queue_uid: I64 | None = None
    """trimq extension, if the request had the field: the queue's identity. It changes when the topic is recreated."""
    topic_sys_flag: I32 | None = None
    group_sys_flag: I32 | None = None
    forbidden_type: I32 | None = None
