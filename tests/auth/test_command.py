"""`trimq account` against a real broker, and trimq's client with the accounts that it creates."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import trimq
from trimq.admin.accounts import RIGHTS
from trimq.cli import main
from trimq.errors import Denied
from trimq.message.ids import parse_offset_message_id
from trimq.standalone import BrokerThread
from trimq.wire.command import Command

FILE = """
[shop]
send = ["orders", "bills*"]
[billing]
read = ["orders"]
[ops]
admin = true
"""
Run = Callable[..., str]


@pytest.fixture
def address() -> Iterator[str]:
    with BrokerThread() as broker:
        yield broker.namesrv


@pytest.fixture
def run(address: str, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a `trimq account` command. After `secrets`, it logs in as ops."""

    def command(*words: str, status: int = 0) -> str:
        done = CliRunner().invoke(main, ["account", *words, "-n", address])
        assert done.exit_code == status, done.output
        if (admin := re.search(r"user ops\s+secret (\w+)", done.output)) is not None:
            monkeypatch.setenv("TRIMQ_USER", "ops")
            monkeypatch.setenv("TRIMQ_SECRET", admin[1])
        return done.output

    return command


def test_a_file_becomes_accounts_and_programs_log_in_with_them(address: str, run: Run, tmp_path: Path) -> None:
    file = tmp_path / "accounts.toml"
    file.write_text(FILE)
    secrets = dict(re.findall(r"user (\w+)\s+secret (\w+)", run("apply", str(file), "--yes")))
    assert set(secrets) == {"shop", "billing", "ops"}
    assert run("apply", str(file)) == "no changes\n"
    run("test", "shop", "send", "bills-2026")
    run("test", "shop", "read", "orders", status=1)

    async def use() -> None:
        got: list[bytes] = []

        async def take(message: trimq.Received) -> None:
            got.append(message.body)
            nursery.cancel_scope.cancel()

        async with (
            trimq.connect(address, user="shop", secret=secrets["shop"]) as shop,
            trimq.connect(address, user="billing", secret=secrets["billing"]) as billing,
        ):
            await shop.send("orders", b"42")
            with pytest.raises(Denied, match="trimq account grant billing --send orders"):
                await billing.send("orders", b"43")
            with trio.fail_after(30):
                async with (
                    billing.subscribe("orders", group="billing", start=trimq.Start.FIRST) as consumer,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(consumer.run, take)
        assert got == [b"42"]

    trio.run(use)
    file.write_text(FILE.replace(', "bills*"', ""))
    assert "revoke Pub Topic:bills* from shop" in run("apply", str(file), "--yes")
    run("test", "shop", "send", "bills-2026", status=1)


def test_a_file_can_state_every_right(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "accounts.toml"
    file.write_text("[ops]\nadmin = true\n")
    run("apply", str(file), "--yes")
    words = [word for word in RIGHTS if word != "look"]
    run("create", "shop", "--look", *(f"--{word}=orders" for word in words))
    file.write_text("[shop]\nlook = true\n" + "".join(f'{word} = ["orders"]\n' for word in words))
    assert run("apply", str(file), "--yes") == "no changes\n"


def test_accounts_one_by_one(address: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    run("add", "shop", "--send", "orders", status=1)  # the first one must be an admin
    run("add", "root", "--admin", "--secret", "s3cret-of-root")
    run("list", status=1)
    monkeypatch.setenv("TRIMQ_USER", "root")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-of-root")
    run("add", "shop", "--read", "orders")
    run("grant", "shop", "--send", "orders", "--look")
    run("revoke", "shop", "--read", "orders")
    shown = run("show", "shop")
    assert "Pub Topic:orders" in shown
    assert "Sub Topic:orders" not in shown
    assert "Get Cluster:*" in shown
    run("disable", "shop")
    run("test", "shop", "send", "orders", status=1)
    run("disable", "shop", "--undo")
    run("rotate", "shop")
    assert "old secret created" in run("show", "shop")
    run("rotate", "shop", "--finish")
    run("remove", "shop")
    assert "shop" not in run("list")
    assert "deleted shop" in run("audit", "--account", "root")
    change = ["admin", "updateBrokerConfig", "-k", "fileReservedTime", "-v", "48", "-n", address]
    assert CliRunner().invoke(main, change).exit_code == 0
    assert "changed settings fileReservedTime=48" in run("audit")


PLAIN_ACL = """\
accounts:
  - {accessKey: reporting, secretKey: s3cret-reporting, %s}
  - {accessKey: chief, secretKey: s3cret-chief, admin: true}
"""


@pytest.fixture
def imported(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    """Import a plain_acl.yml with these fields for `reporting`, as an admin that is not in the file."""
    run("add", "root", "--admin", "--secret", "s3cret-of-root")
    monkeypatch.setenv("TRIMQ_USER", "root")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-of-root")

    def import_file(fields: str) -> str:
        (tmp_path / "plain_acl.yml").write_text(PLAIN_ACL % fields)
        return run("import", str(tmp_path / "plain_acl.yml"))

    return import_file


def test_an_import_revokes_what_was_removed_from_the_file(run: Run, imported: Callable[[str], str]) -> None:
    imported("admin: true, defaultTopicPerm: PUB, topicPerms: [contracts=SUB], groupPerms: [g=SUB]")
    assert "not in the file, left unchanged: root" in imported("")
    for right in (("send", "any"), ("read", "contracts"), ("use", "g")):
        run("test", "reporting", *right, status=1)


def test_grant_and_revoke_leave_other_denials_in_place(run: Run, imported: Callable[[str], str]) -> None:
    imported("defaultTopicPerm: PUB|SUB, topicPerms: [payments=SUB, salaries=DENY]")
    run("revoke", "reporting", "--read", "payments")
    run("grant", "reporting", "--read", "salaries")
    run("test", "reporting", "read", "salaries")
    for topic in ("payments", "salaries"):
        run("test", "reporting", "send", topic, status=1)


def test_the_first_import_completes(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "plain_acl.yml").write_text(PLAIN_ACL % "defaultTopicPerm: PUB")
    run("import", str(tmp_path / "plain_acl.yml"))
    monkeypatch.setenv("TRIMQ_USER", "chief")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-chief")
    run("test", "reporting", "send", "orders")
    # The import changes the secret that it signs with, and still completes.
    (tmp_path / "plain_acl.yml").write_text(PLAIN_ACL.replace("s3cret-chief", "s3cret-newer") % "")
    run("import", str(tmp_path / "plain_acl.yml"))
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-newer")
    run("test", "reporting", "send", "orders", status=1)


def test_a_file_with_a_mistake_changes_nothing(run: Run, tmp_path: Path) -> None:
    (tmp_path / "plain_acl.yml").write_text(PLAIN_ACL % "topicPerms: [orders=PUBB]")
    assert "line 2" in run("import", str(tmp_path / "plain_acl.yml"), status=1)
    assert "chief" not in run("list")


def test_an_empty_list_of_groups_grants_none(run: Run, tmp_path: Path) -> None:
    (tmp_path / "accounts.toml").write_text('[ops]\nadmin = true\n[audit]\nread = ["orders"]\nuse = []\n')
    run("apply", str(tmp_path / "accounts.toml"), "--yes")
    run("test", "audit", "use", "audit", status=1)


def test_the_owner_of_a_group_lists_its_dead_letters(address: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_for_good() -> None:
        async with trimq.connect(address) as mq:
            await mq.send("orders", b"failed", keys=["k42"])
            [message] = await mq.admin.find("orders", "k42")
            [replicas] = (await mq.admin.cluster()).groups
            for group in ("billing", "other"):
                created = Command(code=200, body=b'{"groupName":"%s"}' % group.encode())
                position = str(parse_offset_message_id(message.offset_id)[1])
                back = Command(code=36, ext={"offset": position, "group": group, "delayLevel": "-1"})
                for command in (created, back):
                    assert (await mq.admin.invoke(replicas.leader or "", command)).code == 0
                with trio.fail_after(30):
                    while await mq.instance.routes.refresh(f"%DLQ%{group}") is None:  # noqa: ASYNC110  (no event to wait for)
                        await trio.sleep(0.02)

    trio.run(fail_for_good)
    run("add", "root", "--admin", "--secret", "s3cret-of-root")
    monkeypatch.setenv("TRIMQ_USER", "root")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-of-root")
    run("add", "billing", "--read", "orders", "--secret", "s3cret-of-billing")
    monkeypatch.setenv("TRIMQ_USER", "billing")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-of-billing")
    for group, status in (("billing", 0), ("other", 1)):
        done = CliRunner().invoke(main, ["admin", "dlq", "list", "-g", group, "-n", address])
        assert (done.exit_code, "k42" in done.output) == (status, not status), done.output


def test_an_account_is_added_to_one_replica_group(run: Run) -> None:
    assert "nowhere" in run("add", "root", "--admin", "-b", "nowhere", status=1)
    assert "root" not in run("list")
