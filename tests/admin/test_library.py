"""`mq.admin` against two replica groups in memory."""

from __future__ import annotations

import re
import subprocess
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import trio

import trimq
from tests.cli.site import open_site
from tests.client.conftest import broker
from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.admin.accounts import rights_of
from trimq.admin.session import ChangeFailed, in_parallel
from trimq.admin.topics import Retention
from trimq.errors import BadRequest, Denied, Disconnected, NoRoute

__all__ = ["broker"]


async def everything(admin):
    """Return the names of all topics and consumer groups."""
    return {each.name for each in (*await admin.list_topics(system=True), *await admin.list_groups(system=True))}


@pytest.mark.trio
async def test_topics_groups_and_brokers(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        admin = mq.admin
        assert [(each.name, each.queues) for each in await admin.list_topics()] == [("T", 2)]
        details = await admin.describe_topic("T")
        assert (details.messages, details.readers, (await admin.topic_totals())["T"].messages) == (4, ["g"], 4)
        await admin.set_retention("T", age="2d")
        assert [each.changes for each in await admin.update_topic("T", queues=2)] == [{"queues": (1, 2)}] * 2
        info = await admin.topic_info("T")
        assert (info.queues, info.retention) == (4, Retention("2d", None))
        with pytest.raises(ChangeFailed):
            await admin.update_topic("absent", queues=2)

        await admin.update_group("g", max_retries=3)
        assert [(each.name, each.max_retries, each.enabled) for each in await admin.list_groups()] == [("g", 3, True)]
        with pytest.raises(NoRoute, match="consumer group absent does not exist"):
            await admin.update_group("absent", enabled=False, create=False)
        lag = await admin.lag("g")
        assert (lag.messages, lag.topics, (await admin.all_lags())["g"].messages) == (2, ["T"], 2)
        assert sum(each.moves for each in await admin.preview_reset("g", "T", trimq.Start.FIRST)) == -2

        assert [list(node.stats) for node in await admin.nodes()].count(["broker-a"]) == 3
        (before,) = await admin.replica_groups("broker-a")
        await admin.transfer_leader("broker-a")
        assert [each.remark for each in await admin.purge_topic("T")] == ["2 messages deleted"] * 2
        assert (await admin.replica_groups("broker-a"))[0].leader != before.leader

        await admin.delete_group("g")
        await admin.delete_topic("T")
        assert not {"g", "T", "%DLQ%g", "%RETRY%g"} & await everything(admin)
        with pytest.raises(NoRoute, match=r"topic T .*does not exist"):
            await admin.delete_topic("T")


@pytest.mark.trio
async def test_pages_cover_a_topic_once_in_either_direction(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("P", queues=2)
        await trio.sleep(1)
        queues = (await mq.admin.route("P")).write_queues
        bodies = [b"%03d" % number for number in range(60)]
        for number, body in enumerate(bodies):  # most go to one queue
            await producer.send(trimq.Message(topic="P", body=body), queue=queues[number % 4 if number % 3 == 0 else 0])
            await trio.sleep(0.01)

        async def pages(**options):
            found, cursor = [], ""
            while True:
                page = await mq.admin.browse("P", limit=7, cursor=cursor, **options)
                found += [each.body for each in page.messages]
                if not (cursor := page.cursor):
                    return found

        assert await pages() == bodies[::-1]
        assert await pages(contains=b"5") == [each for each in bodies[::-1] if b"5" in each]
        oldest = await mq.admin.message_at(queues[0], 0)
        assert await pages(since=oldest.stored_at - timedelta(seconds=1)) == bodies
        first = await mq.admin.browse("P", limit=7)
        await mq.send("P", b"new")
        assert (await mq.admin.browse("P", limit=1, cursor=first.cursor)).messages[0].body == bodies[-8]
        assert [each.body for each in (await mq.admin.browse("P", newer_than=first.ends)).messages] == [b"new"]
        with pytest.raises(BadRequest, match="cursor"):
            await mq.admin.browse("P", cursor="page two")


@pytest.mark.trio
async def test_dead_letters_are_counted_and_leave_nothing_behind(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        admin, before = mq.admin, await everything(mq.admin)
        await site.succeed("admin dlq list -g g")
        assert [(each.group, each.total, each.open) for each in await admin.dead_letter_queues()] == [("g", 2, 2)]
        newest, _ = (await admin.browse_dead_letters("g")).letters
        assert await everything(admin) == before

        await site.succeed(f"admin dlq redrive -g g -i {newest.id}")
        (reason,) = (await admin.dead_letter_reasons("g")).reasons
        assert (reason.total, reason.open, reason.example_id) == (2, 1, newest.id)
        assert not (await admin.dead_letter_reasons("g", limit=1)).complete
        assert len((await admin.browse_dead_letters("g", only_open=True)).letters) == 1
        await site.succeed("admin dlq redrive -g g --all")
        assert [(each.total, each.open) for each in await admin.dead_letter_queues("g")] == [(2, 0)]
        assert await everything(admin) - before == {"TRIMQ_REDRIVE_g"}  # the record of what was redriven
        assert [each.name for each in await admin.list_groups()] == ["g"]
        await admin.delete_group("g")
        assert await everything(admin) == before - {"g", "%RETRY%g", "%DLQ%g"}


@pytest.mark.trio
async def test_accounts(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        admin = mq.admin
        await admin.create_account("root", admin=True)
        secret = await admin.create_account("shop", rights=rights_of(send=["T"]))
        _, shop = await admin.accounts()
        assert ([str(rule) for rule in shop.rules], shop.brokers) == (["Pub Topic:T"], ["broker-a", "broker-b"])
        async with site.connect({"TRIMQ_USER": "shop", "TRIMQ_SECRET": secret}) as other:
            await other.send("T", b"x")
            with pytest.raises(ChangeFailed) as refused:
                await other.admin.delete_account("root")
            assert isinstance(refused.value.cause, Denied)
        await admin.revoke("shop", rights_of(send=["T"]))
        assert [each.allowed for each in await admin.check_access("shop", "send", "T")] == [False, False]
        await admin.delete_account("shop")
        assert await admin.account("shop") is None
        assert "shop" in (await admin.audit("root"))[0].what


@pytest.mark.trio
async def test_partial_results_name_the_gap_and_changes_still_fail(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await site.lose_group()
        with pytest.raises(NoRoute, match="broker-a is down"):
            await mq.admin.lag("g")
        async with mq.admin.session.partial_results() as gaps:
            assert (await mq.admin.lag("g")).messages == 1
            assert (await mq.admin.describe_topic("T")).messages == 2
            with pytest.raises(NoRoute, match="broker-a is down"):
                await mq.admin.delete_topic("T")
            with pytest.raises(ChangeFailed, match="applied in broker-b, but not confirmed in broker-a"):
                await mq.admin.update_group("g", enabled=False)
        assert "broker-a" in gaps


async def reject_all(mq):
    async def reject(message):
        raise trimq.DeadLetter("no")

    async with mq.pop("T", group="billing", start=trimq.Start.FIRST) as consumer:
        with trio.move_on_after(2):
            await consumer.run(reject)


@pytest.mark.trio
@pytest.mark.parametrize("fault", ["down", "long down", "write-only"])
@pytest.mark.parametrize(
    ("method", "subject", "topic"), [("browse", "T", "T"), ("browse_dead_letters", "billing", "%DLQ%billing")]
)
async def test_later_pages_report_the_gap_of_the_first(
    monkeypatch, autojump_clock, caplog, method, subject, topic, fault
):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        browse = partial(getattr(mq.admin, method), subject, limit=1)
        await reject_all(mq)
        if fault == "write-only":
            await mq.admin.update_topic(topic, perm=2, broker="broker-a")
        else:
            await site.lose_group()
        await trio.sleep(60 if fault == "long down" else 2)
        async with mq.admin.session.partial_results():
            first = await browse()
        if fault == "write-only":
            await mq.admin.update_topic(topic, perm=6, broker="broker-a")
        else:
            for node in site.a.nodes:
                await node.start()
        await trio.sleep(15)

        async with mq.admin.session.partial_results() as gaps:
            assert (await browse(cursor=first.cursor)).cursor == ""
        assert list(gaps) == [topic]
        warning = "this page may lack the queues that an earlier page could not read"
        await browse(cursor=(await browse()).cursor)
        assert warning not in caplog.text
        assert (await browse(cursor=first.cursor)).scanned == 1
        assert warning in caplog.text


@pytest.mark.trio
async def test_a_page_is_partial_by_its_own_gaps(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await mq.admin.create_topic("only-b", queues=1, groups=["broker-b"])
        for topic in ["only-b", "T"] * 3:
            await mq.send(topic, "x")
        page = await mq.admin.browse("T", limit=1)
        while "broker-a" in page.cursor:
            page = await mq.admin.browse("T", limit=1, cursor=page.cursor)
        assert page.cursor
        await site.lose_group()
        await trio.sleep(60)

        reads = [("only-b", ""), ("T", ""), ("T", page.cursor)]
        async with mq.admin.session.partial_results():
            pages = await in_parallel(reads, lambda read: mq.admin.browse(read[0], limit=1, cursor=read[1]))
        assert [each.is_partial for each in pages] == [False, True, True]

        for node in site.a.nodes:
            await node.start()
        await trio.sleep(15)
        assert (await mq.admin.browse("T", cursor=pages[2].newest_cursor)).is_partial


@pytest.mark.trio
async def test_a_redrive_does_not_skip_a_replica_group_that_has_just_failed(monkeypatch, autojump_clock):
    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await reject_all(mq)
        async with mq.admin.dead_letters("billing") as letters:
            await site.lose_group()
            with pytest.raises(NoRoute, match="broker-a is down"):
                _ = [done async for done in letters.redrive()]


@pytest.mark.trio
async def test_a_redrive_waits_for_a_replica_group_that_restarts(monkeypatch, autojump_clock):
    async def start_soon():
        await trio.sleep(1)
        for node in site.a.nodes:
            await node.start()

    async with open_site(monkeypatch, autojump_clock) as site, site.connect() as mq:
        await reject_all(mq)
        async with mq.admin.dead_letters("billing") as letters, trio.open_nursery() as nursery:
            await site.lose_group()
            nursery.start_soon(start_soon)
            assert [done.ok async for done in letters.redrive()] == [True] * 4


@in_cluster(Setup(nodes=3), groups=1)
async def test_lists_come_from_the_leader_and_not_from_a_follower_that_lags(cluster, mq):
    await mq.admin.create_topic("old")
    follower = next(node for node in cluster.sim.nodes if node is not cluster.sim.leader("broker-a"))
    await follower.kill()
    await mq.admin.create_topic("new")
    for node in cluster.sim.nodes:
        if node.up:
            await node.kill()
    await follower.start()
    await trio.sleep(15)
    async with cluster.connect(timeout=5) as fresh:
        for read in mq.admin.list_topics, mq.admin.list_groups:
            with pytest.raises(NoRoute, match="no leader"):
                await read()
        with pytest.raises(NoRoute, match="broker-a has no leader") as raised:
            await fresh.admin.list_topics()
        assert isinstance(raised.value, Disconnected)


@in_cluster(Setup(nodes=3), groups=1)
async def test_lists_do_not_come_from_a_deposed_leader(cluster, mq):
    await mq.admin.create_topic("old")
    deposed = cluster.sim.leader("broker-a")
    others = [node for node in cluster.sim.nodes if node is not deposed]
    for node in others:
        cluster.sim.net.partition(node.ip, deposed.ip)
    await trio.sleep(5)
    async with cluster.connect() as other:
        await other.admin.create_topic("new")
    for node in others:
        await node.kill()
    await trio.sleep(15)
    for read in mq.admin.list_topics, lambda: mq.admin.find("old", "key"):
        with pytest.raises(NoRoute, match="no leader"):
            await read()


@in_cluster(Setup(nodes=3), groups=1)
async def test_a_follower_finds_a_message_but_only_the_leader_reports_one_missing(cluster, mq):
    old, new = trimq.Message(topic="t", body=b"old"), trimq.Message(topic="t", body=b"new")
    async with mq.producer() as producer:
        await producer.send(old)
    old = await mq.admin.message(old.id, "t")
    assert await mq.admin.message("0" * 32, "t") is None
    deposed = cluster.sim.leader("broker-a")
    others = [node for node in cluster.sim.nodes if node is not deposed]
    for node in others:
        cluster.sim.net.partition(node.ip, deposed.ip)
    await trio.sleep(5)
    async with cluster.connect() as other, other.producer() as producer:
        await producer.send(new)
        new = await other.admin.message(new.id, "t")
    for node in others:
        await node.kill()
    await trio.sleep(15)
    for arguments in (old.id, "t"), (old.offset_id, "t"), (old.offset_id,):
        assert (await mq.admin.message(*arguments)).body == b"old"
    for arguments in (new.id, "t"), (new.offset_id, "t"), (new.offset_id,):
        with pytest.raises(NoRoute, match="no leader"):
            await mq.admin.message(*arguments)


def test_a_send_does_not_load_the_library_and_asyncio_can_use_it(broker):
    program = f"""
import asyncio, sys, trimq
async def main():
    async with trimq.connect({broker.namesrv!r}) as mq:
        await mq.send("loaded", b"x")
        print([name for name in sys.modules if name.startswith(("trimq.admin", "broker", "raft", "namesrv"))])
        print((await mq.admin.describe_topic("loaded")).messages, len(await mq.admin.delete_topic("loaded")))
        await mq.admin.diagnose()
asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.splitlines() == ["[]", "1 1"], done.stderr
    assert done.returncode == 0, done.stderr


def test_the_client_and_the_library_share_only_these_requests():
    """The import contracts keep requests out of the tools."""

    def codes(package):
        files = (Path(trimq.__file__).parent / package).glob("*.py")
        return {code for file in files for code in re.findall(r"(?<!serve\()RequestCode\.(\w+)", file.read_text())}

    assert codes("client") & codes("admin") == {
        # a session also works without a client
        *("GET_BROKER_CLUSTER_INFO", "GET_ROUTEINFO_BY_TOPIC", "GET_ALL_TOPIC_LIST_FROM_NAMESERVER"),
        "SEARCH_OFFSET_BY_TIMESTAMP",
        "LIST_TIMERS",  # a backup needs their log positions
        "UPDATE_AND_CREATE_TOPIC",  # the client only requests automatic creation
        *("QUERY_CONSUMER_OFFSET", "GET_MAX_OFFSET"),  # a backup counts the half messages of Apache's brokers
    }
