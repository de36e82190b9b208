"""Consumer groups: their settings, members, lag and offsets."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any

from msgspec import to_builtins
from msgspec.structs import replace

from trimq.admin.base import AdminBase
from trimq.admin.replica_groups import is_trimq
from trimq.admin.session import Changes, Outcome, Session, if_supported, in_parallel, leaders, optional, strict
from trimq.admin.times import utc
from trimq.admin.topic_requests import counted, delete_at, known_route, queue_offsets, readers_of
from trimq.client.connection import refusal
from trimq.client.model import Position, Queue, Start, to_ms
from trimq.client.requests import ANONYMOUS, BrokerApi
from trimq.client.retries import get_policy
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute
from trimq.logs import library_log
from trimq.message.imports import REDRIVE_PREFIX, redrive_group
from trimq.message.names import (
    MAX_GROUP_BYTES,
    check_group,
    dlq_topic,
    group_of_retry,
    is_derived,
    is_system_group,
    retry_topic,
)
from trimq.message.retry import RetryPolicy
from trimq.remoting.progress import complete_progress
from trimq.wire.body.base import Body, convert_body, decode_body, encode_body
from trimq.wire.body.catalog import scope
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.pop import RequestModeTable, SetRequestModeRequest
from trimq.wire.body.retry import GroupRetryPolicy, retry_max_times
from trimq.wire.body.running import ConsumerRunningInfo, read_consumer_table, read_reset_body
from trimq.wire.body.stats import (
    ConsumerConnection,
    ConsumeStats,
    ProducerConnection,
    ProducerTableInfo,
    read_consume_stats_list,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CloneOffsetHeader, ConsumerConnectionHeader, ConsumeStatsHeader
from trimq.wire.headers.offset import ConsumerStatusHeader, ResetOffsetHeader
from trimq.wire.reasons import Reason, reason_of

__all__ = [
    "GroupAdmin",
    "GroupInfo",
    "Lag",
    "LagRow",
    "Member",
    "Members",
    "OffsetChange",
    "ProducerClient",
    "QueueLag",
    "Summary",
    "Traffic",
    "all_progress_at",
    "completed",
    "connected",
    "copy_changes",
    "counted",
    "group_table",
    "groups_by_broker",
    "is_internal_group",
    "lags_of",
    "new_group",
    "progress_at",
    "put_group",
    "replayed_and_skipped",
    "running_info_at",
    "settings_at",
    "summaries",
    "traffic",
    "whole_progress",
]

log = library_log(__name__)

Settings = Mapping[str, Any]  # Any: JSON values
"""A consumer group's configuration under RocketMQ's key names, including keys that only newer brokers define."""

_LIMIT_SET = "retryMaxTimesSet"
_UNKNOWN = (
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.CONSUMER_NOT_ONLINE,
)
"""Response codes of a broker that has no record of the consumer group."""


@dataclass(frozen=True, slots=True)
class QueueLag:
    """A consumer group's progress in one queue."""

    queue: Queue
    end_offset: int
    """The offset after the newest message."""
    consumer_offset: int
    behind_since_ms: int
    """The store time of the last consumed message in milliseconds, or 0 if the broker does not report it."""
    pending: int | None = None
    """The broker's count of `messages`, or None if the broker reports only offsets."""
    origin: str = ""
    """For a pop retry topic, the topic whose retries it holds."""
    deleted: int = field(default=0, compare=False)
    """The number of deleted messages that the group's committed offset has yet to pass."""

    @property
    def messages(self) -> int:
        """The number of messages that the group has yet to process.

        It includes pending retries, and excludes messages that are filtered out or were popped and acknowledged.
        """
        return max(0, self.end_offset - self.consumer_offset) if self.pending is None else self.pending


@dataclass(frozen=True, slots=True)
class Lag:
    """A consumer group's lag, sorted by queue."""

    group: str
    queues: Sequence[QueueLag]

    @property
    def messages(self) -> int:
        """The number of unconsumed messages in all queues."""
        return sum(queue.messages for queue in self.queues)

    @property
    def topics(self) -> list[str]:
        """The topics that the group reads, excluding its retry topics."""
        return sorted({each.queue.topic for each in self.queues if not is_derived(each.queue.topic)})

    @property
    def retries(self) -> int:
        """How many of `messages` are in retry topics."""
        return sum(each.messages for each in self.queues if is_derived(each.queue.topic))

    @property
    def oldest_ms(self) -> int:
        """The earliest `behind_since_ms` of any lagging queue, or 0 if there is no lag or the time is unknown."""
        return min((each.behind_since_ms for each in self.queues if each.messages and each.behind_since_ms), default=0)


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A consumer group's main settings. `Admin.group_settings` returns all of them, per replica group."""

    name: str
    enabled: bool
    max_retries: int
    """-1 for no limit."""
    ordered: bool
    broadcast: bool
    """Whether its members may consume in broadcast mode."""
    brokers: Sequence[str]


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """A connected consumer or producer."""

    client_id: str
    address: str
    language: str
    version: int
    broker: str
    """One of the replica groups that the client is connected to."""


