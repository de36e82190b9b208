"""The noun-verb commands have the effects that they report, and destroy nothing without confirmation."""

import json
import re
import signal
from dataclasses import replace

import pytest
import trio

import trimq
from tests.broker.support import LoopClock
from tests.cli.helpers.output_values import says
from tests.cli.site import login, open_site
from trimq import bench
from trimq.cli import output
from trimq.wire.body.topic_config import LOGICAL_QUEUES_MAX

pytestmark = pytest.mark.trio


async def read(site, line):
    return json.loads(await site.succeed(f"{line} --json"))


async def steps(site, *pairs):
    for line, expected in pairs:
        printed = await site.succeed(line)
        assert says(printed, expected), f"{line}:\n{printed}"
        await trio.sleep(1)


async def test_topics(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        assert [each["topic"] for each in await read(site, "topic list")] == ["T"]
        await steps(
            site,
            ("topic list --all", "%DLQ%g ... dead letters"),
            ("topic show T", "messages 4 ... broker-a 0 0 2 2 ... g 2"),
            ("topic create N -q 3 --age 2d", "created topic N with 3 queues each in broker-a broker-b"),
            ("topic create N -q 1 --if-missing", "already exists, nothing was changed"),
            ("topic update N --queues 4 --permission read", "queues 3 - 4"),
            ("topic retention N --queue-size 1MiB --yes", "queue size off - 1MiB"),
            ("topic show N", "queues 8 permission read retention 2d 1MiB per queue"),
            ("topic update N --write-queues 1", "write queues 4 - 1"),
            ("topic show N", "queues 2 ... broker-a 3"),
            ("topic update N --queues 4", "queues 1 - 4"),
            ("topic retention N --age off", "age 2d - off"),
            ("admin updateTopic -t R -a +reserve.time=5,+reserve.bytes=-1", "R"),
            ("topic show R", "retention 5h brokers"),
            ("topic delete R --yes", "deleted"),
            ("topic retention N", "broker-a off 1MiB"),
            ("topic create K --compacted -q 1", "created"),
            ("topic spread L -q 2 --dry-run", "2 to create"),
            ("topic spread L -q 2 --on broker-a --yes", "2 created"),
            ("topic move L 1 --to broker-b --yes", "1 moved"),
            ("topic list", "K 2 0 compacted ... L 2 0 logical ... N 8 0 plain ... T 2 4 plain"),
            ("topic purge T --yes", "broker-a 2 messages deleted"),
            ("topic show T", "messages 0"),
            ("topic delete N --yes", "deleted topic N"),
        )
        assert [each["topic"] for each in await read(site, "topic list")] == ["K", "L", "T"]
        assert "already exists" in (await site.run("topic create T")).stderr
        assert (await read(site, "topic show T"))["queues"] == 2


async def test_a_topic_is_extended_with_its_settings(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await steps(
            site,
            ("topic create N -q 3 --priority --age 2d -b broker-a", "created"),
            ("topic create M -q 1 -b broker-b", "created"),
            ("topic create K --compacted -b broker-a", "created"),
            ("topic spread L -q 2 --on broker-a --yes", "2 created"),
            ("topic extend N --to broker-b", "added topic N in broker-b"),
            ("topic extend N --to broker-b", "nothing was changed"),
            ("topic extend M", "added topic M in broker-a"),
        )
        async with site.connect() as mq:
            brokers = (await mq.admin.topic_info("N")).brokers
        assert brokers["broker-b"] == brokers["broker-a"]
        for line, reason in (("K", "compacted"), ("L", "topic spread L"), ("X", "not exist"), ("N --to X", "X")):
            result = await site.run(f"topic extend {line}")
            assert (result.exit_code, reason in result.stderr) == (1, True), result.output


async def test_a_plan_with_too_many_logical_queues_is_refused(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        result = await site.run(f"topic spread L -q {LOGICAL_QUEUES_MAX + 1} --dry-run")
        assert (result.exit_code, result.stdout, "at most" in result.stderr) == (1, "", True)


async def test_consumer_groups(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("topic spread L -q 2 --yes")
        await site.succeed("send L a b c d")
        await steps(
            site,
            ("group create a --max-retries 3 --retry-delays 1,10", "created consumer group a"),
            ("group show a", "max attempts 4 max retries 3 retry delays 1 10"),
            (
                "group update a --pause --retry-delays exponential:1,60,2",
                "retry delays 1 10 - exponential 1 60 2 state active - paused",
            ),
            ("group show a", "paused ... max retries 3 retry delays exponential 1 60 2"),
            ("group list", "g 2 0 1 2 a 0 0 0 0"),
            ("group reset g T --to first --dry-run", "would replay 2 messages"),
            ("group show g", "lag 2 dead letters 2"),
            ("group reset g T --to first --yes", "broker-a 0 1 0 ... will replay 2 messages"),
            ("group reset g T --to 1 --queue broker-b:0 --yes", "will skip 1 message"),
            ("group clone g a --yes", "offsets of g to a"),
            ("group skip g T --yes", "will skip 3 messages"),
            ("group list --topic T", "a 3 ... g 0"),
        )
        await steps(
            site,
            (f"group history a --at {LoopClock().wall_ms()} --into c", "T broker-a 0 0"),
            ("group reset g L --to first --yes", "g will start reading this topic"),
            ("group show g --topic L", "lag 4 ... L logical 0"),
            ("group reset g L --to last --queue logical:1 --dry-run", "would skip 2 messages"),
            ("group reset g L --to last --queue 1 --yes", "will skip 2 messages"),
            ("group delete a --yes", "deleted consumer group a"),
        )
        assert [(each["group"], each["lag"]) for each in await read(site, "group list")] == [("c", 3), ("g", 2)]


async def test_savepoints(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await steps(
            site,
            ("savepoint create before", "before ... broker-a broker-b"),
            ("send T later", "stored"),
            ("savepoint list", "before"),
            ("savepoint show before -t T", "T broker-a 0 2 T broker-b 0 2"),
            ("savepoint replay before again -t T", "T broker-a 0 2"),
            ("group show again", "lag 1"),
        )
        assert await read(site, "savepoint list") == await read(site, "admin savepoint list")
        await steps(site, ("savepoint delete before --yes", "deleted savepoint before"))
        assert (await site.run("savepoint delete before --yes")).exit_code == 1


async def test_dead_letters_and_messages(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        first, second = [each["id"] for each in await read(site, "dlq list g")]
        delayed = (await read(site, "send T later --delay 1h"))[0]["id"]
        await steps(
            site,
            ("dlq list", "g 2 2"),
            ("dlq show g", "2 open of 2"),
            (f"dlq show g {first}", "poison"),
            (f"dlq redrive g {first}", f"{first} stored"),
            ("dlq list", "g 1 2"),
            (f"dlq edit g {second} --body fixed", "stored"),
            ("dlq list g --all", "redriven ... redriven"),
            ("message list %RETRY%g --contains fix", "fixed"),
            ("dlq purge g --yes", "1 message deleted"),
            ("message search T k", f"{site.message.id} ... waits"),
            (f"message show {site.message.id} --topic T", "body waits"),
            (f"message track {site.message.id} --topic T", "g NOT_ONLINE"),
            ("message delayed T", delayed),
            (f"message cancel T {delayed} --yes", "cancelled"),
            ("schedule create T daily --cron '0 9 * * *' --body hi", "T daily"),
            ("schedule list", "T daily"),
            ("schedule delete T daily --yes", "cancelled"),
        )
        for line in ("dlq list --all", "dlq list g", "message delayed", "schedule list"):
            assert await read(site, line) == []
        assert [each["body"] for each in await read(site, "message list T --limit 3")] == ["waits", "waits", "poison"]


async def test_the_group_that_records_redrives_is_no_finding(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await steps(site, ("dlq redrive g --all", "stored"), ("send %DLQ%g failed-again", "stored"))
        findings = [each["what"] for each in json.loads((await site.run("doctor --json")).stdout)]
        assert [each for each in findings if "consumer" in each] == ["consumer group g has no consumers"]


async def test_brokers_and_accounts(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        follower = next(
            r["node"] for r in (await read(site, "broker show broker-a"))["replicas"] if r["role"] != "leader"
        )
        await steps(
            site,
            (f"broker transfer broker-a --to {follower}", follower),
            ("broker list", f"broker-a raft {follower} 3 of 3"),
            ("broker set fileReservedTime 48", "72 - 48"),
            ("broker config broker-b -k fileReservedTime", "fileReservedTime 48"),
            ("broker stats -k trimqVersion", "broker-b ... trimqVersion"),
            ("broker drain broker-b --dry-run", "nothing was changed"),
            ("broker sync", "broker-a added nothing"),
        )
        chosen = (await read(site, "broker transfer broker-a"))["to"]
        await trio.sleep(1)
        assert (await read(site, "broker show broker-a"))["leader"] == chosen != follower
        await site.add_accounts()
        assert len((await read(site, "account create shop --send T"))["secret"]) > 7
        await steps(site, ("account show shop", "Topic T"), ("account delete shop --yes", "deleted"))
        assert "shop" not in await site.succeed("account list")


async def test_account_commands_print_json_and_revoke_says_what_stays(monkeypatch, autojump_clock, tmp_path):
    accounts, acl = tmp_path / "accounts.toml", tmp_path / "plain_acl.yml"
    accounts.write_text('[shop]\nsend = ["orders*", "T"]\n')
    acl.write_text("accounts:\n- accessKey: old\n  secretKey: long-enough\n")
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        assert list(json.loads((await site.run(f"account apply {accounts} -y --json")).stdout)["secrets"]) == ["shop"]
        assert (await read(site, f"account import {acl}"))["imported"] == ["old"]
        result = await site.run("account revoke shop --send orders --send T")
        assert result.stdout == "revoked from shop: Pub Topic:T\nshop has no rule for: Pub Topic:orders\n"
        assert says(result.stderr, "shop is still allowed Pub Topic orders")
        assert "Topic:T" not in result.stderr
        assert (await read(site, "account grant shop --look"))["granted"] == ["Get Cluster:*"]
        assert [each["allowed"] for each in await read(site, "account test shop look")] == [True, True]
        revoked = await read(site, "account revoke shop --look")
        assert (revoked["revoked"], revoked["still_allowed"]) == (["Get Cluster:*"], {})
        assert len((await read(site, "account rotate shop"))["secret"]) > 7
        assert (await read(site, "account rotate shop --finish --force"))["finished"]
        assert "old secret is still valid" in (await site.run("account rotate shop --force")).stderr
        assert not (await read(site, "account disable shop"))["enabled"]
        result = await site.run("account show X")
        assert (result.exit_code, result.stdout) == (1, "")


DESTRUCTIVE = (
    "topic delete T",
    "topic purge T",
    "topic retention T --age 1m",
    "topic spread L -q 2",
    "group delete g",
    "group reset g T --to first",
    "group skip g T",
    "group clone g h",
    "dlq purge g",
    "message cancel T ID",
    "schedule delete T daily",
    "savepoint delete before",
    "broker remove-replica broker-a n1 --maintenance",
    "broker drain broker-b",
    "account delete idle",
    "broker delete broker-b --force --json",
)


async def test_destructive_commands_need_confirmation(monkeypatch, autojump_clock):
    async def state():
        lines = ("topic list", "topic show T", "group list", "dlq list", "account list", "schedule list")
        shown = "".join([await site.succeed(line) for line in (*lines, "broker list")])
        return re.sub(r"\w+ ago|rate:.*", "", shown).split()

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await site.succeed("schedule create T daily --cron '0 9 * * *' --body hi")
        before = await state()
        for line in DESTRUCTIVE:
            result = await site.run(line, input="y\n")
            assert (result.exit_code, "without a terminal" in result.stderr) == (1, True), line
        monkeypatch.setattr(output, "is_interactive", lambda: True)
        for line in DESTRUCTIVE:
            result = await site.run(line, input="\n")
            assert (result.exit_code, "on 10.0.8.1:9876? [y/N]" in result.output) == (1, True), line
        assert await state() == before
        result = await site.run("topic delete T", input="y\n")
        assert (result.exit_code, "T has 4 messages" in result.stderr) == (0, True)
        assert await read(site, "topic list") == []


async def test_a_mistyped_name_is_an_error(monkeypatch, autojump_clock):
    lines = (
        "topic show X", "topic update X -q 2", "topic delete X", "topic purge X --yes", "topic retention X",
        "group list -t X", "group show X", "group show g -t X", "group update X --pause", "group delete X",
        "group reset X T --to first", "group reset g X --to first", "group reset g T --to first -q X", "dlq list X",
        "dlq show X", "dlq purge X", "dlq redrive X --all", "message list X", "message search X k", "broker show X",
    )  # fmt: skip
    async with open_site(monkeypatch, autojump_clock) as site:
        for line in lines:
            result = await site.run(line)
            assert (result.exit_code, result.stdout, "X" in result.stderr) == (1, "", True), line
            assert "--yes" not in result.stderr, line


@pytest.mark.parametrize(("group", "dead"), [("g", 2), ("healthy", 0)])
async def test_an_ordinary_account_lists_its_groups(group, dead, monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.add_accounts()
        await site.succeed("group create healthy")
        await site.succeed(f"account create shop --secret secret-of-shop --read T --use {group}")
        site.environment = login("shop")
        assert [(row["group"], row["dead_letters"]) for row in await read(site, "group list")] == [(group, dead)]


@pytest.mark.parametrize("ending", ["normal", "error", "signal"])
async def test_bench_deletes_what_it_created(ending, monkeypatch, autojump_clock):
    catch_up = bench.catch_up

    async def interrupted(*arguments, **options):
        result = await catch_up(*arguments, **options)
        if ending == "error":
            raise trimq.errors.NoRoute("gone")
        if ending == "signal":
            signal.raise_signal(signal.SIGTERM)
            await trio.sleep_forever()
        return replace(result, seconds=1.0)  # simulated time stands still

    monkeypatch.setattr(bench, "catch_up", interrupted)
    received = []
    previous = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        async with open_site(monkeypatch, autojump_clock) as site:
            before = [await read(site, f"{noun} list --all") for noun in ("topic", "group")]
            await site.run("bench consume --messages 256 --bytes 1")
            assert [await read(site, f"{noun} list --all") for noun in ("topic", "group")] == before
            await site.run("bench consume --messages 256 --bytes 1 --topic T")
            assert (await read(site, "topic show T"))["messages"] == 260
            assert [each["group"] for each in await read(site, "group list")] == ["g"]
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert bool(received) == (ending == "signal")


async def test_a_topic_is_not_said_to_be_in_a_group_that_is_down(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("topic create partial -b broker-b")
        await site.lose_group()
        result = await site.run("topic extend partial")
        assert (result.exit_code, "broker-a" in result.stderr) == (1, True), result.output
