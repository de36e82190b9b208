"""The intact entries of a log are found whatever lies between them."""

import errno
import random

import pytest

from broker.store.commit_log import open_commit_log
from broker.store.fs_memory import _MemoryFile
from broker.store.salvage import PAGE_BYTES, intact_entries
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path
from tests.store.support import LINEAGE, chain, memory

pytestmark = pytest.mark.trio

SEGMENT = 4 << 20


async def written(fs, sizes):
    entries = []
    async with open_commit_log(fs) as log:
        await log.form(LINEAGE, SEGMENT)
        for size in sizes:
            await log.append(more := chain(log.last, 3, size=size, segment_bytes=SEGMENT))
            entries += more
    return entries


async def salvaged(fs, **options):
    found = []
    while more := await intact_entries(fs, LINEAGE, found[-1].end if found else 0, **options):
        found += more
    return [entry.index for entry in found]


def fail_reads(monkeypatch, position):
    async def pread(file, at, size):
        if at <= HEADER_BLOCK_BYTES + position < at + size:
            raise OSError(errno.EIO, "bad sector")
        return await healthy(file, at, size)

    healthy = _MemoryFile.pread
    monkeypatch.setattr(_MemoryFile, "pread", pread)


@pytest.mark.parametrize("seed", range(4))
async def test_only_corrupt_entries_are_left_out(seed):
    rng, fs = random.Random(seed), memory(1)
    entries = await written(fs, rng.sample([100, 200, 5000, 400_000, 1_500_000], 5))
    for entry in (corrupt := rng.sample(entries, 4)):
        at = entry.position + rng.choice([0, 20, len(entry.data) - 1])
        fs.flip(segment_path(at - at % SEGMENT), HEADER_BLOCK_BYTES + at % SEGMENT)
    assert await salvaged(fs) == [entry.index for entry in entries if entry not in corrupt]


async def test_a_bad_sector_is_skipped_on_request_but_a_failing_disk_is_not(monkeypatch):
    fs = memory(1)
    entries = await written(fs, [20_000])
    fail_reads(monkeypatch, entries[1].position + 2 * PAGE_BYTES)
    with pytest.raises(OSError, match="bad sector"):
        await salvaged(fs)
    assert await salvaged(fs, skips_bad_pages=True) == [1, 3]
    fs.fail("pread")
    with pytest.raises(OSError, match="Errno 5"):
        await salvaged(fs, skips_bad_pages=True)


async def test_a_bad_sector_after_the_last_entry_hides_nothing(monkeypatch):
    fs = memory(1)
    entries = await written(fs, [20_000])
    fail_reads(monkeypatch, entries[-1].end + 2 * PAGE_BYTES)
    assert await salvaged(fs) == [1, 2, 3]


async def test_a_zeroed_header_before_a_bad_sector_is_not_taken_for_the_end(monkeypatch):
    fs = memory(1)
    entries = await written(fs, [20_000])
    content, lost = fs.content(segment_path(0)), HEADER_BLOCK_BYTES + entries[1].position
    fs.replace(segment_path(0), content[:lost] + bytes(512) + content[lost + 512 :])
    fail_reads(monkeypatch, entries[2].position + 2 * PAGE_BYTES)
    with pytest.raises(OSError, match="bad sector"):
        await salvaged(fs)
