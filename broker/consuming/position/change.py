"""Collects what cursors change, so that it is logged in one entry."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from broker.metadata.ops import LeasePut, Op, PopCopied, PopDone, queue_of, tid_of
from broker.metadata.pop import Place
from broker.metadata.skips import SKIPS, Skips

__all__ = ["Change"]


@dataclass(slots=True)
class Change:
    """The changes of cursors that go into one entry."""

    ops: list[Op] = field(default_factory=list)
    finished: dict[Place, list[int]] = field(default_factory=dict)
    copied: list[tuple[int, int, int, int]] = field(default_factory=list)
    """The consumer group id, queue key, offset and pop time of each delivery that ends in a copy."""
    leased: list[LeasePut] = field(default_factory=list)
    """The new leases, whichever ops store them."""
    batches: dict[Place, None] = field(default_factory=dict)
    """The queues whose ordered leases change."""
    skips: dict[Place, Skips] = field(default_factory=dict)
    """The new rows of the queues in which messages are skipped."""

    def __bool__(self) -> bool:
        return bool(self.ops or self.finished or self.copied)

    def copied_by_place(self) -> dict[Place, list[int]]:
        by_place: dict[Place, list[int]] = {}
        for gid, key, offset, _ in self.copied:
            by_place.setdefault((gid, key), []).append(offset)
        return by_place

    def all_ops(self, *, has_states: bool) -> list[Op]:
        """Return at least one op. Without lease states, the log does not tell a copied message from a finished one."""
        ops = list(self.ops)
        if self.copied:
            copied = _rows(self.copied_by_place())
            ops.append(PopCopied(copied) if has_states else PopDone(copied))
        if self.finished or not ops:
            ops.append(PopDone(_rows(self.finished)))
        if self.skips:
            ops += [SKIPS.put(place, skips) for place, skips in self.skips.items()]
        return ops


def _rows(by_place: Mapping[Place, Sequence[int]]) -> list[tuple[int, int, int, Sequence[int]]]:
    return [(gid, tid_of(key), queue_of(key), offsets) for (gid, key), offsets in by_place.items()]
