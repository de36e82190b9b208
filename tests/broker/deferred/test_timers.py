"""Timer messages, with raw requests: exactly-once delivery on time, rollover, recall, listing and retention."""

from __future__ import annotations

import random
from functools import partial

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from broker.deferred.delay_routing import FAR_QUEUE, SLOT_MS, SLOTS, Wheel, slot_of
from broker.deferred.timer import OpenSlot
from broker.metadata.ops import key_of
from broker.metadata.timers import NOTHING_DONE, QueueDone
from broker.process import Replica
from broker.store.fs_memory import _MemoryFile
from tests.broker.machines import open_cluster
from tests.broker.support import START_MS, LoopClock, User, World, drained, messages, open_local, open_user
from trimq.message.ids import parse_offset_message_id
from trimq.message.model import MessageExt
from trimq.wire.body.timers import TimerList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import ListTimersHeader, RecallHeader, make_handle

wall_ms = LoopClock().wall_ms
asynchronous = pytest.mark.trio


def waiting_end(replica: Replica, topic: str, queue: int = 0) -> int:
    info = replica.state.topics.get(topic.encode())
    return 0 if info is None else replica.store.queues.next_offset(key_of(info.tid, queue))


async def send_timed(user: User, body: bytes, *, topic: str = "T", id: str = "", **props: str) -> Command:
    response = await user.send(topic, body, props={**props, **({"UNIQ_KEY": id} if id else {})})
    assert response.code == 0, response
    return response


async def recall(user: User, handle: str, topic: str = "T") -> Command:
    return await user.request(RequestCode.RECALL_MESSAGE, RecallHeader(topic=topic, recall_handle=handle).to_ext())


async def listed(user: User, topic: str = "", page: int = 256) -> tuple[list[tuple[str, int]], int]:
    found: list[tuple[str, int]] = []
    after = ""
    while True:
        header = ListTimersHeader(topic=topic, max_num=page, after=after)
        response = await user.request(RequestCode.LIST_TIMERS, header.to_ext())
        assert response.code == 0, response
        body = TimerList.from_json(response.body)
        found += [(each.msgId, each.dueMs) for each in body.messages]
        after = response.ext.get("next", "")
        if not after:
            return found, body.waiting


def due_of(message: MessageExt) -> int:
    return int(message.properties["TIMER_OUT_MS"])


# --- on time


@asynchronous
@pytest.mark.parametrize("key", ["TIMER_DELAY_MS", "TIMER_DELAY_SEC", "TIMER_DELIVER_MS", "__STARTDELIVERTIME"])
async def test_a_message_is_delivered_at_its_time(autojump_clock: MockClock, key: str) -> None:
    async with open_local() as (replica, user, _world):
        await user.send("T", b"plain")
        began = wall_ms()
        value = {"TIMER_DELAY_MS": 7_000, "TIMER_DELAY_SEC": 7}.get(key, began + 7_000)
        response = await send_timed(user, b"later", **{key: str(value)}, TAGS="A", KEYS="k")
        assert response.ext["queueId"] == "0"
        await trio.sleep(6.9)
        assert waiting_end(replica, "T") == 1
        (message,) = await drained(user, "T", 0, 2, start=1)
        assert (message.body, message.tag, message.keys) == (b"later", "A", ("k",))
        assert due_of(message) - began in range(7_000, 7_020)
        assert 0 <= message.store_ms - due_of(message) < 50
        assert "REAL_TOPIC" not in message.properties


