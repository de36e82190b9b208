"""The ConsumeQueues of a replica group, which map each queue offset to its record in the log.

A ConsumeQueue is *virtual*: it has no file of its own. New units are kept in one flat array per queue, three words per
unit. At each snapshot, the units added since the previous one are sealed into one file shared by all queues
(`IndexSegment`), and only the hot end of each array stays in memory. There is no file, task, timer or memory map per
queue, so 50,000 queues are just 50,000 small arrays.

The dispatcher is the only writer. Appending is idempotent by offset: a unit that already exists must be equal. The
queue key is `topic id << 16 | queue id`.

**A sealed file**, `queues/<first>-<last>`, holds the units of the log entries first..last, grouped by queue. A
directory, sorted by queue key, locates each queue's run. A run consists of ConsumeQueue units in RocketMQ's layout
(position u64, size u32, tags code i64: 20 bytes), so one queue of a million messages and a million queues of one
message cost the same. Sealing takes one file and one sync, whatever the number of queues. The directory is kept in
memory as five flat arrays, and there is a checksum for every 4,096 units.

A merge writes the union of adjacent files under the name of their combined range. On opening, the widest file is used
and the files within its range are removed. So no manifest is needed, and a crash at any point leaves a complete index.

A queue of a compacted topic has units only for its newest messages. The remaining older ones are in `Blocks`.
So are the old unfinished messages of a topic that is kept until done.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from broker.index import Index
from broker.slices import Sliced
from broker.store.errors import StoreBroken, StoreError, StoreRefused, TierDamaged
from broker.store.fs import FileSystem, offload, pack_column, read_whole, unpack_column, write_whole
from broker.store.index_merge import MERGE_FILES, find_mergeable

__all__ = [
    "INDEX_DIR",
    "UNIT_BYTES",
    "UNIT_WORDS",
    "Block",
    "Blocks",
    "IndexDamaged",
    "IndexFile",
    "IndexSegment",
    "QueueIndex",
    "Sealing",
    "UnitRun",
    "pack_segment",
]


INDEX_DIR: Final = "queues"
UNIT_BYTES: Final = 20
UNIT_WORDS: Final = 3
"""In memory a unit is three signed 64-bit words: position, size, tags code."""

_MAGIC: Final = 0x54514958  # TQIX
_VERSION: Final = 1
_HEAD = struct.Struct(">IIIQQII")
"""Magic, version, lineage, first and last entry index, number of queues, CRC of the directory."""
_U32 = struct.Struct(">I")
_ROW_BYTES: Final = 8 + 8 + 4 + 4 + 4
_ROW_UNITS: Final = 4096
"""A longer run takes several rows, so that reading a few units never reads and checks millions."""

HOT_UNITS: Final = 1_000_000
"""The total number of sealed units kept in memory across all queues, at 24 bytes each."""
HOT_UNITS_MIN: Final = 32
"""The minimum number of units that each queue keeps in memory."""
MERGE_UNITS_MAX: Final = 1 << 20
"""The limit for a merged file, because merging happens in memory."""
SLICE: Final = 2_048
"""The number of queues to process between two checkpoints."""


LOST_CODE: Final = -1
"""The third word of a unit that a rebuild has made up for a record that was given up."""


class IndexDamaged(StoreError):
    """An index file is corrupt. The index is derived from the log, so it can be rebuilt."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path


@dataclass(frozen=True, slots=True)
class UnitRun:
    """Consecutive units of one queue. `words` holds three words per unit."""

    key: int
    first: int
    words: array[int]


@dataclass(frozen=True, slots=True)
class IndexFile:
    """The properties of a sealed file of either index that tiering needs."""

    path: str
    last: int
    size: int
    ends: tuple[int, int]
    """The numbers of bytes that opening the file reads from its start and from its end."""


def pack_units(words: array[int]) -> bytes:
    """Pack units in their on-disk format: position, size and tag code in 8, 4 and 8 bytes."""
    halves = array("I", pack_column(words))
    del halves[2::6]  # the upper half of each size
    return halves.tobytes()


