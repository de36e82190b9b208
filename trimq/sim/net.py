"""A deterministic simulated network with TCP semantics.

Bytes arrive in order or not at all, after the link's latency, and a write may arrive in several chunks.

A partition is silent. Data in flight is held and arrives shortly after the link heals, new connections hang, and a
connection whose data stays unacknowledged for 15 s is reset. Killing a process resets its connections and refuses new
ones. A machine without power is silent until it boots again, and then resets its old connections.
"""

from __future__ import annotations

import math
import random
import zlib
from collections.abc import Iterable
from enum import Enum
from functools import partial

import trio

from trimq.env import Stream, StreamHandler, TaskStatus
from trimq.sim.deterministic import Trace, VirtualClock

__all__ = ["HostNetwork", "SimNetwork", "SimStream"]

WINDOW_BYTES = 256 << 10
"""Maximum bytes in flight or unread on one connection."""
YIELD_SHARE = 0.25
"""Probability that a send yields although the window has space. A real send always yields, but that is slower."""
SHORT_SHARE = 0.05
"""Probability that `send_now` accepts fewer bytes than the window allows."""
DEAD_AFTER_S = 15.0
"""A connection is reset, as a firewall might do, after its data has been unacknowledged for this long."""


class _Kind(Enum):
    DATA = "data"
    END = "end"
    RESET = "reset"
    GIVE_UP = "give up"


class _Pipe:
    """One direction of a connection."""

    def __init__(self, source: str, target: str) -> None:
        self.source, self.target = source, target
        self.arrived = bytearray()
        self.in_flight = 0
        self.ended = False
        self.reset = False
        self.arrives_at = 0.0
        self.held: list[tuple[_Kind, bytes]] = []
        self.holds = 0
        self.other: _Pipe = self
        self.waiting = trio.lowlevel.ParkingLot()

    def poke(self) -> None:
        if self.waiting:
            self.waiting.unpark_all()


class SimStream:
    """One end of a connection."""

    def __init__(self, net: SimNetwork, incoming: _Pipe, outgoing: _Pipe, local: str, peer: str) -> None:
        self._net, self._in, self._out = net, incoming, outgoing
        self._closed = False
        self.local, self.peer = local, peer

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        pipe = self._in
        waited = False
        data = b""
        while True:
            if self._closed:
                raise trio.ClosedResourceError
            if pipe.arrived:
                data = bytes(pipe.arrived[:max_bytes])
                del pipe.arrived[:max_bytes]
                pipe.poke()
                break
            if pipe.reset:
                raise ConnectionResetError("connection reset by peer")
            if pipe.ended:
                break
            waited = True
            await pipe.waiting.park()
        if not waited:
            await trio.lowlevel.cancel_shielded_checkpoint()
        return data

    async def send_all(self, data: bytes) -> None:
        if self._net.rng.random() < YIELD_SHARE:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
        pipe = self._out
        view = memoryview(data)
        while view:
            if self._closed:
                raise trio.ClosedResourceError
            if pipe.reset or self._in.reset:
                raise BrokenPipeError("connection lost")
            capacity = WINDOW_BYTES - pipe.in_flight - len(pipe.arrived)
            if capacity <= 0:
                await pipe.waiting.park()
                continue
            self._net.transmit(pipe, bytes(view[:capacity]))
            view = view[capacity:]

    def send_now(self, data: bytes) -> int:
        """Send what fits without blocking (see `trimq.env.NonBlockingStream`). Occasionally simulates a short write."""
        pipe = self._out
        if self._closed or pipe.reset or self._in.reset:
            return 0
        size = min(len(data), max(0, WINDOW_BYTES - pipe.in_flight - len(pipe.arrived)))
        if size and self._net.rng.random() < SHORT_SHARE:
            size = self._net.rng.randrange(size)
        if size:
            self._net.transmit(pipe, data[:size])
        return size

    async def aclose(self) -> None:
        if not self._closed:
            self._closed = True
            self._net.finish(self._out)
            self._in.poke()
            self._out.poke()
        await trio.lowlevel.cancel_shielded_checkpoint()


