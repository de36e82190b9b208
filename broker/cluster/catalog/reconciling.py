"""Follows the cluster-wide changes of the other replica groups, so that all copies of the catalog converge.

The leader polls each of them in a task of its own, and writes what is newer to its log. It thereby offers those changes
to the others in turn. A replica that starts asks once for the accounts before it serves, and suspends the logins of
those that are outdated until its log has caught up.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import structs

from broker.auth.rights import INSPECT
from broker.cluster.catalog import shared_accounts, shared_groups
from broker.cluster.catalog.entries import Catalog
from broker.cluster.catalog.feed import Change
from broker.cluster.catalog.other_groups import remember_groups
from broker.cluster.catalog.sources import CatalogSources
from broker.config import BrokerConfig
from broker.hooks import Component, background_task, before_serving, leader_task
from broker.log.admission import Admission
from broker.log.charging import copy_charges
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.change_times import DELETIONS_MAX
from broker.metadata.ops import LEVEL_4
from broker.metadata.state import GroupState
from broker.replication.base import Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import route
from trimq.errors import Denied, TrimqError
from trimq.wire.body.base import encode_body
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP
from trimq.wire.codes import RequestCode

__all__ = ["LoginGuard", "Reconciler"]

log = logging.getLogger(__name__)

POLL_S: Final = 2.0
FAILURES_MAX: Final = 3
"""Fewer failed polls in a row are taken for a failover."""
START_TIMEOUT_S: Final = 2.0
"""The longest that a replica's start waits for the other replica groups."""
SUSPEND_S: Final = 30
"""The seconds with a leader after which logins resume, because the replica group with the change may be gone."""
SWEEP_S: Final = 60.0
SLICE: Final = 64


@dataclass(slots=True)
class _Peer:
    """What the leader knows of another replica group's feed."""

    cursor: str = ""
    level: int = 0
    """The feature level at which the feed was read. A higher one can store more of it."""
    is_reading: bool = False
    failures: int = 0
    problem: str = ""
    """Why its last changes could not be read or applied."""
    refused: dict[tuple[str, str], tuple[Change, int]] = field(default_factory=dict)
    """The changes to try again, each with the highest topic id at its reading. They hold up no others."""


