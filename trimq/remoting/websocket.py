"""Remoting frames over WebSocket, exposed as a `Stream`. Each binary message is one frame.

Server and client see the same bytes as on a TCP connection, so both transports share one code path for limits, passes,
backpressure and channels. The codec forwards a message's bytes as they arrive instead of reassembling it, so all
buffering, accounting and timeouts stay in one place, `FrameDecoder`.

wsproto implements the protocol (sans-I/O, RFC 6455). The codec works on any stream, under Trio or asyncio. No
extensions are negotiated: producers already compress bodies, and a compressed message could expand to any size.
Decision 0006 explains why trio-websocket is not used.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import anyio
import anyio.lowlevel
from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Ping,
    Pong,
    RejectConnection,
    RejectData,
    Request,
    TextMessage,
)
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

from trimq.env import BROKEN, Stream
from trimq.errors import FrameTooLarge, ProtocolError
from trimq.wire.frame import MAX_FRAME_BYTES

__all__ = ["PORT_OFFSET", "Codec", "WebSocketStream", "open_websocket"]

log = logging.getLogger(__name__)

PORT_OFFSET: Final = 4
"""The offset of the WebSocket gateway's port from the remoting port, for both name servers and brokers."""

NORMAL: Final = 1000
GOING_AWAY: Final = 1001
NOT_BINARY: Final = 1003
NOT_A_FRAME: Final = 1007
TOO_BIG: Final = 1009

CLOSE_TIMEOUT_S: Final = 0.5
"""The timeout for sending the close frame."""
LINGER_S: Final = 1.0
"""The time to keep draining a rejected peer's input.

Closing immediately would reset the connection, and the peer would never receive the reason.
"""
REFUSAL_MAX_BYTES: Final = 4096
EVENTS_MAX: Final = 1_024
"""The maximum WebSocket frames decoded per step. An unauthenticated client can fit 80,000 empty ones in one read."""


class Codec:
    """A sans-I/O converter between the bytes of an open WebSocket connection and the remoting frames it carries.

    Once `failure` or `ended` is set, no more data arrives, but `reply()` must still be sent.
    """

    def __init__(self, ws: WSConnection, frame_max_bytes: int = MAX_FRAME_BYTES) -> None:
        self.failure: ProtocolError | None = None
        """The peer's protocol violation, if any. `reply()` has the corresponding close frame."""
        self.ended = False
        """Whether the peer has closed the connection."""
        self.more = False
        """Whether undecoded frames remain. If so, call `receive(b"")`."""
        self._ws = ws
        self._max = frame_max_bytes
        self._reply = bytearray()
        self._head = b""
        self._got = 0
        self._out_left = 0
        self._out_head = b""

    def receive(self, data: bytes) -> bytes:
        """Decode received bytes and return their payload, which may end in a partial remoting frame."""
        chunks: list[bytes] = []
        self.more = False
        try:
            self._ws.receive_data(data)
            for count, event in enumerate(self._ws.events(), 1):
                match event:
                    case BytesMessage():
                        chunk = bytes(event.data)
                        self._check(chunk, event.message_finished)
                        chunks.append(chunk)
                    case Ping():
                        self._reply += self._ws.send(event.response())
                    case CloseConnection():
                        self.ended = True
                        with suppress(LocalProtocolError):  # this side closed first, so this is the reply
                            self._reply += self._ws.send(event.response())
                    case TextMessage():
                        raise _Violation(NOT_BINARY, "only binary messages are accepted, each with one remoting frame")
                    case Pong():
                        pass
                if count == EVENTS_MAX and not self.ended:
                    self.more = True
                    break
        except _Violation as error:
            self._fail(error.code, error.reason, too_large=error.code == TOO_BIG)
        except RemoteProtocolError as error:
            self._fail(error.event_hint.code if isinstance(error.event_hint, CloseConnection) else 1002, str(error))
        return b"".join(chunks)

    def reply(self) -> bytes:
        """Remove and return the control frames that must be sent now."""
        reply = bytes(self._reply)
        self._reply.clear()
        return reply

    def send(self, data: bytes) -> bytes:
        """Encode remoting bytes, split at any point, for WebSocket. Raises `ConnectionError` after a close."""
        out: list[bytes] = []
        data = self._out_head + data
        self._out_head = b""
        at, end = 0, len(data)
        try:
            while at < end:
                if not self._out_left:
                    if end - at < 4:
                        self._out_head = data[at:]
                        break
                    self._out_left = 4 + int.from_bytes(data[at : at + 4])
                chunk = data[at : at + self._out_left]
                at += len(chunk)
                self._out_left -= len(chunk)
                out.append(self._ws.send(BytesMessage(data=chunk, message_finished=not self._out_left)))
        except LocalProtocolError as error:
            raise ConnectionError("the WebSocket connection is closing") from error
        return b"".join(out)

    def ping(self) -> bytes:
        """Return a ping frame, or empty bytes if the connection is closing."""
        try:
            return self._ws.send(Ping())
        except LocalProtocolError:
            return b""

    def close(self, code: int, reason: str = "") -> bytes:
        """Return the close frame, or empty bytes if one was already sent."""
        try:
            return self._ws.send(CloseConnection(code=code, reason=_shortened(reason)))
        except LocalProtocolError:
            return b""

    def _check(self, chunk: bytes, finished: bool) -> None:
        """Check that each message is exactly one frame. An oversized frame is rejected by its length prefix."""
        if len(self._head) < 4:
            self._head += chunk[: 4 - len(self._head)]
        self._got += len(chunk)
        size = 4 + int.from_bytes(self._head) if len(self._head) == 4 else self._max
        if size > self._max:
            raise _Violation(TOO_BIG, f"a frame of {size} bytes is over the limit of {self._max}")
        if self._got > size or (finished and self._got != size):
            raise _Violation(NOT_A_FRAME, "each message must contain exactly one remoting frame")
        if finished:
            self._head = b""
            self._got = 0

    def _fail(self, code: int, reason: str, *, too_large: bool = False) -> None:
        self._reply += self.close(code, reason)
        kind = FrameTooLarge if too_large else ProtocolError
        self.failure = kind(f"WebSocket: {reason}")


