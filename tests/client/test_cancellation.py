"""Finished messages stay finished when the whole client is cancelled."""

from __future__ import annotations

import asyncio  # noqa: TID251  (native cancellation is under test)
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import anyio
import pytest

from trimq import Start, blocking, connect
from trimq.client.timing import open_background
from trimq.standalone import BrokerThread

Names = Callable[[str], str]
CANCELLATIONS = pytest.mark.parametrize(("backend", "native"), [("trio", False), ("asyncio", False), ("asyncio", True)])


def fill(namesrv: str, topic: str) -> None:
    with blocking.connect(namesrv) as mq:
        mq.admin.create_topic(topic, queues=1)
        for body in ("a", "b", "c"):
            mq.send(topic, body)


def committed(namesrv: str, topic: str, group: str) -> int | None:
    with blocking.connect(namesrv) as mq, mq.pull(group=group) as reader:
        return reader.committed(reader.queues(topic)[0])


def cancel(scope: anyio.CancelScope, native: bool) -> None:
    if native:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
    else:
        scope.cancel()


@CANCELLATIONS
@pytest.mark.parametrize("ordered", [False, True])
def test_cancelling_commits_offsets(
    broker: BrokerThread, fresh: Names, backend: str, native: bool, ordered: bool
) -> None:
    topic, group = fresh("t"), fresh("g")
    fill(broker.namesrv, topic)

    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with (
                connect(broker.namesrv) as mq,
                mq.subscribe(topic, group=group, start=Start.FIRST, ordered=ordered) as consumer,
            ):
                async for message in consumer:
                    async with message:
                        if message.body == b"c":
                            cancel(scope, native)
                            await anyio.sleep_forever()

    if native:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
    else:
        anyio.run(main, backend=backend)
    assert committed(broker.namesrv, topic, group) == 2, "the interrupted message is not committed"


@CANCELLATIONS
def test_cancelling_sends_a_pending_pop_ack(broker: BrokerThread, fresh: Names, backend: str, native: bool) -> None:
    topic, group = fresh("t"), fresh("g")
    fill(broker.namesrv, topic)

    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with (
                connect(broker.namesrv) as mq,
                mq.pop(topic, group=group, start=Start.FIRST, ordered=True, invisible=600) as consumer,
            ):
                async for message in consumer:
                    async with message:
                        cancel(scope, native)

    if native:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
    else:
        anyio.run(main, backend=backend)
    with blocking.connect(broker.namesrv) as mq, mq.pop(topic, group=group, ordered=True) as consumer:
        following = consumer.poll(timeout=10)
        assert following is not None, "an unacknowledged message blocks its ordered queue"
        assert following.body == b"b"


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_connecting_in_a_cancelled_scope_ends(broker: BrokerThread, backend: str) -> None:
    async def main() -> bool:
        with anyio.CancelScope() as scope:
            scope.cancel()
            async with connect(broker.namesrv):
                await anyio.sleep_forever()
        return scope.cancelled_caught

    assert anyio.run(main, backend=backend)


@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGINT])
def test_the_consume_command_commits_on_a_signal(broker: BrokerThread, fresh: Names, stop: signal.Signals) -> None:
    topic, group = fresh("t"), fresh("g")
    fill(broker.namesrv, topic)
    command = [
        str(Path(sys.executable).with_name("trimq")),
        "consume",
        topic,
        "-n",
        broker.namesrv,
        "-g",
        group,
        "--from",
        "first",
    ]
    # A shell starts background jobs with SIGINT ignored, and children inherit that.
    interruptible = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, preexec_fn=interruptible) as process:
        try:
            assert process.stdout is not None
            assert [process.stdout.readline().split()[-1] for _ in range(3)] == ["a", "b", "c"]
            process.send_signal(stop)
            assert process.wait(30) == (130 if stop is signal.SIGINT else -signal.SIGTERM)
        finally:
            process.kill()
    assert committed(broker.namesrv, topic, group) == 3


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_background_tasks_do_not_inherit_the_deadline_of_their_block(backend: str) -> None:
    async def report(*, task_status: anyio.abc.TaskStatus[None]) -> None:
        task_status.started()
        await anyio.lowlevel.checkpoint()
        deadlines.append(anyio.current_effective_deadline())
        await anyio.sleep_forever()

    async def main() -> None:
        with anyio.move_on_after(3600) as scope:
            async with open_background() as tasks:
                await tasks.start(report)
                await anyio.wait_all_tasks_blocked()
                scope.cancel()
                await anyio.sleep_forever()

    deadlines: list[float] = []
    anyio.run(main, backend=backend)
    assert deadlines == [float("inf")]
