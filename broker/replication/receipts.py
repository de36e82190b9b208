"""Delivery receipts for forwarded sends from clients that use no sequence numbers.

To distinguish a retry from a deliberate resend, the leader needs to know whether the client received the first response
(`broker.log.resends`). Only the replica with the client's connection has that information. It records the responses
that were missed or late, and the leader queries it when a message id arrives a second time. Ordinary sends cause no
extra traffic between replicas.

    [QUERY, number, [[born host, born time, id hash], ...]]
    [REPORT, number, [receipt, ...]]

A receipt is `MISSED`, `BROKEN`, or the number of milliseconds that the client waited. It is 0 if that was less than
`RETRY_AFTER_MIN_MS`, or if this replica has no record of the send.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Protocol, TypeVar
from zlib import crc32

import trio

from broker.replication.errors import Overloaded
from raft.codec import CodecError
from raft.introduction import APP_0_3
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.requests import peek_code

if TYPE_CHECKING:
    from trimq.remoting.server import ReplyTo
    from trimq.wire.command import Command

__all__ = [
    "ANY_PEER",
    "BROKEN",
    "LOSS_MS",
    "MISSED",
    "QUERY",
    "QUERY_TIMEOUT_S",
    "REPORT",
    "RETRY_AFTER_MIN_MS",
    "ForwardedSend",
    "Query",
    "ReceiptLog",
    "Receipts",
    "SendId",
    "id_hashes",
    "send_id",
]

QUERY: Final = 7
REPORT: Final = 8

MISSED: Final = -1
"""The client has no acknowledgement: it disconnected, got "outcome unknown", or has waited too long."""
BROKEN: Final = -2
"""The client's connection broke, so its latest responses may be lost."""

RETRY_AFTER_MIN_MS: Final = 500
"""No client times out sooner than this on a live connection. RocketMQ's clients wait for 3 s."""
LOSS_MS: Final = 5_000
"""A client whose connection broke retries within this time after the response was written."""
QUERY_TIMEOUT_S: Final = 1.0
ANY_PEER: Final = ""

_MISSED_KEPT_S: Final = 60.0
_KEPT_MAX: Final = 65_536
_QUERIES_MAX: Final = 16_384
_BORN_FIELD: Final[Mapping[int, str]] = {
    RequestCode.SEND_MESSAGE: "bornTimestamp",
    RequestCode.SEND_MESSAGE_V2: "g",
    RequestCode.SEND_BATCH_MESSAGE: "g",
}

_UNIQUE_ID: Final = re.compile(rb"UNIQ_KEY(?:\x01|\\u0001)([\w-]{1,128})")

K = TypeVar("K")

SendId = tuple[bytes, int]
"""(born host, born time), available from both a request and a stored record. Unique only to the millisecond."""


def id_hashes(data: bytes) -> list[int]:
    """Return hashes of the unique ids in a property string or a request frame (header and batch elements)."""
    return [crc32(each) for each in _UNIQUE_ID.findall(data)]


def send_id(request: Command, born_host: bytes) -> SendId | None:
    """Return the id of a send without sequence numbers, or None for any other request."""
    field = _BORN_FIELD.get(request.code)
    if field is None or "pid" in request.ext:
        return None
    try:
        return born_host, int(request.ext[field][:20])
    except (KeyError, ValueError):
        return None  # the leader rejects it


class Query(NamedTuple):
    """A request for the receipt of one send."""

    node_id: str
    """The replica that forwarded it, or `ANY_PEER`."""
    send: SendId
    id_hash: int


@dataclass(slots=True, eq=False)
class ForwardedSend:
    """A send that awaits the leader's response."""

    id: SendId
    client: ReplyTo
    received_at: float
    frame: bytes
    _hashes: frozenset[int] | None = None

    @property
    def hashes(self) -> frozenset[int]:
        """The hashes of the send's message ids. Computed lazily, so ordinary sends never pay for it."""
        if self._hashes is None:
            self._hashes = frozenset(id_hashes(self.frame))
        return self._hashes


class _Expiring(Generic[K]):
    """A bounded table of receipts with a fixed lifetime."""

    def __init__(self, lifetime_s: float) -> None:
        self._lifetime_s = lifetime_s
        self._entries: OrderedDict[K, tuple[float, int]] = OrderedDict()

    def put(self, key: K, receipt: int) -> None:
        self._entries[key] = (trio.current_time() + self._lifetime_s, receipt)
        self._entries.move_to_end(key)
        if len(self._entries) > _KEPT_MAX:
            self._entries.popitem(last=False)

    def get(self, key: K) -> int:
        return self._entries.get(key, (0.0, 0))[1]

    def expire(self, now: float) -> None:
        entries = self._entries
        while entries and next(iter(entries.values()))[0] <= now:
            entries.popitem(last=False)


