"""The server's gRPC transport, which turns a connection that starts with the HTTP/2 preface into calls.

The connection's reader calls a `CallService` synchronously for each event. The service responds with `Call.send` and
`Call.finish`, either immediately or later from any task. None of this blocks, and calls have no tasks of their own:

```python
class Echo:
    def may_meter(self): return False           # whether clients may have quotas
    def on_open(self, call):                    # `call.path`, `call.metadata`; `call.data` is for the service
        if call.path != "/a.Service/Echo":
            call.finish(CallStatus.UNIMPLEMENTED, "unknown call")
    def on_message(self, call, message):
        call.send(message)
    def on_half_closed(self, call):
        call.finish()
    def on_over(self, call, *, delivered): ...  # drop the call's state, and undo an undelivered response
    def on_leave(self, call): ...               # finish long polls
    def on_pass(self, connection): ...          # process the requests of one read as a batch
    def on_closed(self, connection): ...

RemotingServer(service, grpc=Echo())
```

A response to a call that has ended is discarded. An exception from the service fails only that call, with
INVALID_ARGUMENT for `ProtocolError` and otherwise with INTERNAL and a log line. A service should watch
`connection.queued`, the number of bytes that its client has not yet read.

**Output** is taken from HTTP/2 in chunks, whenever the socket is writable. A response is therefore not held up by
megabytes of another call's data, and the output of one pass or turn is sent together. Once more than
`ServerLimits.queued_high_bytes` is queued for a client, it gets no more flow-control credit (WINDOW_UPDATE) for
requests. The connection is still read, because the client's own window updates arrive on it.

**On shutdown** (`RemotingServer.drain`), clients are notified to make new calls elsewhere. Open calls get
`ServerLimits.linger_s` to finish, and `on_leave` is called for each so that the service can end long polls. Calls that
are still open after that fail with UNAVAILABLE.

HTTP/2 is RFC 9113, implemented by `ngh2`. gRPC is specified in "gRPC over HTTP2" (PROTOCOL-HTTP2.md).
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Mapping
from contextlib import suppress
from enum import IntEnum
from math import inf
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import quote

import ngh2
import trio

from trimq.env import BROKEN, NonBlockingStream
from trimq.errors import ProtocolError
from trimq.remoting.outbox import CHUNK_BYTES
from trimq.remoting.pacing import METERED_FRAMES, Pacing

if TYPE_CHECKING:
    from trimq.logs import ThrottledLog
    from trimq.remoting.listening import ServerLimits

__all__ = ["Call", "CallService", "CallStatus", "GrpcConnection", "read_timeout"]

log = logging.getLogger(__name__)

KIB, MIB = 1 << 10, 1 << 20

MESSAGE_MAX_BYTES: Final = 5 * MIB
"""The maximum decompressed size of one message: a 4 MiB body plus its properties."""
HEADERS_MAX_BYTES: Final = 16 * KIB
"""The maximum header list size of one call, as HTTP/2 counts it. It is advertised to clients."""
CALLS_MAX: Final = 10_000
"""The maximum number of open calls per connection. Each long poll is one, and at the limit clients block silently."""
RESETS_AT_ONCE: Final = CALLS_MAX
"""The burst limit for stream resets. A client whose calls all time out cancels every one of them."""
RESETS_PER_SECOND: Final = 1_000
CALL_WINDOW_BYTES: Final = MIB
CONNECTION_WINDOW_BYTES: Final = 8 * MIB
"""The flow-control windows for incoming data, per call and per connection."""

_SHUTDOWN_PING: Final = b"shutdown"
_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False,
    max_inbound_header_list_size=HEADERS_MAX_BYTES,
    max_outbound_ack=10_000,  # Java and Go send a ping for nearly every chunk that they receive
    stream_reset_rate_limit=(RESETS_AT_ONCE, RESETS_PER_SECOND),
)
_SETTINGS: Final = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: CALLS_MAX,
    ngh2.Setting.INITIAL_WINDOW_SIZE: CALL_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: HEADERS_MAX_BYTES,
}

_HEADERS: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_NO_GRPC: Final = [(b":status", b"415")]
_ONLY_POST: Final = [(b":status", b"405"), (b"allow", b"POST")]
_FINE: Final = [(b"grpc-status", b"0")]
_PLAIN: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
"""The characters that need no escaping in `grpc-message`."""
_TEXT_MAX: Final = 1_000
_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_PREFIX_BYTES: Final = 5
_UNCOUNTED_HEADER_BYTES: Final = 64 * KIB
_PIECE_BYTES: Final = 2 * KIB
"""A metered connection's input is parsed in pieces of this size, because HTTP/2 cannot stop after a given call."""


