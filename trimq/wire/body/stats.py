"""Bodies of statistics for tools: topics, consumers, connections, producers, queue index and replication.

These are the responses to codes 202, 203, 208, 303, 308, 315, 317, 321, 328, 907 and 1007, with Java's names.

Some tables are keyed by queue. Such a key is encoded as a string that contains the queue's JSON, which is standard JSON
and which Java reads up to 5.3. Later versions need the bare object that Java servers write (`fastjson.bare_keys`). The
decoders accept both forms.
"""

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)

from __future__ import annotations

from collections.abc import Mapping
from typing import Self, TypeVar

import msgspec

from trimq.wire.body.base import I32, I64, UNSET, Body, Optional, decode_body, encode_body
from trimq.wire.body.heartbeat import MQ, SubscriptionData
from trimq.wire.body.holds import QueueProgress

__all__ = [
    "BrokerStatsData",
    "ConnectionRow",
    "ConnectionRuntime",
    "ConsumeStats",
    "ConsumeStatsList",
    "ConsumerConnection",
    "EpochEntry",
    "EpochEntryCache",
    "HARuntimeInfo",
    "IndexUnit",
    "OffsetWrapper",
    "ProducerConnection",
    "ProducerInfo",
    "ProducerTableInfo",
    "QueryConsumeQueue",
    "QueueTimeSpan",
    "StatsItem",
    "TimeSpans",
    "TopicOffset",
    "TopicStatsTable",
    "TopicTotals",
    "consume_stats_list",
    "queue_key",
    "read_consume_stats_list",
]


V = TypeVar("V")


def queue_key(queue: MQ) -> str:
    """Return a queue's key in a JSON table."""
    return queue.to_json().decode()


def _keyed(table: Mapping[MQ, V]) -> dict[str, V]:
    return {queue_key(queue): value for queue, value in table.items()}


def _unkeyed(table: Mapping[str, V]) -> dict[MQ, V]:
    return {decode_body(key.encode(), MQ): value for key, value in table.items()}


class TopicOffset(Body, frozen=True, kw_only=True):
    lastUpdateTimestamp: I64 = 0
    maxOffset: I64 = 0
    minOffset: I64 = 0


class _RawTopicStats(Body, frozen=True, kw_only=True):
    offsetTable: dict[str, TopicOffset] = {}


class TopicStatsTable(msgspec.Struct, frozen=True, kw_only=True):
    """The response to 202."""

    offsetTable: dict[MQ, TopicOffset] = {}

    @classmethod
    def from_json(cls, data: bytes | memoryview) -> Self:
        """Decode the body. Raises `ProtocolError`."""
        return cls(offsetTable=_unkeyed(decode_body(data, _RawTopicStats).offsetTable))

    def to_json(self) -> bytes:
        return encode_body(_RawTopicStats(offsetTable=_keyed(self.offsetTable)))


class TopicTotals(Body, frozen=True, kw_only=True):
    """The response to 9081, a trimq extension."""

    totals: dict[str, tuple[I64, I64]] = {}
    """By topic, the sums of its queues' first offsets and end offsets. Topics that never had a message are omitted."""
    sizes: dict[str, I64] = {}
    """If requested, the bytes of the messages that topics hold."""


class OffsetWrapper(Body, frozen=True, kw_only=True):
    """One queue's progress for one consumer group."""

    brokerOffset: I64 = 0
    consumerOffset: I64 = 0
    lastTimestamp: I64 = 0
    pullOffset: I64 = 0
    pending: Optional[I64] = UNSET
    """A trimq extension: the number of messages that the consumer group has yet to process."""
    deleted: Optional[I64] = UNSET
    """A trimq extension: the number of deleted messages that the committed offset has yet to pass."""
    origin: Optional[str] = UNSET
    """A trimq extension for a retry topic: the topic whose retries `pending` counts, if there is only one."""
    waitedMs: Optional[I64] = UNSET
    """A trimq extension, on request: the age of the next message that waits to be delivered, if there is one."""
    oldestMs: Optional[I64] = UNSET
    """The same for the oldest unfinished message."""
    idleMs: Optional[I64] = UNSET
    """The time since the group last advanced or gained a member. Sent with `waitedMs`, unless a clock has leapt."""
    progress: Optional[QueueProgress] = UNSET
    """A trimq extension, on request: what the group has finished and tried after `consumerOffset`."""

    @property
    def lag(self) -> int:
        """The lag: `pending`, or the difference of the offsets if the broker does not report it."""
        return self.pending if isinstance(self.pending, int) else max(0, self.brokerOffset - self.consumerOffset)


class _RawConsumeStats(Body, frozen=True, kw_only=True):
    consumeTps: float = 0.0
    offsetTable: dict[str, OffsetWrapper] = {}


class ConsumeStats(msgspec.Struct, frozen=True, kw_only=True):
    """The response to 208."""

    consumeTps: float = 0.0
    offsetTable: dict[MQ, OffsetWrapper] = {}

    @classmethod
    def from_json(cls, data: bytes | memoryview) -> Self:
        """Decode the body. Raises `ProtocolError`."""
        raw = decode_body(data, _RawConsumeStats)
        return cls(consumeTps=raw.consumeTps, offsetTable=_unkeyed(raw.offsetTable))

    def to_json(self) -> bytes:
        return encode_body(_RawConsumeStats(consumeTps=self.consumeTps, offsetTable=_keyed(self.offsetTable)))


class ConnectionRow(Body, frozen=True, kw_only=True):
    clientAddr: str = ""
    clientId: str = ""
    language: str = "OTHER"
    version: I32 = 0


