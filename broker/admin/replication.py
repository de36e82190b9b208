"""Administrative requests about a replica group: members, leader, replication strategy, new groups, suspect logs.

`ReplicationAdmin` changes members, transfers leadership, and creates and removes replica groups. `MasterSlaveAdmin`
changes the strategy, promotes a master, admits a slave, and lets an operator declare a suspect log trusted.

Requests that change the cluster's topology are declared `destructive`. Those that the leader handles are forwarded to
it from any replica.

The identity that a slave gives in its join request (uuid, id, cluster, group) is checked again on the peer connection,
so a successful response grants no access by itself.
"""

from __future__ import annotations

import logging
from typing import Protocol

from broker.admin.damage import give_up_damage
from broker.cluster.account_lock import ClusterAccounts
from broker.config import BrokerConfig
from broker.consuming.members.relayed import RelayedDeliveries
from broker.hooks import Component
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import Use, conflict
from broker.replication.base import ChangeKind, MemberChangeRefused, MembershipChange, TransferFailed
from broker.replication.master_slave.master import JoinRefused
from broker.replication.master_slave.suspect_log import TrustRefused
from broker.replication.membership import member_of
from broker.replication.promotion import MoveRefused, PromotionRefused
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.message_store import MessageStore
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.group import (
    ChangeMembersHeader,
    CreateGroupHeader,
    JoinGroupHeader,
    JoinGroupResponse,
    PromoteMasterHeader,
    RemoveGroupHeader,
    SetStrategyHeader,
    TransferLeaderHeader,
    TrustLogHeader,
)

__all__ = ["Hosting", "MasterSlaveAdmin", "ReplicationAdmin"]


log = logging.getLogger(__name__)

CHANGE_BYTES = 64 << 10
"""The free space that a change of members needs. Every replica writes a new file for it, and stops if it cannot."""


class Hosting(Protocol):
    """The process's interface for adding and removing replica groups at run time. Both methods raise `Refused`."""

    hosted: list[ClusterAccounts]
    """One item for each replica that runs in the process."""

    async def take(self, header: CreateGroupHeader) -> str:
        """Open a replica of a new replica group, and return its client address."""
        ...

    async def remove(self, header: RemoveGroupHeader) -> bool:
        """Close a replica. Return False if a configuration file lists it, so that a restart will reopen it."""
        ...


class MasterSlaveAdmin(Component):
    """Serves the master-slave and suspect log requests of one replica."""

    def __init__(
        self, config: BrokerConfig, state: GroupState, replicator: RaftReplicator, store: MessageStore
    ) -> None:
        self._config = config
        self._store = store
        self._state = state
        self._replicator = replicator

    @route(RequestCode.JOIN_GROUP)
    async def join(self, request: Request) -> bytes:
        """Admit a slave to the replica group. Served by the ready master."""
        header = JoinGroupHeader.from_ext(request.ext)
        config = self._config
        if config.cluster_name != header.cluster:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"this broker's brokerClusterName is {config.cluster_name}, not {header.cluster}",
            )
        replicator = self._replicated(header.group)
        member = member_of(
            header.node,
            rank=header.rank,
            address=header.peer_addr,
            client_address=header.client_addr,
            uuid=header.store_uuid,
        )
        try:
            address = replicator.admit_slave(member)
        except JoinRefused as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, str(error)) from None
        return request.success(JoinGroupResponse(node=replicator.node_id, peer_addr=address).to_ext())

    @route(RequestCode.SET_GROUP_STRATEGY, destructive=True)
    async def set_strategy(self, request: Request) -> bytes:
        """Change the replication strategy, and respond once the change is committed. Served by the ready leader."""
        header = SetStrategyHeader.from_ext(request.ext)
        for topic in self._state.topics.all() if header.strategy != "raft" else ():
            if reason := conflict(topic, Use.MASTER_SLAVE):
                raise Refused(ResponseCode.ILLEGAL_OPERATION, f"topic {reason}")
        try:
            index = await self._replicated(header.group).set_strategy(header.strategy, required=header.required)
        except MoveRefused as error:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, str(error)) from None
        return request.success({"index": str(index), "strategy": header.strategy})

    @route(RequestCode.PROMOTE_MASTER, needs=Needs.NOTHING, destructive=True)
    async def promote(self, request: Request) -> bytes:
        """Make this replica the master."""
        header = PromoteMasterHeader.from_ext(request.ext)
        replicator = self._replicated(header.group)
        self._check_node(header.node, replicator.node_id)
        try:
            done = await replicator.promote(force=header.force)
        except PromotionRefused as error:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, f"cannot promote {header.node} to master: {error}") from None
        return request.success({"epoch": str(done.epoch), "granted": ",".join(done.granted), "mayLose": done.may_lose})

    @route(RequestCode.TRUST_LOG, needs=Needs.NOTHING, destructive=True)
    async def trust_log(self, request: Request) -> bytes:
        """Trust this replica's suspect log, and report what may be lost."""
        header = TrustLogHeader.from_ext(request.ext)
        replicator = self._replicated(header.group)
        self._check_node(header.node, replicator.node_id)
        try:
            if (damage := replicator.lone_damage) is None:
                lost = await replicator.trust_log(accept_loss=header.accept_loss)
            else:
                lost = await give_up_damage(
                    replicator, self._store, self._state, damage, accept_loss=header.accept_loss
                )
        except TrustRefused as error:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, str(error)) from None
        return request.success({"mayLose": lost})

    @staticmethod
    def _check_node(wanted: str, own: str) -> None:
        if wanted != own:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"this node is {own}: send the request directly to {wanted}")

    def _replicated(self, group: str) -> RaftReplicator:
        if group != self._config.broker_name:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"replica group {group!r} is not served here: this address serves {self._config.broker_name}",
            )
        return self._replicator


