"""Authorization of every served request code, and 200 unserved ones, for every kind of account."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
from trio.testing import MockClock

from broker.accounts import ALL, CLUSTER, CREATE, DELETE, GET, GROUP, PUB, SEE, SUB, TOPIC, UPDATE
from broker.auth.rights import ADMIN, OPEN, Need
from tests.auth.helpers.access import ADMIN as ROOT
from tests.auth.helpers.access import make, policy, with_accounts
from tests.auth.helpers.rights import RIGHTS
from tests.broker.support import User, open_user
from trimq.wire.body.atomic import AtomicMessage, encode_atomic
from trimq.wire.body.heartbeat import (
    MQ,
    CheckClientRequest,
    ConsumerData,
    HeartbeatData,
    LockRequest,
    RawSubscription,
    SubscriptionData,
)
from trimq.wire.body.holds import HoldChange, HoldRequest
from trimq.wire.body.pop import BatchAck, BatchAckRequest, QueryAssignmentRequest
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

pytestmark = pytest.mark.trio


NOT_SERVED = range(5_000, 5_200)
NAMES = {TOPIC: "t", GROUP: "g"}
HOLDERS = {
    "stranger": [],
    "sender": [(TOPIC, PUB)],
    "reader": [(TOPIC, SUB)],
    "member": [(GROUP, SUB)],
    "consumer": [(TOPIC, SUB), (GROUP, SUB)],
    "monitor": [(CLUSTER, GET)],
    "everything": [(kind, action) for kind in (TOPIC, GROUP, CLUSTER) for action in SEE],
    "holder-of-all": [(kind, ALL) for kind in (TOPIC, GROUP, CLUSTER)],
    "creator": [(TOPIC, CREATE), (GROUP, CREATE)],
    "updater": [(TOPIC, UPDATE), (GROUP, UPDATE), (GROUP, GET)],
    "deleter": [(TOPIC, DELETE), (GROUP, DELETE)],
}
"""The permissions of each account on the topic `t`, the group `g` and the cluster."""
QUEUE = MQ(topic="t", brokerName="broker-a", queueId=0)
BODIES = {
    Code.UPDATE_AND_CREATE_TOPIC_LIST: b'{"topicConfigList": [{"topicName": "t"}]}',
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: b'{"groupName": "g"}',
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: b'{"groupConfigList": [{"groupName": "g"}]}',
    Code.LITE_SUBSCRIPTION_CTL:
        b'{"subscriptionSet": [{"action": "PARTIAL_ADD", "clientId": "c", "group": "g", "topic": "t"}]}',
    Code.SEND_ATOMIC: encode_atomic([AtomicMessage("t", 0, 0, 0, b"", b"x")]),
    Code.HEART_BEAT: HeartbeatData(
        clientID="c", consumerDataSet=[ConsumerData(groupName="g", subscriptionDataSet=[SubscriptionData.of("t")])]
    ).to_json(),
    Code.LOCK_BATCH_MQ: LockRequest(clientId="c", consumerGroup="g", mqSet=[QUEUE]).to_json(),
    Code.UNLOCK_BATCH_MQ: LockRequest(clientId="c", consumerGroup="g", mqSet=[QUEUE]).to_json(),
    Code.HOLD_QUEUES: HoldRequest(
        consumerGroup="g", clientId="c", token="c", changes=[HoldChange(mq=QUEUE, action="take", serial=1)]
    ).to_json(),
    Code.CHECK_CLIENT_CONFIG: CheckClientRequest(group="g", subscriptionData=RawSubscription(topic="t")).to_json(),
    Code.QUERY_ASSIGNMENT: QueryAssignmentRequest(topic="t", consumerGroup="g", clientId="c").to_json(),
    Code.BATCH_ACK_MESSAGE: BatchAckRequest(acks=[BatchAck(group="g", topic="t", start=0, queue=0, pop_ms=0, bits="")])
    .to_json(),
}  # fmt: skip
"""Bodies for the requests that name their resources in the body."""
BODIES[Code.SEND_ONCE] = BODIES[Code.SEND_ATOMIC]
BODIES[Code.SPREAD_LITE_SUBSCRIPTION] = BODIES[Code.LITE_SUBSCRIPTION_CTL]


def fields(code: int, user: str) -> dict[str, str]:
    """Return only the header fields that authorization reads."""
    needs = [need for need in RIGHTS.get(code, ADMIN) if not callable(need.names)]
    named = {field: NAMES[need.kind] for need in needs for field in need.names}
    own = {Code.AUTH_GET_USER: {"username": user}, Code.AUTH_GET_ACL: {"subject": f"User:{user}"}}
    own |= {each: {"topic": NAMES[TOPIC]} for each in (Code.ACK_MESSAGE, Code.CHANGE_MESSAGE_INVISIBLETIME)}
    own[Code.GET_QUOTAS] = own[Code.AUTH_GET_USER]
    own[Code.RELAY_LITE_REQUEST] = own[Code.ACK_MESSAGE]
    return named | own.get(Code(code), {}) if code in RIGHTS else {}


def meets(need: Need, held: list[tuple[str, str]]) -> bool:
    held = [(kind, each) for kind, action in held for each in (SEE if action == ALL else [action])]
    sees_all = need.actions == SEE and (CLUSTER, GET) in held
    return sees_all or any((need.kind, action) in held for action in need.actions)


async def test_every_request_is_authorized_as_the_permission_table_specifies(autojump_clock: MockClock) -> None:
    async with with_accounts() as (_replica, nobody, admin, _orders, world), AsyncExitStack() as stack:
        thief = await stack.enter_async_context(
            open_user(world, nobody.address, account=Credentials(ROOT.user, "s3cret-guess"))
        )
        users: dict[str, User] = {}
        for name, held in HOLDERS.items():
            account = Credentials(name, f"s3cret-of-{name}")
            rights = [policy(f"{kind}:{NAMES.get(kind, '*')}", action) for kind, action in held]
            await make(admin, account, *rights)
            users[name] = await stack.enter_async_context(open_user(world, nobody.address, account=account))

        async def admits(user: User, code: int, name: str = "") -> bool:
            return (
                await user.request(code, fields(code, name), BODIES.get(code, b""))
            ).code != ResponseCode.NO_PERMISSION

        for user in (nobody, thief, admin, *users.values()):  # it has a proof in its body, instead of a signature
            assert not await admits(user, Code.POLL_DIRECTORY)
        for code in (*(code for code in RIGHTS if code != Code.POLL_DIRECTORY), *NOT_SERVED):
            needs = RIGHTS.get(code, ADMIN)
            for user in (nobody, thief):
                assert await admits(user, code) is (needs is OPEN), code
            is_named = code in BODIES or code == Code.UPDATE_AND_CREATE_TOPIC
            named = [need for need in needs if is_named or not (callable(need.names) and need.optional)]
            wanted = {
                name: needs is OPEN or (needs is not ADMIN and all(meets(need, held) for need in named))
                for name, held in HOLDERS.items()
            }
            assert {name: await admits(user, code, name) for name, user in users.items()} == wanted, code
            assert await admits(admin, code), code
        assert {(await admin.request(code)).code for code in NOT_SERVED} == {ResponseCode.REQUEST_CODE_NOT_SUPPORTED}
