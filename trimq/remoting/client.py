"""The client side of the remoting protocol: one channel per server, each with many requests in flight.

`RemotingClient` keeps one `ClientConnection` per address, opened on first use. Concurrent callers share one connection
attempt. It runs in the client's own task, so cancelling one caller does not affect the others. A lost channel is
discarded, and the next call opens a new one. This module never retries, because only the caller knows whether a request
is safe to resend.

On a `ClientConnection`, responses may arrive in any order, and the server sends requests too. `submit` registers a
callback under the request's opaque and queues the frame; the reader looks the callback up by the response's opaque.
There is no task or future per request. `invoke` adds one event, for callers that wait. Frames queued during a
`send_all` are sent together in the next one. Each side numbers its own requests, so a response is recognized by its
flag, never by its opaque alone.

The module uses AnyIO, so the same code serves Trio and asyncio applications and trimq's own servers.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, TypeAlias

import anyio
import anyio.abc

from trimq.env import Network, Resolver, Stream
from trimq.errors import ConnectFailed, Disconnected, ProtocolError
from trimq.remoting.outbox import Outbox
from trimq.remoting.tls import ServerTls, open_tls, tls_of
from trimq.wire.command import MAX_RESPONSE_HEADER_BYTES, Command, decode, encode
from trimq.wire.frame import FrameDecoder
from trimq.wire.signature import Credentials, credentials_of

__all__ = [
    "SCHEME",
    "SCHEMES",
    "ClientConnection",
    "RemotingClient",
    "Reply",
    "ReplyCallback",
    "RequestHandler",
    "login_of",
    "open_remoting_client",
    "split_addr",
]


log = logging.getLogger(__name__)

SCHEME = "ws://"
SCHEMES = (SCHEME, "wss://")
"""The second scheme uses TLS. WebSocket support is imported lazily, as it would add a tenth to each command's run time.
"""

Reply: TypeAlias = "Command | Disconnected"
"""The outcome of a request: the server's response, or the reason why none will arrive on this connection."""

ReplyCallback = Callable[[Reply], None]
RequestHandler = Callable[[str, Command], "Command | None"]
"""Handles a request from the server at an address. Must not block. Returns None to respond later, or not at all."""

READ_BYTES = 256 * 1024
QUEUED_HIGH_BYTES = 8 * 1024 * 1024
"""`ClientConnection.capacity` blocks while more than this is queued."""

OPAQUE_MAX = 0x7FFF_FFFF

CONNECT_S = 3.0
"""RocketMQ's connect timeout."""


