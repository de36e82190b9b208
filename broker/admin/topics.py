"""Administrative requests about topics: create, update, delete, list, statistics and consuming groups.

A change that would hide messages is rejected unless the request sets `force`. That covers removing read queues that
have unread messages, and adding write queues that cannot be read. Attributes that trimq does not implement are always
rejected.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from broker.accounts import DELETE, TOPIC
from broker.auth.rights import (
    CREATE_OR_AUTO_CREATE,
    CREATE_TOPIC,
    CREATE_TOPICS,
    DELETE_TOPIC,
    INSPECT,
    LOGIN,
    SEE_TOPIC,
)
from broker.cluster.wire_forms import data_version, topic_config
from broker.consuming.backlog.lag import Backlog
from broker.deferred.pending import pending_for, pending_message_for
from broker.directory.messages import TopicChange
from broker.directory.rules import deleting_attributes, require_one_kind
from broker.directory.service import Directory
from broker.hooks import Component
from broker.log.charging import paying_account, with_charges
from broker.log.metadata_ops import automatic_topic, create_topic
from broker.metadata.directory import HEADER, RECORDS, UNRECORDED, Record, Share, shares_elsewhere
from broker.metadata.idempotency import window_ms
from broker.metadata.ops import LEVEL_6, LEVEL_8, TRIM_LEVEL, ConfigPut, Op, TopicDel, TopicPut, key_of
from broker.metadata.retention_limits import RetentionLimits, without_limits
from broker.metadata.retry_topics import deletions_with_topic
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import MESSAGE_TYPE, Origin, Topic
from broker.peers import Peers
from broker.server.request import Refused, Request, require_local
from broker.server.routes import Needs, route
from broker.store.errors import StoreError
from broker.topics.key_moves import pause
from broker.topics.mapping_forms import client_offsets, mapping_detail, mapping_infos
from broker.topics.owners import Owners, succeeded
from broker.topics.read_only import grace_period
from broker.topics.retention import TopicRetention
from trimq.errors import BadName, ProtocolError
from trimq.message import names
from trimq.message.keys import COMPACTED_FLAG
from trimq.message.lite import EXPIRATION, EXPIRATION_MAX_MINUTES
from trimq.message.permissions import PERM_INHERIT
from trimq.typed_values import ConfigError
from trimq.wire.body import catalog
from trimq.wire.body.base import UNSET, decode_body, encode_body
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.once import WINDOW
from trimq.wire.body.route import TopicList, TopicRouteData
from trimq.wire.body.stats import TopicOffset, TopicStatsTable, TopicTotals
from trimq.wire.body.topic_config import (
    CLEANUP_POLICY,
    COMPACTION,
    KEEP_BYTES,
    KEEP_FOR_GROUP,
    KEEP_TIME,
    KEEP_UNTIL_DONE,
    STRICT_ORDER,
    CreateTopicList,
    TopicConfig,
    TopicConfigTable,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader, DeleteTopicHeader, PauseKeysHeader, TopicStatsHeader
from trimq.wire.headers.route import GetRouteHeader
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.cluster.registration import Registration
    from broker.config import BrokerConfig
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.metadata.state import GroupState
    from broker.replication.replicator import RaftReplicator
    from broker.server.access import Access
    from broker.store.message_store import MessageStore
    from broker.topics.resolver import Queues
from operator import attrgetter

import trio

from trimq.wire.paging import Page

__all__ = ["TopicAdmin"]

log = logging.getLogger(__name__)

QUEUES_MAX = 65_536
"""The maximum number of queues in a topic. A queue key has 16 bits for the queue number."""
TOTALS_BYTES = 48
"""The maximum size of one topic in a LIST_TOPIC_TOTALS response, excluding its name."""
SIZES_S = 1.0
"""The time that one request may spend on summing the sizes of topics."""
_ONLY: Final = {"read": "read_queues", "write": "write_queues", "perm": "perm"}
_FILTERS = ("SINGLE_TAG", "MULTI_TAG")
ATTRIBUTES: Final[Mapping[str, tuple[str, ...]]] = {
    MESSAGE_TYPE: ("UNSPECIFIED", "NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED"),
    CLEANUP_POLICY: ("DELETE", COMPACTION),
    "queue.type": ("SimpleCQ", "BatchCQ"),  # how RocketMQ indexes a batch; consumers get the same messages
    KEEP_TIME: (),
    KEEP_BYTES: (),
    KEEP_UNTIL_DONE: ("true",),
    KEEP_FOR_GROUP: (),
    STRICT_ORDER: ("true", "false"),
    EXPIRATION: (),
    WINDOW: (),
}
"""The topic attributes and their supported values. Those with no listed values are numbers or names."""


class TopicAdmin(Component):
    """Administers the topics of one replica group."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        access: Access,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        registration: Registration,
        retention: TopicRetention,
        owners: Owners,
        backlog: Backlog,
        peers: Peers,
        directory: Directory,
    ) -> None:
        self._directory = directory
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._access = access
        self._queues = queues
        self._subscriptions = subscriptions
        self._backlog = backlog
        self._peers = peers
        self._owners = owners
        self._registration = registration
        self._retention = retention

    @route(RequestCode.UPDATE_AND_CREATE_TOPIC, right=CREATE_OR_AUTO_CREATE)
    async def create(self, request: Request) -> bytes:
        """Create or update a topic.

        Respond once the change is applied and the name servers have it, waiting at most a second for them.
        """
        header = CreateTopicHeader.from_ext(request.ext)
        known = self._state.topics.get(header.topic.encode())
        _check_new(header, least=0 if known is not None and not known.write_queues else 1)
        await self._check_limits(request, header)
        is_new = known is None and not self._record(header.topic).parts
        if header.auto:
            await self._create_automatically(header)
        else:
            await self._check_hides_nothing(request, header)
            await self._check_moves_no_keys(header)
            if not await self._change_everywhere(header, request):
                ops = self._change(header, request)
                if header.groups == "*" and self._is_unrecorded(header.topic) and isinstance(ops[0], TopicPut):
                    self._state.topics.spreading[header.topic] = Origin.TOOL
                    ops.append(UNRECORDED.put(ops[0].tid, int(Origin.TOOL)))
                await self._admission.apply(ops)
        await self._publish([header.topic])
        holders = ",".join(sorted(self._record(header.topic).shares)) if header.groups else ""
        return request.success({"recorded": holders, "isNew": str(int(is_new))} if holders else {})

    def _record(self, topic: str) -> Record:
        return self._state.rows.get(RECORDS, (catalog.TOPIC, topic)) or Record()

    def _is_unrecorded(self, topic: str) -> bool:
        return self._state.rows.single(HEADER) is not None and not self._record(topic).parts

    async def _publish(self, topics: Iterable[str]) -> None:
        """Wait briefly until the name servers and the running replica groups know of a change."""
        await self._directory.report([(catalog.TOPIC, topic) for topic in topics])
        await self._registration.published()

    async def _create_automatically(self, header: CreateTopicHeader) -> None:
        """Create a missing topic as a send would, but through the home, so that it cannot get a second kind."""
        name, rules = header.topic.encode(), self._admission.leader_term.config.creation
        if self._admission.view.topic(name) is not None:
            return
        tables = self._admission.view.tables
        put = automatic_topic(tables, rules, header.topic, b"TBW102", header.write_queue_nums)
        with_charges(tables, [put])  # only to validate
        queues = put.write_queues if put.attributes else header.write_queue_nums
        wanted = Share(queues, queues, put.perm, attributes=put.attributes)
        await self._directory.change_topic(
            TopicChange(topic=header.topic, wanted=wanted, is_auto=True, payer=paying_account())
        )
        if self._admission.view.topic(name) is None:
            tables = self._admission.view.tables
            await self._admission.apply([create_topic(tables, rules, name, b"TBW102", header.write_queue_nums)])

    async def _change_everywhere(self, header: CreateTopicHeader, request: Request) -> bool:
        """Have the home order a cluster-wide change. Return whether nothing is left to do here. Raises `Refused`."""
        change, group = _topic_change(header), self._config.broker_name
        stamp = None
        if header.groups:
            if change.groups is not None and group not in change.groups:
                raise Refused(ResponseCode.INVALID_PARAMETER, f"groups must include {group}, which gets the request")
            with_charges(self._admission.view.tables, self._change(header, request))  # only to validate
            stamp = await self._directory.change_topic(change)
        tables = self._admission.view.tables
        known, others = tables.topics.get(header.topic.encode()), shares_elsewhere(tables.rows, header.topic)
        if known is None and (header.groups or catalog.CLUSTER_WIDE in request.ext):
            require_one_kind(header.topic, change.wanted, others)
        if stamp is None:
            return False
        if known is None and change.groups is None and any(each.keeps_its_groups for each in others.values()):
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"topic {header.topic} is in {', '.join(sorted(others))}, and more replica groups would move its keys",
            )
        is_overtaken = self._record(header.topic).last_order(group) > stamp and not _may_delete(known, header)
        return known is not None and (is_overtaken or self._change(header, request) == [known.op])

    @route(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, right=CREATE_TOPICS)
    async def create_many(self, request: Request) -> bytes:
        """Create or update several topics. Validate each before changing any."""
        wanted = decode_body(request.command.body, CreateTopicList).topicConfigList
        if not wanted:
            raise Refused(ResponseCode.INVALID_PARAMETER, "the request body contains no topic (topicConfigList)")
        headers: list[CreateTopicHeader] = []
        ops: list[Op] = []
        for config in wanted:
            header = CreateTopicHeader(
                topic=config.topicName,
                read_queue_nums=config.readQueueNums,
                write_queue_nums=config.writeQueueNums,
                perm=config.perm,
                topic_filter_type=config.topicFilterType,
                topic_sys_flag=config.topicSysFlag,
                order=config.order,
                attributes=",".join(
                    key if key[:1] == "-" else f"+{key.removeprefix('+')}={value}"
                    for key, value in (config.attributes or {}).items()
                ),
            )
            _check_new(header)
            await self._check_hides_nothing(request, header)
            await self._check_moves_no_keys(header)
            await self._check_limits(request, header)
            ops += self._ops(header, self._admission.view.topic(header.topic.encode()), "")
            headers.append(header)
        with_charges(self._admission.view.tables, ops)  # only to validate: the new topics' ids are not final
        await self._admission.apply_each(self._change(header, request) for header in headers)
        await self._publish(header.topic for header in headers)
        return request.success()

    async def _check_moves_no_keys(self, header: CreateTopicHeader) -> None:
        """Raise `Refused` if this new topic is compacted and has keys elsewhere, which more queues would remap."""
        name, view = header.topic, self._admission.view
        compacted = _attributes(None, header.attributes).get(CLEANUP_POLICY) == COMPACTION
        is_special = compacted or any(each.kind for each in shares_elsewhere(view.tables.rows, name).values())
        if view.topic(name.encode()) is not None or not is_special:
            return
        ext = GetRouteHeader(topic=name, accept_standard_json_only=True).to_ext()
        route = await self._registration.request(Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext=ext))
        if route is None or route.code != ResponseCode.SUCCESS:
            return
        for each in TopicRouteData.from_json(route.body).queueDatas:
            if each.topicSysFlag & COMPACTED_FLAG and await self._has_messages(name, each.brokerName):
                raise Refused(
                    ResponseCode.INVALID_PARAMETER,
                    f"cannot add a replica group to compacted topic {name}, because its keys in {each.brokerName} "
                    "must stay in their queues: copy it to a new topic instead",
                )

    async def _has_messages(self, name: str, group: str) -> bool:
        """Return whether the topic has had messages in another replica group, or False if the query fails."""
        query = Command(code=RequestCode.GET_TOPIC_STATS_INFO, ext={"topic": name})
        try:
            response = succeeded(await self._owners.request(name, group, query, for_admin=True))
        except Refused as error:
            log.warning(
                "cannot check a compacted topic for keys in another replica group, assuming that it has none",
                extra={"error": str(error)},
            )
            return False
        return any(row.maxOffset for row in TopicStatsTable.from_json(response.body).offsetTable.values())

    async def _check_limits(self, request: Request, header: CreateTopicHeader) -> None:
        """Validate the attributes and raise the feature level that they need. Raises `Refused`.

        Retention limits, expiration and the end of keeping delete messages, so they need the same authorization as
        deleting the topic.
        """
        attributes, known = _attributes(None, header.attributes), self._admission.view.topic(header.topic.encode())
        try:
            limits = RetentionLimits.of(attributes)
        except ConfigError as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
        compacted, lite = attributes.get(CLEANUP_POLICY) == COMPACTION, attributes.get(MESSAGE_TYPE) == "LITE"
        is_kept = KEEP_UNTIL_DONE in attributes
        if deletes := _may_delete(known, header):
            self._access.require(request, DELETE, header.topic)
        if compacted or lite or is_kept or any(limits):  # validate first: raising the feature level cannot be undone
            self._ops(header, known, "")
        if is_kept:
            await self._retention.allow_keeping(header.topic)
        if lite:
            await self._peers.raise_level(LEVEL_6, "lite topics")
        if compacted:
            await self._retention.allow_compaction(header.topic)
        if deletes and not self._access.on:
            require_local(request, header.attributes[:100], self._config.admin_allow)
        if any(limits):
            await self._retention.allow(header.topic, limits.age_ms)
            log.info(
                "setting retention limits for a topic",
                extra={"topic": header.topic, "by": request.reply.peer, **limits._asdict()},
            )

    def _ops(self, header: CreateTopicHeader, known: Topic | None, who: str) -> list[Op]:
        template = header.topic == names.DEFAULT_TOPIC
        read, write = header.read_queue_nums, header.write_queue_nums
        if known is not None and (read, write) == (known.read_count, known.write_count):
            # Not a resize. A topic with logical queues reports the cluster-wide count, but stores the local one.
            read, write = known.read_queues, known.write_queues
        put = self._admission.topic_op(
            header.topic,
            read_queues=read,
            write_queues=write,
            # Tools send perm 6 when they change queue counts. Only autoCreateTopicEnable may turn auto-creation off.
            perm=header.perm | PERM_INHERIT if template else header.perm,
            filter_type=_FILTERS.index(header.topic_filter_type),
            sys_flag=header.topic_sys_flag,
            order=header.order,
            attributes=_attributes(known, header.attributes),
        )
        if EXPIRATION in put.attributes and put.attributes.get(MESSAGE_TYPE) != "LITE":
            raise Refused(ResponseCode.INVALID_PARAMETER, f"{EXPIRATION} requires {MESSAGE_TYPE}=LITE")
        # The template's queue count is also a replica group setting, which the next leader applies.
        return [put, ConfigPut("defaultTopicQueueNums", str(header.write_queue_nums), who)] if template else [put]

    def _change(self, header: CreateTopicHeader, request: Request) -> list[Op]:
        """Return the ops with which a request creates or updates a topic. Raises `Refused`."""
        known = self._admission.view.topic(header.topic.encode())
        grace = grace_period(self._admission, request.command, known, header.perm)
        return [*self._ops(header, known, request.reply.peer), *grace]

    async def _check_hides_nothing(self, request: Request, header: CreateTopicHeader) -> None:
        """Raise `Refused` if the change would make messages unreadable, unless one who may delete them forces it."""
        known = self._admission.view.topic(header.topic.encode())
        if not (problem := await self._hidden_by(header, known)):
            return
        if not header.force:
            raise Refused(ResponseCode.INVALID_PARAMETER, problem)
        if known is not None:
            self._access.require(request, DELETE, header.topic)
            if KEEP_UNTIL_DONE in _attributes(known, "") and not self._access.on:
                require_local(request, "hiding messages that are kept until done", self._config.admin_allow)

    async def _hidden_by(self, header: CreateTopicHeader, known: Topic | None) -> str:
        """Return which messages the change would make unreadable, and how to avoid that, or ""."""
        read, write = header.read_queue_nums, header.write_queue_nums
        if known is not None and conflict(known, Use.RESIZE):
            return ""  # this request cannot resize such a topic
        if known is not None and (known.read_queues, known.write_queues) == (read, write):
            return ""
        if write > read:
            return (
                f"messages sent to queues {read} to {write - 1} of topic {header.topic} would be unreadable: use "
                f"as many read queues as write queues (-r {write} -w {write})"
            )
        if known is None or read >= known.read_queues:
            return ""
        await self._admission.settle()
        spans = [(queue, 0, queue.bounds()[1]) for queue in self._queues.served(known)[read:]]
        hidden = await self._backlog.unprocessed(known, spans)
        if unread := hidden.messages + sum(queue.pending_end() - end for queue, _, end in spans):
            return (
                f"reducing the read queues of topic {header.topic} from {known.read_queues} to {read} would hide "
                f"unread messages ({unread} not consumed by {hidden.by}): reduce the write queues first (-r "
                f"{known.read_queues} -w {write}, or `trimq topic update --write-queues {write}`) and the read "
                "queues once consumers have caught up, or force it with `trimq admin updateTopic --hide-unread`"
            )
        return ""

    @route(RequestCode.PAUSE_KEYS, right=CREATE_TOPIC)
    async def pause_keys(self, request: Request) -> bytes:
        """Respond with what the topic has received before the pause, and with anything that it has yet to receive."""
        if self._state.settings.feature_level < LEVEL_8:
            raise Refused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, "a pause of keys needs feature level 8")
        pause_ms, info = PauseKeysHeader.from_ext(request.ext).pause_ms, self._topic(request)
        if pause_ms is not None:
            await self._admission.apply([pause(self._admission, info, pause_ms)])
        pending = "" if pause_ms == 0 else await pending_message_for(self._state, self._store, info)
        await self._admission.settle()
        received = sum(map(self._store.queues.next_offset, _queue_keys(info)))
        return request.success({"received": str(received)} | ({"pending": pending} if pending else {}))

    @route(RequestCode.DELETE_TOPIC_IN_BROKER, right=DELETE_TOPIC, destructive=True)
    async def delete(self, request: Request) -> bytes:
        """Delete a topic with its queues, subscriptions and pop retry topics. Succeed if it does not exist."""
        header = DeleteTopicHeader.from_ext(request.ext)
        if not header.topic.strip() or names.is_system_topic(header.topic):
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"topic {header.topic!r} is a system topic and cannot be deleted"
            )
        if header.unless_pending:
            await self._require_nothing_pending(header.topic)
        info = self._admission.view.topic(header.topic.encode())
        if info is not None:
            await self._admission.apply(
                [*deletions_with_topic(self._admission.view.tables, info.name), TopicDel(info.tid)]
            )
            await self._publish([header.topic])
        return request.success()

    async def _require_nothing_pending(self, name: str) -> None:
        await self._admission.settle()
        info, group = self._state.topics.get(name.encode()), self._config.broker_name
        if info is not None and (pending := await pending_for(self._state, self._store, info)):
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"topic {name} still has {pending} in {group}: delete it in all replica groups, or drain {group} first",
            )

    def _listed(self, info: Topic) -> TopicConfig:
        """Return a topic's configuration without the limits that release 0.1 ignored. A copy would enforce them."""
        config = topic_config(info)
        if self._state.settings.feature_level < TRIM_LEVEL:
            return msgspec.structs.replace(config, attributes=without_limits(config.attributes))
        return config

    @route(RequestCode.GET_ALL_TOPIC_CONFIG, needs=Needs.NOTHING, right=LOGIN)
    async def all_topics(self, request: Request) -> bytes:
        """List the configurations of the topics that the account may see."""
        version, logical = data_version(self._state, self._replicator), mapping_infos(self._state)
        page, table, by_name = Page(request.ext), dict[str, TopicConfig](), attrgetter("name")
        for count, info in enumerate(page.select(self._state.topics.after(page.after), by_name), 1):
            if self._access.sees(request, TOPIC, info.name):
                table[info.name] = config = self._listed(info)
                page.size += len(info.name) + len(config.to_json())
                page.size += len(info.name) + len(logical[info.name].to_json()) if info.name in logical else 0
            if not count % 256:
                await trio.lowlevel.checkpoint()
        mappings = {name: each for name, each in logical.items() if name in table}
        body = TopicConfigTable(dataVersion=version, topicConfigTable=table, topicQueueMappingInfoMap=mappings or UNSET)
        return request.success(page.ext, body=body.to_json())

    @route(RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER, needs=Needs.NOTHING, right=LOGIN)
    async def system_topics(self, request: Request) -> bytes:
        """List the system topics."""
        found = [info.name for info in self._state.topics.all() if names.is_system_topic(info.name)]
        return request.success(body=TopicList(topicList=sorted(found)).to_json())

    @route(RequestCode.GET_TOPIC_CONFIG, right=SEE_TOPIC)
    async def one_topic(self, request: Request) -> bytes:
        """Return the configuration of one topic. RocketMQ 5.x tools request it before they read statistics."""
        info = self._topic(request)
        config = self._listed(info)
        if detail := await mapping_detail(info, self._owners, for_java=request.command.is_from_java_5):
            config = msgspec.structs.replace(config, mappingDetail=detail)
        return request.success(body=config.to_json())

    @route(RequestCode.GET_TOPIC_STATS_INFO, right=SEE_TOPIC)
    async def statistics(self, request: Request) -> bytes:
        """Return the offsets of every queue, including empty ones.

        They cover all acknowledged messages, which backups rely on.
        """
        await self._replicator.barrier()
        info = self._topic(request)
        table: dict[MQ, TopicOffset] = {}
        earlier = await self._queues.sealed_times(info)
        for queue in range(max(info.read_queues, info.write_queues)):
            key = key_of(info.tid, queue)
            low, end = self._store.queues.first_offset(key), self._store.queues.next_offset(key)
            stored = await self._store.store_time(key, end - 1) if end > low else earlier.get(queue, 0)
            mq = MQ(brokerName=self._config.broker_name, queueId=queue, topic=info.name)
            table[mq] = TopicOffset(lastUpdateTimestamp=stored, maxOffset=end, minOffset=low)
        if not request.command.is_from_java_5:  # RocketMQ's Java tools do the conversion themselves
            table = client_offsets(info, table)
        return request.success(body=TopicStatsTable(offsetTable=table).to_json())

    @route(RequestCode.LIST_TOPIC_TOTALS, right=INSPECT)
    async def totals(self, request: Request) -> bytes:
        """Return each topic's offsets, summed over its local queues, without reading from disk.

        With `sizes`, return instead the bytes of the topics that it names, which are summed from the index.
        """
        await self._replicator.barrier()
        if "sizes" in request.ext:
            return request.success(body=TopicTotals(sizes=await self._sizes(request.ext["sizes"].split(","))).to_json())
        page, totals, by_name = Page(request.ext), dict[str, tuple[int, int]](), attrgetter("name")
        queues = self._store.queues
        for count, info in enumerate(page.select(self._state.topics.after(page.after), by_name), 1):
            keys = _queue_keys(info)
            if end := sum(map(queues.next_offset, keys)):
                totals[info.name] = sum(map(queues.first_offset, keys)), end
            page.size += len(info.name) + TOTALS_BYTES
            if not count % 256:
                await trio.lowlevel.checkpoint()
        return request.success(page.ext, body=TopicTotals(totals=totals).to_json())

    async def _sizes(self, topics: Iterable[str]) -> dict[str, int]:
        """Omit a topic whose index cannot be read in time. The store caches its sums, so a repeat gets further."""
        queues, sizes = self._store.queues, dict[str, int]()
        with trio.move_on_after(SIZES_S):
            for name in topics:
                info = self._state.topics.get(name.encode())
                keys = _queue_keys(info) if info is not None else []
                with suppress(LookupError, StoreError, OSError):
                    sizes[name] = sum(
                        [await queues.size(key, queues.first_offset(key), queues.next_offset(key)) for key in keys]
                    )
                await trio.lowlevel.checkpoint()
        return sizes

    @route(RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, right=SEE_TOPIC)
    async def consumed_by(self, request: Request) -> bytes:
        """List the consumer groups that have a subscription to the topic, or a member that declares one.

        An account that may change or delete the topic sees them all, and any other only those that it may see.
        """
        header = TopicStatsHeader.from_ext(request.ext)
        found = {
            name
            for name, group in self._clients.consumer_groups().items()
            if any(header.topic in member.subscriptions for member in group.members.values())
        }
        info = self._state.topics.get(header.topic.encode())
        if info is not None:
            found.update(group.name for group in self._subscriptions.subscribers(info))
        page = Page(request.ext)
        shown = page.names(name for name in found if self._access.sees_reader(request, header.topic, name))
        return request.success(page.ext, body=encode_body({"groupList": shown}))

    def _topic(self, request: Request) -> Topic:
        name = TopicStatsHeader.from_ext(request.ext).topic
        info = self._state.topics.get(name.encode())
        if info is None:
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST, f"No topic in this broker. topic: {name}: create it (updateTopic)"
            )
        return info


