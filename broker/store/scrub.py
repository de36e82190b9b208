"""Reads old segments in the background, so that corruption is found while a peer still has a good copy.

Startup checks only the bodies of the most recent entries. Everything older is read here, slowly, once after each start
and then once per period. A failed check sets the log's `fault`, and is repaired from a peer like any other damage.
"""

from __future__ import annotations

import logging
from collections.abc import Container
from typing import Final

import trio

from broker.store.commit_log import CommitLog
from broker.store.errors import EntryDamaged
from broker.store.segment import segment_path

__all__ = ["SCRUB_BYTES_PER_S", "SCRUB_PERIOD_S", "scrub", "scrub_once"]

log = logging.getLogger(__name__)

SCRUB_BYTES_PER_S: Final = 8 * 1024 * 1024
"""A terabyte in a day and a half, or a hundredth of a disk's throughput."""

SCRUB_PERIOD_S: Final = 7 * 86_400.0
SCRUB_FIRST_S: Final = 60.0
"""The delay before the first pass, since startup has more urgent work."""
READ_BYTES: Final = 256 * 1024


async def scrub(
    commit_log: CommitLog,
    *,
    bytes_per_s: int = SCRUB_BYTES_PER_S,
    period_s: float = SCRUB_PERIOD_S,
    moved: Container[str] = (),
) -> None:
    """Verify all entries periodically until cancelled. At damage, the pass waits for the repair and continues."""
    await trio.sleep(SCRUB_FIRST_S)
    while True:
        try:
            checked = await scrub_once(commit_log, bytes_per_s=bytes_per_s, moved=moved)
            log.info("log scrub finished", extra={"bytes": checked})
        except OSError as error:
            log.warning("log scrub failed", extra={"detail": str(error)})
        await trio.sleep(period_s)


async def scrub_once(
    commit_log: CommitLog, *, bytes_per_s: float = SCRUB_BYTES_PER_S, moved: Container[str] = (), waits: bool = True
) -> int:
    """Verify the entries that are on the local disk now, and return the bytes checked. Raises `OSError`.

    At damage, it `waits` for the repair, or else stops.
    """
    index, last, checked = commit_log.first_index, commit_log.last.index, 0
    while index <= min(last, commit_log.last.index):
        if commit_log.fault is not None:
            if not waits:
                break
            await trio.sleep(1.0)
            continue
        index = max(index, commit_log.first_index)
        try:
            base = commit_log.position_of(index) // commit_log.segment_bytes * commit_log.segment_bytes
            if segment_path(base) in moved:
                index = commit_log.index_at(base + commit_log.segment_bytes - 1) + 1
                continue
            entries = await commit_log.check(index, READ_BYTES)
        except (EntryDamaged, LookupError):
            await trio.sleep(1.0)  # `fault` is now set, or retention removed the entry
            continue
        size = sum(len(entry.data) for entry in entries)
        checked += size
        index = entries[-1].index + 1
        await trio.sleep(size / bytes_per_s)
    return checked
