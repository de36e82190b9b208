"""The cluster works while its home is down, and an operator can see and move the home."""

from collections import Counter

import pytest
import trio

from broker.metadata.row_kinds import OTHER_GROUPS
from tests.directory.site import GROUPS, A, B, C, Outage, run
from tests.spec.directory import explore
from trimq import Start
from trimq.errors import TrimqError
from trimq.wire.codes import RequestCode


@pytest.mark.parametrize("seed", [*range(4), 199, 207])
def test_random_histories(seed):
    assert explore(seed, Counter()) == ""


async def homes(mq):
    return {each.name: each.directory.home for each in await mq.admin.replica_groups() if each.directory}


async def problems(mq):
    return [f"{each.what}: {each.next}" for each in await mq.admin.diagnose() if "directory" in each.what]


def test_the_other_groups_work_after_ten_minutes_without_the_home_and_with_new_name_servers():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("orders", queues=2)
            before = {key: (await mq.send("orders", "old", order_key=key)).queue for key in "abcdefghijkl"}
            assert await homes(mq) == dict.fromkeys(GROUPS, A)
        await Outage(A, 600, restarts_name_servers=True).begin(cluster)
        keys = [key for key, queue in before.items() if queue.group != A]

        async with cluster.sim.client() as mq:
            for key in keys:
                assert (await mq.send("orders", "new", order_key=key)).queue == before[key]
            for mode in "subscribe", "pop":
                async with getattr(mq, mode)("orders", group=mode, start=Start.FIRST) as consumer:
                    texts = []
                    with trio.fail_after(30):
                        async for message in consumer:
                            texts.append(message.text)
                            if mode == "pop":
                                await message.ack()
                            if len(texts) == 2 * len(keys):
                                break
                assert Counter(texts) == {"old": len(keys), "new": len(keys)}
            assert (await mq.send("first-used", "text")).queue.group != A
            await mq.admin.create_topic("orders", queues=2)
            with pytest.raises(TrimqError, match=f"needs {A}, the home of the directory"):
                await mq.admin.create_topic("orders", queues=3)
            await mq.admin.create_topic("refunds", queues=12)
            await Outage(A).end(cluster)
            brokers = (await mq.admin.topic_info("refunds")).brokers
            assert {group: each.write_queues for group, each in brokers.items()} == dict.fromkeys(GROUPS, 12)

    run(scenario)


@pytest.mark.parametrize("replication", ["single", "sync"])
def test_a_lost_home_is_replaced_as_doctor_advises_and_follows_when_it_returns(replication):
    async def scenario(cluster):
        outage = Outage(A)
        await outage.begin(cluster)
        async with cluster.sim.client() as mq:
            (problem,) = await problems(mq)
            assert f"trimq broker home {B}" in problem
            assert await mq.admin.move_home(B) == A
            assert await problems(mq) == []
            await mq.admin.create_topic("orders", queues=2, compacted=True)
            await outage.end(cluster)
            assert await homes(mq) == dict.fromkeys(GROUPS, B)
            assert sorted((await mq.admin.topic_info("orders")).brokers) == [A, B, C]

    run(scenario, replication)


def test_a_topic_is_created_during_the_failover_of_the_home():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await cluster.leader(A).kill()
            await mq.admin.create_topic("orders", queues=2)
            await trio.sleep(3)
            assert sorted((await mq.admin.topic_info("orders")).brokers) == [A, B, C]

    run(scenario, "raft")


def test_a_former_home_that_starts_first_still_follows_the_orders_of_its_successor():
    async def scenario(cluster):
        await Outage(A).begin(cluster)
        async with cluster.sim.client() as mq:
            await mq.admin.move_home(B)
            await mq.admin.create_topic("orders", queues=2)
            for group in B, C:
                await Outage(group).begin(cluster)
            await cluster.machines[A][0].start()
            await trio.sleep(5)
            await mq.admin.put_topic("own", read_queues=1, write_queues=1, broker=A)
            for group in B, C:
                await cluster.machines[group][0].start()
            await trio.sleep(10)
            assert sorted((await mq.admin.topic_info("orders")).brokers) == [A, B, C]

    run(scenario)


