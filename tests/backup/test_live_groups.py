"""Restore and mirror keep the progress that consumer groups made at the destination."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

import trimq
from tests.backup.helpers.backup import Names, fill
from tests.backup.support import run
from trimq import blocking


def commit(namesrv: str, group: str, queue: trimq.Queue, offset: int) -> None:
    with blocking.connect(namesrv) as mq, mq.pull(group) as reader:
        reader.commit({queue: offset})


def committed(namesrv: str, group: str, queue: trimq.Queue) -> int | None:
    with blocking.connect(namesrv) as mq, mq.pull(group) as reader:
        return reader.committed(queue)


@pytest.mark.parametrize("tool", ["restore", "mirror"])
def test_a_group_is_rewound_only_on_request(old: str, new: str, fresh: Names, tmp_path: Path, tool: str) -> None:
    topic, group = fresh("t"), fresh("g")
    queue = trimq.Queue(topic, "new", 1)
    trio.run(fill, old, topic, group, 60)
    command = [tool, tmp_path / "b", "-n", new, "-t", topic, "--json"]
    if tool == "mirror":
        command += ["--from", old, "--until-quiet", "1"]
    else:
        run("backup", tmp_path / "b", "-n", old, "-t", topic)
    run(*command)
    commit(new, group, queue, 19)
    result = run(*command)
    assert committed(new, group, queue) == 19
    assert json.loads(result.stdout)["ahead"] == [group]
    assert "--rewind" in result.stderr
    assert json.loads(run(*command, "--rewind").stdout)["ahead"] == []
    assert committed(new, group, queue) == 7


def test_a_mirror_follows_a_reset_at_the_source(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    topic, group = fresh("t"), fresh("g")
    trio.run(fill, old, topic, group, 60)
    for offset in (7, 2):
        commit(old, group, trimq.Queue(topic, "old", 1), offset)
        run("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", topic, "--until-quiet", "1")
        assert committed(new, group, trimq.Queue(topic, "new", 1)) == offset


def test_a_restore_refuses_to_rewind_running_consumers(old: str, new: str, fresh: Names, tmp_path: Path) -> None:
    topic, group = fresh("t"), fresh("g")
    trio.run(fill, old, topic, group, 60)
    run("backup", tmp_path, "-n", old, "-t", topic)
    run("restore", tmp_path, "-n", new)
    with blocking.connect(new) as mq, mq.subscribe(topic, group=group) as consumer:
        next(iter(consumer))
        assert f"{group} has running consumers" in run("restore", tmp_path, "-n", new, "--rewind", status=1).stderr


@pytest.mark.parametrize("tool", ["restore", "mirror"])
def test_a_dead_letter_that_was_redriven_by_id_stays_marked(old, new, fresh, tmp_path, tool):
    topic, group = fresh("t"), fresh("g")
    letters_topic = f"%DLQ%{group}"

    async def reject_and_redrive():
        async with trimq.connect(old) as mq:
            await mq.admin.create_topic(topic, queues=1)
            async with mq.subscribe(topic, group=group) as consumer:
                for text in "purged", "a", "b", "c":
                    await mq.send(topic, text)
                    async with await anext(consumer):
                        raise trimq.DeadLetter("refused")
                    if text == "purged":
                        await mq.admin.purge_topic(letters_topic)
            async with mq.admin.dead_letters(group) as letters:
                chosen = [letter async for letter in letters.read() if letter.body == b"b"]
                assert [done.ok async for done in letters.redrive(chosen, mark=True)] == [True]

    async def still_open():
        async with trimq.connect(new) as mq, mq.admin.dead_letters(group) as letters:
            return [letter.body async for letter in letters.read(again=False)]

    trio.run(reject_and_redrive)
    if tool == "mirror":
        run("mirror", tmp_path / "m", "--from", old, "-n", new, "-t", letters_topic, "--until-quiet", "1")
    else:
        run("backup", tmp_path, "-n", old, "-t", letters_topic)
        run("restore", tmp_path, "-n", new)
    assert trio.run(still_open) == [b"a", b"c"]
