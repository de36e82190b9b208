"""Celery throughput for empty tasks with `acks_late`. Threads send the tasks while a prefork worker runs them.

Every send is confirmed, and the worker uses Celery's default prefetch. The worker and the sender each run this module
in their own process.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import psutil

from bench.peers.base import Processes, until

__all__ = ["open_worker"]

SENDERS = 8
PROCESSES = 2
_DRAINED_WITHIN_S = 30.0


def _app(url: str) -> Any:
    from celery import Celery
    from kombu import Exchange, Queue

    if url.startswith("trimq"):
        import trimq.celery  # noqa: F401  (registers trimq://)
    app = Celery("bench", broker=url)
    app.conf.update(
        task_acks_late=True,
        task_queues=[Queue("celery", Exchange("celery"), "celery", queue_arguments={"x-queue-type": "quorum"})],
        broker_transport_options={"confirm_publish": True},
        worker_enable_remote_control=False,
    )
    return app


def _work(url: str, done: str) -> None:
    app = _app(url)
    file = cache(lambda: os.open(done, os.O_WRONLY | os.O_APPEND))

    def empty() -> None:
        os.write(file(), b".")

    app.task(name="empty")(empty)
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    app.send_task("empty")  # signals that the worker is ready
    app.worker_main(["--quiet", "worker", "--concurrency", str(PROCESSES), *quiet])


def _cpu_s(worker: psutil.Process) -> float:
    return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in (worker, *worker.children()))


def _send(url: str, done: Path, worker: psutil.Process, seconds: float) -> dict[str, float]:
    """Send for half of `seconds`, and measure until the last task has run."""
    app = _app(url)

    def send_until(end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            app.send_task("empty")
            count += 1
        return count

    def run(duration_s: float) -> int:
        before, end = done.stat().st_size, time.monotonic() + duration_s
        count = sum(threads.map(send_until, [end] * SENDERS))
        while done.stat().st_size < before + count:
            if time.monotonic() > end + _DRAINED_WITHIN_S:
                sys.exit(f"the worker ran {done.stat().st_size - before} of {count} tasks")
            time.sleep(0.005)
        return count

    with ThreadPoolExecutor(SENDERS) as threads:
        run(0)  # opens the connections
        began, cpu_s = time.monotonic(), _cpu_s(worker)
        count = run(seconds / 2)
        elapsed, cpu_s = time.monotonic() - began, _cpu_s(worker) - cpu_s
    return {"per_second": count / elapsed, "messages": count, "client_cpu_ms": cpu_s * 1e3 / count}


@contextmanager
def open_worker(url: str) -> Iterator[list[object]]:
    """Start a worker. Yield the sender's module and arguments, to which the caller appends the duration."""
    with tempfile.TemporaryDirectory(prefix="trimq-bench-") as folder:
        done, running = Path(folder) / "done", Processes(Path(folder))
        done.touch()
        command = [sys.executable, "-m", __name__, "work", url, done]
        running.start("worker", command, env={"PYTHONPATH": str(Path(__file__).parents[1])})
        worker = psutil.Process(running.pids()["worker"])
        try:
            until("a Celery worker", lambda: done.stat().st_size > 0, running)
            yield [__name__, "send", url, done, worker.pid]
        finally:
            children = worker.children() if worker.is_running() else []
            running.stop()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["work", url, done]:
            _work(url, done)
        case ["send", url, done, pid, seconds]:
            print(json.dumps(_send(url, Path(done), psutil.Process(int(pid)), float(seconds))))
