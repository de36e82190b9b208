"""Keeps the versions of only the last deleted consumer groups. Those of accounts all stay."""

from __future__ import annotations

import heapq
from typing import Final

import trio

from broker.cluster import shared_groups
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.catalog_versions import FORGOTTEN_UNTIL, VERSIONS
from broker.metadata.change_times import DELETIONS_MAX
from broker.metadata.ops import LEVEL_4
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from trimq.wire.body.catalog import CONSUMER_GROUP

__all__ = ["OldDeletions"]

SWEEP_S: Final = 60.0


class OldDeletions(Component):
    def __init__(self, admission: Admission, replicator: RaftReplicator) -> None:
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator

    @leader_task
    async def forget(self) -> None:
        limit = DELETIONS_MAX
        while True:
            await trio.sleep(SWEEP_S)
            keys = self._state.progress.keys(VERSIONS.name, None)
            if len(keys) <= limit or self._state.settings.feature_level < LEVEL_4:
                continue
            newest: list[tuple[int, str]] = []
            kept = len(keys)
            async for key in Sliced(keys, 64):
                kind, name = VERSIONS.decode_key(key)
                if kind == CONSUMER_GROUP and (deleted_ms := self._deleted_ms(name)) is not None:
                    heapq.heappush(newest, (deleted_ms, name))
                if len(newest) > DELETIONS_MAX:
                    await self._replicator.capacity()
                    deleted_ms, name = heapq.heappop(newest)
                    if self._deleted_ms(name) == deleted_ms:
                        until_ms = max(deleted_ms, self._admission.view.tables.rows.single(FORGOTTEN_UNTIL) or 0)
                        self._admission.put_ops(
                            [VERSIONS.delete((CONSUMER_GROUP, name)), FORGOTTEN_UNTIL.put(until_ms)]
                        )
                        kept -= 1
            limit = kept + kept // 10

    def _deleted_ms(self, group: str) -> int | None:
        tables = self._admission.view.tables
        if tables.groups.get(group) is not None:
            return None
        return shared_groups.export(tables, group)[0].since_ms
