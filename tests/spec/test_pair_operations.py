"""An operator changes and examines a master with one slave."""

import pytest
import trio

from tests.spec.pairs import GROUP, in_pair, master_and_slave
from trimq import SendStatus
from trimq.admin.doctor import examine_with
from trimq.errors import BrokerError
from trimq.sim.cluster import SimClock


@in_pair(in_sync_replicas=1)
async def test_a_change_to_raft_needs_a_majority(cluster, mq):
    _, slave = await master_and_slave(cluster, mq)
    await slave.kill()
    await trio.sleep(4)
    with pytest.raises(BrokerError, match=f"first restore {slave.name}"):
        await mq.admin.set_strategy(GROUP, "raft")
    assert (await mq.send("pay", "alone")).status is SendStatus.OK
    await slave.start()
    await trio.sleep(6)
    await mq.admin.set_strategy(GROUP, "raft")
    assert (await mq.send("pay", "together")).status is SendStatus.OK


@in_pair()
async def test_doctor_names_the_slave_to_promote(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await master.kill()
    await trio.sleep(6)
    assert f"trimq admin group promote -g {GROUP} -r {slave.name}" in str(
        await examine_with(mq.admin.session, SimClock())
    )


@in_pair()
async def test_a_running_change_is_written_as_in_a_file(cluster, mq):
    for key, typed, value in [
        ("fileReservedTime", "2d", "48"),
        ("diskMaxUsedSpaceRatio", "80%", "80"),
        ("autoCreateTopicEnable", "True", "true"),
    ]:
        await mq.admin.set_broker_config(key, typed)
        await trio.sleep(1)
        assert cluster.sim.replica(cluster.sim.leader(GROUP), GROUP).state.tables.settings.get(key) == value
