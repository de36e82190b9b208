"""A replica group keeps the preferred leader with which it was formed, and warns of a file that names another."""

from dataclasses import replace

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
    assert "preferredLeaderId is n2, but the replica group prefers n0" in problems()[0]
