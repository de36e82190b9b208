"""Garbage collector and allocator tuning for a server process."""

from __future__ import annotations

import gc

from trimq.platform import return_large_blocks

__all__ = ["quiet_collector"]


GC_THRESHOLDS = (10_000, 1, 200)
"""A collection stalls the event loop for about 0.5 µs per object. With these, one visits at most 30,000 objects, apart
from a full collection after every six million net allocations. Requests in flight alone rarely trigger one."""
LARGE_BLOCK_BYTES = 2 << 20
"""Larger than a full entry, and smaller than the buffers in which a snapshot sorts the indexes."""


def quiet_collector() -> None:
    """Freeze start-up objects, so that the garbage collector skips them."""
    return_large_blocks(LARGE_BLOCK_BYTES)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
