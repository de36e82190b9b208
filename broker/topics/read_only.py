"""Read-only topics, which reject sends except for a grace period after they lose their write permission.

Removing that permission is how a replica group is drained. Clients refresh their routes every 30 s and keep sending
until then. Some cannot retry elsewhere: ordered, asynchronous and one-way sends, and those whose route has no other
replica group yet. trimq's tools ask for the grace period when they drain, and otherwise make a topic read-only at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.log.requests import Refused
from broker.metadata.ops import Op
from broker.metadata.row_kinds import WRITABLE_UNTIL
from broker.metadata.topics import Topic
from trimq.message import names
from trimq.message.permissions import PERM_WRITE
from trimq.wire.codes import LanguageCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.log.admission import Admission

__all__ = ["grace_period", "is_read_only", "read_only"]

GRACE_MS: Final = 35_000


def grace_period(admission: Admission, request: Command, topic: Topic | None, perm: int) -> list[Op]:
    """Return the op that lets a topic accept sends for another `GRACE_MS`, if `perm` takes its write permission."""
    is_drain = request.language != LanguageCode.PYTHON or request.ext.get("grace") == "true"
    if not is_drain or topic is None or not topic.perm & PERM_WRITE or perm & PERM_WRITE:
        return []
    return [WRITABLE_UNTIL.put(topic.tid, admission.steady_time() + GRACE_MS)]


def is_read_only(admission: Admission, topic: Topic | None) -> bool:
    """Return whether a topic rejects new messages. Retry and dead-letter topics never do, or consumers would stall."""
    if topic is None or topic.perm & PERM_WRITE or names.is_derived(topic.name):
        return False
    return admission.steady_time() >= (admission.view.tables.rows.get(WRITABLE_UNTIL, topic.tid) or 0)


def read_only(topic: str, config: BrokerConfig) -> Refused:
    """Return the error for a send to a read-only topic. Its code makes clients try another replica group."""
    return Refused(
        ResponseCode.NO_PERMISSION,
        f"topic {topic} is read-only on {config.broker_name}: run `trimq topic update TOPIC --permission "
        "read-write` to make it writable",
        Reason.READ_ONLY.ext,
    )
