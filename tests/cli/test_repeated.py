"""Every cluster-wide change can be repeated after it reached only some replica groups.

Each command is interrupted before each of its writes in turn, and then run again. The result must be that of a run
that was not interrupted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trimq
from tests.cli.site import NAMESRV, Site, login, open_site
from trimq.admin.accounts import rights_of
from trimq.admin.api import Admin, open_admin
from trimq.admin.catalog import catalog_at
from trimq.admin.session import Session
from trimq.errors import Denied, Disconnected, NoRoute, TrimqError
from trimq.standalone import open_standalone
from trimq.wire.body.account import UserInfo
from trimq.wire.codes import RequestCode, code_name
from trimq.wire.command import Command

pytestmark = pytest.mark.trio

GROUPS = ("broker-a", "broker-b")
WRITE = re.compile(r"^(?!GET|LIST|QUERY).*(CREATE|UPDATE|DELETE|PURGE|RESET|CLONE|PUT|WIPE)")
Step = Callable[[Admin, str], Awaitable[object]]


class Outage:
    """Makes all requests fail, from a chosen write on."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.writes_left: int | None = None
        self.began = False
        request = Session.request

        async def failing(session: Session, addr: str, code: int, *arguments: Any, **options: Any) -> Command:
            if self.writes_left is not None:
                if WRITE.search(code_name(code)):
                    self.began |= self.writes_left == 0
                    self.writes_left -= 1
                if self.began:
                    raise Disconnected("the connection was lost")
            return await request(session, addr, code, *arguments, **options)

        monkeypatch.setattr(Session, "request", failing)

    def after(self, writes: int | None) -> None:
        self.writes_left, self.began = writes, False


async def nothing(admin: Admin, name: str) -> None:
    pass


async def account(admin: Admin, name: str) -> None:
    await admin.create_account(name, secret="the-first-secret", rights=rights_of(send=["T"]))


async def rotating_account(admin: Admin, name: str) -> None:
    await account(admin, name)
    await admin.rotate_secret(name, "the-second-secret")


async def disabled_account(admin: Admin, name: str) -> None:
    await account(admin, name)
    await admin.enable_account(name, False)


async def topic(admin: Admin, name: str) -> None:
    await admin.put_topic(name, read_queues=1, write_queues=1, attributes="+reserve.time=3d")


async def group(admin: Admin, name: str) -> None:
    await admin.update_group(name)
    await admin.put_topic(f"%DLQ%{name}", read_queues=1, write_queues=1)
    await admin.clone("g", name, "T")


async def savepoint(admin: Admin, name: str) -> None:
    await admin.create_savepoint(name)


@dataclass(frozen=True)
class Case:
    setup: Step
    change: str | Step
    """A command line or a call. `{name}` is the name of the account, topic, consumer group or savepoint."""
    needs_name: bool = False
    """Whether it must fail for a name that exists nowhere."""
    takes_name: bool = False
    """Whether it must fail for a name that exists everywhere."""
    is_atomic: bool = False
    """Whether its first write takes effect everywhere, so that there is nothing to repeat."""


