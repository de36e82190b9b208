"""Pop consumers against a real broker, under Trio and asyncio, and from threads."""

from __future__ import annotations

import threading
from collections import Counter
from datetime import timedelta

import anyio
import pytest

import trimq
from tests.client.helpers.with_broker import BACKENDS, Names, run, until
from trimq import blocking
from trimq.client.pop_api import PopApi
from trimq.client.pop_lease import PopLease, owner_of
from trimq.errors import BadRequest
from trimq.standalone import BrokerThread


@BACKENDS
def test_run_extends_the_lease_of_a_running_handler(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        attempts = []

        async def outlast_an_extension(job: trimq.Received) -> None:
            first = owner_of(job).handle
            await until(lambda: owner_of(job).handle != first)
            attempts.append(job.attempt)
            jobs.stop()

        async with trimq.connect(namesrv) as mq, mq.pop(topic, group=group, invisible=6) as jobs:
            await mq.send(topic, b"job")
            await jobs.run(outlast_an_extension)
            assert attempts == [1]
            assert (await mq.admin.lag(group)).messages == 0

    run(backend, body)


@BACKENDS
def test_consumers_share_one_queue_and_nothing_comes_twice(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        seen: Counter[bytes] = Counter()
        workers: set[int] = set()
        async with trimq.connect(namesrv) as mq:
            await mq.admin.create_topic(topic, queues=1)
            async with anyio.create_task_group() as nursery:

                async def work(number: int) -> None:
                    async with trimq.connect(namesrv) as mine, mine.pop(topic, group=group) as jobs:
                        async for job in jobs:
                            async with job:
                                seen[job.body] += 1
                                workers.add(number)
                                await anyio.sleep(0.005)

                for number in range(5):
                    nursery.start_soon(work, number)
                async with mq.producer() as producer, producer.stream() as stream:
                    for number in range(100):
                        await stream.send(trimq.Message(topic=topic, body=b"%d" % number))
                await until(lambda: len(seen) == 100)
                await anyio.sleep(0.2)
                nursery.cancel_scope.cancel()
            assert set(seen.values()) == {1}
            assert len(workers) == 5
            assert (await mq.admin.lag(group)).messages == 0

    run(backend, body)


@BACKENDS
def test_a_failed_job_comes_back_and_at_last_is_a_dead_letter(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        attempts: list[tuple[bytes, int, str]] = []
        async with trimq.connect(namesrv) as mq:
            async with mq.pop(topic, group=group, max_attempts=3) as jobs:
                await mq.send(topic, b"bad", tag="x", keys=["k"])
                await mq.send(topic, b"poison")
                async for job in jobs:
                    async with job:
                        attempts.append((job.body, job.attempt, job.topic))
                        assert job.body == b"poison" or (job.tag, job.keys) == ("x", ("k",))
                        if job.body == b"poison":
                            raise trimq.DeadLetter("no good")
                        raise trimq.Retry(after=timedelta(milliseconds=50))
                    if len(attempts) == 4:
                        break
            async with mq.pull() as reader:
                dead = [message.body async for message in reader.iterate(f"%DLQ%{group}")]
        assert sorted(attempts) == [(b"bad", 1, topic), (b"bad", 2, topic), (b"bad", 3, topic), (b"poison", 1, topic)]
        assert sorted(dead) == [b"bad", b"poison"]

    run(backend, body)


@BACKENDS
def test_a_cancelled_message_is_redelivered_after_its_invisible_time(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        async with trimq.connect(namesrv) as mq, mq.pop(topic, group=group, invisible=2) as jobs:
            await mq.send(topic, b"job")
            with anyio.CancelScope() as scope:
                async with await anext(jobs):
                    scope.cancel()
                    await anyio.sleep_forever()
            async with await anext(jobs) as job:
                assert (job.body, job.attempt) == (b"job", 2)

    run(backend, body)


@BACKENDS
def test_ordered_jobs_of_a_queue_come_in_order_through_failures(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        seen: dict[str, list[int]] = {key: [] for key in "abc"}
        failed: set[bytes] = set()

        async def handle(job: trimq.Received) -> None:
            if job.body.endswith(b"7") and job.body not in failed:
                failed.add(job.body)
                raise trimq.Retry(after=timedelta(milliseconds=20))
            seen[job.order_key or ""].append(int(job.body))

        async with trimq.connect(namesrv) as mq, trimq.connect(namesrv) as other:
            await mq.admin.create_topic(topic, queues=3)
            async with (
                anyio.create_task_group() as nursery,
                mq.pop(topic, group=group, ordered=True) as one,
                other.pop(topic, group=group, ordered=True) as two,
            ):
                async with mq.producer() as producer, producer.stream() as stream:
                    for number in range(60):
                        key = "abc"[number % 3]
                        await stream.send(trimq.Message(topic=topic, body=b"%d" % number, order_key=key))
                await nursery.start(one.run, handle)
                await nursery.start(two.run, handle)
                await until(lambda: sum(map(len, seen.values())) == 60, 20)
        assert seen == {key: list(range(start, 60, 3)) for start, key in enumerate("abc")}
        assert failed

    run(backend, body)


def test_threads_pop_too(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("jobs"), fresh("workers")
    with blocking.connect(namesrv) as mq, mq.pop(topic, group=group, invisible=5) as jobs:
        for number in range(4):
            mq.send(topic, b"%d" % number)
        seen: list[bytes] = []
        while len(seen) < 3 and (job := jobs.poll()) is not None:
            with job:
                job.extend(timedelta(seconds=20))
                seen.append(job.body)
        rest = jobs.receive(max=5, wait=5)
        for each in rest:
            each.ack()
        assert sorted(seen + [each.body for each in rest]) == [b"0", b"1", b"2", b"3"]
        assert jobs.poll(timeout=0.1) is None


@pytest.mark.parametrize("kind", ["pop", "subscribe"])
def test_polls_with_a_timeout_of_zero_get_every_message(namesrv: str, fresh: Names, kind: str) -> None:
    topic, seen = fresh("jobs"), []
    with blocking.connect(namesrv) as mq, getattr(mq, kind)(topic, group=fresh("workers")) as jobs:
        for number in range(4):
            mq.send(topic, b"%d" % number)
        for _ in range(4_000):
            if job := jobs.poll(timeout=0):
                with job:
                    seen.append((job.body, job.attempt))
            if len(seen) == 4:
                break
    assert sorted(seen) == [(b"%d" % number, 1) for number in range(4)]


def test_a_poll_waits_for_its_response_after_a_missed_message(namesrv: str, fresh: Names, monkeypatch) -> None:
    topic, pop, release, released = fresh("jobs"), PopApi.pop, PopLease.give_back, threading.Event()

    async def distant(*args, **options):
        found = await pop(*args, **options)
        await anyio.sleep(0.2)
        return found

    async def noting(*args, **options):
        await release(*args, **options)
        released.set()

    monkeypatch.setattr(PopApi, "pop", distant)
    monkeypatch.setattr(PopLease, "give_back", noting)
    monkeypatch.setattr("trimq.client.pop_consumer.ROUND_TRIP_S", 30)  # for a busy machine
    with blocking.connect(namesrv) as mq, mq.pop(topic, group=fresh("workers")) as jobs:
        mq.send(topic, b"x")
        for _ in range(10):
            if (job := jobs.poll(timeout=0)) is not None:
                break
            released.wait(3)
            released.clear()
        assert (job.body, job.attempt) == (b"x", 1)
        job.ack()


@pytest.mark.parametrize("wrong", [{"invisible": 0.0}, {"invisible": 1e6}, {"max_attempts": 0}])
def test_invalid_arguments(namesrv: str, fresh: Names, wrong: dict[str, float]) -> None:
    async def body() -> None:
        async with trimq.connect(namesrv) as mq:
            with pytest.raises(BadRequest):
                async with mq.pop("t", group="g", **wrong):  # type: ignore[arg-type]  # deliberately invalid
                    pass

    anyio.run(body)


@BACKENDS
def test_a_consumer_reports_why_it_gets_no_more_messages(
    backend: str, namesrv: str, fresh: Names, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("broker.consuming.pop.selector.IN_FLIGHT_MAX", 3)
    monkeypatch.setattr("trimq.client.pop_consumer.HOLD_S", 0.2)

    def warnings() -> list[str]:
        return [each.getMessage() for each in caplog.records if each.name == "trimq.client.pop_api"]

    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        async with trimq.connect(namesrv) as mq:
            await mq.admin.create_topic(topic, queues=1)
            async with mq.pop(topic, group=group) as jobs:
                for _ in range(5):
                    await mq.send(topic, b"job")
                held = [await anext(jobs) for _ in range(3)]
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(anext, jobs)
                    await until(lambda: bool(warnings()))
                    await anyio.sleep(0.5)
                    assert len(warnings()) == 1
                    await held[0].ack()

    run(backend, body)


@BACKENDS
def test_a_closed_consumer_takes_no_messages_sent_afterwards(backend: str, namesrv: str, fresh: Names) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        async with trimq.connect(namesrv) as mq:
            async with mq.pop(topic, group=group) as jobs:
                assert await jobs.receive(wait=0.3) == []
            await mq.send(topic, b"job")
            async with mq.pop(topic, group=group) as jobs:
                (job,) = await jobs.receive(wait=5)
                assert job.body == b"job"
                await job.ack()

    run(backend, body)


@pytest.mark.parametrize("deleted", ["topic", "group"])
def test_a_worker_outlives_a_deletion(
    deleted: str, broker: BrokerThread, fresh: Names, caplog: pytest.LogCaptureFixture
) -> None:
    async def body() -> None:
        topic, group = fresh("jobs"), fresh("workers")
        held: list[bytes] = []
        gone = anyio.Event()

        async def handle(job: trimq.Received) -> None:
            held.append(job.body)
            await gone.wait()
            if job.body == b"retry":
                raise trimq.Retry(after=timedelta(seconds=30))
            if job.body == b"dead":
                raise trimq.DeadLetter("no good")

        async with trimq.connect(broker.namesrv) as mq:
            await mq.admin.create_topic(topic, queues=1)
            for each in ("done", "done", "done", "retry", "dead"):
                await mq.send(topic, each)
            async with mq.pop(topic, group=group, start=trimq.Start.FIRST) as jobs, anyio.create_task_group() as tasks:
                by_hand = await anext(jobs)
                await tasks.start(jobs.run, handle)
                await until(lambda: len(held) == 4)
                jobs.stop()  # another pop would create the group again
                await (mq.admin.delete_topic(topic) if deleted == "topic" else mq.admin.delete_group(group))
                assert not await by_hand.ack()
                gone.set()

    run("trio", body)
    assert "topic or consumer group was deleted" in caplog.text
    assert "too late" not in caplog.text
