"""Removes the mark of a finished drain when the replica group accepts messages again.

Name servers forget a marked group when it stops, which would hide whatever it has stored since.
"""

from __future__ import annotations

from dataclasses import replace

from broker.config import BrokerConfig
from broker.log.admission import Admission
from broker.metadata.topics import Topic
from broker.slices import Sliced
from trimq.message.names import is_users_topic
from trimq.message.permissions import DRAINED_FLAG, PERM_WRITE

__all__ = ["unmark_if_reopened"]


async def unmark_if_reopened(config: BrokerConfig, admission: Admission) -> None:
    """Called by the leader when its term begins, and after topics have changed."""
    if _marked(config, admission) and await _is_open(config, admission) and (own := _marked(config, admission)):
        await admission.apply([replace(own.op, sys_flag=own.sys_flag & ~DRAINED_FLAG)])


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
