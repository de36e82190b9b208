"""A single broker grows into a replica group of three with the ordinary membership commands."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.config import BrokerConfig, Strategy
from tests.broker.machines import Cluster, Node, raft_config, until
from tests.broker.support import World, messages, open_user
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.group import ChangeMembersHeader

pytestmark = pytest.mark.trio

GROUP = "broker-a"


class Growing(Cluster):
    """Node 0 runs alone, and the other nodes' configurations list it as a peer."""

    grows = False
    """Whether node 0's configuration also lists the others."""

    def config(self, number: int, group: int) -> BrokerConfig:
        allowed = {"admin_allow": ("10.0.9.0/24",)}
        if number or self.grows:
            return raft_config(number, **allowed)
        alone = {"strategy": Strategy.LOCAL, "dleger": False, "peers": (), "self_id": "", "preferred_leader": ""}
        return raft_config(0, **{**alone, **allowed})


async def change(first: Node, action: str, node: Node) -> tuple[int, str]:
    """Request a change as `trimq admin group` does, retrying transient refusals."""
    status = node.replica().replicator.status()
    header = ChangeMembersHeader(
        group=GROUP,
        action=action,
        node=f"n{node.number}",
        peer_addr=status.peer_address,
        client_addr=node.replica().address,
        store_uuid=status.store_uuid,
    )
    async with open_user(first.cluster.world, first.replica().address) as user:
        with trio.fail_after(20):
            while True:
                response = await user.request(RequestCode.CHANGE_GROUP_MEMBERS, header.to_ext())
                if response.code != ResponseCode.SYSTEM_BUSY:
                    return response.code, response.remark
                await trio.sleep(0.1)


async def test_one_replica_grows_to_three_and_loses_its_first(autojump_clock: MockClock) -> None:
    world = World()
    async with trio.open_nursery() as nursery:
        cluster = Growing(world, nursery, 1, {})
        first, *others = cluster.nodes
        await first.start()
        async with open_user(world, first.replica().address) as user:
            assert (await user.send("T", b"alone")).code == ResponseCode.SUCCESS
        for node in others:
            await node.start()
        code, remark = await change(first, "add", others[0])
        assert code == ResponseCode.ILLEGAL_OPERATION
        assert "dLegerSelfId=n0 and dLegerPeers=n0-HOST:PORT" in remark

        await first.stop()
        cluster.grows = True
        await first.start()
        await cluster.ready()
        for node in others:
            assert await change(first, "add", node) == (ResponseCode.SUCCESS, "")
            assert await change(first, "promote", node) == (ResponseCode.SUCCESS, "")
        async with open_user(world, first.replica().address) as user:
            assert (await user.send("T", b"together")).code == ResponseCode.SUCCESS

        await first.kill(keep=0.0)
        await until(lambda: any(node.replica().ready for node in others))
        leader = next(node for node in others if node.replica().ready)
        async with open_user(world, leader.replica().address) as user:
            assert [m.body for m in messages(await user.pull("T", 0, 0))] == [b"alone", b"together"]
            assert (await user.send("T", b"without it")).code == ResponseCode.SUCCESS

        cluster.grows = False
        with pytest.raises(BaseException) as caught:
            await first.start()
        assert "dLegerSelfId=n0 and dLegerPeers=n0-10.0.0.1:40911;n1-10.0.0.2:40911" in repr(caught.value)
        cluster.grows = True
        await first.start()
        await until(lambda: first.replica().store.log.last.index >= leader.replica().store.log.last.index)
        for node in cluster.nodes:
            await node.stop()
