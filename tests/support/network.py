"""An in-memory network for tests, with named hosts and connections that can be partitioned, reset or refused.

`partition` drops packets silently: sent bytes are held and connecting hangs until `heal`. `reset` breaks every
connection of a host. As with sockets, a send blocks while the receiver's buffer is full. There is no latency and no
randomness; `trimq.sim` has a network with both.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable

import trio

from trimq.env import Stream, StreamHandler, TaskStatus

BUFFER_BYTES = 1 << 20
UNLIMITED = 1 << 30


class _Pipe:
    """One direction of a connection."""

    def __init__(self, source: str, target: str, capacity: int) -> None:
        self.source, self.target, self.capacity = source, target, capacity
        self.data = bytearray()
        self.ended = False
        """The sender has closed its end."""
        self.reset = False
        self.changed = trio.Event()

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class MemoryStream:
    """One end of a connection."""

    def __init__(self, net: MemoryNetwork, incoming: _Pipe, outgoing: _Pipe, local: str, peer: str) -> None:
        self._net, self._in, self._out = net, incoming, outgoing
        self.local, self.peer = local, peer

    async def receive_some(self, max_bytes: int = 65536) -> bytes:
        await trio.lowlevel.checkpoint()
        pipe = self._in
        while True:
            if self._out.ended:
                raise trio.ClosedResourceError
            if pipe.reset:
                raise ConnectionResetError("connection reset")
            if (pipe.source, pipe.target) not in self._net.cuts:
                if pipe.data:
                    data = bytes(pipe.data[:max_bytes])
                    del pipe.data[:max_bytes]
                    pipe.notify()
                    return data
                if pipe.ended:
                    return b""
            await pipe.changed.wait()

    async def send_all(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        pipe, rest = self._out, memoryview(data)
        while True:
            if pipe.ended:
                raise trio.ClosedResourceError
            if pipe.reset:
                raise BrokenPipeError("connection lost")
            if self._in.ended and self._net.reports_close:
                raise trio.BrokenResourceError
            if room := pipe.capacity - len(pipe.data):
                pipe.data += rest[:room]
                pipe.notify()
                rest = rest[room:]
            if not rest:
                return
            await pipe.changed.wait()

    async def aclose(self) -> None:
        if not self._out.ended:
            self._out.ended = True
            self._out.notify()
            self._in.notify()
        await trio.lowlevel.checkpoint()


class PromptStream(MemoryStream):
    """A stream that can also send without awaiting (`trimq.env.NonBlockingStream`)."""

    def send_now(self, data: bytes) -> int:
        """Send at most `prompt_bytes`, even if the buffer has more space, and return the number sent."""
        pipe = self._out
        if pipe.ended or pipe.reset:
            return 0
        size = min(len(data), self._net.prompt_bytes, pipe.capacity - len(pipe.data))
        pipe.data += data[:size]
        pipe.notify()
        return size


_Accepted = tuple[_Pipe, _Pipe, str]
"""The server's incoming and outgoing pipes, and the client's address."""


class MemoryNetwork:
    """All hosts and connections."""

    def __init__(self, *, reports_close: bool = False) -> None:
        self.reports_close = reports_close
        """Sending to a closed end fails at once. Otherwise the bytes are buffered, as before TCP's reset arrives."""
        self.listeners: dict[tuple[str, int], trio.MemorySendChannel[_Accepted]] = {}
        self.pipes: list[_Pipe] = []
        self.connections = 0
        self.prompt_bytes = BUFFER_BYTES
        """The most bytes that one `send_now` accepts."""
        self.cuts: set[tuple[str, str]] = set()
        self.blocked: set[tuple[str, str, int]] = set()
        """The source, host and port of the new connections that a firewall refuses."""
        self.healed = trio.Event()
        self.client_ports = itertools.cycle(range(50_000, 65_536))

    def host(self, name: str) -> HostNet:
        """Return a host whose streams support `send_now`."""
        return HostNet(self, name, PromptStream)

    def partition(self, host: str, others: Iterable[str]) -> None:
        """Partition `host` from each of `others`, in both directions."""
        for other in others:
            self.cuts |= {(host, other), (other, host)}

    def heal(self) -> None:
        self.cuts.clear()
        self.healed.set()
        self.healed = trio.Event()
        for pipe in self.pipes:
            pipe.notify()

    def reset(self, host: str) -> None:
        """Reset all connections of a host, as the kernel does when its process dies."""
        for pipe in self.pipes:
            if host in (pipe.source, pipe.target):
                pipe.reset = True
                pipe.notify()
        self.pipes = [pipe for pipe in self.pipes if not pipe.reset]


class HostNet:
    """The network as one host sees it (`trimq.env.Network`)."""

    def __init__(self, net: MemoryNetwork, ip: str, streams: type[MemoryStream] = MemoryStream) -> None:
        self._net, self._ip, self._streams = net, ip, streams

    async def connect(self, host: str, port: int) -> Stream:
        return await self._connect(self._ip, host, port, BUFFER_BYTES)

    async def _connect(self, source: str, host: str, port: int, capacity: int) -> MemoryStream:
        await trio.lowlevel.checkpoint()
        net = self._net
        while (source, host) in net.cuts or (host, source) in net.cuts:
            await net.healed.wait()
        listener = net.listeners.get((host, port))
        if listener is None or (source, host, port) in net.blocked:
            raise ConnectionRefusedError(f"{host}:{port}")
        there, back = _Pipe(source, host, capacity), _Pipe(host, source, capacity)
        net.pipes += (there, back)
        net.connections += 1
        local = f"{source}:{next(net.client_ports)}"
        listener.send_nowait((there, back, local))
        return self._streams(net, back, there, local, f"{host}:{port}")

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        """Listen on this host's own address, ignoring `host`."""
        net, address = self._net, (self._ip, port)
        if address in net.listeners:
            raise OSError(98, f"{self._ip}:{port} is in use")
        net.listeners[address], accepted = trio.open_memory_channel[_Accepted](math.inf)
        try:
            async with trio.open_nursery() as nursery:
                task_status.started(port)
                async for incoming, outgoing, peer in accepted:
                    stream = self._streams(net, incoming, outgoing, f"{self._ip}:{port}", peer)
                    nursery.start_soon(self._handle, handler, stream)
        finally:
            del net.listeners[address]

    async def _handle(self, handler: StreamHandler, stream: MemoryStream) -> None:
        try:
            await handler(stream)
        finally:
            with trio.CancelScope(shield=True):
                await stream.aclose()


class ServerHost(HostNet):
    """A network with a single host, for tests of one server. Every connection goes to its first listener."""

    def __init__(self) -> None:
        super().__init__(MemoryNetwork(reports_close=True), "server")

    async def open(self, max_buffer: int = UNLIMITED) -> MemoryStream:
        """Open a connection that buffers `max_buffer` bytes in each direction, and return the client's end."""
        return await self._connect("client", *next(iter(self._net.listeners)), max_buffer)

    async def connect(self, host: str, port: int) -> Stream:
        return await self.open()

    async def _handle(self, handler: StreamHandler, stream: MemoryStream) -> None:
        await handler(stream)  # closing is left to the server under test


def pipe(client: str, server: str, max_buffer: int = UNLIMITED) -> tuple[MemoryStream, MemoryStream]:
    """Return both ends of a connection between two addresses, without a listener."""
    net = MemoryNetwork(reports_close=True)
    there, back = _Pipe(client, server, max_buffer), _Pipe(server, client, max_buffer)
    return MemoryStream(net, back, there, client, server), MemoryStream(net, there, back, server, client)