class HostNetwork:
    """The network interface of one incarnation of a host."""

    def __init__(self, net: SimNetwork, host: str) -> None:
        self._net, self.host = net, host
        self.dead = False

    def _alive(self) -> None:
        if self.dead:
            raise OSError("the host is down")

    async def connect(self, host: str, port: int) -> Stream:
        self._alive()
        net = self._net
        await trio.sleep(net.latency(self.host, host))
        while not net.reaches(self.host, host) or not net.reaches(host, self.host):
            await net.changed.wait()
            await trio.sleep(net.rng.uniform(0.01, 0.4))
        await trio.sleep(net.latency(host, self.host))
        self._alive()
        accept = net.listeners.get((host, port))
        if accept is None:
            raise ConnectionRefusedError(111, f"connection refused by {host}:{port}")
        there, back = _Pipe(self.host, host), _Pipe(host, self.host)
        there.other, back.other = back, there
        net.pipes += [there, back]
        net.ports += 1
        local = f"{self.host}:{net.ports}"
        accept.send_nowait(SimStream(net, there, back, f"{host}:{port}", local))
        return SimStream(net, back, there, local, f"{host}:{port}")

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        self._alive()
        net, address = self._net, (self.host, port)
        if address in net.listeners:
            raise OSError(98, f"{self.host}:{port} is in use")
        send, receive = trio.open_memory_channel[SimStream](math.inf)
        net.listeners[address] = send
        try:
            async with trio.open_nursery() as nursery:
                task_status.started(port)
                async for stream in receive:
                    nursery.start_soon(self._handle, handler, stream)
        finally:
            if net.listeners.get(address) is send:
                del net.listeners[address]

    async def _handle(self, handler: StreamHandler, stream: SimStream) -> None:
        try:
            await handler(stream)
        finally:
            await stream.aclose()


