"""The server's side of remoting connections, on Trio.

Each connection has a task, the *reader*. It takes what has arrived, cuts it into frames and hands all frames of one
read to the service in one synchronous call, whose answers it sends. While a client does not take its answers, a second
task sends them, the *writer*. A request is never a task and never waits for another connection: what has to wait (a
commit, a long poll) becomes an entry in some table of the service, which calls `Connection.send` later.

`ServerLimits` bound what one client can cost: unread answers stop the server from reading that client's requests; half
a frame, silence or garbage ends its connection; a client of another protocol is told what is spoken here. Few log lines
say so, however many such clients come. A request whose header is too long is answered and skipped.

A client that begins with HTTP/2 is served gRPC, where there is a service for it (`trimq.remoting.grpc_transport`); the
same limits hold for it.

As RocketMQ's NettyRemotingServer: frames of up to 16 MiB, connections closed after 120 s of silence. The one-pass
design is measured in `bench/`.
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
from trimq.remoting.listening import ServerLimits, host_of, serve_streams
from trimq.remoting.outbox import CHUNK_BYTES, Outbox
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

TLS_ONLY = "this port takes TLS only (trimq: tls=, or TRIMQ_CA=certs/ca.pem; Java: -Dtls.enable=true)"
SCREENED_BYTES = 64 * 1024
"""A longer frame is shown to `Screen` before its body is buffered."""
ILLEGAL, BUSY = ResponseCode.MESSAGE_ILLEGAL, ResponseCode.SYSTEM_BUSY


def _header_end(frame: bytes) -> int:
    return 4 + int.from_bytes(frame[1:4])


class Screen(Protocol):
    """Decides from its header whether a large frame is worth buffering."""

    def __call__(self, conn: Connection, head: bytes, size: int, /) -> bool:
        """`head` is the frame up to its body, `size` its length. True: it is refused, and has had its response."""
        ...


class Service(Protocol):
    """What is served. Both methods are called by the connection's reader task and must not block."""

    def on_frames(self, conn: Connection, frames: Sequence[bytes], /) -> bool | None:
        """Handle all frames of one read pass, in order (each without its length word).

        False when none was admitted: the client has not logged in (see `ServerLimits.unauthenticated_max`).

        A `ProtocolError` closes this connection; any other exception does too, and is logged as our mistake.
        """
        ...

    def on_closed(self, conn: Connection) -> None:
        """The connection is over. Called exactly once for every connection; `conn.send` does nothing any more."""
        ...


class ReplyTo(Protocol):
    """Where answers go: a client's connection, or the way back over a peer link for a forwarded request."""

    peer: str
    """`ip:port` of the client (for a forwarded request: of the original client)."""
    local: str
    """`ip:port` the client used to reach us."""

    @property
    def closed(self) -> bool:
        """The connection is over: what is sent from now on does not arrive."""
        ...

    @property
    def lost(self) -> bool:
        """It is over, and what was sent last may not have arrived."""
        ...

    def send(self, frame: bytes) -> None:
        """Queue one or several whole frames; never blocks; ignored when the connection is gone."""
        ...


