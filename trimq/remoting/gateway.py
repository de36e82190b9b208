"""The server side of WebSocket connections: handshake, origin check and keep-alive. Produces an ordinary `Stream`.

A browser sends its user's cookies and can reach its user's networks, so the page's origin must either be allowed by the
operator or be the gateway's own address (RFC 6455, 10.2). Non-browser clients send no Origin and are not checked. The
*own address* must be an IP address or `localhost`. An attacker can make a host name resolve to anything (DNS
rebinding), so names must be allowed explicitly, by their full origin.

The server pings a client that has been silent for `PING_S`, because HTTP proxies drop idle connections, and a proxy
keeps a TCP connection alive after the browser is gone. If the client stays silent for another `PING_S`, it is
disconnected, unless the server has stopped reading from it for backpressure (see `ServerLimits`).
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

import trio
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, RejectConnection, RejectData, Request
from wsproto.utilities import RemoteProtocolError

from trimq.env import BROKEN, Network, Stream, StreamHandler, TaskStatus
from trimq.logs import ThrottledLog
from trimq.remoting.listening import BY_WEBSOCKET, Descriptors, serve_streams
from trimq.remoting.tls import ServerTls, TlsStream
from trimq.remoting.unknown_protocols import FirstBytes, sniff
from trimq.remoting.websocket import GOING_AWAY, Codec, WebSocketStream
from trimq.wire.frame import MAX_FRAME_BYTES

__all__ = ["Gateway", "GatewayStatistics", "origin_allowed"]

log = logging.getLogger(__name__)

HANDSHAKE_S = 10.0
HANDSHAKES_MAX = 256
"""The maximum number of concurrent handshakes. Further connections are closed immediately."""
PING_S = 20.0
"""Less than the 60 s after which HTTP proxies commonly drop an idle connection."""


def origin_allowed(origin: str | None, host: str, allowed: Sequence[str]) -> bool:
    """Return whether a page from `origin` may connect under `host` (the Host header). `*` allows every origin."""
    if origin is None or "*" in allowed:
        return True
    if origin.lower() in (each.lower().rstrip("/") for each in allowed):
        return True
    try:
        parts = urlsplit(origin)
        hostname = parts.hostname
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and parts.netloc.lower() == host.lower() and _is_address(hostname)


def _is_address(hostname: str | None) -> bool:
    if hostname == "localhost":
        return True
    try:
        ipaddress.ip_address(hostname or "")
    except ValueError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class GatewayStatistics:
    """A snapshot of a gateway's counters."""

    connections: int
    refused: int
    """Handshakes rejected for a forbidden origin, or for not being valid WebSocket requests."""


@dataclass(slots=True)
class _Watch:
    """The state of a stream at the last keep-alive check."""

    received: int = 0
    pinged: bool = False


