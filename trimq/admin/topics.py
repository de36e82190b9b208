"""Topics: list, describe, create, change, purge and delete them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial, reduce
from operator import or_

import anyio
from msgspec.structs import replace

from trimq.admin.base import AdminBase
from trimq.admin.session import Changes, Outcome, Session, all_groups, in_parallel, leader_of, leaders, optional, strict
from trimq.admin.topic_requests import (
    READ_WRITE,
    counted,
    delete_at,
    forget_topic,
    header_like,
    known_route,
    not_drained,
    put_config,
    queue_offsets,
    readers_of,
    routed_groups,
    system_topics,
    topic_table,
)
from trimq.client.connection import ATTEMPT_S
from trimq.client.model import Queue, to_ms
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.errors import BadRequest, Disconnected, NoRoute, TrimqError
from trimq.message.keys import COMPACTED_FLAG, STRICT_FLAG
from trimq.message.names import check_topic, group_of_retry, is_derived, is_reserved, is_system_topic, reply_topic
from trimq.message.permissions import PERM_READ, PERM_READ_WRITE, PERM_WRITE
from trimq.plural import plural
from trimq.wire.body import catalog
from trimq.wire.body.once import WINDOW, WINDOW_DEFAULT_MS
from trimq.wire.body.stats import TopicTotals
from trimq.wire.body.topic_config import (
    CLEANUP_POLICY,
    COMPACTION,
    KEEP_BYTES,
    KEEP_FOR_GROUP,
    KEEP_TIME,
    KEEP_UNTIL_DONE,
    STRICT_ORDER,
    TopicConfig,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import (
    CreateTopicHeader,
    PurgeTopicHeader,
)

__all__ = [
    "READ_WRITE",
    "QueueRange",
    "Rate",
    "Retention",
    "Topic",
    "TopicAdmin",
    "TopicDetails",
    "TopicInfo",
    "TopicSettings",
    "TopicTotal",
    "as_edits",
    "counted",
    "delete_at",
    "forget_topic",
    "known_route",
    "not_drained",
    "permission_text",
    "put_config",
    "queue_offsets",
    "queue_ranges",
    "readers_of",
    "report_unreadable",
    "system_topics",
    "topic_attributes",
    "topic_kind",
    "topic_table",
    "unreadable_queues",
]

QUEUES_MAX = 65_535
"""A queue id has 16 bits in the log's tables."""
UNREGISTER_S = 1.0
"""The time for trimq brokers to unregister a deleted topic from a name server that has failed our own request."""
_LIMITS_EXPECTED = "retention requires an age such as 2d or a queue size such as 500MiB"


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic and the number of its queues per replica group."""

    name: str
    queues: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Retention:
    """A topic's own retention limits as they were set (`2d`, `500MiB`). A limit that is not set is None."""

    age: str | None
    queue_size: str | None
    until_done: bool = False
    """Whether unfinished messages are kept beyond the log's retention."""


@dataclass(frozen=True, slots=True)
class TopicSettings:
    """A topic's configuration in one replica group."""

    read_queues: int
    write_queues: int
    perm: int
    """2 for write, 4 for read, 6 for both."""
    ordered: bool
    attributes: Mapping[str, str]

    @property
    def retention(self) -> Retention:
        until_done = self.attributes.get(KEEP_UNTIL_DONE) == "true"
        return Retention(self.attributes.get(KEEP_TIME), self.attributes.get(KEEP_BYTES), until_done)


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic's configuration. If it differs between replica groups, most properties use the first one's."""

    name: str
    kind: str
    """`retry`, `dead letters`, `system`, or empty for an application's topic."""
    logical_queues: int
    """0 for a topic with plain queues."""
    brokers: Mapping[str, TopicSettings]

    @property
    def queues(self) -> int:
        return self.logical_queues or sum(each.write_queues for each in self.brokers.values())

    @property
    def perm(self) -> int:
        """What at least one replica group allows. A drained one does not make the topic read-only."""
        return reduce(or_, (each.perm for each in self.brokers.values()))

    @property
    def perm_varies(self) -> bool:
        """Whether the permission differs between replica groups."""
        return len({each.perm & PERM_READ_WRITE for each in self.brokers.values()}) > 1

    @property
    def type(self) -> str:
        """The `message.type` attribute, or empty if it is not set."""
        return next(iter(self.brokers.values())).attributes.get("message.type", "")

    @property
    def compacted(self) -> bool:
        return next(iter(self.brokers.values())).attributes.get(CLEANUP_POLICY) == COMPACTION

    @property
    def retention(self) -> Retention:
        return next(iter(self.brokers.values())).retention


