"""Makes a damaged log usable again if no other replica has the damaged range. The store must then be reopened.

| the damage | remedy | lost |
|---|---|---|
| one flipped bit | it is flipped back | nothing |
| lies before a snapshot | blanks replace it, and reads skip them | the messages in that range |
| lies after the last snapshot | the log is cut there, since what follows may depend on it | the rest of the log |
"""

from __future__ import annotations

from dataclasses import dataclass, field

from broker.store.blanks import blanks, corrected
from broker.store.entry import ENTRY_MAX_BYTES, START, Entry, StoredEntryId
from broker.store.errors import LogUnusable
from broker.store.message_store import MessageStore
from broker.store.recovery import Damage
from broker.store.salvage import adjacent_entries, intact_entries
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path
from broker.store.snapshot import META_DIR, list_snapshots, read_snapshot

__all__ = ["Remedy", "remedy_for"]


@dataclass(slots=True)
class Remedy:
    snapshot: StoredEntryId
    """The last entry that the newest snapshot covers."""
    replacements: list[list[Entry]] = field(default_factory=list)
    blanked: list[range] = field(default_factory=list)
    """The log positions of the blanks."""
    cut_after: StoredEntryId | None = None

    async def apply(self, store: MessageStore) -> None:
        """Raises `OSError`. If it is interrupted, the store opens as damaged again."""
        if self.blanked:  # from an older snapshot, the store would replay the blanks instead of their changes
            for index in await list_snapshots(store.fs):
                if index < self.snapshot.index:
                    await store.fs.unlink(f"{META_DIR}/{index:020d}")
            await store.fs.sync_dir(META_DIR)
        for entries in self.replacements:
            await store.log.replace_damage(entries)
        if self.cut_after is not None:
            await store.log.cut_damage(self.cut_after)


async def remedy_for(store: MessageStore, damage: Damage, first: Entry | None) -> Remedy:
    """Return the remedy for all damage in the file in which some was found. Raises `LogUnusable` or `OSError`.

    `first` is a copy of entry 1, which founds the replica group and must never be a blank.
    """
    log = store.log
    if damage.needs_install:
        raise LogUnusable(f"a whole file of the log is missing or unusable ({damage.detail}): restore a backup")
    if store.dispatched >= damage.first_index:
        await log.sync_despite_damage()
        await store.snapshot()
    remedy = Remedy(await _newest_snapshot(store))
    base = damage.position - damage.position % log.segment_bytes
    prev = damage.prev if damage.position == base else log.entry_id(log.index_at(base) - 1)
    assert prev is not None, "the log knows the entry before each of its files"
    last_index = max(log.last.index, damage.first_index, remedy.snapshot.index)
    while prev.end < base + log.segment_bytes and remedy.cut_after is None:
        found = await intact_entries(store.fs, log.lineage, prev.end, skips_bad_pages=True)
        if adjacent := adjacent_entries(found, prev.end):
            prev = adjacent[-1].id
        elif prev == START:
            if first is None:
                raise LogUnusable("the log's first entry and its copy are both damaged: restore a backup")
            remedy.replacements.append([first])
            prev = first.id
        elif found or prev.index < last_index:
            prev = await _mend(store, remedy, prev, found[0] if found else None)
        else:
            break
    return remedy


async def _mend(store: MessageStore, remedy: Remedy, prev: StoredEntryId, following: Entry | None) -> StoredEntryId:
    """Add the remedy for the damage between two intact entries, and return the last entry that it replaces."""
    if (entry := corrected(await _bytes_at(store, prev.end), prev)) is not None:
        remedy.replacements.append([entry])
        return entry.id
    if prev.index >= remedy.snapshot.index:
        remedy.cut_after = prev
        return prev
    last = remedy.snapshot  # if the damage goes on after it, the next step cuts the log there
    if following is not None and following.index <= last.index:
        last = StoredEntryId(following.index - 1, following.term, following.prev_crc, following.position)
    is_in_one_file = prev.end // store.log.segment_bytes == (last.end - 1) // store.log.segment_bytes
    if not is_in_one_file or not (entries := blanks(prev, last, store.log.lineage)):
        raise LogUnusable(f"entries {prev.index + 1} to {last.index} cannot be replaced: restore a backup")
    remedy.replacements.append(entries)
    remedy.blanked.append(range(prev.end, last.end))
    return last


async def _bytes_at(store: MessageStore, position: int) -> bytes:
    offset = position % store.log.segment_bytes
    file = await store.fs.open(segment_path(position - offset))
    try:
        return await file.pread(HEADER_BLOCK_BYTES + offset, ENTRY_MAX_BYTES)
    except OSError:  # an unreadable sector, which a write will replace
        return b""
    finally:
        await file.aclose()


async def _newest_snapshot(store: MessageStore) -> StoredEntryId:
    for index in await list_snapshots(store.fs):
        if (found := await read_snapshot(store.fs, index)) is not None:
            return found.at
    return START
