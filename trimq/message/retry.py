"""Retry policies: how often a consumer group attempts a message, and how long it waits between attempts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final, cast

from trimq.errors import BadRequest

__all__ = [
    "ATTEMPTS_MAX",
    "DEFAULT_POLICY",
    "DELAYS_MAX",
    "DELAY_MAX_S",
    "GROUP_DEFAULT_ATTEMPTS",
    "REASON_MAX",
    "TRACEBACK_MAX",
    "UNACKNOWLEDGED_LAST",
    "DefaultLimit",
    "Exponential",
    "Failure",
    "RetryPolicy",
]

DELAY_MAX_S: Final = 12 * 3600
"""A failed pop message stays in flight while it waits, so a delay has the same limit as an invisible time."""
DELAYS_MAX: Final = 64
MULTIPLIER_MAX: Final = 1_000
ATTEMPTS_MAX: Final = (1 << 31) - 1
REASON_MAX: Final = 1_024
"""The maximum length of a failure reason, in UTF-8 bytes."""
ERROR_TYPE_MAX: Final = 128
TRACEBACK_MAX: Final = 8_192
WORKER_MAX: Final = 255


class DefaultLimit(int):
    """A limit that nobody has set. Its type tells it from the same number passed explicitly."""


GROUP_DEFAULT_ATTEMPTS: Final[int] = DefaultLimit(17)
"""RocketMQ's 16 retries. A consumer's own limit replaces it."""


def _check_count(name: str, count: object, most: int) -> None:
    if not isinstance(count, int) or not 1 <= count <= most:
        raise BadRequest(f"retry policy: {name} must be an integer from 1 to {most}, got {count!r}")


def _check_delay(name: str, seconds: object) -> None:
    if not isinstance(seconds, int | float) or not 0 <= seconds <= DELAY_MAX_S:
        raise BadRequest(f"retry policy: {name} must be 0 to {DELAY_MAX_S} seconds, got {seconds!r}")


@dataclass(frozen=True, slots=True)
class Exponential:
    """A delay that starts at `initial` seconds and is multiplied after each attempt, up to `max` seconds.

    For example:

        policy = trimq.RetryPolicy(delays=trimq.Exponential(initial=1, max=600))  # 1 s, 2 s, 4 s ... 10 min
    """

    initial: float = 5.0
    max: float = 7200.0
    multiplier: int = 2

    def __post_init__(self) -> None:
        _check_delay("initial", self.initial)
        _check_delay("max", self.max)
        if not 0.001 <= self.initial <= self.max:
            raise BadRequest(
                f"retry policy: initial must be between 0.001 s and max ({self.max} s), got {self.initial} s"
            )
        _check_count("multiplier", self.multiplier, MULTIPLIER_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """The retry policy of a consumer group.

        await mq.admin.set_retry_policy("billing", trimq.RetryPolicy(max_attempts=5, delays=[1, 10, 60]))

    `max_attempts` is the number of deliveries before a message is dead-lettered, or None for no limit. `delays` gives
    the seconds or `timedelta`s to wait after the first, second, ... failed attempt (the last value repeats), or is an
    `Exponential`. If it is None, each kind of consumer uses its default delays. Invalid values raise `BadRequest`.
    """

    max_attempts: int | None = GROUP_DEFAULT_ATTEMPTS
    delays: Sequence[float | timedelta] | Exponential | None = None
    has_default_limit: bool = field(default=False, compare=False, repr=False)
    """True if `max_attempts` was not set. It is a field so that `dataclasses.replace` keeps it.

    `replace` cannot tell a kept 17 from a new one, so pass False here to set exactly 17 that way.
    """

    def __post_init__(self) -> None:
        is_unset = self.has_default_limit or isinstance(self.max_attempts, DefaultLimit)
        object.__setattr__(self, "has_default_limit", is_unset and self.max_attempts == GROUP_DEFAULT_ATTEMPTS)
        if isinstance(self.max_attempts, DefaultLimit):  # serializers accept only a plain int
            object.__setattr__(self, "max_attempts", int(self.max_attempts))
        if self.max_attempts is not None:
            _check_count("max_attempts", self.max_attempts, ATTEMPTS_MAX)
        delays: object = self.delays
        if delays is None or isinstance(delays, Exponential):
            return
        if not (isinstance(delays, list | tuple) and 1 <= len(delays) <= DELAYS_MAX):
            raise BadRequest(f"retry policy: delays must be a list of 1 to {DELAYS_MAX} numbers, or exponential")
        seconds = tuple(delay.total_seconds() if isinstance(delay, timedelta) else delay for delay in delays)
        for delay in seconds:
            _check_delay("a delay", delay)
        object.__setattr__(self, "delays", seconds)

    @property
    def delays_s(self) -> Sequence[float] | Exponential | None:
        """`delays`, with the type that they have once the policy is built."""
        return cast("Sequence[float] | Exponential | None", self.delays)

    def is_last(self, attempt: int) -> bool:
        """Return whether a message that fails in this attempt, counted from 1, is dead-lettered."""
        return self.max_attempts is not None and attempt >= self.max_attempts

    def delay_after(self, attempt: int) -> float | None:
        """Return the seconds to wait after this failed attempt, or None if the policy has no delays."""
        delays, index = self.delays_s, min(max(attempt, 1), DELAYS_MAX) - 1
        if isinstance(delays, Exponential):
            return min(delays.max, delays.initial * float(delays.multiplier) ** index)
        return None if delays is None else delays[min(index, len(delays) - 1)]

    def limited_to(self, max_attempts: int) -> RetryPolicy:
        """Return a copy of this policy that allows at most `max_attempts` attempts."""
        return replace(self, max_attempts=max(1, min(max_attempts, self.max_attempts or ATTEMPTS_MAX)))

    def for_consumer(self, max_attempts: int) -> RetryPolicy:
        """Return the policy for a consumer with this limit. A limit that was set beats a default; of two, the lower."""
        if self.has_default_limit:
            return replace(self, max_attempts=None).limited_to(max_attempts)
        return self if isinstance(max_attempts, DefaultLimit) else self.limited_to(max_attempts)

    for_push_consumer = for_consumer  # its name in release 0.3


DEFAULT_POLICY: Final = RetryPolicy()


@dataclass(frozen=True, slots=True)
class Failure:
    """The cause of a failed attempt. Its strings are truncated and sanitized for use as property values."""

    reason: str = ""
    error_type: str = ""
    """The class of the handler's exception."""
    error: BaseException | None = field(default=None, compare=False, repr=False)
    """The exception itself, for the consumer's log."""
    traceback: str = field(default="", compare=False, repr=False)
    worker: str = field(default="", compare=False, repr=False)
    """The client id of the consumer, which the broker adds."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "reason", _property_value(self.reason, REASON_MAX))
        object.__setattr__(self, "error_type", _property_value(self.error_type, ERROR_TYPE_MAX))
        object.__setattr__(self, "traceback", _property_value(self.traceback, TRACEBACK_MAX))
        object.__setattr__(self, "worker", _property_value(self.worker, WORKER_MAX))

    @classmethod
    def of(cls, error: BaseException, traceback: str = "") -> Failure:
        kind = type(error)
        try:
            reason = str(error)
        except Exception:  # a broken __str__ must not crash the consumer
            reason = ""
        own = kind.__module__ == "builtins" or kind.__module__.startswith("trimq.")
        return cls(reason, kind.__qualname__ if own else f"{kind.__module__}.{kind.__qualname__}", error, traceback)


def _property_value(text: object, max_bytes: int) -> str:
    """Truncate the text and replace both property separators, at which RocketMQ's clients split."""
    raw = str(text)[:max_bytes].replace("\x01", " ").replace("\x02", " ").encode(errors="backslashreplace")
    return raw[:max_bytes].decode(errors="ignore")


UNACKNOWLEDGED_LAST: Final = Failure("the last attempt was not acknowledged")
