"""A Celery worker in a process of its own, whose tasks append to a file."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Consumer, Queue

import trimq.celery  # noqa: F401

ROOT = Path(__file__).resolve().parents[2]
WITHIN_S = 60


def until(holds: Callable[[], object], within_s: float = WITHIN_S) -> None:
    deadline = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def make_app(url: str, **settings: object) -> Celery:
    app = Celery("test", broker=url, set_as_current=False)
    app.conf.update(settings)
    return app


class Worker:
    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def log(self) -> str:
        return self._log.read_text()

    def is_ready(self) -> bool:
        assert self.process.poll() is None, self.log
        return " ready." in self.log

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def notes(folder: Path) -> list[str]:
    """Return the lines that the tasks of `worker_app` have written."""
    path = folder / "notes"
    return path.read_text().split() if path.exists() else []


@contextmanager
def running_worker(url: str, folder: Path, *options: str, name: str = "w", **environment: str) -> Iterator[Worker]:
    """Start a worker and wait until it is ready. It gets a warm shutdown at the end, unless it was killed."""
    command = [sys.executable, "-m", "celery", "-A", "tests.celery_transport.worker_app", "worker", "-l", "INFO"]
    environment = {**os.environ, "CELERY_BROKER_URL": url, "NOTES": str(folder / "notes"), **environment}
    log = folder / f"{name}.log"
    with (
        log.open("w") as out,
        subprocess.Popen(
            [*command, "-n", name, *options], cwd=ROOT, env=environment, stdout=out, stderr=out
        ) as process,
    ):
        worker = Worker(process, log)
        try:
            until(worker.is_ready)
            yield worker
            if process.returncode is None:
                process.terminate()
                assert process.wait(WITHIN_S) == 0
        except BaseException:
            print(worker.log)
            process.terminate()
            process.wait(WITHIN_S)
            raise
        finally:
            process.kill()


class Reader:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.got: list[Any] = []

    def take(self, count: int = 1) -> list[Any]:
        while len(self.got) < count:
            self.connection.drain_events(timeout=WITHIN_S)
        taken, self.got[:] = self.got[:count], self.got[count:]
        return taken

    def words(self, count: int = 1) -> list[Any]:
        """Acknowledge `count` tasks and return their first arguments."""
        words = []
        for _ in range(count):
            (message,) = self.take()
            message.ack()
            words.append(message.payload[0][0])
        return words

    def assert_idle(self, seconds: float = 0.3) -> None:
        with pytest.raises(TimeoutError):
            self.connection.drain_events(timeout=seconds)


@contextmanager
def reading(url: str, *queues: str | Queue, prefetch: int = 0, **options: Any) -> Iterator[Reader]:
    with Connection(url, transport_options=options) as connection:
        reader = Reader(connection)
        declared = [Queue(each) if isinstance(each, str) else each for each in queues or ["celery"]]
        with Consumer(connection, declared, on_message=reader.got.append, prefetch_count=prefetch):
            yield reader
