"""The one table of features that cannot be combined on a topic, each with its reason."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Final

from broker.metadata.topics import LogicalTopic, Topic
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, KEEP_BYTES, KEEP_TIME

__all__ = ["CONFLICTS", "Use", "change_conflict", "conflict", "no_lite_topics"]


class Use(enum.Enum):
    """A property that a topic can have, or something that can be done with one."""

    COMPACTION = enum.auto()
    LOGICAL_QUEUES = enum.auto()
    PRIORITIES = enum.auto()
    LITE_TOPICS = enum.auto()
    RETENTION_LIMITS = enum.auto()
    RESIZE = enum.auto()
    """Setting the number of queues of one replica group."""
    PURGE = enum.auto()
    TIME_TO_LIVE = enum.auto()
    SCHEDULE = enum.auto()
    CANCEL_BY_SEND = enum.auto()
    """Cancelling a delayed message by a send with TIMER_DEL_UNIQKEY."""
    DRAIN = enum.auto()
    """Leaving a replica group once consumers have read its messages."""
    MASTER_SLAVE = enum.auto()
    """Replicating without elections."""
    PROVISIONAL_OFFSETS = enum.auto()
    """Telling consumers their offsets while the replica group has no leader."""


CONFLICTS: Final[Mapping[tuple[Use, Use], str]] = {
    (Use.COMPACTION, Use.LOGICAL_QUEUES): (
        "is compacted, and a key's values have to stay in one log: a logical queue leaves them behind when it moves"
    ),
    (Use.COMPACTION, Use.PRIORITIES): "is compacted, and each key has to stay in its queue: priorities would move it",
    (Use.COMPACTION, Use.RESIZE): "is compacted, and each key has to stay in its queue: it keeps its number of queues",
    (Use.COMPACTION, Use.RETENTION_LIMITS): (
        f"is compacted and keeps each key until it is deleted: it takes no {KEEP_TIME} or {KEEP_BYTES}"
    ),
    (Use.COMPACTION, Use.PURGE): "is compacted and keeps each key until it is deleted: delete its keys, or the topic",
    (Use.COMPACTION, Use.TIME_TO_LIVE): (
        "is compacted, where a time to live would bring an older value back: delete the key instead"
    ),
    (Use.COMPACTION, Use.SCHEDULE): "is compacted, where a schedule would bring back a key that was changed or deleted",
    (Use.COMPACTION, Use.DRAIN): "is compacted, and its keys live here: copy it, then delete it",
    (Use.COMPACTION, Use.LITE_TOPICS): "is compacted, which would delete messages from the middle of a lite topic",
    (Use.LITE_TOPICS, Use.RESIZE): "has lite topics, and each has to stay in its queue: it keeps its number of queues",
    (
        Use.LOGICAL_QUEUES,
        Use.LITE_TOPICS,
    ): "has logical queues, which would move without their lite subscriptions",
    (Use.LOGICAL_QUEUES, Use.PRIORITIES): (
        "has logical queues, which lie in different replica groups: priorities are queues that one group compares"
    ),
    (Use.LOGICAL_QUEUES, Use.RESIZE): (
        "has logical queues, whose number belongs to the whole cluster: `trimq topic spread` changes them"
    ),
    (Use.LOGICAL_QUEUES, Use.CANCEL_BY_SEND): (
        "has logical queues, and only the recall handle names the replica group in which a message waits: recall it"
    ),
    (Use.LOGICAL_QUEUES, Use.MASTER_SLAVE): "has logical queues, which need Raft: a promoted slave may forget a move",
    (Use.LOGICAL_QUEUES, Use.PROVISIONAL_OFFSETS): "has logical queues, which may have moved on with their offsets",
}
"""(what a topic has, what is wanted) → the reason, as the rest of a sentence that begins with the topic's name."""


def conflict(topic: Topic, use: Use) -> str:
    """The reason why `use` is not possible with this topic; "" if it is."""
    for kind in _kinds(topic):
        if reason := CONFLICTS.get((kind, use)):
            return f"{topic.name} {reason}"
    return ""


def no_lite_topics(name: str, topic: Topic | None) -> str:
    """The reason why a topic, which may not exist, is no parent of lite topics; "" if it is one."""
    return "" if topic is not None and topic.lite else f"{name} has no lite topics: they need +message.type=LITE"


def change_conflict(known: Topic | None, wanted: Topic) -> str:
    """The reason why a topic cannot be created as, or changed to, `wanted`; "" if it can.

    A combination that an earlier version accepted stays allowed, so that the topic's other settings can be changed.
    """
    if known is None:
        added = list(_kinds(wanted))
    elif isinstance(wanted, LogicalTopic) and not isinstance(known, LogicalTopic):
        return conflict(known, Use.LOGICAL_QUEUES) or (
            f"{known.name} has plain queues in {wanted.mapping.group}: choose another name, or delete it first"
        )
    elif known.compacted != (wanted.op.attributes.get(CLEANUP_POLICY) == COMPACTION):
        return f"{CLEANUP_POLICY} is an unchangeable attribute: create another topic, or delete {known.name} first"
    elif known.lite and not wanted.lite:
        return f"{known.name} has lite topics, so its message.type stays LITE: create another topic, or delete it first"
    else:
        added = [kind for kind in _kinds(wanted) if kind not in _kinds(known)]
        if (wanted.read_queues, wanted.write_queues) != (known.read_queues, known.write_queues):
            added.append(Use.RESIZE)
    return next(filter(None, (conflict(wanted, use) for use in added)), "")


def _kinds(topic: Topic) -> Iterator[Use]:
    if topic.compacted:
        yield Use.COMPACTION
    if isinstance(topic, LogicalTopic):
        yield Use.LOGICAL_QUEUES
    if topic.message_type == "PRIORITY":
        yield Use.PRIORITIES
    if topic.message_type == "LITE":
        yield Use.LITE_TOPICS
    if any(topic.limits):
        yield Use.RETENTION_LIMITS
