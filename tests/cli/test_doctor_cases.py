"""Each problem is induced in an in-memory cluster, and `trimq doctor` reports it and nothing else."""

from __future__ import annotations

import random
import shlex
import shutil
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner

import trimq
from broker.admin.http_status import make_pages
from broker.store.errors import TierDamaged
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.helpers.tiering import KEYS, send_all
from tests.broker.machines import Cluster, open_cluster
from tests.broker.support import SLOW_TIMERS, LoopClock, World, open_local
from tests.cli.helpers.clocks import Machines, SetClock, TieredMachines
from trimq.admin.doctor import Finding, examine_with
from trimq.admin.machine_checks import Machine, of_machines
from trimq.admin.session import Session
from trimq.cli import main
from trimq.client.client import Client, open_client
from trimq.deploy.certificates import issue
from trimq.remoting.client import open_remoting_client
from trimq.remoting.validity import authority_expiry, certificate_expiry
from trimq.version import VERSION

pytestmark = pytest.mark.trio


class Ward:
    def __init__(self, world: Machines, cluster: Cluster, session: Session) -> None:
        self.world, self.cluster, self.session = world, cluster, session

    async def findings(self) -> list[Finding]:
        return [
            each for each in await examine_with(self.session, LoopClock()) if "anyone who can reach" not in each.what
        ]

    def client(self, name: str, host: str) -> AbstractAsyncContextManager[Client]:
        return open_client(NAMESRV, self.world.at(host), LoopClock(), random.Random(host), client_id=name)


@asynccontextmanager
async def ward() -> AsyncIterator[Ward]:
    world = Machines()
    async with (
        name_server(world),
        open_cluster(world=world, namesrv=(NAMESRV,), **SLOW_TIMERS) as cluster,
        open_remoting_client(world.at("10.0.9.1")) as remoting,
    ):
        await cluster.ready()
        found = Ward(world, cluster, Session(remoting, NAMESRV))
        async with found.client("sender", "10.0.7.1") as mq:
            await mq.admin.create_topic("T", queues=1)
            for _ in range(20):
                await mq.send("T", b"x")
            await trio.sleep(70)
            assert await found.findings() == []
            yield found


async def test_a_clock_jump_is_reported_until_it_is_corrected(autojump_clock: object) -> None:
    async with ward() as here:
        clock = here.world.clocks["10.0.0.2"]
        clock.ahead_ms = 3_600_000
        (found,) = await here.findings()
        assert found.what == "the clock of n1 (broker-a) jumped"
        assert "ahead by 3,600 s" in found.seen
        assert "NTP" in found.next
        clock.ahead_ms = -5_000
        assert "back by 5 s" in (await here.findings())[0].seen
        clock.ahead_ms = 0
        assert await here.findings() == []


async def test_a_clock_that_was_wrong_from_the_start_is_compared_with_the_others(autojump_clock: object) -> None:
    async with ward() as here:
        node = here.cluster.nodes[2]
        await node.stop()
        here.world.clocks["10.0.0.3"].ahead_ms = 60_000
        await node.start()
        await trio.sleep(5)
        (found,) = await here.findings()
        assert (found.what, found.seen) == ("the clock of n2 (broker-a) is skewed", "it is 60 s ahead of the others")
        assert found.next.startswith("synchronize its clock")


async def test_the_clock_that_differs_is_not_blamed_alone_if_it_agrees_with_the_operators():
    machines = [Machine(f"n{number}", "broker-a", {}, ahead_ms) for number, ahead_ms in enumerate((20_000, 20_000, 0))]
    (found,) = [each for each in of_machines(machines) if "skewed" in each.what]
    assert "the others may be wrong" in found.next


@pytest.mark.long
async def test_a_slow_disk_is_reported_until_a_minute_after_it_recovers(autojump_clock: object) -> None:
    async with ward() as here, here.client("more", "10.0.7.2") as mq:
        disk = here.world.disk("n1/broker-a")
        disk.latency_s = 0.15
        for _ in range(40):
            await mq.send("T", b"x")
            await trio.sleep(0.5)
        (found,) = await here.findings()
        assert found.what == "the disk of n1 (broker-a) is slow"
        assert "iostat" in found.next
        disk.latency_s = 0.0
        for _ in range(90):
            await mq.send("T", b"x")
            await trio.sleep(1)
        assert await here.findings() == []