def read_timeout(text: str) -> float:
    """Parse a `grpc-timeout` header into seconds. Raises `ProtocolError`."""
    number, unit = text[:-1], _UNITS_S.get(text[-1:])
    if unit is None or not (number.isascii() and number.isdigit()) or len(number) > 8:
        raise ProtocolError(f"invalid grpc-timeout {text!r}")
    return int(number) * unit


class CallStatus(IntEnum):
    """The gRPC status code with which a call ends."""

    OK = 0
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class Call:
    """One gRPC call."""

    __slots__ = (
        "_accepted",
        "_half_closed",
        "_id",
        "_message_bytes",
        "_partial",
        "_requested",
        "_touched",
        "connection",
        "data",
        "deadline",
        "discarding",
        "max_bytes",
        "metadata",
        "over",
        "path",
    )

    def __init__(self, connection: GrpcConnection, stream_id: int, path: str, metadata: Mapping[str, str]) -> None:
        self.connection = connection
        self.path = path
        """The method path, `/package.Service/Method`."""
        self.metadata = metadata
        """The request headers, with lower-case names."""
        self.deadline = math.inf
        """The client's deadline, on the `trio.current_time()` clock."""
        self.data: Any = None
        """Per-call state, owned by the service."""
        self.max_bytes = MESSAGE_MAX_BYTES
        """The limit on each message, decompressed. The service may lower it in `on_open`."""
        self.discarding = False
        """If the service sets this in `on_open`, the client's messages are dropped as they arrive."""
        self.over = False
        """Whether the call is finished, cancelled or lost, so that nothing more can be sent."""
        self._id = stream_id
        self._accepted = False
        self._requested = False
        """Whether a complete message has been received."""
        self._half_closed = False
        self._partial = bytearray()
        """The bytes of a partially received message."""
        self._message_bytes = _PREFIX_BYTES
        """The length that `_partial` must reach before parsing can continue."""
        self._touched = trio.current_time()

    def __repr__(self) -> str:
        return f"<Call {self.path} of {self.connection.peer}>"

    def accept(self) -> None:
        """Send the response headers now. `send` does this implicitly, but some clients wait for them first."""
        if not self.over and not self._accepted:
            self._accepted = True
            with suppress(ngh2.NGH2Error):  # the client reset the stream; its event is still pending
                self.connection._http.send_response(self._id, _HEADERS)
                self.connection._flush_output()

    def send(self, message: bytes) -> None:
        """Queue one message. Never blocks; does nothing once the call is over."""
        if self.over:
            return
        http = self.connection._http
        with suppress(ngh2.NGH2Error):
            if not self._accepted:
                self._accepted = True
                http.send_response(self._id, _HEADERS)
            http.send_data(self._id, b"\0%b%b" % (len(message).to_bytes(4), message))
            self.connection._flush_output()

    def finish(self, status: int = CallStatus.OK, text: str = "") -> None:
        """End the call with a status, after all queued messages. Does nothing if the call is already over."""
        if self.over:
            return
        self.over = True
        self.connection._ending(self)
        trailers = _FINE
        if status or text:
            trailers = [(b"grpc-status", b"%d" % status), (b"grpc-message", quote(text[:_TEXT_MAX], _PLAIN).encode())]
        http = self.connection._http
        with suppress(ngh2.NGH2Error):
            if self._accepted:
                http.send_trailers(self._id, trailers)
            else:
                http.send_response(self._id, _HEADERS + trailers, end_stream=True)
            self.connection._flush_output()


