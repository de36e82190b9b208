"""Removes the mark of a finished drain if the replica group is opened, and suspends it while that has work.

Name servers forget a marked group when it stops, which would hide whatever it has stored since.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import trio

from broker.config import BrokerConfig
from broker.log.admission import Admission
from broker.metadata.topics import Topic
from broker.slices import Sliced
from trimq.message.names import is_users_topic
from trimq.message.permissions import DRAINED_FLAG, HAS_WORK_FLAG, PERM_WRITE

__all__ = ["check_drained"]

CHECK_S: Final = 2.0
CHECK_MAX_S: Final = 10.0
_MARK: Final = DRAINED_FLAG | HAS_WORK_FLAG


async def check_drained(
    config: BrokerConfig, admission: Admission, leftovers: Callable[[], Awaitable[list[str]]]
) -> float:
    """Update the mark. Return the seconds until the next check, unless topics change first.

    A closed group can still get work: a reset or a new consumer group reads it again, and leaves dead letters.
    """
    if not _marked(config, admission):
        return math.inf
    began = trio.current_time()
    mark = 0
    if not await _is_open(config, admission):
        mark = DRAINED_FLAG | (HAS_WORK_FLAG if await leftovers() else 0)
    if (own := _marked(config, admission)) and own.sys_flag & _MARK != mark:
        await admission.apply([replace(own.op, sys_flag=own.sys_flag & ~_MARK | mark)])
    return min(max(CHECK_S, 20 * (trio.current_time() - began)), CHECK_MAX_S)  # a check scans all topics


def _marked(config: BrokerConfig, admission: Admission) -> Topic | None:
    """Return the topic named after this replica group, if it has the mark."""
    own = admission.view.topic(config.broker_name.encode())
    return own if own is not None and own.sys_flag & DRAINED_FLAG else None


async def _is_open(config: BrokerConfig, admission: Admission) -> bool:
    own = config.cluster_name, config.broker_name
    async for topic in Sliced(admission.state.topics.all()):
        is_open = topic.writable_queues if topic.renumbers else topic.perm & PERM_WRITE
        if is_open and (topic.name in own or is_users_topic(topic.name, *own)):
            return True
    return False
