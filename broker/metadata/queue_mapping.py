"""One replica group's view of a topic's logical queues. It is part of the topic, and is written by op 45.

A logical queue is a *chain* of *mapping items*. An item is one physical queue of one replica group. All items but the
last are *sealed*: they accept no more messages, and their sizes are known. The replica group of the last item is the
queue's *owner*. Only the owner stores new messages, and it holds the consumers' offsets and locks under the logical
queue's number.

A replica group keeps the chain of a queue that has moved away. It uses the chain to forward requests, and to keep a
late copy of an old handover from bringing the queue back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, NamedTuple, TypeAlias

from broker.metadata.op_fields import QUEUE_MAX, Raw, integer, text

__all__ = [
    "OPEN",
    "UNDECIDED",
    "Chain",
    "ChainItem",
    "QueueMapping",
    "continued",
    "decided",
    "read_chain",
    "shortened",
    "uid_of",
    "with_uid",
]

OPEN: Final = -1
UNDECIDED: Final = -1
BLOCK: Final = 10_000
"""mqadmin starts an item at a multiple of this, at least half a block after the end of the previous item."""


class ChainItem(NamedTuple):
    """A mapping item: one physical queue as part of a logical queue."""

    generation: int
    """The number of times that the logical queue had moved when this item was created."""
    group: str
    queue: int
    start: int
    """The logical offset of physical offset 0, or `UNDECIDED` until mqadmin sets it in a later step of the move."""
    size: int = OPEN
    sealed_ms: int = 0
    """An open item stores the queue's identity here instead (`uid_of`), because every version hands this field over."""

    @property
    def end(self) -> int:
        """The logical offset after a sealed item."""
        return self.start + self.size


Chain: TypeAlias = tuple[ChainItem, ...]


def read_chain(rows: Sequence[Raw]) -> Chain:
    """Parse and validate a chain. Raises `ValueError` or `TypeError` if it is malformed."""
    chain = tuple(
        ChainItem(
            integer(gen), text(group), integer(queue, 0, QUEUE_MAX), integer(start, -1), integer(size, -1), integer(ms)
        )
        for gen, group, queue, start, size, ms in rows
    )
    if not chain or chain[0].start < 0 or chain[-1].size != OPEN or any(min(p.start, p.size) < 0 for p in chain[:-1]):
        raise ValueError("a chain must consist of zero or more sealed mapping items followed by an open one")
    return chain


def decided(chain: Chain, start: int = UNDECIDED) -> Chain:
    """Return the chain with an undecided last start set to `start`, or by default to what mqadmin would choose."""
    if chain[-1].start != UNDECIDED:
        return chain
    if start == UNDECIDED:
        start = ((chain[-2].end + BLOCK // 2) // BLOCK + 1) * BLOCK
    return (*chain[:-1], chain[-1]._replace(start=start))


def continued(chain: Chain, size: int, now_ms: int, group: str, queue: int, *, gap: bool) -> Chain:
    """Return the chain sealed at `size` messages, with a new item in another replica group.

    With `gap`, the start of the new item is left for mqadmin to set.
    """
    *before, last = decided(chain)
    sealed = last._replace(size=size, sealed_ms=now_ms)
    following = ChainItem(last.generation + 1, group, queue, UNDECIDED if gap else sealed.end)
    return (*before, sealed, following) if size or gap else (*before, following)


def shortened(chain: Chain, sizes: Mapping[int, int]) -> Chain:
    """Return the chain with some sealed items, by generation, cut to the given sizes. The rest of each is a gap."""
    if not sizes:
        return chain
    *sealed, last = decided(chain)
    kept = (item for item in sealed if sizes.get(item.generation) != 0)
    return (*(item._replace(size=min(item.size, sizes.get(item.generation, item.size))) for item in kept), last)


def uid_of(chain: Chain) -> int:
    """Return the identity that a queue has kept from its first owner, or 0 if it has none."""
    return chain[-1].sealed_ms


def with_uid(chain: Chain, uid: int) -> Chain:
    return (*chain[:-1], chain[-1]._replace(sealed_ms=uid))


@dataclass(frozen=True)
class QueueMapping:
    """The logical queues of one topic, as seen by replica group `group`."""

    group: str
    epoch: int
    """Set by tools, which expect the same value in all replica groups. Ownership does not depend on it."""
    total: int
    chains: Mapping[int, Chain] = field(default_factory=dict)
    leaving: frozenset[int] = frozenset()
    """Queues that are sealed here, and whose new owner has not confirmed the handover, and those in doubt."""

    @cached_property
    def owned(self) -> Mapping[int, Chain]:
        """The chains of the queues that this replica group owns."""
        chains = sorted(self.chains.items())
        return {queue: chain for queue, chain in chains if chain[-1].group == self.group and queue not in self.leaving}

    @property
    def doubted(self) -> frozenset[int]:
        """The queues that this replica group owns unless it has lost their move (`broker.logical.ownership`)."""
        return frozenset(queue for queue in self.leaving if self.chains[queue][-1].group == self.group)

    @cached_property
    def open(self) -> frozenset[int]:
        """The physical queues that accept messages."""
        return frozenset(chain[-1].queue for chain in self.owned.values())

    @cached_property
    def items(self) -> Mapping[int, tuple[int, ChainItem]]:
        """Physical queue of this replica group → its logical queue and mapping item."""
        chains = self.chains.items()
        return {item.queue: (queue, item) for queue, chain in chains for item in chain if item.group == self.group}

    def with_chains(self, chains: Mapping[int, Chain]) -> QueueMapping:
        return replace(self, chains={**self.chains, **chains})

    def end(self, queue: int, size: int) -> int:
        """Return the logical end offset of what is readable in a queue whose open item has `size` messages."""
        chain = self.chains[queue]
        return chain[-2].end if chain[-1].start == UNDECIDED else chain[-1].start + size

    def sealed_after(self, queue: int, offset: int) -> int:
        """Return the number of messages at or after a logical offset in a queue's sealed items."""
        return sum(min(item.size, max(0, item.end - offset)) for item in self.chains[queue][:-1])

    def fields(self) -> list[Raw]:
        chains = [[queue, [list(item) for item in chain]] for queue, chain in sorted(self.chains.items())]
        return [self.group, self.epoch, self.total, chains, sorted(self.leaving)]

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> QueueMapping:
        group, epoch, total, chains, leaving = raw
        return cls(
            text(group),
            integer(epoch),
            integer(total, 1, QUEUE_MAX),
            {integer(queue, 0, QUEUE_MAX): read_chain(rows) for queue, rows in chains},
            frozenset(map(integer, leaving)),
        )
