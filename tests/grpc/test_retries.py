"""Retry policies and releases for gRPC consumers."""

from __future__ import annotations

import pytest

from tests.broker.helpers.delivery import EXPONENTIAL, configure
from tests.broker.support import messages, open_local
from tests.grpc.clients import consumer_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.settings import respond
from trimq.grpc.status import Code
from trimq.message.retry import Exponential, RetryPolicy

pytestmark = pytest.mark.trio
GROUP = pb.Resource(name="g")


def steps_of(command):
    policy = command.settings.backoff_policy
    return policy.max_attempts, [each.ToMilliseconds() for each in policy.customized_backoff.next]


async def test_the_policy_reaches_a_client_and_so_does_a_change(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "c@1") as consumer:
        await configure(user, retryMaxTimes=4, groupRetryPolicy=EXPONENTIAL)
        stream = await consumer.subscribe()
        await configure(user, retryMaxTimes=-1, groupRetryPolicy={"customizedRetryPolicy": {"next": [200]}})
        for _ in range(2):
            await consumer.request("Heartbeat", pb.HeartbeatRequest(group=GROUP))
        assert [steps_of(each) for each in consumer.messages(stream, pb.TelemetryCommand)] == [
            (5, [1500, 5000]),
            ((1 << 31) - 1, [200]),
        ]


async def test_a_client_that_knows_no_lists_gets_an_exponential_policy():
    said = pb.Settings(user_agent=pb.UserAgent(language=pb.NODE_JS), subscription=pb.Subscription(group=GROUP))
    sent = respond(said, policy=RetryPolicy(delays=Exponential(2, 30, 3))).settings.backoff_policy.exponential_backoff
    assert (sent.initial.seconds, sent.max.seconds, sent.multiplier) == (2, 30, 3)


@pytest.mark.parametrize(
    ("delays", "expected"), [([10], (10_000, 10_000)), ([0.25, 3], (250, 3_000)), (Exponential(2, 30), (2_000, 30_000))]
)
async def test_the_node_client_that_reads_seconds_as_milliseconds_gets_milliseconds(delays, expected):
    """Its ordered consumer waits between attempts by itself, so the broker cannot correct the delay afterwards."""
    agent = pb.UserAgent(language=pb.NODE_JS, version="1.0.8")
    said = pb.Settings(user_agent=agent, subscription=pb.Subscription(group=GROUP))
    sent = respond(said, ordered=True, policy=RetryPolicy(delays=delays)).settings.backoff_policy.exponential_backoff
    assert (sent.initial.seconds, sent.max.seconds) == expected


async def test_a_suspended_message_uses_no_attempt(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "c@1") as consumer:
        await user.send("t", b"x")
        attempts = []
        for suspend in (True, True, False, False):
            _, [message] = await consumer.receive()
            attempts.append(message.system_properties.delivery_attempt)
            request = pb.ChangeInvisibleDurationRequest(
                group=GROUP,
                topic=message.topic,
                receipt_handle=message.system_properties.receipt_handle,
                invisible_duration={"seconds": 1},
                suspend=suspend,
            )
            assert (await consumer.request("ChangeInvisibleDuration", request))[0].status.code == Code.OK
        assert attempts == [1, 1, 1, 2]


async def test_a_dead_letter_has_the_attempts_that_were_made_in_the_client(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "c@1") as consumer:
        await user.send("t", b"x")
        _, [message] = await consumer.receive()
        request = pb.ForwardMessageToDeadLetterQueueRequest(
            group=GROUP,
            topic=message.topic,
            receipt_handle=message.system_properties.receipt_handle,
            delivery_attempt=5,
            max_delivery_attempts=5,
        )
        assert (await consumer.request("ForwardMessageToDeadLetterQueue", request))[0].status.code == Code.OK
        (letter,) = messages(await user.pull("%DLQ%g", 0, 0))
        assert (letter.reconsume_times, letter.properties["__DLQ_REASON"]) == (5, "the last attempt failed")


async def test_messages_held_by_a_client_at_shutdown_use_no_attempt(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "c@1") as consumer:
        for body in (b"done", b"prefetched"):
            await user.send("t", body)
        await consumer.subscribe()
        _, [done, _] = await consumer.receive()
        await consumer.request("NotifyClientTermination", pb.NotifyClientTerminationRequest(group=GROUP))
        assert await consumer.ack(done) == Code.OK
        async with consumer_of(world, replica, "other@2") as other:
            _, found = await other.receive()
        assert [(each.body, each.system_properties.delivery_attempt) for each in found] == [(b"prefetched", 1)]
