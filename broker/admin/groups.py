"""Administrative requests about consumer groups and connected clients.

`GroupAdmin` creates, lists and deletes consumer groups, and lists their members. `OffsetAdmin` resets and clones
offsets, and queries the members' positions. `ClientAdmin` lists producers, and relays requests to a consumer to report
its state or to consume one message. The consumer's response is returned unchanged.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from broker.accounts import GROUP
from broker.auth.rights import (
    CLONE_OFFSETS,
    CREATE_GROUP,
    CREATE_GROUPS,
    DELETE_GROUP,
    INSPECT,
    LOGIN,
    RESET_OFFSETS,
    see_group,
    see_progress,
)
from broker.cluster import shared_groups
from broker.cluster.group_settings import check_config, config_ops, deletion_ops
from broker.cluster.wire_forms import data_version, group_config
from broker.consuming.members.groups import GroupMembers
from broker.consuming.position.resets import OffsetResets
from broker.hooks import Component
from broker.log.requests import no_such_queue
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import LEVEL_8, queue_of, tid_of
from broker.metadata.retry_topics import owners
from broker.metadata.row_kinds import LAST_RESET
from broker.metadata.topics import Topic
from broker.server.client_calls import ClientReach, ClientSilent, ClientUnknown
from broker.server.request import Refused, Request, client_of
from broker.server.routes import Needs, route
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.pulls import Found
from broker.topics.queue import Queue
from trimq.errors import ProtocolError, RecordError
from trimq.message.ids import parse_offset_message_id
from trimq.message.lite import BIND_TOPIC
from trimq.message.names import is_retry
from trimq.message.record import unpack_record
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.body.catalog import CLUSTER_WIDE
from trimq.wire.body.consumer_group import SubscriptionGroupConfig, SubscriptionGroupList, SubscriptionGroupTable
from trimq.wire.body.heartbeat import MQ, SubscriptionData
from trimq.wire.body.running import consumer_table_body, read_queue_table, reset_body
from trimq.wire.body.stats import ConnectionRow, ConsumerConnection, ProducerConnection, ProducerInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import (
    CloneOffsetHeader,
    ConsumerConnectionHeader,
    ConsumerRequestHeader,
    DeleteGroupHeader,
)
from trimq.wire.headers.offset import ConsumerStatusHeader, ResetOffsetHeader
from trimq.wire.signature import unsigned

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.consuming.subscriptions.starts import Starts
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable, Consumer, ProducerMember
    from broker.metadata.state import GroupState
    from broker.replication.replicator import RaftReplicator
    from broker.server.access import Access
    from broker.store.message_store import Found, MessageStore
    from broker.topics.resolver import Queues
    from trimq.env import Clock
from operator import attrgetter

from trimq.wire.paging import Page
from trimq.wire.reasons import Reason

__all__ = ["ClientAdmin", "GroupAdmin", "OffsetAdmin"]

TOKEN_MAX = 32


class GroupAdmin(Component):
    """Administers the consumer groups of one replica group."""

    def __init__(
        self,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        access: Access,
        members: GroupMembers,
        require_consent: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._require_consent = require_consent
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._access = access
        self._members = members

    @route(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, right=CREATE_GROUP)
    async def put(self, request: Request) -> bytes:
        """Create or update a consumer group."""
        config = SubscriptionGroupConfig.from_json(request.command.body)
        await self._validate(config, request)
        if CLUSTER_WIDE in request.ext:
            ops = shared_groups.edit_ops(self._admission, config, request.ext[CLUSTER_WIDE].split(","))
        else:
            ops = config_ops(self._admission, config)
        await self._admission.apply(ops)
        return request.success()

    @route(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, right=CREATE_GROUPS)
    async def put_many(self, request: Request) -> bytes:
        """Create or update several consumer groups. If any configuration is invalid, change none."""
        wanted = decode_body(request.command.body, SubscriptionGroupList).groupConfigList
        if not wanted:
            raise Refused(
                ResponseCode.INVALID_PARAMETER, "the request body contains no consumer group (groupConfigList)"
            )
        for config in wanted:
            await self._validate(config, request)
        await self._admission.apply_each(config_ops(self._admission, config) for config in wanted)
        return request.success()

    async def _validate(self, config: SubscriptionGroupConfig, request: Request) -> None:
        """Raise `Refused` for invalid settings. A restore copies each replica group's binding as it was."""
        check_config(config)
        parent = config.attributes.get(f"+{BIND_TOPIC}")
        if CLUSTER_WIDE in request.ext:
            parent = parent or config.attributes.get(BIND_TOPIC)
        if parent:
            await self._require_consent(config.groupName, parent)

    @route(RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, needs=Needs.NOTHING, right=LOGIN)
    async def all_groups(self, request: Request) -> bytes:
        """List the configurations of the consumer groups that the account may see."""
        version = data_version(self._state, self._replicator)
        page, table, by_name = Page(request.ext), dict[str, SubscriptionGroupConfig](), attrgetter("name")
        groups = self._state.groups.starting_at(page.after or "")
        if (
            "groupName" in request.ext
        ):  # trimq's tools ask this way, because RocketMQ's request for one group creates it
            groups = filter(None, [self._state.groups.get(request.ext["groupName"])])
        for count, info in enumerate(page.select(groups, by_name), 1):
            if self._access.sees(request, GROUP, info.name):
                table[info.name] = config = group_config(info)
                page.size += len(config.to_json())
            if not count % 256:
                await trio.lowlevel.checkpoint()
        body = SubscriptionGroupTable(dataVersion=version, subscriptionGroupTable=table)
        return request.success(page.ext, body=body.to_json())

    @route(RequestCode.LIST_DELETED_GROUPS, pool="query", right=LOGIN)
    async def deleted_groups(self, request: Request) -> bytes:
        """List the deleted consumer groups that have kept their offsets, and that the account may see."""
        page, kept = Page(request.ext), self._state.groups.retired
        names = page.names(kept.keys() & {request.ext["groupName"]} if "groupName" in request.ext else kept)
        visible = [name async for name in Sliced(names) if self._access.sees(request, GROUP, name)]
        return request.success(page.ext, body=encode_body(visible))

    @route(RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, right=see_group("group"))
    async def one_group(self, request: Request) -> bytes:
        """Return the configuration of one consumer group."""
        return request.success(body=group_config(self._group(request.ext.get("group", ""))).to_json())

    @route(RequestCode.DELETE_SUBSCRIPTIONGROUP, right=DELETE_GROUP, destructive=True)
    async def delete(self, request: Request) -> bytes:
        """Delete a consumer group and its pop retry topics.

        Without `cleanOffset`, its offsets are kept for a later group of the same name. With it, a retry topic whose
        name is ambiguous is deleted too.
        """
        name = DeleteGroupHeader.from_ext(request.ext).group_name
        clean = (request.ext.get("cleanOffset") or request.ext.get("removeOffset") or "").lower() in ("true", "1")
        ops = deletion_ops(self._admission.view.tables, name, drop_offsets=clean)
        if token := request.ext.get(CLUSTER_WIDE, "")[:TOKEN_MAX]:
            ops.append(shared_groups.tombstone_op(self._admission, name, token, drop_offsets=clean))
        else:
            ops += shared_groups.local_deletion_ops(self._admission.view.tables, name)
        if ops:
            await self._admission.apply(ops)
        return request.success()

    @route(RequestCode.GET_CONSUMER_CONNECTION_LIST, needs=Needs.NOTHING, right=see_group("consumerGroup"))
    async def consumers(self, request: Request) -> bytes:
        """List a group's consumers that are connected to this replica. The remark carries `GroupMembers.warnings`."""
        name = ConsumerConnectionHeader.from_ext(request.ext).consumer_group
        found = self._clients.consumer_group(name)
        newest = found.newest if found is not None else None
        if found is None or newest is None:
            raise Refused(
                ResponseCode.CONSUMER_NOT_ONLINE, f"the consumer group {name} not online: no consumer is connected"
            )
        subscriptions = {
            topic: SubscriptionData.of(topic, each.expression, each.version, each.expression_type)
            for topic, each in found.subscriptions().items()
        }
        return request.success(
            body=ConsumerConnection(
                connectionSet=[_connection(member) for member in found.members.values()],
                consumeFromWhere=newest.from_where,
                consumeType=newest.consume_type,
                messageModel=newest.message_model,
                subscriptionTable=subscriptions,
            ).to_json(),
            remark="; ".join(self._members.warnings(name)),
        )

    @route(RequestCode.GET_PRODUCER_CONNECTION_LIST, needs=Needs.NOTHING, right=INSPECT)
    async def producers(self, request: Request) -> bytes:
        """List a producer group's members that are connected to this replica."""
        name = request.ext.get("producerGroup", "")
        found = self._clients.producers(name)
        if not found:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the producer group {name} not exist: no producer is connected",
                Reason.NOT_FOUND.ext,
            )
        return request.success(body=ProducerConnection(connectionSet=[_connection(each) for each in found]).to_json())

    def _group(self, name: str) -> GroupInfo:
        info = self._state.groups.get(name)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {name} does not exist on this broker: start a consumer or run updateSubGroup to "
                "create it",
            )
        return info


