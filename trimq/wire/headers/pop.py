"""Headers of pop consumption: codes 200050 to 200055 and their answers."""

from __future__ import annotations

from collections.abc import Sequence

from trimq.errors import ProtocolError
from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "COUNT_MAX",
    "INIT_MAX",
    "INIT_MIN",
    "LARGE_COUNT_MAX",
    "REJECTED_MAX",
    "AckHeader",
    "BatchAckResponse",
    "ChangeInvisibleHeader",
    "ChangeInvisibleResponse",
    "NotificationHeader",
    "NotificationResponse",
    "PeekHeader",
    "PollingInfoHeader",
    "PollingInfoResponse",
    "PopHeader",
    "PopResponse",
]

INIT_MIN = 0
INIT_MAX = 1
COUNT_MAX = 32
"""The largest `max_msg_nums`."""
LARGE_COUNT_MAX = 1_024
"""The largest `count_max`."""
REJECTED_MAX = 1_000
"""Messages that the response to a batch acknowledgement can list."""


class PopHeader(Header, frozen=True, kw_only=True):
    """200050."""

    quiet = frozenset({"count_max", "expanded_max"})

    consumer_group: str
    topic: str
    queue_id: I32
    """-1: any queue."""
    max_msg_nums: I32
    invisible_time: I64
    poll_time: I64
    """Milliseconds that the request may be held."""
    born_time: I64 = 0
    init_mode: I32 = INIT_MAX
    """Where a group begins that has never read the queue."""
    exp_type: str = "TAG"
    exp: str = ""
    order: bool = False
    attempt_id: str = ""
    bname: str = ""
    own_queues: str = ""
    """trimq extension, with queue -1: any of these only, `,1,3,`. The others belong to members that pull."""
    own_retries: str = ""
    """The same for the consumer group's retry topic, which a pop otherwise leaves alone while a member pulls."""
    count_max: I32 = -1
    """trimq extension: replaces `max_msg_nums`, which stays within the 32 that other brokers accept."""
    expanded_max: I32 = -1
    """trimq extension: bytes of all messages together, decompressed. A larger or undecodable message comes alone."""
    origin: str = ""
    """trimq extension: the client's address, if another replica group forwarded the request."""


class PopResponse(Header, frozen=True, kw_only=True):
    """Clients read the first four on every answer; also the answer to a peek."""

    quiet = frozenset({"large_pops", "unacknowledged"})

    pop_time: I64 = 0
    invisible_time: I64 = 0
    revive_qid: I32 = 0
    rest_num: I64 = 0
    start_offset_info: str = ""
    msg_offset_info: str = ""
    order_count_info: str = ""
    unacknowledged: I32 = 0
    """trimq extension, when nothing was found: so many of the group's messages are out that a queue gives no more."""
    large_pops: bool = False
    """trimq extension, with messages: the broker honoured `count_max`."""


class AckHeader(Header, frozen=True, kw_only=True):
    """200051."""

    consumer_group: str
    topic: str
    """The topic in which the message lies, a retry topic perhaps."""
    queue_id: I32
    extra_info: str
    offset: I64
    bname: str = ""


class BatchAckResponse(Header, frozen=True, kw_only=True):
    """A trimq extension of the response to 200151."""

    rejected: str | None = None
    """The messages that were not acknowledged, as `,index:offset,` with the index into `acks`. Absent: not known."""

    @classmethod
    def of(cls, rejected: Sequence[Sequence[int]]) -> BatchAckResponse:
        """From the rejected offsets of each entry of the request."""
        if sum(map(len, rejected)) > REJECTED_MAX:
            return cls()
        return cls(rejected="," + "".join(f"{index}:{at}," for index, some in enumerate(rejected) for at in some))

    def read(self) -> set[tuple[int, int]] | None:
        """The (index, offset) pairs. Raises `ProtocolError`."""
        if self.rejected is None:
            return None
        try:
            return {(int(index), int(at)) for index, at in (row.split(":") for row in self.rejected.split(",") if row)}
        except ValueError:
            raise ProtocolError(f"rejected: {self.rejected[:80]!r} is no list of index:offset") from None


class ChangeInvisibleHeader(Header, frozen=True, kw_only=True):
    """200053."""

    consumer_group: str
    topic: str
    queue_id: I32
    extra_info: str
    offset: I64
    invisible_time: I64
    bname: str = ""
    suspend: bool | None = None
    """True: when that time is over, the message comes again without having used an attempt."""


class ChangeInvisibleResponse(Header, frozen=True, kw_only=True):
    pop_time: I64
    invisible_time: I64
    revive_qid: I32


class NotificationHeader(Header, frozen=True, kw_only=True):
    """200054: is there something to pop?"""

    consumer_group: str
    topic: str
    queue_id: I32
    poll_time: I64
    born_time: I64 = 0
    order: bool = False
    attempt_id: str = ""
    exp_type: str = ""
    exp: str = ""
    bname: str = ""


class NotificationResponse(Header, frozen=True, kw_only=True):
    has_msg: bool
    polling_full: bool = False


class PeekHeader(Header, frozen=True, kw_only=True):
    """200052: what a pop would give."""

    topic: str
    queue_id: I32
    max_msg_nums: I32
    consumer_group: str
    bname: str = ""


class PollingInfoHeader(Header, frozen=True, kw_only=True):
    """200055: how many pops are held."""

    consumer_group: str
    topic: str
    queue_id: I32
    bname: str = ""


class PollingInfoResponse(Header, frozen=True, kw_only=True):
    polling_num: I32
