"""A message that kills its consumer becomes a dead letter, and its neighbours do not."""

from collections import Counter
from datetime import timedelta
from math import inf

import pytest
import trio

from tests.client.helpers.jobs import ADMIN
from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Message, PopConsumer, Queue, Received, RetryPolicy, Suspend
from trimq.client.lease import Lease
from trimq.sim import SimSettings, Simulation, run_simulation, simulate

one_node = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))


async def dead_letters(mq) -> list[tuple[str, str]]:
    async with mq.admin.dead_letters("g") as letters:
        return sorted([(letter.body.decode(), letter.reason) async for letter in letters.read()])


@pytest.mark.parametrize(("ordered", "max_attempts"), [(False, 1), (False, 3), (True, 2)])
@one_node
async def test_only_the_poison_messages_become_dead_letters(sim: Simulation, caplog, ordered, max_attempts) -> None:
    poisons = {"40": [], "43": []}
    ids, finished = {}, {}

    async def handle(worker: Worker, message: Received) -> None:
        await trio.sleep(0.01)
        if message.text in poisons:
            ids[message.text] = message.id
            poisons[message.text].append(message.attempt)
            await worker.kill()
        await trio.sleep(0.05)
        finished[message.text] = message.attempt

    def is_done() -> bool:
        return len(finished) == 198 and caplog.text.count("message dead-lettered") == 2

    workers = Workers(sim, handle, ordered=ordered, max_attempts=max_attempts)
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await fill(mq, range(200))
        await workers.supervise(is_done, most=2 * max_attempts + 5)
        await trio.sleep(10)  # the last member repeats what the others have finished, but not committed
        await workers.stop()
        assert await dead_letters(mq) == [(text, f"its worker died in attempt {max_attempts}") for text in poisons]
        assert (await mq.admin.lag("g")).messages == 0
    assert set(finished.values()) == {1}
    for text, attempts in poisons.items():
        assert attempts[-max_attempts:] == list(range(1, max_attempts + 1))
        assert set(attempts[:-max_attempts]) <= {1}
        assert any("a worker died" in line and ids[text] in line for line in caplog.text.splitlines())


@pytest.mark.parametrize("kills", [1, 2])
@one_node
async def test_a_backlog_runs_concurrently_after_ordinary_kills(sim: Simulation, kills: int) -> None:
    running, beside, finished = Counter(), {}, set()

    async def handle(worker: Worker, message: Received) -> None:
        running[worker] += 1
        await trio.sleep(1)
        beside[message.text] = running[worker] - 1
        await trio.sleep(1)
        running[worker] -= 1
        finished.add((message.text, message.attempt))

    workers = Workers(sim, handle, max_attempts=1)
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, range(1_000))
        for _ in range(kills):
            worker = await workers.start()
            await trio.sleep(11)
            await worker.kill()
        await workers.start()
        assert await sim.until(lambda: len(finished) == 1_000, 100 if kills == 1 else 300)
        await workers.stop()
        assert await dead_letters(mq) == []
    assert {attempt for _, attempt in finished} == {1}
    alone = sum(not others for others in beside.values())
    assert alone <= (0 if kills == 1 else 80)


@simulate(seeds=1, settings=SimSettings(nodes=1))
async def test_a_graceful_stop_of_a_suspect_uses_no_attempt(sim: Simulation) -> None:
    attempts = []

    async def hang(worker: Worker, message: Received) -> None:
        attempts.append(message.attempt)
        await trio.sleep_forever()

    workers = Workers(sim, hang, max_attempts=1)
    async with sim.client() as mq:
        await fill(mq, "a")
        for end in (Worker.kill, Worker.kill, Worker.stop, Worker.stop, Worker.kill, Worker.stop):
            worker = await workers.start()
            await trio.sleep(1)
            await end(worker)
        assert attempts == [1] * 5
        assert await dead_letters(mq) == [("a", "its worker died in attempt 1")]


def with_one_attempt(scenario, groups=1):
    """Run without the simulator's deadline, which would replace the clients' timeouts.

    At level 7, one crash makes suspects of popped messages.
    """

    async def run(sim):
        async with sim.client() as mq:
            await mq.admin.create_topic("t", queues=1)
            await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=1))
            await scenario(sim, mq)

    broker = {**ADMIN, "max_feature_level": 7}
    settings = SimSettings(nodes=1, groups=groups, beat_ms=500, election_ms=2_000, broker=broker)
    run_simulation(run, seed=0, settings=settings, limit_s=inf)


async def iterate(consumer, handler, concurrency):
    """Stands in for `run`: a program's own loop, which gives up each wait after two seconds."""
    while True:
        message = None
        with trio.move_on_after(2):
            message = await anext(consumer)
        if message is not None:
            async with message:
                await handler(message)


