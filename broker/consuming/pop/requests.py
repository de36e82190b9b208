"""Decodes pop and notification requests for `broker.consuming.pop.server`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from broker.auth.rights import CONSUME
from broker.config import BrokerConfig
from broker.consuming.members.other_filters import OtherFilters
from broker.consuming.pop.checks import check_amount, check_permissions, check_wait
from broker.consuming.pop.responses import TYPES
from broker.consuming.pop.selector import PopSelector
from broker.consuming.pop.server import PopServer, hold_deadline
from broker.consuming.pop.subscription import PopWait
from broker.consuming.position.cursor import Cursors
from broker.consuming.subscriptions.filter_checks import check_type, parse_failed
from broker.consuming.subscriptions.registry import SubscriptionRegistry, Usage
from broker.filter.selection import ALL, FilterCache, FilterError, Selection
from broker.hooks import Component
from broker.log.admission import Admission
from broker.log.charging import paid_alike
from broker.metadata.member_filters import MemberFilter
from broker.replication.base import NotLeading, Overloaded
from broker.server.request import QueueElsewhere, Refused, TypedRequest
from broker.server.routes import Needs, hot_route
from broker.server.worker_pool import WorkerPool
from broker.topics.owners import FORWARDED_HOLD_MS
from broker.topics.resolver import Queues
from trimq.grpc.calls import CLIENT_ID_MAX
from trimq.wire.body.subscriptions import ConsumeMode
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import encode_response
from trimq.wire.headers.pop import (
    INIT_MIN,
    NotificationHeader,
    PopHeader,
)
from trimq.wire.requests import decode_notification, decode_pop

if TYPE_CHECKING:
    from trimq.remoting.server import ReplyTo

__all__ = ["PopProcessor"]

_Header = TypeVar("_Header", PopHeader, NotificationHeader)


class PopProcessor(Component):
    """Validates the requests of one replica, and records how their consumers subscribe."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        selector: PopSelector,
        server: PopServer,
        other_filters: OtherFilters,
        disk: WorkerPool,
    ) -> None:
        self._config = config
        self._admission = admission
        self._queues = queues
        self._subscriptions = subscriptions
        self._cursors = cursors
        self._selector = selector
        self._server = server
        self._other_filters = other_filters
        self._disk = disk
        self._filters = FilterCache()

    @hot_route(RequestCode.POP_MESSAGE, decoder=decode_pop, needs=Needs.ADMITTING, right=CONSUME)
    def pop(self, request: TypedRequest[PopHeader], reply: ReplyTo) -> bytes | None:
        """Serve a pop from memory or from disk, or hold it. Raises `Refused`."""
        header = request.header
        check_amount(self._config.broker_name, header)
        self._check_owner(header)
        wanted = self._filter(header)
        if wanted is None:
            self._compile_first(request, reply, self.pop)
            return None
        wait = self._wait(request, reply, header.attempt_id, wanted)
        if header.by_key and self._cursors.has_states:  # otherwise it is ordered per queue, as for an earlier version
            wait.by_key, wait.ordered, wait.attempt = True, False, ""
        wait.large = header.count_max > 0
        wait.count = header.count_max if wait.large else header.max_msg_nums
        wait.invisible_ms, wait.init = header.invisible_time, header.init_mode
        wait.expanded_max = header.expanded_max
        wait.own_retries = _numbers(header.own_retries)
        wait.reports_starts, wait.poller = bool(header.reports_starts) and self._cursors.has_states, header.poller
        check_wait(self._admission.view, wait)
        check_permissions(self._config, self._admission.view, wait.subscription)  # a refused pop does not subscribe
        mode: ConsumeMode = "ordered" if wait.ordered or wait.by_key else "pop"
        max_attempts = max(header.max_attempts, 0)
        if not self._subscriptions.is_current(wait.group, wait.topic, mode, header.exp, max_attempts):
            usage = Usage(mode, header.exp, header.exp_type, max_attempts, takes_young=True)
            self._subscriptions.observe(wait.group, wait.topic, usage, "first" if wait.init == INIT_MIN else "last")
        if header.member:
            used = MemberFilter(header.exp or "*", header.exp_type or "TAG", header.member[:CLIENT_ID_MAX])
            self._other_filters.note_pop(wait.group, wait.topic, used, wait.deadline)
        self._server.serve(wait)
        return None

    def _check_owner(self, header: PopHeader | NotificationHeader) -> None:
        """Raise `QueueElsewhere` if the request is for a queue of another replica group."""
        topic = self._admission.view.topic(header.topic.encode()) if header.queue_id >= 0 else None
        if topic is not None and header.queue_id < topic.read_count:
            try:
                self._queues.resolve(topic, header.queue_id)
            except QueueElsewhere as elsewhere:
                elsewhere.ext = {"pollTime": str(min(header.poll_time, FORWARDED_HOLD_MS))}
                raise

    def _filter(self, header: PopHeader | NotificationHeader) -> Selection | None:
        """Return the consumer's filter, or None if it must be compiled first. Raises `Refused`."""
        if not header.exp:
            return ALL
        check_type(self._config, header.exp_type)
        try:
            return self._filters.known(header.exp, header.exp_type or "TAG")
        except FilterError as error:
            raise parse_failed(error) from None

    def _compile_first(
        self, request: TypedRequest[_Header], reply: ReplyTo, serve: Callable[[TypedRequest[_Header], ReplyTo], object]
    ) -> None:
        """Compile a new SQL92 filter in a worker, then `serve` the request."""
        header = request.header

        def refuse(why: Refused) -> None:
            reply.send(encode_response(request.opaque, TYPES[request.serialize], why.code, why.ext, why.remark))

        async def work() -> None:
            try:
                self._filters.compile(header.exp, header.exp_type)
                serve(request, reply)
            except FilterError as error:
                refuse(parse_failed(error))
            except Refused as refusal:
                refuse(refusal)
            except (NotLeading, Overloaded, QueueElsewhere):
                refuse(Refused(ResponseCode.SYSTEM_BUSY, "the leader is busy or has changed: try again"))

        if not self._disk.offer(paid_alike(work), len(header.exp)):
            refuse(Refused(ResponseCode.SYSTEM_BUSY, self._disk.full))

    @hot_route(RequestCode.NOTIFICATION, decoder=decode_notification, needs=Needs.ADMITTING, right=CONSUME)
    def notification(self, request: TypedRequest[NotificationHeader], reply: ReplyTo) -> bytes | None:
        """Respond as soon as a pop with this filter would find a message, or would have a backlog to search."""
        self._check_owner(request.header)
        wanted = self._filter(request.header)
        if wanted is None:
            self._compile_first(request, reply, self.notification)
            return None
        wait = self._wait(request, reply, request.header.attempt_id, wanted)
        wait.query_only = True
        check_wait(self._admission.view, wait)
        self._server.serve(wait)
        return None

    def _wait(
        self,
        request: TypedRequest[PopHeader] | TypedRequest[NotificationHeader],
        reply: ReplyTo,
        attempt: str,
        wanted: Selection,
    ) -> PopWait:
        header = request.header
        return PopWait(
            reply=reply,
            opaque=request.opaque,
            serialize=request.serialize,
            group=header.consumer_group,
            topic=header.topic,
            subscription=self._selector.subscription(header.consumer_group, header.topic),
            queue=header.queue_id,
            ordered=header.order,
            own=_numbers(header.own_queues),
            forwarded=bool(header.origin),
            attempt=attempt,
            filter=wanted,
            deadline=hold_deadline(reply, header.poll_time),
        )


def _numbers(text: str) -> frozenset[int] | None:
    """Parse the queue numbers in a header field such as `,1,3,`. Return None if the field is absent."""
    return frozenset(int(item) for item in text.split(",") if item.isdecimal()) if text else None