@dataclass(frozen=True, slots=True)
class Members:
    """The connected members of a consumer group. The strings use RocketMQ's values, and are empty without members."""

    members: Sequence[Member]
    model: str
    """`CLUSTERING` or `BROADCASTING`."""
    type: str
    start: str
    subscriptions: Mapping[str, str]
    """Topic → filter expression."""
    warnings: Sequence[str]
    """Misconfigurations that silently lose messages: inconsistent subscriptions and duplicate client ids."""


@dataclass(frozen=True, slots=True, order=True)
class ProducerClient:
    """A connected member of a producer group."""

    group: str
    client_id: str
    host: str
    language: str
    last_ms: int
    """The time of the last heartbeat."""


@dataclass(frozen=True, slots=True)
class OffsetChange:
    """The effect that an offset reset would have on one queue."""

    queue: Queue
    current: int | None
    new: int
    moves: int
    """The number of messages that would be skipped or, if negative, redelivered."""

    def ending_at(self, new: int) -> OffsetChange:
        """Return the change with the offset that `reset` has returned, since messages may have arrived meanwhile."""
        return OffsetChange(self.queue, self.current, new, self.moves + new - self.new)


def replayed_and_skipped(changes: Iterable[OffsetChange]) -> tuple[int, int]:
    """Return the numbers of messages that these changes deliver again and pass over."""
    moves = [each.moves for each in changes]
    return -sum(each for each in moves if each < 0), sum(each for each in moves if each > 0)


@dataclass(frozen=True, slots=True, order=True)
class LagRow:
    """A consumer group's lag in one queue, as a table row."""

    topic: str
    broker: str
    queue: int
    broker_offset: int
    consumer_offset: int
    behind: int
    last_time: str
    """The store time (UTC) of the last consumed message, or empty if there is none."""


@dataclass(frozen=True, slots=True)
class Summary:
    """A consumer group's members and lag, aggregated over all brokers."""

    group: str
    consumers: int
    model: str
    """`CLUSTERING` or `BROADCASTING`, or empty if no member is connected."""
    topics: int
    behind: int
    brokers: list[str]
    warnings: list[str]
    """Misconfigurations that silently lose messages: inconsistent subscriptions and duplicate client ids."""


