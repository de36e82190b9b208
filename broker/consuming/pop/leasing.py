"""Leases the messages that were selected for a pop of any kind, and responds once that is committed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from broker.consuming.cursor import Change, Cursors
from broker.consuming.pop.responses import TYPES, PopResponses
from broker.log.requests import Response
from broker.metadata.leases import Lease, LeaseState

if TYPE_CHECKING:
    from broker.consuming.pop.selector import Part
    from broker.consuming.pop.waits import PopWait
    from broker.server.metrics import Counters

__all__ = ["Leasing"]


class Leasing:
    """Turns selected messages into a delivery."""

    def __init__(self, cursors: Cursors, responses: PopResponses, counters: Counters) -> None:
        self._cursors = cursors
        self._responses = responses
        self._counters = counters

    def lease(self, wait: PopWait, parts: Sequence[Part], rest: int) -> None:
        """Log the parts. If they have no message, no response is sent. Raises the errors of `Admission.put_ops`."""
        now, change = self._cursors.log_time(), Change()
        pop_ms = max(now, *(part.cursor.earliest_pop_ms(part.returned) for part in parts))
        state = LeaseState.FETCHED if wait.reports_starts else LeaseState.STARTED
        request = wait.attempt if wait.ordered else ""
        lease = Lease(state, pop_ms, now + wait.invisible_ms, ordered=wait.ordered, request=request)
        found, responses = [part for part in parts if part.offsets], []
        if found:
            frame = self._responses.found(wait, found, rest, pop_ms)
            responses.append(Response(wait.reply, wait.opaque, TYPES[wait.serialize], ok_frame=frame))
        for part in parts:
            part.lease(change, lease)
        self._cursors.write(change, responses)
        if count := sum(len(part.offsets) for part in found):
            self._counters.pop_messages += count
            self._counters.gave(count, sum(part.size for part in found), wait.topic, wait.group)