class ClientConnection:
    """A connection to one address. `RemotingClient` creates it and runs its two tasks.

    All methods except `invoke` and `capacity` are synchronous, and may be called from callbacks.
    """

    def __init__(
        self,
        addr: str,
        stream: Stream,
        on_request: RequestHandler | None,
        credentials: Credentials | None = None,
    ) -> None:
        self.addr = addr
        self.credentials = credentials
        self.peer: str = getattr(stream, "peer", addr)
        self.local: str = getattr(stream, "local", "?")
        """The local `ip:port` of the connection."""
        self.closed = False
        self.close_reason = ""
        self._stream = stream
        self._on_request = on_request
        self._decoder = FrameDecoder()
        self._outbox = Outbox()
        self._waiting: dict[int, ReplyCallback] = {}
        self._close_callbacks: list[Callable[[str], None]] = []
        self._opaque = 0
        self._wake = anyio.Event()
        self._capacity: anyio.Event | None = None
        self._tasks = anyio.CancelScope()

    def __repr__(self) -> str:
        return f"<ClientConnection {self.addr}{' closed' if self.closed else ''}, {len(self._waiting)} in flight>"

    @property
    def queued(self) -> int:
        """The number of bytes waiting to be sent."""
        return self._outbox.size

    @property
    def in_flight(self) -> int:
        """The number of requests waiting for a response."""
        return len(self._waiting)

    def next_opaque(self) -> int:
        """Return an opaque that no in-flight request on this channel uses."""
        while True:
            self._opaque = self._opaque + 1 if self._opaque < OPAQUE_MAX else 1
            if self._opaque not in self._waiting:
                return self._opaque

    def submit(self, frame: bytes, opaque: int, callback: ReplyCallback) -> None:
        """Queue an encoded request. `callback` is called exactly once with the outcome, unless `forget` is called
        first.

        If the channel is closed, nothing is sent and the callback is called immediately with `Disconnected`.
        """
        if self.closed:
            callback(Disconnected(self.close_reason))
            return
        self._waiting[opaque] = callback
        self._outbox.put(frame)
        self._wake.set()

    def forget(self, opaque: int) -> None:
        """Stop waiting for a response, which is dropped if it arrives. The request itself is not cancelled."""
        self._waiting.pop(opaque, None)

    def send(self, frame: bytes) -> None:
        """Queue a one-way request or a response to the server. Does nothing if the channel is closed."""
        if not self.closed:
            self._outbox.put(frame)
            self._wake.set()

    async def invoke(self, command: Command) -> Command:
        """Send a request and return the response, whatever its code. Sets `command.opaque`.

        Use a cancel scope for a timeout. A cancelled request may or may not have reached the server. Raises
        `Disconnected` if the connection closes first.
        """
        await self.capacity()
        opaque = command.opaque = self.next_opaque()
        done = anyio.Event()
        replies: list[Reply] = []

        def settle(reply: Reply) -> None:
            replies.append(reply)
            done.set()

        self.submit(self.request(command), opaque, settle)
        try:
            await done.wait()
        finally:
            self.forget(opaque)
        reply = replies[0]
        if isinstance(reply, Disconnected):
            raise reply
        return reply

    def request(self, command: Command) -> bytes:
        """Encode a request, and sign it if this client has credentials."""
        if self.credentials is not None:
            command.ext = dict(command.ext)
            self.credentials.sign(command.ext, command.body)
        return encode(command)

    async def capacity(self) -> None:
        """Wait until no more than 8 MiB are queued, or the channel is closed."""
        while self._outbox.size > QUEUED_HIGH_BYTES and not self.closed:
            if self._capacity is None:
                self._capacity = anyio.Event()
            await self._capacity.wait()

    def on_closed(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason when the channel closes, or immediately if it is already closed."""
        if self.closed:
            callback(self.close_reason)
        else:
            self._close_callbacks.append(callback)

    def close(self, reason: str) -> None:
        """Close the connection immediately. Pending callbacks get `Disconnected`, and queued frames are dropped."""
        if self.closed:
            return
        self.closed = True
        self.close_reason = reason
        self._outbox.clear()
        self._tasks.cancel()
        if self._capacity is not None:
            self._capacity.set()
        waiting, self._waiting = self._waiting, {}
        for reply_callback in waiting.values():
            _guarded(partial(reply_callback, Disconnected(reason)))
        callbacks, self._close_callbacks = self._close_callbacks, []
        for close_callback in callbacks:
            _guarded(partial(close_callback, reason))

    async def run(self) -> None:
        """Read and write until the connection ends, then close the stream. A lost connection does not raise."""
        try:
            with self._tasks:
                async with anyio.create_task_group() as group:
                    group.start_soon(self._write)
                    await self._read()
        finally:
            self.close("client closed")
            with anyio.CancelScope(shield=True):
                await self._stream.aclose()

    async def _read(self) -> None:
        while True:
            try:
                data = await self._stream.receive_some(READ_BYTES)
            except Exception as error:  # any stream error means that the connection is lost
                self.close(f"{self.addr}: {error}")
                return
            if not data:
                self.close(f"{self.addr} closed the connection")
                return
            try:
                for frame in self._decoder.feed(data):
                    self._handle(decode(frame, max_header=MAX_RESPONSE_HEADER_BYTES))
            except ProtocolError as error:
                log.warning("connection closed: bad frame from the server", extra={"addr": self.addr, "error": error})
                self.close(f"{self.addr} sent a bad frame: {error}")
                return

    def _handle(self, command: Command) -> None:
        if command.is_response:
            callback = self._waiting.pop(command.opaque, None)
            if callback is not None:
                try:
                    callback(command)
                except Exception:
                    log.exception("callback failed", extra={"addr": self.addr})
        elif self._on_request is not None:
            try:
                response = self._on_request(self.addr, command)
                if response is not None and not command.is_oneway:
                    self.send(encode(response))
            except Exception:
                log.exception(
                    "handler failed for a request from the server", extra={"addr": self.addr, "code": command.code}
                )

    async def _write(self) -> None:
        outbox = self._outbox
        while True:
            if not outbox:
                self._wake = anyio.Event()
                await self._wake.wait()
                continue
            try:
                await self._stream.send_all(outbox.take())
            except Exception as error:  # as above
                self.close(f"{self.addr}: {error}")
                return
            if self._capacity is not None and outbox.size <= QUEUED_HIGH_BYTES:
                self._capacity.set()
                self._capacity = None


def _guarded(call: Callable[[], object]) -> None:
    """Call a callback and log its errors, so that one caller's bug cannot break a shared connection."""
    try:
        call()
    except Exception:
        log.exception("callback failed")


def split_addr(addr: str) -> tuple[str, int]:
    """Split `host:port` at the last colon, so IPv6 needs no brackets. Raises `ConnectFailed` if it is invalid."""
    host, colon, port = addr.strip().rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ConnectFailed(f"{addr!r} is not a valid address: expected host:port, such as 127.0.0.1:9876")
    return host.removeprefix("[").removesuffix("]"), int(port)


class _Attempt:
    """A connection attempt shared by all callers. `done` is set once `channel` or `error` is."""

    __slots__ = ("channel", "done", "error")

    def __init__(self) -> None:
        self.done = anyio.Event()
        self.channel: ClientConnection | None = None
        self.error: ConnectFailed | None = None


class RemotingClient:
    """Sends requests to servers by address. Create it with `open_remoting_client`."""

    def __init__(
        self,
        network: Network,
        group: anyio.abc.TaskGroup,
        on_request: RequestHandler | None,
        through_gateways: bool = False,
        credentials: Credentials | None = None,
        tls: ssl.SSLContext | ServerTls | None = None,
    ) -> None:
        self.detours: dict[str, str] = {}
        """Maps a possibly unreachable host to a fallback host that forwards its ports."""
        self.names: dict[str, str] = {}
        """For each address that `each_address` has found, the host name that its certificate must have."""
        self._network = network
        self._tls = tls
        self._credentials = credentials
        self._through_gateways = through_gateways
        self._group = group
        self._on_request = on_request
        self._channels: dict[str, ClientConnection] = {}
        self._attempts: dict[str, _Attempt] = {}
        self._close_callbacks: list[Callable[[str, str], None]] = []
        self._closing = False

    async def invoke(self, addr: str, command: Command) -> Command:
        """Send a request and return the response, whatever its code. Sets `command.opaque`.

        Use a cancel scope for a timeout. Raises `ConnectFailed` if nothing was sent, or `Disconnected` if the server
        may have processed the request.
        """
        return await (await self.channel(addr)).invoke(command)

    async def oneway(self, addr: str, command: Command) -> None:
        """Queue a one-way request. Raises `ConnectFailed`; a later connection loss is not reported."""
        channel = await self.channel(addr)
        await channel.capacity()
        command.opaque = channel.next_opaque()
        command.flag |= 2
        channel.send(channel.request(command))

    @property
    def logged_in(self) -> bool:
        return self._credentials is not None

    @property
    def credentials(self) -> Credentials | None:
        return self._credentials

    def open_sibling(self, credentials: Credentials) -> AbstractAsyncContextManager[RemotingClient]:
        """Open a client with the same settings, but its own connections and different credentials."""
        return open_remoting_client(
            self._network, through_gateways=self._through_gateways, credentials=credentials, tls=self._tls
        )

    def log_in(self, credentials: Credentials) -> None:
        """Sign all further requests with these credentials."""
        self._credentials = credentials
        for channel in self._channels.values():
            channel.credentials = credentials

    def reply(self, addr: str, response: Command) -> bool:
        """Send a deferred response to a request from the server. Returns False if the connection is closed."""
        channel = self._channels.get(addr)
        if channel is None:
            return False
        channel.send(encode(response))
        return True

    async def channel(self, addr: str) -> ClientConnection:
        """Return the open channel to `addr`, connecting first if necessary. Raises `ConnectFailed`."""
        channel = self._channels.get(addr)
        if channel is not None:
            return channel
        if self._closing:
            raise ConnectFailed("the client is closed")
        attempt = self._attempts.get(addr)
        if attempt is None:
            self._target(addr)
            attempt = self._attempts[addr] = _Attempt()
            self._group.start_soon(self._run_channel, addr, attempt)
        await attempt.done.wait()
        if attempt.channel is None:
            # Give each waiting caller its own exception object and traceback.
            raise ConnectFailed(attempt.error.message if attempt.error else "") from attempt.error
        return attempt.channel

    def is_named(self, addr: str) -> bool:
        """Return whether an address has a host name that this client's network can resolve."""
        try:
            ip_address(self._target(addr)[0])
        except ValueError:
            return isinstance(self._network, Resolver)
        except ConnectFailed:
            pass  # a request reports it
        return False

    async def each_address(self, addr: str) -> list[str]:
        """Return a named address once for each IP address, or itself if it has one, or [] if it does not resolve."""
        assert isinstance(self._network, Resolver)
        scheme, separator, rest = addr.rstrip("/").rpartition("://")
        host, port = split_addr(rest)
        ips: list[str] = []
        with anyio.move_on_after(CONNECT_S), suppress(OSError):
            ips = await self._network.resolve(host)
        if len(ips) == 1:
            return [addr]
        found = [f"{scheme}{separator}{ip}:{port}" for ip in ips]
        self.names.update(dict.fromkeys(found, host))
        return found

    def close_channel(self, addr: str, reason: str) -> None:
        """Drop the connection to `addr`; the next call opens a new one."""
        channel = self._channels.get(addr)
        if channel is not None:
            channel.close(reason)

    def on_channel_closed(self, callback: Callable[[str, str], None]) -> None:
        """Call `callback(address, reason)` whenever an open channel closes."""
        self._close_callbacks.append(callback)

    def close(self) -> None:
        """Close every channel and fail all later calls. `open_remoting_client` calls this on exit."""
        self._closing = True
        for channel in list(self._channels.values()):
            channel.close("client closed")

    async def _run_channel(self, addr: str, attempt: _Attempt) -> None:
        """Connect, then run the channel until it closes."""
        try:
            channel = await self._connect(addr)
        except ConnectFailed as error:
            attempt.error = error
            return
        else:
            attempt.channel = channel
            self._channels[addr] = channel
            channel.on_closed(lambda reason: self._forget(channel, reason))
        finally:
            if attempt.channel is None and attempt.error is None:
                attempt.error = ConnectFailed("the client is closed")
            del self._attempts[addr]
            attempt.done.set()
        await channel.run()

    async def _connect(self, addr: str) -> ClientConnection:
        host, port, websocket = self._target(addr)
        try:
            with anyio.fail_after(CONNECT_S):
                stream, host = await self._reach(host, port)
                host = self.names.get(addr, host)
                if self._tls is not None:
                    context = self._tls.context() if isinstance(self._tls, ServerTls) else self._tls
                    stream = await open_tls(stream, context, host)
                if websocket:
                    from trimq.remoting.websocket import open_websocket

                    stream = await open_websocket(stream, host, port)
        except TimeoutError as error:
            raise ConnectFailed(f"cannot connect to {addr}: timed out after {CONNECT_S:g} s") from error
        except OSError as error:
            raise ConnectFailed(f"cannot connect to {addr}: {_why(error)}") from error
        return ClientConnection(addr, stream, self._on_request, self._credentials)

    async def _reach(self, host: str, port: int) -> tuple[Stream, str]:
        """Connect to the host, or else to its detour. Return the stream and the host that was reached."""
        if host in self.detours:
            for each in (host, self.detours[host]):
                with anyio.move_on_after(CONNECT_S / 4), suppress(OSError):
                    return await self._network.connect(each, port), each
        return await self._network.connect(host, port), host

    def _target(self, addr: str) -> tuple[str, int, bool]:
        """Return the host, the port, and whether to use WebSocket. Raises `ConnectFailed` for an invalid address."""
        if addr.startswith(SCHEMES):
            if self._tls is None and not addr.startswith(SCHEME):
                raise ConnectFailed(f"{addr} requires TLS, but this client is not configured for it")
            return *split_addr(addr.partition("://")[2].rstrip("/")), True
        host, port = split_addr(addr)
        if not self._through_gateways:
            return host, port, False
        from trimq.remoting.websocket import PORT_OFFSET

        return host, port + PORT_OFFSET, True

    def _forget(self, channel: ClientConnection, reason: str) -> None:
        if self._channels.get(channel.addr) is channel:
            del self._channels[channel.addr]
        for callback in self._close_callbacks:
            callback(channel.addr, reason)


def _why(error: OSError) -> str:
    """Return the message of the root cause. Trio and asyncio wrap the system's error, or group one per address."""
    cause: BaseException = error
    while True:
        if isinstance(cause, BaseExceptionGroup) and cause.exceptions:
            cause = cause.exceptions[0]
        elif cause.__cause__ is not None:
            cause = cause.__cause__
        else:
            break
    if isinstance(cause, OSError) and cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)
    return str(cause) or type(cause).__name__


