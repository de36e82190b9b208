"""FIFO message groups across replica groups: forwarding a send to the owner of its key, and retiring the old rule.

`broker.topics.keys` chooses the queue. If it is in another replica group, the gRPC server names that group in the send
(`keyOwner`), and the leader forwards the send there.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from typing import Final

import trio
from msgspec.structs import replace

from broker.config import BrokerConfig
from broker.consuming.backlog.lag import Backlog
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.logical.send_order import SendOrder
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.replication.replicator import RaftReplicator
from broker.server.request import Request
from broker.slices import Sliced
from broker.topics.keys import adopt_key_rule, may_adopt_key_rule
from broker.topics.resolver import Queues
from trimq.message import names
from trimq.wire.body.group import KEY_RULE
from trimq.wire.headers.lite import PAYER
from trimq.wire.headers.send import SendHeader
from trimq.wire.signature import ACCESS_KEY

__all__ = ["MessageGroups"]

log = logging.getLogger(__name__)

IDLE_S: Final = 10.0
"""A topic adopts the new key rule once it has received no message for this long and is fully consumed."""


class MessageGroups(Component):
    """Forwards one replica's FIFO sends, and migrates topics to the new key rule."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        queues: Queues,
        peers: Peers,
        backlog: Backlog,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._queues = queues
        self._peers = peers
        self._backlog = backlog
        self._order = SendOrder()

    def forward(self, request: Request) -> Awaitable[bytes | None]:
        """Return the work for a send with `keyOwner`, which the caller must await.

        A client's sends to one queue stay in order.
        """
        header = SendHeader.from_ext(request.ext)
        line = request.reply.peer, header.topic, header.key_owner, header.queue_id
        return self._order.join(line, lambda _: self._forward(request, header))

    async def _forward(self, request: Request, header: SendHeader) -> bytes:
        owners = self._queues.owners
        ext = {name: value for name, value in request.ext.items() if name not in ("keyOwner", PAYER)}
        if self._config.inner_account and (account := request.ext.get(ACCESS_KEY)):  # it is signed again, by that one
            ext[PAYER] = account
        send = replace(request.command, ext=ext)
        # A topic that this send will create has no route yet, but the template topic's route has the same addresses.
        has_template = any(
            each.brokerName == header.key_owner for each in (await owners.route(names.DEFAULT_TOPIC)).brokerDatas
        )
        routed_by = names.DEFAULT_TOPIC if has_template else header.topic
        return request.relay(await owners.forward(send, request.reply.peer, routed_by, header.key_owner))

    @leader_task
    async def run_term(self) -> None:
        """Switch each topic from the old rule to the new one as soon as that cannot reorder any key."""
        ends: dict[int, int] = {}
        while topics := [topic async for topic in Sliced(self._state.topics.all()) if self._may_adopt(topic)]:
            await trio.sleep(IDLE_S)
            before, ends = ends, {topic.tid: self._stored(topic) for topic in topics}
            idle = [topic for topic in topics if before.get(topic.tid) == ends[topic.tid]]
            for topic in idle if idle and await self._members_know_rule() else ():
                spans = [(queue, *queue.bounds()) for queue in self._queues.served(topic)]
                unprocessed = await self._backlog.unprocessed(topic, spans)
                if not unprocessed.messages and self._stored(topic) == ends[topic.tid]:
                    await self._admission.apply([adopt_key_rule(topic)])
                    log.info("message groups are now distributed over all replica groups", extra={"topic": topic.name})

    def _may_adopt(self, topic: Topic) -> bool:
        config = self._config
        users = names.is_users_topic(topic.name, config.cluster_name, config.broker_name)
        return users and may_adopt_key_rule(self._admission.view.tables, topic)

    def _stored(self, topic: Topic) -> int:
        return sum(map(self._admission.view.next_offset, topic.keys()))

    async def _members_know_rule(self) -> bool:
        """Return whether all replicas support the new rule. Each routes for its own clients, so all must switch at
        once.
        """
        return not await self._peers.lacking(KEY_RULE)
