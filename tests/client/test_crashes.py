"""A message that kills its push consumer becomes a dead letter, and its neighbours do not."""

from collections import Counter

import pytest
import trio

from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Received
from trimq.sim import SimSettings, Simulation, simulate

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