CASES = {
    "accounts": [
        Case(nothing, "account create {name} --send T --look --json", takes_name=True),
        Case(nothing, "account create {name} --admin --secret a-chosen-secret", takes_name=True),
        Case(nothing, "account apply {folder}/accounts.toml --yes --json"),
        Case(nothing, "account import {folder}/plain_acl.yml"),
        Case(account, "account grant {name} --read T", needs_name=True),
        Case(account, "account revoke {name} --send T", needs_name=True),
        Case(account, "account disable {name}", needs_name=True),
        Case(disabled_account, "account disable {name} --undo", needs_name=True),
        Case(account, "account rotate {name} --json", needs_name=True),
        Case(rotating_account, "account rotate {name} --json"),
        Case(account, lambda admin, name: admin.rotate_secret(name, "a-chosen-secret")),
        Case(account, lambda admin, name: admin.rotate_secret(name, f"secret-of-{trio.current_time()}")),
        Case(rotating_account, "account rotate {name} --finish", needs_name=True),
        Case(account, lambda admin, name: admin.delete_rule(name, "Topic:T"), needs_name=True),
        Case(account, "account delete {name} --yes", needs_name=True),
    ],
    "topics and savepoints": [
        Case(nothing, "topic create {name} -q 2 --priority --age 2d", takes_name=True, is_atomic=True),
        Case(nothing, "topic create {name} -q 2 --compacted", is_atomic=True),
        Case(nothing, "admin updateTopic -t {name}"),
        Case(nothing, lambda admin, name: admin.create_topic(name, lite=True), is_atomic=True),
        Case(nothing, "topic spread {name} -q 2 --yes"),
        Case(topic, "topic update {name} -q 3", needs_name=True),
        Case(topic, "topic retention {name} --age off --yes", needs_name=True),
        Case(topic, "topic purge {name} --yes", needs_name=True),
        Case(topic, "topic delete {name} --yes", needs_name=True),
        Case(nothing, "admin savepoint create {name}", takes_name=True),
        Case(savepoint, "admin savepoint delete {name}", needs_name=True),
        Case(nothing, "broker set fileReservedTime 48"),
    ],
    "consumer groups": [
        Case(nothing, "group create {name} --max-retries 3 --retry-delays 1,10", takes_name=True),
        Case(nothing, lambda admin, name: admin.set_retry_policy(name, trimq.RetryPolicy(max_attempts=3))),
        Case(nothing, "group clone g {name} --yes"),
        Case(group, "group update {name} --pause", needs_name=True),
        Case(group, "group reset {name} T --to first --yes", needs_name=True),
        Case(group, "group skip {name} T --yes", needs_name=True),
        Case(group, "group delete {name} --yes", needs_name=True),
    ],
}


async def secrets_of(admin: Admin, name: str, broker: str) -> list[str]:
    catalog = await catalog_at(admin.session, broker, challenge=name if admin.session.logged_in else "") or ()
    records = [entry.value for entry in catalog if (entry.kind, entry.name) == ("account", name) and entry.value]
    return [secret for record in records for secret, _ in record["secrets"]]


async def state_of(admin: Admin, name: str) -> dict[str, object]:
    """Return all that the replica groups know under a name, in a form that does not depend on the name or on chance."""
    state: dict[str, object] = {}
    secrets = [await secrets_of(admin, name, broker) for broker in GROUPS]
    assert secrets[0] == secrets[1]
    state["secrets"] = [secret if secret.startswith("the-") else "new" for secret in secrets[0]]
    for broker in GROUPS:
        found = await admin.account(name, broker=broker)
        state[broker] = found and (found.admin, found.enabled, found.rules)
    topics = [info for info in await admin.list_topics(system=True) if info.name.endswith(name)]
    state["topics"] = [(info.name.removesuffix(name), info.logical_queues, info.brokers) for info in topics]
    for info in await admin.list_groups():
        if info.name == name:
            state["group"] = info.enabled, info.max_retries, info.brokers, await admin.retry_policy(name)
            state["offsets"] = [lag.consumer_offset for lag in (await admin.lag(name, "T")).queues]
    state["savepoint"] = [(found.groups, found.missing) for found in await admin.savepoints() if found.name == name]
    return state


async def succeeds(site: Site, admin: Admin, change: str | Step, name: str, folder: Path) -> bool:
    if not isinstance(change, str):
        try:
            await change(admin, name)
        except TrimqError:
            return False
        return True
    (folder / "accounts.toml").write_text(f'[{name}]\nsend = ["T"]\n')
    (folder / "plain_acl.yml").write_text(f"accounts:\n- accessKey: {name}\n  secretKey: the-imported-secret\n")
    result = await site.run(change.format(name=name, folder=folder))
    assert result.exit_code in (0, 1), result.output
    if result.exit_code == 0 and "--json" in change:
        printed = json.loads(result.stdout)
        for secret in printed["secrets"].values() if "secrets" in printed else [printed["secret"]]:
            assert secret == (await secrets_of(admin, name, GROUPS[0]))[0]
    return result.exit_code == 0


