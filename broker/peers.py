"""Queries the other replicas of the replica group, and raises its feature level once all of them support it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from broker.feature import Feature, ReplicaContext
from broker.metadata import ops
from broker.server.request import Refused
from trimq.errors import TrimqError
from trimq.wire.body.group import Hello
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Peers"]

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 2.0
_FEATURE_OF_LEVEL = {2: "accounts", 3: "level-3", 4: "level-4", 5: "level-5", 6: "level-6"}
"""The HELLO feature by which a broker declares support for each feature level."""


class Peers(Feature):
    """Queries the capabilities of the other replicas in the replica group."""

    def __init__(self, replica: ReplicaContext, invoke: Callable[[str, Command], Awaitable[Command]]) -> None:
        super().__init__(replica)
        self._invoke = invoke

    async def raise_level(self, level: int, brings: str) -> None:
        """Allow the leader to write the ops of a feature level. Raises `Refused` unless every replica supports them."""
        if self._admission.view.tables.settings.feature_level >= level:
            return
        members = self._replicator.replicas
        for node, address in (*members.voters, *members.learners):
            if node == self._replicator.node_id:
                continue
            response = await self.hello(address)
            if response is None or _FEATURE_OF_LEVEL[level] not in Hello.from_json(response.body).features:
                raise Refused(
                    ResponseCode.SYSTEM_ERROR,
                    f"{node} ({address or 'address unknown'}) is down or runs a version without {brings}: start "
                    "or upgrade it first",
                )
        await self._admission.apply([ops.FeatureLevel(level)])

    async def hello(self, address: str) -> Command | None:
        """Return a replica's response to HELLO, or None if the request fails."""
        if not address:
            return None
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            try:
                response = await self._invoke(address, Command(code=RequestCode.HELLO))
                return response if response.code == ResponseCode.SUCCESS else None
            except TrimqError as error:
                log.debug("no response", extra={"address": address, "error": str(error)})
        return None
