"""The catalog converges: a few random histories, and the cases that they do not decide."""

from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from broker.admin import catalog as requests
from broker.admin import quotas
from broker.cluster import catalog_entries as entries
from broker.cluster import old_deletions
from broker.directory import copy, watching
from broker.metadata.catalog_versions import digest_of
from tests.spec.catalog import AGREE_S, explore, in_cluster, run_cluster
from tests.spec.deployment import SECRET, Deployment, Setup, simulated_tools
from trimq import Message, Queue, Start
from trimq.admin.accounts import rights_of
from trimq.admin.catalog import catalog_at
from trimq.admin.doctor import examine_with
from trimq.admin.placement import Drain, Placement
from trimq.admin.session import ChangeFailed
from trimq.backup.accounts import copy_accounts
from trimq.cli.nouns import topic as topic_commands
from trimq.errors import BadRequest, TrimqError
from trimq.sim import run_simulation
from trimq.sim.cluster import SimClock
from trimq.wire.body.account import AclInfo, PolicyEntry, PolicyInfo
from trimq.wire.codes import RequestCode

LOOK = PolicyEntry(resource="Cluster:*", actions=["Get"], decision="Allow")


async def partly(change):
    await trio.sleep(1)
    with pytest.raises(ChangeFailed, match="applied in"):
        await change


async def catalog_of(mq):
    """Return the `Catalog` of broker-a."""
    with patch.object(entries.Catalog, "entries", autospec=True, side_effect=entries.Catalog.entries) as listing:
        await catalog_at(mq.admin.session, "broker-a")
    return listing.call_args.args[0]


@pytest.mark.parametrize("seed", [0, 1])
def test_random_histories(seed):
    assert explore(seed, Counter()) == ""


def test_the_histories_notice_replica_groups_that_do_not_reconcile(monkeypatch):
    monkeypatch.setattr(watching, "DELAY_S", 1e6)
    assert any(explore(seed, Counter()) for seed in range(5))


@in_cluster
async def test_a_grant_does_not_undo_a_concurrent_revocation_or_deletion(cluster, mq, a, b):
    for name in ("shop", "bank"):
        await mq.admin.create_account(name, secret=SECRET, rights=rights_of(send=["orders"]))
    await b.kill()
    await partly(mq.admin.revoke("shop", rights_of(send=["orders"])))
    await partly(mq.admin.delete_account("bank"))
    await a.kill()
    await b.boot()
    for name in ("shop", "bank"):
        await partly(mq.admin.grant(name, rights_of(send=["refunds"])))
    await a.boot()
    await trio.sleep(AGREE_S)
    for facts in (a.facts(), b.facts()):
        assert (facts["shop", "orders"], facts["shop", "refunds"], facts.get(("bank", "exists"))) == (False, True, None)


@in_cluster
async def test_a_returning_replica_group_accepts_no_login_of_a_deleted_account(cluster, mq, a, b):
    for name in ("shop", "bank"):
        await mq.admin.create_account(name, secret=SECRET)
    await b.kill()
    await partly(mq.admin.delete_account("shop"))
    await b.start()
    while not b.replicas():  # noqa: ASYNC110  (the first moment at which it serves)
        await trio.sleep(0.001)
    for _ in range(50):
        assert not await b.logs_in("shop", SECRET)
        await trio.sleep(0.05)
    assert await b.logs_in("bank", SECRET)


@in_cluster
async def test_a_change_for_one_broker_stays_there(cluster, mq, a, b):
    for name in ("billing", "mail"):
        await mq.admin.update_group(name, max_retries=1)
    await mq.admin.update_group("billing", max_retries=2, broker="broker-a")
    await mq.admin.delete_group("mail", broker="broker-a")
    await mq.admin.create_account("shop", broker="broker-a")
    await mq.admin.update_group("billing", enabled=False)
    await a.kill()
    await a.boot()
    await trio.sleep(AGREE_S)
    wanted = ("billing", "retries"), ("mail", "exists"), ("shop", "exists")
    assert [[machine.facts().get(fact) for fact in wanted] for machine in (a, b)] == [[2, None, True], [1, True, None]]