class CallService(Protocol):
    """The handler of gRPC calls. The connection's reader calls its methods, which must not block."""

    def may_meter(self) -> bool:
        """Return whether a new connection may get a `Pacing.meter` once its client is known."""
        ...

    def on_open(self, call: Call) -> None:
        """Handle a new call. The service may finish it immediately."""
        ...

    def on_message(self, call: Call, message: bytes) -> bool | None:
        """Handle one complete, decompressed message. Not called once the call is over.

        Return False if the client is not authenticated (see `ServerLimits.unauthenticated_max`).
        """
        ...

    def on_half_closed(self, call: Call) -> None:
        """Handle the end of the client's messages. Not called once the call is over."""
        ...

    def on_over(self, call: Call, *, delivered: bool) -> None:
        """Clean up after a call. Called exactly once for each opened call, with `call.over` set.

        `delivered` is true if the call was finished and all its output was written to the socket.
        """
        ...

    def on_leave(self, call: Call) -> None:
        """Handle the start of shutdown. A call that is waiting, such as a long poll, should be finished."""
        ...

    def on_pass(self, connection: GrpcConnection) -> None:
        """Handle the end of one read's events. Output queued here is sent with the rest of the pass."""
        ...

    def on_closed(self, connection: GrpcConnection) -> None:
        """Clean up after a connection, whose calls are all over. Called exactly once for each connection."""
        ...


class CallTransport(Protocol):
    """The server's record of a connection."""

    id: int
    peer: str
    local: str
    stream: Any  # Any: the type depends on the listener
    pacing: Pacing
    known: bool
    frames_read: int
    last_activity: float

    def abort(self, reason: str) -> None: ...


class Server(Protocol):
    """The server, which tracks the memory held for its clients. Any: its own type of `CallTransport`."""

    limits: ServerLimits
    complaints: ThrottledLog

    def held(self, conn: Any, size: int) -> None: ...

    def released(self, conn: Any, size: int) -> None: ...

    def evict(self, conn: Any, reason: str) -> None: ...

    def introduced(self, conn: Any) -> None: ...


