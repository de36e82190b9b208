"""A pause of a strict topic's sends, while a tool changes its queues (`trimq.admin.strict_order`).

It is in the log, so it survives a failover, and it has an end, so it does not outlive a tool that dies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.log.requests import Refused
from broker.metadata.ops import Op
from broker.metadata.row_kinds import PAUSED_UNTIL
from broker.metadata.topics import Topic
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.log.admission import Admission

__all__ = ["is_paused", "pause", "paused"]

PAUSE_MAX_MS: Final = 60_000


def pause(admission: Admission, topic: Topic, pause_ms: int) -> Op:
    """Return the op that pauses a topic's sends from now on. Raises `Refused`."""
    if not 0 <= pause_ms <= PAUSE_MAX_MS:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"pauseMs must be between 0 and {PAUSE_MAX_MS}, got {pause_ms}")
    if not topic.is_strict:
        remark = f"topic {topic.name} has no strict order here: run `trimq topic update {topic.name} --strict-order on`"
        raise Refused(ResponseCode.INVALID_PARAMETER, remark)
    return PAUSED_UNTIL.put(topic.tid, admission.steady_time() + pause_ms)


def is_paused(admission: Admission, topic: Topic) -> bool:
    until = admission.view.tables.rows.get(PAUSED_UNTIL, topic.tid) if topic.is_strict else None
    return until is not None and admission.steady_time() < until


def paused(topic: str) -> Refused:
    """Return the error for a send to a paused topic. Its code makes clients retry."""
    remark = f"the queues of topic {topic} are changing: send again in a moment"
    return Refused(ResponseCode.SYSTEM_BUSY, remark, Reason.PAUSED.ext)