def _connection(client: Consumer | ProducerMember) -> ConnectionRow:
    return ConnectionRow(
        clientAddr=client.link.peer, clientId=client.client_id, language=client.language, version=client.version
    )


REQUEST_TIMEOUT_S = 1.5
"""The timeout for one member to report its offsets."""
QUERIED_MAX = 64
"""The maximum number of members queried for one request."""


class OffsetAdmin(Component):
    """Resets, clones and queries the offsets of consumer groups. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        reach: ClientReach,
        resets: OffsetResets,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._queues = queues
        self._subscriptions = subscriptions
        self._starts = starts
        self._reach = reach
        self._resets = resets

    @route(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, right=RESET_OFFSETS)
    async def reset(self, request: Request) -> bytes:
        """Reset a consumer group's offsets in a topic, and return the offsets that were set."""
        header = ResetOffsetHeader.from_ext(request.ext)
        info, group = self._topic(header.topic), self._group(header.group)
        if not self._config.server_side_reset and not self._resets.member_ids(group.name):
            raise Refused(
                ResponseCode.CONSUMER_NOT_ONLINE,
                f"Consumer not online, so can not reset offset, Group: {group.name} Topic: {info.name}:"
                " set the offsets instead (15), or set useServerSideResetOffset=true",
            )
        if header.queue_id >= info.read_count:
            raise no_such_queue(info.name, header.queue_id, info.read_count, "read queues")
        # Tools send the request to every replica group, so each resets only the queues that it serves.
        queues = self._queues.served(info) if header.queue_id < 0 else [self._queues.resolve(info, header.queue_id)]
        # RocketMQ's tools never set "force" together with an offset, so for them an explicit offset implies it.
        has_offset = header.offset is not None and header.offset >= 0  # mqadmin 5 sends -1 with a time
        forced = header.is_force or (has_offset and client_of(request.reply) is None)
        targets: dict[int, int] = {}
        for queue in queues:
            key, target = queue.key, await self._target(header, queue)
            if forced:
                targets[key] = target
            elif (held := self._state.offsets.get(group.gid, key)) is None:
                start = await self._starts.find(group.name, queue)
                targets[key] = target if start is None else min(target, max(start, queue.bounds()[0]))
            elif target < held:
                targets[key] = target
        self._queues.check_unmoved(info)
        tables, place = self._admission.view.tables, (group.gid, info.tid)
        if (last := tables.rows.get(LAST_RESET, place)) is not None and last[0] == header.reset_id:
            targets = last[1]
            await self._admission.settle()
        else:
            is_noted = tables.settings.feature_level >= LEVEL_8
            note = [LAST_RESET.put(place, (header.reset_id, targets))] if header.reset_id and is_noted else []
            await self._resets.apply(group, targets, request.reply.peer, timestamp=header.timestamp, also=note)
        table = {self._mq(info, queue_of(key)): offset for key, offset in targets.items()}
        return request.success(body=reset_body(table))

    async def _target(self, header: ResetOffsetHeader, queue: Queue) -> int:
        low, end = queue.bounds()
        if header.offset is not None and header.offset >= 0:
            if not low <= header.offset <= end:
                raise Refused(
                    ResponseCode.INVALID_PARAMETER,
                    f"offset {header.offset} is out of range: queue {queue.number} has offsets {low} to {end}",
                )
            return header.offset
        if header.timestamp < 0 or header.timestamp > self._admission.view.log_time:
            return queue.pending_end()  # a message can be leased before it is visible
        if queue.pending_end() > end:
            await self._admission.settle()
        return min(max(await queue.offset_at(header.timestamp), low), queue.bounds()[1])

    @route(RequestCode.CLONE_GROUP_OFFSET, right=CLONE_OFFSETS)
    async def clone(self, request: Request) -> bytes:
        """Copy one consumer group's offsets to another, for one topic or for all but the source's retry topics."""
        header = CloneOffsetHeader.from_ext(request.ext)
        source = self._group(header.src_group)
        target = self._admission.view.group(header.dest_group) or self._admission.ensure_group(header.dest_group)
        if header.topic:
            topics = [self._topic(header.topic)]
        else:
            subscribed = await self._subscriptions.topics(source)
            topics = [topic for topic in subscribed if not self._holds_retries(topic, source)]
        tids, offsets = {topic.tid for topic in topics}, self._state.offsets.of_group(source.gid)
        targets = {key: offset for key, offset in offsets.items() if tid_of(key) in tids}
        for topic in topics:
            for queue in self._queues.served(topic):
                if (start := await self._starts.find(source.name, queue)) is not None:
                    targets.setdefault(queue.key, max(start, queue.bounds()[0]))
        await self._resets.apply(target, targets, request.reply.peer, like=source)
        return request.success()

    def _holds_retries(self, topic: Topic, group: GroupInfo) -> bool:
        if not is_retry(topic.name):
            return False
        return any(owner.group == group.name for owner in owners(self._state.tables, topic.name))

    @route(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, right=see_progress("group"))
    async def positions(self, request: Request) -> bytes:
        """Return the offsets that each member reports it has reached."""
        header = ConsumerStatusHeader.from_ext(request.ext)
        self._topic(header.topic)
        wanted = [
            client_id for client_id in self._resets.member_ids(header.group) if header.client_addr in ("", client_id)
        ]
        if not wanted:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"No Any Consumer online in the consumer group: [{header.group}]: start one, or query the group's "
                "progress instead",
                Reason.NO_CONSUMER_ONLINE.ext,
            )
        tables: dict[str, dict[MQ, int]] = {}
        for client_id in wanted[:QUERIED_MAX]:
            command = Command(code=RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT, ext=unsigned(request.ext))
            try:
                response = await self._reach.request(client_id, command, group=header.group, within_s=REQUEST_TIMEOUT_S)
                if response.code == ResponseCode.SUCCESS:
                    tables[client_id] = read_queue_table(response.body)
            except (ClientUnknown, ClientSilent, ProtocolError):
                continue  # skip a member that disconnected or does not support the request (C++ clients)
        return request.success(body=consumer_table_body(tables))

    def _mq(self, info: Topic, queue: int) -> MQ:
        return MQ(brokerName=self._queues.broker_name(info), queueId=queue, topic=info.name)

    def _topic(self, name: str) -> Topic:
        info = self._state.topics.get(name.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"No topic in this broker. topic: {name}: create it first")
        return info

    def _group(self, name: str) -> GroupInfo:
        info = self._admission.view.group(name)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {name} does not exist on this broker: start a consumer or run updateSubGroup to "
                "create it",
            )
        return info


