"""Holds: for each consumer group and queue, which of trimq's push consumers reads it, and how far it has come.

A hold outlives its holder, so that the next one repeats no finished message and knows of earlier crashes.
`broker.consuming.hold_rules` changes it at a consumer's request, and a reset clears its progress in the same op.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from broker.metadata.rows import Part, RowKind, packed
from trimq.wire.body.holds import NO_PROGRESS, QueueProgress, Stamps

__all__ = ["HOLDS", "Hold"]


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

    def after_reset(self) -> Hold:
        return replace(self, resets=self.resets + 1, reset_pending=True, offset=0, progress=NO_PROGRESS)

    def progress_at(self, committed: int | None) -> QueueProgress:
        """Return the progress, unless a client without holds has moved the offset back since."""
        if (committed or 0) < self.offset:
            return NO_PROGRESS
        return self.progress


HOLDS: Final = RowKind[tuple[int, int], Hold]("hold", (Part.GROUP_OFFSETS, Part.QUEUE), packed(Hold))
