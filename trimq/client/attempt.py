"""A delivery as its message and its source see it: how it gets its outcome, and how that is stored.

The first outcome stands, except that an acknowledged message can still become a dead letter. Each source has a subclass
of `Attempt`: `lease.Lease` for popped messages, and `queue_source.QueueDelivery` for pushed ones.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import inf
from typing import Any, Final

import anyio

from trimq.client.engine import Candidate, Engine
from trimq.client.model import Received
from trimq.client.outcomes import DONE, Ending, Outcome, decide
from trimq.client.request_reply import send_reply
from trimq.client.runner import RUNNING, WAITING
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.retry import RetryPolicy

__all__ = ["OUTCOME_GRACE_S", "Attempt", "attempt_of"]

log = library_log(__name__)

OUTCOME_GRACE_S: Final = 3.0
"""The longest time for which an outcome delays its caller's cancellation."""
REPEAT_AFTER_S: Final = 0.5
"""The pause after an outcome could not be stored."""


class Attempt(Candidate):
    """The `MessageOwner` of a consumer's message."""

    __slots__ = ("engine", "error_scope", "has_time_limit", "is_in_run", "outcome")

    def __init__(self, engine: Engine[Any], lane: Hashable | None, is_suspect: bool) -> None:
        self.state, self.lane, self.is_suspect, self.waits = WAITING, lane, is_suspect, ()  # `super` would cost a call
        self.engine = engine
        self.outcome: Outcome | None = None
        """While it is running, this is one that the application has tried to store in vain."""
        self.is_in_run = False
        self.is_interrupted = False
        self.is_repeating = False
        self.has_time_limit = True
        self.error_scope: Any = None
        """Its handler's scope in Sentry's SDK. Another task than the handler's may store its dead letter."""

    # What a source provides, beside the methods of `Candidate`

    @property
    def raises_errors(self) -> bool:
        """Whether the application is told if its `retry`, `release` or `dead_letter` cannot be stored now."""
        return True

    async def extend(self, message: Received, by: timedelta) -> None:
        """Do nothing, unless the message has a lease."""

    def delay_max_s(self, ending: Ending) -> float:
        return inf

    def settling(self, message: Received, outcome: Outcome) -> None:
        """Called when it gets an outcome."""

    async def store(self, message: Received, outcome: Outcome) -> bool:
        """Store the outcome. Return False if that came too late. After `TrimqError`, it may be called again."""
        raise NotImplementedError

    async def keeps_trying(self, message: Received, error: TrimqError) -> bool:
        """Return whether to call `store` again after this error."""
        return False

    def interrupted(self) -> None:
        """Called when it becomes `is_interrupted`."""

    # What the message calls

    @property
    def consumer_group(self) -> str:
        return self.engine.group

    @property
    def is_returned(self) -> bool:
        """Whether it has an outcome other than success."""
        return self.outcome is not None and self.outcome is not DONE and self.state is not RUNNING

    def entered(self) -> None:
        engine = self.engine
        if self.state is WAITING:  # its block was cancelled before, and the application has kept it
            engine.runner.start(self)
        engine.runner.blocks[self] = engine.now()

    async def settle(self, message: Received, outcome: Outcome) -> bool:
        """Store an outcome that the application states by a call."""
        if not self.take_outcome(message, outcome):
            return False
        if outcome is DONE or self.raises_errors:
            return await self._store_now(message)
        await self.report_soon(message).wait()
        return True

    async def leave(self, message: Received, outcome: Outcome | None, *, is_stated: bool) -> None:
        """End the message's block, which has no outcome if it was cancelled. Failures are not raised, but repeated.

        An outcome that a call has failed to store takes the place of one that the block has not stated.
        """
        engine = self.engine
        try:
            if outcome is None:
                if self.state is RUNNING:
                    self.is_interrupted = True
                    self.interrupted()
                return
            if self.outcome is not None and self.outcome is not DONE and not is_stated:
                outcome = self.outcome
            if not self.take_outcome(message, outcome):
                return
            if outcome is not DONE and not self.raises_errors:
                await self.report_soon(message).wait()
                return
            try:
                await (self.acknowledge(message) if outcome is DONE else self._store_now(message))
            except TrimqError as error:
                await self.repeat(message, error)
        finally:
            engine.runner.blocks.pop(self, None)
            if engine.is_watched:
                engine.notify()

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await send_reply(self.engine.instance, message, body, tag=tag, own=properties)

    # Storing

    def take_outcome(self, message: Received, outcome: Outcome) -> bool:
        """Make this the outcome and return True, unless an earlier one stands."""
        if self.outcome is not None and self.state is not RUNNING:
            may_follow_success = outcome is DONE or outcome.ending is Ending.DEAD
            if self.outcome is not DONE or not may_follow_success:
                return False
        if outcome.delay_s and outcome.delay_s > (most_s := self.delay_max_s(outcome.ending)):
            facts = {"topic": message.topic, "id": message.id, "requested_s": outcome.delay_s, "delay_s": most_s}
            log.warning("a message's delay was cut to the longest that this kind of consumer has", extra=facts)
            outcome = replace(outcome, delay_s=most_s)
        self.settling(message, outcome)
        self.outcome = outcome
        self.engine.runner.settle(self, message)
        return True

    async def acknowledge(self, message: Received) -> None:
        """Store the success with which its block has ended."""
        await self._store_now(message)

    async def _store_now(self, message: Received) -> bool:
        """Try once in the caller's task. The work is done, so a cancelled caller gets a moment for a second try."""
        try:
            return await self._try(message)
        except BaseException as error:
            if isinstance(error, anyio.get_cancelled_exc_class()):
                with anyio.move_on_after(OUTCOME_GRACE_S, shield=True), suppress(TrimqError):
                    await self._try(message)
            self.engine.runner.reopen(self)
            raise

    async def _try(self, message: Received) -> bool:
        outcome = self.outcome
        assert outcome is not None
        if outcome.ending is Ending.RETRY and outcome.policy is None:
            outcome = self.outcome = await self.decided(message, outcome)
        is_in_time = await self.store(message, outcome)
        self._end()
        return is_in_time

    def _end(self) -> None:
        self.engine.end(self)
        if self.outcome is not None and self.outcome.cause.error is not None:
            self.outcome = Outcome(self.outcome.ending)  # its traceback refers to the message, which closes a cycle

    async def decided(self, message: Received, failed: Outcome) -> Outcome:
        """Apply the retry policy. A source that can retry without the broker need not wait for the current one."""
        retries, group = self.engine.retries, self.replica_group
        outcome = decide(failed, message.attempt, await retries.policy(group, must_be_current=self.raises_errors))
        if outcome.ending is Ending.DEAD and retries.is_outdated(group):  # its limit may have been raised
            outcome = decide(failed, message.attempt, await self.current_policy())
        return outcome

    async def current_policy(self) -> RetryPolicy:
        """Raises `TrimqError` if it is unknown."""
        return await self.engine.retries.policy(self.replica_group, must_be_current=True)

    def settle_soon(self, message: Received, outcome: Outcome) -> None:
        if self.take_outcome(message, outcome):
            self.report_soon(message)

    def report_soon(self, message: Received, error: TrimqError | None = None) -> anyio.Event:
        """Store the outcome in the background. The event is set after the first try."""
        tried = anyio.Event()
        self.engine.runner.settle(self, message)
        self.engine.spawn(self._report, message, error, tried)
        if self.engine.has_left:
            self._end()
            tried.set()
        return tried

    async def repeat(self, message: Received, error: TrimqError) -> None:
        """Repeat an outcome whose first try has failed, so that an outage keeps no handler busy."""
        if self.engine.has_left:
            await self._report(message, error, anyio.Event())
        else:
            self.report_soon(message, error)

    async def _report(self, message: Received, error: TrimqError | None, tried: anyio.Event) -> None:
        try:
            while error is None or await self.keeps_trying(message, error):
                if error is not None:
                    self.is_repeating = True
                    tried.set()
                    self.engine.notify()
                    await anyio.sleep(REPEAT_AFTER_S)
                try:
                    await self._try(message)
                    return
                except TrimqError as again:
                    error = again
        finally:
            self._end()
            tried.set()


def attempt_of(message: Received) -> Attempt:
    """Return the delivery of a message that a push or pop consumer has delivered."""
    owner = message._home
    assert isinstance(owner, Attempt)
    return owner
