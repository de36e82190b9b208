"""What push and pop consumers share: the messages that wait for a handler, and the tasks that run handlers."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from contextlib import suppress
from math import inf
from typing import Generic, TypeVar

import anyio
import anyio.abc

from trimq.client.model import Received
from trimq.client.time_limit import TimeLimit
from trimq.client.timing import EventLoop, Waitable, cancellation_test
from trimq.client.unawaited import as_handler
from trimq.errors import BadRequest, TrimqError
from trimq.message.retry import Failure

__all__ = ["CLOSE_GRACE_S", "InProcess", "ReadyQueue", "check_concurrency", "run_handlers"]

CLOSE_GRACE_S = 5.0
"""How long a closing consumer waits for the messages that are being processed."""

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


def check_concurrency(concurrency: int) -> None:
    """Raise `BadRequest` if `concurrency` is less than 1."""
    if concurrency < 1:
        raise BadRequest(f"concurrency must be at least 1, got {concurrency}")


async def run_handlers(
    messages: AsyncIterator[Received],
    handler: Callable[[Received], object],
    *,
    concurrency: int,
    timeout: float = inf,
    task_status: anyio.abc.TaskStatus[None],
) -> None:
    """Call `handler` inside the block of each message, up to `concurrency` at a time, until `messages` ends.

    A call that takes more than `timeout` seconds fails; see `trimq.client.time_limit`.
    """
    handle = as_handler(handler, concurrency)
    limit = TimeLimit(timeout)
    working = concurrency
    exits: list[SystemExit] = []
    watching, cancelled = anyio.CancelScope(), anyio.get_cancelled_exc_class()
    is_being_cancelled = cancellation_test()

    async def worker() -> None:
        nonlocal working
        with limit.timer() as timer:
            async for message in messages:
                async with message:
                    try:
                        if timeout == inf:
                            await handle(message)
                        else:
                            with timer.of(message):
                                await handle(message)
                    except SystemExit:  # otherwise the message would end every worker in turn
                        with anyio.move_on_after(CLOSE_GRACE_S, shield=True), suppress(TrimqError):
                            await message._fail(Failure("the handler called sys.exit()"))
                        raise
                    except cancelled as error:
                        if is_being_cancelled():
                            raise
                        raise RuntimeError("the handler raised CancelledError, but was not cancelled") from error
        working -= 1
        if not working:
            watching.cancel()

    async def work_until_exit() -> None:
        try:
            await worker()
        except SystemExit as exiting:  # under asyncio, a task that raises it stops the event loop
            exits.append(exiting)
            tasks.cancel_scope.cancel()

    async def watch() -> None:
        with watching:
            await limit.enforce(tasks)

    async with anyio.create_task_group() as tasks:
        for _ in range(concurrency):
            tasks.start_soon(work_until_exit)
        if timeout != inf:
            tasks.start_soon(watch)
        task_status.started()
    if exits:
        raise BaseExceptionGroup("a handler exited", exits)


class InProcess(Generic[K, V]):
    """The messages whose blocks are currently running."""

    def __init__(self) -> None:
        self.held: dict[K, V] = {}
        self._quiet = anyio.Event()

    def enter(self, key: K, value: V) -> None:
        self.held[key] = value

    def leave(self, key: K) -> None:
        self.held.pop(key, None)
        if not self.held:
            self._quiet.set()

    @property
    def was_used(self) -> bool:
        """Whether a block was ever entered."""
        return bool(self.held) or self._quiet.is_set()

    async def wait_finished(self) -> None:
        """Wait up to `CLOSE_GRACE_S` for them, even if cancelled: one may be in a thread or being acknowledged."""
        with anyio.move_on_after(CLOSE_GRACE_S, shield=True):
            while self.held:
                self._quiet = anyio.Event()
                await self._quiet.wait()


class ReadyQueue:
    """A queue of messages that are ready for delivery. It wakes one waiter per message."""

    def __init__(self, on_rest: Callable[[], None] = lambda: None) -> None:
        """`on_rest` is called whenever `demand` ends."""
        self.ready: deque[Received] = deque()
        """The messages, in delivery order."""
        self.demand = anyio.Event()
        """Set while a task is waiting, for fetching on demand. It is replaced when the last waiter leaves."""
        self._on_rest = on_rest
        self._low_water = 0
        self.closed = False
        self._waiters: deque[Waitable] = deque()
        self._loop = EventLoop()

    @property
    def waiting(self) -> int:
        """The number of tasks that are waiting for a message."""
        return len(self._waiters)

    async def take(self) -> Received:
        """Return the next message. Raise `StopAsyncIteration` if the queue is empty and closed."""
        while not self.ready:
            if self.closed:
                raise StopAsyncIteration
            await self._wait()
        if len(self.ready) <= self._low_water:
            self.demand.set()
        message = self.ready.popleft()
        if message.attempt > 1:
            message._report_recovery()
        return message

    def set_low_water(self, count: int) -> None:
        """Make `take` also set `demand` when it leaves fewer than `count` messages."""
        self._low_water = count
        self._note_rest()

    def offer(self, messages: Sequence[Received]) -> None:
        """Append messages to the queue."""
        self.ready.extend(messages)
        self._wake(len(messages))

    def offer_first(self, message: Received) -> bool:
        """Put a message at the front of the queue. Return False if the queue is closed."""
        if self.closed:
            return False
        self.ready.appendleft(message)
        self._wake(1)
        return True

    def keep(self, wanted: Callable[[Received], bool]) -> None:
        """Discard the messages for which `wanted` is false."""
        self.ready = deque(message for message in self.ready if wanted(message))

    def close(self) -> None:
        """Close the queue and wake all waiters."""
        self.closed = True
        while self._waiters:
            self._waiters.popleft().set()

    def _wake(self, count: int) -> None:
        for _ in range(min(count, len(self._waiters))):
            self._waiters.popleft().set()
        self._note_rest()

    def _note_rest(self) -> None:
        """Reset `demand` if no task is waiting. An unset event is kept, since fetchers may be waiting on it."""
        if not self._waiters and self.demand.is_set():
            self.demand = anyio.Event()
            self._on_rest()

    async def _wait(self) -> None:
        self._loop.require_current()
        event = self._loop.sleeper()
        self._waiters.append(event)
        self.demand.set()
        try:
            await event.wait()
        except BaseException:
            if event in self._waiters:
                self._waiters.remove(event)
                self._note_rest()
            elif self.ready and self._waiters:
                self._waiters.popleft().set()  # the wake-up was meant for a message: pass it on
            raise
