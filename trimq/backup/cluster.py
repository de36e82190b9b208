"""What a cluster has beside its messages: topics, consumer groups, and where each group stands.

A broker name has topics, groups and offsets of its own, so they are kept by broker name.
"""

# ruff: noqa: RUF012  (msgspec gives each value a dict of its own)

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

import trimq
from trimq.client.connection import Instance, refusal
from trimq.client.timing import side_by_side
from trimq.errors import BadRequest
from trimq.message.names import group_of_retry, is_reserved, is_system_group, is_system_topic
from trimq.wire.body.base import Body, decode_body, encode_body
from trimq.wire.body.route import TopicList
from trimq.wire.body.stats import TopicStatsTable, read_consume_stats_list
from trimq.wire.body.topic_config import KEEP_BYTES, KEEP_TIME, TopicConfig, TopicConfigTable
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

__all__ = [
    "AT_ONCE",
    "Broker",
    "Span",
    "ask",
    "belongs_to",
    "define",
    "is_ours",
    "look",
    "restrict",
    "set_offsets",
    "spans",
]

log = logging.getLogger(__name__)

AT_ONCE = 32
"""Requests under way at a time."""
WRITABLE = 6
_LIMITS = (KEEP_TIME, KEEP_BYTES)


class Broker(msgspec.Struct, frozen=True, kw_only=True):
    """One broker name, without its messages."""

    cluster: str
    topics: dict[str, TopicConfig] = {}
    groups: dict[str, dict[str, Any]] = {}  # Any: a newer broker's settings go back to it as they were
    """Consumer group → its settings."""
    offsets: dict[str, dict[str, dict[int, int]]] = {}
    """Consumer group → topic → queue → offset."""


class Span(msgspec.Struct, frozen=True, order=True):
    """The messages of one queue."""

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


class _Groups(Body, frozen=True, kw_only=True):
    subscriptionGroupTable: dict[str, dict[str, Any]] = {}  # Any: as above


async def look(mq: trimq.Client, only: Collection[str] = ()) -> dict[str, Broker]:
    """All broker names of a cluster; `only`: nothing but these topics, and the groups that read them."""
    groups = (await mq.admin.cluster()).groups
    return {group.name: await _look_at(mq.instance, group.name, group.cluster, only) for group in groups}


async def _look_at(instance: Instance, name: str, cluster: str, only: Collection[str]) -> Broker:
    """Offsets first: what is counted of the queues afterwards includes every message that they have passed."""
    stats = read_consume_stats_list(await _ask(instance, name, RequestCode.GET_BROKER_CONSUME_STATS, isOrder="false"))
    offsets: dict[str, dict[str, dict[int, int]]] = {}
    for group, listed in stats.items():
        for each in listed:
            for mq, found in each.offsetTable.items():
                if not is_system_group(group) and belongs_to(mq.topic, only):
                    offsets.setdefault(group, {}).setdefault(mq.topic, {})[mq.queueId] = found.consumerOffset
    settings = decode_body(await _ask(instance, name, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG), _Groups)
    own = TopicList.from_json(await _ask(instance, name, RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER)).topicList
    topics = TopicConfigTable.from_json(await _ask(instance, name, RequestCode.GET_ALL_TOPIC_CONFIG))
    if logical := [topic for topic in topics.topicQueueMappingInfoMap or () if belongs_to(topic, only)]:
        raise BadRequest(
            f"topics with logical queues cannot be copied: {', '.join(sorted(logical))}",
            advice="name the other topics with --topic",
        )
    table = topics.topicConfigTable
    hidden = {*own, cluster, name}
    return Broker(
        cluster=cluster,
        topics={
            topic: config
            for topic, config in sorted(table.items())
            if topic not in hidden and not _is_internal(topic) and belongs_to(topic, only)
        },
        groups={
            group: config
            for group, config in sorted(settings.subscriptionGroupTable.items())
            if not is_system_group(group) and (not only or group in offsets)
        },
        offsets=offsets,
    )


def _is_internal(topic: str) -> bool:
    group = group_of_retry(topic)
    if group is not None:
        return is_system_group(group)
    return is_system_topic(topic) or is_reserved(topic) or topic.endswith("_REPLY_TOPIC")


def belongs_to(topic: str, only: Collection[str]) -> bool:
    """Whether a topic is wanted: none is named, or this one is."""
    return not only or topic in only


