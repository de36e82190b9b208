"""An empty task in each library that `bench.tasks` measures, with a worker and a sender as its manual shows them."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache
from typing import Any, NamedTuple

__all__ = ["DONE", "LIBRARIES", "URL", "Library"]

URL, DONE = "BENCH_URL", "BENCH_DONE"
"""The environment variables with the broker's address, and the file to which each task appends a byte."""
CELERY_PROCESSES = 2

Send = Callable[[], Awaitable[object]]


class Library(NamedTuple):
    work: Callable[[], object]
    """Runs a worker with its default settings."""
    send: Callable[[], object] | None = None
    """For a library whose sends block."""
    sending: Callable[[], AbstractAsyncContextManager[Send]] | None = None


@cache
def _file() -> int:
    return os.open(os.environ[DONE], os.O_WRONLY | os.O_APPEND)


def empty() -> None:
    os.write(_file(), b".")


async def empty_async(*_: object) -> None:
    empty()


def _run(*arguments: str) -> None:
    os.execv(sys.executable, [sys.executable, "-m", *arguments])


@cache
def _celery() -> Any:
    from celery import Celery
    from kombu import Exchange, Queue

    if os.environ[URL].startswith("trimq"):
        import trimq.celery  # noqa: F401  (registers trimq://)
    app = Celery("bench", broker=os.environ[URL])
    app.conf.update(
        task_acks_late=True,
        task_queues=[Queue("celery", Exchange("celery"), "celery", queue_arguments={"x-queue-type": "quorum"})],
        broker_transport_options={"confirm_publish": True},
        worker_enable_remote_control=False,
    )
    app.task(name="empty")(empty)
    return app


def _work_celery() -> None:
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    _celery().worker_main(["--quiet", "worker", "--concurrency", str(CELERY_PROCESSES), *quiet])


@cache
def _trimq() -> tuple[Any, Any]:
    from trimq.app import App

    async def empty_task() -> None:
        empty()

    app = App(os.environ[URL])
    return app, app.task(empty_task)


@asynccontextmanager
async def _sending_trimq() -> AsyncIterator[Send]:
    app, task = _trimq()
    async with app.sending():
        yield task.send


@cache
def _dramatiq() -> Any:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=os.environ[URL]))
    return dramatiq.actor(empty)


@cache
def _taskiq() -> Any:
    from taskiq_redis import RedisStreamBroker  # the one that acknowledges

    return RedisStreamBroker(os.environ[URL]).task("empty")(empty_async)


@asynccontextmanager
async def _sending_taskiq() -> AsyncIterator[Send]:
    await _taskiq().broker.startup()
    yield _taskiq().kiq


def _work_arq() -> None:
    from arq.connections import RedisSettings
    from arq.worker import Worker, func

    asyncio.set_event_loop(asyncio.new_event_loop())
    Worker(
        [func(empty_async, name="empty", keep_result=0)], redis_settings=RedisSettings.from_dsn(os.environ[URL])
    ).run()


@asynccontextmanager
async def _sending_arq() -> AsyncIterator[Send]:
    from arq.connections import RedisSettings, create_pool

    pool = await create_pool(RedisSettings.from_dsn(os.environ[URL]))
    yield lambda: pool.enqueue_job("empty")


def __getattr__(name: str) -> object:
    """Give the workers' command lines their applications, without importing the other libraries."""
    match name:
        case "trimq_app":
            return _trimq()[0]
        case "dramatiq_broker":
            return _dramatiq().broker
        case "taskiq_broker":
            return _taskiq().broker
    raise AttributeError(name)


LIBRARIES: Mapping[str, Library] = {
    "celery": Library(_work_celery, send=lambda: _celery().send_task("empty")),
    "trimq": Library(lambda: _run("trimq", "run", f"{__name__}:trimq_app"), sending=_sending_trimq),
    "dramatiq": Library(lambda: _run("dramatiq", f"{__name__}:dramatiq_broker"), send=lambda: _dramatiq().send()),
    "taskiq": Library(lambda: _run("taskiq", "worker", f"{__name__}:taskiq_broker"), sending=_sending_taskiq),
    "arq": Library(_work_arq, sending=_sending_arq),
}
