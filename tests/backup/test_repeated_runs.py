"""Commands that are run again: against the wrong cluster, or when the destination is already in use."""

import json
from contextlib import contextmanager

import pytest
import trio

import trimq
import trimq.blocking
from tests.backup.conftest import CONFIG
from tests.backup.support import bodies, run
from tests.support.ports import free_port
from trimq.admin.topic_requests import topic_table
from trimq.backup import save
from trimq.backup.mirror import Mirror
from trimq.client.requests import BrokerApi
from trimq.standalone import BrokerThread


@pytest.fixture
def topic(old, fresh):
    name = fresh("t")
    fill(old, name)
    return name


@pytest.fixture
def mirror(old, new, topic, tmp_path):
    def mirror(*more, to=new, status=0):
        command = "mirror", tmp_path / "m", "--from", old, "-n", to, "-t", topic, "--until-quiet", 1
        return run(*command, *more, status=status)

    return mirror


def fill(namesrv, topic, count=3):
    with trimq.blocking.connect(namesrv) as mq:
        mq.admin.create_topic(topic, queues=1)
        for number in range(count):
            mq.send(topic, b"%d" % number)


def update(namesrv, topic, **changes):
    with trimq.blocking.connect(namesrv) as mq:
        mq.admin.update_topic(topic, **changes)


def config(namesrv, topic):
    async def main():
        async with trimq.connect(namesrv) as mq:
            return (await topic_table(mq.admin.session, "new")).topicConfigTable[topic]

    return trio.run(main)


@contextmanager
def another_cluster(folder):
    with BrokerThread(folder, CONFIG, port=free_port(), broker_port=free_port()) as broker:
        yield broker.namesrv


def test_a_mirror_refuses_a_destination_that_lacks_its_copies(mirror, old, new, topic, tmp_path):
    mirror()
    with trimq.blocking.connect(old) as mq:
        mq.send(topic, b"3")
    with another_cluster(tmp_path / "rebuilt") as rebuilt:
        for wrong in (old, rebuilt):
            assert "does not have the copies" in mirror(to=wrong, status=1).stderr
    assert "1 message copied" in mirror().stdout
    assert bodies(new, topic) == [b"0", b"1", b"2", b"3"]


def test_a_mirror_does_not_copy_a_topic_into_itself(old, fresh, tmp_path):
    fill(old, empty := fresh("empty"), 0)
    command = "mirror", tmp_path / "m", "--from", old, "-n", old, "-t", empty, "--until-quiet", 1
    assert "into itself" in run(*command, status=1).stderr


def test_a_mirror_is_not_ready_without_a_selected_topic(mirror):
    assert "topic misspelt does not exist" in mirror("-t", "misspelt", status=1).stderr


def test_a_recreated_topic_is_copied_anew_once_its_copy_is_deleted(mirror, old, new, topic):
    mirror()
    run("topic", "delete", topic, "-n", old, "--yes")
    fill(old, topic, 1)
    assert "deleted and recreated" in mirror(status=1).stderr
    run("topic", "delete", topic, "-n", new, "--yes")
    mirror()
    assert bodies(new, topic) == [b"0"]


def test_a_later_run_keeps_what_was_changed_at_the_destination(mirror, old, new, topic):
    update(old, topic, attributes="+reserve.time=10")
    with trimq.blocking.connect(old) as mq:
        mq.repeat(topic, "x", name="yearly", cron="@yearly")
    mirror()
    update(new, topic, attributes="+reserve.time=60", queues=3)
    with trimq.blocking.connect(new) as mq:
        assert mq.admin.cancel_schedule(topic, "yearly")
        update(old, topic, attributes="+reserve.time=5,+idempotency.window=1d", perm=4, queues=2)
        mirror()
        assert not mq.admin.schedules(topic)
    found = config(new, topic)
    assert (found.perm, found.writeQueueNums) == (6, 3)
    assert found.attributes == {"reserve.time": "60", "idempotency.window": "1d"}


def test_a_later_run_resumes_once_the_operator_has_opened_a_read_only_copy(mirror, old, new, topic):
    update(old, topic, perm=4)
    mirror()
    update(old, topic, perm=6)
    fill(old, topic, 1)
    update(old, topic, perm=4)
    assert "run the command again to resume" in mirror(status=1).stderr
    update(new, topic, perm=6)
    mirror()
    assert (bodies(new, topic), config(new, topic).perm) == ([b"0", b"1", b"2", b"0"], 6)


def test_a_group_that_was_tried_at_the_destination_still_follows_the_source(mirror, old, new, topic, fresh, tmp_path):
    group = fresh("g")

    async def commit(offset):
        async with trimq.connect(old) as mq:
            await mq.instance.routes.route(topic)
            await BrokerApi(mq.instance).commit(group, trimq.Queue(topic, "old", 0), offset)

    trio.run(commit, 1)
    mirror()
    state = tmp_path / "m"
    state.write_text(json.dumps(json.loads(state.read_text()) | {"moved": [group]}))
    trio.run(commit, 3)
    mirror()
    with trimq.blocking.connect(new) as mq:
        assert mq.admin.lag(group, topic).messages == 0


