"""The delivery state table for RocketMQ's remoting clients: attempt counts, backoff and dead-lettering."""

from __future__ import annotations

import json

import pytest
import trio

from tests.broker.helpers.delivery import EXPONENTIAL, configure
from tests.broker.helpers.pop import create
from tests.broker.pop_user import PopUser
from tests.broker.support import drained, messages, open_local
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.send import SendBackHeader

pytestmark = pytest.mark.trio

LIST = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1500, 5000]}}


async def policy_of(user):
    return json.loads((await user.request(RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": "g"})).body).get(
        "groupRetryPolicy"
    )


async def send_back(user, message):
    """Send a message back as RocketMQ's push consumer does by default."""
    header = SendBackHeader(offset=message.position, group="g", delay_level=0, max_reconsume_times=16)
    assert (await user.request(RequestCode.CONSUMER_SEND_MSG_BACK, header.to_ext())).code == 0


@pytest.mark.parametrize(
    ("policy", "timers", "waits"),
    [(LIST, True, [1.5, 5, 5]), (EXPONENTIAL, True, [1.5, 5, 5]), (LIST, False, [5, 5, 5])],
    ids=["list", "exponential", "delay levels only"],
)
async def test_a_push_consumers_retries_follow_the_groups_policy(autojump_clock, policy, timers, waits):
    async with open_local(timers=timers) as (_, user, _):
        assert (await configure(user, retryMaxTimes=3, groupRetryPolicy=policy)).code == 0
        await user.send("T", b"x")
        (message,) = messages(await user.pull("T", 0, 0))
        for offset, wait in enumerate(waits):
            await send_back(user, message)
            await trio.sleep(wait - 0.1)
            assert messages(await user.pull("%RETRY%g", 0, offset)) == []
            await trio.sleep(0.2)
            (message,) = messages(await user.pull("%RETRY%g", 0, offset))
        await send_back(user, message)
        (letter,) = await drained(user, "%DLQ%g", 0, 1)
        assert (letter.reconsume_times, letter.properties["__DLQ_REASON"]) == (4, "the last attempt failed")


async def test_a_policy_stays_until_a_request_names_another(autojump_clock):
    async with open_local() as (_, user, _):
        await configure(user, groupRetryPolicy=EXPONENTIAL)
        await configure(user, retryMaxTimes=5)
        assert await policy_of(user) == EXPONENTIAL
        for wrong in (
            {"type": "LINEAR"},
            {"customizedRetryPolicy": {"next": [-1]}},
            {**EXPONENTIAL, "type": "CUSTOMIZED"},
        ):
            refusal = await configure(user, groupRetryPolicy=wrong)
            assert (refusal.code, "retry policy" in refusal.remark) == (ResponseCode.INVALID_PARAMETER, True)
        assert await policy_of(user) == EXPONENTIAL
        await configure(user, groupRetryPolicy={"type": "CUSTOMIZED"})
        assert await policy_of(user) is None


async def test_without_retry_queues_a_failed_message_is_a_dead_letter(autojump_clock):
    async with open_local() as (_, user, _):
        await configure(user, retryQueueNums=0)
        await user.send("T", b"x")
        await send_back(user, *messages(await user.pull("T", 0, 0)))
        assert [each.body for each in messages(await user.pull("%DLQ%g", 0, 0))] == [b"x"]


@pytest.mark.parametrize("count", [1, 32])
async def test_an_ordered_queue_goes_on_after_the_last_attempt_of_its_first_message(autojump_clock, count):
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        await configure(user, retryMaxTimes=2)
        for body in (b"poison", b"next"):
            await user.send("T", body)
        consumer, firsts = PopUser(user, "g", "T"), []
        for _ in range(4):
            first = (await consumer.pop(count, invisible_ms=1_000, hold_ms=5_000, order=True))[0]
            firsts.append((first.body, first.count))
        assert firsts == [(b"poison", 0), (b"poison", 1), (b"poison", 2), (b"next", 0)]
        (letter,) = messages(await user.pull("%DLQ%g", 0, 0))
        assert (letter.body, letter.reconsume_times, letter.properties["RETRY_TOPIC"]) == (b"poison", 3, "T")
        assert letter.properties["__DLQ_REASON"] == "the last attempt was not acknowledged"


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_pop_gets_the_retries_from_when_its_group_pulled(autojump_clock, ordered):
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        await configure(user)
        await user.send("T", b"x")
        await send_back(user, *messages(await user.pull("T", 0, 0)))
        consumer = PopUser(user, "g", "T")
        (again,) = await consumer.pop(hold_ms=20_000, exp="other", order=ordered)
        assert (again.body, again.message.topic, again.message.reconsume_times) == (b"x", "T", 1)
        assert await consumer.ack(again) == 0
        assert await consumer.pop(hold_ms=20_000, exp="other", order=ordered) == []


async def test_a_pop_leaves_the_groups_retries_to_members_that_pull(autojump_clock):
    async with open_local() as (_, user, _):
        await create(user, "T", 1)
        await user.heartbeat("c", "g", {"T": "*", "%RETRY%g": "*"})
        await user.send("T", b"x")
        await send_back(user, *messages(await user.pull("T", 0, 0)))
        assert await PopUser(user, "g", "T").pop(hold_ms=20_000, init_mode=1, exp="other") == []
        assert [each.body for each in messages(await user.pull("%RETRY%g", 0, 0))] == [b"x"]
