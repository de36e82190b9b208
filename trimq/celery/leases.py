"""The leases of a channel's popped messages, whose handler is Celery."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

import anyio

from trimq.celery import worker
from trimq.celery.envelope import Envelope, priority_of
from trimq.celery.session import Session
from trimq.celery.window import Window
from trimq.client import lease as shared
from trimq.client.encoding import decode_record
from trimq.client.engine import ALONE_MAX_S, POLL_S, Engine
from trimq.client.model import EVERYTHING, Queue, Received, Start
from trimq.client.options import PopOptions
from trimq.client.outcomes import DONE, RELEASED, Ending, Outcome
from trimq.client.polling import BRISK_S
from trimq.client.pop_api import PopApi
from trimq.client.read_only import ReadOnly
from trimq.client.runner import RUNNING, SETTLING, WAITING
from trimq.errors import TrimqError
from trimq.message.pop import NORMAL
from trimq.message.retry import Failure
from trimq.wire.pop import Popped

__all__ = ["PASSED", "PASS_S", "Lease", "Leases", "rejected"]

ACK_DELAY_S: Final = 0.02
"""Acknowledgements are batched this long, because each request costs a commit. Their prefetch slots are freed at once.
"""
PASS_S: Final = 2.0
"""How long a message for other workers stays invisible, so that the next pop finds a different one."""
CLOSE_S: Final = 10.0
"""Timeout for flushing on close. Any remaining messages are redelivered when their leases expire."""

PASSED: Final = Outcome(Ending.RELEASE, delay_s=PASS_S)
_KILLED: Final = Outcome(Ending.RETRY, Failure("its task was killed, or has killed its process"), has_own_delay=True)
_NO_OWNER: Final = ReadOnly()


def rejected(reason: str) -> Outcome:
    return Outcome(Ending.DEAD, Failure(reason))


class Lease(shared.Lease):
    """One popped message."""

    envelope: Envelope
    """Set after the message has been validated."""
    pass_on: Callable[[Lease], None]
    """Set for a suspect that waits for its turn."""

    def __init__(self, owner: Leases, replica_group: str, topic: str, popped: Popped, now: float) -> None:
        super().__init__(owner, replica_group, topic, popped, now)
        message = decode_record(popped.record, Queue(topic, replica_group, popped.handle.queue), frozenset(), _NO_OWNER)
        assert message is not None, "there is no filter"
        self.message = replace(message, attempt=message.attempt + popped.count) if popped.count else message
        self.redelivered = popped.handle.retry != NORMAL or popped.is_returned
        self.stays_in_queue = popped.awaits_start
        """Whether its broker keeps a released message in its place."""
        self.due = -inf
        """When its task can start, in seconds on the event loop's clock, if it waits in the worker for an eta."""
        self.revoked = False
        self.has_failed = False
        """Whether its task has killed its process, or was killed. Requeueing it then uses an attempt."""
        self.on_settled: Callable[[], None] | None = None
        self.settled = False
        self._owner = owner

    def finish(self, outcome: Outcome) -> None:
        """Queue its outcome from any thread, without waiting for the broker. Only its first outcome counts."""
        self._owner.finish(self, outcome)

    def described(self, message: Received) -> dict[str, object]:
        return {"topic": self.topic, "id": " ".join(message.keys) or message.id}

    async def begin(self, *, is_last: bool) -> bool:
        """Wait until the worker has a free slot for it, or for its last attempt no other task."""
        self._owner.window.pause(self)
        with anyio.move_on_after(ALONE_MAX_S):
            while self.state is WAITING and not self._owner.has_room(alone=is_last):  # noqa: ASYNC110
                await anyio.sleep(POLL_S)
        return await super().begin(is_last=is_last)

    async def end_turn(self, *, is_last: bool) -> None:
        self._owner.window.resume(self)
        await super().end_turn(is_last=is_last)

    def settling(self, message: Received, outcome: Outcome) -> None:
        self.settled = True
        self.engine.runner.blocks.pop(self, None)
        if self.on_settled is not None:
            self.on_settled()
        super().settling(message, outcome)

    async def store(self, message: Received, outcome: Outcome) -> bool:
        if outcome is RELEASED and await self._owner.requeue_by_priority(self):
            outcome = self.outcome = DONE
        return await super().store(message, outcome)


