"""Forwards leader-only requests to the leader at most once, or parks them while there is no leader.

The client's frame is sent as submitted over the peer link, with the client's address. The response returns as a frame
with the client's opaque, and is written unchanged to the client's connection. Requests of one connection keep their
order, because all parked requests are sent before newer ones and a link is FIFO.

    [REQUESTS, [[id, size, client address, address the client used], ...]]   body: the frames (id 0: oneway)
    [RESPONSES, [[id, size], ...]]                                           body: the frames
    [ABANDONED, [id, ...]]                                                   their clients have disconnected

Everything that arrives between two runs of the flush task is batched into one peer frame.

- A forwarded request is never forwarded again.
- If no leader is known, its link is down, or this replica is a leader whose view is not complete yet, the request is
  parked for the duration of an election (`park_s`), within byte limits. After that it is LOST. This hides elections
  from clients.
- If this replica was removed from its group, the request is LOST immediately, with the successor as the leader hint.
- If a link breaks after a request was handed to it, the outcome is UNKNOWN, never "not stored".
- For sends without sequence numbers, the forwarder records whether the client received the response (`receipts.py`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Protocol

import trio

from broker.hooks import Component, on_connection_closed
from broker.replication.base import EntryFate, KnownLeader, WriteOutcome
from broker.replication.receipts import QUERY, REPORT, ForwardedSend, Receipts, SendId
from raft.codec import CodecError
from raft.env import Signal
from raft.introduction import APP_0_4
from trimq.remoting.server import Replies, ReplyTo

__all__ = ["CodecError", "ForwardHost", "Forwarder", "Refusal"]

log = logging.getLogger(__name__)


REQUESTS = 1
RESPONSES = 2
ABANDONED = 11

PARK_S = 1.5
PARK_MAX_S = 2.5
"""Clients time out after 3 s, so they must learn before then that nothing was stored."""
PARKED_PER_CONNECTION_MAX_BYTES = 8 << 20
PARKED_MAX_BYTES = 64 << 20
IN_FLIGHT_MAX_BYTES = 16 << 20
RESPONSE_TIMEOUT_S = 15.0
"""A forwarded request with no response after this time is UNKNOWN. The leader settles its entries within 3 s."""
CHUNK_MAX_BYTES = 1 << 20
"""Maximum size of the forwarded frames in one peer frame, unless a single frame is larger."""


def park_s(election_ms: int) -> float:
    """Return the time to allow for an election: up to two election timeouts to detect the failure, then the vote."""
    return min(max(PARK_S, 3 * election_ms / 1000), PARK_MAX_S)


Refusal = Callable[[bytes, ReplyTo, WriteOutcome], "bytes | None"]
"""Builds the response to a request whose outcome is LOST or UNKNOWN. Returns None to send no response."""


class ForwardHost(Protocol):
    """The forwarder's interface to its replica group."""

    @property
    def admitting(self) -> bool:
        """Whether this replica is the leader and accepts requests."""
        ...

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader, even if its view is not complete yet."""
        ...

    @property
    def leader(self) -> KnownLeader: ...

    @property
    def gone(self) -> bool:
        """Whether this replica was removed from its group, so that no leader will contact it and waiting is futile."""
        ...

    def reachable(self, node_id: str) -> bool:
        """Return whether the link to the member is up."""
        ...

    def peers_from(self, app_version: int) -> Sequence[str]:
        """Return the reachable members that support this version of the application frames."""
        ...

    def send_app(self, node_id: str, fields: Sequence[Any], body: Sequence[bytes | memoryview]) -> bool:
        """Queue a frame on the link. Return False if the link is down or full."""
        ...


@dataclass(slots=True, eq=False)
class _Parked:
    frame: bytes
    reply: ReplyTo
    oneway: bool
    deadline: float
    forwarded: bool
    """Whether it arrived over a peer link. It is then served here or refused, never forwarded again."""
    send: ForwardedSend | None = None


@dataclass(slots=True, eq=False)
class _Sent:
    frame: bytes
    reply: ReplyTo
    node_id: str
    deadline: float
    send: ForwardedSend | None


class ForwardReply:
    """The reply channel of one request that another replica forwarded."""

    __slots__ = ("_epoch", "_forwarder", "_node_id", "_request", "local", "peer")

    def __init__(self, forwarder: Forwarder, node_id: str, epoch: int, request: int, peer: str, local: str) -> None:
        self.peer = peer
        self.local = local
        self._forwarder = forwarder
        self._node_id = node_id
        self._epoch = epoch
        self._request = request

    @property
    def closed(self) -> bool:
        return self.lost or (self._node_id, self._epoch, self._request) in self._forwarder._abandoned

    @property
    def lost(self) -> bool:
        return self._forwarder._epochs.get(self._node_id, 0) != self._epoch

    @property
    def forwarded_by(self) -> str:
        """The replica that has the client's connection."""
        return self._node_id

    def send(self, frame: bytes) -> None:
        if self._request:
            self._forwarder._respond(self._node_id, self._epoch, self._request, frame)


