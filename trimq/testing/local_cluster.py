"""A cluster of real processes on this machine: a name server and, by default, three broker nodes.

`trimq cluster`, the drills and application tests all use `LocalCluster`. All state is in one directory. Its
`cluster.json` records the ports, settings and pids, so that later commands can find the cluster from any process. The
processes are detached and outlive their parent.

**Ports** are derived from one base port, so that several clusters can share a machine. With base N, the name server
uses N (N+4 for WebSocket), and node i has the peer port N+10+i. The replica of group j on node i uses
N+100+20*(nodes*j+i), plus the usual offsets (VIP -2, HA +1, WebSocket +4, metrics +8). All ports are within
N..N+1000, and are checked when the cluster is created.

**Signals** are sent only to the cluster's own processes. A recorded pid may have been reused, so each process is
started with a token in its environment, and is signalled only if it has that token.
"""

from __future__ import annotations

import errno
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from broker.config import VIP_OFFSET, ConfigError, parse_settings
from trimq.platform import first_ephemeral_port, make_private_directory, open_private, runs_with
from trimq.remoting.client import SCHEME
from trimq.remoting.websocket import PORT_OFFSET
from trimq.testing.faulty_broker import InjectedFaults, write_faults
from trimq.testing.namespaces import Namespaces

DEFAULT_BASE_PORT = 9876
BLOCK_PORTS = 1000
"""Maximum size of a cluster's port range."""

_STRIDE = 20
_OFFSETS = (0, VIP_OFFSET, 1, PORT_OFFSET, 8)
"""Offsets of a replica's client, VIP, HA, WebSocket and metrics ports from its client port."""

_TOKEN = "TRIMQ_CLUSTER_TOKEN"  # noqa: S105 - the name of a variable, not a secret

_CLAIMS_KEPT = 4
_CLAIM_PORTS = 200
"""Number of ports that one lock covers."""
_claims: list[list[int]] = []
_children: dict[int, tuple[subprocess.Popen[bytes], str]] = {}
"""The children of this process and their tokens, by pid."""

STATE_FILE = "cluster.json"
_VERSION = 1
_TERM_GRACE_S = 10.0
_SHARED = (
    "webSocketEnable",
    "webSocketAllowedOrigins",
    "tls.server.certPath",
    "tls.server.keyPath",
    "tls.server.mode",
)
"""Configuration keys that apply to the name server as well as the brokers."""
_SEGMENT_BYTES = 64 * 1024 * 1024
_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The ports of one local cluster."""

    base_port: int
    nodes: int = 3
    groups: int = 3

    @property
    def namesrv(self) -> int:
        return self.base_port

    def peer(self, node: int) -> int:
        """Return a node's Raft peer port, which all its replicas share."""
        return self.base_port + 10 + node

    def client(self, node: int, group: int) -> int:
        """Return the client port of the replica of `group` on `node`."""
        return self.base_port + 100 + _STRIDE * (self.nodes * group + node)

    def all_ports(self) -> Iterator[int]:
        """Yield every port that the cluster may open."""
        yield self.namesrv
        yield self.namesrv + PORT_OFFSET
        for node in range(self.nodes):
            yield self.peer(node)
        for group in range(self.groups):
            for node in range(self.nodes):
                for offset in _OFFSETS:
                    yield self.client(node, group) + offset


def taken_port(layout: Layout) -> int | None:
    """Return the first port of the layout that is in use, or None if all are free."""
    for port in layout.all_ports():
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError as error:
                if error.errno in (errno.EADDRINUSE, errno.EACCES):
                    return port
                raise
    return None


