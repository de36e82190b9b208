"""Consumers that run during a restore. It copies the messages before the offsets, so they would get finished ones."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase

import anyio

import trimq
from trimq.admin.catalog import catalog_at
from trimq.admin.consumers import connected
from trimq.backup.archive import Manifest
from trimq.backup.cluster import (
    AT_ONCE,
    BrokerLayout,
    GroupQueue,
    QueueSpan,
    describe,
    group_offsets,
    has_members,
    replica_groups_of,
    spans,
)
from trimq.backup.destination import Destination
from trimq.client.requests import BrokerApi
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, Denied
from trimq.message.names import LOGICAL_GROUP, pop_retry_owners, retry_topic

__all__ = ["require_stopped", "wait_until_unread", "warn_if_read"]

log = logging.getLogger(__name__)

GRACE_S = 30
"""The time that an operator has to stop such consumers, or the restore."""


async def require_stopped(mq: trimq.Client, brokers: Mapping[str, BrokerLayout], pairs: Mapping[str, str]) -> None:
    """Raise if a consumer group has running members, whose next commit would undo a rewind."""
    for name, broker in brokers.items():
        for group in broker.offsets:
            if await has_members(mq, group, pairs[name]):
                raise BadRequest(
                    f"consumer group {group} has running consumers", advice="stop them, or restore without --rewind"
                )


async def wait_until_unread(
    mq: trimq.Client, manifest: Manifest, queues: Sequence[QueueSpan], destination: Destination
) -> None:
    """Warn of running consumers that would get copies of finished messages, and wait up to `GRACE_S` for them to stop.

    They are no error, because idempotent consumers may stay.
    """
    saved = {span.place: span for span in queues}
    finished: dict[GroupQueue, int] = {}
    for group, queue, offset in group_offsets(manifest.brokers):
        if span := saved.get(queue):
            stored = span.count - manifest.expired.get(str(queue), 0)
            finished[group, destination.queue(queue)] = min(offset - span.first, stored)
    running = await _being_read(mq, [key for key, count in finished.items() if count > 0])
    if not running:
        return
    ends = {each.place: each.end for each in await spans(mq, await describe(mq, {queue.topic for _, queue in running}))}
    exposed = [(group, queue) for group, queue in running if ends.get(queue, 0) < finished[group, queue]]
    if not exposed:
        return
    log.warning(
        "the running consumers of %s would get finished messages again: stop them or this command within %d s",
        ", ".join(sorted({group for group, _ in exposed})),
        GRACE_S,
    )
    with anyio.move_on_after(GRACE_S):
        while await _being_read(mq, exposed):  # noqa: ASYNC110 - it polls the brokers
            await anyio.sleep(1)


async def warn_if_read(mq: trimq.Client, offsets: Mapping[GroupQueue, int], before: Mapping[trimq.Queue, int]) -> None:
    """Warn of consumers that are running before their offsets are set, given these and the queues' earlier ends.

    `wait_until_unread` sees neither one that waited for its topic, nor the messages of an interrupted restore.
    """
    api, exposed = BrokerApi(mq.instance), set[str]()
    for group, queue in await _being_read(mq, [key for key, offset in offsets.items() if offset]):
        if min(before[queue], await api.committed(group, queue) or 0) < offsets[group, queue]:
            exposed.add(group)
    for group in sorted(exposed):
        log.warning("consumer group %s ran during the restore, and may get finished messages again", group)


async def _being_read(mq: trimq.Client, keys: Collection[GroupQueue]) -> list[GroupQueue]:
    """Return the keys whose group has a member that subscribes to the queue's topic, in any replica group."""
    brokers = await replica_groups_of(mq, LOGICAL_GROUP)
    read: dict[str, set[str]] = {}

    async def look_up(group: str) -> None:
        for broker in brokers:
            with suppress(Denied):
                if found := await connected(mq.admin.session, group, broker):
                    read.setdefault(group, set()).update(found[0].subscriptionTable)

    await map_concurrently(look_up, sorted({group for group, _ in keys}), most=AT_ONCE)
    for broker in brokers if read else ():  # heartbeats omit patterns
        with suppress(Denied):
            for entry in await catalog_at(mq.admin.session, broker) or ():
                if entry.name in read and "*" in entry.topic:
                    read[entry.name].add(entry.topic)

    def reads(group: str, topic: str) -> bool:
        origin = dict(pop_retry_owners(topic, [group])).get(group, topic)
        return topic == retry_topic(group) or any(fnmatchcase(origin, each) for each in read[group])

    return [(group, queue) for group, queue in keys if group in read and reads(group, queue.topic)]
