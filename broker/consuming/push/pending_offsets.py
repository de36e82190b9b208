"""Collects the offsets that followers accepted without a leader, before a new leader serves offset queries.

A replica without a leader keeps offset updates as provisional (`leaderless.py`), and sends them to the next
leader as soon as it learns of one. That may be just after the leader has served its first offset query from applied
state alone, and a consumer that starts at that moment would receive messages that another has already finished. So a
new ready leader requests the provisional offsets from every reachable replica, commits them like any other update, and
serves offset queries only when all are applied. It stops waiting after 500 ms: an unresponsive replica can cause a
redelivery, but nothing worse.

The peer frames, on the application channel, are the request `[3, term]` and the response `[4, term, last?]`, whose body
is a CBOR array of `[consumer group, topic, queue, offset]`. The follower keeps its rows and also sends them itself,
which is harmless because updates are idempotent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

import cbor2
import trio

from broker.hooks import Component, leader_task, on_term_end
from broker.log.requests import Refused, Response
from broker.replication.base import NotLeading, Overloaded, Replicator
from broker.replication.forwarding import CodecError

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.replication.forwarding import Forwarder

__all__ = ["COLLECT_S", "REQUEST", "ROWS", "PendingCollector"]

log = logging.getLogger(__name__)

REQUEST: Final = 3
ROWS: Final = 4
COLLECT_S: Final = 0.5
"""How long a new leader waits for unresponsive replicas."""
CHUNK_ROWS: Final = 16_384
"""The maximum number of rows in one frame, about one or two megabytes."""

Row = tuple[str, str, int, int]


class PendingCollector(Component):
    """Both sides of the exchange: requests offsets as the new ready leader, and responds as a follower."""

    def __init__(
        self,
        admission: Admission,
        replicator: Replicator,
        forwarder: Forwarder,
        check_position: Callable[[tuple[str, str, int], int], None],
    ) -> None:
        self._check_position = check_position
        self._admission = admission
        self._replicator = replicator
        self._forwarder = forwarder
        self._complete = -1
        """The last term in which collection finished."""
        self._missing: set[str] = set()
        self._moved = trio.Event()
        self._entering = _Entering()
        forwarder.channels[REQUEST] = self._on_request
        forwarder.channels[ROWS] = self._on_response

    async def complete(self) -> None:
        """Wait until the other replicas' provisional offsets are applied here. Raises `NotLeading`."""
        while True:
            event = self._replicator.role
            if not event.ready:
                raise NotLeading(event.leader)
            if self._complete == event.term:
                return
            await self._moved.wait()

    # --- the new leader

    @leader_task
    async def run_term(self) -> None:
        """Collect the offsets once at the start of a term. Cancelled if the leader is deposed."""
        began, term = trio.current_time(), self._replicator.role.term
        self._entering = entering = _Entering()
        others = self._others()
        self._missing = set(others)
        for node in others:
            if not self._request(node, term):
                self._missing.discard(node)
        self._enter(self._admission.leader_term.provisional.take())
        with trio.move_on_after(COLLECT_S):
            while self._missing:
                await self._moved.wait()
        if entering.count:
            self._admission.leader_term.flush_offsets()
            await entering.wait()
        silent, self._missing = sorted(self._missing), set()
        self._complete = term
        self._note()
        if entering.count or silent:
            facts = {"term": term, "replicas": len(others), "silent": silent, "rows": entering.count}
            log.info("pending consumer offsets collected", extra={**facts, "took_s": trio.current_time() - began})

    @on_term_end
    def end_term(self) -> None:
        """Wake the callers of `complete`, so that they check the role again."""
        self._missing = set()
        self._note()

    def _others(self) -> list[str]:
        replicas, forwarder = self._replicator.replicas, self._forwarder
        ids = [node for node, _addr in (*replicas.voters, *replicas.learners)]
        return [node for node in ids if node != self._replicator.node_id and forwarder.reachable(node)]

    def _request(self, node: str, term: int) -> bool:
        return self._forwarder.send(node, [REQUEST, term])

    def _enter(self, rows: Iterable[Row]) -> None:
        for group, topic, queue, offset in rows:
            try:
                response = self._entering.one()
                self._check_position((group, topic, queue), offset)
                self._admission.commit_offset(group, topic, queue, offset, response=response)
            except (Refused, NotLeading, Overloaded):
                # The topic is unknown, or the offset is past the committed end. The update was never acknowledged.
                self._entering.send(b"")

    def _note(self) -> None:
        self._moved.set()
        self._moved = trio.Event()

    def _on_response(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        """Commit a replica's rows. Late ones are accepted too, as long as this replica is the leader."""
        if len(fields) != 3 or type(fields[1]) is not int or type(fields[2]) is not bool:
            raise CodecError("malformed pending offsets response")
        rows = _rows(body)
        if not self._admission.admitting:
            return
        self._enter(rows)
        if fields[2] and fields[1] == self._replicator.role.term and node in self._missing:
            self._missing.discard(node)
            self._note()

    # --- the follower

    def _on_request(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        if len(fields) != 2 or type(fields[1]) is not int or len(body):
            raise CodecError("malformed pending offsets request")
        # Flush parked updates first, so that an update from before the request cannot arrive after the response.
        self._forwarder.leader_changed()
        self._forwarder.flush()
        rows = self._admission.leader_term.provisional.rows()
        chunks = [rows[at : at + CHUNK_ROWS] for at in range(0, len(rows), CHUNK_ROWS)] or [[]]
        for number, chunk in enumerate(chunks, 1):
            self._forwarder.send(node, [ROWS, fields[1], number == len(chunks)], [cbor2.dumps(chunk)])


class _Entering:
    """A `ReplyTo` that counts the rows that are submitted but not applied yet."""

    peer = "0.0.0.0:0"
    local = "0.0.0.0:0"
    closed = lost = False

    def __init__(self) -> None:
        self.count = 0
        self._open = 0
        self._done = trio.Event()

    def one(self) -> Response:
        self.count += 1
        self._open += 1
        return Response(self, 0, 0)

    def send(self, frame: bytes) -> None:
        self._open -= _frames(frame) if frame else 1
        if self._open <= 0:
            self._done.set()
            self._done = trio.Event()

    async def wait(self) -> None:
        while self._open > 0:
            await self._done.wait()


def _frames(data: bytes) -> int:
    """Count the frames in `data`. The responses of one pass arrive concatenated."""
    count = at = 0
    while at < len(data):
        at += 4 + int.from_bytes(data[at : at + 4], "big")
        count += 1
    return count


def _rows(body: memoryview) -> list[Row]:
    try:
        raw: Any = cbor2.loads(bytes(body))  # Any: checked below
        rows = [(group, topic, queue, offset) for group, topic, queue, offset in raw]
    except (cbor2.CBORDecodeError, ValueError, TypeError) as problem:
        raise CodecError("malformed pending offsets from a replica") from problem
    for group, topic, queue, offset in rows:
        if not (type(group) is type(topic) is str and type(queue) is type(offset) is int):
            raise CodecError("malformed pending offsets from a replica")
    return rows
