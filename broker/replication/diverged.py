"""Saves the messages that this replica committed but its group does not have.

This happens when a Raft group continued without them (decision 17, or `trust-log --accept-loss`), and when a former
master returns with messages that no slave had. Before the log is replaced or truncated, they are copied to
`diverged/TERM-INDEX-COUNT.records` in the store. The file contains consecutive message records, which `trimq admin
diverged` lists and resends. The replica reports each file until an operator deletes it.

Before its log is replaced, a replica finds where it forks from the group's with a binary search against the leader:

    [PROBE, index, header CRC, term, end position]      (before 0.4, without the last two)
    [MATCH, index, whether the leader's log has that entry, or had it until it expired]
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
from broker.store.entry import EntryKind, StoredEntryId
from broker.store.errors import StoreError
from broker.store.key_index import TIMER_TOPIC
from raft.codec import CodecError
from trimq.message.record import iter_records

if TYPE_CHECKING:
    from broker.replication.forwarding import Forwarder
    from broker.store.commit_log import CommitLog
    from broker.store.fs import FileSystem

__all__ = ["DIRECTORY", "DivergedMessages", "delete_copy_of"]

log = logging.getLogger(__name__)

DIRECTORY: Final = "diverged"
PROBE: Final = 9
MATCH: Final = 10

_NAME: Final = re.compile(r"(\d+-\d+)-(\d+)\.records")
_POLL_S: Final = 1.0
_PROBE_TIMEOUT_S: Final = 2.0
_READ_BYTES: Final = 1 << 20

_Place = tuple[bytes, int, int]
"""A topic, a queue and an offset."""


async def delete_copy_of(commit_log: CommitLog, fs: FileSystem) -> None:
    """Delete what was saved from this very log, because it becomes the group's. Raises OSError."""
    last = commit_log.last
    for path in await _saved_files(fs):
        if path.startswith(f"{DIRECTORY}/{last.term}-{last.index}-"):
            await fs.unlink(path)
            await fs.sync_dir(DIRECTORY)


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
        self._probed = 0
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
            except (OSError, StoreError, LookupError) as error:
                log.warning("cannot save or list diverged messages", extra={"error": str(error)})
                await trio.sleep(30 * _POLL_S)
            await trio.sleep(_POLL_S)

    async def save_if_lost(self, index: int, leader: str) -> bool:
        """Save the fork if the leader lacks the entry at `index`. Return whether the log may be replaced."""
        if index < self._log.first_index:
            return True
        if leader not in self._forwarder.peers_from(1):
            return leader in self._forwarder.peers_from(0)  # too old to be asked
        try:
            async with self._saving:
                matches = await self._probe(index, leader)
            return matches is not None and (matches or await self.save_fork(leader))
        except (OSError, StoreError, LookupError) as error:
            log.warning("cannot save diverged messages, so the log is not replaced yet", extra={"error": str(error)})
            return False

    async def save_fork(self, leader: str = "") -> bool:
        """Save the messages that the leader's log lacks. Return False if no leader can be queried.

        Raises OSError or StoreError.
        """
        async with self._saving:
            if self._saved == self._log.last:
                return True
            shared, lacking = self._log.first_index - 1, self._log.last.index + 1
            while lacking - shared > 1:
                middle = (shared + lacking) // 2
                matches = await self._probe(middle, leader or self._leader())
                if matches is None:
                    return False
                shared, lacking = (middle, lacking) if matches else (shared, middle)
            await self.save_after(shared)
            return True

    async def save_after(self, index: int) -> None:
        """Durably save the messages of the entries after `index`, unless recalled. Raises OSError or StoreError."""
        fs, last = self._fs, self._log.last
        recalled = await self._recalled(index, last.index)
        await fs.mkdir(DIRECTORY)
        temporary = f"{DIRECTORY}/saving.tmp"
        file = await fs.open(temporary, create=True)
        size = count = 0
        try:
            await file.truncate(0)
            while index < last.index:
                entries = await self._log.read(index + 1, _READ_BYTES)
                records = b"".join(entry.records for entry in entries)
                count += sum(entry.record_count for entry in entries)
                if recalled:
                    records, dropped = _without(records, recalled)
                    count -= dropped
                await file.write(size, [records], sync=False)
                size += len(records)
                index = entries[-1].index
            await file.sync()
        finally:
            with trio.CancelScope(shield=True):  # waits only for the disk
                await file.aclose()
        if count:
            path = f"{DIRECTORY}/{last.term}-{last.index}-{count}.records"
            await fs.rename(temporary, path)
            await fs.sync_dir(DIRECTORY)
            await fs.sync_dir("")
            self.files[path] = count
            log.error(
                "messages that only this replica has were saved",
                extra={"group": self._group, "messages": count, "file": path},
            )
        else:
            await fs.unlink(temporary)
        self._saved = last

    async def _recalled(self, index: int, last: int) -> set[_Place]:
        """Return the timed messages that the entries after `index` recall."""
        found: set[_Place] = set()
        while index < last:
            for entry in await self._log.read(index + 1, _READ_BYTES):
                index = entry.index
                if entry.kind != EntryKind.MEMBERSHIP and entry.control:
                    with suppress(ControlError):  # the messages must be saved regardless
                        cancels = (op for op in decode_payload(entry.control)[1] if isinstance(op, TimerCancel))
                        found.update((TIMER_TOPIC, op.queue, op.offset) for op in cancels)
            await trio.lowlevel.checkpoint()
        return found

    async def _list(self) -> None:
        async with self._saving:
            self.files = await _saved_files(self._fs)

    async def _probe(self, index: int, leader: str) -> bool | None:
        entry = self._log.entry_id(index)
        self._probed, self._matches, self._responded = index, None, trio.Event()
        if entry is None or leader not in self._forwarder.peers_from(1):
            return None
        place = [entry.term, entry.end] if leader in self._forwarder.peers_from(2) else []
        if self._forwarder.send(leader, [PROBE, index, entry.crc, *place]):
            with trio.move_on_after(_PROBE_TIMEOUT_S):
                await self._responded.wait()
        return self._matches

    def _on_probe(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        if [*map(type, fields)] not in ([int] * 3, [int] * 5):
            raise CodecError("malformed entry probe")
        _, index, crc, *place = fields
        if (entry := self._log.entry_id(index)) is not None:
            matches = entry.crc == crc
        else:
            matches = index < self._log.first_index and not (place and self.was_lost(*place))
        self._forwarder.send(node_id, [MATCH, index, matches])

    def _on_match(self, node_id: str, fields: Sequence[Any], body: memoryview) -> None:
        if [*map(type, fields)] != [int, int, bool]:
            raise CodecError("malformed response to an entry probe")
        if fields[1] == self._probed:
            self._matches = fields[2]
            self._responded.set()
