"""A cluster's metadata: topics, consumer groups and their offsets.

Each broker name has its own topics, consumer groups and offsets, so they are stored by broker name. Logical queues are
stored under the pseudo name `LOGICAL_GROUP` regardless of their owner, because the destination spreads them over its
own replica groups.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

import trimq
from trimq.admin.consumers import all_progress_at, connected, group_table, put_group
from trimq.admin.history import schedules_at
from trimq.admin.placement import Placement, even_shares, not_drained
from trimq.admin.replica_groups import ClusterGroup, is_trimq
from trimq.admin.session import Session, if_supported
from trimq.admin.topic_requests import put_config, queue_offsets, system_topics, topic_table
from trimq.client.requests import BrokerApi
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute, group_is_down
from trimq.message.names import (
    GIVEN_UP_TOPIC,
    LOGICAL_GROUP,
    group_of_retry,
    is_derived,
    is_reserved,
    is_system_group,
    is_system_topic,
    popped_topic,
    reply_topic,
    retry_topic,
)
from trimq.message.permissions import PERM_READ, PERM_READ_WRITE, PERM_WRITE
from trimq.plural import plural
from trimq.wire.body.base import UNSET
from trimq.wire.body.holds import NO_PROGRESS, QueueProgress
from trimq.wire.body.topic_config import (
    CLEANUP_POLICY,
    COMPACTION,
    KEEP_BYTES,
    KEEP_FOR_GROUP,
    KEEP_TIME,
    STRICT_ORDER,
    TopicConfig,
)
from trimq.wire.reasons import Reason

__all__ = [
    "AT_ONCE",
    "BrokerLayout",
    "GroupQueue",
    "QueueSpan",
    "belongs_to",
    "copy_topic_changes",
    "define",
    "describe",
    "group_offsets",
    "has_members",
    "queue_count",
    "replica_groups",
    "replica_groups_of",
    "require_topics",
    "restrict",
    "set_offsets",
    "set_progress",
    "spans",
    "warn_of_abandoned",
    "warn_of_other_queues",
    "warn_of_probe_topics",
    "warn_of_repeats",
]

log = logging.getLogger(__name__)

AT_ONCE = 32
"""The maximum number of concurrent requests."""
_LIMITS = (KEEP_TIME, KEEP_BYTES)
GroupQueue = tuple[str, trimq.Queue]
"""A consumer group and one of the queues that it reads."""


class BrokerLayout(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata of one broker name."""

    cluster: str
    topics: dict[str, TopicConfig] = {}
    groups: dict[str, dict[str, Any]] = {}  # Any: settings of newer brokers are written back unchanged
    """Consumer group → its settings."""
    offsets: dict[str, dict[str, dict[int, int]]] = {}
    """Consumer group → topic → queue → offset."""
    progress: dict[str, dict[str, dict[int, QueueProgress]]] = {}
    """In the same way, what a group has finished and tried after its offset, where there is any."""

    def progress_of(self, group: str, queue: trimq.Queue) -> QueueProgress:
        return self.progress.get(group, {}).get(queue.topic, {}).get(queue.id, NO_PROGRESS)

    def is_compacted(self, topic: str) -> bool:
        return topic in self.topics and self.topics[topic].attributes.get(CLEANUP_POLICY) == COMPACTION

    def is_readable(self, span: QueueSpan) -> bool:
        config = self.topics[span.topic]
        return bool(config.perm & PERM_READ) and span.queue < config.readQueueNums


class QueueSpan(msgspec.Struct, frozen=True, order=True):
    """The offset range of one queue."""

    topic: str
    broker: str
    queue: int
    first: int
    end: int

    @property
    def count(self) -> int:
        return self.end - self.first

    @property
    def place(self) -> trimq.Queue:
        return trimq.Queue(self.topic, self.broker, self.queue)


def group_offsets(brokers: Mapping[str, BrokerLayout]) -> Iterator[tuple[str, trimq.Queue, int]]:
    """Yield each consumer group's offset in each queue."""
    for name, broker in brokers.items():
        for group, topics in broker.offsets.items():
            for topic, offsets in topics.items():
                for number, offset in offsets.items():
                    yield group, trimq.Queue(topic, name, number), offset


