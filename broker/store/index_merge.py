"""The policy that chooses which sealed index files to merge. The queue index and the key index share it."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

__all__ = ["MERGE_FILES", "find_mergeable"]

MERGE_FILES: Final = 8
"""This many adjacent files of similar size are merged into one."""


def find_mergeable(files: Sequence[tuple[str, int]], moved: Container[str], max_items: int) -> int | None:
    """Return the start of the newest run of `MERGE_FILES` files in one size class, or None.

    The run may have at most `max_items` items in total. `files` holds the path and item count of each file, oldest
    first. Files that were `moved` to the tier are skipped.
    """
    classes = [max(count, 1 << 10).bit_length() // 3 for _, count in files]
    for at in range(len(files) - MERGE_FILES, -1, -1):
        run = files[at : at + MERGE_FILES]
        if any(path in moved for path, _ in run):
            continue
        if len(set(classes[at : at + MERGE_FILES])) == 1 and sum(count for _, count in run) <= max_items:
            return at
    return None
