"""Consumers' requests to the leader: group members, offsets and queue locks.

The consumer list, a committed offset and the end of a queue must never go back in time, so they are served after a read
barrier: leadership is confirmed, and everything acknowledged so far is applied. No consumer ever gets an older value
than another did (docs/internals/architecture.md, "One read"). A slave whose master is down responds from its own state
(`Leaderless`).
"""

from __future__ import annotations

from broker.auth.rights import LOCK, SEE_TOPIC, USE, see_progress
from broker.config import BrokerConfig
from broker.consuming.members.groups import GroupMembers, Leases
from broker.consuming.position.cursor import Cursors
from broker.consuming.push.leaderless import Leaderless
from broker.consuming.push.pending_offsets import PendingCollector
from broker.consuming.push.takeovers import Takeovers
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.consuming.subscriptions.starts import Starts
from broker.hooks import Component
from broker.log.admission import Admission
from broker.log.requests import no_such_queue
from broker.metadata.clients import ClientTable
from broker.metadata.groups import GroupInfo
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.errors import StoreError
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.remoting.server import Connection
from trimq.wire.body.heartbeat import MQ, ConsumerIdList, LockRequest, LockResponse
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.client import ConsumerListHeader
from trimq.wire.headers.offset import (
    EarliestStoreTimeHeader,
    EarliestStoreTimeResponse,
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    OffsetResponse,
    QueryOffsetHeader,
    SearchOffsetHeader,
)

__all__ = ["LOCKS_MAX", "ConsumerProcessor"]

LOCKS_MAX = 65_536


