"""Pop against a local broker: delivery, invisibility, redelivery and errors."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from broker.metadata.new_topics import NEW_MS
from broker.process import Replica
from tests.broker.helpers.pop import committed, create, send
from tests.broker.pop_user import Popped, PopUser
from tests.broker.support import LoopClock, drained, open_local, open_user
from trimq.message import pop
from trimq.wire.body.pop import BatchAck, BatchAckRequest
from trimq.wire.codes import RequestCode
from trimq.wire.headers.pop import NotificationHeader, PeekHeader, PollingInfoHeader

pytestmark = pytest.mark.trio


@asynccontextmanager
async def popping(queues: int = 4) -> AsyncIterator[tuple[Replica, PopUser]]:
    async with open_local() as (replica, user, _):
        await create(user, "T", queues)
        yield replica, PopUser(user, "g", "T")


async def test_messages_of_all_queues_come_once_and_are_done_when_acknowledged(autojump_clock: MockClock) -> None:
    async with popping() as (replica, consumer):
        await send(consumer, 50)
        first, second = await consumer.pop(32), await consumer.pop(32)
        assert len(first) == 32
        assert sorted(int(each.body) for each in first + second) == list(range(50))
        assert await consumer.pop() == []
        assert [await committed(consumer, queue) for queue in range(4)] == [0, 0, 0, 0]
        for each in first:
            assert await consumer.ack(each) == 0
        assert await consumer.ack_all(second) == 0
        assert [await committed(consumer, queue) for queue in range(4)] == [13, 13, 12, 12]
        assert replica.state.pop.invisible == 0
        assert list(replica.state.pop.places()) == []
        await trio.sleep(90)
        assert await consumer.pop() == []


async def test_the_committed_offset_is_the_smallest_that_is_not_done(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 5, queues=1)
        taken = await consumer.pop()
        for at in (1, 2, 4):
            await consumer.ack(taken[at])
        assert await committed(consumer, 0) == 0
        await consumer.ack(taken[0])
        assert await committed(consumer, 0) == 3


async def test_an_unacknowledged_message_is_redelivered_with_the_next_attempt(autojump_clock: MockClock) -> None:
    async with popping() as (replica, consumer):
        await send(consumer, 8)
        taken = await consumer.pop(invisible_ms=10_000)
        await consumer.ack_all(taken[:5])
        lost = sorted(each.body for each in taken[5:])
        await trio.sleep(9)
        assert await consumer.pop() == []
        back = await consumer.pop(hold_ms=5_000, invisible_ms=10_000)
        back += await consumer.pop(invisible_ms=10_000)
        assert sorted(each.body for each in back) == lost
        for each in back:
            assert each.topic == "%RETRY%g_T"
            assert (each.message.topic, each.message.reconsume_times, each.handle.retry) == ("T", 1, pop.RETRY)
            assert each.message.properties["UNIQ_KEY"] == f"K{int(each.body)}"
            assert int(each.message.properties[pop.FIRST_POP_TIME]) == taken[0].handle.pop_ms
        assert [await consumer.ack(each) for each in taken[5:]] == [208, 208, 208], "overtaken handles say so"
        assert [await consumer.ack(each) for each in back] == [0, 0, 0]
        await trio.sleep(30)
        assert await consumer.pop() == []
        assert replica.state.pop.invisible == 0


async def test_a_message_too_large_for_its_handle_is_redelivered_and_can_be_acknowledged(
    autojump_clock: MockClock,
) -> None:
    async with popping(1) as (_, consumer):
        await consumer.user.send("T", b"full", props={"k": "x" * 32_740})
        await consumer.user.send("T", b"other")
        assert len(await consumer.pop(invisible_ms=1_000)) == 2
        await trio.sleep(3)
        back = await consumer.pop(invisible_ms=1_000)
        assert sorted(each.body for each in back) == [b"full", b"other"]
        assert [await consumer.ack(each) for each in back] == [0, 0]
        await trio.sleep(3)
        assert await consumer.pop() == []


async def test_after_the_last_attempt_it_is_a_dead_letter(autojump_clock: MockClock) -> None:
    async with popping(1) as (replica, consumer):
        await send(consumer, 1, queues=1)
        attempts = 0
        with trio.fail_after(200):
            while "%DLQ%g" not in {name.decode() for name in replica.state.topics.by_name}:
                attempts += len(await consumer.pop(invisible_ms=1_000, hold_ms=2_000))
        assert attempts == 17, "the first, and 16 more"
        (dead,) = await drained(consumer.user, "%DLQ%g", 0, 1)
        assert (dead.body, dead.reconsume_times) == (b"0", 17)
        assert dead.properties["RETRY_TOPIC"] == "T", "where it goes when it is sent again"
        assert await consumer.pop(hold_ms=2_000) == []


async def test_extending_and_releasing_a_lease(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 2, queues=1)
        one, two = await consumer.pop(invisible_ms=5_000)
        old = one.handle
        assert await consumer.hide(one, 60_000) == 0
        assert await consumer.hide(two, 0) == 0
        (back,) = await consumer.pop(hold_ms=3_000)
        assert back.body == two.body
        await trio.sleep(30)
        assert await consumer.pop() == []
        new, one.handle = one.handle, old
        assert await consumer.hide(one, 60_000) == 0, "every handle of a delivery is valid"
        one.handle = old
        assert await consumer.ack(one) == 0
        one.handle = new
        assert await consumer.ack(one) == 0, "twice is harmless"
        assert await consumer.hide(one, 5_000) == 208


async def test_more_consumers_than_queues_share_the_messages(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world):
        await create(user, "T", 1)
        consumer = PopUser(user, "g", "T")
        got: list[int] = []

        async def work(number: int, nursery: trio.Nursery) -> None:
            async with open_user(world, replica.address, host=f"10.0.9.{number + 1}") as user:
                mine = PopUser(user, "g", "T")
                while len(got) < 200:
                    for each in await mine.pop(1, hold_ms=2_000):
                        assert await mine.ack(each) == 0
                        got.append(int(each.body))
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(work, number, nursery)
            await send(consumer, 200, queues=1)
        assert sorted(got) == list(range(200))


async def test_a_new_message_goes_to_exactly_one_held_pop(autojump_clock: MockClock) -> None:
    async with popping() as (replica, consumer):
        responses: list[list[bytes]] = []

        async def wait() -> None:
            responses.append([each.body for each in await consumer.pop(hold_ms=15_000)])

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(wait)
            await trio.sleep(1)
            info = PollingInfoHeader(consumer_group="g", topic="T", queue_id=-1).to_ext()
            assert (await consumer.user.request(RequestCode.POLLING_INFO, info)).ext["pollingNum"] == "3"
            await send(consumer, 1)
            await trio.sleep(0.5)
            assert responses == [[b"0"]]
        assert responses == [[b"0"], [], []]
        assert trio.current_time() > 15
        assert len(replica.state.topics.by_name)


async def test_a_group_that_begins_at_the_end_misses_nothing_from_then_on(autojump_clock: MockClock) -> None:
    async with popping(1) as (replica, consumer):
        await send(consumer, 3, queues=1)
        for _ in range(NEW_MS // 60_000):  # the topic ages, and the connection stays in use
            await trio.sleep(60)
            await consumer.user.heartbeat("c", "other", {})
        young = PopUser(consumer.user, "young", "T")
        assert [each.body for each in await young.pop(init_mode=1)] == [b"0", b"1", b"2"], "a young queue, from 0"
        replica.store.queues.first_offset = lambda key: 1  # type: ignore[method-assign]  # as if retention had run
        late = PopUser(consumer.user, "late", "T")
        assert await late.pop(init_mode=1) == []
        await send(consumer, 1, first=3, queues=1)
        assert [each.body for each in await late.pop(init_mode=1)] == [b"3"]


async def test_messages_that_do_not_match_the_tag_filter_are_skipped(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 5, queues=1, tag="A")
        await send(consumer, 5, queues=1, first=5, tag="B")
        assert [each.body for each in await consumer.pop(exp="B")] == [b"5", b"6", b"7", b"8", b"9"]
        await send(consumer, 3, queues=1, first=10, tag="A")
        assert await consumer.pop(exp="B") == []
        await send(consumer, 1, queues=1, first=13, tag="B")
        (last,) = await consumer.pop(exp="B")
        assert last.body == b"13"


async def test_a_long_run_of_unmatched_messages_is_skipped_in_several_scans(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.store.pulls.SCAN_UNITS", 5)
    async with popping(1) as (_, consumer):
        await send(consumer, 60, queues=1, tag="A")
        await send(consumer, 1, queues=1, first=60, tag="B")
        (found,) = await consumer.pop(1, exp="B", hold_ms=2_000)
        assert found.body == b"60"
        assert trio.current_time() < 1


async def test_conditions_over_properties(autojump_clock: MockClock) -> None:
    async with open_local(property_filter=True) as (_, user, _world):
        await create(user, "T", 1)
        consumer = PopUser(user, "g", "T")
        for number in range(6):
            await user.send("T", b"%d" % number, props={"UNIQ_KEY": f"K{number}", "price": str(number)})
        found = await consumer.pop(exp="price > 3", exp_type="SQL92")
        assert [each.body for each in found] == [b"4", b"5"]
        assert (await consumer.request(exp="price >", exp_type="SQL92")).code == 23


async def test_an_ordered_queue_blocks_until_its_batch_is_acknowledged(autojump_clock: MockClock) -> None:
    async with popping(2) as (_, consumer):
        await send(consumer, 12, queues=2)
        taken = await consumer.pop(3, order=True, queue_id=0)
        assert [each.body for each in taken] == [b"0", b"2", b"4"]
        assert all(each.handle.ordered and each.count == 0 for each in taken)
        assert await consumer.pop(order=True, queue_id=0) == []
        other = await consumer.pop(2, order=True, queue_id=1)
        assert [each.body for each in other] == [b"1", b"3"]
        assert await consumer.ack(taken[0]) == 0
        assert await consumer.ack(taken[2]) == 0
        assert await committed(consumer, 0) == 1
        assert await consumer.pop(order=True, queue_id=0) == []

        async def finish() -> None:
            await trio.sleep(2)
            assert await consumer.ack(taken[1]) == 0

        async with trio.open_nursery() as nursery:
            nursery.start_soon(finish)
            more = await consumer.pop(2, order=True, queue_id=0, hold_ms=15_000)
            assert trio.current_time() < 4, "the acknowledgement lets the waiting one on"
        assert [each.body for each in more] == [b"6", b"8"]
        assert await committed(consumer, 0) == 3


@pytest.mark.parametrize("order", [False, True], ids=["any", "ordered"])
async def test_a_wall_clock_that_is_set_back_keeps_nothing_invisible(
    order: bool, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a leader with a fast clock, log time stands still. Leases must expire anyway."""
    async with popping(1) as (_, consumer):
        await send(consumer, 2, queues=1)
        right = LoopClock.wall_ms
        monkeypatch.setattr(LoopClock, "wall_ms", lambda self: right(self) - 3_600_000)
        taken = await consumer.pop(order=order, invisible_ms=5_000)
        assert len(taken) == 2
        await trio.sleep(4)
        assert await consumer.pop(order=order, invisible_ms=5_000) == []
        back = await consumer.pop(order=order, invisible_ms=5_000, hold_ms=5_000)
        assert back
        assert trio.current_time() < 12
        if not order:
            # By log time the lease cannot have expired yet, but this must not pass as a repeated acknowledgement.
            assert await consumer.ack(taken[0]) == 208, "it came back"
            assert await consumer.ack(back[0]) == 0


