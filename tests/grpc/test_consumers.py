"""The leases of gRPC consumers, over time and when a server stops, with an in-memory broker in virtual time."""

from __future__ import annotations

import gc
from collections import Counter

import pytest
import trio

from broker.consuming.pop.subscription import PopWait
from broker.grpc import renewal
from broker.metadata.clients import SILENCE_S
from broker.server.metrics import SAMPLE_S
from tests.broker.helpers.transactions import send_half
from tests.broker.support import World, open_local
from tests.grpc.clients import Consumer, consumer_of
from trimq.grpc import calls
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import NODE, Exchange, GrpcClient
from trimq.grpc.status import Code
from trimq.wire.body.heartbeat import ConsumerIdList
from trimq.wire.codes import RequestCode, ResponseCode

pytestmark = pytest.mark.trio


async def test_a_slow_handler_keeps_its_message_while_its_client_is_there(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "slow@1") as slow:
        await user.send("t", b"work")
        await slow.subscribe()
        _, [message] = await slow.receive()
        async with consumer_of(world, replica, "other@2") as other:
            for _ in range(30):  # ten minutes of polls
                await slow.heartbeat()
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])
            assert await slow.ack(message) == Code.OK
            assert await slow.ack(message) == Code.OK
            for _ in range(6):
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])


async def test_groups_that_get_a_message_at_the_same_moment_are_renewed_separately(autojump_clock):
    async with (
        open_local() as (replica, user, world),
        consumer_of(world, replica, "slow@1") as slow,
        consumer_of(world, replica, "fast@2") as fast,
    ):
        fast.group = "h"
        await user.send("t", b"first")
        for consumer in (slow, fast):
            await consumer.subscribe()
            await consumer.ack(*(await consumer.receive())[1])

        async def receive(consumer):
            _, [got[consumer]] = await consumer.receive()

        got = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive, slow)
            nursery.start_soon(receive, fast)
            await trio.sleep(1)
            await user.send("t", b"work")
        assert await fast.ack(got[fast]) == Code.OK
        for _ in range(5):
            await slow.heartbeat()
            assert await slow.receive() == (Code.MESSAGE_NOT_FOUND, [])


async def test_the_message_of_a_client_that_is_gone_comes_again_within_the_minute(autojump_clock):
    async with open_local() as (replica, user, world):
        await user.send("t", b"work")
        async with consumer_of(world, replica, "gone@1") as gone:
            await gone.subscribe()
            _, [first] = await gone.receive()
            assert first.system_properties.delivery_attempt == 1
        async with consumer_of(world, replica, "other@2") as other:
            found = []
            for _ in range(4):
                found += (await other.receive())[1]
            assert [(each.body, each.system_properties.delivery_attempt) for each in found] == [(b"work", 2)]


async def test_a_handler_that_hangs_does_not_keep_its_message_for_ever(autojump_clock, monkeypatch):
    monkeypatch.setattr(renewal, "LONGEST_S", 300.0)
    async with open_local() as (replica, user, world), consumer_of(world, replica, "hangs@1") as hangs:
        await user.send("t", b"work")
        await hangs.subscribe()
        await hangs.receive()
        begun = trio.current_time()
        async with consumer_of(world, replica, "other@2") as other:
            while not (await other.receive())[1]:
                await hangs.heartbeat()
        assert 300 <= trio.current_time() - begun <= 300 + renewal.LEASE_MS / 1000 + renewal.EVERY_S


async def test_a_frozen_client_loses_its_message_with_its_membership(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "frozen@1") as frozen:
        await user.send("t", b"work")
        await frozen.subscribe()
        await frozen.receive()
        begun = trio.current_time()
        async with consumer_of(world, replica, "other@2") as other:
            with trio.fail_after(SILENCE_S + SAMPLE_S + renewal.LEASE_MS / 1000 + 5):
                while not (await other.receive())[1]:
                    pass
        assert trio.current_time() - begun > SILENCE_S


async def test_a_client_whose_heartbeats_go_to_another_replica_keeps_its_message(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "moved@1") as moved:
        await user.send("t", b"work")
        await moved.subscribe()
        _, [message] = await moved.receive()
        async with consumer_of(world, replica, "other@2") as other, trio.open_nursery() as nursery:
            nursery.start_soon(moved.closed)  # it only reads, which answers pings
            with trio.move_on_after(3 * SILENCE_S):
                while True:
                    assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])
            nursery.cancel_scope.cancel()
        assert await moved.ack(message) == Code.OK


