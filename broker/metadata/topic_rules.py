"""The one table of features that cannot be combined on a topic, each with its reason."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Final

from broker.metadata.topics import LogicalTopic, Topic
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, KEEP_BYTES, KEEP_TIME

__all__ = ["CONFLICTS", "Use", "change_conflict", "conflict", "no_lite_topics"]


class Use(enum.Enum):
    """A property that a topic can have, or an operation on a topic."""

    COMPACTION = enum.auto()
    LOGICAL_QUEUES = enum.auto()
    PRIORITIES = enum.auto()
    LITE_TOPICS = enum.auto()
    RETENTION_LIMITS = enum.auto()
    KEEP_UNTIL_DONE = enum.auto()
    RESIZE = enum.auto()
    """Changing the number of queues in one replica group."""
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
    """Returning offsets to consumers while the replica group has no leader."""


CONFLICTS: Final[Mapping[tuple[Use, Use], str]] = {
    (Use.COMPACTION, Use.LOGICAL_QUEUES): (
        "is compacted and cannot have logical queues: all values of a key must stay in one log"
    ),
    (Use.COMPACTION, Use.PRIORITIES): "is compacted and cannot have priorities: each key must stay in its queue",
    (
        Use.COMPACTION,
        Use.RESIZE,
    ): "is compacted, so its number of queues cannot change: each key must stay in its queue",
    (Use.COMPACTION, Use.RETENTION_LIMITS): (
        f"is compacted and keeps each key until it is deleted, so {KEEP_TIME} and {KEEP_BYTES} cannot be set"
    ),
    (Use.COMPACTION, Use.KEEP_UNTIL_DONE): "is compacted, and already keeps each key until it is deleted",
    (Use.KEEP_UNTIL_DONE, Use.RETENTION_LIMITS): (
        "cannot be kept until done and have an age or size limit, which deletes unfinished messages"
    ),
    (Use.RETENTION_LIMITS, Use.KEEP_UNTIL_DONE): (
        "cannot be kept until done and have an age or size limit, which deletes unfinished messages"
    ),
    (Use.LOGICAL_QUEUES, Use.KEEP_UNTIL_DONE): (
        "has logical queues and cannot be kept until done: a queue's former owners do not know what is finished"
    ),
    (Use.COMPACTION, Use.PURGE): "is compacted and cannot be purged; delete its keys or the topic instead",
    (Use.COMPACTION, Use.TIME_TO_LIVE): (
        "is compacted, so a time to live would bring back an older value; delete the key instead"
    ),
    (
        Use.COMPACTION,
        Use.SCHEDULE,
    ): "is compacted, so a cron schedule would bring back a key that was changed or deleted",
    (Use.COMPACTION, Use.DRAIN): "is compacted and has keys in this replica group; copy the topic, then delete it",
    (
        Use.COMPACTION,
        Use.LITE_TOPICS,
    ): "is compacted and cannot have lite topics: compaction would delete messages from the middle of them",
    (
        Use.LITE_TOPICS,
        Use.RESIZE,
    ): "has lite topics, so its number of queues cannot change: each lite topic must stay in its queue",
    (
        Use.LOGICAL_QUEUES,
        Use.LITE_TOPICS,
    ): "has logical queues and cannot have lite topics: their subscriptions would not move with a queue",
    (Use.LOGICAL_QUEUES, Use.PRIORITIES): (
        "has logical queues and cannot have priorities, which need all queues in one replica group"
    ),
    (Use.LOGICAL_QUEUES, Use.RESIZE): (
        "has logical queues, whose number is set for the whole cluster; change it with `trimq topic spread`"
    ),
    (Use.LOGICAL_QUEUES, Use.CANCEL_BY_SEND): (
        "has logical queues, so only the recall handle identifies the replica group that holds a message; recall "
        "the message instead"
    ),
    (
        Use.LOGICAL_QUEUES,
        Use.MASTER_SLAVE,
    ): "has logical queues, which need Raft: a promoted slave may have missed a move",
    (
        Use.LOGICAL_QUEUES,
        Use.PROVISIONAL_OFFSETS,
    ): "has logical queues, which may have moved to another replica group with their offsets",
}
"""(existing property, requested use) → the reason, as the rest of a sentence that starts with the topic's name."""


def conflict(topic: Topic, use: Use) -> str:
    """Return the reason why `use` is not possible with this topic, or "" if it is."""
    for kind in _kinds(topic):
        if reason := CONFLICTS.get((kind, use)):
            return f"{topic.name} {reason}"
    return ""


def no_lite_topics(name: str, topic: Topic | None) -> str:
    """Return the reason why a topic, which may not exist, is not a parent of lite topics, or "" if it is."""
    return "" if topic is not None and topic.lite else f"{name} has no lite topics; they require +message.type=LITE"


def change_conflict(known: Topic | None, wanted: Topic) -> str:
    """Return the reason why a topic cannot be created as, or changed to, `wanted`, or "" if it can.

    A combination that an earlier version accepted stays allowed, so that the topic's other settings can be changed.
    """
    if known is None:
        added = list(_kinds(wanted))
    elif isinstance(wanted, LogicalTopic) and not isinstance(known, LogicalTopic):
        return conflict(known, Use.LOGICAL_QUEUES) or (
            f"{known.name} has plain queues in {wanted.mapping.group}; choose another name, or delete it first"
        )
    elif known.compacted != (wanted.op.attributes.get(CLEANUP_POLICY) == COMPACTION):
        return f"{CLEANUP_POLICY} is an unchangeable attribute; create another topic, or delete {known.name} first"
    elif known.lite and not wanted.lite:
        return (
            f"{known.name} has lite topics, so its message.type must stay LITE; create another topic, or delete it "
            "first"
        )
    else:
        added = [kind for kind in _kinds(wanted) if kind not in _kinds(known)]
        if (wanted.read_queues, wanted.write_queues) != (known.read_queues, known.write_queues):
            if wanted.lite and not known.lite:
                return f"to get lite topics, {known.name} must keep its number of queues here: {known.write_queues}"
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
    if topic.is_kept:
        yield Use.KEEP_UNTIL_DONE
