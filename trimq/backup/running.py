"""Consumers that run during a restore. It copies the messages before the offsets, so they would get finished ones."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase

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
    has_members,
    replica_groups_of,
    spans,
)
from trimq.backup.destination import Destination
from trimq.client.requests import BrokerApi
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, Denied
from trimq.message.names import LOGICAL_GROUP, pop_retry_owners, retry_topic

__all__ = ["require_stopped", "require_unread", "warn_if_read"]

log = logging.getLogger(__name__)


async def require_stopped(mq: trimq.Client, brokers: Mapping[str, BrokerLayout], pairs: Mapping[str, str]) -> None:
    """Raise if a consumer group has running members, whose next commit would undo a rewind."""
    for name, broker in brokers.items():
        for group in broker.offsets:
            if await has_members(mq, group, pairs[name]):
                raise BadRequest(
                    f"consumer group {group} has running consumers", advice="stop them, or restore without --rewind"
                )


async def require_unread(
    mq: trimq.Client, manifest: Manifest, queues: Sequence[QueueSpan], destination: Destination
) -> None:
    """Raise `BadRequest` if a running consumer would get copies of messages that its group has finished."""
    saved = {span.place: span for span in queues}
    finished: dict[GroupQueue, int] = {}
    for name, broker in manifest.brokers.items():
        for group, read in broker.offsets.items():
            for topic, offsets in read.items():
                for number, offset in offsets.items():
                    if span := saved.get(trimq.Queue(topic, name, number)):
                        stored = span.count - manifest.expired.get(str(span.place), 0)
                        finished[group, destination.queue(span.place)] = min(offset - span.first, stored)
    running = await _being_read(mq, [key for key, count in finished.items() if count > 0])
    if not running:
        return
    ends = {each.place: each.end for each in await spans(mq, await describe(mq, {queue.topic for _, queue in running}))}
    for group, queue in running:
        if ends.get(queue, 0) < finished[group, queue]:
            raise BadRequest(
                f"consumer group {group} has running consumers, which would get finished messages of {queue.topic}",
                advice="stop them until the restore is done",
            )


async def warn_if_read(mq: trimq.Client, offsets: Mapping[GroupQueue, int], before: Mapping[trimq.Queue, int]) -> None:
    """Warn of consumers that `require_unread` has missed, given the offsets to set and the queues' earlier ends.

    One that waited for its topic was connected to no broker. An interrupted restore has left messages without offsets.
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
