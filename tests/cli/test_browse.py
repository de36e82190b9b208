"""The commands that browse topics, list connected clients and time sends, checked against known data."""

from __future__ import annotations

import json
from collections.abc import Callable

import anyio
import pytest
import trio

import trimq
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.support import World, open_local
from tests.cli.helpers.operators import reported, run, sent
from trimq.admin.session import Session
from trimq.admin.topic_requests import forget_topic
from trimq.remoting.client import open_remoting_client

Names = Callable[[str], str]


def test_messages_of_a_topic_or_of_one_queue_are_printed_as_they_were_sent(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    sent(namesrv, topic, 7, queues=2)
    rows = reported(namesrv, "printMsg", "-t", topic)
    assert [row["body"] for row in rows] == [str(number) for number in range(7)]
    assert [row["keys"] for row in rows] == [[f"k{number}"] for number in range(7)]
    assert reported(namesrv, "printMsg", "-t", topic, "-s", "b") == []
    assert "body" not in reported(namesrv, "printMsg", "-t", topic, "-d", "false")[0]
    odd = reported(namesrv, "printMsgByQueue", "-t", topic, "-a", "solo", "-i", "1")
    assert [(row["offset"], row["body"]) for row in odd] == [(0, "1"), (1, "3"), (2, "5")]
    assert reported(namesrv, "printMsgByQueue", "-t", topic, "-a", "solo", "-i", "1", "-b", "2999-01-01T00:00") == []
    absent = run(namesrv, "printMsgByQueue", "-t", topic, "-a", "x", "-i", "1", status=1)
    assert f"queue {topic}@x:1 does not exist" in absent.stderr
    lines = run(namesrv, "consumeMessage", "-t", topic, "-b", "solo", "-i", "0", "-o", "2", "-c", "1").stdout
    assert lines.startswith("solo:0@2 ")
    assert lines.endswith(" [a] 4\n")
    assert len(reported(namesrv, "consumeMessage", "-t", topic, "-c", "3")) == 3
    past = run(namesrv, "consumeMessage", "-t", topic, "-b", "solo", "-i", "0", "-o", "4", status=1).stderr
    assert "valid offsets are 0 to 3" in past


def test_the_index_of_a_queue_has_each_of_its_messages(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    sent(namesrv, topic, 5)
    found = reported(namesrv, "queryCq", "-t", topic, "-q", "0", "-i", "1", "-c", "3")
    assert (found["min"], found["max"]) == (0, 5)
    assert [unit["offset"] for unit in found["units"]] == [1, 2, 3]
    places = [unit["position"] for unit in found["units"]]
    assert places == sorted(set(places))
    assert "max offset 5 (exclusive)" in run(namesrv, "queryCq", "-t", topic, "-q", "0", "-i", "0").stdout


def test_sends_are_timed_and_counted(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    run(namesrv, "updateTopic", "-t", topic, "-r", "1", "-w", "1")
    (row,) = reported(namesrv, "checkMsgSendRT", "-t", topic, "-a", "5", "-s", "10")
    assert (row["broker"], row["sent"], row["failed"]) == ("solo", 5, 0)
    assert 0 < row["p50_ms"] <= row["p99_ms"] <= row["max_ms"]
    messages = reported(namesrv, "printMsg", "-t", topic)
    assert [len(each["body"]) for each in messages] == [10] * 6, "the first opens the connection"
    assert [row["broker"] for row in reported(namesrv, "clusterRT", "-a", "2")] == ["solo"]


def test_a_broker_whose_write_permission_is_wiped_gets_nothing_until_it_has_it_again(
    namesrv: str, fresh: Names
) -> None:
    topic = fresh("t")
    run(namesrv, "updateTopic", "-t", topic, "-r", "1", "-w", "1")
    (row,) = reported(namesrv, "wipeWritePerm", "-b", "solo")
    assert (row["address"], row["ok"]) == (namesrv, True)
    try:
        (queues,) = reported(namesrv, "topicRoute", "-t", topic)["queueDatas"]
        assert queues["perm"] == 4
    finally:
        run(namesrv, "addWritePerm", "-b", "solo")
    (queues,) = reported(namesrv, "topicRoute", "-t", topic)["queueDatas"]
    assert queues["perm"] == 6
    run(namesrv, "wipeWritePerm", "-b", "nobody", status=1)


def test_queue_allocation_is_previewed_for_hypothetical_members(namesrv: str, fresh: Names) -> None:
    topic = fresh("t")
    run(namesrv, "updateTopic", "-t", topic, "-r", "3", "-w", "3")
    found = reported(namesrv, "allocateMQ", "-t", topic, "-i", "b, a")
    assert {name: [each["queue"] for each in own] for name, own in found.items()} == {"a": [0, 1], "b": [2]}


def test_consumers_and_producers_report_their_status(namesrv: str, fresh: Names) -> None:
    topic, group = fresh("t"), fresh("g")
    sent(namesrv, topic, 4)

    async def main() -> None:
        async with (
            trimq.connect(namesrv, client_id="one") as mq,
            mq.producer(group=f"{group}-p") as producer,
            mq.subscribe(topic, group=group, start=trimq.Start.FIRST) as consumer,
        ):
            await producer.send(trimq.Message(topic=topic, body=b"4"))
            seen = 0
            async for message in consumer:
                async with message:
                    seen += 1
                if seen == 5:
                    break
            await anyio.to_thread.run_sync(check)
            async with (
                trimq.connect(namesrv, client_id="two") as other,
                other.subscribe(topic, group=group, filter=trimq.Tag("b")),
            ):
                await anyio.to_thread.run_sync(differ)

    def check() -> None:
        found = reported(namesrv, "consumerStatus", "-g", group)
        (member,) = found["members"]
        assert (member["client"], found["warnings"]) == ("one", [])
        assert [(q["topic"], q["queue"]) for q in member["queues"] if q["topic"] == topic] == [(topic, 0)]
        assert "1 member, subscriptions are consistent" in run(namesrv, "consumerStatus", "-g", group).stdout
        assert topic in run(namesrv, "consumerStatus", "-g", group, "-i", "one").stdout
        assert "connected members: one" in run(namesrv, "consumerStatus", "-g", group, "-i", "x", status=1).stderr
        rows = reported(namesrv, "producer")
        assert "one" in {row["client"] for row in rows if row["group"] == f"{group}-p"}

    def differ() -> None:
        result = run(namesrv, "consumerStatus", "-g", group, "--json", status=1)
        assert "have inconsistent subscriptions" in result.stderr
        assert {member["client"] for member in json.loads(result.stdout)["members"]} == {"one", "two"}

    trio.run(main)


@pytest.mark.trio
async def test_name_servers_forget_a_topic_that_no_broker_has_and_keep_one_that_another_has(
    autojump_clock: object,
) -> None:
    """trimq's brokers report them and Apache's do not. Here the name servers have a topic that no broker reports."""
    world = World()
    async with (
        name_server(world),
        open_local(world, namesrv=(NAMESRV,)) as (_, user, _),
        open_remoting_client(world.at("10.0.8.1")) as client,
    ):
        session = Session(client, NAMESRV)
        await user.send("T", b"x")
        await trio.sleep(0.5)
        assert await forget_topic(session, "T", {"elsewhere"}) == []
        assert await session.route("T") is not None
        assert await forget_topic(session, "T", {"broker-a"}) == []
        assert await session.route("T") is None
    async with open_remoting_client(world.at("10.0.9.9")) as client:
        (nobody,) = await forget_topic(Session(client, NAMESRV), "T", {"broker-a"})
        assert "cannot connect" in nobody
