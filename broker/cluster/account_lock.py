"""Locks a replica whose replica group has no accounts although its cluster does.

Accounts are stored in each replica group's log, so a new group, a group that was down when the first account was
created, and a replica with an empty disk all start without any. Such a replica detects that it needs them from another
replica in its process (a *neighbour*), from a name server, or from its own configuration. It then serves no clients
until its log has an account. The leader copies the cluster's accounts (`broker.cluster.first_copy`), or an
operator does.

A replica group whose last account was deleted is deliberately open. Its audit trail distinguishes it from a new one.
"""

from __future__ import annotations

import logging

import trio

from broker.cluster.catalog_entries import Catalog
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.hooks import Component, background_task, before_serving
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.store.message_store import MessageStore

__all__ = ["ClusterAccounts"]

log = logging.getLogger(__name__)


class ClusterAccounts(Component):
    """The account lock of one replica. `hosted` is the shared list of all instances in this process."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        replicator: RaftReplicator,
        access: Access,
        hosted: list[ClusterAccounts],
        registration: Registration,
        catalog: Catalog,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._replicator = replicator
        self._access = access
        self._hosted = hosted
        self._registration = registration
        self._began_empty = not self._store.log.last.index
        self.was_locked = trio.Event()
        self._catalog = catalog
        self._access.neighbour = self._neighbour_access
        self._state.on_accounts.append(self._accounts_changed)
        registration.on_cluster_accounts.append(self._lock)

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Act as a neighbour until cancelled. Start this only after `Access` has loaded the log's accounts."""
        config = self._config
        self._hosted.append(self)
        try:
            if self._neighbours() or (self._began_empty and (config.first_account or config.inner_account)):
                self._lock()
            self._accounts_changed()
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._hosted.remove(self)

    @before_serving
    async def query_name_servers(self) -> None:
        """Delay the start of an open replica until the name servers have responded, for at most a second."""
        if not self._access.on:
            await self._registration.published()

    def neighbour_catalogs(self) -> dict[str, Catalog | None]:
        """Return the catalogs of the cluster's other replica groups in this process, with None for a stale one."""
        return {each._config.broker_name: each._catalog if each._is_current() else None for each in self._of_cluster()}

    def has_neighbour_with_accounts(self) -> bool:
        return bool(self._neighbours())

    def _is_current(self) -> bool:
        status = self._replicator.status()
        return (
            bool(status.leader.leader_id) and self._state.applied_index >= status.commit and not self._access.expected
        )

    def _of_cluster(self) -> list[ClusterAccounts]:
        cluster = self._config.cluster_name
        return [each for each in self._hosted if each is not self and each._config.cluster_name == cluster]

    def _neighbours(self) -> list[ClusterAccounts]:
        return [each for each in self._of_cluster() if each._access.has_accounts()]

    def _neighbour_access(self) -> Access | None:
        return next((each._access for each in self._neighbours()), None)

    def _accounts_changed(self) -> None:
        if self._access.locked and self._has_history():
            self._access.locked = False
            self._access.changed()
        if self._access.has_accounts():
            for each in self._of_cluster():
                each._lock()

    def _has_history(self) -> bool:
        return self._access.has_accounts() or bool(self._state.accounts.trail)

    def _lock(self) -> None:
        if self._access.locked or self._has_history():
            return
        log.info(
            "not serving clients until this replica group has accounts", extra={"broker": self._config.broker_name}
        )
        self._access.locked = True
        self.was_locked.set()
        for notify in self._state.on_accounts:  # ends memberships and held requests
            notify()
