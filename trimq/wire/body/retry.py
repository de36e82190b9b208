"""A consumer group's `groupRetryPolicy`, part of its configuration (200, 201, 225, 352). Times are milliseconds."""

from __future__ import annotations

from trimq.errors import BadRequest
from trimq.message.retry import ATTEMPTS_MAX, GROUP_DEFAULT_ATTEMPTS, Exponential, RetryPolicy
from trimq.wire.body.base import I64, UNSET, Body, Optional

__all__ = ["CustomizedRetryPolicy", "ExponentialRetryPolicy", "GroupRetryPolicy", "read_policy", "retry_max_times"]


class ExponentialRetryPolicy(Body, frozen=True, kw_only=True):
    initial: I64 = 5_000
    max: I64 = 7_200_000
    multiplier: I64 = 2


class CustomizedRetryPolicy(Body, frozen=True, kw_only=True):
    next: list[I64] | None = None


class GroupRetryPolicy(Body, frozen=True, kw_only=True):
    """A retry policy on the wire. The default, which RocketMQ's tools usually send, means that no delays are set."""

    customizedRetryPolicy: Optional[CustomizedRetryPolicy] = UNSET
    exponentialRetryPolicy: Optional[ExponentialRetryPolicy] = UNSET
    type: str = "CUSTOMIZED"

    @classmethod
    def of(cls, policy: RetryPolicy) -> GroupRetryPolicy:
        delays = policy.delays_s
        if delays is None:
            return cls()
        if not isinstance(delays, Exponential):
            return cls(customizedRetryPolicy=CustomizedRetryPolicy(next=[round(each * 1000) for each in delays]))
        exponential = ExponentialRetryPolicy(
            initial=round(delays.initial * 1000), max=round(delays.max * 1000), multiplier=delays.multiplier
        )
        return cls(exponentialRetryPolicy=exponential, type="EXPONENTIAL")


def read_policy(retries: int, wire: Optional[GroupRetryPolicy], *, is_set: bool = False) -> RetryPolicy:
    """Return the policy that `retryMaxTimes`, `groupRetryPolicy` and `retryMaxTimesSet` describe.

    Raises `BadRequest`.
    """
    limit = None if retries < 0 else min(retries + 1, ATTEMPTS_MAX)
    if limit == GROUP_DEFAULT_ATTEMPTS and not is_set:
        limit = GROUP_DEFAULT_ATTEMPTS  # the same number, as a `DefaultLimit`
    wire = wire or GroupRetryPolicy()
    if wire.type == "EXPONENTIAL":
        given = wire.exponentialRetryPolicy or ExponentialRetryPolicy()
        delays = Exponential(given.initial / 1000, given.max / 1000, given.multiplier)
        return RetryPolicy(max_attempts=limit, delays=delays)
    if wire.type != "CUSTOMIZED":
        raise BadRequest(f"retry policy: type must be CUSTOMIZED or EXPONENTIAL, got {wire.type[:40]!r}")
    steps = wire.customizedRetryPolicy.next if wire.customizedRetryPolicy else None
    if steps is None and wire.exponentialRetryPolicy:
        raise BadRequest("retry policy: exponentialRetryPolicy requires the type EXPONENTIAL")
    return RetryPolicy(max_attempts=limit, delays=None if steps is None else [each / 1000 for each in steps])


def retry_max_times(policy: RetryPolicy) -> int:
    """Return the policy's `retryMaxTimes`, which counts retries rather than attempts. -1 means no limit."""
    return -1 if policy.max_attempts is None else policy.max_attempts - 1
