"""What is copied on the side, with a topic or a queue, respects deletions, limits and quotas."""

from functools import partial
from unittest.mock import patch

import pytest
import trio

from broker.cluster.shared_groups import _drops_offsets
from broker.directory.adoption import Adoption
from broker.directory.exchange import Exchange
from broker.log import metadata_ops
from broker.metadata.catalog_versions import Version
from tests.auth.helpers.quotas import RIGHTS
from tests.spec.catalog import AGREE_S, in_cluster, run_cluster
from tests.spec.deployment import SECRET, simulated_tools
from trimq import Message, Queue, Start
from trimq.admin.accounts import rights_of
from trimq.admin.session import ChangeFailed
from trimq.wire.codes import RequestCode


async def subscribe(mq, group, topic="jobs"):
    async with mq.subscribe(topic, group=group):
        await trio.sleep(1)


async def send_to_b(mq):
    async with mq.producer() as producer:
        await producer.send(Message(topic="jobs", body=b"job"), queue=Queue("jobs", "broker-b", 0))


async def backup_of(machine):
    await machine.kill()
    files = machine.copy()
    await machine.boot()
    await trio.sleep(3)
    return files


@in_cluster
async def test_a_consumer_does_not_pay_for_the_subscriptions_that_its_request_fetches(cluster, mq, a, b):
    await mq.admin.create_topic("jobs", queues=1)
    await mq.admin.create_account("shop", secret=SECRET, rights=RIGHTS)
    await mq.admin.set_quotas("shop", {"groups": 2, "subscriptions": 2})
    await b.kill()
    await trio.sleep(2)
    for group in "abcz":
        await subscribe(mq, group)
    with patch.object(Exchange, "_compare_page"):
        await b.boot()
        await trio.sleep(3)
        await send_to_b(mq)
        async with cluster.connect("shop") as shop, shop.subscribe("jobs", group="z") as jobs:
            with trio.fail_after(60):
                await (await anext(jobs)).ack()
    assert b.state.progress.total(("shop", "subscriptions")) == 0


@in_cluster
async def test_a_group_that_exceeds_the_limit_holds_up_no_other(cluster, mq, a, b):
    await mq.admin.create_topic("jobs", queues=1, groups=["broker-a"])
    for group in "klm":
        await mq.admin.update_group(group, max_retries=1, broker="broker-b")
    await mq.admin.update_group("z", max_retries=1)
    with patch.object(metadata_ops, "GROUPS_MAX", len(b.state.groups.by_id)):
        await mq.admin.update_group("a", max_retries=1, broker="broker-a")
        for group in "az":
            await subscribe(mq, group)
        await trio.sleep(AGREE_S)
        await mq.admin.create_topic("jobs", queues=1)
        await trio.sleep(AGREE_S)
        assert await mq.admin.topic_readers("jobs", broker="broker-b") == ["z"]


@in_cluster
async def test_a_new_replica_group_gets_no_settings_of_a_group_that_was_deleted_on_every_broker(cluster, mq, a, b):
    await mq.admin.update_group("billing", enabled=False, max_retries=1)
    for machine in a, b:
        await mq.admin.delete_group("billing", broker=machine.group)
    c = await cluster.add()
    await trio.sleep(AGREE_S)
    await mq.admin.create_topic("jobs", queues=1)
    await subscribe(mq, "billing")
    await trio.sleep(AGREE_S)
    assert c.facts() == a.facts()
    assert c.facts()["billing", "enabled"]


@in_cluster
async def test_a_recent_copy_of_old_settings_does_not_revive_a_group(cluster, mq, a, b):
    await mq.admin.create_topic("jobs", queues=1)
    await mq.admin.update_group("billing", max_retries=2)
    await subscribe(mq, "billing")
    files = await backup_of(b)
    await mq.admin.delete_group("billing")
    await trio.sleep(AGREE_S)
    await a.kill()
    await b.kill()
    b.restore(files)
    await b.boot()
    c = await cluster.add()
    await trio.sleep(5)
    await mq.admin.put_topic("jobs", read_queues=1, write_queues=1, broker=c.group)
    await trio.sleep(AGREE_S)
    await a.boot()
    await trio.sleep(AGREE_S)
    assert [machine.facts() for machine in (a, b, c)] == [{}] * 3


