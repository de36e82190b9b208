"""An operation's cost does not depend on unrelated objects, and deleted objects leave nothing behind."""

from __future__ import annotations

from collections.abc import Awaitable
from fnmatch import fnmatchcase
from functools import partial
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.lite import members
from broker.consuming.subscriptions.patterns import PatternMatches
from broker.deferred import cron_schedules
from broker.metadata.ops import TopicPut
from broker.metadata.overlay import Stamp
from broker.metadata.row_kinds import LITE_SUBSCRIPTIONS
from broker.metadata.state import GroupState
from broker.metadata.tables import Applied, Overlaid
from broker.server.metrics import counted
from tests.broker.helpers.pop import create, send
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_local, open_user
from tests.support.calls import calls, counted_calls
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

pytestmark = pytest.mark.trio


async def cost(work: Awaitable[object]) -> int:
    """Count the calls for some work, and for what it wakes."""
    await trio.sleep(1.013)  # between the periodic tasks
    with counted_calls() as found:
        await work
        await trio.sleep(0.001)
    return found["calls"]


async def create_parent(user: User) -> None:
    ext = {"topic": "chats", "readQueueNums": "1", "writeQueueNums": "1", "perm": "6"}
    await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext | {"attributes": "+message.type=LITE"})


async def subscribe(user: User, group: str, client: str, names: str = "a", **ext: str) -> int:
    change = LiteSubscription(action="COMPLETE_ADD", clientId=client, group=group, topic="chats", liteTopicSet=[*names])
    body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
    return (await user.request(RequestCode.LITE_SUBSCRIPTION_CTL, ext, body)).code


async def pop_lite(user: User, client: str) -> Command:
    ext = {"consumerGroup": "g", "topic": "chats", "maxMsgNum": "1", "invisibleTime": "60000", "pollTime": "30000"}
    return await user.request(RequestCode.POP_LITE_MESSAGE, ext | {"clientId": client})


async def delete(user: User, group: str, topic: str) -> None:
    await user.request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": group, "cleanOffset": "true"})
    await user.request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic})


async def schedule(user: User, topic: str, number: int) -> Command:
    return await user.request(
        RequestCode.PUT_SCHEDULE, {"topic": topic, "name": f"s{number}", "cron": "0 3 1 1 *"}, b"x"
    )


