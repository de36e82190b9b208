"""A limit on attempts applies exactly, whoever sets it and whatever its value."""

from dataclasses import replace

import msgspec
import pytest
import trio

from trimq import Retry, RetryPolicy, Start
from trimq.sim import SimSettings, Simulation, simulate

one_node = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=1_000, election_ms=10_000))
KINDS = ["push", "pop", "ordered pop", "lite"]
NO_DELAY = [0]


def consume(mq, kind: str, topic: str = "jobs", **options):
    if kind == "lite":
        return mq.lite("jobs", group="workers", lite_topics="chat", **options)
    open_consumer = mq.subscribe if kind == "push" else mq.pop
    return open_consumer(topic, group="workers", start=Start.FIRST, ordered=kind == "ordered pop", **options)


async def send_job(mq, kind: str) -> None:
    await mq.admin.create_topic("jobs", queues=1, lite=kind == "lite")
    await mq.send("jobs", "job", lite_topic="chat" if kind == "lite" else None)


async def attempts_until_dead(mq, kind: str, **options) -> int:
    """Fail the job until it stops coming, and return the number of deliveries."""
    deliveries = 0
    async with consume(mq, kind, **options) as jobs:
        with trio.move_on_after(30) as quiet:
            async for job in jobs:
                deliveries += 1
                quiet.relative_deadline = 5
                async with job:
                    raise Retry
    async with mq.admin.dead_letters("workers") as letters:
        assert [letter.body async for letter in letters.read()] == [b"job"]
    return deliveries


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("of_group", "of_consumer", "expected"), [(None, None, 16), (17, None, 17), (17, 20, 17), (None, 20, 20)]
)
@one_node
async def test_the_limit_that_was_set_applies(sim: Simulation, kind, of_group, of_consumer, expected) -> None:
    async with sim.client() as mq:
        await send_job(mq, kind)
        limit = {} if of_group is None else {"max_attempts": of_group}
        await mq.admin.set_retry_policy("workers", RetryPolicy(delays=NO_DELAY, **limit))
        options = {} if of_consumer is None else {"max_attempts": of_consumer}
        assert await attempts_until_dead(mq, kind, **options) == expected


@one_node
async def test_sixteen_retries_outlast_a_change_of_other_settings(sim: Simulation) -> None:
    async with sim.client() as mq:
        await send_job(mq, "pop")
        await mq.admin.set_retry_policy("workers", RetryPolicy(delays=NO_DELAY))
        await mq.admin.update_group("workers", max_retries=16)
        await mq.admin.update_group("workers", broadcast=False)
        assert await attempts_until_dead(mq, "pop") == 17


@simulate(seeds=1)
async def test_a_new_leader_knows_the_limit_of_a_pop_consumer(sim: Simulation) -> None:
    async with sim.client() as mq:
        await send_job(mq, "pop")
        await mq.admin.set_retry_policy("workers", RetryPolicy(delays=NO_DELAY))
        async with consume(mq, "ordered pop", max_attempts=1000, invisible=5) as jobs:
            with trio.fail_after(30):
                while (job := await anext(jobs)).attempt < 18:
                    await job.retry()
        await sim.leader("broker-a").kill()
        await trio.sleep(10)  # the lease expires while no consumer is connected
        async with consume(mq, "ordered pop", max_attempts=1000) as jobs:
            assert [job.attempt for job in await jobs.receive()] == [19]


@pytest.mark.parametrize("kind", ["pop", "ordered pop"])
@one_node
async def test_a_consumer_of_dead_letters_has_its_own_limit(sim: Simulation, kind: str) -> None:
    async with sim.client() as mq:
        await send_job(mq, "pop")
        async with mq.pop("jobs", group="first", start=Start.FIRST) as jobs:
            await (await anext(jobs)).dead_letter()
        await mq.admin.set_retry_policy("workers", RetryPolicy(delays=NO_DELAY))
        deliveries = await attempts_until_dead(mq, kind, topic="%DLQ%first", max_attempts=25)
        assert 1 + deliveries == 25  # a dead letter keeps the count of its attempts


@one_node
async def test_an_app_sets_seventeen_attempts_for_an_existing_group(sim: Simulation) -> None:
    async with sim.client() as mq:
        await mq.admin.update_group("workers")
        await mq.admin._declare_retry_policy("workers", RetryPolicy(max_attempts=17))
        assert not (await mq.admin.retry_policy("workers")).has_default_limit


def test_a_default_limit_is_a_plain_number_and_outlasts_other_changes() -> None:
    assert msgspec.json.decode(msgspec.json.encode(RetryPolicy()), type=RetryPolicy).has_default_limit
    assert replace(RetryPolicy(), delays=NO_DELAY).has_default_limit
    assert not replace(RetryPolicy(), max_attempts=5).has_default_limit
