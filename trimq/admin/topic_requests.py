"""The requests about topics that the admin library, backups and the commands share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from trimq.admin.session import Session
from trimq.errors import NoRoute, TrimqError
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.wire.body.base import decode_body
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.route import TopicList, TopicRouteData
from trimq.wire.body.stats import BrokerStatsData, TopicOffset, TopicStatsTable
from trimq.wire.body.topic_config import (
    TopicConfig,
    TopicConfigTable,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import (
    CreateTopicHeader,
    DeleteTopicHeader,
    StatsDataHeader,
    TopicStatsHeader,
)

__all__ = [
    "READ_WRITE",
    "counted",
    "delete_at",
    "forget_topic",
    "header_like",
    "known_route",
    "not_drained",
    "put_config",
    "queue_offsets",
    "readers_of",
    "routed_groups",
    "system_topics",
    "topic_table",
]

READ_WRITE = PERM_READ | PERM_WRITE


async def not_drained(session: Session, groups: Sequence[str]) -> list[str]:
    """Return the replica groups that are not drained.

    Every replica group has a topic of its own name, which is read-only if the group is drained.
    """
    routes = {group: await session.route(group) for group in sorted(groups)}
    return [
        group
        for group, route in routes.items()
        if route is None
        or not any(each.brokerName == group and each.perm & READ_WRITE == PERM_READ for each in route.queueDatas)
    ]


async def routed_groups(session: Session, topic: str) -> set[str]:
    """Return the replica groups for which any name server that responds lists a topic."""
    found: set[str] = set()
    for address in session.namesrvs:
        with suppress(TrimqError):
            if (route := await session.route(topic, at=address)) is not None:
                found.update(queues.brokerName for queues in route.queueDatas)
    return found


async def topic_table(session: Session, address: str) -> TopicConfigTable:
    """Return all topics of one broker."""
    return TopicConfigTable.from_json((await session.request(address, RequestCode.GET_ALL_TOPIC_CONFIG)).body)


async def system_topics(session: Session, address: str) -> list[str]:
    """Return one broker's system topics."""
    response = await session.request(address, RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER)
    return TopicList.from_json(response.body).topicList


async def put_config(
    session: Session,
    address: str,
    config: TopicConfig,
    *,
    queues: int | None = None,
    write_queues: int | None = None,
    perm: int | None = None,
    attributes: str = "",
    force: bool = False,
) -> None:
    """Write a topic's `config` to one broker, overridden by the other arguments.

    `attributes` is a list of edits. `force` allows queues that cannot be read.
    """
    header = replace(header_like(config, queues, write_queues, perm, attributes), force=force or None)
    await session.request(address, RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())


def header_like(
    config: TopicConfig, queues: int | None, write_queues: int | None, perm: int | None, attributes: str
) -> CreateTopicHeader:
    read, write = queues or config.readQueueNums, write_queues or queues or config.writeQueueNums
    header = CreateTopicHeader.like(config, read, write, config.perm if perm is None else perm)
    return replace(header, attributes=attributes)


async def delete_at(session: Session, topic: str, address: str, *, unless_pending: bool = False) -> None:
    header = DeleteTopicHeader(topic=topic, unless_pending=unless_pending)
    await session.request(address, RequestCode.DELETE_TOPIC_IN_BROKER, header.to_ext())


async def known_route(session: Session, topic: str) -> TopicRouteData:
    route = await session.route(topic)
    if route is None:
        await session.require_all(topic=topic)
        raise NoRoute(
            f"topic {topic} does not exist, or none of its brokers is running",
            advice="see trimq topic list",
        )
    return route


async def forget_topic(session: Session, topic: str, deleted: set[str]) -> list[str]:
    """Remove a topic that no broker has any more from the name servers, and return the errors.

    trimq brokers unregister a deleted topic themselves, but Apache RocketMQ brokers do not.
    """
    still: list[str] = []
    for address in session.namesrvs:
        try:
            route = await session.route(topic, at=address)
            if route is not None and {queues.brokerName for queues in route.queueDatas} <= deleted:
                await session.request(address, RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic})
        except TrimqError as error:
            still.append(str(error))
    return still


async def readers_of(session: Session, topic: str, address: str) -> list[str]:
    """Return the consumer groups that subscribe to a topic or have offsets in it, at one broker."""
    ext = TopicStatsHeader(topic=topic).to_ext()
    response = await session.request(address, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, ext)
    return sorted(decode_body(response.body, dict[str, list[str]]).get("groupList", []))


async def queue_offsets(session: Session, topic: str, address: str) -> Mapping[MQ, TopicOffset] | None:
    """Return the offsets of a topic's queues at one broker, or None if the broker does not have the topic."""
    response = await session.request(
        address,
        RequestCode.GET_TOPIC_STATS_INFO,
        TopicStatsHeader(topic=topic).to_ext(),
        ok=(ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST),
    )
    return TopicStatsTable.from_json(response.body).offsetTable if response.code == ResponseCode.SUCCESS else None


async def counted(session: Session, name: str, key: str, addresses: list[str]) -> tuple[float, int]:
    """Return a counter's current rate per second and its total for the last day, summed over these brokers."""
    ext = StatsDataHeader(stats_name=name, stats_key=key).to_ext()
    rate, day = 0.0, 0
    for address in addresses:
        response = await session.request_optional(address, RequestCode.VIEW_BROKER_STATS_DATA, ext)
        if response is not None:
            reported = BrokerStatsData.from_json(response.body)
            rate += reported.statsMinute.tps
            day += reported.statsDay.sum
    return rate, day
