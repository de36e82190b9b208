"""Makes a stopped store the only member of its replica group, after the others are lost (decision 0031).

It appends a membership entry that lists only this store, in a term far beyond any that the old members can reach. That
term stays in every later membership. A store with data and a lower term was left behind, and fences itself when a
member or a name server tells it the term (`raft.introduction`, `fence.py`).

The steps are ordered so that a crash leaves a store that is not recovered yet, and the command can be repeated.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final

import trio

from broker.metadata.ops import decode_payload
from broker.replication.config import GroupConfig
from broker.replication.diverged import delete_copy_of
from broker.replication.fence import fenced_from, lift_fence
from broker.replication.master_slave.rules import detail_of
from broker.replication.membership import decode_membership
from broker.replication.replicator import HARD_STATE_PATH
from broker.replication.storage import RaftStorage, open_raft_storage
from broker.store.commit_log import CommitLog, open_commit_log
from broker.store.entry import EntryKind
from broker.store.errors import EntryDamaged, StoreRefused
from broker.store.fs import FileSystem, read_whole, write_whole
from broker.store.identity import LogTrust, last_incarnation, record_incarnation
from broker.store.message_store import StoreConfig, prepare_files
from broker.store.scrub import scrub_once
from broker.store.tier import TieredFiles
from raft.core.types import EntryId, Member, Membership
from raft.hard_state import SPENT_VOTE, HardStateFile, StoredState
from trimq.env import Clock
from trimq.message.record import AHEAD_MS, unpack_record

__all__ = ["Survivor", "UnusedRecovery", "open_survivor", "unused_recovery"]

FORMER_PATH: Final = "former-members"
TIME_PATH: Final = "recovered"
TERM_STEP: Final = 1 << 24
"""No group reaches this term by elections. A recovery advances by as much if the clock is behind the log."""
TERM_MAX: Final = (1 << 39) - (1 << 32)
"""The limit for a clock that is far ahead. Shifted by 24 bits, a term must still fit a message (`raft.bootstrap`)."""
STILL_MS: Final = 10
"""Entries whose times differ by no more may have been written while log time stood still."""
PLACES: Final = 16
"""The terms for each tenth of a second, so that members which are recovered at once get different ones."""
START_WITHIN_MS: Final = 3_600_000
"""How long the operator's confirmation holds that the other members are stopped."""


