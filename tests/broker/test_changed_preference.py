"""A replica group keeps the preferred leader with which it was formed, and warns of a file that names another."""

from dataclasses import replace

from broker.replication.config import GroupConfig, RaftPeer
from broker.replication.membership import GroupDetail
from raft.core.types import Member
from trimq.sim import SimSettings, simulate


@simulate(seeds=1, settings=SimSettings(nodes=3))
async def test_a_changed_preferred_leader_is_warned_of(sim, caplog):
    def problems():
        return [record.problem for record in caplog.records if record.getMessage() == "a setting is not in effect"]

    assert await sim.until(lambda: sim.leader("broker-a"), 30)
    assert problems() == []
    for node in sim.nodes:
        await node.stop()
        node.config = {"broker-a": replace(node.config("broker-a"), preferred_leader="n2")}.get
    for node in sim.nodes:
        await node.start()
    assert await sim.until(problems, 30)
    assert "preferredLeaderId is n2, but the replica group does not rank it before n0, n1" in problems()[0]


def test_a_preferred_leader_that_shares_the_first_rank_is_warned_of():
    config = GroupConfig(cluster="c", group="g", node_id="n0", peers=(RaftPeer("n0"),), preferred_leader="n2")
    voters = [Member(id="n0", rank=0), Member(id="n1", rank=1), Member(id="n2", rank=0)]
    (problem,) = config.overridden(GroupDetail(segment_bytes=config.segment_bytes), voters)
    assert "does not rank it before n0:" in problem
