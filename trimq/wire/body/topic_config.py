"""Bodies of topic and consumer group configurations (18, 21, 200, 201, 225), and the lists of what waits: timed
messages (9020), undecided transactions (9022), schedules (9052). And places in the log's history (9056 to 9058).

A broker's registration with a name server contains the topic configurations too.
"""

# ruff: noqa: RUF012  (msgspec gives each value a default list of its own)

from __future__ import annotations

from trimq.wire.body.base import I32, I64, UNSET, Body, Optional
from trimq.wire.body.route import DataVersion, MappingDetail, MappingInfo

__all__ = [
    "CLEANUP_POLICY",
    "COMPACTION",
    "KEEP_BYTES",
    "KEEP_TIME",
    "LOGICAL_QUEUES_MAX",
    "CreateTopicList",
    "CutRow",
    "MoveQueues",
    "OpenTransaction",
    "Places",
    "ScheduleRow",
    "SubscriptionGroupConfig",
    "SubscriptionGroupList",
    "SubscriptionGroupTable",
    "TimedMessage",
    "TimerList",
    "TopicConfig",
    "TopicConfigTable",
    "TransactionList",
]

CLEANUP_POLICY = "cleanup.policy"
COMPACTION = "COMPACTION"
"""A topic that is created with this policy keeps the newest message of each key."""
KEEP_TIME = "reserve.time"
"""Attribute of a topic: the age at which its messages are deleted. RocketMQ has it for tiered stores, in hours."""
KEEP_BYTES = "reserve.bytes"
"""Ours: what each of its queues holds at most."""

LOGICAL_QUEUES_MAX = 1_024


class TimedMessage(Body, frozen=True, kw_only=True):
    """One timed message that waits."""

    topic: str
    queueId: int
    dueMs: int
    msgId: str = ""
    """Its unique id."""
    keys: str = ""
    tag: str = ""
    bornMs: int = 0
    bodyBytes: int = 0
    rolled: int = 0
    """How often it was placed anew since it was sent."""
    recallHandle: str = ""
    position: int = -1
    """Of its record in the log; earlier versions do not say it."""


class TimerList(Body, frozen=True, kw_only=True):
    messages: list[TimedMessage] = []
    waiting: int = 0
    """How many wait in this replica group at most: cancelled ones count until their time."""


class OpenTransaction(Body, frozen=True, kw_only=True):
    """A half message whose producer has not said yet what becomes of it."""

    topic: str = ""
    """Where it goes if it is committed."""
    msgId: str = ""
    producerGroup: str = ""
    begunMs: int = 0
    checks: int = 0
    """How often its producer group was asked."""
    checkedMs: int = 0
    offset: int = 0
    """Its place in the queue of half messages."""


class TransactionList(Body, frozen=True, kw_only=True):
    open: int = 0
    """How many are undecided in this replica group."""
    oldest: list[OpenTransaction] = []


class TopicConfig(Body, frozen=True, kw_only=True):
    attributes: dict[str, str] = {}
    mappingDetail: Optional[MappingDetail] = UNSET
    """Of a topic with logical queues, in the answer to 351."""
    order: bool = False
    perm: I32 = 6
    """Bits: 1 inherit, 2 write, 4 read."""
    readQueueNums: I32 = 16
    topicFilterType: str = "SINGLE_TAG"
    topicName: str
    topicSysFlag: I32 = 0
    writeQueueNums: I32 = 16


class TopicConfigTable(Body, frozen=True, kw_only=True):
    """All topics of a broker (Java: TopicConfigSerializeWrapper)."""

    dataVersion: DataVersion = DataVersion()
    topicConfigTable: dict[str, TopicConfig] = {}
    topicQueueMappingInfoMap: Optional[dict[str, MappingInfo]] = UNSET
    """Of the topics with logical queues."""


class MoveQueues(Body, frozen=True, kw_only=True):
    """The request of 9030."""

    topic: str
    queues: list[int]
    to: str


class CreateTopicList(Body, frozen=True, kw_only=True):
    """The request of 18; attributes are changes (`+name` or `-name` → value), as in 17."""

    topicConfigList: list[TopicConfig] = []


class SubscriptionGroupConfig(Body, frozen=True, kw_only=True):
    attributes: dict[str, str] = {}
    brokerId: I64 = 0
    consumeBroadcastEnable: bool = True
    consumeEnable: bool = True
    consumeFromMinEnable: bool = True
    consumeMessageOrderly: bool = False
    consumeTimeoutMinute: I32 = 15
    groupName: str
    groupSysFlag: I32 = 0
    notifyConsumerIdsChangedEnable: bool = True
    retryMaxTimes: I32 = 16
    retryQueueNums: I32 = 1
    whichBrokerWhenConsumeSlowly: I64 = 1


class SubscriptionGroupList(Body, frozen=True, kw_only=True):
    """The request of 225."""

    groupConfigList: list[SubscriptionGroupConfig] = []


class SubscriptionGroupTable(Body, frozen=True, kw_only=True):
    """All consumer groups of a broker (Java: SubscriptionGroupWrapper)."""

    dataVersion: DataVersion = DataVersion()
    forbiddenTable: Optional[dict[str, dict[str, int]]] = UNSET
    subscriptionGroupTable: dict[str, SubscriptionGroupConfig] = {}


class ScheduleRow(Body, frozen=True, kw_only=True):
    """The answer to 9052 is a list of these."""

    topic: str
    name: str
    cron: str
    zone: str
    dueMs: I64


class CutRow(Body, frozen=True, kw_only=True):
    """The answer to 9056 is a list of these. The log has them in the same form."""

    name: str
    token: I64
    """The same in all replica groups that made this cut at one request."""
    atMs: I64
    groups: list[str]
    """Those that were asked to."""


class Places(Body, frozen=True, kw_only=True):
    """The answer to 9057 and 9058."""

    topics: list[str] = []
    offsets: list[tuple[str, str, int, int]] = []
    """Topic, replica group, queue, offset. Other queues of the topics had not begun."""
    more: bool = False
