"""ACL 2.0's Create, Update and Delete, and policies on namespaces."""

from __future__ import annotations

import pytest

from broker.accounts import CREATE, DELETE, GROUP, MANAGE, PUB, SUB, TOPIC, Account, Policy
from broker.auth.decisions import Decider
from tests.auth.helpers.access import body, make, policy, with_accounts
from tests.broker.support import open_user
from trimq.wire.body.topic_config import KEEP_BYTES
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.signature import Credentials

JOBS = Credentials("jobs", "s3cret-of-jobs")
DENIED = ResponseCode.NO_PERMISSION


def allowed(kind, name, action, *policies):
    account = Account("a", (), policies=tuple(each.check() for each in policies))
    return Decider("c", "RMQ_SYS_TRACE_TOPIC", None).decide(account, kind, name, (action,), "10.0.0.1").allowed


@pytest.mark.parametrize("action", MANAGE)
def test_all_allows_no_management_but_denies_it(action):
    for kind in (TOPIC, GROUP):
        assert not allowed(kind, "x", action, Policy("*", ("All",)), Policy(f"{kind}:x", ("All",)))
        assert allowed(kind, "x", action, Policy("*", (action,)), Policy(f"{kind}:x", ("All",)))
        assert not allowed(kind, "x", action, Policy("*", (action,)), Policy(f"{kind}:x", ("All",), allow=False))


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (TOPIC, "TBW102"),
        (TOPIC, "RMQ_SYS_TRACE_TOPIC"),
        (TOPIC, "c_REPLY_TOPIC"),
        (TOPIC, "%DLQ%TRIMQ_QUARANTINE"),
        (GROUP, "TRIMQ_PULL"),
        (GROUP, "TOOLS_CONSUMER"),
        ("Cluster", "c"),
    ],
)
def test_system_resources_are_for_admins_only(kind, name):
    assert not any(allowed(kind, name, action, Policy("*", MANAGE)) for action in MANAGE)


def test_a_retry_topic_is_managed_by_the_right_on_its_group():
    assert not allowed(TOPIC, "%RETRY%g", DELETE, Policy("Topic:*", MANAGE))
    assert allowed(TOPIC, "%RETRY%g", DELETE, Policy("Group:g", MANAGE))


def test_a_namespace_covers_its_topics_and_groups_and_no_others():
    live = Policy("Namespace:live", ("All", CREATE))
    for name in ("live%orders", "%DLQ%live%g", "%RETRY%live%g", "%RETRY%live%g+live%orders"):
        assert allowed(TOPIC, name, SUB, live), name
    assert allowed(GROUP, "live%g", CREATE, live)
    for name in ("orders", "live", "liver%orders", "test%live%orders", "%DLQ%test%g", "%RETRY%live%g+test%orders"):
        assert not allowed(TOPIC, name, SUB, live), name
    assert not allowed(TOPIC, "live%pay", PUB, live, Policy("Topic:live%p*", ("Pub",), allow=False))
    assert allowed(TOPIC, "liver%orders", PUB, Policy("Namespace:li*", ("Pub",)))
    assert not allowed(TOPIC, "lines", PUB, Policy("Namespace:*", ("Pub",)))


@pytest.mark.parametrize("denied", ["live", "li*", "*"])
def test_a_denied_namespace_is_not_readable_through_a_system_topic(denied):
    everything = Policy("Topic:*", ("Sub",))
    assert allowed(TOPIC, "SCHEDULE_TOPIC_XXXX", SUB, everything)
    assert not allowed(
        TOPIC, "SCHEDULE_TOPIC_XXXX", SUB, everything, Policy(f"Namespace:{denied}", ("Sub",), allow=False)
    )


