"""Administrative requests for the progress, topics and subscriptions of consumer groups."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Sized
from contextlib import suppress
from functools import partial
from operator import attrgetter

import trio
from msgspec.structs import replace

from broker.accounts import TOPIC
from broker.auth.rights import CONSUME_STATS, INSPECT, see_group, see_progress
from broker.config import BrokerConfig
from broker.consuming.backlog.filter_counts import ScanBudget
from broker.consuming.backlog.lag import Backlog, QueueBacklog
from broker.consuming.position.cursor import Cursors
from broker.consuming.push.offsets import OffsetCommits
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.hooks import Component
from broker.metadata.clients import ClientTable
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import GroupPut, key_of
from broker.metadata.retry_topics import pop_retries, subscribed_topic
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.server.statistics import Statistics
from broker.slices import Sliced
from broker.store.message_store import MessageStore
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.message.names import retry_topic
from trimq.wire.body.base import UNSET, encode_body
from trimq.wire.body.heartbeat import MQ, SubscriptionData
from trimq.wire.body.route import TopicList
from trimq.wire.body.stats import ConsumeStats, ConsumeStatsList, OffsetWrapper, QueueTimeSpan, TimeSpans
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import ConsumeStatsHeader, CorrectionOffsetHeader, SubscriptionHeader, TimeSpanHeader
from trimq.wire.paging import Page

__all__ = ["ProgressAdmin"]

TIMES_MAX = 256
"""The maximum number of queues in a response whose last consumed time is looked up. The rest report 0."""
PAIR_BYTES = 24
ROW_BYTES = 180
"""The size of one queue's row in a response, excluding its names."""
_NO_GID = -1
"""The placeholder id of a consumer group that has no state in this replica group."""
_NAME = attrgetter("name")
_I64_MAX = (1 << 63) - 1


