"""The server side of remoting connections, on Trio.

Each connection has a *reader* task. It splits the received data into frames, passes them to the service in synchronous
calls, and sends the responses. If the socket cannot accept them immediately, a *writer* task sends the rest. In a
burst, connections take turns (`trimq.remoting.pacing`). A request never gets its own task. One that must wait, for a
commit or in a long poll, becomes an entry in one of the service's tables, and the service calls `Connection.send`
later.

`ServerLimits` bounds the cost of one client. Unread responses pause reading from that client. A stalled frame, idleness
or garbage closes its connection, and a client of another protocol is rejected with an explanation. The log messages for
these events are rate-limited. A request whose header is too long gets an error and is skipped.

A connection that starts with the HTTP/2 preface is served as gRPC, if a gRPC service is configured
(`trimq.remoting.grpc_transport`). The same limits apply.

As in RocketMQ's NettyRemotingServer, frames may be up to 16 MiB, and connections are closed after 120 s of idleness.
`bench/` measures the single-pass design.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import trio

from trimq.env import BROKEN, Network, Stream, TaskStatus
from trimq.errors import FrameTooLarge, ProtocolError
from trimq.logs import ThrottledLog
from trimq.remoting.listening import Descriptors, ServerLimits, host_of, serve_streams
from trimq.remoting.outbox import CHUNK_BYTES, Outbox
from trimq.remoting.pacing import FIRST_FRAMES, METERED_FRAMES, Pacing, Turns, frames_for_turn
from trimq.remoting.tls import ServerTls
from trimq.remoting.unknown_protocols import HTTP1_REFUSAL, FirstBytes, sniff
from trimq.wire.codes import ResponseCode
from trimq.wire.command import MAX_HEADER_BYTES
from trimq.wire.frame import FrameDecoder
from trimq.wire.requests import refusal_of

if TYPE_CHECKING:
    from trimq.remoting.grpc_transport import CallService, GrpcConnection

__all__ = [
    "Connection",
    "RemotingServer",
    "Replies",
    "ReplyTo",
    "Screen",
    "ServerLimits",
    "ServerStatistics",
    "Service",
    "serve_remoting",
]

log = logging.getLogger(__name__)

DEFAULT_LIMITS = ServerLimits()

TLS_ONLY = "this port requires TLS (trimq: tls=, or TRIMQ_CA=certs/ca.pem; Java: -Dtls.enable=true)"
SCREENED_BYTES = 64 * 1024
"""A longer frame is passed to `Screen` before its body is buffered."""
ILLEGAL, BUSY = ResponseCode.MESSAGE_ILLEGAL, ResponseCode.SYSTEM_BUSY


def _header_end(frame: bytes) -> int:
    return 4 + int.from_bytes(frame[1:4])


class Screen(Protocol):
    """Decides from its header whether a large frame is worth buffering."""

    def __call__(self, conn: Connection, head: bytes, size: int, /) -> bool:
        """Return True if the frame was rejected and responded to. `head` precedes the body; `size` is the total."""
        ...


class Service(Protocol):
    """The handler of remoting requests. The connection's reader task calls both methods, which must not block."""

    def on_frames(self, conn: Connection, frames: Sequence[bytes], /) -> bool | None:
        """Handle consecutive frames of one read, in order. The frames have no length prefix.

        Return False if none was admitted because the client is not authenticated (see
        `ServerLimits.unauthenticated_max`).

        A `ProtocolError` closes the connection. So does any other exception, which is logged as an internal error.
        """
        ...

    def on_closed(self, conn: Connection) -> None:
        """Clean up after a connection. Called exactly once for each; from now on, `conn.send` does nothing."""
        ...


class ReplyTo(Protocol):
    """The destination of responses: a client's connection, or the peer link on which a request was forwarded."""

    peer: str
    """The client's `ip:port`. For a forwarded request, that of the original client."""
    local: str
    """The local `ip:port` that the client connected to."""

    @property
    def closed(self) -> bool:
        """Whether the connection is closed, so that further frames are dropped."""
        ...

    @property
    def lost(self) -> bool:
        """Whether the connection is closed and the last frames sent may not have arrived."""
        ...

    def send(self, frame: bytes) -> None:
        """Queue one or more complete frames. Never blocks, and does nothing if the connection is closed."""
        ...


