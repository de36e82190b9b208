"""Acknowledgements and changes of the invisible time, which include releases.

An acknowledgement gets its response only when its op is committed, so an acknowledged message is never redelivered. A
handle is valid as long as its message is in flight under it, even after its invisible time has expired, and
acknowledging is idempotent. A handle that was superseded by a redelivery gets NO_MESSAGE, where RocketMQ responds OK,
because its holder needs to know that the message is delivered again. A leader that cannot distinguish the two cases,
because the message was popped under an earlier leader, also responds NO_MESSAGE.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from broker.auth.rights import ACK, CONSUME_ALL
from broker.consuming.pop.checks import INVISIBLE_MAX_MS
from broker.consuming.pop.revive import PopRevive
from broker.consuming.pop.waits import PopWaking
from broker.feature import Feature, ReplicaContext
from broker.log.requests import Response
from broker.metadata.in_flight import RELEASED
from broker.metadata.ops import PopDone, PopHide, queue_of, tid_of
from broker.metadata.retry_topics import acknowledged_topic
from broker.server.request import QueueElsewhere, Refused, Request, TypedRequest, later, success
from broker.server.routes import Needs, hot_route, route
from trimq.message.pop import ORDER_REVIVE_QUEUE, Handle, real_topic
from trimq.wire.body.pop import BatchAckRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import encode_response
from trimq.wire.headers.pop import AckHeader, BatchAckResponse, ChangeInvisibleHeader, ChangeInvisibleResponse
from trimq.wire.reasons import Reason
from trimq.wire.requests import decode_ack, decode_change_invisible

if TYPE_CHECKING:
    from broker.topics.queue import Queue
    from trimq.remoting.server import ReplyTo

__all__ = ["ACKS_MAX", "AckProcessor"]

ACKS_MAX = 4_096
"""The maximum number of per-queue entries in one batch acknowledgement."""
SPAN_MAX = 1 << 20
"""The maximum number of offsets that all entries of a batch may span together."""
RUN_MAX = 1_024
"""The maximum number of single acknowledgements that are combined into one op."""


class AckProcessor(Feature):
    """Ends, extends or releases leases. Requires a leader that admits writes."""

    def __init__(self, replica: ReplicaContext, revive: PopRevive, waking: PopWaking) -> None:
        super().__init__(replica)
        self._revive = revive
        self._waking = waking

    @hot_route(RequestCode.ACK_MESSAGE, decoder=decode_ack, needs=Needs.ADMITTING, right=ACK)
    def ack(self, request: TypedRequest[AckHeader], reply: ReplyTo) -> bytes | None:
        """Acknowledge one message. Raises `Refused`."""
        place, done = self._check(request.header)
        self._finish({place: done}, [later(request, reply, success(request))])
        return None

    def take(self, reply: ReplyTo, frames: Sequence[bytes], first: int) -> int:
        """Log a run of valid acknowledgements, starting at `frames[first]`, as one op. Return their number.

        RocketMQ's clients and gRPC send one request per message. The run ends before the first frame that `ack` would
        reject. Raises the same errors as `Admission.put_ops`.
        """
        finished: dict[tuple[int, int], list[int]] = {}
        responses: list[Response] = []
        with suppress(Exception):  # `ack` hits the same error and responds with it
            for frame in frames[first : first + RUN_MAX]:
                request = decode_ack(frame)
                place, done = self._check(request.header)
                finished.setdefault(place, []).extend(done)
                responses.append(later(request, reply, success(request)))
        if responses:
            self._finish(finished, responses)
        return len(responses)

    def _check(self, header: AckHeader) -> tuple[tuple[int, int], list[int]]:
        """Return the consumer group id and queue key, and the offset unless already acknowledged. Raises `Refused`."""
        handle = Handle.parse(header.extra_info)
        gid, key = self._locate(header, handle)
        done, rejected = self._validate(gid, key, handle.pop_ms, handle.ordered, (header.offset,))
        if rejected:
            raise self._refusal(gid, key, handle)
        return (gid, key), done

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
        finished: dict[tuple[int, int], list[int]] = {}
        skipped: list[Sequence[int]] = []
        for ack in acks:
            topic = real_topic(ack.topic, ack.group, int(ack.retry) if ack.retry in ("0", "1", "2", "3") else -1)
            offsets = ack.offsets()
            try:
                key = self._queue(ack.group, topic, ack.queue, offsets[0] if offsets else 0, ack.pop_ms).key
                gid = self._gid(ack.group)
            except (Refused, QueueElsewhere):
                skipped.append(offsets)
                continue
            done, rejected = self._validate(gid, key, ack.pop_ms, ack.revive_queue == ORDER_REVIVE_QUEUE, offsets)
            finished.setdefault((gid, key), []).extend(done)
            skipped.append(rejected)
        self._finish(finished, [request.later(request.success(BatchAckResponse.of(skipped).to_ext()))])
        return None

    @hot_route(
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME, decoder=decode_change_invisible, needs=Needs.ADMITTING, right=ACK
    )
    def change_invisible(self, request: TypedRequest[ChangeInvisibleHeader], reply: ReplyTo) -> bytes | None:
        """Start a new lease from now, or with `suspend` release the message after that time. Raises `Refused`."""
        header = request.header
        if not 0 <= header.invisible_time <= INVISIBLE_MAX_MS:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"invisibleTime must be 0 to {INVISIBLE_MAX_MS} ms, got {header.invisible_time}",
            )
        handle = Handle.parse(header.extra_info)
        gid, key = self._locate(header, handle)
        if not self._validate(gid, key, handle.pop_ms, handle.ordered, (header.offset,))[0]:
            raise self._refusal(gid, key, handle)
        now = self._admission.log_time()
        until = now + header.invisible_time
        pop_ms = RELEASED if header.suspend else handle.pop_ms if handle.ordered else max(now, handle.pop_ms + 1)
        ext = ChangeInvisibleResponse(  # an ordered batch keeps its pop time
            pop_time=handle.pop_ms if handle.ordered else pop_ms,
            invisible_time=until - handle.pop_ms if handle.ordered else header.invisible_time,
            revive_qid=handle.revive_queue,
        ).to_ext()
        frame = encode_response(request.opaque, later(request, reply).serialize, ResponseCode.SUCCESS, ext)
        op = PopHide(gid, tid_of(key), queue_of(key), header.offset, pop_ms, until)
        self._admission.put_ops([op], responses=[later(request, reply, frame)])
        if handle.ordered:
            self._revive.batch_changed(gid, key)
        else:
            self._revive.took(until, gid, key, pop_ms, [header.offset])
        return None

    def _locate(self, header: AckHeader | ChangeInvisibleHeader, handle: Handle) -> tuple[int, int]:
        """Return the consumer group id and queue key of a single-message request. Raises `Refused`."""
        queue = self._queue(header.consumer_group, header.topic, header.queue_id, header.offset, handle.pop_ms)
        low, end = queue.bounds()
        if not low <= header.offset <= end:
            raise Refused(
                ResponseCode.NO_MESSAGE,
                f"offset is illegal, key:{header.topic}@{header.queue_id}, commit:{header.offset}, store:{low}~{end}",
            )
        return self._gid(header.consumer_group), queue.key

    def _queue(self, group: str, topic: str, number: int, offset: int, pop_ms: int) -> Queue:
        view = self._admission.view
        info = view.topic(acknowledged_topic(view.tables, group, topic, number, offset, pop_ms).encode())
        if info is None:
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST, f"topic[{topic}] not exist, apply first please! (or refresh the route)"
            )
        if not 0 <= number < info.read_count:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL,
                f"queueId[{number}] is illegal, topic:[{topic}] topicConfig.readQueueNums:[{info.read_count}]",
                Reason.QUEUE_REMOVED.ext,
            )
        return self._queues.resolve(info, number)

    def _gid(self, group: str) -> int:
        info = self._admission.view.group(group)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {group} does not exist on this broker: pop before acknowledging",
            )
        return info.gid

    def _validate(
        self, gid: int, key: int, pop_ms: int, ordered: bool, offsets: Sequence[int]
    ) -> tuple[list[int], list[int]]:
        """Return the offsets that are in flight under this pop time, and the others that are not acknowledged."""
        view = self._admission.view
        if ordered:
            batch, committed = view.tables.pop.batch(gid, key), view.offset(gid, key) or 0
            held = batch.offsets if batch is not None and batch.pop_ms == pop_ms else ()
            valid = [offset for offset in offsets if offset in held]
            return valid, [offset for offset in offsets if offset >= committed and offset not in held]
        queue, valid, rejected = view.tables.pop.queue(gid, key), [], []
        for offset in offsets:
            lease = queue.lease(offset) if queue is not None else None
            if lease is not None and lease.pop_ms == pop_ms:
                valid.append(offset)
            elif lease is not None or self._revive.may_have_come_back(gid, key, offset, pop_ms):
                rejected.append(offset)
        return valid, rejected

    def _refusal(self, gid: int, key: int, handle: Handle) -> Refused:
        batch = self._admission.view.tables.pop.batch(gid, key)
        if handle.ordered and batch is not None and batch.pop_ms == handle.pop_ms:
            return Refused(ResponseCode.MESSAGE_ILLEGAL, "offset is illegal: it is not in the popped batch")
        return Refused(
            ResponseCode.NO_MESSAGE,
            f"the handle of {handle.broker}:{handle.queue}@{handle.offset} is no longer valid because its "
            "invisible time expired or it was replaced; an unacknowledged message will be redelivered",
        )

    def _finish(self, finished: dict[tuple[int, int], list[int]], responses: Sequence[Response]) -> None:
        """Log the acknowledgements. Even an empty op is written, so that a retry waits for the original to commit."""
        rows = [(gid, tid_of(key), queue_of(key), offsets) for (gid, key), offsets in finished.items() if offsets]
        pop = self._admission.view.tables.pop
        ordered = [place for place, offsets in finished.items() if offsets and pop.batch(*place) is not None]
        self._admission.put_ops([PopDone(rows)], responses=responses)
        for (gid, key), offsets in finished.items():
            self._counters.pop_acks += len(offsets)
            self._waking.acknowledged(gid, key)
            if gid in self._revive.lite_listeners:
                self._revive.lite_listeners[gid](key, offsets)
        for gid, key in ordered:
            self._revive.batch_changed(gid, key)
