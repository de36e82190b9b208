"""Bodies of topic configurations (18, 21, 351) and of the request that moves logical queues (9030)."""

from __future__ import annotations

from trimq.wire.body.base import I32, UNSET, Body, Optional
from trimq.wire.body.route import DataVersion, MappingDetail, MappingInfo

__all__ = [
    "CLEANUP_POLICY",
    "COMPACTION",
    "KEEP_BYTES",
    "KEEP_FOR_GROUP",
    "KEEP_TIME",
    "KEEP_UNTIL_DONE",
    "LOGICAL_QUEUES_MAX",
    "STRICT_ORDER",
    "CreateTopicList",
    "MoveQueues",
    "TopicConfig",
    "TopicConfigTable",
]

# ruff: noqa: RUF012  (msgspec gives each value a default list of its own)


CLEANUP_POLICY = "cleanup.policy"
COMPACTION = "COMPACTION"
"""A topic created with this policy keeps the latest message for each key."""
KEEP_TIME = "reserve.time"
"""A topic attribute for the age at which messages are deleted. RocketMQ uses it for tiered storage, in hours."""
KEEP_BYTES = "reserve.bytes"
"""A trimq topic attribute for the maximum size of each queue."""
KEEP_FOR_GROUP = "reserve.for.group"
"""A consumer group that starts at a topic's first message. A kept topic keeps them before it has subscribed, too."""
KEEP_UNTIL_DONE = "reserve.until.done"
"""A trimq topic attribute. If it is `true`, unfinished messages are not deleted for their age or for disk space."""
STRICT_ORDER = "order.strict"
"""A trimq topic attribute. If it is `true`, order keys wait for a replica group however long that is down.

An ordered task sets it unless it is `false`.
"""

LOGICAL_QUEUES_MAX = 1_024


class TopicConfig(Body, frozen=True, kw_only=True):
    attributes: dict[str, str] = {}
    keyMap: Optional[dict[str, I32]] = UNSET
    """A trimq extension, in a registration: the queues that take keys, in each replica group that has the topic."""
    mappingDetail: Optional[MappingDetail] = UNSET
    """Set for a topic with logical queues, in the response to 351."""
    order: bool = False
    perm: I32 = 6
    """Bits: 1 inherit, 2 write, 4 read."""
    readQueueNums: I32 = 16
    spreadsBySends: Optional[bool] = UNSET
    """A trimq extension, in a registration: a send has created the topic, and the home has yet to record it."""
    topicFilterType: str = "SINGLE_TAG"
    topicName: str
    topicSysFlag: I32 = 0
    writeQueueNums: I32 = 16


class TopicConfigTable(Body, frozen=True, kw_only=True):
    """All topics of a broker (Java: TopicConfigSerializeWrapper)."""

    dataVersion: DataVersion = DataVersion()
    topicConfigTable: dict[str, TopicConfig] = {}
    topicQueueMappingInfoMap: Optional[dict[str, MappingInfo]] = UNSET
    """The mappings of the topics that have logical queues."""


class MoveQueues(Body, frozen=True, kw_only=True):
    """The request of 9030."""

    topic: str
    queues: list[int]
    to: str


class CreateTopicList(Body, frozen=True, kw_only=True):
    """The request of 18. As in 17, attributes are changes, keyed by `+name` or `-name`."""

    topicConfigList: list[TopicConfig] = []
