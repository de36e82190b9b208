"""The client's side of the remoting protocol: one channel per server, with many requests in flight on each.

`RemotingClient` keeps one `ClientConnection` per address, opened when it is first needed. Callers that arrive while it
is being opened share the attempt, which runs in a task of the client: a caller that gives up does not spoil it for the
others. A lost channel is forgotten, and the next call opens a new one. Nothing is retried here: whether a request may
be sent again only its sender knows.

On a `ClientConnection`, answers may come in any order, and the server sends requests too. `submit` files a callback
under the request's opaque and queues the frame; the reader finds the callback by the answer's opaque. There is no task
and no future per request; `invoke` adds one event for callers that want to wait. Frames that queued while the last
`send_all` was in flight go out together. Both sides number their requests on their own, so an answer is recognised by
its flag, never by its opaque alone.

Written on AnyIO: the same code serves applications under Trio and asyncio, and trimq's own servers.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, TypeAlias

import anyio
import anyio.abc

from trimq.env import Network, Stream
from trimq.errors import ConnectFailed, Disconnected, ProtocolError
from trimq.remoting.outbox import Outbox
from trimq.remoting.tls import open_tls, tls_of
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
"""The second one with TLS. WebSocket is imported where it is used: it would be a tenth of each command's time."""

Reply: TypeAlias = "Command | Disconnected"
"""What becomes of a request: the server's answer, or the reason why there will be none on this connection."""

ReplyCallback = Callable[[Reply], None]
RequestHandler = Callable[[str, Command], "Command | None"]
"""Handles a request of the server at an address; must not block. None: no answer, or one that follows later."""

READ_BYTES = 256 * 1024
QUEUED_HIGH_BYTES = 8 * 1024 * 1024
"""`room()` waits above this."""

OPAQUE_MAX = 0x7FFF_FFFF

CONNECT_S = 3.0
"""RocketMQ's connect timeout."""


class ClientConnection:
    """A connection to one address. Made by `RemotingClient`, which runs its two tasks.

    All methods but `invoke` and `capacity` are synchronous and may be called from callbacks.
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
        """`ip:port` of our side: the address by which this server knows us."""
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
        return f"<Channel {self.addr}{' closed' if self.closed else ''}, {len(self._waiting)} in flight>"

    @property
    def queued(self) -> int:
        """Bytes that wait to be sent."""
        return self._outbox.size

    @property
    def in_flight(self) -> int:
        """Requests without an answer."""
        return len(self._waiting)

    def next_opaque(self) -> int:
        """A number that no unanswered request of this channel has."""
        while True:
            self._opaque = self._opaque + 1 if self._opaque < OPAQUE_MAX else 1
            if self._opaque not in self._waiting:
                return self._opaque

    def submit(self, frame: bytes, opaque: int, callback: ReplyCallback) -> None:
        """Queue an encoded request; `callback` gets its answer, exactly once, unless `forget` comes first.

        On a closed channel the callback is called at once with `Disconnected`: nothing was sent.
        """
        if self.closed:
            callback(Disconnected(self.close_reason))
            return
        self._waiting[opaque] = callback
        self._outbox.put(frame)
        self._wake.set()

    def forget(self, opaque: int) -> None:
        """Nobody waits for this answer any more; it is dropped when it comes. The request is not taken back."""
        self._waiting.pop(opaque, None)

    def send(self, frame: bytes) -> None:
        """Queue a frame that wants no answer: a oneway request, or our answer to the server. No-op when closed."""
        if not self.closed:
            self._outbox.put(frame)
            self._wake.set()

    async def invoke(self, command: Command) -> Command:
        """Send a request (its `opaque` is set here) and wait for the answer, whatever its code.

        The deadline is the caller's cancel scope; a cancelled request may or may not have reached the server.
        Raises `Disconnected` when the connection ends first.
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
        """The frame of a request, signed if this client has an account."""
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
        """Call back with the reason when the channel is closed; at once if it is already."""
        if self.closed:
            callback(self.close_reason)
        else:
            self._close_callbacks.append(callback)

    def close(self, reason: str) -> None:
        """End the connection now: every waiting callback gets `Disconnected`, queued frames are dropped."""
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
        """Move bytes until the connection ends; the stream is closed on the way out. Never raises for a lost link."""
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
            except Exception as error:  # whatever the stream says: this link is gone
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
                log.exception("handler of a server's request failed", extra={"addr": self.addr, "code": command.code})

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
    """One caller's mistake must not end the others' connection."""
    try:
        call()
    except Exception:
        log.exception("callback failed")


def split_addr(addr: str) -> tuple[str, int]:
    """Cut `host:port` at the last colon (so IPv6 needs no brackets). Raises `ConnectFailed` for anything else."""
    host, colon, port = addr.strip().rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ConnectFailed(f"{addr!r} is no address: host:port is needed, as in 127.0.0.1:9876")
    return host.removeprefix("[").removesuffix("]"), int(port)


class _Attempt:
    """A connection attempt shared by all callers; `done` is set when `channel` or `error` is there."""

    __slots__ = ("channel", "done", "error")

    def __init__(self) -> None:
        self.done = anyio.Event()
        self.channel: ClientConnection | None = None
        self.error: ConnectFailed | None = None


