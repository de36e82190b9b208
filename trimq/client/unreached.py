"""The messages that `receive` has returned, and that the application has not reached when their consumer closes.

It may still settle them, so they stay its own until their leases end, the client closes, or the client opens their
consumer group again. Only then are they handed back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio

from trimq.client.attempt import OUTCOME_GRACE_S
from trimq.client.connection import Instance
from trimq.client.lease import EARLY, REQUESTS_AT_ONCE, Lease
from trimq.client.timing import map_concurrently

__all__ = ["HandBack", "Unreached"]

HandBack = Callable[[float], Awaitable[None]]
"""Has a message redelivered after this many seconds, without using an attempt."""


class Unreached:
    """The unreached messages of one client's closed consumers."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._by_group: dict[str, dict[Lease, HandBack]] = {}

    def keep(self, group: str, lease: Lease, invisible_s: float, hand_back: HandBack) -> None:
        self._by_group.setdefault(group, {})[lease] = hand_back
        self._instance.tasks.start_soon(self._until_expiry, group, lease, invisible_s)

    async def _until_expiry(self, group: str, lease: Lease, invisible_s: float) -> None:
        while lease.is_open and anyio.current_time() < lease.expires:  # noqa: ASYNC110  (it may be extended)
            await anyio.sleep_until(lease.expires)
        if (hand_back := self._by_group.get(group, {}).pop(lease, None)) is not None:
            await hand_back(invisible_s * (1 - EARLY))

    async def hand_back(self, group: str) -> None:
        """Hand a consumer group's messages back now, even if cancelled."""
        if kept := self._by_group.pop(group, None):
            with anyio.move_on_after(OUTCOME_GRACE_S, shield=True):
                await map_concurrently(lambda hand_back: hand_back(0), list(kept.values()), most=REQUESTS_AT_ONCE)

    async def close(self) -> None:
        for group in list(self._by_group):
            await self.hand_back(group)