def unpack_units(data: bytes) -> array[int]:
    """Unpack on-disk units into three words each."""
    stored = array("I", data)
    halves = array("I", bytes(len(data) // 5 * 6))
    for source, target in enumerate((0, 1, 3, 4, 5)):
        halves[target::6] = stored[source::5]
    return unpack_column("q", halves.tobytes())


def pack_segment(runs: Sequence[UnitRun], *, lineage: int, first: int, last: int) -> list[bytes]:
    """Return the parts of a sealed file for entries first..last. `runs` must be sorted by key.

    This is slow, so it runs in a worker.
    """
    keys, firsts = array("Q"), array("Q")
    counts, starts, crcs = array("I"), array("I"), array("I")
    blocks: list[bytes] = []
    start = 0
    for run in runs:
        for at in range(0, len(run.words), _ROW_UNITS * UNIT_WORDS):
            block = pack_units(run.words[at : at + _ROW_UNITS * UNIT_WORDS])
            count = len(block) // UNIT_BYTES
            keys.append(run.key)
            firsts.append(run.first + at // UNIT_WORDS)
            counts.append(count)
            starts.append(start)
            crcs.append(crc32(block))
            blocks.append(block)
            start += count
    directory = b"".join(map(pack_column, (keys, firsts, counts, starts, crcs)))
    head = _HEAD.pack(_MAGIC, _VERSION, lineage, first, last, len(keys), crc32(directory))
    return [head, _U32.pack(crc32(head)), directory, *blocks]


class IndexSegment:
    """One sealed file and its directory."""

    def __init__(self, fs: FileSystem, path: str, first: int, last: int, directory: tuple[array[int], ...]) -> None:
        self._fs = fs
        self.path = path
        self.first = first
        """Index of the first log entry that it covers."""
        self.last = last
        self.keys, self.firsts, self.counts, self.starts, self.crcs = directory

    @staticmethod
    def path_of(first: int, last: int) -> str:
        return f"{INDEX_DIR}/{first:020d}-{last:020d}"

    @staticmethod
    def range_of(name: str) -> tuple[int, int] | None:
        """Return the entry range in a file name, or None if it is not an index file's name."""
        left, dash, right = name.partition("-")
        if dash and len(left) == len(right) == 20 and left.isdigit() and right.isdigit():
            return int(left), int(right)
        return None

    @classmethod
    async def write(cls, fs: FileSystem, parts: Sequence[bytes], *, first: int, last: int) -> IndexSegment:
        """Durably write the output of `pack_segment`, and open it."""
        path = cls.path_of(first, last)
        await write_whole(fs, path, parts)
        head, directory = _HEAD.unpack(parts[0]), parts[2]
        return cls(fs, path, first, last, _split(directory, head[5]))

    @classmethod
    async def open(cls, fs: FileSystem, first: int, last: int, lineage: int) -> IndexSegment:
        """Read and verify the directory. Raises `IndexDamaged`, `StoreRefused` or `OSError`."""
        path = cls.path_of(first, last)
        file = await fs.open(path)
        try:
            raw = await file.pread(0, _HEAD.size + 4)
            if len(raw) < _HEAD.size + 4 or crc32(raw[:-4]) != _U32.unpack(raw[-4:])[0]:
                raise IndexDamaged(path, "bad header")
            magic, version, tag, low, high, count, crc = _HEAD.unpack(raw[:-4])
            if magic != _MAGIC or (low, high) != (first, last):
                raise IndexDamaged(path, "the header belongs to another file")
            if version != _VERSION:
                raise StoreRefused(
                    f"{path} has format {version}, but this version of trimq supports {_VERSION}; upgrade trimq"
                )
            if tag != lineage:
                raise StoreRefused(f"{path} belongs to another log (lineage {tag:08x}, not {lineage:08x})")
            directory = await file.pread(len(raw), count * _ROW_BYTES)
            if len(directory) != count * _ROW_BYTES or crc32(directory) != crc:
                raise IndexDamaged(path, "bad directory")
        finally:
            await file.aclose()
        return cls(fs, path, first, last, _split(directory, count))

    def find(self, key: int, offset: int) -> int | None:
        """Return the row that contains this offset of this queue, or None."""
        low, high = bisect_left(self.keys, key), bisect_right(self.keys, key)
        row = bisect_right(self.firsts, offset, low, high) - 1
        return row if row >= low and offset < self.firsts[row] + self.counts[row] else None

    @property
    def unit_count(self) -> int:
        return self.starts[-1] + self.counts[-1] if self.starts else 0

    async def read(self, row: int, offset: int, count: int) -> array[int]:
        """Return up to `count` units of a row from queue offset `offset`. Raises `IndexDamaged` or `OSError`.

        The whole row is read and verified.
        """
        total = self.counts[row]
        at = _HEAD.size + 4 + len(self.keys) * _ROW_BYTES + self.starts[row] * UNIT_BYTES
        file = await self._fs.open(self.path)
        try:
            block = await file.pread(at, total * UNIT_BYTES)
        finally:
            await file.aclose()
        if len(block) != total * UNIT_BYTES or crc32(block) != self.crcs[row]:
            raise IndexDamaged(self.path, f"bad run of queue {self.keys[row]:x}")
        skip = offset - self.firsts[row]
        return unpack_units(block[skip * UNIT_BYTES : (skip + count) * UNIT_BYTES])

    async def runs(self) -> list[UnitRun]:
        """Return all units as one run per queue, for merging. Unpacks in a worker, and raises like `read`."""
        data = await read_whole(self._fs, self.path)
        return await offload(self._fs, lambda: self._unpack_runs(data))

    def _unpack_runs(self, data: bytes) -> list[UnitRun]:
        found: list[UnitRun] = []
        base = _HEAD.size + 4 + len(self.keys) * _ROW_BYTES
        for row, key in enumerate(self.keys):
            at = base + self.starts[row] * UNIT_BYTES
            block = data[at : at + self.counts[row] * UNIT_BYTES]
            if crc32(block) != self.crcs[row]:
                raise IndexDamaged(self.path, f"bad run of queue {key:x}")
            words = unpack_units(block)
            if found and found[-1].key == key:
                found[-1].words.extend(words)
            else:
                found.append(UnitRun(key, self.firsts[row], words))
        return found


def _split(directory: bytes, count: int) -> tuple[array[int], ...]:
    columns: list[array[int]] = []
    at = 0
    for code, width in (("Q", 8), ("Q", 8), ("I", 4), ("I", 4), ("I", 4)):
        columns.append(unpack_column(code, directory[at : at + count * width]))
        at += count * width
    return tuple(columns)


class Block(NamedTuple):
    """The records of one queue that a compaction has kept, stored contiguously in one log entry."""

    end: int
    """The block covers the offsets from the end of the previous block up to this one, exclusive."""
    position: int
    size: int


@dataclass(slots=True)
class Blocks:
    """The compacted part of a queue."""

    rows: list[Block] = field(default_factory=list)
    first: int = 0
    is_kept: bool = False
    """Whether they hold unfinished messages. The queue's later messages then expire as usual, which leaves a gap."""

    @property
    def end(self) -> int:
        return self.rows[-1].end if self.rows else 0

    @property
    def size(self) -> int:
        return sum(block.size for block in self.rows)

    def row_of(self, offset: int) -> int:
        return bisect_right(self.rows, offset, key=attrgetter("end"))

    def find(self, offset: int) -> Block | None:
        return self.rows[self.row_of(offset)] if offset < self.end else None

    def put(self, first: int, block: Block) -> None:
        """Replace the blocks from offset `first` with `block`. A partly covered block stays for its later offsets."""
        self.rows[self.row_of(first) : self.row_of(block.end)] = [block]

    def drop_below(self, first: int) -> None:
        del self.rows[: self.row_of(first)]
        self.first = max(self.first, first)


class _Queue:
    """The in-memory units and the bounds of one queue."""

    __slots__ = ("base", "low", "sealed", "sums", "words")

    def __init__(self, first: int) -> None:
        self.low = first
        """The oldest retained offset."""
        self.base = first
        """Offset of the first unit in `words`."""
        self.sealed = first
        """Offsets below this one are in sealed files."""
        self.words: array[int] = array("q")
        self.sums: dict[int, int] | None = None
        """First offset of a block of `_ROW_UNITS` → the total size of its records. Filled on demand."""

    @property
    def end(self) -> int:
        return self.base + len(self.words) // UNIT_WORDS


@dataclass(frozen=True, slots=True)
class Sealing:
    """The queues as they were between two entries, for a snapshot that reads them later."""

    first: int
    last: int
    """The last log entry covered, inclusive."""
    queues: dict[int, _Queue]
    bounds: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The first offset and the end that a queue had then, if it has changed since."""
    keys: array[int] = field(default_factory=lambda: array("Q"))
    lows: array[int] = field(default_factory=lambda: array("Q"))
    ends: array[int] = field(default_factory=lambda: array("Q"))

    def preserve(self, key: int) -> None:
        """Call this before a queue changes."""
        if key not in self.bounds and (queue := self.queues.get(key)) is not None:
            self.bounds[key] = queue.low, queue.end

    async def collect(self) -> list[UnitRun]:
        """Fill `keys`, `lows` and `ends`, and return the units that are not sealed yet."""
        runs: list[UnitRun] = []
        async for key in Sliced(sorted(self.queues), SLICE):
            queue = self.queues[key]
            low, end = self.bounds.get(key) or (queue.low, queue.end)
            self.keys.append(key)
            self.lows.append(low)
            self.ends.append(end)
            if queue.sealed < end:
                start, stop = ((offset - queue.base) * UNIT_WORDS for offset in (queue.sealed, end))
                runs.append(UnitRun(key, queue.sealed, queue.words[start:stop]))
        return runs


class QueueIndex:
    """All ConsumeQueues of one replica group."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self.repair: Callable[[IndexDamaged | TierDamaged], Awaitable[None]] | None = None
        """Rebuilds a damaged file that a read found, or raises `OSError`. The read is then retried once."""
        self._keys_by_topic: Index[int, int] = Index()
        self._queues: dict[int, _Queue] = {}
        self._segments: list[IndexSegment] = []
        self._sealed_to = 0
        """Log index up to which units are in sealed files."""
        self._frozen: Sealing | None = None
        self.compacted: Mapping[int, Blocks] = {}
        """The queues that have blocks, or are compacted. The state machine maintains this mapping."""
        self._holder = 0
        """The queue that satisfied the last `holds_below`, which is checked first next time."""
        self.moved: Container[str] = ()
        """Files that are in a tier. They are not merged, because a snapshot must not depend on the tier."""
        self.expired: list[str] | None = None
        """If not None, `forget_below` appends expired paths here, and the list's owner deletes the files."""

    # -- reading -------------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._queues)

    def keys(self) -> Iterator[int]:
        """Return the keys of all known queues, in order of creation."""
        return iter(self._queues)

    def files(self) -> Iterator[IndexFile]:
        """Yield the sealed files, oldest first."""
        for each in self._segments:
            head = _HEAD.size + 4 + len(each.keys) * _ROW_BYTES
            yield IndexFile(each.path, each.last, head + each.unit_count * UNIT_BYTES, (head, 0))

    def first_offset(self, key: int) -> int:
        """Return the oldest readable offset, or 0 for an unknown or compacted queue."""
        if key in self.compacted:
            return self.compacted[key].first
        queue = self._queues.get(key)
        return queue.low if queue is not None else 0

    def first_unit(self, key: int) -> int:
        """Return the oldest offset that has a unit."""
        queue = self._queues.get(key)
        return queue.low if queue is not None else 0

    def in_block(self, key: int, offset: int) -> bool:
        """Return whether an offset is in the compacted part of its queue, which has no units."""
        return key in self.compacted and offset < self.first_unit(key)

    def is_kept(self, key: int, offset: int) -> bool:
        """Return whether an offset is in the part of its queue that was rewritten because it is unfinished."""
        return self.in_block(key, offset) and self.compacted[key].is_kept

    def next_offset(self, key: int) -> int:
        """Return the offset after the newest message, or 0 for an unknown queue."""
        queue = self._queues.get(key)
        return queue.base + len(queue.words) // UNIT_WORDS if queue is not None else 0

    def hot(self, key: int, offset: int, count: int) -> array[int] | None:
        """Return the words of up to `count` units from `offset`, or None if not in memory. Empty at the queue's end."""
        queue = self._queues.get(key)
        if queue is None:
            return array("q")
        if offset < queue.base:
            return None
        at = (offset - queue.base) * UNIT_WORDS
        return queue.words[at : at + count * UNIT_WORDS]

    async def units(self, key: int, offset: int, count: int) -> array[int]:
        """Like `hot`, but read from sealed files if needed.

        Raises `IndexDamaged`, `OSError`, or `LookupError` below the first offset.
        """
        found = self.hot(key, offset, count)
        if found is not None:
            return found
        words: array[int] = array("q")
        while (missing := count - len(words) // UNIT_WORDS) > 0:
            at = offset + len(words) // UNIT_WORDS
            more = self.hot(key, at, missing)
            if more is None:
                more = await self._sealed_units(key, at, missing)
            if not more:
                break
            words += more
        return words

    async def _sealed_units(self, key: int, offset: int, count: int) -> array[int]:
        repair = self.repair
        while offset >= self.first_unit(key):
            segment, row = self._find_sealed(key, offset)
            try:
                return await segment.read(row, offset, count)
            except (IndexDamaged, TierDamaged) as error:
                if repair is None:
                    raise
                await repair(error)
                repair = None
            except FileNotFoundError:
                if segment in self._segments:
                    raise  # otherwise it was merged or removed during the read
        raise LookupError(f"offset {offset} of queue {key:x} is no longer retained")

    def _find_sealed(self, key: int, offset: int) -> tuple[IndexSegment, int]:
        for segment in reversed(self._segments):
            row = segment.find(key, offset)
            if row is not None:
                return segment, row
        raise IndexDamaged(INDEX_DIR, f"no sealed file has offset {offset} of queue {key:x}")

    async def size(self, key: int, start: int, end: int) -> int:
        """Return the total size of the records at offsets `[start, end)`. Raises like `units`.

        The sums of whole blocks are cached.
        """
        queue, total = self._queues.get(key), 0
        if (blocks := self.compacted.get(key)) is not None and start < min(end, blocks.end):
            total = sum(block.size for block in blocks.rows[blocks.row_of(start) : blocks.row_of(end - 1) + 1])
            start = blocks.end
        if blocks is not None:
            start = max(start, self.first_unit(key))
        while queue is not None and start < end:
            count = min(end - start, _ROW_UNITS - start % _ROW_UNITS)
            found = queue.sums.get(start) if queue.sums and count == _ROW_UNITS else None
            if found is None:
                sizes = (await self.units(key, start, count))[1::UNIT_WORDS]
                found = sum(sizes)
                if len(sizes) == _ROW_UNITS:
                    queue.sums = queue.sums or {}
                    queue.sums[start] = found
            total += found
            start += count
        return total

    async def offset_by_size(self, key: int, most: int) -> int:
        """Return the first offset from which a queue holds at most `most` bytes, or else its newest offset.

        Raises the same errors as `units`.
        """
        at, end = self.first_offset(key), self.next_offset(key)
        over = await self.size(key, at, end) - most
        while over > 0 and at < end - 1 and (words := await self.units(key, at, min(_ROW_UNITS, end - 1 - at))):
            sums = list(accumulate(words[1::UNIT_WORDS]))
            count = min(bisect_left(sums, over) + 1, len(sums))
            at, over = at + count, over - sums[count - 1]
        return at

    async def holds_below(self, position: int) -> bool:
        """Return whether any queue retains a message below a log position. True if the index cannot be read."""
        async for key in Sliced((self._holder, *self._queues), SLICE):
            try:
                words = await self.units(key, self.first_unit(key), 1)
            except (LookupError, IndexDamaged, OSError):
                return True
            if words and words[0] < position:
                self._holder = key
                return True
        return False

    async def oldest_position(self, key: int) -> int | None:
        """Return the oldest log position that a compacted queue needs, or None if it is empty. Raises like `units`."""
        positions = [block.position for block in self.compacted[key].rows]
        if not self.compacted[key].is_kept:
            positions += (await self.units(key, self.first_unit(key), 1))[:1]
        return min(positions, default=None)

    async def offset_at_position(self, key: int, position: int) -> int:
        """Return the first offset with a unit at or after a log position, or the queue's end. Raises like `units`."""
        low, high = self.first_unit(key), self.next_offset(key)
        while low < high:
            middle = (low + high) // 2
            if (await self.units(key, middle, 1))[0] < position:
                low = middle + 1
            else:
                high = middle
        return low

    async def indexed_position(self, key: int, offset: int) -> int | None:
        """Return the log position of an offset, even a trimmed one, or None if the index no longer has it.

        Raises `IndexDamaged` or `OSError`.
        """
        while (words := self.hot(key, offset, 1)) is None:
            found = [(segment, row) for segment in self._segments if (row := segment.find(key, offset)) is not None]
            if not found:
                return None
            segment, row = found[-1]
            try:
                return (await segment.read(row, offset, 1))[0]
            except FileNotFoundError:
                if segment in self._segments:
                    raise  # otherwise it was merged or removed during the read
        return words[0] if words else None

    def position_of(self, key: int, offset: int) -> int:
        """Return the log position of an offset if its unit is in memory, else 0."""
        words = self.hot(key, offset, 1)
        return words[0] if words else 0

    # -- the dispatcher ------------------------------------------------------------------------------------------------

    def extend(self, key: int, first: int, units: Sequence[int]) -> int:
        """Add units of three words each, starting at offset `first`. Return the queue's end."""
        if self._frozen is not None:
            self._frozen.preserve(key)
        queue = self._queues.get(key)
        if queue is not None and first == queue.end:
            queue.words.extend(units)
            return queue.end
        end = first
        for at in range(0, len(units), UNIT_WORDS):
            position, size, tags_code = units[at : at + UNIT_WORDS]
            end = self.append(key, first + at // UNIT_WORDS, position, size, tags_code)
        return end

    def append(self, key: int, offset: int, position: int, size: int, tags_code: int) -> int:
        """Add one unit and return the queue's end. Raises `StoreBroken` if the log contradicts itself."""
        if self._frozen is not None:
            self._frozen.preserve(key)
        queue = self._queues.get(key)
        if queue is None:
            if offset:
                raise StoreBroken(f"queue {key:x} starts at offset {offset}, so an earlier message is missing")
            queue = self._queues[key] = _Queue(0)
            self._keys_by_topic.add(key >> 16, key)
        words = queue.words
        end = queue.base + len(words) // UNIT_WORDS
        if offset == end:
            words.extend((position, size, tags_code))
            return end + 1
        if offset > end:
            raise StoreBroken(f"queue {key:x} has a gap: offset {offset} after {end - 1}")
        if offset >= queue.base:
            at = (offset - queue.base) * UNIT_WORDS
            if tuple(words[at : at + UNIT_WORDS]) == (position, size, tags_code):
                return end
        raise StoreBroken(
            f"offset {offset} of queue {key:x} is already taken by a record other than the one at position {position}"
        )

    def trim(self, key: int, first: int) -> None:
        """Advance a queue's first offset to `first`, unless it is already higher."""
        if self._frozen is not None:
            self._frozen.preserve(key)
        if (queue := self._queues.get(key)) is not None:
            queue.low = max(queue.low, min(first, queue.end))

    def drop_topic(self, tid: int) -> None:
        """Drop all queues of a topic. Their units in sealed files are deleted with those files."""
        for key in self._keys_by_topic.pop(tid):
            del self._queues[key]

    # -- sealing and merging -------------------------------------------------------------------------------------------

    def freeze(self, last: int) -> Sealing:
        """Return the present state, to be passed to `seal`. `last` is the newest dispatched entry.

        `forget_below` must not run until then.
        """
        self._frozen = Sealing(self._sealed_to + 1, last, self._queues.copy())
        return self._frozen

    async def seal(self, sealing: Sealing, lineage: int) -> None:
        """Write a frozen copy durably, then release the units that need not stay in memory. Raises `OSError`."""
        runs = await sealing.collect()
        self._frozen = None
        if runs:
            self._segments.append(await self._write(runs, sealing.first, sealing.last, lineage))
        self._sealed_to = sealing.last
        async for run in Sliced(runs, SLICE):
            queue = sealing.queues[run.key]
            queue.sealed = max(queue.sealed, run.first + len(run.words) // UNIT_WORDS)
        await self._evict_sealed()
        await self._merge(lineage)

    async def _write(self, runs: list[UnitRun], first: int, last: int, lineage: int) -> IndexSegment:
        parts = await offload(self._fs, partial(pack_segment, runs, lineage=lineage, first=first, last=last))
        return await IndexSegment.write(self._fs, parts, first=first, last=last)

    async def _evict_sealed(self) -> None:
        keep = max(HOT_UNITS_MIN, HOT_UNITS // max(1, len(self._queues)))
        async for queue in Sliced(self._queues.values(), SLICE):
            boundary = min(queue.sealed, queue.end - keep)
            if boundary > queue.base:
                del queue.words[: (boundary - queue.base) * UNIT_WORDS]
                queue.base = boundary

    async def _merge(self, lineage: int) -> None:
        """Merge adjacent files of one size class, newest first, while there are enough of them."""
        while (at := self._mergeable()) is not None:
            sources = self._segments[at : at + MERGE_FILES]
            by_key: dict[int, UnitRun] = {}
            try:
                for source in sources:
                    async for run in Sliced(await source.runs(), SLICE):
                        before = by_key.setdefault(run.key, run)
                        if before is not run:
                            _join(by_key, before, run)
            except IndexDamaged:
                return  # the next read there finds the damage and rebuilds the file
            runs = [by_key[key] for key in sorted(by_key)]
            merged = await self._write(runs, sources[0].first, sources[-1].last, lineage)
            self._segments[at : at + MERGE_FILES] = [merged]
            for source in sources:
                await self._fs.unlink(source.path)

    def _mergeable(self) -> int | None:
        return find_mergeable([(each.path, each.unit_count) for each in self._segments], self.moved, MERGE_UNITS_MAX)

    # -- recovery and retention ----------------------------------------------------------------------------------------

    async def restore(self, keys: array[int], lows: array[int], ends: array[int], index: int, lineage: int) -> None:
        """Restore the state of a snapshot at `index`, with its bounds and the units in the sealed files.

        Files after the snapshot are removed, because their entries are dispatched again. Raises `IndexDamaged`.
        """
        await self.clear(keep_to=index)
        names = await self._fs.listdir(INDEX_DIR)
        ranges = [found for name in names if (found := IndexSegment.range_of(name)) is not None]
        covered = 0
        for first, last in sorted(ranges, key=lambda found: (found[0], -found[1])):
            if last <= covered:
                await self._fs.unlink(IndexSegment.path_of(first, last))  # merged into a wider one
                continue
            self._segments.append(await IndexSegment.open(self._fs, first, last, lineage))
            covered = last
        self._set_bounds(keys, lows, ends, index)
        self._check_cover()

    def _set_bounds(self, keys: array[int], lows: array[int], ends: array[int], index: int) -> None:
        self._sealed_to = index
        self._queues.clear()
        self._keys_by_topic.clear()
        for key, low, end in zip(keys, lows, ends, strict=True):
            queue = self._queues[key] = _Queue(end)
            self._keys_by_topic.add(key >> 16, key)
            queue.low = low

    def _check_cover(self) -> None:
        """Raise `IndexDamaged` unless every unit from each queue's first offset to its end is in a file."""
        reached: dict[int, int] = {}
        for segment in reversed(self._segments):
            for row in range(len(segment.keys) - 1, -1, -1):
                key, first = segment.keys[row], segment.firsts[row]
                queue = self._queues.get(key)
                if queue is not None and first + segment.counts[row] == reached.get(key, queue.end):
                    reached[key] = first
        for key, queue in self._queues.items():
            if reached.get(key, queue.end) > queue.low:
                raise IndexDamaged(
                    INDEX_DIR, f"units of queue {key:x} before offset {reached.get(key, queue.end)} are missing"
                )

    async def add_rebuilt(self, runs: list[UnitRun], first: int, last: int, lineage: int) -> None:
        """Add the units of entries first..last from a scan of the log. Call this in log order, after `clear`."""
        if runs:
            self._segments.append(await self._write(runs, first, last, lineage))

    def finish_rebuilt(
        self, keys: array[int], lows: array[int], ends: array[int], index: int, firsts: Mapping[int, int]
    ) -> None:
        """Finish a rebuild with the bounds of a snapshot at `index`. `firsts` holds each queue's first offset found.

        Raises `StoreBroken` if the log and the snapshot disagree.
        """
        self._set_bounds(keys, lows, ends, index)
        for key, queue in self._queues.items():
            queue.low = max(queue.low, min(firsts.get(key, queue.end), queue.end))
        try:
            self._check_cover()
        except IndexDamaged as error:
            raise StoreBroken(f"the log does not match the snapshot at entry {index}: {error}") from error

    async def replace(self, path: str, runs: list[UnitRun], lineage: int) -> None:
        """Replace a damaged file with a rebuilt one."""
        for at, segment in enumerate(self._segments):
            if segment.path == path:
                self._segments[at] = await self._write(runs, segment.first, segment.last, lineage)

    async def clear(self, *, keep_to: int = 0) -> None:
        """Clear the in-memory state, and delete the sealed files that extend past entry `keep_to`."""
        self._queues.clear()
        self._keys_by_topic.clear()
        self._segments.clear()
        self._sealed_to = 0
        await self._fs.mkdir(INDEX_DIR)
        await self._fs.sync_dir("")
        for name in await self._fs.listdir(INDEX_DIR):
            found = IndexSegment.range_of(name)
            if found is None or found[1] > keep_to:
                await self._fs.unlink(f"{INDEX_DIR}/{name}")
        await self._fs.sync_dir(INDEX_DIR)

    async def forget_below(self, position: int, first_index: int) -> None:
        """Advance the queues' first offsets after retention removed the log below `position`.

        `first_index` is the log's new first entry. Raises `IndexDamaged` or `OSError`.
        """
        for segment in list(self._segments):
            if segment.first >= first_index:
                break
            await self._raise_lows(segment, position, first_index)
            if segment.last < first_index:
                self._segments.remove(segment)
                if self.expired is None:
                    await self._fs.unlink(segment.path)
                else:
                    self.expired.append(segment.path)
        async for queue in Sliced(self._queues.values(), SLICE):
            if queue.low >= queue.base and queue.words:
                queue.low = max(queue.low, queue.base + _count_below(queue.words, position))
            if queue.sums:
                queue.sums = {start: size for start, size in queue.sums.items() if start >= queue.low}

    async def _raise_lows(self, segment: IndexSegment, position: int, first_index: int) -> None:
        async for row in Sliced(range(len(segment.keys)), SLICE):
            queue = self._queues.get(segment.keys[row])
            first, end = segment.firsts[row], segment.firsts[row] + segment.counts[row]
            if queue is None or queue.low >= end:
                continue
            if segment.last < first_index:
                queue.low = end
            else:
                words = await segment.read(row, first, segment.counts[row])
                if gone := _count_below(words, position):  # otherwise the queue may start in an earlier row
                    queue.low = max(queue.low, first + gone)


def _join(by_key: dict[int, UnitRun], before: UnitRun, run: UnitRun) -> None:
    if before.first + len(before.words) // UNIT_WORDS == run.first:
        before.words.extend(run.words)
    else:
        by_key[run.key] = run  # the topic was recreated in between, so the earlier units are obsolete


def _count_below(words: array[int], position: int) -> int:
    """Return the number of leading units whose record is below a log position."""
    low, high = 0, len(words) // UNIT_WORDS
    while low < high:
        middle = (low + high) // 2
        if words[middle * UNIT_WORDS] < position:
            low = middle + 1
        else:
            high = middle
    return low
