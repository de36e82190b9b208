"""Repairs a damaged log by fetching the missing entries from peers.

A damaged replica has no core, so it neither votes nor acknowledges. It requests the entries of the hole from one peer
after another, and verifies them with the CRC chain. Each header covers the previous header's CRC, so entries that link
to the intact entry before the hole *and* the intact entry after it are the ones that were lost. If no intact entry is
known after the hole, only entries that the peer knows to be committed are accepted.

    [REPAIR_REQUEST, id, first index, (index, term, crc, end) of the previous entry, next index or 0]
    [REPAIR_RESPONSE, id, 1: entries follow, 0: none now, 2: removed]      body: entries, up to about 1 MiB

Nothing is truncated or served during a repair. A peer that lacks the range or does not respond is skipped until the
next round. A peer that has *removed* the range, by retention or because a later term went on without it, will never
have it again, so if no other peer supplies it, an installation is required.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

import trio

from raft.codec import DRIVER_CODES, CodecError, entry_id_fields, take_entry_id, take_int
from raft.core.log import check_chain
from raft.core.types import EntryId, EntryIdLike, EntryLike, InvariantBroken, NodeId
from raft.storage import DamagedRange, LogStorage, StorageDamaged

__all__ = ["REPAIR_REQUEST", "REPAIR_RESPONSE", "RepairServer", "Repairer", "Send"]

log = logging.getLogger(__name__)

REPAIR_REQUEST: Final = DRIVER_CODES + 1
REPAIR_RESPONSE: Final = DRIVER_CODES + 2

NONE_NOW: Final = 0
FOLLOW: Final = 1
REMOVED: Final = 2

CHUNK_BYTES: Final = 1 << 20
STEP_BYTES: Final = 16 << 20
"""Number of bytes to repair in one step while the end of the hole is unknown."""
RESPONSE_TIMEOUT_S: Final = 2.0
PAUSE_S: Final = 0.5
"""Delay after a round in which no peer could supply the entries."""

Send = Callable[[NodeId, Sequence[Any], Sequence[bytes]], bool]
"""Sends a driver message with a body at the lowest priority. Returns False if it was dropped."""


class RepairServer:
    """Serves the repair requests of other replicas, one at a time."""

    def __init__(
        self, storage: LogStorage, commit: Callable[[], int], send: Send, leads: Callable[[], bool] = lambda: False
    ) -> None:
        self._leads = leads
        self._storage = storage
        self._commit = commit
        self._send = send
        self._requests_in, self._requests = trio.open_memory_channel[tuple[NodeId, int, int, EntryId, int]](16)

    def request(self, node: NodeId, fields: Sequence[Any]) -> None:
        """Queue a peer's request. If 16 are pending it is dropped, and the peer retries. Raises CodecError."""
        if len(fields) != 8:
            raise CodecError("malformed repair request")
        number, first, next_index = take_int(fields[1]), take_int(fields[2], 1), take_int(fields[7])
        try:
            self._requests_in.send_nowait((node, number, first, take_entry_id(fields, 3), next_index))
        except trio.WouldBlock:
            log.warning("too many repair requests; request dropped", extra={"peer": node})

    async def run(self) -> None:
        """Serve requests until cancelled."""
        async for node, number, first, prev, next_index in self._requests:
            entries = await self._look_up(first, prev, next_index)
            how = FOLLOW if entries else REMOVED if self._has_removed(prev) else NONE_NOW
            self._send(node, [REPAIR_RESPONSE, number, how], [entry.data for entry in entries])

    def _has_removed(self, prev: EntryId) -> bool:
        """Return whether the entries after `prev` have expired or were superseded. Only an undamaged log shows that."""
        storage = self._storage
        committed = storage.entry_id(self._commit())
        if self._has(prev):  # whatever a leader appends is new
            is_superseded = (
                self._leads() and committed is not None and committed.index == storage.last.index == prev.index
            )
        else:
            is_superseded = committed is not None and committed.term > prev.term
        return storage.damage is None and (prev.index + 1 < storage.first_index or is_superseded)

    def _has(self, entry: EntryId) -> bool:
        own = self._storage.entry_id(entry.index)
        return own is not None and (own.term, own.crc) == (entry.term, entry.crc)

    async def _look_up(self, first: int, prev: EntryId, next_index: int) -> Sequence[EntryLike]:
        storage = self._storage
        if not self._has(prev):
            return ()
        # If the hole's end is known, the requester verifies the chain. Otherwise send only committed entries.
        last = min(next_index - 1, storage.last.index) if next_index else min(self._commit(), storage.last.index)
        if last < first:
            return ()
        try:
            entries = await storage.read(first, last)
        except (OSError, StorageDamaged):
            return ()
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.data)
            if size > CHUNK_BYTES and count:
                return entries[:count]
        return entries