@pytest.mark.parametrize("subject", CASES)
async def test_an_interrupted_change_can_be_repeated(
    subject: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path
) -> None:
    outage, names, wrong = Outage(monkeypatch), (f"name{number:03}" for number in count()), list[str]()
    async with open_site(monkeypatch, autojump_clock) as site:
        if subject == "accounts":
            await site.add_accounts()
        async with site.connect() as mq:
            admin = mq.admin
            for case in CASES[subject]:
                if case.needs_name and await succeeds(site, admin, case.change, "unknown", tmp_path):
                    wrong.append(f"{case.change}: accepts an unknown name")
                await case.setup(admin, name := next(names))
                outage.after(plenty := 100)
                assert await succeeds(site, admin, case.change, name, tmp_path), case.change
                writes = plenty - (outage.writes_left or 0)
                outage.after(None)
                assert writes > 1, case.change
                expected = await state_of(admin, name)
                if case.takes_name and await succeeds(site, admin, case.change, name, tmp_path):
                    wrong.append(f"{case.change}: accepts a name that is taken")
                for done in range(1, writes):
                    await case.setup(admin, name := next(names))
                    outage.after(done)
                    assert not await succeeds(site, admin, case.change, name, tmp_path) or case.is_atomic, case.change
                    outage.after(None)
                    if case.is_atomic:
                        assert await state_of(admin, name) == expected, case.change
                    elif not await succeeds(site, admin, case.change, name, tmp_path):
                        wrong.append(f"{case.change}: fails after {done} writes")
                    elif (found := await state_of(admin, name)) != expected:
                        wrong.append(f"{case.change}: after {done} writes gives {found}, not {expected}")
    assert not wrong, "\n".join(wrong)


async def test_an_account_that_only_one_replica_group_has_can_be_locked_out(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path
) -> None:
    outage = Outage(monkeypatch)
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await site.succeed("account create leaver --send T")
        outage.after(1)
        assert (await site.run("account delete leaver --yes")).exit_code == 1
        outage.after(None)
        assert (await site.run("account create leaver --send T")).exit_code == 1, "the old secret must not return"
        (tmp_path / "accounts.toml").write_text('[leaver]\nsend = ["T"]\n')
        assert "account delete leaver" in (await site.run(f"account apply {tmp_path}/accounts.toml --yes")).stderr
        await site.succeed("account revoke leaver --send T")
        await site.succeed("account disable leaver")
        rows = [row for row in json.loads(await site.succeed("account list --json")) if row["account"] == "leaver"]
        assert [(row["group"], row["kind"], row["rights"]) for row in rows] == [("broker-b", "disabled", "")]


