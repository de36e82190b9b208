"""No command exits with status 0 when a refused login or an outage kept it from seeing or changing the cluster.

Every command is listed here, so a new one fails the first test until it is classified.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path

import click
import pytest
import trio
from trio.testing import MockClock

import trimq
from tests.cli.helpers.commands import commands
from tests.cli.site import NO_LOGIN, Site, login, open_site
from tests.client.helpers.incoming import record
from tests.support.seeds import further
from trimq.admin.accounts import AccountChange, rights_of
from trimq.admin.session import ChangeFailed
from trimq.cli import main
from trimq.client.model import Timed
from trimq.errors import BrokerError, Denied, TrimqError
from trimq.message.record import renumbered
from trimq.wire.codes import ResponseCode

OFFLINE = {
    "certs": "writes local files",
    **{f"context {verb}": "uses a local file" for verb in ("list", "show", "create", "update", "use", "delete")},
    "broker diverged list": "reads a local file",
    "admin diverged list": "reads a local file",
    "run": "runs an application; its errors are checked in tests/cli/test_run.py",
    "relay": "runs a relay; see tests/frameworks/test_relay.py",
    "standalone": "starts its own servers",
    "drill": "starts its own cluster",
    "init": "writes local files",
    "node": "starts its own servers",
    "broker recover": "changes a stopped store",
    **{f"machine {verb}": "needs a directory too; see tests/cli/test_machines.py" for verb in ("add", "remove")},
    **{
        f"cluster {verb}": "acts on local processes; see tests/testing/drill/test_cluster_status.py"
        for verb in ("up", "status", "kill", "drill", "down", "wipe", "logs", "start", "stop", "pause", "resume")
    },
    "console": "only listens; its pages are checked in tests/console/test_unknown.py",
}

NAME_SERVER_ONLY = {
    "admin topicList": "",
    "admin topicRoute": "-t T",
    "admin topicClusterList": "-t T",
    "admin allocateMQ": "-t T -i x,y",
    "admin getNamesrvConfig": "",
    "admin wipeWritePerm": "-b broker-b",
    "admin addWritePerm": "-b broker-b",
    "broker forget": "unused --yes",
}
"""Commands served by name servers, which have no accounts: routes are public, and changes must come from their host."""

WHOLE_CLUSTER = {
    "admin getBrokerLiteInfo": "",
    "admin getParentTopicInfo": "-p P",
    "admin getLiteTopicInfo": "-p P -l a",
    "admin getLiteClientInfo": "-p P -g lite -c someone",
    "admin getLiteGroupInfo": "-p P -g lite",
    "admin triggerLiteDispatch": "-p P -g lite",
    "doctor": "",
    "backup": "{folder}/new",
    "consume": "T --no-follow",
    "account add": "new",
    "account create": "new",
    "account apply": "{folder}/accounts.toml --yes",
    "account audit": "",
    "account disable": "other",
    "account grant": "other --look",
    "account import": "{folder}/plain_acl.yml",
    "account list": "",
    "account quota": "other --topics 1",
    "account revoke": "other --look",
    "account rotate": "other",
    "account show": "other",
    "account test": "root look",
    "account remove": "other",
    "account delete": "other --yes",
    "topic list": "",
    "topic show": "T",
    "topic create": "N",
    "topic update": "T --permission read-write",
    "topic extend": "T",
    "topic retention": "T --age 1d --yes",
    "group list": "",
    "group show": "g",
    "group members": "g",
    "group create": "h",
    "group update": "g --resume",
    "group history": "g --at now",
    "group reset": "g T --to first --yes",
    "group skip": "g T --yes",
    "group clone": "g h --yes",
    "dlq list": "",
    "dlq show": "g",
    "dlq redrive": "g --all",
    "dlq edit": "g {id} --body new",
    "job list": "",
    "job show": "T {id} -g g",
    "job retry": "T {id} -g g",
    "job cancel": "T {id} -g g",
    "message list": "T",
    "message search": "T k",
    "message show": "{offset_id}",
    "message track": "{id} -t T",
    "message trace": "{id} --trace-topic T",
    "message delayed": "",
    "message cancel": "T {id} --yes",
    "schedule list": "",
    "savepoint list": "",
    "savepoint create": "new",
    "savepoint show": "c",
    "savepoint replay": "c r2",
    "savepoint delete": "c --yes",
    "broker list": "",
    "broker show": "broker-a",
    "broker set": "fileReservedTime 48",
    "broker home": "broker-a",
    "broker transfer": "broker-a",
    "broker add-replica": "broker-a 10.0.0.1:10911 --wait 0",
    "broker promote-learner": "broker-a n1 --wait 0",
    "broker remove-replica": "broker-a n1 --wait 0 --yes",
    "broker create": "new --on 10.0.0.1:10911",
    "broker drain": "broker-a --wait 0 --dry-run",
    "broker delete": "broker-a --dry-run",
    "broker trust-log": "broker-a n1",
    "broker sync": "",
    "machine list": "",
    "machine maintenance": "n0 --end --wait 20",
    "machine replace": "n0 --wait 20",
    "admin clusterList": "",
    "admin group list": "",
    "admin haStatus": "",
    "admin statsAll": "-t T",
    "admin topicStatus": "-t T",
    "admin topicRetention": "-t T",
    "admin brokerConsumeStats": "",
    "admin consumerGroupList": "",
    "admin consumerProgress": "",
    "admin consumerConnection": "-g g",
    "admin consumerStatus": "-g g",
    "admin getConsumerConfig": "-g g",
    "admin producer": "",
    "admin producerConnection": "-g p",
    "admin consumer where": "-g g -t T",
    "admin consumer history": "-g g --at now",
    "admin consumer replay": "-g g --at now --into r1",
    "admin printMsg": "-t T",
    "admin consumeMessage": "-t T",
    "admin message show": "-i {offset_id}",
    "admin message track": "-i {id} -t T",
    "admin message consume": "-i {id} -t T -g g -c member",
    "admin message find": "-t T -k k",
    "admin message trace": "-i {id} -t T",
    "admin queryMsgById": "-i {offset_id}",
    "admin queryMsgByUniqueKey": "-i {id} -t T",
    "admin queryMsgByKey": "-t T -k k",
    "admin queryMsgTraceById": "-i {id} -t T",
    "admin queryMsgByOffset": "-t T -b broker-a -i 0 -o 0",
    "admin printMsgByQueue": "-t T -a broker-a -i 0",
    "admin checkMsgSendRT": "-t T -a 1",
    "admin clusterRT": "-a 1",
    "admin dlq list": "-g g",
    "admin dlq show": "-g g -i {id}",
    "admin dlq edit": "-g g -i {id} --body new",
    "admin dlq redrive": "-g g --all",
    "admin timer list": "",
    "admin timer cancel": "-t T -i {id}",
    "admin schedule list": "",
    "admin schedule cancel": "-t T --name daily",
    "admin savepoint list": "",
    "admin savepoint create": "--name new",
    "admin savepoint show": "--name c",
    "admin savepoint replay": "--name c --into r2",
    "admin savepoint delete": "--name c",
    "admin cut list": "",
    "admin cut create": "--name new",
    "admin cut show": "--name c",
    "admin cut replay": "--name c --into r2",
    "admin cut delete": "--name c",
    "admin updateTopic": "-t N",
    "admin updateTopicPerm": "-t T -p 6",
    "admin updateSubGroup": "-g h",
    "admin updateBrokerConfig": "-k fileReservedTime -v 48",
    "admin cloneGroupOffset": "-s g -d h",
    "admin consumer clone": "-s g -d h -t T",
    "admin consumer reset": "-g g -t T -s first",
    "admin consumer skip": "-g g -t T",
    "admin resetOffsetByTime": "-g g -t T -s 0",
    "admin skipAccumulatedMessage": "-g g -t T",
    "admin deleteExpiredCommitLog": "",
    "admin cleanExpiredCQ": "",
    "admin cleanUnusedTopic": "",
    "admin purgeTopic": "-t T --yes",
    "admin deleteSubGroup": "-g g --yes",
    "admin deleteTopic": "-t T --yes",
    "admin topic move": "-t L -q 0 --to broker-a --yes",
    "admin group add-replica": "-g broker-a -a 10.0.0.1:10911 --wait 0",
    "admin group promote-learner": "-g broker-a -r n1 --wait 0",
    "admin group remove-replica": "-g broker-a -r n1 --wait 0",
    "admin group transfer": "-g broker-a",
    "admin group set-strategy": "-g broker-a -s sync",
    "admin group promote": "-g broker-a -r n1",
    "admin group trust-log": "-g broker-a -r n1",
    "admin group create": "-g new --on 10.0.0.1:10911",
    "admin group drain": "-g broker-a --wait 0",
    "admin group remove": "-g broker-a",
    "admin group sync": "",
    "topic move": "L 0 --to broker-a --yes",
    "schedule delete": "T daily --yes",
    "dlq purge": "g --yes",
    "topic purge": "T --yes",
    "group delete": "g --yes",
    "topic delete": "T --yes",
}
"""Commands whose result depends on `broker-a`."""

EACH_REPLICA = {
    "broker stats": "",
    "broker config": "",
    "admin brokerStatus": "",
    "admin getBrokerConfig": "",
    "admin getBrokerEpoch": "",
    "admin queryCq": "-t T -b broker-a -q 0 -i 0",
}
"""Commands that need `broker-a`, but not necessarily its leader."""

ANY_GROUP = {
    "send": "T text",
    "schedule create": "T daily --cron '0 9 * * *' --body text",
    "topic spread": "M -q 2 --yes",
    "admin sendMessage": "-t T -p text",
    "admin schedule set": "-t T --name daily --cron '0 9 * * *' -p text",
    "admin topic spread": "-t M -q 2 --yes",
    "bench produce": "--seconds 0.1",
    "bench latency": "--seconds 0.1",
    "bench consume": "--messages 256",
    "restore": "{folder}/saved",
    "broker diverged resend": "{folder}/diverged -b broker-b",
    "admin diverged resend": "{folder}/diverged -g broker-b",
    "mirror": "{folder}/mirror -f 10.0.8.1:9876 --until-quiet 1",
}
"""Commands that may do their work at the replica groups that are up."""

VARIANTS = (
    "dlq list g",
    "job list T -g g",
    "group list -t T",
    "admin consumerProgress -g g",
    "admin consumerProgress -t T",
    "admin statsAll",
    "admin schedule list -t T",
    "admin timer list -t T",
    "admin cloneGroupOffset -s g -d h -t T",
)
FOLLOWERS = ("consume T --seconds 2", "consume T -g g --seconds 2", "send T text --count 2")
NOTHING_THERE = ("admin dlq list -g unused", "admin dlq redrive -g unused --all")

KEY_QUERIES = (
    "message search",
    "message trace",
    "admin message find",
    "admin message trace",
    "admin queryMsgByKey",
    "admin queryMsgTraceById",
)
"""Commands that any replica can serve."""

REFUSED = re.compile("not signed|authentication failed|is not authorized|may not|may only")
HEALTHY = re.compile(
    r"no problems found|has a lag of|total lag|subscriptions are consistent|: done|: deleted|deleted savepoint"
    r'|"ok": true|^\[\]$',
    re.M,
)


def test_every_command_is_classified() -> None:
    listed = [*OFFLINE, *NAME_SERVER_ONLY, *WHOLE_CLUSTER, *EACH_REPLICA, *ANY_GROUP]
    assert sorted(listed) == sorted(
        " ".join(path) for path, each in commands(main) if not isinstance(each, click.Group)
    )


def lines(*tables: Mapping[str, str]) -> list[str]:
    return [f"{name} {arguments}" for table in tables for name, arguments in table.items()]


async def prepare(site: Site, folder: Path) -> dict[str, object]:
    """Create what the command lines refer to, and return the values of their placeholders."""
    await site.succeed("admin topic spread -t L -q 2 --yes")
    await site.succeed("admin updateTopic -t P -r 1 -w 1 -a +message.type=LITE")
    await site.succeed("admin updateSubGroup -g lite --attributes +lite.bind.topic=P")
    await site.add_accounts()
    for line in (
        "account add other",
        "admin savepoint create c",
        f"backup {folder}/saved -t T",
        "admin schedule set -t T --name daily --cron '0 9 * * *' -p text",
    ):
        await site.succeed(line)
    await trio.Path(folder / "accounts.toml").write_text("[applied]\nlook = true\n")
    await trio.Path(folder / "plain_acl.yml").write_text("accounts:\n- accessKey: imported\n  secretKey: long-enough\n")
    await trio.Path(folder / "diverged").write_bytes(renumbered(record(0, topic=b"T"), 0, 0))
    assert site.message is not None
    return {"folder": folder, "id": site.message.id, "offset_id": site.message.offset_id}


def has_json(line: str) -> bool:
    command: click.Command | None = main
    for word in line.split():
        if isinstance(command, click.Group):
            command = command.get_command(click.Context(command), word)
    assert command is not None
    return any("--json" in parameter.opts for parameter in command.params)


def in_both_forms(some: list[str]) -> list[str]:
    return [*some, *(f"{line} --json" for line in some if has_json(line))]


@pytest.mark.trio
@pytest.mark.parametrize(
    "who",
    [further(NO_LOGIN), further(login("root", "a-wrong-secret")), login("idle")],
    ids=["no login", "wrong secret", "no rights"],
)
async def test_no_command_succeeds_when_it_is_refused(
    who: Mapping[str, str | None], monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        values = await prepare(site, tmp_path)
        wrong = []
        some = [*lines(WHOLE_CLUSTER, EACH_REPLICA, ANY_GROUP), *VARIANTS, *FOLLOWERS, *NOTHING_THERE]
        for line in in_both_forms(some):
            result = await site.run(line.format(**values), who)
            if result.exit_code != 1 or HEALTHY.search(result.stdout) or not REFUSED.search(result.output):
                wrong.append(f"{line}: status {result.exit_code}: {result.output[:200]!r}")
        assert not wrong, "\n".join(wrong)
        for line in lines(NAME_SERVER_ONLY):
            assert (await site.run(line, who)).exit_code == 0, line


@pytest.mark.trio
@pytest.mark.parametrize("outage", [further("no leader"), "group down", further("no name server")])
async def test_no_command_presents_a_partial_result_as_complete(
    outage: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        values = await prepare(site, tmp_path)
        some = [*lines(WHOLE_CLUSTER), *VARIANTS]
        environment: dict[str, str] = {}
        if outage == "no leader":
            await site.lose_majority()
            some = [line for line in some if not line.startswith(KEY_QUERIES)]
        elif outage == "group down":
            await site.lose_group()
            some += [*lines(EACH_REPLICA), "admin topicList"]
        else:
            environment["NAMESRV_ADDR"] = "10.0.8.2:9876"
            some += [*lines(EACH_REPLICA, ANY_GROUP, NAME_SERVER_ONLY), *FOLLOWERS, *NOTHING_THERE]
        wrong = []
        for line in some:
            result = await site.run(line.format(**values), environment)
            if result.exit_code != 1:
                wrong.append(f"{line}: status {result.exit_code}: {result.output[:200]!r}")
        assert not wrong, "\n".join(wrong)


@pytest.mark.trio
async def test_an_account_is_disabled_wherever_possible_but_gets_no_secret_that_is_not_printed(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await site.lose_group()
        for line in ("account add new", "account rotate idle", "account disable idle"):
            result = await site.run(line)
            assert (result.exit_code, "NOT in broker-a" in result.output) == (1, "disable" in line)
        await site.succeed("admin group remove -g broker-a --force --yes")
        accounts = json.loads(await site.succeed("account list --json"))
        assert [(row["account"], row["kind"], row["secrets"]) for row in accounts] == [
            ("idle", "disabled", 1),
            ("root", "admin", 1),
        ]


WITHOUT_ARGUMENTS = (
    "list_topics topic_totals list_groups group_summaries all_lags producers transactions dead_letter_queues clean_up"
    " accounts audit deleted_groups tasks"
)
OF_A_TOPIC = (
    "topic_info topic_queues topic_readers topic_rate describe_topic browse put_topic update_topic purge_topic"
    " extend_topic delete_topic task"
)
OF_A_GROUP = (
    "group_info group_settings group_members producer_members browse_dead_letters dead_letter_reasons update_group"
    " delete_group"
)
OF_A_JOB = "job find_jobs retry_job cancel_job"
OF_AN_ACCOUNT = "account quotas enable_account rotate_secret finish_rotation delete_account"
OF_A_REPLICA = "replica_status replica_stats replica_config replica_terms replication remove_replica_group move_home"
OF_A_NODE = "transfer_leader promote_learner remove_replica promote_master trust_log"
NAME_SERVER_CALLS = {"cluster", "route", "topics", "replicas", "namesrv_config", "set_writable", "forget_replica_group"}
ERRORS_IN_THE_RESULT = {"invoke", "diagnose", "replica_groups", "nodes"}


def admin_calls(admin: trimq.Admin, message: trimq.Received) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return a call for every method of `mq.admin` that sends a request to brokers."""

    async def dead_letters() -> object:
        async with admin.dead_letters("g") as letters:
            return [letter async for letter in letters.read()]

    now = message.stored_at + timedelta(seconds=1)
    rights, leader = rights_of(send=["T"]), "broker-a"
    timed = Timed(message.id, "T", "broker-a", 0, now, (), None, now, 1, 0, "handle")
    return {
        "lag": partial(admin.lag, "g"),
        "dead_letters": dead_letters,
        "positions": partial(admin.positions, "g", "T"),
        "running_info": partial(admin.running_info, "g", "member"),
        "consume_directly": partial(admin.consume_directly, "g", "member", message),
        "message": partial(admin.message, message.offset_id),
        "find": partial(admin.find, "T", "k"),
        "trace": partial(admin.trace, message.id, "T"),
        "track": partial(admin.track, message),
        **{name: partial(getattr(admin, name), "T", message.id, group="g") for name in OF_A_JOB.split()},
        "jobs": partial(admin.jobs, "T", "dead", group="g"),
        "timers": admin.timers,
        "cancel_timer": partial(admin.cancel_timer, timed),
        "cancel_timers": partial(admin.cancel_timers, "T", [message.id]),
        "schedules": admin.schedules,
        "cancel_schedule": partial(admin.cancel_schedule, "T", "unused"),
        "reset": partial(admin.reset, "g", "T", to=trimq.Start.FIRST),
        "skip": partial(admin.skip, "g", "T"),
        "clone": partial(admin.clone, "g", "h"),
        "offsets_at": partial(admin.offsets_at, "g", now),
        "replay": partial(admin.replay, "new", {message.queue: 0}),
        "create_savepoint": partial(admin.create_savepoint, "new"),
        "savepoint_offsets": partial(admin.savepoint_offsets, "c"),
        "delete_savepoint": partial(admin.delete_savepoint, "c"),
        "savepoints": admin.savepoints,
        "create_cut": partial(admin.create_cut, "new"),
        "cut_offsets": partial(admin.cut_offsets, "c"),
        "delete_cut": partial(admin.delete_cut, "c"),
        "cuts": admin.cuts,
        "create_topic": partial(admin.create_topic, "N"),
        "topic_sizes": partial(admin.topic_sizes, ["T"]),
        "retry_policy": partial(admin.retry_policy, "g"),
        "set_retry_policy": partial(admin.set_retry_policy, "g", trimq.RetryPolicy(max_attempts=3)),
        **{name: getattr(admin, name) for name in WITHOUT_ARGUMENTS.split()},
        **{name: partial(getattr(admin, name), "T") for name in OF_A_TOPIC.split()},
        **{name: partial(getattr(admin, name), "g") for name in OF_A_GROUP.split()},
        **{name: partial(getattr(admin, name), "root") for name in OF_AN_ACCOUNT.split()},
        **{name: partial(getattr(admin, name), leader) for name in OF_A_REPLICA.split()},
        **{name: partial(getattr(admin, name), "broker-a", "n1") for name in OF_A_NODE.split()},
        "set_retention": partial(admin.set_retention, "T", age="2d"),
        "preview_reset": partial(admin.preview_reset, "g", "T", trimq.Start.FIRST),
        "message_at": partial(admin.message_at, message.queue, 0),
        "queue_index": partial(admin.queue_index, message.queue, 0),
        "set_schedule": partial(admin.set_schedule, trimq.Message(topic="T", body=b"x"), "s", "0 0 * * *"),
        "set_broker_config": partial(admin.set_broker_config, "fileReservedTime", "48"),
        "set_strategy": partial(admin.set_strategy, "broker-a", "sync"),
        "create_replica_group": partial(admin.create_replica_group, "broker-c", [leader]),
        "drain_replica_group": partial(admin.drain_replica_group, "broker-a", wait_s=0),
        "add_replica": partial(admin.add_replica, "broker-a", leader),
        "create_account": partial(admin.create_account, "new"),
        "grant": partial(admin.grant, "idle", rights),
        "revoke": partial(admin.revoke, "idle", rights),
        "delete_rule": partial(admin.delete_rule, "idle", "Topic:T"),
        "check_access": partial(admin.check_access, "root", "send", "T"),
        "set_quotas": partial(admin.set_quotas, "idle", {"topics": 1}),
        "plan_accounts": partial(admin.plan_accounts, {"new": (False, rights)}),
        "change_account": partial(admin.change_account, AccountChange("broker-a", "new", "create"), "secret-of-new"),
        "import_accounts": partial(admin.import_accounts, [{"accessKey": "new", "admin": "false"}]),
    }


