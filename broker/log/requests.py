"""Requests to the log, as plain values, the errors that refuse them, and the frames that answer them.

Processors fill them from the wire, services of the broker from their own decisions. Nothing here knows how a request is
stored. Success is encoded at admission, refusals and failures when they happen.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from broker.metadata.ops import Op
from broker.replication.base import NO_LEADER, EntryFate, KnownLeader, ReplicatorError, Shortfall, WriteOutcome
from trimq.errors import BadRequest
from trimq.message.ids import host_bytes, offset_message_id
from trimq.remoting.server import Replies, ReplyTo
from trimq.wire.body.atomic import encode_places
from trimq.wire.codes import ResponseCode, SerializeType
from trimq.wire.command import decode, encode, encode_response
from trimq.wire.responses import encode_send_response, joined_ids, send_response_parts

__all__ = [
    "MARK_BYTES",
    "NO_HOST",
    "RECORD_BYTES",
    "OutcomeUnknown",
    "Placed",
    "ProducerSequence",
    "PutMessage",
    "Refused",
    "Response",
    "RunResponse",
    "SendResponses",
    "Sequenced",
    "born_host",
    "failure_frame",
    "illegal",
    "leader_ext",
    "plain_ok",
    "refusal_frame",
    "report_failure",
]

if TYPE_CHECKING:
    from broker.log.fast_path import RecordBatch
    from trimq.message.batch import BatchElement

    Elements = Sequence[BatchElement] | RecordBatch
    """The messages of one send."""


NO_HOST = bytes(8)
"""An unknown IPv4 address and port, as records store it."""
RECORD_BYTES: Final = 88 + 24 + 4
"""A record beside topic, body and properties, with IPv6 hosts."""
MARK_BYTES = 64
"""Upper bound of an op that `PutMessage.mark` makes."""

Placed = tuple[int, int, int]
"""Where a message was put: queue, queue offset, position. A `StoredAt` without its cost."""
Sequenced = tuple[int, int, int, int]
"""A `ProducerSequence`."""


class ProducerSequence(NamedTuple):
    """Where a send stands in the numbering of our own client (ext `pid`, `pe`, `ps`, `pf`)."""

    pid: int
    """The 16 hex digits as an unsigned 64-bit number."""
    epoch: int
    first: int
    floor: int
    """Everything below it is settled for this producer."""


@dataclass(slots=True)
class Response:
    """Where and how the answer to one request goes once its fate is known."""

    reply: ReplyTo
    opaque: int
    serialize: int
    """The form of the request's header (`SerializeType`): the answer takes the same."""
    oneway: bool = False
    """Nobody reads an answer: none is made."""
    is_trimq: bool = False
    """The client said HELLO: it understands codes from 9100 (NOT_STORED, OUTCOME_UNKNOWN)."""
    ok_frame: bytes | None = None
    """Sent on success instead of a send response (send-back, topic creation ...)."""
    failed: bool = False
    """`ok_frame` says that the request failed, though its message is stored: a client may send it again."""
    responded_ms: int | None = None
    """Wall time at which success was handed to the connection; −1: the client was told otherwise."""
    on_refusal: Callable[[Refused], bool] | None = None
    """Gets a refusal that comes after the admitting call has returned. True: it responds to the request itself."""


@dataclass(slots=True)
class RunResponse:
    """Where the answers to a run of sends go, all of one connection and with one form of header."""

    reply: ReplyTo
    opaques: Sequence[int]
    serialize: int
    is_trimq: bool
    responded_ms: int | None = None
    """As in `Response`."""
    failed: ClassVar[bool] = False


@dataclass(slots=True)
class PutMessage:
    """One message to store. Also the head of a batch, whose elements bring flag, body and properties of their own."""

    topic: bytes
    queue_id: int
    """As clients number the queues, so of a logical queue its logical number. Negative: any queue."""
    body: bytes | memoryview
    properties: bytes = b""
    flag: int = 0
    sys_flag: int = 0
    """The client's bits; host and multi-tag bits are set here, from the addresses and the topic."""
    born_ms: int = 0
    born_host: bytes = NO_HOST
    """Address and port: 8 bytes (IPv4) or 20 (IPv6)."""
    reconsume_times: int = 0
    prepared_offset: int = 0
    sequence: tuple[int, int, int, int] | None = None
    """A `ProducerSequence`, or a plain tuple of the same four numbers."""
    again: bool = False
    """The application sends the same message again after an unknown outcome: look its id up before storing."""
    new_id: bool = False
    """Its client gives every send a new unique id, so a known id means a retry, whatever the client was told."""
    own: bool = False
    """The broker's own append (retried, delayed, committed): never checked for duplicates, marked by op 8."""
    default_topic: bytes = b"TBW102"
    default_queues: int = 4
    mark: Callable[[int, int, int], Op] | None = None
    """Makes an op that belongs into the entry of this message, from its queue, queue offset and position. At most
    `MARK_BYTES` of CBOR. Not for batches."""
    transaction_id: str = ""
    """Goes into the send response when not empty."""
    recall_handle: str = ""
    """Goes into the send response when not empty."""
    response_queue: int | None = None
    """The queue that the response names, when that is not the one in which the message is stored."""
    producer_group: str = ""
    """Named in the log line that tells of a producer's first repeated message."""
    unit: bool = False
    """The producer runs in unit mode: a topic that its message creates is marked so."""
    relayed: bool = False
    """It came through the protocol that stores a send once across the move of a logical queue."""
    refusal: Refused | None = None
    """Raised instead of storing the message. A retry of one that is stored already still gets its first response."""


