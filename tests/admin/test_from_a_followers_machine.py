"""Without accounts, every change that needs a cluster's machine works from a follower's too, and from no other."""

import random

import pytest
import trio

from trimq.client.client import open_client
from trimq.errors import TrimqError
from trimq.sim import SimSettings, simulate
from trimq.sim.cluster import NAMESRV, SimClock
from trimq.sim.net import HostNetwork

CHANGES = {
    "account": lambda admin: admin.create_account("root", admin=True),
    "purge": lambda admin: admin.purge_topic("t"),
    "group": lambda admin: admin.delete_group("g"),
}


@pytest.mark.parametrize("change", CHANGES)
@simulate(seeds=1, settings=SimSettings(beat_ms=500, election_ms=2000))
async def test_a_change_goes_through_the_replica_on_this_machine(sim, change):
    async with sim.client() as elsewhere:
        await elsewhere.send("t", "x")
        await elsewhere.admin.update_group("g")
        await trio.sleep(3)
        with pytest.raises(TrimqError, match="adminAllowFrom"):
            await CHANGES[change](elsewhere.admin)
    follower = [node for node in sim.nodes if node is not sim.leader("broker-a")][-1]
    network = HostNetwork(sim.net, follower.ip)
    async with open_client(NAMESRV, network, SimClock(), random.Random(1), client_id="operator") as mq:
        await CHANGES[change](mq.admin)
