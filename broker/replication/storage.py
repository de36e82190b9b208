"""Adapts the CommitLog to be Raft's log, so that there is no second log to keep consistent.

This module adds two things: the entries that the core creates itself, and *notes* that record the location of the
membership entries (the file `members`), so that startup does not have to scan the log for them. A note is written
*before* its entry. A note whose entry was never written, or was truncated, is detected by its CRC and ignored. If the
notes are lost, the log is scanned.

`StoreWatch` syncs the store if the writer does not, and stops the group if the disk or dispatch fails permanently. A
disk failure is final for the open log, and a dispatch failure for the open store. Both require reopening the store with
verification. Corruption in the log is not final, and is repaired (`repair`).

`ReplicatedStore` is the interface that a replicator needs, which `broker.store.message_store.MessageStore` implements.
"""

from __future__ import annotations

import errno
import logging
import math
import struct
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, cast

import cbor2
import trio

from broker.replication.base import GroupFailed
from broker.replication.config import FLUSH_INTERVAL_S, IMPAIRED_S
from broker.replication.membership import (
    FORMING_TERM,
    GroupDetail,
    MembershipDamaged,
    decode_membership,
    encode_membership,
    first_entry,
    seal_chain,
)
from broker.store.commit_log import CommitLog
from broker.store.entry import START, Entry, EntryKind, StoredEntryId, parse_entries, seal_entry
from broker.store.errors import EntryDamaged, LogMismatch, LogUnusable, StoreRefused
from broker.store.fs import FileSystem, read_whole, write_whole
from raft.codec import CodecError
from raft.core.types import (
    NO_NODE,
    EntryIdLike,
    EntryLike,
    HardState,
    Health,
    Member,
    Membership,
    Recovered,
    StorageFault,
)
from raft.core.types import EntryId as CoreEntryId
from raft.group import RaftGroup
from raft.hard_state import StoredState
from raft.storage import DamagedRange, StorageDamaged

if TYPE_CHECKING:
    from trimq.env import Clock

__all__ = ["MEMBERS_PATH", "GroupEntryMaker", "RaftStorage", "ReplicatedStore", "StoreWatch", "open_raft_storage"]

log = logging.getLogger(__name__)


MEMBERS_PATH = "members"
NOTES_MAX = 4
READ_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class _Note:
    """The id and payload of a membership entry."""

    index: int
    term: int
    crc: int
    payload: bytes


class GroupEntryMaker:
    """Encodes no-op and membership entries (`raft.core.types.EntryMaker`)."""

    def __init__(self, commit_log: CommitLog, wall_ms: Callable[[], int]) -> None:
        self._log = commit_log
        self._wall_ms = wall_ms

    def noop(self, prev: CoreEntryId, term: int, commit: int) -> Sequence[EntryLike]:
        return self._seal(EntryKind.NOOP, prev, term, commit, b"")

    def membership(self, prev: CoreEntryId, term: int, commit: int, membership: Membership) -> Sequence[EntryLike]:
        return self._seal(EntryKind.MEMBERSHIP, prev, term, commit, encode_membership(membership, self._wall_ms()))

    def read_membership(self, entry: EntryLike) -> Membership:
        """Decode a membership entry. Raises MembershipDamaged, which stops the group, if a newer version wrote it."""
        return decode_membership(cast("Entry", entry).control)

    def _seal(self, kind: EntryKind, prev: CoreEntryId, term: int, commit: int, control: bytes) -> Sequence[EntryLike]:
        return seal_chain(
            kind=kind,
            prev=StoredEntryId(prev.index, prev.term, prev.crc, prev.end),
            term=term,
            lineage=self._log.lineage,
            commit_hint=min(commit, self._log.durable.index),  # a hint is taken as proof of an fsync
            segment_bytes=self._log.segment_bytes,
            control=control,
        )


