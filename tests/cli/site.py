"""Run the real `trimq` command against two replica groups in memory, on a simulated clock.

`broker-a` has three replicas and `broker-b` has one. Each holds one queue of the topic `T`, with one message that the
consumer group `g` turned into a dead letter and one that it has yet to consume.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import pytest
import trio
from click.testing import CliRunner, Result
from trio.testing import MockClock

import trimq
from broker.env import Env
from broker.process import open_broker
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.machines import Cluster, open_cluster
from tests.broker.support import SLOW_TIMERS, LoopClock, World, local_config
from trimq.cli import main
from trimq.wire.signature import Credentials

OPERATOR = "10.0.8.1"
"""Commands run on the name server's host."""
NO_LOGIN: Mapping[str, str | None] = {"TRIMQ_USER": None, "TRIMQ_SECRET": None}


def login(user: str, secret: str = "") -> Mapping[str, str | None]:
    return {"TRIMQ_USER": user, "TRIMQ_SECRET": secret or f"secret-of-{user}"}


class Processes(World):
    def env(self, host: str = "10.0.0.1", boot_id: str = "") -> Env:
        return replace(super().env(host, boot_id), pid=7)


@dataclass
class Site:
    world: World
    a: Cluster
    clock: MockClock
    stop_b: trio.CancelScope
    environment: Mapping[str, str | None] = field(default_factory=lambda: NO_LOGIN)
    message: trimq.Receipt | None = None
    """The receipt of a message in `broker-a`."""

    async def run(self, line: str, environment: Mapping[str, str | None] | None = None, input: str = "") -> Result:
        """Run a command line in a thread. Its coroutines run in the test's loop, and time passes only during them."""
        env = {"NAMESRV_ADDR": NAMESRV, **self.environment, **(environment or {})}
        invoke = partial(CliRunner().invoke, main, shlex.split(line), input, env=env, catch_exceptions=False)
        self.clock.autojump_threshold = math.inf
        try:
            return await trio.to_thread.run_sync(invoke)
        finally:
            self.clock.autojump_threshold = 0

    async def succeed(self, line: str) -> str:
        result = await self.run(line)
        assert result.exit_code == 0, f"{line}: {result.output}"
        return result.stdout

    def connect(
        self, environment: Mapping[str, str | None] | None = None, default_timeout: float = 10.0
    ) -> AbstractAsyncContextManager[trimq.Client]:
        given = environment or self.environment
        user, secret = given["TRIMQ_USER"] or "", given["TRIMQ_SECRET"] or ""
        return trimq.connect(NAMESRV, user=user, secret=secret, default_timeout=default_timeout)

    async def add_accounts(self) -> None:
        """Create the admin `root`, which later commands log in as, and `idle`, which has no rights."""
        await self.succeed("account add root --admin --secret secret-of-root")
        self.environment = login("root")
        await self.succeed("account add idle --secret secret-of-idle")
        await trio.sleep(1)

    async def lose_majority(self) -> None:
        """Leave `broker-a` with one follower."""
        leader = await self.a.ready()
        for node in (self.a.followers()[0], leader):
            await node.kill()
        await trio.sleep(3)

    async def lose_group(self) -> None:
        """Kill every replica of `broker-a`."""
        for node in self.a.nodes:
            await node.kill()
        await trio.sleep(1)


def run_commands_in(world: World, monkeypatch: pytest.MonkeyPatch, clock: MockClock) -> None:
    """Make the commands of `Site.run` use this world's network and clock."""
    network = world.at(OPERATOR)

    async def with_time_passing(command: Callable[[], Awaitable[object]]) -> object:
        clock.autojump_threshold = 0
        try:
            return await command()
        finally:
            clock.autojump_threshold = math.inf

    monkeypatch.setattr(trio, "run", lambda command: trio.from_thread.run(with_time_passing, command))
    monkeypatch.setattr("trimq.admin.session.TrioNetwork", lambda: network)
    monkeypatch.setattr("trimq.client.client.AnyioNetwork", lambda: network)
    monkeypatch.setattr("trimq.client.client.SystemClock", LoopClock)
    monkeypatch.setattr("trimq.admin.doctor.SystemClock", LoopClock)


@asynccontextmanager
async def open_site(monkeypatch: pytest.MonkeyPatch, clock: MockClock, *, secured: bool = False) -> AsyncIterator[Site]:
    """With `secured`, the admin `root` exists from the start, and brokers and commands log in as it."""
    world = Processes()
    run_commands_in(world, monkeypatch, clock)
    shared = {"namesrv": (NAMESRV,), "admin_allow": (f"{OPERATOR}/32",)}
    if secured:
        shared["first_account"] = shared["inner_account"] = Credentials("root", "secret-of-root")

    async def run_b(task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        config = local_config(broker_name="broker-b", broker_ip="10.0.0.9", **shared)
        with trio.CancelScope() as scope:
            async with open_broker([config], world.env("10.0.0.9")) as broker:
                await broker.wait_ready()
                task_status.started(scope)
                await trio.sleep_forever()

    async with (
        name_server(world),
        open_cluster(world=world, **shared, **SLOW_TIMERS) as a,
        trio.open_nursery() as nursery,
    ):
        site = Site(world, a, clock, await nursery.start(run_b), login("root") if secured else NO_LOGIN)
        await a.ready()
        await trio.sleep(1)
        await _fill(site)
        yield site
        site.stop_b.cancel()


async def _fill(site: Site) -> None:
    async with site.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(1)
        queues = [trimq.Queue("T", name, 0) for name in ("broker-b", "broker-a")]
        for queue in queues:
            await producer.send(trimq.Message(topic="T", body=b"poison"), queue=queue)
        async with mq.subscribe("T", group="g", start=trimq.Start.FIRST) as consumer:
            seen = 0
            async for message in consumer:
                async with message:
                    seen += 1
                    raise trimq.DeadLetter
                if seen == len(queues):
                    break
        for queue in queues:
            site.message = await producer.send(trimq.Message(topic="T", body=b"waits", keys=["k"]), queue=queue)
    await trio.sleep(1)
