"""The part of Raft that all groups of a process share: the tick, the listeners and the links.

`RaftNode` owns the per-process state, and `RaftGroup` (raft/group.py) drives one group. One task ticks all groups, so
their heartbeats to one node are sent in one frame. Before each tick, tasks with readable sockets run first. After a
stall, received messages are therefore processed before timers, and a late tick counts as one, so a stalled replica
neither deposes a live leader nor closes healthy links.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import trio

from raft.core.types import RaftConfig
from raft.env import PeerNetwork
from raft.link import Address
from raft.login import ClusterKey
from raft.transport import PeerTransport, TransportConfig

__all__ = ["NodeConfig", "RaftNode", "Ticked"]

_CORE = RaftConfig(node_id="")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Settings of all groups in the process: timing in milliseconds, the transport, and the cluster key."""

    tick_ms: int = _CORE.tick_ms
    heartbeat_ms: int = _CORE.heartbeat_ms
    election_ms: int = _CORE.election_ms
    transport: TransportConfig = field(default_factory=TransportConfig)
    key: ClusterKey | None = None


class Ticked(Protocol):
    """An object that the tick task drives."""

    def tick(self) -> None: ...


class RaftNode:
    """The per-process Raft runtime. Start `run` before any group, and stop the groups before it."""

    def __init__(self, network: PeerNetwork, rng: random.Random, config: NodeConfig | None = None) -> None:
        self.config = config or NodeConfig()
        self._network = network
        self._rng = rng
        self._transports: dict[Address, PeerTransport] = {}
        self._groups: dict[str, Ticked] = {}
        self._nursery: trio.Nursery | None = None
        self._starting = trio.Lock()
        self.on_late: list[Callable[[float], None]] = []
        """Called on each tick with its delay in seconds, which is how long the event loop was blocked."""

    @staticmethod
    def now_ms() -> int:
        """Return Trio's clock in whole milliseconds. It is monotonic, and a test clock can drive it."""
        return int(trio.current_time() * 1000)

    async def transport(self, address: Address, listen_host: str | None = None) -> PeerTransport:
        """Return the transport that listens on `address`, starting it on first use. Port 0 stands for a free one.

        Raises OSError if the address cannot be bound.
        """
        assert self._nursery is not None, "the node must run before its groups"
        async with self._starting:
            known = self._transports.get(address)
            if known is not None:
                return known
            rng = random.Random(self._rng.getrandbits(64))
            transport = PeerTransport(
                self._network, rng, address, self.config.transport, listen_host=listen_host, key=self.config.key
            )
            await self._nursery.start(transport.run)
            self._transports[transport.address] = transport
            return transport

    def add(self, group: str, ticked: Ticked) -> Callable[[], None]:
        """Start ticking a group, and return a function that stops it."""
        assert group not in self._groups, f"group {group} is already running in this process"
        self._groups[group] = ticked

        def remove() -> None:
            del self._groups[group]

        return remove

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Tick until cancelled. Calls `started()` immediately."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._tick)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def _tick(self) -> None:
        interval = self.config.tick_ms / 1000
        steady = trio.current_time()
        due = steady + interval
        while True:
            await trio.sleep_until(due)
            late = trio.current_time() - due
            for callback in self.on_late:
                callback(late)
            # Let tasks that woke together with this one read their sockets first. After a stall, yield twice.
            await trio.lowlevel.checkpoint()
            if late > interval:
                await trio.lowlevel.checkpoint()
            steady += interval
            for transport in list(self._transports.values()):
                transport.tick(steady)
            for group in list(self._groups.values()):
                group.tick()
            due += interval
            if due <= trio.current_time():
                due = trio.current_time() + interval
