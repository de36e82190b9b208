"""trimq: the processes that `deploy/run3.sh` starts, with one replica group led by the first node."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import trio

import trimq
from bench.consume import MODES
from bench.peers.base import QUEUES, Address, Open, Peer, Unavailable, fill_backlog
from bench.peers.grpc import GrpcSends
from bench.peers.remoting import Pulls, Sends
from bench.thin import Dialect, drive
from trimq.remoting.tls import client_context
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.signature import Credentials

__all__ = ["PURE", "opener"]

_SETTLED_WITHIN_S = 60.0
"""Long enough for a leader elected in a later term to transfer leadership, which it does after 30 s."""
PURE = Path(__file__).with_name("pure")
"""Pass this as `source` to `opener` to disable the compiled modules."""


class Trimq(Peer):
    """A trimq cluster."""

    def __init__(self, cluster: LocalCluster, about: str, account: Credentials | None, *, grpc: bool) -> None:
        self.about = about
        self.cluster = cluster
        self._account = account
        self._grpc = grpc
        self._filled = 0
        self._topics: set[str] = set()
        self._groups = 0

    def leader(self) -> Address:
        """Wait until the preferred node is leader, so that no transfer disturbs a measurement. Return its address."""
        end = time.monotonic() + _SETTLED_WITHIN_S
        while status.query(self.cluster)[self.cluster.groups[0]].leader != self.cluster.nodes[0]:
            if time.monotonic() > end:
                raise Unavailable(f"{self.cluster.nodes[0]} did not become leader")
            time.sleep(0.1)
        host, _, port = self.cluster.client_address(self.cluster.nodes[0], self.cluster.groups[0]).rpartition(":")
        return host, int(port)

    def processes(self) -> Mapping[str, int]:
        """Return the pid of each node, the leader's first."""
        return {node: self.cluster.pids[node] for node in self.cluster.nodes}

    def create_topic(self, name: str, queues: int = 1) -> None:
        async def main() -> None:
            async with trimq.connect(self.cluster.namesrv_address) as client:
                await client.admin.create_topic(name, queues=queues)

        trio.run(main)

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        if self._grpc:
            return self.leader(), GrpcSends("bench", body_bytes)
        return self.leader(), Sends("bench", body_bytes, batch=batch, account=self._account)

    def pulls(self, body_bytes: int, *, batch: int, messages: int) -> tuple[Address, Dialect]:
        leader = self.leader()
        if self._filled < messages:
            self.create_topic("bench-read")
            drive(leader, Sends("bench-read", body_bytes, batch=32), window=4, messages=messages)
            self._filled = messages
        return leader, Pulls("bench-read", batch=batch, messages=messages)

    def library(self) -> Sequence[str]:
        self.leader()
        return ["trimq", self.cluster.namesrv_address]

    def celery_url(self) -> str:
        self.leader()
        return f"trimq://{self.cluster.namesrv_address}"

    def namesrv(self, topic: str) -> str:
        self.leader()
        if topic not in self._topics:
            self.create_topic(topic, QUEUES)
            self._topics.add(topic)
        return self.cluster.namesrv_address

    def live(self, topic: str) -> Sequence[str]:
        return ["trimq", self.namesrv(topic)]

    def backlog(self, mode: str = "pop") -> Sequence[str]:
        if MODES[mode] not in self._topics:
            client, address = self.library()
            fill_backlog(client, address, mode=mode)
            self._topics.add(MODES[mode])
        self._groups += 1
        return [*self.library(), f"g{self._groups}"]


class _Plain(LocalCluster):
    """Starts the servers with `python -m broker`, which works for whichever version is first on the path."""

    def command(self, process: str) -> list[str]:
        return [word for word in super().command(process) if word != "trimq.servers"]


def opener(
    about: str = "",
    *,
    flush: str = "sync",
    extra: Mapping[str, str] | None = None,
    source: Path | None = None,
    account: Credentials | None = None,
    tls: bool = False,
    grpc: bool = False,
) -> Open:
    """Return an opener for a trimq cluster.

    `extra` has configuration keys, and `source` becomes the servers' PYTHONPATH. `account` enables authentication.
    `tls` and `grpc` select the thin client's protocol.
    """

    @contextmanager
    def opened(directory: Path) -> Iterator[Trimq]:
        keys = dict(extra or {})
        if account is not None:
            keys["initAuthenticationUser"] = json.dumps({"username": account.user, "password": account.secret})
            os.environ |= {"TRIMQ_USER": account.user, "TRIMQ_SECRET": account.secret}  # for the harness's clients
        if tls:
            certs = [sys.executable, "-m", "trimq.cli", "certs", f"{directory}-certs", "127.0.0.1"]
            subprocess.run(certs, check=True, capture_output=True)
            keys["tls.server.certPath"] = f"{directory}-certs/127.0.0.1.pem"
            keys["tls.server.keyPath"] = f"{directory}-certs/127.0.0.1.key"
        cluster = _Plain.create(directory, base_port=0, groups=1, flush=flush, extra=keys)
        peer = Trimq(cluster, about, account, grpc=grpc)
        peer.tls = client_context(f"{directory}-certs/ca.pem") if tls else None
        try:
            with _import_from(source):
                cluster.start()
            status.wait_ready_blocking(cluster, within_s=_SETTLED_WITHIN_S)
            peer.leader()
            peer.create_topic("bench")
            yield peer
        finally:
            cluster.stop()

    return opened


@contextmanager
def _import_from(source: Path | None) -> Iterator[None]:
    """Set PYTHONPATH to `source` for child processes started in the block."""
    before = os.environ.get("PYTHONPATH")
    if source is not None:
        os.environ["PYTHONPATH"] = str(source)
    try:
        yield
    finally:
        if before is None:
            os.environ.pop("PYTHONPATH", None)
        else:
            os.environ["PYTHONPATH"] = before
