"""Bodies that describe running consumers: offset tables (220 to 223), running info (307), direct consumption (309).

An offset table holds the offsets that a reset sets (220, 222), or a consumer's progress (221, 223). It is keyed by
queue, and each client expects a different form: Java a string key containing the queue's JSON, Go the bare object as
the key, and C++ a list. The decoder accepts all three.

Running info is a consumer's own report of its state. 309 returns the outcome of one message consumed on demand.
"""

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Self

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.body import fastjson
from trimq.wire.body.base import I32, I64, Body, convert_body, decode_body, encode_body
from trimq.wire.body.heartbeat import MQ, SubscriptionData
from trimq.wire.body.stats import queue_key

__all__ = [
    "ConsumeDirectlyResult",
    "ConsumeStatus",
    "ConsumerRunningInfo",
    "ProcessQueueInfo",
    "consumer_table_body",
    "queue_table_body",
    "read_consumer_table",
    "read_queue_table",
    "read_reset_body",
    "reset_body",
]


LIST: Final = frozenset({"CPP"})
RAW: Final = frozenset({"GO"})


class _Row(Body, frozen=True, kw_only=True):
    brokerName: str = ""
    queueId: int
    topic: str
    offset: I64


def reset_body(table: Mapping[MQ, int], language: str = "JAVA") -> bytes:
    """Encode the body of 220, or of the response to 222, in the form that clients of this language expect."""
    if language in LIST:
        rows = [
            _Row(brokerName=mq.brokerName, queueId=mq.queueId, topic=mq.topic, offset=at) for mq, at in table.items()
        ]
        return encode_body({"offsetTable": rows})
    if language in RAW:
        pairs = b",".join(b"%b:%d" % (mq.to_json(), at) for mq, at in table.items())
        return b'{"offsetTable":{%b}}' % pairs
    return encode_body({"offsetTable": {queue_key(mq): at for mq, at in table.items()}})


def read_reset_body(data: bytes | memoryview) -> dict[MQ, int]:
    """Decode a reset body in any of its forms. Raises `ProtocolError`."""
    found = fastjson.parse(bytes(data))
    table = found.get("offsetTable") if isinstance(found, dict) else None
    if isinstance(table, list):
        rows = [convert_body(each, _Row) for each in table]
        return {MQ(brokerName=row.brokerName, queueId=row.queueId, topic=row.topic): row.offset for row in rows}
    return _unkeyed(table)


def queue_table_body(table: Mapping[MQ, int]) -> bytes:
    """Encode a consumer's response to 221."""
    return encode_body({"messageQueueTable": {queue_key(mq): at for mq, at in table.items()}})


def read_queue_table(data: bytes | memoryview) -> dict[MQ, int]:
    """Decode a consumer's response to 221. Raises `ProtocolError`."""
    found = fastjson.parse(bytes(data))
    return _unkeyed(found.get("messageQueueTable") if isinstance(found, dict) else None)


def consumer_table_body(tables: Mapping[str, Mapping[MQ, int]]) -> bytes:
    """Encode a broker's response to 223: offsets by client id and queue."""
    keyed = {client: {queue_key(mq): at for mq, at in table.items()} for client, table in tables.items()}
    return encode_body({"consumerTable": keyed})


def read_consumer_table(data: bytes | memoryview) -> dict[str, dict[MQ, int]]:
    """Decode a broker's response to 223. Raises `ProtocolError`."""
    found = fastjson.parse(bytes(data))
    tables = found.get("consumerTable") if isinstance(found, dict) else None
    if not isinstance(tables, dict):
        return {}
    return {client: _unkeyed(table) for client, table in tables.items()}


def _unkeyed(table: fastjson.Value) -> dict[MQ, int]:
    if table is None:
        return {}
    try:
        offsets = msgspec.convert(table, dict[str, I64], strict=False)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"offset table: {error}") from None
    return {decode_body(key.encode(), MQ): at for key, at in offsets.items()}


class ProcessQueueInfo(Body, frozen=True, kw_only=True):
    """The state of one queue that a consumer reads. `droped` is the spelling on the wire."""

    cachedMsgCount: I32 = 0
    cachedMsgMaxOffset: I64 = 0
    cachedMsgMinOffset: I64 = 0
    cachedMsgSizeInMiB: I32 = 0
    commitOffset: I64 = 0
    droped: bool = False
    lastConsumeTimestamp: I64 = 0
    lastLockTimestamp: I64 = 0
    lastPullTimestamp: I64 = 0
    locked: bool = False
    transactionMsgCount: I32 = 0
    transactionMsgMaxOffset: I64 = 0
    transactionMsgMinOffset: I64 = 0
    tryUnlockTimes: I64 = 0


class ConsumeStatus(Body, frozen=True, kw_only=True):
    """The consumption statistics of one topic. Rates (TPS) are per second, and latencies (RT) in milliseconds."""

    consumeFailedMsgs: I64 = 0
    consumeFailedTPS: float = 0.0
    consumeOKTPS: float = 0.0
    consumeRT: float = 0.0
    pullRT: float = 0.0
    pullTPS: float = 0.0


class _Raw(Body, frozen=True, kw_only=True):
    jstack: str = ""
    mqPopTable: dict[str, dict[str, int]] = {}
    mqTable: dict[str, ProcessQueueInfo] = {}
    properties: dict[str, str] = {}
    statusTable: dict[str, ConsumeStatus] = {}
    subscriptionSet: list[SubscriptionData] = []
    userConsumerInfo: dict[str, str] = {}


class ConsumerRunningInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The response to 307."""

    properties: Mapping[str, str] = {}
    subscriptions: list[SubscriptionData] = []
    queues: Mapping[MQ, ProcessQueueInfo] = {}
    statuses: Mapping[str, ConsumeStatus] = {}
    stacks: str = ""

    @property
    def pops(self) -> bool:
        """Whether this is a pop consumer, which owns no queues. `queues` then shows only the messages it holds."""
        return self.properties.get("PROP_CONSUME_TYPE") == "CONSUME_POP"

    @classmethod
    def from_json(cls, data: bytes | memoryview) -> Self:
        """Decode the body. Raises `ProtocolError`."""
        raw = decode_body(data, _Raw)
        queues = {decode_body(key.encode(), MQ): info for key, info in raw.mqTable.items()}
        return cls(
            properties=raw.properties,
            subscriptions=raw.subscriptionSet,
            queues=queues,
            statuses=raw.statusTable,
            stacks=raw.jstack,
        )

    def to_json(self) -> bytes:
        return encode_body(
            _Raw(
                jstack=self.stacks,
                mqTable={queue_key(mq): info for mq, info in self.queues.items()},
                properties=dict(self.properties),
                statusTable=dict(self.statuses),
                subscriptionSet=self.subscriptions,
            )
        )


class ConsumeDirectlyResult(Body, frozen=True, kw_only=True):
    """The response to 309."""

    autoCommit: bool = True
    consumeResult: str | int = "CR_SUCCESS"
    """CR_SUCCESS, CR_LATER, CR_ROLLBACK, CR_COMMIT, CR_THROW_EXCEPTION, CR_RETURN_NULL; Go sends the ordinal."""
    order: bool = False
    remark: str | None = None
    spentTimeMills: I64 = 0
