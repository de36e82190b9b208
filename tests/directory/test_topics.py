"""A topic is created, changed and deleted in all replica groups, and is never taken for missing while it is down."""

from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from tests.directory.senders import SENDERS
from tests.directory.site import GROUPS, OUTAGES, A, B, C, Outage, run, succeeded
from trimq.admin.new_topic import new_topic
from trimq.admin.session import ChangeFailed
from trimq.client.routes import ROUTE_REFRESH_S
from trimq.errors import NoRoute
from trimq.message.keys import pick_by_key
from trimq.message.names import DEFAULT_TOPIC
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

SETTLE_S = 15
"""How long a replica group that has returned may take to catch up."""


async def by_sending(way, sim, topic, folder):
    async with SENDERS[way](sim, topic, folder) as send:
        await send("a key", "text")


async def by_a_send_without_a_key(sim, topic, folder):
    async with sim.client() as mq:
        await mq.send(topic, "text")


async def by_consuming(mode, sim, topic, folder):
    async with sim.client() as mq, getattr(mq, mode)(topic, group=topic):
        await trio.sleep(3)
        await mq.admin.topic_queues(topic)


async def by_admin(call, sim, topic, folder):
    async with sim.client() as mq:
        await call(mq.admin, topic)


USES = {
    **{way: partial(by_sending, way) for way in SENDERS if way != "redrive"},
    "send_without_a_key": by_a_send_without_a_key,
    "subscribe": partial(by_consuming, "subscribe"),
    "pop": partial(by_consuming, "pop"),
}
"""What creates a missing topic along the way."""
CREATIONS = {
    **USES,
    "create_topic": partial(by_admin, lambda admin, topic: admin.create_topic(topic, queues=4)),
    "create_compacted": partial(by_admin, lambda admin, topic: admin.create_topic(topic, queues=4, compacted=True)),
    "topic_create": partial(by_admin, lambda admin, topic: new_topic(admin, topic, 4, {})),
}
CHANGES = {
    "add_queues": partial(by_admin, lambda admin, topic: admin.update_topic(topic, queues=6)),
    "set_retention": partial(by_admin, lambda admin, topic: admin.set_retention(topic, age="1h")),
    "set_attribute": partial(by_admin, lambda admin, topic: admin.update_topic(topic, attributes="+order.strict=true")),
    "create_again": partial(by_admin, lambda admin, topic: admin.create_topic(topic, queues=6)),
    "delete": partial(by_admin, lambda admin, topic: admin.delete_topic(topic)),
}


async def shares(mq, topic):
    """Return what each replica group has of a topic."""
    try:
        brokers = (await mq.admin.topic_info(topic)).brokers
    except NoRoute:
        return {}
    return {group: (each.write_queues, *sorted(each.attributes.items())) for group, each in brokers.items()}


async def outcomes(cluster, folder, outage, ways, *, exists_in=()):
    """Try each way on a topic of its name. Return those that succeed, and the topics before and after."""
    async with cluster.sim.client() as mq:
        for way in ways if exists_in else ():
            await mq.admin.create_topic(way, queues=4, groups=exists_in)
        await trio.sleep(1)
        before = {way: await shares(mq, way) for way in ways}
    await outage.begin(cluster)
    done = await succeeded({way: partial(call, cluster.sim, way, folder) for way, call in ways.items()})
    await outage.end(cluster)
    await trio.sleep(SETTLE_S)
    async with cluster.sim.client() as mq:
        return done, before, {way: await shares(mq, way) for way in ways}


def is_whole(found):
    return not found or (tuple(sorted(found)) == GROUPS and len(set(found.values())) == 1)


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_topic_is_created_in_every_replica_group_or_in_none(outage, tmp_path):
    done, _, after = run(lambda cluster: outcomes(cluster, tmp_path, OUTAGES[outage], CREATIONS))
    assert all(after[way] for way in done)
    wrong = {way for way in CREATIONS if not is_whole(after[way])}
    if OUTAGES[outage].down is None:
        wrong |= CREATIONS.keys() - done
    assert not wrong


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_change_reaches_every_replica_group_or_none(outage, tmp_path):
    done, before, after = run(lambda cluster: outcomes(cluster, tmp_path, OUTAGES[outage], CHANGES, exists_in=GROUPS))
    assert all(after[way] != before[way] for way in done)
    wrong = {way for way in CHANGES if not is_whole(after[way])}
    if OUTAGES[outage].down is None:
        wrong |= CHANGES.keys() - done
    assert not wrong


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_no_use_spreads_a_topic_that_one_replica_group_has(outage, tmp_path):
    group = OUTAGES[outage].group or A
    _, _, after = run(lambda cluster: outcomes(cluster, tmp_path, OUTAGES[outage], USES, exists_in=[group]))
    assert not {way for way in USES if list(after[way]) != [group]}