async def test_renewal_resumes_for_a_client_that_is_a_member_again(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "paused@1") as paused:
        await user.send("t", b"work")
        await paused.subscribe()
        _, [message] = await paused.receive()
        await trio.sleep(SILENCE_S + SAMPLE_S + renewal.EVERY_S)
        async with consumer_of(world, replica, "other@2") as other:
            for _ in range(6):
                await paused.heartbeat()
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])
        assert await paused.ack(message) == Code.OK


async def members_of(user):
    response = await user.request(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})
    return ConsumerIdList.from_json(response.body).consumerIdList if response.code == ResponseCode.SUCCESS else []


@pytest.mark.parametrize("strict", [False, True])
async def test_a_consumer_is_a_member_before_it_sends_its_settings_again(autojump_clock, caplog, strict):
    """After a broker's restart, the Go client sends heartbeats for minutes before it opens a new stream."""
    async with (
        open_local(strict_subscription=strict) as (replica, user, world),
        consumer_of(world, replica, "go@1") as running,
        consumer_of(world, replica, "new@2") as new,
    ):
        await user.send("t", b"work")
        assert await running.heartbeat() == Code.OK
        await user.heartbeat("push@3", "g", {"t": "*", "%RETRY%g": "*"})
        await new.subscribe()
        assert [await running.heartbeat(), await new.heartbeat()] == [Code.OK, Code.OK]
        assert await members_of(user) == ["go@1", "new@2", "push@3"]
        assert "different subscriptions" not in caplog.text


