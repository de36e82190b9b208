"""The rule that maps an order key to a queue, shared by all protocols.

The candidates are the queues of the topic's key map (`trimq.wire.key_map`). The hash is that of Java's
SelectMessageQueueByHash for a String, so trimq's producers, Java's remoting producers and the gRPC server agree.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

from trimq.message.permissions import PERM_WRITE
from trimq.message.tags import java_hash

__all__ = [
    "COMPACTED_FLAG",
    "KEYED_S",
    "OLD_KEYS_FLAG",
    "STRICT_FLAG",
    "keys_wait",
    "pick_by_key",
    "pins_keys",
    "place_key",
    "takes_keys",
]

KEYED_S: Final = 60.0
"""The time that keys stay with a replica group that has left the route. It is longer than a restart."""
COMPACTED_FLAG: Final = 1 << 16
"""A route's `topicSysFlag` bit for a compacted topic, in which a message's keys are its default order key."""
OLD_KEYS_FLAG: Final = 1 << 17
"""Set with `COMPACTED_FLAG` if the topic predates that rule. Atomic sends without an order key keep their old queue."""
STRICT_FLAG: Final = 1 << 18
"""A route's `topicSysFlag` bit for a topic with the attribute `order.strict`."""


T = TypeVar("T")


def pins_keys(sys_flag: int) -> bool:
    """Return whether a topic's keys stay with a replica group that is read-only or down, so that their sends fail.

    In a compacted topic, a value written to another queue would not replace its predecessor.
    """
    return sys_flag & (COMPACTED_FLAG | OLD_KEYS_FLAG) == COMPACTED_FLAG


def keys_wait(sys_flag: int) -> bool:
    """Return whether a topic's keys wait for a replica group for as long as that is down."""
    return pins_keys(sys_flag) or bool(sys_flag & STRICT_FLAG)


def takes_keys(perm: int, sys_flag: int) -> bool:
    """Return whether keys are mapped to a replica group in which the topic has this permission and these flags."""
    return bool(perm & PERM_WRITE) or pins_keys(sys_flag)


def pick_by_key(queues: Sequence[T], key: str) -> T:
    """Return the queue for an order key from the sorted candidates."""
    return queues[abs(java_hash(key)) % len(queues)]


def place_key(queues: Sequence[T], substitutes: Sequence[T], key: str) -> T:
    """Like `pick_by_key`. If there are `substitutes`, a key whose queue is not among them gets one of them instead."""
    queue = pick_by_key(queues, key)
    if not substitutes or queue in substitutes:
        return queue
    return pick_by_key(substitutes, key)
