"""Copies the catalog from the cluster's other replica groups while this replica is the leader.

**A new replica group** copies their catalogs before it registers as a leader, so no client is routed to it earlier. It
does not wait for a replica group that is down or has no leader. Instead it records in its log that copying is
incomplete, and continues in the background, copying only what was set before it started serving.

**A new topic** gets the subscriptions that it has in other replica groups, so that an offline consumer group misses
none of its messages. The same happens for the newest topics when a term starts, since a copy may have been interrupted,
and for a topic in which a consumer group without a subscription requests its start offset.

**A locked replica group** (`broker.cluster.catalog.account_lock`) copies the accounts of its neighbours.

Copying only adds. Later changes and deletions arrive through `reconciling.py`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

import trio

from broker.cluster.catalog.account_lock import ClusterAccounts
from broker.cluster.catalog.entries import Catalog
from broker.cluster.catalog.sources import CatalogSources
from broker.cluster.catalog.topic_kinds import TopicKinds
from broker.cluster.registration import Registration, catalog_state
from broker.config import BrokerConfig
from broker.consuming.subscriptions import SubscriptionRegistry
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.log.charging import unpaid
from broker.metadata.row_kinds import CATALOG_STATE
from broker.metadata.state import GroupState
from broker.replication.base import Overloaded
from broker.server.access import Access
from broker.server.request import Refused
from trimq.errors import TrimqError
from trimq.message.names import is_users_topic
from trimq.wire.body.catalog import ACCOUNT, CatalogEntry

__all__ = ["CatalogCopier"]

log = logging.getLogger(__name__)

ATTEMPT_TIMEOUT_S = 10.0
"""The timeout for one attempt to copy, which limits how long a new leader's registration is delayed."""
LOOKUP_TIMEOUT_S = 0.5
"""The timeout while a consumer waits. It applies to the name server, and again to the other replica groups."""
RETRY_S = 0.5
RETRY_MAX_S = 10.0
TOPICS_PAUSE_S = 0.05
"""The pause after a copy. Topics that are created during it share the next copy."""
TOPICS_MAX = 1_000
UNLOCK_AFTER_S = 5.0
"""How long a command that creates the first accounts, one replica group at a time, has to reach this one."""