async def test_a_repeated_rotation_keeps_the_secret_in_use_and_a_further_one_warns(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    outage = Outage(monkeypatch)
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        async with site.connect() as mq:
            admin = mq.admin
            await account(admin, "shop")
            outage.after(1)
            assert (await site.run("account rotate shop")).exit_code == 1
            outage.after(None)
            assert "repeat the rotation" in (await site.run("account rotate shop --finish --force")).output
            second = await admin.rotate_secret("shop")
            async with admin.session.as_account("shop", "the-first-secret") as shop:
                await shop.request(GROUPS[0], RequestCode.GET_TOPIC_CONFIG, {"topic": "T"})
            assert await admin.rotate_secret("shop", second) == second  # as after a lost response
            assert [await secrets_of(admin, "shop", broker) for broker in GROUPS] == [[second, "the-first-secret"]] * 2
            assert "still in use" not in caplog.text
            third = await admin.rotate_secret("shop")  # release 0.3 adds a new secret every time
            assert [await secrets_of(admin, "shop", broker) for broker in GROUPS] == [[third, second]] * 2
            assert "still in use" in caplog.text


@pytest.mark.parametrize("stays_down", [False, True])
async def test_a_rotation_whose_last_response_is_lost_keeps_the_secret_in_use(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, stays_down: bool
) -> None:
    outage, updates = Outage(monkeypatch), count(1)
    request = Session.request

    async def losing(session: Session, addr: str, code: int, *arguments: Any, **options: Any) -> Command:
        response = await request(session, addr, code, *arguments, **options)
        if code == RequestCode.AUTH_UPDATE_USER and next(updates) == len(GROUPS):
            outage.writes_left, outage.began = 0, stays_down
            raise Disconnected("the connection was lost")
        return response

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        async with site.connect() as mq:
            await account(mq.admin, "shop")
            monkeypatch.setattr(Session, "request", losing)
            result = await site.run("account rotate shop --json")
            outage.after(None)
            second = json.loads(result.stdout)["secret"]
            assert (result.exit_code, "--secret" in result.stderr) == (stays_down, stays_down)
            await site.succeed(f"account rotate shop --secret {second}")
            for broker in GROUPS:
                repeat = UserInfo(username="shop", password=second, rotate=True).to_json()
                await mq.admin.session.request(broker, RequestCode.AUTH_UPDATE_USER, {"username": "shop"}, repeat)
                assert await secrets_of(mq.admin, "shop", broker) == [second, "the-first-secret"]


async def test_a_rotation_that_is_interrupted_prints_its_secret_and_a_further_one_asks(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    rotate_secret = Admin.rotate_secret

    async def interrupted(admin: Admin, name: str, secret: str) -> None:
        await rotate_secret(admin, name, secret)
        raise KeyboardInterrupt

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        with monkeypatch.context() as patch:
            patch.setattr(Admin, "rotate_secret", interrupted)
            result = await site.run("account rotate idle --json")
        assert result.exit_code == 130
        monkeypatch.setattr("trimq.cli.account.is_interactive", lambda: True)
        assert "already has two secrets" in (await site.run("account rotate idle", input="n")).stderr
        async with site.connect() as mq:
            secrets = await secrets_of(mq.admin, "idle", GROUPS[0])
        assert secrets == [json.loads(result.stdout)["secret"], "secret-of-idle"]


async def test_a_creation_that_is_resent_recognizes_its_own_account(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    request = Session.request

    async def twice(session: Session, addr: str, code: int, *arguments: Any, **options: Any) -> Command:
        if code == RequestCode.AUTH_CREATE_USER:
            await request(session, addr, code, *arguments, **options)
        return await request(session, addr, code, *arguments, **options)

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        monkeypatch.setattr(Session, "request", twice)
        secret = json.loads(await site.succeed("account create ops --admin --json"))["secret"]
        async with site.connect() as mq:
            assert [await secrets_of(mq.admin, "ops", broker) for broker in GROUPS] == [[secret]] * 2


async def test_a_table_fails_when_its_account_is_deleted(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await site.succeed("topic create prices -q 1 --compacted")
        await site.succeed("account create shop --secret the-first-secret --read prices")
        async with (
            trimq.connect(NAMESRV, user="shop", secret="the-first-secret") as shop,
            shop.table("prices") as table,
        ):
            await site.succeed("account delete shop --yes")
            with trio.fail_after(60), pytest.raises(Denied):
                await anext(table.changes())


async def test_if_missing_leaves_a_topic_in_its_replica_groups(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("topic create placed -q 2 --broker broker-b")
        assert "nothing was changed" in await site.succeed("topic create placed -q 2 --if-missing")


async def test_the_first_admin_is_not_lost_with_its_secret(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    outage = Outage(monkeypatch)
    async with open_site(monkeypatch, autojump_clock) as site:
        outage.after(1)
        failed = await site.run("account create root --admin --json")
        outage.after(None)
        assert failed.exit_code == 1
        site.environment = login("root", json.loads(failed.stdout)["secret"])
        assert await site.succeed("account create root --admin --json") == failed.stdout
        assert [row["group"] for row in json.loads(await site.succeed("account list --json"))] == list(GROUPS)


@pytest.mark.parametrize("failure", [KeyboardInterrupt, Disconnected, None], ids=["Ctrl-C", "lost response", "resent"])
async def test_the_first_admin_is_not_lost_with_an_unconfirmed_request(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, failure: type[BaseException] | None
) -> None:
    request = Session.request

    async def unconfirmed(session: Session, addr: str, code: int, *arguments: Any, **options: Any) -> Command:
        if code == RequestCode.AUTH_CREATE_USER:
            await request(session, addr, code, *arguments, **options)
            if failure is not None:
                raise failure
        return await request(session, addr, code, *arguments, **options)

    async with open_site(monkeypatch, autojump_clock) as site:
        refused = await site.run("account create root --admin --secret short")
        assert (refused.exit_code, refused.stdout) == (1, "")
        with monkeypatch.context() as patch:
            patch.setattr(Session, "request", unconfirmed)
            result = await site.run("account create root --admin --json")
        secret = json.loads(result.stdout)["secret"]
        assert (result.exit_code == 0) == (failure is None)
        if failure is not None:
            await site.succeed(f"account create root --admin --secret {secret}")
        site.environment = login("root", secret)
        assert [row["group"] for row in json.loads(await site.succeed("account list --json"))] == list(GROUPS)


async def test_a_rotation_that_is_repeated_during_a_failover_keeps_the_secret_in_use(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    outage = Outage(monkeypatch)
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        outage.after(1)
        result = await site.run("account rotate idle --json")
        assert (result.exit_code, "--secret" in result.stderr) == (1, True)
        outage.after(None)
        await (await site.a.ready()).kill()
        repeat = f"account rotate idle --secret {json.loads(result.stdout)['secret']}"
        if (await site.run(repeat)).exit_code:
            await trio.sleep(10)
            await site.succeed(repeat)
        async with site.connect() as mq:
            assert [(await secrets_of(mq.admin, "idle", broker))[1] for broker in GROUPS] == ["secret-of-idle"] * 2


async def test_a_partial_rotation_is_not_finished_in_a_replica_group_that_could_not_be_read(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    outage, reads = Outage(monkeypatch), count()

    async def failing_once(*arguments: Any, **options: Any) -> object:
        if not next(reads):
            raise Disconnected("the connection was lost")
        return await catalog_at(*arguments, **options)

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        outage.after(1)
        assert (await site.run("account rotate idle")).exit_code == 1
        outage.after(None)
        monkeypatch.setattr("trimq.admin.accounts.catalog_at", failing_once)
        assert "repeat the rotation" in (await site.run("account rotate idle --finish")).stderr
        async with site.connect() as mq:
            assert [(await secrets_of(mq.admin, "idle", broker))[-1] for broker in GROUPS] == ["secret-of-idle"] * 2


async def test_a_replica_group_that_was_created_in_some_processes_is_completed(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    outage = Outage(monkeypatch)
    async with open_site(monkeypatch, autojump_clock) as site:
        hosts = " ".join(f"--on {node.replica().address}" for node in site.a.nodes)
        for done in (1, 2):
            outage.after(done)
            assert (await site.run(f"broker create new{done} {hosts}")).exit_code == 1
            outage.after(None)
            await trio.sleep(3)
            await site.succeed(f"broker create new{done} {hosts}")
            await trio.sleep(3)
            assert "already exists" in (await site.run(f"broker create new{done} {hosts}")).stderr


async def test_a_deletion_that_missed_a_name_server_can_be_repeated() -> None:
    async def leave_behind(admin: Admin, namesrv: str) -> None:
        """Give a name server a topic that the broker lacks, and a replica group that has left."""
        queues = {"brokerName": "standalone", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
        route = json.dumps({"queueDatas": [queues], "brokerDatas": []}).encode()
        await admin.session.request(namesrv, RequestCode.REGISTER_TOPIC_IN_NAMESRV, {"topic": "stale"}, route)
        table = {
            name: {"topicName": name, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6} for name in ("lost", "L")
        }
        body = json.dumps({"topicConfigSerializeWrapper": {"topicConfigTable": table}}).encode()
        ext = {"brokerName": "lost", "brokerAddr": namesrv, "clusterName": "standalone", "brokerId": "0"}
        await admin.session.request(namesrv, RequestCode.REGISTER_BROKER, ext | {"haServerAddr": ""}, body)
        await admin.session.request(namesrv, RequestCode.UNREGISTER_BROKER, ext)

    async with (
        open_standalone(None) as reached,
        open_standalone(None) as missed,
        open_admin(f"{reached.namesrv};{missed.namesrv}") as admin,
    ):
        await leave_behind(admin, missed.namesrv)
        for delete in (partial(admin.delete_topic, "stale"), partial(admin.remove_replica_group, "lost", force=True)):
            await delete()
            with pytest.raises(NoRoute, match="does not exist"):
                await delete()
