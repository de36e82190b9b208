"""Repairs a Raft replica's log: with entries for a hole, or with a peer's files if entries are not enough.

Each replica runs one `LogRepair` alongside its group. It serves the repair requests of other replicas, repairs the
local log after the group has stopped its core, and installs a peer's files when the leader offers that or no smaller
repair is possible. After an installation the store must be reopened, which `run` signals by raising ReopenPlanned.

`ExportedFiles` and `StagedFiles` adapt the store's export and staging to the installer in package `raft`, and add the
membership notes.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final

import trio

from broker.replication.base import ReopenPlanned
from broker.replication.leadership import has_no_peer
from broker.replication.master_slave.suspect_log import advice
from broker.replication.storage import MEMBERS_PATH, RaftStorage, ReplicatedStore
from broker.store.entry import StoredEntryId
from broker.store.errors import StoreError
from broker.store.fs import FileSystem, read_whole
from broker.store.install import Export, ExportFile, ExportSource, Staging, open_export
from raft.core.types import EntryId, PeerState
from raft.core.types import Role as CoreRole
from raft.env import Signal
from raft.group import RaftGroup
from raft.hard_state import HardStateFile
from raft.install import INSTALL_CODES, ExportFailed, Installer, InstallSource, offer_fields
from raft.repair import REPAIR_REQUEST, REPAIR_RESPONSE, Repairer, RepairServer

__all__ = ["ExportedFiles", "LogRepair", "StagedFiles", "open_exported_files"]


log = logging.getLogger(__name__)

OFFER_EVERY_S: Final = 5.0
"""Interval at which the offer is repeated to a peer that still needs an installation."""
RETRY_S: Final = 1.0
SAVE_RETRY_S: Final = 5.0
_FROM_TARGET: Final = frozenset({INSTALL_CODES[1], INSTALL_CODES[3], INSTALL_CODES[5]})


class LogRepair:
    """Repairs this replica's log, and serves other replicas that repair theirs."""

    def __init__(
        self,
        group: RaftGroup,
        storage: RaftStorage,
        hard: HardStateFile,
        store: ReplicatedStore,
        commit: Callable[[], int],
        serves: Callable[[], bool],
        save_lost: Callable[[Sequence[str]], Awaitable[bool]],
        token: int,
    ) -> None:
        """`serves` returns whether this log may be served to other replicas.

        `save_lost` saves the messages that none of the given peers has, and returns whether that is done.
        """
        self._save_lost = save_lost
        self._group = group
        self._serves = serves
        self._storage = storage
        self._hard = hard
        self._store = store
        self._labels = {"group": group.settings.group, "node": group.node_id}
        self._session = RepairServer(storage, lambda: commit() if serves() else 0, group.send_bulk, self._leads)
        self._repairer = Repairer(storage, lambda: group.members.connected_ids, group.send_bulk)
        self._source = InstallSource(lambda: open_exported_files(store, self._may_export), group.send_bulk)
        self._installer = Installer(StagedFiles(store.fs), group.send_bulk, self._wants, self._prepare_switch, token)
        self._wake = Signal()
        self._next_offer = 0.0
        self._replaces = False
        self._reopens_for = ""

    async def run(self) -> None:
        """Run until cancelled. Raises ReopenPlanned if the store must be reopened, or OSError."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._session.run)
            nursery.start_soon(self._source.run)
            while True:
                await self._wake.wait()
                if self._reopens_for:
                    raise ReopenPlanned(self._reopens_for)
                if self._storage.damage is not None and has_no_peer(self._group):
                    facts = {**self._labels, "remedy": advice(self._group.settings.group, self._group.node_id)}
                    log.error(
                        "log damaged and no other replica exists; an operator must give up the damage", extra=facts
                    )
                elif self._storage.damage is not None:
                    await self._repair()
                elif self._replaces:
                    await self._install()
                elif self._installer.offered.is_set():
                    await self._take_offer()

    def _leads(self) -> bool:
        return self._group.core is not None and self._group.core.role is CoreRole.LEADER

    def _may_export(self) -> bool:
        """Return whether files may be exported. A Raft leader may at once: its first commit can need the requester."""
        core = self._group.core
        if self._store.log.lacks_start:  # the copy would count as complete, and might replace the only one that is
            return False
        return self._serves() or (
            core is not None and core.role is CoreRole.LEADER and core.rules.keeps_committed(core)
        )

    def replace_log(self) -> None:
        """Replace this log with a peer's, although it is not corrupt."""
        self._replaces = True
        self._wake.set()

    def reopen(self, reason: str) -> None:
        self._reopens_for = reason
        self._wake.set()

    def log_released(self) -> None:
        """Start a repair if the log is damaged. Called when the core has stopped and no write is in progress."""
        self._wake.set()

    def driver_message(self, node: str, fields: Sequence[Any], body: memoryview) -> None:
        """Process a driver message from a member. Raises CodecError."""
        code = fields[0]
        if code == REPAIR_REQUEST:
            self._session.request(node, fields)
        elif code == REPAIR_RESPONSE:
            self._repairer.reported(fields, body)
        elif code in _FROM_TARGET:
            self._source.receive(node, fields)
        elif code in INSTALL_CODES:
            self._installer.receive(node, fields, body)
            self._wake.set()
        else:
            log.debug("unknown driver message", extra={"code": code, "peer": node})

    def link_lost(self, node: str) -> None:
        self._source.lost(node)

    def tick(self, now: float) -> None:
        """On a leader, offer an installation to every replica that needs one."""
        core = self._group.core
        if now < self._next_offer or core is None or core.role is not CoreRole.LEADER:
            return
        self._next_offer = now + OFFER_EVERY_S
        peers = core.status().peers
        healthy = [p.id for p in peers if p.state is PeerState.REPLICATE and p.match >= core.commit]
        behind = [peer.id for peer in peers if peer.state is PeerState.INSTALL]
        for node in [*behind, *self._group.joinable()]:
            self._group.send_bulk(node, offer_fields([*healthy, self._group.node_id]), ())

    def offer_now(self) -> None:
        """Send offers at the next tick, because a peer was found to need an installation."""
        self._next_offer = 0.0

    async def _repair(self) -> None:
        log.warning("log damaged; repairing it from peers", extra=self._labels)
        suspect_before = self._storage.suspect or self._hard.state.suspect
        held = self._end_in_memory()
        # first, since recovery after a crash could mistake corruption for a torn write
        await self._storage.note_suspect()
        if await self._repairer.run():
            if not suspect_before and self._is_fully_restored(held):
                await self._storage.clear_suspect()
            if self._store.failure is not None:
                raise ReopenPlanned("the log was repaired; reopening the store")
            self._group.resume()
            return
        log.error("the log cannot be repaired entry by entry; installing it from a peer", extra=self._labels)
        await self._install()

    async def _install(self) -> None:
        while True:
            if await self._installer.install(self._group.members.connected_ids):
                raise ReopenPlanned("installed from a peer; reopening the store")
            await trio.sleep(RETRY_S)

    def _end_in_memory(self) -> EntryId | None:
        """Return the log's last entry before it was damaged, or None if the damage was found at startup."""
        damage, last = self._storage.damage, self._storage.last
        return EntryId.of(last) if damage is not None and damage.first_index <= last.index else None

    def _is_fully_restored(self, held: EntryId | None) -> bool:
        """Return whether the repaired log has every entry that it ever had.

        If not, the replica stays suspect until it has caught up with a leader (raft/core/raft.py). If the former last
        entry is unknown, the CRC chain decides: every hole must have been followed by an intact entry, and nothing
        truncated.
        """
        if held is None:
            return self._repairer.all_known and not self._storage.tail_truncated
        own = self._storage.entry_id(held.index)
        return own is not None and EntryId.of(own) == held

    async def _take_offer(self) -> None:
        installer = self._installer
        sources = [node for node in installer.sources if node != self._group.node_id]
        if sources and await self._save_lost(sources[-1:]) and await installer.install(sources):  # the leader is last
            raise ReopenPlanned("installed from a peer; reopening the store")
        installer.offered = trio.Event()
        if self._group.core is None:
            self._group.resume()

    def _wants(self, last: EntryId) -> bool:
        """Return whether to install a log that ends at `last`.

        A damaged or abandoned log is always replaced, and any other only if it does not contain `last`.
        """
        core = self._group.core
        return core is None or self._replaces or core.may_install(last)

    async def _prepare_switch(self, last: EntryId) -> None:
        """Stop the core once all files have arrived, so that nothing more is promised on the basis of the old log.

        The new log must contain every entry that this replica may have acknowledged. Otherwise the replica must not
        count until it has caught up with a leader that was elected without it.
        """
        damaged = self._storage.damage is not None
        members = self._group.members
        while damaged and not await self._save_lost(members.connected_ids):  # noqa: ASYNC110  (retries the disk)
            await trio.sleep(SAVE_RETRY_S)  # giving up would copy all files again
        joins = not self._storage.formed
        await self._group.hold()
        own = self._storage.last
        state = self._hard.state
        if damaged or joins or (last.term, last.index) < (own.term, own.index):
            state = replace(state, suspect=True)
        if joins:  # the log may be from before a forced recovery, although this store is not
            recoveries = [peer.recovered for peer in members.introductions.values()]
            state = replace(state, term=max([state.term, *recoveries]))
        if state != self._hard.state:
            await self._hard.save(state)