class SimNetwork:
    """All simulated hosts and links. Data in flight is stored in the clock's heap."""

    def __init__(
        self, clock: VirtualClock, rng: random.Random, trace: Trace, *, latency_ms: float, jitter_ms: float
    ) -> None:
        self.clock, self.rng, self.trace = clock, rng, trace
        self.latency_s, self.jitter_s = latency_ms / 1000, jitter_ms / 1000
        self.listeners: dict[tuple[str, int], trio.MemorySendChannel[SimStream]] = {}
        self.pipes: list[_Pipe] = []
        self.ports = 32768
        self.changed = trio.Event()
        """Set when a link heals or a host boots."""
        self.slow: dict[tuple[str, str], float] = {}
        """Extra latency in seconds, by (source, target)."""
        self.thin: dict[tuple[str, str], float] = {}
        """Bandwidth in bytes per second, by (source, target). The default is unlimited."""
        self._partitions: set[tuple[str, str]] = set()
        self._dark: set[str] = set()
        self._hosts: dict[str, HostNetwork] = {}
        self._writes_left: dict[str, tuple[int, trio.Event]] = {}

    # -- hosts and fault injection ---------------------------------------------------------------------------------

    def boot(self, host: str) -> HostNetwork:
        """Start a new incarnation of `host`, and reset the connections of the previous one."""
        self._dark.discard(host)
        self._writes_left.pop(host, None)
        self._reset_all(host)
        self._hosts[host] = HostNetwork(self, host)
        self._links_restored()
        return self._hosts[host]

    def kill(self, host: str, *, dark: bool) -> None:
        """Kill the host's process, which resets its connections. With `dark`, the host goes silent instead."""
        self._hosts[host].dead = True
        for address in [a for a in self.listeners if a[0] == host]:
            del self.listeners[address]
        if dark:
            self._dark.add(host)
        else:
            self._reset_all(host)
        for pipe in self.pipes:
            if host in (pipe.source, pipe.target):
                pipe.poke()

    async def mute_after(self, host: str, writes: int) -> None:
        """Let a host write `writes` more times, then drop its writes until it boots again.

        Returns when the host is muted. Killing it next models a process that crashes between two system calls.
        """
        muted = trio.Event()
        self._writes_left[host] = (writes, muted)
        try:
            await muted.wait()
        finally:
            if not muted.is_set():
                self._writes_left.pop(host, None)

    def is_muted(self, host: str) -> bool:
        return host in self._writes_left and self._writes_left[host][1].is_set()

    def partition(self, source: str, target: str) -> None:
        """Partition the link from `source` to `target`. The opposite direction is not affected."""
        self._partitions.add((source, target))

    cut = partition  # earlier name

    def copy_partitions(self, host: str, to: str) -> None:
        """Cut `to` off from the hosts that `host` is cut off from."""
        self._partitions |= {(to, target) for source, target in self._partitions if source == host}
        self._partitions |= {(source, to) for source, target in self._partitions if target == host}

    def heal_links(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Clear the partitions, extra latency and bandwidth limits of these (source, target) links."""
        for pair in pairs:
            self._partitions.discard(pair)
            self.slow.pop(pair, None)
            self.thin.pop(pair, None)
        self._links_restored()

    mend = heal_links  # earlier name

    def heal(self) -> None:
        """Clear the partitions, extra latency and bandwidth limits of all links."""
        self._partitions.clear()
        self.slow.clear()
        self.thin.clear()
        self._links_restored()

    def reset(self, one: str, other: str) -> int:
        """Reset every connection between two hosts, and return their number."""
        broken = [p for p in self.pipes if {p.source, p.target} == {one, other} and not p.reset]
        for pipe in broken:
            self._break(pipe)
        return len(broken) // 2

    def reaches(self, source: str, target: str) -> bool:
        return (source, target) not in self._partitions and source not in self._dark and target not in self._dark

    def latency(self, source: str, target: str) -> float:
        if source == target:
            return 0.00005
        extra = self.slow.get((source, target), 0.0)
        return self.latency_s + extra + self.rng.expovariate(1.0) * self.jitter_s

    # -- transport ------------------------------------------------------------------------------------------------

    def transmit(self, pipe: _Pipe, data: bytes) -> None:
        if pipe.source in self._writes_left:
            left, muted = self._writes_left[pipe.source]
            if muted.is_set():
                return
            self._writes_left[pipe.source] = (left - 1, muted)
            if left <= 1:
                muted.set()
        pipe.in_flight += len(data)
        if len(data) > 1 and self.rng.random() < 0.02:
            middle = self.rng.randrange(1, len(data))
            self._schedule(pipe, _Kind.DATA, data[:middle])
            data = data[middle:]
        self._schedule(pipe, _Kind.DATA, data)

    def finish(self, pipe: _Pipe) -> None:
        if not pipe.reset:
            self._schedule(pipe, _Kind.END, b"")

    def _schedule(self, pipe: _Pipe, kind: _Kind, data: bytes) -> None:
        arrives = self.clock.now + self.latency(pipe.source, pipe.target)
        if self.thin:
            rate = self.thin.get((pipe.source, pipe.target))
            if rate is not None:  # queued after the connection's data in flight
                arrives = max(arrives, pipe.arrives_at) + len(data) / rate
        pipe.arrives_at = max(pipe.arrives_at, arrives)
        self._push(pipe.arrives_at, pipe, kind, data)

    def _push(self, at: float, pipe: _Pipe, kind: _Kind, data: bytes) -> None:
        self.clock.at(at, partial(self._deliver, pipe, kind, data))

    def _deliver(self, pipe: _Pipe, kind: _Kind, data: bytes) -> None:
        if pipe.reset:
            return
        if kind is _Kind.GIVE_UP:
            if pipe.held and pipe.holds == int.from_bytes(data, "big"):
                self.trace("give up", pipe.source, pipe.target)
                self._break(pipe)
                self._break(pipe.other)
            return
        if pipe.held or not self.reaches(pipe.source, pipe.target):
            if not pipe.held:
                pipe.holds += 1
                self._push(self.clock.now + DEAD_AFTER_S, pipe, _Kind.GIVE_UP, pipe.holds.to_bytes(8, "big"))
            pipe.held.append((kind, data))
            return
        self.trace("net", pipe.source, pipe.target, kind.value, len(data), zlib.crc32(data))
        if kind is _Kind.DATA:
            pipe.in_flight -= len(data)
            pipe.arrived += data
        elif kind is _Kind.END:
            pipe.ended = True
            if pipe.other.ended or pipe.other.reset:
                self._forget(pipe)
        else:
            self._break(pipe)
        pipe.poke()

    def _forget(self, pipe: _Pipe) -> None:
        """Drop a connection that is closed in both directions."""
        self.pipes = [p for p in self.pipes if p is not pipe and p is not pipe.other]

    def _break(self, pipe: _Pipe) -> None:
        pipe.reset = True
        pipe.held.clear()
        pipe.poke()

    def _reset_all(self, host: str) -> None:
        """Reset the host's connections. Each peer notices when the reset reaches it over the link."""
        for pipe in self.pipes:
            if host == pipe.target:
                self._break(pipe)
        for pipe in self.pipes:
            if host == pipe.source and not pipe.reset:
                self._schedule(pipe, _Kind.RESET, b"")
        self.pipes = [p for p in self.pipes if not (p.reset and p.other.reset)]

    def _retransmit(self, pipe: _Pipe) -> None:
        """Deliver the held data, including everything that was queued after it meanwhile."""
        if self.reaches(pipe.source, pipe.target):
            held, pipe.held = pipe.held, []
            for kind, data in held:
                self._deliver(pipe, kind, data)

    def _links_restored(self) -> None:
        """Schedule a retransmission of the data held on links that work again."""
        for pipe in self.pipes:
            if pipe.held and self.reaches(pipe.source, pipe.target):
                self.clock.at(self.clock.now + self.rng.uniform(0.01, 0.4), partial(self._retransmit, pipe))
        self.changed.set()
        self.changed = trio.Event()
