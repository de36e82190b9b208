"""`sys.exit()` and Ctrl-C propagate through a client's `async with` block unchanged."""

from __future__ import annotations

import sys
from collections.abc import Callable

import anyio
import pytest

from tests.client.scripted import Cluster, client_of, run
from trimq import Received, Start, blocking, connect

Names = Callable[[str], str]
BACKENDS = pytest.mark.parametrize("backend", ["trio", "asyncio"])


def interrupted() -> None:
    raise KeyboardInterrupt


def exits() -> None:
    sys.exit(3)


@BACKENDS
@pytest.mark.parametrize(("leave", "error"), [(exits, SystemExit), (interrupted, KeyboardInterrupt)])
def test_leaving_the_block_raises_no_exception_group(
    backend: str, leave: Callable[[], None], error: type[BaseException]
) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        with pytest.raises(error):
            async with client_of(cluster) as mq, mq.producer() as producer, producer.stream(), mq.pull():
                leave()

    run(backend, body)


def test_an_exit_in_a_sibling_task_propagates_as_an_exit() -> None:
    async def leave() -> None:
        sys.exit(3)

    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        with pytest.raises(SystemExit, match="3"):
            async with client_of(cluster), anyio.create_task_group() as tasks:
                tasks.start_soon(leave)

    run("trio", body)


def test_a_thread_exits_with_its_own_status(namesrv: str) -> None:
    with pytest.raises(SystemExit) as caught, blocking.connect(namesrv) as mq, mq.producer():
        sys.exit(3)
    assert caught.value.code == 3


def test_a_handler_that_exits_ends_the_program_with_its_status(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")

    async def handle(_: Received) -> None:
        sys.exit(3)

    async def main() -> None:
        async with connect(namesrv) as mq, mq.subscribe(topic, group=fresh("g"), start=Start.FIRST) as consumer:
            await mq.send(topic, b"x")
            await consumer.run(handle)

    with pytest.raises(SystemExit) as caught:
        anyio.run(main, backend="trio")
    assert caught.value.code == 3


@BACKENDS
def test_a_consumer_in_the_background_commits_after_its_handler_exits(namesrv: str, fresh: Names, backend: str) -> None:
    topic, group = fresh("t"), fresh("g")

    async def main() -> None:
        async with connect(namesrv) as mq:
            await mq.send(topic, b"x")
            opening = mq.subscribe(topic, group=group, start=Start.FIRST, max_attempts=1)
            async with opening as consumer, anyio.create_task_group() as tasks:
                tasks.start_soon(consumer.run, lambda _: sys.exit(3))

    with pytest.raises(SystemExit, match="3"):
        anyio.run(main, backend=backend)
    with blocking.connect(namesrv) as mq:
        assert mq.admin.lag(group).messages == 0


@pytest.mark.parametrize("kind", ["subscribe", "pop"])
def test_a_blocking_handler_that_exits_leaves_the_client_able_to_close(namesrv: str, fresh: Names, kind: str) -> None:
    topic, group = fresh("t"), fresh("g")
    with blocking.connect(namesrv) as mq:
        mq.send(topic, b"x")
        opening = getattr(mq, kind)(topic, group=group, start=Start.FIRST, max_attempts=1)
        with pytest.raises(SystemExit, match="3"), opening as consumer:
            consumer.run(lambda _: sys.exit(3))
        assert mq.admin.lag(group).messages == 0


def test_an_interrupt_in_a_threads_loop_propagates(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")

    def main() -> None:
        with blocking.connect(namesrv) as mq, mq.subscribe(topic, group=fresh("g"), start=Start.FIRST) as consumer:
            mq.send(topic, b"x")
            for _ in consumer:
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        main()
