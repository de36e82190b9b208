"""Sends a request to a client that is connected to another member of the replica group.

The request is sent with a client id to every reachable member. Each either passes it to the client (`serve`) or reports
that it has no such client. The first response from a client wins. The peer frames use the application channel:

    [5, number, client id, consumer group, timeout in ms]   body: the request (number 0: oneway)
    [6, number, code]                                       body: the response
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import trio

from broker.hooks import Component, background_task
from broker.replication.base import Replicator
from broker.replication.forwarding import Forwarder
from raft.codec import CodecError

__all__ = [
    "RELAY_REQUEST",
    "RELAY_RESPONSE",
    "RESPONDED",
    "SILENT",
    "UNKNOWN",
    "PeerRelay",
    "RelayRequest",
    "RelayResponse",
]


RELAY_REQUEST: Final = 5
RELAY_RESPONSE: Final = 6

RESPONDED: Final = 0
UNKNOWN: Final = 1
"""The client is not connected to this member."""
SILENT: Final = 2
"""The client is connected, but did not respond in time."""

OPEN_MAX: Final = 1024
"""Maximum number of queued requests from other members. Beyond it, the client is reported as unknown."""
MARGIN_S: Final = 0.3
"""Time allowed for the relay, in addition to the client's timeout."""
WITHIN_MAX_S: Final = 60.0


class RelayRequest(NamedTuple):
    """A request for a client, relayed between members."""

    client_id: str
    group: str
    """The consumer group, or "" to use any connection of the client."""
    within_s: float
    """The client's timeout, or 0 for a oneway request."""
    frame: bytes


class RelayResponse(NamedTuple):
    """The result of a relayed request."""

    code: int
    """`RESPONDED`, `UNKNOWN` or `SILENT`."""
    frame: bytes = b""


class _Pending:
    __slots__ = ("best", "done", "left")

    def __init__(self, members: set[str]) -> None:
        self.left = members
        self.best = RelayResponse(UNKNOWN)
        self.done = trio.Event()


class PeerRelay(Component):
    """Relays requests to other members, and serves theirs in `run`."""

    def __init__(self, replicator: Replicator, forwarder: Forwarder) -> None:
        self.serve: Callable[[RelayRequest], Awaitable[RelayResponse]] = _unknown_client
        """Set by the component that tracks the clients."""
        self._replicator = replicator
        self._forwarder = forwarder
        self._number = 0
        self._open: dict[int, _Pending] = {}
        self._send, self._receive = trio.open_memory_channel[tuple[str, int, RelayRequest]](OPEN_MAX)
        forwarder.channels[RELAY_REQUEST] = self._on_relay_request
        forwarder.channels[RELAY_RESPONSE] = self._on_relay_response

    async def request(self, request: RelayRequest) -> RelayResponse:
        """Return the first client response from another member, or else the most informative failure."""
        with self._track(self._members()) as (number, pending):
            for node in sorted(pending.left):
                if not self._put(node, number, request):
                    pending.left.discard(node)
            if pending.left:
                with trio.move_on_after(request.within_s + MARGIN_S):
                    await pending.done.wait()
            return pending.best

    def notify(self, request: RelayRequest) -> None:
        """Have every reachable member send the frame to the client, if it is connected there."""
        for node in sorted(self._members()):
            self._put(node, 0, request)

    @contextmanager
    def _track(self, members: set[str]) -> Iterator[tuple[int, _Pending]]:
        self._number += 1
        number = self._number
        pending = self._open[number] = _Pending(members)
        try:
            yield number, pending
        finally:
            del self._open[number]

    def _members(self) -> set[str]:
        forwarder, replicas = self._forwarder, self._replicator.replicas
        ids = [node for node, _ in (*replicas.voters, *replicas.learners)]
        return {node for node in ids if node != self._replicator.node_id and forwarder.reachable(node)}

    def _put(self, node: str, number: int, request: RelayRequest) -> bool:
        within_ms = round(request.within_s * 1000)
        return self._forwarder.send(
            node, [RELAY_REQUEST, number, request.client_id, request.group, within_ms], [request.frame]
        )

    def _on_relay_response(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        if len(fields) != 3 or type(fields[1]) is not int or type(fields[2]) is not int:
            raise CodecError("malformed relay response")
        pending = self._open.get(fields[1])
        if pending is None or node not in pending.left:
            return
        pending.left.discard(node)
        if fields[2] == RESPONDED:
            pending.best = RelayResponse(RESPONDED, bytes(body))
        elif fields[2] == SILENT and pending.best.code == UNKNOWN:
            pending.best = RelayResponse(SILENT)
        if pending.best.code == RESPONDED or not pending.left:
            pending.done.set()

    def _on_relay_request(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        if len(fields) != 5 or not all(type(each) is int for each in (fields[1], fields[4])):
            raise CodecError("malformed relay request")
        _, number, client_id, group, within_ms = fields
        if not isinstance(client_id, str) or not isinstance(group, str) or len(body) < 8:
            raise CodecError("malformed relay request")
        request = RelayRequest(client_id, group, min(within_ms / 1000, WITHIN_MAX_S), bytes(body))
        try:
            self._send.send_nowait((node, number, request))
        except trio.WouldBlock:
            self._send_response(node, number, RelayResponse(UNKNOWN))

    def _send_response(self, node: str, number: int, response: RelayResponse) -> None:
        if number:
            self._forwarder.send(
                node, [RELAY_RESPONSE, number, response.code], [response.frame] if response.frame else []
            )

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the requests of other members until cancelled."""

        async def one(node: str, number: int, request: RelayRequest) -> None:
            self._send_response(node, number, await self.serve(request))

        async with trio.open_nursery() as nursery:
            task_status.started()
            async for node, number, request in self._receive:
                nursery.start_soon(one, node, number, request)


async def _unknown_client(request: RelayRequest) -> RelayResponse:
    return RelayResponse(UNKNOWN)
