"""Many leases of push consumers are renewed and released without stalling the broker."""

from __future__ import annotations

import pytest
import trio

from broker.grpc import renewal
from tests.broker.support import open_local
from tests.grpc.clients import consumer_of
from tests.support.calls import longest_stall
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code

pytestmark = [pytest.mark.trio, pytest.mark.slow]


async def receive_all(consumer, **fields):
    found = []
    while messages := (await consumer.receive(long_polling_timeout={"seconds": 0}, **fields))[1]:
        found += messages
    return found


async def stalls_with(count):
    """Return the longest stalls while this many leases are renewed, and while they are released."""
    async with open_local() as (replica, user, world), consumer_of(world, replica, "c@1") as consumer:
        for _ in range(count):
            await user.send("t", b"prefetched")
        await consumer.subscribe()
        assert len(await receive_all(consumer)) == count
        with longest_stall() as renewing:
            await trio.sleep(2 * renewal.EVERY_S + 1)
        with longest_stall() as releasing:
            request = pb.NotifyClientTerminationRequest(group={"name": "g"})
            [response] = await consumer.request("NotifyClientTermination", request)
        assert response.status.code == Code.OK
        await trio.sleep(renewal.GRACE_MS / 1000 + 1)
        async with consumer_of(world, replica, "other@2") as other:
            assert [each.system_properties.delivery_attempt for each in await receive_all(other)] == [1] * count
    return renewing.calls, releasing.calls


@pytest.mark.long
async def test_leases_are_renewed_and_released_in_slices(autojump_clock):
    assert max(await stalls_with(600)) < 70_000  # each lease takes about 360 calls


async def test_the_release_continues_after_its_client_has_disconnected(autojump_clock):
    async with open_local() as (replica, user, world):
        for _ in range(300):
            await user.send("t", b"prefetched")
        async with consumer_of(world, replica, "c@1") as consumer:
            await consumer.subscribe()
            await receive_all(consumer)
            request = pb.NotifyClientTerminationRequest(group={"name": "g"})
            consumer.call("NotifyClientTermination", request.SerializeToString(), **consumer.about)
            await consumer.flush()
        await trio.sleep(renewal.GRACE_MS / 1000 + 1)
        async with consumer_of(world, replica, "other@2") as other:
            assert [each.system_properties.delivery_attempt for each in await receive_all(other)] == [1] * 300
