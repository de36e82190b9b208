"""Tracks the name servers' table of non-plain topics, and stores it in the log.

While all replica groups of such a topic are down, it has no route, and a send would auto-create it here as a plain
topic. That topic would ignore tombstones, priorities or limits, or never be read by the consumers of the logical
queues. Auto-creation therefore rejects these names. An operator can still create them explicitly.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import trio

from broker.cluster.registration import RETRY_S, Registration
from broker.config import BrokerConfig
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.topic_kinds import all_kinds_elsewhere, kinds_elsewhere, kinds_op
from trimq.wire.body.base import decode_body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["TopicKinds"]

POLL_S = 30.0
"""The long polling timeout, and the pause after a name server rejects a poll."""
BYTES_PER_S = 1 << 20
"""Limits how often a large table is fetched while many topics are being created."""
OPS_PER_ENTRY = 1_000


class TopicKinds(Component):
    """Keeps the table up to date while this replica is the ready leader."""

    def __init__(self, config: BrokerConfig, admission: Admission, registration: Registration) -> None:
        self._config = config
        self._admission = admission
        self._registration = registration
        self._listed: frozenset[str] = frozenset()
        """The replica groups that the name server has listed."""
        self.polled = trio.Event()
        """Set after the first poll, whether or not a name server responded."""

    @leader_task
    async def run_term(self) -> None:
        version = ""
        while self._config.namesrv or self._config.address_page:
            ext = {"brokerName": self._config.broker_name, "version": version}
            request, response = Command(code=RequestCode.POLL_TOPIC_KINDS, ext=ext), None
            with trio.move_on_after(POLL_S) as held:
                response = await self._registration.request(request, timeout_s=math.inf)
            if held.cancelled_caught:
                continue
            if response is not None and response.code == ResponseCode.SUCCESS:
                await self._store_listed(decode_body(response.body, dict[str, dict[str, str]]))
                version, pause_s = response.ext.get("version", ""), len(response.body) / BYTES_PER_S
            else:
                pause_s = RETRY_S if response is None else POLL_S
            self.polled.set()
            await trio.sleep(pause_s)
        self.polled.set()

    async def _store_listed(self, listed: Mapping[str, Mapping[str, str]]) -> None:
        """Store the table. An unlisted replica group keeps its topics, since the name server may have restarted."""
        self._listed = frozenset(listed)
        tables = self._admission.view.tables
        known = all_kinds_elsewhere(tables)
        wanted = {topic: {g: kind for g, kind in kinds.items() if g not in listed} for topic, kinds in known.items()}
        for group, topics in listed.items():
            for topic, kind in topics.items():
                wanted.setdefault(topic, {})[group] = kind
        ops = [kinds_op(tables, topic, kinds) for topic, kinds in sorted(wanted.items()) if kinds != known.get(topic)]
        for at in range(0, len(ops), OPS_PER_ENTRY):
            await self._admission.apply(ops[at : at + OPS_PER_ENTRY])

    def add(self, topic: str, kinds: Mapping[str, str]) -> bool:
        """Add a topic's kinds from another catalog, for groups that the name server has not listed. True if any was
        new.
        """
        tables = self._admission.view.tables
        known = kinds_elsewhere(tables, topic)
        covered = {*known, *self._listed, self._config.broker_name}
        new = {group: kind for group, kind in kinds.items() if group not in covered}
        if new:
            self._admission.put_ops([kinds_op(tables, topic, known | new)])
        return bool(new)