async def kill_with(sim, workers, started, texts):
    """Start a worker, and kill it when it runs these messages."""
    started.clear()
    worker = await workers.start()
    assert await sim.until(lambda: set(started) == set(texts), 60)
    await worker.kill()


@pytest.mark.parametrize("mode", ["push", "pop", "iteration"])
def test_a_suspect_whose_success_is_unconfirmed_is_not_blamed_for_the_next_crash(monkeypatch, mode):
    options = {} if mode == "push" else {"kind": "pop", "invisible": 6}

    async def scenario(sim, mq):
        started, stage = [], "hang"

        async def restart_with(*groups):
            await sim.nodes[0].kill()
            sim.groups[:] = groups
            await sim.nodes[0].start()

        async def handle(worker, message):
            nonlocal stage
            started.append(message.text)
            if stage == "hang":
                await trio.sleep_forever()
            elif message.text == "innocent":
                await restart_with("broker-a")
                stage = "down"
            elif message.text == "poison" and stage == "down":
                await worker.kill()
            elif message.text == "poison":
                raise Suspend(after=timedelta(seconds=5))

        async with mq.producer() as producer:
            await producer.send(Message.of("t", "innocent"), queue=Queue("t", "broker-b", 0))
            await producer.send(Message.of("t", "poison"), queue=Queue("t", "broker-a", 0))
        workers = Workers(sim, handle, **options)
        for _ in range(1 if options else 2):
            await kill_with(sim, workers, started, ["innocent", "poison"])
        stage = "up"
        if mode == "iteration":
            monkeypatch.setattr(PopConsumer, "run", iterate)
        worker = await workers.start()
        assert await sim.until(lambda: stage == "down", 60)
        await trio.sleep(30)
        async with mq.producer() as producer:
            await producer.send(Message.of("t", "ordinary"), queue=Queue("t", "broker-a", 0))
        assert await sim.until(lambda: "ordinary" in started, 5)
        await restart_with("broker-a", "broker-b")
        assert await sim.until(lambda: worker.is_dead, 60)
        await workers.start()
        await trio.sleep(15)
        assert [text for text, _ in await dead_letters(mq)] == ["poison"]

    with_one_attempt(scenario, groups=2)


@pytest.mark.parametrize("run", [PopConsumer.run, iterate])
def test_a_suspect_whose_start_is_stored_but_not_confirmed_runs_after_the_outage(monkeypatch, run):
    async def scenario(sim, mq):
        started, report_start = [], Lease.report_start

        async def handle(worker, message):
            started.append(message.text)
            await trio.sleep(inf if worker.number == 1 else 0)

        async def lose_the_response(lease):
            monkeypatch.setattr(Lease, "report_start", report_start)
            await report_start(lease)
            lease.awaits_start = True
            await sim.nodes[0].kill()
            await trio.sleep_forever()

        await fill(mq, ["job"])
        monkeypatch.setattr(PopConsumer, "run", run)
        workers = Workers(sim, handle, kind="pop", invisible=6)
        await kill_with(sim, workers, started, ["job"])
        monkeypatch.setattr(Lease, "report_start", lose_the_response)
        await workers.start()
        await trio.sleep(40)
        await sim.nodes[0].start()
        assert await sim.until(lambda: started == ["job", "job"], 20)
        assert await dead_letters(mq) == []

    with_one_attempt(scenario)


def test_slow_neighbours_survive_a_crash_although_run_does_not_extend():
    async def scenario(sim, mq):
        finished = []

        async def handle(worker, message):
            await trio.sleep(5.5 if message.text == "poison" else 7)
            if message.text == "poison":
                await worker.kill()
            finished.append(message.text)

        await fill(mq, ["poison", *"abc"])
        workers = Workers(sim, handle, kind="pop", invisible=10, running={"extend": False})
        await workers.supervise(lambda: set("abc") <= set(finished), most=4)
        await trio.sleep(30)
        assert [text for text, _ in await dead_letters(mq)] == ["poison"]

    with_one_attempt(scenario)


@one_node
async def test_a_suspect_that_is_acknowledged_after_its_cancellation_holds_up_no_other(sim: Simulation) -> None:
    async def handle(worker: Worker, message: Received) -> None:
        await trio.sleep(0.5)
        await worker.kill()

    seen = []
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, range(4))
        workers = Workers(sim, handle)
        for _ in range(2):
            worker = await workers.start()
            assert await sim.until(lambda worker=worker: worker.is_dead, 100)
        async with mq.subscribe("t", group="g") as consumer:
            first = await anext(consumer)
            with trio.move_on_after(0.1):
                async with first:
                    await trio.sleep_forever()
            with trio.move_on_after(60):
                async for message in consumer:
                    async with message:
                        seen.append(message.text)
                        await trio.sleep(2)
                    if len(seen) == 2:
                        await first.ack()
                        await mq.send("t", "later")
    assert seen == ["1", "2", "later", "3"]  # it does not wait for the suspects