async def test_an_ordered_batch_that_is_not_done_in_time_comes_again_in_order(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 6, queues=1)
        taken = await consumer.pop(3, order=True, invisible_ms=5_000)
        await consumer.ack(taken[0])
        again = await consumer.pop(3, order=True, hold_ms=10_000, invisible_ms=5_000)
        assert [(each.body, each.count) for each in again] == [(b"1", 1), (b"2", 0), (b"3", 0)], "2 waited for 1"
        assert await consumer.ack(taken[1]) == 208, "the handle of the first delivery"
        assert await consumer.hide(again[0], 30_000) == 0
        await trio.sleep(10)
        assert await consumer.pop(order=True) == [], "prolonged"
        assert await consumer.ack_all(again) == 0
        assert [each.body for each in await consumer.pop(order=True)] == [b"4", b"5"]


async def test_a_retried_attempt_gets_the_same_messages(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 4, queues=1)
        first = await consumer.pop(2, order=True, attempt_id="a1")
        same = await consumer.pop(2, order=True, attempt_id="a1")
        assert [each.body for each in same] == [each.body for each in first] == [b"0", b"1"]
        assert [each.count for each in same] == [0, 0]
        assert await consumer.pop(2, order=True, attempt_id="a2") == []


async def test_notification_and_peek(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        invoke = NotificationHeader(consumer_group="g", topic="T", queue_id=-1, poll_time=5_000).to_ext()
        response = await consumer.user.request(RequestCode.NOTIFICATION, dict(invoke))
        assert (response.code, response.ext["hasMsg"], response.ext["pollingFull"]) == (0, "false", "false")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(send, consumer, 3, queues=1))
            response = await consumer.user.request(RequestCode.NOTIFICATION, dict(invoke))
            assert response.ext["hasMsg"] == "true"
        peek = PeekHeader(topic="T", queue_id=-1, max_msg_nums=2, consumer_group="g").to_ext()
        for _ in range(2):
            response = await consumer.user.request(RequestCode.PEEK_MESSAGE, dict(peek))
            assert response.code == 0
        assert len(await consumer.pop()) == 3
        assert (await consumer.user.request(RequestCode.PEEK_MESSAGE, dict(peek))).code == 19


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"topic": "nowhere"}, 17),
        ({"queue_id": 4}, 29),
        ({"queue_id": -2}, 29),
        ({"max_msg_nums": 33}, 29),
        ({"max_msg_nums": 0}, 29),
        ({"count_max": 0}, 29),
        ({"count_max": 1025}, 29),
        ({"consumer_group": "not a name"}, 29),
        ({"attempt_id": "x" * 200}, 29),
        ({"invisible_time": 0}, 29),
        ({"invisible_time": 1 << 40}, 29),
        ({"exp": "a > 1", "exp_type": "NONSENSE"}, 1),
        ({"exp": "||"}, 23),
    ],
)
async def test_refusals(autojump_clock: MockClock, fields: dict[str, object], code: int) -> None:
    async with popping() as (_, consumer):
        response = await consumer.request(**fields)  # type: ignore[arg-type]  # keywords of the caller
        assert response.code == code, response
        assert response.remark


