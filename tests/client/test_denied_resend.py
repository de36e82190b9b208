"""A message whose outcome is unknown is stored once, even if a resend is denied in between."""

from math import inf

import pytest
import trio

from tests.spec.deployment import SECRET, Deployment, Setup
from trimq import Message
from trimq.admin.accounts import rights_of
from trimq.errors import Denied, SendUnknown
from trimq.sim import run_simulation
from trimq.sim.cluster import CLIENT_IP


@pytest.mark.parametrize("cause", ["revoked", "disabled"])
def test_a_denied_resend_does_not_forget_the_first_attempt(cause):
    setup, rights = Setup(accounts=True), rights_of(send=["jobs"])

    async def scenario(sim):
        cluster, job = Deployment(sim, setup), Message(topic="jobs", body=b"job")
        await trio.sleep(1)
        async with cluster.connect() as root, cluster.connect("shop", timeout=3) as mq, mq.producer() as producer:
            await root.admin.create_account("shop", secret=SECRET, rights=rights)
            await root.admin.create_topic("jobs", queues=2)
            await producer.send(Message(topic="jobs", body=b"first"))
            sim.net.partition(sim.nodes[0].ip, CLIENT_IP)
            with pytest.raises(SendUnknown):
                await producer.send(job)
            await sim.heal()
            await trio.sleep(3)
            await (
                root.admin.revoke("shop", rights) if cause == "revoked" else root.admin.enable_account("shop", False)
            )
            with pytest.raises(Denied):
                await producer.send(job)
            await root.admin.grant("shop", rights)
            await root.admin.enable_account("shop")
            assert (await producer.send(job)).duplicate
            assert sum(queue.messages for queue in await root.admin.topic_queues("jobs")) == 2

    run_simulation(scenario, seed=1, settings=setup.settings(groups=1), limit_s=inf)