def free_layout(*, nodes: int, groups: int, start: int = 12_000) -> Layout:
    """Return a layout whose ports are all free, for `--base-port 0`.

    The ports are below the ephemeral range, so no outgoing connection can take one before the cluster starts. The block
    is also locked against other clusters that are being created at the same time, in any process.
    """
    limit = first_ephemeral_port() - BLOCK_PORTS
    blocks = list(range(start, limit, _CLAIM_PORTS))
    random.Random().shuffle(blocks)
    for base in [*blocks, *range(2_000, start, BLOCK_PORTS)]:
        layout = Layout(base_port=base, nodes=nodes, groups=groups)
        if taken_port(layout) is None and _claim(range(base, max(layout.all_ports()) + 1, _CLAIM_PORTS)):
            return layout
    raise OSError(errno.EADDRINUSE, f"no free block of {BLOCK_PORTS} ports below {limit}")


def _claim(ports: range) -> bool:
    """Lock these port numbers by binding them for UDP, and return whether that succeeded.

    The lock is released when this process exits, or after `_CLAIMS_KEPT` further claims.
    """
    with ExitStack() as opened:
        locks = [opened.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in ports]
        try:
            for lock, port in zip(locks, ports, strict=True):
                lock.bind(("127.0.0.1", port))
        except OSError:
            return False
        _claims.append([lock.detach() for lock in locks])
    if len(_claims) > _CLAIMS_KEPT:
        for descriptor in _claims.pop(0):
            os.close(descriptor)
    return True


def start(command: Sequence[str], *, token: str, log: Path, cwd: Path) -> int:
    """Start a detached process with its output appended to `log`, and return its pid."""
    with log.open("ab") as output:
        child = subprocess.Popen(  # noqa: S603 - our own command line, built from our own state
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            env={**os.environ, _TOKEN: token, "PYTHONUNBUFFERED": "1"},
            start_new_session=True,
        )
    # Keep the handle to reap the child. Otherwise it would become a zombie and appear to be alive.
    _children[child.pid] = child, token
    return child.pid


def alive(pid: int, token: str) -> bool:
    """Return whether `pid` is running and was started with `token`."""
    if (own := _children.get(pid)) is not None and own[1] == token:
        # The pid of a child cannot be reused until it is reaped. Don't check its environment, which is empty during
        # exec, and exec can be slow on a busy machine.
        return own[0].poll() is None
    return runs_with(pid, f"{_TOKEN}={token}")


def send_signal(pid: int, token: str, number: signal.Signals) -> bool:
    """Signal the process if it is running and has `token`. Return whether the signal was sent."""
    if not alive(pid, token):
        return False
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return False
    return True


def wait_gone(pids: Sequence[tuple[int, str]], *, timeout_s: float) -> list[int]:
    """Wait for all (pid, token) processes to exit. Return the pids still running at the timeout."""
    deadline = time.monotonic() + timeout_s  # noqa: TID251 - no event loop here, so real time applies
    while True:
        left = [pid for pid, token in pids if alive(pid, token)]
        if not left or time.monotonic() >= deadline:  # noqa: TID251
            return left
        time.sleep(0.02)  # noqa: TID251


def node_names(count: int) -> list[str]:
    """Return the node names for a cluster of `count` nodes."""
    return [f"n{i}" for i in range(count)]


class ClusterError(Exception):
    """An operation on a local cluster failed. The message is meant for the user."""


