"""Between the readers, which bring messages, and the handlers: what was read and is not finished.

How far readers may read ahead is decided here (`Limits`), so is what is offered next: with `ordered` one message per
queue at a time. A message that was not processed goes back to the brokers, or is offered again in its place.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Generic, TypeVar

import anyio
import anyio.abc

from trimq.client.callbacks import as_async
from trimq.client.connection import Instance
from trimq.client.encoding import DELAY_LEVELS_S, delay_level
from trimq.client.model import Queue, Received
from trimq.client.operator_questions import Running
from trimq.client.options import PushOptions
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.request_reply import send_reply
from trimq.client.retries import Retries, after_last_attempt
from trimq.client.timing import EventLoop
from trimq.errors import BadRequest, TrimqError
from trimq.logs import library_log
from trimq.message.retry import Failure

__all__ = ["HandlerQueue", "InProcess", "Offered", "check_concurrency", "run_handlers"]

log = library_log(__name__)

CLOSE_GRACE_S = 5.0
"""How long leaving a consumer's block waits for messages that are being processed."""

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


def check_concurrency(concurrency: int) -> None:
    """Raises `BadRequest`."""
    if concurrency < 1:
        raise BadRequest(f"concurrency={concurrency}: at least one handler has to run")


async def run_handlers(
    messages: AsyncIterator[Received],
    handler: Callable[[Received], object],
    *,
    concurrency: int,
    task_status: anyio.abc.TaskStatus[None],
) -> None:
    """Call `handler` for every message in its block, up to `concurrency` at a time, until there are no more."""
    handle = as_async(handler, concurrency)

    async def worker() -> None:
        async for message in messages:
            async with message:
                await handle(message)

    async with anyio.create_task_group() as tasks:
        for _ in range(concurrency):
            tasks.start_soon(worker)
        task_status.started()


class InProcess(Generic[K, V]):
    """What is in a message's block now."""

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

    async def let_end(self) -> None:
        """Wait a little for them, even when cancelled: one may be in a thread, or sending its acknowledgement."""
        if self.held:
            self._quiet = anyio.Event()
            with anyio.move_on_after(CLOSE_GRACE_S, shield=True):
                await self._quiet.wait()


class Offered:
    """A queue that wakes one waiter per message."""

    def __init__(self) -> None:
        self.ready: deque[Received] = deque()
        """In the order in which they are handed out."""
        self.demand = anyio.Event()
        """Set while somebody waits, for those who fetch messages only then. Replaced when nobody waits any more."""
        self._low_water = 0
        self.closed = False
        self._waiters: deque[anyio.Event] = deque()

    @property
    def waiting(self) -> int:
        """Tasks that wait for a message."""
        return len(self._waiters)

    async def take(self) -> Received:
        """The next message. Raises `StopAsyncIteration` when there is none and none will come."""
        while not self.ready:
            if self.closed:
                raise StopAsyncIteration
            await self._wait()
        if len(self.ready) <= self._low_water:
            self.demand.set()
        return self.ready.popleft()

    def set_low_water(self, count: int) -> None:
        """From now on, taking a message also sets `demand` if fewer than `count` are left."""
        self._low_water = count
        self._note_rest()

    def offer(self, messages: Sequence[Received]) -> None:
        """Hand out these behind all others."""
        self.ready.extend(messages)
        self._wake(len(messages))

    def offer_first(self, message: Received) -> bool:
        """Hand out this one ahead of all others; False when nothing is handed out any more."""
        if self.closed:
            return False
        self.ready.appendleft(message)
        self._wake(1)
        return True

    def keep(self, wanted: Callable[[Received], bool]) -> None:
        """Forget the others."""
        self.ready = deque(message for message in self.ready if wanted(message))

    def close(self) -> None:
        """No new messages from here on; whoever waits is told."""
        self.closed = True
        while self._waiters:
            self._waiters.popleft().set()

    def _wake(self, count: int) -> None:
        for _ in range(min(count, len(self._waiters))):
            self._waiters.popleft().set()
        self._note_rest()

    def _note_rest(self) -> None:
        """Nobody waits any more? (An event that is not set yet may have fetchers waiting: it stays.)"""
        if not self._waiters and self.demand.is_set():
            self.demand = anyio.Event()

    async def _wait(self) -> None:
        event = anyio.Event()
        self._waiters.append(event)
        self.demand.set()
        try:
            await event.wait()
        except BaseException:
            if not event.is_set():
                self._waiters.remove(event)
                self._note_rest()
            elif self.ready and self._waiters:
                self._waiters.popleft().set()  # the wake-up was meant for a message: pass it on
            raise


QUEUE_CAPACITY_MIN = 8
"""Messages that each queue may read ahead, however many queues share the prefetch."""

