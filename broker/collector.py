"""Garbage collector and allocator tuning for a server process."""

from __future__ import annotations

import gc

import trio

from trimq.platform import return_free_pages, return_large_blocks

__all__ = ["keep_heap_small", "quiet_collector"]


GC_THRESHOLDS = (10_000, 1, 200)
"""A collection stalls the event loop for about 0.5 µs per object. With these, one visits at most 30,000 objects, apart
from a full collection after every six million net allocations. Requests in flight alone rarely trigger one."""
LARGE_BLOCK_BYTES = 2 << 20
"""Larger than a full entry, and smaller than the buffers in which a snapshot sorts the indexes."""
TRIM_EVERY_S = 20.0


def quiet_collector() -> None:
    """Freeze start-up objects, so that the garbage collector skips them."""
    return_large_blocks(LARGE_BLOCK_BYTES)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def keep_heap_small() -> None:
    """Periodically return free memory to the system. The temporary objects of each snapshot leave holes in the heap."""
    while True:
        await trio.sleep(TRIM_EVERY_S)
        await trio.to_thread.run_sync(return_free_pages)
