"""The quotas on kept bytes and on idempotency keys."""

import random
from contextlib import suppress
from datetime import timedelta

import pytest
import trio

from broker.admin.quotas import quota_metrics
from tests.auth.helpers.quotas import RIGHTS, with_quotas
from tests.client.helpers.outages import restart_with
from tests.spec.deployment import SECRET
from trimq import Message, Start
from trimq.errors import Denied, TrimqError

LIMIT, SIZE = 20_000, 2_000
BODY = random.Random(1).randbytes(SIZE)


async def used(mq, quota):
    await trio.sleep(1.5)
    return sum(use.used for use in await mq.admin.quotas("shop") if use.quota == quota)


async def fill(mq, topic="kept"):
    """Send until the quota refuses, and return the number of stored messages."""
    for stored in range(100):
        try:
            await mq.send(topic, BODY)
        except Denied as refusal:
            assert refusal.reason == "over_quota"  # noqa: PT017
            return stored
        await trio.sleep(0.01)
    raise AssertionError("nothing was refused")


def message(**fields):
    return Message(topic="kept", body=b"x", **fields)


SENDS = {
    "plain": lambda mq: mq.send(message()),
    "delayed": lambda mq: mq.send(message(delay=timedelta(hours=1))),
    "with a key": lambda mq: mq.send(message(idempotency_key="new")),
    "batch": lambda mq: mq.send_batch([message(), message()]),
    "atomic": lambda mq: mq.send_atomic([Message(topic="jobs", body=b"x"), message()]),
}


@with_quotas(nodes=3, kept_bytes=LIMIT)
async def test_every_send_to_a_full_topic_is_refused_also_after_a_failover_and_no_other(cluster, root, shop):
    for topic in "kept", "second":
        await shop.admin.create_topic(topic, until_done=True, queues=2)
    await shop.admin.create_topic("plain")
    await root.admin.create_topic("roots", until_done=True)
    await shop.send("kept", "x", idempotency_key="first")
    assert 8 <= await fill(shop) <= LIMIT // SIZE
    await cluster.sim.leader("broker-a").kill()
    await trio.sleep(10)
    before = await used(shop, "kept_bytes")
    for client in shop, root:
        async with client.producer() as producer:
            for send in SENDS.values():
                with pytest.raises(Denied, match=r"quota of 20000 kept_bytes: let consumers .* shop --kept-bytes"):
                    await send(producer)
    assert await fill(shop, "second") == 0
    assert (await shop.send("kept", "x", idempotency_key="first")).duplicate
    for topic in "plain", "roots", "jobs":
        await shop.send(topic, BODY)
    assert LIMIT <= await used(shop, "kept_bytes") == before < LIMIT + 2 * SIZE
    assert any(use.refused for use in await shop.admin.quotas("shop") if use.quota == "kept_bytes")


async def acknowledge(root, shop, jobs):
    for job in jobs:
        await job.ack()


REMEDIES = {
    "acknowledge": acknowledge,
    "purge": lambda root, shop, jobs: root.admin.purge_topic("kept"),
    "raise": lambda root, shop, jobs: root.admin.set_quotas("shop", {"kept_bytes": 2 * LIMIT}),
    "remove": lambda root, shop, jobs: root.admin.set_quotas("shop", {"kept_bytes": None}),
}


@pytest.mark.parametrize("remedy", REMEDIES)
def test_running_messages_count_and_sends_resume(remedy):
    @with_quotas(kept_bytes=LIMIT)
    async def scenario(cluster, root, shop):
        await shop.admin.create_topic("kept", until_done=True, queues=1)
        stored = await fill(shop)
        async with shop.pop("kept", group="g", start=Start.FIRST) as consumer:
            jobs = [await anext(consumer) for _ in range(stored)]
            assert await used(shop, "kept_bytes") >= LIMIT
            await REMEDIES[remedy](root, shop, jobs)
            await trio.sleep(1.5)
            await shop.send("kept", "x")

    scenario()


@pytest.mark.parametrize("mode", ["pop", "subscribe"])
@pytest.mark.parametrize("outcome", ["retry", "dead_letter"])
def test_failed_messages_are_stored_and_count(mode, outcome):
    @with_quotas(kept_bytes=LIMIT)
    async def scenario(cluster, root, shop):
        await shop.admin.create_topic("kept", until_done=True, queues=1)
        stored = await fill(shop)
        async with getattr(shop, mode)("kept", group="g", start=Start.FIRST) as consumer:
            for _ in range(stored):
                await getattr(await anext(consumer), outcome)()
        await trio.sleep(30)
        assert LIMIT <= await used(shop, "kept_bytes") < 1.5 * LIMIT
        assert await fill(shop) == 0

    scenario()


