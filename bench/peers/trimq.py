"""trimq itself: the processes that `deploy/run3.sh` starts, one replica group, led by the first node."""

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
from bench.peers.base import QUEUES, Address, NotToBeHad, Open, Peer, fill_backlog
from bench.peers.grpc import GrpcSends
from bench.peers.remoting import Pulls, Sends
from bench.thin import Dialect, drive
from trimq.remoting.tls import client_context
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.signature import Credentials

__all__ = ["PURE", "opener"]

_SETTLED_WITHIN_S = 60.0
"""A leader that was elected in a second term hands over after half a minute."""
PURE = Path(__file__).with_name("pure")
"""As `source` of `opener`: without what is compiled."""


class Trimq(Peer):
    """One cluster of ours."""

    def __init__(self, cluster: LocalCluster, about: str, account: Credentials | None, *, grpc: bool) -> None:
        self.about = about
        self.cluster = cluster
        self._account = account
        self._grpc = grpc
        self._filled = 0
        self._topics: set[str] = set()
        self._groups = 0

    def leader(self) -> Address:
        """The preferred node, once it leads: so no hand-over falls into a measurement."""
        end = time.monotonic() + _SETTLED_WITHIN_S
        while status.query(self.cluster)[self.cluster.groups[0]].leader != self.cluster.nodes[0]:
            if time.monotonic() > end:
                raise NotToBeHad(f"{self.cluster.nodes[0]} does not lead")
            time.sleep(0.1)
        host, _, port = self.cluster.client_address(self.cluster.nodes[0], self.cluster.groups[0]).rpartition(":")
        return host, int(port)

    def processes(self) -> Mapping[str, int]:
        """The leader first."""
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

    def backlog(self) -> Sequence[str]:
        if not self._groups:
            fill_backlog(*self.library())
        self._groups += 1
        return [*self.library(), f"g{self._groups}"]


class _Plain(LocalCluster):
    """Servers of whichever version is found first: `python -m broker` starts all of them."""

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
    """A cluster of ours; `extra` are configuration keys, in `source` its processes look for modules first.

    With an `account` everybody has to log in, with `tls` the thin client encrypts, with `grpc` it speaks that.
    """

    @contextmanager
    def opened(home: Path) -> Iterator[Trimq]:
        keys = dict(extra or {})
        if account is not None:
            keys["initAuthenticationUser"] = json.dumps({"username": account.user, "password": account.secret})
            os.environ |= {"TRIMQ_USER": account.user, "TRIMQ_SECRET": account.secret}  # for whoever asks it
        if tls:
            certs = [sys.executable, "-m", "trimq.cli", "certs", f"{home}-certs", "127.0.0.1"]
            subprocess.run(certs, check=True, capture_output=True)
            keys["tls.server.certPath"] = f"{home}-certs/127.0.0.1.pem"
            keys["tls.server.keyPath"] = f"{home}-certs/127.0.0.1.key"
        cluster = _Plain.create(home, base_port=0, groups=1, flush=flush, extra=keys)
        peer = Trimq(cluster, about, account, grpc=grpc)
        peer.tls = client_context(f"{home}-certs/ca.pem") if tls else None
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
    """Child processes started meanwhile look for modules there first."""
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
