"""A consumer group's retry policy, in the form that each gRPC client understands.

Given the wrong kind of policy, a client dead-letters a failed message immediately or retries it every second. Most
support only lists of delays. The Node client supports only exponential policies, and reads their seconds as
milliseconds.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import NODE, GrpcClient
from trimq.message.retry import ATTEMPTS_MAX, DELAYS_MAX, Exponential, RetryPolicy

__all__ = ["backoff_policy", "exponential_policy", "retry_delay_ms"]

BACKOFF_S: Final = (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""The retry delays of a consumer group that has not configured any."""
_NODE_MISREADS_UNITS: Final = frozenset({"1.0.8"})
"""The Node client versions known to do so. One that did not would wait a thousand times too long."""


def backoff_policy(policy: RetryPolicy, agent: pb.UserAgent) -> pb.RetryPolicy:
    """Return the policy for a consumer's settings."""
    attempts, delays = policy.max_attempts or ATTEMPTS_MAX, policy.delays_s or BACKOFF_S
    if agent.language == pb.NODE_JS:
        if not isinstance(delays, Exponential):
            delays = Exponential(max(delays[0], 0.001), max(*delays, 0.001))
        return exponential_policy(attempts, delays, scale=1000 if agent.version in _NODE_MISREADS_UNITS else 1)
    if isinstance(delays, Exponential):
        delays = sorted({policy.delay_after(attempt) or 0 for attempt in range(1, DELAYS_MAX + 1)})
    backoff = pb.CustomizedBackoff()
    for seconds in delays:
        backoff.next.add().FromMilliseconds(round(seconds * 1000))
    return pb.RetryPolicy(max_attempts=attempts, customized_backoff=backoff)


def exponential_policy(attempts: int, delays: Exponential, *, scale: int = 1) -> pb.RetryPolicy:
    backoff = pb.ExponentialBackoff(multiplier=delays.multiplier)
    backoff.initial.FromMilliseconds(round(delays.initial * 1000) * scale)
    backoff.max.FromMilliseconds(round(delays.max * 1000) * scale)
    return pb.RetryPolicy(max_attempts=attempts, exponential_backoff=backoff)


def retry_delay_ms(client: GrpcClient, policy: RetryPolicy, attempt: int, requested_ms: int) -> int:
    """Return the delay after a push consumer's failed attempt. The Node client's own only approximates the policy's."""
    if client.language != NODE:
        return requested_ms
    return round((replace(policy, delays=policy.delays or BACKOFF_S).delay_after(attempt) or 0) * 1000)
