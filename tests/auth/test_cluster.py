"""Accounts apply on all three replicas of a group, whichever is the leader."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import ADMIN, ORDERS, make, policy
from tests.auth.helpers.cluster import FIRST
from tests.broker.machines import open_cluster, until
from tests.broker.support import open_user
from trimq.wire.codes import LanguageCode, ResponseCode
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("order", [1, -1])
async def test_rocketmqs_tools_can_send_each_change_to_every_replica(autojump_clock: MockClock, order: int) -> None:
    async with open_cluster(first_account=ADMIN) as cluster:
        leader = (await cluster.ready()).replica()
        await until(lambda: all(node.replica().state.accounts.by_name for node in cluster.nodes))
        async with open_user(cluster.world, leader.address, account=ADMIN) as admin:

            async def to_each(code, ext, body=None, language=LanguageCode.JAVA):
                encoded = json.dumps(body).encode() if body else b""
                return [
                    (
                        await admin.client.invoke(address, Command(code=code, ext=ext, body=encoded, language=language))
                    ).code
                    for address in [node.replica().address for node in cluster.nodes][::order]
                ]

            done, refused = [0] * 3, [ResponseCode.INVALID_PARAMETER] * 3
            name, subject, user = {"username": "shop"}, {"subject": "User:shop"}, {"password": "s3cret-of-shop"}
            rights = {"policies": [{"entries": [{"resource": "Topic:t", "actions": ["Pub"], "decision": "Allow"}]}]}
            assert await to_each(Code.AUTH_CREATE_USER, name, user) == done
            assert await to_each(Code.AUTH_CREATE_USER, name, user, LanguageCode.PYTHON) == refused
            for other in ({"password": "another-s3cret"}, {"userType": "Super"}, {"userStatus": "disable"}):
                assert await to_each(Code.AUTH_CREATE_USER, name, user | other) == refused
            assert await to_each(Code.AUTH_UPDATE_USER, name, {"password": "another-s3cret"}) == done
            assert await to_each(Code.AUTH_CREATE_ACL, subject, rights) == done
            assert await to_each(Code.AUTH_DELETE_ACL, subject | {"resource": "Topic:t"}) == done
            assert await to_each(Code.AUTH_DELETE_USER, name) == done
            assert await to_each(Code.AUTH_DELETE_USER, name, language=LanguageCode.PYTHON) == refused
            plain = {"accessKey": "plain-shop"}
            assert await to_each(Code.UPDATE_AND_CREATE_ACL_CONFIG, plain | {"secretKey": "s3cret-of-shop"}) == done
            assert await to_each(Code.DELETE_ACL_CONFIG, plain) == done
        assert list(leader.state.accounts.by_name) == [ADMIN.user]


async def test_every_replica_enforces_access_control_also_after_a_failover(autojump_clock: MockClock) -> None:
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        address = leader.replica().address
        follower = next(node for node in cluster.nodes if node is not leader)
        where = follower.replica().address
        async with open_user(cluster.world, where, host=where.partition(":")[0]) as near:
            assert (await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == 0, "through a follower"
        async with open_user(cluster.world, address, account=ADMIN) as admin:
            await make(admin, ORDERS, policy("Topic:orders", "Pub"))
        applied = [node.replica().state for node in cluster.nodes]
        await until(lambda: len({state.applied_index for state in applied}) == 1)
        async with (
            open_user(cluster.world, where, account=ORDERS) as orders,
            open_user(cluster.world, where) as nobody,
        ):
            sent = await orders.send("orders", b"by way of a follower")
            assert sent.code == 0, sent.remark
            assert (await orders.send("secrets", b"x")).code == ResponseCode.NO_PERMISSION
            assert (await nobody.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
            await leader.kill()
            await cluster.ready()
            assert (await orders.send("orders", b"x")).code == 0
            assert (await nobody.send("orders", b"x")).code == ResponseCode.NO_PERMISSION


async def test_no_account_is_made_while_a_replica_is_down(autojump_clock: MockClock) -> None:
    async with open_cluster(max_feature_level=6) as cluster:
        leader = await cluster.ready()
        down = next(node for node in cluster.nodes if node is not leader)
        await down.kill()
        host, _, _ = leader.replica().address.partition(":")
        async with open_user(cluster.world, leader.replica().address, host=host) as near:
            refused = await near.request(Code.AUTH_CREATE_USER, {}, FIRST)
            assert (refused.code, f"n{down.number}" in refused.remark) == (ResponseCode.SYSTEM_ERROR, True)
            assert (await near.send("t", b"open as before")).code == 0
            await down.start()
            for _ in range(60):
                if not (made := await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code:
                    break
                await trio.sleep(0.5)
            assert made.code == 0
            assert (await near.send("t", b"x")).code == ResponseCode.NO_PERMISSION


async def test_a_removed_account_ends_within_a_second_and_others_do_not_notice(autojump_clock: MockClock) -> None:
    """Under load through every replica, while one account rotates its secret."""
    bills, renewed = Credentials("bills", "s3cret-bills"), Credentials("orders", "s3cret-renewed")
    async with open_cluster() as cluster:
        address = (await cluster.ready()).replica().address
        async with open_user(cluster.world, address, host=address.partition(":")[0]) as near:
            assert (await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == 0
        async with open_user(cluster.world, address, account=ADMIN) as admin, trio.open_nursery() as nursery:
            for account in (ORDERS, bills):
                await make(admin, account, policy("Topic:t", "Pub"))
            await trio.sleep(1)
            codes: dict[str, list[tuple[float, int]]] = {"orders": [], "bills": []}

            async def send(where: str, account: Credentials) -> None:
                async with open_user(cluster.world, where, account=account) as user:
                    while True:
                        codes[account.user].append((trio.current_time(), (await user.send("t", b"x")).code))
                        await trio.sleep(0.05)

            for node in cluster.nodes:
                nursery.start_soon(send, node.replica().address, ORDERS)
                nursery.start_soon(send, node.replica().address, bills)
            await trio.sleep(1)
            rotate = json.dumps({"password": renewed.secret, "rotate": True}).encode()
            assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, rotate)).code == 0
            removed = trio.current_time()
            assert (await admin.request(Code.AUTH_DELETE_USER, {"username": "bills"})).code == 0
            await trio.sleep(1)
            for node in cluster.nodes:
                nursery.start_soon(send, node.replica().address, renewed)
            await trio.sleep(2)
            nursery.cancel_scope.cancel()
    assert {code for _, code in codes["orders"]} == {0}
    assert {code for at, code in codes["bills"] if at < removed} == {0}
    assert {code for at, code in codes["bills"] if at > removed + 1} == {ResponseCode.NO_PERMISSION}


async def test_a_replica_that_starts_alone_rejects_all_clients(autojump_clock: MockClock) -> None:
    """It cannot tell which entries are committed, and its last snapshot predates the accounts."""
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        address = leader.replica().address
        async with open_user(cluster.world, address, host=address.partition(":")[0]) as near:
            await near.send("t", b"x")
            for node in cluster.nodes:
                await node.replica().store.snapshot()
            assert (await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == 0
        await trio.sleep(0.05)
        for node in cluster.nodes:
            await node.kill()
        alone = leader
        await alone.start()
        async with open_user(cluster.world, alone.replica().address) as nobody:
            for code in (Code.GET_ALL_TOPIC_CONFIG, Code.VIEW_MESSAGE_BY_ID, Code.GROUP_STATUS):
                assert (await nobody.request(code, {"offset": "0"})).code == ResponseCode.NO_PERMISSION


async def test_a_replica_that_missed_the_first_accounts_commit_rejects_all_clients(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        address = leader.replica().address
        async with open_user(cluster.world, address, host=address.partition(":")[0]) as near:
            assert (await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == 0
        alone, *others = cluster.followers()
        assert not alone.replica().state.accounts.by_name, "it has stored the entry, and waits"
        for node in (*cluster.followers(), leader):
            await node.kill()
        await alone.start()
        async with open_user(cluster.world, alone.replica().address) as nobody:
            for code in (Code.GET_ALL_TOPIC_CONFIG, Code.VIEW_MESSAGE_BY_ID, Code.GROUP_STATUS):
                assert (await nobody.request(code, {"offset": "0"})).code == ResponseCode.NO_PERMISSION
        for node in (*others, leader):
            await node.start()
        await cluster.ready()
        async with open_user(cluster.world, alone.replica().address, account=ADMIN) as admin:
            await until(lambda: alone.replica().state.accounts.by_name)
            assert (await admin.request(Code.GET_ALL_TOPIC_CONFIG)).code == 0


@pytest.mark.parametrize("seconds", [0.0, 2.0])
@pytest.mark.parametrize("more", [False, True])
async def test_a_replica_that_crashes_just_after_the_first_account_rejects_all_clients(
    autojump_clock: MockClock, more: bool, seconds: float
) -> None:
    """Its last snapshot predates the account, and replay is still far from that entry when it starts serving."""
    async with open_cluster() as cluster:
        leader, alone = await cluster.ready(), cluster.followers()[0]
        address = leader.replica().address
        async with open_user(cluster.world, address, host=address.partition(":")[0]) as near:
            await near.send("t", b"x")
            await alone.replica().store.snapshot()
            for _ in range(10):
                await near.send("t", bytes(3 << 20))
            assert (await near.request(Code.AUTH_CREATE_USER, {}, FIRST)).code == 0
        if more:  # lets the follower learn that the account is committed
            async with open_user(cluster.world, address, account=ADMIN) as admin:
                assert (await admin.send("t", b"x")).code == 0
        await until(lambda: alone.replica().state.accounts.by_name)
        await trio.sleep(seconds)
        where = alone.replica().address
        for node in cluster.nodes:
            await node.kill()
        await alone.start()
        assert alone.replica().parts.access.on, "from the first request on"
        async with open_user(cluster.world, where) as nobody:
            for _ in range(20):
                assert (await nobody.request(Code.GET_ALL_TOPIC_CONFIG)).code == ResponseCode.NO_PERMISSION
        if more or seconds:
            await until(lambda: alone.replica().state.accounts.by_name)
            async with open_user(cluster.world, where, account=ADMIN) as admin:
                assert (await admin.request(Code.GET_ALL_TOPIC_CONFIG)).code == 0
