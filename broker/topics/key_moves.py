"""Keeps a key in one queue while a tool changes the queues of a strict topic (`trimq.admin.strict_order`).

The tool *pauses* the sends that have an order key, checks that nothing is unfinished, and makes the change. After the
pause, the brokers check each key's queue for as long as a sender may have the old route. The pause is in the log, so it
survives a failover, and it has an end, so it does not outlive a tool that dies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from broker.log.requests import Refused
from broker.metadata.directory import HEADER
from broker.metadata.ops import Op
from broker.metadata.row_kinds import OTHER_GROUPS, PAUSED_UNTIL
from broker.metadata.topics import Topic
from broker.topics.keys import key_map
from broker.topics.read_only import GRACE_MS
from trimq.message.keys import pick_by_key
from trimq.wire.codes import ResponseCode
from trimq.wire.key_map import KeyMap
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.log.admission import Admission

__all__ = ["keys_are_moving", "keys_moving", "may_store", "pause"]

PAUSE_MAX_MS: Final = 60_000
"""The longest pause that one request may ask for."""


def pause(admission: Admission, topic: Topic, pause_ms: int) -> Op:
    """Return the op that pauses a topic's keys from now on. Raises `Refused`."""
    if not 0 <= pause_ms <= PAUSE_MAX_MS:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"pauseMs must be between 0 and {PAUSE_MAX_MS}, got {pause_ms}")
    if not topic.is_strict:
        advice = f"run `trimq topic update {topic.name} --strict-order on`"
        remark = f"topic {topic.name} has strict order in only some replica groups: {advice}"
        raise Refused(ResponseCode.INVALID_PARAMETER, remark)
    return PAUSED_UNTIL.put(topic.tid, admission.steady_time() + pause_ms)


def keys_are_moving(admission: Admission, topic: Topic) -> bool:
    """Return whether a topic's sends must pass `may_store`."""
    until = admission.view.tables.rows.get(PAUSED_UNTIL, topic.tid) if topic.is_strict else None
    return until is not None and admission.steady_time() < until + GRACE_MS


def may_store(admission: Admission, topic: Topic, keys: Iterable[str], queue: tuple[str, int]) -> bool:
    """Return whether a replica group and queue number may get these order keys while `keys_are_moving`."""
    rows = admission.view.tables.rows
    is_paused = admission.steady_time() < (rows.get(PAUSED_UNTIL, topic.tid) or 0)
    queues = KeyMap(_shares(admission, topic, queue[0])).queues()
    return not any(is_paused or (queues and pick_by_key(queues, key) != queue) for key in keys)


def _shares(admission: Admission, topic: Topic, own: str) -> dict[str, int]:
    """Return the topic's key map, or none if a replica group outside the directory may have a part in it."""
    if (header := admission.state.rows.single(HEADER)) is None:  # a cluster of one replica group has no directory
        return {} if admission.state.rows.single(OTHER_GROUPS) else {own: topic.write_queues}
    return key_map(admission.state, topic) if header.members == header.groups else {}


def keys_moving(topic: str) -> Refused:
    """Return the error for a send that `may_store` rejects. Its code makes clients retry."""
    remark = f"the queues of topic {topic} are changing: refresh its route, and send again"
    return Refused(ResponseCode.SYSTEM_BUSY, remark, Reason.KEYS_MOVING.ext)
