"""A simulated cluster, accessed as an operator would: through clients and the `trimq` command line.

Commands and tools expect their own process. `simulated_tools` and `Deployment.command` patch the few places where they
use the real event loop, sockets or threads, so that they run unchanged inside the simulation.
"""

from __future__ import annotations

import inspect
import io
import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any
from unittest.mock import patch

import anyio.to_thread
import trio

import trimq
import trimq.app
import trimq.client.client
import trimq.sim.cluster
from broker.config import FlushDiskType
from broker.env import Env
from namesrv.config import NamesrvConfig
from tests.store.helpers.tier import Objects
from trimq.admin.placement import Drain
from trimq.cli import main
from trimq.errors import TrimqError, first_cause
from trimq.remoting.system import TrioNetwork
from trimq.sim import SimNode, SimSettings, Simulation
from trimq.sim.cluster import CLIENT_IP, NAMESRV, SimClock, SimDisk
from trimq.wire.signature import Credentials

SECRET = "not-a-secret"
SEGMENT_BYTES = 64 << 10
ELECTION_MS = 2000
"""An idle cluster spends its CPU on Raft's ticks and heartbeats, so both are slower than the defaults."""


@dataclass(frozen=True)
class Setup:
    """The cluster that a program starts with: two replica groups on `nodes` machines."""

    nodes: int = 1
    accounts: bool = False
    tiered: bool = False
    master_slave: bool = False

    @property
    def elects(self) -> bool:
        """Whether a replica group replaces a leader that fails."""
        return self.nodes > 1 and not self.master_slave

    def settings(self, groups: int = 2) -> SimSettings:
        config: dict[str, Any] = {
            "admin_allow": (CLIENT_IP,),
            "auto_create_topic": False,
            "transaction_timeout_ms": 1000,
            "transaction_check_interval_ms": 2000,
        }
        if self.accounts:
            config["first_account"] = config["inner_account"] = Credentials("root", SECRET)
        if self.master_slave:  # otherwise a power loss takes acknowledged messages
            config["flush_disk_type"] = FlushDiskType.SYNC_FLUSH
        if self.tiered:
            config |= {"tier": "/tier", "tier_local_bytes": 0}
        return SimSettings(
            nodes=self.nodes,
            groups=groups,
            beat_ms=ELECTION_MS // 4,
            election_ms=ELECTION_MS,
            segment_bytes=SEGMENT_BYTES,
            broker=config,
        )


@dataclass(frozen=True)
class Output:
    ok: bool
    stdout: str
    errors: str


