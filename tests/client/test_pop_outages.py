"""A pop consumer outlives every error that settling a message can meet."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from trimq import DeadLetter, Message, Retry, Start
from trimq.client.pop_api import PopApi
from trimq.errors import Disconnected, TrimqError
from trimq.sim import SimSettings, Simulation, simulate

SETTINGS = SimSettings(nodes=1, beat_ms=1_000, election_ms=5_000, broker={"admin_allow": ("10.0.2.1",)})
one_node = simulate(seeds=1, settings=SETTINGS)
every_worker = pytest.mark.parametrize("style", ["run", "loop", "ordered", "lite"])


class Worker:
    """A consumer whose job `held` waits for `proceed`, and then raises `outcome` in its first attempt."""

    def __init__(self, mq, style: str, outcome: Exception | None) -> None:
        self.mq, self.style, self.outcome = mq, style, outcome
        self.started: list[str] = []
        self.proceed = trio.Event()
        self.scope = trio.CancelScope(shield=True)
        """Hides the simulation's time limit, which the client would take for the deadline of every call."""

    async def create_topic(self, queues: int) -> None:
        await self.mq.admin.create_topic("jobs", queues=queues, lite=self.style == "lite")

    async def send(self, text: str) -> None:
        """Send to the topic's last queue."""
        message = Message.of("jobs", text, lite_topic=text if self.style == "lite" else None)
        async with self.mq.producer() as producer:
            await producer.send(message, queue=(await producer.queues("jobs"))[-1])

    async def handle(self, job) -> None:
        self.started.append(job.text)
        if job.text == "held" and job.attempt == 1:
            await self.proceed.wait()
            if self.outcome is not None:
                raise self.outcome

    async def work(self) -> None:
        with self.scope:
            await self.consume()

    async def consume(self) -> None:
        if self.style == "lite":
            opening = self.mq.lite("jobs", group="workers", lite_topics="*")
        else:
            opening = self.mq.pop("jobs", group="workers", start=Start.FIRST, ordered=self.style == "ordered")
        async with opening as jobs:
            if self.style != "loop":
                await jobs.run(self.handle)
            async for job in jobs:
                async with job:
                    await self.handle(job)


@asynccontextmanager
async def holding_a_job(sim: Simulation, style: str, outcome: Exception | None) -> AsyncIterator[Worker]:
    async with sim.client() as mq, trio.open_nursery() as nursery:
        worker = Worker(mq, style, outcome)
        await worker.create_topic(queues=2)
        await worker.send("held")
        nursery.start_soon(worker.work)
        try:
            assert await sim.until(lambda: worker.started == ["held"], 10)
            yield worker
        finally:
            worker.scope.cancel()


async def dead_letters(mq) -> list[bytes]:
    async with mq.admin.dead_letters("workers") as letters:
        return [letter.body async for letter in letters.read()]


@every_worker
@pytest.mark.parametrize("outcome", [None, Retry(), DeadLetter("no good")], ids=["ack", "retry", "dead letter"])
@one_node
async def test_a_job_that_ends_during_an_outage_is_settled_afterwards(sim: Simulation, style, outcome) -> None:
    async with holding_a_job(sim, style, outcome) as worker:
        (node,) = sim.nodes
        await node.kill()
        worker.proceed.set()
        await trio.sleep(15)
        await node.start()
        await worker.send("next")
        await trio.sleep(70)  # longer than the invisible time
        assert sorted(worker.started) == ["held"] * (2 if isinstance(outcome, Retry) else 1) + ["next"]
        assert await dead_letters(worker.mq) == [b"held"] * isinstance(outcome, DeadLetter)


@pytest.mark.parametrize("style", ["run", "loop"])
@one_node
async def test_a_dead_letter_that_a_read_only_broker_rejects_is_redelivered(sim: Simulation, style, caplog) -> None:
    async with holding_a_job(sim, style, DeadLetter()) as worker:
        (node,) = sim.nodes
        await node.stop()
        sim.settings = replace(SETTINGS, broker={"permission": 4})
        await node.start()
        worker.proceed.set()
        assert await sim.until(lambda: worker.started == ["held", "held"], 90)
        assert "read-only" in str([getattr(record, "error", "") for record in caplog.records])


@every_worker
@pytest.mark.parametrize("outcome", [None, DeadLetter()], ids=["ack", "dead letter"])
@one_node
async def test_a_worker_continues_in_a_topic_that_was_recreated_with_fewer_queues(
    sim: Simulation, style, outcome
) -> None:
    async with holding_a_job(sim, style, outcome) as worker:
        await worker.mq.admin.delete_topic("jobs")
        await worker.create_topic(queues=1)
        worker.proceed.set()
        await trio.sleep(2)
        await worker.send("next")
        assert await sim.until(lambda: worker.started == ["held", "next"], 60)


@pytest.mark.parametrize("queues", [1, 2])
@one_node
async def test_acknowledging_a_message_of_a_recreated_topic_returns_false(sim: Simulation, caplog, queues: int) -> None:
    async with sim.client() as mq:
        worker = Worker(mq, "loop", None)
        await worker.create_topic(queues=2)
        await worker.send("old")
        async with mq.pop("jobs", group="workers", start=Start.FIRST) as jobs:
            job = await anext(jobs)
            await mq.admin.delete_topic("jobs")
            await worker.create_topic(queues)
            async with mq.producer() as producer:
                await producer.send(Message.of("jobs", "new"), queue=replace(job.queue, id=queues - 1))
            new = await anext(jobs)
            assert (await job.ack(), await new.ack()) == (False, True)
    assert "too late" not in caplog.text


@one_node
async def test_an_explicit_acknowledgement_still_reports_the_outage(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.send("jobs", "job")
        async with mq.pop("jobs", group="workers", start=Start.FIRST) as jobs:
            job = await anext(jobs)
            await sim.nodes[0].kill()
            with trio.fail_after(10), pytest.raises(TrimqError):
                await job.ack()


@one_node
async def test_an_outage_during_a_retry_does_not_stall_an_ordered_queue(sim: Simulation) -> None:
    async with sim.client() as mq, trio.open_nursery() as nursery:
        worker = Worker(mq, "ordered", Retry())
        await worker.create_topic(queues=1)
        for text in ("held", "second", "third"):
            await worker.send(text)
        nursery.start_soon(worker.work)
        assert await sim.until(lambda: worker.started, 10)
        await sim.nodes[0].kill()
        worker.proceed.set()
        await trio.sleep(15)
        await sim.nodes[0].start()
        await trio.sleep(10)
        worker.scope.cancel()
        assert worker.started == ["held", "held", "second", "third"]


@one_node
async def test_a_dead_letter_is_not_stored_again_when_its_acknowledgement_fails(sim: Simulation, monkeypatch) -> None:
    async def lose_connection(*arguments) -> None:
        monkeypatch.undo()
        raise Disconnected("the connection was lost")

    async with holding_a_job(sim, "loop", DeadLetter()) as worker:
        monkeypatch.setattr(PopApi, "ack", lose_connection)
        worker.proceed.set()
        await trio.sleep(70)
        assert (worker.started, await dead_letters(worker.mq)) == (["held"], [b"held"])


@one_node
async def test_a_table_continues_when_its_topic_is_readable_again(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("prices", queues=1, compacted=True)
        async with mq.table("prices") as prices:
            await mq.admin.update_topic("prices", perm=2)
            await trio.sleep(20)
            await mq.admin.update_topic("prices", perm=6)
            await mq.send("prices", "3", keys=["lamp"])
            assert await sim.until(lambda: prices.get("lamp") == b"3", 20)