class _Request:
    def __init__(self, number: int) -> None:
        self.number = number
        self.responded = trio.Event()
        self.response: Sequence[EntryLike] = ()
        self.removed = False


class Repairer:
    """Repairs this replica's log. Only one `run` may be active at a time."""

    def __init__(self, storage: LogStorage, peers: Callable[[], Sequence[NodeId]], send: Send) -> None:
        self._storage = storage
        self._peers = peers
        self._send = send
        self._open = _Request(0)
        self.all_known = True
        """Whether, in the last `run`, every hole was followed by an intact entry that verified the fetched entries."""

    def reported(self, fields: Sequence[Any], body: memoryview) -> None:
        """Process a peer's response. Raises CodecError."""
        if len(fields) != 3:
            raise CodecError("malformed repair response")
        how = take_int(fields[2])
        entries = self._storage.parse(body) if len(body) else ()
        if take_int(fields[1]) == self._open.number and not self._open.responded.is_set():
            self._open.response = entries
            self._open.removed = how == REMOVED
            self._open.responded.set()

    async def run(self) -> bool:
        """Repair until the log is intact. Return False if an installation is required. Raises OSError."""
        self.all_known = True
        ranges, count, detail = 0, 0, ""
        while True:
            damage = self._storage.damage
            if damage is None:
                log.warning(
                    "damaged entries replaced from peers", extra={"ranges": ranges, "entries": count, "detail": detail}
                )
                return True
            if damage.needs_install:
                return False
            self.all_known = self.all_known and damage.next_index > 0
            entries, removed = await self._fetch(damage)
            if not entries:
                if removed:
                    return False
                await trio.sleep(PAUSE_S)
                continue
            try:
                await self._storage.repair(entries)
            except CodecError as error:
                log.error("cannot repair the log with a peer's entries", extra={"reason": str(error)})
                if entries[-1].term > damage.prev.term:  # the histories fork within the hole
                    return False
                await trio.sleep(PAUSE_S)
            else:
                ranges, count, detail = ranges + 1, count + len(entries), detail or damage.detail

    async def _fetch(self, damage: DamagedRange) -> tuple[Sequence[EntryLike], bool]:
        """Fetch the entries of the hole. Return them, and whether a peer reported missing ones as removed.

        If the end of the hole is known, the entries fill it completely. They are empty if no peer can supply them now.
        """
        entries: list[EntryLike] = []
        removed = False
        size = 0
        prev: EntryIdLike = damage.prev
        for node in self._peers():
            while not (damage.next_index and prev.index + 1 >= damage.next_index):
                request = await self._request(node, EntryId.of(prev), damage.next_index)
                chunk = request.response
                if not chunk:
                    removed = removed or request.removed
                    break
                try:
                    check_chain(prev, chunk)
                except InvariantBroken as error:
                    log.error("a peer's entries do not continue the log", extra={"peer": node, "reason": str(error)})
                    break
                entries.extend(chunk)
                prev = chunk[-1]
                size += sum(len(entry.data) for entry in chunk)
                if not damage.next_index and size >= STEP_BYTES:
                    return entries, False  # repair in steps, because the length of the hole is unknown
        if damage.next_index and prev.index + 1 < damage.next_index:
            return (), removed
        return entries, removed

    async def _request(self, node: NodeId, prev: EntryId, next_index: int) -> _Request:
        request = self._open = _Request(self._open.number + 1)
        fields = [REPAIR_REQUEST, request.number, prev.index + 1, *entry_id_fields(prev), next_index]
        if self._send(node, fields, ()):
            with trio.move_on_after(RESPONSE_TIMEOUT_S):
                await request.responded.wait()
        return request