async def ask(instance: Instance, broker: str, command: Command) -> Command:
    """The answer of a broker's leader. Raises its refusal."""
    answer = await instance.call(broker, command)
    if answer.code != ResponseCode.SUCCESS:
        raise refusal(answer, broker)
    return answer


async def _ask(instance: Instance, broker: str, code: RequestCode, body: bytes = b"", **ext: str) -> bytes:
    return (await ask(instance, broker, Command(code=code, ext=ext, body=body))).body


async def is_ours(mq: trimq.Client, broker: str) -> bool:
    """Whether a broker is trimq."""
    answer = await mq.instance.call(broker, Command(code=RequestCode.GROUP_STATUS))
    return answer.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED


async def spans(mq: trimq.Client, brokers: Mapping[str, Broker]) -> list[Span]:
    """What each readable queue of these topics holds now."""

    async def one(place: tuple[str, str]) -> list[Span]:
        name, topic = place
        body = await _ask(mq.instance, name, RequestCode.GET_TOPIC_STATS_INFO, topic=topic)
        table = TopicStatsTable.from_json(body).offsetTable
        return [Span(topic, name, queue.queueId, at.minOffset, at.maxOffset) for queue, at in table.items()]

    places = [(name, topic) for name, broker in brokers.items() for topic in broker.topics]
    return sorted(span for found in await side_by_side(one, places, most=AT_ONCE) for span in found)


async def define(mq: trimq.Client, name: str, broker: Broker) -> None:
    """Make the topics and consumer groups that a broker does not have; topics can be written until `restrict`."""
    instance = mq.instance
    table = TopicConfigTable.from_json(await _ask(instance, name, RequestCode.GET_ALL_TOPIC_CONFIG)).topicConfigTable

    async def topic(config: TopicConfig) -> None:
        await _put_topic(instance, name, config, WRITABLE)

    def lacks(config: TopicConfig) -> bool:
        there = table.get(config.topicName)
        return there is None or there.perm != WRITABLE or there.writeQueueNums < config.writeQueueNums

    if there := next((table[each] for each in broker.topics if each in table), None):
        # Changes nothing, but goes through the log: after it, all that an interrupted copy sent can be read.
        await _put_topic(instance, name, there, there.perm)
    await side_by_side(topic, [config for config in broker.topics.values() if lacks(config)], most=AT_ONCE)
    known = decode_body(await _ask(instance, name, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG), _Groups)

    async def group(config: Mapping[str, Any]) -> None:  # Any: as above
        await _ask(instance, name, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, encode_body(config))

    new = [config for group, config in broker.groups.items() if group not in known.subscriptionGroupTable]
    await side_by_side(group, new, most=AT_ONCE)


async def restrict(mq: trimq.Client, name: str, broker: Broker) -> None:
    """Give topics the permission and the limits that they had, which would have been in the way of the copy."""
    for config in broker.topics.values():
        limited = any(config.attributes.get(key, "-1") != "-1" for key in _LIMITS)
        if limited and not await is_ours(mq, name):
            log.warning("%s is no trimq broker: %s has no limits of its own there", name, config.topicName)
            limited = False
        if config.perm != WRITABLE or limited:
            await _put_topic(mq.instance, name, config, config.perm, limited=limited)


async def _put_topic(instance: Instance, broker: str, config: TopicConfig, perm: int, *, limited: bool = False) -> None:
    attributes = {key: value for key, value in config.attributes.items() if limited or key not in _LIMITS}
    header = CreateTopicHeader(
        topic=config.topicName,
        read_queue_nums=config.readQueueNums,
        write_queue_nums=config.writeQueueNums,
        perm=perm,
        topic_filter_type=config.topicFilterType,
        topic_sys_flag=config.topicSysFlag,
        order=config.order,
        attributes=",".join(f"+{key}={value}" for key, value in sorted(attributes.items())),
    )
    await _ask(instance, broker, RequestCode.UPDATE_AND_CREATE_TOPIC, b"", **header.to_ext())


async def set_offsets(mq: trimq.Client, offsets: Mapping[tuple[str, trimq.Queue], int]) -> None:
    """Have consumer groups stand at these offsets."""
    by_group: dict[str, dict[trimq.Queue, int]] = {}
    for (group, queue), offset in offsets.items():
        by_group.setdefault(group, {})[queue] = offset

    async def one(group: str) -> None:
        async with mq.pull(group) as reader:
            await reader.commit(by_group[group])

    await side_by_side(one, list(by_group), most=AT_ONCE)
