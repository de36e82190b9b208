"""The console's server: static files over HTTP, and everything else over one WebSocket (`browser.py`).

The WebSocket is therefore the only interface that needs access control:

- The handshake fails unless the page's origin is this address or is explicitly allowed (`origin_allowed`).
- If the cluster has accounts, the browser logs in with one, and the brokers authorize its requests. Otherwise only
  local browsers are accepted, because the brokers give the console full access.
"""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.resources import files
from typing import Final

import h11
import msgspec
import trio
from trio_websocket import ConnectionClosed, wrap_server_stream

from trimq.console.browser import Browser
from trimq.console.logins import Logins
from trimq.remoting.gateway import origin_allowed
from trimq.remoting.spare_ports import open_listeners
from trimq.version import full_version

__all__ = ["serve_console"]

log = logging.getLogger(__name__)

HEAD_MAX_BYTES: Final = 16 << 10
HEAD_S: Final = 15.0
"""Timeout for receiving a request's headers. It also closes idle connections."""
MESSAGE_MAX_BYTES: Final = 256 << 10
"""Maximum size of a WebSocket message from a browser. This limits the bodies that the console can send."""
CONNECTIONS_MAX: Final = 256
LIVE: Final = "/live"

TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "json": "application/json",
    "svg": "image/svg+xml",
}
HEADERS: Final = [
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cache-Control", "no-cache"),
]


@dataclass(frozen=True, slots=True)
class _File:
    kind: str
    body: bytes
    tag: str


def _read_files() -> dict[str, _File]:
    found = {}
    for each in files("trimq.console").joinpath("static").iterdir():
        kind = TYPES.get(each.name.rpartition(".")[2])
        if kind is not None:
            body = each.read_bytes()
            found[f"/{each.name}"] = _File(kind, body, f'"{hashlib.sha256(body).hexdigest()[:20]}"')
    found["/"] = found["/index.html"]
    return found


class _Replayed(trio.abc.Stream):
    """A stream that first replays the bytes already read from it."""

    def __init__(self, stream: trio.abc.Stream, head: bytes) -> None:
        self._stream = stream
        self._head = head

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._head:
            await trio.lowlevel.checkpoint()
            size = max_bytes or len(self._head)
            data, self._head = self._head[:size], self._head[size:]
            return data
        return await self._stream.receive_some(max_bytes)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()