class RaftStorage:
    """Implements `raft.storage.LogStorage` on a CommitLog. Created by `open_raft_storage`."""

    def __init__(
        self,
        commit_log: CommitLog,
        fs: FileSystem,
        own: Member,
        detail: GroupDetail,
        wall_ms: Callable[[], int],
        committed: Callable[[], int],
    ) -> None:
        self.maker = GroupEntryMaker(commit_log, wall_ms)
        self.entry_id = commit_log.entry_id
        self.begin_write: Callable[..., bool] = commit_log.begin_append
        self._log = commit_log
        self._fs = fs
        self._own = own
        self._detail = detail
        self._wall_ms = wall_ms
        self._committed = committed
        self._notes: list[_Note] = []
        self.has_diverged = False
        """Whether the log has diverged (`suspect_log.py`). It then opens, but the replica does not participate."""

    # the core's view

    @property
    def first_index(self) -> int:
        return self._log.first_index

    @property
    def last(self) -> EntryIdLike:
        return self._log.last

    def last_index_at_most(self, term: int) -> int:
        return self._log.last_index_of_term(term)

    # startup and formation

    @property
    def formed(self) -> bool:
        return self._log.formed

    @property
    def lineage(self) -> int:
        return self._log.lineage

    @property
    def suspect(self) -> bool:
        return self._log.suspect

    @property
    def tail_truncated(self) -> bool:
        return self._log.tail_truncated

    async def note_suspect(self) -> None:
        await self._log.note_suspect()

    async def clear_suspect(self) -> None:
        await self._log.clear_suspect()

    def recovered(self, state: StoredState) -> Recovered:
        commit_log = self._log
        health = Health.OK
        if commit_log.fault is not None:
            health = Health.DAMAGED if commit_log.fault.damage is not None else Health.IMPAIRED
        elif self.has_diverged:
            health = Health.DAMAGED
        elif commit_log.suspect or state.suspect:
            health = Health.SUSPECT
        memberships = [(note.index, decode_membership(note.payload)) for note in self._notes[-2:]]
        return Recovered(
            hard=HardState(state.term, state.vote, state.suspect, state.starts),
            commit=min(max(commit_log.hint, self._committed()), commit_log.last.index),
            memberships=memberships,
            health=health,
        )

    @property
    def membership(self) -> Membership | None:
        """The membership in the latest membership entry, or None if there is none."""
        return decode_membership(self._notes[-1].payload) if self._notes else None

    async def form(self, lineage: int, membership: Membership, first: Sequence[EntryLike] | None) -> None:
        if (fault := self._log.fault) is not None and fault.damage is not None:
            raise StoreRefused(
                f"{fault.detail}. Move the rest of this store away, start the node, and run trimq machine replace"
            )
        entry = cast("Entry", first[0]) if first else first_entry(lineage, membership, self._detail, self._wall_ms())
        detail = decode_membership(entry.control).detail
        assert isinstance(detail, GroupDetail), "a decoded membership has a GroupDetail"
        await self._log.form(entry.lineage, detail.segment_bytes)
        await self._note([entry])
        await self._log.append([entry], sync=True)

    async def load_notes(self) -> None:
        """Find the latest membership entries. Raises OSError or EntryDamaged."""
        if not self._log.formed:
            return
        try:
            notes = _parse_notes(await read_whole(self._fs, MEMBERS_PATH))
            self._notes = [note for note in notes if await self._holds(note)]
        except (FileNotFoundError, ValueError):
            self._notes = []
        if not self._notes:
            await self._search()

    async def _holds(self, note: _Note) -> bool:
        """Return whether the log has the note's entry. One before its start, after damage or given up is trusted."""
        if note.index < self._log.first_index or (self.damage is not None and note.index > self._log.last.index):
            return True
        found = self._log.entry_id(note.index)
        if found is None:
            return False
        return (found.term, found.crc) == (note.term, note.crc) or (await self._log.load(note.index)).is_blank

    def founding_entry(self) -> Entry | None:
        """Return entry 1 as its note has it."""
        for note in self._notes:
            if note.index == 1:
                kind, lineage = EntryKind.MEMBERSHIP, self._log.lineage
                entry = seal_entry(
                    kind=kind, prev=START, term=note.term, lineage=lineage, commit_hint=0, control=note.payload
                )
                return entry if entry.crc == note.crc else None
        return None

    async def _search(self) -> None:
        index = self._log.first_index
        # Only an unelected writer uses the term of entry 1: a single replica, in a version that predates Raft for it.
        lone = self._log.last.term == FORMING_TERM
        if not lone:
            log.warning("membership notes are missing; searching the log for them")
        notes: list[_Note] = []
        if lone and index > 1:  # entry 1 is deleted, and was the only membership entry
            detail = replace(self._detail, lineage=self._log.lineage, segment_bytes=self._log.segment_bytes)
            payload = encode_membership(Membership((self._own,), detail=detail), self._wall_ms())
            notes.append(_Note(1, FORMING_TERM, 0, payload))
        while index <= (1 if lone else self._log.last.index):
            try:
                entries = await self._log.read(index, READ_BYTES)
            except EntryDamaged:
                break
            notes += _notes_of(entries)
            index = entries[-1].index + 1
        self._notes = notes[-NOTES_MAX:]
        if self._notes and self.damage is None:  # a later membership may follow the damage
            await write_whole(self._fs, MEMBERS_PATH, [_pack_notes(self._notes)])

    async def _note(self, entries: Sequence[Entry]) -> None:
        new = _notes_of(entries)
        if new:
            kept = [note for note in self._notes if note.index < new[0].index]
            self._notes = [*kept, *new][-NOTES_MAX:]
            await write_whole(self._fs, MEMBERS_PATH, [_pack_notes(self._notes)])

    # writing and reading

    def parse(self, body: memoryview) -> Sequence[EntryLike]:
        try:
            entries = parse_entries(body)
        except EntryDamaged as error:
            raise CodecError(f"entries from a peer are corrupt: {error}") from None
        lineage = self._log.lineage
        for entry in entries:
            if lineage and entry.lineage != lineage:
                raise CodecError(f"entry {entry.index} from a peer has a different lineage, {entry.lineage:08x}")
            if entry.kind == EntryKind.MEMBERSHIP:
                try:
                    decode_membership(entry.control)
                except (MembershipDamaged, EntryDamaged) as error:
                    raise CodecError(str(error)) from None
        return cast("Sequence[EntryLike]", entries)

    def pack_membership(self, membership: Membership) -> bytes:
        return encode_membership(membership, 0)

    def unpack_membership(self, payload: bytes) -> Membership:
        try:
            return decode_membership(payload)
        except MembershipDamaged as error:
            raise CodecError(str(error)) from None

    async def write(self, entries: Sequence[EntryLike], *, sync: bool) -> None:
        mine = cast("Sequence[Entry]", entries)
        # Always fsync a membership entry: a replica that lost it could not even find its peers.
        changes_members = any(entry.kind == EntryKind.MEMBERSHIP for entry in mine)
        if changes_members:
            await self._note(mine)
        last = self._log.last.index
        if mine[0].index <= last:  # an earlier attempt ran out of space partway
            mine = [entry for entry in mine if entry.index > last]
        try:
            await self._log.append(mine, sync=changes_members or sync)
        except LogUnusable as error:
            raise self._unusable(error) from error

    async def truncate(self, to: CoreEntryId) -> None:
        try:
            await self._log.truncate_after(to.index)
        except LogUnusable as error:
            raise self._unusable(error) from error

    def _unusable(self, error: LogUnusable) -> Exception:
        damage = self.damage
        if damage is not None:
            return StorageDamaged(damage.detail, damage.first_index)
        return OSError(errno.EIO, str(error))

    @property
    def damage(self) -> DamagedRange | None:
        fault = self._log.fault
        damage = fault.damage if fault is not None else None
        if damage is None:
            return None
        prev = damage.prev
        return DamagedRange(
            first_index=damage.first_index,
            prev=CoreEntryId(prev.index, prev.term, prev.crc, prev.end),
            next_index=damage.next_index,
            needs_install=damage.needs_install,
            detail=damage.detail,
        )

    async def repair(self, entries: Sequence[EntryLike]) -> None:
        try:
            await self._log.repair(cast("Sequence[Entry]", entries))
        except LogMismatch as error:
            raise CodecError(f"cannot repair the log with a peer's entries: {error}") from error
        except LogUnusable as error:
            raise OSError(errno.EIO, str(error)) from error
        if self._log.fault is None:
            await self.load_notes()

    def cached(self, first: int, last: int) -> Sequence[EntryLike] | None:
        found: list[Entry] = []
        at = first
        span = self._span(first, last)
        while at <= last:
            run = self._log.cached(at, span)
            if not run:
                return None
            found.extend(run)
            at = run[-1].index + 1
        if at > last + 1:
            del found[last - first + 1 :]
        return cast("Sequence[EntryLike]", found)

    async def read(self, first: int, last: int) -> Sequence[EntryLike]:
        try:
            entries = await self._log.read(first, min(self._span(first, last), READ_BYTES))
        except EntryDamaged as error:
            raise StorageDamaged(str(error), error.index) from error
        except LookupError:
            return ()
        return cast("Sequence[EntryLike]", entries[: last - first + 1])

    def _span(self, first: int, last: int) -> int:
        """Return the size in bytes of the entries [first, last], or 1 if it is unknown."""
        start, end = self._log.entry_id(first - 1), self._log.entry_id(last)
        return end.end - start.end if start is not None and end is not None else 1


