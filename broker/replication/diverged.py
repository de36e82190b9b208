"""Saves the messages that this replica committed but its group does not have.

This happens when a Raft group continued without them (decision 17, or `trust-log --accept-loss`), and when a former
master returns with messages that no slave had. Before the log is replaced or truncated, they are copied to
`diverged/TERM-INDEX-COUNT.records` in the store. The file contains consecutive message records, which `trimq admin
diverged` lists and resends. The replica reports each file until an operator deletes it.

Before its log is replaced, a replica finds where it forks from the group's with a binary search against the leader.
A damaged replica knows no leader, so it asks every connected peer and saves what none of them has. An absent peer
may have them, so that file's name ends with the last entry's CRC, and it is deleted if that entry is committed here.

    [PROBE, index, header CRC, term, end position]      (before 0.4, without the last two)
    [MATCH, index, whether the peer's log has that entry, or had it until it expired]
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from broker.metadata.ops import ControlError, decode_payload
from broker.metadata.timers import TimerCancel
from broker.store.entry import Entry, EntryKind, StoredEntryId
from broker.store.errors import StoreError
from broker.store.key_index import TIMER_TOPIC
from broker.store.salvage import CHUNK_BYTES, NO_END, intact_entries, segment_bases
from broker.store.segment import SEGMENT_BYTES_MAX
from raft.codec import CodecError
from raft.introduction import APP_0_3, APP_0_4
from trimq.message.record import iter_records

if TYPE_CHECKING:
    from broker.replication.forwarding import Forwarder
    from broker.store.commit_log import CommitLog
    from broker.store.fs import File, FileSystem

__all__ = ["DIRECTORY", "EVERY_INDEX", "DivergedMessages", "delete_copy_of"]

log = logging.getLogger(__name__)

DIRECTORY: Final = "diverged"
PROBE: Final = 9
MATCH: Final = 10
EVERY_INDEX: Final = 1 << 64

_NAME: Final = re.compile(r"(\d+-\d+)-(\d+)(?:-[0-9a-f]{8})?\.records")
_POLL_S: Final = 1.0
_PROBE_TIMEOUT_S: Final = 2.0

_Place = tuple[bytes, int, int]
"""A topic, a queue and an offset."""


async def delete_copy_of(commit_log: CommitLog, fs: FileSystem) -> None:
    """Delete what was saved from this very log, because it becomes the group's. Raises OSError."""
    last = commit_log.last
    for path in await _saved_files(fs):
        if path.startswith(f"{DIRECTORY}/{last.term}-{last.index}-"):
            await fs.unlink(path)
            await fs.sync_dir(DIRECTORY)


def _path(last: StoredEntryId, count: int, *, is_tentative: bool) -> str:
    suffix = f"-{last.crc:08x}" if is_tentative else ""
    return f"{DIRECTORY}/{last.term}-{last.index}-{count}{suffix}.records"


async def _saved_files(fs: FileSystem) -> dict[str, int]:
    try:
        names = await fs.listdir(DIRECTORY)
    except FileNotFoundError:
        names = []
    return {f"{DIRECTORY}/{name}": int(found[2]) for name in names if (found := _NAME.fullmatch(name))}


def _without(records: bytes, places: set[_Place]) -> tuple[bytes, int]:
    """Return the records that are not at these places, and the number of those that are."""
    heads = list(iter_records(records))
    kept = [it for it in heads if (it.topic, it.queue_id, it.queue_offset) not in places]
    return b"".join(records[it.at : it.at + it.size] for it in kept), len(heads) - len(kept)