class _NullReply:
    """A reply channel that discards the responses to this replica's own requests."""

    peer = "0.0.0.0:0"
    local = "0.0.0.0:0"
    closed = lost = False

    def send(self, frame: bytes) -> None:
        """Discard the frame."""


_NULL_REPLY = _NullReply()


class _Outbox:
    """The frames to send to one node at the next flush."""

    __slots__ = ("requests", "responses")

    def __init__(self) -> None:
        self.requests: deque[tuple[int, _Parked]] = deque()
        self.responses: deque[tuple[int, bytes]] = deque()


class Forwarder(Component):
    """One replica's forwarder. `run` flushes; the group calls `tick`, `link_changed`, `leader_changed`, `on_frame`."""

    def __init__(self, host: ForwardHost, election_ms: int = 0) -> None:
        self.serve: Callable[[ReplyTo, Sequence[bytes]], None] = _not_serving
        """Set by the broker. Serves frames that were forwarded here, or parked until this replica became leader."""
        self.refusal: Refusal = _no_response
        """Set by the broker."""
        self.channels: dict[int, Callable[[str, Sequence[Any], memoryview], None]] = {}
        """Handlers of other frame kinds on this channel. They take (member, fields, body) and may raise CodecError."""
        self.receipts = Receipts(self)
        self.channels[QUERY] = self.receipts.on_query
        self.channels[REPORT] = self.receipts.on_report
        self.parked_bytes = 0
        self.in_flight_bytes = 0
        self._host = host
        self._park_s = park_s(election_ms)
        self._parked: deque[_Parked] = deque()
        self._parked_by: dict[ReplyTo, int] = {}
        self._sent: dict[int, _Sent] = {}
        self._abandoned: dict[tuple[str, int, int], float] = {}
        """The node, link epoch and id of requests whose clients have disconnected, with the time to forget them."""
        self._next_id = 1
        self._epochs: dict[str, int] = {}
        self._outboxes: dict[str, _Outbox] = {}
        self._wake = Signal()

    # requests of local clients

    def submit(self, frame: bytes, reply: ReplyTo, *, oneway: bool = False, send: SendId | None = None) -> bool:
        """Accept a leader-only request (the whole frame). On False, too much is pending: respond with SYSTEM_BUSY.

        The response is sent to `reply`, unless the request is oneway. `send` is the id under which to record its
        receipt.
        """
        now = trio.current_time()
        tracked = None if send is None else ForwardedSend(send, reply, now, frame)
        return self._take(_Parked(frame, reply, oneway, now + self._park_s, False, tracked))

    def notify(self, frame: bytes) -> None:
        """Send the leader a oneway request on this replica's own behalf, like a client request."""
        self.submit(frame, _NULL_REPLY, oneway=True)

    @on_connection_closed
    def closed(self, reply: ReplyTo) -> None:
        """Drop the parked requests of a closed client connection, and tell the leader about those it may hold."""
        self.receipts.log.closed(reply)
        abandoned: dict[str, list[int]] = {}
        for number, sent in self._sent.items():
            if sent.reply is reply and sent.send is None:
                abandoned.setdefault(sent.node_id, []).append(number)
        for node_id, numbers in abandoned.items():
            if node_id in self._host.peers_from(APP_0_4):
                self._host.send_app(node_id, [ABANDONED, numbers], ())
        if reply in self._parked_by:
            kept = [request for request in self._parked if request.reply is not reply]
            self.parked_bytes -= self._parked_by.pop(reply)
            self._parked = deque(kept)

    def _take(self, request: _Parked) -> bool:
        if not self._parked:
            node_id = self._target(request)
            if node_id is not None:
                return self._hand_over(request, node_id)
        if self._host.gone:
            self._refuse(request.frame, request.reply, request.oneway, EntryFate.LOST)
            return True
        size = len(request.frame)
        mine = self._parked_by.get(request.reply, 0)
        if mine + size > PARKED_PER_CONNECTION_MAX_BYTES or self.parked_bytes + size > PARKED_MAX_BYTES:
            return False
        self._parked.append(request)
        self._parked_by[request.reply] = mine + size
        self.parked_bytes += size
        return True

    def _target(self, request: _Parked) -> str | None:
        """Return the node id to forward the request to, "" to serve it here, or None to park it."""
        host = self._host
        if host.admitting:
            return ""
        leader = host.leader.leader_id
        if request.forwarded or host.leads or host.gone or not leader or not host.reachable(leader):
            return None
        return leader

    def _hand_over(self, request: _Parked, node_id: str) -> bool:
        if not node_id:
            self.serve(request.reply, (request.frame,))
            return True
        size = len(request.frame)
        if self.in_flight_bytes + size > IN_FLIGHT_MAX_BYTES:
            return False
        number = 0
        if not request.oneway:
            number = self._next_id
            self._next_id += 1
            deadline = trio.current_time() + RESPONSE_TIMEOUT_S
            self._sent[number] = _Sent(request.frame, request.reply, node_id, deadline, request.send)
            if request.send is not None:
                self.receipts.log.forwarded(request.send)
            self.in_flight_bytes += size
        self._outbox(node_id).requests.append((number, request))
        self._wake.set()
        return True

    def leader_changed(self) -> None:
        """Release parked requests in order, after a leader became known or reachable, or this replica admits."""
        parked = self._parked
        while parked:
            request = parked[0]
            if (request.forwarded and not self._host.leads) or self._host.gone:
                self._unpark()
                self._refuse(request.frame, request.reply, request.oneway, EntryFate.LOST)
                continue
            node_id = self._target(request)
            if node_id is None or (node_id and self.in_flight_bytes + len(request.frame) > IN_FLIGHT_MAX_BYTES):
                return
            self._unpark()
            self._hand_over(request, node_id)

    def _unpark(self) -> None:
        request = self._parked.popleft()
        size = len(request.frame)
        self.parked_bytes -= size
        left = self._parked_by[request.reply] - size
        if left:
            self._parked_by[request.reply] = left
        else:
            del self._parked_by[request.reply]

    def tick(self, now: float) -> None:
        """Time out parked requests, and forwarded requests that have no response."""
        while self._parked and self._parked[0].deadline <= now:
            request = self._parked[0]
            self._unpark()
            self._refuse(request.frame, request.reply, request.oneway, EntryFate.LOST)
        replies = Replies()
        while self._sent:
            number, sent = next(iter(self._sent.items()))
            if sent.deadline > now:
                break
            self._give_up(number, replies)
        replies.flush()
        self.receipts.tick(now)
        for request_id in list(takewhile(lambda key: self._abandoned[key] <= now, self._abandoned)):
            del self._abandoned[request_id]

    def link_changed(self, node_id: str, *, up: bool) -> None:
        """Handle a link that came up (release parked requests) or broke (its requests in flight are UNKNOWN)."""
        self._epochs[node_id] = self._epochs.get(node_id, 0) + 1
        if up:
            self.leader_changed()
            return
        outbox = self._outboxes.pop(node_id, None)
        unsent = outbox.requests if outbox is not None else deque()
        replies = Replies()
        again = []
        for number, request in unsent:  # never handed to the link, so they can still go elsewhere
            if number:
                self._forget(number)
            again.append(request)
        for number in [number for number, sent in self._sent.items() if sent.node_id == node_id]:
            self._give_up(number, replies)
        replies.flush()
        for request in reversed(again):
            self._parked.appendleft(request)
            self._parked_by[request.reply] = self._parked_by.get(request.reply, 0) + len(request.frame)
            self.parked_bytes += len(request.frame)
        self.receipts.link_down(node_id)

    def stop(self) -> None:
        """Fail all pending requests, because the group has stopped."""
        while self._parked:
            request = self._parked[0]
            self._unpark()
            self._refuse(request.frame, request.reply, request.oneway, EntryFate.LOST)
        replies = Replies()
        for number in list(self._sent):
            self._give_up(number, replies)
        replies.flush()

    def _forget(self, number: int) -> _Sent | None:
        sent = self._sent.pop(number, None)
        if sent is not None:
            self.in_flight_bytes -= len(sent.frame)
            if sent.send is not None:
                self.receipts.log.withdrawn(sent.send)
        return sent

    def _give_up(self, number: int, replies: Replies) -> None:
        sent = self._forget(number)
        if sent is not None:
            if sent.send is not None:
                self.receipts.log.responded(sent.send, None)
            response = self.refusal(sent.frame, sent.reply, WriteOutcome(EntryFate.UNKNOWN, self._hint))
            if response is not None:
                replies.add(sent.reply, response)

    def _refuse(self, frame: bytes, reply: ReplyTo, oneway: bool, result: EntryFate) -> None:
        if not oneway:
            response = self.refusal(frame, reply, WriteOutcome(result, self._hint))
            if response is not None:
                reply.send(response)

    @property
    def _hint(self) -> KnownLeader:
        return self._host.leader

    # the peer link

    async def run(self) -> None:
        """Flush once per wake-up, until cancelled."""
        while True:
            await self._wake.wait()
            self.flush()

    def flush(self) -> None:
        """Hand all queued requests and responses to the links."""
        for node_id in sorted(self._outboxes):
            outbox = self._outboxes[node_id]
            while outbox.requests:
                self._flush_requests(node_id, outbox.requests)
            while outbox.responses:
                self._flush_responses(node_id, outbox.responses)

    def reachable(self, node_id: str) -> bool:
        """Return whether the link to the member is up."""
        return self._host.reachable(node_id)

    def peers_from(self, app_version: int) -> Sequence[str]:
        """Return the reachable members that know the frames of this version."""
        return self._host.peers_from(app_version)

    def send(self, node_id: str, fields: Sequence[Any], body: Sequence[bytes] = ()) -> bool:
        """Send a frame of one of the `channels` to a member. Return False if the link is down or full."""
        return self._host.send_app(node_id, fields, body)

    def _flush_requests(self, node_id: str, queue: deque[tuple[int, _Parked]]) -> None:
        heads: list[list[Any]] = []
        body: list[bytes] = []
        size = 0
        while queue and (not body or size + len(queue[0][1].frame) <= CHUNK_MAX_BYTES):
            number, request = queue.popleft()
            heads.append([number, len(request.frame), request.reply.peer, request.reply.local])
            body.append(request.frame)
            size += len(request.frame)
        if not self._host.send_app(node_id, [REQUESTS, heads], body):
            replies = Replies()
            for head in heads:
                self._give_up(head[0], replies)
            replies.flush()

    def _flush_responses(self, node_id: str, queue: deque[tuple[int, bytes]]) -> None:
        heads: list[list[int]] = []
        body: list[bytes] = []
        size = 0
        while queue and (not body or size + len(queue[0][1]) <= CHUNK_MAX_BYTES):
            number, frame = queue.popleft()
            heads.append([number, len(frame)])
            body.append(frame)
            size += len(frame)
        self._host.send_app(node_id, [RESPONSES, heads], body)

    def _outbox(self, node_id: str) -> _Outbox:
        outbox = self._outboxes.get(node_id)
        if outbox is None:
            outbox = self._outboxes[node_id] = _Outbox()
        return outbox

    def _respond(self, node_id: str, epoch: int, number: int, frame: bytes) -> None:
        if self._epochs.get(node_id, 0) == epoch:  # otherwise the request id belongs to an earlier session
            self._outbox(node_id).responses.append((number, frame))
            self._wake.set()

    def on_frame(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        """Process a member's frame on the application channel. Raises CodecError."""
        other = self.channels.get(fields[0]) if fields and type(fields[0]) is int else None
        if other is not None:
            other(node_id, fields, body)
            return
        if len(fields) != 2 or not isinstance(fields[1], list):
            raise CodecError("malformed forwarding frame")
        kind, heads = fields
        if kind == REQUESTS:
            self._on_requests(node_id, _split(heads, body, 4))
        elif kind == RESPONSES:
            self._on_responses(node_id, _split(heads, body, 2))
        elif kind == ABANDONED and all(type(number) is int for number in heads):
            epoch, until = self._epochs.get(node_id, 0), trio.current_time() + RESPONSE_TIMEOUT_S
            self._abandoned.update({(node_id, epoch, number): until for number in heads})
        else:
            raise CodecError(f"unknown forwarding frame kind {kind!r:.20}")

    def _on_requests(self, node_id: str, requests: list[tuple[list[Any], bytes]]) -> None:
        epoch = self._epochs.get(node_id, 0)
        deadline = trio.current_time() + PARK_S  # this replica is already elected
        for head, frame in requests:
            number, _size, peer, local = head
            if not isinstance(peer, str) or not isinstance(local, str):
                raise CodecError("a forwarded request has no client address")
            reply = ForwardReply(self, node_id, epoch, number, peer, local)
            request = _Parked(frame, reply, number == 0, deadline, True)
            if not (self._host.admitting or self._host.leads) or not self._take(request):
                self._refuse(frame, reply, request.oneway, EntryFate.LOST)

    def _on_responses(self, node_id: str, responses: list[tuple[list[Any], bytes]]) -> None:
        replies = Replies()
        for head, frame in responses:
            sent = self._sent.get(head[0])
            if sent is not None and sent.node_id == node_id:
                self._forget(head[0])
                if sent.send is not None:
                    self.receipts.log.responded(sent.send, frame)
                replies.add(sent.reply, frame)
        replies.flush()
        if self._parked:
            self.leader_changed()


def _split(heads: list[Any], body: memoryview, length: int) -> list[tuple[list[Any], bytes]]:
    """Split a body into the frames that the headers declare. Raises CodecError."""
    parts: list[tuple[list[Any], bytes]] = []
    at = 0
    for head in heads:
        if not isinstance(head, list) or len(head) != length:
            raise CodecError("malformed header in a forwarding frame")
        number, size = head[0], head[1]
        if type(number) is not int or type(size) is not int or number < 0 or size < 4 or at + size > len(body):
            raise CodecError("a header in a forwarding frame does not match the body")
        parts.append((head, bytes(body[at : at + size])))
        at += size
    if at != len(body):
        raise CodecError("the body of a forwarding frame is longer than its headers declare")
    return parts


def _not_serving(reply: ReplyTo, frames: Sequence[bytes]) -> None:
    log.error("a forwarded request arrived before the broker was ready to serve it")


def _no_response(frame: bytes, reply: ReplyTo, outcome: WriteOutcome) -> bytes | None:
    return None
