"""Requests from the broker to clients are authorized, and a membership ends when its rights are revoked."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import ADMIN, ORDERS, body, make, policy, with_accounts
from tests.auth.helpers.client_requests import HALF, join_producers, reply
from tests.broker.machines import open_cluster, until
from tests.broker.pop_user import PopUser
from tests.broker.support import User, open_local, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio
PAY = Credentials("pay", "s3cret-of-pay")


def received(user: User, text: bytes) -> bool:
    return any(text in each.body for each in user.notices)


@pytest.mark.parametrize("at_leader", [True, False])
async def test_a_transaction_is_checked_only_with_producers_of_its_topic(
    autojump_clock: MockClock, at_leader: bool
) -> None:
    async with open_cluster(first_account=ADMIN) as cluster:
        leader = (await cluster.ready()).replica()
        await until(lambda: leader.state.accounts.by_name)
        where = leader.address if at_leader else cluster.followers()[0].replica().address
        async with (
            open_user(cluster.world, leader.address, account=ADMIN) as admin,
            open_user(cluster.world, where, account=ORDERS) as orders,
            open_user(cluster.world, where, account=PAY) as pay,
        ):
            await make(admin, ORDERS, policy("Topic:orders", "Pub"))
            await make(admin, PAY, policy("Topic:pay", "Pub"))
            await trio.sleep(1)
            await join_producers(pay, "pay")
            await join_producers(orders, "orders")
            for topic in ("nobodys", "pay", "orders"):
                assert (await admin.send(topic, f"<{topic}>".encode(), props=HALF)).code == 0
            await trio.sleep(4)
            for user, own in ((orders, b"<orders>"), (pay, b"<pay>")):
                assert [each for each in (b"<nobodys>", b"<pay>", b"<orders>") if received(user, each)] == [own]


async def test_a_reply_does_not_go_to_another_account_with_the_same_client_id(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, _, admin, orders, world):
        await make(admin, PAY, policy("Topic:pay", "Pub"))
        async with open_user(world, replica.address, account=PAY) as pay:
            await join_producers(pay, "requester")
            await reply(admin, "requester", b"first")
            assert received(pay, b"first")
            await join_producers(orders, "requester")
            assert "another account" in (await reply(admin, "requester", b"second")).remark
        await trio.sleep(1)
        await reply(admin, "requester", b"after the requester left")
        assert not orders.notices


async def test_a_consumer_is_sent_nothing_of_a_topic_that_it_may_not_read(autojump_clock: MockClock) -> None:
    async with with_accounts(server_side_reset=False) as (_, _, admin, orders, _):
        assert (await orders.heartbeat("c", "orders", {"orders": "*"})).code == 0
        for topic, allowed in (("pay", False), ("orders", True)):
            sent = await admin.send(topic, b"x")
            orders.notices.clear()
            named = {"consumerGroup": "orders", "clientId": "c", "msgId": sent.ext["msgId"]}
            await admin.request(Code.CONSUME_MESSAGE_DIRECTLY, named)
            await admin.request(Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, {"topic": topic, "group": "orders"})
            reset = {"topic": topic, "group": "orders", "timestamp": "-1", "isForce": "true"}
            assert (await admin.request(Code.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == 0
            await trio.sleep(0.1)
            assert {each.code for each in orders.notices} - {40} == ({220, 221, 309} if allowed else set())


@pytest.mark.parametrize(
    ("code", "fields", "change", "producer_stays"),
    [
        (Code.AUTH_DELETE_USER, {"username": "orders"}, {}, False),
        (Code.AUTH_UPDATE_USER, {"username": "orders"}, {"userStatus": "disable"}, False),
        (Code.AUTH_UPDATE_USER, {"username": "orders"}, {"password": "another-secret"}, False),
        (Code.AUTH_DELETE_ACL, {"subject": "User:orders", "resource": "Topic:orders"}, {}, True),
        (Code.AUTH_DELETE_ACL, {"subject": "User:orders", "resource": "Group:orders*"}, {}, True),
    ],
)
async def test_memberships_and_held_requests_end_with_their_rights(
    autojump_clock: MockClock, code: int, fields: dict[str, str], change: dict[str, str], producer_stays: bool
) -> None:
    async with with_accounts() as (replica, _, admin, orders, _), trio.open_nursery() as nursery:
        await admin.send("orders", b"first")
        await join_producers(orders, "c")
        assert (await orders.heartbeat("c", "orders", {"orders": "*"})).code == 0
        assert (await admin.heartbeat("stays", "orders", {"orders": "*"})).code == 0
        popping = PopUser(orders, "orders-pop", "orders")
        assert len(await popping.pop()) == 1

        async def pull() -> None:
            held = await orders.pull("orders", 0, 1, group="orders", hold_ms=15_000)
            assert held.code == ResponseCode.PULL_NOT_FOUND

        async def pop() -> None:
            assert not await popping.pop(hold_ms=15_000)

        nursery.start_soon(pull)
        nursery.start_soon(pop)
        await trio.sleep(1)
        assert (await admin.request(code, fields, body(change))).code == 0
        await admin.send("orders", b"second")
        members = await admin.request(Code.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "orders"})
        assert members.body == b'{"consumerIdList":["stays"]}'
        assert bool(replica.clients.producers("payments")) is producer_stays


async def test_a_second_secret_ends_no_membership(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, _, admin, orders, _):
        assert (await orders.heartbeat("c", "orders", {"orders": "*", "%RETRY%orders": "*"})).code == 0
        rotate = body({"password": "another-secret", "rotate": True})
        assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, rotate)).code == 0
        assert replica.clients.consumer_group("orders") is not None


async def test_the_first_account_ends_anonymous_memberships(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, anonymous, _):
        await join_producers(anonymous, "c")
        assert (await anonymous.heartbeat("c", "g", {"t": "*"})).code == 0
        first = body({"username": ADMIN.user, "password": ADMIN.secret, "userType": "Super"})
        assert (await anonymous.request(Code.AUTH_CREATE_USER, {}, first)).code == 0
        assert (replica.clients.producer_groups(), replica.clients.consumer_groups()) == ([], {})
