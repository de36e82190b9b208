"""Acknowledgements, and changes of the invisible time, which include releases and failures.

A response is sent only when its op is committed, so an acknowledged message is never redelivered. An acknowledgement is
accepted even after the invisible time, until the message is delivered again or copied. From then on it gets NO_MESSAGE,
where RocketMQ responds OK, because its sender needs to know that the message runs again.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from broker.auth.rights import ACK, CONSUME_ALL
from broker.consuming.jobs.notes import Note, Notes
from broker.consuming.jobs.workers import Workers, worker_of
from broker.consuming.pop.checks import INVISIBLE_MAX_MS
from broker.consuming.pop.handles import Handles, no_longer_valid
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor, Cursors
from broker.hooks import Component
from broker.log.admission import Pace
from broker.log.requests import Response
from broker.metadata.retry_topics import subscribed_topic
from broker.server.request import QueueElsewhere, Refused, Request, TypedRequest, later, success
from broker.server.routes import Needs, hot_route, route
from trimq.message.pop import ORDER_REVIVE_QUEUE, Handle, real_topic
from trimq.message.retry import Failure
from trimq.wire.body.jobs import FailureReport, FailureRow
from trimq.wire.body.pop import BatchAckRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import encode_response
from trimq.wire.headers.pop import (
    ABANDONED,
    FAILED,
    STARTED,
    AckHeader,
    BatchAckHeader,
    BatchAckResponse,
    ChangeInvisibleHeader,
    ChangeInvisibleResponse,
)
from trimq.wire.requests import decode_ack, decode_change_invisible

if TYPE_CHECKING:
    from broker.server.metrics import Counters
    from trimq.remoting.server import ReplyTo

__all__ = ["ACKS_MAX", "AckProcessor"]

ACKS_MAX = 4_096
"""The maximum number of per-queue entries in one batch acknowledgement."""
SPAN_MAX = 1 << 20
"""The maximum number of offsets that all entries of a batch may span together."""
RUN_MAX = 1_024
"""The maximum number of single acknowledgements that are combined into one op."""


class AckProcessor(Component):
    """Decodes the requests that settle or extend a delivery. Requires a leader that admits writes."""

    def __init__(self, cursors: Cursors, handles: Handles, counters: Counters, notes: Notes, workers: Workers) -> None:
        self._notes = notes
        self._workers = workers
        self._cursors = cursors
        self._handles = handles
        self._counters = counters

    @hot_route(RequestCode.ACK_MESSAGE, decoder=decode_ack, needs=Needs.ADMITTING, right=ACK)
    def ack(self, request: TypedRequest[AckHeader], reply: ReplyTo) -> bytes | None:
        """Acknowledge one message. Raises `Refused`."""
        change = Change()
        may_wait = self._ack(change, request.header)
        self._write(change, [later(request, reply, success(request))], may_wait=may_wait)
        return None

    def take(self, reply: ReplyTo, frames: Sequence[bytes], first: int) -> int:
        """Log a run of valid acknowledgements, starting at `frames[first]`, as one op. Return their number.

        RocketMQ's clients and gRPC send one request per message. The run ends before the first frame that `ack` would
        reject. Raises the same errors as `Admission.put_ops`.
        """
        change, responses, may_wait = Change(), list[Response](), True
        with suppress(Exception):  # `ack` hits the same error and responds with it
            for frame in frames[first : first + RUN_MAX]:
                request = decode_ack(frame)
                may_wait &= self._ack(change, request.header)
                responses.append(later(request, reply, success(request)))
        if responses:
            self._write(change, responses, may_wait=may_wait)
        return len(responses)

    def _ack(self, change: Change, header: AckHeader) -> bool:
        """Add an acknowledgement to a change, and return whether it may wait for another write."""
        handle = Handle.parse(header.extra_info)
        cursor = self._cursor(header, handle)
        if cursor.ack(change, handle.pop_ms, (header.offset,), ordered=handle.ordered):
            raise _refusal(cursor, handle, header.offset)
        return header.may_wait and not cursor.has_order

    @route(RequestCode.BATCH_ACK_MESSAGE, pool="client", needs=Needs.ADMITTING, right=CONSUME_ALL)
    async def batch_ack(self, request: Request) -> bytes | None:
        """Acknowledge a batch. Skip invalid handles, as RocketMQ does, and list them in the response for trimq's
        client.
        """
        acks = BatchAckRequest.from_json(request.command.body).acks
        if not acks:
            raise Refused(ResponseCode.NO_MESSAGE, "the batch acknowledgement contains no messages (acks)")
        if len(acks) > ACKS_MAX:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"a request may contain at most {ACKS_MAX} acks")
        if sum(len(ack.bits) for ack in acks) * 6 > SPAN_MAX:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"a request may span at most {SPAN_MAX} offsets")
        change, skipped = Change(), list[Sequence[int]]()
        may_wait = BatchAckHeader.from_ext(request.ext).may_wait
        for ack in acks:
            topic = real_topic(ack.topic, ack.group, int(ack.retry) if ack.retry in ("0", "1", "2", "3") else -1)
            offsets = ack.offsets()
            try:
                cursor = self._handles.cursor(ack.group, topic, ack.queue, offsets[0] if offsets else 0, ack.pop_ms)
            except (Refused, QueueElsewhere):
                skipped.append(offsets)
            else:
                skipped.append(cursor.ack(change, ack.pop_ms, offsets, ordered=ack.revive_queue == ORDER_REVIVE_QUEUE))
                may_wait = may_wait and not cursor.has_order
        response = request.later(request.success(BatchAckResponse.of(skipped).to_ext()))
        self._write(change, [response], may_wait=may_wait)
        return None

    @hot_route(
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME, decoder=decode_change_invisible, needs=Needs.ADMITTING, right=ACK
    )
    def change_invisible(self, request: TypedRequest[ChangeInvisibleHeader], reply: ReplyTo) -> bytes | None:
        """Extend a delivery, or end it and have the message redelivered after a time. Raises `Refused`."""
        header = request.header
        if not 0 <= header.invisible_time <= INVISIBLE_MAX_MS:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"invisibleTime must be 0 to {INVISIBLE_MAX_MS} ms, got {header.invisible_time}",
            )
        handle = Handle.parse(header.extra_info)
        cursor, change = self._cursor(header, handle), Change()
        until_ms = self._change(change, cursor, header, handle.pop_ms)
        if until_ms is None:
            raise _refusal(cursor, handle, header.offset)
        invisible_ms = max(0, self._cursors.log_time_of(until_ms) - handle.pop_ms)
        ext = ChangeInvisibleResponse(
            pop_time=handle.pop_ms, invisible_time=invisible_ms, revive_qid=handle.revive_queue
        ).to_ext()
        frame = encode_response(request.opaque, later(request, reply).serialize, ResponseCode.SUCCESS, ext)
        if change and header.event == FAILED and header.failure and self._cursors.has_history:
            self._notes.write(change, [self._failure_note(cursor, header, reply)], later(request, reply, frame))
            return None
        self._cursors.write(change, [later(request, reply, frame)])
        if not header.suspend and header.event in ("", STARTED):
            self._workers.note(cursor, handle.pop_ms, [header.offset], reply)
        return None

    def _failure_note(self, cursor: Cursor, header: ChangeInvisibleHeader, reply: ReplyTo) -> Note:
        report = FailureReport.from_json(header.failure.encode(errors="replace"))
        cause = Failure(report.reason, report.type, traceback=report.traceback, worker=worker_of(reply))
        failure = FailureRow(
            attempt=report.attempt,
            atMs=self._cursors.log_time(),
            type=cause.error_type,
            reason=cause.reason,
            traceback=cause.traceback,
            worker=cause.worker,
        )
        return Note(cursor.gid, subscribed_topic(header.topic, header.consumer_group), report.id, failure)

    def _change(self, change: Change, cursor: Cursor, header: ChangeInvisibleHeader, pop_ms: int) -> int | None:
        """Apply a change of the invisible time. Return the new deadline, or None if the handle is not valid for it."""
        offset, until_ms = header.offset, self._cursors.steady_time() + header.invisible_time
        if header.event == STARTED:
            lease = cursor.start(change, pop_ms, offset)
            return None if lease is None else lease.until_ms
        if header.event == FAILED:
            is_valid = cursor.fail(change, pop_ms, offset, until_ms)
        elif header.event == ABANDONED:
            is_valid = cursor.abandon(change, pop_ms, offset, until_ms)
        elif header.event:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"event must be {STARTED}, {FAILED} or {ABANDONED}")
        elif header.suspend:
            at_once = not header.invisible_time and not self._cursors.is_unwritten(cursor.key, offset)
            is_valid = cursor.release(change, pop_ms, offset, until_ms, at_once=at_once)
        else:
            is_valid = cursor.extend(change, pop_ms, offset, until_ms)
        return until_ms if is_valid else None

    def _cursor(self, header: AckHeader | ChangeInvisibleHeader, handle: Handle) -> Cursor:
        return self._handles.cursor(header.consumer_group, header.topic, header.queue_id, header.offset, handle.pop_ms)

    def _write(self, change: Change, responses: Sequence[Response], *, may_wait: bool) -> None:
        self._cursors.write(change, responses, Pace.LINGERING if may_wait else Pace.PROMPT)
        self._counters.pop_acks += sum(map(len, change.finished.values()))


def _refusal(cursor: Cursor, handle: Handle, offset: int) -> Refused:
    is_current = handle.ordered and any(lease.pop_ms == handle.pop_ms for lease in cursor.blocking().values())
    if is_current and offset >= cursor.next:
        return Refused(ResponseCode.MESSAGE_ILLEGAL, "offset is illegal: it is not in the popped batch")
    return no_longer_valid(handle)
