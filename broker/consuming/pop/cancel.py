"""Cancellation of a held pop by its consumer, which no longer has a free handler or is leaving."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from broker.auth.rights import CONSUME
from broker.hooks import Component
from broker.server.routes import Needs, route
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pop import CancelPopHeader

if TYPE_CHECKING:
    from broker.consuming.long_poll import HeldRequests
    from broker.consuming.pop.responses import PopResponses
    from broker.server.request import Request

__all__ = ["PopCancelling"]


class PopCancelling(Component):
    """Serves cancellations. One may overtake a pop that is being read from disk, so consumers repeat it."""

    def __init__(self, tables: Sequence[HeldRequests[Any]], responses: PopResponses) -> None:  # Any: kinds of pops
        self._tables = tables
        self._responses = responses

    @route(RequestCode.CANCEL_POP, pool="client", needs=Needs.ADMITTING, right=CONSUME)
    async def cancel(self, request: Request) -> bytes:
        """Send an empty response to the held pop with this id, if there is one."""
        header = CancelPopHeader.from_ext(request.ext)
        for table in self._tables if header.poller else ():
            for wait in table.waiting((header.consumer_group, header.topic)):
                if wait.poller == header.poller:
                    table.release(wait)
                    wait.reply.send(self._responses.empty(wait, ResponseCode.POLLING_TIMEOUT, "cancelled"))
        return request.success()