async def replica_groups(mq: trimq.Client, topics: Collection[str] = ()) -> Sequence[ClusterGroup]:
    """Return the running replica groups. Raises `NoRoute` if one is down (with `topics`, one that had any of them)."""
    cluster = await mq.admin.cluster()
    if not cluster.missing:
        return cluster.groups
    if not topics:
        raise group_is_down(*(group.name for group in cluster.missing))
    for topic in topics:
        await mq.instance.namesrv.require_all(topic)
    return (await mq.admin.cluster()).groups  # a replica group that came back in the meantime passed the check


async def describe(mq: trimq.Client, only: Collection[str] = ()) -> dict[str, BrokerLayout]:
    """Return the metadata of every broker name. `only` limits it to these topics and the groups that read them."""
    groups = await replica_groups(mq, only)
    logical = {
        topic
        for group in groups
        for topic in (await topic_table(mq.admin.session, group.name)).topicQueueMappingInfoMap or ()
    }
    placements = {topic: await _placement(mq, topic) for topic in sorted(logical) if belongs_to(topic, only)}
    brokers = {
        group.name: await _describe_broker(mq.admin.session, group.name, group.cluster, only) for group in groups
    }
    _drop_probe_topics(brokers, only)
    if placements:
        brokers[LOGICAL_GROUP] = await _logical(mq, brokers, placements)
    return brokers


async def _logical(
    mq: trimq.Client, brokers: Mapping[str, BrokerLayout], before: Mapping[str, Placement]
) -> BrokerLayout:
    """Build the layout of the logical queues, moving their offsets out of `brokers`.

    Raises `NoRoute` if a queue has moved since `before`, because some offsets may then have been missed.
    """
    found = BrokerLayout(cluster=next(iter(brokers.values())).cluster)
    for topic, placement in before.items():
        last, now = ([chain[-1] for chain in each.chains.values()] for each in (placement, await _placement(mq, topic)))
        if not last or last != now or any(item.logicOffset < 0 for item in now):
            raise NoRoute(f"queues of {topic} are being moved", advice="try again shortly")
        config = placement.configs[last[0].bname]
        found.topics[topic] = msgspec.structs.replace(
            config, readQueueNums=len(last), writeQueueNums=len(last), mappingDetail=UNSET
        )
        for broker in brokers.values():
            for group, read in broker.offsets.items():
                if topic in read:
                    found.offsets.setdefault(group, {}).setdefault(topic, {}).update(read.pop(topic))
            for group, progress in broker.progress.items():
                if topic in progress:
                    found.progress.setdefault(group, {}).setdefault(topic, {}).update(progress.pop(topic))
    for broker in brokers.values():
        found.groups.update({group: config for group, config in broker.groups.items() if group in found.offsets})
    return found


async def _placement(mq: trimq.Client, topic: str) -> Placement:
    return await Placement.of(mq.admin.session, topic)


async def replica_groups_of(mq: trimq.Client, name: str) -> list[str]:
    """Return the replica groups for a broker name, which for `LOGICAL_GROUP` is all of them."""
    return [group.name for group in (await mq.admin.cluster()).groups] if name == LOGICAL_GROUP else [name]


async def _describe_broker(session: Session, name: str, cluster: str, only: Collection[str]) -> BrokerLayout:
    """Read one broker's metadata. Offsets are read first, so that they never exceed queue ends that are read later."""
    stats = await all_progress_at(session, name, positions=True)
    progress: dict[str, dict[str, dict[int, QueueProgress]]] = {}
    offsets: dict[str, dict[str, dict[int, int]]] = {}
    for group, listed in stats.items():
        for each in listed:
            for mq, found in each.offsetTable.items():
                if not is_system_group(group) and belongs_to(mq.topic, only):
                    offsets.setdefault(group, {}).setdefault(mq.topic, {})[mq.queueId] = found.consumerOffset
                    if isinstance(found.progress, QueueProgress) and found.progress.pairs:
                        progress.setdefault(group, {}).setdefault(mq.topic, {})[mq.queueId] = found.progress
    settings = await group_table(session, name)
    own = await system_topics(session, name)
    topics = await topic_table(session, name)
    table = topics.topicConfigTable
    await _drop_ignored(session, name, table.values())
    hidden = {*(set(own) - {cluster, name}), reply_topic(cluster), *(topics.topicQueueMappingInfoMap or ())}
    return BrokerLayout(
        cluster=cluster,
        topics={
            topic: config
            for topic, config in sorted(table.items())
            if topic not in hidden and not _is_internal(topic) and belongs_to(topic, only)
        },
        groups={
            group: config
            for group, config in sorted(settings.items())
            if not is_system_group(group) and (not only or group in offsets or retry_topic(group) in only)
        },
        offsets=offsets,
        progress=progress,
    )


