"""Startup and shutdown of one replica: store, state, admission, replicator, services and listener, in that order.

`broker.wiring` constructs and connects the parts; this module opens and closes them. The client port is bound first, so
a port conflict is detected before the store is opened, and a port chosen by the system can be advertised. Connections
are served only once everything else is running. Shutdown goes in reverse: transfer leadership, unregister from the name
servers, drain the connections, then stop the services, the replicator and finally the store.

The same `RemotingServer` may serve two more ports. If one is in use, the broker logs a warning and runs without it:

- `listenPort` + 4 is the WebSocket gateway (`Listeners`).
- `listenPort` - 2 is the VIP channel (`broker.vip`).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import trio

from broker.admin.broker import Parts, group_status
from broker.admin.http_status import serve_pages
from broker.admin.leftovers import Leftovers
from broker.admin.replication import Hosting
from broker.cluster.joining import Joining, looks_before_founding
from broker.cluster.registration import Registration
from broker.config import VIP_OFFSET, BrokerConfig
from broker.factories import make_admission, make_replicator, store_config, tier_config
from broker.log.admission import Admission
from broker.metadata.clients import ClientTable
from broker.metadata.state import GroupState
from broker.replication.base import ReopenPlanned, ReplicatorError
from broker.replication.fence import fenced_from, store_fence
from broker.replication.recovery import unused_recovery
from broker.replication.replicator import RaftReplicator
from broker.store.message_store import MessageStore, open_message_store
from broker.vip import OwnRequests, VipPorts, warn_of_closed_port
from broker.wiring import Wired, Wiring
from raft.link import Address
from trimq.grpc.calls import GrpcClients
from trimq.prometheus import Family, gauge
from trimq.remoting.address_page import fetch_addresses
from trimq.remoting.client import open_remoting_client
from trimq.remoting.gateway import Gateway, GatewayStatistics
from trimq.remoting.listening import Descriptors
from trimq.remoting.proxy_protocol import ProxiedNetwork
from trimq.remoting.server import Connection, RemotingServer, ServerLimits
from trimq.remoting.tls import ServerTls, dialing
from trimq.remoting.websocket import PORT_OFFSET

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.crashes import Crashes
    from broker.env import Env
    from raft.node import RaftNode
    from trimq.env import Network, Stream, StreamHandler, TaskStatus
    from trimq.remoting.server import RemotingServer

__all__ = ["Listeners", "Replica", "client_tls", "open_replica"]


log = logging.getLogger(__name__)

DRAIN_S = 5.0
"""The timeout for transferring leadership in a graceful shutdown."""
PORT_ATTEMPTS = 20
"""How often the system is asked for a client port, until the VIP port below it is free too."""


class _Front:
    """The listener's handler, which delegates to the dispatcher once the replica is running."""

    def __init__(self) -> None:
        self.opened = trio.Event()
        self._wired: Wired | None = None
        self.on_frames: Callable[[Connection, Sequence[bytes]], bool]
        """Set by `open`. No connection is served before then."""

    def screen(self, conn: Connection, head: bytes, size: int) -> bool:
        return self._wired is not None and self._wired.dispatcher.screen(conn, head, size)

    def on_closed(self, conn: Connection) -> None:
        if self._wired is not None:
            for callback in self._wired.on_close:
                callback(conn)

    def open(self, wired: Wired) -> None:
        self._wired, self.on_frames = wired, wired.dispatcher.serve
        self.opened.set()


class _GatedNetwork:
    """A network that accepts connections immediately, but serves them only once `opened` is set."""

    def __init__(self, network: Network, opened: trio.Event, descriptors: Descriptors) -> None:
        self._network = network
        self._descriptors = descriptors
        self._opened = opened

    async def connect(self, host: str, port: int) -> Stream:
        return await self._network.connect(host, port)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        async def handle(stream: Stream) -> None:
            if not self._opened.is_set() and self._descriptors.free <= 0:
                await stream.aclose()
                return
            with self._descriptors.held():
                await self._opened.wait()
            await handler(stream)

        await self._network.serve(handle, host, port, task_status=task_status)


@dataclass(slots=True)
class Replica:
    """A running replica."""

    config: BrokerConfig
    port: int
    """The bound client port."""
    address: str
    """The `ip:port` advertised to clients."""
    replicator: RaftReplicator
    admission: Admission
    state: GroupState
    store: MessageStore
    clients: ClientTable
    parts: Parts
    listeners: Listeners
    """The WebSocket gateway."""
    metrics_port: int = 0
    """The bound port of the HTTP endpoints; 0 if there is none."""
    aborted: bool = False
    """Skip the graceful shutdown. Tests use this in place of kill -9."""

    @property
    def ready(self) -> bool:
        """Whether this replica is the leader of its group and is ready."""
        return self.replicator.is_ready

    async def wait_ready(self) -> None:
        """Wait until another replica is known to be the leader, or this replica is the ready leader."""
        async for event in self.replicator.subscribe():
            if event.ready or (event.leader.leader_id and event.leader.leader_id != self.replicator.node_id):
                return

    def statistics(self) -> dict[str, object]:
        """Return a snapshot of the replica group's status and this replica's counters."""
        return {"status": group_status(self.parts), "counters": self.parts.counters.snapshot()}


