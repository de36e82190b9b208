"""Compares a replica's clock with those of its group, when its own past cannot show that it is right.

That is so for a new store, which has no past, and after a leap, which would otherwise be believed after a day
(`broker.store.age_clock`).
"""

from __future__ import annotations

from typing import Final

import trio

from broker.hooks import Component, background_task
from broker.peers import Peers
from broker.store.age_clock import Reading
from broker.store.message_store import MessageStore

__all__ = ["ClockCheck"]

RETRY_S: Final = 1.0
"""The pause while a new store waits for its first comparison."""
PAUSE_S: Final = 600.0


class ClockCheck(Component):
    def __init__(self, store: MessageStore, peers: Peers) -> None:
        self._store = store
        self._peers = peers

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        ages = self._store.ages
        ages.await_comparison()
        task_status.started()
        while True:
            if self._store.log.formed and ages.doubt_ms():
                await self._compare()
            await trio.sleep(RETRY_S if ages.awaits_comparison else PAUSE_S)

    async def _compare(self) -> None:
        responses = [await self._peers.hello(address) for _, address in self._peers.others()]
        if any(responses) or not responses:
            readings = [Reading.from_ext(response.ext) for response in responses if response is not None]
            self._store.ages.compare([reading for reading in readings if reading is not None])
