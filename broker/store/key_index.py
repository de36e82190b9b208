"""The key index, which maps a message's unique id or business key to its position, for the whole retention period.

An index entry is (hash, store time, position). The hash is the CRC32 of the key, seeded with the topic's id. Hashes
collide, so callers compare the real keys. New entries are kept in three flat arrays in order of arrival, with a sorted
copy of the hashes of each block, so that the cost of a lookup does not depend on recent traffic. Each snapshot seals
them into one file sorted by hash (`keys/<first>-<last>`, named after the log entries that it covers). A lookup in such
a file is a bisection over a sparse in-memory index (the *fence*), plus one read. There is no file per topic, and each
key takes 16 bytes.

`index_values` extracts the properties that the indexes need: the tag, the unique id and the business keys. It agrees
with `trimq.message.properties.get` on every input, which a test checks with arbitrary bytes, and costs a third as much
as three calls of it. It does one plain search per name, and falls back to `get` only if a name occurs in an unusual
place.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from zlib_ng.zlib_ng import crc32

from broker.store.errors import StoreRefused
from broker.store.fs import File, FileSystem, offload, unpack_column, write_whole
from broker.store.index_merge import MERGE_FILES, find_mergeable
from broker.store.queue_index import IndexDamaged, IndexFile, IndexSegment
from trimq.message.properties import get

__all__ = ["KEY_DIR", "TIMER_TOPIC", "KeyIndex", "KeySealing", "due_time", "index_values", "key_hash", "key_seed"]


TIMER_TOPIC = b"rmq_sys_wheel_timer"
"""The timer topic. Its units store the due time in milliseconds, where other topics store the tag code."""

KEY_DIR: Final = "keys"
_MAGIC: Final = 0x5451_4B59  # TQKY
_VERSION: Final = 1
_HEAD = struct.Struct(">IIIQQQIII")
"""Magic, version, lineage, first and last entry index, entries, oldest and newest second, CRC of the entries."""
_U32 = struct.Struct(">I")
_ENTRY = struct.Struct(">IIQ")
MERGE_ENTRIES_MAX: Final = 1 << 20
"""The limit for a merged file, because merging happens in memory."""
_BLOCK_ENTRIES: Final = 2048
"""The number of new keys that share one sorted copy of their hashes. The last, partial block is scanned."""
_BISECTED_MAX: Final = 128
"""For more hashes than this, one pass over a block is faster than a bisection for each."""
_FENCE_ENTRIES: Final = 512
"""One hash is kept in memory per this many entries. It is also the unit of reads and checksums: 8 KiB."""
_BASE: Final = _HEAD.size + 4
_SPREAD: Final = 0x9E3779B1
"""2**32 divided by the golden ratio."""


def due_time(raw: bytes) -> int:
    """Return the due time (TIMER_OUT_MS) of a message of the timer topic, or 0 if it has none."""
    text = get(raw, b"TIMER_OUT_MS")
    return int(text) if text is not None and text.isdigit() and len(text) <= 18 else 0


def index_values(raw: bytes) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Return TAGS, UNIQ_KEY and KEYS from a property string. A missing value is None or empty."""
    tag = uniq = words = None
    at = raw.find(b"TAGS\x01")
    if at >= 0:
        if (at == 0 or raw[at - 1] == 2) and raw.find(b"TAGS\x01", at + 5) < 0:
            end = raw.find(b"\x02", at + 5)
            tag = raw[at + 5 : end] if end >= 0 else raw[at + 5 :]
        else:
            tag = get(raw, b"TAGS")
    at = raw.find(b"UNIQ_KEY\x01")
    if at >= 0:
        if (at == 0 or raw[at - 1] == 2) and raw.find(b"UNIQ_KEY\x01", at + 9) < 0:
            end = raw.find(b"\x02", at + 9)
            uniq = raw[at + 9 : end] if end >= 0 else raw[at + 9 :]
        else:
            uniq = get(raw, b"UNIQ_KEY")
    at = raw.find(b"KEYS\x01")
    if at >= 0:
        if (at == 0 or raw[at - 1] == 2) and raw.find(b"KEYS\x01", at + 5) < 0:
            end = raw.find(b"\x02", at + 5)
            words = raw[at + 5 : end] if end >= 0 else raw[at + 5 :]
        else:
            words = get(raw, b"KEYS")
    return tag, uniq, words


