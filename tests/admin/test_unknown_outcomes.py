"""A change that fails has either no effect, or an error that calls its outcome unknown."""

import pytest
import trio

from tests.client.helpers.jobs import ADMIN
from trimq.errors import TrimqError
from trimq.sim import SimSettings, simulate

THREE = SimSettings(beat_ms=500, election_ms=2000, broker=ADMIN)


@pytest.mark.parametrize("outage_s", [8, 300])
@simulate(seeds=1, settings=THREE)
async def test_a_removal_while_the_leader_is_cut_off(sim, outage_s):
    async def heal():
        await trio.sleep(outage_s)
        await sim.heal()

    async with sim.client() as mq, trio.open_nursery() as nursery:
        await trio.sleep(3)
        followers = [node for node in sim.nodes if node is not sim.leader("broker-a")]
        for node in followers:
            for other in sim.nodes:
                sim.net.partition(node.ip, other.ip)
        nursery.start_soon(heal)
        removal = mq.admin.remove_replica("broker-a", followers[0].name, maintenance=True)
        if outage_s == 8:
            assert len((await removal).voters) == 2
        else:
            with pytest.raises(TrimqError, match="the outcome is unknown") as raised:
                await removal
            assert raised.value.reason == "outcome_unknown"
            assert "nothing was stored" not in str(raised.value)
        nursery.cancel_scope.cancel()
