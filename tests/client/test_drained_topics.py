"""Sends by a producer that has missed a drain."""

from functools import partial

import pytest
import trio

from tests.client.helpers.jobs import ADMIN, ONE, fill
from tests.spec.deployment import Deployment, Setup
from trimq import Message
from trimq.errors import Denied, NoRoute
from trimq.sim import SimSettings, run_simulation, simulate
from trimq.sim.cluster import CLIENT_IP, NAMESRV_IP


@pytest.mark.parametrize("key", [None, "k"])
def test_a_send_refreshes_its_route_before_it_reports_a_read_only_topic(key):
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)

        async def set_permission(broker, perm):
            await operator.admin.put_topic("t", read_queues=1, write_queues=1, perm=perm, broker=broker)
            await trio.sleep(0.5)

        async with cluster.connect() as operator, cluster.connect() as mq:
            await set_permission("broker-b", 6)
            await mq.send("t", "before")
            await trio.sleep(5)
            await set_permission("broker-a", 6)
            await set_permission("broker-b", 4)
            assert (await mq.send("t", "after", order_key=key)).queue.group == "broker-a"
            await set_permission("broker-a", 4)
            with pytest.raises(Denied, match="read-only"), trio.fail_after(0.5):
                await mq.send("t", "nowhere", order_key=key)

    run_simulation(scenario, seed=1, settings=Setup().settings())


@simulate(seeds=1, settings=SimSettings(nodes=1, broker={**ADMIN, "reject_transactions": True}))
async def test_a_refused_transaction_fails_no_other_send(sim):
    async def check(message):
        return True

    async def refused():
        with pytest.raises(Denied, match="transactional"):
            async with producer.transaction(Message(topic="jobs", body=b"half")):
                pass

    async with sim.client() as mq, mq.producer("shop", check=check) as producer, trio.open_nursery() as nursery:
        await fill(mq, 0)
        await producer.send(Message(topic="jobs", body=b"first"))
        nursery.start_soon(refused)
        await trio.sleep(0.005)
        assert (await producer.send(Message(topic="jobs", body=b"second"))).offset == 1


@simulate(seeds=1, settings=ONE)
async def test_an_atomic_send_to_a_read_only_topic_fails_at_once(sim):
    async with sim.client() as mq, mq.producer() as producer:
        await fill(mq, 0)
        await producer.send(Message(topic="jobs", body=b"first"))
        await mq.admin.put_topic("jobs", read_queues=1, write_queues=1, perm=4)
        with pytest.raises((Denied, NoRoute)), trio.fail_after(0.5):
            await producer.send_atomic([Message(topic="jobs", body=b"second")] * 2)


@pytest.mark.parametrize("idle_s", [0, 16])
def test_keyed_sends_leave_a_read_only_replica_group_although_the_name_server_is_slow(idle_s):
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)
        async with cluster.connect() as admin, cluster.connect() as mq:
            await admin.admin.create_topic("t", queues=2)
            await mq.send("t", "before", order_key="a")
            await trio.sleep(idle_s)
            sim.net.slow[CLIENT_IP, NAMESRV_IP] = sim.net.slow[NAMESRV_IP, CLIENT_IP] = 0.2
            denied_s, began = [], trio.current_time()

            async def send(key):
                try:
                    await mq.send("t", "after", order_key=key)
                except Denied:
                    denied_s.append(trio.current_time() - began)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(admin.admin.update_topic, "t", perm=4, broker="broker-a"))
                for key in "abcd" * 25:
                    nursery.start_soon(send, key)
                    await trio.sleep(0.05)
            assert max(denied_s, default=0) < 2.5

    run_simulation(scenario, seed=1, settings=Setup().settings())