@asynccontextmanager
async def open_replica(
    config: BrokerConfig, node: RaftNode, env: Env, vip_ports: VipPorts, hosting: Hosting | None = None
) -> AsyncIterator[Replica]:
    """Run one replica for the duration of the block. It is serving requests when the block is entered.

    `hosting` lets admin requests add and remove replica groups in this process.

    May raise, at any time and in an exception group, `OSError` (port or disk) and errors of the store and the
    replicator.
    """
    front = _Front()
    async with env.open_fs(config.store_dir) as fs, trio.open_nursery() as listeners:
        limits = ServerLimits(
            frame_max_bytes=config.max_frame_bytes,
            connections_max=env.connections_max,
            address_max=config.connections_per_address,
        )
        tls = config.client_port_tls
        if tls is not None and tls.certificate:
            tls.context()  # fail startup if the certificate files are unusable
        grpc = GrpcClients(isolate_namespaces=config.isolate_namespaces)
        server = RemotingServer(
            front, limits=limits, tls=tls, grpc=grpc, screen=front.screen, descriptors=env.descriptors
        )
        gated = _GatedNetwork(ProxiedNetwork(env.network, config.proxy_from), front.opened, env.descriptors)
        port: int = await listeners.start(_serve_clients, server, front, gated, config, vip_ports)
        opened = await _open_gateway(listeners, gated, server, config, port)
        address = _address(config, port)
        ha_address = await _ha_address(config, port, node)
        trusted = client_tls(config)
        storing = replace(store_config(config, env.boot_id), tier=tier_config(config, env))
        state = GroupState(window_ms=config.duplicate_window_s * 1000)
        async with (
            open_message_store(fs, env.clock, storing, state) as store,
            open_remoting_client(env.network, credentials=config.inner_account, tls=trusted) as client,
        ):
            admission = make_admission(config, env, state, store, address)
            replicator = make_replicator(config, env, node, store, admission, fs, address, ha_address)
            async with trio.open_nursery() as nursery:
                registration = Registration(
                    config, state, replicator, client, address, ha_address, _name_server_fetcher(config, env)
                )
                wired = Wiring(
                    config,
                    env,
                    fs,
                    state,
                    store,
                    admission,
                    replicator,
                    registration,
                    address,
                    client,
                    hosting,
                    tls,
                    lambda: server.statistics().connections,
                ).build(grpc)
                await nursery.start(admission.run)
                replicator.may_found &= not looks_before_founding(config)
                joining = Joining(config, replicator, client, address, lambda: registration.name_servers)
                unused = await unused_recovery(store.log, fs)
                if unused is not None and await joining.finds_rival(unused):
                    await store_fence(fs, store.log.last.term)  # it would hide what the others have acknowledged
                elif unused is not None and await fenced_from(fs) is None:
                    unused.check_recent(env.clock.wall_ms())
                await nursery.start(_replicate, replicator, wired.parts.crashes)
                if config.master_slave:
                    await nursery.start(joining.run)
                elif config.peers and not replicator.formed:
                    nursery.start_soon(joining.find_members)
                nursery.start_soon(wired.parts.crashes.note_start)
                await wired.start(nursery)
                metrics_port = 0
                if config.metrics_port >= 0:
                    metrics_port = await serve_pages(listeners, env.network, wired.parts, port, opened.metrics)
                replica = Replica(
                    config, port, address, replicator, admission, state, store, wired.parts.clients, wired.parts, opened
                )
                replica.metrics_port = metrics_port
                front.open(wired)
                try:
                    yield replica
                    with trio.move_on_after(DRAIN_S):
                        await wired.parts.crashes.note_stop()
                finally:
                    with trio.CancelScope(shield=True):
                        await _leave(replica, registration, wired.leftovers, server)
                nursery.cancel_scope.cancel()
        listeners.cancel_scope.cancel()


async def _serve_clients(
    server: RemotingServer,
    front: _Front,
    network: Network,
    config: BrokerConfig,
    vip_ports: VipPorts,
    *,
    task_status: trio.TaskStatus[int],
) -> None:
    """Listen on the client port and its VIP port until cancelled. Reports the client port. Raises `OSError`."""
    vip_network = _GatedNetwork(network, vip_ports.all_reserved, server.descriptors)
    handle_vip = partial(server.handle, service=OwnRequests(front, config.broker_name))
    attempts = 1 if config.listen_port else PORT_ATTEMPTS
    for attempt in range(1, attempts + 1):
        async with trio.open_nursery() as nursery:
            port: int = await nursery.start(server.serve, network, config.bind_address, config.listen_port)
            if config.vip_channel:
                obstacle = await nursery.start(vip_ports.serve, vip_network, handle_vip, config, port + VIP_OFFSET)
                if obstacle and attempt < attempts:
                    nursery.cancel_scope.cancel()
                    continue
                if obstacle:
                    warn_of_closed_port(config, port + VIP_OFFSET, obstacle)
            task_status.started(port)