class _Violation(Exception):
    def __init__(self, code: int, reason: str) -> None:
        self.code = code
        self.reason = reason
        super().__init__(reason)


class WebSocketStream:
    """A `Stream` that carries its bytes as WebSocket messages over another `Stream`, after the handshake."""

    def __init__(self, stream: Stream, codec: Codec, *, close_code: int = NORMAL) -> None:
        self.peer: str = getattr(stream, "peer", "?")
        self.local: str = getattr(stream, "local", "?")
        self.encrypted: bool = getattr(stream, "encrypted", False)
        self.received = 0
        """The total bytes received, including control frames. Used to check that the peer is alive."""
        self.reading = False
        """Whether a task is waiting to receive. If none is, a pong would go unnoticed."""
        self._stream = stream
        self._codec = codec
        self._close_code = close_code
        # The reader task sends pongs, and the writer task sends data. Acquiring the lock need not be a checkpoint.
        self._lock = anyio.Lock(fast_acquire=True)
        self._torn = False
        """Whether a send was interrupted, after which nothing more can be sent."""
        self._early = codec.receive(b"")
        """The payload that arrived in the same read as the handshake."""

    @property
    def sending(self) -> bool:
        """Whether a send is in progress, because the peer has not yet read earlier data."""
        return self._lock.locked()

    async def receive_some(self, max_bytes: int) -> bytes:
        codec = self._codec
        payload, self._early = self._early[:max_bytes], self._early[max_bytes:]
        while True:
            if reply := codec.reply():
                await self._send(reply)
            if codec.failure is not None:
                await self._linger()
                raise codec.failure
            if payload or codec.ended:
                return payload
            if codec.more:
                await anyio.lowlevel.checkpoint()
                payload = codec.receive(b"")
                continue
            self.reading = True
            try:
                data = await self._stream.receive_some(max_bytes)
            finally:
                self.reading = False
            if not data:
                return b""
            self.received += len(data)
            payload = codec.receive(data)

    async def send_all(self, data: bytes) -> None:
        if encoded := self._codec.send(data):
            await self._send(encoded)

    async def ping(self) -> None:
        """Send a ping, unless a send is already in progress. Raises the same errors as `send_all`."""
        if not self.sending and (ping := self._codec.ping()):
            await self._send(ping)

    async def aclose(self) -> None:
        # During or after an incomplete send, a close frame would land in the middle of a message.
        if not self.sending and not self._torn and (close_frame := self._codec.close(self._close_code)):
            with anyio.move_on_after(CLOSE_TIMEOUT_S, shield=True), suppress(*BROKEN):
                await self._stream.send_all(close_frame)
        await self._stream.aclose()

    async def _send(self, data: bytes) -> None:
        async with self._lock:
            self._torn = True
            await self._stream.send_all(data)
            self._torn = False

    async def _linger(self) -> None:
        with anyio.move_on_after(LINGER_S), suppress(*BROKEN):
            while await self._stream.receive_some(65536):
                pass


async def open_websocket(stream: Stream, host: str, port: int, *, frame_max_bytes: int = MAX_FRAME_BYTES) -> Stream:
    """Perform the client handshake on a new connection to `host:port`.

    Closes the stream on failure or cancellation. If the server rejects the handshake, raises `ConnectionError` with its
    message.
    """
    ws = WSConnection(ConnectionType.CLIENT)
    where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        await stream.send_all(ws.send(Request(host=where, target="/")))
        await _accepted(stream, ws, where)
    except BaseException:
        with anyio.CancelScope(shield=True):
            await stream.aclose()
        raise
    return WebSocketStream(stream, Codec(ws, frame_max_bytes))


async def _accepted(stream: Stream, ws: WSConnection, where: str) -> None:
    status, declared = 0, b""
    while True:
        data = await stream.receive_some(65536)
        try:
            ws.receive_data(data or None)
        except RemoteProtocolError as error:
            raise ConnectionError(f"{where} is not a WebSocket gateway: {error}") from error
        for event in ws.events():
            match event:
                case AcceptConnection():
                    return
                case RejectConnection():
                    status = event.status_code
                case RejectData():
                    declared += bytes(event.data)
        refused = status and (len(declared) >= REFUSAL_MAX_BYTES or ws.state.name == "CLOSED")
        if refused or not data:
            text = declared[:REFUSAL_MAX_BYTES].decode("utf-8", "replace").strip()
            why = f"returned HTTP status {status}{': ' + text if text else ''}" if status else "closed the connection"
            raise ConnectionError(f"WebSocket handshake with {where} failed: the server {why}")


def _shortened(reason: str) -> str:
    """Truncate a reason to fit a close frame, which holds at most 123 bytes of text."""
    return reason.encode()[:120].decode("utf-8", "ignore")
