"""RocketMQ's clients on logical queues that mqadmin made, while all queues move and leaders are killed."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

import trimq
from tests.interop import chromium, java_home
from tests.interop.bench import Killer, bodies, cluster_for_clients, stored
from tests.interop.drivers import CLIENTS, Program
from tests.interop.helpers.java import _in_order
from tests.interop.helpers.mqadmin import _invoke
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import query, wait_ready_blocking

TOPIC, COUNT, KILLS = "logical", 2_000, 3
GO_SENDERS = 8
Tool = Callable[[str], None]
pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    try:
        java_home.built()
    except java_home.Unavailable as reason:
        pytest.skip(str(reason))
    with cluster_for_clients(tmp_path / "cluster", groups=2, preferredLeaderId="") as made:
        # A new group hands over to its first node, and mqadmin fails if it finds no master in that moment.
        deadline = time.monotonic() + 60
        while any(group.leader != made.nodes[0] for group in query(made).values()):
            assert time.monotonic() < deadline, "the first node does not lead every replica group"
            time.sleep(0.2)
        wait_ready_blocking(made)
        yield made


@pytest.fixture
def mqadmin(cluster: LocalCluster, tmp_path: Path) -> Iterator[Tool]:
    """A running mqadmin that has created the topic. It is reused, because a new JVM would start after the sends end."""
    with java_home.driver("client5", cluster.namesrv_address, tmp_path) as java:
        tool = java.admin()
        _invoke(tool, ["topicList", "-n", java.namesrv])  # warm up: class loading counts against the first timeout

        def run(line: str) -> None:
            declared = _invoke(tool, [*line.split(), "-t", TOPIC, "-n", java.namesrv])
            assert "mapping data is written" in declared, declared
            assert "Exception" not in declared, declared

        run("updateStaticTopic -qn 4 -c DefaultCluster")
        yield run


def disturb(cluster: LocalCluster, mqadmin: Tool, until_sent: Callable[[int], object]) -> None:
    killer = Killer(cluster)
    try:
        for number in range(KILLS):
            until_sent(COUNT * (number + 1) // (2 * KILLS))
            mqadmin(f"remappingStaticTopic -b {cluster.groups[number % 2]}")
            killer.kill()
            killer.healed()
    finally:
        killer.returned()


@pytest.mark.parametrize("module", ["client5", "client4"])
def test_java_keeps_its_order(module: str, cluster: LocalCluster, mqadmin: Tool, tmp_path: Path) -> None:
    with java_home.driver(module, cluster.namesrv_address, tmp_path) as java:
        consumer = java.start("push", topic=TOPIC, group="readers", count=COUNT, seconds=600, orderly=1)
        consumer.until("started", 60)
        producer = java.start("send", mode="ordered", topic=TOPIC, count=COUNT)
        disturb(cluster, mqadmin, lambda at: producer.until("sent", 200, lambda each: each["count"] >= at))
        sent, read = producer.done(300), consumer.done(300)
        there = stored(cluster.namesrv_address, TOPIC)
        last = max(offset for places in there.places.values() for _, _, offset in places)
        print(module, sent, read, "twice:", there.twice_in_one_group, "last offset:", last)
        assert there.bodies == set(bodies(COUNT))
        assert read["distinct"] == COUNT
        assert not there.twice_in_one_group
        assert _in_order(there)
        for (_, queue), order in there.order.items():
            got = [each["body"] for each in consumer.of("got") if each["queue"] == queue]
            assert list(dict.fromkeys(got)) == list(dict.fromkeys(order))


@pytest.mark.parametrize("module", ["client5", "client4"])
def test_javas_transactions_end_in_the_group_that_has_them(
    module: str, cluster: LocalCluster, mqadmin: Tool, tmp_path: Path
) -> None:
    """Of three, one is committed, one rolled back, and one left to the check, which comes after a move."""
    with java_home.driver(module, cluster.namesrv_address, tmp_path) as java:
        program = java.start("transactions", topic=TOPIC, count=60, seconds=100)
        program.until("sent", 60, lambda each: each["count"] >= 30)
        mqadmin(f"remappingStaticTopic -b {cluster.groups[1]}")
        program.done(150)
        there = stored(cluster.namesrv_address, TOPIC)
        assert there.bodies == {f"body-{n}" for n in range(60) if n % 3 != 1}
        assert not there.twice_in_one_group
        if module == "client4":  # Java 5 finds no broker for its own decision, so all wait for the check
            assert {each["number"] % 3 for each in program.of("checked")} == {2}


def test_go_which_knows_no_logical_queues(cluster: LocalCluster, mqadmin: Tool, tmp_path: Path) -> None:
    try:
        command = next(client for client in CLIENTS if "(Go)" in client.name).command()
    except chromium.Unavailable as reason:
        pytest.skip(str(reason))
    namesrv = cluster.namesrv_address
    with closing(Program(command, tmp_path, "send", namesrv, TOPIC, COUNT)) as producer:
        disturb(cluster, mqadmin, lambda at: producer.until("sent", 200, count=at))
        failed = set(producer.until("done", 300)["failed"])
    there = stored(namesrv, TOPIC)
    with closing(Program(command, tmp_path, "push", namesrv, TOPIC, "readers", len(there.bodies), 120)) as consumer:
        read = consumer.until("done", 150)
    print("Go failed:", len(failed), "stored:", len(there.bodies), "twice:", there.twice_in_one_group)
    print(Counter(error[:100] for error in producer.errors))
    assert there.bodies >= set(bodies(COUNT)) - failed
    assert not there.twice_in_one_group
    assert len(failed) <= KILLS * GO_SENDERS, "only a send that is under way during an election may run out of time"
    assert set(read["bodies"]) == there.bodies


def test_trimq_client_is_unaffected(cluster: LocalCluster, mqadmin: Tool) -> None:
    trio.run(ours, cluster, mqadmin)


async def ours(cluster: LocalCluster, mqadmin: Tool) -> None:
    sent: list[str] = []
    got: list[str] = []
    over = trio.Event()

    async def handle(message: trimq.Received) -> None:
        got.append(message.body.decode())

    async def operate() -> None:
        await trio.to_thread.run_sync(disturb, cluster, mqadmin, lambda _: None)
        over.set()

    async with (
        trimq.connect(cluster.namesrv_address) as mq,
        mq.subscribe(TOPIC, group="readers", ordered=True, start=trimq.Start.FIRST) as consumer,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(consumer.run, handle)
        nursery.start_soon(operate)
        while not over.is_set():
            sent.append(f"{len(sent) % 4}-{len(sent)}")
            await mq.send(TOPIC, sent[-1], order_key=sent[-1][0])
            await trio.sleep(0.01)
        with trio.fail_after(120):
            while not set(got) >= set(sent):  # noqa: ASYNC110  (a condition of many messages)
                await trio.sleep(0.1)
        consumer.stop()
    print("ours sent:", len(sent), "delivered:", len(got))
    assert sorted(got, key=lambda body: body[0]) == sorted(sent, key=lambda body: body[0])
