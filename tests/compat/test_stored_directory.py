"""The stores of two replica groups with a directory open in every later release.

    python -m tests.compat.test_stored_directory COMMIT

writes a new data set. Its home has moved. One replica group has the records in its snapshot, and the other in its log.
"""

import sys
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import Deployment, Setup
from trimq.admin.accounts import rights_of
from trimq.errors import BadRequest
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETUP = Setup(accounts=True)
A, B = "broker-a", "broker-b"


@pytest.mark.parametrize("archive", sorted(HERE.glob("directory-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_the_directory_continues(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(10)
        async with Deployment(sim, SETUP).connect() as mq:
            copies = [each.directory for each in await mq.admin.replica_groups()]
            assert [(each.home, each.generation > 1, each.unreported) for each in copies] == [(B, True, 0)] * 2
            brokers = (await mq.admin.topic_info("orders")).brokers
            assert {group: each.write_queues for group, each in brokers.items()} == {A: 5, B: 3}, (
                "an order was repeated"
            )
            with pytest.raises(BadRequest, match="compacted"):
                await mq.admin.create_topic("prices", groups=[B])
            assert [each.name for each in await mq.admin.accounts()] == ["root", "shop"]
            assert (await mq.admin.lag("billing", "orders")).messages == 1

    run_simulation(scenario, seed=2, settings=SETUP.settings())


async def fill(sim):
    await trio.sleep(5)
    async with Deployment(sim, SETUP).connect() as mq:
        admin = mq.admin
        await admin.create_topic("orders", queues=2)
        await admin.update_topic("orders", queues=3)
        await admin.update_topic("orders", queues=5, broker=A)
        await admin.create_topic("prices", groups=[A], compacted=True)
        for name in "shop", "leaver":
            await admin.create_account(name, rights=rights_of(send=["orders"]))
        await admin.delete_account("leaver")
        await admin.update_group("billing", max_retries=3)
        async with mq.subscribe("orders", group="billing"):
            await trio.sleep(2)
        await mq.send("orders", "text")
        for group in A, B:
            await admin.move_home(group)
        await trio.sleep(10)
        await sim.nodes[0].replicas()[0].store.snapshot()
    save_disks(sim.nodes[0], HERE / f"directory-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETUP.settings())
