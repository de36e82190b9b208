"""Retry and dead-letter topics belong to the consumer group that uses them, whatever their names suggest."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import make, policy, with_accounts
from tests.broker.pop_user import PopUser
from tests.broker.support import START_MS, User, open_user
from trimq.message.batch import BatchElement, encode_batch
from trimq.message.ids import parse_offset_message_id
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio
DENIED = ResponseCode.NO_PERMISSION


@asynccontextmanager
async def consumers(**topics: str) -> AsyncIterator[list[User]]:
    """Yield the admin and, for each group, an account that may read one topic, which holds its own name."""
    (first, one), (second, other) = ((Credentials(name, f"s3cret-of-{name}"), it) for name, it in topics.items())
    async with (
        with_accounts() as (replica, _, admin, _, world),
        open_user(world, replica.address, account=first) as first_user,
        open_user(world, replica.address, account=second) as second_user,
    ):
        for account, topic in ((first, one), (second, other)):
            await make(admin, account, policy(f"Topic:{topic}", "Sub"), policy(f"Group:{account.user}", "Sub"))
            assert (await admin.send(topic, topic.encode())).code == 0
        yield [admin, first_user, second_user]


async def test_a_group_does_not_reach_the_topics_of_a_group_with_a_longer_name(autojump_clock: MockClock) -> None:
    async with consumers(shop="sales", shop_sales="pay") as (admin, shop, other):
        _, position = parse_offset_message_id((await admin.send("pay", b"a salary")).ext["msgId"])
        assert (await shop.pull("sales", 0, 0, group="shop", commit=1)).code == 0
        assert (await shop.pull("%RETRY%shop_sales", 0, 0, group="shop")).code != DENIED, "it is nobody's yet"
        assert (await other.heartbeat("c", "shop_sales", {"pay": "*", "%RETRY%shop_sales": "*"})).code == 0
        for level in ("-1", "1"):
            back = {"offset": str(position), "group": "shop_sales", "delayLevel": level}
            assert (await other.request(Code.CONSUMER_SEND_MSG_BACK, back)).code == 0
        await trio.sleep(3)
        for topic in ("%DLQ%shop_sales", "%RETRY%shop_sales"):
            assert b"a salary" in (await other.pull(topic, 0, 0, group="shop_sales")).body
            assert (await shop.pull(topic, 0, 0, group="shop")).code == DENIED
        popping = PopUser(shop, "shop", "sales")
        assert not await popping.pop(), "its own retry topic has another name"
        assert (await admin.send("sales", b"a sale")).code == 0
        assert len(await popping.pop(invisible_ms=1_000)) == 1
        [again] = await popping.pop(hold_ms=5_000)
        assert (again.body, again.topic, await popping.ack(again)) == (b"a sale", "%RETRY%shop_sales", 0)
        assert (await other.pull("%RETRY%shop+sales", 0, 0, group="shop_sales")).code == DENIED


@pytest.mark.parametrize("seconds", [0, 3])
async def test_a_new_group_does_not_take_over_the_retries_of_a_pop_consumer(
    autojump_clock: MockClock, seconds: int
) -> None:
    async with consumers(shop="sales", shop_sales="pay") as (_, shop, other):
        popping = PopUser(shop, "shop", "sales")
        assert len(await popping.pop(invisible_ms=1_000)) == 1
        await trio.sleep(seconds)
        assert (await other.heartbeat("c", "shop_sales", {"pay": "*"})).code == 0
        assert not (await other.pull("%RETRY%shop_sales", 0, 0, group="shop_sales")).body
        assert (await other.pull("%RETRY%shop+sales", 0, 0, group="TRIMQ_PULL")).code == DENIED
        [again] = await popping.pop(hold_ms=5_000)
        assert (again.topic, await popping.ack(again)) == ("%RETRY%shop_sales", 0)


async def test_two_pop_consumers_do_not_share_a_retry_topic(autojump_clock: MockClock) -> None:
    async with consumers(billing="eu_sales", billing_eu="sales") as (_, billing, billing_eu):
        assert (await billing_eu.pull("sales", 0, 0, group="billing_eu")).code == 0
        first = PopUser(billing, "billing", "eu_sales")
        assert len(await first.pop(invisible_ms=1_000)) == 1
        await trio.sleep(3)
        assert [each.body for each in await PopUser(billing_eu, "billing_eu", "sales").pop()] == [b"sales"]
        assert [each.body for each in await first.pop()] == [b"eu_sales"]


async def test_a_held_pop_does_not_get_the_retries_of_a_group_that_is_created_meanwhile(
    autojump_clock: MockClock,
) -> None:
    async with consumers(shop="sales", shop_sales="pay") as (_, shop, other), trio.open_nursery() as nursery:
        popping = PopUser(shop, "shop", "sales")
        assert await popping.ack((await popping.pop())[0]) == 0

        async def hold() -> None:
            assert not await popping.pop(hold_ms=15_000)

        nursery.start_soon(hold)
        await trio.sleep(1)
        assert (await other.heartbeat("c", "shop_sales", {"pay": "*"})).code == 0
        assert (await other.send("%RETRY%shop_sales", b"a salary")).code == 0


async def test_a_consumer_cannot_forge_a_dead_letter_of_another_topic(autojump_clock: MockClock) -> None:
    async with consumers(shop="sales", other="pay") as (_, shop, _):
        assert (await shop.heartbeat("c", "shop", {"sales": "*"})).code == 0
        for target in ("%RETRY%shop", "%DLQ%shop"):
            assert (await shop.send(target, b"x")).code == 0
            assert (await shop.send(target, b"x", props={"RETRY_TOPIC": "sales"})).code == 0
            assert (await shop.send(target, b"x", props={"RETRY_TOPIC": "pay"})).code == DENIED
            assert (await shop.send(target, b"x", props={"__RETRIED_DLQ": "%DLQ%other"})).code == DENIED
        forged = encode_batch([BatchElement(b"x", b"RETRY_TOPIC\x01pay\x02", 0)])
        assert (await shop.send("%DLQ%shop", forged, batch=True)).code == DENIED


@pytest.mark.parametrize(
    "code",
    [
        Code.GET_CONSUME_STATS,
        Code.QUERY_CONSUME_TIME_SPAN,
        Code.QUERY_CORRECTION_OFFSET,
        Code.QUERY_CONSUMER_OFFSET,
        Code.QUERY_SUBSCRIPTION_BY_CONSUMER,
        Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
    ],
)
async def test_the_state_of_a_group_needs_the_right_on_the_topic_too(autojump_clock: MockClock, code: int) -> None:
    async with consumers(shop="sales", other="pay") as (_, shop, _):
        assert (await shop.pull("sales", 0, 0, group="shop")).code == 0
        group = {"consumerGroup": "shop", "group": "shop", "compareGroup": "shop", "queueId": "0"}
        for topic in ("sales", "pay"):
            assert ((await shop.request(code, {**group, "topic": topic})).code == DENIED) is (topic == "pay")


async def test_the_state_of_a_group_leaves_out_the_topics_that_an_account_may_not_see(
    autojump_clock: MockClock,
) -> None:
    async with consumers(shop="sales", other="pay") as (admin, shop, _):
        for topic in ("sales", "pay"):
            assert (await admin.pull(topic, 0, 0, group="shop", commit=1)).code == 0
        await trio.sleep(10)
        fields = {"consumerGroup": "shop", "group": "shop", "timestamp": str(START_MS + 9_000)}
        for code in (Code.GET_CONSUME_STATS, Code.QUERY_TOPICS_BY_CONSUMER, Code.QUERY_PAST_OFFSETS):
            assert b"pay" in (await admin.request(code, fields)).body
            shown = (await shop.request(code, fields)).body
            assert (b"sales" in shown, b"pay" in shown) == (True, False), code
        assert (await shop.request(Code.GET_CONSUME_STATS, {**fields, "topicList": "sales;pay"})).code == DENIED


async def test_no_wildcard_reaches_the_quarantine(autojump_clock: MockClock) -> None:
    account = Credentials("wide", "s3cret-of-wide")
    async with (
        with_accounts() as (replica, _, admin, _, world),
        open_user(world, replica.address, account=account) as wide,
    ):
        await make(admin, account, policy("Topic:*", "Pub", "Sub"), policy("Group:*", "Sub"))
        for topic in ("%DLQ%TRIMQ_QUARANTINE", "%RETRY%TRIMQ_QUARANTINE"):
            assert (await wide.pull(topic, 0, 0)).code == DENIED
            assert (await wide.send(topic, b"x")).code == DENIED
