"""The operators' part of the table of request codes, and the guard for its dangerous requests.

Requests that only look, and those that make topics and consumer groups, are open to all clients, which need them.
Requests that destroy data or change configuration go through the guard (`guarded`): while there are no accounts, they
are served to this machine only (`trimq.remoting.listening`). For a forwarded request the addresses are those of the
original connection. Where accounts are on, the rights of `broker.auth.rights` count instead.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from broker.auth.access import Access
from broker.auth.rights import CONSUME_STATS, LOGIN, LOOK, SEE_TOPIC, see_group, see_progress
from broker.features.admin.accounts import AccountAdmin
from broker.features.admin.broker import BrokerAdmin, Inspection, Upkeep
from broker.features.admin.groups import ClientAdmin, GroupAdmin, OffsetAdmin
from broker.features.admin.moves import Moves
from broker.features.admin.progress import ProgressAdmin
from broker.features.admin.replication import MasterSlaveAdmin, ReplicationAdmin
from broker.features.admin.topics import TopicAdmin
from broker.features.retention import TopicRetention
from broker.server.dispatcher import Needs, Route, Slow, slow
from broker.server.request import Request, require_local
from broker.server.worker_pool import Lane
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import code_name

__all__ = ["Administration", "admin_routes", "guarded"]


log = logging.getLogger(__name__)


def guarded(handler: Slow, allowed: Sequence[str], access: Access) -> Slow:
    """The same handler, for local requests only as long as accounts are off."""

    async def serve(request: Request) -> bytes | None:
        name = code_name(request.command.code)
        if access.trusts_by_address:
            require_local(request, name, allowed)
        log.info("administration", extra={"request": name, "peer": request.reply.peer, **_about(request)})
        return await handler(request)

    return serve


def _about(request: Request) -> dict[str, str]:
    return {key: request.ext[key] for key in ("topic", "groupName", "group") if key in request.ext}


@dataclass(frozen=True, slots=True)
class Administration:
    """Everything that serves operators in one replica."""

    topics: TopicAdmin
    moves: Moves
    retention: TopicRetention
    groups: GroupAdmin
    progress: ProgressAdmin
    offsets: OffsetAdmin
    clients: ClientAdmin
    inspection: Inspection
    broker: BrokerAdmin
    upkeep: Upkeep
    replicas: MasterSlaveAdmin
    replication: ReplicationAdmin
    accounts: AccountAdmin
    access: Access


def admin_routes(serving: Administration, lane: Lane, allowed: Sequence[str]) -> Mapping[int, Route]:
    """Request code → route."""
    leader = Needs.READY
    topics, groups, progress, clients = serving.topics, serving.groups, serving.progress, serving.clients
    inspection, broker, upkeep, accounts = serving.inspection, serving.broker, serving.upkeep, serving.accounts

    def local(handler: Slow) -> Slow:
        return guarded(handler, allowed, serving.access)

    return {
        # topics
        Code.UPDATE_AND_CREATE_TOPIC: slow(topics.create, lane, leader),
        Code.UPDATE_AND_CREATE_TOPIC_LIST: slow(topics.create_many, lane, leader),
        Code.DELETE_TOPIC_IN_BROKER: slow(local(topics.delete), lane, leader),
        Code.PURGE_TOPIC: slow(local(serving.retention.purge), lane, leader),
        Code.GET_ALL_TOPIC_CONFIG: slow(topics.all_topics, lane, right=LOGIN),
        Code.GET_TOPIC_CONFIG: slow(topics.one_topic, lane, leader, right=SEE_TOPIC),
        Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER: slow(topics.system_topics, lane, right=LOGIN),
        Code.GET_TOPIC_STATS_INFO: slow(topics.statistics, lane, leader, right=SEE_TOPIC),
        Code.QUERY_TOPIC_CONSUME_BY_WHO: slow(topics.consumed_by, lane, leader, right=SEE_TOPIC),
        # logical queues
        Code.UPDATE_AND_CREATE_STATIC_TOPIC: slow(serving.moves.put, lane, leader),
        Code.MOVE_QUEUES: slow(serving.moves.move, lane, leader),
        Code.HAND_OVER_QUEUES: slow(serving.moves.take_over, lane, leader),
        Code.RELEASE_PIECES: slow(local(serving.moves.release), lane, leader),
        Code.LIST_LEFTOVERS: slow(serving.moves.leftovers, lane, leader, right=LOOK),
        # consumer groups
        Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: slow(groups.put, lane, leader),
        Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: slow(groups.put_many, lane, leader),
        Code.DELETE_SUBSCRIPTIONGROUP: slow(local(groups.delete), lane, leader),
        Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: slow(groups.all_groups, lane, right=LOGIN),
        Code.GET_SUBSCRIPTIONGROUP_CONFIG: slow(groups.one_group, lane, leader, right=see_group("group")),
        # how they stand
        Code.GET_CONSUME_STATS: slow(progress.progress, lane, leader, right=CONSUME_STATS),
        Code.GET_BROKER_CONSUME_STATS: slow(progress.all_progress, lane, leader, right=LOOK),
        Code.QUERY_CONSUME_TIME_SPAN: slow(progress.time_spans, lane, leader, right=see_progress("group")),
        Code.QUERY_CORRECTION_OFFSET: slow(progress.corrections, lane, leader, right=see_progress("compareGroup")),
        Code.QUERY_TOPICS_BY_CONSUMER: slow(progress.topics, lane, right=see_group("group")),
        Code.QUERY_SUBSCRIPTION_BY_CONSUMER: slow(progress.subscription, lane, right=see_progress("group")),
        Code.CLONE_GROUP_OFFSET: slow(serving.offsets.clone, lane, leader),
        Code.INVOKE_BROKER_TO_RESET_OFFSET: slow(serving.offsets.reset, lane, leader),
        Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS: slow(
            serving.offsets.positions, lane, leader, right=see_progress("group")
        ),
        # connected clients
        Code.GET_CONSUMER_CONNECTION_LIST: slow(groups.consumers, lane, right=see_group("consumerGroup")),
        Code.GET_PRODUCER_CONNECTION_LIST: slow(groups.producers, lane, right=LOOK),
        Code.GET_ALL_PRODUCER_INFO: slow(clients.all_producers, lane, right=LOOK),
        Code.GET_CONSUMER_RUNNING_INFO: slow(clients.running_info, lane, right=see_group("consumerGroup")),
        Code.CONSUME_MESSAGE_DIRECTLY: slow(clients.consume_directly, lane),
        # the broker
        Code.GET_BROKER_RUNTIME_INFO: slow(broker.runtime, lane, right=LOOK),
        Code.GET_BROKER_CONFIG: slow(broker.configuration, lane, right=LOOK),
        Code.UPDATE_BROKER_CONFIG: slow(local(broker.update_configuration), lane, leader),
        Code.GROUP_STATUS: slow(broker.status, lane, right=LOOK),
        Code.CHANGE_GROUP_MEMBERS: slow(local(serving.replication.change_members), lane, leader),
        Code.TRANSFER_GROUP_LEADER: slow(local(serving.replication.transfer), lane, leader),
        Code.REMOVE_GROUP: slow(local(serving.replication.remove_group), lane),
        Code.CREATE_GROUP: slow(local(serving.replication.create_group), lane),
        # brokers sign with innerClientAuthenticationCredentials
        Code.JOIN_GROUP: slow(serving.replicas.join, lane, leader),
        Code.SET_GROUP_STRATEGY: slow(local(serving.replicas.set_strategy), lane, leader),
        Code.PROMOTE_MASTER: slow(local(serving.replicas.promote), lane),
        Code.TRUST_LOG: slow(local(serving.replicas.trust_log), lane),
        Code.VIEW_BROKER_STATS_DATA: slow(inspection.statistics, lane, right=LOOK),
        Code.QUERY_CONSUME_QUEUE: slow(inspection.index_units, lane, right=SEE_TOPIC),
        Code.GET_BROKER_HA_STATUS: slow(inspection.replication, lane, right=LOOK),
        Code.GET_BROKER_EPOCH_CACHE: slow(inspection.epochs, lane, right=LOOK),
        Code.DELETE_EXPIRED_COMMITLOG: slow(local(upkeep.expired_log), lane),
        Code.CLEAN_EXPIRED_CONSUMEQUEUE: slow(local(serving.moves.tidy), lane),
        Code.CLEAN_UNUSED_TOPIC: slow(local(upkeep.unused_topics), lane),
        # accounts
        Code.AUTH_CREATE_USER: slow(local(accounts.create_user), lane, leader),
        Code.AUTH_UPDATE_USER: slow(local(accounts.update_user), lane, leader),
        Code.AUTH_DELETE_USER: slow(local(accounts.delete_user), lane, leader),
        # everybody himself, an admin all
        Code.AUTH_GET_USER: slow(local(accounts.get_user), lane, leader, right=LOGIN),
        Code.AUTH_LIST_USER: slow(local(accounts.list_users), lane, leader),
        Code.AUTH_CREATE_ACL: slow(local(accounts.put_policies), lane, leader),
        Code.AUTH_UPDATE_ACL: slow(local(accounts.put_policies), lane, leader),
        Code.AUTH_DELETE_ACL: slow(local(accounts.delete_policies), lane, leader),
        Code.AUTH_GET_ACL: slow(local(accounts.get_policies), lane, leader, right=LOGIN),
        Code.AUTH_LIST_ACL: slow(local(accounts.list_policies), lane, leader),
        Code.UPDATE_AND_CREATE_ACL_CONFIG: slow(local(accounts.put_plain), lane, leader),
        Code.DELETE_ACL_CONFIG: slow(local(accounts.delete_plain), lane, leader),
        Code.GET_BROKER_CLUSTER_ACL_INFO: slow(local(accounts.plain_version), lane, leader),
        Code.UPDATE_GLOBAL_WHITE_ADDRS_CONFIG: slow(local(accounts.white_addresses), lane, leader),
        Code.LIST_AUDIT: slow(local(accounts.list_audit), lane, leader),
    }