class Replies:
    """The answers of one pass of a loop, grouped so that every connection gets one `send`.

    They leave in the order in which their connections were first named.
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
    """One client's connection at a server."""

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
        "peer",
        "stream",
        "unauthenticated_bytes",
    )

    def __init__(self, server: RemotingServer, conn_id: int, stream: Stream) -> None:
        self.id = conn_id
        """Counts up from 1 in this server; never reused."""
        self.peer: str = getattr(stream, "peer", "?")
        """`ip:port` of the client."""
        self.local: str = getattr(stream, "local", "?")
        """`ip:port` that the client used to reach us."""
        self.closed = False
        self.lost = False
        """It broke, or something was to be sent when it was closed: the newest answers may not have arrived."""
        self.data: Any = None
        """For the service: whatever it wants to remember about this client."""
        self.frames_read = 0
        self.known = False
        """A request of this client was served."""
        self.unauthenticated_bytes = 0
        """Its part of `ServerLimits.unauthenticated_held_max_bytes`."""
        self.grpc: GrpcConnection | None = None
        """Since the client speaks it."""
        self.stream = stream
        self.decoder = FrameDecoder(server.limits.frame_max_bytes)
        self.last_activity = trio.current_time()
        self.half_frame_since = math.inf
        self.half_frame_bytes = 0
        self._server = server
        self._outbox = Outbox()
        self._send_promptly: Callable[[bytes], int] | None = getattr(stream, "send_now", None)
        """See `trimq.env.Prompt`."""
        self._passing = False
        """True while the service handles frames: its answers go out together afterwards."""
        self._tasks: trio.Nursery
        """The reader, and the writer while there is one. They end with the connection."""
        self._writing = False
        """There is a writer: all that is queued goes out through it."""
        self._capacity: trio.Event | None = None
        self._read_scope = trio.CancelScope()
        self._close_reason = ""
        self._screened = False
        """The unfinished frame has passed the server's `Screen`."""

    def __repr__(self) -> str:
        return f"<Connection {self.id} {self.peer}>"

    @property
    def queued(self) -> int:
        """Bytes that wait to be sent."""
        return self._outbox.size

    @property
    def held_bytes(self) -> int:
        """Bytes that are kept for this client: what waits to be sent, and requests that are not whole."""
        return self.queued + self.decoder.pending_bytes + (self.grpc.held_bytes if self.grpc is not None else 0)

    @property
    def close_reason(self) -> str:
        """Why the connection ends; empty while it is open."""
        return self._close_reason

    @property
    def reading_paused(self) -> bool:
        """True while the client must read its answers before we read more of its requests."""
        return self._capacity is not None

    def send(self, frame: bytes) -> None:
        """Send a whole frame, or queue it. Never blocks; does nothing once the connection is closed."""
        if self.closed:
            self.lost = True
            return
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
        """`send` for a frame in parts. What a plain socket takes at once is not copied, and no part is kept."""
        sent = 0
        gather = getattr(self.stream, "send_parts_now", None)
        if gather is not None and not (self.closed or self._writing or self._outbox):
            sent = gather(parts)
        if sent < sum(map(len, parts)):
            self.send(b"".join(parts)[sent:])
        else:
            self.last_activity = trio.current_time()

    def _send_now(self) -> None:
        """Send what goes out without waiting; a writer gets the rest. Saves a pass of the scheduler per answer."""
        if self._writing:
            return
        outbox = self._outbox
        if self._send_promptly is not None and not self.closed:
            while outbox:
                piece = outbox.take()
                sent = self._send_promptly(piece)
                self._server.released(self, sent)
                if sent < len(piece):
                    outbox.put_back(piece[sent:])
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
        """Look at the first bytes; False when they are no remoting frames (the connection is closed then).

        A client that begins with TLS goes on in it, where this server can.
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
            self._server.complaints.warning("connection refused: this port takes TLS only", self.peer)
            if kind is FirstBytes.REMOTING and (response := refusal_of(head[4:], ResponseCode.NO_PERMISSION, TLS_ONLY)):
                self.send(response)
            self.close("no TLS")
            return False
        if kind is FirstBytes.HTTP2 and self._server.grpc is not None:
            await self._serve_grpc(self._server.grpc, head)
            return False
        if kind is not FirstBytes.REMOTING:
            self._server.complaints.warning(
                "connection refused: this port speaks RocketMQ's remoting protocol only",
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
        from trimq.remoting.grpc_transport import GrpcConnection  # costs nothing where no client speaks it

        self.half_frame_since = math.inf
        self.grpc = GrpcConnection(self, self._server, service)
        await self.grpc.run(head)
        self.close("closed by the client")

    async def _encrypt(self, tls: ServerTls, head: bytes) -> None:
        """Go on in TLS. Raises `ConnectionError`."""
        try:
            self.stream = opened = await tls.open(self.stream, head)
        except ConnectionError as error:
            self._server.complaints.warning("TLS connection refused", self.peer, reason=str(error))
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
        """Handle everything that one read brought."""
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
        if frames:
            limit = self._server.limits.frames_per_pass_max
            if len(frames) <= limit:
                self._serve(service, frames)
            else:
                for at in range(0, len(frames), limit):
                    if self.closed:
                        return
                    self._serve(service, frames[at : at + limit])
                    await trio.lowlevel.checkpoint()
        if pending and not self._screened and decoder.pending_length > SCREENED_BYTES:
            self._screen()
        if self._outbox.size > self._server.limits.queued_high_bytes and not self.closed:
            await self._wait_for_capacity()

    def _screen(self) -> None:
        """Drop the unfinished frame if its header has arrived and is reason enough to refuse it."""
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
        """Answer the request whose frame is too large, and let its client send on for a moment.

        Closed with bytes of the client unread, the connection would be reset and the answer lost.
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
        """Refuse a request whose header is too long; the others of this connection go on. False: it is not."""
        header_bytes = int.from_bytes(frame[1:4])
        if header_bytes <= MAX_HEADER_BYTES:
            return False
        reason = f"a header of {header_bytes} bytes is over the limit of {MAX_HEADER_BYTES}"
        self._server.complaints.warning("request refused: its header is too long", self.peer, bytes=header_bytes)
        if response := refusal_of(frame, ILLEGAL, reason):
            self.send(response)
        return True

    def _serve(self, service: Service, frames: list[bytes]) -> None:
        self.frames_read += len(frames)
        self._passing = True
        try:
            if service.on_frames(self, frames) is not False and not self.known:
                self.known = True
                self._server.introduced(self)
        finally:
            self._passing = False
            if self._outbox.size:
                self._send_now()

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
        """Send what is queued until nothing is."""
        outbox = self._outbox
        low = self._server.limits.queued_low_bytes
        try:
            while outbox:
                piece = outbox.take()
                try:
                    await self.stream.send_all(piece)
                finally:
                    self._server.released(self, len(piece))
                self.last_activity = trio.current_time()
                if self._capacity is not None and outbox.size <= low:
                    self._capacity.set()
        except BROKEN as error:
            self.abort(f"connection lost: {error}")
        finally:
            self._writing = False


