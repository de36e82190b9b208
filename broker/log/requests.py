"""Write requests as plain values, the errors that reject them, and their response frames.

Request handlers build them from the wire, and the broker's services build their own. This module does not know how a
request is stored. Success responses are encoded at admission, rejections and failures when they occur.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from broker.metadata.ops import Op
from broker.replication.base import EntryFate, KnownLeader, Settled, Shortfall, WriteOutcome
from trimq.errors import BadRequest
from trimq.message.ids import host_bytes, offset_message_id
from trimq.remoting.server import Replies, ReplyTo
from trimq.wire.body.atomic import encode_places
from trimq.wire.codes import ResponseCode, SerializeType
from trimq.wire.command import decode, encode, encode_response
from trimq.wire.reasons import Reason
from trimq.wire.responses import encode_send_response, joined_ids, send_response_parts

__all__ = [
    "MARK_BYTES",
    "NO_HOST",
    "RECORD_BYTES",
    "Placed",
    "ProducerSequence",
    "PutMessage",
    "Refusals",
    "Refused",
    "Response",
    "RunResponse",
    "SendResponses",
    "Sequenced",
    "born_host",
    "failure_frame",
    "illegal",
    "leader_ext",
    "no_such_queue",
    "plain_ok",
    "refusal_frame",
    "report_failure",
    "responding",
    "with_shortfall",
]

if TYPE_CHECKING:
    from broker.log.fast_path import RecordBatch
    from trimq.message.batch import BatchElement

    Elements = Sequence[BatchElement] | RecordBatch
    """The messages of one send."""


NO_HOST = bytes(8)
"""An unknown IPv4 address and port, as records store it."""
RECORD_BYTES: Final = 88 + 24 + 4
"""Size of a record with IPv6 hosts, without topic, body and properties."""
MARK_BYTES = 64
"""Upper bound on the size of an op that `PutMessage.mark` returns."""

Placed = tuple[int, int, int]
"""A message's (queue, queue offset, position). A plain tuple, which is cheaper than a `StoredAt`."""
Sequenced = tuple[int, int, int, int]
"""A `ProducerSequence` as a plain tuple."""


class ProducerSequence(NamedTuple):
    """The sequence numbers of a send from trimq's client (ext `pid`, `pe`, `ps`, `pf`)."""

    pid: int
    """The 16 hex digits as an unsigned 64-bit number."""
    epoch: int
    first: int
    floor: int
    """All of this producer's sequence numbers below this one are settled."""


@dataclass(slots=True)
class Response:
    """The destination and format of the response to one request, to be sent once its outcome is known."""

    reply: ReplyTo
    opaque: int
    serialize: int
    """The request's header format (`SerializeType`), which the response also uses."""
    oneway: bool = False
    """The client expects no response, so none is encoded."""
    is_trimq: bool = False
    """The client sent HELLO, so it understands the codes from 9100 (NOT_STORED, OUTCOME_UNKNOWN)."""
    ok_frame: bytes | None = None
    """Sent on success instead of a send response, for example for a send-back or a topic creation."""
    failed: bool = False
    """`ok_frame` reports a failure although the message is stored, so the client may retry."""
    responded_ms: int | None = None
    """The wall-clock time at which a success response was passed to the connection, or −1 after a failure response."""
    on_refusal: Callable[[Refused], bool] | None = None
    """Called with a rejection that occurs after the admitting call has returned. Returns True if it responds itself."""
    like_send: bool = False
    """`ok_frame` reports a shortfall in durability, as a send response does."""
    short_frame: bytes | None = None
    """Sent instead of `ok_frame` after such a shortfall."""

    def send(self, frame: bytes) -> None:
        """Respond now, unless the request was oneway."""
        if not self.oneway:
            self.reply.send(frame)


@dataclass(slots=True)
class RunResponse:
    """The destination of the responses to a run of sends that share a connection and a header format."""

    reply: ReplyTo
    opaques: Sequence[int]
    serialize: int
    is_trimq: bool
    responded_ms: int | None = None
    """As in `Response`."""
    failed: ClassVar[bool] = False


