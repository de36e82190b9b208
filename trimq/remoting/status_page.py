"""The HTTP server for the health checks and metrics of brokers and workers.

It uses h11, with one request and one task per connection. It limits the request head to 16 KiB, a request to 5 s, and
concurrent connections to 64.
"""

from __future__ import annotations

import logging
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol
from urllib.parse import parse_qsl

import h11
import trio

from trimq.env import BROKEN, Network, Stream, TaskStatus
from trimq.remoting.tls import ServerTls
from trimq.remoting.unknown_protocols import FirstBytes, sniff

__all__ = ["Page", "Query", "StatusPage"]

log = logging.getLogger(__name__)

REQUEST_S = 5.0
HEAD_MAX_BYTES = 16 << 10
CONNECTIONS_MAX = 64

OPEN_PAGES = ("/livez", "/readyz")
"""The pages that need no authentication. Load balancers and supervisors poll them."""

Query = Mapping[str, str]
Page = Callable[[Query], Awaitable[tuple[int, str, bytes]]]
"""A page handler, which returns the status code, content type and body."""


class Guard(Protocol):
    @property
    def on(self) -> bool: ...

    def may_inspect(self, user: str, secret: str, peer: str, /) -> bool: ...


class StatusPage:
    """An HTTP server for a fixed table of pages."""

    def __init__(self, pages: Mapping[str, Page], access: Guard | None = None, tls: ServerTls | None = None) -> None:
        self._pages = pages
        self._tls = tls
        self._access = access
        self._connections = 0

    async def serve(
        self, network: Network, host: str, port: int, *, task_status: TaskStatus = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled, passing the bound port to `task_status`. Raises `OSError` if binding fails."""
        await network.serve(self._handle, host, port, task_status=task_status)

    async def _handle(self, stream: Stream) -> None:
        if self._connections >= CONNECTIONS_MAX:
            return
        self._connections += 1
        try:
            with trio.move_on_after(REQUEST_S):
                await self._respond(stream)
        except (*BROKEN, h11.ProtocolError) as error:
            log.debug("status request failed", extra={"error": str(error)})
        finally:
            self._connections -= 1

    async def _respond(self, stream: Stream) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_MAX_BYTES)
        head = await stream.receive_some(4096)
        needs_tls = self._tls is not None and self._tls.required
        if self._tls is not None and sniff(head) is FirstBytes.TLS:
            needs_tls = False
            stream = await self._tls.open(stream, head)
            head = await stream.receive_some(4096)
        connection.receive_data(head)
        while (event := connection.next_event()) is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some(4096))
        if not isinstance(event, h11.Request):
            return
        path, _, query = event.target.decode("ascii", "replace").partition("?")
        page = self._pages.get(path)
        if event.method not in (b"GET", b"HEAD"):
            status, kind, body = 405, "text/plain", b"only GET and HEAD are supported\n"
        elif needs_tls and path not in OPEN_PAGES:
            status, kind, body = 403, "text/plain", b"TLS is required: use https://\n"
        elif page is None:
            listed = " ".join(sorted(self._pages)).encode()
            status, kind, body = 404, "text/plain", b"pages: " + listed + b"\n"
        elif path not in OPEN_PAGES and not self._may_inspect(event, stream):
            status, kind, body = (
                401,
                "text/plain",
                b"authentication required: use an account that may inspect the cluster\n",
            )
        else:
            status, kind, body = await page(dict(parse_qsl(query)))
        headers = [("content-type", kind), ("content-length", str(len(body))), ("connection", "close")]
        if status == 401:
            headers.append(("www-authenticate", 'Basic realm="trimq"'))
        await stream.send_all(connection.send(h11.Response(status_code=status, headers=headers)))
        if event.method != b"HEAD":
            await stream.send_all(body)  # not through h11, which would copy megabytes of metrics

    def _may_inspect(self, request: h11.Request, stream: Stream) -> bool:
        if self._access is None or not self._access.on:
            return True
        given = next((value for name, value in request.headers if name == b"authorization"), b"")
        kind, _, encoded = given.partition(b" ")
        try:
            user, _, secret = b64decode(encoded, validate=True).decode().partition(":")
        except ValueError:
            return False
        return kind.lower() == b"basic" and self._access.may_inspect(user, secret, getattr(stream, "peer", ""))