@pytest.mark.parametrize("is_used", [False, True])
def test_a_late_deletion_spares_a_group_that_was_used_since(is_used):
    async def reject_one(mq):
        await mq.send("jobs", "job")
        async with mq.pop("jobs", group="billing", start=Start.FIRST) as jobs:
            await (await anext(jobs)).dead_letter("no")

    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("jobs", queues=1, groups=["broker-b"])
        await mq.admin.update_group("billing", max_retries=1)
        await reject_one(mq)
        await b.kill()
        files = b.copy()
        await b.boot()
        await trio.sleep(1)
        await mq.admin.delete_group("billing")
        await b.kill()
        b.restore(files)
        cluster.cut_off(b)
        await b.boot()
        if is_used:
            await reject_one(mq)
        await cluster.sim.heal()
        await trio.sleep(AGREE_S)
        assert b.facts().get(("billing", "retries")) == (16 if is_used else None)
        assert sum(queue.messages for queue in await mq.admin.topic_queues("%DLQ%billing")) == (2 if is_used else 0)

    in_cluster(scenario)()


@pytest.mark.parametrize("source", ["jobs", "job*"])
def test_a_subscription_reaches_a_replica_group_whose_clock_is_behind(source):
    async def scenario(cluster, mq, a, b):
        await mq.admin.create_topic("jobs", queues=1)
        await a.kill()
        await trio.sleep(1)
        async with mq.subscribe(source, group="billing"):
            await trio.sleep(2)
        cluster.cut_off(a)
        await a.boot()
        async with cluster.connect() as other, other.producer() as producer:
            await producer.send(Message(topic="jobs", body=b"job"), queue=Queue("jobs", "broker-a", 0))
        await cluster.sim.heal()
        await trio.sleep(AGREE_S)
        assert (await mq.admin.lag("billing")).messages == 1

    in_cluster(scenario)()


@in_cluster
async def test_a_topic_has_one_kind(cluster, mq, a, b):
    await mq.admin.create_topic("chats", lite=True, groups=["broker-b"])
    await mq.admin.create_topic("plain", groups=["broker-b"])
    with pytest.raises(TrimqError, match="is plain in replica group broker-b"):
        await mq.admin.create_topic("plain", compacted=True, groups=["broker-a"])
    await b.kill()
    await trio.sleep(1)
    with pytest.raises(TrimqError, match="is lite in replica group broker-b"):
        await mq.admin.create_topic("chats")
    assert not a.state.topics.get(b"chats")


def test_brokers_without_credentials_use_a_shared_admin_and_doctor_names_those_that_have_none():
    async def scenario(cluster, a, b):
        async def findings():
            await trio.sleep(AGREE_S)
            return {finding.what: finding.seen for finding in await examine_with(mq.admin.session, SimClock())}

        async with cluster.connect() as mq:
            await mq.admin.create_account("root", admin=True)
            assert not [what for what in await findings() if "catch up" in what]
            for machine in a, b:
                await mq.admin.create_account(f"of-{machine.group}", admin=True, broker=machine.group)
                demotion = b'{"username": "root", "userType": "Normal"}'
                body = AclInfo(
                    subject="User:root", policies=[PolicyInfo(policyType="Custom", entries=[LOOK])]
                ).to_json()
                await mq.admin.session.request(machine.group, RequestCode.AUTH_CREATE_ACL, {}, body)
                await mq.admin.session.request(machine.group, RequestCode.AUTH_UPDATE_USER, {}, demotion)
            assert "no such admin" in (await findings())["broker-a does not catch up on changes from broker-b"]

    run_cluster(scenario, setup=Setup())


def test_only_the_last_tombstones_of_groups_are_kept(monkeypatch):
    monkeypatch.setattr(old_deletions, "DELETIONS_MAX", 2)
    monkeypatch.setattr(copy, "JOURNAL_MAX", 2)
    monkeypatch.setattr(copy, "PAGE_ITEMS", 1)

    async def scenario(cluster, mq, a, b):
        await mq.admin.update_group("kept")
        for name in "wxyz":
            await mq.admin.update_group(name)
            await mq.admin.delete_group(name)
            await trio.sleep(1)
        await trio.sleep(old_deletions.SWEEP_S + AGREE_S)
        for machine in (a, b):
            assert {name for _, name in machine.state.rows.all(old_deletions.VERSIONS)} == {"kept", "y", "z"}
            assert {name for _, name in machine.state.rows.keys(copy.RECORDS)} == {"kept", "y", "z"}

    in_cluster(scenario)()