async def test_a_heartbeat_that_follows_the_termination_notice_does_not_register_the_client_again(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as consumer:
        await consumer.subscribe()
        await consumer.heartbeat()
        await consumer.request("NotifyClientTermination", pb.NotifyClientTerminationRequest(group={"name": "g"}))
        await consumer.heartbeat()
        assert await members_of(user) == []


async def test_polls_and_streams_end_gracefully_when_the_server_stops(autojump_clock):
    async with open_local() as (replica, user, world):
        await user.send("t", b"makes the topic")
        host, _, port = replica.address.partition(":")
        client = Consumer(await world.at("10.0.9.1").connect(host, int(port)), "waits@1")
        telemetry = await client.subscribe()
        await client.receive()
        polls = [client.poll() for _ in range(100)]
        await client.flush()
    for each in polls:
        assert await client.polled(each) == (Code.MESSAGE_NOT_FOUND, [])
    assert (await client.ended(telemetry))["grpc-status"] == "0"


async def test_polls_that_their_client_gave_up_leave_nothing_behind(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "hasty@1") as hasty:
        await user.send("t", b"makes the topic")
        await hasty.subscribe()
        await hasty.receive()
        for _ in range(200):
            given_up = hasty.poll()
            await hasty.flush()
            hasty.http.reset_stream(given_up)
            await hasty.flush()
        assert await hasty.receive() == (Code.MESSAGE_NOT_FOUND, [])
        gc.collect()
        left = Counter(type(each).__name__ for each in gc.get_objects() if isinstance(each, Exchange | PopWait))
        assert left["Exchange"] < 10 and left["PopWait"] < 10  # noqa: PT018


@pytest.mark.parametrize(("wanted", "other"), [("Aa", "BB"), ("x" * 16_384, "x" * 16_383)], ids=["same hash", "long"])
async def test_a_filter_lets_its_tag_through_and_no_other(autojump_clock, wanted, other):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as consumer:
        for tag in (other, wanted, other):
            await user.send("t", b"work", props={"TAGS": tag})
        only = {"type": pb.TAG, "expression": wanted}
        _, [message] = await consumer.receive(filter_expression=only)
        assert message.system_properties.tag == wanted
        assert await consumer.ack(message) == Code.OK
        for _ in range(5):
            assert await consumer.receive(filter_expression=only) == (Code.MESSAGE_NOT_FOUND, [])


async def test_a_property_that_fits_no_field_does_not_keep_a_message_back(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as consumer:
        await user.send("t", b"work", props={"_SYS_MSG_PRIORITY_": "9" * 12, "TIMER_OUT_MS": "²"})
        _, [message] = await consumer.receive()
        assert message.body == b"work"


async def test_an_invisible_time_over_the_limit_has_its_own_code(autojump_clock):
    async with open_local() as (replica, _, world), consumer_of(world, replica, "me@1") as consumer:
        request = pb.ReceiveMessageRequest(invisible_duration={"seconds": 12 * 3600 + 1})
        [response] = await consumer.request("ReceiveMessage", request)
        assert response.status.code == Code.ILLEGAL_INVISIBLE_TIME


@pytest.mark.parametrize(("level", "code"), [(6, Code.TOO_MANY_REQUESTS), (7, Code.OK)])
async def test_an_acknowledgement_waits_for_a_renewal_only_if_an_earlier_release_may_lead(autojump_clock, level, code):
    async with (
        open_local(max_feature_level=level) as (replica, user, world),
        consumer_of(world, replica, "me@1") as consumer,
    ):
        await user.send("t", b"work")
        await consumer.subscribe()
        _, [message] = await consumer.receive()
        with pytest.MonkeyPatch.context() as patch:
            held = []
            patch.setattr(GrpcClient, "send", lambda *response: held.append(response))
            await trio.sleep(2 * renewal.EVERY_S + 1)
        assert await consumer.ack(message) == code
        [response] = held
        GrpcClient.send(*response)
        assert await consumer.ack(message) == Code.OK
        for _ in range(6):
            assert await consumer.receive() == (Code.MESSAGE_NOT_FOUND, [])


async def test_a_renewed_message_is_acknowledged_after_a_restart(autojump_clock):
    world = World()
    async with open_local(world) as (replica, user, _), consumer_of(world, replica, "slow@1") as slow:
        await user.send("t", b"work")
        await slow.subscribe()
        _, [message] = await slow.receive()
        await trio.sleep(3 * renewal.EVERY_S)
    async with open_local(world) as (replica, _, _), consumer_of(world, replica, "slow@1") as slow:
        assert await slow.ack(message) == Code.OK
        for _ in range(6):
            assert await slow.receive() == (Code.MESSAGE_NOT_FOUND, [])


async def test_retries_of_a_nodejs_push_consumer_back_off(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as consumer:
        consumer.about["x_mq_language"] = NODE
        await user.send("t", b"work")
        _, [message] = await consumer.receive()
        for seconds in (1, 5, 10):
            request = pb.ChangeInvisibleDurationRequest(
                group={"name": "g"},
                topic=message.topic,
                receipt_handle=message.system_properties.receipt_handle,
                invisible_duration={"nanos": 2_000_000},
            )
            began = trio.current_time()
            await consumer.request("ChangeInvisibleDuration", request)
            _, [message] = await consumer.receive()
            assert trio.current_time() - began == pytest.approx(seconds, abs=1.5)


async def test_a_producer_without_a_stream_uses_up_no_checks(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "me@1") as producer:
        declared = pb.TelemetryCommand(settings={"publishing": {"topics": [{"name": "t"}]}})
        await producer.ended(producer.call("Telemetry", declared.SerializeToString(), **producer.about))
        await send_half(user, "t", b"paid", group="t")
        for _ in range(10):
            await producer.request("Heartbeat", pb.HeartbeatRequest())
            await trio.sleep(10)
        assert replica.state.transactions.open[0].checks == 0
        [response] = await producer.request("NotifyClientTermination", pb.NotifyClientTerminationRequest())
        assert response.status.code == Code.OK


async def test_clients_per_connection_are_limited(autojump_clock, monkeypatch):
    monkeypatch.setattr(calls, "CLIENTS_MAX", 2)
    async with open_local() as (replica, _, world), consumer_of(world, replica, "first") as shared:

        async def beat(name):
            shared.about["x_mq_client_id"] = name
            [response] = await shared.request("Heartbeat", pb.HeartbeatRequest())
            return response.status.code

        await shared.subscribe()
        assert [await beat(name) for name in "abc"] == [Code.OK] * 3
        await shared.subscribe()
        assert [await beat(name) for name in ("d", "first")] == [Code.TOO_MANY_REQUESTS, Code.OK]


async def test_a_message_is_not_received_after_its_time_to_live(autojump_clock):
    async with open_local() as (replica, user, world), consumer_of(world, replica, "late@1") as late:
        for seconds in (1, 60):
            expires = replica.store.clock.wall_ms() + seconds * 1000
            await user.send("t", b"%d" % seconds, props={"TIMER_EXPIRE_MS": str(expires)})
        await trio.sleep(2)
        await late.subscribe()
        assert [each.body for each in (await late.receive())[1]] == [b"60"]
        assert await late.receive() == (Code.MESSAGE_NOT_FOUND, [])
        assert replica.parts.counters.expired_messages == 1


async def test_auto_renew_wins_over_an_invisible_time(autojump_clock):
    """The C++ push consumer sends both."""
    async with open_local() as (replica, user, world), consumer_of(world, replica, "slow@1") as slow:
        await user.send("t", b"work")
        await slow.subscribe()
        _, [message] = await slow.receive(invisible_duration={"seconds": 30})
        async with consumer_of(world, replica, "other@2") as other:
            for _ in range(6):
                assert await other.receive() == (Code.MESSAGE_NOT_FOUND, [])
        assert await slow.ack(message) == Code.OK
