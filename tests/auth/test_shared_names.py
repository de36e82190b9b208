"""No account gains anything from a name that all share, or that another team chose."""

from __future__ import annotations

import pytest

import trimq
from broker.accounts import GROUP, SUB, TOPIC, Account, Policy, merged
from broker.auth.decisions import Decider
from tests.auth.helpers.access import body, make, policy, with_accounts
from tests.broker.support import open_user
from trimq.admin import accounts
from trimq.admin.consumers import redrive_group
from trimq.admin.doctor import examine_with
from trimq.admin.rules import default_groups, namespace_overlaps
from trimq.sim import SimSettings, run_simulation
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.send import SendHeader
from trimq.wire.signature import Credentials

DENIED = ResponseCode.NO_PERMISSION
OTHER = Credentials("other", "s3cret-of-other")
ONE_NODE = SimSettings(nodes=1, broker={"admin_allow": ("10.0.2.1",)})


@pytest.mark.trio
async def test_shared_names_serve_only_their_purpose(autojump_clock):
    replies = "DefaultCluster_REPLY_TOPIC"
    reply = SendHeader(producer_group="p", topic=replies, queue_id=0, sys_flag=0, born_timestamp=0).to_short_ext()
    async with with_accounts(auto_create_group=False) as (replica, _, admin, orders, world):
        assert (await orders.request(Code.SEND_REPLY_MESSAGE_V2, reply, b"x")).code != DENIED
        assert (await orders.request(Code.SEND_MESSAGE_V2, reply, b"x")).code == DENIED
        assert (await orders.send("%DLQ%orders-1", b"x")).code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        assert (await orders.pull("orders", 0, 0, group="TRIMQ_PULL")).code != DENIED
        assert "reserved" in (await orders.heartbeat("c", "TRIMQ_PULL", {"orders": "*"})).remark
        await make(admin, OTHER)
        async with open_user(world, replica.address, account=OTHER) as other:
            assert (await other.request(Code.SEND_REPLY_MESSAGE_V2, reply, b"x")).code == DENIED
            assert (await other.send("RMQ_SYS_TRACE_TOPIC", b"x")).code == DENIED


@pytest.mark.trio
async def test_lite_topics_need_a_right_on_their_parent(autojump_clock):
    parent = CreateTopicHeader(
        topic="p", read_queue_nums=1, write_queue_nums=1, perm=6, attributes="+message.type=LITE"
    )
    binding = body({"groupName": "g", "attributes": {"+lite.bind.topic": "p"}})
    async with with_accounts() as (replica, _, admin, _, world):
        assert (await admin.request(Code.UPDATE_AND_CREATE_TOPIC, parent.to_ext())).code == 0
        await make(admin, OTHER, policy("Group:g", "All", "Create"))
        async with open_user(world, replica.address, account=OTHER) as other:
            assert (await other.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, binding)).code == DENIED
            assert (await admin.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, binding)).code == 0
            assert (await other.request(Code.GET_LITE_GROUP_INFO, {"group": "g"})).code == DENIED


@pytest.mark.parametrize("name", ["shop%2Erefunds", "shop%2Eeu|celery", "shop%40host", "shop%C3%A9"])
def test_only_a_namespace_grant_of_an_earlier_release_covers_encoded_names(name):
    grant = [Policy("Namespace:shop", ("All",))]
    for stored in ([], grant):
        account = Account("a", (), policies=merged(stored, grant))
        assert account.may(TOPIC, "shop%2024", (SUB,))
        assert account.may(TOPIC, name, (SUB,)) == account.may(GROUP, name, (SUB,)) == bool(stored)
        rules = [accounts.Rule(rule.check().resource, rule.actions, rule.allow, (), False) for rule in account.policies]
        assert len(list(namespace_overlaps({"a": rules}, [name, "shop%orders"]))) == len(stored)


@pytest.mark.parametrize("names", [("shop", "shop-eu"), ("shop-eu", "shop")])
def test_overlapping_default_groups_are_reported_until_an_admin_decides(names, caplog):
    overlap = "account shop may use the consumer groups of account shop-eu"

    async def scenario(sim):
        async with sim.client() as mq:
            await mq.admin.create_account("root", admin=True)
            for name in names:
                await mq.admin.create_account(name, rights=accounts.rights_of(use=default_groups(name)))
            assert overlap in caplog.text
            assert overlap in [finding.what for finding in await examine_with(mq.admin.session, mq.instance.clock)]
            await mq.admin.grant("shop", accounts.rights_of(use=["shop-eu*"]))
            assert overlap not in [finding.what for finding in await examine_with(mq.admin.session, mq.instance.clock)]

    run_simulation(scenario, seed=1, settings=ONE_NODE)


def test_groups_with_long_names_keep_their_own_redrive_progress():
    one, other = "x" * 110 + "a", "x" * 110 + "b"
    owner = Account("a", (), policies=(Policy(f"Group:{one}", (SUB,)),))
    assert Decider("c", "", None).decide(owner, GROUP, redrive_group(one), (SUB,), "").allowed

    async def scenario(sim):
        async with sim.client() as mq:

            async def redrive():
                async with mq.admin.dead_letters(one) as letters:
                    return len([done async for done in letters.redrive()])

            async def reject(message):
                consumer.stop()
                raise trimq.DeadLetter("no")

            await mq.send("jobs", "job")
            for group in (one, other):
                async with mq.pop("jobs", group=group, start=trimq.Start.FIRST) as consumer:
                    await consumer.run(reject)
            assert await redrive() == 1
            await mq.admin.delete_group(other)
            assert await redrive() == 0
            await mq.admin.delete_group(one)
            assert redrive_group(one) not in [group.name for group in await mq.admin.list_groups(system=True)]

    run_simulation(scenario, seed=1, settings=ONE_NODE)


@pytest.mark.trio
async def test_a_pattern_counts_only_the_topics_that_its_subscribers_may_read(autojump_clock):
    async with with_accounts() as (_, _, admin, orders, _):
        for topic in ("orders", "others"):
            await admin.send(topic, b"x")
        for user, reads_others in ((orders, False), (admin, True), (orders, True)):
            assert (await user.request(Code.MATCH_TOPICS, {"consumerGroup": "orders", "pattern": "o*"})).code == 0
            topics = (await admin.request(Code.QUERY_TOPICS_BY_CONSUMER, {"group": "orders"})).body
            assert (b'"orders"' in topics, b'"others"' in topics) == (True, reads_others)
