"""The optional compiled module (`fast_path.pyx`), and the limits of what it handles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from trimq.message.batch import BatchElement, iter_batch

if TYPE_CHECKING:
    from broker.log.fast_path import RecordBatch, SendRun
    from broker.log.requests import Elements

try:
    from broker.log.fast_path import RecordBatch as _Batch
    from broker.log.fast_path import SendRun as _Run
except ImportError:  # installed without a compiler
    make_run: type[SendRun] | None = None
    PLAIN: tuple[type[RecordBatch], ...] = ()
else:
    make_run, PLAIN = _Run, (_Batch,)

__all__ = ["PLAIN", "STAMP_MAX", "V4_BYTES", "listed_elements", "make_run"]

V4_BYTES: Final = 8
"""Size of an IPv4 address and port in a record."""
STAMP_MAX: Final = 600
"""The longest stamp for which plain sends leave space, in addition to an id."""


def listed_elements(elements: Elements) -> Sequence[BatchElement]:
    return iter_batch(elements.raw) if isinstance(elements, PLAIN) else elements
