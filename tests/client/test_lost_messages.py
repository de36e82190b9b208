"""A push consumer whose position no longer exists misses none of the messages that do."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import pytest
import trio

from broker.consuming.position import lost_tail
from broker.consuming.push.pull import PullProcessor
from broker.consuming.subscriptions.surviving_ends import SurvivingEnds
from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Client, Received, Retry, Start, Suspend
from trimq.client.requests import BrokerApi
from trimq.sim import SimSettings, Simulation, run_simulation

ADMIN = {"admin_allow": ("10.0.2.1",)}
PAIR = SimSettings(nodes=2, beat_ms=500, election_ms=2_000, broker=ADMIN)


def recording(sim: Simulation, **options) -> tuple[Workers, list[str]]:
    got: list[str] = []

    async def handle(worker: Worker, message: Received) -> None:
        got.append(message.text)

    return Workers(sim, handle, **options), got


@pytest.mark.parametrize(("level", "count"), [(6, 20), (7, 20), (7, 80)])
def test_after_a_store_is_restored_from_a_copy(level: int, count: int) -> None:
    """With 80 new messages, the queue has passed the consumer's position by the time that it reconnects."""

    async def scenario(sim: Simulation) -> None:
        (node,), (workers, got) = sim.nodes, recording(sim)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            worker = await workers.start()
            await node.stop()
            saved = copy.deepcopy(node.disks["broker-a"], {id(sim.clock): sim.clock})
            await node.start()
            await fill(mq, range(50))
            await trio.sleep(10)
            await node.stop()
            node.disks["broker-a"] = saved
            sim.net.partition(worker.host, node.ip)
            await node.start()
            new = [f"new {number}" for number in range(count)]
            await fill(mq, new)
            sim.net.heal()
            assert await sim.until(lambda: set(new) <= set(got), 70)
            await workers.stop()

    broker = {**ADMIN, "max_feature_level": level}
    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker=broker))


@pytest.mark.parametrize("level", [6, 7])
def test_from_a_slave_after_a_purge(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    """Below level 7 a slave cannot tell a purge from its own retention, so the consumer waits for the master."""
    pulls, check = [], PullProcessor.check
    monkeypatch.setattr(PullProcessor, "check", lambda *arguments: pulls.append(check(*arguments)))

    async def scenario(sim: Simulation) -> None:
        workers, got = recording(sim)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await mq.admin.set_strategy("broker-a", "async")
            await trio.sleep(3)
            await (await workers.start()).stop()
            await mq.send("t", "purged")
            await mq.admin.purge_topic("t")
            await mq.send("t", "kept")
            await trio.sleep(2)
        await sim.leader("broker-a").kill()
        await trio.sleep(3)
        await workers.start()
        await trio.sleep(10)
        assert got == (["kept"] if level == 7 else [])
        assert len(pulls) < 400
        await workers.stop()

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=2, broker={**ADMIN, "max_feature_level": level}))


@pytest.mark.parametrize(("down_s", "is_replaced"), [(1, False), (12, False), (12, True)])
@pytest.mark.parametrize("fails", ["kept", "lost"])
@pytest.mark.parametrize("outcome", [Retry, Suspend])
def test_attempts_and_delays_last_as_long_as_their_message(outcome, fails: str, down_s: int, is_replaced: bool) -> None:
    """An ordered handler has put a message off when a power loss frees the offset of "lost" for "new".

    After the short outage the consumer's pull learns of the loss first, and after the long one its hold.
    """
    runs: list[tuple[str, int]] = []

    async def handle(worker: Worker, message: Received) -> None:
        runs.append((message.text, message.attempt))
        if runs.count((fails, 1)) == 1 and runs[-1] == (fails, 1):
            raise outcome(after=timedelta(seconds=60))

    async def scenario(sim: Simulation) -> None:
        (node,), workers = sim.nodes, Workers(sim, handle, ordered=True)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await mq.admin.set_strategy("broker-a", "async")
            await mq.send("t", "kept")
            worker = await workers.start()
            await trio.sleep(12)
            disk = node.disks["broker-a"]
            disk.stall("sync", 2)
            disk.crash = partial(disk.crash, keep=0)
            await mq.send("t", "lost")
            await trio.sleep(0.02)
            await node.kill(power=True)
            await trio.sleep(down_s)
            if is_replaced:
                worker.consumer.stop()
            await node.start()
            if is_replaced:
                await worker.ended.wait()
                await workers.start()
            await trio.sleep(8)
            assert (await mq.send("t", "new")).offset == 1
            await trio.sleep(5)
            if fails == "lost":
                assert runs[-2:] == [("lost", 1), ("new", 1)]
            else:
                assert runs == [("kept", 1)]
                await trio.sleep(40)
                assert runs[1:] == [("kept", 2 if outcome is Retry else 1), ("new", 1)]
            await workers.stop()

    run_simulation(scenario, seed=1, settings=SimSettings(nodes=1, broker=ADMIN))