class ReceiptLog:
    """The outcome of the sends that this replica forwarded for its own clients."""

    def __init__(self) -> None:
        self._pending: dict[SendId, dict[ForwardedSend, None]] = {}
        self._hosts: dict[ReplyTo, bytes] = {}
        self._missed_or_late = _Expiring[tuple[SendId, int]](_MISSED_KEPT_S)
        self._broken = _Expiring[bytes](LOSS_MS / 1000)
        self._closed: dict[bytes, tuple[float, ReplyTo]] = {}
        """Connections that closed cleanly, with their expiry times.

        A later response, even to a request that this replica served itself, shows that a connection was closed with
        requests outstanding.
        """

    def forwarded(self, send: ForwardedSend) -> None:
        self._pending.setdefault(send.id, {})[send] = None
        if not send.client.closed:  # a request that was parked again may outlive its connection
            self._hosts[send.client] = send.id[0]

    def withdrawn(self, send: ForwardedSend) -> None:
        """Record that the send is no longer in flight to the leader."""
        del self._pending[send.id][send]
        if not self._pending[send.id]:
            del self._pending[send.id]

    def responded(self, send: ForwardedSend, response: bytes | None) -> None:
        """Record that the leader's response is being sent to the client. None means that there will be no response."""
        waited_ms = _waited_ms(send)
        if send.client.closed:  # it closed with requests outstanding, so it may have missed earlier responses too
            self._broken.put(send.id[0], BROKEN)
        missed = response is None or send.client.closed or peek_code(response[4:]) == ResponseCode.SYSTEM_ERROR
        if missed or waited_ms >= RETRY_AFTER_MIN_MS:
            for each in send.hashes:
                self._missed_or_late.put((send.id, each), MISSED if missed else waited_ms)

    def closed(self, client: ReplyTo) -> None:
        host = self._hosts.pop(client, None)
        if host is not None and client.lost:
            self._broken.put(host, BROKEN)
        elif host is not None:
            self._closed.pop(host, None)
            self._closed[host] = trio.current_time() + LOSS_MS / 1000, client

    def expire(self, now: float) -> None:
        self._missed_or_late.expire(now)
        self._broken.expire(now)
        for host in list(takewhile(lambda host: self._closed[host][0] <= now, self._closed)):
            del self._closed[host]

    def receipt(self, send: SendId, id_hash: int) -> int:
        for pending in self._pending.get(send, ()):
            if (pending.client.closed or _waited_ms(pending) >= RETRY_AFTER_MIN_MS) and id_hash in pending.hashes:
                return MISSED
        recorded = self._missed_or_late.get((send, id_hash))
        if recorded == MISSED:
            return MISSED
        if send[0] in self._closed and self._closed[send[0]][1].lost:
            return BROKEN
        return self._broken.get(send[0]) or recorded


def _waited_ms(send: ForwardedSend) -> int:
    return round((trio.current_time() - send.received_at) * 1000)


class PeerLinks(Protocol):
    """The links to the other replicas of the group."""

    def peers_from(self, app_version: int) -> Sequence[str]:
        """Return the connected replicas that know the frames of this version."""
        ...

    def flush(self) -> None:
        """Hand all queued responses to their links."""
        ...

    def send(self, node_id: str, fields: Sequence[Any]) -> bool: ...


Done = Callable[[Mapping[Query, int]], None]


@dataclass(slots=True)
class _Round:
    """The queries for one request."""

    waiting: dict[str, list[Query]]
    receipts: dict[Query, int]
    deadline: float
    done: Done


class Receipts:
    """Queries the receipts of other replicas, and reports this replica's."""

    def __init__(self, links: PeerLinks | None = None) -> None:
        self.log = ReceiptLog()
        self._links = links
        self._rounds: dict[int, _Round] = {}
        self._number = 0

    def fetch(self, queries: Collection[Query], done: Done) -> bool:
        """Call `done` with a receipt for each query, later and within `QUERY_TIMEOUT_S`.

        Returns False, and never calls `done`, when no replica can be queried. Raises `Overloaded`.
        """
        links = self._links
        if links is None:
            return False
        if len(self._rounds) >= _QUERIES_MAX:
            raise Overloaded(f"{_QUERIES_MAX} resends are already waiting for delivery receipts")
        links.flush()  # a queued response must not count as missed
        self._number += 1
        waiting: dict[str, list[Query]] = {}
        for node_id in links.peers_from(APP_0_3):
            own = [query for query in queries if query.node_id in (node_id, ANY_PEER)]
            if own and links.send(node_id, [QUERY, self._number, [[*query.send, query.id_hash] for query in own]]):
                waiting[node_id] = own
        if waiting:
            deadline = trio.current_time() + QUERY_TIMEOUT_S
            self._rounds[self._number] = _Round(waiting, dict.fromkeys(queries, 0), deadline, done)
        return bool(waiting)

    def tick(self, now: float) -> None:
        self.log.expire(now)
        while self._rounds:
            number, oldest = next(iter(self._rounds.items()))
            if oldest.deadline > now:
                break
            self._finish(number)

    def link_down(self, node_id: str) -> None:
        for number, each in list(self._rounds.items()):
            if each.waiting.pop(node_id, None) and not each.waiting:
                self._finish(number)

    def on_query(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        number, sends = _unpack(fields)
        if not all(isinstance(each, list) and [*map(type, each)] == [bytes, int, int] for each in sends):
            raise CodecError("malformed receipt query")
        assert self._links is not None, "the query came over a link"
        receipts = [self.log.receipt((host, born_ms), id_hash) for host, born_ms, id_hash in sends]
        self._links.send(node_id, [REPORT, number, receipts])

    def on_report(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        number, receipts = _unpack(fields)
        found = self._rounds.get(number)
        if found is None or node_id not in found.waiting:
            return
        if len(receipts) != len(found.waiting[node_id]) or not all(type(each) is int for each in receipts):
            raise CodecError("malformed receipt report")
        for query, receipt in zip(found.waiting.pop(node_id), receipts, strict=True):
            found.receipts[query] = found.receipts[query] or receipt
        if not found.waiting or all(found.receipts.values()):
            self._finish(number)

    def _finish(self, number: int) -> None:
        finished = self._rounds.pop(number)
        finished.done(finished.receipts)


def _unpack(fields: Sequence[Any]) -> tuple[int, list[Any]]:
    if len(fields) != 3 or type(fields[1]) is not int or not isinstance(fields[2], list):
        raise CodecError("malformed receipt frame")
    return fields[1], fields[2]
