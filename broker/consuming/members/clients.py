"""Client registration: heartbeats, unregistration, subscription checks and HELLO.

Clients send heartbeats to all replicas, and each replica keeps its own client table. On a consumer group's first
heartbeat, the leader also creates the group and its retry topic, which the client's next requests rely on.

`Housekeeping` runs every 10 s. It drops silent clients, checks for duplicate client ids, and samples the rates.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime

import trio

from broker.accounts import Login
from broker.auth.rights import CHECK, HEARTBEAT, LEAVE, OPEN
from broker.config import BrokerConfig
from broker.consuming.members.groups import GroupMembers
from broker.consuming.members.prefetch_notices import PrefetchNotices
from broker.consuming.subscriptions.filter_checks import check_type, parse_failed
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.filter.selection import FilterError, parse_filter
from broker.hooks import Component, background_task, on_connection_closed
from broker.log.admission import Admission
from broker.metadata.clients import ClientLink, ClientTable, Consumer, DeclaredSubscription, ProducerMember
from broker.metadata.state import GroupState
from broker.producing.route_notices import RouteNotices
from broker.replication.base import NotLeading, Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.metrics import SAMPLE_S, Counters, Rates
from broker.server.name_servers import NameServers
from broker.server.request import ClientIdentity, Refused, Request, TypedRequest, client_of
from broker.server.routes import Needs, hot_route, route
from broker.store.message_store import MessageStore
from trimq.env import Clock
from trimq.errors import BadName
from trimq.message import names
from trimq.remoting.server import Connection, ReplyTo
from trimq.wire.body.base import encode_body
from trimq.wire.body.group import FEATURES, ROUTE_NOTICES, Hello, features_up_to
from trimq.wire.body.heartbeat import (
    ALL_SUBSCRIPTIONS_MAX,
    FILTER_TEXT_MAX,
    GROUPS_MAX,
    CheckClientRequest,
    ConsumerData,
    HeartbeatData,
)
from trimq.wire.codes import RequestCode, ResponseCode, language_name
from trimq.wire.command import encode_response
from trimq.wire.headers.client import HeartbeatResponse, HelloHeader, UnregisterClientHeader
from trimq.wire.requests import decode_hello

__all__ = ["ClientProcessor", "Housekeeping"]


log = logging.getLogger(__name__)

SUBSCRIPTIONS_MAX = 4_096
"""The maximum number of topics that one consumer may subscribe to in one group, set well above normal use."""

_HELLO_WORDS = ("seq", "hint")
"""The short names of the features that clients list in a header field instead of the body."""


class ClientProcessor(Component):
    """Keeps the live client table of one replica up to date."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        access: Access,
        subscriptions: SubscriptionRegistry,
        members: GroupMembers,
        notices: PrefetchNotices,
        name_servers: NameServers,
        route_notices: RouteNotices,
    ) -> None:
        self._route_notices = route_notices
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._access = access
        self._subscriptions = subscriptions
        self._admission.leader_term.readers_of = self._clients.readers_of
        self._members = members
        self._notices = notices
        self._name_servers = name_servers
        self._departures: dict[ClientLink, list[list[str]]] = {}
        """For each heartbeat that is waiting, the consumer groups that its connection has left meanwhile."""
        self._state.on_accounts.append(self._evict_unauthorised)

    @route(RequestCode.HEART_BEAT, pool="client", needs=Needs.NOTHING, right=HEARTBEAT)
    async def heartbeat(self, request: Request) -> bytes:
        """Register a client, auto-creating its consumer groups if enabled. One invalid name rejects the whole
        heartbeat.
        """
        data = HeartbeatData.from_json(request.command.body)
        if not data.clientID:
            raise Refused(ResponseCode.SYSTEM_ERROR, "the heartbeat has no clientID")
        self._check_totals(request.reply, data)
        for each in data.consumerDataSet:
            self._check(each)
        with self._noting_departures(request.reply) as left:
            known, refusals = await self._within_quotas(data)
        known = [each for each in known if each.groupName not in left]
        if request.reply.closed:
            return request.success()  # the connection has closed, so nothing would ever unregister the client
        self._check_totals(request.reply, data)  # other heartbeats may have been recorded in the meantime
        login = self._access.login_of(request.command)
        if self._config.strict_subscription:
            for each in known:
                self._enforce_strict_subscription(request, data, each)
        now = trio.current_time()
        changed = [each.groupName for each in known if self._enter(request, data, each, login)]
        language, version = language_name(request.command.language), request.command.version
        for producer in data.producerDataSet:
            member = ProducerMember(request.reply, data.clientID, language, version, now, login)
            self._clients.put_producer(producer.groupName, member)
        for group in changed:
            self._subscriptions.forget(group)
            self._notices.joined(group, request.reply)
        if changed:
            self._members.changed(changed)
        self._members.log_if_missing(each.groupName for each in known)
        response = HeartbeatResponse()
        if client_of(request.reply) is not None:
            found = {each.groupName: text for each in known if (text := self._members.losing_conflict(each.groupName))}
            tasks = {each.groupName: self._members.tasks(each.groupName) for each in known if each.task}
            clashes = {group: ", ".join(functions) for group, functions in tasks.items() if len(functions) > 1}
            response = HeartbeatResponse(
                conflicts=encode_body(found).decode(), clashes=encode_body(clashes).decode() if clashes else None
            )
        if refusals:
            first = next(iter(refusals.values()))
            ext = {**response.to_ext(), **first.ext, "refusedGroups": ",".join(refusals)}
            raise Refused(first.code, first.remark, ext)
        return request.success(response.to_ext())

    @contextmanager
    def _noting_departures(self, link: ClientLink) -> Iterator[list[str]]:
        left: list[str] = []
        self._departures.setdefault(link, []).append(left)
        try:
            yield left
        finally:
            if others := [each for each in self._departures.pop(link) if each is not left]:
                self._departures[link] = others

    async def _within_quotas(self, data: HeartbeatData) -> tuple[list[ConsumerData], dict[str, Refused]]:
        """Return the consumers to register, and the groups over a quota or limit. These do not affect the others."""
        known: list[ConsumerData] = []
        refusals: dict[str, Refused] = {}
        for consumer in data.consumerDataSet:
            try:
                if await self._known(consumer.groupName, consumer.unitMode):
                    known.append(consumer)
                if self._replicator.admitting and consumer.messageModel != "BROADCASTING":
                    topics = {each.topic for each in consumer.subscriptionDataSet}
                    self._subscriptions.check_quota(consumer.groupName, topics)
            except Refused as error:
                if self._has_topic_of(consumer):  # a client sends its heartbeats to all replica groups that it knows
                    refusals[consumer.groupName] = error
        return known, refusals

    def _has_topic_of(self, consumer: ConsumerData) -> bool:
        return any(self._state.topics.get(each.topic.encode()) is not None for each in consumer.subscriptionDataSet)

    def _check_totals(self, link: ClientLink, data: HeartbeatData) -> None:
        """Raise `Refused` if this heartbeat, together with earlier ones, would put the connection over a limit."""
        consumers, producers, ids = self._clients.memberships(link)
        filters = {
            group: {topic: len(each.expression) for topic, each in member.subscriptions.items()}
            for group, member in consumers.items()
        }
        for consumer in data.consumerDataSet:
            held = filters.get(consumer.groupName, {})
            given = {
                each.topic: max(len(each.subString), held.get(each.topic, 0)) for each in consumer.subscriptionDataSet
            }
            filters[consumer.groupName] = {**held, **given} if data.withoutSub else given
        producers.update(each.groupName for each in data.producerDataSet)
        for count, limit, what in (
            (len(filters) + len(producers), GROUPS_MAX, "groups"),
            (len(ids | {data.clientID}), GROUPS_MAX, "client ids"),
            (sum(map(len, filters.values())), ALL_SUBSCRIPTIONS_MAX, "subscriptions"),
            (sum(sum(each.values()) for each in filters.values()), FILTER_TEXT_MAX, "characters of filter expressions"),
        ):
            if count > limit:
                raise Refused(ResponseCode.SYSTEM_ERROR, f"a connection may have at most {limit} {what}")

    @staticmethod
    def _check(consumer: ConsumerData) -> None:
        try:
            names.check_group(consumer.groupName)
        except BadName as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid consumer group name: {error}") from None
        if len(consumer.subscriptionDataSet) > SUBSCRIPTIONS_MAX:
            raise Refused(
                ResponseCode.SYSTEM_ERROR, f"a consumer group may subscribe to at most {SUBSCRIPTIONS_MAX} topics"
            )

    async def _known(self, group: str, unit: bool) -> bool:
        """Create a missing group if that is allowed. Return False to skip an unknown group, as RocketMQ does."""
        replicator = self._replicator
        if not replicator.admitting:
            # The leader receives this client's heartbeats too, and creates the group if that is allowed.
            return (
                self._admission.leader_term.config.creation.auto_create_group
                or self._admission.state.groups.get(group) is not None
            )
        if self._admission.view.group(group) is None:
            if not self._admission.leader_term.config.creation.auto_create_group:
                return False
            try:
                await self._admission.apply(self._admission.group_ops(group, unit=unit))
                # The client requests its retry topic's route next.
                await self._name_servers.published()
            except (NotLeading, Overloaded):
                # Leadership moved or the log is busy. Accept the heartbeat, and let the next one create the group.
                log.debug("cannot create the consumer group yet", extra={"group": group})
        return True

    def _enter(self, request: Request, data: HeartbeatData, consumer: ConsumerData, login: Login | None) -> bool:
        member = self._consumer(request, data, consumer)
        member.login = login
        return self._clients.put_consumer(consumer.groupName, member, keep_subscriptions=data.withoutSub)

    @staticmethod
    def _consumer(request: Request, data: HeartbeatData, consumer: ConsumerData) -> Consumer:
        subscriptions = {
            each.topic: DeclaredSubscription.of(each.topic, each.subString, each.expressionType, each.subVersion)
            for each in consumer.subscriptionDataSet
        }
        return Consumer(
            link=request.reply,
            client_id=data.clientID,
            language=language_name(request.command.language),
            version=request.command.version,
            consume_type=consumer.consumeType,
            message_model=consumer.messageModel,
            from_where=consumer.consumeFromWhere,
            subscriptions=subscriptions,
            seen=trio.current_time(),
            task=consumer.task or "",
            is_stopped=consumer.stopped is True,
            declared=bool(subscriptions) or not data.withoutSub,
        )

    def _enforce_strict_subscription(self, request: Request, data: HeartbeatData, consumer: ConsumerData) -> None:
        """Enforce `strictSubscription`: reject a client with a conflicting subscription or a duplicate id."""
        group = self._clients.consumer_group(consumer.groupName)
        if group is None:
            return
        newcomer = self._consumer(request, data, consumer)
        if data.withoutSub and (known := group.members.get(request.reply)) is not None:
            newcomer.subscriptions, newcomer.declared = known.subscriptions, known.declared
        problem = ""
        if differences := group.differences_from(newcomer):
            topic, texts = next(iter(differences.items()))
            problem = (
                f"client {data.clientID} subscribes to {topic} differently from the rest of consumer group "
                f"{consumer.groupName} ({' / '.join(texts)}): give every member the same subscriptions, or move "
                "this client to its own group (strictSubscription is on)"
            )
        elif self._clients.duplicate_ids.others(data.clientID, request.reply) and any(
            member.link is not request.reply for member in group.with_id(data.clientID)
        ):
            problem = (
                f"client id {data.clientID} is in use by another client of {consumer.groupName}: give each client "
                "a unique id (instance name) (strictSubscription is on)"
            )
        if problem:
            left = self._clients.unregister(request.reply, consumer_group=consumer.groupName, producer_group="")
            if left:
                self._members.changed(left)
            raise Refused(ResponseCode.NO_PERMISSION, problem)

    @route(RequestCode.UNREGISTER_CLIENT, pool="client", needs=Needs.NOTHING, right=LEAVE)
    async def unregister(self, request: Request) -> bytes:
        """Remove a client from one consumer or producer group."""
        header = UnregisterClientHeader.from_ext(request.ext)
        changed = self._clients.unregister(
            request.reply, consumer_group=header.consumer_group, producer_group=header.producer_group
        )
        if header.consumer_group:
            for left in self._departures.get(request.reply, ()):
                left.append(header.consumer_group)
            # Replicas forward departures as oneway requests, whereas clients expect a response.
            self._members.left(
                header.consumer_group,
                header.client_id,
                was_live=bool(changed),
                passed_on=request.command.is_oneway,
            )
        return request.success()

    @route(RequestCode.CHECK_CLIENT_CONFIG, pool="client", needs=Needs.NOTHING, right=CHECK)
    async def check_client(self, request: Request) -> bytes:
        """Validate a subscription's filter expression."""
        body = CheckClientRequest.from_json(request.command.body)
        wanted = body.subscription
        check_type(self._config, wanted.expressionType)
        try:
            parse_filter(wanted.subString, wanted.expressionType)
        except FilterError as error:
            raise parse_failed(error) from None
        return request.success()

    @hot_route(RequestCode.HELLO, decoder=decode_hello, needs=Needs.NOTHING, right=OPEN)
    def hello(self, request: TypedRequest[HelloHeader], reply: ReplyTo) -> bytes:
        """Negotiate capabilities. After this, the broker may use trimq's protocol extensions on the connection."""
        hello = Hello.from_json(request.body) if request.body else Hello()
        offered = {*hello.features, *request.header.features.split(",")}
        if hasattr(reply, "data"):
            features = frozenset(each for each in (*_HELLO_WORDS, *FEATURES) if each in offered)
            reply.data = ClientIdentity(hello.clientId or request.header.client, features)
        if ROUTE_NOTICES in offered and isinstance(reply, Connection):
            self._route_notices.add(reply)
        own = Hello(
            clusterName=self._config.cluster_name,
            features=features_up_to(self._config.max_feature_level),
            group=self._config.broker_name,
            nodeId=self._replicator.node_id,
        )
        ext = {"features": ",".join((*_HELLO_WORDS, *own.features))} | self._store.ages.read().to_ext()
        if self._store.on_reserve:
            ext["onReserve"] = "true"
        if self._store.log.formed:  # for a replica of the same group that has no account to log in with
            ext["state"] = "led" if self._replicator.leader.leader_id else "formed"
            ext["lineage"] = str(self._store.log.lineage)
            if self._store.log.lacks_start:
                ext["incomplete"] = "true"
            ext["recovered"] = str(self._replicator.identity.recovered)
        else:
            ext["empty"] = "true"
        return encode_response(request.opaque, request.serialize, ResponseCode.SUCCESS, ext, body=own.to_json())

    def _evict_unauthorised(self) -> None:
        """Remove the members whose next heartbeat would be rejected, after accounts have changed."""
        clients, may_stay = self._clients, self._access.may_stay
        for name in clients.producer_groups():
            for producer in clients.producers(name):
                if not may_stay(producer.login, producer.link.peer):
                    clients.unregister(producer.link, consumer_group="", producer_group=name)
        for name, group in list(clients.consumer_groups().items()):
            for link, member in list(group.members.items()):
                if not may_stay(member.login, link.peer, name, member.subscriptions):
                    clients.unregister(link, consumer_group=name, producer_group="")
                    self._members.left(name, member.client_id, was_live=True, passed_on=False)

    @on_connection_closed
    def closed(self, link: ClientLink) -> None:
        """Unregister the clients of a closed connection."""
        ids = self._clients.ids_of(link)
        changed = self._clients.closed(link)
        if changed:
            self._members.disconnected(changed, ids)


class Housekeeping(Component):
    """The periodic maintenance of one replica."""

    def __init__(
        self,
        clients: ClientTable,
        clock: Clock,
        counters: Counters,
        members: GroupMembers,
        rates: Rates,
        mark: Callable[[], None],
    ) -> None:
        """`mark` is called on each pass, to keep the statistics of the last minute."""
        self._clients = clients
        self._clock = clock
        self._counters = counters
        self._members = members
        self._rates = rates
        self._mark = mark

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        task_status.started()
        while True:
            now = trio.current_time()
            # Days are in local time, as for operators and deleteWhen.
            day = datetime.fromtimestamp(self._clock.wall_ms() / 1000).toordinal()
            self._rates.sample(now, self._counters, day=day)
            self._mark()
            changed = self._clients.expire(now)
            if changed:
                self._members.changed(changed)
            self._members.check_duplicate_ids()
            self._members.expire_queries()
            await trio.sleep(SAMPLE_S)
