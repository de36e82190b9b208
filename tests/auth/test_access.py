"""Authentication, authorization and account management on one broker."""

from __future__ import annotations

import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from tests.auth.helpers.access import ADMIN, ORDERS, body, make, policy, with_accounts
from tests.broker.machines import until
from tests.broker.support import World, open_local, open_user
from trimq.message.ids import parse_offset_message_id
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import PullFlag, PullHeader
from trimq.wire.headers.send import SendHeader
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio


async def test_authentication_is_required_once_an_account_exists(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, nobody, _admin, orders, world):
        refused = await nobody.send("orders", b"x")
        assert (refused.code, "not signed" in refused.remark) == (ResponseCode.NO_PERMISSION, True)
        async with open_user(world, replica.address, account=Credentials("orders", "wrong-secret")) as thief:
            assert (await thief.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        assert (await orders.send("orders", b"mine")).code == 0
        assert (await orders.send("bills-2026", b"mine")).code == 0
        assert (await nobody.request(Code.HELLO)).code == 0


async def test_the_suggested_grant_is_quoted_for_a_shell(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, _admin, orders, _world):
        assert (await orders.send("eu|bills", b"x")).remark.endswith("trimq account grant orders --send 'eu|bills'")


async def test_each_permission_is_limited_to_its_policy(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        await orders.send("orders", b"read me")
        await admin.send("secrets", b"not for orders")
        refused = await orders.send("secrets", b"x")
        assert refused.code == ResponseCode.NO_PERMISSION
        assert "trimq account grant orders --send secrets" in refused.remark
        for topic, group, code in (
            ("orders", "orders-mail", 0),
            ("orders", "g", ResponseCode.NO_PERMISSION),
            ("secrets", "orders", ResponseCode.NO_PERMISSION),
            ("bills-2026", "orders", ResponseCode.NO_PERMISSION),
        ):
            response = await orders.heartbeat("c", group, {topic: "*", f"%RETRY%{group}": "*"})
            assert response.code == code, (topic, group, response.remark)
        ext = {"consumerGroup": "orders-mail", "queueId": "0", "queueOffset": "0", "maxMsgNums": "1", "sysFlag": "2"}
        ext |= {"commitOffset": "0", "suspendTimeoutMillis": "0", "subVersion": "1", "topic": "orders"}
        pulled = await orders.request(Code.PULL_MESSAGE, {**ext, "subscription": "*"})
        assert pulled.code != ResponseCode.NO_PERMISSION
        for group, topic, refused_too in (
            ("orders-mail", "secrets", True),
            ("g", "orders", True),
            ("TRIMQ_PULL", "orders", False),  # used by readers without a consumer group
            ("TRIMQ_PULL", "secrets", True),
        ):
            requested = {**ext, "consumerGroup": group, "topic": topic, "subscription": "*"}
            pulled = await orders.request(Code.PULL_MESSAGE, requested)
            assert (pulled.code == ResponseCode.NO_PERMISSION) is refused_too, (group, topic, pulled.remark)


async def test_a_reply_does_not_bypass_the_send_permission(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        await admin.send("secrets", b"x")
        header = SendHeader(producer_group="p", topic="secrets", queue_id=0, sys_flag=0, born_timestamp=0)
        for code, ext in (
            (Code.SEND_REPLY_MESSAGE, header.to_ext()),
            (Code.SEND_REPLY_MESSAGE_V2, header.to_short_ext()),
            (Code.SEND_MESSAGE_V2, {**header.to_short_ext(), "topic": "orders"}),
            (Code.SEND_MESSAGE, {**header.to_ext(), "b": "orders"}),
        ):
            assert (await orders.request(code, ext, b"x")).code == ResponseCode.NO_PERMISSION, code
        allowed = {**header.to_ext(), "topic": "DefaultCluster_REPLY_TOPIC"}
        assert (await orders.request(Code.SEND_REPLY_MESSAGE, allowed, b"x")).code != ResponseCode.NO_PERMISSION


async def test_a_request_by_log_position_is_authorized_against_the_topic_of_the_message(
    autojump_clock: MockClock,
) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        place = {}
        for topic in ("orders", "secrets"):
            sent = await admin.send(topic, b"x")
            place[topic] = str(parse_offset_message_id(sent.ext["msgId"])[1])
        for topic, refused in (("orders", False), ("secrets", True)):
            seen = await orders.request(Code.VIEW_MESSAGE_BY_ID, {"offset": place[topic]})
            assert (seen.code == ResponseCode.NO_PERMISSION) is refused, (topic, seen.remark)
        assert (await orders.heartbeat("c", "orders", {"orders": "*"})).code == 0
        for topic, refused in (("orders", False), ("secrets", True)):
            back = {"offset": place[topic], "group": "orders", "delayLevel": "1"}
            response = await orders.request(Code.CONSUMER_SEND_MSG_BACK, back)
            assert (response.code == ResponseCode.NO_PERMISSION) is refused, (topic, response.remark)


async def test_lists_show_what_an_account_may_use(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        for topic in ("orders", "secrets"):
            await admin.send(topic, b"x")
        seen = json.loads((await orders.request(Code.GET_ALL_TOPIC_CONFIG)).body)["topicConfigTable"]
        assert ("orders" in seen, "secrets" in seen) == (True, False)


async def test_account_revocation_applies_at_once_to_open_connections(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        assert (await orders.send("orders", b"x")).code == 0
        disable = body({"username": "orders", "userStatus": "disable"})
        assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, disable)).code == 0
        assert (await orders.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        enable = body({"username": "orders", "userStatus": "enable"})
        assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, enable)).code == 0
        assert (await orders.send("orders", b"x")).code == 0
        assert (await admin.request(Code.AUTH_DELETE_USER, {"username": "orders"})).code == 0
        assert (await orders.send("orders", b"x")).code == ResponseCode.NO_PERMISSION


async def test_a_secret_is_rotated_without_failed_requests(autojump_clock: MockClock) -> None:
    newer = Credentials("orders", "s3cret-two")
    async with with_accounts() as (replica, _nobody, admin, orders, world):
        change = body({"username": "orders", "password": newer.secret, "rotate": True})
        assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, change)).code == 0
        async with open_user(world, replica.address, account=newer) as renewed:
            assert (await renewed.send("orders", b"x")).code == 0
            assert (await orders.send("orders", b"x")).code == 0
            finish = {"username": "orders", "finish": True}
            early = await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, body(finish))
            assert (early.code, "was used 0 s ago" in early.remark) == (ResponseCode.INVALID_PARAMETER, True)
            forced = body({**finish, "force": True})
            assert (await admin.request(Code.AUTH_UPDATE_USER, {"username": "orders"}, forced)).code == 0
            assert (await renewed.send("orders", b"x")).code == 0
            assert (await orders.send("orders", b"x")).code == ResponseCode.NO_PERMISSION