@dataclass(slots=True)
class LocalCluster:
    """A local cluster, running or stopped. Use `create` or `load` to get one."""

    directory: Path
    layout: Layout
    groups: list[str]
    nodes: list[str]
    strategy: str
    flush: str
    token: str
    extra: dict[str, str] = field(default_factory=dict)
    """Extra broker settings, written verbatim to every replica's configuration file."""
    faulty: bool = False
    """Whether the nodes support fault injection (see `faults`)."""
    hosts: dict[str, str] = field(default_factory=dict)
    """The address of each process, by name. The default is loopback."""
    namespaces: Namespaces | None = None
    """The nodes' network namespaces, if any. Not saved, because they end with the process that created them."""
    pids: dict[str, int] = field(default_factory=dict)
    """The pid of each process (`namesrv` or a node) that has been started and not stopped."""
    notices: tuple[str, ...] = ()
    """Warnings about `extra`, such as unknown keys. Set by `create`."""

    # --- creating and loading -------------------------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        directory: Path,
        *,
        base_port: int,
        groups: int = 3,
        nodes: int = 3,
        strategy: str = "raft",
        flush: str = "sync",
        extra: dict[str, str] | None = None,
        faulty: bool = False,
        namespaces: Namespaces | None = None,
    ) -> LocalCluster:
        """Write the configuration of a new cluster, without starting it. `base_port=0` picks free ports.

        Raises ClusterError if a port is in use or a setting is invalid.
        """
        if base_port == 0:
            layout = free_layout(nodes=nodes, groups=groups)
        else:
            layout = Layout(base_port=base_port, nodes=nodes, groups=groups)
            taken = taken_port(layout)
            if taken is not None:
                raise ClusterError(
                    f"port {taken} is in use; stop the process that uses it, or choose other ports with "
                    "--base-port (0 picks free ones)"
                )
        cluster = cls(
            directory=directory.resolve(),
            layout=layout,
            groups=[f"broker-{chr(ord('a') + j)}" for j in range(groups)],
            nodes=node_names(nodes),
            strategy=strategy,
            flush=flush,
            token=f"{quote(os.fsencode(directory.resolve()))}:{layout.base_port}",  # ASCII, which `ps` does not escape
            extra=dict(extra or {}),
            faulty=faulty,
            hosts=dict(namespaces.hosts) if namespaces else {},
            namespaces=namespaces,
        )
        try:
            cluster.notices = parse_settings(cluster._settings(0, 0)).notices
        except ConfigError as error:
            raise ClusterError(str(error)) from None
        cluster.write_configuration()
        cluster.save()
        return cluster

    @classmethod
    def load(cls, directory: Path) -> LocalCluster:
        """Load the cluster in `directory`. Raise ClusterError if there is none or its state is unreadable."""
        path = directory / STATE_FILE
        try:
            return cls._from_state(directory, json.loads(path.read_bytes()))
        except FileNotFoundError:
            raise ClusterError(f"no cluster in {directory}: start one with `trimq cluster up`") from None
        except (OSError, ValueError, TypeError, KeyError) as error:
            cause = f"it lacks {error}" if isinstance(error, KeyError) else error
            raise ClusterError(f"cannot read {path} ({cause}); `trimq cluster wipe` deletes the cluster") from error

    @classmethod
    def _from_state(cls, directory: Path, state: object) -> LocalCluster:
        if not isinstance(state, dict):
            raise TypeError("it is not a JSON object")
        if state.get("version") != _VERSION:
            raise ValueError("it was written by another version of trimq")
        return cls(
            directory=directory.resolve(),
            layout=Layout(base_port=state["base_port"], nodes=len(state["nodes"]), groups=len(state["groups"])),
            groups=state["groups"],
            nodes=state["nodes"],
            strategy=state["strategy"],
            flush=state["flush"],
            token=state["token"],
            extra=state["extra"],
            faulty=state.get("troubled", False),
            hosts=dict(state.get("hosts", {})),
            pids=dict(state["pids"]),
        )

    def save(self) -> None:
        """Write the state file atomically."""
        state = {
            "version": _VERSION,
            "namesrv": self.namesrv_address,
            "base_port": self.layout.base_port,
            "groups": self.groups,
            "nodes": self.nodes,
            "strategy": self.strategy,
            "flush": self.flush,
            "token": self.token,
            "extra": self.extra,
            "troubled": self.faulty,
            "hosts": self.hosts,
            "pids": self.pids,
        }
        temporary = self.directory / f"{STATE_FILE}.tmp"
        with open(temporary, "w", opener=open_private) as file:  # the settings may contain secrets
            file.write(json.dumps(state, indent=2) + "\n")
        temporary.replace(self.directory / STATE_FILE)

    # --- addresses ------------------------------------------------------------------------------------------------

    def host(self, process: str) -> str:
        """Return the IP address of `namesrv` or a node."""
        return self.hosts.get(process, _LOOPBACK)

    @property
    def namesrv_address(self) -> str:
        return f"{self.host('namesrv')}:{self.layout.namesrv}"

    @property
    def websocket_address(self) -> str:
        """The URL of the name server's WebSocket gateway, for `trimq.connect`."""
        return f"{SCHEME}{self.host('namesrv')}:{self.layout.namesrv + PORT_OFFSET}"

    def client_address(self, node: str, group: str) -> str:
        """Return the client address of the replica of `group` on `node`."""
        return f"{self.host(node)}:{self.layout.client(self.nodes.index(node), self.groups.index(group))}"

    # --- configuration --------------------------------------------------------------------------------------------

    def configuration_path(self, node: str, group: str) -> Path:
        return self.directory / "conf" / f"{node}-{group}.conf"

    @property
    def has_tls(self) -> bool:
        """Whether the brokers have a certificate, from `extra` or from a later edit of their files."""
        files = (self.directory / "conf").glob("*.conf")
        return any(b"tls.server.certPath" in path.read_bytes() for path in files)

    def store_path(self, node: str, group: str) -> Path:
        return self.directory / "store" / node / group

    def log_path(self, process: str) -> Path:
        return self.directory / "logs" / f"{process}.log"

    def faults_path(self, node: str) -> Path:
        return self.directory / "trouble" / f"{node}.json"

    def faults(self, node: str, faults: InjectedFaults) -> None:
        """Set the faults injected into a node. `InjectedFaults()` clears them. Requires `faulty=True`."""
        assert self.faulty, "the cluster was not created with faulty=True"
        write_faults(self.faults_path(self.check_process(node)), faults)

    def write_configuration(self) -> None:
        """Write a configuration file for the name server and for each replica, using RocketMQ's keys."""
        for folder in ("conf", "logs", "store"):
            make_private_directory(self.directory / folder)
        kv_path = self.directory / "store" / "namesrv" / "kvConfig.json"
        (self.directory / "conf" / "namesrv.conf").write_text(
            f"kvConfigPath={kv_path}\nbindAddress={self.host('namesrv')}\n"
            + "".join(f"{key}={self.extra[key]}\n" for key in _SHARED if key in self.extra)
        )
        for j, group in enumerate(self.groups):
            for i, node in enumerate(self.nodes):
                text = "".join(f"{key}={value}\n" for key, value in self._settings(i, j).items())
                self.configuration_path(node, group).write_text(text)

    def _settings(self, i: int, j: int) -> dict[str, str]:
        """Return the settings of the replica of group j on node i."""
        node, group = self.nodes[i], self.groups[j]
        return {
            "brokerClusterName": "DefaultCluster",
            "brokerName": group,
            "brokerIP1": self.host(node),
            "bindAddress": self.host(node),
            "listenPort": str(self.layout.client(i, j)),
            "namesrvAddr": self.namesrv_address,
            "storePathRootDir": str(self.store_path(node, group)),
            "mapedFileSizeCommitLog": str(_SEGMENT_BYTES),
            "flushDiskType": "ASYNC_FLUSH" if self.flush == "async" else "SYNC_FLUSH",
            "dLegerSelfId": node,
            **(self._raft_settings(group, j) if self.strategy == "raft" else self._slave_settings(i, j)),
            **self.extra,
        }

    def _raft_settings(self, group: str, j: int) -> dict[str, str]:
        peers = ";".join(f"{node}-{self.host(node)}:{self.layout.peer(i)}" for i, node in enumerate(self.nodes))
        return {
            "enableDLegerCommitLog": "true",
            "dLegerGroup": group,
            "dLegerPeers": peers,
            "preferredLeaderId": self.nodes[j % len(self.nodes)],
            **({"raftUnsafeAsyncFlush": "true"} if self.flush == "async" else {}),
        }

    def _slave_settings(self, i: int, j: int) -> dict[str, str]:
        """Return master-slave settings. Group j has its master on node j, and a node's replicas share a peer port."""
        broker_id = (i - j) % len(self.nodes)
        role = "SLAVE" if broker_id else "SYNC_MASTER" if self.strategy == "sync" else "ASYNC_MASTER"
        return {"brokerId": str(broker_id), "brokerRole": role, "haListenPort": str(self.layout.peer(i))}

    def command(self, process: str) -> list[str]:
        """Return the command line of `namesrv` or a node."""
        if process == "namesrv":
            path = str(self.directory / "conf" / "namesrv.conf")
            return [sys.executable, "-m", "trimq.servers", "namesrv", "-p", str(self.layout.namesrv), "-c", path]
        command = [sys.executable, "-m", "trimq.servers", "broker"]
        if self.faulty:
            command = [sys.executable, "-m", "trimq.testing.faulty_broker", str(self.faults_path(process))]
        for group in self.groups:
            command += ["-c", str(self.configuration_path(process, group))]
        if self.namespaces:
            return self.namespaces.prefix(process) + command
        if process in self.hosts:
            raise ClusterError(
                f"the network namespace of {process} was removed when its drill ended; start another cluster"
            )
        return command

    # --- processes ------------------------------------------------------------------------------------------------

    @property
    def processes(self) -> list[str]:
        """The names of all processes, in start order."""
        return ["namesrv", *self.nodes]

    def check_process(self, name: str) -> str:
        if name not in self.processes:
            raise ClusterError(f"unknown process {name!r}; the cluster has {', '.join(self.processes)}")
        return name

    def running(self, process: str) -> bool:
        pid = self.pids.get(process)
        return pid is not None and alive(pid, self.token)

    def start(self, *names: str) -> None:
        """Start the named processes (default: all), skipping those already running."""
        for name in names or self.processes:
            self.check_process(name)
            if self.running(name):
                continue
            cwd = self.directory
            log = self.log_path(name)
            log.parent.mkdir(parents=True, exist_ok=True)
            self.pids[name] = start(self.command(name), token=self.token, log=log, cwd=cwd)
        self.save()

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a running process of the cluster."""
        self.check_process(name)
        pid = self.pids.get(name)
        if pid is None or not send_signal(pid, self.token, number):
            raise ClusterError(f"{name} is not running")

    def kill(self, *names: str) -> None:
        """Kill the named processes with SIGKILL, and wait for them to exit."""
        for name in names:
            self.signal(name, signal.SIGKILL)
        self.await_gone(*names)

    def await_gone(self, *names: str) -> None:
        """Wait for signalled processes to exit. Raise ClusterError if any is still running after 10 s."""
        left = self._reap(names, timeout_s=_TERM_GRACE_S)
        if left:
            raise ClusterError(f"{', '.join(left)} did not exit")

    def stop(self, *names: str, grace_s: float = _TERM_GRACE_S) -> None:
        """Stop the named processes (default: all) with SIGTERM, and kill any still running after `grace_s`."""
        running = [name for name in names or reversed(self.processes) if self.running(self.check_process(name))]
        for name in running:
            send_signal(self.pids[name], self.token, signal.SIGCONT)
            send_signal(self.pids[name], self.token, signal.SIGTERM)
        for name in self._reap(running, timeout_s=grace_s):
            send_signal(self.pids[name], self.token, signal.SIGKILL)
        left = self._reap(running, timeout_s=_TERM_GRACE_S)
        if left:
            raise ClusterError(f"{', '.join(left)} did not exit after SIGKILL")
        for name in running:
            self.pids.pop(name, None)
        self.save()

    def pause(self, name: str) -> None:
        self.signal(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.signal(name, signal.SIGCONT)

    def _reap(self, names: Sequence[str], *, timeout_s: float) -> list[str]:
        waiting = [(self.pids[name], self.token) for name in names if name in self.pids]
        left = set(wait_gone(waiting, timeout_s=timeout_s))
        return [name for name in names if self.pids.get(name) in left]

    def last_words(self, process: str, *, lines: int = 15) -> str:
        """Return the last lines of a process's log, for an error message."""
        try:
            text = self.log_path(process).read_text(errors="replace")
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-lines:])