@dataclass(frozen=True, slots=True, order=True)
class QueueRange:
    """The offsets that a queue holds, from `first` up to, but not including, `end`."""

    queue: Queue
    first: int
    end: int
    last_ms: int
    """The store time of the newest message, or 0 if there is none."""

    @property
    def messages(self) -> int:
        return self.end - self.first


@dataclass(frozen=True, slots=True)
class TopicTotal:
    """The number of messages that a topic holds, and the number that it has ever received."""

    messages: int
    received: int


@dataclass(frozen=True, slots=True)
class Rate:
    """Messages per second over the last minute, and the total in the last 24 hours or since the brokers started."""

    per_second: float
    last_day: int


@dataclass(frozen=True, slots=True)
class TopicDetails:
    """A topic with its queues, its consumer groups and its incoming rate."""

    info: TopicInfo
    queues: Sequence[QueueRange]
    readers: Sequence[str]
    rate: Rate

    @property
    def messages(self) -> int:
        return sum(each.messages for each in self.queues)


class TopicAdmin(AdminBase):
    """The topic methods of `Admin`."""

    async def create_topic(
        self,
        name: str,
        *,
        queues: int = 8,
        groups: Sequence[str] | None = None,
        priority: bool = False,
        compacted: bool = False,
        lite: bool = False,
        until_done: bool = False,
    ) -> Topic:
        """Create or update a topic with `queues` queues in each undrained replica group, or in `groups`.

            await mq.admin.create_topic("bills", queues=4)

        - `priority`: the queues hold the priorities 0 to `queues` - 1, and pop consumers receive the highest first.
        - `compacted`: the newest message of each key is kept indefinitely (see `Client.table`). The queues never
          change, so once the topic has messages it stays in its replica groups.
        - `lite`: the topic is a parent of lite topics (see `Client.lite`), and its number of queues is fixed.
        - `until_done`: unfinished messages and open dead letters are kept, whatever their age and the disk's usage.

        Returns once the running replica groups have the topic. One that is down gets it when it returns. Raises the
        error of the first replica group that rejects it. The call is safe to retry. Changing the queues of a topic with
        strict order needs all replica groups.
        """
        check_topic(name)
        _checked_queues(queues)
        attributes = topic_attributes(priority=priority, lite=lite, compacted=compacted, until_done=until_done)
        return await self._create_topic(name, queues, groups, attributes)

    async def _create_topic(
        self, name: str, queues: int, groups: Sequence[str] | None, attributes: Mapping[str, str | None]
    ) -> Topic:
        known = set(await self._running_groups())
        chosen = sorted(known if groups is None else groups)
        unknown = [group for group in chosen if group not in known]
        if unknown or not chosen:
            raise NoRoute(
                f"no such replica group: {', '.join(unknown) or 'none is registered'}",
                advice=f"available: {', '.join(sorted(known))}" if known else "start a broker",
            )
        if groups is None and len(chosen) > 1:
            chosen = await not_drained(self._routed, chosen) or chosen
        known_route = await self._instance.namesrv.route(name)
        is_everywhere = groups is None and not (known_route and known_route.sys_flag & (STRICT_FLAG | COMPACTED_FLAG))
        if groups is None and known_route is not None and known_route.sys_flag & STRICT_FLAG:
            chosen = [group for group in chosen if known_route.group(group)] or chosen  # more would move its keys
        elif known_route is not None and known_route.sys_flag & STRICT_FLAG and not all(map(known_route.group, chosen)):
            attributes = {**attributes, STRICT_ORDER: "true"}  # for the replica groups that are new to it
        if kept := await self._groups_with_keys(known_route):
            if groups is not None and not kept >= set(chosen):
                raise BadRequest(
                    f"topic {name} is compacted, so its keys cannot move out of {', '.join(sorted(kept))}",
                    advice="copy it to a new topic",
                )
            chosen = sorted(kept.intersection(groups or known))
        header = CreateTopicHeader(
            topic=name,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=READ_WRITE,
            attributes=as_edits(attributes),
            groups="*" if is_everywhere else ",".join(chosen),
        )
        route = await self._routed.route(name) if len(known) > 1 else None
        holders = [] if route is None else [found.brokerName for found in route.queueDatas]
        if header.attributes:
            if not (holders or await self._routed.route(name)):
                await self._routed.require_all(topic=name)  # it may be in a replica group that is down
            await self._check_one_kind(name, attributes, [group for group in holders if group not in chosen])
        async with self._moving_keys(name, dict.fromkeys(chosen, queues)):
            await self._create_in(chosen, holders, header)
        return Topic(name, dict.fromkeys(chosen, queues))

    async def _create_in(self, chosen: Sequence[str], holders: Container[str], header: CreateTopicHeader) -> None:
        ext = {**header.to_ext(), catalog.CLUSTER_WIDE: "true"}
        # A replica group that has the topic refuses another kind before any other gets it.
        recorded: list[str] = []
        for group in sorted(chosen, key=lambda group: group not in holders):
            create = partial(self._routed.request, group, RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
            if group in recorded and group not in holders:  # if it has stopped responding, it gets the topic later
                with anyio.move_on_after(ATTEMPT_S), suppress(Disconnected, NoRoute):
                    await create()
            else:
                response = await create()
                recorded = response.ext.get("recorded", "").split(",")
                if response.ext.get("isNew") == "1":  # it has no keys yet, so a group that is just joining may have it
                    ext = {**ext, "groups": ",".join(chosen)}

    async def _check_one_kind(self, name: str, attributes: Mapping[str, str | None], others: Sequence[str]) -> None:
        """Raise `BadRequest` if the topic has another kind in these replica groups, which may keep no directory."""
        wanted = {key: value for key, value in attributes.items() if value}
        kinds: dict[str, str] = {}
        for group in others:
            if config := (await topic_table(self._routed, group)).topicConfigTable.get(name):
                kinds[group] = catalog.topic_kind(config.attributes, logical=False)
        if problem := catalog.kind_conflict(name, catalog.topic_kind(wanted, logical=False), kinds):
            raise BadRequest(problem, advice="")

    async def _groups_with_keys(self, route: Route | None) -> set[str]:
        """Return the replica groups of a non-empty compacted topic. Adding one would map its keys to other queues."""
        if route is not None and route.compacted:
            await self._instance.routes.refresh(route.topic)
            for queue in route.read_queues:
                if await BrokerApi(self._instance).end_offset(queue):
                    return {group.name for group in route.groups}
        return set()

    async def topics(self, *, system: bool = False) -> Sequence[Topic]:
        """Return all topics, sorted by name. `system` includes system, retry and dead-letter topics."""
        found = []
        for name in await self._instance.namesrv.topics():
            if not system and (is_system_topic(name) or is_derived(name)):
                continue
            route = await self._instance.namesrv.route(name)
            if route is not None:
                counts = Counter(route.owners) or {group.name: group.write_queues for group in route.groups}
                found.append(Topic(name, dict(counts)))
        with optional("topics"):
            await self._routed.require_all()
        return found

    async def route(self, topic: str) -> Route:
        """Fetch a topic's current route from the name server. Raises `NoRoute` if no broker has the topic."""
        route = await self._instance.namesrv.route(topic)
        if route is None:
            raise NoRoute(
                f"topic {topic!r} not found on any broker", advice="check the name, and that its brokers are running"
            )
        return route

    async def list_topics(self, *, system: bool = False) -> list[TopicInfo]:
        """Return all topics with their settings, sorted by name.

            for topic in await mq.admin.list_topics():
                print(topic.name, topic.queues)

        `system` includes system, retry and dead-letter topics.
        """
        found = await self._infos(await self.session.leaders())
        return await self._visible([each for each in found if system or not each.kind], "topic")

    async def topic_totals(self) -> dict[str, TopicTotal]:
        """Return the message totals of every topic. Topics that have never had a message may be absent."""

        async def read(target: str) -> Mapping[str, tuple[int, int]]:
            ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            response = await self.session.request(target, RequestCode.LIST_TOPIC_TOTALS, ok=ok)
            if response.code == ResponseCode.SUCCESS:
                return TopicTotals.from_json(response.body).totals
            names = list((await topic_table(self.session, target)).topicConfigTable)
            tables = await in_parallel(names, lambda name: queue_offsets(self.session, name, target))
            return {
                name: (sum(it.minOffset for it in table.values()), sum(it.maxOffset for it in table.values()))
                for name, table in zip(names, tables, strict=True)
                if table
            }

        totals: dict[str, TopicTotal] = {}
        for part in (await self.session.read_each(read)).values():
            for name, (first, end) in part.items():
                known = totals.get(name, TopicTotal(0, 0))
                totals[name] = TopicTotal(known.messages + end - first, known.received + end)
        return totals

    async def topic_sizes(self, names: Sequence[str]) -> dict[str, int]:
        """Return the bytes of the messages that these topics hold, counting one replica.

        A topic is absent if a replica group could not tell its size within a second, or is too old to tell.
        """

        async def read(target: str) -> Mapping[str, int]:
            ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            ext = {"sizes": ",".join(names)}
            response = await self.session.request(target, RequestCode.LIST_TOPIC_TOTALS, ext, ok=ok)
            return TopicTotals.from_json(response.body).sizes if response.code == ResponseCode.SUCCESS else {}

        parts = list((await self.session.read_each(read)).values()) if names else []
        known = [name for name in names if parts and all(name in part for part in parts)]
        return {name: sum(part[name] for part in parts) for name in known}

    async def topic_info(self, name: str, *, cluster: str | None = None, broker: str | None = None) -> TopicInfo:
        """Return a topic's settings. Raises `NoRoute` if it does not exist."""
        holders = await self._holders(name, cluster, broker, required=False)
        for info in await self._infos(holders, name):
            return info
        raise _no_topic(name)

    async def _infos(self, at: Mapping[str, str], only: str | None = None) -> list[TopicInfo]:
        tables = await self.session.read_each(partial(topic_table, self.session), at)
        cluster = await self.session.cluster()
        own = {*cluster.clusterAddrTable, *cluster.brokerAddrTable, *cluster.missing}
        own.update(map(reply_topic, cluster.clusterAddrTable))
        settings: dict[str, dict[str, TopicSettings]] = {}
        logical: dict[str, int] = {}
        for broker, table in tables.items():
            logical |= {name: each.totalQueues for name, each in (table.topicQueueMappingInfoMap or {}).items()}
            for name, it in table.topicConfigTable.items():
                if only in (None, name):
                    settings.setdefault(name, {})[broker] = TopicSettings(
                        it.readQueueNums, it.writeQueueNums, it.perm & READ_WRITE, it.order, it.attributes
                    )
        return [
            TopicInfo(
                name,
                topic_kind(name) or ("system" if name in own else ""),
                logical.get(name, 0),
                brokers,
            )
            for name, brokers in sorted(settings.items())
        ]

    async def topic_queues(
        self, name: str, *, cluster: str | None = None, broker: str | None = None
    ) -> list[QueueRange]:
        """Return the offset range of each queue of a topic, or an empty list if the topic does not exist."""
        return await queue_ranges(self.session, name, await self._selected(cluster, broker, name))

    async def topic_readers(self, name: str, *, cluster: str | None = None, broker: str | None = None) -> list[str]:
        """Return the consumer groups that subscribe to a topic or have offsets in it."""
        at = await self._holders(name, cluster, broker, required=False)
        found = await self.session.read_each(partial(readers_of, self.session, name), at)
        return sorted({group for groups in found.values() for group in groups})

    async def topic_rate(self, name: str, group: str = "") -> Rate:
        """Return the rate of messages sent to a topic or, with `group`, delivered from it to that consumer group."""
        counter, key = ("GROUP_GET_NUMS", f"{name}@{group}") if group else ("TOPIC_PUT_NUMS", name)
        at = await self.session.leaders(topic=name)
        parts = (await self.session.read_each(lambda to: counted(self.session, counter, key, [to]), at)).values()
        return Rate(sum(rate for rate, _ in parts), sum(day for _, day in parts))

    async def describe_topic(self, name: str) -> TopicDetails:
        """Return a topic's settings, queues, consumer groups and rate. Raises `NoRoute` if it does not exist.

        For example:

            topic = await mq.admin.describe_topic("orders")
            print(topic.messages, "messages, read by", topic.readers)
        """
        info = await self.topic_info(name)
        queues, readers = await self.topic_queues(name), await self.topic_readers(name)
        return TopicDetails(info, queues, readers, await self.topic_rate(name))

    async def put_topic(
        self,
        name: str,
        *,
        read_queues: int = 8,
        write_queues: int = 8,
        perm: int = READ_WRITE,
        ordered: bool = False,
        attributes: str = "",
        force: bool = False,
        cluster: str | None = None,
        broker: str | None = None,
        groups: Sequence[str] = (),
    ) -> list[Outcome]:
        """Create a topic or replace its queue counts and permission, like mqadmin's `updateTopic`.

        `attributes` is a list of edits: `+name=value,-name`. `force` removes queues even if they have unread messages.
        `groups` limits the change to these replica groups. Unlike with `broker`, the topic cannot get a second kind.
        """
        header = CreateTopicHeader(
            topic=check_topic(name),
            read_queue_nums=_checked_queues(read_queues),
            write_queue_nums=_checked_queues(write_queues),
            perm=perm,
            order=ordered,
            attributes=attributes,
            force=force or None,
        )

        async def put(target: str) -> None:
            ext = {**replace(header, groups="" if broker else ",".join(targets)).to_ext(), **catalog.scope(broker)}
            await self.session.request(target, RequestCode.UPDATE_AND_CREATE_TOPIC, ext)

        targets = {} if groups else await leaders(self.session, cluster, broker)
        for group in groups:
            targets |= await leaders(self.session, cluster, group)
        if attributes and len(targets) > 1:
            holders = targets.keys() & await routed_groups(self.session, name)
            if holders and len(holders) < len(targets):  # they refuse another kind before any other group gets it
                await self.session.apply(put, {group: targets[group] for group in sorted(holders)})
        return await self.session.apply(put, targets)

    async def extend_topic(self, name: str, groups: Sequence[str] = (), *, force: bool = False) -> list[Outcome]:
        """Add a topic to these replica groups, by default to all of its cluster that are not drained.

        They get the queue counts, permission and attributes that it has in its first replica group that is not drained.
        Order keys then map to different queues. Those that have the topic are left unchanged, and have no outcome.
        `force` is as for `update_topic`.
        """
        info = await self.topic_info(name)
        if info.logical_queues:
            raise BadRequest(f"{name} has logical queues", advice=f"move them with trimq topic spread {name}")
        if info.kind:
            raise BadRequest(f"topic {name} is managed by the brokers", advice="choose an application's topic")
        model = next(iter(await not_drained(self.session, list(info.brokers))), min(info.brokers))
        if not groups:
            clusters = {each.brokerName: each.cluster for each in all_groups(await self.session.cluster())}
            groups = await not_drained(
                self.session, [each for each in clusters if clusters[each] == clusters.get(model)]
            )
        lacking = sorted(set(groups) - info.brokers.keys())
        if not lacking:
            return []
        if info.compacted:
            raise BadRequest(
                f"topic {name} is compacted, so its keys cannot move out of {', '.join(info.brokers)}",
                advice="copy it to a new topic",
            )
        if drained := sorted(set(lacking).difference(await not_drained(self.session, lacking))):
            raise BadRequest(f"{', '.join(drained)} is drained", advice="choose another replica group")
        settings = info.brokers[model]
        async with self._moving_keys(name, dict.fromkeys(lacking, settings.write_queues), force=force):
            return await self.put_topic(
                name,
                read_queues=settings.read_queues,
                write_queues=settings.write_queues,
                perm=settings.perm,
                ordered=settings.ordered,
                attributes=as_edits(settings.attributes),
                groups=lacking,
            )

    async def update_topic(
        self,
        name: str,
        *,
        queues: int | None = None,
        write_queues: int | None = None,
        perm: int | None = None,
        attributes: str = "",
        force: bool = False,
        cluster: str | None = None,
        broker: str | None = None,
    ) -> list[Outcome]:
        """Change the given settings of an existing topic. `queues` is the number per replica group.

            await mq.admin.update_topic("orders", queues=16)

        Lowering `write_queues` first lets consumers drain the other queues before they are removed. A topic with
        strict order gets other queues only when all its messages are finished, or with `force`.
        """
        edits = [each.strip() for each in attributes.split(",") if each.strip()]
        unset = defaultdict(lambda: "off", {WINDOW: f"{WINDOW_DEFAULT_MS // 60_000}m"})
        parts = (edit.partition("=") for edit in edits)
        wanted = {key[1:]: value if key[:1] == "+" else unset[key[1:]] for key, _, value in parts}

        given = {"read": queues, "write": write_queues or queues, "perm": perm, "attributes": attributes}
        only = ",".join(field for field, value in given.items() if value is not None)
        configs: dict[str, TopicConfig | None] = {}
        unrouted: set[str] = set()

        async def read(target: str) -> None:
            configs[target] = (await topic_table(self.session, target)).topicConfigTable.get(name)

        async def update(target: str) -> Changes:
            config = configs[target]
            if config is None:
                await queue_offsets(self.session, name, target)  # raises if the topic exists but is hidden
                if target in unrouted and any(configs.values()):
                    return {}
                raise NoRoute(f"topic {name} does not exist on {target}", advice="")
            changes: dict[str, tuple[object, object]] = {}
            if queues is not None:
                changes["queues"] = config.writeQueueNums, _checked_queues(queues)
            if write_queues is not None:
                changes["write queues"] = config.writeQueueNums, _checked_queues(write_queues)
            if perm is not None:
                changes["permission"] = permission_text(config.perm), permission_text(perm)
            header = header_like(config, queues, write_queues, perm, attributes)
            holders = (each for each in targets if each not in unrouted or configs.get(each, True))
            header = header if broker else replace(header, groups=",".join(holders), only=only)
            await self.session.request(target, RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
            return changes | {key: (config.attributes.get(key, unset[key]), value) for key, value in wanted.items()}

        targets = await leaders(self.session, cluster, broker, topic=name)
        if not broker and (route := await self.session.route(name)) is not None:
            routed = {each.brokerName for each in route.queueDatas}

            async def probe(group: str) -> None:
                """A replica group that has just started registers its topics later."""
                with anyio.move_on_after(ATTEMPT_S), suppress(TrimqError):
                    if await queue_offsets(self.session, name, self.session.target(group, targets[group])) is not None:
                        routed.add(group)

            await in_parallel([group for group, at in targets.items() if group not in routed and at != group], probe)
            # Keep replica groups that are down or have no leader, since they may have the topic.
            targets = {group: at for group, at in targets.items() if group in routed or at == group} or targets
            unrouted |= targets.keys() - routed
        shares = dict.fromkeys(targets, writable) if (writable := write_queues or queues) else {}
        async with self._moving_keys(name, shares, force=force):
            return await self.session.apply(update, targets, prepare=read)

    async def set_retention(
        self,
        name: str,
        *,
        age: str | None = None,
        queue_size: str | None = None,
        until_done: bool | None = None,
        cluster: str | None = None,
        broker: str | None = None,
    ) -> list[Outcome]:
        """Limit the age of a topic's messages (`2d`) or the size of each queue (`500MiB`); `off` removes a limit.

            await mq.admin.set_retention("orders", age="2d", queue_size="500MiB")

        `until_done` turns keeping unfinished messages on or off.
        """
        wanted = _limits(age, queue_size)
        if until_done is not None:
            wanted[KEEP_UNTIL_DONE] = "true" if until_done else "off"
        if until_done is False:
            wanted[KEEP_FOR_GROUP] = "off"
        if not wanted:
            raise BadRequest(_LIMITS_EXPECTED)
        attributes = ",".join(f"-{key}" if value == "off" else f"+{key}={value}" for key, value in wanted.items())
        await self._holders(name, cluster, broker)
        return await self.update_topic(name, attributes=attributes, cluster=cluster, broker=broker)

    async def purge_topic(
        self, name: str, *, before: datetime | None = None, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Delete all of a topic's messages, or those stored before a time, whether or not they were consumed.

        For example:

            await mq.admin.purge_topic("orders", before=datetime.now(UTC) - timedelta(days=1))
        """
        header = PurgeTopicHeader(topic=name, before=None if before is None else to_ms(before))

        async def purge(target: str) -> str:
            response = await self.session.request(target, RequestCode.PURGE_TOPIC, header.to_ext())
            return f"{plural(int(response.ext['deleted']), 'message')} deleted"

        return await self.session.apply(purge, await self._holders(name, cluster, broker))

    async def delete_topic(self, name: str, *, cluster: str | None = None, broker: str | None = None) -> list[Outcome]:
        """Delete a topic with its messages and its consumers' offsets. Raises `NoRoute` if it does not exist."""
        # An interrupted deletion may have left a replica group's queues in a name server.
        holders = await self._holders(name, cluster, broker, listed=await routed_groups(self.session, name))
        queues_stay = bool(broker) and len(holders) == 1 and await self._check_separable(name, holders)
        outcomes = await self.session.apply(partial(delete_at, self.session, name, unless_pending=queues_stay), holders)

        async def forget() -> list[str]:
            left = await self.session.read_each(partial(queue_offsets, self.session, name), holders)
            deleted = {group for group, queues in left.items() if queues is None}  # a send may have created it again
            return await forget_topic(self.session, name, deleted)

        if await forget():
            await anyio.sleep(UNREGISTER_S)
            if errors := "; ".join(await forget()):
                raise NoRoute(f"the messages were deleted, but a name server may still list the topic: {errors}")
        return outcomes

    async def _check_separable(self, topic: str, holders: Mapping[str, str]) -> bool:
        """Raise if deleting a topic in one replica group would damage what the others of its cluster have of it.

        Return whether they keep its logical queues.
        """

        async def config_at(address: str) -> TopicConfig:
            ok, ext = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST), {"topic": topic, "lo": "true"}
            response = await self.session.request(address, RequestCode.GET_TOPIC_CONFIG, ext, ok=ok)
            return TopicConfig(topicName=topic) if response.code else TopicConfig.from_json(response.body)

        (address,) = holders.values()
        own = await config_at(address)
        is_compacted = own.attributes.get(CLEANUP_POLICY) == COMPACTION
        if not (is_compacted or own.mappingDetail) or (route := await self.session.route(topic)) is None:
            return False
        await self.session.require_all(topic=topic)
        group = next(
            (it for it in route.brokerDatas if it.brokerName in holders or address in it.brokerAddrs.values()), None
        )
        if group is None or not (
            others := [it for it in route.brokerDatas if it is not group and it.cluster == group.cluster]
        ):
            return False
        if is_compacted:
            raise BadRequest(
                f"{topic} is compacted, and its keys in the other replica groups would move to other queues",
                advice="delete the topic in all replica groups",
            )
        for config in [own, *[await config_at(leader_of(it) or min(it.brokerAddrs.values())) for it in others]]:
            chains = config.mappingDetail.hostedQueues.values() if config.mappingDetail else ()
            if any(item.bname == group.brokerName for chain in chains for item in chain):
                raise BadRequest(
                    f"{group.brokerName} holds part of the logical queues of {topic}",
                    advice=f"delete the topic in all replica groups, or drain {group.brokerName} first",
                )
        return True

    async def _holders(
        self, topic: str, cluster: str | None, broker: str | None, *, required: bool = True, listed: Container[str] = ()
    ) -> dict[str, str]:
        """Return the leaders of the replica groups that have a topic, or are `listed` as having it.

        With `required`, as needed for a change, raises `NoRoute` if there is none or one is unavailable.
        """
        if required:
            targets = await leaders(self.session, cluster, broker, topic=topic)
        else:
            targets = await self._selected(cluster, broker, topic)
        with strict() if required else nullcontext():
            stats = await self.session.read_each(partial(queue_offsets, self.session, topic), targets)
        holders = {name: targets[name] for name, found in stats.items() if found is not None or name in listed}
        if required and not holders:
            raise _no_topic(f"{topic} on {', '.join(targets)}")
        return holders


def topic_attributes(
    *,
    priority: bool = False,
    lite: bool = False,
    compacted: bool = False,
    age: str | None = None,
    queue_size: str | None = None,
    until_done: bool = False,
) -> dict[str, str | None]:
    """Return the attributes of a new topic, with None for those that it must lack. Raises `BadRequest`."""
    if lite and priority:
        raise BadRequest("a topic cannot have both priorities and lite topics")
    return {
        "message.type": "PRIORITY" if priority else "LITE" if lite else None,
        CLEANUP_POLICY: COMPACTION if compacted else None,
        KEEP_TIME: None,
        KEEP_BYTES: None,
        KEEP_UNTIL_DONE: "true" if until_done else None,
    } | {key: value for key, value in _limits(age, queue_size).items() if value != "off"}


def _limits(age: str | None, queue_size: str | None) -> dict[str, str]:
    limits = {key: value for key, value in ((KEEP_TIME, age), (KEEP_BYTES, queue_size)) if value is not None}
    given: list[object] = [*limits.values()]
    if any(not isinstance(each, str) or "," in each for each in given):  # a comma starts another attribute
        raise BadRequest(_LIMITS_EXPECTED)
    return limits


def as_edits(attributes: Mapping[str, str | None]) -> str:
    """Return the list of edits that sets these attributes, except those that are None."""
    return ",".join(f"+{key}={value}" for key, value in attributes.items() if value is not None)


def _no_topic(name: str) -> NoRoute:
    return NoRoute(f"topic {name} does not exist", advice="check the name")


def _checked_queues(count: object) -> int:
    if not isinstance(count, int) or not 0 < count <= QUEUES_MAX:
        raise BadRequest(f"queues must be an integer between 1 and {QUEUES_MAX}, got {count!r}")
    return count


def topic_kind(topic: str) -> str:
    """Return `TopicInfo.kind`, as far as it can be derived from the name."""
    if is_derived(topic):
        return "retry" if group_of_retry(topic) else "dead letters"
    return "system" if is_system_topic(topic) or is_reserved(topic) else ""


def permission_text(perm: int) -> str:
    return "+".join(word for word, bit in (("read", PERM_READ), ("write", PERM_WRITE)) if perm & bit) or "none"


async def queue_ranges(session: Session, topic: str, at: Mapping[str, str] | None = None) -> list[QueueRange]:
    """Return the offset ranges of a topic's queues at these leaders, or at all leaders."""
    return sorted(
        QueueRange(Queue(topic, mq.brokerName, mq.queueId), each.minOffset, each.maxOffset, each.lastUpdateTimestamp)
        for table in (await session.read_each(partial(queue_offsets, session, topic), at)).values()
        for mq, each in (table or {}).items()
    )


async def unreadable_queues(session: Session, topic: str) -> list[QueueRange]:
    """Return the write-only queues of a topic that have messages. Readers leave them out."""
    route, found = await session.route(topic), list[QueueRange]()
    for group in [each.brokerName for each in route.queueDatas if not each.perm & PERM_READ] if route else ():
        with optional(group):
            found += await queue_ranges(session, topic, await leaders(session, None, group))
    return [each for each in found if each.messages]


def report_unreadable(queue: Queue) -> None:
    """Raise `NoRoute`, or record a gap inside `Session.partial_results`."""
    with optional(queue.group):
        advice = f"run trimq topic update {queue.topic} --permission read-write, or check brokerPermission"
        raise NoRoute(f"queue {queue} has messages, but is not readable", advice=advice)