def client_tls(config: BrokerConfig) -> ServerTls | None:
    """Return the TLS settings for outgoing connections, with the broker's certificate for servers that require one."""
    if not config.tls_trusted:
        return None
    return dialing(config.tls_trusted, config.tls_certificate, config.tls_key, config.tls_password)


def _name_server_fetcher(config: BrokerConfig, env: Env) -> Callable[[], Awaitable[tuple[str, ...]]] | None:
    """Return a function that fetches the name server addresses, or None if they are not to be fetched."""
    page = config.address_page
    return partial(fetch_addresses, env.network, page) if page else None


async def _ha_address(config: BrokerConfig, port: int, node: RaftNode) -> str:
    """Return the master-slave replication address. Its port is `haListenPort`, or else the client port + 1.

    If the system chose the client port (listenPort = 0), the next port may be in use, so it chooses this one too.
    """
    host = config.ha_ip or _host(config)
    if config.ha_listen_port or config.listen_port or not config.master_slave:
        return f"{host}:{config.ha_listen_port or port + 1}"
    transport = await node.transport(Address(host, 0), config.raft_bind_address or config.bind_address)
    return f"{host}:{transport.address.port}"


def _address(config: BrokerConfig, port: int) -> str:
    """Return the address to advertise: the configured one, or else the bound one, or else loopback."""
    return config.broker_ip if _names_port(config.broker_ip) else f"{_host(config)}:{port}"


def _host(config: BrokerConfig) -> str:
    advertised = config.broker_ip
    if _names_port(advertised):
        return advertised.rpartition(":")[0]
    return advertised or ("127.0.0.1" if config.listens_everywhere else config.bind_address)


def _names_port(advertised: str) -> bool:
    """Return whether the address is `host:port` or `[::1]:port`, as opposed to a host or a bare IPv6 address."""
    host, _, port = advertised.rpartition(":")
    return bool(host) and port.isdecimal() and (":" not in host or host.endswith("]"))


async def _replicate(replicator: RaftReplicator, crashes: Crashes, *, task_status: trio.TaskStatus[None]) -> None:
    try:
        await replicator.run(task_status=task_status)
    except ReopenPlanned:
        with trio.move_on_after(DRAIN_S):
            await crashes.note_stop()
        raise


async def _leave(replica: Replica, registration: Registration, leftovers: Leftovers, server: RemotingServer) -> None:
    """Transfer leadership, unregister and drain. The caller shields this, so each step has its own deadline."""
    if replica.aborted:
        return
    with trio.move_on_after(DRAIN_S):
        try:
            replica.admission.leader_term.flush()
            await replica.replicator.drain()
        except ReplicatorError as error:
            log.info("leadership was not transferred", extra={"reason": str(error)})
    await registration.unregister(leftovers.is_empty)
    await server.drain()


class Listeners:
    """The state of the WebSocket gateway."""

    def __init__(self, web_socket_port: int, gateway: Gateway) -> None:
        self.web_socket_port = web_socket_port
        """0 if the gateway is not listening."""
        self._gateway = gateway

    def statistics(self) -> GatewayStatistics:
        return self._gateway.statistics()

    def metrics(self) -> list[Family]:
        """Return the gateway's metrics."""
        statistics = self._gateway.statistics()
        return [
            gauge("trimq_websocket_connections", "Open WebSocket connections.", statistics.connections),
            gauge("trimq_websocket_refused", "Rejected WebSocket handshakes.", statistics.refused),
        ]


async def _open_gateway(
    listeners: trio.Nursery, network: Network, server: RemotingServer, config: BrokerConfig, port: int
) -> Listeners:
    """Start the WebSocket gateway next to the client `port`, if it is enabled."""
    gateway = Gateway(
        server.handle,
        allowed_origins=config.web_socket_origins,
        frame_max_bytes=config.max_frame_bytes,
        tls=server.tls,
        descriptors=server.descriptors,
    )
    web_socket_port = 0
    if config.web_socket:
        try:
            web_socket_port = await listeners.start(
                partial(gateway.serve, network, config.bind_address, port + PORT_OFFSET)
            )
        except OSError as error:
            log.warning(
                "cannot bind the WebSocket gateway's port, continuing without it (webSocketEnable=false disables it)",
                extra={"port": port + PORT_OFFSET, "error": error.strerror or str(error)},
            )
    return Listeners(web_socket_port, gateway)