class Deployment:
    """One cluster. A program has a second one while it restores a backup or runs a mirror."""

    def __init__(self, sim: Simulation, setup: Setup) -> None:
        self.sim, self.setup = sim, setup
        self._clients = 0

    async def start_another(self, groups: int) -> Deployment:
        """Start an empty cluster on a separate network, in the same simulated time."""
        sim = self.sim
        other = Deployment(
            Simulation(sim.clock, sim.trace, sim.nursery, f"{sim.seed}+", self.setup.settings(groups)), self.setup
        )
        await other.sim.start()
        await other.wait_ready(other.sim.groups)
        return other

    async def shut_down(self) -> None:
        for node in self.sim.nodes:
            await node.kill()

    async def wait_ready(self, groups: list[str]) -> None:
        """Wait until these replica groups have a leader and all their replicas, and have registered their routes."""

        def ready() -> bool:
            replicas = [self.sim.replica(node, group) for node in self.sim.nodes for group in groups]
            return all(replicas) and all(map(self.sim.leader, groups))

        if not await self.sim.until(ready, 60):
            raise trio.TooSlowError(f"{groups} have no leaders after 60 s")
        await trio.sleep(0.3)

    def add_disk(self, node: SimNode) -> None:
        """Give a node a disk for the first replica group that a command creates."""
        rng = random.Random(f"{self.sim.seed}/{node.name}/added")
        disk = SimDisk(self.sim.clock, rng, latency_s=0.0005, jitter_s=0.0005, segment_bytes=SEGMENT_BYTES)
        node.disks["broker-a.group-1"] = disk

    def connect(self, user: str = "root", *, network: Any = None, client_id: str = "", timeout: float = 20.0) -> Any:
        self._clients += 1
        return trimq.client.client.open_client(
            NAMESRV,
            network or self.sim.clients(),
            SimClock(),
            random.Random(f"{self.sim.seed}/client/{self._clients}"),
            client_id=client_id or f"client-{self._clients}",
            default_timeout=timeout,
            credentials=Credentials(user, SECRET) if self.setup.accounts else None,
        )

    async def command(self, *words: object, source: Deployment | None = None) -> Output:
        """Run `trimq WORDS...` against this cluster. The name server address "source:1" stands for `source`."""

        def connect(namesrv: str, **_: object) -> Any:
            return (source if namesrv == "source:1" else self).connect()

        login = {"TRIMQ_USER": "root", "TRIMQ_SECRET": SECRET} if self.setup.accounts else {}
        stdout, stderr, deferred, ok = io.StringIO(), io.StringIO(), [], True
        with ExitStack() as stack:
            stack.enter_context(redirect_stdout(stdout))
            stack.enter_context(redirect_stderr(stderr))
            stack.enter_context(patch.object(os, "environ", {"NAMESRV_ADDR": NAMESRV, **login}))
            stack.enter_context(patch.object(TrioNetwork, "connect", self.sim.clients().connect))
            stack.enter_context(patch.object(trimq, "connect", connect))  # first: it lazily imports the next target
            stack.enter_context(patch("trimq.admin.api.connect", connect))
            stack.enter_context(patch.object(trimq.client.client, "connect", connect))
            try:
                with patch.object(trio, "run", deferred.append):
                    main.main([str(word) for word in words], "trimq", standalone_mode=False)
                (run,) = deferred
                await run()
            except BaseException as error:
                cause = first_cause(error)
                if not isinstance(cause, SystemExit | TrimqError):
                    raise
                ok = False
                stderr.write("" if isinstance(cause, SystemExit) else str(cause))
        return Output(ok, stdout.getvalue(), stderr.getvalue())


@contextmanager
def simulated_tools() -> Iterator[None]:
    """Keep threads, fsyncs and the tier inside the simulation, and reduce the CPU cost of an idle cluster."""

    async def in_place(function: Any, *args: Any, **_: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return function(*args)

    buckets: dict[object, Objects] = {}

    def env(*, seed: str, **fields: Any) -> Env:
        bucket = buckets.setdefault(seed.partition("/")[0], Objects())
        return Env(seed=seed, open_tier=lambda _: bucket, **fields)

    import_module(
        "anyio._backends._trio"
    )  # it would keep the patched `run_sync` if it were first imported in the block
    with (
        patch.object(trimq.app, "connect", lambda connect: connect()),
        patch.object(anyio.to_thread, "run_sync", in_place),
        patch.object(trio.to_thread, "run_sync", in_place),
        patch.object(os, "fsync", lambda _: None),
        patch.object(trimq.sim.cluster, "Env", env),
        patch.object(trimq.sim.cluster, "NamesrvConfig", partial(NamesrvConfig, admin_allow_from=CLIENT_IP)),
        patch.object(inspect.getmodule(Drain), "POLL_S", 5.0),  # how often `group drain` polls
    ):
        yield


class OpenBlock:
    """An `async with` block that stays open across steps."""

    def __init__(self) -> None:
        self.value: Any = None
        self._closing, self._closed = trio.Event(), trio.Event()

    @classmethod
    async def open(cls, nursery: trio.Nursery, block: Any) -> OpenBlock:
        held = cls()
        await nursery.start(partial(held._hold, block))
        return held

    async def _hold(self, block: Any, task_status: trio.TaskStatus[None]) -> None:
        async with block as self.value:
            task_status.started()
            await self._closing.wait()
        self._closed.set()

    async def close(self) -> None:
        self._closing.set()
        await self._closed.wait()


@asynccontextmanager
async def open_sender(deployment: Deployment, check: Any) -> AsyncIterator[tuple[trimq.Client, trimq.Producer]]:
    async with deployment.connect("shop") as mq, mq.producer("shop", check=check) as producer:
        yield mq, producer


@asynccontextmanager
async def open_table(deployment: Deployment, topic: str) -> AsyncIterator[trimq.Table]:
    async with deployment.connect("worker") as mq, mq.table(topic) as table:
        yield table