@in_cluster
async def test_an_old_tombstone_hides_no_message_of_a_new_replica_group(cluster, mq, a, b):
    await mq.admin.create_topic("jobs", queues=1)
    await mq.admin.update_group("billing")
    await mq.admin.delete_group("billing")
    await mq.admin.update_group("billing", max_retries=3)
    async with mq.subscribe("jobs", group="billing"):
        await trio.sleep(2)
    await cluster.add()
    await trio.sleep(AGREE_S)
    await mq.admin.create_topic("jobs", queues=1)
    await trio.sleep(1)
    async with cluster.connect() as other, other.producer() as producer:
        await producer.send(Message(topic="jobs", body=b"job"), queue=Queue("jobs", "broker-c", 0))
        async with other.subscribe("jobs", group="billing") as jobs:
            with trio.fail_after(10):
                await (await anext(jobs)).ack()


@in_cluster
async def test_a_replica_group_gets_what_it_missed_without_later_local_changes(cluster, mq, a, b):
    await mq.admin.create_account("shop")
    await b.kill()
    await partly(mq.admin.update_group("billing", max_retries=3))
    await partly(mq.admin.delete_account("shop"))
    await mq.admin.update_group("billing", max_retries=9, enabled=False, broker="broker-a")
    await mq.admin.create_account("shop", admin=True, broker="broker-a")
    await b.boot()
    await trio.sleep(AGREE_S)
    assert b.facts() == {("billing", "exists"): True, ("billing", "enabled"): True, ("billing", "retries"): 3}


def test_a_mirror_copies_changed_settings_and_keeps_the_destinations_own(tmp_path):
    async def scenario(sim):
        old = Deployment(sim, Setup())
        new = await old.start_another(groups=1)
        mirror = partial(
            new.command, "mirror", tmp_path / "state", "--from", "source:1", "--until-quiet", 1, source=old
        )
        async with old.connect() as source, new.connect() as target:
            await source.admin.create_topic("jobs", queues=1)
            await source.send("jobs", "job")
            async with source.pop("jobs", group="billing", start=Start.FIRST) as jobs:
                await (await anext(jobs)).ack()
            assert (await mirror()).ok
            await source.admin.update_group("billing", max_retries=2)
            await target.admin.update_group("billing", enabled=False)
            assert (await mirror()).ok
            found = await target.admin.group_info("billing")
            assert (found.max_retries, found.enabled) == (2, False)

    with simulated_tools():
        run_simulation(scenario, seed=1, settings=Setup().settings(groups=1))


@in_cluster
async def test_pages_of_any_size_add_up_to_the_catalog(cluster, mq, a, b):
    for topic in ("one", "two"):
        await mq.admin.create_topic(topic, queues=1)
    await mq.admin.create_topic("prices", compacted=True)
    for group in ("g-2", "g", "gone", "g%1"):
        async with mq.subscribe(["one", "two"], group=group):
            await mq.admin.update_group(group, max_retries=3)
            await trio.sleep(1)
    await mq.admin.delete_group("gone")
    await trio.sleep(AGREE_S)

    async def keys():
        return [entry.key for entry in await catalog_at(mq.admin.session, "10.0.0.1:10911")]

    whole = await keys()
    assert Counter(kind for kind, _, _ in whole) == {"account": 1, "consumer group": 4, "subscription": 6}
    for count in range(1, 8):
        with patch.object(requests, "PAGE_ENTRIES", count):
            assert await keys() == whole


@in_cluster
async def test_a_missed_change_applies_even_if_its_source_has_undone_it_locally(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET)
    await mq.admin.update_group("billing", max_retries=1)
    await b.kill()
    await partly(mq.admin.delete_account("shop"))
    await partly(mq.admin.update_group("billing", max_retries=5))
    await mq.admin.create_account("shop", secret=SECRET, broker="broker-a")
    await mq.admin.update_group("billing", max_retries=1, broker="broker-a")
    await b.boot()
    await trio.sleep(AGREE_S)
    assert [await machine.logs_in("shop", SECRET) for machine in (a, b)] == [True, False]
    assert [machine.facts()["billing", "retries"] for machine in (a, b)] == [1, 5]