async def promote_during_a_send(sim: Simulation, mq: Client) -> None:
    """Store "kept" and two lost messages. The readers wait at the slave, and "new" arrives with its promotion."""
    former = sim.leader("broker-a")
    (slave,) = (node for node in sim.nodes if node is not former)
    await mq.admin.set_strategy("broker-a", "async")
    await mq.send("t", "kept")
    await trio.sleep(12)
    sim.net.partition(former.ip, slave.ip)
    await fill(mq, ["lost", "also lost"])
    await trio.sleep(2)
    await former.kill()
    sim.net.heal()
    await trio.sleep(3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(mq.admin.promote_master, "broker-a", slave.name, force=True))
        await mq.send("t", "new")


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize(("fails", "then"), [("kept", [("kept", 2), ("new", 1)]), ("lost", [("new", 1)])])
def test_attempts_at_the_moment_of_a_promotion(fails: str, then: list, seed: int) -> None:
    runs: list[tuple[str, int]] = []

    async def handle(worker: Worker, message: Received) -> None:
        runs.append((message.text, message.attempt))
        if runs[-1] == (fails, 1):
            raise Retry(after=timedelta(seconds=30))

    async def scenario(sim: Simulation) -> None:
        workers = Workers(sim, handle, ordered=True)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await workers.start()
            await promote_during_a_send(sim, mq)
            await trio.sleep(32)
            assert runs[runs.index((fails, 1)) + 1 :] == then
            await workers.stop()

    run_simulation(scenario, seed=seed, settings=PAIR)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_reader_without_an_epoch_at_the_moment_of_a_promotion(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Its pulls are like those of RocketMQ's clients, so it must be corrected before the queue has grown."""
    monkeypatch.setattr(BrokerApi, "pull", without_epoch(BrokerApi.pull))

    async def scenario(sim: Simulation) -> None:
        workers, got = recording(sim, mode="broadcast", ordered=True)
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            worker = await workers.start()
            await promote_during_a_send(sim, mq)
            await trio.sleep(10)
            assert got == ["kept", "lost", "also lost", "new"]
            await worker.stop()

    run_simulation(scenario, seed=seed, settings=PAIR)


def without_epoch(pull):
    return lambda *arguments, **options: pull(*arguments, **options | {"epoch": None, "uid": None})


class Slow:
    """A consumer that needs 10 s per message, and has filled its buffer when the log loses its tail."""

    def __init__(self, sim: Simulation) -> None:
        self.sim, self.started, self.finished, self.takes_s = sim, list[str](), set[str](), 10
        self.workers = Workers(sim, self._handle, concurrency=1)
        self.new = [f"new {number}" for number in range(600)]

    async def _handle(self, worker: Worker, message: Received) -> None:
        self.started.append(message.text)
        await trio.sleep(self.takes_s)
        self.finished.add(message.text)

    async def lose_tail(self, mq: Client) -> None:
        """Promote a slave that has only eight messages and the first commit, where the consumer cannot reach it."""
        sim, self.mq = self.sim, mq
        await mq.admin.create_topic("t", queues=1)
        await mq.admin.set_strategy("broker-a", "async")
        await trio.sleep(3)
        self.worker, self.former = await self.workers.start(), sim.leader("broker-a")
        (self.master,) = (node for node in sim.nodes if node is not self.former)
        await fill(mq, range(8))
        await trio.sleep(20)
        sim.net.partition(self.former.ip, self.master.ip)
        await fill(mq, (f"lost {number}" for number in range(600)))
        await trio.sleep(2)
        await self.former.kill()
        sim.net.heal()
        sim.net.partition(self.worker.host, self.master.ip)
        await trio.sleep(3)
        await mq.admin.promote_master("broker-a", self.master.name, force=True)
        await trio.sleep(2)
        await fill(mq, self.new)

    async def until_it_runs(self, text: str) -> None:
        assert await self.sim.until(lambda: text in self.started, 200)

    async def check_that_a_successor_gets_all(self) -> None:
        self.takes_s = 0
        worker = await self.workers.start()
        assert await self.sim.until(lambda: set(self.new) <= self.finished, 70)
        await worker.stop()


def after_a_lost_tail(test):
    def run(monkeypatch: pytest.MonkeyPatch, is_guarded: bool) -> None:
        """`is_guarded` is whether the master still expects consumers back."""
        monkeypatch.setattr(lost_tail, "RETURN_S", 600.0 if is_guarded else 1.0)

        async def scenario(sim: Simulation) -> None:
            async with sim.client() as mq:
                await (slow := Slow(sim)).lose_tail(mq)
                await test(sim, slow)
                await slow.check_that_a_successor_gets_all()

        run_simulation(scenario, seed=1, settings=PAIR)

    return run


@pytest.mark.parametrize("is_guarded", [False, True])
@after_a_lost_tail
async def test_a_full_buffer_does_not_keep_it_from_being_sent_back(sim: Simulation, slow: Slow) -> None:
    await slow.until_it_runs("5")
    sim.net.heal()
    await slow.until_it_runs("new 0")
    assert "lost 0" not in slow.started
    assert [text for text in slow.started if text < "4"] == list("0123"), "the commit that was under way counts"
    await slow.worker.kill()


@pytest.mark.parametrize("is_guarded", [False, True])
@after_a_lost_tail
async def test_it_commits_no_lost_message(sim: Simulation, slow: Slow) -> None:
    await slow.until_it_runs("lost 3")
    sim.net.heal()
    await trio.sleep(25)
    await slow.worker.kill()


@pytest.mark.parametrize("is_guarded", [False, True])
@after_a_lost_tail
async def test_it_lends_no_lost_message(sim: Simulation, slow: Slow) -> None:
    await slow.until_it_runs("lost 0")
    slow.worker.consumer.stop()
    await trio.sleep(5)
    sim.net.heal()
    await slow.worker.ended.wait()


async def commit_lost_messages_at_a_slave(sim: Simulation, slow: Slow) -> None:
    sim.net.partition(slow.worker.host, slow.former.ip)
    await slow.former.start()
    await trio.sleep(10)
    await slow.master.kill()
    sim.net.heal()
    await slow.until_it_runs("lost 5")


@contextmanager
def looking_up_slowly() -> Iterator[None]:
    """Let a new master take as long to find its queues' ends as with very many queues."""
    look_up = SurvivingEnds.look_up

    async def slowly(ends: SurvivingEnds) -> None:
        await trio.sleep(8)
        await look_up(ends)

    with patch.object(SurvivingEnds, "look_up", slowly):
        yield


@pytest.mark.parametrize("is_guarded", [True])
@after_a_lost_tail
async def test_a_master_that_returns_undoes_a_commit_of_lost_messages(sim: Simulation, slow: Slow) -> None:
    await commit_lost_messages_at_a_slave(sim, slow)
    await slow.worker.kill()
    with looking_up_slowly():
        await slow.master.start()
        await trio.sleep(15)


@pytest.mark.parametrize("is_guarded", [True])
@after_a_lost_tail
async def test_a_master_that_returns_undoes_no_reset(sim: Simulation, slow: Slow) -> None:
    await commit_lost_messages_at_a_slave(sim, slow)
    await slow.worker.kill()
    with looking_up_slowly():
        await slow.master.start()
        await trio.sleep(4)
        await slow.mq.admin.reset("g", "t", to=Start.FIRST)
        await trio.sleep(11)
    async with slow.mq.pull("g") as reader:
        assert await reader.committed(*await reader.queues("t")) == 0


@pytest.mark.parametrize("is_guarded", [False])
@after_a_lost_tail
async def test_its_hold_undoes_a_commit_of_lost_messages(sim: Simulation, slow: Slow) -> None:
    await commit_lost_messages_at_a_slave(sim, slow)
    await slow.master.start()
    await trio.sleep(10)
    await slow.worker.stop()