class ConsumerProcessor(Component):
    """Serves the consumer requests of one replica. Requires a ready leader, or for reads a slave without a master."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        starts: Starts,
        members: GroupMembers,
        leases: Leases,
        pending: PendingCollector,
        leaderless: Leaderless,
        cursors: Cursors,
        takeovers: Takeovers,
    ) -> None:
        self._takeovers = takeovers
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._queues = queues
        self._subscriptions = subscriptions
        self._starts = starts
        self._cursors = cursors
        self._members = members
        self._leases = leases
        self._pending = pending
        self._leaderless = leaderless

    @route(RequestCode.GET_CONSUMER_LIST_BY_GROUP, pool="client", needs=Needs.READY_OR_SLAVE, right=USE)
    async def consumer_list(self, request: Request) -> bytes:
        """Return the client ids of a consumer group's members."""
        group = ConsumerListHeader.from_ext(request.ext).consumer_group
        await self._barrier()
        ids = await self._members.readers(group)
        if not ids:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"no consumer for this group, {group}: send a heartbeat and retry")
        return request.success(body=ConsumerIdList(consumerIdList=ids).to_json())

    @route(
        RequestCode.QUERY_CONSUMER_OFFSET,
        pool="client",
        needs=Needs.READY_OR_SLAVE,
        right=see_progress("consumerGroup"),
    )
    async def query_offset(self, request: Request) -> bytes:
        """Return a consumer group's committed offset in a queue.

        If there is none, return the start offset if the broker decides it, and otherwise QUERY_NOT_FOUND.
        """
        header = QueryOffsetHeader.from_ext(request.ext)
        self._takeovers.asked(request.reply, header.topic, header.queue_id)
        alone = self._leaderless.alone
        if not alone:
            await self._subscriptions.adopt(header.consumer_group, header.topic)
            await self._pending.complete()
            await self._replicator.barrier()
        group = self._state.groups.get(header.consumer_group)
        topic = self._state.topics.get(header.topic.encode())
        known = topic is not None and 0 <= header.queue_id < topic.queue_count
        queue = self._queue(header.topic, header.queue_id) if known else None
        offset = None
        if topic is not None and group is not None:
            offset = self._resume_offset(group, key_of(topic.tid, header.queue_id), request)
        if alone:
            offset = self._admission.leader_term.provisional.get(
                header.consumer_group, header.topic, header.queue_id, offset
            )
        if offset is not None:
            return request.success(OffsetResponse(offset=offset, provisional=alone).to_ext())
        ext = {"provisional": "true"} if alone else {}
        if queue is not None:
            try:
                start = await self._starts.find(header.consumer_group, queue, takes_young=header.set_zero_if_not_found)
            except (StoreError, OSError) as error:
                raise Refused(
                    ResponseCode.SYSTEM_ERROR, f"cannot read the index of topic {header.topic}, try again: {error}"
                ) from error
            if start is not None:
                offset = max(start, queue.bounds()[0])
                if start == 0 or header.set_zero_if_not_found:
                    return request.success(OffsetResponse(offset=offset, provisional=alone, uncommitted=True).to_ext())
                ext["start"] = str(offset)  # trimq's client may have an earlier start
            elif (latest := self._starts.after_loss(header.consumer_group, queue)) is not None:
                ext["start"] = str(latest)
        raise Refused(
            ResponseCode.QUERY_NOT_FOUND, "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first", ext
        )

    def _resume_offset(self, group: GroupInfo, key: int, request: Request) -> int | None:
        """Return the committed offset, or the offset after the popped messages if the group changed from pop to pull.

        Popped messages are either acknowledged, or redelivered through a retry topic when their leases expire. A tool,
        recognised by a connection with no registered client, always gets the committed offset.
        """
        cursor, members = self._cursors.applied(group.gid, key), self._clients.consumer_group(group.name)
        is_tool = isinstance(request.reply, Connection) and not self._clients.ids_of(request.reply)
        if members is None or not members.pulls or is_tool:
            return cursor.committed
        self._cursors.hand_to_pullers(group, key)
        return cursor.pull_start()

    @route(RequestCode.GET_MAX_OFFSET, pool="client", needs=Needs.READY_OR_SLAVE, right=SEE_TOPIC)
    async def max_offset(self, request: Request) -> bytes:
        """Return the offset after a queue's last message."""
        header = GetMaxOffsetHeader.from_ext(request.ext)
        self._takeovers.asked(request.reply, header.topic, header.queue_id)
        await self._barrier()
        queue = self._queue(header.topic, header.queue_id)
        return request.success(OffsetResponse(offset=queue.bounds()[1]).to_ext())

    async def _barrier(self) -> None:
        if not self._leaderless.alone:
            await self._replicator.barrier()

    @route(RequestCode.GET_MIN_OFFSET, pool="client", needs=Needs.READY_OR_SLAVE, right=SEE_TOPIC)
    async def min_offset(self, request: Request) -> bytes:
        """Return the offset of a queue's oldest retained message."""
        header = GetMinOffsetHeader.from_ext(request.ext)
        queue = self._queue(header.topic, header.queue_id)
        return request.success(OffsetResponse(offset=await queue.first_offset()).to_ext())

    @route(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, pool="query", needs=Needs.READY_OR_SLAVE, right=SEE_TOPIC)
    async def search_offset(self, request: Request) -> bytes:
        """Find the offset in a queue for a store time."""
        header = SearchOffsetHeader.from_ext(request.ext)
        self._takeovers.asked(request.reply, header.topic, header.queue_id)
        queue = self._queue(header.topic, header.queue_id)
        upper = header.boundary_type.upper() == "UPPER"
        offset = await queue.offset_at(header.timestamp, upper=upper)
        return request.success(OffsetResponse(offset=offset).to_ext())

    @route(RequestCode.GET_EARLIEST_MSG_STORETIME, pool="query", needs=Needs.READY_OR_SLAVE, right=SEE_TOPIC)
    async def earliest_time(self, request: Request) -> bytes:
        """Return the store time of a queue's first message, or -1 if it is empty."""
        header = EarliestStoreTimeHeader.from_ext(request.ext)
        queue = self._queue(header.topic, header.queue_id)
        time_ms = await queue.earliest_time()
        return request.success(EarliestStoreTimeResponse(timestamp=time_ms).to_ext())

    def _queue(self, topic: str, number: int) -> Queue:
        info = self._state.topics.get(topic.encode())
        if info is None:
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST,
                f"topic {topic} does not exist on this broker: create it or refresh the route",
            )
        if not 0 <= number < info.queue_count:
            raise no_such_queue(topic, number, info.queue_count)
        return self._queues.resolve(info, number)

    @route(RequestCode.LOCK_BATCH_MQ, pool="client", right=LOCK)
    async def lock(self, request: Request) -> bytes:
        """Acquire or renew queue locks, and return the requested queues that the client now owns."""
        owned = await self.change_locks(LockRequest.from_json(request.command.body), locking=True)
        return request.success(body=LockResponse(lockOKMQSet=owned).to_json())

    @route(RequestCode.UNLOCK_BATCH_MQ, pool="client", right=LOCK)
    async def unlock(self, request: Request) -> bytes:
        """Release queue locks."""
        await self.change_locks(LockRequest.from_json(request.command.body), locking=False)
        return request.success()

    async def change_locks(self, body: LockRequest, *, locking: bool) -> list[MQ]:
        """Acquire or release locks on this replica group's queues. Return the queues that the client now owns."""
        gid, keys = self._locks(body)
        if locking:
            gid = gid or self._admission.ensure_group(body.consumerGroup).gid
            return [keys[key] for key in await self._leases.lock(gid, body.clientId, list(keys))]
        if gid:
            await self._leases.unlock(gid, body.clientId, list(keys))
            for key in keys if self._admission.admitting else ():
                self._cursors.wake(gid, key)
        return []

    def _locks(self, body: LockRequest) -> tuple[int, dict[int, MQ]]:
        """Return the consumer group's id (0 if it does not exist yet) and the requested local queues, by key."""
        if not body.clientId or not body.consumerGroup:
            raise Refused(ResponseCode.SYSTEM_ERROR, "a lock request requires clientId and consumerGroup")
        if len(body.mqSet) > LOCKS_MAX:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"a lock request may contain at most {LOCKS_MAX} queues")
        keys: dict[int, MQ] = {}
        for queue in body.mqSet:
            info = self._admission.view.topic(queue.topic.encode())
            if (
                info is not None
                and 0 <= queue.queueId < info.queue_count
                and queue.brokerName in ("", self._config.broker_name, self._queues.broker_name(info))
            ):
                key = key_of(info.tid, queue.queueId)
                if self._queues.find(key) is None:
                    raise Refused(
                        ResponseCode.SERVICE_NOT_AVAILABLE, f"a queue of topic {info.name} has moved: try again"
                    )
                keys[key] = queue
        group = self._admission.view.group(body.consumerGroup)
        if group is None and not self._admission.leader_term.config.creation.auto_create_group:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {body.consumerGroup} does not exist on this broker",
            )
        return group.gid if group is not None else 0, keys