class DivergedMessages:
    """Saves and lists the diverged messages of one replica."""

    def __init__(
        self, group: str, commit_log: CommitLog, fs: FileSystem, forwarder: Forwarder, leader: Callable[[], str]
    ) -> None:
        self.files: dict[str, int] = {}
        """Path within the store → number of messages."""
        self.was_lost: Callable[[int, int], bool] = lambda _term, _end: False
        """Whether the group is known to have continued without the entry of that term and end position."""
        self._group = group
        self._log = commit_log
        self._fs = fs
        self._forwarder = forwarder
        self._leader = leader
        self._saved: StoredEntryId | None = None
        """The log's last entry when it was saved."""
        self._saving = trio.Lock()
        self._probed = ("", 0)
        self._matches: bool | None = None
        self._responded = trio.Event()
        forwarder.channels[PROBE] = self._on_probe
        forwarder.channels[MATCH] = self._on_match

    async def run(self, has_diverged: Callable[[], bool]) -> None:
        """Save the log if it is found to have diverged, and notice deleted files. Runs until cancelled."""
        listed = False
        while True:
            try:
                if self.files or not listed:
                    await self._list()
                    listed = True
                if has_diverged():
                    await self.save_fork()
            except (OSError, StoreError) as error:
                log.warning("cannot save or list diverged messages", extra={"error": str(error)})
                await trio.sleep(30 * _POLL_S)
            await trio.sleep(_POLL_S)

    async def save_if_lost(self, acknowledged: int, peers: Sequence[str]) -> bool:
        """Save the fork if the peers lack an entry up to that index. Return whether the log may be replaced."""
        connected = set(peers).intersection(self._forwarder.peers_from(0))
        if connected and connected.isdisjoint(self._forwarder.peers_from(APP_0_3)):
            return True  # they are too old to be asked
        try:
            return await self.save_fork(peers, acknowledged)
        except (OSError, StoreError) as error:
            log.warning("cannot save diverged messages, so the log is not replaced yet", extra={"error": str(error)})
            return False

    async def save_fork(self, peers: Sequence[str] = (), acknowledged: int = EVERY_INDEX) -> bool:
        """Save the messages that none of the peers has, by default the leader. Return False if none responds.

        Raises OSError or StoreError.
        """
        async with self._saving:
            if self._saved == self._log.last:
                return True
            forks = [fork for peer in peers or [self._leader()] if (fork := await self._find_fork(peer)) is not None]
            if not forks:
                return False
            first = await self._entry_at(max(forks))
            if first is not None and first.index <= acknowledged:
                await self.save_from(max(forks))
            if self._is_damaged:
                await self._report_missing_end(peers)
            return True

    async def _report_missing_end(self, peers: Sequence[str]) -> None:
        """Log an error if the damage has destroyed the last committed entries, and no peer has them."""
        floor = self._log.marks.values.floor
        if floor.end <= self._log.last.end or await self._read(self._log.last.end, skips_bad_pages=True):
            return
        if not any([await self._probe(floor, peer) for peer in peers]):
            log.error(
                "committed entries are missing here, and no connected peer has them",
                extra={"group": self._group, "up_to": floor.index},
            )

    async def _find_fork(self, peer: str) -> int | None:
        """Return the position from which the peer lacks this log's entries, or None if it does not respond."""
        shared, lacking = self._log.first_position, self._log.last.end
        if not self._log.knows_end and (bases := await segment_bases(self._fs)):
            lacking = bases[-1] + SEGMENT_BYTES_MAX
        while shared < lacking:
            middle = (shared + lacking) // 2
            entry = await self._entry_at(middle, skips_bad_pages=True)  # at worst, more is saved
            matches = entry is not None and await self._probe(entry, peer)
            if matches is None:
                return None
            shared, lacking = (entry.end, lacking) if entry and matches else (shared, middle)
        return shared

    @property
    def _is_damaged(self) -> bool:
        return self._log.fault is not None and self._log.fault.damage is not None

    async def _entry_at(self, position: int, *, skips_bad_pages: bool = False) -> StoredEntryId | None:
        """Return the entry that contains a position. Past the part that recovery read, return the next intact one."""
        try:
            return self._log.entry_id(self._log.index_at(position))
        except LookupError:
            return next((entry.id for entry in await self._read(position, skips_bad_pages=skips_bad_pages)), None)

    async def _read(self, position: int, *, skips_bad_pages: bool = False) -> list[Entry]:
        """Return the next intact entries from a position on. Those in memory count, even if their file is corrupt."""
        own = self._log
        lineage = own.lineage or own.marks.values.lineage
        end = own.cached_from if own.knows_end else NO_END
        if entries := await intact_entries(self._fs, lineage, position, end, skips_bad_pages=skips_bad_pages):
            return entries
        await trio.lowlevel.checkpoint()
        position = max(position, end, own.first_position)
        return await own.read(own.index_at(position), CHUNK_BYTES) if position < own.last.end else []

    async def save_from(self, position: int) -> None:
        """Durably save the intact messages from a position on, unless recalled. Raises OSError or StoreError."""
        fs, saved = self._fs, self._log.last
        await fs.mkdir(DIRECTORY)
        temporary = f"{DIRECTORY}/saving.tmp"
        file = await fs.open(temporary, create=True)
        count = 0
        try:
            last, count = await self._copy(position, file)
        finally:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await file.aclose()
                if not count:
                    await fs.unlink(temporary)
        if count:
            path = _path(last, count, is_tentative=self._is_damaged)
            await fs.rename(temporary, path)
            await fs.sync_dir(DIRECTORY)
            await fs.sync_dir("")
            self.files[path] = count
            log.error(
                "messages that only this replica has were saved",
                extra={"group": self._group, "messages": count, "file": path},
            )
        self._saved = saved

    async def _copy(self, start: int, file: File) -> tuple[StoredEntryId, int]:
        """Write and sync the messages from a position on. Return the log's last entry, and their number."""
        recalled = await self._recalled(start)
        await file.truncate(0)
        last, position = self._log.last, start
        size = count = intact = 0
        while entries := await self._read(position):
            records = b"".join(entry.records for entry in entries)
            count += sum(entry.record_count for entry in entries)
            if recalled:
                records, dropped = _without(records, recalled)
                count -= dropped
            await file.write(size, [records], sync=False)
            size += len(records)
            intact += sum(entry.size for entry in entries)
            position = entries[-1].end
            if position > last.end:
                last = entries[-1].id
        await file.sync()
        if (corrupt := last.end - start - intact) > 0:
            log.error("corrupt entries could not be saved", extra={"group": self._group, "bytes": corrupt})
        return last, count

    async def _recalled(self, position: int) -> set[_Place]:
        """Return the timed messages that the entries from a position on recall."""
        found: set[_Place] = set()
        while entries := await self._read(position):
            position = entries[-1].end
            for entry in entries:
                if entry.kind != EntryKind.MEMBERSHIP and entry.control:
                    with suppress(ControlError):  # the messages must be saved regardless
                        cancels = (op for op in decode_payload(entry.control)[1] if isinstance(op, TimerCancel))
                        found.update((TIMER_TOPIC, op.queue, op.offset) for op in cancels)
        return found

    async def _list(self) -> None:
        async with self._saving:
            files = await _saved_files(self._fs)
            for path in [path for path, count in files.items() if self._is_restored(path, count)]:
                await self._fs.unlink(path)
                del files[path]
                self._saved = None
                log.info("the saved messages are in the log again", extra={"group": self._group, "file": path})
            self.files = files

    def _is_restored(self, path: str, count: int) -> bool:
        """Return whether a file is from a damaged log, and all its entries have been committed here since."""
        last = self._log.entry_id(int(path.split("-")[1]))
        if last is None or self._is_damaged or self._log.suspect or last.index > self._log.marks.values.floor.index:
            return False
        return path == _path(last, count, is_tentative=True)

    async def _probe(self, entry: StoredEntryId, peer: str) -> bool | None:
        self._probed, self._matches, self._responded = (peer, entry.index), None, trio.Event()
        if peer not in self._forwarder.peers_from(APP_0_3):
            return None
        place = [entry.term, entry.end] if peer in self._forwarder.peers_from(APP_0_4) else []
        if self._forwarder.send(peer, [PROBE, entry.index, entry.crc, *place]):
            with trio.move_on_after(_PROBE_TIMEOUT_S):
                await self._responded.wait()
        return self._matches

    def _on_probe(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        if [*map(type, fields)] not in ([int] * 3, [int] * 5):
            raise CodecError("malformed entry probe")
        if self._is_damaged:  # this log may be replaced too
            return
        _, index, crc, *place = fields
        if (entry := self._log.entry_id(index)) is not None:
            matches = entry.crc == crc
        else:
            matches = index < self._log.first_index and not (place and self.was_lost(*place))
        self._forwarder.send(node_id, [MATCH, index, matches])

    def _on_match(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        if [*map(type, fields)] != [int, int, bool]:
            raise CodecError("malformed response to an entry probe")
        if (node_id, fields[1]) == self._probed:
            self._matches = fields[2]
            self._responded.set()