async def serve_console(
    namesrv: str,
    *,
    port: int,
    bind: str = "127.0.0.1",
    origins: Sequence[str] = (),
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the console until cancelled. Passes the bound port to `task_status.started`.

    `origins` lists additional origins that may connect, such as `https://console.example`. Raises `OSError` if the
    address cannot be bound.
    """
    listeners = await open_listeners(bind, port)
    async with trio.open_nursery() as nursery:
        logins = Logins(namesrv, nursery)
        await logins.start()
        console = _Console(namesrv, origins, logins)
        task_status.started(listeners[0].socket.getsockname()[1])
        await trio.serve_listeners(console.accept, listeners, handler_nursery=nursery)


class _Console:
    def __init__(self, namesrv: str, origins: Sequence[str], logins: Logins) -> None:
        self._namesrv = namesrv
        self._origins = origins
        self._logins = logins
        self._files = _read_files()
        self._connections = 0

    async def accept(self, stream: trio.SocketStream) -> None:
        """Serve one connection. Never raises because of the client's behaviour."""
        if self._connections >= CONNECTIONS_MAX:
            await trio.aclose_forcefully(stream)
            return
        self._connections += 1
        try:
            await self._serve(stream)
        except (trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError, OSError) as error:
            log.debug("console connection ended", extra={"error": str(error)})
        finally:
            self._connections -= 1
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(stream)

    async def _serve(self, stream: trio.SocketStream) -> None:
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_MAX_BYTES)
        while True:
            head = http.trailing_data[0]
            with trio.move_on_after(HEAD_S) as waiting:
                while (event := http.next_event()) is h11.NEED_DATA:
                    data = await stream.receive_some(HEAD_MAX_BYTES)
                    head += data
                    http.receive_data(data)
            if waiting.cancelled_caught or not isinstance(event, h11.Request):
                return
            headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
            path = event.target.decode("latin-1").partition("?")[0]
            if headers.get("upgrade", "").lower() == "websocket":
                reason = "not found" if path != LIVE else self._refusal(headers)
                if reason:
                    log.warning("console handshake refused", extra={"reason": reason})
                    await self._respond(stream, http, 403, "text/plain; charset=utf-8", reason.encode())
                    return
                await self._serve_websocket(stream, head, headers)
                return
            if event.method != b"GET" or not isinstance(http.next_event(), h11.EndOfMessage):
                await self._respond(stream, http, 405, "text/plain", b"", [("Allow", "GET")])
                return
            file = self._files.get(path)
            if file is None:
                await self._respond(stream, http, 404, "text/plain", b"not found: the console is at /")
            elif headers.get("if-none-match") == file.tag:
                await self._respond(stream, http, 304, file.kind, b"", [("ETag", file.tag)])
            else:
                await self._respond(stream, http, 200, file.kind, file.body, [("ETag", file.tag)])
            if http.our_state is not h11.DONE or http.their_state is not h11.DONE:
                return
            http.start_next_cycle()

    @staticmethod
    async def _respond(
        stream: trio.SocketStream,
        http: h11.Connection,
        status: int,
        kind: str,
        body: bytes,
        more: Sequence[tuple[str, str]] = (),
    ) -> None:
        headers = [("Content-Type", kind), *HEADERS, *more]
        if status != 304:
            headers.append(("Content-Length", str(len(body))))
        parts = [http.send(h11.Response(status_code=status, headers=headers))]
        if body:
            parts.append(http.send(h11.Data(data=body)))
        parts.append(http.send(h11.EndOfMessage()))
        await stream.send_all(b"".join(part for part in parts if part))

    def _refusal(self, headers: Mapping[str, str]) -> str:
        """Return the reason to reject this handshake, or "" to accept it."""
        origin, host = headers.get("origin"), headers.get("host", "")
        if not origin_allowed(origin, host, self._origins):
            return f"the origin {origin} is not allowed: add it with --origin"
        plain = not (origin or "").startswith("https://") and not _is_loopback(_host(host))
        if plain and os.environ.get("TRIMQ_CA"):
            return "the cluster uses TLS, so remote logins require it too: put a TLS proxy in front of the console"
        return ""

    async def _serve_websocket(self, stream: trio.SocketStream, head: bytes, headers: Mapping[str, str]) -> None:
        peer = stream.socket.getpeername()[0]
        own = _is_loopback(peer) and _is_loopback(_host(headers.get("host", "")))
        own = own and headers.get("origin", "") not in self._origins  # browsers behind a proxy are remote
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(HEAD_S) as opening:
                request = await wrap_server_stream(nursery, _Replayed(stream, head), max_message_size=MESSAGE_MAX_BYTES)
                socket = await request.accept()
            if not opening.cancelled_caught:
                needs_login = bool(await self._logins.guards())
                browser = Browser(socket, nursery, self._logins)
                if not needs_login and own:
                    browser.account = self._logins.anonymous
                refused = not needs_login and not own
                hello = {
                    "login": needs_login,
                    "refused": refused,
                    "namesrv": self._namesrv,
                    "version": full_version(),
                }
                browser.push("hello", msgspec.json.encode({"hello": hello}))
                with suppress(ConnectionClosed):
                    await browser.serve()
            # After the closing handshake, the library waits for the peer to close the socket. Some peers never do.
            with trio.move_on_after(1):
                await socket.aclose()
            nursery.cancel_scope.cancel()


def _host(host: str) -> str:
    """Strip the port from a Host header."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0]


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