@asynchronous
async def test_a_message_that_is_already_due_is_stored_as_a_plain_message(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        for value in (0, wall_ms(), wall_ms() - 5):
            await send_timed(user, b"now", TIMER_DELIVER_MS=str(value))
        for key in ("TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "__STARTDELIVERTIME"):
            await send_timed(user, b"past", **{key: "-5"})
        assert len(await drained(user, "T", 0, 7)) == 7


@asynchronous
async def test_many_messages_are_delivered_in_time_order_and_none_early(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        rng = random.Random(7)
        for number in range(200):
            await send_timed(user, b"%d" % number, id=f"U{number}", TIMER_DELAY_MS=str(rng.randrange(1, 40_000)))
        assert (await listed(user, page=64))[1] == 200
        await trio.sleep(41)
        messages = await drained(user, "T", 0, 200)
        assert sorted(int(message.body) for message in messages) == list(range(200))
        dues = [due_of(message) for message in messages]
        assert dues == sorted(dues)
        late = [message.store_ms - due_of(message) for message in messages]
        assert min(late) >= 0
        assert max(late) < 100, late
        assert replica.parts.counters.timers_delivered == 200
        assert await listed(user) == ([], 0)


@asynchronous
async def test_a_delay_level_takes_precedence_over_a_time(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        await send_timed(user, b"x", DELAY="1", TIMER_DELAY_SEC="100")
        await trio.sleep(1.5)
        (message,) = await drained(user, "T", 0, 1)
        assert "TIMER_DELAY_SEC" not in message.properties
        assert replica.parts.counters.delayed_delivered == 1


@asynchronous
@pytest.mark.parametrize(
    ("props", "code", "words"),
    [
        ({"TIMER_DELAY_SEC": "99999999999"}, ResponseCode.MESSAGE_ILLEGAL, "timerMaxDelaySec of 157680000 s"),
        (
            {"TIMER_DELIVER_MS": "tomorrow"},
            ResponseCode.MESSAGE_ILLEGAL,
            "must be a whole number of milliseconds since 1970",
        ),
        ({"TIMER_DELAY_MS": "--5"}, ResponseCode.MESSAGE_ILLEGAL, "must be a whole number of milliseconds"),
    ],
)
async def test_unsupported_delivery_times_are_refused(
    autojump_clock: MockClock, props: dict[str, str], code: int, words: str
) -> None:
    async with open_local() as (_, user, _world):
        response = await user.send("T", b"x", props=props)
        assert response.code == code
        assert words in (response.remark or "")


@asynchronous
async def test_timers_may_be_switched_off(autojump_clock: MockClock) -> None:
    async with open_local(timers=False, recall=False) as (_, user, _world):
        response = await user.send("T", b"x", props={"TIMER_DELAY_SEC": "5"})
        assert response.code == ResponseCode.SYSTEM_ERROR
        assert "timerWheelEnable" in (response.remark or "")
        assert (await recall(user, "any")).code == ResponseCode.NO_PERMISSION
        assert (await user.send("rmq_sys_wheel_timer", b"x")).code == ResponseCode.NO_PERMISSION


@asynchronous
async def test_a_retried_delayed_send_of_a_rocketmq_client_is_stored_once(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, world):
        first = await send_timed(user, b"x", id="U1", TIMER_DELAY_SEC="5")
        world.network.reset("10.0.9.1")
        await trio.sleep(0.5)  # the retry has a new due time and another queue
        props = {"TIMER_DELAY_SEC": "5", "UNIQ_KEY": "U1"}
        again = await user.send("T", b"x", queue=1, props=props)
        assert (again.code, again.ext["dup"], again.ext["msgId"]) == (0, "1", first.ext["msgId"])
        assert (await listed(user))[1] == 1


# --- far in the future


@asynchronous
async def test_a_distant_timer_is_rolled_forward_and_delivered_once(autojump_clock: MockClock) -> None:
    async with open_local(timer_roll_s=5) as (replica, user, _world):
        began = wall_ms()
        await send_timed(user, b"far", id="U1", TIMER_DELAY_SEC="100")
        assert await listed(user, "T") == ([("U1", began + 100_000)], 1)
        await trio.sleep(99)
        assert waiting_end(replica, "T") == 0
        assert replica.state.timers.done(FAR_QUEUE).start == waiting_end(replica, "rmq_sys_wheel_timer", FAR_QUEUE) > 10
        (message,) = await drained(user, "T", 0, 1)
        assert message.body == b"far"
        assert 0 <= message.store_ms - began - 100_000 < 100
        assert int(message.properties["TIMER_ROLL_TIMES"]) in range(16, 21)
        await trio.sleep(20)
        assert waiting_end(replica, "T") == 1


def test_the_wheel_puts_near_timers_in_their_slot_and_others_in_the_far_queue() -> None:
    wheel = Wheel(roll_ms=60_000)
    assert wheel.queue_for(START_MS + 60_000, START_MS) == 1 + slot_of(START_MS + 60_000) % SLOTS
    assert wheel.queue_for(START_MS + 60_001, START_MS) == FAR_QUEUE
    assert Wheel().roll_ms < (SLOTS - 2) * SLOT_MS


# --- recall and list


@asynchronous
async def test_a_recalled_message_is_not_delivered(autojump_clock: MockClock) -> None:
    async with open_local(timer_roll_s=6) as (replica, user, _world):
        near = (await send_timed(user, b"near", id="N", TIMER_DELAY_SEC="5")).ext["recallHandle"]
        far = (await send_timed(user, b"far", id="F", TIMER_DELAY_SEC="30")).ext["recallHandle"]
        await send_timed(user, b"stays", id="S", TIMER_DELAY_SEC="5")
        assert (await recall(user, near)).ext["msgId"] == "N"
        await trio.sleep(10)  # the far timer has rolled over by now
        assert (await recall(user, far)).code == 0
        again = await recall(user, far)
        assert again.code == ResponseCode.ILLEGAL_OPERATION
        assert "is not pending" in (again.remark or "")
        await trio.sleep(30)
        assert [message.body for message in await drained(user, "T", 0, 1)] == [b"stays"]
        assert waiting_end(replica, "T") == 1
        assert not replica.state.timers.cancelled
        assert await listed(user) == ([], 0)


@asynchronous
async def test_a_recall_costs_the_same_however_much_is_stored(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handle contains the due time, so no key index file is read."""
    async with open_local() as (replica, user, _world):
        same_time = str(wall_ms() + 3_600_000)
        handles = [
            (await send_timed(user, b"x", id=f"U{number}", TIMER_DELIVER_MS=same_time)).ext["recallHandle"]
            for number in range(3)
        ]
        for _ in range(3):
            await user.send("T", b"other", props={"KEYS": "k"})
            await replica.store.snapshot()
        looked_up: list[bytes] = []
        lookup = replica.store.query_key

        async def counted(tid: int, key: bytes, *rest: int) -> list[int]:
            looked_up.append(key)
            return await lookup(tid, key, *rest)

        monkeypatch.setattr(replica.store, "query_key", counted)
        for handle in reversed(handles):
            assert (await recall(user, handle)).code == 0
        assert looked_up == []
        assert (await recall(user, handles[0])).code == ResponseCode.ILLEGAL_OPERATION
        without_time = make_handle("T", replica.config.broker_name, 0, "V")
        await send_timed(user, b"x", id="V", TIMER_DELIVER_MS=same_time)
        assert (await recall(user, without_time)).ext["msgId"] == "V"


@asynchronous
async def test_a_recall_does_not_scan_a_long_slot(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.deferred.timer.SHORT_SLOT", 10, raising=False)
    async with open_local() as (replica, user, _world):
        due = wall_ms() + 3_600_000
        handles = [
            (await send_timed(user, b"x", id=f"U{n % 99}", TIMER_DELIVER_MS=str(due + n // 99))).ext["recallHandle"]
            for n in range(100)
        ]
        await trio.sleep(2)
        units, scanned = replica.store.queues.units, list[int]()

        async def counted(key: int, offset: int, count: int) -> object:
            scanned.append(count)
            return await units(key, offset, count)

        monkeypatch.setattr(replica.store.queues, "units", counted)
        assert [(await recall(user, handles[n])).code for n in (50, 0, 50)] == [0, 0, ResponseCode.ILLEGAL_OPERATION]
        assert max(scanned, default=0) <= 1
        assert [each for each in (await listed(user))[0] if each[0] == "U0"] == [("U0", due + 1)]


@asynchronous
async def test_delivery_out_of_order_reads_little_more_than_it_delivers(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    count, size = 400, 4_000
    async with open_local() as (replica, user, _world):
        due = wall_ms() + 60_000
        for first in range(0, count, 50):
            async with trio.open_nursery() as nursery:
                for n in range(first, first + 50):
                    at = str(due + n * 97 % count * 10)
                    nursery.start_soon(partial(send_timed, user, bytes(size), id=f"U{n}", TIMER_DELIVER_MS=at))
        log = replica.store.log
        log._recent.clear()
        monkeypatch.setattr(log._cold, "_max_bytes", 0)
        pread, read = _MemoryFile.pread, list[int]()

        async def counted(file: _MemoryFile, at: int, size: int) -> bytes:
            read.append(size)
            return await pread(file, at, size)

        await trio.sleep(59)
        monkeypatch.setattr(_MemoryFile, "pread", counted)
        await trio.sleep(6)
        delivered = await drained(user, "T", 0, count)
        assert [due_of(message) for message in delivered] == [due + n * 10 for n in range(count)]
        assert count * size < sum(read) < 4 * count * size


@asynchronous
async def test_many_messages_are_viewed_with_one_request(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        sent = [await send_timed(user, b"%d" % n, id=f"U{n}", TIMER_DELAY_SEC="60") for n in range(4)]
        first, *others = [parse_offset_message_id(each.ext["msgId"])[1] for each in sent]

        async def viewed(more: str) -> Command:
            return await user.request(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": str(first), "more": more})

        everything = await viewed(",".join(map(str, others)))
        assert [each.body for each in messages(everything)] == [b"0", b"1", b"2", b"3"]
        with_a_gap = await viewed(f"{others[0]},{others[1] + 1},{others[2]}")
        assert [each.body for each in messages(with_a_gap)] == [b"0", b"1"]
        assert (await viewed("1,x")).code == ResponseCode.INVALID_PARAMETER


@asynchronous
async def test_a_late_recall_is_reported_as_too_late(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        handle = (await send_timed(user, b"x", id="U", TIMER_DELAY_SEC="5")).ext["recallHandle"]
        await trio.sleep(6)
        assert (await recall(user, handle)).code == ResponseCode.ILLEGAL_OPERATION
        for bad in ("", "!!", "djEgYQ=="):
            assert (await recall(user, bad)).code != 0
        other = await recall(user, handle, topic="Other")
        assert "not for Other on this broker" in (other.remark or "")


@asynchronous
async def test_a_send_may_cancel_too(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        for number in range(2):
            await send_timed(user, b"x", id=f"U{number}", TIMER_DELAY_SEC="5")
        for key in ("U0", "T+U1"):
            response = await user.send("T", b"", props={"TIMER_DEL_UNIQKEY": key, "TIMER_DELAY_SEC": "5"})
            assert response.code == 0, response
        again = await user.send("T", b"", props={"TIMER_DEL_UNIQKEY": "U0", "TIMER_DELAY_SEC": "5"})
        assert again.code == ResponseCode.MESSAGE_ILLEGAL
        assert "is not pending" in (again.remark or "")
        await trio.sleep(8)
        assert waiting_end(replica, "T") == 0


@asynchronous
async def test_pending_timers_are_listed_by_topic_and_in_pages(autojump_clock: MockClock) -> None:
    async with open_local(timer_roll_s=3_000) as (_, user, _world):
        began = wall_ms()
        wanted = []
        for number in range(40):
            delay = 1 + number * 120
            await send_timed(user, b"x", topic=f"T{number % 2}", id=f"U{number:02}", TIMER_DELAY_SEC=str(delay))
            wanted.append((f"U{number:02}", delay))
        for page in (7, 1000):
            found, total = await listed(user, "T1", page)
            assert [id for id, _ in sorted(found, key=lambda each: each[1])] == [id for id, _ in wanted[1::2]]
            assert all(due - began >= dict(wanted)[id] * 1000 for id, due in found)
            assert total == 40
        bad = await user.request(RequestCode.LIST_TIMERS, ListTimersHeader(after="x").to_ext())
        assert bad.code == ResponseCode.INVALID_PARAMETER


@asynchronous
async def test_listing_by_key_finds_waiting_messages_of_any_topic(autojump_clock: MockClock) -> None:
    async with open_local(timer_roll_s=5) as (_, user, _world):
        await send_timed(user, b"x", topic="A", id="soon", KEYS="k", TIMER_DELAY_SEC="2")
        await send_timed(user, b"x", topic="B", id="far", KEYS="j k", TIMER_DELAY_SEC="9000")
        await send_timed(user, b"x", topic="B", id="other", KEYS="j", TIMER_DELAY_SEC="9000")

        async def with_key() -> list[tuple[str, str]]:
            response = await user.request(RequestCode.LIST_TIMERS, ListTimersHeader(topic="C", key="k").to_ext())
            return sorted((each.topic, each.msgId) for each in TimerList.from_json(response.body).messages)

        assert await with_key() == [("A", "soon"), ("B", "far")]
        await trio.sleep(12)  # the far one is rewritten meanwhile
        assert await with_key() == [("B", "far")]


# --- through failures


@asynchronous
async def test_a_restart_in_the_middle_of_a_slot_causes_no_duplicates(autojump_clock: MockClock) -> None:
    world = World()
    count = 40
    async with open_local(world) as (_, user, _):
        for number in range(count):
            # Not in the order in which they are due.
            await send_timed(user, b"%d" % number, TIMER_DELAY_SEC=str(5 + number * 7 % count))
        await trio.sleep(20)
    await trio.sleep(10)
    async with open_local(world) as (replica, user, _):
        await trio.sleep(30)
        messages = await drained(user, "T", 0, count)
        assert sorted(int(message.body) for message in messages) == list(range(count))
        assert waiting_end(replica, "T") == count


@asynchronous
async def test_timers_fire_once_and_never_early_through_leader_kills(autojump_clock: MockClock) -> None:
    async with open_cluster(timer_roll_s=10) as cluster:
        count = 40
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            for number in range(count):
                response = await send_timed(
                    user, b"%d" % number, id=f"U{number}", TIMER_DELAY_MS=str(3_000 + number * 300)
                )
                if number % 10 == 9:
                    assert (await recall(user, response.ext["recallHandle"])).code == 0
        for _ in range(2):
            await trio.sleep(4)
            await leader.kill()
            following = await cluster.ready()
            await leader.start()
            leader = following
        await trio.sleep(6)
        kept = [number for number in range(count) if number % 10 != 9]
        async with open_user(cluster.world, leader.replica().address) as user:
            messages = await drained(user, "T", 0, len(kept))
        assert sorted(int(message.body) for message in messages) == kept
        assert all(message.store_ms >= due_of(message) for message in messages)
        assert waiting_end(leader.replica(), "T") == len(kept)


@asynchronous
async def test_retention_keeps_pending_timers(autojump_clock: MockClock) -> None:
    async with open_local(reserved_s=5, delay_levels_ms=(140_000,)) as (replica, user, _world):
        await send_timed(user, b"kept", id="U", TIMER_DELAY_SEC="100")
        await send_timed(user, b"level", DELAY="1")
        body = bytes(2 << 20)
        for _ in range(20):
            await user.send("T2", body)
        await trio.sleep(90)
        assert replica.store.log.first_position == 0
        await trio.sleep(15)
        assert [message.body for message in await drained(user, "T", 0, 1)] == [b"kept"]
        assert replica.store.log.first_position == 0  # the delay level still needs it
        await trio.sleep(40)
        assert [message.body for message in await drained(user, "T", 0, 2, start=1)] == [b"level"]
        await trio.sleep(75)
        assert replica.store.log.first_position > 0


# --- the open slot


@given(st.data())
def test_a_slot_yields_due_timers_in_order_despite_concurrent_additions(data: st.DataObject) -> None:
    base = 1_000 * SLOT_MS
    first = data.draw(st.integers(0, 1 << 33))
    done = data.draw(st.sampled_from([NOTHING_DONE, QueueDone(first, base + 400, first + 2)]))
    slot = OpenSlot(1_000, first, done)
    expected: list[tuple[int, int]] = []
    got: list[tuple[int, int]] = []
    now = 0
    for _ in range(data.draw(st.integers(1, 8))):
        dues = data.draw(st.lists(st.integers(now, SLOT_MS - 1), max_size=12))
        offset = slot.seen
        slot.add([word for due in dues for word in (0, 0, base + due)])
        places = [(base + due, offset + number) for number, due in enumerate(dues)]
        expected += [place for place in places if place > (done.due_ms, done.offset)]
        now = data.draw(st.integers(now, SLOT_MS - 1))
        taken = slot.take(base + now, data.draw(st.integers(1, 30)))
        back = data.draw(st.integers(0, len(taken)))
        slot.put_back(taken[len(taken) - back :])
        got += taken[: len(taken) - back]
        assert all(due <= base + now for due, _ in taken)
        assert taken == sorted(taken)
    slot.add([0, 0, base + SLOT_MS])
    assert slot.full
    got += slot.take(base + SLOT_MS, 1_000)
    assert sorted(got) == sorted(expected)
    assert len(slot) == 0
    assert slot.next_due() is None
