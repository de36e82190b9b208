"""The owners of retry topics. `trimq.message.names` builds and parses their names.

| name | holds | owner |
|---|---|---|
| `%RETRY%group` | retries for members that pull | the consumer group |
| `%RETRY%group+topic` | retries for members that pop | the group's subscription to the topic |
| `%RETRY%group_topic` | the same, stored by earlier releases | found from the offsets: `legacy_owners` |

Group and topic names cannot contain `+`, so the first two forms are unambiguous. The third is not, but pop consumers
still use it in acknowledgements, because RocketMQ's clients before 5.2 support no other form.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from broker.metadata.ops import TopicDel, key_of
from broker.metadata.tables import Tables
from broker.metadata.topics import Topic
from trimq.message import properties
from trimq.message.names import (
    MAX_GROUP_BYTES,
    is_retry,
    legacy_retry_topic,
    popped_topic,
    retry_topic,
    split_retry,
)
from trimq.message.record import Record

__all__ = [
    "RetryOwner",
    "acknowledged_topic",
    "deletions_with_group",
    "deletions_with_offsets",
    "deletions_with_topic",
    "has_rival",
    "is_legacy_retry",
    "legacy_owners",
    "legacy_subscribers",
    "named_owner",
    "owners",
    "pop_retries",
    "possible_owners",
    "subscribed_topic",
]


class RetryOwner(NamedTuple):
    """A consumer group, or one of its subscriptions."""

    group: str
    topic: str = ""
    """Empty for the group's own retry topic."""

    @property
    def retry_topic(self) -> str:
        return retry_topic(self.group, self.topic)

    def __str__(self) -> str:
        return f"consumer group {self.group}{f' with topic {self.topic}' if self.topic else ''}"


def named_owner(name: str, requester: str = "") -> RetryOwner:
    """Parse the owner from a retry topic's name. A legacy name is recognised only for the group `requester`."""
    if requester and not popped_topic(name) and name.startswith(prefix := legacy_retry_topic(requester, "")):
        return RetryOwner(requester, name.removeprefix(prefix))
    return RetryOwner(*split_retry(name))


def subscribed_topic(name: str, group: str = "") -> str:
    """Return the topic whose pop retries `name` holds. Any other name is returned unchanged."""
    return (named_owner(name, group).topic or name) if is_retry(name) else name


def pop_retries(tables: Tables, group: str, topic: str) -> Topic | None:
    """Return a subscription's pop retry topic, or None if it has had no message yet."""
    return tables.topics.get(retry_topic(group, topic).encode())


def acknowledged_topic(tables: Tables, group: str, named: str, queue: int, is_leased: Callable[[int], bool]) -> str:
    """Return the topic that holds a popped message, given the name in its acknowledgement.

    `is_leased` returns whether the queue with a given key has the message's lease.
    """
    origin = subscribed_topic(named, group)
    if origin == named or popped_topic(named):
        return named
    legacy = tables.topics.get(named.encode())
    if legacy is not None and (is_leased(key_of(legacy.tid, queue)) or pop_retries(tables, group, origin) is None):
        return named
    return retry_topic(group, origin)


def possible_owners(tables: Tables, name: str) -> Iterator[RetryOwner]:
    """Yield each way to parse a retry topic's name whose group exists, or was deleted with its offsets kept."""
    readings = [named_owner(name)]
    if not popped_topic(name):
        rest = readings[0].group
        ends = (at for at, letter in enumerate(rest[: MAX_GROUP_BYTES + 1]) if letter == "_")
        readings += [RetryOwner(rest[:end], rest[end + 1 :]) for end in ends if rest[end + 1 :]]
    return (each for each in readings if tables.groups.offsets_id(each.group) is not None)


def has_rival(tables: Tables, name: str, group: str) -> bool:
    """Return whether a group other than `group` could own a retry topic. The result changes only when groups do."""
    return not popped_topic(name) and any(each.group != group for each in possible_owners(tables, name))


def owners(tables: Tables, name: str) -> list[RetryOwner]:
    """Return the owners of a retry topic. There is exactly one, except for a legacy name."""
    named = named_owner(name)
    exists = tables.topics.get(name.encode()) is not None
    if named.topic or tables.groups.get(named.group) is not None or (exists and named.group in tables.groups.retired):
        return [named]
    return legacy_owners(tables, name)


def legacy_owners(tables: Tables, name: str) -> list[RetryOwner]:
    """Return the subscriptions whose pop retries an earlier release may have stored in this topic."""
    if popped_topic(name) or tables.topics.get(name.encode()) is None:
        return []
    readings = list(possible_owners(tables, name))
    subscriptions = [each for each in readings if each.topic]
    readers = [each for each in subscriptions if _has_offsets(tables, each.group, name)]
    if readers or len(subscriptions) < len(readings):
        return readers
    return legacy_subscribers(tables, name)  # no group has popped since the first retry


def legacy_subscribers(tables: Tables, name: str) -> list[RetryOwner]:
    """Return all subscriptions to which this legacy name could refer."""
    return [
        each
        for each in possible_owners(tables, name)
        if each.topic and (_has_offsets(tables, *each) or _has_offsets(tables, each.group, name))
    ]


def is_legacy_retry(tables: Tables, record: Record) -> bool:
    """Return whether a record in `%RETRY%group_topic` is a pop retry, and not a retry of a group `group_topic`.

    Such a group counts until its offsets are deleted. Until then, a record that names its origin is taken for its own.
    """
    if tables.groups.offsets_id(named_owner(record.topic.decode()).group) is None:
        return tables.topics.get(record.topic) is not None  # it may have gone with the group since the read
    return not properties.get(record.properties, b"RETRY_TOPIC")


def deletions_with_group(tables: Tables, group: str) -> list[TopicDel]:
    """Return the ops that delete the pop retry topics of a group's subscriptions."""
    retries = _pop_retry_topics(tables, group)
    return [TopicDel(tid) for tid, found in retries if all(owner.group == group for owner in found)]


def deletions_with_offsets(tables: Tables, group: str) -> list[TopicDel]:
    """Return the op that deletes a group's own retry topic if, without the group, it could pass for a legacy one."""
    topic = tables.topics.get(retry_topic(group).encode())
    if topic is None or "_" not in group or legacy_owners(tables, topic.name):
        return []
    return [TopicDel(topic.tid)]


def deletions_with_topic(tables: Tables, topic: str) -> list[TopicDel]:
    """Return the ops that delete the pop retry topics of all subscriptions to a topic."""
    retries = _pop_retry_topics(tables, topic)
    return [TopicDel(tid) for tid, found in retries if all(owner.topic == topic for owner in found)]


def _pop_retry_topics(tables: Tables, owner: str) -> Iterator[tuple[int, list[RetryOwner]]]:
    for info in tables.topics.retries_naming(owner):
        found = owners(tables, info.name)
        if found and found[0].topic:
            yield info.tid, found


def _has_offsets(tables: Tables, group: str, topic: str) -> bool:
    gid, info = tables.groups.offsets_id(group), tables.topics.get(topic.encode())
    if gid is None or info is None:
        return False
    return any(tables.offsets.get(gid, key_of(info.tid, queue)) is not None for queue in range(info.read_queues))