class Leases(shared.Leases[Lease]):
    """The leases of one channel in one consumer group.

    `finish` is thread-safe, and everything else runs in the runtime's thread.
    """

    def __init__(self, session: Session, group: str, invisible_s: float, window: Window) -> None:
        instance = session.mq.instance
        engine: Engine[Lease] = Engine(instance, PopOptions("tasks", group=group), session.runtime.spawn)
        super().__init__(engine, PopApi(instance, group), invisible_s, ACK_DELAY_S)
        self.is_supervised = True
        self.window = window
        self._session = session
        self._outcomes: deque[tuple[Lease, Outcome]] = deque()
        self._signalled = False
        self._wakeup = anyio.Event()
        self._scope = anyio.CancelScope()
        session.runtime.spawn(self._run)

    async def pop(self, topic: str, replica_group: str, count: int) -> list[Lease]:
        """Like `pop_at`, at any replica."""
        pop = partial(self.pop_at, topic=topic, replica_group=replica_group, count=count)
        return await self.api.at_any_replica(replica_group, pop)

    async def pop_at(
        self,
        address: str,
        topic: str,
        replica_group: str,
        count: int,
        *,
        reports_starts: bool = False,
        waits: bool = False,
    ) -> list[Lease]:
        """Lease up to `count` of the messages that are available now or, if it `waits`, in a moment.

        A long poll would let the broker give a task to a consumer that has since become busy or left.
        With `reports_starts`, the caller must pass the messages to `deliver`.
        """
        now = anyio.current_time()
        found, _ = await self.api.pop(
            address,
            replica_group,
            topic,
            EVERYTHING,
            count=count,
            invisible_ms=round(self.invisible_s * 1000),
            hold_s=BRISK_S if waits else 0,
            start=Start.FIRST,
            ordered=False,
            attempt="",
            reports_starts=reports_starts,
        )
        leases = [Lease(self, replica_group, topic, popped, now) for popped in found]
        self.runner.add_running({lease: lease.message for lease in leases})
        return leases

    def deliver(self, lease: Lease, to: Callable[[Lease], None]) -> None:
        """Pass a message on: at once, or if it is a suspect, when it is due and has its turn."""
        if (eta := worker.eta_in_body(lease.envelope)) is not None:
            lease.due = anyio.current_time() + (eta - self._session.now()).total_seconds()
        if lease.is_suspect:
            lease.pass_on = to
            self.engine.spawn(self._queue_when_due, lease)
        else:
            to(lease)

    async def _queue_when_due(self, suspect: Lease) -> None:
        await anyio.sleep_until(suspect.due)
        if suspect.state is RUNNING:
            self.runner.put_back(suspect, first=False)

    async def _deliver_suspects(self) -> None:
        isolation = self.engine.isolation
        while True:
            try:
                await self.engine.take()
            except StopAsyncIteration:
                return
            suspect = isolation.turn
            assert isinstance(suspect, Lease), "only suspects wait"
            suspect.entered()
            suspect.pass_on(suspect)
            if worker.is_running():
                await self.engine.until(lambda: not isolation.is_exclusive)
            self.window.resume(suspect)

    def has_room(self, *, alone: bool) -> bool:
        now = anyio.current_time()
        waiting = sum(
            each.due > now and each.on_settled is not None and not each.settled for each in self.runner.active
        )
        return worker.has_room(self.window.used - waiting, alone=alone)

    def _held(self) -> list[Lease]:
        """The suspects that wait for their turn are not extended, but released for other workers."""
        return [*self.runner.active, *(each for each in self.runner.waiting if each is self.engine.isolation.turn)]

    async def _release_suspects(self) -> None:
        isolation = self.engine.isolation
        while True:
            await anyio.sleep(self.tick_s)
            self.release(self.runner.withdraw(lambda each: each is not isolation.turn and self.is_half_gone(each)))

    def finish(self, lease: Lease, outcome: Outcome) -> None:
        self._outcomes.append((lease, outcome))
        if not self._signalled:
            self._signalled = True
            self._session.runtime.soon(lambda: self._wakeup.set())

    async def flush(self) -> None:
        """Wait up to `CLOSE_S` for the broker to confirm the queued outcomes."""
        self._take_outcomes()
        pending = [lease for lease in self.runner.active if lease.state is SETTLING]
        with anyio.move_on_after(CLOSE_S):
            for lease in pending:
                await self.engine.until(lambda: lease.state is not SETTLING)  # noqa: B023

    async def close(self) -> None:
        """Release all unsettled messages, flush, and stop the background task."""
        for lease in sorted([*self.runner.active, *self.runner.waiting], key=lambda each: each.message.position):
            self.finish(lease, RELEASED)
        await self.flush()
        self.engine.leave()
        self._scope.cancel()

    async def _run(self) -> None:
        with self._scope:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(partial(self.keep_extending, self._held, when_left=2 / 3))
                tasks.start_soon(self._release_suspects)
                tasks.start_soon(self._deliver_suspects)
                while True:
                    self._wakeup, self._signalled = anyio.Event(), False
                    self._take_outcomes()
                    await self._wakeup.wait()

    def _take_outcomes(self) -> None:
        while self._outcomes:
            lease, outcome = self._outcomes.popleft()
            if lease.settled:
                continue
            lease.take_outcome(lease.message, _KILLED if outcome is RELEASED and lease.has_failed else outcome)
            if outcome is DONE:
                self.pipeline(lease.group).add(lease)
            else:
                lease.report_soon(lease.message)

    async def requeue_by_priority(self, lease: Lease) -> bool:
        """Requeue a message with a priority by sending a copy, if its broker would redeliver it last."""
        envelope = getattr(lease, "envelope", None)
        if envelope is not None and not lease.stays_in_queue and lease.message.priority and priority_of(envelope):
            envelope["properties"]["delivery_info"]["redelivered"] = True
            with suppress(TrimqError, TypeError, ValueError):  # the consumer may have put anything into its headers
                await self._session.enqueue(
                    lease.topic, envelope, first_sent_ms=lease.message.born_ms, flag=lease.message.flag
                )
                return True
        return False
