"""Resending of messages that a broker rejected because the producer's route was stale.

The topic may now have fewer queues, or may have been recreated with the other kind of queues. New messages for it are
held while the route is refreshed and the messages for the removed queues are rejected. All of them are then placed by
the new route in their original order, so no message overtakes an earlier one with the same key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import anyio
import anyio.abc

from trimq.client.batcher import Slot
from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.partitioner import ROUTE_WAIT_S, Partitioner, Partitioners
from trimq.client.requests import BrokerApi
from trimq.client.timing import Backoff
from trimq.errors import Denied, TrimqError
from trimq.wire.reasons import Reason

__all__ = ["Rerouter"]

DRAIN_POLL_S = 0.01
REFRESH_S = 0.3
"""How long a refusal by a read-only replica group may hold up the sends to the others."""


@dataclass(slots=True)
class Hold:
    """The messages of one topic that wait for its new route."""

    slots: list[Slot] = field(default_factory=list)
    refusals: dict[Queue, TrimqError] = field(default_factory=dict)


class Rerouter:
    """A producer's messages that wait for a new route. They are in no accumulator, and are not stored yet."""

    def __init__(
        self,
        instance: Instance,
        partitioners: Partitioners,
        tasks: anyio.abc.TaskGroup,
        *,
        busy_queues: Callable[[], Iterable[Queue]],
        not_entered: Callable[[], Iterable[Slot]],
        put: Callable[[Slot], None],
    ) -> None:
        """`busy_queues` lists the queues with messages in an accumulator, and `not_entered` the messages that wait for
        capacity. `put` returns a message to its accumulator.
        """
        self.held: dict[str, Hold] = {}
        self._instance = instance
        self._partitioners = partitioners
        self._tasks = tasks
        self._busy_queues = busy_queues
        self._not_entered = not_entered
        self._put = put

    def slots(self) -> Iterator[Slot]:
        """Return all held messages."""
        return (slot for hold in self.held.values() for slot in hold.slots)

    def refused(self, slots: Sequence[Slot], error: TrimqError) -> None:
        """Hold messages whose queue does not exist. Fail those whose queue was chosen explicitly."""
        for slot in slots:
            if slot.explicit:
                slot.settle(error)
            else:
                hold = self._hold(slot.queue.topic)
                hold.slots.append(slot)
                hold.refusals[slot.queue] = error

    def route_changed(self, topic: str) -> None:
        """Switch to a new route. If the kind of queues has changed, hold new messages until those in flight return."""
        before = self._partitioners.known.get(topic)
        self._partitioners.route_changed(topic)
        if before is not None and before.logical != self._partitioners.known[topic].logical:
            self._hold(topic)

    def _hold(self, topic: str) -> Hold:
        if topic not in self.held:
            self.held[topic] = Hold()
            self._tasks.start_soon(self._reroute, topic, self.held[topic])
        return self.held[topic]

    async def _reroute(self, topic: str, hold: Hold) -> None:
        known, backoff = self._partitioners.known, Backoff(self._instance.rng)
        # The name server may learn of a change later than the client, but of a drain long before it refuses sends.
        is_denied = all(isinstance(error, Denied) for error in hold.refusals.values())
        with anyio.move_on_after(REFRESH_S if is_denied else ROUTE_WAIT_S) as waiting:
            while topic in known and any(queue in known[topic].sorted for queue in hold.refusals):
                await anyio.sleep(backoff.next_s())
                with suppress(TrimqError):
                    if any(error.reason == Reason.NO_SUCH_QUEUE for error in hold.refusals.values()):
                        await BrokerApi(self._instance).recreate_deleted(topic)
                    await self._instance.routes.refresh(topic)
                if is_denied:
                    break
        if waiting.cancelled_caught:
            self._instance.routes.moved(topic)  # a slow name server has more time in the background
        for queue in hold.refusals:
            self._instance.routes.has_left(queue)
        while topic in known and self._has_strays(topic, known[topic]):  # noqa: ASYNC110  (several accumulators)
            await anyio.sleep(DRAIN_POLL_S)
        del self.held[topic]
        if topic in known:  # otherwise the producer is closed
            self._release(topic, known[topic], hold)

    def _has_strays(self, topic: str, partitioner: Partitioner) -> bool:
        return any(queue.topic == topic and not partitioner.has(queue) for queue in self._busy_queues())

    def _release(self, topic: str, partitioner: Partitioner, hold: Hold) -> None:
        held = sorted((slot for slot in hold.slots if slot.outcome is None), key=lambda slot: slot.number)
        for slot in (*held, *(each for each in self._not_entered() if each.queue.topic == topic)):
            if not slot.explicit and not partitioner.has(slot.queue):
                head = slot.bundle[0] if slot.bundle else slot
                placed = slot.message.placed_as or slot.message.message
                slot.queue = partitioner.choose(placed) if slot is head else head.queue
        # Requeue before settling, because settling admits waiting messages, which must not overtake these.
        for slot in held:
            if slot.queue not in hold.refusals:
                self._put(slot)
        for slot in held:
            if slot.queue in hold.refusals:
                slot.settle(hold.refusals[slot.queue])
