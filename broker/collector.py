"""Garbage collector and allocator tuning for a server process."""

from __future__ import annotations

import gc

from broker.config import peers_parser as peers_parser
from trimq.platform import return_large_blocks

__all__ = ["quiet_collector"]


GC_THRESHOLD = 50_000
"""Net allocations between collections. Requests create many short-lived objects, and a pause risks a missed heartbeat.
"""
LARGE_BLOCK_BYTES = 2 << 20
"""Larger than a full entry, and smaller than the buffers in which a snapshot sorts the indexes."""


def quiet_collector() -> None:
    """Freeze start-up objects, so that the garbage collector skips them."""
    return_large_blocks(LARGE_BLOCK_BYTES)
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, 50, 100)