def _notes_of(entries: Sequence[Entry]) -> list[_Note]:
    return [
        _Note(entry.index, entry.term, entry.crc, entry.control)
        for entry in entries
        if entry.kind == EntryKind.MEMBERSHIP
    ]


_CRC = struct.Struct(">I")


def _pack_notes(notes: Sequence[_Note]) -> bytes:
    data = cbor2.dumps([1, [[note.index, note.term, note.crc, note.payload] for note in notes]], canonical=True)
    return data + _CRC.pack(zlib.crc32(data))


def _parse_notes(data: bytes) -> list[_Note]:
    """Decode the notes file. Raises ValueError if it is corrupt or of a newer version."""
    if len(data) < 4 or _CRC.unpack(data[-4:])[0] != zlib.crc32(data[:-4]):
        raise ValueError("membership notes are corrupt")
    version, notes = cbor2.loads(data[:-4])
    if version != 1:
        raise ValueError("membership notes were written by a newer version")
    return [_Note(*note) for note in notes]


async def open_raft_storage(
    commit_log: CommitLog,
    fs: FileSystem,
    own: Member,
    detail: GroupDetail,
    *,
    wall_ms: Callable[[], int],
    committed: Callable[[], int],
) -> RaftStorage:
    """Wrap an open CommitLog as Raft's log.

    `own` is this replica, and `detail` the settings of a group that it forms. `committed` returns an index that is
    certainly committed, such as the snapshot's.
    """
    storage = RaftStorage(commit_log, fs, own, detail, wall_ms, committed)
    await storage.load_notes()
    return storage