async def test_brokers_of_two_versions_are_named(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    async with ward() as here:
        node = here.cluster.nodes[0]
        await node.stop()
        env = node._world.env
        monkeypatch.setattr(node._world, "env", lambda *args, **kw: replace(env(*args, **kw), version=f"{VERSION}+abc"))
        await node.start()
        await trio.sleep(5)
        (found,) = await here.findings()
        assert found.what == "brokers are running different versions"
        assert f"{VERSION}+abc: n0 (broker-a)" in found.seen


async def test_a_pop_consumer_is_named_only_while_it_hangs(autojump_clock: object) -> None:
    async with (
        ward() as here,
        here.client("popping", "10.0.7.3") as mq,
        mq.pop("T", group="g", start=trimq.Start.FIRST, invisible=600) as consumer,
    ):
        await (await anext(consumer)).ack()
        await trio.sleep(90)
        assert [each.what for each in await here.findings()] == ["consumer group g is connected, but does not consume"]
        async with await anext(consumer):
            assert await here.findings() == []
            await trio.sleep(90)
            (found,) = await here.findings()
            assert found.what == "a consumer of g is stalled"
            assert "popping holds messages from 1 queue " in found.seen
        await trio.sleep(10)  # the broker samples its rates that often
        assert await here.findings() == []


async def test_a_consumer_that_hangs_is_named_with_its_queue_and_not_while_it_works(autojump_clock: object) -> None:
    async with ward() as here, here.client("hanging", "10.0.7.3") as mq, trio.open_nursery() as nursery:
        can_continue = trio.Event()

        async def consume() -> None:
            async with mq.subscribe("T", group="g", start=trimq.Start.FIRST) as consumer:
                async for message in consumer:
                    async with message:
                        if message.offset == 5:
                            await can_continue.wait()

        nursery.start_soon(consume)
        await trio.sleep(20)
        assert await here.findings() == []
        await trio.sleep(120)
        (found,) = await here.findings()
        assert found.what == "a consumer of g is stalled"
        assert "hanging holds messages from 1 queue " in found.seen
        assert "T broker-a:0" in found.seen
        assert found.next.endswith(" trimq group members g hanging --stacks")
        can_continue.set()
        await trio.sleep(10)
        assert await here.findings() == []
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.parametrize("ordered", [False, True])
async def test_a_slow_consumer_is_not_reported_as_stuck(ordered: bool, autojump_clock: object) -> None:
    async with ward() as here, here.client("slow", "10.0.7.3") as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("U", queues=2)
        for _ in range(40):
            await mq.send("U", b"x")
        await trio.sleep(70)

        async def consume() -> None:
            async with mq.subscribe("U", group="g", start=trimq.Start.FIRST, ordered=ordered) as consumer:
                async for message in consumer:
                    async with message:
                        await trio.sleep(15)

        nursery.start_soon(consume)
        for seconds in (10, 90):  # before it has finished its first message, and after several
            await trio.sleep(seconds)
            assert await here.findings() == []
        nursery.cancel_scope.cancel()


async def test_two_clients_with_one_id_are_named(autojump_clock: object) -> None:
    async with ward() as here, AsyncExitStack() as stack:
        for host in ("10.0.7.4", "10.0.7.5"):
            mq: Client = await stack.enter_async_context(here.client("twin", host))
            await stack.enter_async_context(mq.subscribe("T", group="g", start=trimq.Start.LAST))
            await trio.sleep(1)  # the network has no latency, but real clients never start in the same instant
        await trio.sleep(60)
        found = [each for each in await here.findings() if "has no" not in each.what]
        assert [each.what for each in found] == ["clients of g share an id"]
        assert "client id twin is used by several clients" in found[0].seen


async def test_a_disk_that_fills_is_named_before_it_is_full(autojump_clock: object) -> None:
    async with ward() as here:
        disk = here.world.disk("n2/broker-a")
        free, total = await disk.space()
        disk.capacity = int((total - free) / 0.95)
        (found,) = await here.findings()
        assert found.what == "the disk of n2 (broker-a) is nearly full"
        assert found.seen.startswith("95% used")


async def test_a_background_task_that_keeps_failing_is_named(autojump_clock: object, monkeypatch) -> None:
    async def fails(_: object) -> float:
        raise KeyError("planted")

    async with ward() as here:
        with monkeypatch.context() as patch:
            patch.setattr("broker.deferred.delay.DelayLevels._deliver_due", fails)
            await trio.sleep(20)
            assert [each.what for each in await here.findings()] == ["a background task of n0 (broker-a) is failing"]
        await trio.sleep(75)
        assert await here.findings() == []


@pytest.mark.long
async def test_lag_is_reported_only_while_it_grows(autojump_clock: object) -> None:
    async with ward() as here, here.client("worker", "10.0.7.3") as mq, trio.open_nursery() as nursery:
        seconds_each = 0.0

        async def produce() -> None:
            while True:
                await mq.send("T", b"x")
                await trio.sleep(0.25)

        async def consume() -> None:
            async with mq.subscribe("T", group="g", start=trimq.Start.FIRST) as consumer:
                async for message in consumer:
                    async with message:
                        await trio.sleep(seconds_each)

        nursery.start_soon(produce)
        nursery.start_soon(consume)
        await trio.sleep(33)
        assert await here.findings() == []
        seconds_each = 1
        await trio.sleep(80)
        (found,) = await here.findings()
        assert found.what == "the lag of g in T is growing"
        assert found.seen.endswith("4.0 messages/s arrived and 1.0 messages/s were consumed")
        seconds_each = 0.22
        await trio.sleep(80)
        assert (await mq.admin.lag("g")).messages > 150
        assert await here.findings() == []
        nursery.cancel_scope.cancel()


async def test_dead_letters_are_reported_until_they_are_redriven_or_old(autojump_clock: object) -> None:
    async with ward() as here, here.client("worker", "10.0.7.3") as mq:
        async with mq.subscribe("T", group="g", start=trimq.Start.FIRST) as consumer:
            async for message in consumer:
                async with message:
                    if message.offset < 3:
                        raise trimq.DeadLetter
                if message.offset == 19:
                    break
        await trio.sleep(1)
        (found,) = await here.findings()
        assert (found.what, found.seen) == ("g has new dead letters", "3 in the last hour, not redriven")
        later = SetClock()
        later.ahead_ms = 3_601_000
        assert not [each for each in await examine_with(here.session, later) if "dead" in each.what]
        async with mq.admin.dead_letters("g") as letters:
            second = [each async for each in letters.read()][1]
            assert [each.ok async for each in letters.redrive([second], mark=True)] == [True]
            assert (await here.findings())[-1].seen.startswith("2 in the last hour")
            assert [each.ok async for each in letters.redrive()] == [True, True]
        assert not [each for each in await here.findings() if "dead" in each.what]


class Single:
    """One broker, as `doctor` and Prometheus see it."""

    def __init__(self, replica: Any, user: Any, session: Session) -> None:
        self.replica, self.user, self.session = replica, user, session

    async def findings(self) -> list[Finding]:
        return [each for each in await examine_with(self.session, LoopClock()) if "anyone who" not in each.what]

    async def metric(self, name: str) -> list[float]:
        page = (await make_pages(self.replica.parts)["/metrics"]({}))[2].decode()
        return [float(line.split()[-1]) for line in page.splitlines() if line.startswith(name + "{")]


@asynccontextmanager
async def single(world: World, **keys: Any) -> AsyncIterator[Single]:
    async with (
        name_server(world),
        open_local(world, **{"namesrv": (NAMESRV,), **SLOW_TIMERS, **keys}) as (replica, user, _),
        open_remoting_client(world.at("10.0.9.1")) as remoting,
    ):
        await trio.sleep(5)
        yield Single(replica, user, Session(remoting, NAMESRV))


async def test_a_faulty_tier_is_reported_until_it_works_again(autojump_clock: object) -> None:
    world = TieredMachines()
    objects = world.objects

    async def reported(what: str, seen: str, metric: str) -> None:
        await trio.sleep(35)
        (found,) = await here.findings()
        assert (found.what, seen in found.seen) == (f"the tier of n0 (broker-a) {what}", True)
        assert await here.metric(metric) == [1]
        objects.fault, objects.unreadable = "", {}
        await trio.sleep(65)
        assert (await here.findings(), await here.metric(metric)) == ([], [0])

    async with single(world, **KEYS) as here:
        objects.fault = "away"  # and nothing is read or moved
        await reported("is unavailable", "no route", "trimq_tier_away")
        objects.fault = "full"
        await send_all(here.user)
        await reported("is full or refuses writes", "QuotaExceeded", "trimq_tier_write_failing")
        tier = here.replica.store.tier
        path = max(each for each in tier.moved if each.startswith("commitlog"))
        objects.unreadable = {tier.moved[path].name: "archived"}
        with pytest.raises(TierDamaged):  # a pull would be served from memory
            await tier.read(path, 100_000, 1)
        await reported("has 1 unreadable object", "InvalidObjectState", "trimq_tier_damaged_objects")


async def test_a_name_server_that_is_down_is_not_reported_again_for_each_broker() -> None:
    problems = "10.0.0.1:9876: cannot connect: Connection refused; 10.0.0.2:9876: refused"
    machines = [Machine("n0", "broker-a", {"registrationProblems": problems})]
    assert [each.seen for each in of_machines(machines, {"10.0.0.1:9876"})] == ["10.0.0.2:9876: refused"]
    assert not list(of_machines(machines, {"10.0.0.1:9876", "10.0.0.2:9876"}))


async def test_a_name_server_that_a_broker_cannot_reach_is_reported(autojump_clock: object) -> None:
    world = Machines()
    async with single(world) as here:
        world.network.partition("10.0.8.1", ["10.0.0.1"])
        await trio.sleep(45)
        assert await here.metric("trimq_registrations_failing") == [1]
        (found,) = await here.findings()
        assert (found.what, NAMESRV in found.seen) == ("a name server may lack the routes of n0 (broker-a)", True)
        world.network.heal()
        await trio.sleep(45)
        assert (await here.findings(), await here.metric("trimq_registrations_failing")) == ([], [0])


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
async def test_an_expiring_certificate_is_reported_until_the_advised_command_has_renewed_it(
    autojump_clock: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    folder, world, day_ms = Path("trimq-cluster/ca"), Machines(), 86_400_000
    with monkeypatch.context() as short:
        short.setattr("trimq.deploy.certificates.VALID_DAYS", 40)
        issue(folder, ["10.0.0.1"])
    certificate, key, authority = (str(folder / name) for name in ("10.0.0.1.pem", "10.0.0.1.key", "ca.pem"))
    until_ms, authority_ms = (certificate_expiry(path).at_ms for path in (certificate, authority))
    assert round((authority_ms - until_ms) / day_ms) == 3650 - 40

    async def expiring(now_ms: int) -> list[Finding]:
        clock = world.clocks["10.0.0.1"]
        clock.ahead_ms += now_ms - clock.wall_ms()
        return [each for each in await here.findings() if "clock" not in each.what]

    async with single(world, tls_certificate=certificate, tls_key=key, tls_authority=authority) as here:
        assert await here.metric("trimq_certificate_expiry_timestamp_seconds") == [until_ms / 1000, authority_ms / 1000]
        assert await expiring(until_ms - 31 * day_ms) == []
        assert [each.what for each in await expiring(until_ms + 1)] == ["the certificate of 10.0.0.1 has expired"]
        (found,) = await expiring(until_ms - 29 * day_ms)
        assert found.what == "the certificate of 10.0.0.1 expires soon"
        assert CliRunner().invoke(main, shlex.split(found.next.partition(" (")[0])[2:]).exit_code == 0
        assert await expiring(until_ms) == []
        await trio.Path(key).rename(f"{key}.away")
        assert [each.what for each in await expiring(until_ms)] == ["the new certificate of 10.0.0.1 cannot be loaded"]
        await trio.Path(f"{key}.away").rename(key)
        assert (await expiring(authority_ms - day_ms))[1].what == "the certificate authority of 10.0.0.1 expires soon"


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize("trusted", ["old", "new"])
async def test_a_certificate_that_the_replicas_would_not_accept_is_reported(autojump_clock, tmp_path, trusted) -> None:
    for name in ("old", "new"):
        issue(tmp_path / name, ["10.0.0.1"])
    world, own = Machines(), tmp_path / "new/10.0.0.1"
    keys = {"tls_certificate": f"{own}.pem", "tls_key": f"{own}.key", "tls_trusted": f"{tmp_path}/{trusted}/ca.pem"}
    async with (
        name_server(world),
        open_cluster(world=world, namesrv=(NAMESRV,), **SLOW_TIMERS) as cluster,
        open_remoting_client(world.at("10.0.9.1")) as remoting,
    ):
        cluster.changes |= keys
        await cluster.nodes[0].stop()
        await cluster.nodes[0].start()
        await trio.sleep(15)
        found = [each.what for each in await Single(None, None, Session(remoting, NAMESRV)).findings()]
    assert ("10.0.0.1 does not trust its own certificate" in found) == (trusted == "old")


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
async def test_a_new_authority_of_the_same_name_does_not_stand_in_for_the_signer(tmp_path: Path) -> None:
    for name in ("old", "new"):
        issue(tmp_path / name, ["host"])
    authority = str(tmp_path / "new/ca.pem")
    assert authority_expiry(authority, str(tmp_path / "new/host.pem")) == certificate_expiry(authority)
    assert authority_expiry(authority, str(tmp_path / "old/host.pem")) is None
