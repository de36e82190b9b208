"""Look-ups by key: in memory, while being sealed, from sealed files, and by time."""

from __future__ import annotations

import random
import struct
import time
from array import array

import pytest
import trio
from trio.testing import MockClock

from broker.store import key_index
from broker.store.fs_memory import MemoryFileSystem
from broker.store.key_index import KEY_DIR, MERGE_FILES, KeyIndex, key_hash
from broker.store.queue_index import IndexDamaged

pytestmark = pytest.mark.trio

LINEAGE = 5
END = 10**15


async def test_a_key_is_found_before_while_and_after_it_is_sealed() -> None:
    fs = MemoryFileSystem(random.Random(1))
    keys = KeyIndex(fs)
    await keys.clear()
    for n in range(2000):
        keys.put(1, b"key-%d" % (n % 500), n * 1000, n)
    wanted = [1507, 1007, 507, 7]
    assert await keys.lookup(1, b"key-7", 0, END, 10) == wanted
    sealing = keys.freeze(9)
    assert await keys.lookup(1, b"key-7", 0, END, 10) == wanted
    await keys.seal(sealing, LINEAGE)
    assert await keys.lookup(1, b"key-7", 0, END, 10) == wanted
    assert await keys.lookup(2, b"key-7", 0, END, 10) == []
    assert await keys.lookup(1, b"key-7", 600_000, 1_200_000, 10) == [1007]
    keys.put(1, b"key-7", 3_000_000, 9999)
    assert (await keys.lookup(1, b"key-7", 0, END, 2)) == [9999, 1507]


async def test_keys_are_found_while_their_files_are_merged(autojump_clock: MockClock) -> None:
    fs = MemoryFileSystem(random.Random(1))
    keys = KeyIndex(fs)
    await keys.clear()
    for at in range(1, MERGE_FILES):
        keys.put(1, b"a", 1000 * at, at)
        await keys.seal(keys.freeze(at), LINEAGE)
    fs.stall("open", 1.0, f"{KEY_DIR}/{1:020d}-{1:020d}", times=1)
    found: list[int] = []

    async def check() -> None:
        found.extend(await keys.lookup(1, b"a", 0, END, 100))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check)
        await trio.testing.wait_all_tasks_blocked()
        await keys.seal(keys.freeze(MERGE_FILES), LINEAGE)
    assert found == list(range(MERGE_FILES - 1, 0, -1))


async def test_a_restart_keeps_sealed_keys_and_drops_those_after_the_snapshot() -> None:
    fs = MemoryFileSystem(random.Random(1))
    keys = KeyIndex(fs)
    await keys.clear()
    keys.put(1, b"a", 1000, 10)
    await keys.seal(keys.freeze(3), LINEAGE)
    keys.put(1, b"a", 2000, 20)
    await keys.seal(keys.freeze(6), LINEAGE)
    again = KeyIndex(fs)
    await again.restore(3, LINEAGE)
    assert await again.lookup(1, b"a", 0, END, 10) == [10]
    assert len(await fs.listdir(KEY_DIR)) == 1
    await again.forget_below(4)
    assert await fs.listdir(KEY_DIR) == []


async def restart_and_look(fs: MemoryFileSystem) -> list[int]:
    again = KeyIndex(fs)
    await again.restore(3, LINEAGE)
    return await again.lookup(1, b"a", 0, END, 10)


async def test_a_flipped_bit_is_noticed() -> None:
    fs = MemoryFileSystem(random.Random(1))
    keys = KeyIndex(fs)
    await keys.clear()
    keys.put(1, b"a", 1000, 10)
    await keys.seal(keys.freeze(3), LINEAGE)
    file = await fs.open(f"{KEY_DIR}/{1:020d}-{3:020d}")
    data = await file.pread(0, 10_000)
    for at in range(len(data)):
        await file.write(at, [bytes([data[at] ^ 4])], sync=True)
        with pytest.raises(IndexDamaged):
            await restart_and_look(fs)
        await file.write(at, [data[at : at + 1]], sync=True)


async def test_a_key_costs_the_same_to_find_whatever_came_since_the_last_snapshot() -> None:
    """Measures this thread's CPU time, best of many runs. A linear search of the new keys takes 100 times as long."""
    keys = KeyIndex(MemoryFileSystem(random.Random(1)))
    await keys.clear()
    rng = random.Random(2)

    async def cost() -> int:
        best = 1 << 60
        for _ in range(50):
            begun = time.thread_time_ns()
            assert await keys.lookup(1, b"wanted", 0, END, 10) == [77]
            best = min(best, time.thread_time_ns() - begun)
        return best

    def add(count: int) -> None:
        keys.extend([rng.getrandbits(32) for _ in range(count)], [5] * count, range(1000, 1000 + count))

    keys.put(1, b"wanted", 1000, 77)
    add(2000)
    few = await cost()
    add(218_000)
    assert await cost() < 10 * few


async def test_new_keys_are_found_newest_first_across_blocks() -> None:
    keys = KeyIndex(MemoryFileSystem(random.Random(1)))
    await keys.clear()
    places = [0, 1, 2047, 2048, 4095, 4096, 5000]
    wanted = key_hash(1, b"k")
    keys.extend([wanted if n in places else n for n in range(5001)], [n // 1000 for n in range(5001)], range(5001))
    assert await keys.lookup(1, b"k", 0, END, 10) == places[::-1]
    assert await keys.lookup(1, b"k", 2000, 4000, 10) == [4096, 4095, 2048, 2047]
    keys.freeze(3)  # sealing fails, so the next seal includes these keys
    keys.extend([wanted], [9], [6000])
    assert len(keys.freeze(4).hashes) == 5002
    assert await keys.lookup(1, b"k", 0, END, 10) == [6000, *places[::-1]]


@pytest.mark.parametrize("count", [0, 1, 2, 2048, 20_000])
@pytest.mark.parametrize("distinct", [1, 50, 100_000])
async def test_keys_are_sorted_alike_with_and_without_a_compiler(count, distinct):
    rng = random.Random(count + distinct)
    some = [0xFFFFFFFF, 0, *(rng.getrandbits(32) for _ in range(distinct))][:distinct]
    hashes = array("I", rng.choices(some, k=count))
    seconds = array("I", rng.choices([0, 255, 256, 0xFFFFFFFF], k=count))
    positions = array("Q", [rng.getrandbits(64) for _ in range(count)])
    wanted = b"".join(struct.pack(">IIQ", *each) for each in sorted(zip(hashes, seconds, positions, strict=True)))
    assert key_index.sorted_entries(hashes, seconds, positions) == wanted
    assert key_index.sort_entries_in_python(hashes, seconds, positions) == wanted
    assert list(key_index.sorted_hashes(hashes)) == list(key_index.sort_hashes_in_python(hashes)) == sorted(hashes)
