"""What a steady flow of tasks costs, and what its waiting pop must not delay. The cluster is simulated."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from trimq.celery.names import Names
from trimq.celery.session import Session
from trimq.celery.tasks import Reading, TaskQueue
from trimq.client.outcomes import DONE
from trimq.sim import run_simulation

TASKS = 100


class Channel:
    """Does what kombu's thread does: it sends tasks, and acknowledges each as soon as it arrives."""

    def __init__(self, session, prefetch):
        self.session, self.reading, self.waits = session, Reading(session, 30), {}
        self.reading.window.resize(prefetch)

    async def consume(self, name, *, is_busy=False):
        queue, waits = TaskQueue(self.reading, name), self.waits.setdefault(name, [])

        def take():
            while queue.ready:
                lease = queue.ready.popleft()
                waits.append(trio.current_time() - lease.envelope["headers"]["sent"])
                if not is_busy:
                    lease.finish(DONE)

        await queue.start(take)
        await self.flow(name, 1)
        await trio.sleep(2)
        waits.clear()
        return queue

    async def flow(self, name, count):
        for _ in range(count):
            envelope = {"body": "", "headers": {"sent": trio.current_time()}, "properties": {"delivery_info": {}}}
            await self.session.enqueue(self.session.names.queue(name), envelope)
            await trio.sleep(0.003)


@asynccontextmanager
async def open_channel(sim, prefetch):
    async with sim.client() as mq, mq.producer() as producer, mq.pull() as reader, trio.open_nursery() as nursery:
        runtime = SimpleNamespace(spawn=nursery.start_soon, soon=lambda call: call())  # in place of its thread
        yield Channel(Session(runtime, SimpleNamespace(names=Names()), mq, producer, reader), prefetch)
        nursery.cancel_scope.cancel()


def test_a_task_of_a_brisk_flow_is_leased_in_the_entry_that_stores_it():
    async def scenario(sim):
        async with open_channel(sim, 8) as channel:
            await channel.consume("a")
            (leader,) = sim.leader("broker-a").replicas()
            before = leader.state.applied_index
            await channel.flow("a", TASKS)
            await trio.sleep(1)
            assert len(channel.waits["a"]) == TASKS
            assert (leader.state.applied_index - before) / TASKS < 1.5

    run_simulation(scenario, seed=0)


@pytest.mark.parametrize("prefetch", [1, 2, 3, 8])
def test_a_waiting_pop_leaves_a_slot_for_another_queue(prefetch):
    async def scenario(sim):
        async with open_channel(sim, prefetch) as channel:
            for name in "abc":
                await channel.consume(name)
            for name in "abc":
                await channel.flow(name, 5)
            await trio.sleep(1)
            assert [len(waits) for waits in channel.waits.values()] == [5, 5, 5]
            assert max(channel.waits["b"][0], channel.waits["c"][0]) < 0.05

    run_simulation(scenario, seed=0)


@pytest.mark.parametrize("inherits_a_controller", [False, True])
def test_busy_consumers_share_a_brisk_flow(inherits_a_controller, monkeypatch):
    """A task may consume a queue itself, in a process that was forked before its worker had a pool."""
    monkeypatch.setattr("trimq.celery.worker._controller", object() if inherits_a_controller else None)

    async def scenario(sim):
        async with open_channel(sim, 32) as one, open_channel(sim, 32) as other:
            for channel in one, other:
                await channel.consume("a", is_busy=True)
            await one.flow("a", 25)
            await trio.sleep(1)
            assert min(len(channel.waits["a"]) for channel in (one, other)) >= 3

    run_simulation(scenario, seed=0)


def test_a_task_that_arrives_as_its_consumer_stops_is_released():
    async def scenario(sim):
        async with open_channel(sim, 8) as channel, trio.open_nursery() as nursery:
            queue = await channel.consume("a")
            await channel.flow("a", 5)
            await trio.sleep(0.01)
            nursery.start_soon(channel.flow, "a", 1)
            await queue.stop()
            assert len(channel.waits["a"]) == 5
            await trio.sleep(1)
            assert await TaskQueue(channel.reading, "a").get() is not None

    run_simulation(scenario, seed=0)
