"""Node authentication: brokers to name servers, slaves to their master, and peers to each other."""

from __future__ import annotations

import itertools
from contextlib import suppress
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from broker.config import ConfigError, Strategy
from broker.process import StartError, open_broker
from namesrv.config import NamesrvConfig, to_properties
from namesrv.server import serve_namesrv
from tests.broker.machines import NAMESRV, Cluster, in_sync, open_cluster, open_master_slave, raft_config, until
from tests.broker.support import World, drained, open_local, open_user
from trimq.errors import TrimqError
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio
BROKERS = Credentials("brokers", "s3cret-of-brokers")


@pytest.mark.parametrize(
    ("account", "known"), [(BROKERS, True), (None, False), (Credentials("brokers", "guessed"), False)]
)
async def test_a_broker_without_the_clusters_account_is_not_registered(
    account: Credentials | None, known: bool, autojump_clock: MockClock
) -> None:
    world = World()
    config = NamesrvConfig(inner_client_authentication_credentials=BROKERS)
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, config, world.at(NAMESRV.partition(":")[0])))
        async with open_local(world, namesrv=(NAMESRV,), inner_account=account), open_user(world, NAMESRV) as user:
            await trio.sleep(35)
            cluster = await user.request(Code.GET_BROKER_CLUSTER_INFO)
            assert (b"broker-a" in cluster.body) is known
            shown = await user.request(Code.GET_NAMESRV_CONFIG)
            assert shown.code == ResponseCode.SUCCESS
            assert b"s3cret" not in shown.body
        nursery.cancel_scope.cancel()
    assert "s3cret" not in to_properties(config)


async def test_a_slave_signs_its_join_request(autojump_clock: MockClock) -> None:
    async with open_master_slave(Strategy.SYNC, slaves=1, inner_account=BROKERS) as cluster:
        states = [node.replica().state for node in cluster.nodes]
        await until(lambda: all("brokers" in state.accounts.by_name for state in states))
        slave = cluster.nodes[1]
        await slave.kill()
        await slave.start()
        last = cluster.nodes[0].replica().state
        await until(lambda: slave.replica().state.applied_index == last.applied_index, 30)


async def test_one_rolling_restart_adds_the_key_and_a_second_one_requires_it(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """Under authenticated load. No acknowledged message is lost, and in the end a node without the key is refused."""
    acked: list[bytes] = []
    sending = trio.CancelScope()

    async def load(cluster: Cluster) -> None:
        with sending:
            for number in itertools.count():
                await trio.sleep(0.05)
                node = cluster.nodes[number % 3]
                if node.broker is not None and node.broker.replicas:
                    with trio.move_on_after(2), suppress(TrimqError):
                        async with open_user(cluster.world, node.replica().address, account=BROKERS) as user:
                            while not (await user.send("t", b"%d" % len(acked))).code:
                                acked.append(b"%d" % len(acked))
                                await trio.sleep(0.05)

    async with open_cluster() as cluster, trio.open_nursery() as nursery:
        await cluster.ready()
        nursery.start_soon(load, cluster)
        steps: list[dict[str, object]] = [{"inner_account": BROKERS}, {"inner_account": BROKERS, "peers_proven": True}]
        for changes in steps:
            cluster.changes = changes
            for node in cluster.nodes:
                await node.stop()
                await node.start()
                enough = len(acked) + 5
                await until(lambda enough=enough: len(acked) >= enough, 20)
                state, end = node.replica().state, (await cluster.ready()).replica().state.applied_index
                await until(lambda state=state, end=end: state.applied_index >= end, 20)
        assert not [r for r in caplog.records if r.message.startswith("peer refused")]
        cluster.changes = {}
        out = cluster.followers()[0]
        await out.stop()
        await out.start()
        enough = len(acked) + 5
        await until(lambda: len(acked) >= enough, 20)
        leader = (await cluster.ready()).replica()
        assert out.replica().state.applied_index < leader.state.applied_index
        assert [r for r in caplog.records if r.message.startswith("peer refused")]
        sending.cancel()
        async with open_user(cluster.world, leader.address, account=BROKERS) as user:
            end = int((await user.request(Code.GET_MAX_OFFSET, {"topic": "t", "queueId": "0"})).ext["offset"])
            kept = [message.body for message in await drained(user, "t", 0, end)]
    assert set(acked) <= set(kept)


async def test_a_master_takes_no_slave_without_the_required_key(autojump_clock: MockClock) -> None:
    async with open_master_slave(Strategy.SYNC, slaves=1, inner_account=BROKERS, peers_proven=True) as cluster:
        slave = cluster.nodes[1]
        await slave.stop()
        await until(lambda: len(in_sync(cluster)) == 1, 30)
        cluster.changes = {}
        await slave.start()
        await trio.sleep(20)
        assert len(in_sync(cluster)) == 1
        await slave.stop()
        cluster.changes = {"inner_account": BROKERS}
        await slave.start()
        await until(lambda: len(in_sync(cluster)) == 2, 30)


async def test_requiring_a_key_needs_credentials_that_are_the_same_across_the_process() -> None:
    with pytest.raises(ConfigError, match="requires innerClientAuthenticationCredentials"):
        raft_config(0, peers_proven=True).check()
    one = raft_config(0, peers_proven=True, inner_account=BROKERS)
    with pytest.raises(StartError, match="the same in all configuration files"):
        async with open_broker([one, raft_config(0, group=1, inner_account=BROKERS)], World().env()):
            pass
