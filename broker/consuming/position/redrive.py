"""Records which dead letters were redriven out of order.

A redrive of all dead letters stores its progress as a consumer offset. Dead letters that were redriven individually may
be past that offset. They are listed here, in one row per consumer group and queue, until the offset or retention passes
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from broker.auth.rights import REDRIVE_MARKS
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.ops import OffsetsPut, Op, queue_of, tid_of
from broker.metadata.row_kinds import REDRIVEN
from broker.metadata.tables import Tables
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.message.imports import REDRIVE_MARKS_MAX, REDRIVE_MARKS_SPARE, redrive_group
from trimq.message.names import DLQ_PREFIX
from trimq.message.redrives import ClosedLetters
from trimq.wire.body.base import I64, decode_body, encode_body
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.offset import QueryOffsetHeader

__all__ = ["MARKS_MAX", "RedriveMarks", "closed_by", "closed_letters", "marking"]

MARKS_MAX: Final = REDRIVE_MARKS_MAX + REDRIVE_MARKS_SPARE
"""The maximum number of marks in one queue."""
FOLDED_MIN: Final = 256
"""The offset moves over no fewer marks, because a redrive that is running may set it back."""


class RedriveMarks(Component):
    """Stores and returns redrive marks. Requires a ready leader."""

    def __init__(self, admission: Admission, queues: Queues) -> None:
        self._admission = admission
        self._queues = queues

    @route(RequestCode.MARK_REDRIVEN, pool="client", right=REDRIVE_MARKS)
    async def mark(self, request: Request) -> bytes:
        """Mark the offsets in the body, if any, and return all marked offsets. Raises `Refused`."""
        header = QueryOffsetHeader.from_ext(request.ext)
        added = decode_body(request.command.body or b"[]", list[I64])
        view = self._admission.view
        topic = view.topic(header.topic.encode())
        if topic is None or not topic.name.startswith(DLQ_PREFIX) or not 0 <= header.queue_id < topic.read_queues:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"{header.topic} has no dead-letter queue {header.queue_id}")
        if not added and view.group(header.consumer_group) is None:
            return request.success(body=encode_body([]))  # a read must not create the group
        queue, gid = (
            self._queues.resolve(topic, header.queue_id),
            self._admission.ensure_group(header.consumer_group).gid,
        )
        ops, marks = marking(view.tables, gid, queue, added)
        if added:
            await self._admission.apply(ops)
        return request.success(body=encode_body(marks))


def closed_letters(tables: Tables, group: str, key: int) -> ClosedLetters:
    """Return which of a consumer group's dead letters in a queue are redriven or cancelled."""
    gid = tables.groups.offsets_id(redrive_group(group))
    return ClosedLetters() if gid is None else closed_by(tables, gid, key)


def closed_by(tables: Tables, gid: int, key: int) -> ClosedLetters:
    """The same, by the id of the redrive group."""
    return ClosedLetters(tables.offsets.get(gid, key) or 0, frozenset(tables.rows.get(REDRIVEN, (gid, key)) or ()))


def marking(tables: Tables, gid: int, queue: Queue, added: Sequence[int]) -> tuple[list[Op], list[int]]:
    """Return the ops that add marks, and all marks. The offset moves over those that follow it. Raises `Refused`."""
    first, end = queue.bounds()
    if not all(0 <= offset < end for offset in added):
        raise Refused(
            ResponseCode.INVALID_PARAMETER, f"offset is out of range: {queue.topic.name} has only offsets below {end}"
        )
    closed = closed_by(tables, gid, queue.key)
    floor, marks = max(first, closed.done), ClosedLetters(closed.done, closed.marked.union(added)).marks_from(first)
    passed = next((count for count, offset in enumerate(marks) if offset != floor + count), len(marks))
    passed = passed if passed >= FOLDED_MIN else 0
    if len(marks) - passed > MARKS_MAX:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"at most {REDRIVE_MARKS_MAX} dead letters can be redriven individually: redrive all of them instead",
        )
    moved = [OffsetsPut([(gid, tid_of(queue.key), queue_of(queue.key), floor + passed)])] if passed else []
    return [*moved, REDRIVEN.put((gid, queue.key), marks[passed:])], marks
