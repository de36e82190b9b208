"""Removes the mark of a finished drain when the replica group accepts messages again.

Name servers forget a marked group when it stops, which would hide whatever it has stored since.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from broker.config import BrokerConfig
from broker.hooks import Component, leader_task, on_topics_changed
from broker.log.admission import Admission
from broker.metadata.topics import Topic
from broker.slices import Sliced
from trimq.message.names import is_users_topic
from trimq.message.permissions import DRAINED_FLAG, PERM_WRITE

__all__ = ["Reopening"]


class Reopening(Component):
    def __init__(self, config: BrokerConfig, admission: Admission) -> None:
        self._cluster, self._name = config.cluster_name, config.broker_name
        self._admission = admission
        self._changed = trio.Event()

    @on_topics_changed
    def topics_changed(self) -> None:
        self._changed.set()

    @leader_task
    async def run_term(self) -> None:
        while True:
            self._changed = trio.Event()
            if self._marked() is not None and await self._is_open() and (own := self._marked()) is not None:
                await self._admission.apply([replace(own.op, sys_flag=own.sys_flag & ~DRAINED_FLAG)])
            await self._changed.wait()

    def _marked(self) -> Topic | None:
        """Return the topic named after this replica group, if it has the mark."""
        own = self._admission.view.topic(self._name.encode())
        return own if own is not None and own.sys_flag & DRAINED_FLAG else None

    async def _is_open(self) -> bool:
        own = self._cluster, self._name
        async for topic in Sliced(self._admission.state.topics.all()):
            is_open = topic.writable_queues if topic.renumbers else topic.perm & PERM_WRITE
            if is_open and (topic.name in own or is_users_topic(topic.name, self._cluster, self._name)):
                return True
        return False
