"""RocketMQ 5's histograms, timer metrics, and lag split into messages in flight and ready."""

from __future__ import annotations

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families
from trio.testing import MockClock

from broker.admin.http_status import make_pages
from broker.histogram import Histogram
from broker.replica import Replica
from tests.broker.helpers.consumer_lag import commit, shown
from tests.broker.helpers.pop import create
from tests.broker.pop_user import PopUser
from tests.broker.support import open_local
from trimq.message.ids import parse_offset_message_id
from trimq.wire.codes import RequestCode
from trimq.wire.headers.transaction import EndTransactionHeader

IN_FLIGHT, READY = "rocketmq_consumer_inflight_messages", "rocketmq_consumer_ready_messages"
QUEUEING = "rocketmq_consumer_queueing_latency_milliseconds"


async def scrape(replica: Replica) -> dict[tuple[str, ...], float]:
    """Return the samples, keyed by unprefixed metric name followed by the values of the distinguishing labels."""
    _, _, page = await make_pages(replica.parts)["/metrics"]({})
    own = ("request_code", "timer_bound_s", "le")
    return {
        (each.name.removeprefix("rocketmq_"), *(each.labels[name] for name in own if name in each.labels)): each.value
        for family in text_string_to_metric_families(page.decode())
        for each in family.samples
    }


def test_values_added_together_count_as_added_singly() -> None:
    values, together, singly = [7, 0, 1, 5, 2, 99, 5, 1], Histogram((1, 3, 5)), Histogram((1, 3, 5))
    together.add_all(values)
    for value in values:
        singly.add(value)
    assert (together.counts, together.sum) == (singly.counts, singly.sum) == ([3, 1, 2, 2], 120)


@pytest.mark.trio
async def test_lag_is_in_flight_or_ready(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await create(user, "T", 1)
        for number in range(5):
            await user.send("T", b"%d" % number)
            await trio.sleep(10)
        popping = PopUser(user, "popping", "T")
        await popping.ack((await popping.pop(3))[1])
        await commit(user, "absent", 1)
        await user.heartbeat("member", "pulling", {"T": "*"})
        await commit(user, "pulling", 0)
        await user.pull("T", 0, 0, group="pulling", count=4)
        assert await shown(replica, IN_FLIGHT) == {"popping": 2, "absent": 0, "pulling": 4}
        assert await shown(replica, READY) == {"popping": 2, "absent": 4, "pulling": 1}
        ages = {"popping": 20_000, "absent": 40_000, "pulling": 10_000}
        assert await shown(replica, QUEUEING) == pytest.approx(ages, abs=1_000)


@pytest.mark.trio
async def test_timers_are_counted_until_they_are_delivered(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        for delay_s in (30, 40, 1_000, 200_000):
            await user.send("T", b"x", props={"TIMER_DELAY_SEC": str(delay_s)})
        found = await scrape(replica)
        assert [found[name,] for name in ("timing_messages", "timer_enqueue_total", "timer_dequeue_lag")] == [4, 4, 0]
        assert [found["timer_message_snapshot", bound] for bound in ("5", "60", "900", "3600")] == [0, 2, 0, 1]
        await trio.sleep(35)
        found = await scrape(replica)
        assert [found["timing_messages",], found["delay_message_latency_seconds_count",]] == [3, 1]
        assert found["delay_message_latency_seconds_sum",] == pytest.approx(30, abs=1)
        assert found["storage_message_reserve_time_milliseconds",] == pytest.approx(35_000, abs=1_000)


@pytest.mark.trio
async def test_sizes_requests_and_transactions_have_histograms(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _):
        await create(user, "T", 1)
        await user.send("T", bytes(2_000))
        half = await user.send("T", b"x", props={"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4, producer_group="p")
        await trio.sleep(6)
        end = EndTransactionHeader(
            producer_group="p",
            tran_state_table_offset=int(half.ext["queueOffset"]),
            commit_log_offset=parse_offset_message_id(half.ext["msgId"])[1],
            commit_or_rollback=8,
        )
        assert (await user.request(RequestCode.END_TRANSACTION, end.to_ext())).code == 0
        found = await scrape(replica)
        assert [found["message_size_bucket", bound] for bound in ("1024", "4096")] == [2, 3]
        assert found["rpc_latency_milliseconds_count", "send_message"] == 3
        assert found["rpc_latency_milliseconds_count", "update_and_create_topic"] == 1
        assert found["topic_create_execution_time_milliseconds_count",] == 1
        assert [found["finish_message_latency_milliseconds_bucket", bound] for bound in ("5000", "60000")] == [0, 1]
