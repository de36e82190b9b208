"""Lite subscriptions count for the connection that made them, also in the replica groups that they are spread to."""

import trio

from broker.consuming.lite import members
from tests.spec.deployment import Deployment, Setup
from trimq.sim import run_simulation
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode

FULL = ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED


def test_a_replica_does_not_pass_on_the_origin_that_a_client_claims(monkeypatch):
    async def spread(mq, client):
        change = LiteSubscription(action="COMPLETE_ADD", clientId=client, group="g", topic="chats", liteTopicSet=["a"])
        body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
        code, ok = RequestCode.SPREAD_LITE_SUBSCRIPTION, (ResponseCode.SUCCESS, FULL)
        return (await mq.admin.session.request("broker-a", code, {"origin": client}, body, ok=ok)).code

    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)
        async with cluster.connect() as mq, cluster.connect() as other:
            await mq.admin.create_topic("chats", lite=True)
            await trio.sleep(1)
            assert [await spread(mq, "c1"), await spread(mq, "c2"), await spread(other, "c3")] == [0, FULL, 0]

    monkeypatch.setattr(members, "PER_CONNECTION_MAX", 1)
    run_simulation(scenario, seed=1, settings=Setup().settings(groups=2))
