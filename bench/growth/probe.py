"""A broker that measures its own event loop: `python -m bench.growth.probe SOCKET -c a.conf`.

Each connection to the Unix socket sends `read` or `snapshot`, and receives a `Reading` as JSON.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import msgspec
import trio

import broker.__main__
from broker.config import BrokerConfig
from broker.env import Env
from broker.process import Broker, open_broker
from broker.replica import Replica


class Reading(NamedTuple):
    cpu_s: float
    """The CPU time of all threads since the process started."""
    stall_s: float
    """The longest pass of the event loop since the previous reading, in CPU time."""
    cause: str
    """The task that ran longest in that pass."""
    is_leader: bool


class _Stalls(trio.abc.Instrument):
    """Times the passes of the event loop, from one poll for I/O to the next."""

    def __init__(self) -> None:
        self.longest = self._longest_step = 0.0, ""
        self.counts_threads = False
        """Whether the worker threads count too, because they may hold the GIL."""
        self._began = time.thread_time(), time.process_time()
        self._step_began = 0.0
        self._has_collected = False
        gc.callbacks.append(self._collecting)

    def _collecting(self, phase: str, info: Mapping[str, int]) -> None:
        self._has_collected = True

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._step_began = time.perf_counter()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self._longest_step = max(self._longest_step, (time.perf_counter() - self._step_began, task.name))

    def before_io_wait(self, timeout: float) -> None:
        now, cause = (time.thread_time(), time.process_time()), self._longest_step[1]
        if self._has_collected:
            cause += ", with a garbage collection"
        self.longest = max(self.longest, (now[self.counts_threads] - self._began[self.counts_threads], cause))
        self._began, self._longest_step, self._has_collected = now, (0.0, ""), False


async def _snapshot(replica: Replica, stalls: _Stalls) -> None:
    async with trio.open_nursery() as nursery:
        stalls.counts_threads = True
        nursery.start_soon(replica.parts.store.snapshot)
        while nursery.child_tasks:  # noqa: ASYNC110  (a loop that sleeps would seem stalled)
            await trio.sleep(0.002)
        stalls.counts_threads = False


async def _respond(replica: Replica, stalls: _Stalls, stream: trio.SocketStream) -> None:
    if await stream.receive_some() == b"snapshot":
        await _snapshot(replica, stalls)
    longest, stalls.longest = stalls.longest, (0.0, "")
    await stream.send_all(msgspec.json.encode(Reading(time.process_time(), *longest, replica.ready)))


@asynccontextmanager
async def _open_probed(
    configs: Sequence[BrokerConfig], env: Env, beside: Mapping[str, int] | None
) -> AsyncIterator[Broker]:
    async with open_broker(configs, env, beside) as opened, trio.open_nursery() as nursery:
        trio.lowlevel.add_instrument(stalls := _Stalls())
        await trio.Path(sys.argv[1]).unlink(missing_ok=True)
        socket = trio.socket.socket(trio.socket.AF_UNIX)
        await socket.bind(sys.argv[1])
        socket.listen()
        respond = partial(_respond, opened.replicas[0], stalls)
        nursery.start_soon(trio.serve_listeners, respond, [trio.SocketListener(socket)])
        yield opened


if __name__ == "__main__":
    vars(broker.__main__)["open_broker"] = _open_probed
    broker.__main__.main(sys.argv[2:])
