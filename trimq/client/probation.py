"""Records in a queue's hold what may be running, so that its next owner knows which messages a crash has met.

After a crash, the messages that were in a queue at the time are *on probation*. They run concurrently, but only within
a window that is stored in the queue's hold first. The window runs about a second ahead of the handlers.

After a crash on probation, the unfinished messages of the window are suspects (`runner.py`). Each is named in the hold
while it runs, and only a crash at that time counts as an attempt.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Any

import anyio

from trimq.client.engine import Candidate, Engine
from trimq.client.holds import Holds
from trimq.client.model import Received
from trimq.client.outcomes import Ending, Outcome, decide
from trimq.client.queue_reader import QueueLease
from trimq.logs import library_log
from trimq.message.retry import Failure, RetryPolicy

__all__ = ["Probation"]

log = library_log(__name__)

WINDOW_S = 1.0
"""The window's step is doubled if it is used up in less time than this, and halved otherwise."""
STEP_MAX = 1_024
RETRY_S = 0.5
"""The pause after the hold could not be stored."""


@dataclass(slots=True)
class _Window:
    """The window of one lease on probation."""

    end: int = 0
    """The end that the broker has confirmed."""
    step: int = 4
    moved_at: float = -inf
    waiting: list[Candidate] = field(default_factory=list)
    """The messages that wait for the hold to be stored."""
    is_unavailable: bool = False
    """Whether a suspect's start could not be stored, so that the suspects of other queues go first."""


class Probation:
    """Holds back the messages that may not start yet, and offers them again when they may."""

    def __init__(self, engine: Engine[Any], holds: Holds) -> None:
        self._engine = engine
        self._holds = holds
        self._windows: dict[QueueLease, _Window] = {}

    def admits(self, delivery: Candidate, lease: QueueLease, offset: int) -> bool:
        if offset >= lease.history.probation and not delivery.is_suspect:
            return True
        window = self._windows.setdefault(lease, _Window())
        is_covered = not window.is_unavailable if delivery.is_suspect else offset < window.end
        if is_covered:
            return True
        if not window.waiting:
            self._engine.spawn(self._move_window, lease, window, offset)
        window.waiting.append(delivery)
        return False

    def forget(self, lease: QueueLease) -> None:
        """Record that no more messages of a lease will start."""
        self._windows.pop(lease, None)

    async def _move_window(self, lease: QueueLease, window: _Window, first: int) -> None:
        if anyio.current_time() - window.moved_at < WINDOW_S:
            window.step = min(window.step * 2, STEP_MAX)
        else:
            window.step = max(window.step // 2, 1)
        end = lease.history.window = max(lease.history.window, first + window.step)
        await self._offer_when_stored(lease, window, end)

    async def _offer_when_stored(self, lease: QueueLease, window: _Window, end: int) -> None:
        while not lease.is_over and not await self._store(lease):  # noqa: ASYNC110
            await anyio.sleep(RETRY_S)
        window.end, window.moved_at, window.is_unavailable = max(window.end, end), anyio.current_time(), False
        waiting, window.waiting = window.waiting, []
        self._engine.runner.offer(waiting)

    async def _store(self, lease: QueueLease) -> bool:
        return not await self._holds.flush([lease.reader.queue])

    def count_crash(self, suspect: Candidate, lease: QueueLease, message: Received, policy: RetryPolicy) -> None:
        """Dead-letter a suspect whose last attempt was used by a crash."""
        history, attempt = lease.history, message.attempt - 1
        if history.blamed == message.offset:
            facts = {"topic": message.topic, "id": message.id, "queue": str(message.queue), "attempt": attempt}
            log.warning("a worker died while it processed this message", extra=facts)
            history.blamed = None
        if history.attempts.get(message.offset, 1) > 1:
            outcome = decide(Outcome(Ending.RETRY, Failure(f"its worker died in attempt {attempt}")), attempt, policy)
            if outcome.ending is Ending.DEAD:
                self._engine.bury(suspect, outcome)

    async def name(self, suspect: Candidate, lease: QueueLease, offset: int) -> bool:
        """Store that a suspect is running, and return whether that has succeeded."""
        lease.history.running = offset
        lease.history.attempts.setdefault(offset, 1)
        self._holds.flush_soon()  # a crash is likely, and would repeat what the other queues have finished
        if await self._store(lease):
            return True
        window = self._windows.setdefault(lease, _Window())
        if not window.waiting:
            self._engine.spawn(self._offer_when_stored, lease, window, window.end)
        window.waiting.append(suspect)
        lease.history.running, window.is_unavailable = None, True
        return False

    async def clear(self, lease: QueueLease, offset: int, *, patiently: bool) -> None:
        """Store that a suspect is not running. Even a request that has failed may have named it."""
        if was_running := lease.history.running == offset:
            lease.history.running = None
        if patiently:
            while not await self._store(lease):  # noqa: ASYNC110
                await anyio.sleep(RETRY_S)
        elif was_running:
            await self._store(lease)
