"""Read-only topics: they refuse sends, except during the grace period that a drain asks for.

Clients refresh their routes every 30 s. Until then they send to a replica group that is being drained, and some cannot
retry elsewhere: ordered sends, and those whose route has no other group yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.log.requests import Refused
from broker.metadata.ops import Op, ProgressPut
from broker.metadata.topics import Topic
from trimq.message import names
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.admission import Admission

__all__ = ["grace_period", "is_read_only", "read_only"]

GRACE_MS: Final = 35_000
_WRITABLE_UNTIL: Final = "writable until"
"""The kind of progress (op 11) that holds the end of a grace period, in log time, by topic id."""


def grace_period(admission: Admission, topic: Topic) -> Op:
    """The op that lets a topic accept sends for `GRACE_MS` more, whatever its permission."""
    return ProgressPut(_WRITABLE_UNTIL, topic.tid, admission.log_time() + GRACE_MS)


def is_read_only(admission: Admission, topic: Topic | None) -> bool:
    """Whether a topic refuses new messages. Retry and dead-letter topics never do, or consumers could not go on."""
    if topic is None or topic.perm & 2 or names.is_derived(topic.name):
        return False
    return admission.log_time() >= int(admission.view.tables.progress.get(_WRITABLE_UNTIL, topic.tid) or 0)


def read_only(topic: str, config: BrokerConfig) -> Refused:
    """The refusal, with a code at which clients try another replica group."""
    return Refused(
        ResponseCode.NO_PERMISSION,
        f"topic {topic} is read only at {config.broker_name}:"
        " `trimq topic update TOPIC --permission read-write` makes it writable",
    )
