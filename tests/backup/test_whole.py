"""A copy has every message of its source, in order, or the command fails."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec import structs

import trimq.blocking
from broker.config import BrokerConfig
from broker.consuming.push.pull import PullProcessor
from broker.metadata.topics import Topics
from broker.producing.pipeline import Pipeline
from broker.server.request import Refused
from tests.backup.conftest import CONFIG
from tests.backup.support import bodies, record, run, write_topic
from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.support.ports import free_port
from trimq.admin.topic_requests import not_drained
from trimq.backup import archive
from trimq.backup.archive import load
from trimq.message.compression import compress
from trimq.sim import Simulation, run_simulation
from trimq.standalone import BrokerThread
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, TopicConfig
from trimq.wire.codes import ResponseCode

Names = Callable[[str], str]


def topic(name: str = "T", read: int = 1, write: int = 1, **fields: Any) -> TopicConfig:
    return TopicConfig(topicName=name, readQueueNums=read, writeQueueNums=write, **{"perm": 6, **fields})


def numbered(numbers: list[int]) -> list[bytes]:
    return [record(at, body=b"%d" % n, properties=b"UNIQ_KEY\x01U%d" % n) for at, n in enumerate(numbers)]


def test_topics_that_are_named_like_the_brokers_own_are_copied(new: str, tmp_path: Path, caplog) -> None:
    names = "ORDER_REPLY_TOPIC", "orders", "DefaultCluster"
    config = replace(CONFIG, broker_name="orders")
    with BrokerThread(tmp_path / "store", config, port=free_port(), broker_port=free_port()) as source:
        for name in names:
            run("send", name, "paid", "-n", source.namesrv)
        assert "ORDER_REPLY_TOPIC" in run("topic", "list", "-n", source.namesrv).stdout
        unread = run("backup", tmp_path / "unread", "-n", source.namesrv)
        assert "1 message in 1 topic" in unread.stdout
        assert "own topic DefaultCluster" in unread.output + caplog.text
        for name in names:
            run("consume", name, "-g", "g", "--from", "first", "--count", "1", "-n", source.namesrv)
        assert "3 messages in" in run("backup", tmp_path / "b", "-n", source.namesrv).stdout
    run("restore", tmp_path / "b", "-n", new)
    for name in names:
        assert run("consume", name, "--no-follow", "-n", new).stdout.count("paid") == 1


@pytest.mark.parametrize("delay", [{"delay": timedelta(hours=1)}, {"delay_level": 18}])
def test_a_backup_warns_of_delayed_messages_that_it_omits(tmp_path: Path, caplog, delay) -> None:
    with BrokerThread(tmp_path / "store", CONFIG, port=free_port(), broker_port=free_port()) as source:
        with trimq.blocking.connect(source.namesrv) as mq:
            mq.send("DefaultCluster", b"later", **delay)
        saved = run("backup", tmp_path / "b", "-n", source.namesrv)
    assert "own topic DefaultCluster" in saved.output + caplog.text
    assert f"own topic {CONFIG.broker_name}" not in saved.output + caplog.text


def test_a_restore_does_not_mark_its_destination_as_drained(tmp_path: Path) -> None:
    async def open_groups(namesrv):
        async with trimq.connect(namesrv) as mq:
            return await not_drained(mq.admin.session, [CONFIG.broker_name])

    write_topic(tmp_path / "b", topic(CONFIG.broker_name, perm=4), [numbered([0])])
    with BrokerThread(tmp_path / "store", CONFIG, port=free_port(), broker_port=free_port()) as destination:
        run("restore", tmp_path / "b", "-n", destination.namesrv)
        assert bodies(destination.namesrv, CONFIG.broker_name) == [b"0"]
        assert trio.run(open_groups, destination.namesrv) == [CONFIG.broker_name]


def test_retries_are_copied_in_order_without_a_refusal(
    old: str, new: str, fresh: Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    retries, kinds, validate = f"%RETRY%{fresh('g')}", set[str](), Pipeline.validate

    def noting(self: Pipeline, kind: Any, *arguments: Any) -> None:
        kinds.add(kind.name)
        validate(self, kind, *arguments)

    run("group", "create", retries.removeprefix("%RETRY%"), "-n", old)
    monkeypatch.setattr(Pipeline, "validate", noting)
    write_topic(tmp_path / "b", topic(retries), [numbered(list(range(300)))])
    run("restore", tmp_path / "b", "-n", old)
    run("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", retries, "--until-quiet", "1")
    assert bodies(new, retries) == [b"%d" % number for number in range(300)]
    assert "a batch" not in kinds


def test_a_restore_warns_of_the_destinations_own_limits(new: str, fresh: Names, tmp_path: Path, caplog) -> None:
    name = fresh("T")
    write_topic(tmp_path / "b", topic(name), [numbered([0])])
    with trimq.blocking.connect(new) as mq:
        mq.admin.create_topic(name)
        mq.admin.set_retention(name, age="1h")
    run("restore", tmp_path / "b", "-n", new)
    assert "delete copied messages: reserve.time=" in caplog.text


def test_a_repeated_restore_compares_every_message(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path / "swapped", topic(), [numbered([0, 2, 1, 3])])
    write_topic(tmp_path / "right", topic(), [numbered([0, 1, 2, 3])])
    run("restore", tmp_path / "swapped", "-n", new)
    assert "not from this backup" in run("restore", tmp_path / "right", "-n", new, status=1).stderr


@pytest.mark.parametrize(
    ("live", "second_queue"),
    [([7], [2]), ([7, 8], []), ([7, 1], []), ([0, 1, 7], [2])],
    ids=["other", "as many", "same end", "further"],
)
@pytest.mark.parametrize("perm", [0, 2, 4])
def test_a_refused_restore_changes_nothing(
    new: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    live: list[int],
    second_queue: list[int],
    perm: int,
) -> None:
    """Not even for a moment: consumers would read a topic that an operator has closed."""
    write_topic(tmp_path / "live", topic(perm=perm), [numbered(live)])
    write_topic(tmp_path / "b", topic(read=2, write=2), [numbered([0, 1]), numbered(second_queue)])
    run("restore", tmp_path / "live", "-n", new)
    changed, put = list[str](), Topics.put
    monkeypatch.setattr(Topics, "put", lambda self, op: changed.append(op.name) or put(self, op))
    assert "not from this backup" in run("restore", tmp_path / "b", "-n", new, status=1).stderr
    assert "T" not in changed


def test_a_refused_restore_closes_a_topic_that_an_older_broker_serves_only_when_open(new, tmp_path, monkeypatch):
    readable = PullProcessor.readable_topic
    monkeypatch.setattr(
        PullProcessor, "readable_topic", lambda self, header: readable(self, structs.replace(header, inspect=None))
    )
    write_topic(tmp_path / "live", topic(perm=2), [numbered([7])])
    write_topic(tmp_path / "b", topic(), [numbered([0])])
    run("restore", tmp_path / "live", "-n", new)
    assert "1 already present" in run("restore", tmp_path / "live", "-n", new).stdout
    perms, put = list[int](), Topics.put
    monkeypatch.setattr(Topics, "put", lambda self, op: (op.name == "T" and perms.append(op.perm)) or put(self, op))
    assert "not from this backup" in run("restore", tmp_path / "b", "-n", new, status=1).stderr
    assert perms[-1] == 2


def test_a_restore_whose_comparison_fails_does_not_open_the_topic(new, tmp_path, monkeypatch):
    def refuse(self, header):
        raise Refused(ResponseCode.SYSTEM_ERROR, "the disk has failed")

    write_topic(tmp_path, topic(perm=2), [numbered([0])])
    run("restore", tmp_path, "-n", new)
    changed, put = list[str](), Topics.put
    monkeypatch.setattr(Topics, "put", lambda self, op: changed.append(op.name) or put(self, op))
    monkeypatch.setattr(PullProcessor, "readable_topic", refuse)
    assert "the disk has failed" in run("restore", tmp_path, "-n", new, status=1).stderr
    assert "T" not in changed


def test_a_refused_restore_does_not_open_a_queue_that_is_hidden_from_consumers(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path / "live", topic(read=1, write=2), [numbered([0]), numbered([7])])
    write_topic(tmp_path / "b", topic(read=2, write=2), [numbered([0]), numbered([1])])
    run("restore", tmp_path / "live", "-n", new)
    assert "not from this backup" in run("restore", tmp_path / "b", "-n", new, status=1).stderr
    with trimq.blocking.connect(new) as mq, mq.pull() as reader:
        assert len(reader.queues("T")) == 1


def test_a_restore_into_a_closed_topic_compares_the_queues_too(new: str, tmp_path: Path) -> None:
    closed = topic(read=2, write=2, perm=2)
    write_topic(tmp_path / "swapped", closed, [numbered([1]), numbered([0])])
    write_topic(tmp_path / "right", closed, [numbered([0]), numbered([1])])
    run("restore", tmp_path / "swapped", "-n", new)
    assert "not from this backup" in run("restore", tmp_path / "right", "-n", new, status=1).stderr


@pytest.mark.parametrize("perm", [0, 4])
def test_a_restore_continues_in_a_topic_that_is_not_writable(new: str, tmp_path: Path, perm: int) -> None:
    write_topic(tmp_path / "part", topic(perm=perm), [numbered([0])])
    write_topic(tmp_path / "whole", topic(), [numbered([0, 1, 2])])
    run("restore", tmp_path / "part", "-n", new)
    run("restore", tmp_path / "whole", "-n", new)
    assert bodies(new, "T") == [b"0", b"1", b"2"]


def test_a_restore_can_be_repeated_into_a_write_only_topic(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path, topic(perm=2), [numbered([0, 1])])
    run("restore", tmp_path, "-n", new)
    assert "2 already present" in run("restore", tmp_path, "-n", new).stdout


def test_a_restore_can_be_repeated_into_a_closed_topic_whose_messages_share_an_id(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path, topic(perm=2), [numbered([0] * 100)])
    run("restore", tmp_path, "-n", new)
    assert "100 already present" in run("restore", tmp_path, "-n", new).stdout


@pytest.mark.parametrize("later", ["delayed", "scheduled"])
def test_a_restore_can_be_repeated_into_a_closed_topic_after_a_later_message_has_arrived(tmp_path: Path, later) -> None:
    async def scenario(sim: Simulation) -> None:
        source = Deployment(sim, Setup())
        target = await source.start_another(2)
        async with source.connect() as mq:
            await mq.admin.create_topic("T", queues=1, groups=["broker-a"])
            await trio.sleep(0.5)
            await mq.send("T", "now")
            if later == "delayed":
                await mq.send("T", "later", delay=timedelta(seconds=5))
            else:
                await mq.repeat("T", "later", name="tick", cron="* * * * *")
        assert (await source.command("backup", tmp_path / "b")).ok
        assert (await target.command("restore", tmp_path / "b")).ok
        await trio.sleep(65)
        async with target.connect() as mq:
            await mq.admin.update_topic("T", perm=2)
            again = await target.command("restore", tmp_path / "b")
            assert again.ok, again.errors
            assert [queue.end for queue in await mq.admin.topic_queues("T")] == [2]

    with simulated_tools():
        run_simulation(scenario, seed=1, settings=Setup().settings())


def test_a_restore_can_be_repeated_while_a_message_of_it_is_left(new: str, fresh: Names, tmp_path: Path) -> None:
    name = fresh("t")
    with trimq.blocking.connect(new) as mq:
        mq.admin.create_topic(name, queues=1)
        mq.send(name, "first")
        trio.run(trio.sleep, 0.002)  # store times are milliseconds
        between = datetime.now(UTC)
        trio.run(trio.sleep, 0.002)
        mq.send(name, "second")
        run("backup", tmp_path / "b", "-n", new, "-t", name)
        mq.admin.purge_topic(name, before=between)
        run("restore", tmp_path / "b", "-n", new, "--rewind")
        with mq.pull() as reader:
            assert [message.text for message in reader.iterate(name)] == ["second"]
        mq.admin.purge_topic(name)
        assert "has deleted the messages" in run("restore", tmp_path / "b", "-n", new, status=1).stderr


def test_a_mirror_after_the_cutover_passes_over_a_message_that_both_clusters_got(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    name = fresh("t")
    mirror = ("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", name, "--until-quiet", "1")
    with trimq.blocking.connect(old) as source, trimq.blocking.connect(new) as destination:
        source.admin.create_topic(name, queues=1)
        source.send(name, "early")
        run(*mirror)
        source.send(name, "late")
        for cluster in (source, destination):
            cluster.send(name, "both", id="A" * 32)
        run(*mirror)
    assert bodies(new, name) == [b"early", b"both", b"late"]


def test_a_repeated_mirror_does_not_append_a_message_that_was_overtaken(old: str, fresh: Names, tmp_path: Path) -> None:
    name = fresh("t")
    with trimq.blocking.connect(old) as mq:
        mq.admin.create_topic(name, queues=1)
        for body in (b"first", b"x" * 2000, b"last"):
            mq.send(name, body)
    for limit in (1000, 4000):
        with BrokerThread(tmp_path / "store", BrokerConfig(broker_name="new", max_message_bytes=limit)) as broker:
            run(
                "mirror",
                tmp_path / "m",
                "--from",
                old,
                "-n",
                broker.namesrv,
                "-t",
                name,
                "--until-quiet",
                "1",
                status=1,
            )
            assert bodies(broker.namesrv, name) == [b"first", b"last"]


def test_topics_whose_queues_changed_are_restored(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    shapes = {fresh("shrunk"): (2, 2), fresh("draining"): (4, 2), fresh("hiding"): (2, 4)}
    with trimq.blocking.connect(old) as mq, mq.producer() as producer:
        for name, (read, write) in shapes.items():
            mq.admin.create_topic(name, queues=4)
            last = trimq.Queue(name, "old", 3)
            producer.send(trimq.Message(topic=name, body=b"later", delay=timedelta(hours=1)), queue=last)
            if read == 4:
                producer.send(trimq.Message(topic=name, body=b"now"), queue=last)
            mq.admin.put_topic(name, read_queues=read, write_queues=write, force=True)
    run("backup", tmp_path / "b", "-n", old, *(f"-t{name}" for name in shapes))
    for _ in range(2):
        assert "3 delayed messages" in run("restore", tmp_path / "b", "-n", new).stdout
    with trimq.blocking.connect(new) as mq:
        for name, shape in shapes.items():
            settings = mq.admin.topic_info(name).brokers["new"]
            assert (settings.read_queues, settings.write_queues) == shape
            assert len(mq.admin.timers(name)) == 1
            assert sum(queue.messages for queue in mq.admin.topic_queues(name)) == (shape[0] == 4)


@pytest.mark.parametrize("hiding", [{"perm": 2}, {"read_queues": 1}], ids=str)
def test_a_backup_names_the_topics_that_hide_messages(old: str, fresh: Names, tmp_path: Path, hiding: Any) -> None:
    name, shape = fresh("t"), {"read_queues": 2, "write_queues": 2, "perm": 6}
    backup = ("backup", tmp_path / "b", "-n", old, "-t", name)
    with trimq.blocking.connect(old) as mq, mq.producer() as producer:
        mq.admin.create_topic(name, queues=2)
        producer.send(trimq.Message(topic=name, body=b"x"), queue=trimq.Queue(name, "old", 1))
        mq.admin.put_topic(name, **shape | hiding, force=True)
        assert f"cannot read all messages of {name}" in run(*backup, status=1).stderr
        mq.admin.put_topic(name, **shape)
    assert "1 message" in run(*backup).stdout


def test_a_topic_without_write_queues_is_restored(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path, topic(write=0), [numbered([0, 1])])
    for _ in range(2):
        run("restore", tmp_path, "-n", new)
    assert bodies(new, "T") == [b"0", b"1"]


def test_a_topic_from_before_compaction_keeps_its_messages_without_keys(new: str, tmp_path: Path) -> None:
    write_topic(tmp_path, topic(attributes={CLEANUP_POLICY: COMPACTION}), [numbered([0, 1])], format=1)
    run("restore", tmp_path, "-n", new)
    assert bodies(new, "T") == [b"0", b"1"]


@pytest.mark.parametrize("attribute", ["cleanup.policy=COMPACTION", "reserve.time=1h"])
def test_a_backup_omits_what_the_first_release_ignored(old, fresh, tmp_path, monkeypatch, attribute):
    name = fresh("t")
    run("admin", "updateTopic", "-n", old, "-t", name, "-a", f"+{attribute}")

    def saved(folder):
        run("backup", folder, "-n", old, "-t", name)
        (broker,) = load(folder).brokers.values()
        return [f"{key}={value}" for key, value in broker.topics[name].attributes.items()]

    assert attribute in saved(tmp_path / "current")
    monkeypatch.setattr("trimq.backup.cluster.schedules_at", lambda session, group: session.request(group, 9999))
    assert attribute not in saved(tmp_path / "first")


def test_a_restore_names_the_limits_that_it_applies(new, tmp_path, caplog):
    write_topic(tmp_path, topic(attributes={"reserve.time": "1h"}), [numbered([0, 1])])
    run("restore", tmp_path, "-n", new)
    assert "which delete messages: reserve.time=1h" in caplog.text
    with trimq.blocking.connect(new) as mq:
        assert [each.attributes for each in mq.admin.topic_info("T").brokers.values()] == [{"reserve.time": "1h"}]


@pytest.mark.parametrize("settings", [{"retryMaxTimes": 0}, {"retryQueueNums": 0}], ids=str)
def test_waiting_retries_are_restored_for_a_group_that_makes_no_new_ones(
    old: str, new: str, fresh: Names, tmp_path: Path, settings: dict[str, int]
) -> None:
    group = fresh("g")
    retries = f"%RETRY%{group}"
    write_topic(tmp_path / "a", topic(retries), [numbered([0, 1])])
    run("restore", tmp_path / "a", "-n", old)  # the backup lacks the consumer group
    with trimq.blocking.connect(old) as mq:
        mq.admin.update_group(group, settings=settings)
    run("backup", tmp_path / "b", "-n", old, "-t", retries)
    run("restore", tmp_path / "b", "-n", new, "-t", retries)
    assert bodies(new, retries) == [b"0", b"1"]
    with trimq.blocking.connect(new) as mq:
        assert settings.items() <= mq.admin.group_settings(group)["new"].items()


def test_a_paused_group_is_restored_with_its_offsets(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    name, group = fresh("t"), fresh("g")
    with trimq.blocking.connect(old) as mq, mq.pull(group) as reader:
        mq.admin.create_topic(name, queues=1)
        reader.commit({mq.send(name, "x").queue: 1})
        mq.admin.update_group(group, enabled=False)
        mq.admin.update_topic(name, perm=4)
    run("backup", tmp_path / "b", "-n", old, "-t", name)
    for _ in range(2):
        run("restore", tmp_path / "b", "-n", new)
    with trimq.blocking.connect(new) as mq:
        assert not mq.admin.group_info(group).enabled
        assert [queue.consumer_offset for queue in mq.admin.lag(group, name).queues] == [1]


@pytest.mark.parametrize("exists", [False, True])
def test_a_backup_is_as_private_as_the_store(old: str, fresh: Names, tmp_path: Path, exists: bool) -> None:
    name, folder = fresh("t"), tmp_path / "b"
    run("send", name, "a salary", "-n", old)
    umask = os.umask(0)
    try:
        if exists:
            folder.mkdir()
        run("backup", folder, "-n", old, "-t", name)
    finally:
        os.umask(umask)
    for path in (folder, *folder.rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path


def test_a_backup_syncs_only_what_windows_can(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Windows cannot open a directory, or sync a file that is open only for reading."""
    import fcntl

    synced: list[int] = []

    def sync(descriptor: int) -> None:
        assert fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
        synced.append(os.fstat(descriptor).st_ino)

    with monkeypatch.context() as windows:
        windows.delattr(os, "O_DIRECTORY")
        windows.setattr(os, "fsync", sync)
        write_topic(tmp_path, topic(), [numbered([0])])
    assert archive.load(tmp_path) is not None
    assert sorted(synced) == sorted(path.stat().st_ino for path in tmp_path.rglob("*") if path.is_file())


def test_a_body_that_fits_only_compressed_is_restored(new: str, fresh: Names, tmp_path: Path) -> None:
    name, body = fresh("T"), b"x" * (5 << 20)
    packed, flags = compress(body, "zlib")
    write_topic(tmp_path, topic(name), [[record(0, body=packed, sys_flag=flags)]])
    run("restore", tmp_path, "-n", new)
    assert bodies(new, name) == [body]
