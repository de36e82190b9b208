"""The name server as a service. `serve_namesrv` runs it until cancelled.

Requests are answered in the scheduler pass that reads them, except for long polls and key-value changes. One writer
task applies key-value changes in sequence, so a success response means that the change is durable, and the file is
never written concurrently. A gRPC call that only a broker can serve is relayed to one, with the client's own signature
(`trimq.grpc.relay`).

Name servers are independent of each other, and every broker registers with all of them.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import NoReturn

import trio

from namesrv.config import NamesrvConfig, for_client
from namesrv.kv_config import KVConfig, KVFull, KVStore
from namesrv.processor import KVChange, NamesrvRequest, Processor
from namesrv.route_info import expire_silent_brokers
from trimq.env import Network, TaskStatus
from trimq.errors import Disconnected, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import CallKind, GrpcClient, GrpcClients
from trimq.grpc.decisions import Decisions
from trimq.grpc.lite import LiteSubscribing
from trimq.grpc.relay import RelayGrpcHeader, unwrapped
from trimq.grpc.route import Routing
from trimq.grpc.settings import SettingsOnly
from trimq.remoting.client import RemotingClient, open_remoting_client
from trimq.remoting.gateway import Gateway
from trimq.remoting.listening import Descriptors
from trimq.remoting.proxy_protocol import ProxiedNetwork
from trimq.remoting.request_limits import RequestLimits
from trimq.remoting.server import Connection, RemotingServer, ServerLimits
from trimq.remoting.tls import CertificateError, ServerTls
from trimq.remoting.websocket import PORT_OFFSET
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, decode, response_to

__all__ = ["NameServer", "serve_namesrv"]

log = logging.getLogger(__name__)

KV_WAITING_MAX = 100
"""Maximum number of key-value changes waiting for the disk. Administrators make these changes manually."""
FORWARDED_MAX = 256
"""Maximum number of gRPC requests being forwarded to brokers."""
FORWARD_TIMEOUT_S = 5.0
UNREACHABLE_S = 180.0
"""How long a replica group that did not respond is chosen last. By then a dead one has left the routes."""
_WITH_ADDRESSES = (RequestCode.GET_ROUTEINFO_BY_TOPIC, RequestCode.GET_BROKER_CLUSTER_INFO)


class NameServer:
    """Connects the request processor to the network and the disk."""

    def __init__(self, config: NamesrvConfig, kv: KVStore | None) -> None:
        self.processor = Processor(config)
        self.limits = RequestLimits()
        self._kv_store = kv
        self._kv_send, self._kv_receive = trio.open_memory_channel[tuple[Connection, Command, KVChange]](KV_WAITING_MAX)

    def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> None:
        now = trio.current_time()
        for frame in self.limits.admitted(conn, frames):
            command = decode(frame)
            if command.is_response:
                continue  # the name server sends no requests on these connections
            response = self.respond(NamesrvRequest(command, conn.id, conn.peer, now, conn.local))
            if isinstance(response, KVChange):
                self._queue_kv(conn, command, response)
            elif not command.is_oneway:
                conn.send(response)

    def respond(self, request: NamesrvRequest) -> bytes | KVChange:
        """Process a request, and translate broker addresses in the response to those that the client can reach."""
        command, processor = request.command, self.processor
        response = processor.process(request)
        if command.code not in _WITH_ADDRESSES or not isinstance(response, bytes):
            return response
        peer = command.ext.get("clientAddr", request.peer)  # set by a broker that queries on a client's behalf
        brokers = (address for group in processor.table.groups() for address in group.addrs().values())
        return for_client(response, processor.config.addresses_by_network, peer, request.local, brokers)

    def on_closed(self, conn: Connection) -> None:
        for replica in self.processor.table.connection_closed(conn.id, now=trio.current_time()):
            extra = {"addr": replica.addr, "id": replica.broker_id, "reason": conn.close_reason}
            log.info("broker removed: connection closed", extra=extra)

    def _queue_kv(self, conn: Connection, command: Command, change: KVChange) -> None:
        try:
            self._kv_send.send_nowait((conn, command, change))
        except trio.WouldBlock:
            if not command.is_oneway:
                remark = "too many concurrent key-value changes"
                conn.send(response_to(command, ResponseCode.SYSTEM_BUSY, remark=remark))

    async def load_kv(self) -> None:
        """Load the key-value settings. Raises `OSError`, or `ValueError` if the file is invalid."""
        data = await self._kv_store.load() if self._kv_store is not None else None
        if data is not None:
            self.processor.change_kv(KVConfig.decode(data))

    async def write_kv(self) -> NoReturn:
        """Persist key-value changes one at a time, and respond to each."""
        async for conn, command, change in self._kv_receive:
            code, remark = await self._change_kv(change)
            if not command.is_oneway:
                conn.send(response_to(command, code, remark=remark))
        raise AssertionError("the sending side is never closed")

    async def _change_kv(self, change: KVChange) -> tuple[int, str]:
        try:
            changed = self.processor.kv.changed(change.namespace, change.key, change.value)
            if self._kv_store is not None:
                await self._kv_store.save(changed.encode())
        except KVFull as error:
            return ResponseCode.SYSTEM_ERROR, str(error)
        except OSError as error:
            log.error("cannot save the key-value settings", extra={"error": str(error)})
            return ResponseCode.SYSTEM_ERROR, f"cannot save the key-value settings: {error.strerror}"
        self.processor.change_kv(changed)
        return ResponseCode.SUCCESS, ""


class GrpcRequests:
    """Serves the remoting requests that gRPC calls translate to. A relayed request goes to its replica group."""

    def __init__(self, server: NameServer, brokers: RemotingClient, nursery: trio.Nursery) -> None:
        self._server = server
        self._brokers = brokers
        self._nursery = nursery
        self._forwarded = 0
        self._unreachable_until: dict[str, float] = {}

    def is_unreachable(self, replica_group: str) -> bool:
        return trio.current_time() < self._unreachable_until.get(replica_group, -inf)

    def serve(self, client: GrpcClient, frames: Sequence[bytes]) -> None:
        for command in map(decode, self._server.limits.admitted(client, frames)):
            if command.code != RequestCode.RELAY_GRPC_REQUEST:
                response = self._server.respond(
                    NamesrvRequest(command, -1, client.peer, trio.current_time(), client.local)
                )
                assert isinstance(response, bytes)
                client.send(response)
            elif self._forwarded >= FORWARDED_MAX:
                client.send(
                    response_to(
                        command, ResponseCode.SYSTEM_BUSY, remark="too many requests are being forwarded to brokers"
                    )
                )
            else:
                self._forwarded += 1
                self._nursery.start_soon(self._forward, client, command)

    async def _forward(self, client: GrpcClient, command: Command) -> None:
        try:
            response = await self._relay(command)
        except TrimqError as error:
            response = Command(code=ResponseCode.SYSTEM_ERROR, remark=error.message)
        finally:
            self._forwarded -= 1
        client.send(response_to(command, response.code, ext=response.ext, remark=response.remark))

    async def _relay(self, command: Command) -> Command:
        name = RelayGrpcHeader.from_ext(command.ext).relay_to
        group = self._server.processor.table.group(name)
        with trio.move_on_after(FORWARD_TIMEOUT_S):
            for _, address in sorted(group.addrs().items()) if group is not None else ():
                with suppress(Disconnected):
                    return await self._invoke(address, command)
        if group is not None:
            self._unreachable_until[name] = trio.current_time() + UNREACHABLE_S
        raise Disconnected(f"the name server cannot reach {name[:80]}: try again")

    async def _invoke(self, address: str, command: Command) -> Command:
        """Send a relayed request. A broker of an earlier version gets it unwrapped, which works without accounts."""
        response = await self._brokers.invoke(address, Command(code=command.code, ext=command.ext, body=command.body))
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return await self._brokers.invoke(address, unwrapped(command))
        return response


def _broker_tls(config: NamesrvConfig) -> ServerTls | None:
    try:
        return config.broker_tls()
    except (OSError, CertificateError) as error:  # release 0.3 ignored the key, so it must not prevent the start
        log.warning(
            "cannot read tls.client.trustCertPath, so gRPC calls are relayed in plain text", extra={"error": str(error)}
        )
        return None


async def _open_gateway(
    nursery: trio.Nursery, config: NamesrvConfig, network: Network, remoting: RemotingServer, port: int
) -> None:
    """Start the WebSocket gateway for browsers. If its port is in use, log a warning and continue without it."""
    gateway = Gateway(
        remoting.handle,
        allowed_origins=config.web_socket_allowed_origins,
        tls=remoting.tls,
        descriptors=remoting.descriptors,
    )
    try:
        await nursery.start(gateway.serve, network, config.bind_address, port + PORT_OFFSET)
    except OSError as error:
        log.warning(
            "cannot bind the WebSocket gateway's port; continuing without it (set webSocketEnable=false to disable it)",
            extra={"port": port + PORT_OFFSET, "error": error.strerror or str(error)},
        )


async def serve_namesrv(
    config: NamesrvConfig,
    network: Network,
    *,
    kv: KVStore | None = None,
    limits: ServerLimits | None = None,
    task_status: TaskStatus = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a name server until cancelled. Calls `started(bound port)` once it accepts requests.

    Without `kv`, the key-value settings are kept only in memory. Raises `OSError` if the address cannot be bound or the
    settings cannot be read, and `ValueError` if they are corrupt.
    """
    server = NameServer(config, kv)
    network = ProxiedNetwork(network, config.proxy_protocol_from)
    await server.load_kv()
    failure: OSError | None = None
    if config.tls is not None:
        config.tls.context()  # fail at startup if the TLS files are unusable
    async with open_remoting_client(network, tls=_broker_tls(config)) as brokers, trio.open_nursery() as nursery:
        tls = config.client_port_tls
        grpc = GrpcClients(isolate_namespaces=config.namespace_isolation_enable)
        settings, routing, requests = SettingsOnly(), Routing(), GrpcRequests(server, brokers, nursery)
        kinds = {
            "QueryRoute": CallKind(pb.QueryRouteRequest, pb.QueryRouteResponse, routing.query),
            "QueryAssignment": CallKind(pb.QueryAssignmentRequest, pb.QueryAssignmentResponse, routing.assign),
            **settings.kinds,
            **Decisions().kinds,
            **LiteSubscribing(is_unreachable=requests.is_unreachable).kinds,
        }
        grpc.open(kinds, settings, requests.serve)
        limits = limits or ServerLimits()
        descriptors = Descriptors(limits.connections_max)
        remoting = RemotingServer(
            server, limits=limits, tls=tls, grpc=grpc, screen=server.limits.refuses, descriptors=descriptors
        )
        try:
            port = await nursery.start(remoting.serve, network, config.bind_address, config.listen_port)
        except OSError as error:
            failure = error
        else:
            nursery.start_soon(server.write_kv)
            nursery.start_soon(grpc.run)
            nursery.start_soon(
                expire_silent_brokers, server.processor.table, config.scan_not_active_broker_interval / 1000
            )
            if config.web_socket_enable:
                await _open_gateway(nursery, config, network, remoting, port)
            log.info("name server ready", extra={"address": config.bind_address, "port": port})
            task_status.started(port)
    if failure is not None:
        raise failure
