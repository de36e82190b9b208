"""In a cluster with accounts, a replica group that has none serves no client, however it was created."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import ADMIN, ORDERS, make, policy
from tests.auth.helpers.cluster import FIRST
from tests.auth.helpers.new_groups import DENIED, create_accounts, group, has_the_accounts, name_server, process
from tests.broker.machines import NAMESRV, Cluster, open_cluster, until
from tests.broker.support import World, open_user
from trimq.wire.body.group import GroupStatus
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.group import CreateGroupHeader

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("configured", [None, ADMIN])
async def test_a_group_created_by_command_gets_the_accounts_before_it_serves(
    autojump_clock: MockClock, configured: object
) -> None:
    async with open_cluster(admin_allow=("10.0.9.1/32",), first_account=configured) as cluster:
        leader = (await cluster.ready()).replica()
        if configured is None:
            await create_accounts(cluster.world, leader.address)
        else:
            await until(lambda: leader.state.accounts.by_name)
            async with open_user(cluster.world, leader.address, account=ADMIN) as admin:
                await make(admin, ORDERS, policy("Topic:orders", "Pub"))
        await trio.sleep(1)
        peers = ";".join(f"{peer.id}-{peer.address}" for peer in leader.config.peers)
        for node in cluster.nodes:
            header = CreateGroupHeader(group="b", node=f"n{node.number}", peers=peers)
            async with open_user(cluster.world, node.replica().address, account=ADMIN) as admin:
                address = (await admin.request(Code.CREATE_GROUP, header.to_ext())).ext["addr"]
            async with open_user(cluster.world, address) as anonymous:
                assert (await anonymous.request(Code.GET_ALL_TOPIC_CONFIG)).code == DENIED
                assert (await anonymous.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == DENIED
        await until(lambda: all(node.replica(1).state.accounts.by_name for node in cluster.nodes))
        assert await has_the_accounts(cluster.world, address)


async def test_a_group_added_to_the_files_of_a_process_gets_its_accounts(autojump_clock: MockClock) -> None:
    world = World()
    async with process(world, group("b")) as broker, open_user(world, broker.replicas[0].address) as anonymous:
        assert (await anonymous.send("orders", b"stored while it was open")).code == 0
    async with process(world, group("a")) as broker:
        await create_accounts(world, broker.replicas[0].address)
    async with process(world, group("b"), group("a"), group("c")) as broker:
        assert all(replica.parts.access.on for replica in broker.replicas)
        await until(lambda: all(replica.state.accounts.by_name for replica in broker.replicas))
        for replica in broker.replicas:
            assert await has_the_accounts(world, replica.address)


async def test_accounts_can_be_turned_on_and_off_one_group_after_the_other(autojump_clock: MockClock) -> None:
    world = World()
    async with process(world, group("a"), group("b"), group("c")) as broker:
        a, b, forgotten = broker.replicas
        await create_accounts(world, a.address)
        await create_accounts(world, b.address)
        await until(lambda: forgotten.state.accounts.by_name)
        for replica in broker.replicas:
            assert await has_the_accounts(world, replica.address)
            async with open_user(world, replica.address, account=ADMIN) as admin:
                for name in (ORDERS.user, ADMIN.user):
                    assert (await admin.request(Code.AUTH_DELETE_USER, {"username": name})).code == 0
            await trio.sleep(10)
        assert not any(replica.parts.access.on for replica in broker.replicas)


@pytest.mark.parametrize("running", [False, True])
async def test_a_group_on_another_machine_learns_from_the_name_server_that_it_needs_accounts(
    autojump_clock: MockClock, running: bool
) -> None:
    far = group("b", namesrv=(NAMESRV,), broker_ip="10.0.0.2")
    other_cluster = group("c", namesrv=(NAMESRV,), broker_ip="10.0.0.3", cluster_name="Other")
    async with name_server() as world, process(world, group("a", namesrv=(NAMESRV,))) as first:
        if not running:
            await create_accounts(world, first.replicas[0].address)
            await trio.sleep(1)
        async with process(world, far) as second, process(world, other_cluster) as third:
            address = second.replicas[0].address
            if running:
                await create_accounts(world, first.replicas[0].address)
                await trio.sleep(far.register_period_s + 1)
            assert [each.replicas[0].parts.access.on for each in (second, third)] == [True, False]
            async with open_user(world, address, host="10.0.9.2", account=ORDERS) as remote:
                waiting = await remote.send("orders", b"x")
                assert (waiting.code, "no accounts yet" in waiting.remark) == (ResponseCode.SERVICE_NOT_AVAILABLE, True)
                assert (await remote.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == DENIED
                status = await remote.request(Code.GROUP_STATUS, {"group": "b"})
                assert status.code == 0, "add-replica needs it"
                assert [each.awaitsAccounts for each in GroupStatus.from_json(status.body).replicas.values()] == [True]
            await create_accounts(world, address)
            assert await has_the_accounts(world, address)


async def test_a_replica_that_lost_its_disk_rejects_clients_until_it_has_caught_up(autojump_clock: MockClock) -> None:
    async with (
        name_server() as world,
        open_cluster(world=world, namesrv=(NAMESRV,), admin_allow=("10.0.9.1/32",)) as cluster,
    ):
        await create_accounts(world, (await cluster.ready()).replica().address)
        await trio.sleep(1)
        node = cluster.followers()[0]
        store = node.replica().config.store_dir
        await node.kill()
        del world.disks[store]
        await node.start()
        assert node.replica().parts.access.on


async def test_a_new_group_is_closed_until_it_has_created_the_configured_admin(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(World(), nursery, 1, {"first_account": ADMIN})
        for node in cluster.nodes[:2]:  # the group does not form without the third
            await node.start()
        async with open_user(cluster.world, cluster.nodes[0].replica().address) as anonymous:
            assert (await anonymous.request(Code.GET_ALL_TOPIC_CONFIG)).code == DENIED
        for node in cluster.nodes[:2]:
            await node.stop()
