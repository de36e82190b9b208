"""Lets a server give up a port that it can do without, when another trimq server on the machine needs it.

A broker opens its VIP port without being asked to, and cannot know the servers that will start after it. So while it
holds the port, it offers it, by listening on an abstract Unix socket that is named after the port. A server that finds
its own port in use connects there, and binds again when the holder has hung up. Thus the order in which servers start
does not matter, and nothing is ever sent to another program's port.

Like a port, an abstract socket belongs to a network namespace and ends with its process. Only Linux has them. Elsewhere
a port stays with the server that bound it first.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import struct
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Final

import trio

__all__ = ["offer_port", "open_listeners"]

PREFIX: Final = "trimq-spare-port"
HAND_OVER_S: Final = 10.0
"""How long a server waits for a holder that is stalled."""
_offered: ContextVar[int | None] = ContextVar("offered", default=None)
"""The port of the enclosing `offer_port`. A listener that can do without its port asks nobody for it."""


async def open_listeners(host: str | None, port: int, backlog: int | None = None) -> list[trio.SocketListener]:
    """Listen on a port, and first take it over if another server has offered it. Raises `OSError`."""
    try:
        return await trio.open_tcp_listeners(port, host=host, backlog=backlog)
    except OSError as error:
        if error.errno != errno.EADDRINUSE or port == _offered.get():
            raise
    with trio.move_on_after(HAND_OVER_S):
        await _ask_for(port)
    return await trio.open_tcp_listeners(port, host=host, backlog=backlog)


@asynccontextmanager
async def offer_port(host: str, port: int, wanted: trio.Event) -> AsyncIterator[None]:
    """Set `wanted` if another server asks for the port. That server waits until the block has ended.

    Bind the port inside the block, so that it is never held without being offered.
    """
    with ExitStack() as sockets:
        sockets.callback(_offered.reset, _offered.set(port))
        offer = _announce(host, port, sockets)

        async def wait_until_asked(offer: trio.socket.SocketType) -> None:
            sockets.enter_context(await _accept_trusted(offer))
            wanted.set()

        async with trio.open_nursery() as nursery:
            if offer is not None:
                nursery.start_soon(wait_until_asked, offer)
            yield
            nursery.cancel_scope.cancel()


def _announce(host: str, port: int, sockets: ExitStack) -> trio.socket.SocketType | None:
    """Return the socket at which other servers ask for the port, or None if this system allows none."""
    if sys.platform == "linux":
        with suppress(OSError):
            offer = sockets.enter_context(socket.socket(socket.AF_UNIX))
            offer.bind(f"\0{PREFIX}/{port}/{host}")
            offer.listen()
            return sockets.enter_context(trio.socket.from_stdlib_socket(offer))
    return None


async def _accept_trusted(offer: trio.socket.SocketType) -> trio.socket.SocketType:
    while True:
        try:
            asker, _ = await offer.accept()
        except OSError:  # no descriptor is left
            await trio.sleep(1)
            continue
        if _is_trusted(asker):
            return asker
        asker.close()


def _is_trusted(asker: trio.socket.SocketType) -> bool:
    """Only root and the holder's own user may ask. Anyone else could then pose as the server on that port."""
    if sys.platform == "linux":
        credentials = struct.Struct("iII")
        _, user, _ = credentials.unpack(asker.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))
        return user in (0, os.geteuid())
    else:
        return False


async def _ask_for(port: int) -> None:
    """Ask for the port on every address, since a wildcard overlaps with all. Return when the holders have hung up."""
    if sys.platform == "linux":
        with suppress(OSError):
            table = await trio.Path("/proc/net/unix").read_text(errors="replace")
            for name in set(re.findall(rf"@({PREFIX}/{port}/\S*)", table)):
                with suppress(OSError), trio.socket.socket(socket.AF_UNIX) as holder:
                    await holder.connect(f"\0{name}")
                    await holder.recv(1)
