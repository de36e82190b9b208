"""Headers of pop consumption: codes 200050 to 200055 and their responses."""

from __future__ import annotations

from collections.abc import Sequence

from trimq.errors import ProtocolError
from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "ABANDONED",
    "COUNT_MAX",
    "FAILED",
    "INIT_MAX",
    "INIT_MIN",
    "LARGE_COUNT_MAX",
    "REJECTED_MAX",
    "STARTED",
    "AckHeader",
    "BatchAckHeader",
    "BatchAckResponse",
    "CancelPopHeader",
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
STARTED = "started"
"""A handler may start with the message."""
ABANDONED = "abandoned"
"""The consumer cannot tell whether a handler has started. At its timeout, the message becomes a suspect."""
FAILED = "failed"
"""The message's handler has failed, which ends its delivery."""
REJECTED_MAX = 1_000
"""The maximum number of rejected messages that the response to a batch acknowledgement lists."""


class PopHeader(Header, frozen=True, kw_only=True):
    """Code 200050: pop messages."""

    quiet = frozenset({"count_max", "expanded_max", "max_attempts"})

    consumer_group: str
    topic: str
    queue_id: I32
    """-1 means any queue."""
    max_msg_nums: I32
    invisible_time: I64
    poll_time: I64
    """The long polling time in milliseconds."""
    born_time: I64 = 0
    init_mode: I32 = INIT_MAX
    """The start position of a consumer group that has never read the queue."""
    exp_type: str = "TAG"
    exp: str = ""
    order: bool = False
    attempt_id: str = ""
    bname: str = ""
    own_queues: str = ""
    """trimq extension: with queue -1, pop only from these queues (`,1,3,`). The rest belong to members that pull."""
    own_retries: str = ""
    """The same for the consumer group's retry topic, which a pop otherwise skips while any member pulls."""
    count_max: I32 = -1
    """trimq extension: overrides `max_msg_nums`, which stays within the 32 that other brokers accept."""
    expanded_max: I32 = -1
    """trimq extension: the limit on total decompressed bytes. A larger or undecodable message is returned alone."""
    max_attempts: I32 = -1
    """trimq extension: the consumer's own limit, if it is above the default limit of a consumer group."""
    origin: str = ""
    """trimq extension: the client's address, if another replica group forwarded the request."""
    reports_starts: bool | None = None
    """trimq extension: a timeout uses an attempt only after the consumer has sent `STARTED` for the message."""
    poller: str = ""
    """trimq extension: the id by which the consumer can cancel this request while it is held."""
    by_key: bool | None = None
    """trimq extension, with `order`: keep only each order key in order. The handles are then not marked as ordered."""
    member: str = ""
    """trimq extension: the id of the gRPC consumer whose filter this is."""


class CancelPopHeader(Header, frozen=True, kw_only=True):
    """Code 9093: end a consumer's held pop, which then gets an empty response."""

    consumer_group: str
    topic: str
    poller: str


class PopResponse(Header, frozen=True, kw_only=True):
    """The response to a pop or a peek. Clients read the first four fields of every response."""

    quiet = frozenset({"awaits_starts", "large_pops", "unacknowledged"})

    pop_time: I64 = 0
    invisible_time: I64 = 0
    revive_qid: I32 = 0
    rest_num: I64 = 0
    start_offset_info: str = ""
    msg_offset_info: str = ""
    order_count_info: str = ""
    unacknowledged: I32 = 0
    """trimq extension, in an empty response: the messages in flight, if their number blocks a queue."""
    large_pops: bool = False
    """trimq extension, in a non-empty response: the broker honoured `count_max`."""
    awaits_starts: bool = False
    """trimq extension, in a non-empty response: the broker honoured `reports_starts`."""
    returned: str = ""
    """trimq extension: the messages that their queue has delivered before, in the format of `msg_offset_info`."""
    suspects: str = ""
    """trimq extension: those of them with which a consumer has gone silent."""


class AckHeader(Header, frozen=True, kw_only=True):
    """Code 200051: acknowledge a message."""

    consumer_group: str
    topic: str
    """The topic that stores the message, which may be a retry topic."""
    queue_id: I32
    extra_info: str
    offset: I64
    bname: str = ""
    may_wait: bool = False
    """A trimq extension: no handler waits for the response, so the acknowledgement may wait for another write."""

    quiet = frozenset({"may_wait"})


class BatchAckHeader(Header, frozen=True, kw_only=True):
    """A trimq extension of 200151."""

    may_wait: bool = False
    """As in `AckHeader`."""

    quiet = frozenset({"may_wait"})


class BatchAckResponse(Header, frozen=True, kw_only=True):
    """A trimq extension of the response to 200151."""

    rejected: str | None = None
    """The messages that were not acknowledged, as `,index:offset,` with the index into `acks`. None if unknown."""

    @classmethod
    def of(cls, rejected: Sequence[Sequence[int]]) -> BatchAckResponse:
        """Create the response from the rejected offsets of each entry of the request."""
        if sum(map(len, rejected)) > REJECTED_MAX:
            return cls()
        return cls(rejected="," + "".join(f"{index}:{at}," for index, some in enumerate(rejected) for at in some))

    def read(self) -> set[tuple[int, int]] | None:
        """Return the rejected (index, offset) pairs, or None if unknown. Raises `ProtocolError`."""
        if self.rejected is None:
            return None
        try:
            return {(int(index), int(at)) for index, at in (row.split(":") for row in self.rejected.split(",") if row)}
        except ValueError:
            raise ProtocolError(f"rejected: {self.rejected[:80]!r} is not a list of index:offset") from None


class ChangeInvisibleHeader(Header, frozen=True, kw_only=True):
    """Code 200053: change a message's invisible time."""

    consumer_group: str
    topic: str
    queue_id: I32
    extra_info: str
    offset: I64
    invisible_time: I64
    bname: str = ""
    suspend: bool | None = None
    """If true, the redelivery after that time does not use up an attempt."""
    event: str = ""
    """trimq extension: `STARTED`, which leaves the invisible time as it is, `FAILED` or `ABANDONED`."""
    failure: str = ""
    """trimq extension: with `FAILED`, a `trimq.wire.body.jobs.FailureReport` as JSON."""


class ChangeInvisibleResponse(Header, frozen=True, kw_only=True):
    pop_time: I64
    invisible_time: I64
    revive_qid: I32


class NotificationHeader(Header, frozen=True, kw_only=True):
    """Code 200054: check whether there are messages to pop."""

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
    own_queues: str = ""
    """trimq extension, as in `PopHeader`."""
    origin: str = ""
    """trimq extension, as in `PopHeader`."""


class NotificationResponse(Header, frozen=True, kw_only=True):
    has_msg: bool
    polling_full: bool = False


class PeekHeader(Header, frozen=True, kw_only=True):
    """Code 200052: read the messages that a pop would return, without leasing them."""

    topic: str
    queue_id: I32
    max_msg_nums: I32
    consumer_group: str
    bname: str = ""


class PollingInfoHeader(Header, frozen=True, kw_only=True):
    """Code 200055: count the held pops."""

    consumer_group: str
    topic: str
    queue_id: I32
    bname: str = ""


class PollingInfoResponse(Header, frozen=True, kw_only=True):
    polling_num: I32
