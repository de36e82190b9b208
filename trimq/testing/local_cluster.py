"""A cluster of real processes on this machine: one name server, three broker nodes, state in one folder.

`trimq cluster`, the drills and the tests of applications all use `LocalCluster`. The folder is the truth:
`cluster.json` holds the ports, the command lines and the pids, so that every later command, in any other process,
finds the cluster again. Processes run detached and survive the one that started them.

**Ports** all follow from one base port, which keeps several clusters side by side on a machine: with base N the name
server has N (and N+4 for WebSocket), the peers of node i have N+10+i, and the replica of group j on node i has
N+100+20*(nodes*j+i) with the usual offsets above it (HA +1, WebSocket +4, metrics +8). All of it lies within N..N+1000,
and all of it is tried before the start.

**Signals** reach only the cluster's own processes. A pid from a state file may be somebody else's by now, so each
process is started with a token in its environment, and a signal goes out only to a process that still carries it.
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
from typing import Any
from urllib.parse import quote

from broker.config import ConfigError, parse_settings
from trimq.platform import first_ephemeral_port, runs_with
from trimq.remoting.client import SCHEME
from trimq.remoting.websocket import PORT_OFFSET
from trimq.testing.faulty_broker import InjectedFaults, write_faults
from trimq.testing.namespaces import Namespaces

DEFAULT_BASE_PORT = 9876
BLOCK_PORTS = 1000
"""No cluster reaches further above its base port than this."""

_STRIDE = 20
_OFFSETS = (0, 1, PORT_OFFSET, 8)
"""Client, HA, WebSocket and metrics ports of one replica, from its client port."""

_TOKEN = "TRIMQ_CLUSTER_TOKEN"  # noqa: S105 - the name of a variable, not a secret

_CLAIMS_KEPT = 4
_CLAIM_PORTS = 200
"""One lock stands for so many ports."""
_claims: list[list[int]] = []
_children: dict[int, tuple[subprocess.Popen[bytes], str]] = {}
"""Our own, by pid, each with its token."""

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
"""Keys that name server and brokers have in common."""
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
        """The Raft peer port of a node, shared by all its replicas."""
        return self.base_port + 10 + node

    def client(self, node: int, group: int) -> int:
        """The port on which the replica of `group` on `node` serves clients."""
        return self.base_port + 100 + _STRIDE * (self.nodes * group + node)

    def all_ports(self) -> Iterator[int]:
        """Every port that the cluster may open."""
        yield self.namesrv
        yield self.namesrv + PORT_OFFSET
        for node in range(self.nodes):
            yield self.peer(node)
        for group in range(self.groups):
            for node in range(self.nodes):
                for offset in _OFFSETS:
                    yield self.client(node, group) + offset


def taken_port(layout: Layout) -> int | None:
    """The first port of the layout that something else holds, or None when all are free."""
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
    """A layout whose ports are all free now, below the ephemeral range: what `--base-port 0` means.

    Below that range no outgoing connection of anybody can take a port between this look and the start. Nor can a
    cluster that is made at the same moment, by this process or another one: the block is claimed.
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
    """Hold the UDP ports of these numbers, as a lock that ends with this process or with its next few claims."""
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
    """Start a process that outlives us, its output appended to `log`. Returns its pid."""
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
    # Whoever called us may outlive the child: without this the dead child would stay a zombie and look alive.
    _children[child.pid] = child, token
    return child.pid


def alive(pid: int, token: str) -> bool:
    """Whether `pid` runs and is the process that was started with `token`."""
    if (own := _children.get(pid)) is not None and own[1] == token:
        # Nobody else's pid before it is polled. Its environment is not looked at: in the middle of exec, which a busy
        # machine can stretch, a process has none yet.
        return own[0].poll() is None
    return runs_with(pid, f"{_TOKEN}={token}")


def send_signal(pid: int, token: str, number: signal.Signals) -> bool:
    """Signal the process if it is still ours. False when it is gone."""
    if not alive(pid, token):
        return False
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return False
    return True


def wait_gone(pids: Sequence[tuple[int, str]], *, timeout_s: float) -> list[int]:
    """Wait until none of (pid, token) is alive. Returns those that still are at the end."""
    deadline = time.monotonic() + timeout_s  # noqa: TID251 - a process outside any loop: real time is what counts
    while True:
        left = [pid for pid, token in pids if alive(pid, token)]
        if not left or time.monotonic() >= deadline:  # noqa: TID251
            return left
        time.sleep(0.02)  # noqa: TID251


def node_names(count: int) -> list[str]:
    """What the nodes of a cluster of this size are called."""
    return [f"n{i}" for i in range(count)]


class ClusterError(Exception):
    """What went wrong with a local cluster and what to do about it, in one line."""