@dataclass(slots=True, eq=False)
class Refused(Exception):
    """The request is not stored and the client is told why: `code` is a response code."""

    code: int
    remark: str
    ext: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.remark} (code {self.code})"


class OutcomeUnknown(ReplicatorError):
    """What was asked for may or may not be in the log; `hint` says who may know."""

    def __init__(self, hint: KnownLeader = NO_LEADER) -> None:
        super().__init__("leadership ended before the change was committed: it may or may not take effect")
        self.hint = hint


_SHORT: Final = {
    Shortfall.FLUSH_DISK_TIMEOUT: int(ResponseCode.FLUSH_DISK_TIMEOUT),
    Shortfall.FLUSH_SLAVE_TIMEOUT: int(ResponseCode.FLUSH_SLAVE_TIMEOUT),
    Shortfall.SLAVE_NOT_AVAILABLE: int(ResponseCode.SLAVE_NOT_AVAILABLE),
}


class SendResponses:
    """Makes the success answers of sends. `store_host` is the address and port that records carry."""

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
        """The answer to a send whose messages lie at `places` (queue, queue offset, position); `head` may want more."""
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
        """The response to an atomic send whose messages lie at `places`."""
        body = encode_places([(queue, offset, offset_message_id(self._store_host, at)) for queue, offset, at in places])
        return encode_response(response.opaque, response.serialize, 0, {"dup": "1"} if duplicate else {}, "", body)


def plain_ok(response: Response) -> bytes:
    """Success without anything to say."""
    return response.ok_frame or encode_response(response.opaque, response.serialize, 0, {})


def leader_ext(leader: KnownLeader) -> dict[str, str]:
    """The fields by which any answer of ours may name the leader."""
    if not leader.addr:
        return {"leaderTerm": str(leader.term)} if leader.term else {}
    return {"leaderAddr": leader.addr, "leaderId": leader.leader_id, "leaderTerm": str(leader.term)}


def failure_frame(response: Response, outcome: WriteOutcome) -> bytes:
    """What a request is told whose entry was lost or whose fate is unknown.

    A foreign client hears codes after which it repeats the same message; its id makes that harmless.
    """
    if outcome.result is EntryFate.LOST:
        code = ResponseCode.NOT_STORED if response.is_trimq else ResponseCode.SERVICE_NOT_AVAILABLE
        remark = "not stored: leadership changed before the request was replicated"
    else:
        code = ResponseCode.OUTCOME_UNKNOWN if response.is_trimq else ResponseCode.SYSTEM_ERROR
        remark = "outcome unknown: not confirmed in time, it may be stored; repeat the same request"
    return encode_response(response.opaque, response.serialize, int(code), leader_ext(outcome.leader), remark)


def refusal_frame(response: Response, refused: Refused) -> bytes:
    """A refusal that is known only after the request's own call returned."""
    return encode_response(response.opaque, response.serialize, refused.code, refused.ext, refused.remark)


def report_failure(
    responses: Sequence[tuple[Response | RunResponse, bytes]], outcome: WriteOutcome, replies: Replies, now_ms: int
) -> None:
    """Hand every answer its frame, of an entry whose outcome is not OK."""
    add = replies.add
    for response, _ in responses:
        response.responded_ms = now_ms if outcome.result is EntryFate.SHORT else -1
    for response, frame in _one_by_one(responses):
        if outcome.result is EntryFate.SHORT:
            add(response.reply, _short(frame, outcome.shortfall))
        else:
            add(response.reply, failure_frame(response, outcome))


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


def _short(frame: bytes, shortfall: Shortfall) -> bytes:
    """The same answer with the code that says where the message is missing: it *is* stored, so the fields stand."""
    cmd = decode(frame[4:])
    cmd.code = _SHORT.get(shortfall, int(ResponseCode.SYSTEM_ERROR))
    cmd.remark = shortfall.value
    return encode(cmd)


def illegal(remark: str) -> Refused:
    """What is said to a message that cannot be stored as it is."""
    return Refused(ResponseCode.MESSAGE_ILLEGAL, remark)


@lru_cache(maxsize=16_384)
def born_host(peer: str) -> bytes:
    """A client's address as records carry it. Cached: a connection keeps its address."""
    try:
        return host_bytes(peer)
    except BadRequest:
        return NO_HOST  # not a network address: an in-memory link of a test
