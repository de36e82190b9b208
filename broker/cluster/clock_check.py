"""Compares a replica's clock with those of its group, whenever its own past cannot show that ages are right.

That is so for a new store, which has no past, and after a leap, which would otherwise be believed after a day. It is
also so while new messages arrive with old store times, because the leader's clock may be behind
(`broker.store.age_clock`).
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Final

import trio

from broker.hooks import Component, background_task, on_stored
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.store.age_clock import Reading
from broker.store.message_store import MessageStore

__all__ = ["ClockCheck"]

POLL_S: Final = 1.0
LATE_MS: Final = 10_000
"""A new message looks old if its store time is further in the past."""
LATE_PAUSE_S: Final = 10.0
DOUBT_PAUSE_S: Final = 600.0


class ClockCheck(Component):
    def __init__(self, state: GroupState, store: MessageStore, peers: Peers) -> None:
        self._state = state
        self._store = store
        self._peers = peers
        self._has_stored = False

    @on_stored
    def stored(self, _: Mapping[int, int]) -> None:
        self._has_stored = True

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        ages, compared_at, is_log_behind = self._store.ages, -inf, False
        ages.await_comparison()
        task_status.started()
        while True:
            is_log_behind |= self._has_stored and ages.read().wall_ms - self._state.log_time > LATE_MS
            self._has_stored = False
            pause_s = LATE_PAUSE_S if is_log_behind else DOUBT_PAUSE_S if ages.doubt_ms() else inf
            if self._store.log.formed and (ages.awaits_comparison or trio.current_time() - pause_s > compared_at):
                ages.compare(await self._readings(), is_log_behind=is_log_behind)
                compared_at, is_log_behind = trio.current_time(), False
            await trio.sleep(POLL_S)

    async def _readings(self) -> list[Reading | None]:
        """Return each other member's reading, or None if it does not respond. An earlier version counts as agreeing."""
        responses = [await self._peers.hello(address) for _, address in self._peers.others()]
        own = self._store.ages.read()
        return [None if response is None else Reading.from_ext(response.ext) or own for response in responses]