CLIENT_TIMEOUT_S = 4.0
"""The timeout for a client's response. Tools wait 5 s for the broker's."""


class ClientAdmin(Component):
    """Lists the clients that are connected to one replica, and relays requests to them."""

    def __init__(
        self,
        config: BrokerConfig,
        store: MessageStore,
        replicator: RaftReplicator,
        clients: ClientTable,
        clock: Clock,
        access: Access,
        screen: Callable[[Found, str, str], Found] | None,
        reach: ClientReach,
        member_ids: Callable[[str], list[str]],
    ) -> None:
        self._config = config
        self._store = store
        self._replicator = replicator
        self._clients = clients
        self._clock = clock
        self._access = access
        self._screen = screen
        self._reach = reach
        self._member_ids = member_ids

    @route(RequestCode.GET_ALL_PRODUCER_INFO, needs=Needs.NOTHING, right=INSPECT)
    async def all_producers(self, request: Request) -> bytes:
        """List the producers that are connected to this replica, by producer group."""
        wall, now = self._clock.wall_ms(), trio.current_time()

        def members(group: str) -> list[ProducerInfo]:
            return [
                ProducerInfo(
                    clientId=each.client_id,
                    language=each.language,
                    lastUpdateTimestamp=wall - int((now - each.seen) * 1000),
                    remoteIP=each.link.peer.rpartition(":")[0],
                    version=each.version,
                )
                for each in self._clients.producers(group)
            ]

        page = Page(request.ext)
        table = page.encoded((group, members(group)) for group in self._clients.producer_groups())
        return request.success(page.ext, body=encode_body({"data": table}))

    @route(RequestCode.GET_CONSUMER_RUNNING_INFO, needs=Needs.NOTHING, right=see_group("consumerGroup"))
    async def running_info(self, request: Request) -> bytes:
        """Return a consumer's own report of its queues and rates."""
        header = ConsumerRequestHeader.from_ext(request.ext)
        command = Command(code=RequestCode.GET_CONSUMER_RUNNING_INFO, ext=unsigned(request.ext))
        return await self._relay(request, header, command)

    @route(RequestCode.CONSUME_MESSAGE_DIRECTLY, needs=Needs.NOTHING)
    async def consume_directly(self, request: Request) -> bytes:
        """Deliver one stored message to a consumer, bypassing its queues and offsets."""
        header = ConsumerRequestHeader.from_ext(request.ext)
        body = await self._message(header.msg_id)
        if self._screen is not None:
            self._screen(Found(0, 1, [body]), unpack_record(body).topic.decode(), header.consumer_group)
        ext = {**unsigned(request.ext), "brokerName": self._config.broker_name}
        return await self._relay(
            request, header, Command(code=RequestCode.CONSUME_MESSAGE_DIRECTLY, ext=ext, body=body)
        )

    async def _relay(self, request: Request, header: ConsumerRequestHeader, command: Command) -> bytes:
        group, client_id = header.consumer_group, header.client_id
        if not client_id:
            client_id = next(iter(self._member_ids(group)), "")
        try:
            response = await self._reach.request(client_id, command, group=group, within_s=CLIENT_TIMEOUT_S)
        except ClientUnknown:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"The Consumer <{group}> <{client_id}> not online: it is not connected to any replica of this "
                "replica group"
                + (", or its account is not authorized to receive this request" if self._access.on else ""),
            ) from None
        except ClientSilent as error:
            raise Refused(ResponseCode.CONSUME_MSG_TIMEOUT, f"the consumer did not respond: {error}") from None
        return request.respond(response.code, response.remark, response.ext, body=response.body)

    async def _message(self, message_id: str) -> bytes:
        try:
            _, position = parse_offset_message_id(message_id)
        except RecordError:
            raise Refused(
                ResponseCode.SYSTEM_ERROR, f"{message_id!r} is not an offset message id (32 or 56 hex digits)"
            ) from None
        if not 0 <= position < self._replicator.visible():
            raise Refused(ResponseCode.SYSTEM_ERROR, f"no message at position {position} of this replica group's log")
        try:
            raw = bytes(await self._store.read_record(position))
            unpack_record(raw)
        except (RecordError, StoreError, OSError) as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"no message at position {position}: {error}") from None
        return raw