async def test_a_first_pop_is_linear_in_the_queues(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await create(user, "narrow", 30)
        await create(user, "wide", 300)
        assert await cost(PopUser(user, "a", "wide").pop()) < 10 * await cost(PopUser(user, "b", "narrow").pop())


async def test_a_full_pop_passes_over_the_other_queues_of_a_wide_topic(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        for topic, queues in ("narrow", 64), ("wide", 640):
            await create(user, topic, queues)
            for queue in range(queues):
                await user.send(topic, b"x", queue=queue)
        assert await cost(PopUser(user, "a", "wide").pop(1)) < 2 * await cost(PopUser(user, "b", "narrow").pop(1))


@pytest.mark.parametrize("is_young", [True, False])
async def test_a_group_misses_nothing_in_the_queues_that_its_first_pop_passed_over(
    autojump_clock: MockClock, is_young: bool
) -> None:
    async with open_local() as (_, user, _world):
        await create(user, "T", 200)
        consumer = PopUser(user, "g", "T")
        with patch("broker.topics.queue.YOUNG_BYTES", 1 << 30 if is_young else 0):
            await send(consumer, 200, queues=200)
            found = await consumer.pop(1, init_mode=1)
        with patch("broker.topics.queue.YOUNG_BYTES", 0):
            await send(consumer, 200, queues=200, first=200)
            while more := await consumer.pop(init_mode=1):
                found += more
        assert sorted(int(each.body) for each in found) == list(range(0 if is_young else 200, 400))


async def test_idle_lite_groups_cost_a_send_or_a_new_group_nothing(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await create_parent(user)

        async def work(group: str) -> None:
            await user.send("chats", b"x", props={"__LITE_TOPIC": "a"})
            await subscribe(user, group, "c")

        await work("first")
        alone = await cost(work("second"))
        for number in range(60):
            await subscribe(user, f"idle-{number}", "c")
        assert await cost(work("third")) < 1.1 * alone


async def test_a_lite_message_reaches_its_member_at_once_behind_idle_ones(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world), trio.open_nursery() as nursery:
        await create_parent(user)
        await subscribe(user, "g", "last", "abc")
        for number in range(70):
            nursery.start_soon(pop_lite, user, f"idle-{number}")

        async def send(name: str) -> None:
            await trio.sleep(0.2)
            await user.send("chats", b"x", props={"__LITE_TOPIC": name})

        for name in "abc":
            await trio.sleep(0.1)
            nursery.start_soon(send, name)
            with trio.fail_after(0.3):
                assert (await pop_lite(user, "last")).code == ResponseCode.SUCCESS
        nursery.cancel_scope.cancel()


async def test_a_topic_and_group_come_and_go_without_touching_other_pops_or_leases(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world), trio.open_nursery() as nursery:

        async def work(name: str) -> None:
            await user.send(name, b"x")
            await PopUser(user, name, name).pop()
            await delete(user, name, name)

        await user.send("T", b"x")
        alone = await cost(work("first"))
        for number in range(60):
            consumer = PopUser(user, f"g{number}", "T")
            assert await consumer.pop()
            nursery.start_soon(lambda held: held.pop(hold_ms=30_000), consumer)
        assert await cost(work("second")) < 1.1 * alone
        nursery.cancel_scope.cancel()


async def test_schedules_that_are_not_due_cost_nothing(autojump_clock: MockClock) -> None:
    async def idle() -> None:
        await trio.sleep(2)

    async with open_local() as (_, user, _world):
        await create(user, "T", 1)
        alone = await cost(idle())
        for number in range(100):
            assert (await schedule(user, "T", number)).code == 0
        assert await cost(idle()) < alone + 500


async def test_a_pattern_follows_the_topics_without_scanning_them() -> None:
    state = GroupState()
    for tid in range(1, 500):
        state.topics.put(TopicPut(tid, f"t{tid}-a", 1, 1, 6))
    checked, hidden = [], {"t299-a"}
    patterns = PatternMatches(state, lambda accounts, name: checked.append(name) or name not in hidden)

    async def matching(pattern):
        return [topic.tid for topic in await patterns.of(pattern, ("shop",))]

    assert await matching("*99-*") == [99, 199, 399, 499]
    state.topics.delete(99)
    state.topics.put(TopicPut(500, "t99-b", 1, 1, 6))
    checked.clear()
    assert await matching("*99-*") == [199, 399, 499, 500]
    assert checked == ["t99-b"]
    hidden.clear()
    for notify in state.on_accounts:
        notify()
    assert await matching("*99-*") == [199, 299, 399, 499, 500]
    checked.clear()
    with patch("broker.consuming.subscriptions.patterns.fnmatchcase", side_effect=fnmatchcase) as compared:
        assert await matching("t7-*") == [7]
    assert compared.call_count == 2


async def test_the_rows_of_a_group_are_deleted_in_bulk() -> None:
    applied = Applied()
    for number in range(1_000):
        applied.apply(LITE_SUBSCRIPTIONS.put((1 + number // 999, f"chat-{number}", "c"), 1), 0)
    for tables in Overlaid(applied, Stamp()), applied:
        assert calls(partial(tables.rows.drop_group, 1, drop_offsets=True)) < 200
        assert tables.rows.all(LITE_SUBSCRIPTIONS) == {(2, "chat-999", "c"): 1}


async def test_deletion_frees_the_metric_series_and_the_queue_ends(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        for topic in "old", "live":
            await user.send(topic, b"x")
            for group in "old", "live":
                assert await PopUser(user, group, topic).pop()
        await delete(user, "old", "old")
        (family,) = [found for found in counted(replica.parts.counters) if found.name == "rocketmq_messages_out_total"]
        assert family.samples == [({}, 0), ({"topic": "live", "is_system": "false", "consumer_group": "live"}, 1)]
        assert len(replica.admission.view.next) == 1


async def test_a_held_pull_does_not_revive_the_series_of_a_deleted_group(autojump_clock: MockClock) -> None:
    async def pull():
        response = await user.pull("T", 0, 1, group="old", hold_ms=15_000, commit=1)
        assert response.code == ResponseCode.PULL_RETRY_IMMEDIATELY

    async with open_local() as (replica, user, _world):
        await user.send("T", b"x")
        assert await PopUser(user, "old", "T").pop()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pull)
            await trio.sleep(1)
            await delete(user, "old", "other")
            await user.send("T", b"y")
        assert replica.parts.counters.by_topic["get_messages"] == {}


async def test_lite_subscriptions_are_limited_by_connection(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "PER_CONNECTION_MAX", 4)
    async with (
        open_local(namesrv=("10.0.9.2:9876",)) as (replica, user, world),
        open_user(world, replica.address, host="10.0.9.2") as other,
    ):
        await create_parent(user)
        assert await subscribe(user, "g", "c1", "ab") == await subscribe(user, "h", "c2", "ab") == 0
        assert await subscribe(user, "h", "c3") == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED
        assert await subscribe(user, "h", "c2", "bc") == 0, "a set of the same size"
        assert await subscribe(other, "h", "c4", "abcd") == 0
        assert await subscribe(other, "h", "c5", origin="10.0.9.3:1") == 0, "a name server relays a client's request"
        assert await subscribe(user, "h", "c6", origin="10.0.9.3:1") == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED
        await delete(user, "g", "none")
        assert await subscribe(user, "h", "c3", "ab") == 0


async def test_no_topic_uses_up_the_schedules_of_the_others(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, limit in {"SCHEDULES_MAX": 3, "SHARED_MAX": 5, "RESERVED": 1}.items():
        monkeypatch.setattr(cron_schedules, name, limit)
    async with open_local() as (_, user, _world):
        for topic, allowed in {"A": 3, "B": 2, "C": 1}.items():
            await create(user, topic, 1)
            assert not any([(await schedule(user, topic, number)).code for number in range(allowed)])
            assert "has reached the limit" in (await schedule(user, topic, allowed)).remark
