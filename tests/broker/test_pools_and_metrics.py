"""Worker pools are bounded, and rates are computed from samples."""

from __future__ import annotations

from dataclasses import fields

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families
from trio.testing import MockClock

from broker.admin.http_status import make_pages
from broker.histogram import Histogram, PutTimes
from broker.server.metrics import Counters, Rates, counted
from broker.server.worker_pool import WorkerPool
from tests.broker.support import open_local
from trimq.prometheus import Family, gauge, histogram, text_lines


def text_page(labels: dict[str, str], families: list[Family]) -> str:
    return "".join(text_lines(labels, families))


@pytest.mark.trio
async def test_a_full_worker_pool_refuses_by_count_and_by_bytes(autojump_clock: MockClock) -> None:
    pool = WorkerPool("test", workers=1, requests_max=2, bytes_max=100)
    done: list[int] = []

    async def work() -> None:
        await trio.sleep(1)
        done.append(1)

    assert pool.offer(work, 60)
    assert not pool.offer(work, 60), "bytes"
    assert pool.offer(work, 40)
    assert not pool.offer(work, 0), "requests"
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        await trio.sleep(2.5)
        assert len(done) == 2
        assert pool.offer(work, 100)
        nursery.cancel_scope.cancel()
    assert pool.refused == 2


@pytest.mark.trio
async def test_a_failing_request_does_not_stop_its_worker_pool(autojump_clock: MockClock) -> None:
    pool = WorkerPool("test", workers=1, requests_max=2, bytes_max=100)
    done = trio.Event()

    async def bad() -> None:
        raise RuntimeError("a mistake of ours")

    async def good() -> None:
        done.set()

    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        pool.offer(bad, 1)
        pool.offer(good, 1)
        with trio.fail_after(1):
            await done.wait()
        nursery.cancel_scope.cancel()


def test_rates_are_over_the_newest_samples() -> None:
    rates, counters = Rates(), Counters()
    assert rates.tps3("put_messages") == "0.00 0.00 0.00"
    for second in range(0, 100, 10):
        counters.put_messages = second * 5 if second < 90 else 90 * 5 + 50
        rates.sample(float(second), counters)
    assert rates.rate("put_messages", 1) == 10.0
    assert rates.tps3("put_messages").split()[2] == "5.56"


def test_every_counter_is_exported_with_help_text() -> None:
    reported = {family.name: family for family in counted(Counters(put_messages=7))}
    numbered = {each.name: number for number, each in enumerate(fields(Counters)) if each.type == "int"}
    assert {family.samples[0][1] for family in counted(Counters(**numbered))} == set(numbered.values())
    assert reported["rocketmq_messages_in_total"].samples == [({}, 7)]
    assert all(family.help for family in reported.values())


def test_series_by_topic_are_bounded_and_add_up() -> None:
    counters = Counters()
    for number in [*range(2_005), 0]:
        counters.took(2, 10, f"t{number}")
    (taken,) = [family.samples for family in counted(counters) if family.name == "rocketmq_messages_in_total"]
    assert taken[:2] == [({}, 10), ({"topic": "t0", "is_system": "false"}, 4)]
    assert (len(taken), sum(value for _, value in taken)) == (2_001, 2 * 2_006)


def test_the_metrics_page_keeps_every_digit_and_labels_cannot_break_it() -> None:
    labels = {"cluster": 'a "big\\small"\none'}
    page = text_page(labels, [gauge("trimq_commit_index", "x", 1_234_567_891), gauge("trimq_share", "y", 0.123456789)])
    assert 'trimq_commit_index{cluster="a \\"big\\\\small\\"\\none"} 1234567891\n' in page
    assert page.splitlines()[-1].endswith("} 0.123456789")


def test_times_are_those_of_the_last_full_minute() -> None:
    times = PutTimes()
    for took in (0, 9, 10, 20_000):
        times.add(2, took, 61_000)
    assert not any(times.last_minute(119_999).values())
    found = times.last_minute(120_000)
    assert {name: count for name, count in found.items() if count} == {"<=0ms": 2, "0~10ms": 2, "10~50ms": 2, "10s~": 2}
    assert not any(times.last_minute(180_000).values())
    assert times.longest_ms == 20_000


def test_counters_are_snapshotted_daily() -> None:
    rates, counters = Rates(), Counters()
    for day, total in ((7, 0), (7, 10), (8, 30), (8, 40), (9, 70)):
        counters.put_messages = total
        rates.sample(0, counters, day=day)
    assert (rates.yesterday_morning.put_messages, rates.this_morning.put_messages) == (30, 70)


def test_a_histogram_counts_up_to_each_bound_that_bound_included() -> None:
    found = Histogram((0.1, 1.0))
    for value in (0.05, 0.1, 0.5, 7.0):
        found.add(value)
    (family,) = text_string_to_metric_families(text_page({"replica": "n0"}, [histogram("trimq_x_seconds", "x", found)]))
    assert (family.name, family.type) == ("trimq_x_seconds", "histogram")
    series = {(sample.name, sample.labels.get("le")): sample.value for sample in family.samples}
    assert series == {
        ("trimq_x_seconds_bucket", "0.1"): 2,
        ("trimq_x_seconds_bucket", "1.0"): 3,
        ("trimq_x_seconds_bucket", "+Inf"): 4,
        ("trimq_x_seconds_sum", None): 7.65,
        ("trimq_x_seconds_count", None): 4,
    }


@pytest.mark.trio
async def test_disk_commits_and_batches_are_measured_entry_by_entry(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):

        async def measured() -> dict[str, float]:
            page = (await make_pages(replica.parts)["/metrics"]({}))[2].decode()
            families = list(text_string_to_metric_families(page))  # as Prometheus reads it
            assert len({family.name for family in families}) == len(families)
            return {sample.name: sample.value for family in families for sample in family.samples}

        before = await measured()
        for number in range(3):
            await user.send("T", b"%d" % number)
        await trio.sleep(1)
        now = await measured()
        grown = {name: now[name] - before[name] for name in now if name.endswith(("_sum", "_count"))}
        assert grown["trimq_batch_messages_sum"] == 3
        assert grown["trimq_commit_seconds_count"] == grown["trimq_batch_messages_count"] == 3
        assert grown["trimq_disk_write_seconds_count"] >= 3
        assert grown["trimq_loop_late_seconds_count"] > 0


@pytest.mark.trio
async def test_the_dead_letter_series_of_a_consumer_group_starts_at_zero(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await user.send("T", b"x")
        await user.pull("T", 0, 0)
        _, _, page = await make_pages(replica.parts)["/metrics"]({})
    lines = [line for line in page.decode().splitlines() if line.startswith("rocketmq_send_to_dlq")]
    assert [line.split()[-1] for line in lines if "consumer_group=" in line] == ["0"]