def _check_new(header: CreateTopicHeader, least: int = 1) -> None:
    try:
        names.check_topic(header.topic)
    except BadName as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid topic name: {error}") from None
    if names.is_reserved(header.topic):
        raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {header.topic} is reserved for the system")
    for what, count in (("readQueueNums", header.read_queue_nums), ("writeQueueNums", header.write_queue_nums)):
        if not least <= count <= QUEUES_MAX:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"{what} must be {least} to {QUEUES_MAX}, got {count}")
    if not 0 <= header.perm <= 7:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"perm must be 2, 4 or 6, got {header.perm}")
    if header.topic_filter_type not in _FILTERS:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"topicFilterType must be {' or '.join(_FILTERS)}, got {header.topic_filter_type}",
        )


def _topic_change(header: CreateTopicHeader) -> TopicChange:
    attributes, edits = _attributes(None, header.attributes), [each.strip() for each in header.attributes.split(",")]
    counts, filter_type = (header.read_queue_nums, header.write_queue_nums), _FILTERS.index(header.topic_filter_type)
    return TopicChange(
        topic=header.topic,
        wanted=Share(*counts, header.perm, filter_type, header.topic_sys_flag, header.order, attributes),
        unset=tuple(each[1:] for each in edits if each.startswith("-") and each[1:] not in attributes),
        only=None if header.only is None else tuple(_ONLY[each] for each in header.only.split(",") if each in _ONLY),
        groups=None if header.groups == "*" else tuple(header.groups.split(",")),
        payer=paying_account(),
    )


