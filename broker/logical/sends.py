"""Sends to logical queues (RocketMQ's static topics), with deduplication across a move.

trimq's producer specifies the generation of the mapping item that may store its send, and a replica group stores it
only in that item. If the item is sealed, the group either responds with the copy that it has stored, or reports that it
has none and names the new owner (NOT_LEADER_FOR_QUEUE). Only then does the producer switch to the new owner.

Other clients specify no generation. Their sends are forwarded to the owner, which for `DUPLICATE_WINDOW_MS` after a
move first checks with the previous owner whether a send is a duplicate.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio
from msgspec.structs import replace

from broker.config import BrokerConfig
from broker.hooks import Component, on_connection_closed
from broker.log.admission import Admission
from broker.log.requests import Response
from broker.logical.send_order import SendOrder
from broker.logical.transit import TransitForwarder
from broker.metadata.queue_mapping import Chain
from broker.metadata.topics import LogicalTopic
from broker.producing.pipeline import is_deferred
from broker.producing.send import SendProcessor
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request, TypedRequest
from broker.server.routes import Slow
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.message.names import OUTBOX_GROUP, TRANSIT_TOPIC
from trimq.remoting.server import Connection, ReplyTo
from trimq.wire.codes import STORED_CODES, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import LogicalHeader
from trimq.wire.headers.send import SendHeader
from trimq.wire.reasons import Reason

__all__ = ["LogicalSends"]


DUPLICATE_WINDOW_MS = 10_000
"""RocketMQ's clients retry a send within this time or not at all."""
OTHERS_S = 0.5
"""How long a repeated send waits for the replica groups that are not known to have owned its queue."""

_NOT_HERE = (ResponseCode.NOT_LEADER_FOR_QUEUE, ResponseCode.OUT_OF_SEQUENCE, ResponseCode.TOPIC_NOT_EXIST)
"""The response codes of a replica group that has not stored a send and never will."""


@dataclass(slots=True, eq=False)
class _RelayedReply:
    """The `ReplyTo` for a client whose send was forwarded by another replica group."""

    relay: ReplyTo
    peer: str
    local: str

    @property
    def closed(self) -> bool:
        return self.relay.closed

    @property
    def lost(self) -> bool:
        return self.relay.closed  # the forwarding group may have crashed before relaying the response

    @property
    def forwarded_by(self) -> str | None:
        """The replica that holds the other group's connection, or None if it is this one."""
        return getattr(self.relay, "forwarded_by", None)

    def send(self, frame: bytes) -> None:
        self.relay.send(frame)


