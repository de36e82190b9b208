"""The in-memory disk injects data loss, torn writes, errors and fake syncs on command, deterministically."""

from __future__ import annotations

import errno
import random

import pytest
import trio
import trio.testing

from broker.store.fs_memory import SECTOR_BYTES, MemoryDisk, MemoryFileSystem, PowerLost


@pytest.mark.trio
async def test_a_crash_keeps_synced_bytes_and_may_lose_the_rest() -> None:
    fs = MemoryFileSystem(random.Random(1))
    file = await fs.open("a", create=True)
    await fs.sync_dir("")
    await file.write(0, [b"kept"], sync=True)
    await file.write(4, [b"lost"], sync=False)
    assert fs.unsynced("a")
    fs.crash(keep=0.0)
    assert fs.content("a") == b"kept"
    with pytest.raises(OSError, match="closed"):
        await file.write(0, [b"dead"], sync=False)


@pytest.mark.trio
async def test_a_torn_write_keeps_whole_sectors() -> None:
    seen = set()
    for seed in range(30):
        fs = MemoryFileSystem(random.Random(seed))
        file = await fs.open("a", create=True)
        await file.write(0, [bytes(4 * SECTOR_BYTES)], sync=True)
        await fs.sync_dir("")
        await file.write(100, [b"x" * (3 * SECTOR_BYTES)], sync=False)
        fs.crash(keep=0.5)
        content = fs.content("a")
        pieces = [content[100:512], content[512:1024], content[1024:1536], content[1536:1636]]
        assert all(set(piece) in ({0}, {ord("x")}) for piece in pieces)
        seen.add(tuple(piece[0] for piece in pieces))
    assert len(seen) > 5


@pytest.mark.trio
async def test_names_need_a_directory_sync() -> None:
    fs = MemoryFileSystem(random.Random(1))
    await fs.mkdir("d")
    await fs.sync_dir("")
    one = await fs.open("d/one", create=True)
    await one.write(0, [b"1"], sync=True)
    await fs.sync_dir("d")
    await fs.open("d/two", create=True)
    await fs.rename("d/one", "d/three")
    fs.crash(keep=0.0)
    assert fs.paths() == ["d/one"]
    assert fs.content("d/one") == b"1"


@pytest.mark.trio
async def test_a_rename_between_directories_is_atomic() -> None:
    outcomes = set()
    for seed in range(40):
        fs = MemoryFileSystem(random.Random(seed))
        await fs.mkdir("from")
        await fs.mkdir("to")
        await fs.open("from/a", create=True)
        await fs.open("to/b", create=True)
        for directory in ("", "from", "to"):
            await fs.sync_dir(directory)
        await fs.unlink("to/b")
        await fs.rename("from/a", "to/a")
        await fs.open("from/c", create=True)
        fs.crash()
        outcomes.add(tuple(fs.paths()))
    assert outcomes <= {("from/a", "to/b"), ("from/a",), ("to/a",), ("from/c", "to/a")}
    assert len(outcomes) > 2


@pytest.mark.trio
async def test_power_loss_in_the_middle_of_the_nth_call() -> None:
    fs = MemoryFileSystem(random.Random(1))
    fs.power_loss_at = 3
    file = await fs.open("a", create=True)
    await fs.sync_dir("")
    with pytest.raises(PowerLost):
        await file.write(0, [b"abc"], sync=True)
    with pytest.raises(PowerLost):
        await fs.listdir("")
    fs.crash(keep=1.0)
    assert fs.content("a") == b"abc"
    assert await fs.listdir("") == ["a"]


@pytest.mark.trio
async def test_a_failed_sync_is_final() -> None:
    fs = MemoryFileSystem(random.Random(1))
    file = await fs.open("a", create=True)
    fs.fail("sync", "a", after=1, times=1)
    await file.write(0, [b"a"], sync=True)
    with pytest.raises(OSError, match="injected"):
        await file.write(1, [b"b"], sync=True)
    with pytest.raises(OSError, match="an earlier sync failed"):
        await file.sync()
    with pytest.raises(OSError, match="an earlier sync failed"):
        await file.write(1, [b"b"], sync=False)