def login_of(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the `credentials` and `tls` arguments for tools, from TRIMQ_USER, TRIMQ_SECRET and TRIMQ_CA."""
    return {"credentials": credentials_of(None, None, environment), "tls": tls_of(None, environment)}


@asynccontextmanager
async def open_remoting_client(
    network: Network,
    *,
    on_request: RequestHandler | None = None,
    through_gateways: bool = False,
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | ServerTls | None = None,
) -> AsyncIterator[RemotingClient]:
    """Open a client whose connections close when the block exits. Works under Trio and asyncio.

    `on_request(addr, command)` handles requests from servers, such as membership changes and transaction checks. An
    address `ws://host:port` is a WebSocket gateway. With `through_gateways`, a plain `host:port`, as found in routes
    and leader hints, means that server's gateway. With `credentials`, requests are signed. With `tls`, connections are
    encrypted and servers are verified according to that context.
    """
    failure: BaseException | None = None
    async with anyio.create_task_group() as group:
        client = RemotingClient(network, group, on_request, through_gateways, credentials, tls)
        try:
            yield client
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            # Raise it outside the task group. The client's tasks never raise, so an exception group would add nothing.
            failure = error
        finally:
            client.close()
            group.cancel_scope.cancel()
    if failure is not None:
        raise failure
