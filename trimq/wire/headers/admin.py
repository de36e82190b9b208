"""Headers for admin tools: topics (17, 202), consumer groups (203, 207, 208, 314, 345) and broker inspection.

The inspection codes are 303, 307, 308, 309, 315, 321 and 9001. Codes 21, 28, 200 and 201 have no header fields.
"""

from __future__ import annotations

from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "CloneOffsetHeader",
    "ConsumeStatsHeader",
    "ConsumerConnectionHeader",
    "ConsumerRequestHeader",
    "CorrectionOffsetHeader",
    "CreateTopicHeader",
    "DeleteGroupHeader",
    "DeleteTopicHeader",
    "GroupStatusHeader",
    "PauseKeysHeader",
    "PurgeTopicHeader",
    "QueryConsumeQueueHeader",
    "StatsDataHeader",
    "SubscriptionHeader",
    "TimeSpanHeader",
    "TopicStatsHeader",
]


class ConsumerRequestHeader(Header, frozen=True, kw_only=True):
    """Codes 307 and 309, which the broker relays to a consumer."""

    consumer_group: str
    client_id: str = ""
    """Empty means any member."""
    jstack_enable: bool = False
    """307 only."""
    msg_id: str = ""
    """An offset message id. 309 only."""


class TimeSpanHeader(Header, frozen=True, kw_only=True):
    """Code 303."""

    topic: str
    group: str


class CorrectionOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 308."""

    topic: str
    compare_group: str
    filter_groups: str = ""
    """Comma-separated names."""


class CloneOffsetHeader(Header, frozen=True, kw_only=True):
    """Code 314."""

    src_group: str
    dest_group: str
    topic: str = ""
    """Empty means every topic for which the source group has offsets."""
    offline: bool = False


class StatsDataHeader(Header, frozen=True, kw_only=True):
    """Code 315."""

    stats_name: str
    stats_key: str


class QueryConsumeQueueHeader(Header, frozen=True, kw_only=True):
    """Code 321."""

    topic: str
    queue_id: I32 = 0
    index: I64 = 0
    count: I32 = 10
    consumer_group: str = ""


class SubscriptionHeader(Header, frozen=True, kw_only=True):
    """Code 345."""

    group: str
    topic: str = ""


class CreateTopicHeader(Header, frozen=True, kw_only=True):
    """Code 17: create or change a topic."""

    quiet = frozenset({"auto"})

    topic: str
    default_topic: str = "TBW102"
    read_queue_nums: I32
    write_queue_nums: I32
    perm: I32
    """Bits: 1 inherit, 2 write, 4 read."""
    topic_filter_type: str = "SINGLE_TAG"
    topic_sys_flag: I32 = 0
    order: bool = False
    attributes: str = ""
    """Comma-separated changes, each `+name=value` or `-name`."""
    force: bool | None = None
    auto: bool = False
    """trimq extension: auto-create the topic as a first send would, if allowed. An existing topic is unchanged."""
    groups: str = ""
    """trimq extension: make the change in these comma-separated replica groups, or with `*` in all undrained ones."""
    only: str | None = None
    """With `groups`: create no topic, and beside the attributes change only these: `read`, `write` and `perm`."""

    @classmethod
    def like(cls, topic: TopicConfig, read: int, write: int, perm: int) -> CreateTopicHeader:
        """Return a header with these queue counts and this permission, and all other settings from `topic`."""
        return cls(
            topic=topic.topicName,
            read_queue_nums=read,
            write_queue_nums=write,
            perm=perm,
            topic_filter_type=topic.topicFilterType,
            topic_sys_flag=topic.topicSysFlag,
            order=topic.order,
            attributes=",".join(f"+{name}={value}" for name, value in topic.attributes.items()),
        )


class PauseKeysHeader(Header, frozen=True, kw_only=True):
    """Code 9125."""

    topic: str
    pause_ms: int | None = None
    """Counted from now, and replaces an earlier pause. Without it, the request changes nothing."""


class PurgeTopicHeader(Header, frozen=True, kw_only=True):
    """Code 9023."""

    topic: str
    before: int | None = None
    """If set, delete only the messages stored before this time."""


class TopicStatsHeader(Header, frozen=True, kw_only=True):
    """Code 202. The response is a `TopicStatsTable`."""

    topic: str


class DeleteTopicHeader(Header, frozen=True, kw_only=True):
    """Code 215."""

    quiet = frozenset({"unless_pending"})

    topic: str
    unless_pending: bool = False
    """trimq's extension: refuse while a message waits here for the topic, because its queues are elsewhere."""


class DeleteGroupHeader(Header, frozen=True, kw_only=True):
    """Code 207."""

    group_name: str


class ConsumerConnectionHeader(Header, frozen=True, kw_only=True):
    """Code 203. The response is a `ConsumerConnection`, or code 206 if no consumer is connected."""

    consumer_group: str


class ConsumeStatsHeader(Header, frozen=True, kw_only=True):
    """Code 208. The response is a `ConsumeStats`."""

    quiet = frozenset({"retries", "subscribed", "waits"})

    consumer_group: str
    topic: str = ""
    topic_list: str = ""
    """Topics, separated by `;`."""
    retries: bool = False
    """trimq extension: include the retries of these topics."""
    subscribed: bool = False
    """trimq extension: the group subscribes to these topics elsewhere, so report them even if it is unknown here."""
    waits: bool = False
    """trimq extension: report `waitedMs`, `oldestMs` and `idleMs`, in all topics that the group has read."""

    def topics(self) -> list[str]:
        """Return the requested topics. Empty means all for which the consumer group has offsets."""
        names = [name for name in self.topic_list.split(";") if name]
        return names or ([self.topic] if self.topic else [])


class GroupStatusHeader(Header, frozen=True, kw_only=True):
    """Code 9001 (trimq extension)."""

    group: str = ""
    """The replica group (brokerName). Empty means the group that this address serves."""
