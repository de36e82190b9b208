"""Backup and restore reproduce the contents of a cluster."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
import trio

import trimq
from broker.topics import compaction
from tests.backup.helpers.backup import Names, everything, fill, waiting
from tests.backup.support import record, run
from tests.broker.support import User
from trimq import blocking
from trimq.backup import archive, save
from trimq.backup.archive import Chunk, read_chunks, resume, write_chunk
from trimq.backup.restore import pair, restore
from trimq.errors import BadInput, BadRequest
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.wire.codes import RequestCode


def test_a_restored_cluster_has_every_message_and_group_where_it_was(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic, group = fresh("t"), fresh("g")
    trio.run(fill, old, topic, group)
    saved = json.loads(run("backup", tmp_path / "b", "-n", old, "-t", topic, "--json").stdout)
    assert (saved["messages"], saved["topics"], saved["groups"], saved["expired"]) == (300, 1, 1, 0)
    assert "300 messages in 1 topic," in run("backup", tmp_path / "b", "--check").stdout
    assert "already contains a backup from" in run("backup", tmp_path / "b", "-n", old, "-t", topic, status=1).output
    done = json.loads(run("restore", tmp_path / "b", "-n", new, "--json").stdout)
    assert (done["messages"], done["before"], done["offsets"]) == (300, 0, 3)
    before, after = trio.run(everything, old, topic, [group]), trio.run(everything, new, topic, [group])
    assert before == after
    again = json.loads(run("restore", tmp_path / "b", "-n", new, "--json").stdout)
    assert (again["messages"], again["before"]) == (300, 300), "nothing is stored twice"
    assert trio.run(everything, new, topic, [group]) == after


def test_an_interrupted_restore_resumes_and_leaves_other_messages_alone(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic, group = fresh("t"), fresh("g")
    trio.run(fill, old, topic, group)

    async def broken_off() -> None:
        async with trimq.connect(old) as mq:
            await save.save(mq, tmp_path / "b", [topic], lambda _: lambda _: None)
        with pytest.raises(ZeroDivisionError):
            async with trimq.connect(new) as mq:
                await restore(mq, tmp_path / "b", [], {}, lambda _: lambda _: 1 // 0)

    trio.run(broken_off)
    done = json.loads(run("restore", tmp_path / "b", "-n", new, "--json").stdout)
    assert done["messages"] == 300
    assert done["before"] > 0
    assert trio.run(everything, new, topic, [group]) == trio.run(everything, old, topic, [group])

    async def more() -> None:
        async with trimq.connect(new) as mq, mq.producer() as producer:
            await producer.send(trimq.Message(topic=topic, body=b"foreign"), queue=trimq.Queue(topic, "new", 0))

    trio.run(more)
    refused = run("restore", tmp_path / "b", "-n", new, status=1).output
    assert "has messages that are not from this backup" in refused


def test_an_interrupted_backup_resumes_with_its_original_end_offsets(old: str, fresh: Names, tmp_path: Path) -> None:
    topic, group = fresh("t"), fresh("g")
    trio.run(fill, old, topic, group)

    async def main() -> None:
        async with trimq.connect(old) as mq:
            with pytest.raises(ZeroDivisionError):
                await save.save(mq, tmp_path / "b", [topic], lambda _: lambda count: 1 // (count == 0))
            await mq.send(topic, b"later")
            with pytest.raises(BadRequest, match="is incomplete"):
                await trio.to_thread.run_sync(save.check, tmp_path / "b", lambda _: None)
            manifest, again = await save.save(mq, tmp_path / "b", [topic], lambda _: lambda _: None)
            assert (manifest.messages, again) == (300, True)

    trio.run(main)
    assert "300 messages" in run("backup", tmp_path / "b", "--check").stdout


def test_delayed_messages_stay_delayed_after_a_restore_and_are_delivered_once(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic = fresh("t")

    async def send() -> None:
        async with trimq.connect(old) as mq, mq.producer() as producer:
            await mq.send(topic, b"now")
            await mq.send(topic, b"near", delay=timedelta(hours=3))
            await mq.send(topic, b"far", delay=timedelta(hours=60))
            await mq.send(topic, b"level", delay_level=18)
            await mq.send(fresh("other"), b"not asked for", delay_level=18)
            assert await producer.recall(await mq.send(topic, b"recalled", delay=timedelta(hours=1)))

    trio.run(send)
    before = trio.run(waiting, old, "old", topic)
    assert {each[0] for each in before} == {b"near", b"far", b"level"}
    saved = run("backup", tmp_path, "-n", old, "-t", topic).stdout
    assert "backup of old from" in saved
    assert "1 message in 1 topic, 3 delayed messages" in saved
    # Make one message fall due while it is in the backup.
    near = next(each for each in before if each[0] == b"near")
    path = archive.delayed_file(tmp_path, "old")
    (chunk,) = read_chunks(path)
    with path.open("wb") as file:
        write_chunk(file, replace(chunk, records=chunk.records.replace(near[3], b"1000000000000")))
    for _ in range(2):
        assert "3 delayed messages" in run("restore", tmp_path, "-n", new).stdout
        assert trio.run(waiting, new, "new", topic) == before - {near}
        queues = trio.run(everything, new, topic, []).values()
        assert sorted(message[1] for queue in queues for message in queue) == [b"near", b"now"]


def test_a_backup_warns_about_open_transactions(new: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with trimq.connect(new) as mq, open_remoting_client(TrioNetwork()) as client:
            user = User(client, (await mq.admin.cluster()).groups[0].addresses[0])
            assert (await user.send("T", b"x", props={"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4)).code == 0

    trio.run(main)
    assert "not included: up to 1 message in open transactions" in run("backup", tmp_path, "-n", new).stderr


def test_limits_are_restored_and_a_missing_file_is_detected_first(
    old: str, new: str, fresh: Names, tmp_path: Path
) -> None:
    topic = fresh("t")
    trio.run(fill, old, topic, fresh("g"), 60)
    run("admin", "topicRetention", "-t", topic, "--age", "5h", "-n", old)
    run("backup", tmp_path, "-n", old, "-t", topic)
    path = tmp_path / "messages" / "old" / topic / "1.trimq"
    away = path.rename(tmp_path / "away")
    assert "has 0 messages, expected 20" in run("restore", tmp_path, "-n", new, status=1).stderr
    assert topic not in run("admin", "topicList", "-n", new).stdout
    away.rename(path)
    run("restore", tmp_path, "-n", new)
    assert "5h" in run("admin", "topicRetention", "-t", topic, "-n", new).stdout


def test_a_damaged_byte_is_noticed_and_half_a_chunk_is_fetched_again(tmp_path: Path) -> None:
    path = tmp_path / "0.trimq"
    with path.open("wb") as file:
        for number in range(3):
            write_chunk(file, Chunk(number * 10, number * 10 + 10, 1, record(number * 10)))
    assert [chunk.records for chunk in read_chunks(path)] == [record(0), record(10), record(20)]
    whole = path.read_bytes()
    path.write_bytes(whole[:-3])
    with pytest.raises(BadInput, match="corrupt or truncated"):
        list(read_chunks(path))
    assert resume(path, 0) == (20, 2)
    assert len(list(read_chunks(path))) == 2
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(BadInput):
            list(read_chunks(path))


def test_brokers_are_paired_by_name_by_order_or_by_explicit_mapping() -> None:
    assert pair(["a", "b"], ["a", "b", "c"], {}) == {"a": "a", "b": "b"}
    assert pair(["x", "y"], ["b", "a"], {}) == {"x": "a", "y": "b"}
    assert pair(["a", "b"], ["a", "c"], {"b": "c"}) == {"a": "a", "b": "c"}
    for source, there, chosen in ((["a", "b"], ["a"], {}), (["x", "y"], ["a"], {}), (["a", "b"], ["a"], {"b": "a"})):
        with pytest.raises(BadRequest, match="no destination broker for"):
            pair(source, there, chosen)
    with pytest.raises(BadRequest, match=r"for b, c; .* needs 3: add more with trimq broker create"):
        pair(["a", "b", "c"], ["a", "b"], {"c": "b"})


def test_a_folder_with_other_files_is_left_alone(old: str, tmp_path: Path) -> None:
    (tmp_path / "mine").write_text("x")
    assert "contains other files" in run("backup", tmp_path, "-n", old, status=1).output
    assert "no backup found" in run("restore", tmp_path, "-n", old, status=1).output
    assert archive.load(tmp_path) is None


def test_a_table_is_restored_in_full_though_its_savepoint_was_compacted_away(
    old: str, new: str, fresh: Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = fresh("t")
    monkeypatch.setattr(compaction, "NEW_BYTES_MIN", 1)

    async def change_behind_the_cut() -> None:
        async with trimq.connect(old) as mq, mq.pull() as reader:
            await mq.admin.create_topic(topic, queues=1, compacted=True)
            async with mq.table(topic) as table:
                for key in "abc":
                    await table.put(key, "old")
                with pytest.raises(ZeroDivisionError):
                    await save.save(mq, tmp_path / "b", [topic], lambda _: 1 // 0)
                await table.delete("b")
                queue = (await table.put("a", "new" * 1000)).queue
            while (await reader.read(queue, 0)).messages[0].offset == 0:  # noqa: ASYNC110 - another thread
                await trio.sleep(0.1)

    trio.run(change_behind_the_cut)
    saved = json.loads(run("backup", tmp_path / "b", "-n", old, "-t", topic, "--json").stdout)
    assert (saved["messages"], saved["expired"]) == (3, 0)
    run("restore", tmp_path / "b", "-n", new)
    with blocking.connect(new) as mq, mq.table(topic) as table:
        assert table == {"a": b"new" * 1000, "c": b"old"}
    assert "key is missing" in run("send", topic, "x", "-n", new, status=1).output


def test_messages_past_their_time_to_live_are_no_loss(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    topic = fresh("t")
    run("send", topic, "over", "-n", old, "-p", "TIMER_EXPIRE_MS=1000000000000")
    run("send", topic, "alive", "-n", old, "--ttl", "2h")
    saved = json.loads(run("backup", tmp_path / "b", "-n", old, "-t", topic, "--json").stdout)
    assert (saved["messages"], saved["expired"]) == (1, 0)
    run("restore", tmp_path / "b", "-n", new)
    with blocking.connect(new) as mq, mq.pull() as reader:
        (message,) = reader.iterate(topic)
        assert round((int(message.properties["TIMER_EXPIRE_MS"]) - message.stored_ms) / 3_600_000) == 2


def test_a_dead_letter_keeps_its_origin(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    topic = "%DLQ%" + fresh("g")
    origin = {"RETRY_TOPIC": "orders", "DLQ_ORIGIN_TOPIC": "orders"}

    async def send() -> None:
        async with trimq.connect(old) as mq, open_remoting_client(TrioNetwork()) as client:
            user = User(client, (await mq.admin.cluster()).groups[0].addresses[0])
            ext = {"topic": topic, "readQueueNums": "1", "writeQueueNums": "1", "perm": "6"}
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)).code == 0
            assert (await user.send(topic, b"x", props=origin)).code == 0

    trio.run(send)
    run("backup", tmp_path, "-n", old, "-t", topic)
    run("restore", tmp_path, "-n", new)
    (message,) = trio.run(everything, new, topic, [])[0]
    assert origin.items() <= message[5].items()


def test_every_command_names_what_it_leaves_out(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    saved, mirrored = fresh("t"), fresh("m")
    for topic in (saved, mirrored):
        run("send", topic, "x", "-n", old)
    for command in (
        ("backup", tmp_path / "b", "-n", old, "-t", saved),
        ("backup", tmp_path / "b", "--check"),
        ("restore", tmp_path / "b", "-n", new),
        ("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", mirrored, "--until-quiet", "1"),
    ):
        result = run(*command, "--json")
        assert json.loads(result.stdout)["left_out"] == ["accounts"]
        assert ": accounts\n" in result.stderr
