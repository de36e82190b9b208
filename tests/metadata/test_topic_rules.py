"""The `Topic` value, and the table of forbidden combinations."""

from __future__ import annotations

import pytest

from broker.metadata.ops import CompactedTopicPut, LogicalTopicPut, TopicPut
from broker.metadata.queue_mapping import ChainItem, QueueMapping
from broker.metadata.topic_rules import Use, change_conflict, conflict
from broker.metadata.topics import Topic, topic_of

PRIORITY = {"message.type": "PRIORITY"}
LIMITED = {"reserve.bytes": "100"}
MAPPING = QueueMapping(
    "a",
    1,
    2,
    {
        0: (ChainItem(0, "a", 0, 0, 5), ChainItem(1, "b", 0, 5)),
        1: (ChainItem(0, "b", 0, 0, 7), ChainItem(1, "a", 1, 7)),
    },
)


def plain(attributes: dict[str, str] | None = None, queues: int = 2, name: str = "T", perm: int = 6) -> Topic:
    return topic_of(TopicPut(1, name, queues, queues, perm, attributes=attributes or {}))


def compacted(attributes: dict[str, str] | None = None, queues: int = 2) -> Topic:
    attributes = {"cleanup.policy": "COMPACTION", **(attributes or {})}
    return topic_of(CompactedTopicPut(1, "T", queues, queues, attributes=attributes))


def logical(attributes: dict[str, str] | None = None, queues: int = 2) -> Topic:
    return topic_of(LogicalTopicPut(1, "T", queues, queues, attributes=attributes or {}, mapping=MAPPING))


def test_only_ordinary_writable_topics_take_the_compiled_path() -> None:
    assert plain().plain_sends
    assert plain(LIMITED).plain_sends
    special = [plain(PRIORITY), plain(perm=4), plain(name="%RETRY%g"), plain(name="SCHEDULE_TOPIC_XXXX")]
    assert not any(each.plain_sends for each in (*special, compacted(), logical()))


def test_a_logical_topic_translates_between_its_numbers_and_the_physical_ones() -> None:
    topic = logical()
    assert (topic.writable_queues, topic.physical(0), topic.physical(1)) == ((1,), None, 1)
    assert topic.located([(0, 4, 100), (1, 2, 200), (1, -1, 300)]) == [(0, 4, 100), (1, 9, 200), (1, -1, 300)]


def test_an_invalid_stored_limit_deletes_nothing() -> None:
    assert plain({"reserve.time": "soon"}).limits == (0, 0)


@pytest.mark.parametrize(
    ("known", "wanted", "reason"),
    [
        (None, compacted(PRIORITY), "is compacted and cannot have priorities"),
        (None, compacted(LIMITED), "keeps each key"),
        (compacted(), compacted(queues=3), "its number of queues cannot change"),
        (compacted(), plain(), "unchangeable"),
        (plain(), compacted(), "unchangeable"),
        (compacted(), logical(), "one log"),
        (plain(), logical(), "has plain queues in a"),
        (logical(), logical(PRIORITY), "need all queues in one replica group"),
        (logical(), logical(queues=3), "topic spread"),
    ],
)
def test_forbidden_changes_give_a_reason(known: Topic | None, wanted: Topic, reason: str) -> None:
    assert reason in change_conflict(known, wanted)


def test_other_changes_are_allowed() -> None:
    assert change_conflict(plain(), plain({**PRIORITY, **LIMITED}, queues=9)) == ""
    assert change_conflict(logical(PRIORITY), logical({**PRIORITY, **LIMITED})) == ""  # an earlier version allowed it
    assert not any(conflict(plain(), use) for use in Use)