def key_seed(tid: int) -> int:
    """Return the hash seed for a topic's keys.

    The id is first spread over all bits. A CRC's seed is XORed with the key's first bytes, so small seeds would make
    the keys of different topics collide systematically.
    """
    return tid * _SPREAD & 0xFFFFFFFF


def key_hash(tid: int, key: bytes) -> int:
    """Return the hash under which a topic's key is indexed."""
    return crc32(key, tid * _SPREAD & 0xFFFFFFFF)


@dataclass(frozen=True, slots=True)
class KeySealing:
    """A flat copy of the keys that a snapshot seals."""

    first: int
    last: int
    hashes: array[int]
    seconds: array[int]
    positions: array[int]


class _Recent:
    """Keys that are not in a file yet, in order of arrival."""

    __slots__ = ("_sorted", "hashes", "positions", "seconds")

    def __init__(self) -> None:
        self.hashes, self.seconds, self.positions = array("I"), array("I"), array("Q")
        self._sorted: list[array[int]] = []

    def extend(self, hashes: Sequence[int], seconds: Sequence[int], positions: Sequence[int]) -> None:
        self.hashes.extend(hashes)
        self.seconds.extend(seconds)
        self.positions.extend(positions)
        while len(self.hashes) >= (len(self._sorted) + 1) * _BLOCK_ENTRIES:
            at = len(self._sorted) * _BLOCK_ENTRIES
            self._sorted.append(sorted_hashes(self.hashes[at : at + _BLOCK_ENTRIES]))

    def lookup(self, found: dict[int, list[int]], begin: int, end: int) -> None:
        """Add the positions of these hashes, newest first."""
        for wanted, positions in found.items():
            positions += self._scan(len(self._sorted), wanted, begin, end)
        hashes = set(found)
        for block in range(len(self._sorted) - 1, -1, -1):
            ordered = self._sorted[block]
            if len(hashes) > _BISECTED_MAX:
                present: Iterable[int] = hashes.intersection(ordered)
            else:
                present = [each for each in hashes if ordered[bisect_right(ordered, each) - 1] == each]
            for wanted in present:
                found[wanted] += self._scan(block, wanted, begin, end)

    def _scan(self, block: int, wanted: int, begin: int, end: int) -> list[int]:
        """Return the matching positions in one block, newest first. `array.index` scans at C speed."""
        found: list[int] = []
        at, stop = block * _BLOCK_ENTRIES, (block + 1) * _BLOCK_ENTRIES
        while True:
            try:
                at = self.hashes.index(wanted, at, stop)
            except ValueError:
                found.reverse()
                return found
            if begin <= self.seconds[at] <= end:
                found.append(self.positions[at])
            at += 1


@dataclass(frozen=True, slots=True)
class _Sealed:
    path: str
    first: int
    last: int
    count: int
    oldest_s: int
    newest_s: int
    fence: array[int]
    crcs: array[int]


