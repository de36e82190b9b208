"""Order per key: which of a queue's unfinished messages is the next of its order key (decision 0035).

A pop by key passes over a message whose key has an earlier unfinished one, and *parks* it under a ready lease. The log
does not record keys. The leader knows them from reading, and reads the leased messages again whenever it has lost
track, as after a failover, a reset, or a pop of another kind.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypeAlias

import trio

from broker.consuming.position.cursor import Cursor, Cursors
from broker.hooks import Component, on_term_end
from broker.log.requests import Refused
from broker.metadata.pop import Place
from broker.store.errors import StoreError
from broker.topics.chained import ChainedQueue
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.logs import ThrottledLog
from trimq.message import properties
from trimq.message.record import RecordHead, iter_records

__all__ = ["SCAN_COUNT", "WINDOW", "Key", "KeyChains", "KeyOrder", "KeysUnknown", "key_of"]

log = logging.getLogger(__name__)

WINDOW: Final = 10_000
"""The limit on a queue's unfinished messages, parked ones included. At the limit, no unread message is delivered."""
SCAN_COUNT: Final = 256
SCAN_BYTES: Final = 1 << 20
AGAIN_S: Final = 1.0
"""The pause after a failed read."""
IDLE_MAX: Final = 1_024
"""The number of queues above which those without leases are forgotten."""
_ORDER_KEY: Final = properties.SHARDING_KEY.encode()
_LITE_TOPIC: Final = properties.LITE_TOPIC.encode()

Key: TypeAlias = bytes | int
"""An order key. Messages without one share the empty key. A message that is gone has its offset instead."""


def key_of(record: RecordHead) -> bytes:
    return properties.get(record.properties, _ORDER_KEY) or properties.get(record.properties, _LITE_TOPIC) or b""


class KeysUnknown(Exception):
    """Raised when leased messages must be read before their queue can deliver by key."""

    def __init__(self, cursor: Cursor, queue: Queue, chains: KeyChains, offsets: Sequence[int]) -> None:
        super().__init__(queue.key)
        self.gid = cursor.gid
        self.queue = queue
        self.chains = chains
        self.offsets = offsets


class KeyChains:
    """The leased messages of one consumer group in one queue, chained by key."""

    __slots__ = ("_chains", "_heads", "_next", "has_parked", "keys", "paused_until")

    def __init__(self) -> None:
        self.keys: dict[int, Key] = {}
        """By offset."""
        self.has_parked = False
        """Whether the last read of unread messages has parked some, so that the next should read ahead."""
        self.paused_until = 0.0
        self._chains: dict[Key, deque[int]] = {}
        self._heads: list[int] = []
        """Ascending offsets that include the first message of each chain, if that is ready."""
        self._next: int | None = None
        """The cursor's `next` when the chains last matched its leases."""

    def __contains__(self, key: Key) -> bool:
        return key in self._chains

    def sync(self, cursor: Cursor) -> list[int]:
        """Match the leases. Return the offsets whose `keys` are missing for that."""
        if self._next == cursor.next and len(self.keys) == cursor.unfinished:
            return []
        known, leased = self.keys, list(cursor.offsets())
        self.keys, self._next = {offset: known[offset] for offset in leased if offset in known}, None
        self._chains.clear()
        if len(self.keys) < len(leased):
            return [offset for offset in leased if offset not in known]
        self.add(cursor, dict(self.keys))
        self._heads = [chain[0] for chain in self._chains.values()]
        return []

    def add(self, cursor: Cursor, keys: Mapping[int, Key], parked: Sequence[int] = ()) -> None:
        """Note the ascending offsets that have just been leased for the first time."""
        chains = self._chains
        for offset, key in keys.items():
            if (chain := chains.get(key)) is None:
                chains[key] = deque((offset,))
            else:
                chain.append(offset)
        self.keys |= keys
        self._next, self.has_parked = cursor.next, bool(parked)
        self._heads += [at for at in parked if chains[keys[at]][0] == at]  # its predecessor has just been deleted

    def ready(self, cursor: Cursor) -> Iterator[int]:
        """Yield the ascending offsets of the ready messages that are the first of their keys."""
        heads, at, lease_of = self._heads, 0, cursor.lookup()
        while at < len(heads):
            if (lease := lease_of(heads[at])) is not None and lease.is_ready:
                yield heads[at]
                at += 1
            else:
                del heads[at]

    def settled(self, cursor: Cursor, offsets: Sequence[int]) -> None:
        """Note messages that are finished, or that no consumer holds any more."""
        lease_of = cursor.lookup()
        for offset in offsets if self._next is not None else ():
            if (key := self.keys.get(offset)) is None:
                self._next = None
                return
            chain = self._chains[key]
            was_first = chain[0] == offset
            if lease_of(offset) is None:
                del self.keys[offset]
                chain.remove(offset)
            if not chain:
                del self._chains[key]
            elif was_first:
                at = bisect_left(self._heads, chain[0])
                if self._heads[at : at + 1] != [chain[0]]:
                    self._heads.insert(at, chain[0])


