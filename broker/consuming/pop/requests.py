"""Pop and notification requests.

A pop gives a consumer the next messages from all of a topic's queues and from its retry topic, and makes them invisible
for a time. The messages are selected in the leader's view (`selector.py`) and leased in the log in one step,
 without an `await`. The response is sent when the lease is committed. No two consumers therefore
hold the same message at once, and a handle stays valid under the next leader (docs/decisions/0004). A pop that finds
nothing is held (`waits.py`) until messages become available.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeVar

import trio

from broker.auth.rights import CONSUME
from broker.consuming.cursor import Change, Cursors
from broker.consuming.pop.checks import check_amount, check_permissions, check_wait
from broker.consuming.pop.leasing import Leasing
from broker.consuming.pop.responses import TYPES, PopResponses
from broker.consuming.pop.selector import Gathered, NotInMemory, Part, PopSelector, wanted_of
from broker.consuming.pop.waits import PopWait, PopWaits, PopWaking
from broker.consuming.pull import check_type, parse_failed
from broker.consuming.subscriptions import Usage
from broker.feature import Feature, ReplicaContext
from broker.filter.selection import ALL, FilterCache, FilterError, Selection
from broker.hooks import on_accounts_changed, on_role_change
from broker.log.requests import leader_ext
from broker.replication.base import NotLeading, Overloaded, RoleEvent
from broker.replication.forwarding import ForwardReply
from broker.server.request import QueueElsewhere, Refused, TypedRequest
from broker.server.routes import Needs, hot_route
from broker.server.worker_pool import Work, WorkerPool
from broker.store.errors import StoreError
from broker.store.message_store import Found
from broker.topics.owners import FORWARDED_HOLD_MS
from broker.topics.queue import Queue
from trimq.message.names import retry_topic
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

log = logging.getLogger(__name__)


_Header = TypeVar("_Header", PopHeader, NotificationHeader)

HOLD_MAX_S = 30.0
FORWARDED_HOLD_MAX_S = 10.0
"""The limit for a forwarded pop. The forwarding replica waits 15 s before it reports the outcome as unknown."""


class PopProcessor(Feature):
    """Serves the pops of one replica, including held ones. Requires a leader that admits writes."""

    def __init__(self, replica: ReplicaContext, cursors: Cursors, disk: WorkerPool, remote: WorkerPool) -> None:
        super().__init__(replica)
        self.waits = PopWaits(total_max=self._config.held_pulls_max)
        self.waking = PopWaking(self.waits, self._admission, self._attempt)
        self.selector = PopSelector(replica, cursors, self.waking.full)
        self._cursors = cursors
        self._responses = PopResponses(self._config.broker_name, self._clock)
        self._leasing = Leasing(cursors, self._responses, self._counters)
        self._filters = FilterCache()
        self._disk = disk
        self._remote = remote
        cursors.on_available.append(self.waking.visible_again)
        cursors.on_settled.append(self.waking.settled)

    # --- requests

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
        wait.large = header.count_max > 0
        wait.count = header.count_max if wait.large else header.max_msg_nums
        wait.invisible_ms, wait.init = header.invisible_time, header.init_mode
        wait.expanded_max, wait.forwarded = header.expanded_max, bool(header.origin)
        wait.own, wait.own_retries = _numbers(header.own_queues), _numbers(header.own_retries)
        wait.reports_starts, wait.poller = bool(header.reports_starts) and self._cursors.has_states, header.poller
        check_wait(self._config, self._admission, wait)
        mode: ConsumeMode = "ordered" if wait.ordered else "pop"
        max_attempts = max(header.max_attempts, 0)
        if not self._subscriptions.is_current(wait.group, wait.topic, mode, header.exp, max_attempts):
            usage = Usage(mode, header.exp, header.exp_type, max_attempts)
            self._subscriptions.observe(wait.group, wait.topic, usage, "first" if wait.init == INIT_MIN else "last")
        self._attempt(wait, may_hold=True)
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

        if not self._disk.offer(work, len(header.exp)):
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
        check_wait(self._config, self._admission, wait)
        self._attempt(wait, may_hold=True)
        return None

    def _wait(
        self,
        request: TypedRequest[PopHeader] | TypedRequest[NotificationHeader],
        reply: ReplyTo,
        attempt: str,
        wanted: Selection,
    ) -> PopWait:
        header = request.header
        longest = FORWARDED_HOLD_MAX_S if isinstance(reply, ForwardReply) else HOLD_MAX_S
        return PopWait(
            reply=reply,
            opaque=request.opaque,
            serialize=request.serialize,
            group=header.consumer_group,
            topic=header.topic,
            queue=header.queue_id,
            count=1,
            invisible_ms=0,
            ordered=header.order,
            attempt=attempt,
            filter=wanted,
            init=INIT_MIN,
            deadline=trio.current_time() + min(max(0.0, header.poll_time / 1000), longest),
        )

    # --- serving

    def _attempt(self, wait: PopWait, *, may_hold: bool) -> bool:
        """Respond with messages, or else hold the pop or send an empty response. Return False if it is now held."""
        if wait.reply.closed:  # no close event is raised if a replica that forwarded the pop crashes
            self.waits.release(wait)
            return True
        try:
            if wait.active and self._admission.view.tables.groups.by_id.get(wait.gid) is None:
                raise Refused(ResponseCode.POLLING_TIMEOUT, "the consumer group was deleted")
            if wait.active:
                check_permissions(self._config, self._admission, wait)
            self._adopt_retries(wait)
            got = self.selector.gather(wait)
            wait.unacknowledged = got.unacknowledged
            if wait.query_only:
                return self._deliver(wait, got, may_hold=may_hold)
            if got.parts:
                self._take(wait, got)
            if got.count:
                return True
            if got.disk is not None:
                return self._fetch(wait, got.disk)
            if got.refusal is not None:
                raise got.refusal
            if got.more and may_hold:
                self.waking.run_soon(wait.pair)
        except NotInMemory as missing:
            return self._look_up_first(wait, missing.queue, may_hold=may_hold)
        except QueueElsewhere:
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the queue has moved")
            return True
        except Refused as refusal:
            self._respond(wait, refusal.code, refusal.remark, refusal.ext)
            return True
        except NotLeading as error:
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the leader changed", leader_ext(error.hint))
            return True
        except Overloaded:
            self._respond(wait, ResponseCode.SYSTEM_BUSY, "[OVERLOAD]system busy, try again later")
            return True
        except Exception as error:  # this also runs in the task that wakes held pops
            log.exception("request failed", extra={"topic": wait.topic, "peer": wait.reply.peer})
            self._respond(wait, ResponseCode.SYSTEM_ERROR, f"{type(error).__name__}: {error}")
            return True
        return self._nothing(wait, may_hold=may_hold)

    def _adopt_retries(self, wait: PopWait) -> None:
        """Move redriven dead letters and push retries to the pop retry topics, unless a member pulls them."""
        view = self._admission.view
        group, topic = view.group(wait.group), view.topic(retry_topic(wait.group).encode())
        if group is None or topic is None or topic.name == wait.topic or wait.forwarded:
            return
        for queue in self._queues.served(topic):
            if queue.bounds()[1] <= (view.offset(group.gid, queue.key) or 0):
                continue
            if wait.own_retries is not None:
                pulled = queue.number not in wait.own_retries
            else:
                members = self._clients.consumer_group(wait.group)
                pulled = members is not None and members.subscription(topic.name, None) is not None
            if not pulled:
                change = Change()
                self._cursors.at(group.gid, queue.key).adopt(change, *queue.bounds())
                if change:
                    self._cursors.write(change)

    def _deliver(self, wait: PopWait, got: Gathered, *, may_hold: bool) -> bool:
        if not (got.count or got.more) and got.disk is None and got.refusal is None:
            return self._nothing(wait, may_hold=may_hold)
        self.waits.release(wait)
        wait.reply.send(self._responses.something(wait))
        return True

    def _nothing(self, wait: PopWait, *, may_hold: bool) -> bool:
        if wait.active:
            return False  # already held
        if may_hold and trio.current_time() < wait.deadline:
            if self.waits.add(wait):
                self._counters.pops_held += 1
                self.waking.watch(wait)
                return False
            self._respond(wait, ResponseCode.POLLING_FULL, self.waits.full)
            return True
        remark = "NO_MESSAGE_IN_QUEUE"
        if wait.unacknowledged:
            remark = (
                f"a queue has {wait.unacknowledged} messages in flight: acknowledge them, or wait until their "
                "invisible time expires"
            )
        self._respond(wait, ResponseCode.POLLING_TIMEOUT, remark)
        return True

    def _take(self, wait: PopWait, got: Gathered) -> None:
        """Log the leases. Any messages are sent once those are committed. Raises the errors of `Admission.put_ops`."""
        self._leasing.lease(wait, got.parts, got.rest)
        for part in got.parts:
            self.selector.taken(wait, part)
        if got.count:
            self.waits.release(wait)
            if got.rest and wait.pair in self.waits:
                self.waking.run_soon(wait.pair)

    def _look_up_first(self, wait: PopWait, queue: Queue, *, may_hold: bool) -> bool:
        """Look up the position of an old queue's first message for a group's first pop, then retry the pop."""
        self.waits.release(wait)

        async def work() -> None:
            try:
                await queue.is_young(wait.group)
            except (OSError, StoreError) as error:
                self._respond(wait, ResponseCode.SYSTEM_ERROR, f"cannot read the queue's index: {error}")
            except Refused as refusal:
                self._respond(wait, refusal.code, refusal.remark)
            else:
                self._attempt(wait, may_hold=may_hold)

        self._offer(wait, work, remote=queue.is_remote(0))
        return True

    def _fetch(self, wait: PopWait, part: Part) -> bool:
        """Fetch from one queue in a worker, then lease the result. Other pops skip the queue in the meantime."""
        place = (part.gid, part.key)
        self.waits.release(wait)

        async def work() -> None:
            wanted, size = wanted_of(wait, part), self._config.cold_bytes
            count = self.selector.allowance(part, wait.count)
            try:
                found = await part.queue.fetch(wait, wanted, part.start, count, size, counted=False)
            except (OSError, StoreError) as error:
                self._respond(wait, ResponseCode.SYSTEM_ERROR, f"cannot read the message: {error}")
                return
            except Refused as refusal:
                self._respond(wait, refusal.code, refusal.remark)
                return
            finally:
                self.selector.reading.discard(place)
            self._fetched(wait, part, found)
            self.waking.run_soon(wait.pair)

        if self._offer(wait, work, remote=part.queue.is_remote(part.start)):
            self.selector.reading.add(place)
        return True

    def _offer(self, wait: PopWait, work: Work, *, remote: bool) -> bool:
        pool = self._remote if remote else self._disk
        if not (accepted := pool.offer(work, 0)):
            self._respond(wait, ResponseCode.SYSTEM_BUSY, pool.full)
        return accepted

    def _fetched(self, wait: PopWait, part: Part, found: Found) -> None:
        try:
            queue = None if wait.reply.closed else self._queues.find(part.key)
            cursor = self._cursors.at(part.gid, part.key)
            fresh = None if queue is None else self.selector.part(wait, part.flag, cursor, queue, wait.count)
            is_same = fresh is not None and (fresh.start, bool(fresh.returned)) == (part.start, bool(part.returned))
            if fresh is not None and is_same and found.next_offset > part.start:
                self.selector.fill(wait, fresh, found)
                got = Gathered([fresh], fresh.rest, None)
                self._take(wait, got)  # even without messages, or the next read would start at the same offset
                if got.count:
                    return
        except (Refused, NotLeading, Overloaded, NotInMemory):
            pass  # the next attempt reports the error
        self._attempt(wait, may_hold=True)

    def _respond(self, wait: PopWait, code: int, remark: str, ext: Mapping[str, str] | None = None) -> None:
        """Send a response without messages."""
        self.waits.release(wait)
        wait.reply.send(self._responses.empty(wait, code, remark, ext))

    @on_accounts_changed
    def accounts_changed(self) -> None:
        """End the held pops, so that their clients retry and are authorized again."""
        for wait in self.waits.take_all():
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "accounts changed", {})

    @on_role_change
    def role_changed(self, event: RoleEvent) -> None:
        """End the held pops when this replica loses leadership, so that their clients retry at the new leader."""
        if self._admission.admitting:
            return
        self.selector.forget()
        for wait in self.waits.take_all():
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the leader changed", leader_ext(event.leader))


def _numbers(text: str) -> frozenset[int] | None:
    """Parse the queue numbers in a header field such as `,1,3,`. Return None if the field is absent."""
    return frozenset(int(each) for each in text.split(",") if each.isdecimal()) if text else None
