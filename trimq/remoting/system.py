"""The real wall clock and TCP sockets. No other module of the library uses them directly.

Code that needs time or a network accepts a `trimq.env.Clock` or `Network`. `__main__` modules and the public client
pass in the classes below, and the simulator passes in its own.

- `SystemClock`: wall time.
- `TrioNetwork`: servers, and clients under Trio.
- `AnyioNetwork`: outgoing connections only, under Trio or asyncio. Under Trio it returns native streams, because
  AnyIO's wrapper would add a fifth to the cost of every wake-up.

Sockets use TCP_NODELAY, which both libraries set; for request-response traffic, Nagle's algorithm would only add 40 ms.
On an idle connection, TCP keepalive detects a dead host after `HOST_DEAD_S`. TCP_USER_TIMEOUT is deliberately not set,
because it cannot distinguish a dead host from a peer that is not reading, such as one in a debugger or applying
backpressure. Higher layers cover that case: servers close idle connections, and clients close unresponsive ones.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from typing import Protocol, cast

import anyio
import anyio.abc
import idna
import sniffio
import trio

from trimq.env import Stream, StreamHandler, TaskStatus
from trimq.platform import SOCKETS_ARE_FILES, raise_open_files_limit, write_parts
from trimq.remoting.spare_ports import open_listeners
from trimq.threads import in_own_thread, native

__all__ = ["HOST_DEAD_S", "AnyioNetwork", "SystemClock", "TrioNetwork", "address_text", "connection_limit"]

HOST_DEAD_S = 15
"""A host is dead if its kernel answers no keepalive probe within this time. The process itself is not involved."""

KEEPALIVE_IDLE_S = 9
KEEPALIVE_PROBES = 3
READ_ON_BYTES = 16 << 10
"""After a read of at least this size, more data is usually available."""
NEXT_ADDRESS_S = 0.25
"""How long an attempt to connect runs alone, before the host's next address is tried too. It is RFC 8305's delay."""
LISTEN_BACKLOG = 1024
"""Large, because after a restart all clients reconnect within the same second."""


class SystemClock:
    """The wall clock of this machine."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000  # noqa: TID251  (the one place where the clock is read)


