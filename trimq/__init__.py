"""trimq, a message broker that speaks RocketMQ's wire protocol. This package is its client library.

    import trimq

    async with trimq.connect() as mq:
        await mq.send("orders", {"id": 42}, tag="paid")

Start with `connect` and `Client`. Programs without an event loop use `trimq.blocking`, which has the same names. Names
are imported on first use, so `import trimq` is fast.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimq import errors
    from trimq.admin.api import Admin
    from trimq.client.client import Client, connect
    from trimq.client.lite_consumer import LiteConsumer
    from trimq.client.model import (
        Batch,
        DeadLetter,
        InvalidBody,
        Message,
        Queue,
        Rebalance,
        Receipt,
        Received,
        Retry,
        SendStatus,
        Sql,
        Start,
        Suspend,
        Tag,
    )
    from trimq.client.options import Limits
    from trimq.client.pop_consumer import PopConsumer
    from trimq.client.producer import Producer, SendStream
    from trimq.client.pull_consumer import PullConsumer
    from trimq.client.push_consumer import PushConsumer
    from trimq.client.request_reply import Reply
    from trimq.client.table import Table
    from trimq.client.transactions import Outcome, Transaction
    from trimq.message.allocation import (
        Averagely,
        AveragelyByCircle,
        ByConfig,
        ByMachineRoom,
        ConsistentHash,
        MachineRoomNearby,
    )
    from trimq.message.retry import Exponential, RetryPolicy

__all__ = [
    "Admin",
    "Averagely",
    "AveragelyByCircle",
    "Batch",
    "ByConfig",
    "ByMachineRoom",
    "Client",
    "ConsistentHash",
    "DeadLetter",
    "Exponential",
    "InvalidBody",
    "Limits",
    "LiteConsumer",
    "MachineRoomNearby",
    "Message",
    "Outcome",
    "PopConsumer",
    "Producer",
    "PullConsumer",
    "PushConsumer",
    "Queue",
    "Rebalance",
    "Receipt",
    "Received",
    "Reply",
    "Retry",
    "RetryPolicy",
    "SendStatus",
    "SendStream",
    "Sql",
    "Start",
    "Suspend",
    "Table",
    "Tag",
    "Transaction",
    "connect",
    "errors",
]

_MODULES = {
    "Admin": "trimq.admin.api",
    "Batch": "trimq.client.model",
    "Client": "trimq.client.client",
    "DeadLetter": "trimq.client.model",
    "InvalidBody": "trimq.client.model",
    "Message": "trimq.client.model",
    "Outcome": "trimq.client.transactions",
    "LiteConsumer": "trimq.client.lite_consumer",
    "PopConsumer": "trimq.client.pop_consumer",
    "Producer": "trimq.client.producer",
    "PullConsumer": "trimq.client.pull_consumer",
    "PushConsumer": "trimq.client.push_consumer",
    "Queue": "trimq.client.model",
    "Rebalance": "trimq.client.model",
    "Receipt": "trimq.client.model",
    "Received": "trimq.client.model",
    "Reply": "trimq.client.request_reply",
    "Retry": "trimq.client.model",
    "SendStatus": "trimq.client.model",
    "SendStream": "trimq.client.producer",
    "Sql": "trimq.client.model",
    "Start": "trimq.client.model",
    "Table": "trimq.client.table",
    "Tag": "trimq.client.model",
    "Transaction": "trimq.client.transactions",
    "Averagely": "trimq.message.allocation",
    "AveragelyByCircle": "trimq.message.allocation",
    "ByConfig": "trimq.message.allocation",
    "ByMachineRoom": "trimq.message.allocation",
    "ConsistentHash": "trimq.message.allocation",
    "MachineRoomNearby": "trimq.message.allocation",
    "Limits": "trimq.client.options",
    "Suspend": "trimq.client.model",
    "Exponential": "trimq.message.retry",
    "RetryPolicy": "trimq.message.retry",
    "connect": "trimq.client.client",
}


def __getattr__(name: str) -> object:
    if name == "errors":
        return import_module("trimq.errors")
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module 'trimq' has no attribute {name!r}")
    value: object = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