def test_a_schedule_that_runs_in_both_clusters_is_stored_once(mirror, old, new, topic, tmp_path):
    async def keep_running():
        async with trimq.connect(old) as source, trimq.connect(new) as target:
            with trio.move_on_after(4):
                await Mirror(source, target, tmp_path / "m", [topic], {}).run(lambda _: None)
            await source.admin.cancel_schedule(topic, "tick")
            async with target.pull() as reader:
                return [message.id async for message in reader.iterate(topic)]

    with trimq.blocking.connect(old) as mq:
        mq.repeat(topic, "x", name="tick", cron="* * * * * *")
    mirror()
    ids = trio.run(keep_running)
    assert len(ids) == len(set(ids)) > 6


def test_a_later_run_warns_of_schedules_that_have_changed_at_the_source(mirror, old, topic, caplog):
    with trimq.blocking.connect(old) as mq:
        for name in "same", "moved", "gone", "tagged":
            mq.repeat(topic, "x", name=name, cron="0 1 29 2 *", tag="old")
        mirror()
        mq.repeat(topic, "x", name="same", cron="0 1 29 2 *", tag="old")
        mq.repeat(topic, "x", name="tagged", cron="0 1 29 2 *", tag="new")
        mq.repeat(topic, "x", name="moved", cron="0 2 29 2 *", tag="old")
        mq.admin.cancel_schedule(topic, "gone")
    mirror()
    assert sorted(line.partition(":")[0] for line in caplog.messages if "is outdated" in line) == [
        f"schedule 'gone' of topic {topic} is cancelled at the source",
        f"schedule 'moved' of topic {topic} differs from the source's",
        f"schedule 'tagged' of topic {topic} differs from the source's",
    ]


def test_a_mirror_connects_to_its_source_with_a_context(old, new, topic, tmp_path, monkeypatch):
    monkeypatch.setenv("TRIMQ_CONTEXTS_FILE", str(tmp_path / "contexts.json"))
    run("context", "create", "old", "-n", old)
    with trimq.blocking.connect(new) as mq:
        mq.admin.create_account("root", admin=True, secret="root-secret")
    monkeypatch.setenv("TRIMQ_USER", "root")
    monkeypatch.setenv("TRIMQ_SECRET", "root-secret")
    run("mirror", tmp_path / "m", "--from-context", "old", "-n", new, "-t", topic, "--until-quiet", 1)
    assert bodies(new, topic) == [b"0", b"1", b"2"]


def test_an_empty_topic_at_the_destination_gets_the_settings_of_the_backup(old, new, topic, tmp_path):
    update(old, topic, attributes="+idempotency.window=1d")
    run("backup", tmp_path / "b", "-n", old, "-t", topic)
    run("topic", "create", topic, "-n", new, "--queues", 4)
    run("restore", tmp_path / "b", "-n", new)
    found = config(new, topic)
    assert (found.readQueueNums, found.writeQueueNums, found.attributes) == (1, 1, {"idempotency.window": "1d"})


def test_a_backup_is_not_resumed_in_another_cluster(old, topic, tmp_path):
    async def interrupted():
        async with trimq.connect(old) as mq:
            with pytest.raises(ZeroDivisionError):
                await save.save(mq, tmp_path / "b", [topic], lambda _: lambda _: 1 // 0)

    trio.run(interrupted)
    with another_cluster(tmp_path / "other") as other:
        fill(other, topic)
        assert "is not the queue" in run("backup", tmp_path / "b", "-n", other, "-t", topic, status=1).stderr
    assert "3 messages" in run("backup", tmp_path / "b", "-n", old, "-t", topic).stdout


def test_a_topic_that_is_deleted_during_a_backup_is_left_out(new, tmp_path, caplog):
    async def interrupted(namesrv):
        async with trimq.connect(namesrv) as mq:
            with pytest.raises(ZeroDivisionError):
                await save.save(mq, tmp_path / "b", [], lambda _: lambda _: 1 // 0)
            await mq.admin.delete_topic("deleted")

    with another_cluster(tmp_path / "source") as source:
        for topic in ("deleted", "kept"):
            fill(source, topic)
        trio.run(interrupted, source)
        with another_cluster(tmp_path / "wrong") as wrong:
            assert "none of the backup's topics" in run("backup", tmp_path / "b", "-n", wrong, status=1).stderr
        assert "3 messages in 1 topic" in run("backup", tmp_path / "b", "-n", source).stdout
    assert "deleted was deleted during the backup" in caplog.text
    run("restore", tmp_path / "b", "-n", new)
    assert bodies(new, "kept") == [b"0", b"1", b"2"]


def test_a_changed_value_in_the_manifest_is_noticed_but_another_layout_is_not(old, topic, tmp_path):
    run("backup", tmp_path / "b", "-n", old, "-t", topic)
    path = tmp_path / "b" / "backup.json"
    path.write_text(text := json.dumps(json.loads(path.read_text()), sort_keys=True, indent=4), newline="\r\n")
    run("backup", tmp_path / "b", "--check")
    path.write_text(text.replace('"perm": 6', '"perm": 4'))
    assert "checksum does not match" in run("backup", tmp_path / "b", "--check", status=1).stderr
