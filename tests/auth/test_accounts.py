"""The core of accounts: signatures, policies and the table of rights, without a broker."""

from __future__ import annotations

from pathlib import Path

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.accounts import PUB, SEE, SUB, Account, Policy
from broker.auth.plain_acl import read_plain_acl, read_plain_files
from broker.auth.rights import NAME_SERVER
from broker.metadata.ops import ControlError, decode_payload
from namesrv.processor import _HANDLERS
from trimq.wire.signature import signature

FIELDS = {
    "a": "PG_orders", "b": "orders", "c": "TBW102", "d": "4", "e": "1", "f": "0", "g": "1700000000000", "h": "0",
    "i": "TAGS\x01A\x02KEYS\x01käse\x02WAIT\x01true", "j": "0", "k": "false", "m": "false",
}  # fmt: skip


@pytest.mark.parametrize(
    ("fields", "body", "expected"),
    [
        (FIELDS, "hello €", "+5pbMYauSvNQwgsqnoRqadlbyWc="),
        ({"topic": "orders"}, "", "/h85GZOfcYX+c54oHffaFK4rwD8="),
        ({"topic": "orders", "SecurityToken": "tok"}, "", "dG17ko/c1Ky0GyBm4h0BO+eNsUk="),
        ({}, "", "lRU2dInrpK+FBM3A+6sALa4C6Jw="),
    ],
)
def test_signatures_are_those_of_java(fields: dict[str, str], body: str, expected: str) -> None:
    """The expected values come from AclClientRPCHook of rocketmq-client 5.3.3."""
    ext = {**fields, "AccessKey": "ordersvc", "Signature": "of an earlier try"}
    assert signature("s3cret-orders", ext, body.encode()) == expected


def test_every_request_that_a_name_server_serves_has_its_row() -> None:
    assert set(NAME_SERVER) == set(_HANDLERS)


def orders(*policies: Policy) -> Account:
    return Account("orders", (), policies=policies)


def test_the_most_specific_policy_wins_and_deny_wins_a_tie() -> None:
    account = orders(
        Policy("*", ("Sub",)),
        Policy("Topic:bill*", ("Pub",)),
        Policy("Topic:bills-old", ("All",), allow=False),
        Policy("Topic:t", ("Pub",)),
        Policy("Topic:t", ("Pub",), allow=False),
    )
    assert account.may("Topic", "bills", (PUB,))
    assert not account.may("Topic", "bills-old", (PUB,))
    assert not account.may("Topic", "bills-old", (SUB,))
    assert not account.may("Topic", "t", (PUB,))
    assert account.may("Group", "any", (SUB,))
    assert not account.may("Topic", "other", (PUB,))


def test_fallbacks_count_only_where_nothing_else_matches() -> None:
    account = orders(Policy("Topic:*", ("Pub",), fallback=True), Policy("Topic:a*", ("All",), allow=False))
    assert account.may("Topic", "b", (PUB,))
    assert not account.may("Topic", "a1", (PUB,))


def test_a_policy_counts_only_from_its_addresses() -> None:
    account = orders(Policy("Topic:*", ("Pub",), ("10.0.0.0/8", "::1")))
    assert account.may("Topic", "t", (PUB,), "10.2.3.4")
    assert account.may("Topic", "t", (PUB,), "::1")
    assert not account.may("Topic", "t", (PUB,), "11.2.3.4")
    assert not account.may("Topic", "t", (PUB,), "no address")


def test_a_denied_action_does_not_hide_what_another_shows() -> None:
    account = orders(Policy("Topic:t", ("Pub",), allow=False), Policy("Topic:t", ("Sub",)))
    assert account.may("Topic", "t", SEE)


