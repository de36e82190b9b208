"""Holds: for each consumer group and queue, which of trimq's push consumers reads it, and how far it has come.

A hold outlives its holder, so that the next one repeats no finished message and knows of earlier crashes.
`broker.consuming.position.hold_rules` changes it at a consumer's request. A reset clears its progress in the same op.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from broker.metadata.rows import Part, RowKind, packed
from trimq.wire.body.holds import LOAN_S, NO_PROGRESS, QueueProgress, Stamps, union

__all__ = ["HOLDS", "IMPORTED", "LOAN_MS", "Hold", "Loan"]

LOAN_MS: Final = round(LOAN_S * 1000)
IMPORTED: Final = "imported"
"""The token of a hold whose progress was copied from another consumer group or cluster."""


class Loan(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The messages that were running at a consumer when it released the queue."""

    client: str
    token: str
    serial: int
    """That of the release."""
    until_ms: int
    """The steady time at which `running` counts as given back."""
    running: tuple[int, ...] = ()
    finished: tuple[int, ...] = ()
    """Those that it has finished since, until a holder's progress includes them."""
    attempts: tuple[tuple[int, int], ...] = ()
    """Those that it has given back after a failure, each with the number of its next attempt."""

    def running_at(self, now_ms: int) -> tuple[int, ...]:
        return self.running if now_ms < self.until_ms else ()


class Hold(Struct, frozen=True, kw_only=True, omit_defaults=True):
    client: str = ""
    """The holder's client id, or "" after a release."""
    token: str = ""
    """The token of the last holder."""
    is_abandoned: bool = False
    """Whether a later process has the holder's client id, so that this id's membership says nothing about it."""
    serial: int = 0
    """The serial of its last change."""
    resets: int = 0
    reset_pending: bool = False
    """Whether no holder has confirmed the last reset yet. Once one has, its fence is lifted under every leader."""
    offset: int = 0
    """The committed offset when the progress was stored."""
    progress: QueueProgress = NO_PROGRESS
    stamps: Stamps = ()
    loans: tuple[Loan, ...] = ()
    started: tuple[int, ...] = ()
    """The messages that were in the holder's handlers at its last change."""

    def after_reset(self) -> Hold:
        return replace(
            self, resets=self.resets + 1, reset_pending=True, offset=0, progress=NO_PROGRESS, loans=(), started=()
        )

    def progress_at(self, committed: int | None) -> QueueProgress:
        """Return the progress, unless a client without holds has moved the offset back since."""
        if (committed or 0) < self.offset:
            return NO_PROGRESS
        if self.token == IMPORTED and (committed or 0) >= self.progress.end:  # no holder may ever replace it
            return NO_PROGRESS
        if not self.loans:
            return self.progress
        by_lenders = [(offset, offset + 1) for loan in self.loans for offset in loan.finished]
        finished = union([*self.progress.finished, *by_lenders])
        highest = dict(sorted([*self.progress.attempts, *(pair for loan in self.loans for pair in loan.attempts)]))
        return replace(self.progress, finished=finished, attempts=tuple(highest.items()))

    def renewed(self, now_ms: int) -> Hold:
        """Return this hold for another replica group, whose clock differs."""
        return replace(self, loans=tuple(replace(loan, until_ms=now_ms + LOAN_MS) for loan in self.loans))

    def lent(self, now_ms: int) -> tuple[int, ...]:
        """Return the messages that still run at earlier holders."""
        return tuple(sorted(offset for loan in self.loans for offset in loan.running_at(now_ms)))


HOLDS: Final = RowKind[tuple[int, int], Hold]("hold", (Part.GROUP_OFFSETS, Part.QUEUE), packed(Hold))
