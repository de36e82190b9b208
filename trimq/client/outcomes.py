"""What becomes of a message after one attempt. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from trimq.message.retry import Failure, RetryPolicy

__all__ = ["DONE", "RELEASED", "Ending", "Outcome", "decide"]


class Ending(Enum):
    DONE = auto()
    RETRY = auto()
    """It runs again as its next attempt."""
    RELEASE = auto()
    """It runs again as the same attempt."""
    DEAD = auto()


@dataclass(frozen=True, slots=True)
class Outcome:
    ending: Ending
    cause: Failure = Failure()  # noqa: RUF009  (frozen)
    delay_s: float = 0.0
    """The time until it runs again."""
    has_own_delay: bool = False
    """Whether the handler has chosen the delay of a retry. Otherwise the policy does."""
    policy: RetryPolicy | None = None
    """The policy that has allowed a retry. None until `decide` has been asked."""


DONE: Final = Outcome(Ending.DONE)
RELEASED: Final = Outcome(Ending.RELEASE)


def decide(requested: Outcome, attempt: int, policy: RetryPolicy) -> Outcome:
    """Return what a failed attempt becomes: a retry with its delay, or a dead letter. Other outcomes stand."""
    if requested.ending is not Ending.RETRY:
        return requested
    if policy.is_last(attempt):
        reason = requested.cause.reason or f"{attempt} attempts failed"
        return Outcome(Ending.DEAD, replace(requested.cause, reason=reason))
    delay_s = requested.delay_s if requested.has_own_delay else policy.delay_after(attempt) or 0
    return replace(requested, delay_s=delay_s, policy=policy)
