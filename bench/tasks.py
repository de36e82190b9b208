"""The throughput of empty tasks, from the send until they have run, with each library of `bench.task_libraries`.

Every send is confirmed. The worker and the sender each run this module in their own process.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import psutil

from bench.peers.base import Processes
from bench.task_libraries import DONE, LIBRARIES, URL, Library

__all__ = ["open_worker"]

THREADS = 8
"""The most senders of a library whose sends block."""
_DRAINED_WITHIN_S = 30.0


def _cpu_s(worker: psutil.Process) -> float:
    return time.process_time() + sum(sum(each.cpu_times()[:2]) for each in (worker, *worker.children(recursive=True)))


async def _measure(library: Library, worker: psutil.Process, senders: int, seconds: float) -> dict[str, float]:
    """Send for half of `seconds`, and measure until the last task has run."""
    done = Path(os.environ[DONE])

    def send_blocking(send: Callable[[], object], end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            send()
            count += 1
        return count

    async def send_until(send: Callable[[], Awaitable[object]] | None, end: float) -> int:
        if send is None:
            assert library.send is not None
            return await asyncio.wrap_future(threads.submit(send_blocking, library.send, end))
        count = 0
        while not count or time.monotonic() < end:
            await send()
            count += 1
        return count

    def finished() -> int:
        return done.stat().st_size

    async def run(duration_s: float, senders: int) -> int:
        before, end = finished(), time.monotonic() + duration_s
        count = sum(await asyncio.gather(*(send_until(send, end) for _ in range(senders))))
        while finished() < before + count:
            if time.monotonic() > end + _DRAINED_WITHIN_S:
                sys.exit(f"the worker ran {finished() - before} of {count} tasks")
            await asyncio.sleep(0.005)
        return count

    senders = senders if library.sending else min(senders, THREADS)
    with ThreadPoolExecutor(senders) as threads:
        async with (library.sending or nullcontext)() as send:
            await run(0, 1)  # Celery cannot be imported by several threads at once
            await run(0, senders)  # opens the connections, and waits for the worker
            began, cpu_s = time.monotonic(), _cpu_s(worker)
            count = await run(seconds / 2, senders)
            elapsed, cpu_s = time.monotonic() - began, _cpu_s(worker) - cpu_s
    return {"per_second": count / elapsed, "messages": count, "client_cpu_ms": cpu_s * 1e3 / count}


@contextmanager
def open_worker(library: str, url: str) -> Iterator[list[object]]:
    """Start a worker. Yield the sender's module and arguments, to which the caller appends the senders and seconds."""
    with tempfile.TemporaryDirectory(prefix="trimq-bench-") as folder:
        done, running = Path(folder) / "done", Processes(Path(folder))
        done.touch()
        command = [sys.executable, "-m", __name__, "work", library, url, done]
        running.start("worker", command, env={"PYTHONPATH": str(Path(__file__).parents[1])})
        worker = psutil.Process(running.pids()["worker"])
        try:
            yield [__name__, "send", library, url, done, worker.pid]
        finally:
            children = worker.children(recursive=True) if worker.is_running() else []
            running.stop()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()


if __name__ == "__main__":
    role, name, os.environ[URL], os.environ[DONE], *rest = sys.argv[1:]
    if role == "work":
        LIBRARIES[name].work()
    else:
        print(
            json.dumps(
                asyncio.run(_measure(LIBRARIES[name], psutil.Process(int(rest[0])), int(rest[1]), float(rest[2])))
            )
        )
