"""A store of feature level 8 with a loan, a copied position and differing filters opens in every later release.

    python -m tests.compat.test_stored_positions COMMIT

writes a new data set.
"""

import sys
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.position.consumers import drain, running
from tests.spec.deployment import Deployment, Setup
from trimq import Start, Tag
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)


@pytest.mark.parametrize("archive", sorted(HERE.glob("positions-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_each_group_continues_with_what_it_had_not_finished(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        async with Deployment(sim, Setup()).connect() as mq:
            assert (await mq.admin.lag("filters")).messages == 1
            for group, mode in ("lender", "push"), ("copy", "pop"):
                assert [each.text for each in await drain(mq, mode, 120, group=group)] == ["slow"]

    run_simulation(scenario, seed=2, settings=SETTINGS)


async def handle(message):
    if message.text == "slow":
        await trio.sleep(300)


async def fill(sim):
    await trio.sleep(5)
    cluster = Deployment(sim, Setup())
    async with cluster.connect() as mq, cluster.connect() as other:
        for topic in "t", "tagged":
            await mq.admin.create_topic(topic, queues=1)
        async with (
            running(mq, "pop", handle, "tagged", "filters", filter=Tag("paid || refunded"), start=Start.FIRST),
            running(other, "pop", handle, "tagged", "filters", filter=Tag("paid"), start=Start.FIRST),
            running(mq, "push", handle, group="lender", start=Start.FIRST) as lender,
        ):
            await mq.send("tagged", "slow", tag="refunded")
            await mq.send("t", "slow")
            await mq.send("t", "finished")
            await trio.sleep(5)
            lender.stop()
            await trio.sleep(5)
            await mq.admin.clone("lender", "copy", "t")
            await mq.admin.reset("lender", "tagged", to=Start.LAST)
            await trio.sleep(1)
            save_disks(sim.nodes[0], HERE / f"positions-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETTINGS)