@pytest.mark.slow
@pytest.mark.parametrize(("how", "group"), [("kill", A), ("kill", C), ("freeze", C), ("partition", C)])
def test_a_send_that_waits_for_a_replica_group_does_not_create_the_topic_there(how, group, tmp_path):
    """The send is there before the replica group has read the directory, in which the topic has another kind."""
    ways, keys = sorted(SENDERS.keys() - {"redrive"}), [f"key-{number}" for number in range(6)]

    async def scenario(cluster):
        sim, machines, created = cluster.sim, cluster.machines[group], trio.Event()
        others = [each.ip for each in cluster.all_machines() if each not in machines] + [*sim.name_server_ips]

        @asynccontextmanager
        async def client_that_knows_all_addresses():
            async with sim.client() as mq:
                await mq.instance.routes.refresh(DEFAULT_TOPIC)
                yield mq

        async def use(way):
            site = SimpleNamespace(client=client_that_knows_all_addresses, clients=sim.clients)
            async with SENDERS[way](site, way, tmp_path) as send:
                await created.wait()
                done = await succeeded({key: partial(send, key, key) for key in keys})
            assert done == set(keys) or way == "grpc", way

        async with sim.client() as mq, trio.open_nursery() as nursery:
            for way in ways:
                nursery.start_soon(use, way)
            await trio.sleep(1)
            links = cluster.cut([each.ip for each in machines], others) if how == "partition" else []
            for machine in machines:
                if how == "kill":
                    await machine.kill()
                elif how == "freeze":
                    machine.pause()
            await trio.sleep(20)
            for way in ways:  # a priority topic refuses gRPC's FIFO messages at once, and a compacted one at its queue
                await mq.admin.create_topic(way, queues=3, priority=way != "grpc", compacted=way == "grpc")
            created.set()
            await trio.sleep(1)
            cluster.heal(links)
            for machine in machines:
                machine.resume()
                await machine.start()
        await trio.sleep(SETTLE_S)
        async with sim.client() as mq:
            return {way for way in ways if not is_whole(await shares(mq, way))}

    assert not run(scenario, replication="raft")


async def send_as_rocketmq_does(mq, group, topic):
    """A first send goes to one replica group of the template's route, without a request to create the topic."""
    leader = (await mq.instance.routes.route(DEFAULT_TOPIC)).group(group).leader
    ext = {"a": "producer", "b": topic, "c": DEFAULT_TOPIC, "d": "4", "e": "0", "f": "0", "g": "1", "h": "0"}
    response = await mq.instance.remoting.invoke(leader, Command(code=RequestCode.SEND_MESSAGE_V2, ext=ext, body=b"x"))
    assert response.code == ResponseCode.SUCCESS


@pytest.mark.slow
@pytest.mark.parametrize("restarts_name_servers", [False, True])
def test_sends_spread_a_topic_that_a_send_has_created_while_the_home_is_down(restarts_name_servers, tmp_path):
    """The directory cannot give it to the other running replica group, so that must not wait for the directory."""
    ways = sorted(SENDERS.keys() - {"redrive", "idempotent_send", "outbox"})  # these wait for the topic to spread
    keys = [key for key in "abcdefghijkl" if pick_by_key([group for group in GROUPS for _ in range(4)], key) != A]

    async def scenario(cluster):
        await Outage(A, 100).begin(cluster)
        async with cluster.sim.client() as mq:
            for way in ways:
                await send_as_rocketmq_does(mq, B, way)
        for number in range(len(cluster.sim.name_server_ips) * restarts_name_servers):
            await cluster.sim.restart_name_server(number)
        await trio.sleep(SETTLE_S * restarts_name_servers + 1)
        for way in ways:
            async with SENDERS[way](cluster.sim, way, tmp_path) as send:
                assert await succeeded({key: partial(send, key, key) for key in keys}) == set(keys), way
        await Outage(A).end(cluster)
        await trio.sleep(SETTLE_S)
        async with cluster.sim.client() as mq:
            assert not {way for way in ways if not is_whole(await shares(mq, way))}

    run(scenario)