@dataclass(slots=True)
class PutMessage:
    """One message to store, or the head of a batch whose elements have their own flag, body and properties."""

    topic: bytes
    queue_id: int
    """The queue number that clients see, which for a logical queue is its logical number. Negative means any queue."""
    body: bytes | memoryview
    properties: bytes = b""
    flag: int = 0
    sys_flag: int = 0
    """The client's bits. Admission sets the host and multi-tag bits from the addresses and the topic."""
    born_ms: int = 0
    born_host: bytes = NO_HOST
    """Address and port: 8 bytes (IPv4) or 20 (IPv6)."""
    reconsume_times: int = 0
    prepared_offset: int = 0
    sequence: tuple[int, int, int, int] | None = None
    """A `ProducerSequence`, or a plain tuple of the same four numbers."""
    again: bool = False
    """The application is resending after an unknown outcome, so look up the id before storing the message."""
    new_id: bool = False
    """The client gives every send a new unique id, so a known id means a retry, whatever the first response was."""
    own: bool = False
    """Written by the broker itself (retried, delayed, committed). Never deduplicated, and marked by op 8."""
    default_topic: bytes = b"TBW102"
    default_queues: int = 4
    mark: Callable[[int, int, int], Op] | None = None
    """Builds an op for this message's entry from its queue, queue offset and position.

    The op may have at most `MARK_BYTES` of CBOR. Not supported for batches.
    """
    transaction_id: str = ""
    """Included in the send response if not empty."""
    recall_handle: str = ""
    """Included in the send response if not empty."""
    response_queue: int | None = None
    """The queue to report in the response, if it differs from the queue that stores the message."""
    producer_group: str = ""
    """Logged with the producer group's first duplicate."""
    unit: bool = False
    """The producer runs in unit mode. A topic that this message creates gets the unit flag."""
    relayed: bool = False
    """The send came through the protocol that deduplicates across the move of a logical queue."""
    refusal: Refused | None = None
    """Raised instead of storing the message. A retry of an already stored message still gets its first response."""


@dataclass(slots=True, eq=False)
class Refused(Exception):
    """The request is rejected and not stored. `code` is the response code for the client."""

    code: int
    remark: str
    ext: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.remark} (code {self.code})"


def no_such_queue(topic: str, number: int, count: int, kind: str = "queues") -> Refused:
    """Return the refusal that tells a client that its route is stale."""
    return Refused(
        ResponseCode.INVALID_PARAMETER,
        f"queueId {number} is out of range: topic {topic} has {kind} 0 to {count - 1}",
        Reason.NO_SUCH_QUEUE.ext,
    )


_SHORT: Final = {
    Shortfall.FLUSH_DISK_TIMEOUT: int(ResponseCode.FLUSH_DISK_TIMEOUT),
    Shortfall.FLUSH_SLAVE_TIMEOUT: int(ResponseCode.FLUSH_SLAVE_TIMEOUT),
    Shortfall.SLAVE_NOT_AVAILABLE: int(ResponseCode.SLAVE_NOT_AVAILABLE),
    Shortfall.NO_SLAVES: int(ResponseCode.SLAVE_NOT_AVAILABLE),
}


class SendResponses:
    """Encodes the success responses of sends. `store_host` is the address and port stored in records."""

    __slots__ = ("_prefix", "_region", "_store_host", "_trace_on", "parts")

    def __init__(self, store_host: bytes, region: str, *, trace_on: bool) -> None:
        self._prefix = store_host.hex().upper()
        self._store_host = store_host
        self._region = region
        self._trace_on = trace_on
        self.parts = [
            send_response_parts(self._prefix, region, trace_on=trace_on, serialize=serialize)
            for serialize in (SerializeType.JSON, SerializeType.ROCKETMQ)
        ]
        """The constant parts of a plain send's response, by serialize type."""

    def stored(
        self,
        response: Response,
        places: Sequence[tuple[int, int, int]],
        head: PutMessage | None = None,
        *,
        duplicate: bool = False,
    ) -> bytes:
        """Encode the response to a send stored at `places` (queue, queue offset, position). `head` may add fields."""
        if response.ok_frame is not None:
            return response.ok_frame
        queue_id, queue_offset, position = places[0]
        ids = "%s%016X" % (self._prefix, position)  # noqa: UP031  twice as fast
        if len(places) > 1:
            digits = struct.pack(f">{len(places)}Q", *[place[2] for place in places]).hex(" ", 8).upper()
            ids = joined_ids([self._prefix + each for each in digits.split()])
        return encode_send_response(
            response.opaque,
            response.serialize,
            ids,
            queue_id if head is None or head.response_queue is None else head.response_queue,
            queue_offset,
            transaction_id="" if head is None else head.transaction_id,
            region=self._region,
            trace_on=self._trace_on,
            dup=duplicate,
            recall_handle="" if head is None else head.recall_handle,
        )

    def atomic(self, response: Response, places: Sequence[Placed], *, duplicate: bool = False) -> bytes:
        """Encode the response to an atomic send stored at `places`."""
        body = encode_places([(queue, offset, offset_message_id(self._store_host, at)) for queue, offset, at in places])
        return encode_response(response.opaque, response.serialize, 0, {"dup": "1"} if duplicate else {}, "", body)


