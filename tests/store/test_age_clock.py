"""The time against which retention measures ages."""

import pytest

from broker.store.age_clock import DOUBT_MS, REPORT_MS, AgeClock, Reading
from broker.store.fs_memory import MemoryFileSystem

HOUR_MS = 3_600_000


class Machine:
    def __init__(self):
        self.true_ms, self.error_ms, self.fs = 10**12, 0, MemoryFileSystem()

    async def start(self):
        clock = AgeClock(lambda: self.true_ms + self.error_ms, lambda: self.true_ms / 1000)
        await clock.load(self.fs)
        return clock


@pytest.mark.trio
async def test_a_leap_is_believed_after_a_day_of_running_however_often_the_broker_restarts():
    machine = Machine()
    await (await machine.start()).save(machine.fs)
    machine.error_ms = 100 * HOUR_MS
    for _ in range(DOUBT_MS // HOUR_MS):
        clock = await machine.start()
        assert clock.now_ms() == machine.true_ms
        machine.true_ms += HOUR_MS
        await clock.save(machine.fs)
    assert (await machine.start()).doubt_ms() == 0


@pytest.mark.trio
@pytest.mark.parametrize("error_ms", [HOUR_MS, -HOUR_MS])
async def test_a_step_is_reported_until_it_is_undone_or_old(error_ms):
    machine = Machine()
    clock = await machine.start()
    machine.error_ms = error_ms
    assert (clock.moved_ms(), clock.now_ms()) == (error_ms, machine.true_ms + min(0, error_ms))
    machine.error_ms = 0
    assert clock.moved_ms() == 0
    machine.error_ms = 5_000
    assert clock.moved_ms() == 5_000
    machine.true_ms += REPORT_MS + 1
    assert clock.moved_ms() == 0


@pytest.mark.trio
async def test_a_new_store_starts_from_the_time_of_the_log_that_it_has_copied():
    machine = Machine()
    machine.error_ms = 100 * HOUR_MS
    clock = await machine.start()
    clock.anchor(0)
    clock.anchor(machine.true_ms)
    clock.anchor(1)
    assert clock.now_ms() == machine.true_ms


@pytest.mark.trio
@pytest.mark.parametrize("restarts", [False, True])
async def test_each_leap_is_doubted_for_a_day_of_its_own(restarts):
    machine = Machine()
    await (clock := await machine.start()).save(machine.fs)
    for hour in range(100):
        if hour % 10 == 0:
            machine.error_ms += 100 * HOUR_MS
        clock = await machine.start() if restarts else clock
        assert clock.doubt_ms() == 100 * HOUR_MS * sum(0 <= hour - leapt < 24 for leapt in range(0, 100, 10))
        machine.true_ms += HOUR_MS
        await clock.save(machine.fs)


@pytest.mark.trio
async def test_a_new_store_counts_nothing_as_old_until_it_has_the_others_doubt():
    machine = Machine()
    machine.error_ms = 100 * HOUR_MS
    clock = await machine.start()
    clock.await_comparison()
    await clock.save(machine.fs)
    assert clock.now_ms() == 0
    wall_ms = machine.true_ms + machine.error_ms
    clock.compare([Reading(wall_ms, machine.true_ms), Reading(wall_ms, wall_ms, is_new=True)])
    await clock.save(machine.fs)
    assert (await machine.start()).now_ms() == machine.true_ms


@pytest.mark.trio
@pytest.mark.parametrize("is_new", [False, True])
async def test_an_outage_is_no_leap_if_another_replica_has_kept_running(is_new):
    machine = Machine()
    await (await machine.start()).save(machine.fs)
    machine.true_ms += 100 * HOUR_MS
    clock = await machine.start()
    clock.compare([Reading.from_ext(Reading(machine.true_ms, machine.true_ms, is_new).to_ext()), None])
    assert clock.doubt_ms() == 100 * HOUR_MS * is_new


@pytest.mark.trio
@pytest.mark.parametrize(
    ("errors", "is_believed"),
    [((0, 0), False), ((None, None), False), ((100, 0), True), ((100, None), True), ((), True)],
)
async def test_a_leap_is_believed_only_with_a_majority(errors, is_believed):
    machine = Machine()
    clock = await machine.start()
    machine.error_ms = 100 * HOUR_MS
    for _ in range(50):
        clock.compare([None if hours is None else Reading(machine.true_ms + hours * HOUR_MS, 0) for hours in errors])
        machine.true_ms += HOUR_MS
    assert (clock.doubt_ms() == 0) == is_believed