def recovery_term(wall_ms: int, seen: int, place: int) -> int:
    """Return a term that grows with the time, far faster than by elections, so that the latest recovery prevails."""
    now = min(wall_ms // 100 * PLACES, TERM_MAX)
    return (now if now > max(seen, TERM_STEP) else seen + TERM_STEP) + place % PLACES


@dataclass(frozen=True, slots=True)
class UnusedRecovery:
    """A store that has been recovered, and has not served since."""

    lineage: int
    former_members: list[str]
    """Their client addresses."""
    used_term: int
    """The term of its last entry from before the recovery."""
    term: int
    time_ms: int

    def has_missed(self, recovered: int) -> bool:
        """Return whether the recovery in that term is another store's, and began after this one was last used."""
        return self.used_term < recovered != self.term

    def check_recent(self, wall_ms: int) -> None:
        """Raise `StoreRefused` if the group has had time to continue without this store."""
        if abs(wall_ms - self.time_ms) > START_WITHIN_MS:
            raise StoreRefused(
                "it has never started since its recovery, which is over an hour from now by this clock, so its replica "
                "group may have continued without it. If it has, move this store away. If the others are still stopped "
                "or lost, run trimq broker recover again, and start this node within an hour"
            )


async def unused_recovery(log: CommitLog, fs: FileSystem) -> UnusedRecovery | None:
    if log.last.term < TERM_STEP or log.fault is not None:
        return None
    index = log.last.index
    while index >= log.first_index and await _is_recovery(log, index):  # the command may have been repeated
        index -= 1
    if index == log.last.index or (used := log.entry_id(index)) is None:
        return None
    try:
        former = (await read_whole(fs, FORMER_PATH)).decode(errors="replace").split()
    except FileNotFoundError:  # it has copied that entry, or never had other members
        return None
    time_ms = 0
    with suppress(FileNotFoundError, ValueError):
        time_ms = int(await read_whole(fs, TIME_PATH))
    return UnusedRecovery(log.lineage, former, used.term, log.last.term, time_ms)


async def _is_recovery(log: CommitLog, index: int) -> bool:
    entry = await log.load(index)
    return entry.kind == EntryKind.MEMBERSHIP and decode_membership(entry.control).recovered == entry.term


@dataclass(slots=True)
class Survivor:
    """A stopped store with an intact log."""

    config: GroupConfig
    membership: Membership
    """The members as this store last knew them."""
    newest_ms: int
    """The time of its last write, or 0 if a wrong clock has left that in the future."""
    fenced_from: int | None
    log: CommitLog
    _clock: Clock
    _fs: FileSystem
    _storage: RaftStorage
    _hard: HardStateFile

    @property
    def others(self) -> list[Member]:
        members = (*self.membership.voters, *self.membership.learners)
        return [member for member in members if member.id != self.config.node_id]

    @property
    def condition(self) -> str:
        if self.fenced_from is not None:
            return "fenced: the group has continued without this store, which lacks its later messages"
        if self.membership.recovered == self.log.last.term > 0:
            return "recovered, and never started since: its term does not mean that it is recent"
        if self.log.suspect or self._hard.state.suspect:
            return "suspect: it may lack entries that it had acknowledged"
        return "intact, but its oldest log files were deleted" if self.log.lacks_start else "intact"

    async def verify(self) -> None:
        """Read the whole local log, since no peer could repair it afterwards. Raises `StoreRefused` and `OSError`."""
        moved = self._fs.moved if isinstance(self._fs, TieredFiles) else ()
        await scrub_once(self.log, bytes_per_s=inf, moved=moved, waits=False)
        _require_intact(self.log)

    async def _has_diverged(self) -> bool:
        at = (await last_incarnation(self._fs, self.config.boot_id)).diverged_at
        return at is not None and self.log.entry_id(at.index) == at

    async def recover(self, rng: random.Random) -> None:
        """Make this store the group's only member, at its configured address. Raises `OSError`."""
        config, state, last = self.config, self._hard.state, self.log.last
        own = next(member for member in config.members() if member.id == config.node_id)
        place = sum(member.id < own.id for member in self.others)
        term = recovery_term(self._clock.wall_ms(), max(state.term, last.term, self.fenced_from or 0), place)
        uuid = state.store_uuid or f"{rng.getrandbits(128):032x}"
        detail = detail_of(self.membership).as_raft()
        alone = Membership((replace(own, uuid=uuid),), detail=detail, recovered=term)
        state = StoredState(term, SPENT_VOTE, state.starts + 1, True, uuid, config.cluster, config.group)

        if await self._has_diverged():
            await delete_copy_of(self.log, self._fs)
        if self.others:
            await write_whole(self._fs, FORMER_PATH, [f"{each.client_address}\n".encode() for each in self.others])
        await write_whole(self._fs, TIME_PATH, [b"%d\n" % self._clock.wall_ms()])
        self._hard.peers = {}
        await self._hard.save(state)
        entries = self._storage.maker.membership(EntryId(last.index, last.term, last.crc, last.end), term, 0, alone)
        await self._storage.write(entries, sync=True)
        await self._storage.clear_suspect()
        await record_incarnation(self._fs, config.boot_id, LogTrust.WHOLE)
        await self._hard.save(replace(state, suspect=False))
        await lift_fence(self._fs)


@asynccontextmanager
async def open_survivor(
    fs: FileSystem, clock: Clock, store: StoreConfig, config: GroupConfig
) -> AsyncIterator[Survivor]:
    """Open a stopped store. Raises `StoreRefused` if it cannot be recovered, and `OSError`.

    Opening repairs a store as a start does. To leave it untouched, pass `ScratchFiles`.
    """
    fs = await prepare_files(fs, store)
    async with open_commit_log(fs, boot_id=config.boot_id) as log:
        if not log.formed:
            raise StoreRefused("it is empty: choose a node that has the replica group's data")
        _require_intact(log)
        own = Member(config.node_id, 0, "")
        storage = await open_raft_storage(log, fs, own, detail_of(None), wall_ms=clock.wall_ms, committed=lambda: 0)
        if (membership := storage.membership) is None:
            raise StoreRefused("its log lists no members: restore a backup")
        hard = await HardStateFile.open(fs, HARD_STATE_PATH, store_empty=False)
        try:
            newest_ms, fenced = await _newest_ms(log), await fenced_from(fs)
            newest_ms = 0 if newest_ms > clock.wall_ms() + AHEAD_MS else newest_ms
            yield Survivor(config, membership, newest_ms, fenced, log, clock, fs, storage, hard)
        except EntryDamaged:
            _require_intact(log)
            raise
        finally:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await hard.aclose()


def _require_intact(log: CommitLog) -> None:
    if log.fault is not None:
        raise StoreRefused(f"its log is damaged, so choose another node or restore a backup: {log.fault.detail}")


async def _newest_ms(log: CommitLog) -> int:
    """Return the time of the last write.

    After a clock's leap, log time stands still. So if the last entries share one, their newest message dates them.
    """
    times: list[int] = []
    record = b""
    for index in range(log.last.index, log.first_index - 1, -1):
        entry = await log.load(index)
        if entry.kind == EntryKind.MEMBERSHIP or not (entry.control or entry.record_count):
            continue
        times.append(decode_payload(entry.control)[0] if entry.control else unpack_record(entry.records).store_ms)
        if times[0] - times[-1] > STILL_MS:
            return times[0] if len(times) == 2 else times[-1]
        record = record or bytes(entry.records)
        if record and len(times) > 1:
            born_ms = unpack_record(record).born_ms
            return born_ms if 0 < born_ms < times[0] - AHEAD_MS else times[0]
    return times[0] if times else 0
