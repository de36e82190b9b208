"""Forwards a request for a queue that another replica group owns, so that a stale route does no harm."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from broker.metadata.state import GroupState
from broker.replication.base import Replicator
from broker.server.request import QueueElsewhere, Refused, Request
from broker.topics.owners import Owners
from trimq.remoting.listening import BACKPRESSURE_BYTES
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import PopHeader
from trimq.wire.pop import hide_request, read_popped

__all__ = ["QueueForwarder"]


class QueueForwarder:
    """Forwards requests to a queue's owner. Followers go through their leader, which tracks moves in progress."""

    def __init__(self, broker_name: str, state: GroupState, replicator: Replicator, owners: Owners) -> None:
        self._name = broker_name
        self._replicator = replicator
        self._owners = owners
        self._account_changes = 0
        state.on_accounts.append(self._accounts_changed)

    def _accounts_changed(self) -> None:
        self._account_changes += 1

    async def forward(self, request: Request, queue: QueueElsewhere) -> Command | None:
        """Return the owner's response, or None if the queue has moved here. Raises `Refused` or `NotLeading`."""
        command, peer = replace(request.command, ext={**request.ext, **queue.ext}), request.reply.peer
        account_changes = self._account_changes
        if not self._replicator.proposals.admitting:
            response = await self._owners.forward(command, peer, queue.topic, self._name)
        else:
            topic = await self._owners.after_handover(queue.topic, queue.number)
            if topic.physical(queue.number) is not None:
                return None
            response = await self._owners.forward_to_owner(command, peer, topic, queue.number)
        # The owner may have held the request for a long poll, under the broker's account.
        unread = getattr(request.reply, "closed", False) or getattr(request.reply, "queued", 0) > BACKPRESSURE_BYTES
        if response.body and (unread or account_changes != self._account_changes):
            if command.code == RequestCode.POP_MESSAGE:
                await self._release(PopHeader.from_ext(command.ext), response, peer)
            raise Refused(ResponseCode.SYSTEM_BUSY, "accounts have changed, or earlier responses are unread: try again")
        return response

    async def _release(self, pop: PopHeader, response: Command, peer: str) -> None:
        """Release undelivered messages without using an attempt. On failure, they return after their invisible time."""
        owner, group = str(response.ext["home"]), pop.consumer_group
        with suppress(Refused):
            for each in read_popped(response.ext, response.body, owner, pop.topic, group):
                release = hide_request(group, each.topic, each.handle, 0, release=True)
                await self._owners.forward(release, peer, pop.topic, owner)
