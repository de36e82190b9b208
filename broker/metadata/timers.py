"""The timer in the log: how far its queues are delivered, which messages were cancelled. A function of ops 24 and 25.

A timed message is a record of the timer topic; its place there is its name here. Op 24 comes in the entry of the
messages that it says are delivered (or moved on), so nothing is delivered twice or skipped, whoever leads next.

Memory: one small tuple per queue of the timer topic, whatever number of messages waits there; for a cancelled message
its place, until the timer comes by (`CANCELLED_MAX` at most: recalls are refused beyond).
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
    """One queue of the timer topic is done with everything below `start`, and above it with what was due up to here."""

    code: ClassVar[int] = 24
    queue: QueueNumber
    start: Natural
    due_ms: Natural
    """Of the messages from `start` on, those at or below (due, offset) are done."""
    offset: Natural
    skipped: tuple[Natural, ...] = ()
    """Offsets among them that had been cancelled: nothing more needs to be known of these."""


class TimerCancel(Encodable, frozen=True):
    """Cancels a timed message: it is not delivered."""

    code: ClassVar[int] = 25
    queue: QueueNumber
    offset: Natural


class QueueDone(NamedTuple):
    """What of one queue is done: all below `start`; above it, what sorts at or below (due, offset)."""

    start: int
    due_ms: int
    offset: int


NOTHING_DONE: Final = QueueDone(0, 0, 0)


class Timers:
    """Queue → how far it is; (queue, offset) of what was cancelled. The leader's view passes overlays in."""

    __slots__ = ("cancelled", "queues")

    def __init__(
        self,
        queues: MutableMapping[int, QueueDone] | None = None,
        cancelled: MutableMapping[tuple[int, int], bool] | None = None,
    ) -> None:
        self.queues: MutableMapping[int, QueueDone] = {} if queues is None else queues
        self.cancelled: MutableMapping[tuple[int, int], bool] = {} if cancelled is None else cancelled

    def apply(self, op: TimerDone | TimerCancel) -> None:
        """Change the tables as `op` says."""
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
        """Will this message still be delivered?"""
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