class ConsumerConnection(Body, frozen=True, kw_only=True):
    """The response to 203."""

    connectionSet: list[ConnectionRow] = []
    consumeFromWhere: str = "CONSUME_FROM_LAST_OFFSET"
    consumeType: str = "CONSUME_PASSIVELY"
    messageModel: str = "CLUSTERING"
    subscriptionTable: dict[str, SubscriptionData] = {}


class ProducerConnection(Body, frozen=True, kw_only=True):
    """The response to 204."""

    connectionSet: list[ConnectionRow] = []


class StatsItem(Body, frozen=True, kw_only=True):
    """One statistic over one time span."""

    avgpt: float = 0.0
    """The average per event, such as bytes per message. 1 for a plain event count."""
    sum: I64 = 0
    tps: float = 0.0


class BrokerStatsData(Body, frozen=True, kw_only=True):
    """The response to 315."""

    statsDay: StatsItem = StatsItem()
    statsHour: StatsItem = StatsItem()
    statsMinute: StatsItem = StatsItem()


class QueueTimeSpan(Body, frozen=True, kw_only=True):
    """The store times, in ms, of a queue's first and last messages and at a consumer group's offset."""

    consumeTimeStamp: I64 = 0
    delayTime: I64 = 0
    maxTimeStamp: I64 = 0
    messageQueue: MQ
    minTimeStamp: I64 = 0


class TimeSpans(Body, frozen=True, kw_only=True):
    """The response to 303."""

    consumeTimeSpanSet: list[QueueTimeSpan] = []


class IndexUnit(Body, frozen=True, kw_only=True):
    """One entry of a queue's index."""

    eval: bool = True
    """Whether the message matches the consumer group's filter."""
    msg: str = ""
    physicOffset: I64
    physicSize: I32
    tagsCode: I64


class QueryConsumeQueue(Body, frozen=True, kw_only=True):
    """The response to 321."""

    filterData: str = ""
    maxQueueIndex: I64
    minQueueIndex: I64
    queueData: list[IndexUnit] = []


class ProducerInfo(Body, frozen=True, kw_only=True):
    clientId: str
    language: str = "OTHER"
    lastUpdateTimestamp: I64 = 0
    remoteIP: str = ""
    version: I32 = 0


class ProducerTableInfo(Body, frozen=True, kw_only=True):
    """The response to 328: the members of each producer group."""

    data: dict[str, list[ProducerInfo]] = {}


class ConnectionRuntime(Body, frozen=True, kw_only=True):
    """One replica as the leader (master) sees it."""

    addr: str
    diff: I64 = 0
    inSync: bool = False
    slaveAckOffset: I64 = 0
    transferFromWhere: I64 = 0
    transferredByteInSecond: I64 = 0


class HARuntimeInfo(Body, frozen=True, kw_only=True):
    """The response to 907."""

    haClientRuntimeInfo: dict[str, str | int | bool] = {}
    haConnectionInfo: list[ConnectionRuntime] = []
    inSyncSlaveNums: I32 = 0
    master: bool = False
    masterCommitLogMaxOffset: I64 = 0


class EpochEntry(Body, frozen=True, kw_only=True, omit_defaults=True):
    """A term (an epoch, in a master-slave group) and the log positions of its entries."""

    endOffset: I64
    epoch: I64
    startOffset: I64
    carry: I64 = 0
    """The part of the term that `epoch` lacks, because Java reads that into 32 bits. Only a recovery has one."""

    @classmethod
    def of(cls, term: int, start: int, end: int) -> EpochEntry:
        return cls(epoch=term % (1 << 31), carry=term >> 31 << 31, startOffset=start, endOffset=end)

    @property
    def term(self) -> int:
        return self.carry + self.epoch


class EpochEntryCache(Body, frozen=True, kw_only=True):
    """The response to 1007."""

    brokerId: I64 = 0
    brokerName: str = ""
    clusterName: str = ""
    epochList: list[EpochEntry] = []
    maxOffset: I64 = 0


class _RawConsumeStatsList(Body, frozen=True, kw_only=True):
    consumeStatsList: list[dict[str, list[_RawConsumeStats]]] = []


def read_consume_stats_list(data: bytes | memoryview) -> dict[str, list[ConsumeStats]]:
    """Decode the response to 317 into each consumer group's progress per topic. Raises `ProtocolError`."""
    found: dict[str, list[ConsumeStats]] = {}
    for row in decode_body(data, _RawConsumeStatsList).consumeStatsList:
        for group, listed in row.items():  # a group that spans two pages appears twice
            stats = [ConsumeStats(consumeTps=raw.consumeTps, offsetTable=_unkeyed(raw.offsetTable)) for raw in listed]
            found.setdefault(group, []).extend(stats)
    return found


class ConsumeStatsList:
    """Builds the response to 317. Each table is encoded when it is added, so that no step takes long."""

    def __init__(self, addr: str) -> None:
        self._addr = addr
        self._groups: dict[str, list[msgspec.Raw]] = {}
        self._lag = 0

    def add(self, group: str, *tables: ConsumeStats) -> None:
        self._groups.setdefault(group, []).extend(msgspec.Raw(stats.to_json()) for stats in tables)
        self._lag += sum(row.lag for stats in tables for row in stats.offsetTable.values())

    def to_json(self) -> bytes:
        rows = [{group: tables} for group, tables in self._groups.items()]
        return encode_body(
            {"brokerAddr": self._addr, "consumeStatsList": rows, "totalDiff": self._lag, "totalInflightDiff": 0}
        )


def consume_stats_list(addr: str, groups: dict[str, list[ConsumeStats]]) -> bytes:
    """Encode the response to 317 from each consumer group's progress per topic."""
    found = ConsumeStatsList(addr)
    for group, listed in groups.items():
        found.add(group, *listed)
    return found.to_json()
