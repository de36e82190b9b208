"""Administrative requests about lite topics."""

from __future__ import annotations

import heapq
from bisect import insort
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from broker.accounts import TOPIC
from broker.auth.rights import INSPECT, SEE_PARENT, SEE_TOPIC, see_group
from broker.consuming.lite.backlog import Subqueue
from broker.consuming.lite.group import LiteGroup
from broker.consuming.lite.requests import LiteProcessor
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.lite import bound_topic
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import no_lite_topics
from broker.metadata.topics import Topic
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.slices import Sliced
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.message.lite import ALL_LITE_TOPICS
from trimq.wire.body.base import UNSET
from trimq.wire.body.lite import (
    BrokerLiteInfo,
    LiteClientInfo,
    LiteGroupInfo,
    LiteLag,
    LiteSubscriber,
    LiteTopicInfo,
    ParentTopicInfo,
)
from trimq.wire.body.stats import OffsetWrapper, TopicOffset
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import TopicStatsHeader
from trimq.wire.headers.lite import LiteClientHeader, LiteGroupHeader, LiteTopicHeader

__all__ = ["LiteAdmin"]

NAMES_MAX: Final = 10_000
TOP_MAX: Final = 100


class LiteAdmin(Component):
    """Reports on the lite topics of one replica group."""

    def __init__(
        self, state: GroupState, admission: Admission, clock: Clock, queues: Queues, lite: LiteProcessor, access: Access
    ) -> None:
        self._access = access
        self._state = state
        self._admission = admission
        self._clock = clock
        self._queues = queues
        self._lite = lite

    @route(RequestCode.GET_BROKER_LITE_INFO, pool="query", right=INSPECT)
    async def broker_info(self, request: Request) -> bytes:
        """Return this replica group's lite topic totals, its parent topics and their bound consumer groups."""
        parents = await self._parents()
        by_parent = await self._bound()
        bound = {topic.name: by_parent[topic.name] for topic in parents}
        groups = [await self._lite.group(name) for each in bound.values() for name in each]
        body = BrokerLiteInfo(
            currentLmqNum=sum([await self._count(topic) for topic in parents]),
            liteSubscriptionCount=sum(len(each.names) for group in groups for each in group.members.by_id.values()),
            orderInfoCount=sum(group.backlog.in_flight for group in groups),
            cqTableSize=sum(topic.read_count for topic in parents),
            offsetTableSize=sum(len(group.backlog.subqueues()) for group in groups),
            eventMapSize=sum(len(group.backlog.ready) for group in groups),
            topicMeta={topic.name: _minutes(topic) for topic in parents},
            groupMeta=bound,
        )
        return request.success(body=body.to_json())

    @route(RequestCode.GET_PARENT_TOPIC_INFO, pool="query", right=SEE_TOPIC)
    async def parent_info(self, request: Request) -> bytes:
        """Return a parent topic's expiration, bound consumer groups and number of lite topics."""
        topic = self._lite.parent(TopicStatsHeader.from_ext(request.ext).topic)
        groups, count = await self._visible_groups(request, topic), await self._count(topic)
        body = ParentTopicInfo(topic=topic.name, ttl=_minutes(topic), groups=groups, lmqNum=count, liteTopicCount=count)
        return request.success(body=body.to_json())

    @route(RequestCode.GET_LITE_TOPIC_INFO, pool="query", right=SEE_PARENT)
    async def topic_info(self, request: Request) -> bytes:
        """Return a lite topic's subscribers and stored messages. The offsets are those of the parent's queue."""
        header = LiteTopicHeader.from_ext(request.ext)
        topic, subscribers = self._lite.parent(header.parent_topic), []
        for name in await self._visible_groups(request, topic):
            group = await self._lite.group(name)
            members = {*group.members.of(header.lite_topic), *group.members.of(ALL_LITE_TOPICS)}
            clients = (
                [ALL_LITE_TOPICS] if group.backlog.settings.wildcard else sorted(each.client_id for each in members)
            )
            subscribers += [LiteSubscriber(clientId=client, group=name) for client in clients]
        stored = await self._stored(topic, header.lite_topic)
        body = LiteTopicInfo(
            parentTopic=topic.name,
            liteTopic=header.lite_topic,
            subscriber=subscribers,
            topicOffset=TopicOffset(
                minOffset=min((subqueue.offsets[0] for subqueue in stored), default=0),
                maxOffset=_end(stored),
                lastUpdateTimestamp=max((subqueue.last_ms for subqueue in stored), default=0),
            ),
            shardingToBroker=bool(stored),
            messageCount=sum(len(subqueue.offsets) for subqueue in stored),
        )
        return request.success(body=body.to_json())

    @route(RequestCode.GET_LITE_CLIENT_INFO, pool="query", right=(*see_group("group"), *SEE_PARENT))
    async def client_info(self, request: Request) -> bytes:
        """Return one client's lite topic subscriptions and last activity."""
        header = LiteClientHeader.from_ext(request.ext)
        topic, group = self._lite.parent(header.parent_topic), await self._group(header.group)
        if group.backlog.topic != topic.name:
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"consumer group {header.group} is bound to {group.backlog.topic}"
            )
        body = LiteClientInfo(parentTopic=topic.name, group=header.group, clientId=header.client_id)
        if (member := group.members.by_id.get(header.client_id)) is not None:
            body = LiteClientInfo(
                parentTopic=topic.name,
                group=header.group,
                clientId=header.client_id,
                lastAccessTime=self._clock.wall_ms() - member.silent_ms,
                lastConsumeTime=member.consumed_ms,
                liteTopicCount=len(member.names),
                liteTopicSet=heapq.nsmallest(min(header.max_count, NAMES_MAX), member.names),
            )
        return request.success(body=body.to_json())

    @route(RequestCode.GET_LITE_GROUP_INFO, pool="query", right=see_group("group"))
    async def group_info(self, request: Request) -> bytes:
        """Return a group's lag in one lite topic, or in total with the lite topics whose lag is largest and oldest."""
        header = LiteGroupHeader.from_ext(request.ext)
        group = await self._group(header.group)
        topic = self._lite.parent(group.backlog.topic)
        if not self._access.sees(request, TOPIC, topic.name):
            raise Refused(ResponseCode.NO_PERMISSION, f"this account may not see {topic.name}, the group's topic")
        await group.scan_all()
        stored = await self._stored(topic, header.lite_topic) if header.lite_topic else []
        counts, firsts = defaultdict[str, int](int), defaultdict[int, list[tuple[int, str]]](list)
        async for subqueue in await group.backlog.unfinished(header.lite_topic or None):
            if not subqueue.offsets:
                continue
            counts[subqueue.name] += len(subqueue.offsets)
            firsts[subqueue.key].append((subqueue.offsets[0], subqueue.name))
        top = min(max(header.top_k, 1), TOP_MAX)
        oldest = {name for each in firsts.values() for _, name in heapq.nsmallest(top, each)}
        largest = heapq.nlargest(top, counts, key=counts.__getitem__)
        lags = {name: await self._lag(group, name, counts[name]) for name in sorted({*oldest, *largest})}
        by_age = sorted(lags.values(), key=lambda each: each.earliestUnconsumedTimestamp)
        offset = min((first for subqueue in stored for first, _ in firsts[subqueue.key]), default=_end(stored))
        body = LiteGroupInfo(
            group=header.group,
            parentTopic=topic.name,
            liteTopic=header.lite_topic,
            earliestUnconsumedTimestamp=by_age[0].earliestUnconsumedTimestamp if by_age else -1,
            totalLagCount=sum(counts.values()),
            liteTopicOffsetWrapper=OffsetWrapper(brokerOffset=_end(stored), consumerOffset=offset) if stored else UNSET,
            lagCountTopK=[lags[name] for name in largest],
            lagTimestampTopK=by_age[:top],
        )
        return request.success(body=body.to_json())

    @route(RequestCode.TRIGGER_LITE_DISPATCH, pool="query")
    async def dispatch(self, request: Request) -> bytes:
        """Check all of a group's lite topics for messages, and serve its held pops."""
        group = await self._group(LiteGroupHeader.from_ext(request.ext).group)
        await group.scan_all()
        ready = sum([subqueue in group.backlog.ready async for subqueue in await group.backlog.unfinished()])
        group.wake_pops()
        return request.success({"ready": str(ready)})

    async def _lag(self, group: LiteGroup, name: str, count: int) -> LiteLag:
        firsts = [(self._queues.find(subqueue.key), subqueue.offsets[0]) for subqueue in group.backlog.subqueues(name)]
        reader, now_ms = group.backlog.group, self._clock.wall_ms()
        times = [await queue.time_at(reader, offset, now_ms) for queue, offset in firsts if queue is not None]
        return LiteLag(liteTopic=name, lagCount=count, earliestUnconsumedTimestamp=min(times, default=-1))

    async def _parents(self) -> list[Topic]:
        return [topic async for topic in Sliced(self._state.topics.all()) if not no_lite_topics(topic.name, topic)]

    async def _bound(self) -> defaultdict[str, list[str]]:
        """Return the sorted names of the bound consumer groups, by parent topic."""
        found = defaultdict[str, list[str]](list)
        async for group in Sliced(self._state.groups.all()):
            if parent := bound_topic(group):
                insort(found[parent], group.name)
        return found

    async def _visible_groups(self, request: Request, topic: Topic) -> list[str]:
        """Return those of a parent's bound consumer groups that the request may see."""
        bound = (await self._bound())[topic.name]
        return [name async for name in Sliced(bound) if self._access.sees_reader(request, topic.name, name)]

    async def _group(self, name: str) -> LiteGroup:
        info = self._admission.view.group(name)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"consumer group {name} does not exist on this broker"
            )
        if not bound_topic(info):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"consumer group {name} does not consume lite topics")
        return await self._lite.group(name)

    async def _count(self, topic: Topic) -> int:
        now = self._clock.wall_ms()
        return sum([len(await self._lite.directory.subqueues(queue, now)) for queue in self._queues.served(topic)])

    async def _stored(self, topic: Topic, name: str) -> list[Subqueue]:
        now = self._clock.wall_ms()
        subqueues = [await self._lite.directory.find(queue, name, now) for queue in self._queues.served(topic)]
        return [subqueue for subqueue in subqueues if subqueue is not None and subqueue.offsets]


def _minutes(topic: Topic) -> int:
    return topic.lite_expiration_ms // 60_000 or -1


def _end(stored: Sequence[Subqueue]) -> int:
    return max((subqueue.offsets[-1] + 1 for subqueue in stored), default=0)