def connection_limit(reserve: int = 512, most: int = 10_000) -> int:
    """Return how many clients a server process may accept, keeping `reserve` descriptors for files and peers.

    First raises the soft descriptor limit to the hard limit. The usual soft limit of 1,024 exists only for programs
    that use `select`.
    """
    soft = raise_open_files_limit()
    if soft is None:
        return most
    return max(min(most, soft - reserve), soft // 4, 1)


def address_text(address: object) -> str:
    """Format a Python socket address as `ip:port`. As in RocketMQ, an IPv6 address gets no brackets."""
    if isinstance(address, tuple) and len(address) >= 2:
        return f"{address[0]}:{address[1]}"
    return "?"


class _HasOptions(Protocol):
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def _tune(sock: _HasOptions) -> None:
    """Set the keepalive options that detect a dead host. Errors are ignored, since a Unix socket lacks them."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if sys.platform == "linux":
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
            sock.setsockopt(
                socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, (HOST_DEAD_S - KEEPALIVE_IDLE_S) // KEEPALIVE_PROBES
            )
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    except OSError:
        return


class PortableTrioStream:
    """A Trio stream that exposes its addresses and raises `OSError` when the connection is lost."""

    __slots__ = ("_socket", "_stream", "local", "peer")

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._socket = stream.socket
        self.peer = self.local = "?"
        try:
            self.peer = address_text(stream.socket.getpeername())
            self.local = address_text(stream.socket.getsockname())
        except OSError:  # the peer has already closed the connection
            pass

    async def receive_some(self, max_bytes: int) -> bytes:
        try:
            return await self._stream.receive_some(max_bytes)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise _lost(error) from error

    async def send_all(self, data: bytes) -> None:
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise _lost(error) from error

    async def aclose(self) -> None:
        self._socket.close()


class TrioStream(PortableTrioStream):
    """A faster stream for POSIX, which uses the socket's file descriptor directly.

    It waits for readability before it reads. Trio reads first, which costs a failed system call and an exception if the
    socket is drained, or a scheduler pass if there is data.
    """

    __slots__ = ()

    async def receive_some(self, max_bytes: int) -> bytes:
        while (fd := self._socket.fileno()) >= 0:
            try:
                await trio.lowlevel.wait_readable(fd)
            except trio.ClosedResourceError as error:
                raise _lost(error) from error
            # Otherwise it was closed in this pass, and the descriptor may have been reused.
            if self._socket.fileno() == fd:
                try:
                    return _read(fd, max_bytes)
                except BlockingIOError:  # spurious wake-up
                    pass
        raise ConnectionError("connection closed")

    def send_now(self, data: bytes) -> int:
        """See `trimq.env.NonBlockingStream`."""
        try:
            return os.write(self._socket.fileno(), data)
        except OSError:  # buffer full or connection lost: `send_all` will wait or raise
            return 0

    def send_parts_now(self, parts: Sequence[bytes | memoryview]) -> int:
        """Like `send_now`, without joining the parts first."""
        try:
            return write_parts(self._socket.fileno(), parts)
        except OSError:  # also raised for more parts than one call accepts
            return 0


_wrap = TrioStream if SOCKETS_ARE_FILES else PortableTrioStream


class _ReadBuffer(threading.local):
    """`os.read` allocates the full size and then shrinks it, which fragments glibc's heap without bound."""

    view = memoryview(bytearray())


_buffer = _ReadBuffer()


def _read(fd: int, max_bytes: int) -> bytes:
    """Read the available bytes. After a large read, read again, so that one burst becomes one batch.

    The kernel wakes the reader after the first 64 KiB of a burst. Without the second read, those bytes would become one
    log entry and the rest another.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    if len(_buffer.view) < max_bytes:
        _buffer.view = memoryview(bytearray(max_bytes))
    view = _buffer.view[:max_bytes]
    size = os.readv(fd, [view])
    while READ_ON_BYTES <= size < max_bytes:
        try:
            more = os.readv(fd, [view[size:]])
        except OSError:  # no more data for now, or an error that the next read will raise
            break
        if not more:
            break
        size += more
    return bytes(view[:size])


class AnyioStream:
    """Adapts an AnyIO byte stream to `trimq.env.Stream`."""

    __slots__ = ("_stream", "local", "peer")

    def __init__(self, stream: anyio.abc.SocketStream) -> None:
        self._stream = stream
        self.peer = self.local = "?"
        with suppress(OSError, AttributeError):  # the peer has closed the connection, and uvloop has no socket left
            raw = stream.extra_attributes[anyio.abc.SocketAttribute.raw_socket]()
            _tune(raw)
            self.peer = address_text(raw.getpeername())
            self.local = address_text(raw.getsockname())

    async def receive_some(self, max_bytes: int) -> bytes:
        try:
            return await self._stream.receive(max_bytes)
        except anyio.EndOfStream:
            return b""
        except (anyio.BrokenResourceError, anyio.ClosedResourceError) as error:
            raise _lost(error) from error

    async def send_all(self, data: bytes) -> None:
        try:
            await self._stream.send(data)
        except (anyio.BrokenResourceError, anyio.ClosedResourceError) as error:
            raise _lost(error) from error

    async def aclose(self) -> None:
        await self._stream.aclose()


def _lost(error: Exception) -> ConnectionError:
    """Return a `ConnectionError` with the operating system's message, which the libraries keep as the cause."""
    return ConnectionError(str(error.__cause__ or error) or "connection closed")


def _refused(error: BaseException) -> bool:
    """Return whether every connection attempt that led to this error was refused."""
    if isinstance(error, BaseExceptionGroup):
        return all(_refused(each) for each in error.exceptions)
    if isinstance(error, ConnectionRefusedError):
        return True
    return error.__cause__ is not None and _refused(error.__cause__)


@contextmanager
def _naming(host: str) -> Iterator[None]:
    """Report a malformed host name as an `OSError`, like a name that does not resolve."""
    try:
        yield
    except UnicodeError:
        raise OSError(f"invalid host name {host}") from None


async def _addresses_of(host: str) -> list[str]:
    """Return a host's IP addresses, best first. Raises `OSError`.

    The event loops' own lookups would wait for threads that an application's jobs can use up.
    """
    with suppress(ValueError):
        return [str(ip_address(host))]
    with _naming(host):
        name = host if host.isascii() else idna.encode(host, uts46=True)  # Python's own codec has an older standard
        look_up = partial(native("socket", "getaddrinfo"), name, None, type=socket.SOCK_STREAM)
        found = await in_own_thread(look_up, abandon=True)
    ips = [address[0] for *_, address in found if isinstance(address[0], str)]  # Python may lack IPv6
    return list(dict.fromkeys(ips))


def _is_ipv6(ip: str) -> bool:
    return ":" in ip


async def _connect_to_any(host: str, connect: Callable[[str], Awaitable[Stream]]) -> Stream:
    """Connect to the first of a host's addresses that accepts, with staggered attempts as in RFC 8305."""
    ips = await _addresses_of(host)
    if len(ips) == 1:
        return await connect(ips[0])
    of_other_family = [ip for ip in ips if _is_ipv6(ip) != _is_ipv6(ips[0])]
    in_order = dict.fromkeys([*ips[:1], *of_other_family[:1], *ips])
    streams: list[Stream] = []
    failures: list[OSError] = []

    async def attempt(ip: str, failed: anyio.Event) -> None:
        try:
            streams.append(await connect(ip))
        except OSError as error:
            failures.append(error)
            failed.set()
        else:
            attempts.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as attempts:
            for ip in in_order:
                failed = anyio.Event()
                attempts.start_soon(attempt, ip, failed)
                with anyio.move_on_after(NEXT_ADDRESS_S):
                    await failed.wait()
        if streams:
            return streams.pop(0)
    finally:
        for surplus in streams:
            await anyio.aclose_forcefully(cast(anyio.abc.AsyncResource, surplus))
    cause = ExceptionGroup("the attempts", failures) if failures else None
    raise OSError(f"all attempts to connect to {host} failed") from cause


class _SystemResolver:
    async def resolve(self, host: str) -> list[str]:
        found = await _addresses_of(host)
        # A server that has both kinds must not count twice.
        ips = sorted([ip for ip in found if not _is_ipv6(ip)] or found)
        # Debian also lists a machine's own name under 127.0.1.1.
        return [ip for ip in ips if ip != "127.0.1.1"] or ips


class TrioNetwork(_SystemResolver):
    """TCP under Trio."""

    async def connect(self, host: str, port: int) -> Stream:
        async def connect_to(ip: str) -> Stream:
            stream = await trio.open_tcp_stream(ip, port)
            _tune(stream.socket)
            return _wrap(stream)

        try:
            return await _connect_to_any(host, connect_to)
        except OSError as error:
            if _refused(error):
                # Trio reports every failure as a bare OSError. A refused connection means that the peer's process is
                # gone, which is a hint for an election, whereas a timeout proves nothing.
                raise ConnectionRefusedError(errno.ECONNREFUSED, f"{host}:{port} refused the connection") from error
            raise

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        with _naming(host):
            listeners = await open_listeners(host or None, port, LISTEN_BACKLOG)
        if port == 0:
            # If the name has several addresses, each would get a different port. The caller needs a single one.
            for surplus in listeners[1:]:
                await surplus.aclose()
            del listeners[1:]

        for each in listeners:
            _tune(each.socket)  # accepted sockets inherit these options

        async def handle(stream: trio.SocketStream) -> None:
            await handler(_wrap(stream))

        bound: int = listeners[0].socket.getsockname()[1]
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, handle, listeners)
            task_status.started(bound)


class AnyioNetwork(_SystemResolver):
    """TCP for clients, under whichever event loop is running."""

    async def connect(self, host: str, port: int) -> Stream:
        if sniffio.current_async_library() == "trio":
            return await TrioNetwork().connect(host, port)

        async def connect_to(ip: str) -> Stream:
            return AnyioStream(await anyio.connect_tcp(ip, port))

        return await _connect_to_any(host, connect_to)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        """Raise `RuntimeError`, because servers require Trio."""
        raise RuntimeError("servers run on Trio: pass a TrioNetwork")
