"""The timer's state: the delivery progress of its queues, and cancelled messages. Derived from ops 24 and 25.

A timed message is a record of the timer topic, and is identified by its queue and offset there. Op 24 is in the same
entry as the messages that it marks as delivered (or moved on), so nothing is delivered twice or skipped after a
failover.

Memory use is one small tuple per queue of the timer topic, however many messages are waiting. A cancelled message's
queue and offset are kept until the timer reaches it. Beyond `CANCELLED_MAX` of those, recalls are rejected.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import Any, ClassVar, Final, NamedTuple

from broker.metadata.op_fields import (
    Encodable,
    Natural,
    QueueNumber,
)

__all__ = ["CANCELLED_MAX", "NOTHING_DONE", "QueueDone", "TimerCancel", "TimerDone", "Timers"]

CANCELLED_MAX: Final = 1_000_000


class TimerDone(Encodable, frozen=True):
    """Record the progress of one timer queue: everything below `start` is done, and above it everything due so far."""

    code: ClassVar[int] = 24
    queue: QueueNumber
    start: Natural
    due_ms: Natural
    """From `start` on, the messages that sort at or below (`due_ms`, `offset`) are done."""
    offset: Natural
    skipped: tuple[Natural, ...] = ()
    """The offsets among them that were cancelled. Their cancellations can now be dropped."""


class TimerCancel(Encodable, frozen=True):
    """Cancel a timed message, so that it is not delivered."""

    code: ClassVar[int] = 25
    queue: QueueNumber
    offset: Natural


class QueueDone(NamedTuple):
    """The progress of one queue. Everything below `start` is done, as is what sorts at or below (due, offset)."""

    start: int
    due_ms: int
    offset: int


NOTHING_DONE: Final = QueueDone(0, 0, 0)


class Timers:
    """The progress of each queue, and (queue, offset) of cancelled messages. The leader's view passes in overlays."""

    __slots__ = ("cancelled", "queues")

    def __init__(
        self,
        queues: MutableMapping[int, QueueDone] | None = None,
        cancelled: MutableMapping[tuple[int, int], bool] | None = None,
    ) -> None:
        self.queues: MutableMapping[int, QueueDone] = {} if queues is None else queues
        self.cancelled: MutableMapping[tuple[int, int], bool] = {} if cancelled is None else cancelled

    def apply(self, op: TimerDone | TimerCancel) -> None:
        if isinstance(op, TimerCancel):
            self.cancelled[op.queue, op.offset] = True
            return
        self.queues[op.queue] = QueueDone(op.start, op.due_ms, op.offset)
        for offset in op.skipped:
            if (op.queue, offset) in self.cancelled:
                del self.cancelled[op.queue, offset]

    def done(self, queue: int) -> QueueDone:
        return self.queues.get(queue, NOTHING_DONE)

    def waits(self, queue: int, due_ms: int, offset: int) -> bool:
        """Return whether this message is still to be delivered."""
        done = self.done(queue)
        if offset < done.start or (due_ms, offset) <= (done.due_ms, done.offset):
            return False
        return (queue, offset) not in self.cancelled

    def flat(self) -> dict[str, Any]:
        return {"queues": dict(self.queues), "cancelled": list(self.cancelled)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "queues": [[queue, *done] for queue, done in flat["queues"].items()],
            "cancelled": flat["cancelled"],
        }

    def restore(self, data: Mapping[str, Any]) -> None:
        self.queues.clear()
        self.cancelled.clear()
        for queue, *done in data["queues"]:
            self.queues[queue] = QueueDone(*done)
        for queue, offset in data["cancelled"]:
            self.cancelled[queue, offset] = True