class ExportedFiles:
    """Implements `raft.install.ExportLike`."""

    def __init__(self, export: Export, members: bytes) -> None:
        self.files: Sequence[tuple[str, int]] = [
            (MEMBERS_PATH, len(members)),
            *((file.name, file.size) for file in export.files),
        ]
        self.lineage = export.lineage
        last = export.last
        self.last = EntryId(last.index, last.term, last.crc, last.end)
        self._export = export
        self._members = members

    async def read(self, name: str, at: int, size: int) -> bytes:
        if name == MEMBERS_PATH:
            return self._members[at : at + size]
        return await self._export.read(name, at, size)


@asynccontextmanager
async def open_exported_files(store: ExportSource, serves: Callable[[], bool]) -> AsyncIterator[ExportedFiles]:
    """Pin this replica's files. Raises ExportFailed if there is nothing to export, or if `serves` returns False."""
    if not serves():
        raise ExportFailed("this log is incomplete, or has not been verified against a leader's yet")
    try:
        async with open_export(store) as export:
            yield ExportedFiles(export, await read_whole(store.fs, MEMBERS_PATH))
    except (StoreError, FileNotFoundError) as error:
        raise ExportFailed(str(error)) from error


class StagedFiles:
    """Implements `raft.install.StagingLike`."""

    def __init__(self, fs: FileSystem) -> None:
        self._staging = Staging(fs)

    async def begin(self, files: Sequence[tuple[str, int]], lineage: int, last: EntryId) -> Mapping[str, int]:
        try:
            return await self._staging.begin(
                [ExportFile(name, size) for name, size in files],
                lineage,
                StoredEntryId(last.index, last.term, last.crc, last.end),
            )
        except StoreError as error:
            raise ExportFailed(str(error)) from error

    async def write(self, name: str, at: int, data: bytes) -> None:
        try:
            await self._staging.write(name, at, data)
        except StoreError as error:
            raise ExportFailed(str(error)) from error

    async def finish(self) -> None:
        try:
            await self._staging.finish()
        except StoreError as error:
            raise ExportFailed(str(error)) from error

    async def aclose(self) -> None:
        await self._staging.aclose()
