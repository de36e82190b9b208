"""Queries the other members of the replica group, and raises its feature level when all of them know it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import trio

from broker.features.feature import Feature, ReplicaContext
from broker.metadata import ops
from broker.server.request import Refused
from trimq.errors import TrimqError
from trimq.wire.body.group import Hello
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

if TYPE_CHECKING:
    pass

__all__ = ["Peers"]

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 2.0
_WORD_OF_LEVEL = {2: "accounts", 3: "level-3", 4: "level-4", 5: "level-5", 6: "level-6"}
"""How a broker says in HELLO that it knows a feature level."""


class Peers(Feature):
    """Asks the other members of the replica group about themselves."""

    def __init__(self, replica: ReplicaContext, invoke: Callable[[str, Command], Awaitable[Command]]) -> None:
        super().__init__(replica)
        self._invoke = invoke

    async def raise_level(self, level: int, brings: str) -> None:
        """Let the leader write the ops of a feature level. Raises `Refused` unless every member knows them."""
        if self._admission.view.tables.settings.feature_level >= level:
            return
        members = self._replicator.replicas
        for node, address in (*members.voters, *members.learners):
            if node == self._replicator.node_id:
                continue
            response = await self.hello(address)
            if response is None or _WORD_OF_LEVEL[level] not in Hello.from_json(response.body).features:
                raise Refused(
                    ResponseCode.SYSTEM_ERROR,
                    f"{node} ({address or 'of unknown address'}) is down or of a version without {brings}:"
                    " start it, or upgrade it, first",
                )
        await self._admission.apply([ops.FeatureLevel(level)])

    async def hello(self, address: str) -> Command | None:
        """A member's answer to HELLO; None when it gives none."""
        if not address:
            return None
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            try:
                response = await self._invoke(address, Command(code=RequestCode.HELLO))
                return response if response.code == ResponseCode.SUCCESS else None
            except TrimqError as error:
                log.debug("no answer", extra={"address": address, "error": str(error)})
        return None