async def test_bad_handles_are_refused(autojump_clock: MockClock) -> None:
    async with popping(1) as (_, consumer):
        await send(consumer, 2, queues=1)
        (taken,) = await consumer.pop(1)
        good = taken.handle
        taken.topic = "nowhere"
        assert await consumer.ack(taken) == 17
        taken.topic = "T"
        taken.handle = pop.Handle(0, good.pop_ms, good.invisible_ms, 0, 0, "b", 7, 0)
        assert await consumer.ack(taken) == 13
        taken.handle = pop.Handle(0, good.pop_ms, good.invisible_ms, 0, 0, "b", 0, 99)
        assert await consumer.ack(taken) == 208
        ext = {"consumerGroup": "g", "topic": "T", "queueId": "0", "offset": "0", "extraInfo": "what is this"}
        assert (await consumer.user.request(RequestCode.ACK_MESSAGE, ext)).code == 1
        assert (await consumer.user.request(RequestCode.BATCH_ACK_MESSAGE, body=b"{}")).code == 208
        assert (await consumer.user.request(RequestCode.BATCH_ACK_MESSAGE, body=b"[")).code == 1
        strange = BatchAck(group="g", topic="T", retry="\N{SUPERSCRIPT TWO}", start=0, queue=0, pop_ms=1, bits="")
        wide = BatchAck(group="g", topic="T", start=0, queue=0, pop_ms=1, bits=BatchAck.pack(0, [65_000]))
        for acks, code, words in (([strange], 1, "retry flag"), ([wide] * 20, 29, "at most 1048576 offsets")):
            body = BatchAckRequest(brokerName="broker", acks=acks).to_json()
            response = await consumer.user.request(RequestCode.BATCH_ACK_MESSAGE, body=body)
            assert (response.code, words in response.remark) == (code, True)
        taken.handle = good
        assert await consumer.ack(taken) == 0


