"""Quotas by account: their names, and the bodies of 9077 and 9078."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from trimq.wire.body.base import Body

__all__ = ["IN_BYTES", "LEVEL_8_QUOTAS", "LIMIT_MAX", "RATES", "Quota", "QuotaRow", "check_quotas"]

LIMIT_MAX: Final = 1 << 53


class Quota(StrEnum):
    """What a quota limits. Objects are counted in each replica group, and connections and rates on each broker."""

    TOPICS = "topics"
    QUEUES = "queues"
    GROUPS = "groups"
    SUBSCRIPTIONS = "subscriptions"
    LITE_SUBSCRIPTIONS = "lite_subscriptions"
    SCHEDULES = "schedules"
    KEPT_BYTES = "kept_bytes"
    IDEMPOTENCY_KEYS = "idempotency_keys"
    CONNECTIONS = "connections"
    SEND_RATE = "send_rate"
    READ_RATE = "read_rate"


RATES: Final = (Quota.SEND_RATE, Quota.READ_RATE)
"""The quotas in bytes per second."""
IN_BYTES: Final = (*RATES, Quota.KEPT_BYTES)
LEVEL_8_QUOTAS: Final = (Quota.KEPT_BYTES, Quota.IDEMPOTENCY_KEYS)
"""The quotas that need feature level 8. A broker of release 0.4 fails if it is given an account with one."""


class QuotaRow(Body, frozen=True, kw_only=True):
    """One account's use of one quota."""

    account: str
    quota: str
    limit: int | None
    used: int | None
    """None if it is not measured: the connections and rates of an account without quotas."""
    refused: int
    """The number of requests that this broker has refused for it."""


def check_quotas(limits: Mapping[str, int | None]) -> None:
    """Raise `ValueError` unless these are limits of quotas, or None for no limit."""
    for name, limit in limits.items():
        if name not in list(Quota):
            raise ValueError(f"unknown quota {name[:40]!r}: use one of {', '.join(Quota)}")
        least = int(name in (*IN_BYTES, Quota.CONNECTIONS))
        if limit is not None and not (type(limit) is int and least <= limit <= LIMIT_MAX):
            raise ValueError(f"the quota {name} must be an integer from {least} to 2**53, got {limit!r:.40}")
