"""Enforces the quota on the bytes that an account's topics keep until done.

Sends are not counted. The leader measures what is unfinished, and again as soon as the log has grown by enough to take
an account to its limit. While one is there, the produce pipeline refuses sends to its topics, from any sender.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final

import trio

from broker.consuming.backlog.unfinished import Needed, Unfinished
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.hooks import Component, leader_task, on_term_end
from broker.log.charging import payer_of_topic
from broker.metadata.retry_topics import pop_retries
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.producing.pipeline import Pipeline
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from trimq.message import names
from trimq.wire.body.quotas import Quota

__all__ = ["KeptBytes"]

log = logging.getLogger(__name__)

MEASURE_EVERY_S: Final = 1.0
"""How soon finished messages are noticed. No single event says that all groups have finished one."""
REST_FACTOR: Final = 10
"""The leader rests this many times as long as a measurement took."""


class KeptBytes(Component):
    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        subscriptions: SubscriptionRegistry,
        unfinished: Unfinished,
        pipeline: Pipeline,
    ) -> None:
        self._state = state
        self._store = store
        self._subscriptions = subscriptions
        self._unfinished = unfinished
        self._pipeline = pipeline
        self._used: dict[str, int] = {}
        self._outdated = trio.Event()
        self._measure_at = inf
        """The log position at which an account could reach its limit."""
        state.on_applied.append(self._applied)
        state.on_accounts.append(self._outdate)

    def used(self, account: str) -> int | None:
        """Return None on a follower, and for an account without this quota."""
        return self._used.get(account)

    def _applied(self, _index: int, end: int) -> None:
        if end >= self._measure_at:
            self._outdate()

    def _outdate(self) -> None:
        self._outdated.set()

    @leader_task
    async def run_term(self) -> None:
        while True:
            self._outdated, self._measure_at = trio.Event(), inf
            began, limits = trio.current_time(), await self._limits()
            try:
                await self._enforce(limits)
            except LookupError as error:
                log.info("kept messages changed while they were measured, will retry", extra={"error": repr(error)})
            except (OSError, StoreError) as error:
                log.warning("cannot measure the kept messages for quotas, will retry", extra={"error": str(error)})
            await trio.sleep(REST_FACTOR * (trio.current_time() - began))
            with trio.move_on_after(MEASURE_EVERY_S if limits else inf):
                await self._outdated.wait()

    async def _limits(self) -> dict[str, int]:
        limits = {}
        async for account in Sliced(self._state.accounts.by_name.values()):
            if (limit := account.limit(Quota.KEPT_BYTES)) is not None:
                limits[account.name] = limit
        return limits

    async def _enforce(self, limits: Mapping[str, int]) -> None:
        position = self._store.dispatched_end
        owners: dict[int, str] = {}
        keys: dict[str, set[int]] = {account: set() for account in limits}
        async for topic in Sliced(self._state.topics.kept.values() if limits else (), 16):
            if (account := payer_of_topic(self._state.tables, topic.tid)) in limits:
                owners[topic.tid] = account
                keys[account].update(self._queues_of(topic))
        needs = await self._unfinished.by_queue() if owners else {}
        used = dict.fromkeys(limits, 0)
        for account, own in keys.items():
            async for key in Sliced(own & needs.keys(), 64):
                used[account] += await self._size(key, needs[key])
        room = {account: limit - used[account] for account, limit in limits.items()}
        self._used = used
        self._pipeline.over_quota.clear()
        self._pipeline.over_quota.update({tid: account for tid, account in owners.items() if room[account] <= 0})
        self._measure_at = position + min((left for left in room.values() if left > 0), default=inf)
        self._applied(0, self._store.dispatched_end)

    def _queues_of(self, topic: Topic) -> Iterator[int]:
        """Yield the keys of a topic's queues, and of those with its subscribers' retries and dead letters."""
        yield from topic.keys()
        tables = self._state.tables
        for group in self._subscriptions.subscribers(topic):
            retries = tables.topics.get(names.retry_topic(group.name).encode())
            dead = tables.topics.get(names.dlq_topic(group.name).encode())
            for derived in filter(None, (pop_retries(tables, group.name, topic.name), retries, dead)):
                yield from derived.keys()

    async def _size(self, key: int, needed: Needed) -> int:
        """Return the bytes that a queue keeps. Running and retrying messages count with the average around them."""
        index = self._store.queues
        first, blocks = index.first_unit(key), self._store.queues.compacted.get(key)
        unread = max(needed.unread, first)
        size = await index.size(key, unread, index.next_offset(key))
        if blocks is not None:  # the messages that have been rewritten
            size += blocks.size
        if leased := [offset for offset in needed.leased if first <= offset < unread]:
            around = await index.size(key, leased[0], leased[-1] + 1)
            size += around * len(leased) // (leased[-1] + 1 - leased[0])
        return size

    @on_term_end
    def end_term(self) -> None:
        self._used, self._measure_at = {}, inf
        self._pipeline.over_quota.clear()
