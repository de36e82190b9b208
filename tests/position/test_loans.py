"""A queue moves at once while its handlers run. Whatever happens next, their messages are not lost, or run twice."""

from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.position.consumers import running
from tests.support.bugs import run_simulation
from tests.twins.cluster import SETTINGS, Cluster
from tests.twins.program import Layout
from trimq import Message, Retry, Start, Suspend

SLOW_S = 100
KINDS = "done", "fails", "suspends"


class Team:
    """Members whose first run of a slow message takes `SLOW_S`, and ends as its text says."""

    def __init__(self, cluster, mq, nursery):
        self.cluster, self.mq, self._nursery = cluster, mq, nursery
        self.runs, self.hosts, self._stops = Counter(), [], []

    async def handle(self, message):
        self.runs[message.text] += 1
        if message.text.startswith(KINDS) and self.runs[message.text] == 1:
            await trio.sleep(SLOW_S)
            if message.text.startswith("fails"):
                raise Retry(after=timedelta(seconds=1))
            if message.text.startswith("suspends"):
                raise Suspend(after=timedelta(seconds=1))

    async def join(self, mode="push"):
        host, client = self.cluster.sim.worker(len(self.hosts) + 1)
        self.hosts.append(host)
        self._stops.append((stop := trio.Event(), scope := trio.CancelScope()))

        async def run(task_status):
            with scope:
                async with AsyncExitStack() as stack:
                    mq = await stack.enter_async_context(client)
                    await stack.enter_async_context(running(mq, mode, self.handle, start=Start.FIRST))
                    task_status.started()
                    await stop.wait()

        await self._nursery.start(run)
        await trio.sleep(2)

    async def stop(self, number):
        self._stops[number][0].set()
        await trio.sleep(3)

    async def kill(self, number):
        self.cluster.sim.net.kill(self.hosts[number], dark=False)
        self._stops[number][1].cancel()
        await trio.sleep(5)

    async def send(self, *texts):
        async with self.mq.producer() as producer:
            queues = await producer.queues("t")
            for queue in queues:
                for text in texts:
                    await producer.send(Message.of("t", f"{text} {queue}"), queue=queue)
        await trio.sleep(2)
        return [f"{text} {queue}" for queue in queues for text in texts]


async def nothing(team): ...


async def the_lender_stops(team):
    await team.stop(0)


async def the_queue_returns(team):
    await team.stop(1)


async def the_holder_is_replaced(team):
    await team.join()
    await team.stop(1)
    await team.stop(0)


async def the_leader_changes(team):
    leader = team.cluster.sim.leader("broker-a")
    await leader.kill()
    await leader.start()
    await trio.sleep(5)


async def the_lender_dies(team):
    await team.kill(0)


@pytest.mark.parametrize(
    "event",
    [nothing, the_lender_stops, the_queue_returns, the_holder_is_replaced, the_leader_changes, the_lender_dies],
)
def test_only_the_running_messages_stay(event):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        async with trio.open_nursery() as nursery:
            team = Team(cluster, mq, nursery)
            await team.join()
            slow = await team.send(*KINDS)
            await team.join()
            await event(team)
            quick = await team.send("quick")
            assert [team.runs[text] for text in quick] == [1] * len(quick)
            if event is not the_lender_dies:
                assert [team.runs[text] for text in slow] == [1] * len(slow)
            await trio.sleep(SLOW_S + 15)
            repeats = [event is the_lender_dies or not text.startswith("done") for text in slow]
            assert [team.runs[text] for text in slow] == [1 + each for each in repeats]
            assert (await mq.admin.lag("g")).messages == 0
            nursery.cancel_scope.cancel()

    scenario()


@pytest.mark.parametrize("mode", ["pop", "ordered push"])
def test_a_member_that_cannot_borrow_waits(mode):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        async with trio.open_nursery() as nursery:
            team = Team(cluster, mq, nursery)
            await team.join()
            texts = await team.send("done")
            await team.stop(0)
            await team.join(mode)
            texts += await team.send("quick")
            await trio.sleep(SLOW_S)
            assert team.runs == Counter(texts)
            nursery.cancel_scope.cancel()

    scenario()


@pytest.mark.parametrize("seconds", [76, 86, 96])  # at any phase of the routes' refresh
def test_loans_outlast_an_outage_of_their_replica_group(seconds, monkeypatch):
    monkeypatch.setitem(globals(), "SLOW_S", 200)

    async def scenario(sim):
        cluster = Cluster(sim, Layout(groups=2))
        for _ in range(2):
            await cluster.add_group()
        await cluster.wait_until_whole()
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("t", queues=2)
            team = Team(cluster, mq, nursery)
            await team.join()
            texts = await team.send("done")
            await team.join()
            await trio.sleep(5)
            (machine,) = cluster.machines["broker-b"]
            await machine.stop()
            await trio.sleep(seconds)
            await machine.start()
            await trio.sleep(SLOW_S)
            assert team.runs == Counter(texts)
            nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=1, settings=SETTINGS)


@in_cluster(groups=1)
async def test_a_loan_that_has_timed_out_does_not_return_with_the_next_leader(cluster, mq):
    async with trio.open_nursery() as nursery:
        team = Team(cluster, mq, nursery)
        await team.join()
        await team.send("done")
        await team.stop(0)
        await team.kill(0)
        await team.join("pop")
        await trio.sleep(SLOW_S)
        await the_leader_changes(team)
        assert [team.runs[text] for text in await team.send("quick")] == [1, 1]
        nursery.cancel_scope.cancel()


@in_cluster(groups=1)
async def test_a_reset_ends_the_loans(cluster, mq):
    async with trio.open_nursery() as nursery:
        team = Team(cluster, mq, nursery)
        await team.join()
        texts = await team.send("done")
        await team.stop(0)
        await team.join()
        await mq.admin.reset("g", "t", to=Start.FIRST)
        await trio.sleep(5)
        assert team.runs == Counter(texts * 2)
        nursery.cancel_scope.cancel()


@in_cluster(groups=1)
async def test_the_last_member_commits_what_it_has_finished_after_its_stop(cluster, mq):
    async with trio.open_nursery() as nursery:
        team = Team(cluster, mq, nursery)
        await team.join()
        await team.send("done", "quick")
        await team.stop(0)
    async with mq.pull(group="g") as reader:
        assert {await reader.committed(queue) for queue in await reader.queues("t")} == {2}
