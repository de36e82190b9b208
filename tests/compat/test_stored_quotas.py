"""A store of feature level 7 with quotas, charges and catalog versions opens in every later release.

    python -m tests.compat.test_stored_quotas COMMIT

writes a new data set. Its log continues past its last snapshot, and broker-b has missed the deletion of an account.
"""

import sys
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import SECRET, Deployment, Setup
from trimq import Start
from trimq.admin.accounts import rights_of
from trimq.admin.session import ChangeFailed
from trimq.errors import Denied
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETUP = Setup(accounts=True)
LIMITS = {"topics": 1, "queues": 3, "groups": 1, "subscriptions": 1, "schedules": 1}


@pytest.mark.parametrize("archive", sorted(HERE.glob("quotas-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_stored_quotas_apply_and_a_stored_deletion_spreads(archive):
    async def scenario(sim):
        cluster = Deployment(sim, SETUP)
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(10)
        async with cluster.connect() as root, cluster.connect("shop") as shop:
            uses = [use for use in await root.admin.quotas("shop") if use.broker == "broker-a" and use.limit]
            assert {use.quota: use.used for use in uses} == {use.quota: use.limit for use in uses} == LIMITS
            with pytest.raises(Denied, match="quota"):
                await shop.admin.create_topic("more", groups=["broker-a"])
            assert await root.admin.account("gone") is None

    run_simulation(scenario, seed=2, settings=SETUP.settings())


async def fill(sim):
    cluster, (node,) = Deployment(sim, SETUP), sim.nodes
    await trio.sleep(2)
    async with cluster.connect() as root, cluster.connect("shop") as shop:
        rights = [*rights_of(send=["*"], read=["*"], use=["*"]), ("Topic:*", "Create")]
        for name in ("shop", "gone"):
            await root.admin.create_account(name, secret=SECRET, rights=rights)
        await root.admin.set_quotas("shop", LIMITS)
        await shop.admin.create_topic("jobs", queues=3, groups=["broker-a"])
        await shop.repeat("jobs", "x", name="yearly", cron="0 0 1 1 *")
    await node.stop()
    sim.groups.remove("broker-b")
    await node.start()
    await trio.sleep(5)
    async with cluster.connect(timeout=3) as root, cluster.connect("shop") as shop:
        await shop.send("jobs", "x")
        async with shop.pop("jobs", group="g", start=Start.FIRST) as jobs:
            await (await anext(jobs)).ack()
        with pytest.raises(ChangeFailed, match="applied in broker-a"):
            await root.admin.delete_account("gone")
    save_disks(node, HERE / f"quotas-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETUP.settings())