def _drop_probe_topics(brokers: Mapping[str, BrokerLayout], only: Collection[str]) -> None:
    """Drop the topics named after each broker and its cluster, which are for probes, unless applications use them."""
    used = set(only)
    for name, broker in brokers.items():
        used.update(broker.topics.keys() - {name, broker.cluster}, *broker.offsets.values())
    for name, broker in brokers.items():
        for topic in {name, broker.cluster} - used:
            broker.topics.pop(topic, None)


async def warn_of_probe_topics(
    mq: trimq.Client, brokers: Mapping[str, BrokerLayout], pending: Collection[tuple[str, str]] = ()
) -> None:
    """Warn if a topic that `describe` has left out of a full copy holds messages.

    `pending` has the broker names and topics that have delayed messages.
    """
    for name in sorted(brokers.keys() - {LOGICAL_GROUP}):
        for topic in sorted({name, brokers[name].cluster} - brokers[name].topics.keys()):
            queues = await queue_offsets(mq.admin.session, topic, name) or {}
            if (name, topic) in pending or any(queue.maxOffset > queue.minOffset for queue in queues.values()):
                log.warning("omitting the messages of %s's own topic %s: to copy them, name it with -t", name, topic)


async def warn_of_abandoned(mq: trimq.Client, brokers: Collection[str]) -> None:
    """Warn of the transactions that these brokers have given up on. No client can write copies of them."""
    for name in sorted(set(brokers) - {LOGICAL_GROUP}):
        with suppress(Denied):  # a copy needs no right on system topics
            queues = await queue_offsets(mq.admin.session, GIVEN_UP_TOPIC, name) or {}
            if count := sum(queue.maxOffset - queue.minOffset for queue in queues.values()):
                log.warning(
                    "omitting %s that %s has given up on: see trimq consume %s --no-follow",
                    *(plural(count, "transaction"), name, GIVEN_UP_TOPIC),
                )


async def _drop_ignored(session: Session, name: str, topics: Iterable[TopicConfig]) -> None:
    """Drop the attributes that would delete messages of a copy, if the broker ignores them as release 0.1 does."""
    found = [(each, key) for each in topics for key in (CLEANUP_POLICY, *_LIMITS) if key in each.attributes]
    if not found or not await is_trimq(session, name):
        return
    if await if_supported(schedules_at(session, name)) is None:  # 0.2 reports the same version, but has schedules
        for config, key in found:
            del config.attributes[key]


def _is_internal(topic: str) -> bool:
    group = group_of_retry(topic)
    if group is not None:
        return is_system_group(group)
    return is_system_topic(topic) or is_reserved(topic)


def require_topics(brokers: Mapping[str, BrokerLayout], topics: Iterable[str]) -> None:
    """Raise `NoRoute` unless each of these topics is on some broker."""
    if missing := [topic for topic in topics if not any(topic in broker.topics for broker in brokers.values())]:
        raise NoRoute(f"topic {', '.join(missing)} does not exist", advice="see trimq topic list")


def belongs_to(topic: str, only: Collection[str]) -> bool:
    """Return whether `only` is empty, or includes the topic or the topic whose pop retries it holds."""
    return not only or topic in only or popped_topic(topic) in only


async def spans(mq: trimq.Client, brokers: Mapping[str, BrokerLayout]) -> list[QueueSpan]:
    """Return the current offset range of each readable queue of these brokers' topics."""

    async def one(place: tuple[str, str]) -> list[QueueSpan]:
        name, topic = place
        if name == LOGICAL_GROUP:
            api, count = BrokerApi(mq.instance), brokers[name].topics[topic].readQueueNums
            queues = [trimq.Queue(topic, name, number) for number in range(count)]
            return [QueueSpan(topic, name, q.id, await api.first_offset(q), await api.end_offset(q)) for q in queues]
        if (table := await queue_offsets(mq.admin.session, topic, name)) is None:
            raise NoRoute(
                f"topic {topic} does not exist on {name}", advice="it was deleted while the command was running"
            )
        return [QueueSpan(topic, name, queue.queueId, at.minOffset, at.maxOffset) for queue, at in table.items()]

    places = [(name, topic) for name, broker in brokers.items() for topic in broker.topics]
    return sorted(span for found in await map_concurrently(one, places, most=AT_ONCE) for span in found)


