"""Compares a replica's clock with those of its group, when its own past cannot show that it is right.

That is so for a new store, which has no past, and after a leap, which would otherwise be believed after a day
(`broker.store.age_clock`).
"""

from __future__ import annotations

import logging
from typing import Final

import trio

from broker.hooks import Component, background_task
from broker.peers import Peers
from broker.replication.replicator import RaftReplicator
from broker.store.age_clock import Reading
from broker.store.message_store import MessageStore

__all__ = ["ClockCheck"]

log = logging.getLogger(__name__)

RETRY_S: Final = 1.0
ATTEMPTS: Final = 10
PAUSE_S: Final = 600.0


class ClockCheck(Component):
    def __init__(self, store: MessageStore, replicator: RaftReplicator, peers: Peers) -> None:
        self._store = store
        self._replicator = replicator
        self._peers = peers

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        ages = self._store.ages
        ages.await_comparison()
        task_status.started()
        while True:
            if self._store.log.formed and ages.doubt_ms():
                ages.compare(await self._readings())
            await trio.sleep(RETRY_S if ages.awaits_comparison else PAUSE_S)

    async def _readings(self) -> list[Reading | None]:
        """Return each other member's reading, or None for a silent one. An earlier version counts as agreeing."""
        for _ in range(ATTEMPTS):
            responses = [await self._peers.hello(address) for _, address in self._peers.others()]
            if any(responses) or not responses or not self._replicator.leader.leader_id:
                own = self._store.ages.read()
                return [None if each is None else Reading.from_ext(each.ext) or own for each in responses]
            await trio.sleep(RETRY_S)
        log.warning("no other replica responds at its client address, so retention relies on this clock alone")
        return []