@pytest.mark.parametrize("is_used", [False, True])
def test_a_moved_queue_brings_a_deleted_group_only_if_it_was_used_since(is_used):
    async def scenario(cluster, a, b):
        async def consume():
            await mq.send("jobs", "x")
            async with mq.subscribe("jobs", group="billing", start=Start.FIRST) as jobs:
                await (await anext(jobs)).ack()

        async with cluster.connect() as mq:
            assert (await cluster.command("topic", "spread", "jobs", "--queues", "1", "--on", "broker-b", "--yes")).ok
            await consume()
            files = await backup_of(b)
            await mq.admin.delete_group("billing")
            await b.kill()
            b.restore(files)
            with patch.object(Adoption, "adopt"):
                await b.boot()
                await trio.sleep(3)
                if is_used:
                    await consume()
                assert (await cluster.command("topic", "move", "jobs", "0", "--to", "broker-a", "--yes")).ok
            assert bool(a.facts()) == is_used

    with simulated_tools():
        run_cluster(scenario)


@pytest.mark.parametrize("case", ["known", "missed", "new owner"])
def test_kept_offsets_move_with_their_queue(case):
    async def scenario(cluster, a, b):
        async def consume():
            async with mq.subscribe("jobs", group="billing") as jobs:
                with trio.fail_after(30):
                    async with await anext(jobs) as job:
                        return job.text

        async with cluster.connect() as mq:
            assert (await cluster.command("topic", "spread", "jobs", "--queues", "1", "--on", "broker-b", "--yes")).ok
            await subscribe(mq, "billing")
            await mq.send("jobs", "1")
            assert await consume() == "1"
            await mq.send("jobs", "2")
            files = await backup_of(b)
            await mq.admin.delete_group("billing", offsets=False)
            owner = await cluster.add() if case == "new owner" else a
            with patch.object(Adoption, "adopt"):
                if case == "missed":
                    await b.kill()
                    b.restore(files)
                    await b.boot()
                await trio.sleep(3)
                assert (await cluster.command("topic", "move", "jobs", "0", "--to", owner.group, "--yes")).ok
            await trio.sleep(AGREE_S)
            assert not owner.facts()
            assert await consume() == "2"

    with simulated_tools():
        run_cluster(scenario)


@pytest.mark.parametrize("drops", [[True], [False, True], [True, False]], ids=str)
def test_a_missed_deletion_drops_the_offsets_that_an_earlier_one_has_kept(drops):
    in_cluster(partial(miss_deletions, drops))()


async def miss_deletions(drops, cluster, mq, a, b):
    async def consume():
        async with mq.subscribe("jobs", group="billing", start=Start.FIRST) as jobs:
            with trio.fail_after(30):
                await (await anext(jobs)).ack()

    await mq.admin.create_topic("jobs", queues=1)
    await send_to_b(mq)
    await consume()
    await mq.admin.delete_group("billing", offsets=False)
    files = await backup_of(b)
    for drop in drops:
        await mq.admin.update_group("billing")
        await mq.admin.delete_group("billing", offsets=drop)
    await b.kill()
    b.restore(files)
    await b.boot()
    await trio.sleep(AGREE_S)
    await consume()


@in_cluster
async def test_a_repeated_creation_completes_an_account_with_a_namespace(cluster, mq, a, b):
    rights = [("Namespace:shop", "Pub")]
    await mq.admin.create_account("shop", secret=SECRET, rights=rights, broker="broker-a")
    assert await mq.admin.create_account("shop", rights=rights) == SECRET


@in_cluster
async def test_a_repeated_creation_does_not_replace_an_account_that_has_a_denial(cluster, mq, a, b):
    rights = rights_of(read=["*"])
    await mq.admin.create_account("bank", secret=SECRET, rights=rights, broker="broker-a")
    denial = b"""{"subject": "User:bank", "policies": [{"policyType": "Custom", "entries":
        [{"resource": "Topic:jobs", "actions": ["Sub"], "decision": "Deny"}]}]}"""
    await mq.admin.session.request("broker-a", RequestCode.AUTH_CREATE_ACL, {"subject": "User:bank"}, denial)
    with pytest.raises(ChangeFailed, match="already exists"):
        await mq.admin.create_account("bank", rights=rights)
    await trio.sleep(AGREE_S)
    assert not a.state.accounts.by_name["bank"].may("Topic", "jobs", ("Sub",), "")