class KeyIndex:
    """Positions of messages by unique id and business key. The dispatcher is the only writer."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._recent = _Recent()
        self._sealing: _Recent | None = None
        self._sealed: list[_Sealed] = []
        self._sealed_to = 0
        self.moved: Container[str] = ()
        """Files that are in a tier. They are not merged, because a snapshot must not depend on the tier."""

    def files(self) -> Iterator[IndexFile]:
        """Yield the sealed files, oldest first."""
        for each in self._sealed:
            tail = len(each.crcs) * 8
            yield IndexFile(each.path, each.last, _BASE + each.count * _ENTRY.size + tail, (_BASE, tail))

    def put(self, tid: int, key: bytes, store_ms: int, position: int) -> None:
        """Index one key of one record."""
        self._recent.extend((key_hash(tid, key),), (store_ms // 1000 & 0xFFFFFFFF,), (position,))

    def extend(self, hashes: Sequence[int], seconds: Sequence[int], positions: Sequence[int]) -> None:
        """Index the keys of one entry, given as three columns of equal length and hashed by `key_hash`."""
        self._recent.extend(hashes, seconds, positions)

    async def lookup(
        self, tid: int, key: bytes, begin_ms: int, end_ms: int, limit: int, before: int = 1 << 64
    ) -> list[int]:
        """Return the positions of records that may have the key, newest first. The caller compares the real keys.

        Only records stored within [`begin_ms`, `end_ms`], to the second, and at positions below `before` are returned.
        Raises `IndexDamaged` or `OSError`.
        """
        return (await self.lookup_all([(tid, key)], begin_ms, end_ms, limit, before))[0]

    async def lookup_all(
        self, keys: Sequence[tuple[int, bytes]], begin_ms: int, end_ms: int, limit: int, before: int = 1 << 64
    ) -> list[list[int]]:
        """Like `lookup` for each pair of a topic id and a key, but open each file only once."""
        hashes = [key_hash(tid, key) for tid, key in keys]
        begin, end = max(0, begin_ms // 1000), min(max(end_ms, 0) // 1000, 0xFFFFFFFF)
        while True:
            files, found = list(self._sealed), {each: list[int]() for each in hashes}
            self._recent.lookup(found, begin, end)
            if self._sealing is not None:
                self._sealing.lookup(found, begin, end)
            found = {wanted: [at for at in positions if at < before] for wanted, positions in found.items()}
            try:
                for sealed in reversed(files):
                    wanting = [wanted for wanted, positions in found.items() if len(positions) < limit]
                    if wanting and sealed.oldest_s <= end and begin <= sealed.newest_s:
                        for wanted, second, position in reversed(await self._entries_of(sealed, wanting)):
                            if begin <= second <= end and position < before:
                                found[wanted].append(position)
            except FileNotFoundError:
                if files == self._sealed:
                    raise  # otherwise a file was merged or removed during the lookup
            else:
                return [found[each][:limit] for each in hashes]

    async def _entries_of(self, sealed: _Sealed, hashes: Iterable[int]) -> list[tuple[int, int, int]]:
        """Return a file's entries with these hashes, in its order."""
        by_block: dict[int, list[int]] = {}
        for wanted in sorted(hashes):
            for block in range(max(0, bisect_left(sealed.fence, wanted) - 1), bisect_right(sealed.fence, wanted)):
                by_block.setdefault(block, []).append(wanted)
        entries = list[tuple[int, int, int]]()
        async with aclosing(await self._fs.open(sealed.path)) as file:
            for block, in_block in by_block.items():
                data = await _read_block(file, sealed, block)
                for wanted in (each for each in in_block if _U32.pack(each) in data):
                    entries += [entry for entry in _ENTRY.iter_unpack(data) if entry[0] == wanted]
        return entries

    # -- sealing, recovery, retention ------------------------------------------------------------------------------

    def freeze(self, last: int) -> KeySealing:
        """Set aside the keys added since the last sealing. They stay readable while they are being written."""
        recent, self._recent = self._recent, _Recent()
        if self._sealing is not None:  # the last sealing failed, so include its keys
            self._sealing.extend(recent.hashes, recent.seconds, recent.positions)
            recent = self._sealing
        self._sealing = recent
        return KeySealing(self._sealed_to + 1, last, recent.hashes, recent.seconds, recent.positions)

    async def seal(self, sealing: KeySealing, lineage: int) -> None:
        """Write a frozen copy durably, even if it is empty, so that the files cover the log without gaps."""
        self._sealed.append(await self._write(sealing, lineage))
        self._sealed_to = sealing.last
        self._sealing = None
        await self._merge(lineage)

    async def _write(self, sealing: KeySealing, lineage: int) -> _Sealed:
        path = f"{KEY_DIR}/{sealing.first:020d}-{sealing.last:020d}"
        parts, sealed = await offload(self._fs, lambda: _pack(path, sealing, lineage))
        await write_whole(self._fs, path, parts)
        return sealed

    async def _merge(self, lineage: int) -> None:
        """Merge adjacent files of one size class while there are enough, so that frequent snapshots leave few files."""
        while (at := self._mergeable()) is not None:
            sources = self._sealed[at : at + MERGE_FILES]
            columns = KeySealing(sources[0].first, sources[-1].last, array("I"), array("I"), array("Q"))
            try:
                for source in sources:
                    await self._read_into(source, columns)
            except IndexDamaged:
                return  # the next lookup there finds the damage and rebuilds the file
            merged = await self._write(columns, lineage)
            self._sealed[at : at + MERGE_FILES] = [merged]
            for source in sources:
                await self._fs.unlink(source.path)

    def _mergeable(self) -> int | None:
        return find_mergeable([(each.path, each.count) for each in self._sealed], self.moved, MERGE_ENTRIES_MAX)

    async def _read_into(self, sealed: _Sealed, columns: KeySealing) -> None:
        async with aclosing(await self._fs.open(sealed.path)) as file:
            for block in range(len(sealed.crcs)):
                data = await _read_block(file, sealed, block)
                words = unpack_column("I", data)
                columns.hashes.extend(words[::4])
                columns.seconds.extend(words[1::4])
                columns.positions.extend(unpack_column("Q", data)[1::2])

    async def restore(self, index: int, lineage: int, *, first_index: int = 1) -> None:
        """Open the sealed files up to a snapshot at `index`. Remove later files, and those merged into wider ones.

        Raises `IndexDamaged` if a file is corrupt, or if the files do not cover everything from `first_index`.
        """
        await self.clear(keep_to=index)
        self._sealed_to = index
        ranges = [found for name in await self._fs.listdir(KEY_DIR) if (found := IndexSegment.range_of(name))]
        covered = first_index - 1
        for first, last in sorted(ranges, key=lambda found: (found[0], -found[1])):
            path = f"{KEY_DIR}/{first:020d}-{last:020d}"
            if last <= covered:
                await self._fs.unlink(path)
                continue
            if first > covered + 1:
                break
            self._sealed.append(await self._open(path, first, last, lineage))
            covered = last
        if covered != index:
            raise IndexDamaged(KEY_DIR, f"the keys from entry {covered + 1} onward are missing")

    async def _open(self, path: str, first: int, last: int, lineage: int) -> _Sealed:
        file = await self._fs.open(path)
        try:
            raw = await file.pread(0, _BASE)
            if len(raw) < _BASE or crc32(raw[:-4]) != _U32.unpack(raw[-4:])[0]:
                raise IndexDamaged(path, "bad header")
            magic, version, tag, low, high, count, oldest, newest, crc = _HEAD.unpack(raw[:-4])
            if magic != _MAGIC or (low, high) != (first, last):
                raise IndexDamaged(path, "the header belongs to another file")
            if version != _VERSION:
                raise StoreRefused(
                    f"{path} has format {version}, but this version of trimq supports {_VERSION}; upgrade trimq"
                )
            if tag != lineage:
                raise StoreRefused(f"{path} belongs to another log (lineage {tag:08x}, not {lineage:08x})")
            blocks = -(-count // _FENCE_ENTRIES)
            tail = await file.pread(_BASE + count * _ENTRY.size, blocks * 8)
        finally:
            await file.aclose()
        if len(tail) != blocks * 8 or crc32(tail) != crc:
            raise IndexDamaged(path, "bad fence")
        columns = struct.unpack(f">{blocks * 2}I", tail)
        return _Sealed(
            path, first, last, count, oldest, newest, array("I", columns[:blocks]), array("I", columns[blocks:])
        )

    async def clear(self, *, keep_to: int = 0) -> None:
        """Clear the in-memory state, and delete the sealed files that extend past entry `keep_to`."""
        self._recent = _Recent()
        self._sealing, self._sealed, self._sealed_to = None, [], 0
        await self._fs.mkdir(KEY_DIR)
        await self._fs.sync_dir("")
        for name in await self._fs.listdir(KEY_DIR):
            found = IndexSegment.range_of(name)
            if found is None or found[1] > keep_to:
                await self._fs.unlink(f"{KEY_DIR}/{name}")
        await self._fs.sync_dir(KEY_DIR)

    def finish_rebuilt(self, index: int) -> None:
        """Record that everything up to entry `index` is in sealed files."""
        self._sealed_to = index

    async def replace(self, path: str, sealing: KeySealing, lineage: int) -> None:
        """Replace a damaged file with a rebuilt one."""
        at = next((i for i, sealed in enumerate(self._sealed) if sealed.path == path), None)
        if at is None:
            return
        self._sealed[at] = await self._write(sealing, lineage)

    async def forget_below(self, first_index: int) -> None:
        """Delete the files whose log entries were all removed by retention."""
        for sealed in [sealed for sealed in self._sealed if sealed.last < first_index]:
            self._sealed.remove(sealed)
            await self._fs.unlink(sealed.path)


async def _read_block(file: File, sealed: _Sealed, block: int) -> bytes:
    at = block * _FENCE_ENTRIES
    size = min(_FENCE_ENTRIES, sealed.count - at) * _ENTRY.size
    data = await file.pread(_BASE + at * _ENTRY.size, size)
    if len(data) != size or crc32(data) != sealed.crcs[block]:
        raise IndexDamaged(sealed.path, f"bad block {block}")
    return data


def _pack(path: str, sealing: KeySealing, lineage: int) -> tuple[list[bytes], _Sealed]:
    """Return the parts of a file and its in-memory summary. This is slow, so it runs in a worker."""
    data = sorted_entries(sealing.hashes, sealing.seconds, sealing.positions)
    count = len(sealing.hashes)
    fence, crcs = array("I"), array("I")
    view = memoryview(data)
    for at in range(0, len(data), _FENCE_ENTRIES * _ENTRY.size):
        fence.append(_ENTRY.unpack_from(data, at)[0])
        crcs.append(crc32(view[at : at + _FENCE_ENTRIES * _ENTRY.size]))
    tail = struct.pack(f">{2 * len(fence)}I", *fence, *crcs)
    seconds = set(sealing.seconds)
    oldest, newest = min(seconds, default=0), max(seconds, default=0)
    head = _HEAD.pack(
        _MAGIC, _VERSION, lineage, sealing.first, sealing.last, count, oldest, newest, crc32(tail)
    )  # fmt: skip
    sealed = _Sealed(path, sealing.first, sealing.last, count, oldest, newest, fence, crcs)
    return [head, _U32.pack(crc32(head)), data, tail], sealed


def sort_hashes_in_python(hashes: array[int]) -> array[int]:
    """Return a sorted copy."""
    return array("I", sorted(hashes))


def sort_entries_in_python(hashes: array[int], seconds: array[int], positions: array[int]) -> bytes:
    """Sort all entries by hash, time and position, and pack them.

    Each entry is a single integer until it is packed, which is the fastest way to sort and pack in Python. The sort is
    done in small portions, because it holds the GIL and the event loop must keep sending heartbeats.
    """
    portions: list[list[int]] = [[] for _ in range(256)]
    for h, second, position in zip(hashes, seconds, positions, strict=True):
        portions[h >> 24].append(h << 96 | second << 64 | position)
    packed: list[bytes] = []
    for portion in portions:
        portion.sort()
        packed.append(b"".join([entry.to_bytes(16, "big") for entry in portion]))
    return b"".join(packed)


try:
    from trimq.message._fast import sorted_entries, sorted_hashes
except ImportError:  # installed without a compiler
    sorted_entries, sorted_hashes = sort_entries_in_python, sort_hashes_in_python
