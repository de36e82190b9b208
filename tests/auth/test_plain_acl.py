"""Accounts of ACL 1.0 get the rights that RocketMQ would give them, however they are imported."""

from __future__ import annotations

from pathlib import Path

import pytest
from trio.testing import MockClock

from broker.accounts import PUB, SUB
from broker.auth.plain_acl import read_plain_acl
from tests.auth.helpers.access import ADMIN, make, policy, with_accounts
from tests.broker.machines import until
from tests.broker.support import User, open_local, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.signature import Credentials

APP = Credentials("reporting", "s3cret-reporting")
ENTRY = f"accounts:\n- accessKey: {APP.user}\n  secretKey: {APP.secret}\n"
WORDS = {"PUB": {PUB}, "SUB": {SUB}, "PUB|SUB": {PUB, SUB}, "DENY": set[str]()}


@pytest.mark.parametrize("default", WORDS)
@pytest.mark.parametrize("listed", WORDS)
@pytest.mark.parametrize("kind", ["Topic", "Group"])
def test_a_listed_name_overrides_the_default(kind: str, listed: str, default: str) -> None:
    text = f"{ENTRY}  default{kind}Perm: {default}\n  {kind.lower()}Perms: [a=PUB|SUB, a={listed}]\n"
    [account] = read_plain_acl(text).accounts
    for name, word in (("a", listed), ("b", default)):
        assert {action for action in (PUB, SUB) if account.may(kind, name, (action,))} == WORDS[word]


def test_a_retry_topic_in_the_list_of_topics_stands_for_its_group() -> None:
    [account] = read_plain_acl(f"{ENTRY}  defaultGroupPerm: SUB\n  topicPerms: ['%RETRY%payroll=DENY']\n").accounts
    assert not account.may("Group", "payroll", (SUB,))


def test_a_star_is_no_pattern() -> None:
    with pytest.raises(ValueError, match="does not support wildcards"):
        read_plain_acl(f"{ENTRY}  topicPerms: [pay*=SUB]\n")


async def reads(user: User, topic: str) -> bool:
    return (await user.pull(topic, 0, 0, group="TRIMQ_PULL")).code != ResponseCode.NO_PERMISSION


async def sends(user: User, topic: str) -> bool:
    return (await user.send(topic, b"x")).code != ResponseCode.NO_PERMISSION


@pytest.mark.trio
async def test_a_given_list_replaces_the_old_one_and_the_rest_stays(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, _, admin, _, world), open_user(world, replica.address, account=APP) as app:

        async def update(**fields: str) -> None:
            assert (await admin.request(Code.UPDATE_AND_CREATE_ACL_CONFIG, {"accessKey": APP.user, **fields})).code == 0

        await update(secretKey=APP.secret, defaultTopicPerm="PUB", topicPerms="a=SUB,b=SUB", groupPerms="g=SUB")
        assert [await reads(app, "a"), await reads(app, "b"), await sends(app, "b")] == [True, True, False]
        await update(topicPerms="a=SUB")
        assert [await reads(app, "a"), await reads(app, "b"), await sends(app, "b")] == [True, False, True]
        await update(defaultTopicPerm="DENY")
        assert [await reads(app, "a"), await sends(app, "b")] == [True, False]
        assert (await app.heartbeat("c", "g", {"a": "*"})).code == 0
        await update(topicPerms="")
        assert not await reads(app, "a")


@pytest.mark.trio
@pytest.mark.parametrize("default", ["", "DENY", "PUB"])
async def test_dead_letters_need_a_right_on_their_topic(
    autojump_clock: MockClock, tmp_path: Path, default: str
) -> None:
    file = tmp_path / "plain_acl.yml"
    file.write_text(f"{ENTRY}  defaultTopicPerm: {default}\n  defaultGroupPerm: SUB\n  topicPerms: ['%DLQ%mine=SUB']\n")
    async with open_local(acl=True, acl_file=str(file), first_account=ADMIN) as (replica, _, world):
        await until(lambda: APP.user in replica.state.accounts.by_name)
        async with open_user(world, replica.address, account=APP) as app:
            assert [await reads(app, f"%DLQ%{group}") for group in ("mine", "payroll")] == [True, False]
            assert await reads(app, "%RETRY%payroll")


@pytest.mark.trio
async def test_account_test_agrees_with_the_broker(autojump_clock: MockClock) -> None:
    async with with_accounts() as (replica, _, admin, _, world), open_user(world, replica.address, account=APP) as app:
        await make(
            admin,
            APP,
            policy("Group:app*", "Sub"),
            policy("Topic:%DLQ%app-audit", "All", decision="Deny"),
            policy("Topic:%RETRY%app-audit", "All", decision="Deny"),
            policy("Topic:%DLQ%other", "Sub"),
            {**policy("Topic:near", "Sub"), "sourceIps": ["10.0.9.0/24"]},
        )
        expected = {
            "%DLQ%app": (True, True),
            "%RETRY%app": (True, True),
            "%DLQ%app-audit": (False, False),
            "%RETRY%app-audit": (False, False),
            "%DLQ%other": (False, True),
            "RMQ_SYS_TRACE_TOPIC": (True, False),
            "near": (False, True),
        }
        for topic, allowed in expected.items():
            assert (await sends(app, topic), await reads(app, topic)) == allowed, topic
            for action, wanted in zip((PUB, SUB), allowed, strict=True):
                fields = {"subject": f"User:{APP.user}", "action": action, "resource": f"Topic:{topic}"}
                assert (await admin.request(Code.AUTH_GET_ACL, fields)).ext["allowed"] == str(wanted).lower(), topic


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("accounts:\n- accessKey: someone\n  secretKey: 012345670\n", "line 3: .* put it in quotes"),
        ("accounts:\n- accessKey: someone\n  secretKey: 1_000_000_0\n", "line 3: .* put it in quotes"),
        ("accounts:\n- accessKey: someone\n  secretKey: 12345678.50\n", "line 3: .* put it in quotes"),
        (ENTRY.replace("accounts", "Accounts"), r"Accounts .* \(did you mean accounts\?\)"),
        (f"{ENTRY}  accessKey: second\n  secretKey: s3cret-second\n", "line 4: accessKey .* dash"),
        (f"{ENTRY}{ENTRY}", "line 4: accounts "),
        (f"{ENTRY}  topicPerm: [pay=DENY]\n", r"topicPerm .* \(did you mean topicPerms\?\)"),
        (f"{ENTRY}topicPerms: [pay=DENY]\n", "topicPerms is not a valid key"),
        (f"{ENTRY}  admin: maybe\n", "admin must be true or false"),
        (ENTRY + ENTRY.removeprefix("accounts:\n"), "line 4: account reporting .* twice"),
    ],
)
def test_a_file_that_could_be_misread_is_refused_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        read_plain_acl(text)


def test_a_file_is_read_as_it_is_meant() -> None:
    text = "accounts:\n- {accessKey: no, secretKey: '012345670', admin: No, topicPerms: [a = PUB | SUB]}\n"
    [account] = read_plain_acl(text).accounts
    assert (account.name, account.secrets[0].text, account.admin) == ("no", "012345670", False)
    assert all(account.may("Topic", "a", (action,)) for action in (PUB, SUB))