@dataclass(slots=True)
class LocalCluster:
    """One local cluster, running or not. Made by `create` or found again by `load`."""

    directory: Path
    layout: Layout
    groups: list[str]
    nodes: list[str]
    strategy: str
    flush: str
    token: str
    extra: dict[str, str] = field(default_factory=dict)
    """Broker configuration keys written into every replica's file as they stand."""
    faulty: bool = False
    """The nodes run in a world that breaks on command (`faults`)."""
    hosts: dict[str, str] = field(default_factory=dict)
    """Process name to the address it is reached at; loopback for those not named."""
    namespaces: Namespaces | None = None
    """Where the nodes run, if each has a network of its own. Lasts as long as who made it; not part of the state."""
    pids: dict[str, int] = field(default_factory=dict)
    """Process name (`namesrv` or a node) to pid, for what was started and not yet stopped."""
    notices: tuple[str, ...] = ()
    """After `create`: warnings about `extra`, such as unknown keys."""

    # --- made and found -------------------------------------------------------------------------------------------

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
        """Write the configuration of a new cluster. `base_port` 0 finds a free block.

        Raises ClusterError when a port is taken or a setting is invalid; nothing is started.
        """
        if base_port == 0:
            layout = free_layout(nodes=nodes, groups=groups)
        else:
            layout = Layout(base_port=base_port, nodes=nodes, groups=groups)
            taken = taken_port(layout)
            if taken is not None:
                raise ClusterError(
                    f"port {taken} is in use; stop what holds it, or choose another block with --base-port "
                    "(0 finds a free one)"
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
        """The cluster whose state stands in `directory`. Raises ClusterError when there is none."""
        path = directory / STATE_FILE
        try:
            state: dict[str, Any] = json.loads(path.read_text())
        except FileNotFoundError:
            raise ClusterError(f"no cluster in {directory}: start one with `trimq cluster up`") from None
        except (OSError, ValueError) as error:
            raise ClusterError(f"{path} cannot be read ({error}); `trimq cluster wipe` deletes the cluster") from error
        if state.get("version") != _VERSION:
            raise ClusterError(
                f"{path} was written by another version of trimq; `trimq cluster wipe` deletes the cluster"
            )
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
            hosts=state.get("hosts", {}),
            pids=state["pids"],
        )

    def save(self) -> None:
        """Write the state file, whole or not at all."""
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
        temporary.write_text(json.dumps(state, indent=2) + "\n")
        temporary.replace(self.directory / STATE_FILE)

    # --- addresses ------------------------------------------------------------------------------------------------

    def host(self, process: str) -> str:
        """The address at which `namesrv` or a node is reached."""
        return self.hosts.get(process, _LOOPBACK)

    @property
    def namesrv_address(self) -> str:
        return f"{self.host('namesrv')}:{self.layout.namesrv}"

    @property
    def websocket_address(self) -> str:
        """The name server's WebSocket gateway, as `trimq.connect` takes it."""
        return f"{SCHEME}{self.host('namesrv')}:{self.layout.namesrv + PORT_OFFSET}"

    def client_address(self, node: str, group: str) -> str:
        """Where the replica of `group` on `node` serves clients."""
        return f"{self.host(node)}:{self.layout.client(self.nodes.index(node), self.groups.index(group))}"

    # --- configuration --------------------------------------------------------------------------------------------

    def configuration_path(self, node: str, group: str) -> Path:
        return self.directory / "conf" / f"{node}-{group}.conf"

    def store_path(self, node: str, group: str) -> Path:
        return self.directory / "store" / node / group

    def log_path(self, process: str) -> Path:
        return self.directory / "logs" / f"{process}.log"

    def faults_path(self, node: str) -> Path:
        return self.directory / "trouble" / f"{node}.json"

    def faults(self, node: str, faults: InjectedFaults) -> None:
        """Inject faults around a node; an empty `InjectedFaults()` heals it. Needs a cluster made with `faulty`."""
        assert self.faulty, "the nodes of this cluster live in the plain world"
        write_faults(self.faults_path(self.check_process(node)), faults)

    def write_configuration(self) -> None:
        """One file per replica, in RocketMQ's own keys."""
        for folder in ("conf", "logs", "store"):
            (self.directory / folder).mkdir(parents=True, exist_ok=True)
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
        """The replica of group j on node i."""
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
        """Group j's master is on node j, its slaves on the nodes after it; a node's replicas share a peer port."""
        broker_id = (i - j) % len(self.nodes)
        role = "SLAVE" if broker_id else "SYNC_MASTER" if self.strategy == "sync" else "ASYNC_MASTER"
        return {"brokerId": str(broker_id), "brokerRole": role, "haListenPort": str(self.layout.peer(i))}

    def command(self, process: str) -> list[str]:
        """The command line of `namesrv` or of a node."""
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
            raise ClusterError(f"the network namespace of {process} ended with its drill; start another cluster")
        return command

    # --- processes ------------------------------------------------------------------------------------------------

    @property
    def processes(self) -> list[str]:
        """Every process of the cluster, in start order."""
        return ["namesrv", *self.nodes]

    def check_process(self, name: str) -> str:
        if name not in self.processes:
            raise ClusterError(f"no process {name!r} here; there are {', '.join(self.processes)}")
        return name

    def running(self, process: str) -> bool:
        pid = self.pids.get(process)
        return pid is not None and alive(pid, self.token)

    def start(self, *names: str) -> None:
        """Start the named processes (all when none is named) that do not run yet."""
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
        """kill -9, and wait until the processes are gone."""
        for name in names:
            self.signal(name, signal.SIGKILL)
        self.await_gone(*names)

    def await_gone(self, *names: str) -> None:
        """Wait until processes that were signalled are gone. Raises ClusterError when they stay."""
        left = self._reap(names, timeout_s=_TERM_GRACE_S)
        if left:
            raise ClusterError(f"{', '.join(left)} did not end")

    def stop(self, *names: str, grace_s: float = _TERM_GRACE_S) -> None:
        """End processes in good order (SIGTERM); after the grace they are killed. Those that do not run are skipped."""
        running = [name for name in names or reversed(self.processes) if self.running(self.check_process(name))]
        for name in running:
            send_signal(self.pids[name], self.token, signal.SIGCONT)
            send_signal(self.pids[name], self.token, signal.SIGTERM)
        for name in self._reap(running, timeout_s=grace_s):
            send_signal(self.pids[name], self.token, signal.SIGKILL)
        left = self._reap(running, timeout_s=_TERM_GRACE_S)
        if left:
            raise ClusterError(f"{', '.join(left)} did not end even when killed")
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
        """The end of a process's log, for an error message."""
        try:
            text = self.log_path(process).read_text(errors="replace")
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-lines:])