class GroupAdmin(AdminBase):
    """The methods of `Admin` for consumer groups and connected clients."""

    async def list_groups(self, *, system: bool = False) -> list[GroupInfo]:
        """Return all consumer groups, sorted by name. `system` includes those used by RocketMQ's and trimq's tools."""
        found: dict[str, dict[str, Settings]] = {}
        for broker, table in (await self.session.read_each(partial(group_table, self.session))).items():
            for name, settings in table.items():
                found.setdefault(name, {})[broker] = settings
        names = [name for name in sorted(found) if system or not is_internal_group(name)]
        return await self._visible([_info(name, found[name]) for name in names], "consumer group")

    async def deleted_groups(self) -> list[str]:
        """Return the deleted consumer groups that have kept their offsets. `delete_group` deletes those too."""
        found = await self.session.read_each(partial(_deleted_at, self.session))
        return await self._visible(sorted({name for names in found.values() for name in names}), "consumer group")

    async def group_info(self, name: str) -> GroupInfo:
        """Return a consumer group's main settings. Raises `NoRoute` if it does not exist."""
        return _info(name, await self.group_settings(name))

    async def group_settings(
        self, name: str, *, cluster: str | None = None, broker: str | None = None
    ) -> dict[str, Settings]:
        """Return a consumer group's full configuration by replica group. Raises `NoRoute` if it does not exist."""
        return await self._copies(name, await self._selected(cluster, broker))

    async def _copies(self, name: str, at: Mapping[str, str]) -> dict[str, Settings]:
        found = await self.session.read_each(partial(settings_at, self.session, name), at)
        if any(found.values()):
            return {broker: settings for broker, settings in found.items() if settings}
        if silent := ", ".join(sorted(at.keys() - found.keys())):
            raise NoRoute(f"cannot determine whether {name} exists: no response from {silent}")
        # raises if it exists but is hidden
        await self.session.read_each(partial(progress_at, self.session, name, ""), at)
        raise NoRoute(
            f"consumer group {name} does not exist", advice="check the name; a group is created by its first consumer"
        )

    async def group_summaries(self, topic: str | None = None) -> list[Summary]:
        """Return each consumer group's members and lag. With `topic`, count only the lag in that topic."""
        found = [each for each in await summaries(self.session, topic) if not each.group.startswith(REDRIVE_PREFIX)]
        return await self._visible(found, "consumer group")

    async def update_group(
        self,
        name: str,
        *,
        enabled: bool | None = None,
        max_retries: int | None = None,
        ordered: bool | None = None,
        broadcast: bool | None = None,
        settings: Settings | None = None,
        create: bool = True,
        cluster: str | None = None,
        broker: str | None = None,
    ) -> list[Outcome]:
        """Change the given settings of a consumer group, creating it unless `create` is false.

            await mq.admin.update_group("billing", enabled=False)  # its members get no messages until it is enabled

        `settings` holds additional settings, under the names that `group_settings` returns.
        """
        check_group(name)
        if max_retries is not None and max_retries < -1:
            raise BadRequest(f"max_retries must be at least 0, or -1 for no limit, got {max_retries}")
        named = {
            "consumeEnable": enabled,
            "retryMaxTimes": max_retries,
            _LIMIT_SET: None if max_retries is None else True,
            "consumeMessageOrderly": ordered,
            "consumeBroadcastEnable": broadcast,
        }
        wanted = {**(settings or {}), **{key: value for key, value in named.items() if value is not None}}

        targets = await leaders(self.session, cluster, broker)
        if not create:
            await self._copies(name, targets)
        return await self.session.apply(partial(_change_group, self.session, name, wanted, broker=broker), targets)

    async def delete_group(
        self, name: str, *, offsets: bool = True, cluster: str | None = None, broker: str | None = None
    ) -> list[Outcome]:
        """Delete a consumer group with its retries and dead letters. Raises `NoRoute` if it does not exist.

        With `offsets=False`, a new group of the same name resumes at its oldest unfinished messages. Until then, the
        offsets count as a group for quotas and limits, and another call deletes them.
        """
        targets = await leaders(self.session, cluster, broker)
        with strict():
            remains = await self.session.read_each(partial(_has_remains, self.session, name, offsets=offsets), targets)
            knowing = [group for group in targets if remains[group]] or list(await self._copies(name, targets))

        tombstone = scope(broker, f"{self._instance.rng.getrandbits(64):x}")

        async def delete(target: str) -> None:
            doomed = {name: offsets}
            if await _owns_redrive_group(self.session, name, target):
                doomed[redrive_group(name)] = True
            for group, clean in doomed.items():
                flags = dict.fromkeys(("cleanOffset", "removeOffset"), str(clean).lower())  # RocketMQ 5 and 4
                if group == name:
                    flags |= tombstone
                await self.session.request(target, RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": group, **flags})
                await delete_at(self.session, retry_topic(group), target)
            await delete_at(self.session, dlq_topic(name), target)

        # The others store the tombstone now, so that it cannot reach them after a new group of this name.
        return [outcome for outcome in await self.session.apply(delete, targets) if outcome.broker in knowing]

    async def lag(self, group: str, topic: str = "") -> Lag:
        """Return a consumer group's lag in every queue of its topics (or of `topic`) and their retry topics.

        For example:

            lag = await mq.admin.lag("billing")
            print(lag.messages, "messages are waiting, of which", lag.retries, "are retries")
        """
        at = await self._routed.leaders(topic=topic)
        parts = await self._routed.read_each(partial(progress_at, self._routed, group, topic), at)
        return await self._lag(self._routed, group, parts, at)

    async def all_lags(self) -> dict[str, Lag]:
        """Return the lag of every consumer group that has offsets, using one request per replica group.

        For example:

            for group, lag in (await mq.admin.all_lags()).items():
                print(group, lag.messages)
        """
        at = await self.session.leaders()
        listed = await self.session.read_each(partial(all_progress_at, self.session), at)

        async def one(group: str) -> Lag:
            tables = {name: [each.offsetTable for each in stats.get(group, ())] for name, stats in listed.items()}
            parts = {name: ConsumeStats(offsetTable=dict(ChainMap(*each))) for name, each in tables.items()}
            return await self._lag(self.session, group, parts, at)

        groups = sorted({group for stats in listed.values() for group in stats})
        return dict(zip(groups, await in_parallel(groups, one), strict=True))

    async def _lag(
        self, session: Session, group: str, parts: Mapping[str, ConsumeStats | None], at: Mapping[str, str]
    ) -> Lag:
        stats = [part for part in parts.values() if part is not None]
        with optional(group):
            stats = await completed(session, group, {session.target(name, at[name]): it for name, it in parts.items()})
        queues = [
            QueueLag(
                _queue(mq),
                each.brokerOffset,
                each.consumerOffset,
                each.lastTimestamp,
                each.pending if isinstance(each.pending, int) else None,
                each.origin or "",
                each.deleted or 0,
            )
            for part in stats
            for mq, each in part.offsetTable.items()
            if not (mq.topic == retry_topic(group) and each.brokerOffset == each.lag == 0)
        ]
        return Lag(group, sorted(queues, key=lambda lag: lag.queue))

    async def group_members(self, group: str, *, broker: str | None = None) -> Members:
        """Return the connected members of a consumer group. With `broker`, query only that replica group."""
        at = await self._selected(None, broker)
        found = await self.session.read_each(partial(connected, self.session, group), at)
        reports = {name: each[0] for name, each in found.items() if each is not None}
        if not reports:
            return Members([], "", "", "", {}, [])
        first = next(iter(reports.values()))
        return Members(
            _members(reports),
            first.messageModel,
            first.consumeType,
            first.consumeFromWhere,
            {topic: it.subString for each in reports.values() for topic, it in sorted(each.subscriptionTable.items())},
            _warnings(each[1] for each in found.values() if each is not None),
        )

    async def running_info(self, group: str, client_id: str, *, stacks: bool = False) -> ConsumerRunningInfo:
        """Return a member's own report of its queues and rates. `stacks` adds its stack traces."""
        last = NoRoute("no broker is registered", advice="check the name server address")
        for name in await self._running_groups():
            try:
                return await running_info_at(self._routed, group, client_id, name, stacks=stacks)
            except BrokerError as error:
                last = NoRoute(error.remark, advice="check the client id")
        raise last

    async def producers(self, *, cluster: str | None = None, broker: str | None = None) -> list[ProducerClient]:
        """Return the connected members of all producer groups."""

        async def read(target: str) -> ProducerTableInfo:
            response = await self.session.request(target, RequestCode.GET_ALL_PRODUCER_INFO)
            return ProducerTableInfo.from_json(response.body)

        at = await self._selected(cluster, broker)
        found = [
            ProducerClient(group, each.clientId, each.remoteIP, each.language, each.lastUpdateTimestamp)
            for table in (await self.session.read_each(read, at)).values()
            for group, members in table.data.items()
            for each in members
        ]
        return sorted(
            {(each.group, each.client_id): each for each in sorted(found, key=lambda it: it.last_ms)}.values()
        )

    async def producer_members(self, group: str, topic: str | None = None) -> list[Member]:
        """Return the connected members of a producer group. With `topic`, query only that topic's replica groups."""

        async def read(target: str) -> ProducerConnection:
            ext = {"producerGroup": group}
            response = await self.session.request_optional(target, RequestCode.GET_PRODUCER_CONNECTION_LIST, ext)
            return ProducerConnection() if response is None else ProducerConnection.from_json(response.body)

        at = await self.session.leaders()
        if topic is not None:
            await self.session.require_all(topic=topic)
            having = {queues.brokerName for queues in (await known_route(self.session, topic)).queueDatas}
            at = {name: address for name, address in at.items() if name in having}
        return _members(await self.session.read_each(read, at))

    async def retry_policy(self, group: str) -> RetryPolicy:
        """Return a consumer group's retry policy.

        Raises `NoRoute` if the group does not exist, and `BadRequest` if the policy differs between replica groups.
        """
        check_group(group)
        copies = {name: await get_policy(self._instance, name, group) for name in await self._every_group()}
        found = {policy for policy in copies.values() if policy is not None}
        if not found:
            raise NoRoute(f"consumer group {group} does not exist", advice="a group is created by its first consumer")
        if len(found) > 1:
            raise BadRequest(f"the retry policy of {group} differs between replica groups", advice="set it again")
        return found.pop()

    async def set_retry_policy(self, group: str, policy: RetryPolicy) -> None:
        """Set a consumer group's retry policy in every replica group, creating the consumer group if necessary.

            await mq.admin.set_retry_policy("billing", trimq.RetryPolicy(max_attempts=5, delays=[1, 10, 60]))

        Raises the error of the first replica group that rejects it. The call is safe to retry.
        """
        check_group(group)
        for name in await self._every_group():
            await _change_group(self._routed, group, _settings_of(policy), name)

    async def _declare_retry_policy(self, group: str, policy: RetryPolicy) -> bool:
        """Store a policy if it differs, which needs a right. Return False if a replica group is unavailable."""
        leaders = await self._routed.leaders()
        led = [name for name, address in leaders.items() if address != name]
        stored = {name: await get_policy(self._instance, name, group) for name in led}
        is_known = set(stored.values()) - {None} == {policy}
        for name, known in stored.items():
            if is_known and (known is None or known.has_default_limit == policy.has_default_limit):
                continue
            try:
                await _change_group(self._routed, group, _settings_of(policy), name)
            except Denied as error:
                if not is_known:
                    raise
                # Release 0.3 saw no difference here, and started.
                log.warning("cannot store the limit on attempts", extra={"group": group, "error": error})
        return len(led) == len(leaders)

    async def preview_reset(self, group: str, topic: str, to: Position) -> list[OffsetChange]:
        """Return the effect that `reset` would have on each queue of a topic, without changing anything.

        For example:

            for change in await mq.admin.preview_reset("billing", "orders", trimq.Start.LAST):
                print(change.queue, "would skip", change.moves)
        """
        await self._groups_of(topic)
        api = BrokerApi(self._instance)
        queues = (await self.lag(group, topic)).queues
        current = {each.queue: each.consumer_offset for each in queues}
        # For a single topic, brokers report offsets even if the group has never read it.
        untouched = not is_derived(topic) and not any(each.behind_since_ms for each in queues)
        if untouched and topic not in (await self.lag(group)).topics:
            current = {}

        async def one(queue: Queue) -> OffsetChange:
            new, now = await api.offset_of(queue, to), current.get(queue)
            return OffsetChange(queue, now, new, new - (await api.first_offset(queue) if now is None else now))

        return await in_parallel((await self._instance.routes.whole(topic)).read_queues, one)

    async def reset(
        self, group: str, topic: str, *, to: Position, queue: Queue | None = None, force: bool = True
    ) -> Mapping[Queue, int]:
        """Reset a consumer group's offsets and return the new ones. Running members follow immediately.

            await mq.admin.reset("billing", "orders", to=datetime.now(UTC) - timedelta(hours=1))

        `to` is a time, a `Start` or, together with `queue`, an offset in that queue. With `force=False`, offsets only
        move backwards. Raises `BrokerError` if the consumer group does not exist in any replica group.
        """
        header = ResetOffsetHeader(group=group, topic=topic, is_force=force, queue_id=-1 if queue is None else queue.id)
        header = replace(header, reset_id=self._instance.rng.getrandbits(63))
        if isinstance(to, datetime | Start):
            header = replace(
                header, timestamp=to_ms(to) if isinstance(to, datetime) else 0 if to is Start.FIRST else -1
            )
        elif queue is None:
            raise BadRequest(
                "resetting to an offset requires a queue", advice="pass queue=..., or reset to a time or a Start"
            )
        else:
            header = replace(header, offset=to)
        names = await self._groups_of(topic) if queue is None else [await self._instance.routes.find_owner(queue)]
        bodies = await self._where_known(names, RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, header.to_ext())
        return {_queue(mq): offset for body in bodies for mq, offset in read_reset_body(body).items()}

    async def skip(self, group: str, topic: str) -> Mapping[Queue, int]:
        """Skip a consumer group's backlog in a topic. Its retry topics are not affected."""
        return await self.reset(group, topic, to=Start.LAST)

    async def clone(self, source: str, destination: str, topic: str = "") -> None:
        """Copy one consumer group's offsets to another, for one topic or for all but the source's retry topics."""
        names = await (self._groups_of(topic) if topic else self._every_group())
        if not topic and not all([await is_trimq(self._routed, name) for name in names]):
            # Without a topic, Apache's brokers report success and copy nothing.
            topics = (await self.lag(source)).topics
            if not topics:
                raise NoRoute(f"consumer group {source} has no offsets to copy", advice="check its name")
            for each in topics:
                await self.clone(source, destination, each)
            return
        header = CloneOffsetHeader(src_group=source, dest_group=destination, topic=topic)
        await self._where_known(names, RequestCode.CLONE_GROUP_OFFSET, header.to_ext())

    async def _where_known(self, names: Sequence[str], code: int, ext: Mapping[str, str]) -> list[bytes]:
        """Return the responses of the replica groups that have the consumer group, or raise if none has it."""
        ok = (ResponseCode.SUCCESS, *_UNKNOWN)
        responses = [await self._routed.request(name, code, ext, ok=ok) for name in names]
        bodies = [each.body for each in responses if each.code == ResponseCode.SUCCESS]
        if responses and not bodies:
            raise refusal(responses[-1], names[-1])
        return bodies

    async def positions(self, group: str, topic: str) -> Mapping[str, Mapping[Queue, int]]:
        """Return each member's self-reported offsets, by client id. Members that do not report are omitted."""
        found: dict[str, dict[Queue, int]] = {}
        ext = ConsumerStatusHeader(topic=topic, group=group).to_ext()
        ok = (ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR, *_UNKNOWN)
        for name in await self._groups_of(topic):
            response = await self._routed.request(name, RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, ext, ok=ok)
            if response.code == ResponseCode.SUCCESS:
                for client_id, table in read_consumer_table(response.body).items():
                    found.setdefault(client_id, {}).update({_queue(mq): offset for mq, offset in table.items()})
            elif response.code == ResponseCode.SYSTEM_ERROR and reason_of(response) != Reason.NO_CONSUMER_ONLINE:
                raise refusal(response, name)
        return found


async def new_group(
    admin: GroupAdmin, group: str, max_retries: int | None, settings: Mapping[str, object]
) -> list[Outcome]:
    """Create a consumer group. Raises `BadRequest` if it exists, unless an interrupted call has left it unfinished."""
    at = await admin.session.leaders()
    if group in await groups_by_broker(admin.session, at):
        copies = await admin.group_settings(group)
        wanted = settings if max_retries is None else {**settings, "retryMaxTimes": max_retries}
        same = all(copy.get(key) == value for copy in copies.values() for key, value in wanted.items())
        if not same or len(copies) >= len(at):
            raise BadRequest(f"consumer group {group} already exists", advice="see trimq group update")
    return await admin.update_group(group, max_retries=max_retries, settings=settings)


def is_internal_group(name: str) -> bool:
    """Return whether a consumer group belongs to RocketMQ's or trimq's tools."""
    return is_system_group(name) or name == ANONYMOUS or name.startswith(REDRIVE_PREFIX)


async def _deleted_at(session: Session, address: str, group: str = "") -> list[str]:
    ext = {"groupName": group} if group else {}
    response = await if_supported(session.request(address, RequestCode.LIST_DELETED_GROUPS, ext))
    return [] if response is None else decode_body(response.body, list[str])


async def _has_remains(session: Session, group: str, address: str, *, offsets: bool) -> bool:
    """Return whether a broker has a consumer group, its kept `offsets`, or the remains of an interrupted deletion."""
    if await settings_at(session, group, address) or (offsets and await _deleted_at(session, address, group)):
        return True
    with suppress(Denied, BrokerError):  # the account may lack the rights, or the name may be invalid
        for topic in (retry_topic(group), dlq_topic(group)):
            if await queue_offsets(session, topic, address) is not None:
                return True
        return await _owns_redrive_group(session, group, address)
    return False


async def _owns_redrive_group(session: Session, group: str, address: str) -> bool:
    """Return whether a broker has a redrive group that serves only `group`.

    Long names that begin alike share one. Its progress is stored by dead-letter topic, and is deleted with that.
    """
    name = redrive_group(group)
    if not await settings_at(session, name, address):
        return False
    if len(name) < MAX_GROUP_BYTES:
        return True
    prefix = dlq_topic(name.removeprefix(REDRIVE_PREFIX))
    return all(topic == dlq_topic(group) for topic in await session.topics() if topic.startswith(prefix))


def _queue(mq: MQ) -> Queue:
    return Queue(mq.topic, mq.brokerName, mq.queueId)


def _info(name: str, copies: Mapping[str, Settings]) -> GroupInfo:
    first, *_ = configs = [
        convert_body({**each, "groupName": name}, SubscriptionGroupConfig) for each in copies.values()
    ]
    enabled = all(each.consumeEnable for each in configs)
    return GroupInfo(
        name, enabled, first.retryMaxTimes, first.consumeMessageOrderly, first.consumeBroadcastEnable, list(copies)
    )


def _members(reports: Mapping[str, ConsumerConnection | ProducerConnection]) -> list[Member]:
    """List each client once, although it has a connection to every replica group."""
    found = {
        each.clientId: Member(each.clientId, each.clientAddr, each.language, each.version, broker)
        for broker, report in reports.items()
        for each in report.connectionSet
    }
    return sorted(found.values())


def _warnings(remarks: Iterable[str]) -> list[str]:
    return sorted({warning for remark in remarks for warning in remark.split("; ") if warning})


async def summaries(
    session: Session, topic: str | None = None, *, leaders: Mapping[str, str] | None = None
) -> list[Summary]:
    """Return a summary of every consumer group, sorted by name.

    `topic` limits the lag to that topic, and `leaders` limits the result to those replica groups.
    """
    leaders = leaders or await session.leaders(topic=topic or "")
    groups = await groups_by_broker(session, leaders)

    async def one(group: str) -> Summary:
        at = [leaders[name] for name in groups[group]]
        stats = await whole_progress(session, group, "", leaders.values())
        reported = [part for part in await in_parallel(at, partial(connected, session, group)) if part is not None]
        consumers = [part for part, _ in reported]
        lags = [lag for part in stats for lag in lags_of(part, topic)]
        if topic and lags and any(lag.behind for part in stats for lag in lags_of(part, retry_topic(group))):
            # The group's retry topic is shared by all its topics. Only a per-topic request yields this one's share.
            shares = await whole_progress(session, group, topic, leaders.values())
            lags = [lag for part in shares for lag in lags_of(part, topic)]
        return Summary(
            group,
            len({member.clientId for part in consumers for member in part.connectionSet}),
            consumers[0].messageModel if consumers else "",
            len({lag.topic for lag in lags if group_of_retry(lag.topic) is None}),
            sum(lag.behind for lag in lags),
            groups[group],
            _warnings(remark for _, remark in reported),
        )

    return await in_parallel(groups, one)


async def groups_by_broker(session: Session, leaders: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the replica groups that have each consumer group, sorted by consumer group."""
    found: dict[str, list[str]] = {}
    for name, groups in (await session.read_each(partial(group_table, session), leaders)).items():
        for group in groups:
            found.setdefault(group, []).append(name)
    return dict(sorted(found.items()))


async def progress_at(session: Session, group: str, topic: str, addr: str) -> ConsumeStats | None:
    """Return a consumer group's progress at one broker, or None if the group or topic does not exist there."""
    return await stats_at(session, addr, ConsumeStatsHeader(consumer_group=group, topic=topic, retries=True))


async def whole_progress(session: Session, group: str, topic: str, addresses: Collection[str]) -> list[ConsumeStats]:
    """Return a consumer group's progress at these brokers, including those with no record of its subscription."""
    parts = await in_parallel(addresses, partial(progress_at, session, group, topic))
    return await completed(session, group, dict(zip(addresses, parts, strict=True)))


async def completed(session: Session, group: str, parts: Mapping[str, ConsumeStats | None]) -> list[ConsumeStats]:
    """Call `complete_progress` on per-broker results, which are keyed by address or name."""
    return await complete_progress(group, parts, partial(stats_at, session))


async def stats_at(session: Session, addr: str, header: ConsumeStatsHeader) -> ConsumeStats | None:
    ext = header.to_ext()
    response = await session.request(addr, RequestCode.GET_CONSUME_STATS, ext, ok=(ResponseCode.SUCCESS, *_UNKNOWN))
    return ConsumeStats.from_json(response.body) if response.code == ResponseCode.SUCCESS else None


async def connected(session: Session, group: str, addr: str) -> tuple[ConsumerConnection, str] | None:
    """Return a group's connections to one broker and the broker's warnings, or None if no member is connected."""
    ext = ConsumerConnectionHeader(consumer_group=group).to_ext()
    response = await session.request_optional(addr, RequestCode.GET_CONSUMER_CONNECTION_LIST, ext)
    if response is None:
        return None
    return ConsumerConnection.from_json(response.body), response.remark


def lags_of(stats: ConsumeStats, topic: str | None = None) -> list[LagRow]:
    """Return the lag rows of all topics, or of one topic and its retries."""
    return [
        LagRow(
            queue.topic,
            queue.brokerName,
            queue.queueId,
            offsets.brokerOffset,
            offsets.consumerOffset,
            offsets.lag,
            utc(offsets.lastTimestamp),
        )
        for queue, offsets in stats.offsetTable.items()
        if topic in (None, queue.topic, offsets.origin)
    ]


class _Groups(Body, frozen=True, kw_only=True):
    """An untyped response body, so that settings of newer brokers are written back unchanged."""

    subscriptionGroupTable: dict[str, dict[str, Any]] = {}  # noqa: RUF012  (msgspec copies the default for each instance)


async def group_table(session: Session, address: str, only: str = "") -> dict[str, dict[str, Any]]:  # Any: JSON values
    """Return the configurations of all consumer groups at one broker. Some brokers ignore `only`."""
    ext = {"groupName": only} if only else {}
    response = await session.request(address, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, ext)
    return decode_body(response.body, _Groups).subscriptionGroupTable


async def settings_at(session: Session, group: str, address: str) -> Settings:
    """Return a consumer group's configuration at one broker, which is empty if the group does not exist there."""
    return (await group_table(session, address, group)).get(group, {})


def _settings_of(policy: RetryPolicy) -> Settings:
    return {
        "groupRetryPolicy": to_builtins(GroupRetryPolicy.of(policy)),
        "retryMaxTimes": retry_max_times(policy),
        _LIMIT_SET: not policy.has_default_limit,
    }


async def _change_group(
    session: Session, group: str, wanted: Settings, address: str, broker: str | None = None
) -> Changes:
    before = await settings_at(session, group, address)
    known = before or to_builtins(SubscriptionGroupConfig(groupName=group))
    edits = wanted.get("attributes", {})  # in a request, attributes are edits
    if isinstance(edits, Mapping):
        edits = {name if str(name).startswith(("+", "-")) else f"+{name}": value for name, value in edits.items()}
    body = encode_body({**known, **wanted, "attributes": edits})
    ext = scope(broker, ",".join(["groupName", *wanted]))
    await session.request(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, ext, body)
    if "attributes" in wanted:
        wanted = {**wanted, "attributes": (await settings_at(session, group, address)).get("attributes", {})}
    return {key: (before.get(key), now) for key, now in wanted.items() if before.get(key) != now and key != _LIMIT_SET}


async def copy_changes(session: Session, group: str, before: Settings, after: Settings, address: str) -> None:
    """Change those of a consumer group's settings at one broker that differ between two configurations."""
    unset = {"groupRetryPolicy": to_builtins(GroupRetryPolicy.of(RetryPolicy())), _LIMIT_SET: False}
    before, after = {**unset, **before}, {**unset, **after}
    wanted = {key: value for key, value in after.items() if before.get(key) != value}
    if "attributes" in wanted:
        old, new = before.get("attributes") or {}, after["attributes"] or {}
        wanted["attributes"] = {f"-{name}": "" for name in old if name not in new}
        wanted["attributes"] |= {f"+{name}": value for name, value in new.items() if old.get(name) != value}
    await _change_group(session, group, wanted, address, broker=address)


async def put_group(session: Session, address: str, settings: Settings) -> None:
    await session.request(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=encode_body(settings))


async def all_progress_at(session: Session, address: str, *, positions: bool = False) -> dict[str, list[ConsumeStats]]:
    """Return each consumer group's progress per topic at one broker. `positions` adds `OffsetWrapper.progress`."""
    ext = {"isOrder": "false"} | ({"positions": "true"} if positions else {})
    response = await session.request(address, RequestCode.GET_BROKER_CONSUME_STATS, ext)
    return read_consume_stats_list(response.body)


async def running_info_at(
    session: Session, group: str, client_id: str, address: str, *, stacks: bool = False
) -> ConsumerRunningInfo:
    """Fetch a consumer's own status report through a broker that it is connected to."""
    ext = {"consumerGroup": group, "clientId": client_id, "jstackEnable": str(stacks).lower()}
    response = await session.request(address, RequestCode.GET_CONSUMER_RUNNING_INFO, ext)
    return ConsumerRunningInfo.from_json(response.body)


@dataclass(frozen=True, slots=True)
class Traffic:
    """The message rates of a topic and one of its consumer groups, summed over all brokers."""

    topic: str
    group: str | None
    """None if no consumer group reads the topic."""
    behind: int
    in_per_s: float
    """The average over the last minute."""
    out_per_s: float
    in_day: int
    """The number of messages in the last 24 hours, or since the broker started."""
    out_day: int


async def traffic(session: Session, topic: str, at: dict[str, str]) -> list[Traffic]:
    """Return one row per consumer group of a topic, or a single row without a group if it has none.

    `at` maps replica groups to the addresses of their leaders.
    """
    having = {queues.brokerName for queues in (await known_route(session, topic)).queueDatas}
    addresses = [address for name, address in at.items() if name in having]
    came, came_day = await counted(session, "TOPIC_PUT_NUMS", topic, addresses)
    readers = await in_parallel(addresses, partial(readers_of, session, topic))

    async def one(group: str) -> Traffic:
        went, went_day = await counted(session, "GROUP_GET_NUMS", f"{topic}@{group}", addresses)
        stats = await whole_progress(session, group, topic, addresses)
        behind = sum(lag.behind for part in stats for lag in lags_of(part, topic))
        return Traffic(topic, group, behind, came, went, came_day, went_day)

    groups = sorted({group for each in readers for group in each})
    return await in_parallel(groups, one) or [Traffic(topic, None, 0, came, 0.0, came_day, 0)]


async def request_modes_at(session: Session, broker: str) -> dict[str, dict[str, SetRequestModeRequest]]:
    """Return the request modes (pull or pop) that were set, by topic and consumer group. Empty before RocketMQ 5."""
    response = await if_supported(session.request(broker, RequestCode.GET_ALL_MESSAGE_REQUEST_MODE))
    return RequestModeTable.from_json(response.body).messageRequestModeMap if response and response.body else {}


async def put_request_mode(session: Session, broker: str, mode: SetRequestModeRequest) -> None:
    await session.request(broker, RequestCode.SET_MESSAGE_REQUEST_MODE, body=mode.to_json())
