"""A member that a consumer list no longer had does not return with the next leader."""

import trio

from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.client.requests import BrokerApi
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

GROUP = "broker-a"


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_leader_that_never_knew_a_departed_member_does_not_inherit_it(cluster, mq):
    await mq.admin.create_topic("pay", queues=2)
    api = BrokerApi(mq.instance)
    async with mq.subscribe("pay", group="g"):
        async with cluster.connect() as other, other.subscribe("pay", group="g"):
            await trio.sleep(3)
            async with mq.subscribe("pay", group="unrelated"):  # so that the next periodic write is a second away
                await trio.sleep(0.05)
        await trio.sleep(0.05)
        assert await api.members("g", GROUP) == [mq.instance.client_id]
        for node in cluster.sim.nodes:
            await node.kill()
        await cluster.sim.heal()
        await trio.sleep(5)
        assert await api.members("g", GROUP) == [mq.instance.client_id]


async def join(mq, member):
    body = f'{{"clientID":"{member}","consumerDataSet":[{{"groupName":"g","messageModel":"CLUSTERING"}}]}}'
    assert (await mq.instance.call(GROUP, Command(code=RequestCode.HEART_BEAT, body=body.encode()))).code == 0


async def leave(mq, member):
    ext = {"clientID": member, "consumerGroup": "g"}
    assert (await mq.instance.call(GROUP, Command(code=RequestCode.UNREGISTER_CLIENT, ext=ext))).code == 0


async def list_members(mq):
    assert await BrokerApi(mq.instance).members("g", GROUP) == ["a"]


async def query_assignment(mq):
    body = b'{"topic":"pay","consumerGroup":"g","clientId":"a"}'
    response = await mq.instance.call(GROUP, Command(code=RequestCode.QUERY_ASSIGNMENT, body=body))
    assert bytes(response.body).count(b"queueId") == 2


async def join_and_leave_on_slow_disks(cluster, mq, seconds):
    await mq.admin.create_topic("pay", queues=2)
    await join(mq, "a")
    await trio.sleep(3)
    async with cluster.connect() as other:
        for node in cluster.sim.nodes:
            node.disks[GROUP].stall("sync", seconds, times=1)
        await join(other, "b")
        await trio.sleep(0.01)
        await leave(other, "b")


async def rebalance_and_restart(cluster, mq, rebalance):
    await join_and_leave_on_slow_disks(cluster, mq, 0.1)
    await rebalance(mq)
    await trio.sleep(0.3)
    for node in cluster.sim.nodes:
        await node.kill()
    await cluster.sim.heal()
    await trio.sleep(5)
    await rebalance(mq)


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_list_logs_a_departure_whose_join_is_still_in_flight(cluster, mq):
    await rebalance_and_restart(cluster, mq, list_members)


@in_cluster(Setup(nodes=3), groups=1)
async def test_an_assignment_logs_a_departure_too(cluster, mq):
    await rebalance_and_restart(cluster, mq, query_assignment)


@in_cluster(Setup(nodes=3), groups=1)
async def test_lists_that_wait_for_a_stalled_log_do_not_queue_behind_each_other(cluster, mq):
    await join_and_leave_on_slow_disks(cluster, mq, 7)
    with trio.fail_after(1.5):
        async with trio.open_nursery() as nursery:
            for _ in range(150):
                nursery.start_soon(list_members, mq)


@in_cluster(Setup(nodes=3), groups=1)
async def test_members_are_not_logged_behind_the_deletion_of_their_group(cluster, mq):
    async with cluster.connect() as second, cluster.connect() as third:
        await join(second, "b")
        await join(third, "c")
        await trio.sleep(3)
        for node in cluster.sim.nodes:
            node.disks[GROUP].stall("sync", 0.4, times=1)
        delete = Command(code=RequestCode.DELETE_SUBSCRIPTIONGROUP, ext={"groupName": "g", "cleanOffset": "false"})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mq.instance.call, GROUP, delete)
            await trio.sleep(0.05)
            await leave(second, "b")
    await trio.sleep(3)
    create = Command(code=RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=b'{"groupName":"g"}')
    assert (await mq.instance.call(GROUP, create)).code == 0
    await cluster.sim.leader(GROUP).kill()
    await trio.sleep(3)
    assert await BrokerApi(mq.instance).members("g", GROUP) == []
    async with mq.subscribe("t", group="g"):
        assert await BrokerApi(mq.instance).members("g", GROUP) == [mq.instance.client_id]


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_member_that_outlasts_the_deletion_of_its_group_is_logged_again(cluster, mq):
    await join(mq, "a")
    await trio.sleep(3)
    await mq.instance.call(GROUP, Command(code=RequestCode.DELETE_SUBSCRIPTIONGROUP, ext={"groupName": "g"}))
    await trio.sleep(3)
    await join(mq, "a")
    await trio.sleep(3)
    await cluster.sim.leader(GROUP).kill()
    await trio.sleep(3)
    await list_members(mq)
