"""Logical queues that have moved are copied into a cluster with different replica groups."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import trio

import trimq
from tests.backup.support import run
from tests.support.processes import local_cluster
from trimq.admin.placement import Placement
from trimq.admin.session import Session
from trimq.admin.waiting import Waiting, destination
from trimq.backup.save import check
from trimq.client.requests import BrokerApi
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import unpack_record
from trimq.wire.body.route import MappingDetail, MappingItem
from trimq.wire.codes import RequestCode
from trimq.wire.headers.admin import CreateTopicHeader

A, B = "broker-a", "broker-b"
STAYS, MOVES = (trimq.Queue("T", LOGICAL_GROUP, number) for number in (0, 1))


async def fill(namesrv: str) -> None:
    async with trimq.connect(namesrv) as mq, mq.producer() as producer:
        session = Session(mq.instance.remoting, namesrv)
        await (await Placement.of(session, "T")).change({0: A, 1: A})
        await producer.send(trimq.Message(topic="T", body=b"stays"), queue=STAYS)
        await producer.send(trimq.Message(topic="T", body=b"0"), queue=MOVES)
        await producer.send(trimq.Message(topic="T", body=b"later", delay=timedelta(hours=1)), queue=MOVES)
        header = CreateTopicHeader(topic="T", read_queue_nums=2, write_queue_nums=2, perm=6).to_ext()
        for group, start in ((B, -1), (A, -1), (B, 10_000)):  # with a gap, as mqadmin leaves
            chain = [MappingItem(bname=A, queueId=1), MappingItem(bname=B, gen=1, logicOffset=start)]
            body = MappingDetail(bname=group, epoch=9, hostedQueues={1: chain}, topic="T", totalQueues=2).to_json()
            await session.request(
                (await session.leaders())[group], RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, header, body
            )
        for body in (b"1", b"2"):
            await producer.send(trimq.Message(topic="T", body=body), queue=MOVES)
        await BrokerApi(mq.instance).commit("G", MOVES, 10_001)
        await mq.admin.create_savepoint("noon")
        await mq.repeat("T", b"tick", name="leap", cron="0 9 29 2 *")


@pytest.fixture(scope="module")
def moved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with local_cluster(tmp_path_factory.mktemp("moved"), groups=2, nodes=1) as cluster:
        trio.run(fill, cluster.namesrv_address)
        yield cluster.namesrv_address


async def compare(namesrv: str, delayed: list[trimq.Queue]) -> None:
    async with trimq.connect(namesrv) as mq, mq.pull() as reader:
        found = sorted([(each.queue, each.offset, each.body) async for each in reader.iterate("T")])
        assert found == [(STAYS, 0, b"stays"), (MOVES, 0, b"0"), (MOVES, 1, b"1"), (MOVES, 2, b"2")]
        assert await BrokerApi(mq.instance).committed("G", MOVES) == 2
        assert await mq.admin.savepoint_offsets("noon", "T") == {STAYS: 1, MOVES: 3}
        assert [each.name for each in await mq.admin.schedules()] == ["leap"]
        waiting = Waiting(mq, LOGICAL_GROUP).read(reader, ["T"])
        assert [destination(unpack_record(raw), LOGICAL_GROUP) async for raw in waiting] == delayed


@pytest.mark.slow
def test_stopped_stores_are_backed_up_with_the_parts_that_they_have(new: str, tmp_path: Path) -> None:
    with local_cluster(tmp_path / "cluster", groups=2, nodes=1) as cluster:
        trio.run(fill, cluster.namesrv_address)
    node = tmp_path / "node"
    node.mkdir()
    for group in A, B:
        shutil.copy(tmp_path / "cluster" / "conf" / f"n0-{group}.conf", node / f"{group}.conf")
    for group in A, B:
        saved = run("backup", tmp_path / group, "--store", node / f"{group}.conf", "-t", "T")
        assert "2 messages in 1 topic" in saved.stdout
    run("backup", tmp_path / "both", "--store", node)
    run("restore", tmp_path / "both", "-n", new, "-t", "T")
    trio.run(compare, new, [MOVES])


def test_a_backup_has_all_mapping_items_offsets_and_pending_messages(moved: str, new: str, tmp_path: Path) -> None:
    run("backup", tmp_path / "b", "-n", moved)
    assert check(tmp_path / "b", lambda _: None).expired == 0, "a gap is no loss"
    for _ in range(2):
        run("restore", tmp_path / "b", "-n", new, "-t", "T")
        trio.run(compare, new, [MOVES])


@pytest.mark.long
def test_a_mirror_redistributes_logical_queues(moved: str, tmp_path: Path) -> None:
    with local_cluster(tmp_path / "new", groups=2, nodes=1) as cluster:
        run("mirror", tmp_path / "m", "--from", moved, "-n", cluster.namesrv_address, "--until-quiet", "1")
        trio.run(compare, cluster.namesrv_address, [])