@pytest.mark.parametrize(
    ("policy", "words"),
    [
        (Policy("Topic", ("Pub",)), "invalid resource"),
        (Policy("Topic:", ("Pub",)), "invalid resource"),
        (Policy("Queue:t", ("Pub",)), "invalid resource"),
        (Policy("Cluster:*", ("Update",)), "requires an admin"),
        (Policy("Namespace:a%b", ("Pub",)), "cannot contain %"),
        (Policy("Topic:t", ("Publish",)), "invalid action"),
        (Policy("Topic:t", ()), "has no actions"),
        (Policy("Topic:t", ("Pub",), ("10.0.0.999",)), "10.0.0.999"),
    ],
)
def test_an_invalid_policy_is_refused(policy: Policy, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        policy.check()


SHIPPED = """
# Licensed to the Apache Software Foundation
globalWhiteRemoteAddresses:
- 10.10.103.*
- 192.168.0.*

accounts:
- accessKey: RocketMQ
  secretKey: 12345678
  whiteRemoteAddress:
  admin: false
  defaultTopicPerm: DENY
  defaultGroupPerm: SUB
  topicPerms:
  - topicA=DENY
  - topicB=PUB|SUB
  - topicC=SUB
  groupPerms:
  # the group should convert to retry topic
  - groupA=DENY
  - groupB=PUB|SUB
  - groupC=SUB

- accessKey: "rocketmq2"
  secretKey: '12345678'   # quoted
  whiteRemoteAddress: 192.168.1.*
  # if it is admin, it could access all resources
  admin: true
"""
"""The file as RocketMQ's distribution ships it."""


def test_rocketmqs_sample_acl_file_is_imported() -> None:
    found = read_plain_acl(SHIPPED, 5)
    user, admin = found.accounts
    assert (user.name, user.admin, user.secrets[0].text) == ("RocketMQ", False, "12345678")
    assert (admin.name, admin.admin, admin.secrets[0].text) == ("rocketmq2", True, "12345678")
    assert user.may("Topic", "topicB", (PUB,))
    assert not user.may("Topic", "topicA", (SUB,))
    assert not user.may("Topic", "topicC", (PUB,))
    assert not user.may("Topic", "other", (SUB,))
    assert user.may("Group", "other", (SUB,))
    assert not user.may("Group", "groupA", (SUB,))
    assert len(found.notices) == 2


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("accounts:\n- accessKey: someone\n  secretKey: short", "account someone: a secret must have"),
        ("accounts:\n- accessKey: someone\n  secretKey: 1234567\n  topicPerms:\n  - t", "expected name=PUB"),
        ("accounts:\n- accessKey: someone\n  secretKey: 1234567\n  topicPerms: [t=PUBB]", "'PUBB' for Topic:t"),
        ("accounts:\n\t- accessKey: x", "line 2: "),
        ("accounts: *all", "line 1: "),
        ("accounts:\n  - a\n x: y", "line 3"),
        ("what is this", "must contain keys with values"),
        (
            "accounts:\n\n- accessKey: someone\n  topicPerms: t=PUB",
            "line 3: account someone: topicPerms must be a list",
        ),
        ("accounts:\n  accessKey: someone", "accounts must be a list"),
        ("accounts:\n- accessKey: someone\n  secretKey: *short", "line 3: .* must be quoted"),
        ("accounts:\n- accessKey: someone\n  secretKey: !short 1", "line 3: .* must be quoted"),
    ],
)
def test_an_invalid_file_reports_the_error_location(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=words) as error:
        read_plain_acl(text)
    assert "short" not in str(error.value).partition(":")[2]


SAVED = "# für alle\naccounts:\n- accessKey: someone\n  secretKey: {}\n  admin: true\n  topicPerms: [t=SUB]\n"


@pytest.mark.parametrize(
    ("encoding", "secret", "declared"),
    [
        ("utf-8", "s3cret-ä", ""),
        ("utf-8-sig", "s3cret-ä", ""),
        ("utf-16", "s3cret-ä", ""),
        ("latin-1", "s3cret-a", ""),
        ("latin-1", "s3cret-ä", "line 3: .* unknown code page"),
    ],
)
def test_a_file_is_read_as_editors_save_it(encoding: str, secret: str, declared: str) -> None:
    data = SAVED.format(secret).replace("\n", "\r\n").encode(encoding)
    if declared:
        with pytest.raises(ValueError, match=declared):
            read_plain_acl(data)
    else:
        found = read_plain_acl(data)
        assert found.accounts[0].secrets[0].text == secret
        assert found.notices == ["someone is an admin, so its topic and group permissions do not restrict it"]


def test_every_file_that_rocketmq_accepts_is_imported(tmp_path: Path) -> None:
    account = "accounts:\n- accessKey: {}\n  secretKey: s3cret-{}\n"
    (tmp_path / "acl" / "shop").mkdir(parents=True)
    for name, words in (("plain_acl.yml", "one"), ("acl/a.yaml", "two"), ("acl/shop/b.yml", "one"), ("other.yml", "x")):
        (tmp_path / name).write_text(account.format(words, name[:5]))
    found = read_plain_files(tmp_path)
    assert {each.name: each.secrets[0].text for each in found.accounts} == {
        "one": "s3cret-plain",
        "two": "s3cret-acl/a",
    }
    (tmp_path / "acl" / "a.yaml").write_text("accounts: [x]")
    with pytest.raises(ValueError, match=r"acl/a\.yaml: line 1: "):
        read_plain_files(tmp_path)


@given(st.text(alphabet="ab: -#'\"[],*\n\t0", max_size=80))
def test_any_text_is_read_or_refused(text: str) -> None:
    try:
        read_plain_acl(text)
    except ValueError:
        pass


def test_a_file_nested_too_deeply_is_refused() -> None:
    with pytest.raises(ValueError, match="nested too deeply"):
        read_plain_acl("\n".join(" " * depth + "a:" for depth in range(2_000)))


@given(st.lists(st.recursive(st.none() | st.booleans() | st.integers() | st.text(max_size=3), st.lists, max_leaves=8)))
def test_an_account_in_the_log_is_read_or_stops_the_group(fields: list[object]) -> None:
    for code in (37, 38, 39):
        try:
            decode_payload(cbor2.dumps([1, 5, [[code, *fields]]]))
        except ControlError:
            pass