@in_cluster
async def test_a_revocation_keeps_the_other_actions_of_two_rules(cluster, mq, a, b):
    await mq.admin.create_account("bank", secret=SECRET, rights=rights_of(send=["other"]))
    rules = b"""{"subject": "User:bank", "policies": [{"policyType": "Custom", "entries": [
        {"resource": "Topic:twice", "actions": ["Pub", "Sub"], "decision": "Allow"},
        {"resource": "Topic:twice", "actions": ["Get"], "decision": "Allow"}]}]}"""
    for group in "broker-a", "broker-b":
        await mq.admin.session.request(group, RequestCode.AUTH_CREATE_ACL, {"subject": "User:bank"}, rules)

    await mq.admin.revoke("bank", rights_of(send=["no such name", "twice"]))
    await trio.sleep(AGREE_S)
    account = a.state.accounts.by_name["bank"]
    assert [action for action in ("Pub", "Sub") if account.may("Topic", "twice", (action,), "")] == ["Sub"]


@in_cluster
async def test_a_grant_by_address_outlasts_changes_to_other_actions(cluster, mq, a, b):
    await mq.admin.create_account("bank", secret=SECRET, rights=rights_of(send=["other"]))
    rules = b"""{"subject": "User:bank", "policies": [{"policyType": "Custom", "entries": [
        {"resource": "Topic:named", "actions": ["Pub", "Sub"], "sourceIps": ["10.0.0.0/8"], "decision": "Allow"},
        {"resource": "Topic:all", "actions": ["All"], "sourceIps": ["10.0.0.0/8"], "decision": "Allow"}]}]}"""
    for group in "broker-a", "broker-b":
        await mq.admin.session.request(group, RequestCode.AUTH_CREATE_ACL, {"subject": "User:bank"}, rules)

    def allowed(topic, address):
        account = a.state.accounts.by_name["bank"]
        return [action for action in ("Pub", "Sub") if account.may("Topic", topic, (action,), address)]

    for topic, left in ("named", ["Sub"]), ("all", []):
        await mq.admin.grant("bank", rights_of(send=[topic]))
        await trio.sleep(AGREE_S)
        assert (allowed(topic, "10.0.0.1"), allowed(topic, "192.0.2.1")) == (["Pub", "Sub"], ["Pub"])
        await mq.admin.revoke("bank", rights_of(send=[topic]))
        await trio.sleep(AGREE_S)
        assert (allowed(topic, "10.0.0.1"), allowed(topic, "192.0.2.1")) == (left, [])


def test_one_deletion_under_two_generations_is_not_taken_for_a_missed_one():
    keeping = Version(3, "later keeps offsets", dropped=(2, "repeated"))
    assert not _drops_offsets(keeping, Version(2, "repeated", dropped=(1, "repeated")))
    assert _drops_offsets(keeping, Version(1, "first", dropped=(1, "first")))


@in_cluster
async def test_a_drain_waits_until_the_others_have_a_deletion_that_they_missed(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET, rights=RIGHTS)
    await trio.sleep(AGREE_S)
    await a.kill()
    with pytest.raises(ChangeFailed):
        await mq.admin.delete_account("shop")
    catch_up = Adoption.adopt

    async def slowly(*given):
        await trio.sleep(5)
        return await catch_up(*given)

    with patch.object(Adoption, "adopt", slowly):
        await a.boot()
        await trio.sleep(1)
        assert not (await mq.admin.drain_replica_group("broker-b")).left
        await b.kill()
    await trio.sleep(40)
    assert not await a.logs_in("shop", SECRET)


def test_a_drain_warns_of_a_change_that_stays_local(caplog):
    @in_cluster
    async def scenario(cluster, mq, a, b):
        await mq.admin.update_group("billing", max_retries=3)
        await mq.admin.update_group("billing", max_retries=5, broker="broker-b")
        assert not (await mq.admin.drain_replica_group("broker-b")).left

    scenario()
    assert "broker-b disagrees with the other replica groups on consumer group billing" in caplog.text


@in_cluster
async def test_a_rotation_is_finished_elsewhere_although_the_first_replica_group_has_just_died(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET, rights=RIGHTS)
    await mq.admin.rotate_secret("shop", "second-secret")
    await a.kill()
    with pytest.raises(ChangeFailed):
        await mq.admin.finish_rotation("shop", force=True)
    assert not await b.logs_in("shop", SECRET)