class ProgressAdmin(Component):
    """Reports on the consumer groups of one replica group. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        clients: ClientTable,
        clock: Clock,
        access: Access,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        commits: OffsetCommits,
        statistics: Statistics,
        backlog: Backlog,
        cursors: Cursors,
    ) -> None:
        self._cursors = cursors
        self._config = config
        self._state = state
        self._store = store
        self._clients = clients
        self._clock = clock
        self._access = access
        self._queues = queues
        self._subscriptions = subscriptions
        self._backlog = backlog
        self._commits = commits
        self._statistics = statistics

    @route(RequestCode.GET_CONSUME_STATS, right=CONSUME_STATS)
    async def progress(self, request: Request) -> bytes:
        """Return a consumer group's progress in each read queue of the requested topics, or of all that it reads."""
        header = ConsumeStatsHeader.from_ext(request.ext)
        group = self._state.groups.get(header.consumer_group)
        if group is None and header.subscribed:
            group = GroupPut(_NO_GID, header.consumer_group)
        if group is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {header.consumer_group} does not exist on this broker: start a consumer or run "
                "updateSubGroup to create it",
            )
        topics = [self._state.topics.get(name.encode()) for name in header.topics()]
        if header.retries:
            topics += [pop_retries(self._state.tables, group.name, name) for name in header.topics()]
        budget, lookups = await self._backlog.begin(remote=True), iter(range(TIMES_MAX))
        table: dict[MQ, OffsetWrapper] = {}
        page, listed = Page(request.ext), [each for each in topics if each is not None]
        if not topics:
            listed = await (self._backlog.topics(group) if header.waits else self._read_by(group))
        for info in page.select(sorted(listed, key=_NAME), _NAME):
            if self._access.sees(request, TOPIC, subscribed_topic(info.name)):
                physical = request.command.is_from_java_5
                rows = await self._rows(group, info, budget, lookups, physical=physical, waits=header.waits)
                table |= rows
                page.size += self._size(info, rows)
                await trio.lowlevel.checkpoint()
        if header.retries and not page.after:
            seen = [name for name in header.topics() if self._access.sees(request, TOPIC, name)]
            table = await self._push_retries(group, seen, budget, lookups) | table
        tps = sum(self._statistics.finished_per_s(topic, group.name) for topic in {queue.topic for queue in table})
        return request.success(page.ext, body=ConsumeStats(consumeTps=tps, offsetTable=table).to_json())

    @route(RequestCode.GET_BROKER_CONSUME_STATS, right=INSPECT)
    async def all_progress(self, request: Request) -> bytes:
        """Return every consumer group's progress, in one table per topic. Backups read their offsets from it."""
        budget, lookups = await self._backlog.begin(remote=True), iter(range(TIMES_MAX))
        page, found = Page(request.ext), ConsumeStatsList(self._config.broker_name)
        first = (page.after or "").partition("\t")[0]
        for group in self._state.groups.starting_at(first):
            # None represents the group itself, so that a long run of groups without topics also fills a page.
            pairs = [(group.name, info) for info in (None, *sorted(await self._read_by(group), key=_NAME))]
            for _, info in page.select(pairs, lambda pair: f"{pair[0]}\t{pair[1].name if pair[1] else ''}"):
                if info is None:
                    page.size += ROW_BYTES
                else:
                    rows = await self._rows(group, info, budget, lookups)
                    if request.ext.get("positions") == "true":
                        rows = self._with_progress(group, info, rows)
                        page.size += PAIR_BYTES * sum(row.progress.pairs for row in rows.values() if row.progress)
                    found.add(group.name, ConsumeStats(offsetTable=rows))
                    page.size += self._size(info, rows)
                await trio.lowlevel.checkpoint()
            if page.ext:
                break
        return request.success(page.ext, body=found.to_json())

    def _with_progress(self, group: GroupInfo, info: Topic, rows: dict[MQ, OffsetWrapper]) -> dict[MQ, OffsetWrapper]:
        """An offset may be a moment older than the progress. All after it that is finished by now is then listed."""
        cursors = {mq: self._cursors.applied(group.gid, key_of(info.tid, mq.queueId)) for mq in rows}
        return {mq: replace(row, progress=cursors[mq].progress_after(row.consumerOffset)) for mq, row in rows.items()}

    def _size(self, info: Topic, rows: Sized) -> int:
        return max(1, len(rows)) * (ROW_BYTES + len(info.name) + len(self._config.broker_name))

    async def _push_retries(
        self, group: GroupInfo, topics: Sequence[str], budget: ScanBudget, lookups: Iterator[int]
    ) -> dict[MQ, OffsetWrapper]:
        """Return the queues of a group's own retry topic that hold retries of `topics`, counting only those."""
        info = self._state.topics.get(retry_topic(group.name).encode())
        if info is None or not topics or info.name in topics:
            return {}
        rows = await self._rows(group, info, budget, lookups, origins=topics)
        return {queue: row for queue, row in rows.items() if row.lag}

    async def _rows(
        self,
        group: GroupInfo,
        info: Topic,
        budget: ScanBudget,
        lookups: Iterator[int],
        *,
        physical: bool = False,
        origins: Sequence[str] = (),
        waits: bool = False,
    ) -> dict[MQ, OffsetWrapper]:
        """Return a group's backlog in each queue of a topic.

        Each store time lookup consumes one item of `lookups`. With `physical`, report the names and ends of physical
        queues, which RocketMQ's Java tools convert themselves. `origins` limits the count to the retries of those
        topics. With `waits`, report the ages of the next messages in every queue instead.
        """
        origin = origins[0] if len(origins) == 1 else subscribed_topic(info.name)
        table: dict[MQ, OffsetWrapper] = {}
        now_ms, used_ms = self._clock.wall_ms(), self._state.change_times.used.get(group.gid, 0)
        backlog = await self._backlog.of(group, info, budget, {name.encode() for name in origins} or None)
        async for row in Sliced(backlog, 128):
            queue = row.queue.tail if physical else row.queue
            pulled = self._commits.pulled_to(group.name, info.name, row.queue.number)
            oldest_ms = ready_ms = await self._waiting_since(group, row, row.oldest) if waits else 0
            if oldest_ms and row.next_ready(pulled) != row.oldest:
                ready_ms = await self._waiting_since(group, row, row.next_ready(pulled))
            table[MQ(brokerName=queue.broker_name, queueId=queue.number, topic=info.name)] = OffsetWrapper(
                brokerOffset=queue.bounds()[1] if physical else row.end,
                consumerOffset=row.offset,
                lastTimestamp=0 if waits else await self._consumed_ms(row, lookups),
                pullOffset=max(row.delivered, pulled),
                pending=row.pending,
                deleted=row.deleted or UNSET,
                origin=UNSET if origin == info.name else origin,
                waitedMs=max(0, now_ms - ready_ms) if ready_ms else UNSET,
                oldestMs=max(0, now_ms - oldest_ms) if oldest_ms else UNSET,
                idleMs=now_ms - used_ms if ready_ms and used_ms <= now_ms else UNSET,
            )
        return table

    async def _waiting_since(self, group: GroupInfo, row: QueueBacklog, offset: int) -> int:
        with suppress(Refused):  # only a logical queue's former owner refuses, and that must not hide the other queues
            return await row.queue.time_at(group.name, offset, self._clock.wall_ms()) if offset < row.end else 0
        return 0

    async def _consumed_ms(self, row: QueueBacklog, lookups: Iterator[int]) -> int:
        """Return the store time of the message before the group's offset, or 0 if it is not stored here."""
        stored = row.queue.stored_at(row.offset - 1) if row.offset > row.queue.bounds()[0] else None
        if stored is None or next(lookups, None) is None:
            return 0
        return await self._store.store_time(*stored, now_ms=self._clock.wall_ms())

    @route(RequestCode.QUERY_CONSUME_TIME_SPAN, right=see_progress("group"))
    async def time_spans(self, request: Request) -> bytes:
        """Return the store times of each queue's first, last and last consumed message."""
        header = TimeSpanHeader.from_ext(request.ext)
        info, group = self._topic(header.topic), self._state.groups.get(header.group)
        offsets = self._state.offsets.of_group(group.gid) if group is not None else {}
        now = self._clock.wall_ms()
        spans: list[QueueTimeSpan] = []
        for queue in filter(None, (self._queues.find(key_of(info.tid, each)) for each in info.writable_queues)):
            low, end = queue.bounds()
            consumed, time_at = offsets.get(queue.key, -1), partial(queue.time_at, header.group)
            spans.append(
                QueueTimeSpan(
                    consumeTimeStamp=await time_at(max(consumed - 1, low), now) if consumed >= 0 and end > low else 0,
                    delayTime=max(0, now - await time_at(max(consumed, low), now)) if 0 <= consumed < end else 0,
                    maxTimeStamp=await time_at(end - 1) if end > low else 0,
                    messageQueue=self._mq(info, queue.number),
                    minTimeStamp=await time_at(low) if end > low else 0,
                )
            )
        return request.success(body=TimeSpans(consumeTimeSpanSet=spans).to_json())

    @route(RequestCode.QUERY_CORRECTION_OFFSET, right=see_progress("compareGroup"))
    async def corrections(self, request: Request) -> bytes:
        """Return the groups' lowest offset per queue, or the largest int64 where `compareGroup` has a lower one."""
        header = CorrectionOffsetHeader.from_ext(request.ext)
        info = self._topic(header.topic)
        excluded = set(header.filter_groups.split(","))
        readers = self._state.groups.among(self._state.offsets.readers(info.tid))
        groups = [group for group in readers if group.name not in excluded]
        compared = self._state.groups.get(header.compare_group)
        found: dict[str, int] = {}
        for queue in self._queues.served(info):
            key = queue.key
            held = [at for group in groups if (at := self._state.offsets.get(group.gid, key)) is not None]
            own = self._state.offsets.get(compared.gid, key) if compared is not None else None
            if held and own is not None:
                found[str(queue.number)] = _I64_MAX if min(held) > own else min(held)
        return request.success(body=encode_body({"correctionOffsets": found}))

    @route(RequestCode.QUERY_TOPICS_BY_CONSUMER, needs=Needs.NOTHING, right=see_group("group"))
    async def topics(self, request: Request) -> bytes:
        """List the topics that a consumer group subscribes to or has offsets in."""
        header = SubscriptionHeader.from_ext(request.ext)
        live = self._clients.consumer_group(header.group)
        names = set(live.subscriptions()) if live is not None else set()
        group = self._state.groups.get(header.group)
        if group is not None:
            names |= {info.name for info in await self._subscriptions.topics(group)}
        page = Page(request.ext)
        shown = page.names(name for name in names if self._access.sees(request, TOPIC, name))
        return request.success(page.ext, body=TopicList(topicList=shown).to_json())

    @route(RequestCode.QUERY_SUBSCRIPTION_BY_CONSUMER, needs=Needs.NOTHING, right=see_progress("group"))
    async def subscription(self, request: Request) -> bytes:
        """Return a connected consumer group's subscription to a topic, if it has one."""
        header = SubscriptionHeader.from_ext(request.ext)
        live = self._clients.consumer_group(header.group)
        held = live.subscriptions().get(header.topic) if live is not None else None
        body: dict[str, object] = {"group": header.group, "topic": header.topic}
        if held is not None:
            body["subscriptionData"] = SubscriptionData.of(
                header.topic, held.expression, held.version, held.expression_type
            )
        return request.success(body=encode_body(body))

    async def _read_by(self, group: GroupInfo) -> list[Topic]:
        """Return the topics of a group's backlog. If subscribed members are connected, return only those they read."""
        found = await self._backlog.topics(group)
        live = self._clients.consumer_group(group.name)
        if live is None or not (subscribed := set(live.subscriptions())):
            return found
        subscribed.add(retry_topic(group.name))
        return [
            info
            for info in found
            if (origin := subscribed_topic(info.name, group.name)) in subscribed
            or self._subscriptions.by_pattern(group, origin) is not None  # heartbeats do not list matched topics
        ]

    def _mq(self, info: Topic, queue: int) -> MQ:
        return MQ(brokerName=self._queues.broker_name(info), queueId=queue, topic=info.name)

    def _topic(self, name: str) -> Topic:
        info = self._state.topics.get(name.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"No topic in this broker. topic: {name}: create it first")
        return info
