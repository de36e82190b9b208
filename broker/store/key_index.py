"""The key index: from a message's unique id or business key to its position, over the whole retention.

An entry is (hash, store time, position): the CRC32 of the key, seeded by the topic's id. Hashes collide; callers
compare the real keys. What is new lies in three flat arrays in the order of arrival, beside a sorted copy of the
hashes of each block of them, so that a look-up costs the same whatever came lately; each snapshot seals it into one
file sorted by hash (`keys/<first>-<last>`, named by the log entries it covers), in which a look-up is a bisection
over a sparse fence kept in memory and one read. No file per topic, nothing per message but 16 bytes.

`index_values` takes from a message's properties what the indexes need: the tag, the unique id, the business keys. It
agrees with `trimq.message.properties.get` on every string (a test says so for arbitrary bytes) and costs a third of
three calls of it: one plain search per name, and the careful way only where a name shows up in an odd place.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from zlib_ng.zlib_ng import crc32

from broker.store.errors import StoreRefused
from broker.store.fs import FileSystem, offload, unpack_column, write_whole
from broker.store.index_merge import MERGE_FILES, find_mergeable
from broker.store.queue_index import IndexDamaged, IndexFile, IndexSegment
from trimq.message.properties import get

__all__ = ["KEY_DIR", "TIMER_TOPIC", "KeyIndex", "KeySealing", "due_time", "index_values", "key_hash", "key_seed"]


TIMER_TOPIC = b"rmq_sys_wheel_timer"
"""Its units carry the due time, in milliseconds, where those of other topics carry the code of the tag."""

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
"""New keys that share one sorted copy of their hashes. The last ones, fewer than so many, are looked through."""
_FENCE_ENTRIES: Final = 512
"""One hash in memory per so many entries: the unit of reading and checking, 8 KiB."""
_BASE: Final = _HEAD.size + 4
_SPREAD: Final = 0x9E3779B1
"""Two to the 32 over the golden ratio."""


def due_time(raw: bytes) -> int:
    """When a message of the timer topic is due: its TIMER_OUT_MS; 0 when it has none."""
    text = get(raw, b"TIMER_OUT_MS")
    return int(text) if text is not None and text.isdigit() and len(text) <= 18 else 0


def index_values(raw: bytes) -> tuple[bytes | None, bytes | None, bytes | None]:
    """TAGS, UNIQ_KEY and KEYS of a property string; None (or empty) for what is not there."""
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
    """What the hash of a topic's keys starts from.

    The id is spread over all bits first: a CRC's seed meets the key's first bytes by exclusive or, so small seeds would
    make one topic's key systematically collide with another's.
    """
    return tid * _SPREAD & 0xFFFFFFFF


def key_hash(tid: int, key: bytes) -> int:
    """What a key of a topic is filed under."""
    return crc32(key, tid * _SPREAD & 0xFFFFFFFF)


@dataclass(frozen=True, slots=True)
class KeySealing:
    """A flat copy of what a snapshot seals."""

    first: int
    last: int
    hashes: array[int]
    seconds: array[int]
    positions: array[int]


class _Recent:
    """Keys that are in no file yet, in the order of arrival."""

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

    def lookup(self, wanted: int, begin: int, end: int) -> list[int]:
        """Positions, newest first."""
        found = self._scan(len(self._sorted), wanted, begin, end)
        for block in range(len(self._sorted) - 1, -1, -1):
            ordered = self._sorted[block]
            at = bisect_left(ordered, wanted)
            if at < _BLOCK_ENTRIES and ordered[at] == wanted:
                found += self._scan(block, wanted, begin, end)
        return found

    def _scan(self, block: int, wanted: int, begin: int, end: int) -> list[int]:
        """`array.index` walks at C speed."""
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
        """Files that lie in a tier. They are not merged: a snapshot must not need the tier."""

    def files(self) -> Iterator[IndexFile]:
        """The sealed files, oldest first."""
        for each in self._sealed:
            tail = len(each.crcs) * 8
            yield IndexFile(each.path, each.last, _BASE + each.count * _ENTRY.size + tail, (_BASE, tail))

    def put(self, tid: int, key: bytes, store_ms: int, position: int) -> None:
        """File one key of one record."""
        self._recent.extend((key_hash(tid, key),), (store_ms // 1000 & 0xFFFFFFFF,), (position,))

    def extend(self, hashes: Sequence[int], seconds: Sequence[int], positions: Sequence[int]) -> None:
        """File the keys of one entry, hashed by `key_hash`. Three columns of equal length."""
        self._recent.extend(hashes, seconds, positions)

    async def lookup(
        self, tid: int, key: bytes, begin_ms: int, end_ms: int, limit: int, before: int = 1 << 64
    ) -> list[int]:
        """Log positions of records that may have the key, newest first, stored within [begin, end] (to the second).

        Only positions below `before` count. The caller compares the real keys. Raises `IndexDamaged`, `OSError`.
        """
        wanted = key_hash(tid, key)
        begin, end = max(0, begin_ms // 1000), min(max(end_ms, 0) // 1000, 0xFFFFFFFF)
        while True:
            files = list(self._sealed)
            found = self._recent.lookup(wanted, begin, end)
            if self._sealing is not None:
                found += self._sealing.lookup(wanted, begin, end)
            found = [each for each in found if each < before]
            try:
                for sealed in reversed(files):
                    if len(found) >= limit:
                        break
                    if sealed.oldest_s <= end and begin <= sealed.newest_s:
                        found += [
                            each for each in await self._lookup_sealed(sealed, wanted, begin, end) if each < before
                        ]
            except FileNotFoundError:
                if files == self._sealed:
                    raise  # else one was merged or removed while we were reaching for it
            else:
                return found[:limit]

    async def _lookup_sealed(self, sealed: _Sealed, wanted: int, begin: int, end: int) -> list[int]:
        low = max(0, bisect_left(sealed.fence, wanted) - 1)
        high = bisect_right(sealed.fence, wanted)
        found: list[int] = []
        for block in range(low, high):
            data = await self._read_block(sealed, block)
            found += [p for h, s, p in _ENTRY.iter_unpack(data) if h == wanted and begin <= s <= end]
        found.reverse()
        return found

    # -- sealing, recovery, retention ------------------------------------------------------------------------------

    def freeze(self, last: int) -> KeySealing:
        """Set apart what came since the last sealing; it stays readable while it is being written."""
        recent, self._recent = self._recent, _Recent()
        if self._sealing is not None:  # the last sealing failed: take it along
            self._sealing.extend(recent.hashes, recent.seconds, recent.positions)
            recent = self._sealing
        self._sealing = recent
        return KeySealing(self._sealed_to + 1, last, recent.hashes, recent.seconds, recent.positions)

    async def seal(self, sealing: KeySealing, lineage: int) -> None:
        """Write a frozen copy durably, also when there is nothing in it: the files tile the log without a gap."""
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
        """Merge neighbours of one size class while there are enough of them: few files, however often it snapshots."""
        while (at := self._mergeable()) is not None:
            pieces = self._sealed[at : at + MERGE_FILES]
            columns = KeySealing(pieces[0].first, pieces[-1].last, array("I"), array("I"), array("Q"))
            try:
                for piece in pieces:
                    await self._read_into(piece, columns)
            except IndexDamaged:
                return  # the next look-up there finds the damage, and the file is rebuilt then
            merged = await self._write(columns, lineage)
            self._sealed[at : at + MERGE_FILES] = [merged]
            for piece in pieces:
                await self._fs.unlink(piece.path)

    def _mergeable(self) -> int | None:
        return find_mergeable([(each.path, each.count) for each in self._sealed], self.moved, MERGE_ENTRIES_MAX)

    async def _read_into(self, sealed: _Sealed, columns: KeySealing) -> None:
        for block in range(len(sealed.crcs)):
            data = await self._read_block(sealed, block)
            words = unpack_column("I", data)
            columns.hashes.extend(words[::4])
            columns.seconds.extend(words[1::4])
            columns.positions.extend(unpack_column("Q", data)[1::2])

    async def _read_block(self, sealed: _Sealed, block: int) -> bytes:
        at = block * _FENCE_ENTRIES
        size = min(_FENCE_ENTRIES, sealed.count - at) * _ENTRY.size
        file = await self._fs.open(sealed.path)
        try:
            data = await file.pread(_BASE + at * _ENTRY.size, size)
        finally:
            await file.aclose()
        if len(data) != size or crc32(data) != sealed.crcs[block]:
            raise IndexDamaged(sealed.path, f"bad block {block}")
        return data

    async def restore(self, index: int, lineage: int, *, first_index: int = 1) -> None:
        """Open the sealed files up to a snapshot at `index`, remove those after it and those merged into wider ones.

        Raises `IndexDamaged`, also when the files do not cover everything from `first_index` on.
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
            raise IndexDamaged(KEY_DIR, f"the keys of entries from {covered + 1} on are missing")

    async def _open(self, path: str, first: int, last: int, lineage: int) -> _Sealed:
        file = await self._fs.open(path)
        try:
            raw = await file.pread(0, _BASE)
            if len(raw) < _BASE or crc32(raw[:-4]) != _U32.unpack(raw[-4:])[0]:
                raise IndexDamaged(path, "bad header")
            magic, version, tag, low, high, count, oldest, newest, crc = _HEAD.unpack(raw[:-4])
            if magic != _MAGIC or (low, high) != (first, last):
                raise IndexDamaged(path, "header of another file")
            if version != _VERSION:
                raise StoreRefused(f"{path} has format {version}, this version reads {_VERSION}: use a newer trimq")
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
        """Forget everything, and delete sealed files that reach beyond entry `keep_to`."""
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
        """Everything up to entry `index` is in sealed files."""
        self._sealed_to = index

    async def replace(self, path: str, sealing: KeySealing, lineage: int) -> None:
        """Put a file that was damaged in place again."""
        at = next((i for i, sealed in enumerate(self._sealed) if sealed.path == path), None)
        if at is None:
            return
        self._sealed[at] = await self._write(sealing, lineage)

    async def forget_below(self, first_index: int) -> None:
        """Retention: drop files whose entries are all gone."""
        for sealed in [sealed for sealed in self._sealed if sealed.last < first_index]:
            self._sealed.remove(sealed)
            await self._fs.unlink(sealed.path)


def _pack(path: str, sealing: KeySealing, lineage: int) -> tuple[list[bytes], _Sealed]:
    """The parts of a file, and what is kept of it in memory. Long: runs in a worker."""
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


def sort_hashes_plainly(hashes: array[int]) -> array[int]:
    """An ascending copy."""
    return array("I", sorted(hashes))


def sort_entries_plainly(hashes: array[int], seconds: array[int], positions: array[int]) -> bytes:
    """All entries by hash, then time and position, packed.

    An entry is one integer until it is bytes: nothing sorts and packs faster here. In small portions, since a sort does
    not let go of the interpreter, and others have beats to send meanwhile.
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
    sorted_entries, sorted_hashes = sort_entries_plainly, sort_hashes_plainly