class Gateway:
    """Accepts WebSocket connections for `handle` (`RemotingServer.handle`), which enforces the limits."""

    def __init__(
        self,
        handle: StreamHandler,
        *,
        allowed_origins: Sequence[str] = (),
        origins_key: str = "webSocketAllowedOrigins",
        frame_max_bytes: int = MAX_FRAME_BYTES,
        tls: ServerTls | None = None,
        descriptors: Descriptors | None = None,
    ) -> None:
        self._tls = None if tls is None else tls.with_http2(http2=False)  # Firefox would choose it
        self._handle = handle
        self._allowed = tuple(allowed_origins)
        self._origins_key = origins_key
        self._frame_max = frame_max_bytes
        self._streams: dict[WebSocketStream, _Watch] = {}
        self._descriptors = descriptors or Descriptors()
        self._handshakes = 0
        self._refused = 0
        self._complaints = ThrottledLog(log)
        self._disconnects = ThrottledLog(log)

    def statistics(self) -> GatewayStatistics:
        return GatewayStatistics(len(self._streams), self._refused)

    async def serve(
        self, network: Network, host: str, port: int, *, task_status: TaskStatus = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled, reporting the bound port to `task_status`. Raises `OSError` if binding fails."""
        await serve_streams(network, host, port, self.accept, maintain=self._keep_alive, task_status=task_status)

    async def accept(self, stream: Stream) -> None:
        """Perform the handshake and serve one connection. Client errors never propagate."""
        # Handshakes get at most half of the descriptors that clients have left, so that they cannot lock those out.
        if self._handshakes >= min(HANDSHAKES_MAX, self._descriptors.free):
            await stream.aclose()
            return
        self._handshakes += 1
        opened: WebSocketStream | None = None
        try:
            with self._descriptors.held(), trio.move_on_after(HANDSHAKE_S):
                opened = await self._handshake(stream)
        except BROKEN as error:
            log.debug("WebSocket handshake failed", extra={"error": str(error)})
        finally:
            self._handshakes -= 1
            if opened is None:
                await stream.aclose()
        if opened is None:
            return
        opened.local = BY_WEBSOCKET + opened.local
        self._streams[opened] = _Watch()
        try:
            await self._handle(opened)
        finally:
            del self._streams[opened]

    async def _handshake(self, stream: Stream) -> WebSocketStream | None:
        """Read the handshake request and respond. Return the stream, or None if the request was rejected."""
        ws = WSConnection(ConnectionType.SERVER)
        request = None
        while request is None:
            data = await stream.receive_some(16384)
            if not data:
                return None
            if self._tls is not None and not isinstance(stream, TlsStream):
                if sniff(data) is FirstBytes.TLS:
                    stream = await self._tls.open(stream, data)
                    continue
                if self._tls.required:
                    await self._refuse(stream, ws, 426, "this port requires TLS: connect with wss://")
                    return None
            try:
                ws.receive_data(data)
                request = next((event for event in ws.events() if isinstance(event, Request)), None)
            except RemoteProtocolError as error:
                hint = error.event_hint if isinstance(error.event_hint, RejectConnection) else RejectConnection()
                text = f"{error}: this port accepts only WebSocket connections that carry RocketMQ remoting frames"
                await self._refuse(stream, ws, hint.status_code, text, hint.headers)
                return None
            except ValueError as error:  # an invalid Host, or a non-ASCII target
                await self._refuse(stream, ws, 400, f"bad request: {error}")
                return None
        origin = next((value.decode("latin-1") for name, value in request.extra_headers if name == b"origin"), None)
        if not origin_allowed(origin, request.host, self._allowed):
            text = f"origin {origin} is not allowed: add it to {self._origins_key}"
            await self._refuse(stream, ws, 403, text)
            return None
        await stream.send_all(ws.send(AcceptConnection()))
        return WebSocketStream(stream, Codec(ws, self._frame_max), close_code=GOING_AWAY)

    async def _refuse(
        self, stream: Stream, ws: WSConnection, status: int, text: str, headers: Sequence[tuple[bytes, bytes]] = ()
    ) -> None:
        self._refused += 1
        peer = getattr(stream, "peer", "?")
        self._complaints.warning("WebSocket connection rejected", peer, status=status, reason=text)
        body = f"{text}\n".encode("utf-8", "replace")
        more = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
        rejection = RejectConnection(status_code=status, headers=[*headers, *more], has_body=True)
        await stream.send_all(ws.send(rejection) + ws.send(RejectData(data=body)))

    async def _keep_alive(self) -> None:
        """Ping idle connections and close dead ones, with one task for all of them."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(PING_S)
                for stream, watch in list(self._streams.items()):
                    silent = stream.received == watch.received and stream.reading and not stream.sending
                    watch.received = stream.received
                    if not silent:
                        # The client is alive, or a send is in progress, which has its own limits.
                        watch.pinged = False
                    elif watch.pinged:
                        self._disconnects.info("WebSocket connection closed: ping timed out", stream.peer)
                        nursery.start_soon(stream.aclose)
                    else:
                        watch.pinged = True
                        nursery.start_soon(self._ping, stream)

    @staticmethod
    async def _ping(stream: WebSocketStream) -> None:
        with suppress(*BROKEN):
            await stream.ping()