class LogicalSends(Component):
    """Serves one replica's sends to logical queues."""

    start_task: Callable[[Request, Slow], None]
    """The dispatcher's method, assigned later because the dispatcher is created after this feature."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        queues: Queues,
        sends: SendProcessor,
        transit: TransitForwarder,
        access: Access,
    ) -> None:
        self._access = access
        self._config = config
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._queues = queues
        self._owners = self._queues.owners
        self._sends = sends
        self._transit = transit
        self._order = SendOrder()
        self._relays: set[Connection] = set()  # membership only
        """The connections over which other replica groups have forwarded sends."""

    def accept(self, request: Request) -> Awaitable[bytes | None]:
        """Return the work for a send, which the caller must await. Sends are stored in the order of these calls."""
        header = SendHeader.from_ext(request.ext)
        if "origin" in request.ext and isinstance(request.reply, Connection) and not request.reply.closed:
            self._relays.add(request.reply)
        # A send may return to a group that is waiting for its response, so each hop is ordered separately.
        step = f"{request.ext.get('hops')} {request.ext.get('lo')}"
        line = request.ext.get("origin", request.reply.peer), header.topic, header.queue_id, step
        return self._order.join(line, lambda placed: self._send(header, placed, request))

    @on_connection_closed
    def closed(self, connection: Connection) -> None:
        """Record that responses on a closed relay connection may be lost, so that the clients' retries are
        deduplicated.
        """
        if connection in self._relays and (term := self._admission.leader_term.present) is not None:
            term.response_tracker.disconnected(
                lambda to: isinstance(to, _RelayedReply) and to.relay is connection, self._clock.wall_ms()
            )
        self._relays.discard(connection)

    def _is_from_broker(self, request: Request) -> bool:
        """Return whether a request's account may be another replica group's. Without accounts, anyone may be."""
        account, inner = self._access.account_of(request.command), self._config.inner_account
        return account is None or account.admin or (inner is not None and account.name == inner.user)

    async def _send(self, header: SendHeader, placed: trio.Event, request: Request) -> bytes | None:
        logical, queue = LogicalHeader.from_ext(request.ext), header.queue_id
        if header.producer_group == TRANSIT_TOPIC and not self._is_from_broker(request):
            raise Refused(ResponseCode.NO_PERMISSION, f"the producer group {TRANSIT_TOPIC} is reserved for brokers")
        if not logical.lo:
            await self._replicator.barrier()
            self._sends.admit(_typed(request, header), _response(request), duplicate_only=True)
            return None
        if header.pid and logical.generation is None:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL,
                f"topic {header.topic} has logical queues, which this producer does not know: upgrade the "
                "producer and the name servers, or restart the producer if it started before the topic was "
                "created",
                Reason.TOPIC_IS_LOGICAL.ext,
            )
        requested: Chain | None = None
        while True:
            info = await self._owners.after_handover(header.topic, queue)
            chain = info.mapping.owned.get(queue)
            if chain is None and logical.generation is None:
                return request.relay(
                    await self._owners.forward_to_owner(request.command, request.reply.peer, info, queue)
                )
            if chain is None or logical.generation not in (None, chain[-1].generation):
                placed.set()
                await self._replicator.barrier()  # a deposed leader cannot see what its successor has stored
                if await self._owners.topic(info.name) is info:
                    redirect = partial(self._redirect, info, queue)
                    return await self._admit(request, header, redirect, duplicate_only=True)
            elif chain != requested and (self._may_have(chain, header) or _needs_unlisted_owners(chain, header)):
                if (response := await self._ask_former_owners(chain, header, request)) is not None:
                    return request.relay(response)
                requested = chain
            elif not self._transit.prepared and is_deferred(header.properties.encode(errors="replace")):
                await self._transit.prepare()
            else:
                return await self._admit(request, header, partial(self._send, header, placed), duplicate_only=False)

    def _may_have(self, chain: Chain, header: SendHeader) -> list[str]:
        """Return the other replica groups that may already have stored this send."""
        if header.pid and not header.again:
            return []
        since = 0 if header.again else self._clock.wall_ms() - DUPLICATE_WINDOW_MS
        groups = {item.group for item in chain[:-1] if item.size and item.sealed_ms >= since}
        return sorted(groups - {self._config.broker_name})

    async def _ask_former_owners(self, chain: Chain, header: SendHeader, request: Request) -> Command | None:
        """Return the response of a replica group that has stored a send, or that may have and cannot tell."""
        lookup = replace(request.command, ext={**request.ext, "lo": "false", "pf": str(header.ps)})
        groups = self._may_have(chain, header)
        for group in groups:
            response = await self._owners.request(header.topic, group, lookup)
            if response.code not in _NOT_HERE:
                return response
        return await self._ask_others(header.topic, groups, lookup) if _needs_unlisted_owners(chain, header) else None

    async def _ask_others(self, topic: str, asked: list[str], lookup: Command) -> Command | None:
        """Look for a copy in the topic's other replica groups. Most never had the queue, so none may fail the send."""
        copies: list[Command] = []

        async def ask(group: str) -> None:
            with suppress(Refused):
                if (response := await self._owners.request(topic, group, lookup)).code in STORED_CODES:
                    copies.append(response)

        with trio.move_on_after(OTHERS_S):
            routed = {each.brokerName for each in (await self._owners.route(topic)).brokerDatas}
            async with trio.open_nursery() as nursery:
                for group in sorted(routed - {self._config.broker_name, *asked}):
                    nursery.start_soon(ask, group)
        return copies[0] if copies else None

    async def _admit(
        self, request: Request, header: SendHeader, otherwise: Slow, *, duplicate_only: bool
    ) -> bytes | None:
        """Pass the send to the admission, and run `otherwise` if it does not belong in this replica group.

        The admission may find that out immediately or only after a deduplication lookup.
        """
        not_here = _NOT_HERE if duplicate_only else (ResponseCode.NOT_LEADER_FOR_QUEUE,)

        def on_refusal(refusal: Refused) -> bool:
            if refusal.code in not_here:
                self.start_task(request, otherwise)
            return refusal.code in not_here

        response = _response(request)
        response.on_refusal = on_refusal
        try:
            self._sends.admit(_typed(request, header), response, duplicate_only=duplicate_only)
        except Refused as refusal:
            if refusal.code not in not_here or not duplicate_only:
                raise
            return await otherwise(request)
        return None

    async def _redirect(self, info: LogicalTopic, queue: int, request: Request) -> bytes:
        """Redirect trimq's producer, whose send is for a mapping item that is not open here and does not contain it."""
        chain = info.mapping.owned.get(queue)
        owner = chain[-1].group if chain else await self._owners.next_owner(info, queue)
        generation = chain[-1].generation if chain else -1
        return request.respond(
            ResponseCode.NOT_LEADER_FOR_QUEUE,
            f"not stored: queue {queue} of topic {info.name} has moved to {owner}",
            {"home": owner, "generation": str(generation), "refused": request.ext["generation"]},
        )


def _needs_unlisted_owners(chain: Chain, header: SendHeader) -> bool:
    """Return whether an outbox's repeated batch may be in a former owner of which the chain has no messages.

    A drain drops items, and a delayed message is in no item yet. A relay has one batch in flight, whereas the
    repeats of other producers would each wait their turn.
    """
    if not header.again or header.producer_group != OUTBOX_GROUP:
        return False
    return sum(item.size > 0 for item in chain) < chain[-1].generation


def _typed(request: Request, header: SendHeader) -> TypedRequest[SendHeader]:
    return TypedRequest(code=request.command.code, header=header, body=request.command.body)


def _response(request: Request) -> Response:
    response, origin = request.later(), request.ext.get("origin")
    if origin is not None:
        response.reply = _RelayedReply(request.reply, origin, request.reply.local)
    return response