@pytest.mark.trio
@pytest.mark.parametrize("obstacle", ["no rights", "group down"])
async def test_no_admin_call_swallows_an_error(
    obstacle: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        values = await prepare(site, tmp_path)
        async with site.connect() as mq:
            message = await mq.admin.message(str(values["offset_id"]))
            assert message is not None
        if obstacle == "group down":
            await site.lose_group()
        async with site.connect(login("idle" if obstacle == "no rights" else "root")) as mq:
            calls = admin_calls(mq.admin, message)
            public = {name for name in dir(trimq.Admin) if not name.startswith("_")}
            assert public - calls.keys() == NAME_SERVER_CALLS | ERRORS_IN_THE_RESULT
            if obstacle == "group down":
                assert [group.name for group in (await mq.admin.cluster()).missing] == ["broker-a"]
                for name in ("savepoints", "cuts", "create_topic", "set_schedule"):  # results name their groups
                    del calls[name]
            outcomes = {name: await _outcome(call) for name, call in calls.items()}
        expected = Denied if obstacle == "no rights" else TrimqError
        assert {name: outcome for name, outcome in outcomes.items() if not isinstance(outcome, expected)} == {}


async def _outcome(call: Callable[[], Awaitable[object]]) -> object:
    try:
        return await call()
    except ChangeFailed as error:
        return error.cause
    except BrokerError as error:  # from a request to one replica
        return Denied(error.remark) if error.code == ResponseCode.NO_PERMISSION else error
    except TrimqError as error:
        return error
