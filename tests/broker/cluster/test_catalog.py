"""Catalog propagation between replica groups: copying to a new group, merging, and read access."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from broker.admin import catalog as requests
from broker.metadata.state import GroupState
from tests.auth.helpers.access import ADMIN, ORDERS, make, policy
from tests.auth.helpers.new_groups import create_accounts, group, has_the_accounts, name_server, process
from tests.broker.helpers.topic_kinds import create, running
from tests.broker.machines import NAMESRV
from tests.broker.support import User, World, open_local, open_user
from trimq.admin.catalog import copy_catalog
from trimq.admin.session import Session
from trimq.errors import BrokerError, ProtocolError
from trimq.remoting.catalog import merge_catalog, read_catalog
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP, SUBSCRIPTION, TOPIC, CatalogEntry
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.sealing import seal, unseal
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio
ROOT = CatalogEntry.of(ACCOUNT, ADMIN.user, {"secrets": [[ADMIN.secret, 1]], "admin": True})


async def configure(user: User, name: str, retries: int) -> None:
    body = json.dumps({"groupName": name, "retryMaxTimes": retries}).encode()
    assert (await user.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=body)).code == ResponseCode.SUCCESS
    await trio.sleep(0.01)


async def retries_of(user: User, name: str) -> int | None:
    response = await user.request(Code.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": name})
    return json.loads(response.body)["retryMaxTimes"] if response.code == ResponseCode.SUCCESS else None


async def commit(user: User, name: str, topic: str) -> None:
    ext = {"consumerGroup": name, "topic": topic, "queueId": "0", "commitOffset": "0"}
    assert (await user.request(Code.UPDATE_CONSUMER_OFFSET, ext)).code == ResponseCode.SUCCESS
    await trio.sleep(0.01)


async def read(user: User, **options: str) -> list[CatalogEntry]:
    entries = await read_catalog(partial(user.client.invoke, user.address), **options)
    assert entries is not None
    return entries


async def merge(user: User, entries: Sequence[CatalogEntry]) -> list[str]:
    added = await merge_catalog(partial(user.client.invoke, user.address), entries)
    assert added is not None
    return [str(each) for each in added]


async def subscriptions(user: User) -> list[tuple[str, str]]:
    return [(each.name, each.topic) for each in await read(user) if each.kind == SUBSCRIPTION]


async def test_a_new_replica_group_has_the_settings_and_patterns_before_it_is_routed_to(
    autojump_clock: MockClock,
) -> None:
    async with name_server() as world, running(world, "a") as a:
        await configure(a, "billing", 3)
        await create(a, "orders")
        await a.request(Code.SET_MESSAGE_REQUEST_MODE, body=b'{"topic":"orders","consumerGroup":"g","mode":"POP"}')
        ext = {"consumerGroup": "g", "pattern": "shop-*"}
        since = (await a.request(Code.MATCH_TOPICS, ext)).ext["since"]
        config = group("b", namesrv=(NAMESRV,), broker_ip="10.0.0.2")
        async with process(world, config) as broker, open_user(world, broker.replicas[0].address) as b:
            while (await a.request(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": "b"})).code:
                await trio.lowlevel.checkpoint()
            assert broker.replicas[0].state.groups.get("billing") is not None
            assert await retries_of(b, "billing") == 3
            assert (await b.request(Code.MATCH_TOPICS, ext)).ext["since"] == since
            await create(b, "orders")
            await trio.sleep(0.2)
            assert b'"mode":"POP"' in (await b.request(Code.GET_ALL_MESSAGE_REQUEST_MODE)).body


async def test_a_new_replica_group_copies_the_newest_settings_and_nothing_deleted(autojump_clock: MockClock) -> None:
    async with name_server() as world, running(world, "a") as a, running(world, "b") as b:
        for name in ("changed", "deleted", "recreated"):
            for each in (a, b):
                await configure(each, name, 1)
        await configure(b, "changed", 2)
        for name in ("deleted", "recreated"):
            await a.request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": name, "cleanOffset": "true"})
        await configure(a, "recreated", 3)
        async with running(world, "c") as c:
            assert [await retries_of(c, name) for name in ("changed", "deleted", "recreated")] == [2, None, 3]
        assert await merge(a, await read(b)) == []


async def test_a_new_replica_group_serves_while_another_is_down_and_copies_on_its_return(
    autojump_clock: MockClock,
) -> None:
    async with name_server() as world:
        async with running(world, "a") as a:
            await configure(a, "billing", 3)
        async with running(world, "b") as b:
            assert (await b.request(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": "b"})).code == ResponseCode.SUCCESS
        async with running(world, "b") as b, running(world, "a") as a:
            await configure(a, "only_here", 4)
            await trio.sleep(30)
            assert [await retries_of(b, name) for name in ("billing", "only_here")] == [3, None]


async def test_a_topic_that_is_added_or_added_again_gets_its_subscriptions(autojump_clock: MockClock) -> None:
    async with name_server() as world, running(world, "a") as a, running(world, "b") as b:
        for topic in ("grown", "recreated"):
            await create(a, topic)
            await commit(a, "g", topic)
        await create(b, "recreated")
        await trio.sleep(0.2)
        await b.request(Code.DELETE_TOPIC_IN_BROKER, {"topic": "recreated"})
        for topic in ("grown", "recreated"):
            await create(b, topic)
        await trio.sleep(0.2)
        assert await subscriptions(b) == [("g", "grown"), ("g", "recreated")]
        for user in (a, b):
            await user.request(Code.DELETE_TOPIC_IN_BROKER, {"topic": "recreated"})
        for user in (a, b):
            await create(user, "recreated")
        await trio.sleep(10)
        assert await subscriptions(b) == [("g", "grown")]


@pytest.mark.parametrize(("after", "count"), [("", 1), ("a", 1), ("~", 0)])
async def test_every_page_with_secrets_is_audited(autojump_clock: MockClock, after: str, count: int) -> None:
    async with name_server() as world, running(world, "a", inner_account=ADMIN) as a:
        page = await a.request(Code.GET_CATALOG, {"challenge": "x", "after": after})
        trail = await a.request(Code.LIST_AUDIT)
        assert (page.body.count(b'"sealed"'), trail.body.count(b"with their secrets")) == (count, count)


@pytest.mark.parametrize("login", ["inner_account", "first_account"])
async def test_a_replica_group_in_its_own_process_copies_the_accounts(autojump_clock: MockClock, login: str) -> None:
    async with name_server() as world, running(world, "a", inner_account=ADMIN) as a:
        await make(a, ORDERS, policy("Topic:orders", "Pub"))
        async with running(world, "b", **{login: ADMIN}) as b:
            assert await has_the_accounts(world, b.address)
        assert b"read 2 accounts with their secrets" in (await a.request(Code.LIST_AUDIT)).body


async def test_without_a_login_it_stays_locked_until_an_operator_copies_the_catalog(autojump_clock: MockClock) -> None:
    async with name_server() as world, running(world, "a") as a:
        await configure(a, "billing", 3)
        await create_accounts(world, a.address)
        await trio.sleep(1)
        async with running(world, "b") as b, open_user(world, b.address, account=ADMIN) as admin:
            await trio.sleep(30)
            assert (await admin.send("orders", b"x")).code == ResponseCode.SERVICE_NOT_AVAILABLE
            session = Session(admin.client, NAMESRV)
            await copy_catalog(session, await session.leaders(), ["b"])
            assert await has_the_accounts(world, b.address)
            assert await retries_of(admin, "billing") == 3


async def test_the_topic_kinds_of_an_earlier_release_are_ignored(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        assert await merge(user, [CatalogEntry.of(TOPIC, "t", {"a": "compacted"})]) == []


async def test_secrets_are_sealed_and_only_for_admins(autojump_clock: MockClock) -> None:
    world, looker = World(), Credentials("looker", "looker-secret")
    async with process(world, group("a", inner_account=ADMIN)) as broker:
        await trio.sleep(0.1)
        address = broker.replicas[0].address
        async with open_user(world, address, account=ADMIN) as admin, open_user(world, address, account=looker) as user:
            await make(admin, looker, policy("Cluster:*", "Get"))
            for ext in ({}, {"challenge": "1"}):
                assert looker.secret.encode() not in (await admin.request(Code.GET_CATALOG, ext)).body
            accounts = await read(admin, secret=ADMIN.secret, challenge="2")
            assert looker.secret in str(accounts)
            with pytest.raises(ProtocolError, match="not sealed with this account's secret"):
                await read(admin, secret=looker.secret, challenge="3")
            assert [each.name for each in await read(user)] == [""]
            with pytest.raises(BrokerError, match="use an admin account"):
                await read(user, secret=looker.secret, challenge="4")
            with pytest.raises(BrokerError, match="needs an admin"):
                await merge(user, accounts)
            await admin.request(Code.AUTH_DELETE_USER, {"username": looker.user})
            assert await merge(admin, accounts) == []


async def test_sealed_data_opens_only_unchanged_and_in_its_context() -> None:
    sealed = seal("secret", "context", b"\0\0plain")
    assert unseal("secret", "context", sealed) == b"\0\0plain"
    assert b"plain" not in sealed
    for context, data in (("other", sealed), ("context", sealed[:-1] + bytes([sealed[-1] ^ 1])), ("context", b"")):
        with pytest.raises(ProtocolError):
            unseal("secret", context, data)


async def test_accounts_are_added_to_an_open_cluster_only_from_its_own_machine(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, world), open_user(world, replica.address, host="10.0.9.2") as remote:
        with pytest.raises(BrokerError, match="adminAllowFrom"):
            await merge(remote, [ROOT])
        assert await merge(user, [ROOT]) == [f"account {ADMIN.user}"]


@pytest.mark.parametrize(
    "bad",
    [
        CatalogEntry.of(ACCOUNT, "nobody", {"secrets": [["long enough", 1]]}),
        CatalogEntry.of(ACCOUNT, "root", {"secrets": [], "admin": True}),
        CatalogEntry.of(CONSUMER_GROUP, "no name", {"groupName": "g"}),
        CatalogEntry.of(CONSUMER_GROUP, "h", {"groupName": "h", "retryQueueNums": -1}),
        CatalogEntry.of(SUBSCRIPTION, "h", {"group": "h", "topic": "*", "mode": "guess"}, topic="*"),
    ],
    ids=str,
)
async def test_a_bad_entry_is_refused_and_nothing_is_added(autojump_clock: MockClock, bad: CatalogEntry) -> None:
    async with open_local() as (_, user, _):
        with pytest.raises(BrokerError):
            await merge(user, [CatalogEntry.of(CONSUMER_GROUP, "good", {"groupName": "good"}), bad])
        assert await read(user) == []


async def test_a_large_catalog_comes_in_pages_and_its_times_survive_a_snapshot(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_local() as (replica, user, _):
        for number in range(5):
            await configure(user, f"g{number}", number)
        await user.request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g1"})
        await configure(user, "g1", 7)
        whole = await read(user)
        for count in (1, 2, 5):
            monkeypatch.setattr(requests, "PAGE_ENTRIES", count)
            assert await read(user) == whole
        monkeypatch.setattr(requests, "PAGE_BYTES", 1)
        assert len(whole) == 6
        assert await read(user) == whole
        restored = GroupState()
        restored.restore(replica.state.snapshot()())
        assert restored.change_times.flat() == replica.state.change_times.flat()