@dataclass(frozen=True, slots=True)
class ServerStatistics:
    """A listener at one moment."""

    connections: int
    held_bytes: int
    """Half frames and queued answers of all connections."""
    accepted: int
    refused: int
    """Connections beyond the limits of all and of one address."""
    unauthenticated: int
    """Connections without a request that was served."""


class RemotingServer:
    """Serves connections until cancelled; `serve_remoting` is the short form.

    The object exists for those who need more than that: `statistics()`, or `handle(stream)` for a stream that some
    other listener accepted.
    """

    def __init__(
        self,
        service: Service,
        *,
        limits: ServerLimits = DEFAULT_LIMITS,
        tls: ServerTls | None = None,
        grpc: CallService | None = None,
        screen: Screen | None = None,
    ) -> None:
        self.limits = limits
        self.screen = screen
        self.tls = tls.with_http2() if tls is not None and grpc is not None else tls
        """Without it, clients that begin with TLS are turned away."""
        self.grpc = grpc
        """The same for clients that begin with HTTP/2."""
        self.complaints = ThrottledLog(log)
        """Warnings about clients."""
        self._partings = ThrottledLog(log)
        """What is nobody's mistake: apart, so that it leaves room for them."""
        self._service = service
        self._connections: dict[int, Connection] = {}
        self._accepted = 0
        self._by_host: dict[str, int] = {}
        self._unauthenticated: dict[int, Connection] = {}
        """Those that have not logged in, oldest first."""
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
        """Listen until cancelled; `started(bound port)`. Raises `OSError` when the address cannot be bound."""
        await serve_streams(network, host, port, self.handle, maintain=self._sweep, task_status=task_status)

    async def drain(self) -> None:
        """Say goodbye: take no more connections, send what is queued, close all. Returns after `linger_s` at most.

        Calls of gRPC may finish within that time.
        """
        self._draining = True
        for conn in list(self._connections.values()):
            if conn.grpc is None:
                conn.close("server stops")
            else:
                conn.grpc.leave()
        if self._connections:
            with trio.move_on_after(self.limits.linger_s):
                await self._empty.wait()
            for conn in list(self._connections.values()):
                conn.close("server stops")
            await self._empty.wait()

    async def handle(self, stream: Stream) -> None:
        """Serve one connection; returns when it is closed, never raises for what its client did."""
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
        self._by_host[host] = self._by_host.get(host, 0) + 1
        try:
            async with trio.open_nursery() as conn._tasks:
                if len(self._unauthenticated) > self.limits.unauthenticated:
                    self._free_capacity()
                try:
                    await self._read(conn)
                finally:
                    conn.close("server stops")
                if conn._writing:
                    conn._tasks.cancel_scope.deadline = trio.current_time() + self.limits.linger_s
        finally:
            del self._connections[conn.id]
            self._drop_unauthenticated(conn)
            self._by_host[host] -= 1
            if not self._by_host[host]:
                del self._by_host[host]
            self.released(conn, conn._outbox.clear() + conn.decoder.pending_bytes)
            log.debug("connection closed", extra={"peer": conn.peer, "reason": conn.close_reason})
            self._notify_closed(conn)
            conn.grpc = None  # a reference cycle would keep its buffers until the next garbage collection
            if self._draining and not self._connections:
                self._empty.set()
            await stream.aclose()

    def _full(self, host: str) -> str:
        """Which limit keeps another connection of this host out; empty: none."""
        if len(self._connections) >= self.limits.connections_max:
            return f"{self.limits.connections_max} connections are open, the limit"
        if self._by_host.get(host, 0) >= self.limits.per_address:
            return f"{host} has {self.limits.per_address} connections, the limit (maxConnectionsPerAddress)"
        return ""

    async def _refuse(self, stream: Stream, reason: str) -> None:
        """Answer the first request with the reason, if it comes soon and in plain text; then close."""
        self._refused += 1
        self.complaints.warning("connection refused: too many are open", getattr(stream, "peer", "?"), reason=reason)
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
        """Close the connection that has waited longest without logging in: those of others need moments."""
        oldest = next(iter(self._unauthenticated.values()))
        self._drop_unauthenticated(oldest)
        self.complaints.warning(
            "connection closed: too many have not logged in", oldest.peer, limit=self.limits.unauthenticated
        )
        oldest.abort("not logged in")

    def introduced(self, conn: Connection) -> None:
        """A request of this client was served."""
        self._drop_unauthenticated(conn)

    def _drop_unauthenticated(self, conn: Connection) -> None:
        if self._unauthenticated.pop(conn.id, None) is not None:
            self._unauthenticated_bytes -= conn.unauthenticated_bytes

    async def _read(self, conn: Connection) -> None:
        """Run the connection's reader and give every way in which it can end its reason and its log line."""
        try:
            with conn._read_scope:
                await conn._read(self._service)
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
        """Account for bytes that we keep for a client; closes who goes too far."""
        self._held_bytes += size
        if not conn.known and conn.id in self._unauthenticated:
            conn.unauthenticated_bytes += size
            self._unauthenticated_bytes += size
        if conn.queued > self.limits.queued_max_bytes:
            self.evict(conn, "the client does not read its answers")
        elif self._unauthenticated_bytes > self.limits.unauthenticated_held_max_bytes:
            heaviest = max(self._unauthenticated.values(), key=lambda c: (c.unauthenticated_bytes, c.id))
            self._drop_unauthenticated(heaviest)
            self.evict(heaviest, "connections that have not logged in hold too much")
        elif self._held_bytes > self.limits.held_max_bytes:
            heaviest = max(self._connections.values(), key=lambda c: (c.held_bytes, c.id))
            self.evict(heaviest, "all connections together hold too much")

    def released(self, conn: Connection, size: int) -> None:
        """The opposite of `held`."""
        self._held_bytes -= size
        if not conn.known and conn.id in self._unauthenticated:
            conn.unauthenticated_bytes -= size
            self._unauthenticated_bytes -= size

    def evict(self, conn: Connection, reason: str) -> None:
        """Close the connection of a client for whom too much is kept."""
        facts = {"reason": reason, "bytes": conn.held_bytes}
        self.complaints.warning("connection closed: too many bytes held for it", conn.peer, **facts)
        conn.abort(reason)

    async def _sweep(self) -> None:
        """Close connections that are silent, or stuck in the middle of a frame."""
        limits = self.limits
        while True:
            await trio.sleep(limits.sweep_s)
            now = trio.current_time()
            for conn in list(self._connections.values()):
                if conn.grpc is not None:
                    conn.grpc.sweep(now)
                if conn.half_frame_since + limits.half_frame_s <= now and not conn.reading_paused:
                    facts = {"bytes": conn.decoder.pending_bytes, "seconds": limits.half_frame_s}
                    self.complaints.warning("connection closed: a frame was begun and not finished", conn.peer, **facts)
                    conn.abort("unfinished frame")
                elif not conn.frames_read and conn.last_activity + limits.first_frame_s <= now:
                    self._partings.info("connection closed: no request came", conn.peer, seconds=limits.first_frame_s)
                    conn.abort("no request")
                elif conn.last_activity + limits.idle_s <= now:
                    self._partings.info("connection closed: idle", conn.peer, seconds=limits.idle_s)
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
    """Serve `service` at `host:port` until cancelled; `started(bound port)` once connections are accepted.

    Raises `OSError` when the address cannot be bound. Cancelling closes every connection at once.
    """
    await RemotingServer(service, limits=limits).serve(network, host, port, task_status=task_status)
