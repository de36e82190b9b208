"""What the cluster would lose with this replica group.

A drain asks the leader until nothing is left. A name server asks again when a read-only group stops, because that can
still get work: a reset or a new consumer group reads it again, and leaves retries and dead letters.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

from broker.auth.rights import INSPECT
from broker.cluster.idempotency.placement import Placements
from broker.config import BrokerConfig
from broker.consuming.backlog.lag import Backlog, Unprocessed
from broker.deferred.cron_schedules import cron_schedules_of
from broker.hooks import Component, on_term_begin
from broker.log.admission import Admission
from broker.logical.chain_items import ItemsLeft
from broker.metadata.clients import ClientTable
from broker.metadata.ops import LEVEL_7
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import Topic
from broker.replication.base import ReplicatorError
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.topics.resolver import Queues
from trimq.errors import TrimqError
from trimq.message import names
from trimq.message.imports import REDRIVE_PREFIX
from trimq.plural import plural
from trimq.wire.body.base import encode_body
from trimq.wire.codes import RequestCode

__all__ = ["Leftovers"]

log = logging.getLogger(__name__)

LAST_CHECK_S: Final = 5.0
"""The longest that the check delays a shutdown."""


class Leftovers(Component):
    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        replicator: RaftReplicator,
        queues: Queues,
        backlog: Backlog,
        placements: Placements,
        clients: ClientTable,
        deferred: Callable[[], Iterable[Callable[[], Awaitable[int | None]]]],
    ) -> None:
        self._config = config
        self._name = config.broker_name
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator
        self._queues = queues
        self._backlog = backlog
        self._placements = placements
        self._deferred = deferred
        self._items = ItemsLeft(self._name, admission, queues.owners, clients)
        self._has_led = False

    @on_term_begin
    def begin_term(self) -> None:
        self._has_led = True

    @route(RequestCode.LIST_LEFTOVERS, pool="remote", right=INSPECT)
    async def describe(self, request: Request) -> bytes:
        """Respond with a list of sentences. It omits sealed mapping items, which a drain releases at their owners."""
        await self._replicator.barrier()
        keys = await self._keys_left(preview=False)
        left = await self._work_left() + keys + self._items.kept_for_broadcast()
        if not left and self._state.tables.settings.feature_level >= LEVEL_7:
            left = await self._items.record_releases()
        await self._admission.settle()
        return request.success(body=encode_body(left))

    async def is_empty(self) -> bool:
        """Return whether nothing is left. For a stopping replica that was the last to lead, and may no longer."""
        if not self._has_led:  # an earlier process at its address did, perhaps with another disk
            return False
        left = [f"the check took more than {LAST_CHECK_S:g} s"]
        with trio.move_on_after(LAST_CHECK_S):
            try:
                left = await self._work_left() or await self._keys_left(preview=True)
                left = left or await self._items.still_referenced()
            except Refused as error:
                left = [error.remark]
            except (ReplicatorError, StoreError, OSError, TrimqError) as error:
                left = [str(error)]
        if left:
            about = {"broker": self._name, "reason": left[0]}
            log.warning("this read-only replica group is not drained, so it counts as down if it stops", extra=about)
        return not left

    def _holds_work(self, topic: Topic) -> bool:
        if topic.name in (self._config.cluster_name, self._name):  # only probes, unless a consumer group reads it
            return bool(self._state.offsets.readers(topic.tid))
        return names.holds_work(topic.name, self._config.cluster_name, self._name)

    async def _work_left(self) -> list[str]:
        left: list[str] = []
        # Check deferred messages first, because they move from there into the topics.
        if [oldest for oldest in self._deferred() if await oldest() is not None]:
            left.append("delayed messages, retries or undecided transactions are pending: see `trimq message delayed`")
        async for info in Sliced(self._state.topics.all(), size=32):
            if info.renumbers:
                left += self._items.not_moved(info)
            elif reason := conflict(info, Use.DRAIN):  # even if empty: clients with older routes place keys elsewhere
                left.append(reason)
            elif self._holds_work(info):
                queues = [self._queues.resolve(info, number) for number in range(info.queue_count)]
                unread = await self._backlog.unprocessed(info, [(queue, 0, queue.bounds()[1]) for queue in queues])
                if unread.messages:
                    left.append(_describe_unread(info.name, unread, self._name))
        for row in cron_schedules_of(self._state.tables):
            is_logical = (topic := self._state.topics.get(row.topic.encode())) is not None and topic.renumbers
            remedy = "cancel it and declare it again" if is_logical else "declare it again in a minute, which moves it"
            left.append(f"{row.topic}: schedule {row.name} is stored in this replica group; {remedy}")
        return left

    async def _keys_left(self, *, preview: bool) -> list[str]:
        used = [info async for info in Sliced(self._state.topics.all()) if self._holds_work(info)]
        used = [info for info in used if info.name != self._name]  # that topic goes with the replica group
        return await self._placements.leftovers(used, preview=preview)


def _describe_unread(topic: str, unread: Unprocessed, broker: str) -> str:
    group = topic.removeprefix(names.DLQ_PREFIX)
    if group == topic or not all(each.startswith(REDRIVE_PREFIX) for each in unread.groups):
        remedy = "" if unread.groups else f" (`trimq topic purge {topic} -b {broker}` discards them)"
        return f"{topic}: {plural(unread.messages, 'message')} not consumed by {unread.by}{remedy}"
    return (
        f"{topic}: {plural(unread.messages, 'dead letter')} not redriven (`trimq dlq redrive {group} --all` sends"
        f" them again, `trimq dlq purge {group}` discards them in all replica groups)"
    )
