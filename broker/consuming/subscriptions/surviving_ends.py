"""Where the queues ended when the log lost its tail, for as long as consumers are expected back.

The broker cannot tell a consumer whose subscription was lost too from a new one. So meanwhile every consumer group
without an offset starts no later than there. No wall clock is involved: the log has the position of the first loss,
until one leader has waited long enough (`broker.consuming.position.lost_tail`).
"""

from __future__ import annotations

import logging
from itertools import chain

from broker.hooks import Component, on_term_end
from broker.log.admission import Admission
from broker.metadata.ops import Op
from broker.metadata.row_kinds import EPOCHS, RECOVERED_TO
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from broker.topics.queue import Queue

__all__ = ["SurvivingEnds"]

log = logging.getLogger(__name__)


class SurvivingEnds(Component):
    def __init__(self, admission: Admission, store: MessageStore) -> None:
        self._admission = admission
        self._store = store
        self.losses: dict[int, dict[int, int]] = {}
        """By the log's position at each loss, the ends of the physical queues. Empty unless this replica leads.

        A queue that is not listed was empty or absent, or has not been looked up yet.
        """
        self.is_looking_up = False

    def begin_term(self, lost_at: int | None) -> list[Op]:
        """Return the first ops of a term. `lost_at` is the log's position, if the term begins with a loss."""
        view = self._admission.view
        if first := view.tables.rows.single(RECOVERED_TO):
            later = [position for _, position, _ in view.tables.rows.single(EPOCHS) or () if position > first]
            self.losses.update({position: {} for position in (first, *later)})
            self.is_looking_up = True
        if lost_at is None:
            return []
        keys = chain.from_iterable(topic.keys() for topic in view.tables.topics.all())
        self.losses[max(1, lost_at)] = {key: end for key in keys if (end := view.next_offset(key))}
        return [] if first else [RECOVERED_TO.put(max(1, lost_at))]

    async def look_up(self) -> None:
        """Find the ends at the losses of earlier terms."""
        for position, ends in [each for each in self.losses.items() if not each[1]]:
            async for topic in Sliced(self._admission.state.topics.all(), 64):
                async for key in Sliced(topic.keys(), 16):
                    try:
                        if end := await self._store.queues.offset_at_position(key, position):
                            ends[key] = end
                    except (LookupError, OSError, StoreError) as error:
                        facts = {"topic": topic.name, "error": str(error)}
                        log.warning("cannot find where a queue ended", extra=facts)
        self.is_looking_up = False

    def of(self, queue: Queue) -> list[int]:
        """Return a queue's end at each loss, or at its arrival since. An unknown one is too low."""
        (first, end), tail = queue.bounds(), queue.tail
        return [max(first, end - (tail.bounds()[1] - ends.get(tail.key, 0))) for ends in self.losses.values()]

    def latest_start(self, queue: Queue) -> int:
        """Return the latest offset at which a group may start. Without a recent loss, that is the queue's end."""
        return min(self.of(queue)) if self.losses else queue.bounds()[1]

    async def forget(self) -> None:
        """Stop expecting consumers back. Raises the errors of `Admission.apply`."""
        await self._admission.apply([RECOVERED_TO.put(0)])
        self.losses.clear()

    @on_term_end
    def end_term(self) -> None:
        self.losses.clear()
        self.is_looking_up = False
