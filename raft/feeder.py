"""Fills in the entries of a leader's append requests and sends them: `Feeder` for one peer, `Feeders` for all.

The core names only a range. The bytes come from the core itself (entries that are not durable yet), from the log's
cache, or from disk. The common case is synchronous. A request that needs a disk read is handed to a task, and later
requests to that peer queue after it to preserve their order. Other peers are not delayed. The first and last entry read
must be the ones that the core named. Otherwise leadership was lost in the meantime, and the request is dropped.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence

import trio

from raft.codec import encode_message
from raft.core.messages import AppendRequest
from raft.core.types import EntryLike, NodeId
from raft.env import Signal
from raft.peers import PeerDirectory
from raft.storage import LogStorage, StorageDamaged

__all__ = ["Feeder", "Feeders"]


log = logging.getLogger(__name__)


class Feeder:
    """The queue of append requests for one peer."""

    def __init__(
        self,
        storage: LogStorage,
        pending: Callable[[int, int], Sequence[EntryLike]],
        send: Callable[[AppendRequest, Sequence[EntryLike]], None],
        damaged: Callable[[StorageDamaged], None],
    ) -> None:
        self._storage = storage
        self._pending = pending
        self._send = send
        self._damaged = damaged
        self._queue: deque[AppendRequest] = deque()
        self._reading = False
        self._wake = Signal()

    def push(self, request: AppendRequest) -> None:
        """Send the request as soon as its entries are available, which is immediately if they are in memory."""
        if not self._reading:
            entries = self._in_memory(request.prev.index + 1, request.last.index)
            if entries is not None:
                self._finish(request, entries)
                return
        self._reading = True
        self._queue.append(request)
        self._wake.set()

    def clear(self) -> None:
        """Drop the queued requests, because leadership ended or the link broke."""
        self._queue.clear()

    async def run(self) -> None:
        """Serve the requests that need a disk read, until cancelled."""
        while True:
            await self._wake.wait()
            while self._queue:
                request = self._queue.popleft()
                entries = await self._read(request.prev.index + 1, request.last.index)
                if entries is not None:
                    self._finish(request, entries)
            self._reading = False

    def _in_memory(self, first: int, last: int) -> Sequence[EntryLike] | None:
        """Return the entries of the range if all are in memory, or None."""
        if first > last:
            return ()
        pending = self._pending(first, last)
        stable_last = pending[0].index - 1 if pending else last
        if stable_last < first:
            return pending
        cached = self._storage.cached(first, stable_last)
        if cached is None:
            return None
        return [*cached, *pending] if pending else cached

    async def _read(self, first: int, last: int) -> Sequence[EntryLike] | None:
        entries: list[EntryLike] = []
        at = first
        while at <= last:
            rest = self._in_memory(at, last)
            if rest is not None:
                entries.extend(rest)
                break
            pending = self._pending(at, last)
            stable_last = pending[0].index - 1 if pending else last
            try:
                read = await self._storage.read(at, stable_last)
            except StorageDamaged as error:
                self._damaged(error)
                return None
            except OSError as error:
                log.error("cannot read the log", extra={"error": str(error), "index": at})
                await trio.sleep(1)
                return None
            if not read:
                return None
            entries.extend(read)
            at = read[-1].index + 1
        return entries

    def _finish(self, request: AppendRequest, entries: Sequence[EntryLike]) -> None:
        prev, last = request.prev, request.last
        if entries:
            head, tail = entries[0], entries[-1]
            if head.index != prev.index + 1 or head.prev_crc != prev.crc:
                return
            if (tail.index, tail.term, tail.crc) != (last.index, last.term, last.crc):
                return
        elif last.index != prev.index:
            return
        self._send(request, entries)


class Feeders:
    """One `Feeder` per peer, created on demand. Their tasks run in the group's nursery."""

    def __init__(
        self,
        group: str,
        storage: LogStorage,
        members: PeerDirectory,
        pending: Callable[[int, int], Sequence[EntryLike]],
        damaged: Callable[[StorageDamaged], None],
    ) -> None:
        self._group = group
        self._storage = storage
        self._members = members
        self._pending = pending
        self._damaged = damaged
        self._of: dict[NodeId, Feeder] = {}

    def push(self, request: AppendRequest, nursery: trio.Nursery) -> None:
        """Send a request as soon as its entries are available."""
        feeder = self._of.get(request.to)
        if feeder is None:
            feeder = self._of[request.to] = Feeder(self._storage, self._pending, self._send, self._damaged)
            nursery.start_soon(feeder.run)
        feeder.push(request)

    def clear(self, node: NodeId) -> None:
        """Drop the requests queued for a peer whose link broke."""
        feeder = self._of.get(node)
        if feeder is not None:
            feeder.clear()

    def clear_all(self) -> None:
        """Drop all queued requests, because leadership ended."""
        for feeder in self._of.values():
            feeder.clear()

    def _send(self, request: AppendRequest, entries: Sequence[EntryLike]) -> None:
        link = self._members.link(request.to)
        if link is None:
            return
        fields = encode_message(request)
        if entries:
            link.send_data(self._group, fields, [entry.data for entry in entries], prompt=True)
        else:
            link.send_control(self._group, fields)
