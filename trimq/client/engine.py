"""Hands a consumer's deliveries to the application as its `Runner` allows, and waits for them.

Push, pop, lite and Celery consumers each have one. They differ in their source, which adds deliveries to the runner,
and stores their outcomes (`attempt.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from math import inf
from typing import Final, Generic, TypeVar

import anyio

from trimq.client.connection import Instance
from trimq.client.model import Received
from trimq.client.options import DEFAULT_ATTEMPTS, ConsumerOptions
from trimq.client.outcomes import Ending, Outcome
from trimq.client.retries import Retries
from trimq.client.runner import ENDED, RUNNING, SETTLING, WAITING, Delivery, Runner
from trimq.client.timing import Waitable
from trimq.message.retry import UNACKNOWLEDGED_LAST, RetryPolicy

__all__ = ["ALONE_MAX_S", "CLOSE_GRACE_S", "LATE_OUTCOME_S", "POLL_S", "Candidate", "Engine"]

A = TypeVar("A", bound="Candidate")

CLOSE_GRACE_S: Final = 5.0
"""How long a closing consumer waits for its messages. It is also how long anything waits for one outside a block."""
ALONE_MAX_S: Final = 900.0
"""How long a suspect waits for other handlers, and they for it. One may be waiting for the other in an unknown way."""
LATE_OUTCOME_S: Final = 300.0
"""How long after its lease a message's outcome is repeated. A new leader still accepts it for a moment."""
POLL_S: Final = 0.05
"""How often a suspect checks whether the other handlers of its process have ended."""


class Candidate(Delivery):
    """What the engine asks of a delivery's source."""

    __slots__ = ("is_interrupted", "is_repeating")

    is_interrupted: bool
    """Whether its block was cancelled before it had an outcome."""
    is_repeating: bool
    """Whether storing its outcome has failed, and is being repeated."""

    @property
    def replica_group(self) -> str:
        """The one that has delivered the message."""
        raise NotImplementedError

    def admits(self, message: Received) -> bool:
        """Return whether it may start now. Otherwise the source ends it, or offers it again later."""
        return True

    def has_failed_here(self, message: Received) -> bool:
        """Return False if its earlier attempts were another consumer group's, as those of a dead letter are."""
        return False

    def count_crash(self, message: Received, policy: RetryPolicy) -> None:
        """Bury this suspect if crashes have used all its attempts, and if its broker leaves that to the consumer."""

    async def begin(self, *, is_last: bool) -> bool:
        """Store that this suspect starts, and return whether it may. Otherwise do as `admits` does."""
        return True

    async def end_turn(self, *, is_last: bool) -> None:
        """See to it that the next suspect's crash is not blamed on this one."""

    def leaving_lane(self) -> None:
        """Called before the next delivery of its lane may start."""

    def settle_soon(self, message: Received, outcome: Outcome) -> None:
        """Give it an outcome in place of the application, unless it has one, and store that in the background."""
        raise NotImplementedError