async def test_memory_is_bounded_by_the_in_flight_limit(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.consuming.pop.selector.IN_FLIGHT_MAX", 40)
    async with popping(1) as (replica, consumer):
        await send(consumer, 100, queues=1)
        taken = await consumer.pop() + await consumer.pop()
        assert len(taken) == 64
        assert await consumer.pop() == []
        assert await consumer.ack_all(taken[:32]) == 0
        assert len(await consumer.pop()) == 32
        assert replica.state.pop.invisible == 64


async def test_a_consumer_at_the_in_flight_limit_is_notified_and_resumes_on_acknowledgement(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("broker.consuming.pop.selector.IN_FLIGHT_MAX", 32)
    async with popping(1) as (_, consumer):
        await send(consumer, 40, queues=1)
        taken = await consumer.pop()
        for _ in range(2):
            nothing = await consumer.request(hold_ms=1_000)
            assert (nothing.code, nothing.ext["unacknowledged"]) == (210, "32"), nothing
        (warning,) = [each for each in caplog.records if "too many unacknowledged messages" in each.getMessage()]
        assert (warning.group, warning.topic, warning.queue, warning.unacknowledged) == ("g", "T", 0, 32)  # type: ignore[attr-defined]  # extra fields
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(_acknowledge_later, consumer, taken[0]))
            assert len(await consumer.pop(hold_ms=15_000)) == 8
        assert trio.current_time() - begun < 2


async def _acknowledge_later(consumer: PopUser, popped: Popped) -> None:
    await trio.sleep(1)
    assert await consumer.ack(popped) == 0


async def test_a_large_pop_stops_at_the_limit_of_messages_in_flight(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.consuming.pop.selector.IN_FLIGHT_MAX", 80)
    async with popping(queues=1) as (_, consumer):
        await send(consumer, 90, queues=1)
        assert [len(await consumer.pop(count_max=count)) for count in (40, 1024, 1024)] == [40, 40, 0]