def queue_count(config: TopicConfig) -> int:
    """Return the number of a topic's queues, including those that are only readable or only writable."""
    return max(config.readQueueNums, config.writeQueueNums, 1)


def _while_copying(config: TopicConfig) -> TopicConfig:
    """Return a topic's settings during a copy, which writes to all its queues and reads them back."""
    count = queue_count(config)
    return msgspec.structs.replace(
        config, readQueueNums=count, writeQueueNums=config.writeQueueNums or count, perm=PERM_READ_WRITE
    )


def _after_copying(config: TopicConfig) -> TopicConfig:
    """Return a topic's final settings. trimq needs a write queue, so a topic that has none becomes read-only."""
    if config.writeQueueNums:
        return config
    perm = config.perm if is_derived(config.topicName) else config.perm & ~PERM_WRITE
    return msgspec.structs.replace(_while_copying(config), perm=perm)


async def define(mq: trimq.Client, name: str, broker: BrokerLayout) -> None:
    """Create the topics and consumer groups that a broker is missing. The topics stay writable until `restrict`."""
    session = mq.admin.session
    if name == LOGICAL_GROUP:
        await _define_logical(mq, broker)
        return
    table = (await topic_table(session, name)).topicConfigTable

    async def topic(config: TopicConfig) -> None:
        if (there := table.get(config.topicName)) is not None:
            _warn_of_limits([there], config)
        if there is None or there.perm != PERM_READ_WRITE or _has_fewer_queues(there, config):
            await _put_topic(session, name, config, PERM_READ_WRITE)
        elif _differs(there, config) and await _is_empty(session, name, config.topicName):
            # A client has created it. With other queues than the original, new messages would overtake the copies.
            log.warning("%s exists already, and gets the settings of the original", config.topicName)
            await _put_topic(session, name, config, PERM_READ_WRITE)

    if there := next((table[each] for each in broker.topics if each in table), None):
        # A no-op write acts as a barrier: afterwards, everything sent by an interrupted copy is readable.
        await _put_topic(session, name, there, there.perm)
    wanted = [_while_copying(config) for config in broker.topics.values()]
    await map_concurrently(topic, wanted, most=AT_ONCE)
    known = await group_table(session, name)
    new = [config for group, config in broker.groups.items() if group not in known]
    await map_concurrently(partial(put_group, session, name), new, most=AT_ONCE)


def _limits(config: TopicConfig) -> list[str]:
    return [f"{key}={value}" for key in _LIMITS if (value := config.attributes.get(key, "-1")) != "-1"]


def _warn_of_limits(existing: Iterable[TopicConfig], original: TopicConfig) -> None:
    if own := sorted({limit for config in existing for limit in _limits(config)}.difference(_limits(original))):
        log.warning("%s has limits of its own, which delete copied messages: %s", original.topicName, ", ".join(own))


def _has_fewer_queues(there: TopicConfig, config: TopicConfig) -> bool:
    return there.readQueueNums < config.readQueueNums or there.writeQueueNums < config.writeQueueNums


def _differs(there: TopicConfig, config: TopicConfig) -> bool:
    attributes = {key: value for key, value in config.attributes.items() if key not in _LIMITS}
    return _has_fewer_queues(config, there) or not attributes.items() <= there.attributes.items()


async def _is_empty(session: Session, broker: str, topic: str) -> bool:
    return not any(at.maxOffset for at in (await queue_offsets(session, topic, broker) or {}).values())


