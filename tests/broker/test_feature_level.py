"""The newest feature level rises by itself, but only when every replica supports it."""

import logging
from dataclasses import replace
from functools import partial

import pytest
import trio

from broker.metadata.ops import TopicPut
from trimq.sim import SimSettings, run_simulation, simulate

HELD = {"max_feature_level": 6}


def levels(sim):
    return [replica.state.settings.feature_level for node in sim.nodes for replica in node.replicas()]


async def restart(sim, node, **keys):
    await node.stop()
    sim.settings = replace(sim.settings, broker=keys)
    await node.start()


@simulate(seeds=2)
async def test_a_new_cluster_rises_to_the_newest_level(sim):
    assert await sim.until(lambda: levels(sim) == [8, 8, 8], 1)


@simulate(seeds=1, settings=SimSettings(broker=HELD))
async def test_one_replica_holds_the_level_back(sim):
    for node in sim.nodes:
        await trio.sleep(12)
        assert levels(sim) == [1, 1, 1]
        await restart(sim, node)
    assert await sim.until(lambda: levels(sim) == [8, 8, 8], 12)


@simulate(seeds=1, settings=SimSettings(broker=HELD))
async def test_a_group_rises_as_far_as_its_lowest_limit(sim):
    for node, keys in zip(sim.nodes, [{}, {"max_feature_level": 7}, {}], strict=True):
        await trio.sleep(2)
        await restart(sim, node, **keys)
        await trio.sleep(1)
    await trio.sleep(30)
    assert levels(sim) == [7, 7, 7]


@pytest.mark.parametrize("nodes", [1, 3])
def test_holding_back_too_late_is_reported(nodes, caplog):
    run_simulation(partial(hold_back_too_late, caplog), seed=1, settings=SimSettings(nodes=nodes))


async def hold_back_too_late(caplog, sim):
    assert await sim.until(lambda: levels(sim) == [8] * len(sim.nodes), 5)
    with caplog.at_level(logging.WARNING):
        await restart(sim, sim.nodes[-1], **HELD)
        await trio.sleep(3)
    assert "maxFeatureLevel has no effect" in caplog.text


@pytest.mark.parametrize("cause", ["restart", "purge", "another limit", "extend"])
@simulate(seeds=1, settings=SimSettings(nodes=1, groups=2, broker={**HELD, "admin_allow": ("10.0.0.0/8",)}))
async def test_rising_does_not_turn_on_a_limit_that_the_first_release_ignored(sim, caplog, cause):
    (node,) = sim.nodes
    replica = node.replicas()[0]
    tid = replica.state.topics.highest + 1
    await replica.admission.apply([TopicPut(tid, "ledger", 1, 1, attributes={"reserve.time": "1s"})])
    if cause == "restart":
        await restart(sim, node)
    await trio.sleep(10)
    async with sim.client() as mq:
        if cause == "extend":
            await mq.admin.extend_topic("ledger")
        await mq.admin.create_topic("other")
        receipts = [await mq.send("ledger", "kept") for _ in range(4)]
        if cause == "purge":
            await mq.admin.purge_topic("other")
        elif cause == "another limit":
            await mq.admin.set_retention("ledger", queue_size="1GiB")
        await trio.sleep(30)
        async with mq.pull() as reader:
            assert {(await reader.bounds(each.queue))[0] for each in receipts} == {0}
    assert (node.replicas()[0].state.settings.feature_level >= 3) == (cause != "extend")
    assert ("removing a retention limit" in caplog.text) == (cause != "extend")