class ReplicationAdmin(Component):
    """Serves membership changes, leadership transfers, and the creation and removal of replica groups."""

    def __init__(
        self,
        config: BrokerConfig,
        replicator: RaftReplicator,
        store: MessageStore,
        hosting: Hosting | None,
        relayed: RelayedDeliveries,
    ) -> None:
        self._config = config
        self._replicator = replicator
        self._group = self._config.broker_name
        self._store = store
        self._hosting = hosting
        self._relayed = relayed

    @route(RequestCode.CHANGE_GROUP_MEMBERS, destructive=True)
    async def change_members(self, request: Request) -> bytes:
        """Change the replica group's membership. SYSTEM_BUSY means that the change may succeed if retried later."""
        header = ChangeMembersHeader.from_ext(request.ext)
        self._check_group(header.group)
        try:
            kind = ChangeKind(header.action)
        except ValueError:
            known = ", ".join(each.value for each in ChangeKind)
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"action must be one of {known}, got {header.action!r}"
            ) from None
        change = MembershipChange(
            kind=kind,
            node_id=header.node,
            address=header.peer_addr,
            client_address=header.client_addr,
            uuid=header.store_uuid,
            rank=header.rank,
            maintenance=header.maintenance,
        )
        if self._store.space[1] and self._store.space[0] < CHANGE_BYTES:
            remark = "the leader's disk is too full to store a change of members: first free some space on the members"
            raise Refused(ResponseCode.ILLEGAL_OPERATION, remark)
        try:
            await self._replicator.change(change)
        except MemberChangeRefused as error:
            code = ResponseCode.SYSTEM_BUSY if error.later else ResponseCode.ILLEGAL_OPERATION
            raise Refused(code, str(error)) from None
        replicas = self._replicator.replicas
        names = {"voters": replicas.voters, "learners": replicas.learners}
        return request.success({key: ",".join(node for node, _ in members) for key, members in names.items()})

    @route(RequestCode.TRANSFER_GROUP_LEADER, destructive=True)
    async def transfer(self, request: Request) -> bytes:
        """Transfer leadership, to the given node if the request has one."""
        header = TransferLeaderHeader.from_ext(request.ext)
        self._check_group(header.group)
        if header.node and header.node == self._replicator.avoided:
            remark = f"{header.node} is in maintenance: run trimq machine maintenance {header.node} --end first"
            raise Refused(ResponseCode.ILLEGAL_OPERATION, remark)
        if header.node in self._replicator.incomplete:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, f"the oldest log files of {header.node} were deleted")
        if header.node in self._replicator.wrong_clocks:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, f"the clock of {header.node} is wrong: see trimq doctor")
        try:
            await self._replicator.transfer(header.node or None)
        except TransferFailed as error:
            raise Refused(ResponseCode.ILLEGAL_OPERATION, f"leadership transfer failed: {error}") from None
        return request.success()

    @route(RequestCode.CREATE_GROUP, needs=Needs.NOTHING, destructive=True)
    async def create_group(self, request: Request) -> bytes:
        """Open a replica of a new replica group in this process. Any of its replicas serves the request."""
        header = CreateGroupHeader.from_ext(request.ext)
        if self._hosting is None:
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION,
                "this process cannot add replica groups at run time: restart it with an additional -c file",
            )
        return request.success({"addr": await self._hosting.take(header)})

    @route(RequestCode.REMOVE_GROUP, needs=Needs.NOTHING, destructive=True)
    async def remove_group(self, request: Request) -> bytes:
        """Close this replica. The request must be sent to each replica of the group."""
        header = RemoveGroupHeader.from_ext(request.ext)
        self._check_group(header.group)
        if self._hosting is None:
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION, "this process cannot remove replica groups at run time: stop it instead"
            )
        forgotten = await self._hosting.remove(header)
        ext = {"store": self._config.store_dir, "forgotten": str(forgotten).lower()}
        if header.pause:
            ext["inFlight"] = str(self._relayed.pause())
        return request.success(ext)

    def _check_group(self, group: str) -> None:
        if group != self._group:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"replica group {group!r} is not served here: this address serves {self._group}",
            )
