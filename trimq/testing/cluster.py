"""A three-node cluster in a background thread, for failover tests.

    with ClusterThread() as mq:
        with blocking.connect(mq.namesrv) as client:
            client.send("orders", b"1")
            mq.kill("leader")
            client.send("orders", b"2")

The brokers are the real code and hold real elections. Their disks are in memory, and each node's network passes through
a gate that can block traffic. Sockets and time are real, so any client on any event loop can connect, and the test can
use the application's own database or HTTP client. For code without external I/O, `trimq.sim` provides the same cluster
in simulated time.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from trimq.env import Network, NonBlockingStream, Stream, StreamHandler, TaskStatus
from trimq.remoting.listening import Descriptors
from trimq.remoting.system import TrioNetwork
from trimq.standalone import SEGMENT_BYTES, START_S, ServerThread, until_listed

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.process import Broker
    from broker.store.fs import FileSystem
    from raft.core.raft import RaftCore

__all__ = ["ClusterThread"]

LOOPBACK = "127.0.0.1"
PEER_PORT = 1
"""Placeholder for the peer port in the nodes' configuration. The OS chooses the real ports.

The gates recognize peer traffic by this number, so it must be outside the range from which the OS chooses.
"""
GROUP = "broker-a"
HEARTBEAT_MS, ELECTION_MS = 50, 200
"""Shorter than the defaults, because tests wait for each failover."""
POLL_S = 0.002


class _Gate:
    """The partition state and ports of one node."""

    def __init__(self, name: str, peer_ports: dict[str, int]) -> None:
        self.name = name
        self.peer_ports = peer_ports
        """The real peer port of each node."""
        self.client_port = 0
        """Kept across restarts, so that clients can reconnect to the same address."""
        self.dead = True
        self.peers_partitioned = self.clients_partitioned = False
        self._changed = trio.Event()

    def set(self, *, peers: bool, clients: bool) -> None:
        self.peers_partitioned, self.clients_partitioned = peers, clients
        self.wake()

    def wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def closed(self, peers: bool) -> bool:
        return self.peers_partitioned if peers else self.clients_partitioned

    async def passed(self, peers: bool) -> None:
        """Wait until the link is not partitioned. Raise OSError if the node has been killed."""
        while self.closed(peers) and not self.dead:
            await self._changed.wait()
        if self.dead:
            raise OSError(errno.ENETDOWN, "the node was killed")


class _GatedStream:
    """A connection of a node. As with TCP, a partition delays data instead of dropping it."""

    def __init__(self, inner: Stream, gate: _Gate, *, peers: bool) -> None:
        self._inner, self._gate, self._peers = inner, gate, peers
        self.peer: str = getattr(inner, "peer", "")
        self.local: str = getattr(inner, "local", "")

    async def receive_some(self, max_bytes: int) -> bytes:
        data = await self._inner.receive_some(max_bytes)
        await self._gate.passed(self._peers)
        return data

    async def send_all(self, data: bytes) -> None:
        await self._gate.passed(self._peers)
        await self._inner.send_all(data)

    def send_now(self, data: bytes) -> int:
        """See `trimq.env.NonBlockingStream`."""
        if self._gate.dead or self._gate.closed(self._peers) or not isinstance(self._inner, NonBlockingStream):
            return 0
        return self._inner.send_now(data)

    async def aclose(self) -> None:
        await self._inner.aclose()


class _GatedNetwork:
    """The network of one node, with all connections passing through its gate."""

    def __init__(self, gate: _Gate) -> None:
        self._gate = gate
        self._network: Network = TrioNetwork()

    async def connect(self, host: str, port: int) -> Stream:
        gate = self._gate
        peers = port == PEER_PORT
        await gate.passed(peers)
        if peers:
            if not gate.peer_ports.get(host):
                raise ConnectionRefusedError(errno.ECONNREFUSED, f"{host} is not running")
            host, port = LOOPBACK, gate.peer_ports[host]
        return _GatedStream(await self._network.connect(host, port), gate, peers=peers)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        gate = self._gate
        peers = port == PEER_PORT

        async def handle(stream: Stream) -> None:
            await handler(_GatedStream(stream, gate, peers=peers))

        serve = partial(self._network.serve, handle, LOOPBACK)
        if port and not peers:
            await serve(port, task_status=task_status)
            return
        async with trio.open_nursery() as nursery:
            if peers:
                gate.peer_ports[gate.name] = await nursery.start(serve, 0)
                task_status.started(port)
            else:
                try:
                    bound: int = await nursery.start(serve, gate.client_port)
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
                    bound = await nursery.start(serve, 0)  # the port was taken while the node was down
                task_status.started(bound)


class _Node:
    """One broker. Its disk and its gate survive restarts."""

    def __init__(self, name: str, peer_ports: dict[str, int], config: BrokerConfig, descriptors: Descriptors) -> None:
        from broker.store.fs_memory import MemoryDisk

        self.name = name
        self.gate = _Gate(name, peer_ports)
        self.disk = MemoryDisk()
        self.broker: Broker | None = None
        self._config = config
        self._descriptors = descriptors
        self._boots = 1
        self._scope = trio.CancelScope()
        self._ended = trio.Event()

    @property
    def leads(self) -> int:
        """The node's term if it is a ready leader, otherwise 0."""
        replicas = self.broker.replicas if self.broker is not None else ()
        return max((each.replicator.status().term for each in replicas if each.ready), default=0)

    async def request(self, call: Callable[[RaftCore, int], object]) -> None:
        """Call `call` on the Raft core, retrying until the core exists and accepts it."""
        from raft.core.types import RaftRefused

        assert self.broker is not None
        replicator: Any = self.broker.replicas[0].replicator  # a three-node replicator always uses Raft
        while True:
            try:
                if replicator._group is not None:
                    await replicator._group.request(call)
                    return
            except RaftRefused:
                pass
            await trio.sleep(POLL_S)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run one incarnation of the broker. Reports `started` once it is listening."""
        from broker.env import system_env
        from broker.process import open_broker

        self.gate.dead = False
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        env = replace(
            system_env(),
            network=_GatedNetwork(self.gate),
            open_fs=self._open_disk,
            descriptors=self._descriptors,
            boot_id=str(self._boots),
        )
        try:
            with self._scope:
                async with open_broker([self._config], env) as self.broker:
                    self.gate.client_port = self.broker.replicas[0].port
                    task_status.started()
                    await trio.sleep_forever()
        finally:
            self._ended.set()

    @asynccontextmanager
    async def _open_disk(self, _: str) -> AsyncIterator[FileSystem]:
        yield self.disk

    async def kill(self, *, power: bool) -> None:
        """Simulate a crash. `finally` blocks still run, but their network and disk writes are discarded."""
        if self.broker is None:
            return
        broker, self.broker = self.broker, None
        self.disk = deepcopy(self.disk)
        self.gate.dead = True
        self.gate.peer_ports[self.name] = 0
        self.gate.wake()
        broker.abort()
        self._scope.cancel()
        await self._ended.wait()
        if power:
            self._boots += 1
            self.disk.crash(keep=0.0)
        else:
            self.disk.process_died()


class ClusterThread(ServerThread):
    """A cluster of three brokers and a name server, with methods to kill and partition nodes.

        with ClusterThread() as cluster, blocking.connect(cluster.namesrv) as mq:
            mq.send("orders", "a lamp")

    The `mq_cluster` fixture gives a test one that is running. The nodes are named `n0`, `n1` and `n2`, and methods also
    accept "leader". `broker` sets `BrokerConfig` fields on every node.
    """

    def __init__(self, *, broker: dict[str, Any] | None = None) -> None:
        super().__init__()
        self.namesrv = ""
        """The name server's address, for `trimq.connect(cluster.namesrv)`."""
        self._settings = broker or {}
        self._nodes: dict[str, _Node] = {}
        self._tasks: trio.Nursery | None = None

    @property
    def leader(self) -> str:
        """The name of the current leader. Blocks until there is one."""
        return self._call(self._find, "leader").name

    def kill(self, node: str = "leader", *, power: bool = False) -> str:
        """Kill a node as `kill -9` does, and return its name. With `power`, its unsynced writes are lost too.

        For example:

            node = mq_cluster.kill("leader", power=True)
            mq_cluster.start(node)
        """
        return self._call(self._kill, node, power)

    def start(self, node: str) -> None:
        """Restart a killed node with its existing disk."""
        self._call(self._start, node)

    def partition(self, node: str = "leader", *, from_clients: bool = True) -> str:
        """Partition a node from its peers and, by default, from clients and the name server. Return its name.

        For example:

            mq_cluster.partition("leader", from_clients=False)
            mq_cluster.heal()
        """
        return self._call(self._partition, node, from_clients)

    def heal(self) -> None:
        """Remove all partitions and restart all killed nodes."""
        self._call(self._heal)

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[None]:
        from broker.config import BrokerConfig, Peer, Strategy
        from broker.env import system_env
        from namesrv.config import NamesrvConfig
        from namesrv.process import open_name_server

        names = ("n0", "n1", "n2")
        descriptors = system_env().descriptors  # the nodes share this process's
        config = NamesrvConfig(listen_port=0, bind_address=LOOPBACK, web_socket_enable=False)
        async with open_name_server(config, sharing=descriptors) as port, trio.open_nursery() as self._tasks:
            self.namesrv = f"{LOOPBACK}:{port}"
            ports: dict[str, int] = {}
            for name in names:
                fields: dict[str, Any] = {
                    "heartbeat_ms": HEARTBEAT_MS,
                    "election_ms": ELECTION_MS,
                    "segment_bytes": SEGMENT_BYTES,
                    "web_socket": False,
                    **self._settings,
                }
                settings = BrokerConfig(
                    strategy=Strategy.RAFT,
                    dleger=True,
                    broker_name=GROUP,
                    peers=tuple(Peer(each, each, PEER_PORT) for each in names),
                    self_id=name,
                    preferred_leader=names[0],
                    listen_port=0,
                    bind_address=LOOPBACK,
                    broker_ip=LOOPBACK,
                    namesrv=(self.namesrv,),
                    metrics_port=-1,
                    store_dir=name,
                    **fields,
                )
                self._nodes[name] = _Node(name, ports, settings, descriptors)
            async with trio.open_nursery() as starting:
                for node in self._nodes.values():
                    starting.start_soon(self._tasks.start, node.run)
            with trio.fail_after(START_S):
                self._waiting_for = "the nodes to form their group"
                await self._elect(self._nodes[names[0]])
                await self._listed()
            yield
            async with trio.open_nursery() as ending:
                for node in self._nodes.values():
                    ending.start_soon(partial(node.kill, power=False))
            self._tasks.cancel_scope.cancel()

    async def _elect(self, first: _Node) -> None:
        """Make `first` campaign at once. Waiting for an election timeout would dominate the startup time."""
        for node in self._nodes.values():
            await node.request(lambda core, _: core.commit)  # waits until the node has formed the group
        await first.request(lambda core, now_ms: core.campaign_by_order(now_ms, force=False))

    async def _listed(self) -> None:
        """Wait until the current leader is registered with the name server."""
        while True:
            self._waiting_for = "a leader"
            leader = await self._find("leader")
            if leader.broker is not None and leader.broker.replicas:
                self._waiting_for = f"the name server at {self.namesrv} to list {leader.name} and its topics"
                with trio.move_on_after(1) as waited:
                    await until_listed(self.namesrv, leader.broker.replicas[0])
                if not waited.cancelled_caught:
                    return

    async def _find(self, name: str) -> _Node:
        if name != "leader":
            if name not in self._nodes:
                raise ValueError(f'unknown node {name!r}: use {", ".join(self._nodes)} or "leader"')
            return self._nodes[name]
        while True:
            node = max(self._nodes.values(), key=lambda each: each.leads)
            if node.leads:
                return node
            await trio.sleep(POLL_S)

    async def _kill(self, name: str, power: bool) -> str:
        node = await self._find(name)
        await node.kill(power=power)
        return node.name

    async def _start(self, name: str) -> None:
        assert self._tasks is not None
        node = await self._find(name)
        if node.broker is None:
            await self._tasks.start(node.run)

    async def _partition(self, name: str, from_clients: bool) -> str:
        node = await self._find(name)
        node.gate.set(peers=True, clients=from_clients)
        return node.name

    async def _heal(self) -> None:
        for node in self._nodes.values():
            node.gate.set(peers=False, clients=False)
            await self._start(node.name)
