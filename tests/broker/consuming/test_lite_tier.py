"""While the tier is unavailable, only the lite topics with a message in it wait, and they keep their order."""

from functools import partial

import pytest
import trio

import broker.factories
import trimq.sim.cluster
from broker.env import Env
from broker.server.request import Refused
from broker.store.message_store import StoreConfig
from broker.topics.queue import LocalQueue
from tests.broker.helpers.tiering import BODIES
from tests.store.helpers.tier import Objects
from trimq import Start
from trimq.errors import TrimqError
from trimq.sim import SimSettings, simulate
from trimq.wire.codes import ResponseCode

TIER = {"tier": "/tier", "tier_local_bytes": 0, "admin_allow": (trimq.sim.cluster.CLIENT_IP,)}
SETTINGS = SimSettings(nodes=1, beat_ms=500, election_ms=2_000, segment_bytes=1 << 20, broker=TIER)
one_node = simulate(seeds=1, settings=SETTINGS)


@pytest.fixture
def tier(monkeypatch):
    objects = Objects()
    monkeypatch.setattr(trimq.sim.cluster, "Env", lambda **fields: Env(open_tier=lambda _: objects, **fields))
    monkeypatch.setattr(broker.factories, "StoreConfig", partial(StoreConfig, recent_bytes=1 << 20))
    return objects


async def send(mq, *bodies):
    """Send each body to the lite topic named by its first letter."""
    for body in bodies:
        await mq.send("chats", body, lite_topic=body[0])


async def fill(mq, count):
    for body in BODIES[:count]:
        await mq.send("bulk", body)
    await trio.sleep(3)


async def drain(chats, wait=3):
    bodies = []
    while messages := await chats.receive(wait=wait):
        for message in messages:
            bodies.append(message.text)
            await message.ack()
    return bodies


async def restart(sim):
    await sim.nodes[0].kill()
    await sim.nodes[0].start()
    assert await sim.until(lambda: sim.leader("broker-a"), 60)
    await trio.sleep(2)


async def move_to_tier(sim, queues, *, seen):
    """Leave `a1` in the tier, and `b1` behind it on the disk."""
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", queues=queues, lite=True)
        await mq.admin.create_topic("bulk", queues=1)
        await fill(mq, 1)  # the start of a segment stays on the disk
        await send(mq, "a1")
        await fill(mq, 24)
        await send(mq, "b1")
        if seen:
            async with mq.lite("chats", group="web", lite_topics="other") as chats:
                assert await drain(chats) == []
    await restart(sim)


@pytest.mark.parametrize("fault", ["away", "hangs"])
@one_node
async def test_a_new_leader_knows_which_lite_topic_is_in_the_tier(sim, tier, fault):
    await move_to_tier(sim, queues=1, seen=True)
    tier.fault = fault
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=["a", "b"]) as chats:
        await send(mq, "a2", "b2")
        assert await drain(chats, wait=12) == ["b1", "b2"]
        await chats.subscribe("z", start=Start.LAST)
        with pytest.raises(TrimqError, match="cannot read all messages"):
            await chats.subscribe("a", start=Start.LAST)
        tier.fault = ""
        assert await drain(chats, wait=12) == ["a1", "a2"]


@pytest.mark.parametrize("skip", [False, True])
@one_node
async def test_a_lite_topic_whose_first_message_has_moved_to_the_tier_waits_alone(sim, tier, skip):
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", queues=1, lite=True)
        await mq.admin.create_topic("bulk", queues=1)
        await fill(mq, 1)
        async with mq.lite("chats", group="web", lite_topics="b") as chats:
            await send(mq, "a1")
            assert await drain(chats) == []
            await fill(mq, 24)
            tier.fault = "away"
            await chats.subscribe("a")
            await send(mq, "a2", "b1", "b2")
            assert await drain(chats, wait=12) == ["b1", "b2"]
            if skip:
                await chats.subscribe("a", start=Start.LAST)
                await send(mq, "a3")
            else:
                tier.fault = ""
            assert await drain(chats, wait=12) == (["a3"] if skip else ["a1", "a2"])


@one_node
async def test_an_unknown_message_in_the_tier_holds_up_only_its_queue(sim, tier):
    await move_to_tier(sim, queues=2, seen=False)
    tier.fault = "away"
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics="*") as chats:
        receipts = {name: await mq.send("chats", f"{name}2", lite_topic=name) for name in "acdefgh"}
        free = [f"{name}2" for name, receipt in receipts.items() if receipt.queue != receipts["a"].queue]
        during = await drain(chats)
        assert free and set(during) - {"b1"} == set(free)  # noqa: PT018
        with pytest.raises(TrimqError):
            await chats.subscribe("a", start=Start.LAST)
        tier.fault = ""
        after = await drain(chats, wait=12)
    assert [body for body in after if body[0] == "a"] == ["a1", "a2"]
    assert len(during + after) == 9


@one_node
async def test_a_message_that_an_extension_rejects_after_a_read_from_disk_ends_the_pop(sim, tier, monkeypatch, caplog):
    async def reject(*_):
        reads.append(trio.current_time())
        await trio.sleep(0.001)
        raise Refused(ResponseCode.NO_PERMISSION, "rejected by an extension")

    reads = []
    async with sim.client() as mq:
        await mq.admin.create_topic("chats", queues=1, lite=True)
        await send(mq, "a1")
        monkeypatch.setattr(LocalQueue, "_read", lambda *_: None)
        monkeypatch.setattr(LocalQueue, "_fetch", reject)
        async with mq.lite("chats", group="web", lite_topics="a") as chats:
            assert await drain(chats) == []
    assert 0 < len(reads) < 20
    assert "pop rejected" in caplog.text


@one_node
async def test_a_lite_topic_continues_once_its_unreadable_message_is_skipped(sim, tier):
    await move_to_tier(sim, queues=1, seen=True)
    tier.fault = "away"
    async with sim.client() as mq, mq.lite("chats", group="web", lite_topics=["a", "b"]) as chats:
        assert await drain(chats) == ["b1"]
        with pytest.raises(TrimqError, match="cannot read all messages"):
            await chats.subscribe("b", start=Start.FIRST)
        await mq.admin.skip("web", "chats")
        await send(mq, "a2")
        assert await drain(chats, wait=12) == ["a2"]