class CatalogCopier(Component):
    """Copies the catalog. Each `run_*` method is a task of the ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        access: Access,
        subscriptions: SubscriptionRegistry,
        catalog: Catalog,
        kinds: TopicKinds,
        lock: ClusterAccounts,
        registration: Registration,
        sources: CatalogSources,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._access = access
        self._subscriptions = subscriptions
        self._catalog = catalog
        self._kinds = kinds
        self._lock = lock
        self._registration = registration
        self._sources = sources
        self._deletions: dict[str, list[CatalogEntry]] = {}
        """The deletions in the catalogs that a new replica group has copied, until it has copied all."""
        self._attempted = trio.Event()
        self._released = False
        self._topics_changed = trio.Event()
        self._state.on_topics.append(lambda: self._topics_changed.set())
        self._lookups: dict[str, trio.Event] = {}
        """Topic → an event that is set when the copy that a consumer is waiting for has finished."""
        self._subscriptions.fetch_remote = self._copy_subscriptions
        registration.may_lead = self.may_serve

    # --- a new replica group

    async def may_serve(self) -> bool:
        """Return False while the replica group is new and no name server has listed the others.

        Wait for the first attempt to copy before deciding.
        """
        if catalog_state(self._state) != "new":
            return True
        with trio.move_on_after(ATTEMPT_TIMEOUT_S + RETRY_S):
            await self._attempted.wait()
        return self._released

    async def accounts_copied(self) -> None:
        """Wait until it is safe to create the configured accounts.

        Creating them earlier could unlock this replica group before it has the cluster's accounts.
        """
        await self.may_serve()
        while self._access.locked and self._lock.has_neighbour_with_accounts():  # noqa: ASYNC110  (two conditions)
            await trio.sleep(RETRY_S)

    @leader_task
    async def run_join(self) -> None:
        state = catalog_state(self._state)
        serving_since = state if isinstance(state, int) else None
        copied: set[str] = set()
        pause_s = RETRY_S
        while state != "complete":
            groups, complete = None, False
            with trio.move_on_after(ATTEMPT_TIMEOUT_S):
                if (groups := await self._sources.groups()) is not None:
                    await self._kinds.polled.wait()
                    before_ms = None if serving_since is None else serving_since - 1
                    copied |= await self._copy({g: a for g, a in groups.items() if g not in copied}, (), before_ms)
                    complete = copied >= groups.keys()
            if groups is not None and not self._released:
                self._released = True
                self._registration.retry()
            self._attempted.set()
            if complete:
                self._deletions.clear()
                await self._admission.apply([CATALOG_STATE.put("complete")])
                return
            if groups is not None and serving_since is None:
                serving_since = self._admission.log_time()
                await self._admission.apply([CATALOG_STATE.put(serving_since)])
            await trio.sleep(pause_s)
            if groups is not None:
                pause_s = min(2 * pause_s, RETRY_MAX_S)

    @leader_task
    async def run_unlock(self) -> None:
        await self.may_serve()
        if not self._access.locked:
            await self._lock.was_locked.wait()
            await trio.sleep(UNLOCK_AFTER_S)
        while self._access.locked:
            neighbours = filter(None, self._lock.neighbour_catalogs().values())
            entries = [entry for neighbour in neighbours for entry in await neighbour.catalog.entries()]
            await self._merge([entry for entry in entries if entry.kind == ACCOUNT])
            await trio.sleep(RETRY_S)

    # --- new topics

    @leader_task
    async def run_topics(self) -> None:
        config, highest = self._config, max(0, self._state.topics.highest - TOPICS_MAX)
        self._topics_changed.set()
        pending: list[tuple[int, list[str], set[str]]] = []
        """Batches of new topics: when they were created, their names, and the replica groups already read for them."""
        while True:
            with trio.move_on_after(RETRY_MAX_S if pending else float("inf")):
                await self._topics_changed.wait()
            self._topics_changed = trio.Event()
            topics = self._state.topics
            created = (topics.by_id.get(tid) for tid in range(highest + 1, topics.highest + 1))
            new = [t.name for t in created if t and is_users_topic(t.name, config.cluster_name, config.broker_name)]
            highest, now = topics.highest, self._admission.log_time()
            pending += [(now, new[at : at + TOPICS_MAX], set()) for at in range(0, len(new), TOPICS_MAX)]
            if not pending or (groups := await self._sources.groups()) is None:
                continue
            failed: set[str] = set()
            for created_ms, names, copied in reversed(pending):
                sources = {group: address for group, address in groups.items() if group not in copied | failed}
                if sources:
                    copied |= await self._copy(sources, names, created_ms)
                    failed |= sources.keys() - copied
            pending = [each for each in pending if not each[2] >= groups.keys()]
            await trio.sleep(TOPICS_PAUSE_S)

    async def _copy_subscriptions(self, topic: str) -> None:
        """Copy a topic's subscriptions from the replica groups that respond in time. Concurrent calls share a copy."""
        if (running := self._lookups.get(topic)) is not None:
            await running.wait()
            return
        self._lookups[topic] = trio.Event()
        try:
            groups = None
            with trio.move_on_after(LOOKUP_TIMEOUT_S):
                groups = await self._sources.groups()
            if groups:
                with unpaid():
                    await self._copy(groups, [topic], None, timeout_s=LOOKUP_TIMEOUT_S)
        finally:
            self._lookups.pop(topic).set()

    # --- reading other replica groups

    async def _copy(
        self, groups: dict[str, str], topics: Collection[str], before_ms: int | None, timeout_s: float = math.inf
    ) -> set[str]:
        """Merge the catalogs of these replica groups. Returns those that need not be read again."""
        found: dict[str, list[CatalogEntry]] = {}
        highest_topic = self._state.topics.highest

        async def read(group: str) -> None:
            with trio.move_on_after(timeout_s):
                if (entries := await self._sources.entries(group, groups[group], topics)) is not None:
                    found[group] = entries

        async with trio.open_nursery() as nursery:
            for group in groups:
                nursery.start_soon(read, group)
        entries = [
            entry
            for group in sorted(found)
            for entry in found[group]
            if before_ms is None or entry.value is None or entry.timeMs <= before_ms
        ]
        entries = self._catalog.without_topics_after(highest_topic, entries)
        if not topics:
            for group, catalog in found.items():
                self._deletions[group] = [entry for entry in catalog if entry.value is None]
            entries += [entry for deletions in self._deletions.values() for entry in deletions]
        # Merge accounts separately. They need every replica of this group to be up, and must not hold up the rest.
        merged = await self._merge([each for each in entries if each.kind == ACCOUNT])
        merged &= await self._merge([each for each in entries if each.kind != ACCOUNT])
        return set(found) if merged else set()

    async def _merge(self, entries: list[CatalogEntry]) -> bool:
        try:
            if any(each.value is not None for each in entries) and (added := await self._catalog.merge(entries)):
                log.info("catalog entries copied", extra={"broker": self._config.broker_name, "entries": len(added)})
        except (Refused, Overloaded, TrimqError) as error:
            log.warning("cannot copy the catalog yet", extra={"broker": self._config.broker_name, "error": str(error)})
            return False
        return True
