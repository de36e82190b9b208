"""The interruptions of `tests/client/test_conformance.py` for a Celery consumer. `test_worker.py` has its crashes."""

import pytest

from tests.celery_transport.support import make_app, reading, until
from trimq import Start


class Tasks:
    """The default queue of a virtual host."""

    def __init__(self, url, client):
        self.url, self.admin, self._app = url, client.admin, make_app(url)
        before = {group.name for group in self.admin.list_groups()}, {topic.name for topic in self.admin.list_topics()}
        self.send("first")
        with reading(url) as reader:
            assert reader.words() == ["first"]
        (self.group,) = {group.name for group in self.admin.list_groups()} - before[0]
        (self.topic,) = self.admin.lag(self.group).topics

    def send(self, *words):
        for word in words:
            self._app.send_task("note", [word])


@pytest.fixture
def tasks(url, client):
    return Tasks(url, client)


def test_a_stop_hands_over_what_is_unfinished(tasks):
    tasks.send("a", "b", "c")
    with reading(tasks.url) as first:
        done = first.words()
    with reading(tasks.url) as second:
        assert sorted(done + second.words(2)) == ["a", "b", "c"]
        second.assert_idle()


def test_a_second_consumer_repeats_nothing(tasks):
    tasks.send("a", "b")
    with reading(tasks.url, prefetch=1) as first:
        (held,) = first.take()
        with reading(tasks.url) as second:
            assert sorted([held.payload[0][0], *second.words()]) == ["a", "b"]
            held.ack()
            second.assert_idle()


def test_nothing_starts_while_the_group_is_paused(tasks):
    with reading(tasks.url) as reader:
        tasks.admin.update_group(tasks.group, enabled=False)
        tasks.send("a")
        reader.assert_idle()
        tasks.admin.update_group(tasks.group, enabled=True)
        assert reader.words() == ["a"]


def test_a_reset_repeats_everything(tasks):
    with reading(tasks.url) as reader:
        tasks.admin.reset(tasks.group, tasks.topic, to=Start.FIRST)
        assert reader.words() == ["first"]


def test_a_deleted_topic_keeps_no_outcome_waiting(tasks, caplog):
    tasks.send("a", "b")
    with reading(tasks.url, prefetch=1) as reader:
        (running,) = reader.take()
        tasks.admin.delete_topic(tasks.topic)
        running.ack()
        until(lambda: "their topic or consumer group was deleted" in caplog.text)
        reader.assert_idle()