async def copy_topic_changes(
    mq: trimq.Client, name: str, before: TopicConfig, after: TopicConfig, *, with_limits: bool
) -> None:
    """Give a topic's copy the original's new queues and changed attributes, but keep what was changed in the copy."""
    session, topic = mq.admin.session, after.topicName
    keys = [key for key in sorted({*before.attributes, *after.attributes}) if with_limits or key not in _LIMITS]
    changed = [key for key in keys if before.attributes.get(key) != after.attributes.get(key)]
    grows = queue_count(after) > queue_count(before)
    if grows and name == LOGICAL_GROUP:
        await _spread(mq, topic, after.writeQueueNums)
        grows = False
    for group in await replica_groups_of(mq, name) if changed or grows else ():
        if (own := (await topic_table(session, group)).topicConfigTable.get(topic)) is None:
            continue
        edits = [
            f"+{key}={after.attributes[key]}" if key in after.attributes else f"-{key}"
            for key in changed
            if own.attributes.get(key) == before.attributes.get(key)
        ]
        queues = max(queue_count(own), queue_count(after)) if grows else None
        await _put_edits(partial(put_config, session, group, own, queues=queues), topic, edits)


async def warn_of_other_queues(mq: trimq.Client, layouts: Mapping[str, BrokerLayout]) -> None:
    """Warn about each topic that the destination also has in replica groups where the original had no queues."""
    topics = {topic for name, layout in layouts.items() if name != LOGICAL_GROUP for topic in layout.topics}
    for group in await replica_groups_of(mq, LOGICAL_GROUP):
        table = (await topic_table(mq.admin.session, group)).topicConfigTable
        for topic in sorted(topics & table.keys()):
            if not is_derived(topic) and (group not in layouts or topic not in layouts[group].topics):
                log.warning(
                    "%s exists in %s too, so its keys map to other queues than their copies",
                    topic,
                    group,
                )


async def _define_logical(mq: trimq.Client, broker: BrokerLayout) -> None:
    groups = await replica_groups_of(mq, LOGICAL_GROUP)
    if not all([await is_trimq(mq.admin.session, group) for group in groups]):
        raise BadRequest(
            f"topics with logical queues can only be copied to trimq brokers: {', '.join(broker.topics)}",
            advice="select the other topics with --topic",
        )
    for topic, config in broker.topics.items():
        await _spread(mq, topic, config.writeQueueNums)
        _warn_of_limits((await _placement(mq, topic)).configs.values(), config)
        for group, own in (await _by_group(mq, config)).items():
            await _put_topic(mq.admin.session, group, own, PERM_READ_WRITE)
        await mq.instance.routes.refresh(topic)
    for group in groups:
        await define(mq, group, BrokerLayout(cluster=broker.cluster, groups=broker.groups))


async def _spread(mq: trimq.Client, topic: str, queues: int) -> None:
    """Give a topic at least this many logical queues."""
    placement = await _placement(mq, topic)
    if len(placement.chains) < queues:
        takers = await not_drained(placement.session, await replica_groups_of(mq, LOGICAL_GROUP))
        placement.check(takers)
        await placement.change(even_shares(placement.owners, queues, takers))
        await mq.instance.routes.refresh(topic)


async def _by_group(mq: trimq.Client, config: TopicConfig) -> dict[str, TopicConfig]:
    """Return a logical topic's settings for each of its replica groups, with that group's physical queue counts."""
    return {
        group: msgspec.structs.replace(config, readQueueNums=own.readQueueNums, writeQueueNums=own.writeQueueNums)
        for group, own in (await _placement(mq, config.topicName)).configs.items()
    }


async def restrict(mq: trimq.Client, name: str, broker: BrokerLayout) -> None:
    """Restore the topics' permissions, queue counts and retention limits, which would have hindered the copy."""
    for original in broker.topics.values():
        config = _after_copying(original)
        if config.topicName == name and not config.perm & PERM_WRITE:
            log.warning("topic %s stays writable: otherwise its replica group would count as drained", name)
            config = msgspec.structs.replace(config, perm=config.perm | PERM_WRITE)
        limits = _limits(config)
        limited = bool(limits)
        if limited and name != LOGICAL_GROUP and not await is_trimq(mq.admin.session, name):
            log.warning(
                "%s is not a trimq broker: the retention limits of %s are not applied there", name, config.topicName
            )
            limited = False
        if limited:  # an older source may have stored them without enforcing them
            log.warning("%s gets the original's limits, which delete messages: %s", config.topicName, ", ".join(limits))
        if not config.perm & PERM_WRITE and not is_derived(config.topicName):
            where = "" if name == LOGICAL_GROUP else f" in {name}"
            log.warning("%s is read-only%s, like the original", config.topicName, where)
        if config != _while_copying(original) or limited:
            for group, own in (await _by_group(mq, config) if name == LOGICAL_GROUP else {name: config}).items():
                await _put_topic(mq.admin.session, group, own, config.perm, limited=limited)