@pytest.mark.trio
async def test_a_full_disk_takes_a_part_first() -> None:
    fs = MemoryFileSystem(random.Random(1), capacity=10)
    file = await fs.open("a", create=True)
    with pytest.raises(OSError, match="no space") as caught:
        await file.write(0, [b"0123456789abc"], sync=False)
    assert caught.value.errno == errno.ENOSPC
    assert fs.content("a") == b"0123456789"
    await file.write(2, [b"xy"], sync=True)
    assert await fs.space() == (0, 10)


@pytest.mark.trio
async def test_a_lying_disk_loses_what_it_called_synced() -> None:
    fs = MemoryFileSystem(random.Random(1))
    file = await fs.open("a", create=True)
    await fs.sync_dir("")
    fs.lying = True
    await file.write(0, [b"gone"], sync=True)
    fs.crash(keep=0.0)
    assert fs.content("a") == b""


@pytest.mark.trio
async def test_corruption_and_stalls(autojump_clock: trio.testing.MockClock) -> None:
    fs = MemoryFileSystem(random.Random(1))
    file = await fs.open("a", create=True)
    await file.write(0, [b"abc"], sync=True)
    fs.flip("a", 1, 0x01)
    assert await file.pread(0, 3) == b"acc"
    fs.stall("pread", 7.0)
    before = trio.current_time()
    await file.pread(0, 1)
    assert trio.current_time() - before == pytest.approx(7.0)
    fs.heal()
    fs.crash()
    assert fs.paths() in (["a"], [])


@pytest.mark.trio
async def test_equal_seeds_lose_equal_bytes() -> None:
    async def run(seed: int) -> bytes:
        fs = MemoryFileSystem(random.Random(seed))
        file = await fs.open("a", create=True)
        await fs.sync_dir("")
        for i in range(20):
            await file.write(i * 700, [bytes([i + 1]) * 700], sync=False)
        fs.crash(keep=0.5)
        return fs.content("a")

    assert await run(5) == await run(5)
    assert await run(5) != await run(6)


@pytest.mark.trio
async def test_a_failed_sync_drops_written_data_and_the_next_one_reports_success() -> None:
    fs = MemoryFileSystem(random.Random(1))
    file = await fs.open("a", create=True)
    await file.write(0, [b"old"], sync=True)
    other = await fs.open("a")
    fs.fail("sync", "a", times=1)
    with pytest.raises(OSError, match="injected"):
        await file.write(0, [b"new"], sync=True)
    with pytest.raises(OSError, match="another open file"):
        await other.sync()  # each open file gets the error once
    again = await fs.open("a")
    await again.sync()
    assert await again.pread(0, 9) == b"new"  # from the cache
    fs.evict()
    assert await again.pread(0, 9) == b"old"


@pytest.mark.trio
@pytest.mark.parametrize("sync", [True, False])
async def test_a_write_that_has_begun_survives_the_closing_of_its_file(
    sync: bool, autojump_clock: trio.testing.MockClock
) -> None:
    fs = MemoryFileSystem(random.Random(1), latency_s=1.0)
    file = await fs.open("a", create=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: file.write(0, [b"abc"], sync=sync))
        await trio.sleep(0.5)
        await file.aclose()
    assert fs.content("a") == b"abc"


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.trio
async def test_a_disk_that_stores_no_trailing_zeros_behaves_the_same(seed: int) -> None:
    async def contents(fs: MemoryFileSystem) -> list[bytes]:
        rng, seen = random.Random(seed), []
        fs.replace("f", b"first")
        for _ in range(200):
            file, at = await fs.open("f"), rng.randrange(3000)
            match rng.randrange(10):
                case 0:
                    await file.truncate(at)
                case 1:
                    fs.crash()
                case 2:
                    fs.evict()
                case 3 if at < len(seen[-1] if seen else b""):
                    fs.flip("f", at)
                case 4:
                    fs.replace("f", rng.randbytes(at % 7) + bytes(at))
                case _:
                    await file.write(at, [rng.choice((bytes, rng.randbytes))(rng.randrange(1500))], sync=at % 3 == 0)
            seen.append(fs.content("f"))
        return seen

    assert await contents(MemoryDisk(random.Random(seed))) == await contents(MemoryFileSystem(random.Random(seed)))
