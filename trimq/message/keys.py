"""The one rule that maps an order key to a queue, for every protocol.

The candidates are all writable queues of the topic, sorted by replica group and number. The hash is the one of Java's
SelectMessageQueueByHash for a String, so trimq's producers, RocketMQ's remoting producers and the gRPC server agree.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

from trimq.message.tags import java_hash

__all__ = ["COMPACTED_FLAG", "KEYED_S", "OLD_KEYS_FLAG", "pick_by_key", "pins_keys"]

KEYED_S: Final = 60.0
"""How long keys stay with a replica group that has vanished from the route: longer than a restart takes."""
COMPACTED_FLAG: Final = 1 << 16
"""In a route's `topicSysFlag`: the topic is compacted, so a message's keys serve as its order key if it has none."""
OLD_KEYS_FLAG: Final = 1 << 17
"""With it: the topic is older than that rule. Atomic sends without an order key keep the queue that they had."""

T = TypeVar("T")


def pins_keys(sys_flag: int) -> bool:
    """Whether a topic's keys stay in a replica group that is read-only, which then refuses them.

    In another queue, a value of a compacted topic would not replace its predecessor.
    """
    return sys_flag & (COMPACTED_FLAG | OLD_KEYS_FLAG) == COMPACTED_FLAG


def pick_by_key(queues: Sequence[T], key: str) -> T:
    """The queue of an order key among the sorted candidates."""
    return queues[abs(java_hash(key)) % len(queues)]