@in_cluster
async def test_a_new_replica_group_keeps_what_was_changed_in_each_of_the_others(cluster, mq, a, b):
    await mq.admin.create_account("shop")
    await mq.admin.delete_account("shop")
    await mq.admin.update_group("recreated")
    await mq.admin.delete_group("recreated")
    for group in ("billing", "recreated"):
        await mq.admin.update_group(group, max_retries=5)
    for broker in ("broker-a", "broker-b"):
        await mq.admin.create_account("shop", secret=SECRET, broker=broker)
        for group in ("billing", "recreated"):
            await mq.admin.update_group(group, max_retries=1, broker=broker)
    added = await cluster.add()
    await trio.sleep(AGREE_S)
    assert added.facts() == a.facts()


@in_cluster
async def test_a_copied_account_has_the_same_namespace_and_quotas(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET, rights=[("Namespace:live", "Pub")])
    await mq.admin.set_quotas("shop", {"topics": 3})
    denial = {"subject": "User:shop", "resource": "Namespace:live.*"}
    for broker in ("broker-a", "broker-b"):
        await mq.admin.session.request(broker, RequestCode.AUTH_DELETE_ACL, denial)
    async with (await cluster.start_another(groups=1)).connect() as other:
        await copy_accounts(mq, other)
        assert (await other.admin.account("shop")).rules == (await mq.admin.account("shop")).rules
        assert [use.limit for use in await other.admin.quotas("shop") if use.limit] == [3]


@in_cluster
async def test_a_listing_pairs_each_value_with_its_own_version(cluster, mq, a, b):
    async def listed():
        found = await catalog.entries()
        return next((entry.value["retryMaxTimes"], entry.version) for entry in found if entry.name == "billing")

    async def collect_and_change(*arguments):
        found = await collect(*arguments)
        await mq.admin.update_group("billing", max_retries=5)
        return found

    await mq.admin.update_group("billing", max_retries=1)
    catalog, collect = await catalog_of(mq), entries._collect
    before = await listed()
    with patch.object(entries, "_collect", collect_and_change):
        assert await listed() == before


@in_cluster
async def test_a_copy_does_not_overwrite_a_change_that_arrives_while_it_waits(cluster, mq, a, b):
    async def change_meanwhile():
        waiting.stop()
        await mq.admin.update_group("billing", max_retries=5)

    await mq.admin.update_group("billing", max_retries=1, broker="broker-b")
    copied = [entry for entry in await catalog_at(mq.admin.session, "broker-b") if entry.name == "billing"]
    catalog = await catalog_of(mq)
    waiting = patch.object(catalog, "_replicator", SimpleNamespace(capacity=change_meanwhile))
    waiting.start()
    assert await catalog.merge(copied) == []
    assert a.facts()["billing", "retries"] == 5


@pytest.mark.parametrize("had_it_before", [False, True])
def test_a_withdrawal_that_changes_nothing_reaches_the_replica_group_that_has_the_grant(had_it_before):
    async def scenario(cluster, mq, a, b):
        orders, refunds = rights_of(send=["orders"]), rights_of(send=["refunds"])
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(read=["orders"]))
        if had_it_before:
            await mq.admin.grant("shop", orders + refunds)
            await mq.admin.revoke("shop", orders + refunds)
        await mq.admin.enable_account("shop", False)
        await a.kill()
        await partly(mq.admin.grant("shop", orders + refunds + rights_of(read=["other"])))
        await partly(mq.admin.enable_account("shop"))
        await b.kill()
        await a.boot()
        await partly(mq.admin.revoke("shop", orders + rights_of(send=["other"])))
        await partly(mq.admin.delete_rule("shop", "Topic:refunds"))
        await partly(mq.admin.enable_account("shop", False))
        await b.boot()
        await trio.sleep(AGREE_S)
        for machine in (a, b):
            assert not any(machine.facts()["shop", fact] for fact in ("orders", "refunds", "enabled"))
            assert machine.state.accounts.by_name["shop"].deciding("Topic", "other", "Sub")

    in_cluster(scenario)()


def test_an_account_is_copied_with_a_warning_to_a_cluster_without_quotas(caplog):
    def held_back(setup, groups):
        found = settings(setup, groups)
        return replace(found, broker={**found.broker, "max_feature_level": 6})

    async def scenario(cluster, mq, a, b):
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["orders"]))
        await mq.admin.set_quotas("shop", {"topics": 3})
        with patch.object(Setup, "settings", held_back):
            target = await cluster.start_another(groups=1)
        async with target.connect() as other:
            assert (await copy_accounts(mq, other)).created == ["shop"]
            assert (await other.admin.account("shop")).rules == (await mq.admin.account("shop")).rules

    settings = Setup.settings
    in_cluster(scenario)()
    assert "shop was created without its quotas (topics 3)" in caplog.text


