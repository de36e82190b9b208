"""The delivery state table: what happens to a message that a consumer group has in flight.

    ready ──deliver──► in flight ──acknowledge──► done
      ▲                    │
      │                    ├─ released    no attempt is counted
      ├────────────────────┼─ failed      one attempt, then the policy's backoff ──┐ after the last attempt
      │                    ├─ timed out   one attempt, no further delay ───────────┤
      │                    └─ rejected ────────────────────────────────────────────┤
      └──────────────redrive: the attempts start again────────────── dead ◄────────┘

All consumption modes use this table. They differ only in where a message waits for its next attempt. For a push
consumer it waits as a delayed copy, for a pop consumer in flight until it is copied to the retry topic, and for an
ordered consumer in its queue.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from trimq.message.retry import ATTEMPTS_MAX, UNACKNOWLEDGED_LAST, Failure, RetryPolicy

__all__ = ["LAST_ATTEMPT_FAILED", "Dead", "DeliveryEvent", "Redeliver", "consumer_policy", "transition"]


class DeliveryEvent(Enum):
    """The ways in which a delivery ends without an acknowledgement."""

    RELEASED = auto()
    FAILED = auto()
    TIMED_OUT = auto()
    REJECTED = auto()


@dataclass(frozen=True, slots=True)
class Redeliver:
    """The message becomes ready again."""

    attempts: int
    """The number of attempts used so far."""
    delay_s: float | None = 0.0
    """The backoff, or None if the policy has no delays and the consumer's default applies."""


@dataclass(frozen=True, slots=True)
class Dead:
    """The message becomes a dead letter."""

    attempts: int
    cause: Failure


LAST_ATTEMPT_FAILED: Final = "the last attempt failed"
_DEFAULT_REASONS: Final = {
    DeliveryEvent.FAILED: LAST_ATTEMPT_FAILED,
    DeliveryEvent.TIMED_OUT: UNACKNOWLEDGED_LAST.reason,
    DeliveryEvent.REJECTED: "rejected by the consumer",
}
_UNKNOWN_CAUSE: Final = Failure()


def transition(
    event: DeliveryEvent, attempt: int, policy: RetryPolicy, cause: Failure = _UNKNOWN_CAUSE
) -> Redeliver | Dead:
    """Return the next state of a message whose delivery number `attempt`, counted from 1, ended in `event`."""
    if event is DeliveryEvent.RELEASED:
        return Redeliver(attempt - 1)
    if event is DeliveryEvent.REJECTED or policy.is_last(attempt):
        return Dead(attempt, replace(cause, reason=cause.reason or _DEFAULT_REASONS[event]))
    return Redeliver(attempt, policy.delay_after(attempt) if event is DeliveryEvent.FAILED else 0.0)


def consumer_policy(policy: RetryPolicy, max_reconsume_times: int | None) -> RetryPolicy:
    """Return a group's policy, adjusted for the retry limit that a push consumer sent.

    RocketMQ's clients send 16 unless the application set a limit, so 16 counts as unset.
    """
    if max_reconsume_times is None or max_reconsume_times == 16:
        return policy
    return policy.for_consumer(ATTEMPTS_MAX if max_reconsume_times < 0 else max_reconsume_times + 1)