class Replies:
    """Collects the responses of one pass, so that each connection gets a single `send`.

    Connections are flushed in the order in which they were first added.
    """

    __slots__ = ("_frames",)

    def __init__(self) -> None:
        self._frames: dict[ReplyTo, list[bytes]] = {}

    def add(self, reply: ReplyTo, frame: bytes) -> None:
        """Queue `frame` for `reply`; frames of one connection keep their order."""
        frames = self._frames.get(reply)
        if frames is None:
            self._frames[reply] = [frame]
        else:
            frames.append(frame)

    def flush(self) -> None:
        """Send everything, one call per connection."""
        if not self._frames:
            return
        frames, self._frames = self._frames, {}
        for reply, parts in frames.items():
            reply.send(parts[0] if len(parts) == 1 else b"".join(parts))


class Connection:
    """The server's end of one client connection."""

    __slots__ = (
        "_capacity",
        "_close_reason",
        "_outbox",
        "_passing",
        "_read_scope",
        "_screened",
        "_send_promptly",
        "_server",
        "_tasks",
        "_turn_frames",
        "_writing",
        "closed",
        "data",
        "decoder",
        "frames_read",
        "grpc",
        "half_frame_bytes",
        "half_frame_since",
        "id",
        "known",
        "last_activity",
        "local",
        "lost",
        "pacing",
        "peer",
        "stream",
        "unauthenticated_bytes",
    )

    def __init__(self, server: RemotingServer, conn_id: int, stream: Stream) -> None:
        self.id = conn_id
        """A sequence number, starting at 1, that is unique within this server."""
        self.peer: str = getattr(stream, "peer", "?")
        """The client's `ip:port`."""
        self.local: str = getattr(stream, "local", "?")
        """The local `ip:port` that the client connected to."""
        self.closed = False
        self.lost = False
        """Whether recent responses may be lost, because the connection broke or was sent to after closing."""
        self.data: Any = None
        """Per-connection state, owned by the service."""
        self.frames_read = 0
        self.known = False
        """Whether a request of this client has been admitted."""
        self.unauthenticated_bytes = 0
        """This connection's share of `ServerLimits.unauthenticated_held_max_bytes`."""
        self.grpc: GrpcConnection | None = None
        """Set once the client is found to use gRPC."""
        self.stream = stream
        self.decoder = FrameDecoder(server.limits.frame_max_bytes)
        self.last_activity = trio.current_time()
        self.half_frame_since = math.inf
        self.half_frame_bytes = 0
        self._server = server
        self._outbox = Outbox()
        self._send_promptly: Callable[[bytes], int] | None = getattr(stream, "send_now", None)
        """See `trimq.env.NonBlockingStream`."""
        self._passing = False
        """True while the service handles frames. Its responses are sent together afterwards."""
        self._tasks: trio.Nursery
        """The nursery of the reader and, if there is one, the writer. Both end with the connection."""
        self._writing = False
        """Whether the writer is running. If so, all queued output goes through it."""
        self._capacity: trio.Event | None = None
        self._read_scope = trio.CancelScope()
        self.pacing = Pacing(self._read_scope)
        self._turn_frames = min(FIRST_FRAMES, server.limits.frames_per_pass_max)
        self._close_reason = ""
        self._screened = False
        """Whether the partial frame has passed the server's `Screen`."""

    def __repr__(self) -> str:
        return f"<Connection {self.id} {self.peer}>"

    @property
    def queued(self) -> int:
        """The number of bytes waiting to be sent."""
        return self._outbox.size

    @property
    def held_bytes(self) -> int:
        """The bytes held for this client: queued output and partial requests."""
        return self.queued + self.decoder.pending_bytes + (self.grpc.held_bytes if self.grpc is not None else 0)

    @property
    def close_reason(self) -> str:
        """The reason why the connection was closed, or an empty string while it is open."""
        return self._close_reason

    @property
    def reading_paused(self) -> bool:
        """Whether reading is paused until the client reads its responses."""
        return self._capacity is not None

    def send(self, frame: bytes) -> None:
        """Send a whole frame, or queue it. Never blocks; does nothing once the connection is closed."""
        if self.closed:
            self.lost = True
            return
        if self.pacing.meter is not None:
            self.pacing.count(frame)
        queues = self._passing or self._writing or self._outbox.size or len(frame) > CHUNK_BYTES
        if self._send_promptly is not None and not queues:
            sent = self._send_promptly(frame)
            if sent == len(frame):
                self.last_activity = trio.current_time()
                return
            frame = frame[sent:]
        self._outbox.put(frame)
        self._server.held(self, len(frame))
        if not self._passing:
            self._send_now()

    def send_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        """Like `send`, for a frame in parts. Avoids a copy if a plain socket accepts it at once. Keeps no part."""
        sent = 0
        gather = getattr(self.stream, "send_parts_now", None)
        if gather is not None and not (self.closed or self._writing or self._outbox or self.pacing.meter):
            sent = gather(parts)
        if sent < sum(map(len, parts)):
            self.send(b"".join(parts)[sent:])
        else:
            self.last_activity = trio.current_time()

    def _send_now(self) -> None:
        """Send what the socket accepts now, and start a writer for the rest. Saves a scheduler pass per response."""
        if self._writing:
            return
        outbox = self._outbox
        if self._send_promptly is not None and not self.closed:
            while outbox:
                chunk = outbox.take()
                sent = self._send_promptly(chunk)
                self._server.released(self, sent)
                if sent < len(chunk):
                    outbox.put_back(chunk[sent:])
                    break
                self.last_activity = trio.current_time()
        if outbox:
            self._writing = True
            self._tasks.start_soon(self._write)

    def close(self, reason: str) -> None:
        """Stop reading, send what is queued (for at most `linger_s`), then close. Later reasons are ignored."""
        if self._close_reason:
            return
        self._close_reason = reason
        self.closed = True
        self._read_scope.cancel()

    def abort(self, reason: str) -> None:
        """Close without sending what is queued."""
        self.lost = True
        self.close(reason)
        self._server.released(self, self._outbox.clear())
        self._tasks.cancel_scope.cancel()

    async def _read(self, service: Service) -> None:
        """Feed the service until either side closes the connection."""
        if not await self._begin(service):
            return
        limits = self._server.limits
        receive = self.stream.receive_some
        while not self.closed:
            data = await receive(limits.read_bytes)
            if not data:
                self.close("closed by the client")
                return
            await self._pass(service, data)

    async def _begin(self, service: Service) -> bool:
        """Detect the protocol from the first bytes. Return whether to continue reading remoting frames.

        If the client starts a TLS handshake and the server supports it, detection continues inside TLS. A gRPC
        connection is served to its end here.
        """
        head = b""
        tls = self._server.tls
        while (kind := sniff(head)) is None:
            data = await self.stream.receive_some(self._server.limits.read_bytes)
            if not data:
                self.close("closed by the client")
                return False
            head += data
            self.last_activity = trio.current_time()
            self.half_frame_since = min(self.half_frame_since, self.last_activity)
            if tls is not None and sniff(head) is FirstBytes.TLS and not getattr(self.stream, "encrypted", False):
                await self._encrypt(tls, head)
                head = b""
        if tls is not None and tls.required and not getattr(self.stream, "encrypted", False):
            self._server.complaints.warning("connection rejected: this port requires TLS", self.peer)
            if kind is FirstBytes.REMOTING and (response := refusal_of(head[4:], ResponseCode.NO_PERMISSION, TLS_ONLY)):
                self.send(response)
            self.close("no TLS")
            return False
        if kind is FirstBytes.HTTP2 and self._server.grpc is not None:
            await self._serve_grpc(self._server.grpc, head)
            return False
        if kind is not FirstBytes.REMOTING:
            self._server.complaints.warning(
                "connection rejected: the client does not use RocketMQ's remoting protocol",
                self.peer,
                local=self.local,
                client_speaks=kind.value,
            )
            if kind is FirstBytes.HTTP1:
                await self._refuse_http()
            self.close(f"client speaks {kind.value}")
            return False
        await self._pass(service, head)
        return not self.closed

    async def _serve_grpc(self, service: CallService, head: bytes) -> None:
        from trimq.remoting.grpc_transport import GrpcConnection  # imported lazily: many servers have no gRPC clients

        self.half_frame_since = math.inf
        self.grpc = GrpcConnection(self, self._server, service)
        await self.grpc.run(head)
        self.close("closed by the client")

    async def _encrypt(self, tls: ServerTls, head: bytes) -> None:
        """Switch the connection to TLS. Raises `ConnectionError`."""
        try:
            self.stream = opened = await tls.open(self.stream, head)
        except ConnectionError as error:
            self._server.complaints.warning("TLS handshake failed", self.peer, reason=str(error))
            raise
        self._send_promptly = opened.send_now
        self.half_frame_since = math.inf

    async def _refuse_http(self) -> None:
        """Respond to an HTTP/1.1 client, and let it close the connection itself.

        Closing it here with unread bytes would reset it, and the client would lose the response.
        """
        self.send(HTTP1_REFUSAL)
        with trio.move_on_after(self._server.limits.linger_s):
            while await self.stream.receive_some(self._server.limits.read_bytes):
                pass

    async def _pass(self, service: Service, data: bytes) -> None:
        """Handle the data of one read."""
        decoder = self.decoder
        before = decoder.pending_bytes
        try:
            frames = decoder.feed(data)
        except FrameTooLarge as error:
            await self._explain(error)
            raise
        pending = decoder.pending_bytes
        self._note_progress(len(data), frames, pending)
        if pending != before:
            self._server.held(self, pending - before)
        if frames:
            self._screened = False
        if before + len(data) > MAX_HEADER_BYTES:
            frames = [frame for frame in frames if not frame[1] or not self._skip(frame)]
        while frames:
            await self._server.turns.wait()
            if self.closed:
                return
            limit = self._turn_frames if self.pacing.meter is None else METERED_FRAMES
            self._serve(service, frames[:limit])
            if frames := frames[limit:]:
                await self.pacing.resumed()
        if self.pacing.is_paused:
            await self.pacing.resumed()
        if pending and not self._screened and decoder.pending_length > SCREENED_BYTES:
            self._screen()
        if self._outbox.size > self._server.limits.queued_high_bytes and not self.closed:
            await self._wait_for_capacity()

    def _screen(self) -> None:
        """Discard the partial frame if its header has arrived and the screen rejects it."""
        decoder, screen = self.decoder, self._server.screen
        header_end = _header_end(decoder.pending_start(4))
        if screen is None or header_end > min(4 + MAX_HEADER_BYTES, decoder.pending_bytes - 4):
            return
        if screen(self, decoder.pending_start(header_end), decoder.pending_length):
            self._server.released(self, decoder.pending_bytes)
            decoder.skip()
            self.half_frame_since = math.inf
            self.frames_read += 1
        else:
            self._screened = True

    async def _explain(self, error: FrameTooLarge) -> None:
        """Respond to a request whose frame is too large, and drain the client's input briefly.

        Closing with unread bytes would reset the connection and lose the response.
        """
        limits, begun = self._server.limits, error.begun
        reason = f"the frame is over the limit of {limits.frame_max_bytes} bytes (maxFrameSize)"
        with trio.move_on_after(limits.linger_s):
            while True:
                if 4 < len(begun) >= _header_end(begun):
                    if response := refusal_of(begun, ILLEGAL, reason):
                        self.send(response)
                    begun = b""
                data = await self.stream.receive_some(limits.read_bytes)
                if not data:
                    return
                if 0 < len(begun) <= MAX_HEADER_BYTES:
                    begun += data

    def _skip(self, frame: bytes) -> bool:
        """Reject a request whose header is too long, and return whether it was. The connection stays open."""
        header_bytes = int.from_bytes(frame[1:4])
        if header_bytes <= MAX_HEADER_BYTES:
            return False
        reason = f"a header of {header_bytes} bytes is over the limit of {MAX_HEADER_BYTES}"
        self._server.complaints.warning("request rejected: header too long", self.peer, bytes=header_bytes)
        if response := refusal_of(frame, ILLEGAL, reason):
            self.send(response)
        return True

    def _serve(self, service: Service, frames: list[bytes]) -> None:
        self.frames_read += len(frames)
        self._passing, began = True, trio.current_time()
        try:
            if service.on_frames(self, frames) is not False and not self.known:
                self.known = True
                self._server.introduced(self)
        finally:
            self._passing = False
            if self._outbox.size:
                self._send_now()
        took_s = trio.current_time() - began
        self._server.turns.spent_s += took_s
        if len(frames) >= METERED_FRAMES:  # in fewer, the fixed costs dominate
            self._turn_frames = frames_for_turn(len(frames), took_s, self._server.limits.frames_per_pass_max)

    def _note_progress(self, received: int, frames: list[bytes], pending: int) -> None:
        self.last_activity = now = trio.current_time()
        if not pending:
            self.half_frame_since = math.inf
            return
        self.half_frame_bytes += received
        progress = self.half_frame_bytes >= self._server.limits.half_frame_progress_bytes
        if frames or progress or self.half_frame_since == math.inf:
            self.half_frame_since = now
            self.half_frame_bytes = 0

    async def _wait_for_capacity(self) -> None:
        self._capacity = trio.Event()
        try:
            await self._capacity.wait()
        finally:
            self._capacity = None
            if self.half_frame_since != math.inf:
                self.half_frame_since = trio.current_time()

    async def _write(self) -> None:
        """Send queued output until the queue is empty."""
        outbox = self._outbox
        low = self._server.limits.queued_low_bytes
        try:
            while outbox:
                chunk = outbox.take()
                try:
                    await self.stream.send_all(chunk)
                finally:
                    self._server.released(self, len(chunk))
                self.last_activity = trio.current_time()
                if self._capacity is not None and outbox.size <= low:
                    self._capacity.set()
        except BROKEN as error:
            self.abort(f"connection lost: {error}")
        finally:
            self._writing = False


