"""Requests about logical queues that may wait for other replica groups, and therefore run in their own task.

Most of them just run their ordinary handler, which reads a `Queue`. The rest are part of the move protocol:

- sends, which are deduplicated across a move (`broker.logical.sends`)
- sends of a FIFO message group whose queue is in another replica group (`broker.logical.message_groups`)
- reads of one mapping item by the queue's owner (`broker.logical.chain_items`)
- atomic sends to queues that have moved, and the first pop, which raises the feature level
- locks and holds, which are split by owner
- send-backs and ends of transactions, which give a log position but not its replica group
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from msgspec import structs

from broker.accounts import PUB, SUB
from broker.config import BrokerConfig
from broker.consuming.push.holds import QueueHolds, read_request
from broker.consuming.push.requests import LOCKS_MAX, ConsumerProcessor
from broker.consuming.retries.send_back import SendBackProcessor
from broker.deferred.transactions import TransactionProcessor
from broker.log.admission import Admission
from broker.logical.chain_items import ChainItems
from broker.logical.message_groups import MessageGroups
from broker.logical.sends import LogicalSends
from broker.metadata.clients import ClientTable
from broker.metadata.ops import LEVEL_5
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import QueueElsewhere, Refused, Request, TypedRequest
from broker.server.routes import RequestRoute, Slow
from broker.topics.owners import ROUTE_S, succeeded
from broker.topics.resolver import Queues
from trimq.errors import ProtocolError
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.body.atomic import decode_atomic
from trimq.wire.body.heartbeat import MQ, LockRequest, LockResponse
from trimq.wire.body.holds import HoldChange, HoldResponse, HoldResult
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import encode
from trimq.wire.headers.pop import PopHeader
from trimq.wire.headers.pull import PullHeader
from trimq.wire.headers.send import AtomicHeader, SendBackHeader, SendHeader
from trimq.wire.headers.transaction import EndTransactionHeader
from trimq.wire.reasons import Reason
from trimq.wire.requests import PULL_CODES, SEND_CODES

__all__ = ["LogicalRoutes"]

_OFFSET_QUERIES = (
    Code.QUERY_CONSUMER_OFFSET,
    Code.GET_MIN_OFFSET,
    Code.GET_MAX_OFFSET,
    Code.SEARCH_OFFSET_BY_TIMESTAMP,
    Code.GET_EARLIEST_MSG_STORETIME,
)
_LOGICAL_NAME = LOGICAL_GROUP.encode()


class LogicalRoutes:
    """Adds `RequestRoute.detach` to the routes of other features."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        access: Access,
        queues: Queues,
        peers: Peers,
        sends: LogicalSends,
        message_groups: MessageGroups,
        items: ChainItems,
        consumers: ConsumerProcessor,
        holds: QueueHolds,
        send_back: SendBackProcessor,
        transactions: TransactionProcessor,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._access = access
        self._queues = queues
        self._owners = self._queues.owners
        self._logical = self._state.topics.logical
        self._peers = peers
        self._sends = sends
        self._message_groups = message_groups
        self._items = items
        self._consumers = consumers
        self._holds = holds
        self._send_back = send_back
        self._transactions = transactions

    def around(self, routes: Mapping[int, RequestRoute]) -> Mapping[int, RequestRoute]:
        detach: dict[int, Callable[[Any], Slow | None]] = {  # Any: as in `RequestRoute.detach`
            **dict.fromkeys(SEND_CODES, self._detach_send),
            **dict.fromkeys(PULL_CODES, self._detach_pull),
            **{code: partial(self._detach_query, routes[code].slow) for code in _OFFSET_QUERIES},
            **{
                code: partial(self._detach_plain, routes[code].slow)
                for code in (Code.INVOKE_BROKER_TO_RESET_OFFSET, Code.PEEK_MESSAGE)
            },
            **dict.fromkeys((Code.LOCK_BATCH_MQ, Code.UNLOCK_BATCH_MQ), self._detach_locks),
            Code.HOLD_QUEUES: self._detach_holds,
            Code.POP_MESSAGE: partial(self._detach_pop, routes[Code.POP_MESSAGE]),
            Code.SEND_ATOMIC: partial(self._detach_atomic, routes[Code.SEND_ATOMIC]),
            Code.CONSUMER_SEND_MSG_BACK: self._detach_send_back,
            Code.END_TRANSACTION: self._detach_end,
        }
        return {**routes, **{code: replace(routes[code], detach=each) for code, each in detach.items()}}

    def _detach_send(self, request: TypedRequest[SendHeader]) -> Slow | None:
        if request.header.key_owner:
            return self._message_groups.forward
        return self._sends.accept if self._queues.is_logical(request.header.topic) else None

    def _detach_pull(self, request: TypedRequest[PullHeader]) -> Slow | None:
        return self._items.pull if request.header.lo is False and request.header.topic in self._logical else None

    def _detach_query(self, handler: Slow | None, request: Request) -> Slow | None:
        return self._detach_plain(self._items.query if request.ext.get("lo") == "false" else handler, request)

    def _detach_plain(self, handler: Slow | None, request: Request) -> Slow | None:
        return handler if request.ext.get("topic") in self._logical else None

    # --- hot requests that must wait first

    def _detach_pop(self, route: RequestRoute, request: TypedRequest[PopHeader]) -> Slow | None:
        if self._state.settings.feature_level >= LEVEL_5 or not self._queues.is_logical(request.header.topic):
            return None
        return partial(self._first_pop, route)

    async def _first_pop(self, route: RequestRoute, request: Request) -> bytes | None:
        await self._peers.raise_level(LEVEL_5, "pop on logical queues")
        return _serve_hot(route, request)

    def _detach_atomic(self, route: RequestRoute, request: TypedRequest[AtomicHeader]) -> Slow | None:
        try:
            named = {(each.topic, each.queue) for each in decode_atomic(request.body)} if self._logical else set()
        except ProtocolError:
            return None  # its handler rejects it
        moved = [
            (name, number)
            for name, number in sorted(named)
            if (topic := self._logical.get(name)) is not None and self._queues.chained(topic, number) is None
        ]
        return partial(self._atomic_after_move, route, moved) if moved else None

    async def _atomic_after_move(
        self, route: RequestRoute, moved: list[tuple[str, int]], request: Request
    ) -> bytes | None:
        """Serve the send after a read barrier. A rejection redirects the producer, so a deposed leader must not issue
        it.
        """
        for name, number in moved:
            await self._owners.after_handover(name, number)
        await self._replicator.barrier()
        return _serve_hot(route, request)

    # --- locks and holds

    def _detach_locks(self, request: Request) -> Slow | None:
        return self._locks if _LOGICAL_NAME in request.command.body else None

    async def _locks(self, request: Request) -> bytes:
        """Lock or unlock each queue at its owner.

        If any owner fails, the whole request fails, because a client treats a queue missing from the response as lost.
        """
        body, owners = LockRequest.from_json(request.command.body), self._owners
        here: list[MQ] = []
        away: dict[tuple[str, str], list[MQ]] = {}
        for mq in body.mqSet:
            owner = await self._other_owner(request, mq) if len(body.mqSet) <= LOCKS_MAX else None
            if owner is None:
                here.append(mq)
            else:
                away.setdefault((mq.topic, owner), []).append(mq)
        locking = request.command.code == Code.LOCK_BATCH_MQ
        owned = await self._consumers.change_locks(structs.replace(body, mqSet=here), locking=locking)
        for (name, owner), queues in away.items():
            part = structs.replace(request.command, body=structs.replace(body, mqSet=queues).to_json())
            response = succeeded(await owners.forward(part, request.reply.peer, name, owner))
            owned += LockResponse.from_json(response.body).lockOKMQSet
        return request.success(body=LockResponse(lockOKMQSet=owned).to_json())

    async def _other_owner(self, request: Request, mq: MQ) -> str | None:
        """Return the replica group to ask about a queue, or None for this one."""
        topic = await self._owners.after_handover(mq.topic, mq.queueId) if mq.brokerName == LOGICAL_GROUP else None
        if topic is None or mq.queueId in topic.mapping.owned:
            return None
        return await self._owners.next_owner(topic, mq.queueId, shortcut="hops" not in request.ext)

    def _detach_holds(self, request: Request) -> Slow | None:
        return self._change_holds if _LOGICAL_NAME in request.command.body else None

    async def _change_holds(self, request: Request) -> bytes:
        """Change each hold at its queue's owner. The queues of an owner that fails get no result, and are retried."""
        body = read_request(request.command.body)
        here: list[HoldChange] = []
        away: dict[tuple[str, str], list[HoldChange]] = {}
        for change in body.changes:
            with suppress(Refused):
                if (owner := await self._other_owner(request, change.mq)) is None:
                    here.append(change)
                else:
                    away.setdefault((change.mq.topic, owner), []).append(change)
        results = await self._holds.change(structs.replace(body, changes=here), request) if here else []
        for (name, owner), changes in away.items():
            part = structs.replace(request.command, body=structs.replace(body, changes=changes).to_json())
            with suppress(Refused):
                response = await self._owners.forward(part, request.reply.peer, name, owner)
                if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                    results += [HoldResult(mq=change.mq, status="missing") for change in changes]
                else:
                    results += HoldResponse.from_json(succeeded(response).body).results
        return request.success(body=HoldResponse(results=results).to_json())

    # --- requests that give a log position

    def _detach_send_back(self, request: Request) -> Slow | None:
        topic = request.ext.get("originTopic")
        if topic:
            return self._take_back if topic in self._logical else None
        members = self._clients.consumer_group(request.ext.get("group", "")) if self._logical else None
        ambiguous = members is not None and not self._logical.keys().isdisjoint(members.subscriptions())
        return self._take_back if ambiguous else None

    async def _take_back(self, request: Request) -> bytes | None:
        """Serve a send-back, using the message id to determine which replica group's log the position refers to."""
        header = SendBackHeader.from_ext(request.ext)
        if not header.origin_topic:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"consumer group {header.group} reads logical queues, where a log position alone is ambiguous: "
                "pass originTopic and originMsgId",
            )
        self._access.require(request, SUB, header.origin_topic)
        if header.handle and header.delay_level < 0 and header.handle_topic == header.origin_topic:
            try:
                await self._send_back.take_popped(request, header)
                return None
            except QueueElsewhere:
                # An owner of release 0.3 forwards the request to the replica group that stores the message.
                if "hops" not in request.ext or not await self._send_back.has(header):
                    raise
        if await self._send_back.has(header):
            self._admission.ensure_group(header.group)
            return await self._send_back.take(request, header)
        gone = f"message {header.origin_msg_id} is no longer stored"
        return await self._at_others(request, [header.origin_topic], gone)

    def _detach_end(self, request: Request) -> Slow | None:
        topic = request.ext.get("topic")
        return self._end_transaction if (topic in self._logical if topic else self._logical) else None

    async def _end_transaction(self, request: Request) -> bytes | None:
        """End a transaction in the replica group that has its half message. Older clients omit the topic."""
        header, forwarded = EndTransactionHeader.from_ext(request.ext), "hops" in request.ext
        if not header.commit_or_rollback or await self._has_half(header, forwarded=forwarded):
            return await self._transactions.end(request)
        topics = []
        for topic in [header.topic] if header.topic else sorted(self._logical):
            with suppress(Refused):
                self._access.require(request, PUB, topic)
                topics.append(topic)
        gone = f"half message {header.msg_id} was not found in any topic that you may send to"
        return await self._at_others(request, topics, gone)

    async def _has_half(self, header: EndTransactionHeader, *, forwarded: bool) -> bool:
        if header.from_transaction_check:
            return not forwarded
        await self._admission.settle()
        topic, ids = await self._transactions.identify(header.commit_log_offset)
        if not ids or header.topic not in ("", topic):
            return False
        named = {header.msg_id, header.transaction_id} - {""}
        return not named.isdisjoint(ids) if named else not (topic in self._logical or forwarded)

    async def _at_others(self, request: Request, topics: list[str], gone: str) -> bytes:
        """Forward the request to these topics' other replica groups, and relay the first successful response."""
        refusal = Refused(ResponseCode.NO_MESSAGE, gone, Reason.MESSAGE_GONE.ext)
        for topic in topics if "hops" not in request.ext else ():
            named = structs.replace(request.command, ext={**request.ext, "topic": topic})
            asked = {self._config.broker_name}
            for max_age_s in (ROUTE_S, 0.0):  # the cached route may lack a replica group that has just returned
                if not max_age_s and (down := await self._owners.down(topic)):
                    why = f"replica group {down[0]}, which holds part of topic {topic}, is down"
                    refusal = Refused(ResponseCode.SERVICE_NOT_AVAILABLE, why)
                route = await self._owners.route(topic, max_age_s)
                for group in sorted({data.brokerName for data in route.brokerDatas} - asked):
                    asked.add(group)
                    try:
                        response = await self._owners.forward(named, request.reply.peer, topic, group)
                        return request.relay(succeeded(response))
                    except Refused as error:
                        if error.ext == Reason.ALREADY_ENDED.ext:
                            raise
                        refusal = refusal if error.code == ResponseCode.NO_MESSAGE else error
        raise refusal


def _serve_hot(route: RequestRoute, request: Request) -> bytes | None:
    assert route.hot is not None
    assert route.decode is not None
    return route.hot(route.decode(encode(request.command)[4:]), request.reply)