class Reconciler(Component):
    """Applies the other replica groups' changes while this replica is the ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        catalog: Catalog,
        sources: CatalogSources,
        may_serve: Callable[[], Awaitable[bool]],
    ) -> None:
        self._config = config
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator
        self._access = access
        self._catalog = catalog
        self._sources = sources
        self._may_serve = may_serve
        self._peers: dict[str, _Peer] = {}

    @route(RequestCode.GET_CATALOG_PROBLEMS, right=INSPECT)
    async def problems(self, request: Request) -> bytes:
        """List the replica groups whose changes do not take effect here, each with the reason."""
        found = {group: peer.problem for group, peer in self._peers.items() if peer.problem}
        return request.success(body=encode_body(found))

    @leader_task
    async def run_term(self) -> None:
        await self._may_serve()
        self._peers = {}
        addresses: dict[str, str] = {}
        async with trio.open_nursery() as nursery:
            while True:
                if (info := await self._sources.cluster()) is not None:
                    addresses = self._sources.groups_in(info)
                    remember_groups(self._config, self._admission, info)
                self._peers = {group: self._peers.get(group) or _Peer() for group in addresses}
                for group, peer in self._peers.items():
                    if not peer.is_reading and not self._access.locked:
                        peer.is_reading = True
                        nursery.start_soon(self._follow, group, addresses[group], peer)
                await trio.sleep(POLL_S)

    async def _follow(self, group: str, address: str, peer: _Peer) -> None:
        problem = peer.problem
        try:
            problem = await self._catch_up(group, address, peer)
        except Denied as error:
            problem = error.message
        except (TrimqError, Overloaded) as error:
            peer.failures += 1
            if peer.failures == FAILURES_MAX:
                problem = str(error)
        else:
            peer.failures = 0
        finally:
            peer.is_reading = False
        if problem and problem != peer.problem:
            log.warning("cannot follow another replica group's changes", extra={"from": group, "reason": problem})
        peer.problem = problem

    async def _catch_up(self, group: str, address: str, peer: _Peer) -> str:
        """Apply all new changes of a replica group. Return why one of them was refused, or ""."""
        if peer.level != self._state.settings.feature_level:
            peer.cursor, peer.level = "", self._state.settings.feature_level
        while True:
            highest_topic = self._state.topics.highest
            page = await self._sources.changes(group, address, peer.cursor)
            if page is None:
                break
            await self._apply_all(group, peer, [(change, highest_topic) for change in page.changes])
            peer.cursor = page.cursor
            if not page.more:
                break
        return await self._apply_all(group, peer, list(peer.refused.values()))

    async def _apply_all(self, group: str, peer: _Peer, changes: list[tuple[Change, int]]) -> str:
        problem = ""
        for number, (change, highest_topic) in enumerate(changes):
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()
                await self._admission.settle()
            await self._replicator.capacity()
            try:
                await self._apply(group, change, highest_topic)
            except Refused as refusal:
                peer.refused[change.kind, change.name] = change, highest_topic
                problem = f"{change.kind} {change.name}: {refusal.remark}"
            else:
                peer.refused.pop((change.kind, change.name), None)
        return problem

    async def _apply(self, source: str, change: Change, highest_topic: int) -> None:
        admission, name = self._admission, change.name
        tables = admission.view.tables
        if change.kind == ACCOUNT and self._access.has_accounts():
            now_ms = admission.log_time()
            if ops := shared_accounts.adoption_ops(tables, name, change.version, change.fields, source, now_ms):
                admission.put_ops(ops)
        elif change.kind == CONSUMER_GROUP:
            shared_groups.adopt(admission, name, change.version, change.fields)
            is_same = shared_groups.export(tables, name)[0].identity == change.version.identity
            if is_same and (ops := copy_charges(tables, name, change.payer)):
                admission.put_ops(ops)
            entries = [structs.replace(entry, generation=change.version.generation) for entry in change.subscriptions]
            await self._catalog.add_subscriptions(self._catalog.without_topics_after(highest_topic, entries))

    @leader_task
    async def forget_old_deletions(self) -> None:
        """Keep the versions of only the last `DELETIONS_MAX` deleted consumer groups. Those of accounts all stay."""
        limit = DELETIONS_MAX
        while True:
            await trio.sleep(SWEEP_S)
            keys = self._state.progress.keys(VERSIONS.name, None)
            if len(keys) <= limit or self._state.settings.feature_level < LEVEL_4:
                continue
            newest: list[tuple[int, str]] = []
            kept = len(keys)
            for number, key in enumerate(keys):
                if number % SLICE == 0:
                    await trio.lowlevel.checkpoint()
                    await self._replicator.capacity()
                kind, name = VERSIONS.decode_key(key)
                if kind == CONSUMER_GROUP and (deleted_ms := self._deleted_ms(name)) is not None:
                    heapq.heappush(newest, (deleted_ms, name))
                if len(newest) > DELETIONS_MAX:
                    deleted_ms, name = heapq.heappop(newest)
                    if self._deleted_ms(name) == deleted_ms:
                        self._admission.put_ops([VERSIONS.delete((CONSUMER_GROUP, name))])
                        kept -= 1
            limit = kept + kept // 10

    def _deleted_ms(self, group: str) -> int | None:
        tables = self._admission.view.tables
        if tables.groups.get(group) is not None:
            return None
        return shared_groups.export(tables, group)[0].since_ms


class LoginGuard(Component):
    """Suspends the logins of the accounts that changed in other replica groups while this one was down."""

    def __init__(self, state: GroupState, replicator: RaftReplicator, access: Access, sources: CatalogSources) -> None:
        self._state = state
        self._replicator = replicator
        self._access = access
        self._sources = sources
        self._copies: dict[str, list[Change]] = {}
        """The other replica groups' copies of each account, as they were when this replica started."""
        access.is_suspended = self._is_outdated

    @before_serving
    async def read_accounts(self) -> None:
        if not self._access.on:
            return
        with trio.move_on_after(START_TIMEOUT_S):
            groups = await self._sources.groups() or {}
            async with trio.open_nursery() as nursery:
                for group, address in groups.items():
                    nursery.start_soon(self._read, group, address)
        if self._sources.login is not None:  # replica groups that each have a change to it must still read each other
            self._copies.pop(self._sources.login.user, None)

    async def _read(self, group: str, address: str) -> None:
        cursor = ""
        try:
            while page := await self._sources.changes(group, address, cursor, only_accounts=True):
                for change in page.changes:
                    self._copies.setdefault(change.name, []).append(change)
                if not page.more:
                    return
                cursor = page.cursor
        except TrimqError as error:
            log.info(
                "cannot check the accounts against another replica group", extra={"from": group, "error": str(error)}
            )

    def _is_outdated(self, name: str) -> bool:
        copies = self._copies.get(name, ())
        return any(shared_accounts.is_outdated(self._state.tables, name, copy.version, copy.fields) for copy in copies)

    @background_task
    async def expire(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        left = SUSPEND_S
        while left:
            await trio.sleep(1)
            if self._replicator.leader.leader_id:
                left -= 1
        self._copies.clear()