@dataclass(frozen=True, slots=True)
class ServerStatistics:
    """A snapshot of a server's counters."""

    connections: int
    held_bytes: int
    """The partial frames and queued responses of all connections, in bytes."""
    accepted: int
    refused: int
    """Connections rejected by the total or the per-address limit."""
    unauthenticated: int
    """Connections that have not yet had a request admitted."""


class RemotingServer:
    """Serves connections until cancelled.

    `serve_remoting` is a shortcut for the simple case. Use this class for `statistics()`, or to `handle` a stream that
    another listener accepted.
    """

    def __init__(
        self,
        service: Service,
        *,
        limits: ServerLimits = DEFAULT_LIMITS,
        tls: ServerTls | None = None,
        grpc: CallService | None = None,
        screen: Screen | None = None,
        descriptors: Descriptors | None = None,
    ) -> None:
        self.limits = limits
        self.screen = screen
        self.tls = tls.with_http2() if tls is not None and grpc is not None else tls
        """If None, TLS clients are rejected."""
        self.grpc = grpc
        """If None, HTTP/2 clients are rejected."""
        self.turns = Turns()
        self.complaints = ThrottledLog(log)
        """Rate-limited warnings about clients."""
        self._disconnects = ThrottledLog(log)
        """Routine disconnects. They are rate-limited separately, so that they do not suppress warnings."""
        self._service = service
        self._connections: dict[int, Connection] = {}
        self.descriptors = descriptors or Descriptors()
        self._accepted = 0
        self._by_host: dict[str, int] = {}
        self._unauthenticated: dict[int, Connection] = {}
        """The unauthenticated connections, oldest first."""
        self._refused = 0
        self._refusing = 0
        self._held_bytes = 0
        self._unauthenticated_bytes = 0
        self._draining = False
        self._empty = trio.Event()

    def statistics(self) -> ServerStatistics:
        return ServerStatistics(
            len(self._connections), self._held_bytes, self._accepted, self._refused, len(self._unauthenticated)
        )

    async def serve(
        self, network: Network, host: str, port: int, *, task_status: TaskStatus = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled, reporting the bound port to `task_status`. Raises `OSError` if binding fails."""
        await serve_streams(network, host, port, self.handle, maintain=self._sweep, task_status=task_status)

    async def drain(self) -> None:
        """Shut down gracefully: stop accepting connections, send queued output, and close all connections.

        Queued output and open gRPC calls get `linger_s` to finish.
        """
        self._draining = True
        for conn in list(self._connections.values()):
            if conn.grpc is None:
                conn.close("server shutting down")
            else:
                conn.grpc.leave()
        if self._connections:
            with trio.move_on_after(self.limits.linger_s):
                await self._empty.wait()
            for conn in list(self._connections.values()):
                conn.close("server shutting down")
            await self._empty.wait()

    async def handle(self, stream: Stream, service: Service | None = None) -> None:
        """Serve one connection until it closes. Client errors never propagate.

        If given, `service` gets the connection's frames in place of the server's own.
        """
        if self._draining:
            await stream.aclose()
            return
        host = host_of(getattr(stream, "peer", "?"))
        if reason := self._full(host):
            await self._refuse(stream, reason)
            return
        self._accepted += 1
        conn = Connection(self, self._accepted, stream)
        self._connections[conn.id] = self._unauthenticated[conn.id] = conn
        self.descriptors.free -= 1
        self._by_host[host] = self._by_host.get(host, 0) + 1
        try:
            async with trio.open_nursery() as conn._tasks:
                if len(self._unauthenticated) > self.limits.unauthenticated:
                    self._free_capacity()
                try:
                    await self._read(conn, service or self._service)
                finally:
                    conn.close("server shutting down")
                if conn._writing:
                    conn._tasks.cancel_scope.deadline = trio.current_time() + self.limits.linger_s
        finally:
            del self._connections[conn.id]
            self.descriptors.free += 1
            self._drop_unauthenticated(conn)
            self._by_host[host] -= 1
            if not self._by_host[host]:
                del self._by_host[host]
            self.released(conn, conn._outbox.clear() + conn.decoder.pending_bytes)
            log.debug("connection closed", extra={"peer": conn.peer, "reason": conn.close_reason})
            conn.pacing.closed()
            self._notify_closed(conn)
            conn.grpc = None  # a reference cycle would keep its buffers until the next garbage collection
            if self._draining and not self._connections:
                self._empty.set()
            await stream.aclose()

    def _full(self, host: str) -> str:
        """Return a description of the limit that blocks another connection from this host, or an empty string."""
        if len(self._connections) >= self.limits.connections_max:
            return f"the limit of {self.limits.connections_max} connections has been reached"
        if self._by_host.get(host, 0) >= self.limits.per_address:
            return f"{host} has reached the limit of {self.limits.per_address} connections (maxConnectionsPerAddress)"
        if self.descriptors.free <= 0:
            return "the server's limit of open files allows no more connections"
        return ""

    async def _refuse(self, stream: Stream, reason: str) -> None:
        """Respond to the first request with the reason, if it arrives promptly and in plaintext, then close."""
        self._refused += 1
        self.complaints.warning(
            "connection rejected: too many connections", getattr(stream, "peer", "?"), reason=reason
        )
        if self._refusing < self.limits.refusals_max:
            self._refusing += 1
            try:
                with trio.move_on_after(self.limits.linger_s), suppress(*BROKEN, ProtocolError):
                    data = await stream.receive_some(MAX_HEADER_BYTES)
                    if sniff(data) is FirstBytes.REMOTING and (response := refusal_of(data[4:], BUSY, reason)):
                        await stream.send_all(response)
            finally:
                self._refusing -= 1
        await stream.aclose()

    def _free_capacity(self) -> None:
        """Close the oldest unauthenticated connection. Legitimate clients authenticate almost immediately."""
        oldest = next(iter(self._unauthenticated.values()))
        self._drop_unauthenticated(oldest)
        self.complaints.warning(
            "connection closed: too many unauthenticated connections", oldest.peer, limit=self.limits.unauthenticated
        )
        oldest.abort("not authenticated")

    def introduced(self, conn: Connection) -> None:
        """Record that a request of this client was admitted, so that it no longer counts as unauthenticated."""
        self._drop_unauthenticated(conn)

    def _drop_unauthenticated(self, conn: Connection) -> None:
        if self._unauthenticated.pop(conn.id, None) is not None:
            self._unauthenticated_bytes -= conn.unauthenticated_bytes

    async def _read(self, conn: Connection, service: Service) -> None:
        """Run the connection's reader, and turn any error into a close reason and a log message."""
        try:
            with conn._read_scope:
                await conn._read(service)
            conn.close("dismissed by the service")
        except BROKEN as error:
            conn.abort(f"connection lost: {error}")
        except ProtocolError as error:
            self.complaints.warning("connection closed: bad frame", conn.peer, error=str(error))
            conn.close(f"bad frame: {error}")
        except Exception:
            log.exception("connection closed: request handler failed", extra={"peer": conn.peer})
            conn.close("request handler failed")

    def _notify_closed(self, conn: Connection) -> None:
        try:
            self._service.on_closed(conn)
        except Exception:
            log.exception("close handler failed", extra={"peer": conn.peer})

    def held(self, conn: Connection, size: int) -> None:
        """Account for bytes held for a client, and close a connection if a limit is exceeded."""
        self._held_bytes += size
        if not conn.known and conn.id in self._unauthenticated:
            conn.unauthenticated_bytes += size
            self._unauthenticated_bytes += size
        if conn.queued > self.limits.queued_max_bytes:
            self.evict(conn, "the client does not read its responses")
        elif self._unauthenticated_bytes > self.limits.unauthenticated_held_max_bytes:
            heaviest = max(self._unauthenticated.values(), key=lambda c: (c.unauthenticated_bytes, c.id))
            self._drop_unauthenticated(heaviest)
            self.evict(heaviest, "unauthenticated connections exceed their buffer limit")
        elif self._held_bytes > self.limits.held_max_bytes:
            heaviest = max(self._connections.values(), key=lambda c: (c.held_bytes, c.id))
            self.evict(heaviest, "connections exceed the total buffer limit")

    def released(self, conn: Connection, size: int) -> None:
        """Account for bytes that are no longer held for a client."""
        self._held_bytes -= size
        if not conn.known and conn.id in self._unauthenticated:
            conn.unauthenticated_bytes -= size
            self._unauthenticated_bytes -= size

    def evict(self, conn: Connection, reason: str) -> None:
        """Abort a connection for which too many bytes are held."""
        facts = {"reason": reason, "bytes": conn.held_bytes}
        self.complaints.warning("connection closed: buffer limit exceeded", conn.peer, **facts)
        conn.abort(reason)

    async def _sweep(self) -> None:
        """Periodically close connections that are idle or stalled in the middle of a frame."""
        limits = self.limits
        while True:
            await trio.sleep(limits.sweep_s)
            now = trio.current_time()
            for conn in list(self._connections.values()):
                if conn.grpc is not None:
                    conn.grpc.sweep(now)
                if conn.half_frame_since + limits.half_frame_s <= now and not conn.reading_paused:
                    facts = {"bytes": conn.decoder.pending_bytes, "seconds": limits.half_frame_s}
                    self.complaints.warning("connection closed: incomplete frame timed out", conn.peer, **facts)
                    conn.abort("unfinished frame")
                elif not conn.frames_read and conn.last_activity + limits.first_frame_s <= now:
                    self._disconnects.info(
                        "connection closed: no request received", conn.peer, seconds=limits.first_frame_s
                    )
                    conn.abort("no request")
                elif conn.last_activity + limits.idle_s <= now:
                    self._disconnects.info("connection closed: idle", conn.peer, seconds=limits.idle_s)
                    conn.abort("idle")


async def serve_remoting(
    network: Network,
    host: str,
    port: int,
    service: Service,
    *,
    limits: ServerLimits = DEFAULT_LIMITS,
    task_status: TaskStatus = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve `service` at `host:port` until cancelled.

    Reports the bound port to `task_status` once connections are accepted. Raises `OSError` if the address cannot be
    bound. Cancellation closes every connection immediately.
    """
    await RemotingServer(service, limits=limits).serve(network, host, port, task_status=task_status)
