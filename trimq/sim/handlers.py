"""Test that a message handler survives crashes and redelivery (`Simulation.deliver`).

    @simulate(seeds=200)
    async def test_each_order_is_billed_once(sim: Simulation) -> None:
        billed: dict[str, int] = {}

        async def bill(order: Received) -> None:
            billed[order.keys[0]] = int(order.body)

        await sim.deliver([Message(topic="orders", body=b"12", keys=["a"])], bill)
        assert billed == {"a": 12}

Delivery is *at least once*: if a worker crashes after processing a message but before acknowledging it, the message is
redelivered. Ordinary tests rarely hit that window. Here every seed hits it at least once. The seed also chooses further
crashes, at different messages and different awaits of the handler, and the moment at which a leader loses power.
"""

from __future__ import annotations

import asyncio  # noqa: TID251  # applications may have asyncio handlers
import inspect
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from types import coroutine
from typing import TYPE_CHECKING, Any, Literal, Protocol

import sniffio
import trio

from trimq.client.client import Client
from trimq.client.model import DeadLetter, Message, Received, Retry, Start, Suspend, Tag, raise_if_outcome

if TYPE_CHECKING:
    from trimq.sim.net import SimNetwork

__all__ = ["DeliveryRun", "Handler"]

Handler = Callable[[Received], Awaitable[object] | object]
Loop = Literal["trio", "asyncio"]

DEATHS_MAX = 3
"""Maximum number of worker crashes per seed."""
STEPS_MAX = 6
"""A worker crashes at one of the handler's first `STEPS_MAX` awaits, or after the handler returns."""
FAILURES_MAX = 3
"""The test fails once the handler has raised this many times for one message."""
SEND_S = 60.0
GROUP = "handlers"


class DeliveryWorld(Protocol):
    """The part of `Simulation` that `DeliveryRun` needs."""

    rng: random.Random
    net: SimNetwork

    @property
    def groups(self) -> Sequence[str]: ...

    def client(self, *, default_timeout: float) -> AbstractAsyncContextManager[Client]: ...

    def worker(self, number: int) -> tuple[str, AbstractAsyncContextManager[Client]]: ...

    def leader(self, group: str) -> Node | None: ...


class Node(Protocol):
    async def kill(self, *, power: bool) -> None: ...

    async def start(self) -> None: ...


class DeliveryRun:
    """One call of `Simulation.deliver`: a series of workers that crash, and one leader failover."""

    def __init__(
        self, sim: DeliveryWorld, messages: Sequence[Message], handler: Handler, *, loop: Loop, concurrency: int
    ) -> None:
        self._sim, self._handler = sim, handler
        # Copied, because the same object would be deduplicated as a retry under the next seed.
        self._messages = [replace(message) for message in messages]
        self._concurrency = concurrency
        self._runner = asyncio.Runner() if loop == "asyncio" else None
        rng = sim.rng
        places = rng.sample(range(1, len(messages) + 1), min(len(messages), rng.randint(1, DEATHS_MAX)))
        self._deaths: dict[int, float] = {place: rng.randint(1, STEPS_MAX) for place in places}
        """Handler call number -> number of awaits after which the worker crashes."""
        self._deaths[places[0]] = math.inf  # always crash once between the handler and the acknowledgement
        self._failover = rng.randint(1, len(messages))
        """Handler call number at which the leader loses power."""
        self._calls = self._running = 0
        self._failed: Counter[str] = Counter()
        self._given_up: Exception | None = None
        self._done: set[str] = set()
        self._progress = trio.Event()

    async def run(self) -> None:
        sim = self._sim
        async with sim.client(default_timeout=SEND_S) as mq, trio.open_nursery() as nursery:
            self._background = nursery
            nursery.start_soon(self._send, mq)
            workers = 0
            while len(self._done) < len(self._messages) or (await mq.admin.lag(GROUP)).messages:
                workers += 1
                await self._work(workers)
        if self._runner is not None:
            self._runner.close()

    async def _send(self, mq: Client) -> None:
        async with mq.producer() as producer, producer.stream() as stream:
            for message in self._messages:
                await stream.send(message)

    async def _work(self, number: int) -> None:
        """Run one worker until it crashes or all messages are handled."""
        sim = self._sim
        host, client = sim.worker(number)
        with trio.CancelScope() as incarnation:

            def die() -> None:
                if not incarnation.cancel_called:
                    sim.net.kill(host, dark=False)  # first, so that cleanup code cannot acknowledge anything
                    incarnation.cancel()

            topics = {message.topic: Tag() for message in self._messages}
            async with (
                client as mq,
                mq.subscribe(topics, group=GROUP, start=Start.FIRST) as consumer,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(partial(consumer.run, partial(self._handle, die), concurrency=self._concurrency))
                while len(self._done) < len(self._messages):
                    self._progress = trio.Event()
                    await self._progress.wait()
                    if self._given_up is not None:
                        raise self._given_up
                await trio.sleep(1)  # messages whose offsets a dead worker did not commit are redelivered
                while self._running:  # noqa: ASYNC110  (the next call starts a moment after one ends)
                    await trio.sleep(1)
                nursery.cancel_scope.cancel()

    async def _handle(self, die: Callable[[], None], message: Received) -> None:
        self._calls += 1
        steps = self._deaths.pop(self._calls, 0)
        if self._calls == self._failover:
            self._background.start_soon(self._lose_leader)
        self._running += 1
        try:
            await self._call(message, steps, die)
        except DeadLetter as response:
            await message.dead_letter(response.reason)
        except (Retry, Suspend):
            raise
        except Exception as error:
            self._failed[message.id] += 1
            if self._failed[message.id] == FAILURES_MAX and self._given_up is None:
                self._given_up = error
                self._progress.set()
            raise
        finally:
            self._running -= 1
        if steps:
            die()
            await trio.lowlevel.checkpoint()
        self._settle(message)

    def _settle(self, message: Received) -> None:
        self._done.add(message.id)
        self._progress.set()

    async def _call(self, message: Received, steps: float, die: Callable[[], None]) -> None:
        async def work() -> None:
            result = self._handler(message)
            raise_if_outcome(await result if inspect.isawaitable(result) else result)

        if self._runner is None:
            await _interrupted(work(), steps, die)
            return

        async def on_asyncio() -> None:
            task = asyncio.current_task()
            assert task is not None
            await _interrupted(work(), steps, task.cancel)

        name, sniffio.thread_local.name = sniffio.thread_local.name, "asyncio"
        try:
            self._runner.run(on_asyncio())  # simulated time is frozen meanwhile
        except asyncio.CancelledError:
            if not steps:
                raise
        finally:
            sniffio.thread_local.name = name

    async def _lose_leader(self) -> None:
        sim = self._sim
        victim = sim.leader(sim.groups[0])
        if victim is not None:
            await victim.kill(power=True)
            await trio.sleep(sim.rng.uniform(0.1, 1))
            await victim.start()


@coroutine
def _interrupted(
    work: Coroutine[Any, Any, None], steps: float, interrupt: Callable[[], object]
) -> Generator[Any, Any, None]:
    """Await `work`, and call `interrupt` when it suspends for the `steps`-th time."""
    send: Callable[[Any], Any] = work.send
    value: Any = None  # Any: passed between the coroutine and its event loop
    while True:
        try:
            trap = send(value)
        except StopIteration:
            return
        steps -= 1
        if not steps:
            interrupt()
        try:
            value, send = (yield trap), work.send
        except BaseException as error:
            value, send = error, work.throw