class KeyOrder(Component):
    """The chains of one replica, while it is the leader."""

    def __init__(self, cursors: Cursors, queues: Queues) -> None:
        self._cursors = cursors
        self._places: dict[Place, KeyChains] = {}
        self._most = IDLE_MAX
        self._log = ThrottledLog(log)
        cursors.on_settled.append(self._settled)
        queues.on_arrived.append(self._arrived)

    def chains(self, cursor: Cursor, queue: Queue) -> KeyChains | None:
        """Return a queue's chains, or None while keys cannot be read. Raises `KeysUnknown`."""
        if (chains := self._places.get((cursor.gid, cursor.key))) is None:
            self._forget_idle()
            chains = self._places[cursor.gid, cursor.key] = KeyChains()
        if chains.paused_until and trio.current_time() < chains.paused_until:
            return None
        if missing := chains.sync(cursor):
            if self._cursors.is_unwritten(queue.key, missing[-1]):  # an unordered member has leased it early
                return None
            raise KeysUnknown(cursor, queue, chains, missing)
        return chains

    def _forget_idle(self) -> None:
        if len(self._places) >= self._most:
            self._places = {at: chains for at, chains in self._places.items() if self._cursors.at(*at).unfinished}
            self._most = max(IDLE_MAX, 2 * len(self._places))

    async def read(self, group: str, unknown: KeysUnknown) -> None:
        """Read the missing keys. If that fails, their queue pauses and the others continue."""
        queue, chains, offsets, at = unknown.queue, unknown.chains, unknown.offsets, 0
        while at < len(offsets):
            start, keys = offsets[at], dict[int, Key]()
            end, lease = start + 1, self._cursors.at(unknown.gid, queue.key).lease(start)
            if start >= queue.bounds()[0] or (lease is not None and lease.is_held):  # a deleted one may be in a handler
                count = offsets[bisect_left(offsets, start + SCAN_COUNT) - 1] - start + 1
                try:
                    found = await queue.fetch_delivered(group, start, count, SCAN_BYTES)
                except (OSError, StoreError, Refused) as error:
                    event = "cannot read unfinished messages, so their queue waits"
                    self._log.warning(event, group, group=group, topic=queue.topic.name, error=str(error))
                    chains.paused_until = trio.current_time() + AGAIN_S
                    return
                keys = {record.queue_offset: key_of(record) for part in found.parts for record in iter_records(part)}
                end = max(found.next_offset, start + 1)
            following = bisect_left(offsets, end)
            chains.keys |= {offset: keys.get(offset, offset) for offset in offsets[at:following]}
            at = following
            if keys or not at % SCAN_COUNT:
                await trio.lowlevel.checkpoint()

    def _settled(self, gid: int, key: int, offsets: Sequence[int]) -> None:
        if (chains := self._places.get((gid, key))) is not None:
            chains.settled(self._cursors.at(gid, key), offsets)

    def _arrived(self, queues: Sequence[ChainedQueue]) -> None:
        """Forget what was known of logical queues before they left."""
        keys = {queue.key for queue in queues}
        self._places = {place: chains for place, chains in self._places.items() if place[1] not in keys}

    @on_term_end
    def end_term(self) -> None:
        self._places.clear()
