"""Gives a new replica group the catalog of the cluster's others, as `trimq broker sync` would.

That includes what the directory lacks: accounts and settings that were made for each broker, as by `mqadmin`, and those
of brokers that keep no directory. Copying only adds.

A new replica group copies before it registers as a leader, so no client is routed to it earlier. It does not wait for a
replica group that is down or has no leader. Instead it records in its log that copying is incomplete, and continues in
the background, copying only what was set before it started serving.

A locked replica group (`broker.cluster.account_lock`) copies the accounts of its neighbours.
"""

from __future__ import annotations

import logging
import random

import trio
from msgspec import structs

from broker.cluster.account_lock import ClusterAccounts
from broker.cluster.catalog_entries import Catalog
from broker.cluster.other_groups import OtherGroups
from broker.cluster.registration import Registration, catalog_state
from broker.config import BrokerConfig
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.directory import shifted
from broker.metadata.row_kinds import CATALOG_STATE
from broker.replication.base import Overloaded
from broker.server.access import Access
from broker.server.request import Refused
from trimq.errors import BrokerError, TrimqError
from trimq.remoting.catalog import read_catalog
from trimq.wire.body.catalog import ACCOUNT, SUBSCRIPTION, CatalogEntry
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command

__all__ = ["FirstCopy"]

log = logging.getLogger(__name__)

ATTEMPT_TIMEOUT_S = 10.0
"""The timeout for one attempt to copy, which limits how long a new leader's registration is delayed."""
RETRY_S = 0.5
RETRY_MAX_S = 10.0
UNLOCK_AFTER_S = 5.0
"""How long a command that creates the first accounts, one replica group at a time, has to reach this one."""


class FirstCopy(Component):
    """Each `run_*` method is a task of the ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        access: Access,
        catalog: Catalog,
        lock: ClusterAccounts,
        registration: Registration,
        others: OtherGroups,
        rng: random.Random,
    ) -> None:
        self._config = config
        self._state = admission.state
        self._admission = admission
        self._access = access
        self._catalog = catalog
        self._lock = lock
        self._registration = registration
        self._others = others
        self._rng = rng
        self._deletions: dict[str, list[CatalogEntry]] = {}
        """The deletions in the catalogs that have been copied, until all are."""
        self._attempted = trio.Event()
        self._released = False
        registration.may_lead = self.may_serve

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
                if (groups := await self._others.groups()) is not None:
                    before_ms = None if serving_since is None else serving_since - 1
                    copied |= await self._copy({g: a for g, a in groups.items() if g not in copied}, before_ms)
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
            entries = [entry for neighbour in neighbours for entry in await neighbour.entries()]
            await self._merge([entry for entry in entries if entry.kind == ACCOUNT])
            await trio.sleep(RETRY_S)

    async def _copy(self, groups: dict[str, str], before_ms: int | None) -> set[str]:
        """Merge the catalogs of these replica groups. Returns those that need not be read again."""
        found: dict[str, list[CatalogEntry]] = {}
        highest_topic = self._state.topics.highest

        async def read(group: str) -> None:
            if (entries := await self._read(group, groups[group])) is not None:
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
        for group, catalog in found.items():
            self._deletions[group] = [entry for entry in catalog if entry.value is None]
        entries += [entry for deletions in self._deletions.values() for entry in deletions]
        # Merge accounts separately. They need every replica of this group to be up, and must not hold up the rest.
        merged = await self._merge([each for each in entries if each.kind == ACCOUNT])
        merged &= await self._merge([each for each in entries if each.kind != ACCOUNT])
        return set(found) if merged else set()

    async def _read(self, group: str, address: str) -> list[CatalogEntry] | None:
        """Read a catalog from a replica in this process, or from its leader. Return None to try again later."""
        neighbours = self._lock.neighbour_catalogs()
        if (neighbour := neighbours.get(group)) is not None:
            return await neighbour.entries()
        if not address or (group in neighbours and not self._others.may_log_in):
            return None
        reason = "accounts are enabled, but innerClientAuthenticationCredentials is not set"
        try:
            if self._others.may_log_in:
                return await self._read_remote(address)
        except TrimqError as error:
            if not isinstance(error, BrokerError) or error.code != ResponseCode.NO_PERMISSION or group in neighbours:
                log.debug("cannot read the catalog", extra={"from": group, "error": str(error)})
                return None
            reason = error.remark
        event = "cannot read another replica group's catalog: run trimq broker sync"
        log.warning(event, extra={"from": group, "reason": reason})
        return []

    async def _read_remote(self, address: str) -> list[CatalogEntry]:
        secret, skew_ms = self._others.login.secret if self._others.login is not None else "", 0

        async def invoke(request: Command) -> Command:
            nonlocal skew_ms
            sent_ms = self._admission.log_time()
            response = await self._others.request(address, request)
            remote = response.ext.get("now", "")
            if remote.isdecimal() and not sent_ms <= int(remote) <= self._admission.log_time():
                skew_ms = sent_ms - int(remote)
            return response

        challenge = f"{self._config.broker_name} {self._rng.getrandbits(128):x}"
        entries = await read_catalog(invoke, secret=secret, challenge=challenge)
        # Accept accounts only if they are sealed, which proves that the sender belongs to the cluster.
        return [_in_own_time(entry, skew_ms) for entry in entries or () if secret or entry.kind != ACCOUNT]

    async def _merge(self, entries: list[CatalogEntry]) -> bool:
        try:
            if any(each.value is not None for each in entries) and (added := await self._catalog.merge(entries)):
                log.info("catalog entries copied", extra={"broker": self._config.broker_name, "entries": len(added)})
        except (Refused, Overloaded, TrimqError) as error:
            log.warning("cannot copy the catalog yet", extra={"broker": self._config.broker_name, "error": str(error)})
            return False
        return True


def _in_own_time(entry: CatalogEntry, skew_ms: int) -> CatalogEntry:
    """Convert another replica group's times. They come out early by at most a round trip, which skips no message."""
    value = entry.value
    if entry.kind == SUBSCRIPTION and value is not None:
        value = {**value, "sinceMs": shifted(value.get("sinceMs", 0), skew_ms)}
    return structs.replace(entry, timeMs=shifted(entry.timeMs, skew_ms), value=value)
