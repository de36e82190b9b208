"""The mark of a store whose replica group was recovered without it (`recovery.py`). Such a store never starts again."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from broker.store.errors import StoreRefused
from broker.store.fs import FileSystem, read_whole, write_whole

__all__ = ["fenced_from", "lift_fence", "refusal", "store_fence"]

PATH: Final = "fenced"


async def store_fence(fs: FileSystem, term: int) -> None:
    """Durably record that the group continues without this store from `term` on. Raises `OSError`."""
    await write_whole(fs, PATH, [b"%d\n" % term])


async def fenced_from(fs: FileSystem) -> int | None:
    """Return the term from which the store is fenced, or None. A corrupt mark still fences it. Raises `OSError`."""
    try:
        text = (await read_whole(fs, PATH)).strip()
    except FileNotFoundError:
        return None
    return int(text) if text.isdigit() else 0


async def lift_fence(fs: FileSystem) -> None:
    with suppress(FileNotFoundError):
        await fs.unlink(PATH)
    await fs.sync_dir("")


def refusal() -> StoreRefused:
    return StoreRefused(
        "it is fenced, because its replica group runs without it since a recovery. Save any messages that only this "
        "store has with trimq backup --store. Then move it away, like those of other recovered groups (*.group-N), "
        "and add the node again. To continue from this store instead, stop the others and run trimq broker recover"
    )
