"""Supervision of the replicas of a process.

If a replica cannot start, the whole process fails to start, with a one-line reason. A replica that fails later is
closed and reopened after a backoff, without affecting the process's other replica groups.
"""

from __future__ import annotations

import errno
import logging

import trio

from broker.admin.replication import Hosting
from broker.config import BrokerConfig, ConfigError
from broker.env import Env
from broker.metadata.ops import NewerVersion
from broker.replica import Replica, open_replica
from broker.replication.base import GroupFailed, ReopenPlanned
from broker.store.errors import StoreError, StoreRefused
from broker.vip import VipPorts
from raft.node import RaftNode
from trimq.errors import first_cause

__all__ = ["Broker", "StartError", "Supervisor", "explain"]


log = logging.getLogger(__name__)

REOPEN_FIRST_S = 1.0
REOPEN_MAX_S = 30.0
"""The bounds of the backoff before a failed replica is reopened. It doubles with each failure."""
BACKOFF_RESET_S = 10.0
"""The uptime after which the backoff is reset. A replica whose disk fails immediately does not stay open this long."""


class StartError(Exception):
    """The broker cannot start. The message gives the reason and the remedy."""


class Broker:
    """A running broker process."""

    def __init__(self, count: int, vip_ports: VipPorts) -> None:
        self.vip_ports = vip_ports
        self.stop = trio.Event()
        self.stops: dict[str, trio.Event] = {}
        """An event that stops each replica, by store directory."""
        self.scopes: list[trio.CancelScope] = []
        self._replicas: list[Replica | None] = [None] * count
        self._failures = [""] * count

    @property
    def replicas(self) -> tuple[Replica, ...]:
        """The running replicas, in configuration order."""
        return tuple(replica for replica in self._replicas if replica is not None)

    @property
    def failures(self) -> tuple[str, ...]:
        """The last error of each replica that is not running."""
        return tuple(failure for failure in self._failures if failure)

    def add(self) -> int:
        """Add a slot for another replica and return its index."""
        self._replicas.append(None)
        self._failures.append("")
        return len(self._replicas) - 1

    async def wait_ready(self) -> None:
        """Wait until every replica knows its leader, and every leader in this process is ready."""
        for replica in self.replicas:
            await replica.wait_ready()

    def abort(self) -> None:
        """Stop all replicas at once, without leadership transfer or flush. Tests use this in place of kill -9."""
        for replica in self.replicas:
            replica.aborted = True
        for scope in self.scopes:
            scope.cancel()

    def entered(self, number: int, replica: Replica) -> None:
        self._replicas[number] = replica
        self._failures[number] = ""

    def left(self, number: int, failure: str) -> None:
        self._replicas[number] = None
        self._failures[number] = failure


class Supervisor:
    """Runs one replica, and reopens it after a failure."""

    def __init__(
        self,
        broker: Broker,
        number: int,
        config: BrokerConfig,
        node: RaftNode,
        env: Env,
        hosting: Hosting,
    ) -> None:
        self._broker = broker
        self._number = number
        self._hosting = hosting
        self._config = config
        self._node = node
        self._env = env
        self._stop = broker.stops.setdefault(config.store_dir, broker.stop if broker.stop.is_set() else trio.Event())
        self.settled = trio.Event()
        """Set once the replica is running, or has failed to start (see `failure`)."""
        self.failure: StartError | None = None

    async def run(self) -> None:
        """Run the replica until the broker stops, reopening it after failures."""
        # Shielded, so that cancelling the broker still shuts down gracefully, through the stop event.
        with trio.CancelScope(shield=True) as scope:
            self._broker.scopes.append(scope)
            await self._keep_open()

    async def _keep_open(self) -> None:
        pause = REOPEN_FIRST_S
        opened = trio.current_time()
        while not self._stop.is_set():
            failure: BaseException | None = None
            try:
                async with open_replica(
                    self._config, self._node, self._env, self._broker.vip_ports, self._hosting
                ) as replica:
                    self._broker.entered(self._number, replica)
                    opened = trio.current_time()
                    self.settled.set()
                    await self._stop.wait()
                if not self._broker.stop.is_set():
                    self._broker.left(self._number, "")
                return
            except Exception as error:
                # Contain any failure to this replica group.
                failure = first_cause(error)
            self._broker.left(self._number, str(failure))
            if not isinstance(failure, OSError | StoreError | GroupFailed | NewerVersion | ConfigError):
                log.error("replica failed with an internal error", exc_info=failure)
            if isinstance(failure, ReopenPlanned):
                log.info("reopening replica", extra={"broker": self._config.broker_name, "reason": str(failure)})
                continue
            if not self.settled.is_set():
                self.failure = StartError(explain(failure, self._config))
                self.failure.__cause__ = failure
                self.settled.set()
                return
            if isinstance(failure, NewerVersion | StoreRefused):
                log.error(
                    "replica stopped permanently", extra={"broker": self._config.broker_name, "error": str(failure)}
                )
                await self._stop.wait()
                return
            if trio.current_time() - opened > BACKOFF_RESET_S:
                pause = REOPEN_FIRST_S
            log.error(
                "replica failed, reopening after a backoff",
                extra={"broker": self._config.broker_name, "error": str(failure), "pause_s": pause},
                exc_info=failure,
            )
            with trio.move_on_after(pause):
                await self._stop.wait()
            pause = min(pause * 2, REOPEN_MAX_S)


def explain(error: BaseException, config: BrokerConfig) -> str:
    """Return a one-line message for the operator that describes the error and the remedy."""
    name = config.broker_name
    if isinstance(error, StoreRefused | NewerVersion):
        return f"{name}: cannot use the store in {config.store_dir}: {error}"
    if isinstance(error, BlockingIOError):
        return f"{name}: {error.strerror}: stop that process, or choose another storePathRootDir"
    if isinstance(error, OSError):
        return f"{name}: {_os_error(error, config)}"
    if isinstance(error, StoreError | GroupFailed | ConfigError):
        return f"{name}: {error}"
    return f"{name}: {type(error).__name__}: {error}"


def _os_error(error: OSError, config: BrokerConfig) -> str:
    if error.errno == errno.EADDRINUSE:
        peer = f" or {config.own_peer.port} (dLegerPeers)" if config.own_peer is not None else ""
        if config.master_slave and (config.ha_listen_port or config.listen_port):
            peer = f" or {config.ha_listen_port or config.listen_port + 1} (haListenPort)"
        return (
            f"port {config.listen_port} (listenPort){peer} is in use: stop the process that uses it, or choose "
            "another port"
        )
    if error.errno in (errno.EADDRNOTAVAIL, errno.EACCES) and error.filename is None:
        addresses, advice = f"{config.bind_address}:{config.listen_port}", ""
        if (own := config.own_peer) is not None:
            addresses += f" or {config.raft_bind_address or own.host}:{own.port} (dLegerPeers)"
            if error.errno == errno.EADDRNOTAVAIL:
                advice = ". Behind NAT, set bindAddress=0.0.0.0 and raftBindAddress=0.0.0.0"
        return f"cannot listen on {addresses}: {error.strerror}{advice}"
    if error.errno == errno.ENOSPC:
        return f"the disk that holds {config.store_dir} is full: free up space"
    return f"{config.store_dir}: {error.strerror or error}"
