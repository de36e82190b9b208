"""Plain functions as handlers and transaction checks."""

from __future__ import annotations

import asyncio  # noqa: TID251
import threading
from collections.abc import Callable

import anyio
import anyio.from_thread
import pytest

from trimq import Message, Outcome, Received, Start, connect
from trimq.standalone import BrokerThread

Names = Callable[[str], str]


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize(("kind", "ordered"), [("subscribe", False), ("subscribe", True), ("pop", False)])
def test_a_plain_handler_runs_once_in_a_thread(
    broker: BrokerThread, fresh: Names, caplog: pytest.LogCaptureFixture, backend: str, kind: str, ordered: bool
) -> None:
    topic, group = fresh("t"), fresh("g")
    calls: list[tuple[bytes, bool]] = []

    async def main() -> None:
        loop_thread = threading.current_thread()

        def handle(message: Received) -> None:
            calls.append((message.body, threading.current_thread() is loop_thread))
            if message.body == b"b":
                anyio.from_thread.run_sync(consumer.stop)

        async with connect(broker.namesrv) as mq:
            await mq.admin.create_topic(topic, queues=1)
            for body in ("a", "b"):
                await mq.send(topic, body)
            async with getattr(mq, kind)(topic, group=group, start=Start.FIRST, ordered=ordered) as consumer:
                with anyio.fail_after(60):
                    await consumer.run(handle, concurrency=1)

    anyio.run(main, backend=backend)
    assert calls == [(b"a", False), (b"b", False)]
    assert "handler failed" not in caplog.text


def test_a_plain_check_commits_and_a_lambda_is_awaited(broker: BrokerThread, fresh: Names) -> None:
    topic = fresh("t")
    bodies: list[bytes] = []

    async def main() -> None:
        async def handle(message: Received) -> None:
            bodies.append(message.body)
            consumer.stop()

        async with connect(broker.namesrv) as mq, mq.producer(fresh("p"), check=lambda _: Outcome.COMMIT) as producer:
            await mq.admin.create_topic(topic, queues=1)
            async with producer.transaction(Message(topic=topic, body=b"a")) as transaction:
                transaction.unknown()
            async with mq.subscribe(topic, group=fresh("g"), start=Start.FIRST) as consumer:
                with anyio.fail_after(60):
                    await consumer.run(lambda message: handle(message))

    anyio.run(main, backend="trio")
    assert bodies == [b"a"]


@pytest.mark.parametrize("kind", ["subscribe", "pop"])
def test_a_handler_that_awaits_a_cancelled_asyncio_task_has_failed(
    broker: BrokerThread, fresh: Names, kind: str
) -> None:
    topic, group = fresh("t"), fresh("g")

    async def handle(message: Received) -> None:
        task = asyncio.create_task(asyncio.sleep(60))
        task.cancel()
        await task

    async def main() -> list[str]:
        async with connect(broker.namesrv) as mq:
            await mq.admin.create_topic(topic, queues=1)
            await mq.send(topic, "a")
            opening = getattr(mq, kind)(topic, group=group, start=Start.FIRST, max_attempts=1)
            async with opening as consumer, anyio.create_task_group() as tasks, mq.admin.dead_letters(group) as letters:
                await tasks.start(consumer.run, handle)
                with anyio.fail_after(30):
                    while not (reasons := [letter.reason async for letter in letters.read()]):  # noqa: ASYNC110
                        await anyio.sleep(0.05)
                consumer.stop()
        return reasons

    assert anyio.run(main, backend="asyncio") == ["the handler raised CancelledError, but was not cancelled"]