async def sends_to_a_topic_that_b_has_missed(cluster, mq):
    await mq.send("old", "text")
    await Outage(B, 20).begin(cluster)
    await mq.admin.create_topic("t", queues=3, compacted=True)
    return {key: partial(mq.send, "t", "text", keys=[key]) for key in "abcdef"}


@pytest.mark.slow
@pytest.mark.parametrize("then", ["the other group fails", "its disks are replaced"])
def test_a_waiting_send_creates_no_topic_after_a_second_failure(then):
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(succeeded, await sends_to_a_topic_that_b_has_missed(cluster, mq))
                await trio.sleep(0.1)
                if then == "the other group fails":
                    await Outage(A, 3).begin(cluster)
                for machine in cluster.machines[B]:
                    if then == "its disks are replaced":
                        machine.disk.wipe()
                    await machine.start()
            await Outage(A).end(cluster)
            await trio.sleep(SETTLE_S)
            found = await shares(mq, "t")
            assert set(found.values()) == {found[A]}

    run(scenario, replication="raft", groups=(A, B))


@pytest.mark.slow
def test_a_send_creates_a_deleted_topic_again_although_its_last_route_has_a_group_that_is_down():
    async def scenario(cluster):
        async with cluster.sim.client() as mq, cluster.sim.client() as operator:
            sends = await sends_to_a_topic_that_b_has_missed(cluster, mq)
            waiting = {key: sends[key] for key in sends.keys() - await succeeded(sends)}
            await Outage(B).end(cluster)
            await operator.admin.delete_topic("t")
            await trio.sleep(ROUTE_REFRESH_S)
            assert waiting
            assert await succeeded(waiting) == waiting.keys()

    run(scenario, groups=(A, B))


@pytest.mark.slow
def test_a_use_that_races_a_creation_leaves_one_kind(tmp_path):
    delays_s = [0, 0.006, 0.012, 0.024, 0.036]

    async def scenario(cluster):
        async def use(way, topic, delay_s):
            await trio.sleep(delay_s)
            await USES[way](cluster.sim, topic, tmp_path)

        wrong = set()
        async with cluster.sim.client() as mq:
            for way, (number, delay_s) in [(way, each) for way in USES for each in enumerate(delays_s)]:
                topic = f"{way}-{number}"
                create = partial(mq.admin.create_topic, topic, queues=8, compacted=True)
                await succeeded({"create": create, "use": partial(use, way, topic, delay_s)})
                await trio.sleep(0.5)
                if not is_whole(await shares(mq, topic)):
                    wrong.add(way)
        return wrong

    assert not run(scenario)


def test_a_limit_applies_only_where_its_request_arrives():
    async def scenario(cluster):
        outage = OUTAGES["the last group is down"]
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("orders")
            await outage.begin(cluster)
            with pytest.raises(ChangeFailed, match=C):
                await mq.admin.update_topic("orders", attributes="+reserve.time=60")
            await outage.end(cluster)
            assert [group for group, share in (await shares(mq, "orders")).items() if share[1:]] == [A, B]

    run(scenario)


def test_a_compacted_topic_with_keys_gets_no_more_replica_groups():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("prices", queues=4, groups=[A], compacted=True)
            await mq.send("prices", "1", keys=["tea"])
            with pytest.raises(ChangeFailed, match="must stay in their queues"):
                await mq.admin.put_topic(
                    "prices", read_queues=4, write_queues=4, attributes="+cleanup.policy=COMPACTION"
                )
            assert list(await shares(mq, "prices")) == [A]

    run(scenario)


def test_a_topic_is_created_while_a_replica_group_is_frozen():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            cluster.leader(B).pause()
            await mq.admin.create_topic("orders")
            cluster.machines[B][0].resume()
            await trio.sleep(SETTLE_S)
            assert tuple(await shares(mq, "orders")) == GROUPS

    run(scenario)