@in_cluster
async def test_an_account_whose_quotas_are_rejected_is_not_copied(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET)
    await mq.admin.set_quotas("shop", {"topics": 3})
    async with (await cluster.start_another(groups=1)).connect() as other:
        with patch.object(quotas, "check_quotas", side_effect=ValueError("no")), pytest.raises(BadRequest):
            await copy_accounts(mq, other)
        assert (await copy_accounts(mq, other)).created == ["shop"]
        assert [use.limit for use in await other.admin.quotas("shop") if use.limit] == [3]


@in_cluster
async def test_settings_that_equal_a_local_change_are_not_taken_for_a_copy(cluster, mq, a, b):
    await mq.admin.update_group("billing", max_retries=1)
    await b.kill()
    files = b.copy()
    await b.boot()
    await trio.sleep(1)
    await mq.admin.delete_group("billing")
    await mq.admin.update_group("billing", max_retries=5)
    await b.kill()
    b.restore(files)
    await mq.admin.update_group("billing", max_retries=1, broker="broker-a")
    await b.boot()
    await trio.sleep(AGREE_S)
    assert [machine.facts()["billing", "retries"] for machine in (a, b)] == [1, 5]


@in_cluster
async def test_the_version_of_an_account_is_sealed_with_it(cluster, mq, a, b):
    await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["orders"]))
    for ext in ({}, {"challenge": "abc"}):
        body = (await mq.admin.session.request("broker-a", RequestCode.GET_CATALOG, ext)).body.decode()
        assert digest_of(SECRET) not in body
        assert "Topic:orders" not in body
    (shop,) = [each for each in await catalog_at(mq.admin.session, "broker-a", challenge="abcd") if each.name == "shop"]
    assert shop.version["identity"] == digest_of(SECRET)
    assert "version" not in shop.value


def test_a_topic_has_one_kind_while_a_replica_group_is_drained():
    async def topic_create(mq, name):
        with patch.object(topic_commands, "call", return_value=[]) as call:
            topic_commands.create.main([name], standalone_mode=False)
        return await call.call_args.args[1](mq.admin)

    async def scenario(cluster, mq, a, b):
        await mq.admin.put_topic("broker-b", read_queues=1, write_queues=1, perm=4, broker="broker-b")
        await trio.sleep(1)
        assert [outcome.broker for outcome in await topic_create(mq, "jobs")] == ["broker-a"]
        c = await cluster.add()
        await trio.sleep(1)
        await mq.admin.create_topic("chats", lite=True, groups=[c.group])
        await c.kill()
        await cluster.sim.restart_name_server()
        await trio.sleep(5)
        with pytest.raises(TrimqError, match="is lite in replica group broker-c"):
            await mq.admin.put_topic("chats", groups=["broker-a"])
        assert not a.state.topics.get(b"chats")

    in_cluster(scenario)()


@in_cluster
async def test_a_new_replica_groups_host_without_a_port_is_not_taken_for_a_group_that_is_down(cluster, mq, a, b):
    with pytest.raises(BadRequest, match="has no port"):
        await mq.admin.create_replica_group("broker-c", [a.ip])


@in_cluster
async def test_a_drain_does_not_succeed_if_a_topic_was_reopened_meanwhile(cluster, mq, a, b):
    await mq.admin.create_topic("orders", queues=1)
    drain = await Drain.of(mq.admin.session, "broker-b")
    await drain.close(preview=False)
    await mq.admin.update_topic("orders", perm=6)
    assert await drain.finish(36) == ["repeat the drain for orders: becomes read-only in broker-b"]


@in_cluster
async def test_a_drain_waits_for_the_messages_of_a_topic_that_is_newer_than_it(cluster, mq, a, b):
    drain = await Drain.of(mq.admin.session, "broker-b")
    await drain.close(preview=False)
    await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-b"})
    await mq.send("orders", b"1")
    await (await Placement.of(mq.admin.session, "orders")).change({0: "broker-a"})
    (left,) = await drain.finish(0)
    assert "orders: 1 message of queues now in broker-a" in left