IMPAIRED_LED_S = 1.0
"""Replaces `IMPAIRED_S` while another replica leads, since clients can read there and the group is a replica short."""


class ReplicatedStore(Protocol):
    """A log, and a dispatcher that applies its entries up to the allowed index."""

    @property
    def log(self) -> CommitLog: ...

    @property
    def clock(self) -> Clock: ...

    @property
    def dispatched(self) -> int:
        """Index of the newest entry whose effects can be read."""
        ...

    @property
    def dispatched_end(self) -> int:
        """Log position at which the last dispatched entry ends."""
        ...

    def allow(self, index: int) -> None:
        """Allow entries up to `index`, which are committed, to be dispatched once they are durable here."""
        ...

    async def wait_dispatched(self, index: int) -> None:
        """Wait until `dispatched` has reached `index`."""
        ...

    @property
    def failure(self) -> Exception | None:
        """The error that stopped dispatch permanently, or None while it runs."""
        ...

    # Used by installations (`broker.store.install.ExportSource`).

    pins: list[int]

    @property
    def fs(self) -> FileSystem: ...

    async def snapshot(self) -> None: ...


class StoreWatch:
    """Syncs one replica's store in the background, and detects permanent failures."""

    def __init__(self, group: str, store: ReplicatedStore, wants_sync: Callable[[], bool]) -> None:
        self._name = group
        self._store = store
        self._log = store.log
        self._wants_sync = wants_sync
        self._failed_since = math.inf

    async def flush(self) -> None:
        """Sync the log periodically while entries count without an fsync."""
        while True:
            await trio.sleep(FLUSH_INTERVAL_S)
            if self._log.formed and self._log.fault is None and not self._wants_sync():
                try:
                    await self._log.sync()
                except (OSError, LogUnusable) as error:
                    log.error(
                        "cannot sync the log", extra={"group": self._name, "error": str(error)}
                    )  # the log is now impaired, which the writer's next write reports

    def check(self, group: RaftGroup, now: float) -> None:
        """Raise GroupFailed, or the error that stopped dispatch, if the store must be reopened. Runs in each sweep."""
        self._check_disk(group, now)
        failure = self._store.failure  # if corruption stopped dispatch, repair the log before reopening
        if failure is not None and self._log.fault is None:
            raise failure

    def _check_disk(self, group: RaftGroup, now: float) -> None:
        """Raise GroupFailed once the disk has been failed for a grace period, during which committed data is served.

        The writer may never see the failure, because files are preallocated in the background, and a core that starts
        on a failed log never writes.
        """
        fault, reason = group.fault
        log_fault = self._log.fault
        if fault is not StorageFault.FAILED:
            if log_fault is None or log_fault.damage is not None:
                return
            reason = log_fault.detail
        self._failed_since = min(self._failed_since, now)
        core = group.core
        led = core is not None and core.leader not in (NO_NODE, core.id)
        if now - self._failed_since > (IMPAIRED_LED_S if led else IMPAIRED_S):
            raise GroupFailed(f"disk error: {reason}")
