"""The VIP channel: a second client port, at `listenPort` - 2.

RocketMQ has it so that sends do not queue up behind pulls. In trimq nothing waits for pulls, so the port leads to the
same server as the first, with the same TLS, accounts and limits. It exists because rocketmq-dashboard and Java clients
up to 4.5.0 send there by default.

Nobody chose this port, and a layout may have given it to something else. So every other listener comes first:

- The ports of the node's own listeners are known (`VipPorts`), and never taken, even while their owner is down.
- A server that was started separately asks for the port when it needs it (`trimq.remoting.spare_ports`).
- Until then, that server's clients may arrive here. A request that names another replica group ends its connection.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from broker.admin.http_status import STATUS_PAGE_OFFSET
from broker.config import VIP_OFFSET, BrokerConfig
from trimq.errors import ProtocolError
from trimq.remoting.websocket import PORT_OFFSET
from trimq.wire.command import decode

if TYPE_CHECKING:
    from broker.env import Env
    from trimq.env import Network, StreamHandler
    from trimq.remoting.server import Connection, Service

__all__ = ["OwnRequests", "VipPorts", "needed_ports", "warn_of_closed_port"]

log = logging.getLogger(__name__)

LOGICAL_PREFIX: Final = "__syslo__"
"""How the broker name of a logical queue starts. It stands for whichever replica group has the queue."""


def needed_ports(config: BrokerConfig) -> set[int]:
    """Return the ports that a configuration gives to listeners other than the VIP channel."""
    ports = {config.listen_port, config.metrics_port, config.ha_listen_port}
    ports |= {peer.port for peer in config.peers}
    ports |= {int(address.rpartition(":")[2]) for address in config.namesrv}
    if config.listen_port:
        if config.web_socket:
            ports.add(config.listen_port + PORT_OFFSET)
        if config.metrics_port == 0:
            ports.add(config.listen_port + STATUS_PAGE_OFFSET)
        if config.master_slave and not config.ha_listen_port:
            ports.add(config.listen_port + 1)
    return {port for port in ports if port > 0}


def warn_of_closed_port(config: BrokerConfig, port: int, reason: str) -> None:
    log.warning(
        "continuing without the VIP channel (listenPort - 2), so clients that use it, such as rocketmq-dashboard, "
        "fail or reach whatever has that port: choose another listenPort, or set vipChannelEnable=false",
        extra={"broker": config.broker_name, "port": port, "reason": reason},
    )


class OwnRequests:
    """The service behind a VIP port. It keeps out requests that were meant for another server at that address."""

    def __init__(self, service: Service, replica_group: str) -> None:
        self._service = service
        self._replica_group = replica_group

    def on_frames(self, conn: Connection, frames: Sequence[bytes], /) -> bool | None:
        for named in map(_named_group, frames):
            if named not in ("", self._replica_group) and not named.startswith(LOGICAL_PREFIX):
                raise ProtocolError(f"a request for {named[:127]!r} came to the VIP port of {self._replica_group}")
        return self._service.on_frames(conn, frames)

    def on_closed(self, conn: Connection) -> None:
        self._service.on_closed(conn)


def _named_group(frame: bytes) -> str:
    """Return the replica group that a request says it is for, or "". The dispatcher deals with an invalid one."""
    with suppress(ProtocolError):
        fields = decode(frame).ext
        return fields.get("bname") or fields.get("n") or ""  # sends have short names
    return ""


@dataclass(frozen=True, slots=True)
class _Listener:
    wanted: trio.Event = field(default_factory=trio.Event)
    closed: trio.Event = field(default_factory=trio.Event)


class VipPorts:
    """The VIP listeners of a process, and the ports that they must leave to the node's other listeners."""

    def __init__(self, configs: Sequence[BrokerConfig], env: Env) -> None:
        self.all_reserved = trio.Event()
        """Set once the ports of the replica groups in the store are reserved too. Until then, nothing is served."""
        self._env = env
        self._reserved = set(env.node_ports).union(*map(needed_ports, configs))
        self._listeners: dict[int, _Listener] = {}

    def has_room_for(self, config: BrokerConfig) -> bool:
        """Return whether one more replica would get its VIP port, and leave the others theirs."""
        gets_own = config.listen_port + VIP_OFFSET not in self._reserved
        return gets_own and needed_ports(config).isdisjoint(self._listeners)

    async def reserve(self, ports: Iterable[int]) -> None:
        """Close the VIP listeners on these ports, and open none there again."""
        for port in sorted(ports):
            self._reserved.add(port)
            listener = self._listeners.get(port)
            if listener is not None:
                listener.wanted.set()
                await listener.closed.wait()

    async def serve(
        self,
        network: Network,
        handler: StreamHandler,
        config: BrokerConfig,
        port: int,
        *,
        task_status: trio.TaskStatus[str],
    ) -> None:
        """Listen until cancelled, or until another listener needs the port. Reports why it cannot, or else ""."""
        if port in self._reserved:
            task_status.started("another listener of this node has the port")
            return
        host = config.bind_address
        listener = self._listeners[port] = _Listener()
        try:
            async with self._env.offer_port(host, port, listener.wanted), trio.open_nursery() as nursery:
                try:
                    await nursery.start(network.serve, handler, host, port)
                except OSError as error:
                    task_status.started(error.strerror or str(error))
                    return
                task_status.started("")
                await listener.wanted.wait()
                self._reserved.add(port)
                warn_of_closed_port(config, port, "another listener needs the port")
                nursery.cancel_scope.cancel()
        finally:
            self._listeners.pop(port, None)
            listener.closed.set()
