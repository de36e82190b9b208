"""A tiered store returns every stored message or an error, whatever faults the disk and the tier have."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest
import trio

from broker.store import identity, message_store, queue_index
from broker.store.errors import EntryDamaged, StoreRefused, TierDamaged, TierError
from broker.store.fs_memory import MemoryFileSystem, PowerLost
from broker.store.install import Staging, open_export
from broker.store.scrub import scrub_once
from broker.store.segment import segment_path
from broker.store.tier import TierConfig, TieredFiles
from tests.store.helpers.install import ship
from tests.store.helpers.tier import Objects
from tests.store.support import LINEAGE, SEGMENT, FixedClock, Writer, memory, open_store

pytestmark = [pytest.mark.trio, pytest.mark.usefixtures("small_indexes")]
FIRST = segment_path(0)


@pytest.fixture
def small_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_store, "MOVED_INDEX_BYTES", 0)
    monkeypatch.setattr(queue_index, "HOT_UNITS", 0)


def tiered(objects: Objects, replica: str = "n0", local: int = 0) -> dict[str, Any]:
    return {"cluster": "c", "group": "g", "tier": TierConfig(objects, replica, local)}


def tier_of(writer: Writer) -> TieredFiles:
    assert writer.store.tier is not None
    return writer.store.tier


async def write(writer: Writer, rounds: int, seed: int = 0) -> None:
    """Write half a segment and take a snapshot in each round."""
    for _ in range(rounds):
        bodies = [random.Random(seed).randbytes(1400)] * 20
        await writer.send(b"T", 0, bodies, control=b"" if writer.tables.topics else b"+T")
        await writer.store.snapshot()


async def filled(objects: Objects, replica: str = "n0", seed: int = 0) -> tuple[MemoryFileSystem, Writer]:
    disk = memory()
    async with open_store(disk, **tiered(objects, replica)) as writer:
        await write(writer, 7, seed)
        await trio.sleep(3)
    assert FIRST not in disk.paths()
    return disk, writer


async def all_there(writer: Writer) -> None:
    assert writer.store.log.fault is None
    assert writer.store.queues.first_offset(writer.key(b"T", 0)) == 0
    await writer.check()
    assert await writer.store.query_key(1, b"T-0-0", 0, 1 << 50, 1) == [64]


async def test_log_and_indexes_stay_within_the_local_size_limit(autojump_clock: object) -> None:
    disk, objects = memory(), Objects()
    async with open_store(disk, **tiered(objects, local=3 * SEGMENT)) as writer:
        await write(writer, 4)
        await trio.sleep(3)
        assert not objects.held
        for _ in range(10):
            await write(writer, 2)
            await trio.sleep(3)
        assert 2 * SEGMENT < writer.store.local_bytes(tier_of(writer)) <= 3 * SEGMENT
        assert {path.partition("/")[0] for path in tier_of(writer).moved} == {"commitlog", "queues", "keys"}
        assert await scrub_once(writer.store.log, moved=tier_of(writer).moved) < 3 * SEGMENT
        assert tier_of(writer).read_bytes < SEGMENT
        await all_there(writer)


@pytest.mark.parametrize("keep", [0.0, None])
async def test_power_loss_at_every_step_of_a_move(keep: float | None, autojump_clock: object) -> None:
    step, cut = 0, True
    while cut:
        step += 1
        disk, objects = memory(step), Objects()
        with trio.CancelScope() as incarnation:
            async with open_store(disk, **tiered(objects)) as writer:
                await write(writer, 3)
                await writer.store.write_marks()
                await writer.store.log.quiet()
                disk.power_loss_at = disk.durable_calls + step
                with suppress(PowerLost):
                    cut = not await writer.store.move_oldest(tier_of(writer))
                incarnation.cancel()
        disk.crash(keep=keep)
        async with open_store(disk, writer=writer, **tiered(objects)) as writer:
            await all_there(writer)
            await trio.sleep(3)
            assert FIRST not in disk.paths()
    assert step > 30


@pytest.mark.parametrize("fault", ["away", "hangs", "garbles"])
async def test_nothing_leaves_a_full_disk_before_the_tier_has_it(fault: str, autojump_clock: object) -> None:
    disk, objects = memory(), Objects()
    objects.fault = fault
    async with open_store(disk, **tiered(objects)) as writer:
        await write(writer, 9)
        await writer.store.log.quiet()
        disk.capacity -= (await disk.space())[0]
        await trio.sleep(30)
        assert tier_of(writer).errors
        assert FIRST in disk.paths()
        objects.fault = ""
        await trio.sleep(30)
        assert FIRST not in disk.paths()
        await all_there(writer)


async def test_a_corrupt_segment_is_not_moved_to_the_tier(autojump_clock: object) -> None:
    disk, objects = memory(), Objects()
    async with open_store(disk, **tiered(objects)) as writer:
        await write(writer, 3)
        await writer.store.write_marks()
        disk.flip(FIRST, 20_000)
        with pytest.raises(EntryDamaged):
            await writer.store.move_oldest(tier_of(writer))
        assert not objects.held


@pytest.mark.parametrize("fault", ["away", "hangs"])
async def test_a_store_starts_and_writes_without_its_tier(fault: str, autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    objects.fault = fault
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        store, key = writer.store, writer.key(b"T", 0)
        with pytest.raises(TierError, match="is unavailable"):
            await store.get_from_disk(key, 0, 1, 1, None)
        with trio.fail_after(0.001):
            with pytest.raises(TierError):
                await store.offset_by_time(key, 1)
            assert (await store.get_from_disk(key, 139, 1, 1, None)).count == 1
            await write(writer, 9)
        await trio.sleep(30)
        objects.fault = ""
        await trio.sleep(6)
        await all_there(writer)


@pytest.mark.parametrize("left", [b"", bytes(2 * SEGMENT)], ids=["missing", "changed"])
async def test_damage_is_an_error_unless_another_replica_has_the_segment(left: bytes, autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    objects.held = dict.fromkeys(objects.held, left)
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        with pytest.raises(TierDamaged, match=r"commitlog-0{20}-\w+@n0 is missing from the tier, or damaged"):
            await writer.check()
        await filled(objects, "n1")
        objects.held = {name: data for name, data in objects.held.items() if "commitlog" in name}
        for offset in range(0, 140, 20):  # each read rebuilds one index file
            await writer.store.get_from_disk(writer.key(b"T", 0), offset, 1, 1, None)
            with suppress(TierDamaged):
                await writer.store.query_key(1, b"T-0-0", 0, 1 << 50, 1)
        await all_there(writer)
        assert tier_of(writer).damaged


@pytest.mark.parametrize("fault", ["archived", "hangs"])
async def test_an_unreadable_object_affects_only_its_own_messages(fault: str, autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    oldest, before = min(objects.held), len(objects.held)
    objects.unreadable[oldest] = fault
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        store, key = writer.store, writer.key(b"T", 0)
        with pytest.raises(TierError):
            await store.get_from_disk(key, 20, 1, 1, None)
        await write(writer, 4)
        await trio.sleep(20)
        assert len(objects.held) > before
        with trio.fail_after(0.001):
            with pytest.raises(TierDamaged, match=oldest):
                await store.get_from_disk(key, 20, 1, 1, None)
            assert (await store.get_from_disk(key, 70, 1, 1, None)).count == 1
        assert list(tier_of(writer).damaged) == [oldest]
        objects.unreadable.clear()
        await trio.sleep(70)
        assert not tier_of(writer).damaged
        await all_there(writer)


async def test_an_unreadable_object_is_replaced_by_a_copy_or_a_rebuilt_index(autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    objects.unreadable = {name: "archived" for name in objects.held if "/keys-" not in name}
    await filled(objects, "n1")
    objects.held = {name: data for name, data in objects.held.items() if "commitlog" in name or name.endswith("@n0")}
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        for offset in range(0, 140, 20):
            assert (await writer.store.get_from_disk(writer.key(b"T", 0), offset, 1, 1, None)).count == 1


async def test_an_unreadable_object_does_not_stop_retention(autojump_clock) -> None:
    disk, writer = await filled(objects := Objects())
    objects.unreadable[min(objects.held)] = "archived"
    clock = FixedClock(writer.clock.now_ms)
    async with open_store(disk, writer=writer, clock=clock, **tiered(objects)) as writer:
        assert await writer.store.retain(any_hour=True) == 0
        clock.now_ms += 100 * 3_600_000
        autojump_clock.jump(100 * 3_600)
        await write(writer, 6)
        await trio.sleep(3)
        assert await writer.store.retain(any_hour=True) == 3
        assert not tier_of(writer).damaged


async def test_retention_deletes_own_objects_and_a_start_after_it_needs_no_tier(autojump_clock: object) -> None:
    await filled(objects := Objects(), "n1")
    others = dict(objects.held)
    disk, writer = await filled(objects)
    old = objects.held.keys() - others
    clock = FixedClock(writer.clock.now_ms + 100 * 3_600_000)
    async with open_store(disk, writer=writer, clock=clock, **tiered(objects)) as writer:
        await write(writer, 6)
        await trio.sleep(3)
        assert await writer.store.retain(any_hour=True) == 3
    objects.fault = "away"
    async with open_store(disk, writer=writer, clock=clock, **tiered(objects)) as writer:
        objects.fault = ""
        await trio.sleep(12)
        await write(writer, 1)
        await trio.sleep(3)
        assert writer.store.queues.first_offset(writer.key(b"T", 0)) == 120
        await writer.check()
        assert not old & objects.held.keys()
        assert objects.held.keys() == others.keys() | {stub.name for stub in tier_of(writer).moved.values()}


async def test_clusters_of_equal_names_and_lineage_do_not_overwrite_each_other(autojump_clock: object) -> None:
    objects = Objects()
    for disk, writer in [await filled(objects, seed=seed) for seed in (1, 2)]:
        async with open_store(disk, writer=writer, **tiered(objects)) as again:
            await trio.sleep(3)
            await all_there(again)


async def test_a_store_is_refused_without_its_tier_and_by_an_older_version(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    disk, _ = await filled(Objects())
    with monkeypatch.context() as older:
        older.setattr(identity, "FORMAT", 1)
        with pytest.raises(StoreRefused, match="upgrade trimq"):
            await identity.check_identity(disk, cluster="c", group="g")
    for _ in range(2):
        with pytest.raises(StoreRefused, match="set tierLocation"):
            await identity.check_identity(disk, cluster="c", group="g")
        disk.remove("identity")


async def test_a_corrupt_stub_is_log_damage_that_is_repaired_from_the_object(autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    disk.flip(FIRST + ".tier", 50)
    async with open_store(disk, **tiered(objects)) as damaged:
        await trio.sleep(3)
        assert damaged.store.log.fault is not None
    disk.replace(FIRST, objects.held[min(objects.held)])
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        await all_there(writer)


async def test_lost_marks_bring_nothing_back_to_the_disk(autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    disk.remove("marks")
    async with open_store(disk, writer=writer, **tiered(objects)) as writer:
        assert FIRST not in disk.paths()
        await all_there(writer)


async def test_truncating_a_tiered_file_restores_it_and_aborts_a_concurrent_move(autojump_clock: object) -> None:
    disk, writer = await filled(objects := Objects())
    files = tier_of(writer)
    await (await files.open(FIRST)).truncate(20_000)
    assert disk.content(FIRST) == objects.held[min(objects.held)][:20_000]
    objects.put_s = 2
    async with trio.open_nursery() as nursery:
        nursery.start_soon(files.move, FIRST, LINEAGE)
        await trio.sleep(1)
        await (await files.open(FIRST)).truncate(10_000)
    assert len(disk.content(FIRST)) == 10_000
    assert FIRST + ".tier" not in disk.paths()


async def test_a_log_is_installed_on_a_disk_that_is_too_small_for_it(autojump_clock: object) -> None:
    target, _ = await filled(objects := Objects(), "n1")
    target.capacity = 20 * SEGMENT
    async with open_store(memory(), **tiered(objects)) as source:
        await write(source, 61)
        await trio.sleep(3)
        async with open_store(target, **tiered(objects, "n1")) as old, open_export(source.store) as export:
            staging = Staging(old.store.fs)
            await ship(export, staging, step=SEGMENT)
            await staging.finish()
    objects.held = {name: data for name, data in objects.held.items() if name.endswith("@n1")}
    async with open_store(target, writer=source, **tiered(objects, "n1")) as writer:
        await all_there(writer)