class RemotingClient:
    """Sends requests to servers by address. Made by `open_remoting_client`."""

    def __init__(
        self,
        network: Network,
        group: anyio.abc.TaskGroup,
        on_request: RequestHandler | None,
        through_gateways: bool = False,
        credentials: Credentials | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.detours: dict[str, str] = {}
        """A host that may be out of reach → the one that maps its ports."""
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
        """Send a request and wait for its answer, whatever its code; `command.opaque` is set here.

        The deadline is the caller's cancel scope. Raises `ConnectFailed` (nothing was sent) or `Disconnected`
        (the server may have acted).
        """
        return await (await self.channel(addr)).invoke(command)

    async def oneway(self, addr: str, command: Command) -> None:
        """Queue a request that gets no answer. Raises `ConnectFailed`; a later loss goes unnoticed."""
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
        """A client like this one, with connections of its own and another login."""
        return open_remoting_client(
            self._network, through_gateways=self._through_gateways, credentials=credentials, tls=self._tls
        )

    def log_in(self, credentials: Credentials) -> None:
        """Sign with this account from now on."""
        self._credentials = credentials
        for channel in self._channels.values():
            channel.credentials = credentials

    def reply(self, addr: str, response: Command) -> bool:
        """Answer a request of the server later than in its handler; False when that connection is gone."""
        channel = self._channels.get(addr)
        if channel is None:
            return False
        channel.send(encode(response))
        return True

    async def channel(self, addr: str) -> ClientConnection:
        """The open channel to `addr`, connecting first if need be. Raises `ConnectFailed`."""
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
            # Several callers may wait: each gets an exception object (and traceback) of its own.
            raise ConnectFailed(attempt.error.message if attempt.error else "") from attempt.error
        return attempt.channel

    def close_channel(self, addr: str, reason: str) -> None:
        """Drop the connection to `addr`; the next call opens a new one."""
        channel = self._channels.get(addr)
        if channel is not None:
            channel.close(reason)

    def on_channel_closed(self, callback: Callable[[str, str], None]) -> None:
        """Call back with (address, reason) whenever a channel that was open is lost."""
        self._close_callbacks.append(callback)

    def close(self) -> None:
        """Close every channel; later calls fail. `open_remoting_client` does this on the way out."""
        self._closing = True
        for channel in list(self._channels.values()):
            channel.close("client closed")

    async def _run_channel(self, addr: str, attempt: _Attempt) -> None:
        """Connect, then carry the channel's bytes for as long as it lives."""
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
                if self._tls is not None:
                    stream = await open_tls(stream, self._tls, host)
                if websocket:
                    from trimq.remoting.websocket import open_websocket

                    stream = await open_websocket(stream, host, port)
        except TimeoutError as error:
            raise ConnectFailed(f"cannot connect to {addr}: no answer within {CONNECT_S:g} s") from error
        except OSError as error:
            raise ConnectFailed(f"cannot connect to {addr}: {_why(error)}") from error
        return ClientConnection(addr, stream, self._on_request, self._credentials)

    async def _reach(self, host: str, port: int) -> tuple[Stream, str]:
        """A stream to the host itself, else through its detour; and which of the two it is."""
        if host in self.detours:
            for each in (host, self.detours[host]):
                with anyio.move_on_after(CONNECT_S / 4), suppress(OSError):
                    return await self._network.connect(each, port), each
        return await self._network.connect(host, port), host

    def _target(self, addr: str) -> tuple[str, int, bool]:
        """Host, port, and whether WebSocket is spoken there. Raises `ConnectFailed` for what is no address."""
        if addr.startswith(SCHEMES):
            if self._tls is None and not addr.startswith(SCHEME):
                raise ConnectFailed(f"{addr} needs TLS, and this client has none")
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
    """The innermost text: both libraries wrap what the system said about one address, or a group about several."""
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
    """How tools log in: the `credentials` and `tls` of TRIMQ_USER, TRIMQ_SECRET and TRIMQ_CA. Any: two arguments."""
    return {"credentials": credentials_of(None, None, environment), "tls": tls_of(None, environment)}


@asynccontextmanager
async def open_remoting_client(
    network: Network,
    *,
    on_request: RequestHandler | None = None,
    through_gateways: bool = False,
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[RemotingClient]:
    """A client whose connections live as long as the block; under Trio or asyncio.

    `on_request(addr, command)` handles what servers ask of us (consumer list changed, check a transaction, ...).
    An address `ws://host:port` is a WebSocket gateway; with `through_gateways` a plain `host:port`, as routes and
    leader hints hold it, stands for the gateway that belongs to it. With `credentials` requests are signed;
    with `tls` connections are encrypted and servers checked as it says.
    """
    failure: BaseException | None = None
    async with anyio.create_task_group() as group:
        client = RemotingClient(network, group, on_request, through_gateways, credentials, tls)
        try:
            yield client
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            # Kept out of the group: our tasks never raise, so there is nothing to group it with.
            failure = error
        finally:
            client.close()
            group.cancel_scope.cancel()
    if failure is not None:
        raise failure
