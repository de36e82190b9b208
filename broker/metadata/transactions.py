"""Transactions in the log: half messages that are undecided, and those that ended lately. A function of ops 16 to 18.

A half message is a record of the half topic; what the log says *about* it are these ops. Op 16 comes in the entry of
the half itself, op 17 in the entry of the visible message (commit), of the given-up copy, or alone (rollback). So a
transaction is decided exactly when one entry is committed, and no entry decides half of it. Halves are named by their
offset in the half queue, which is what clients name them by, too.

`open` holds what is undecided, oldest first. `ended` remembers the newest decisions, so that an END_TRANSACTION that is
repeated after a lost answer or a failover gets the first one's answer, and a contradicting one is told so. Memory:
about 200 bytes for each open half message (`OPEN_MAX` at most: senders are refused beyond), and `ENDED_MAX` decisions.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, MutableMapping, Sequence
from enum import IntEnum
from itertools import takewhile
from typing import Any, ClassVar, Final, cast

from msgspec import Struct
from msgspec.structs import astuple, replace

from broker.metadata.op_fields import (
    Encodable,
    Natural,
    NaturalOrNone,
    QueueNumber,
)
from broker.metadata.snapshot_encoding import Rows

__all__ = ["ENDED_MAX", "OPEN_MAX", "End", "Ended", "Half", "HalfChecked", "HalfEnd", "OpenHalf", "Transactions"]

OPEN_MAX: Final = 1_000_000
ENDED_MAX: Final = 65_536


class End(IntEnum):
    """How a half message ended. The first two are RocketMQ's transaction bits."""

    COMMIT = 8
    ROLLBACK = 12
    GIVEN_UP = 0
    """Nobody could say: it lies in TRANS_CHECK_MAX_TIME_TOPIC."""


class Half(Encodable, frozen=True):
    """A half message begins to wait for its end."""

    code: ClassVar[int] = 16
    offset: Natural
    """In the half queue."""
    position: Natural
    immunity_ms: Natural
    """Nobody asks for its state before this age; 0: the broker's `transactionTimeOut`."""


class HalfEnd(Encodable, frozen=True):
    """A half message is decided. The last three say where the message that came of it lies (-1: none did)."""

    code: ClassVar[int] = 17
    offset: Natural
    end: End
    queue: QueueNumber = 0
    queue_offset: NaturalOrNone = -1
    position: NaturalOrNone = -1


class HalfChecked(Encodable, frozen=True):
    """Producers are asked about these half messages now; each has been asked once more."""

    code: ClassVar[int] = 18
    offsets: Sequence[Natural]


class OpenHalf(Struct, frozen=True, gc=False):
    """An undecided half message. Untracked, so that a million of them do not lengthen a garbage collection."""

    position: int
    begun_ms: int
    """Log time of its entry."""
    immunity_ms: int
    checks: int = 0
    checked_ms: int = 0
    """Log time of the newest check."""


class Ended(Struct, frozen=True, gc=False):
    """A decided one, and where the message lies that came of it (offset -1: none)."""

    end: End
    queue: int
    queue_offset: int
    position: int


class Transactions:
    """Half queue offset → what is known. The leader's view passes overlays in; only the applied table forgets."""

    __slots__ = ("_forgets", "ended", "open")

    def __init__(
        self, open: MutableMapping[int, OpenHalf] | None = None, ended: MutableMapping[int, Ended] | None = None
    ) -> None:
        self._forgets = ended is None
        self.open: MutableMapping[int, OpenHalf] = {} if open is None else open
        self.ended: MutableMapping[int, Ended] = OrderedDict() if ended is None else ended
        """Not a dict, whose first key takes longer to find with every key that is removed before it."""

    def apply(self, op: Half | HalfEnd | HalfChecked, log_time: int) -> None:
        """Change the table as `op` says."""
        match op:
            case Half():
                self.open[op.offset] = OpenHalf(op.position, log_time, op.immunity_ms)
            case HalfEnd():
                if op.offset in self.open:
                    del self.open[op.offset]
                self.ended[op.offset] = Ended(op.end, op.queue, op.queue_offset, op.position)
                if self._forgets and len(self.ended) > ENDED_MAX:
                    del self.ended[next(iter(self.ended))]
            case HalfChecked(offsets=offsets):
                for offset in offsets:
                    half = self.open.get(offset)
                    if half is not None:
                        self.open[offset] = replace(half, checks=half.checks + 1, checked_ms=log_time)

    def opened_after(self, offset: int) -> list[int]:
        """The offsets above this one that are undecided, ascending. For the applied table."""
        if offset < 0:
            return list(self.open)
        newest_first = reversed(cast("dict[int, OpenHalf]", self.open))
        return list(takewhile(offset.__lt__, newest_first))[::-1]

    def oldest_position(self) -> int | None:
        """Where the oldest undecided half message lies: the log must be kept from there on."""
        half = next(iter(self.open.values()), None)
        return None if half is None else half.position

    def flat(self) -> dict[str, Any]:
        return {"open": dict(self.open), "ended": dict(self.ended.items())}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {name: Rows((offset, *astuple(row)) for offset, row in flat[name].items()) for name in ("open", "ended")}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.open.clear()
        self.ended.clear()
        for offset, *row in data["open"]:
            self.open[offset] = OpenHalf(*row)
        for offset, end, *rest in data["ended"]:
            self.ended[offset] = Ended(End(end), *rest)