REDELIVER_S = 1.0
"""After the broker did not take a failed message back."""
UNACKNOWLEDGED_S = 30.0
"""A program that has taken its first message, and does nothing about it for so long, is told how to acknowledge."""
RETRY_MAX = timedelta(seconds=DELAY_LEVELS_S[-1])
"""A message that is handed back waits in a delay level."""


class HandlerQueue:
    """The `Sink` of a push consumer's readers. `readers`: those of the queues that are held now."""

    def __init__(
        self,
        instance: Instance,
        options: PushOptions,
        readers: Mapping[Queue, Reader],
        running: Running,
        tasks: anyio.abc.TaskGroup,
    ) -> None:
        self.offered = Offered()
        self.in_process: InProcess[tuple[QueueLease, int], tuple[Received, float]] = InProcess()
        """(holding, offset) → the message in a handler, and since when."""
        self._instance = instance
        self._options = options
        self._limits = options.limits
        self._readers = readers
        self._running = running
        self._retries = Retries(instance, options)
        self._tasks = tasks
        self._settled = anyio.Event()
        self._now = EventLoop().now
        self._bytes_held = 0
        self._paused: set[Queue] = set()
        self._first: Received | None = None
        """The first message that came, while it is open whether the program acknowledges."""
        self._any_came = False

    # For the consumer

    def pause(self, queues: Iterable[Queue]) -> None:
        """Stop reading these queues."""
        self._paused.update(queues)
        for queue, reader in self._readers.items():
            if queue in self._paused:
                reader.interrupt()

    def resume(self, queues: Iterable[Queue]) -> None:
        """Undo `pause`, for these queues or (none named) for all."""
        self._paused.difference_update(tuple(queues) or tuple(self._paused))
        self._nudge_all()

    def rebalanced(self, lost: Iterable[Queue]) -> None:
        """Queues came or went: the others have another share of the room."""
        self._paused.difference_update(lost)
        self._nudge_all()

    def stop(self) -> None:
        """Read nothing more and hand out nothing more; iterations end."""
        self.offered.ready.clear()
        for reader in self._readers.values():
            reader.scope.cancel()
        self.offered.close()

    def warn_unacknowledged(self) -> None:
        """Say once that the program has taken a message and knows nothing of acknowledging, if that is so."""
        first, self._first = self._first, None
        if first is None or self.in_process.was_used or self.offered.closed or first in self.offered.ready:
            return
        process = _holding(first).process
        if not process.dropped and not process.is_finished(first.offset):
            log.warning(
                "messages are taken and not acknowledged, so they come again and the consumer soon stands still:"
                " handle each in `async with message:` (blocking: `with message:`), or call its ack()",
                extra={"topic": first.topic, "group": self._options.group},
            )

    async def _watch_first(self) -> None:
        await anyio.sleep(UNACKNOWLEDGED_S)
        self.warn_unacknowledged()

    def _nudge_all(self) -> None:
        for reader in self._readers.values():
            reader.nudge()

    # For the readers

    def _share(self) -> int:
        return max(self._limits.messages // max(len(self._readers), 1), QUEUE_CAPACITY_MIN)

    def capacity(self, reader: Reader) -> int:
        return self._share() - len(reader.process)

    def has_capacity(self, reader: Reader) -> bool:
        # Half of the share must be free: many small reads would cost more than they bring.
        return (
            self.capacity(reader) * 2 >= self._share()
            and self._bytes_held < self._limits.bytes
            and (self._options.ordered or reader.process.span < self._limits.span)
            and reader.queue not in self._paused
        )

    def arrived(self, holding: QueueLease, messages: list[Received]) -> None:
        if not self._any_came and messages:
            self._any_came, self._first = True, messages[0]
            self._tasks.start_soon(self._watch_first)
        self._running.pulled(holding.reader, len(messages))
        self._bytes_held += sum(len(message.body) for message in messages)
        if not self._options.ordered:
            self.offered.offer(messages)
        elif holding.successors is not None:
            holding.successors.extend(messages)
        elif self._in_flight(holding.reader.queue):
            holding.successors, holding.waits = deque(messages), True
        else:
            holding.successors = deque(messages[1:])
            self.offered.offer(messages[:1])

    def forgot(self, holding: QueueLease) -> None:
        self._bytes_held -= holding.process.bytes_held

    # For the messages

    def entered(self, message: Received) -> None:
        now = self._now()
        self.in_process.enter((_holding(message), message.offset), (message, now))
        self._running.entered(message, now)

    def left(self, message: Received) -> None:
        holding = _holding(message)
        self.in_process.leave((holding, message.offset))
        self._running.left(message)
        if self._options.ordered:
            self._let_next(holding.reader.queue)

    def _let_next(self, queue: Queue) -> None:
        """The only message of an ordered queue has left its handler: whoever waited for that may go on."""
        if self._in_flight(queue):
            return
        if self._settled.statistics().tasks_waiting:
            self._settled.set()
            self._settled = anyio.Event()
        reader = self._readers.get(queue)
        if reader is not None and reader.holding.waits and reader.holding.successors:
            reader.holding.waits = False
            self.offered.offer([reader.holding.successors.popleft()])

    def _in_flight(self, queue: Queue) -> bool:
        """Is something of this queue in a handler, be it from before a seek?"""
        return any(busy.reader.queue == queue for busy, _ in self.in_process.held)

    def finished(self, holding: QueueLease, message: Received) -> None:
        process = holding.process
        before = len(process)
        process.finish(message.offset, len(message.body))
        if len(process) == before:
            return
        self._running.handled(message, ok=True)
        was_full = self._bytes_held >= self._limits.bytes
        self._bytes_held -= len(message.body)
        if was_full and self._bytes_held < self._limits.bytes:
            self._nudge_all()
        elif holding.reader.waiting and self.has_capacity(holding.reader):
            holding.reader.nudge()
        if holding.successors:
            self.offered.offer([holding.successors.popleft()])
        else:
            holding.successors = None

    async def suspend(self, holding: QueueLease, message: Received, after: timedelta) -> None:
        if not holding.process.is_finished(message.offset):
            await self._offer_later(holding, message, after.total_seconds(), attempt=message.attempt)

    async def settle(self, holding: QueueLease) -> None:
        holding.leaving = True
        holding.successors = None
        self.offered.keep(lambda message: message._home is not holding)
        while not self.is_settled(holding):
            await self._settled.wait()

    def is_settled(self, holding: QueueLease) -> bool:
        return not self._in_flight(holding.reader.queue)

    async def send_back(self, holding: QueueLease, message: Received, after: timedelta | None, cause: Failure) -> None:
        if holding.process.is_finished(message.offset):
            return  # it took too long and was handed back meanwhile
        self._running.handled(message, ok=False)
        policy = await self._retries.policy(message)
        if policy.is_last(message.attempt):
            await self.put_aside(holding, message, after_last_attempt(message, cause))
        elif self._options.ordered or self._options.broadcast:  # no other member may get it: it is retried here
            delay_s = policy.delay_after(message.attempt) or 0 if after is None else after.total_seconds()
            await self._offer_later(holding, message, delay_s)
        else:
            level = 0 if after is None else delay_level(min(after, RETRY_MAX))
            await self._hand_back(holding, message, self._retries.send_back(message, policy, level, cause))

    async def put_aside(self, holding: QueueLease, message: Received, cause: Failure) -> None:
        await self._hand_back(holding, message, self._retries.dead_letter(message, cause))

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self._instance, message, body, tag=tag, own=properties)

    async def _hand_back(self, holding: QueueLease, message: Received, request: Awaitable[None]) -> None:
        try:
            await request
        except TrimqError as error:
            log.warning("message not handed back, offered again here", extra={"id": message.id, "error": error})
            await self._offer_later(holding, message, REDELIVER_S)
        else:
            holding.finished(message)

    async def _offer_later(
        self, holding: QueueLease, message: Received, delay_s: float, *, attempt: int | None = None
    ) -> None:
        """Offer the same message again after a moment; until then its queue's commit offset stays below it."""

        async def later() -> None:
            await anyio.sleep(delay_s)
            if not holding.process.dropped and not holding.leaving:
                self.offered.offer([replace(message, attempt=message.attempt + 1 if attempt is None else attempt)])

        self._first = None
        self._tasks.start_soon(later)
        await anyio.lowlevel.checkpoint()

    async def watch_handlers(self) -> None:
        """Hand back what is in a handler for too long, until cancelled."""
        while True:
            await anyio.sleep(min(self._limits.process_s / 4, 60.0))
            before = anyio.current_time() - self._limits.process_s
            held = self.in_process.held.items()
            for holding, message in [(holding, message) for (holding, _), (message, since) in held if since < before]:
                if holding.process.dropped or holding.process.is_finished(message.offset):
                    continue
                log.warning(
                    "message is in its handler for too long, it comes again elsewhere",
                    extra={"topic": message.topic, "id": message.id, "group": self._options.group},
                )
                cause = Failure(f"in its handler for more than {self._limits.process_s:g} s")
                policy = await self._retries.policy(message)
                await self._hand_back(holding, message, self._retries.send_back(message, policy, 0, cause))


def _holding(message: Received) -> QueueLease:
    owner = message._home
    assert isinstance(owner, QueueLease), "every message of a consumer belongs to a holding"
    return owner
