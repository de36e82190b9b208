"""The commands with mqadmin's names, against a running broker, checked against known data."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import anyio
import pytest
import trio

import trimq
from broker.server.statistics import SAMPLE_S
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.machines import open_cluster
from tests.broker.support import World, open_local
from tests.cli.helpers.operators import reported, run, sent
from trimq.admin.consumers import Traffic, traffic
from trimq.admin.replica_groups import replication
from trimq.admin.session import Session
from trimq.remoting.client import open_remoting_client

Names = Callable[[str], str]


def test_the_status_of_a_topic_has_each_queue_and_the_time_of_its_last_message(namesrv: str, fresh: Names) -> None:
    topic, before = fresh("t"), datetime.now(UTC).replace(microsecond=0)
    sent(namesrv, topic, 5, queues=3)
    rows = reported(namesrv, "topicStatus", "-t", topic)
    assert [(row["broker"], row["queue"], row["min"], row["max"]) for row in rows] == [
        ("solo", 0, 0, 2), ("solo", 1, 0, 2), ("solo", 2, 0, 1),
    ]  # fmt: skip
    for row in rows:
        assert before <= datetime.fromisoformat(row["last_update"]).replace(tzinfo=UTC) <= datetime.now(UTC)
    text = run(namesrv, "topicStatus", "-t", topic).stdout
    assert text.endswith(f"{topic} has 5 messages\n")
    assert max(map(len, text.splitlines())) <= 80
    assert reported(namesrv, "topicClusterList", "-t", topic) == ["DefaultCluster"]
    assert "does not exist" in run(namesrv, "topicStatus", "-t", fresh("none"), status=1).stderr


def test_a_topic_is_deleted_after_confirmation(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("t"), fresh("g")
    sent(namesrv, topic, 3, group=group, read=1)
    kept = run(namesrv, "deleteTopic", "-t", topic, response="n\n", status=1)
    assert f"{topic} has 3 messages; consumer groups that read it: {group}" in kept.stderr
    assert "pass --yes" in run(namesrv, "deleteTopic", "-t", topic, status=1).stderr, "nobody answers"
    assert len(reported(namesrv, "topicStatus", "-t", topic)) == 1
    rows = reported(namesrv, "deleteTopic", "-t", topic, "-c", "DefaultCluster", "--yes")
    assert [(row["broker"], row["ok"]) for row in rows] == [("solo", True)]
    assert topic not in {row["topic"] for row in reported(namesrv, "topicList")}
    again = run(namesrv, "deleteTopic", "-t", topic, "--yes", status=1)
    assert re.search(rf"topic {topic} .*does not exist", again.stderr)
    refused = run(namesrv, "deleteTopic", "-t", "TBW102", "--yes", status=1)
    assert "is a system topic and cannot be deleted" in refused.stdout


def test_a_topic_that_may_not_be_written_keeps_its_queues(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    run(namesrv, "updateTopic", "-t", topic, "-r", "3", "-w", "3")
    (row,) = reported(namesrv, "updateTopicPerm", "-t", topic, "-p", "4")
    assert row["changes"] == {"permission": {"before": "read+write", "now": "read"}}
    (queues,) = reported(namesrv, "topicRoute", "-t", topic)["queueDatas"]
    assert (queues["perm"], queues["readQueueNums"], queues["writeQueueNums"]) == (4, 3, 3)
    assert run(namesrv, "sendMessage", "-t", topic, "-p", "x", status=1).stderr
    run(namesrv, "updateTopicPerm", "-t", topic, "-p", "6")
    assert run(namesrv, "sendMessage", "-t", topic, "-p", "x").stdout.startswith("stored ")
    (row,) = reported(namesrv, "updateTopicPerm", "-t", fresh("none"), "-p", "4", status=1)
    assert "does not exist on" in row["error"]


@pytest.mark.trimq(disk=True, broker={"broker_name": "solo"})
def test_the_status_of_a_broker_counts_what_was_sent(mq, fresh: Names) -> None:
    namesrv = mq.namesrv  # the shared broker would also count other tests' delayed messages

    def stored() -> int:
        (replica,) = reported(namesrv, "brokerStatus", "-b", "solo", "-k", "putMessageTimesTotal")
        assert (replica["broker"], replica["id"]) == ("solo", 0)
        return int(replica["values"]["putMessageTimesTotal"])

    before = stored()
    sent(namesrv, fresh("t"), 7)
    assert stored() == before + 7
    (replica,) = reported(namesrv, "brokerStatus")
    by_address = run(namesrv, "brokerStatus", "-b", replica["address"]).stdout
    assert {"brokerVersionDesc", "putTps", "commitLogDiskRatio"} <= {
        line.split()[0] for line in by_address.splitlines()
    }
    assert "available: solo" in run(namesrv, "brokerStatus", "-b", "other", status=1).stderr
    assert "unknown key nonsense" in run(namesrv, "brokerStatus", "-k", "nonsense", status=1).stderr


def test_the_terms_of_a_log_follow_each_other_and_the_last_one_grows(namesrv: str, fresh: Names) -> None:
    def terms() -> list[list[int]]:
        (replica,) = reported(namesrv, "getBrokerEpoch")
        found = sorted((int(term), places.split(" to ")) for term, places in replica["values"].items())
        return [[int(place) for place in places] for _, places in found]

    before = terms()
    assert [end for _, end in before[:-1]] == [start for start, _ in before[1:]]
    sent(namesrv, fresh("t"), 1)
    now = terms()
    assert now[:-1] == before[:-1]
    assert now[-1][1] > before[-1][1]


def test_a_changed_key_is_reported_with_its_old_value_and_takes_effect(namesrv: str) -> None:
    key = "fileReservedTime"

    def value() -> str:
        (replica,) = reported(namesrv, "getBrokerConfig", "-k", key)
        return str(replica["values"][key])

    before = value()
    (row,) = reported(namesrv, "updateBrokerConfig", "-k", key, "-v", "37")
    assert row["changes"] == {key: {"before": before, "now": "37"}}
    assert value() == "37"
    back = run(namesrv, "updateBrokerConfig", "-b", "solo", "-k", key, "-v", "").stdout
    assert back.endswith(f"done; {key}: 37 -> {before}\n")
    (row,) = reported(namesrv, "updateBrokerConfig", "-k", "brokerName", "-v", "x", status=1)
    assert "not changed" in row["error"]


def test_a_group_skips_its_backlog_and_is_cloned(namesrv: str, fresh: Names) -> None:
    topic, group, copy = fresh("t"), fresh("g"), fresh("h")
    sent(namesrv, topic, 4, group=group, read=2)
    assert [row["offset"] for row in reported(namesrv, "skipAccumulatedMessage", "-g", group, "-t", topic)] == [4]
    reported(namesrv, "cloneGroupOffset", "-s", group, "-d", copy, "-t", topic)
    queues = reported(namesrv, "consumerProgress", "-g", copy, "-t", topic)["queues"]
    assert [(row["queue"], row["consumer_offset"]) for row in queues] == [(0, 4)]


def test_connected_clients_are_shown_with_what_they_subscribe_to(namesrv: str, fresh: Names) -> None:
    topic, group, producers = fresh("t"), fresh("g"), fresh("p")
    sent(namesrv, topic, 1)
    consumers: list[Any] = []

    async def body() -> None:
        async with (
            trimq.connect(namesrv, client_id="reader") as reading,
            trimq.connect(namesrv, client_id="writer") as writing,
            reading.subscribe(topic, group=group, filter=trimq.Tag("a"), start=trimq.Start.FIRST) as messages,
            writing.producer(group=producers) as producer,
        ):
            await producer.send(trimq.Message(topic=topic, body=b"x", tag="a"))
            async for _ in messages:
                break
            for arguments in (
                ("consumerConnection", "-g", group),
                ("producerConnection", "-g", producers, "-t", topic),
            ):
                consumers.append(await anyio.to_thread.run_sync(reported, namesrv, *arguments))

    anyio.run(body)
    members, senders = consumers
    assert [member["client"] for member in members["members"]] == ["reader"]
    assert members["subscriptions"][topic] == "a"
    assert (members["model"], members["warnings"]) == ("CLUSTERING", [])
    assert [member["client"] for member in senders] == ["writer"]
    assert f"no member of {group} is connected" in run(namesrv, "consumerConnection", "-g", group, status=1).stderr
    nobody = run(namesrv, "producerConnection", "-g", producers, "-t", topic, status=1)
    assert f"no member of producer group {producers} is connected to solo" in nobody.stderr


def test_a_consumer_group_is_made_changed_and_deleted(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("t"), fresh("g")
    (row,) = reported(namesrv, "updateSubGroup", "-g", group, "-r", "3", "-s", "true")
    assert row["changes"]["retryMaxTimes"] == {"before": None, "now": 3}
    (row,) = reported(namesrv, "updateSubGroup", "-g", group, "-c", "DefaultCluster", "-o", "true")
    assert row["changes"] == {"consumeMessageOrderly": {"before": False, "now": True}}
    (row,) = reported(namesrv, "updateSubGroup", "-g", group, "-r", "5")
    assert row["changes"] == {"retryMaxTimes": {"before": 3, "now": 5}}, "what was not given stayed"
    settings = reported(namesrv, "getConsumerConfig", "-g", group)["solo"]
    assert (settings["retryMaxTimes"], settings["consumeMessageOrderly"]) == (5, True)
    sent(namesrv, topic, 3, group=group, read=2)
    kept = run(namesrv, "deleteSubGroup", "-g", group, response="n\n", status=1)
    assert f"{group} has 0 connected members and 0 dead letters" in kept.stderr
    for forget, read in (("false", 2), ("true", 0)):
        run(namesrv, "deleteSubGroup", "-g", group, "-r", forget, "--yes")
        assert group not in {row["group"] for row in reported(namesrv, "consumerGroupList")}
        reported(namesrv, "updateSubGroup", "-g", group)
        queues = reported(namesrv, "consumerProgress", "-g", group)["queues"]
        assert sum(row["consumer_offset"] for row in queues if row["topic"] == topic) == read
    run(namesrv, "deleteSubGroup", "-g", group, "--yes")
    assert f"{group} does not exist" in run(namesrv, "getConsumerConfig", "-g", group, status=1).stderr
    assert f"{group} does not exist" in run(namesrv, "deleteSubGroup", "-g", group, "--yes", status=1).stderr


def test_a_group_is_reset_to_a_time_in_mqadmins_format(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("t"), fresh("g")
    sent(namesrv, topic, 4, group=group, read=2)
    between = datetime.now()
    anyio.run(anyio.sleep, 0.01)
    sent(namesrv, topic, 3)
    where = ("resetOffsetByTime", "-g", group, "-t", topic)
    for arguments, offset in (
        (("-s", f"{between:%Y-%m-%d#%H:%M:%S}:{between.microsecond // 1000 + 1:03}"), 4),
        (("-s", "now"), 7),
        (("-s", "0"), 0),
        (("-s", "-1"), 7),
        (("-s", str(int(between.timestamp() * 1000) + 1)), 4),
        (("-o", "2", "-b", "solo", "-q", "0"), 2),
    ):
        assert [row["offset"] for row in reported(namesrv, *where, *arguments)] == [offset], arguments
        (queue,) = (
            row for row in reported(namesrv, "consumerProgress", "-g", group)["queues"] if row["topic"] == topic
        )
        assert queue["consumer_offset"] == offset
    (leader,) = reported(namesrv, "brokerStatus", "-k", "role")
    (row,) = reported(namesrv, *where, "-s", "0", "-b", leader["address"], "-q", "0")
    assert (row["broker"], row["offset"]) == ("solo", 0)
    assert "available: solo" in run(namesrv, *where, "-s", "0", "-b", "other", "-q", "0", status=1).stderr
    assert "-s TIME, or -o OFFSET" in run(namesrv, *where, status=2).stderr
    assert "-b BROKER and -q NUMBER" in run(namesrv, *where, "-o", "2", status=2).stderr


def test_messages_are_found_by_all_their_names(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("t"), fresh("g")
    receipts = sent(namesrv, topic, 3, group=group, read=1)
    by_offset = reported(namesrv, "queryMsgByOffset", "-t", topic, "-b", "solo", "-i", "0", "-o", "1")
    assert (by_offset["body"], by_offset["keys"], by_offset["id"]) == ("1", ["k1"], receipts[1].id)
    assert reported(namesrv, "queryMsgByKey", "-t", topic, "-k", "k1") == [by_offset]
    assert reported(namesrv, "queryMsgByKey", "-t", topic, "-k", "k1", "-e", "2020-01-01#00:00:00:000") == []
    for receipt, track in ((receipts[0], "CONSUMED"), (receipts[1], "NOT_ONLINE")):
        found = reported(namesrv, "queryMsgById", "-i", receipt.offset_id)
        assert (found["offset"], found["tracks"]) == (receipt.offset, [{"group": group, "track": track, "detail": ""}])
        assert reported(namesrv, "queryMsgByUniqueKey", "-i", receipt.id, "-t", topic) == found
    text = run(namesrv, "queryMsgById", "-i", receipts[1].offset_id).stdout
    assert {receipts[1].id, "NOT_ONLINE"} <= set(text.split())
    beyond = run(namesrv, "queryMsgByOffset", "-t", topic, "-b", "solo", "-i", "0", "-o", "3", status=1)
    assert "valid offsets are 0 to 2" in beyond.stderr
    nowhere = run(namesrv, "queryMsgByOffset", "-t", topic, "-b", "solo", "-i", "9", "-o", "3", status=1)
    assert "does not exist (see trimq topic show" in nowhere.stderr
    nobody = run(namesrv, "queryMsgByUniqueKey", "-i", receipts[0].id, "-t", topic, "-g", group, "-d", "x", status=1)
    assert "not online" in nobody.stderr
    assert "-g GROUP and -d CLIENT" in run(namesrv, "queryMsgById", "-i", "x", "-g", group, status=2).stderr


def test_a_trace_shows_the_sender_of_a_message(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    sent(namesrv, topic, 1)
    (receipt,) = reported(namesrv, "sendMessage", "-t", topic, "-p", "x", "-m", "true")
    (step,) = reported(namesrv, "queryMsgTraceById", "-i", receipt["id"])
    assert (step["what"], step["topic"], step["success"]) == ("Pub", topic, True)


def test_a_message_is_sent_to_the_queue_that_is_named(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    sent(namesrv, topic, 3, queues=3)
    where = ("-b", "solo", "-i", "2")
    (receipt,) = reported(namesrv, "sendMessage", "-t", topic, "-p", "你好", "-k", "k8 k9", "-c", "red", *where)
    assert (receipt["group"], receipt["queue"], receipt["offset"]) == ("solo", 2, 1)
    found = reported(namesrv, "queryMsgByOffset", "-t", topic, *where, "-o", "1")
    assert (found["id"], found["body"], found["keys"], found["tag"]) == (receipt["id"], "你好", ["k8", "k9"], "red")
    assert run(namesrv, "sendMessage", "-t", topic, "-p", "x").stdout.startswith("stored ")
    wrong = run(namesrv, "sendMessage", "-t", topic, "-p", "x", "-b", "solo", "-i", "3", status=1)
    assert f"see trimq topic show {topic}" in wrong.stderr
    assert "-b BROKER and -i NUMBER" in run(namesrv, "sendMessage", "-t", topic, "-p", "x", "-i", "3", status=2).stderr


def test_consumer_groups_of_a_broker_come_with_the_latest_first(namesrv: str, fresh: Names) -> None:
    topic, late, later = fresh("t"), fresh("g"), fresh("h")
    sent(namesrv, topic, 5, group=late, read=4)
    sent(namesrv, topic, 4, group=later, read=2)
    rows = [row for row in reported(namesrv, "brokerConsumeStats", "-b", "solo", "-l", "1") if row["topic"] == topic]
    assert [(row["group"], row["behind"], row["queue"]) for row in rows] == [(later, 7, 0), (late, 5, 0)]
    rows = reported(namesrv, "statsAll", "-t", topic)
    assert [(row["group"], row["behind"]) for row in rows] == [(late, 5), (later, 7)]
    unread = fresh("t")
    sent(namesrv, unread, 1)
    lines = [line.split() for line in run(namesrv, "statsAll").stdout.splitlines()]
    assert [unread, "(none)", "0"] in [line[:3] for line in lines]


def test_a_cleanup_keeps_unexpired_messages(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    sent(namesrv, topic, 3)
    (row,) = reported(namesrv, "deleteExpiredCommitLog", "-b", "solo")
    assert row["remark"] == "segments removed: 0"
    assert reported(namesrv, "topicStatus", "-t", topic)[0]["min"] == 0
    for nothing in ("cleanExpiredCQ", "cleanUnusedTopic"):
        assert "nothing to do" in run(namesrv, nothing).stdout


def test_the_configuration_of_a_name_server_is_the_one_it_runs_with(namesrv: str) -> None:
    assert reported(namesrv, "getNamesrvConfig")["listenPort"] == namesrv.rpartition(":")[2]


@pytest.mark.trio
async def test_traffic_shows_incoming_and_outgoing_counts_and_rates(autojump_clock: object) -> None:
    world = World()
    async with (
        name_server(world),
        open_local(world, namesrv=(NAMESRV,)) as (_, user, _),
        open_remoting_client(world.at("10.0.9.2")) as client,
    ):
        session = Session(client, NAMESRV)
        await user.send("T", b"before")
        await trio.sleep(SAMPLE_S)
        for _ in range(20):
            await user.send("T", b"x")
        await trio.sleep(SAMPLE_S + 1)
        (row,) = await traffic(session, "T", await session.leaders())
        assert row == Traffic("T", None, 0, row.in_per_s, 0.0, 21, 0)
        assert 0.9 <= row.in_per_s <= 2.1


@pytest.mark.trio
async def test_replication_status_shows_a_killed_replica_as_out_of_sync(autojump_clock: object) -> None:
    world = World()
    async with (
        name_server(world),
        open_cluster(world=world, namesrv=(NAMESRV,)) as cluster,
        open_remoting_client(world.at("10.0.9.2")) as client,
    ):
        leader = await cluster.ready()
        await trio.sleep(1)
        session, address = Session(client, NAMESRV), leader.replica().address
        reported = await replication(session, address)
        assert (reported.leads, reported.end) == (True, leader.replica().store.log.last.end)
        assert [(row.has, row.behind, row.in_sync) for row in reported.replicas] == [(reported.end, 0, True)] * 2
        gone = next(node for node in cluster.nodes if node is not leader)
        follower = await replication(session, gone.replica().address)
        assert (follower.leads, follower.end, follower.replicas) == (False, reported.end, [])
        await gone.kill()
        await trio.sleep(5)
        reported = await replication(session, address)
        assert sorted(row.in_sync for row in reported.replicas) == [False, True]
