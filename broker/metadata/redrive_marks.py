"""The dead letters that were redriven individually: one progress row of offsets per consumer group and queue."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.metadata.ops import ProgressPut
from broker.metadata.tables import Tables

__all__ = ["get", "op"]

_KIND: Final = "redriven"


def get(tables: Tables, gid: int, key: int) -> list[int]:
    """Return the marked offsets, ascending. Some may be below the group's committed offset."""
    return [int(each) for each in str(tables.progress.get(_KIND, f"{gid}:{key}") or "").split()]


def op(gid: int, key: int, offsets: Iterable[int]) -> ProgressPut:
    """Return the op that replaces the marks with these ascending offsets."""
    return ProgressPut(_KIND, f"{gid}:{key}", " ".join(map(str, offsets)))