def _may_delete(known: Topic | None, header: CreateTopicHeader) -> bool:
    before = _attributes(known, "")
    named = {change.strip()[1:].partition("=")[0] for change in header.attributes.split(",")}
    return not named.isdisjoint(deleting_attributes(before, _attributes(known, header.attributes)))


def _attributes(known: Topic | None, changes: str) -> dict[str, str]:
    """Apply `+name=value,-name` changes to a topic's attributes. Raises `Refused` for an unsupported attribute."""
    attributes = dict(known.attributes) if known is not None else {}
    for change in filter(None, (part.strip() for part in changes.split(","))):
        name, equals, value = change[1:].partition("=")
        if change[0] == "+" and equals and name:
            _check_attribute(name, value)
            attributes[name] = value
        elif change[0] == "-" and name and not equals:
            attributes.pop(name, None)
        else:
            raise ProtocolError(f"attributes must have the form +name=value or -name, got {change!r}")
    return attributes


def _check_attribute(name: str, value: str) -> None:
    allowed = ATTRIBUTES.get(name)
    if allowed is None:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"attribute {name} is not supported: use one of {', '.join(ATTRIBUTES)}",
            Reason.UNKNOWN_ATTRIBUTE.ext,
        )
    if (
        name == EXPIRATION
        and value != "-1"
        and not (re.fullmatch("[0-9]{1,5}", value) and int(value) <= EXPIRATION_MAX_MINUTES)
    ):
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"{name} must be 1 to {EXPIRATION_MAX_MINUTES} minutes, or -1 or 0 for never, got {value[:20]}",
        )
    try:
        window_ms({name: value})
        if name == KEEP_FOR_GROUP:
            names.check_group(value)
    except ValueError as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"{name}: {error}") from None
    if allowed and value not in allowed:
        raise Refused(
            ResponseCode.INVALID_PARAMETER, f"{name}={value} is not supported: {name} can be {', '.join(allowed)}"
        )


def _queue_keys(info: Topic) -> list[int]:
    return [key_of(info.tid, queue) for queue in range(max(info.read_queues, info.write_queues))]