class GrpcConnection:
    """A client connection that uses HTTP/2."""

    def __init__(self, link: CallTransport, server: Server, service: CallService) -> None:
        self.id = link.id
        """A sequence number that is unique within this server."""
        self.peer = link.peer
        """The client's `ip:port`."""
        self.local = link.local
        """The local `ip:port` that the client connected to."""
        self.encrypted: bool = getattr(link.stream, "encrypted", False)
        self.data: Any = None
        """Per-connection state, owned by the service."""
        self.draining = False
        """Whether the server is shutting down. New calls may still arrive until the client sees the notice."""
        self.held_bytes = 0
        """The bytes held for this client, as last reported to the server."""
        self.pacing = link.pacing
        self.pinged_at = -inf
        """When the client last answered a ping."""
        self._link = link
        self._server = server
        self._service = service
        self._prompt = link.stream if isinstance(link.stream, NonBlockingStream) else None
        self._http = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._http.initiate_connection(_SETTINGS)
        self._http.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self._calls: dict[int, Call] = {}
        self._partial_bytes = 0
        """The total size of partially received messages."""
        self._header_sizes: dict[int, int] = {}
        """The decoded header size of each open stream. With HPACK, a few bytes on the wire can expand to all of it."""
        self._header_bytes = 0
        self._chunk = b""
        """The chunk taken from HTTP/2 but not yet sent."""
        self._gone: list[Call] = []
        """The calls whose last bytes are in that chunk."""
        self._early: list[Call] = []
        """The calls that were finished before the client half-closed them."""
        self._unread: list[tuple[int, int]] = []
        """The (stream id, size) of received data, to be acknowledged once the client reads again."""
        self._slow = False
        """Whether backpressure is on: the client must read its responses before it may send more requests."""
        self._passing = False
        self._passed = 0
        """The number of calls and messages that the current pass has given to the service."""
        self._sending = False
        self._shutdown_acked = False
        """Whether the client has received the shutdown notice."""
        self._ended = False
        """Whether the HTTP/2 session has ended."""
        self._wake = trio.Event()

    def __repr__(self) -> str:
        return f"<GrpcConnection {self.id} {self.peer}>"

    @property
    def queued(self) -> int:
        """The number of bytes waiting to be sent."""
        return self._http.queued_body_size() + len(self._chunk)

    async def run(self, head: bytes) -> None:
        """Serve the connection until either side closes it. `head` holds the bytes that were already read.

        Raises the stream's error if the connection is lost, and `ProtocolError` if the client violates HTTP/2.
        """
        failure: Exception | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                try:
                    await self._read(head)
                except (*BROKEN, ProtocolError) as error:
                    failure = error
                nursery.cancel_scope.cancel()
        finally:
            self._close()
        if failure is not None:
            raise failure

    async def _read(self, data: bytes) -> None:
        receive, limits = self._link.stream.receive_some, self._server.limits
        while data and not self._ended:
            at = self._pass(data, 0)
            while at < len(data) and not self._ended:
                await self.pacing.resumed()
                at = self._pass(data, at)
            if self.pacing.is_paused:
                await self.pacing.resumed()
            data = await receive(limits.read_bytes)
            self._link.last_activity = trio.current_time()
        # Drain the input. Closing with unread bytes would reset the connection and lose the final output.
        with trio.move_on_after(limits.linger_s):
            while data:
                data = await receive(limits.read_bytes)

    def _pass(self, data: bytes, at: int) -> int:
        """Pass the events of one read to the service, from byte `at` on, and send its output. Return where it stopped.

        It stops early if the connection is metered, or may turn out to be because its client is not known yet.
        """
        http = self._http
        is_metered = self.pacing.meter is not None or (not self._link.known and self._service.may_meter())
        size = _PIECE_BYTES if is_metered else len(data)
        self._passing, self._passed = True, 0
        try:
            while at < len(data) and self._passed < METERED_FRAMES and not self._ended:
                http.receive_data(data[at : at + size])
                at += size
                for event in http.events():
                    self._take(event)
            self._notify(self._service.on_pass, self)
        except ngh2.NGH2Error as error:
            raise ProtocolError(str(error)) from None
        finally:
            self._passing = False
        self._flush()
        return at

    def _take(self, event: ngh2.Event) -> None:
        match event:
            case ngh2.DataReceived():
                self._on_data(event.stream_id, event.data, event.end_stream)
            case ngh2.RequestReceived():
                self._on_request(event.stream_id, event.headers, event.end_stream)
            case ngh2.TrailersReceived():
                self._on_data(event.stream_id, b"", True)
            case ngh2.StreamClosed():
                self._header_bytes -= self._header_sizes.pop(event.stream_id, 0)
                call = self._calls.get(event.stream_id)
                if call is None:
                    pass
                elif call.over and not event.error_code:
                    self._gone.append(call)
                else:
                    self._forget(call, delivered=False)
            case ngh2.PingAcknowledged():
                self._shutdown_acked |= event.opaque_data == _SHUTDOWN_PING
                self.pinged_at = trio.current_time()
            case ngh2.ConnectionClosed():
                self._ended = True
                if event.error_code:
                    self._server.complaints.warning(
                        "connection closed: bad frame", self.peer, error=f"HTTP/2 error {event.error_code}"
                    )

    def _on_request(self, stream_id: int, headers: tuple[ngh2.Header, ...], end: bool) -> None:
        self._passed += 1
        metadata = {name.decode(): value.decode("latin-1") for name, value in headers}
        size = sum(map(len, metadata)) + sum(map(len, metadata.values())) + 32 * len(metadata)
        self._header_sizes[stream_id] = size
        self._header_bytes += size
        if not metadata.get("content-type", "").startswith("application/grpc"):
            self._http.send_response(stream_id, _NO_GRPC, end_stream=True)
            return
        if metadata[":method"] != "POST":  # CONNECT does not even have a path
            self._http.send_response(stream_id, _ONLY_POST, end_stream=True)
            return
        call = Call(self, stream_id, metadata[":path"], metadata)
        if timeout := metadata.get("grpc-timeout"):
            try:
                call.deadline = trio.current_time() + read_timeout(timeout)
            except ProtocolError as error:
                call.finish(CallStatus.INVALID_ARGUMENT, error.message)
                return
        self._calls[stream_id] = call
        self._link.frames_read += 1
        self._notify(self._service.on_open, call)
        if end:
            call._half_closed = True
            self._half_close(call)

    def _on_data(self, stream_id: int, data: bytes, end: bool) -> None:
        if self._slow and data:
            self._unread.append((stream_id, len(data)))
        else:
            self._http.acknowledge_received_data(len(data), stream_id)
        call = self._calls.get(stream_id)
        if call is None:
            return
        call._half_closed = end
        if not call.over and data and not call.discarding:
            if (
                not call._partial
                and len(data) >= _PREFIX_BYTES
                and len(data) == _PREFIX_BYTES + int.from_bytes(data[1:5])
            ):
                self._on_message(call, data[0], data[_PREFIX_BYTES:])
            else:
                self._on_part(call, data)
        if end:
            self._half_close(call)

    def _on_part(self, call: Call, data: bytes) -> None:
        """Buffer the data of a message that spans several frames or shares one."""
        partial = call._partial
        self._partial_bytes += len(data)
        partial += data
        call._touched = trio.current_time()
        while len(partial) >= call._message_bytes and not call.over:
            size = _PREFIX_BYTES + int.from_bytes(partial[1:5])
            if size > _PREFIX_BYTES + call.max_bytes:
                self._too_large(call, size - _PREFIX_BYTES)
            elif len(partial) < size:
                call._message_bytes = size
            else:
                call._message_bytes = _PREFIX_BYTES
                message = bytes(partial[_PREFIX_BYTES:size])
                packed = partial[0]
                del partial[:size]
                self._partial_bytes -= size
                self._on_message(call, packed, message)

    def _too_large(self, call: Call, size: int) -> None:
        call.finish(CallStatus.RESOURCE_EXHAUSTED, f"the message is {size} bytes, over the limit of {call.max_bytes}")

    def _on_message(self, call: Call, packed: int, message: bytes) -> None:
        self._passed += 1
        call._requested = True
        if packed:
            encoding = call.metadata.get("grpc-encoding", "identity")
            if encoding != "gzip":
                call.finish(CallStatus.UNIMPLEMENTED, f"unsupported grpc-encoding {encoding}: use gzip")
                return
            unpacker = zlib.decompressobj(16 + zlib.MAX_WBITS)
            try:
                message = unpacker.decompress(message, call.max_bytes + 1)
            except zlib.error as error:
                call.finish(CallStatus.INVALID_ARGUMENT, f"cannot decompress the message: {error}")
                return
            if not unpacker.eof and len(message) <= call.max_bytes:
                call.finish(CallStatus.INVALID_ARGUMENT, "the compressed message is truncated")
                return
        if len(message) > call.max_bytes:
            self._too_large(call, len(message))
            return
        if self._notify(self._service.on_message, call, message) is not False and not self._link.known:
            self._link.known = True
            self._server.introduced(self._link)

    def _half_close(self, call: Call) -> None:
        if call._partial and not call.over:
            call.finish(CallStatus.INVALID_ARGUMENT, "the last message is truncated")
        elif not call.over:
            self._notify(self._service.on_half_closed, call)

    def _notify(self, handler: Any, subject: Call | GrpcConnection, *rest: Any, **facts: Any) -> Any:
        """Call the service. An exception fails only the call concerned, not the connection or other calls."""
        try:
            return handler(subject, *rest, **facts)
        except ProtocolError as error:
            if isinstance(subject, Call):
                subject.finish(CallStatus.INVALID_ARGUMENT, error.message)
        except Exception:
            log.exception("call failed", extra={"peer": self.peer, "path": getattr(subject, "path", "")})
            if isinstance(subject, Call):
                subject.finish(CallStatus.INTERNAL, "internal error: see the server's log")
        return None

    def _ending(self, call: Call) -> None:
        """Update the connection's state for a call that was just finished."""
        self._drop_partial(call)
        if not call._half_closed:
            self._early.append(call)

    def _drop_partial(self, call: Call) -> None:
        self._partial_bytes -= len(call._partial)
        call._partial.clear()

    def _forget(self, call: Call, *, delivered: bool) -> None:
        if self._calls.pop(call._id, None) is None:
            return
        call.over = True
        self._drop_partial(call)
        self._notify(self._service.on_over, call, delivered=delivered)
        call.data = None  # break the reference cycle

    # --- sending

    def _flush_output(self) -> None:
        """Schedule queued output to be sent at the end of this pass or turn."""
        if not self._passing:
            self._account()
            self._wake.set()

    def _flush(self) -> None:
        """Send as much as possible without blocking, and leave the rest to the writer."""
        while not self._sending and (chunk := self._next_chunk()):
            sent = self._prompt.send_now(chunk) if self._prompt is not None else 0
            self._chunk = chunk[sent:]
            if self._chunk:
                self._wake.set()
                break
        self._account()

    async def _write(self) -> None:
        """Send the output that could not be sent immediately."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            self._flush()
            while chunk := self._next_chunk():
                self._sending = True
                try:
                    await self._link.stream.send_all(chunk)
                except BROKEN as error:
                    self._link.abort(f"connection lost: {error}")
                    return
                finally:
                    self._sending = False
                self._chunk = b""
                self._link.last_activity = trio.current_time()
                self._account()

    def _next_chunk(self) -> bytes:
        """Return the next chunk to send. Empty if there is no output, or flow control blocks it."""
        if self._chunk:
            return self._chunk
        self._notify_gone()
        try:
            self._chunk = self._http.data_to_send(CHUNK_BYTES)
        except ngh2.NGH2Error:  # a protocol violation, which the reader reports
            return b""
        for event in self._http.events():
            self._take(event)
        if not self._chunk:
            self._notify_gone()
        return self._chunk

    def _notify_gone(self) -> None:
        """Complete the calls whose output has been sent. Call this only when no chunk is pending."""
        gone, self._gone = self._gone, []
        for call in gone:
            self._forget(call, delivered=True)
        if self._early:
            early, self._early = self._early, []
            for call in early:
                if self._http.queued_body_size(call._id):
                    self._early.append(call)
                else:
                    self._forget(call, delivered=True)
        if self._shutdown_acked and not self._calls and not self._ended:
            self._shutdown_acked = False
            self._http.terminate_connection()

    def _account(self) -> None:
        """Update the server's memory accounting, and throttle or disconnect a client that does not read."""
        queued, limits = self.queued, self._server.limits
        held = queued + self._partial_bytes + max(0, self._header_bytes - _UNCOUNTED_HEADER_BYTES)
        change, self.held_bytes = held - self.held_bytes, held
        if change > 0:
            self._server.held(self._link, change)
        elif change:
            self._server.released(self._link, -change)
        if queued > limits.queued_max_bytes:
            self._server.evict(self._link, "the client does not read its responses")
        elif queued > limits.queued_high_bytes:
            self._slow = True
        elif self._slow and queued <= limits.queued_low_bytes:
            self._slow = False
            unread, self._unread = self._unread, []
            for stream_id, size in unread:
                self._http.acknowledge_received_data(size, stream_id)
            self._wake.set()

    # --- timeouts and shutdown

    def sweep(self, now: float) -> None:
        """Fail calls that are past their deadline, or whose request is missing or has stalled."""
        limits = self._server.limits
        for call in [each for each in self._calls.values() if not each.over]:
            if call.deadline <= now:
                call.finish(CallStatus.DEADLINE_EXCEEDED, "deadline exceeded")
            elif (call._partial or not call._requested) and call._touched + limits.half_frame_s <= now:
                call.finish(
                    CallStatus.INVALID_ARGUMENT,
                    f"timed out after {limits.half_frame_s:g} s waiting for the rest of a message",
                )
        if self._calls:
            self._link.last_activity = now

    def ping(self) -> None:
        """Ask the client for a sign of life. Its answer sets `pinged_at`."""
        if not self._ended:
            with suppress(ngh2.NGH2Error):  # the client violated the protocol, and gets that error instead
                self._http.ping()
                self._flush_output()

    def leave(self) -> None:
        """Notify the client of the shutdown. The connection closes once its calls have ended."""
        self.draining = True
        if self._ended:
            return
        with suppress(ngh2.NGH2Error):  # the client violated the protocol, and gets that error instead
            self._http.send_shutdown_notice()
            self._http.ping(_SHUTDOWN_PING)
            self._flush_output()
        for call in [each for each in self._calls.values() if not each.over]:
            self._notify(self._service.on_leave, call)

    def _close(self) -> None:
        """Fail the open calls, flush what can still be sent, and release all state.

        GOAWAY tells the client that its later calls were not processed, so that it can safely retry them.
        """
        for call in [each for each in self._calls.values() if not each.over]:
            call.finish(CallStatus.UNAVAILABLE, "the server is shutting down")
        self._flush()
        if not self._ended:
            with suppress(ngh2.NGH2Error):  # the client violated the protocol, and gets that error instead
                self._http.terminate_connection()
            self._flush()
        self._ended = True
        for call in list(self._calls.values()):
            self._forget(call, delivered=False)
        self._server.released(self._link, self.held_bytes)
        self.held_bytes = 0
        self._early, self._gone = [], []
        self._notify(self._service.on_closed, self)