@pytest.mark.trio
async def test_an_account_manages_its_own_topics_and_groups(autojump_clock):
    async with (
        with_accounts() as (replica, _nobody, admin, _orders, world),
        open_user(world, replica.address, account=JOBS) as jobs,
    ):
        await make(admin, JOBS, policy("Topic:jobs*", "All", *MANAGE), policy("Group:jobs*", "All", *MANAGE))
        await admin.send("secrets", b"x")

        async def create(topic):
            header = CreateTopicHeader(topic=topic, read_queue_nums=2, write_queue_nums=2, perm=6)
            return await jobs.request(Code.UPDATE_AND_CREATE_TOPIC, header.to_ext())

        assert (await create("jobs-a")).code == 0
        assert "a policy that names Create" in (await create("secrets")).remark
        both = body({"topicConfigList": [{"topicName": "jobs-b"}, {"topicName": "other"}]})
        assert (await jobs.request(Code.UPDATE_AND_CREATE_TOPIC_LIST, {"topic": "jobs-b"}, both)).code == DENIED
        for group, code in (("jobs-g", 0), ("other", DENIED)):
            config = body({"groupName": group})
            assert (await jobs.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, config)).code == code
        for topic, code in (("jobs-a", 0), ("secrets", DENIED)):
            reset = {"group": "jobs-g", "topic": topic, "timestamp": "0", "isForce": "true"}
            assert (await jobs.request(Code.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == code
        assert {each.name for each in replica.state.topics.all()} & {"jobs-a", "jobs-b", "other"} == {"jobs-a"}

        for topic, code in (("jobs-a", 0), ("secrets", DENIED)):
            assert (await jobs.request(Code.DELETE_TOPIC_IN_BROKER, {"topic": topic})).code == code
        assert (await jobs.request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "jobs-g"})).code == 0
        assert (replica.state.topics.get(b"jobs-a"), replica.state.groups.get("jobs-g")) == (None, None)
        assert b"deleted topic jobs-a" in (await admin.request(Code.LIST_AUDIT, {"account": "jobs"})).body


@pytest.mark.trio
async def test_a_retention_limit_needs_the_right_to_delete(autojump_clock):
    async with (
        with_accounts() as (replica, _nobody, admin, _orders, world),
        open_user(world, replica.address, account=JOBS) as jobs,
    ):
        await make(admin, JOBS, policy("Topic:keep", CREATE), policy("Topic:trim", CREATE, DELETE))
        for topic, code in (("keep", DENIED), ("trim", 0)):
            header = CreateTopicHeader(
                topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6, attributes=f"+{KEEP_BYTES}=1000000000"
            )
            assert (await jobs.request(Code.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == code


@pytest.mark.trio
async def test_a_status_and_a_policy_type_are_read_in_any_case_or_refused(autojump_clock):
    async with with_accounts() as (replica, _, admin, _, _):
        await make(admin, JOBS, policy("Topic:jobs", "Pub"))
        for status, code, disabled in (
            ("Disable", 0, True),
            ("off", 29, True),
            ("enabled", 0, False),
            ("disabled", 0, True),
        ):
            user = body({"username": "jobs", "userStatus": status})
            assert (await admin.request(Code.AUTH_UPDATE_USER, {}, user)).code == code
            assert replica.state.accounts.by_name["jobs"].disabled is disabled
        for kind, code, left in ("default", 0, 1), ("Defualt", 29, 1), ("CUSTOM", 0, 0):
            assert (
                await admin.request(Code.AUTH_DELETE_ACL, {"subject": "User:jobs", "policyType": kind})
            ).code == code
            assert len(replica.state.accounts.by_name["jobs"].policies) == left


@pytest.mark.trio
async def test_deleting_a_resources_policy_keeps_its_default_denial_and_refuses_a_misspelling(autojump_clock):
    async with with_accounts() as (replica, _, admin, _, _):
        await make(admin, JOBS, policy("Topic:jobs", "Sub"))
        denial = {"policyType": "Default", "entries": [{**policy("Topic:jobs", "Pub"), "decision": "Deny"}]}
        await admin.request(Code.AUTH_UPDATE_ACL, {}, body({"subject": "User:jobs", "policies": [denial]}))
        for ext, code, left in (
            ({"resource": "topic:jobs"}, 29, [False, True]),
            ({"resource": "Topic:jobs"}, 0, [False]),
            ({"resource": "Topic:jobs"}, 0, [False]),
            ({}, 0, []),
        ):
            assert (await admin.request(Code.AUTH_DELETE_ACL, {"subject": "User:jobs", **ext})).code == code
            assert sorted(each.allow for each in replica.state.accounts.by_name["jobs"].policies) == left