class Engine(Generic[A]):
    """The running part of one consumer.

    Args:
        start_soon: Starts a background task of the consumer.
        on_rest: Called whenever `demand` ends.
    """

    def __init__(
        self,
        instance: Instance,
        options: ConsumerOptions,
        start_soon: Callable[..., object],
        on_rest: Callable[[], None] = lambda: None,
    ) -> None:
        self.instance = instance
        self.group = options.group
        self.now = instance.loop.now
        self.isolation = instance.isolation
        self.runner: Runner[A, Received] = Runner(self.isolation, self._wake)
        self.retries = Retries(instance, options)
        self.demand = anyio.Event()
        """Set while a task waits for a message, for fetching on demand. It is replaced when the last one leaves."""
        self.is_stopped = False
        self.has_left = False
        """Whether the consumer has closed, or its background tasks have ended."""
        self.is_watched = False
        """Whether a task is in `until`, so that `notify` must be called."""
        self._attempts_max = inf if options.max_attempts is DEFAULT_ATTEMPTS else options.max_attempts
        self._on_rest = on_rest
        self._low_water = 0
        self._takers: deque[Waitable] = deque()
        self._changed = anyio.Event()
        self._start_soon = start_soon
        self._until_left = anyio.CancelScope()
        start_soon(self._end_with_the_background)

    def spawn(self, work: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Start a background task, unless the consumer has closed."""
        if not self.has_left:
            self._start_soon(work, *arguments)

    async def _end_with_the_background(self) -> None:
        try:
            with self._until_left:
                await anyio.sleep_forever()
        finally:
            self.leave()

    # Taking

    @property
    def takers(self) -> int:
        """The number of tasks that are waiting for a message."""
        return len(self._takers)

    def set_low_water(self, count: int) -> None:
        """Make `take` also set `demand` when it leaves fewer than `count` messages."""
        self._low_water = count
        self._note_rest()

    async def take(self) -> Received:
        """Start the next delivery, and return its message. Raise `StopAsyncIteration` once the consumer has stopped."""
        runner = self.runner
        while not self.is_stopped:
            delivery = runner.next()
            if delivery is None:
                await self._wait_for_delivery()
            elif delivery is self.isolation.turn:
                return self._start(delivery)
            elif not self._admits(delivery):
                continue
            elif delivery.is_suspect:
                await self._prepare(delivery)
            else:
                return self._start(delivery)
        raise StopAsyncIteration

    def take_ready(self, most: int) -> list[Received]:
        """Like `take`, for those that need no wait."""
        found: list[Received] = []
        while len(found) < most and (delivery := self.runner.next(suspects=False)) is not None:
            if self._admits(delivery):
                found.append(self._start(delivery))
        return found

    def _admits(self, delivery: A) -> bool:
        message = self.runner.waiting[delivery]
        if not delivery.admits(message):
            return False
        if message.attempt > self._attempts_max and delivery.has_failed_here(message):
            self.bury(delivery, Outcome(Ending.DEAD, UNACKNOWLEDGED_LAST))  # as after a timeout of its last attempt
            return False
        return True

    def bury(self, delivery: A, letter: Outcome) -> None:
        """Make a dead letter of a waiting message whose last attempt was the one before."""
        message = self.runner.waiting[delivery]
        delivery.settle_soon(replace(message, attempt=message.attempt - 1), letter)

    def _start(self, delivery: A) -> Received:
        runner = self.runner
        runner.start(delivery)
        if self._low_water and len(runner.ready) < self._low_water:
            self.demand.set()
        message = runner.active[delivery]
        if message.attempt > 1:
            message._report_recovery()
        return message

    async def _wait_for_delivery(self) -> None:
        loop = self.instance.loop
        loop.require_current()
        if self.isolation.is_exclusive:  # no demand, so that other members get the messages
            await self._wait_for_change()
            return
        event = loop.sleeper()
        self._takers.append(event)
        self.demand.set()
        try:
            await event.wait()
        except BaseException:
            if event in self._takers:
                self._takers.remove(event)
                self._note_rest()
            else:
                self.runner.announce()  # the wake-up was meant for a message: pass it on
            raise

    def _wake(self, count: int) -> None:
        while count and self._takers:
            self._takers.popleft().set()
            count -= 1
        self._note_rest()
        if self.is_watched:
            self.notify()

    def _note_rest(self) -> None:
        """Reset `demand` if no task is waiting. An unset event is kept, since fetchers may be waiting on it."""
        if not self._takers and self.demand.is_set():
            self.demand = anyio.Event()
            self._on_rest()

    # Suspects

    async def _prepare(self, suspect: A) -> None:
        """Begin a suspect's turn. The caller's slot stays free for it, and the turn goes on if it is cancelled."""
        self.isolation.turn = suspect
        prepared = anyio.Event()
        self.spawn(self._run_turn, suspect, self.runner.waiting[suspect], prepared)
        await prepared.wait()

    async def _run_turn(self, suspect: A, message: Received, prepared: anyio.Event) -> None:
        try:
            policy = await self.retries.policy(suspect.replica_group)
            is_last = policy.is_last(message.attempt) or not self.retries.is_known(suspect.replica_group)
            if suspect.state is WAITING:
                suspect.count_crash(message, policy)
            if is_last and suspect.state is WAITING:
                self.isolation.is_exclusive = True
                await self._wait_for_other_handlers(suspect)
            may_start = suspect.state is WAITING and await suspect.begin(is_last=is_last)
            prepared.set()
            if may_start:
                self.runner.clear(suspect)
                await self._wait_for_handler(suspect)
            if self.isolation.turn is suspect:
                self.isolation.end_exclusion()
            with anyio.move_on_after(LATE_OUTCOME_S):
                if is_last:  # until its outcome is stored, the next suspect's crash would bury it
                    await self.until(lambda: suspect.state is not SETTLING)
                await suspect.end_turn(is_last=is_last)
        finally:
            prepared.set()
            self.runner.end_turn(suspect)

    async def _wait_for_other_handlers(self, suspect: A) -> None:
        began, isolation = self.now(), self.isolation
        while suspect.state is WAITING and self.now() < began + ALONE_MAX_S:
            if not (isolation.has_blocks() or (self.now() < began + CLOSE_GRACE_S and isolation.has_running())):
                return
            await anyio.sleep(POLL_S)  # they may belong to other consumers

    async def _wait_for_handler(self, suspect: A) -> None:
        """Wait for as long as a crash is to be blamed on it. Meanwhile it gives way to what it must not hold up."""
        blocks, isolation, began = self.runner.blocks, self.isolation, self.now()

        def has_ended() -> bool:
            return suspect not in blocks and (suspect.state is ENDED or suspect.is_repeating or suspect.is_interrupted)

        while True:
            with anyio.move_on_after(CLOSE_GRACE_S):
                await self.until(has_ended)
                return
            if isolation.turn is not suspect:
                continue
            is_overdue = self.now() >= began + ALONE_MAX_S
            is_outside_block = suspect.state is RUNNING and suspect not in blocks
            keeps_others_waiting = isolation.is_exclusive and len(isolation.runners) > 1
            if suspect.state is WAITING and (keeps_others_waiting or is_overdue):
                return  # nobody has asked for it
            if is_outside_block and self._takers:
                return  # the application has gone on
            if is_overdue or is_outside_block or suspect.waits:
                isolation.end_exclusion()
            if self._holds_up_a_suspect(suspect, is_overdue=is_overdue):
                self.runner.end_turn(suspect)

    def _holds_up_a_suspect(self, suspect: A, *, is_overdue: bool) -> bool:
        """Return whether another waits for the turn too long, or is one that this suspect may be waiting for."""
        if not (is_overdue or suspect.waits):
            return False
        others = {message.id for message in self.isolation.waiting_suspects()}
        return bool(others if is_overdue else others & self.isolation.awaited())

    # Ending

    def end(self, delivery: A) -> None:
        if delivery.lane is not None:
            delivery.leaving_lane()
        self.runner.end(delivery)
        if self.is_watched:
            self.notify()

    def end_running(self, is_lost: Callable[[A], bool]) -> None:
        """Forget these of the messages that the application has outside blocks. It may never settle them."""
        runner = self.runner
        for delivery in [each for each in runner.active if each.state is RUNNING and each not in runner.blocks]:
            if is_lost(delivery):
                self.end(delivery)

    def stop(self) -> None:
        """End all iteration. The source withdraws what is waiting."""
        self.is_stopped = True
        self._wake(len(self._takers))
        self.notify()

    def leave(self) -> None:
        """Note that the consumer has closed. The application may still settle the messages that it has."""
        self.has_left = True
        self.stop()
        self.runner.close()
        self._until_left.cancel()

    @property
    def is_busy(self) -> bool:
        """Whether a block is running, or an outcome is being stored."""
        return bool(self.runner.blocks) or self.runner.is_settling()

    async def until(self, is_true: Callable[[], object]) -> None:
        """Wait for a condition on the deliveries."""
        while not is_true():
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self.is_watched = True
        await self._changed.wait()

    def notify(self) -> None:
        self._changed.set()
        self._changed, self.is_watched = anyio.Event(), False
