"""Renews the leases of a channel's popped messages, and acknowledges, releases or dead-letters them."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from math import inf
from typing import TypeVar

import anyio
import anyio.abc

from trimq.celery import worker
from trimq.celery.envelope import Envelope, priority_of
from trimq.celery.session import Session
from trimq.celery.window import Window
from trimq.client import lease as shared
from trimq.client.acks import AckPipeline
from trimq.client.encoding import decode_record
from trimq.client.model import EVERYTHING, Queue, Start
from trimq.client.options import PopOptions
from trimq.client.pop_api import PopApi
from trimq.client.pull_consumer import UNACKNOWLEDGED
from trimq.client.retries import Retries
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.pop import NORMAL
from trimq.message.retry import Failure
from trimq.wire.pop import Popped

__all__ = ["PASS_S", "Lease", "Leases", "Outcome"]

log = library_log(__name__)

T = TypeVar("T")

ACK_DELAY_S = 0.02
"""Acknowledgements are batched this long, because each request costs a commit. Their prefetch slots are freed at once.
"""
PASS_S = 2.0
"""How long a message for other workers stays invisible, so that the next pop finds a different one."""
CLOSE_S = 10.0
"""Timeout for flushing on close. Any remaining messages are redelivered when their leases expire."""


class Outcome(Enum):
    ACK = auto()
    RELEASE = auto()
    """Redeliver it, without counting an attempt."""
    PASS = auto()
    """Like `RELEASE`, after `PASS_S`: it is meant for other workers."""
    FAIL = auto()
    """Redeliver it as its next attempt."""
    REJECT = auto()
    """Dead-letter it."""


class Lease(shared.Lease):
    """One popped message."""

    envelope: Envelope
    """Set after the message has been validated."""

    def __init__(self, owner: Leases, replica_group: str, topic: str, popped: Popped, now: float) -> None:
        super().__init__(owner, replica_group, topic, popped, now)
        message = decode_record(
            popped.record, Queue(topic, replica_group, popped.handle.queue), frozenset(), UNACKNOWLEDGED
        )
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

    def settle(self, outcome: Outcome, reason: str = "") -> None:
        """See `Leases.settle`."""
        self._owner.settle(self, outcome, reason)

    async def ack_alone(self, deadline: float) -> bool:
        if not await self._owner.report(self, self.send_ack):
            log.warning(
                "acknowledgement not confirmed: the task may be delivered again",
                extra=self.described,
            )
        return True

    def dequeued(self) -> None:
        self._owner.forget(self)

    @property
    def described(self) -> dict[str, str]:
        return {"topic": self.topic, "id": " ".join(self.message.keys) or self.message.id}


class Leases(shared.Leases):
    """The leases of one channel in one consumer group.

    `settle` is thread-safe, and everything else runs in the runtime's thread.
    """

    def __init__(self, session: Session, group: str, invisible_s: float, window: Window) -> None:
        super().__init__(session.mq.instance, PopApi(session.mq.instance, group), group, invisible_s)
        self._session = session
        self._window = window
        self._held: set[Lease] = set()
        self._suspects: shared.Suspects[tuple[Lease, Callable[[Lease], None]]] = shared.Suspects(
            lambda suspect: self._tasks.start_soon(self._start_suspect, *suspect)
        )
        self._parked: set[Lease] = set()  # membership only
        """The suspects that wait for their turn. They are not extended, but released for other workers."""
        self._outcomes: deque[tuple[Lease, Outcome, str]] = deque()
        self._signalled = False
        self._wakeup = anyio.Event()
        self._progress = anyio.Event()
        self._scope = anyio.CancelScope()
        self._acks: dict[str, list[Lease]] = {}
        self._pipelines: dict[str, AckPipeline] = {}
        self._retries_by_topic: dict[str, Retries] = {}
        session.runtime.spawn(self._run)

    async def pop(self, topic: str, replica_group: str, count: int) -> list[Lease]:
        """Like `pop_at`, at any replica."""
        pop = partial(self.pop_at, topic=topic, replica_group=replica_group, count=count)
        return await self.api.at_any_replica(replica_group, pop)

    async def pop_at(
        self, address: str, topic: str, replica_group: str, count: int, *, reports_starts: bool = False
    ) -> list[Lease]:
        """Lease up to `count` of the messages that are available now.

        This does not use long polling, so that the broker cannot give a task to a consumer that has since become busy
        or left. With `reports_starts`, the caller must pass the messages to `deliver`.
        """
        now = anyio.current_time()
        found, _ = await self.api.pop(
            address,
            replica_group,
            topic,
            EVERYTHING,
            count=count,
            invisible_ms=round(self.invisible_s * 1000),
            hold_s=0,
            start=Start.FIRST,
            ordered=False,
            attempt="",
            reports_starts=reports_starts,
        )
        leases = [Lease(self, replica_group, topic, popped, now) for popped in found]
        self._held.update(leases)
        return leases

    def deliver(self, lease: Lease, to: Callable[[Lease], None]) -> None:
        """Pass a message on: at once, or if it is a suspect, when it is due and those before it are settled."""
        if (eta := worker.eta_in_body(lease.envelope)) is not None:
            lease.due = anyio.current_time() + (eta - self._session.now()).total_seconds()
        if not lease.is_suspect:
            to(lease)
        elif lease.due > anyio.current_time():
            self._tasks.start_soon(self._park_when_due, lease, to)
        else:
            self._park(lease, to)

    async def _park_when_due(self, lease: Lease, to: Callable[[Lease], None]) -> None:
        await anyio.sleep_until(lease.due)
        if not lease.settled:
            self._park(lease, to)

    def _park(self, lease: Lease, to: Callable[[Lease], None]) -> None:
        self._parked.add(lease)
        self._suspects.add(lease, (lease, to))

    def _has_room(self, *, alone: bool) -> bool:
        now = anyio.current_time()
        waiting = sum(lease.due > now and lease.on_settled is not None and not lease.settled for lease in self._held)
        return worker.has_room(self._window.used - waiting, alone=alone)

    async def _start_suspect(self, lease: Lease, to: Callable[[Lease], None]) -> None:
        """Report a suspect's start once the worker has a free slot for it, or for its last attempt no other task."""
        self._parked.discard(lease)
        ended = self._suspects.turn_ended
        policy = await self._retries(lease).policy(lease.message, replica_group=lease.group)
        is_last = policy.is_last(lease.message.attempt)
        async with self._window.paused():
            with anyio.move_on_after(shared.ALONE_WAIT_S):
                while not lease.settled and not self._has_room(alone=is_last):  # noqa: ASYNC110
                    await anyio.sleep(0.05)
            if not await _persist(lease.report_start, max(self.invisible_s, CLOSE_S)) or lease.settled:
                self.settle(lease, Outcome.RELEASE)
                return
            to(lease)
            if is_last and worker.is_running():
                await ended.wait()

    def _retries(self, lease: Lease) -> Retries:
        if lease.topic not in self._retries_by_topic:
            self._retries_by_topic[lease.topic] = Retries(self.instance, PopOptions(lease.topic, group=self.group))
        return self._retries_by_topic[lease.topic]

    async def _release_parked(self) -> None:
        while True:
            await anyio.sleep(self.tick_s)
            for lease, _ in self._suspects.withdraw(self.loop.now() + self.invisible_s / 2):
                self.settle(lease, Outcome.RELEASE)

    def settle(self, lease: Lease, outcome: Outcome, reason: str = "") -> None:
        """Queue a message's outcome, without waiting for the broker. Only its first outcome counts."""
        self._outcomes.append((lease, outcome, reason))
        if not self._signalled:
            self._signalled = True
            self._session.runtime.soon(lambda: self._wakeup.set())

    async def flush(self) -> None:
        """Wait up to `CLOSE_S` for the broker to confirm the queued outcomes."""
        pending = {lease for lease, _, _ in tuple(self._outcomes)} | {each for each in self._held if each.settled}
        with anyio.move_on_after(CLOSE_S):
            while not pending.isdisjoint(self._held):
                await self._progress.wait()

    async def close(self) -> None:
        """Release all unsettled messages, flush, and stop the background task."""
        self._suspects.withdraw(inf)
        for lease in sorted(self._held, key=lambda each: each.message.position):
            self.settle(lease, Outcome.RELEASE)
        await self.flush()
        self._scope.cancel()

    def forget(self, lease: Lease) -> None:
        self._held.discard(lease)
        self._parked.discard(lease)
        self._suspects.ended(lease)
        if self._progress.statistics().tasks_waiting:
            self._progress.set()
            self._progress = anyio.Event()

    async def report(self, lease: Lease, outcome: Callable[[], Awaitable[T]]) -> T | None:
        """Repeat an outcome until `LATE_OUTCOME_S` after its lease. Return None if it fails."""

        async def send() -> T:
            try:
                return await outcome()
            except TrimqError:
                if lease is self._suspects.running:  # other tasks go on, but a suspect's crash could bury this one
                    self._suspects.wake()
                raise

        return await _persist(send, self.invisible_s + shared.LATE_OUTCOME_S)

    async def _run(self) -> None:
        with self._scope:
            async with anyio.create_task_group() as self._tasks:
                self._tasks.start_soon(partial(self.keep_extending, lambda: self._held - self._parked, when_left=2 / 3))
                self._tasks.start_soon(self._release_parked)
                while True:
                    self._wakeup, self._signalled = anyio.Event(), False
                    while self._outcomes:
                        self._begin(*self._outcomes.popleft())
                    await self._wakeup.wait()

    def _begin(self, lease: Lease, outcome: Outcome, reason: str) -> None:
        if lease.settled:
            return
        lease.settled, lease.is_open = True, False
        if outcome is Outcome.RELEASE and lease.has_failed:
            outcome = Outcome.FAIL
        if lease.on_settled is not None:
            lease.on_settled()
        if outcome is Outcome.ACK and not lease.is_changing:
            self._ack(lease)
        else:
            self._tasks.start_soon(self._finish, lease, outcome, reason)

    def _ack(self, lease: Lease) -> None:
        if lease.group not in self._acks:
            self._tasks.start_soon(self._send_acks, lease.group)
        self._acks.setdefault(lease.group, []).append(lease)

    async def _send_acks(self, group: str) -> None:
        await anyio.sleep(ACK_DELAY_S)
        if group not in self._pipelines:
            self._pipelines[group] = AckPipeline(self.acks(group), self._tasks, self.instance.default_timeout)
        for lease in self._acks.pop(group):
            await self._pipelines[group].add(lease)

    async def _finish(self, lease: Lease, outcome: Outcome, reason: str) -> None:
        await lease.close()
        if outcome is Outcome.REJECT:
            must_ack = await self.report(lease, partial(self._dead_letter, lease, reason))
        else:
            must_ack = outcome is Outcome.ACK or (outcome is Outcome.RELEASE and await self._requeue_by_priority(lease))
        if must_ack:
            self._ack(lease)
            return
        if outcome is not Outcome.REJECT:
            after_s = PASS_S if outcome is Outcome.PASS else 0
            await self.report(lease, partial(lease.give_back, after_s, failed=outcome is Outcome.FAIL))
        self.forget(lease)

    async def _dead_letter(self, lease: Lease, reason: str) -> bool:
        """Store a dead letter, and return whether an acknowledgement must follow."""
        await lease.store_dead_letter(self._retries(lease), lease.message, Failure(reason))
        return not lease.done

    async def _requeue_by_priority(self, lease: Lease) -> bool:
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


async def _persist(request: Callable[[], Awaitable[T]], seconds: float) -> T | None:
    """Retry a request for this long. Return None if it fails."""
    with anyio.move_on_after(seconds):
        while True:
            try:
                return await request()
            except TrimqError as error:
                if not error.retriable:
                    log.warning("the broker rejected a task's outcome", extra={"error": error})
                    break
            await anyio.sleep(0.2)
    return None