async def _put_topic(session: Session, broker: str, config: TopicConfig, perm: int, *, limited: bool = False) -> None:
    attributes = [f"+{key}={it}" for key, it in sorted(config.attributes.items()) if limited or key not in _LIMITS]
    hides_queues = config.readQueueNums < config.writeQueueNums
    put = partial(put_config, session, broker, config, perm=perm, force=hides_queues)
    await _put_edits(put, config.topicName, attributes)


async def _put_edits(put: Callable[..., Awaitable[object]], topic: str, edits: Sequence[str]) -> None:
    """Set a copy's attributes. If its broker lacks one that tasks set unasked, leave that out, the newest first."""
    try:
        await put(attributes=",".join(edits))
    except (BadRequest, BrokerError) as error:
        unasked = [name for name in (STRICT_ORDER, KEEP_FOR_GROUP) if any(name in edit for edit in edits)]
        if error.reason != Reason.UNKNOWN_ATTRIBUTE or not unasked:
            raise
        await _put_edits(put, topic, [edit for edit in edits if unasked[0] not in edit])
        log.warning("the copy of %s lacks %s, which its broker does not support", topic, unasked[0])


async def set_offsets(
    mq: trimq.Client, offsets: Mapping[GroupQueue, int], may_rewind: Callable[[GroupQueue, int], bool]
) -> set[GroupQueue]:
    """Commit these offsets, except where the consumer group is further ahead. Returns the skipped keys.

    A higher offset is overwritten only if `may_rewind` is true for it. A commit without effect is logged.
    """
    api = BrokerApi(mq.instance)
    ahead: set[GroupQueue] = set()

    async def one(key: GroupQueue) -> None:
        group, queue = key
        await mq.instance.routes.route(queue.topic)
        current = await api.committed(group, queue)
        rewinds = current is not None and current > offsets[key]
        if rewinds and not may_rewind(key, current or 0):
            ahead.add(key)
        else:
            # Without set_back, the broker keeps a higher offset that a consumer commits concurrently. But after a
            # recovery, it takes a group's first commit for that of a consumer that is ahead of the store.
            await api.commit(group, queue, offsets[key], set_back=rewinds or current is None, tool=True)
            if current not in (None, offsets[key]) and await api.committed(group, queue) == current:
                # Release 0.3 acknowledges and ignores a commit that follows a reset. Or a consumer has undone it.
                log.warning(
                    "the offset of %s in %s is still %d: it was just reset, or is in use; use trimq group reset",
                    *(group, queue, current),
                    extra={"wanted": offsets[key]},
                )

    await map_concurrently(one, list(offsets), most=AT_ONCE)
    return ahead


async def set_progress(
    mq: trimq.Client, offsets: Mapping[GroupQueue, int], progress: Mapping[GroupQueue, QueueProgress]
) -> set[GroupQueue]:
    """Add to offsets that `set_offsets` has set what their groups had done after them. Return where that failed."""
    api = BrokerApi(mq.instance)

    async def one(key: GroupQueue) -> bool:
        return await api.import_progress(*key, offsets[key], progress[key]) or not progress[key].pairs

    stored = await map_concurrently(one, list(progress), most=AT_ONCE)
    return {key for key, is_stored in zip(progress, stored, strict=True) if not is_stored}


def warn_of_repeats(keys: Iterable[GroupQueue]) -> None:
    for group, topic in sorted({(group, queue.topic) for group, queue in keys}):
        log.warning(
            "group %s gets again what it has finished in %s after an unfinished message:"
            " it is already consuming at the destination, or that stores only offsets",
            *(group, topic),
        )


async def has_members(mq: trimq.Client, group: str, broker: str) -> bool:
    """Return whether a consumer group has members that are connected to a broker."""
    return any([await connected(mq.admin.session, group, name) for name in await replica_groups_of(mq, broker)])