async def test_accounts_survive_a_restart_from_log_and_snapshot(autojump_clock: MockClock) -> None:
    world = World()
    async with with_accounts(world) as (replica, *_):
        await replica.store.snapshot()
    async with with_accounts(world) as (_replica, nobody, admin, orders, _):
        assert (await nobody.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        assert (await orders.send("orders", b"x")).code == 0
        trail = json.loads((await admin.request(Code.LIST_AUDIT)).body)
        assert [line["account"] for line in trail] == ["root", "root", ""]
        assert trail[1]["what"] == "created orders"


async def test_the_last_admin_stays(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, _orders, _world):
        for code, declared in (
            (Code.AUTH_DELETE_USER, {}),
            (Code.AUTH_UPDATE_USER, {"userType": "Normal"}),
            (Code.AUTH_UPDATE_USER, {"userStatus": "disable"}),
        ):
            response = await admin.request(code, {"username": "root"}, body(declared))
            assert (response.code, "last admin" in response.remark) == (ResponseCode.INVALID_PARAMETER, True)


async def test_no_response_contains_a_secret(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        requested = [
            await admin.request(Code.AUTH_GET_USER, {"username": "orders"}),
            await admin.request(Code.AUTH_LIST_USER),
            await admin.request(Code.AUTH_LIST_ACL),
            await admin.request(Code.GET_BROKER_CONFIG),
            await admin.request(Code.LIST_AUDIT),
            await admin.request(Code.GET_BROKER_CLUSTER_ACL_INFO),
        ]
        assert "orders" in requested[1].body.decode()
        for response in requested:
            assert response.code == 0
            assert "s3cret" not in f"{response.body!r} {response.ext} {response.remark}"
        own = await orders.request(Code.AUTH_GET_USER, {"username": "orders"})
        assert json.loads(own.body)["userType"] == "Normal"
        assert (await orders.request(Code.AUTH_GET_USER, {"username": "root"})).code == ResponseCode.NO_PERMISSION


async def test_the_first_account_must_be_an_admin_created_from_the_brokers_host(autojump_clock: MockClock) -> None:
    async with open_local(admin_allow=()) as (replica, far, world):
        first = body({"username": "me", "password": "s3cret-me", "userType": "Super"})
        assert (await far.request(Code.AUTH_CREATE_USER, {}, first)).code == ResponseCode.NO_PERMISSION
        async with open_user(world, replica.address, host="10.0.0.1") as near:
            common = body({"username": "me", "password": "s3cret-me"})
            refused = await near.request(Code.AUTH_CREATE_USER, {}, common)
            assert (refused.code, "must be an enabled admin" in refused.remark) == (
                ResponseCode.INVALID_PARAMETER,
                True,
            )
            assert (await far.send("t", b"still open")).code == 0
            assert (await near.request(Code.AUTH_CREATE_USER, {}, first)).code == 0
            assert (await near.send("t", b"x")).code == ResponseCode.NO_PERMISSION


async def test_accounts_of_acl_1_are_the_same_accounts(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, _nobody, admin, orders, world):
        fields = {"accessKey": "reader", "secretKey": "s3cret-reader", "topicPerms": "orders=SUB,bills=DENY"}
        assert (await admin.request(Code.UPDATE_AND_CREATE_ACL_CONFIG, fields)).code == 0
        acl = json.loads((await admin.request(Code.AUTH_GET_ACL, {"subject": "User:reader"})).body)
        assert acl["policies"][0]["entries"][0] == {
            "resource": "Topic:orders", "actions": ["Sub"], "sourceIps": [], "decision": "Allow",
        }  # fmt: skip
        async with open_user(world, replica.address, account=Credentials("reader", "s3cret-reader")) as reader:
            assert (await reader.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
            await orders.send("orders", b"x")
            assert (await reader.request(Code.GET_MAX_OFFSET, {"topic": "orders", "queueId": "0"})).code == 0
        assert (await admin.request(Code.DELETE_ACL_CONFIG, {"accessKey": "reader"})).code == 0
        assert "reader" not in replica.state.accounts.by_name


async def test_a_broker_that_requires_accounts_rejects_all_clients_until_one_exists(autojump_clock: MockClock) -> None:
    async with open_local(acl=True) as (_replica, user, _world):
        assert (await user.send("t", b"x")).code == ResponseCode.NO_PERMISSION


async def test_pages_are_under_the_same_rights(autojump_clock: MockClock) -> None:
    monitor = Credentials("grafana", "s3cret-grafana")
    async with with_accounts(metrics_port=8081) as (_replica, _nobody, admin, _orders, world):
        await make(admin, monitor, policy("Cluster:*", "Get"))

        async def get(path: str, account: Credentials | None = None) -> int:
            stream = await world.at("10.0.9.1").connect("10.0.0.1", 8081)
            declared = f"{account.user}:{account.secret}" if account else ""
            login = f"Authorization: Basic {b64encode(declared.encode()).decode()}\r\n" if declared else ""
            await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: b\r\n{login}\r\n".encode())
            response = await stream.receive_some(65_536)
            await stream.aclose()
            return int(response.split()[1])

        assert [await get(path) for path in ("/livez", "/readyz", "/health", "/metrics")] == [200, 200, 401, 401]
        assert [await get("/metrics", account) for account in (ADMIN, monitor, ORDERS)] == [200, 200, 401]
        assert await get("/metrics", Credentials("grafana", "wrong-secret")) == 401


async def test_a_long_poll_gets_no_messages_after_its_account_is_revoked(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        await orders.send("orders", b"first")
        assert (await orders.heartbeat("c", "orders", {"orders": "*"})).code == 0
        responses: list[Command] = []

        async def wait() -> None:
            header = PullHeader(
                consumer_group="orders", topic="orders", queue_id=0, queue_offset=1, max_msg_nums=1, commit_offset=0,
                sys_flag=int(PullFlag.SUSPEND), suspend_timeout_millis=15_000,
            )  # fmt: skip
            responses.append(await orders.request(Code.PULL_MESSAGE, header.to_ext()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(1)
            assert not responses
            assert (await admin.request(Code.AUTH_DELETE_USER, {"username": "orders"})).code == 0
            await trio.sleep(0.5)
            assert [response.code for response in responses] == [ResponseCode.PULL_NOT_FOUND]
            await admin.send("orders", b"not for you")


async def test_a_plain_acl_is_imported_at_the_first_start(autojump_clock: MockClock, tmp_path: Path) -> None:
    file = tmp_path / "plain_acl.yml"
    file.write_text(
        "globalWhiteRemoteAddresses: []\naccounts:\n- accessKey: rootroot\n  secretKey: s3cret-root\n  admin: true\n"
        "- accessKey: ordersvc\n  secretKey: s3cret-orders\n  defaultTopicPerm: PUB|SUB\n"
    )
    async with open_local(acl=True, acl_file=str(file)) as (replica, nobody, world):
        await until(lambda: len(replica.state.accounts.by_name) == 2)
        service = Credentials("ordersvc", "s3cret-orders")
        async with open_user(world, replica.address, account=service) as orders:
            assert (await orders.send("t", b"x")).code == 0
            assert (await nobody.send("t", b"x")).code == ResponseCode.NO_PERMISSION


async def test_a_plain_acl_without_an_admin_needs_one_from_the_configuration(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    (tmp_path / "plain_acl.yml").write_text("accounts:\n- accessKey: ordersvc\n  secretKey: s3cret-orders\n")
    async with open_local(acl=True, acl_file=str(tmp_path)) as (replica, _nobody, _world):
        await trio.sleep(1)
        assert not replica.state.accounts.by_name
    async with open_local(acl=True, acl_file=str(tmp_path), first_account=ADMIN) as (replica, _nobody, _world):
        await until(lambda: set(replica.state.accounts.by_name) == {"root", "ordersvc"})


async def test_no_log_line_and_no_trace_of_an_error_holds_a_secret(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    async with with_accounts(inner_account=Credentials("broker", "s3cret-broker"), tls_password="s3cret-key") as (
        replica, nobody, admin, orders, world,
    ):  # fmt: skip
        for user in (nobody, orders, admin):
            await user.send("secrets", b"x")
            for code in (Code.AUTH_CREATE_USER, Code.AUTH_UPDATE_USER, Code.UPDATE_AND_CREATE_ACL_CONFIG):
                response = await user.request(
                    code, {"accessKey": "x y", "secretKey": "s3cret-x"}, b'{"password":"s3cret-y"'
                )
                assert "s3cret" not in response.remark
        async with open_user(world, replica.address, account=Credentials("orders", "s3cret-wrong")) as thief:
            await thief.send("orders", b"x")
        written = [f"{record.getMessage()} {record.__dict__} {record.exc_text}" for record in caplog.records]
        shown = [repr(replica.config), repr(replica.state.accounts.by_name), repr(vars(admin.client))]
        assert len(written) > 5
        assert not [line for line in written + shown if "s3cret" in line]


@pytest.mark.parametrize("code", [Code.LOCK_BATCH_MQ, Code.UNLOCK_BATCH_MQ])
async def test_locking_a_queue_needs_the_right_to_read_its_topic(autojump_clock: MockClock, code: int) -> None:
    async with with_accounts() as (_replica, _nobody, admin, orders, _world):
        for topic, expected in (("orders", 0), ("secrets", ResponseCode.NO_PERMISSION)):
            await admin.send(topic, b"x")
            queues = [{"topic": topic, "brokerName": "broker-a", "queueId": 0}]
            lock = body({"clientId": "c", "consumerGroup": "orders", "mqSet": queues})
            assert (await orders.request(code, {}, lock)).code == expected


@pytest.mark.parametrize(
    ("policies", "allowed"),
    [
        ([policy("Topic:*", "Sub")], True),
        ([policy("Topic:*", "Sub"), policy("Topic:pay", "Pub", decision="Deny")], True),
        ([policy("Topic:*", "Sub"), policy("Topic:pay", "Sub", decision="Deny")], False),
        ([policy("*", "All"), policy("Topic:pay*", "All", decision="Deny")], False),
        ([policy("Topic:S*", "Sub"), policy("Topic:r*", "Sub")], False),
    ],
)
async def test_system_topics_that_mix_all_topics_require_read_access_to_all(
    autojump_clock: MockClock, policies: list[dict[str, Any]], allowed: bool
) -> None:
    account = Credentials("wide", "s3cret-wide")
    async with (
        with_accounts() as (replica, _nobody, admin, _orders, world),
        open_user(world, replica.address, account=account) as wide,
    ):
        await make(admin, account, *policies)
        responses = [
            await wide.pull("SCHEDULE_TOPIC_XXXX", 0, 0, group="TRIMQ_PULL"),
            await wide.pull("rmq_sys_wheel_timer", 0, 0, group="TRIMQ_PULL"),
            await wide.request(Code.LIST_TIMERS),
        ]
        assert {each.code != ResponseCode.NO_PERMISSION for each in responses} == {allowed}