@with_quotas(kept_bytes=LIMIT)
async def test_a_full_topic_still_takes_a_schedule_and_a_redrive(cluster, root, shop):
    await shop.admin.create_topic("kept", until_done=True, queues=1)
    stored = await fill(shop)
    async with shop.pop("kept", group="g", start=Start.FIRST) as consumer:
        for _ in range(stored):
            await (await anext(consumer)).dead_letter()
        await trio.sleep(2)
        await shop.admin.set_schedule(message(), "yearly", "0 0 1 1 *")
        async with root.admin.dead_letters("g") as letters:
            assert [done.ok async for done in letters.redrive()] == [True] * stored
        with trio.fail_after(60):
            await acknowledge(root, shop, [await anext(consumer) for _ in range(stored)])
    assert await used(shop, "kept_bytes") == 0


@with_quotas(nodes=3, idempotency_keys=5)
async def test_keys_count_for_their_sender_until_they_go_also_after_a_failover(cluster, root, shop):
    await shop.admin.create_topic("kept")
    await root.admin.create_account("bank", secret=SECRET, rights=RIGHTS)
    async with shop.producer() as producer:
        await producer.send_batch([message(idempotency_key="batch"), message(), message()])
        with pytest.raises(Denied, match=r"quota of 5 idempotency_keys: wait .* --idempotency-keys"):
            await producer.send_batch([message(idempotency_key="too many"), message(), message()])
    for key in "ab":
        await shop.send("jobs", "x", idempotency_key=key)
    await cluster.sim.leader("broker-a").kill()
    with pytest.raises(Denied, match="idempotency_keys"):
        await shop.send("jobs", "x", idempotency_key="c")
    assert (await shop.send("jobs", "x", idempotency_key="a")).duplicate
    async with cluster.connect("bank") as bank:
        await bank.send("kept", "x", idempotency_key="c")
    assert await used(shop, "idempotency_keys") == 5
    await root.admin.delete_topic("kept")
    assert await used(shop, "idempotency_keys") == 2


@with_quotas(idempotency_keys=3)
async def test_concurrent_keys_do_not_exceed_the_quota_and_expire(cluster, root, shop):
    async def send(key):
        try:
            await shop.send("jobs", "x", idempotency_key=key)
        except Denied:
            refused.append(key)

    refused = []
    await root.admin.update_topic("jobs", attributes="+idempotency.window=10s")
    async with trio.open_nursery() as nursery:
        for key in "abcdefgh":
            nursery.start_soon(send, key)
    assert len(refused) == 5
    await trio.sleep(12)
    assert await used(shop, "idempotency_keys") == 0


@with_quotas()
async def test_the_command_sets_them_and_the_metrics_show_them(cluster, root, shop):
    assert (await cluster.command("account", "quota", "shop", "--kept-bytes", "1GiB", "--idempotency-keys", "7")).ok
    await shop.send("jobs", "x", idempotency_key="a")
    replica = cluster.sim.leader("broker-a").replicas()[0]
    limits, uses, _ = await quota_metrics(replica.state, replica.parts.access.throttle)
    assert {labels["quota"]: value for labels, value in limits.samples} == {
        "kept_bytes": 1 << 30,
        "idempotency_keys": 7,
    }
    assert {labels["quota"]: value for labels, value in uses.samples} == {"kept_bytes": 0, "idempotency_keys": 1}


@with_quotas(config={"max_feature_level": 7}, topics=1)
async def test_they_are_refused_below_level_8(cluster, root, shop):
    for quota in "kept_bytes", "idempotency_keys":
        with pytest.raises(TrimqError, match=rf"\({quota}\) need feature level 8"):
            await root.admin.set_quotas("shop", {quota: 5})


@with_quotas(replica_groups=2)
async def test_they_reach_a_replica_group_that_was_down(cluster, root, shop):
    limits = {"topics": 1, "kept_bytes": LIMIT, "idempotency_keys": 7}
    await restart_with(cluster.sim, "broker-a")
    with suppress(TrimqError):  # it is not confirmed everywhere
        await root.admin.set_quotas("shop", limits)
    await restart_with(cluster.sim, "broker-a", "broker-b")
    await trio.sleep(60)
    uses = [use for use in await root.admin.quotas("shop") if use.broker == "broker-b" and use.limit]
    assert {use.quota: use.limit for use in uses} == limits