def test_the_keys_of_a_topic_that_the_home_has_not_recorded_outlast_a_restart():
    async def scenario(cluster):
        async def key_map():
            async with cluster.sim.client() as mq:
                return (await mq.instance.namesrv.route("orders")).keys.shares

        outage = Outage(A)
        await outage.begin(cluster)
        async with cluster.sim.client() as mq:
            await mq.send("orders", "text")
        before = await key_map()
        await trio.sleep(3)
        for group in B, C:
            await cluster.machines[group][0].kill()
            await cluster.machines[group][0].start()
        await trio.sleep(5)
        assert await key_map() == before
        await outage.end(cluster)
        assert await key_map() == before
        assert sorted(before) == [A, B, C]

    run(scenario)


def test_a_home_that_cannot_write_delays_one_first_send_and_is_reported():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("first", groups=[B])
            with cluster.leader(A).slow_syncs(60):
                await mq.admin.put_topic("own", read_queues=1, write_queues=1, broker=B)
                began = trio.current_time()
                await mq.admin.put_topic("other", read_queues=1, write_queues=1, broker=B)
                assert trio.current_time() - began < 1
                (problem,) = await problems(mq)
                assert f"{A} does not record the changes of {B}" in problem

    run(scenario)


@pytest.mark.parametrize("retired", [A, C])
def test_a_replica_group_that_was_removed_during_a_rollback_stays_out(retired):
    async def scenario(cluster):
        others = [group for group in GROUPS if group != retired]
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("orders", queues=2)
        await Outage(retired).begin(cluster)
        for group in others:  # as a leader of release 0.4 does
            replica = cluster.leader(group).replicas()[0]
            listed = {name: at for name, at in replica.state.rows.single(OTHER_GROUPS).items() if name != retired}
            await replica.admission.apply([OTHER_GROUPS.put(listed)])
        for group in others:
            await Outage(group, 0).begin(cluster)
        await Outage(restarts_name_servers=True).begin(cluster)
        for group in others:
            await cluster.machines[group][0].start()
        await trio.sleep(15)
        async with cluster.sim.client() as mq:
            assert sorted((await mq.instance.namesrv.route("orders")).keys.shares) == others
            await mq.admin.update_topic("orders", queues=3)

    run(scenario)


def test_a_topic_that_is_created_again_before_the_home_has_heard_of_its_deletion_spreads():
    async def scenario(cluster):
        outage = Outage(A)
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("orders", queues=4, groups=[B])
            await outage.begin(cluster)
            await mq.admin.session.request(B, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "orders"})
            await mq.send("orders", "text")
            await outage.end(cluster)
            assert sorted((await mq.admin.topic_info("orders")).brokers) == [A, B, C]

    run(scenario)


@pytest.mark.parametrize(("first", "second"), [(2, 3), (3, 2)])
def test_a_topic_that_is_created_with_and_without_the_home_gets_the_higher_number_of_queues(first, second):
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            for group in B, C:
                await Outage(group).begin(cluster)
            await mq.admin.create_topic("orders", queues=first)
            await Outage(A).begin(cluster)
            await cluster.machines[C][0].start()
            await trio.sleep(5)
            await mq.admin.create_topic("orders", queues=second)
            await cluster.machines[B][0].start()
            await Outage(A).end(cluster)
            brokers = (await mq.admin.topic_info("orders")).brokers
            assert {group: each.write_queues for group, each in brokers.items()} == dict.fromkeys(GROUPS, 3)
            assert await problems(mq) == []

    run(scenario)


def test_a_topic_of_other_replica_groups_is_created_and_changed_without_the_home():
    async def scenario(cluster):
        outage = Outage(A)
        await outage.begin(cluster)
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("orders", queues=2, groups=[B, C])
            await mq.admin.create_topic("orders", queues=3, groups=[B, C])
            await outage.end(cluster)
            brokers = (await mq.admin.topic_info("orders")).brokers
            assert {group: each.write_queues for group, each in brokers.items()} == {B: 3, C: 3}

    run(scenario)