def plain_ok(response: Response) -> bytes:
    """Return the response's `ok_frame`, or else a success frame without fields."""
    return response.ok_frame or encode_response(response.opaque, response.serialize, 0, {})


def leader_ext(leader: KnownLeader) -> dict[str, str]:
    """Return the ext fields with which a response names the leader."""
    if not leader.addr:
        return {"leaderTerm": str(leader.term)} if leader.term else {}
    return {"leaderAddr": leader.addr, "leaderId": leader.leader_id, "leaderTerm": str(leader.term)}


def failure_frame(response: Response, outcome: WriteOutcome) -> bytes:
    """Encode the response to a request whose entry was lost or whose outcome is unknown.

    RocketMQ's clients get codes that make them retry the same message, which is then deduplicated by its id.
    """
    ext = leader_ext(outcome.leader)
    if outcome.result is EntryFate.LOST:
        ext |= Reason.NOT_LEADER.ext
        code = ResponseCode.NOT_STORED if response.is_trimq else ResponseCode.SERVICE_NOT_AVAILABLE
        remark = "not stored: leadership changed before the request was replicated"
    else:
        code = ResponseCode.OUTCOME_UNKNOWN if response.is_trimq else ResponseCode.SYSTEM_ERROR
        ext |= Reason.OUTCOME_UNKNOWN.ext
        remark = "outcome unknown: the request was not confirmed in time and may be stored; retry the same request"
    return encode_response(response.opaque, response.serialize, int(code), ext, remark)


def responding(response: Response) -> Settled:
    """Return a batch's callback that sends the response to a request without messages."""

    def notify(outcome: WriteOutcome, replies: Replies) -> None:
        is_ok = outcome.result is EntryFate.OK
        replies.add(response.reply, plain_ok(response) if is_ok else failure_frame(response, outcome))

    return notify


def refusal_frame(response: Response, refused: Refused) -> bytes:
    """Encode a rejection that occurred after the admitting call returned."""
    return encode_response(response.opaque, response.serialize, refused.code, refused.ext, refused.remark)


def report_failure(
    responses: Sequence[tuple[Response | RunResponse, bytes]], outcome: WriteOutcome, replies: Replies, now_ms: int
) -> None:
    """Queue the response frames for an entry whose outcome is not OK.

    Only a send's response reports a shortfall in durability. The client of any other request would take its code for a
    failure, although the request has taken effect.
    """
    add = replies.add
    for response, _ in responses:
        response.responded_ms = now_ms if outcome.result is EntryFate.SHORT else -1
    for response, frame in _one_by_one(responses):
        if outcome.result is not EntryFate.SHORT:
            add(response.reply, failure_frame(response, outcome))
        else:
            add(response.reply, with_shortfall(response, frame, outcome.shortfall))


def _one_by_one(responses: Iterable[tuple[Response | RunResponse, bytes]]) -> Iterator[tuple[Response, bytes]]:
    for response, frame in responses:
        if isinstance(response, Response):
            yield response, frame
            continue
        at = 0
        for opaque in response.opaques:
            end = at + 4 + int.from_bytes(frame[at : at + 4], "big")
            yield Response(response.reply, opaque, response.serialize, is_trimq=response.is_trimq), frame[at:end]
            at = end


def with_shortfall(response: Response, frame: bytes, shortfall: Shortfall) -> bytes:
    """Give a send's success response the code for `shortfall`. The message *is* stored, so its fields are kept."""
    if shortfall is Shortfall.NONE:
        return frame
    if response.ok_frame is not None and not response.like_send:
        return response.short_frame or frame
    cmd = decode(frame[4:])
    cmd.code = _SHORT.get(shortfall, int(ResponseCode.SYSTEM_ERROR))
    cmd.remark = shortfall.value
    if shortfall is not Shortfall.NO_SLAVES:
        cmd.ext |= Reason.UNCONFIRMED.ext
    return encode(cmd)


class Refusals:
    """Lets independent changes proceed although some are refused. Make each in a `with` block, then call `check`."""

    def __init__(self) -> None:
        self._first: Refused | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, Refused):
            self._first = self._first or error
        return isinstance(error, Refused)

    def check(self) -> None:
        """Raise the first refusal, if there was one."""
        if self._first is not None:
            raise self._first


def illegal(remark: str) -> Refused:
    """Return the error for a message that cannot be stored as it is."""
    return Refused(ResponseCode.MESSAGE_ILLEGAL, remark)


@lru_cache(maxsize=4_096)
def born_host(peer: str) -> bytes:
    """Return a client's address as records store it. Cached, because a connection keeps its address."""
    try:
        return host_bytes(peer)
    except BadRequest:
        return NO_HOST  # not a network address, such as an in-memory link in a test
