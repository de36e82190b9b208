"""Name server discovery over HTTP, using RocketMQ's *address server*: a page that contains `host:port;host:port`.

Clients and brokers fetch the page at startup and then every two minutes, so name servers can move without reconfiguring
them. RocketMQ's URL is `http://DOMAIN:8080/rocketmq/nsaddr` (TopAddressing, MixAll.getWSAddr), but any URL works. Each
fetch is one h11 request on a new connection of the given network. Redirects and TLS are not supported.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import SplitResult, urlsplit

import anyio

from trimq.env import Network, Stream
from trimq.errors import ConnectFailed
from trimq.remoting.client import split_addr
from trimq.typed_text import decode
from trimq.typed_values import name_servers, parts, plain

__all__ = ["REFRESH_S", "fetch_addresses", "is_page", "page_of"]

REFRESH_S: Final = 120.0
"""The same interval as in RocketMQ's clients."""
FETCH_S: Final = 5.0
PAGE_MAX_BYTES: Final = 64 << 10
DEFAULT_PORT: Final = 8080


def is_page(text: str) -> bool:
    """Return whether a name server setting is a page URL, not a list of name servers with `http://` prefixes."""
    first, *more = parts(text) or [""]
    url = urlsplit(first)
    return url.scheme in ("http", "https") and (not more or url.path not in ("", "/"))


def page_of(domain: str, group: str) -> str:
    """Return the URL for RocketMQ's settings `rmqAddressServerDomain` and `rmqAddressServerSubGroup`."""
    return f"http://{domain if ':' in domain else f'{domain}:{DEFAULT_PORT}'}/rocketmq/{group}"


async def fetch_addresses(network: Network, page: str) -> tuple[str, ...]:
    """Fetch the addresses on the page, in order. Raises `ConnectFailed` on any error, or after 5 s."""
    import h11  # imported lazily: pages are rare, and every command imports this module

    page = plain(page)
    url = urlsplit(page)
    if url.scheme != "http" or not url.hostname:
        raise ConnectFailed(f"{page}: an address page must be http://host:port/path (TLS is not supported)")
    try:
        port = url.port or 80
        with anyio.fail_after(FETCH_S):
            stream = await network.connect(url.hostname, port)
            try:
                status, body = await _get(
                    stream, url.netloc, (url.path or "/") + (f"?{url.query}" if url.query else "")
                )
            finally:
                with anyio.CancelScope(shield=True):
                    await stream.aclose()
    except TimeoutError as error:
        raise ConnectFailed(f"{page} did not respond within {FETCH_S:g} s") from error
    except (OSError, ValueError, h11.RemoteProtocolError) as error:
        raise ConnectFailed(f"cannot read {page}: {error}{_hint(url)}") from error
    if status != 200:
        raise ConnectFailed(f"{page} returned HTTP status {status}")
    try:
        addresses = name_servers(decode(body))
    except ValueError as error:
        raise ConnectFailed(f"{page}: the response {error}") from None
    if not addresses:
        raise ConnectFailed(f"{page} lists no name servers")
    for address in addresses:
        split_addr(address)
    return addresses


def _hint(url: SplitResult) -> str:
    return "" if url.path not in ("", "/") else f"; if that is a name server, use {url.netloc} without http://"


async def _get(stream: Stream, host: str, path: str) -> tuple[int, bytes]:
    import h11

    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=PAGE_MAX_BYTES)
    headers = [("Host", host), ("Connection", "close"), ("Accept", "text/plain")]
    await stream.send_all(
        (http.send(h11.Request(method="GET", target=path, headers=headers)) or b"")
        + (http.send(h11.EndOfMessage()) or b"")
    )
    status, body = 0, b""
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await stream.receive_some(16384))
        elif isinstance(event, h11.Response):
            status = event.status_code
        elif isinstance(event, h11.Data):
            body += bytes(event.data)
            if len(body) > PAGE_MAX_BYTES:
                raise ValueError(f"the response exceeds {PAGE_MAX_BYTES} bytes")
        elif isinstance(event, h11.EndOfMessage | h11.ConnectionClosed):
            return status, body
