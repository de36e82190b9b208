"""Suspends the logins of the accounts that changed in other replica groups while this one was down."""

from __future__ import annotations

import logging
from typing import Final

import trio
from msgspec import structs

from broker.cluster import shared_accounts
from broker.cluster.other_groups import OtherGroups
from broker.directory.exchange import HOME_WAIT_S
from broker.directory.links import Links
from broker.hooks import Component, background_task, before_serving
from broker.metadata.directory import Versioned
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from trimq.errors import TrimqError

__all__ = ["LoginGuard"]

log = logging.getLogger(__name__)

SUSPEND_S: Final = 30
"""The seconds with a leader after which logins resume, because the replica group with the change may be gone."""


class LoginGuard(Component):
    """Asks once, before this replica serves. A suspension ends when its log has caught up."""

    def __init__(
        self, state: GroupState, replicator: RaftReplicator, access: Access, others: OtherGroups, links: Links
    ) -> None:
        self._state = state
        self._replicator = replicator
        self._access = access
        self._others = others
        self._links = links
        self._copies: dict[str, list[Versioned]] = {}
        """The other replica groups' copies of each account, as they were when this replica started."""
        access.is_suspended = self._is_outdated

    @before_serving
    async def read_accounts(self) -> None:
        if not self._access.on:
            return
        with trio.move_on_after(HOME_WAIT_S):
            groups = await self._others.groups() or {}
            async with trio.open_nursery() as nursery:
                for group, address in groups.items():
                    if address:
                        nursery.start_soon(self._read, group, address)
        if (
            self._links.configured is not None
        ):  # replica groups that each have a change to it must still read each other
            self._copies.pop(self._links.configured.user, None)

    async def _read(self, group: str, address: str) -> None:
        poll = structs.replace(self._links.poll_for(group), accounts_after="")
        try:
            while news := await self._links.ask(address, poll):
                for report in news.reports:
                    if isinstance(report.part, Versioned):
                        self._copies.setdefault(report.name[1], []).append(report.part)
                if not news.next_reports:
                    return
                poll = structs.replace(poll, accounts_after=news.next_reports)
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
