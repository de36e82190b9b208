"""The I/O for one accumulator: finding the leader, transmitting requests and handling their responses.

There is one task per producer and replica group, woken by new messages, responses and lost connections. Transmitting
and handling responses are synchronous (the response callback runs in the connection's reader), so each message costs
only a share of one wake-up.

The task is a state machine. Its state is the first one whose condition holds:

| state | condition | action | next states |
|---|---|---|---|
| silent | requests in flight have had no response for `STALL_S` | look up the leader | ready, connecting |
| idle | nothing is waiting or in flight | sleep; probe an unhealthy group every second | connecting, ready |
| paused | the broker cannot store now | wait until `_pause_until` | connecting, ready |
| connecting | there is no link | try the next replica, or back off and look up the leader | ready |
| changing | this replica only forwards to the leader | wait for the responses in flight | connecting |
| ready | there is a link | transmit the accumulator's requests | any other |

`_handle_response` interprets responses. There are two ways to get none:

- The connection is lost. Everything in flight on it is doubtful, and the accumulator restarts immediately at another
  replica, which holds or forwards the requests until there is a leader.
- The broker is silent. A frozen leader keeps its connections open, so the link is abandoned as soon as another replica
  leads, or after `SILENT_S`.

The requests for a logical queue name one mapping item. The sender stays with that item until its replica group reports
that the oldest unsettled request is not stored and never will be. Doubtful requests are thus always settled where they
may have been stored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial

import anyio

from trimq.client.batcher import Accumulator, SealedBatch, Slot, StoredBatch
from trimq.client.connection import ATTEMPT_S, HOPS_MAX, Instance, Link, refusal
from trimq.client.encoding import atomic_body, atomic_fields, batch_body, is_timed, send_fields
from trimq.client.model import Queue, SendStatus, from_ms
from trimq.client.timing import Backoff, EventLoop
from trimq.errors import BadRequest, Denied, Disconnected, SendUnknown, TrimqError
from trimq.remoting.client import Reply
from trimq.wire.body.atomic import decode_places
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason, broker_error, reason_of, rejects_message

__all__ = ["Sender", "State"]

log = logging.getLogger(__name__)

SLOW_S = 0.5
"""A response that takes longer than this marks its replica group as slow."""
SLOW_TIMES, SLOW_MAX_S = 10, 30.0
"""A group stays slow for `SLOW_TIMES` times the response time, up to `SLOW_MAX_S`."""
STALL_S = 0.3
"""The silence after which the leader is looked up. It is shorter than an election, which takes about half a second."""

RETRY_S = 0.1
"""The interval of further lookups. It is short, because any delay in noticing the new leader is downtime."""

SILENT_S = 3.0
"""The silence after which a connection is abandoned. This is RocketMQ's send timeout."""

RECOVERY_S = 1.0
"""The interval at which an unhealthy replica group is probed while it has no messages."""

DETOUR_S = 30.0
"""How long to keep sending through another replica before an unreachable leader is tried again."""

QUEUED_BYTES_MAX = 4 * 1024 * 1024
"""No more requests are encoded while this many bytes are unsent on the connection."""

ERROR_ATTEMPTS_MAX = 3
"""The number of transmissions after which a generic SYSTEM_ERROR is final. Java's client also tries three times."""

_STALE_ROUTE = (Reason.NO_SUCH_QUEUE, Reason.TOPIC_IS_LOGICAL)
"""The reasons of the permanent rejections that a new route may avoid."""

_REFUSED_HERE = frozenset({ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST})
"""Rejections of the topic by this replica group. Nothing was stored, and another group may accept it."""

_NOT_STORED = frozenset(
    {
        ResponseCode.NOT_STORED,
        ResponseCode.SERVICE_NOT_AVAILABLE,
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.GO_AWAY,
        ResponseCode.OUT_OF_SEQUENCE,
        ResponseCode.FLOW_CONTROL,
    }
)
"""Transient rejections: this transmission stored nothing, and a retry may succeed."""


class State(Enum):
    """The state of a sender. See the table in the module docstring."""

    SILENT = "silent"
    IDLE = "idle"
    PAUSED = "paused"
    CONNECTING = "connecting"
    CHANGING = "changing"
    READY = "ready"


class Sender:
    """The driver of one accumulator; see the module docstring. `run` is its task."""

    def __init__(
        self,
        instance: Instance,
        group: str,
        *,
        producer_group: str,
        pid: str | None,
        batching: bool,
        moved_on: Callable[[Queue], None],
        follow_keys: Callable[[], None],
        reassign: Callable[[Sender, list[Slot]], None],
        refused_here: Callable[[list[Slot], TrimqError], None],
        no_such_queue: Callable[[list[Slot], TrimqError], None],
        loop: EventLoop,
        logical: Queue | None = None,
    ) -> None:
        self._logical = logical
        self._generation = -1
        """The generation of the mapping item that may store the requests, or -1 to ask which item is open."""
        self.group = group
        self.accumulator = Accumulator(group, sequenced=pid is not None, batching=batching)
        self.healthy = True
        """False while the group is unreachable or rejects requests. Unpinned messages then go elsewhere."""
        self.last_error: TrimqError | None = None
        """The latest failure, which is included in the error of a message that times out."""
        self.failed_at = 0.0
        self._instance = instance
        self._view = instance.routes.group(group)
        self._producer_group = producer_group
        self._pid = pid
        self._moved_on = moved_on
        self._follow_keys = follow_keys
        self._reassign = reassign
        self._refused_here = refused_here
        self._no_such_queue = no_such_queue
        self._loop = loop
        self.transmitted = 0
        """The number of requests sent, including retries."""
        self._wake = self._loop.event()
        self._poked = False
        """True if `poke` has already set the current `_wake`."""
        self._link: Link | None = None
        self._one_by_one = True
        """True if only one message was waiting at the last transmission."""
        self._avoid: set[str] = set()
        """The addresses to skip when connecting, because they did not respond or could not store."""
        self._hops = 0
        """The number of replicas tried since the last stored request or the last backoff."""
        self._backoff = Backoff(instance.rng)
        """The backoff for the connecting and paused states."""
        self._pause_until = 0.0
        """The end of the paused state, or 0 if the sender is not paused."""
        self._passed_over: tuple[str | None, int] | None = None
        self._detour_until = self._doubt_at = 0.0
        """While sending through another replica: the leader and term that were bypassed, and the times at which to
        retry that leader and to refresh the route.
        """
        self._changing = False
        self._silent = False
        self._last_response_at = 0.0
        """The time of the link's last response, or at which it last had nothing in flight."""
        self._slow_until = 0.0
        """The time until which other groups are preferred, because this one responded slowly."""
        self._request_at = 0.0
        """The earliest time for the next leader lookup in the silent state."""

    @property
    def quick(self) -> bool:
        """True if the group's recent responses were prompt."""
        return not self._slow_until or anyio.current_time() >= self._slow_until

    @property
    def state(self) -> State:
        """The current state, which determines what the task does next."""
        if self._silent:
            return State.SILENT
        if self.accumulator.idle:
            return State.IDLE
        if self._pause_until:
            return State.PAUSED
        if self._link is None:
            return State.CONNECTING
        return State.CHANGING if self._changing else State.READY

    def poke(self) -> None:
        """Handle a newly added message.

        If messages have been arriving singly, it is transmitted immediately. If they have been arriving in bursts, the
        task sends it instead, after all callers that were woken by the same responses have added theirs.
        """
        if self._one_by_one and self._link is not None and not self.accumulator.busy and not self._pause_until:
            self._transmit()
        elif not self._poked:
            self._poked = True
            self._wake.set()

    def wake(self) -> None:
        """Wake the task to check for work."""
        self._wake.set()

    def check_at(self, now: float) -> None:
        """Detect a silent link. The producer calls this every 50 ms, so that senders need no timers."""
        if self._link is None or self.accumulator.idle:
            return
        if not self.accumulator.in_flight:
            self._wake.set()
        elif now - self._last_response_at >= STALL_S and now >= self._request_at:
            self._request_at = now + RETRY_S
            self._silent = True
            self._wake.set()

    # The task

    async def run(self) -> None:
        """Run the state machine until cancelled."""
        while True:
            match self.state:
                case State.SILENT:
                    self._silent = False
                    await self._find_leader()
                case State.IDLE:
                    await self._rest()
                case State.PAUSED:
                    await anyio.sleep(max(0.0, self._pause_until - anyio.current_time()))
                    self._pause_until = 0.0
                case State.CONNECTING:
                    await self._connect()
                case State.CHANGING | State.READY:
                    await anyio.lowlevel.checkpoint()  # let tasks woken by the same responses add their messages first
                    self._transmit()
                    await self._sleep(None)

    async def _rest(self) -> None:
        """Wait for work. Probe an unhealthy group periodically, or it would never get messages again."""
        if self.healthy:
            await self._sleep(None)
            return
        await self._sleep(RECOVERY_S)
        if self.accumulator.idle and self._link is None:
            await self._connect()
        if self.accumulator.idle and self._link is not None:
            self.healthy = True

    async def _sleep(self, seconds: float | None) -> None:
        """Wait to be woken, for at most `seconds`."""
        if seconds is None:
            await self._wake.wait()
        else:
            with anyio.move_on_after(seconds):
                await self._wake.wait()
        self._wake, self._poked = self._loop.event(), False

    async def _find_leader(self) -> None:
        """Abandon a silent link if it has timed out, or if another replica has become the leader."""
        link = self._link
        if link is None or not self.accumulator.in_flight:
            return
        silent = anyio.current_time() - self._last_response_at
        if silent >= SILENT_S:
            self._abandon(f"{link.addr} has not responded for {silent:.1f} s")
            return
        with anyio.move_on_after(ATTEMPT_S):
            await self._instance.routes.find_leader(self.group)
        if self._link is link and self._view.leader not in (link.addr, None, *self._avoid):
            self._abandon(f"{link.addr} is not responding, and {self._view.leader} is now the leader")

    async def _connect(self) -> None:
        """Try to connect to one replica. On failure there is still no link, and `run` calls this again."""
        if self.accumulator.sequenced and self.accumulator.unsettled:
            self._restart()  # since the last one, late refusals may have freed messages for other replica groups
        if self._logical is not None and (not self.healthy or not self._view.addresses):
            await self._follow_route(self._logical)
        targets = [addr for addr in self._instance.targets(self.group) if addr not in self._avoid]
        if not targets or self._hops >= HOPS_MAX:
            self._hops = 0
            self._avoid.clear()
            await anyio.sleep(self._backoff.next_s())
            with anyio.move_on_after(ATTEMPT_S):
                await self._instance.routes.find_leader(self.group)
            if not targets:
                return
            targets = self._instance.targets(self.group)
            if not targets:
                return
        addr = targets[0]
        self._passed_over = self._view.leader, self._view.term
        self._detour_until = anyio.current_time() + DETOUR_S
        self._hops += 1
        try:
            with anyio.fail_after(ATTEMPT_S):
                link = await self._instance.links.get(addr)
        except (Disconnected, TimeoutError) as error:
            self._avoid.add(addr)
            reason = error if isinstance(error, Disconnected) else Disconnected(f"timed out connecting to {addr}")
            self._mark_unhealthy(reason)
            return
        if not self.accumulator.unsettled:
            self.accumulator.sequenced = self._pid is not None and link.is_trimq
        self._link = link
        self._last_response_at = anyio.current_time()

    async def _follow_route(self, queue: Queue) -> None:
        """Switch to a logical queue's current owner, unless requests may have been stored in the unhealthy old one."""
        routes = self._instance.routes
        with anyio.move_on_after(ATTEMPT_S):
            await routes.find_leader(self.group, queue.topic)
        free = self._generation < 0 or all(request.certain for request in self.accumulator.unsettled)
        owner, route = routes.owner(queue), routes.known(queue.topic)
        if route is not None and not route.owners:  # recreated with plain queues: any of its groups rejects this one
            owner = self.group if route.group(self.group) else route.groups[0].name
        if free and owner != self.group:
            self._go_to(owner, -1)

    def _go_to(self, group: str, generation: int) -> None:
        self._generation = generation
        if group != self.group:
            self.group, self._view = group, self._instance.routes.group(group)
            self._link, self._changing = None, False
            self._avoid.clear()

    # Transmitting

    def _transmit(self) -> None:
        link = self._link
        if link is None:
            return
        channel = link.channel
        accumulator = self.accumulator
        if channel.closed:
            self._lost(link, channel.close_reason)
            return
        if not accumulator.in_flight:
            self._last_response_at = anyio.current_time()
            if self._changing:
                self._changing = False
                self._link = None
                self._wake.set()
                return
        elif self._changing:
            return
        now_ms = self._instance.clock.wall_ms()
        before = accumulator.waiting
        while channel.queued < QUEUED_BYTES_MAX and (request := accumulator.next_request()) is not None:
            if not link.timers and is_timed(request.slots[0].message.message):
                self._reject(link, request, _no_timers(link))
                continue
            if request.attempts == 1:
                self._moved_on(request.queue)
                remember_queues(request.slots)
            opaque = channel.next_opaque()
            try:
                frame = channel.request(self._command(request, opaque, now_ms))
            except BadRequest as error:  # an explicit batch that is too large for one frame
                self._reject(link, request, error)
                continue
            self.transmitted += 1
            channel.submit(frame, opaque, partial(self._on_reply, link, request))
        if before:
            self._one_by_one = before == 1

    def _command(self, request: SealedBatch, opaque: int, now_ms: int) -> Command:
        messages, routes = [slot.message for slot in request.slots], self._instance.routes
        if request.atomic:
            template = routes.template_for(slot.target or slot.queue for slot in request.slots)
            ext = atomic_fields(request.queue.group, self._producer_group, now_ms, template)
        else:
            ext = send_fields(
                request.queue, messages, self._producer_group, now_ms, routes.template_for([request.queue])
            )
        if self._logical is not None:
            ext["generation"] = str(self._generation)
        if self.accumulator.sequenced and self._pid is not None:
            ext["pid"] = self._pid
            ext["pe"] = "0"
            ext["ps"] = str(request.first)
            ext["pf"] = str(self.accumulator.floor)
            if request.again:
                ext["again"] = "1"
        body = request.body
        if body is None:
            if request.atomic:
                body = atomic_body((slot.target or slot.queue, slot.message) for slot in request.slots)
            else:
                body = messages[0].body if len(messages) == 1 else batch_body(messages)
            request.body = body
        code = RequestCode.SEND_MESSAGE_V2 if len(messages) == 1 else RequestCode.SEND_BATCH_MESSAGE
        if request.atomic:
            code = RequestCode.SEND_ATOMIC
        return Command(code=code, opaque=opaque, ext=ext, body=body)

    # Responses

    def _on_reply(self, link: Link, request: SealedBatch, reply: Reply) -> None:
        if isinstance(reply, Command):
            now = anyio.current_time()
            if (took := now - self._last_response_at) > SLOW_S:
                self._slow_until = now + min(SLOW_TIMES * took, SLOW_MAX_S)
            self._last_response_at = now
            self._handle_response(link, request, reply)
        else:
            self._lost(link, reply.message)
        if self.accumulator.due or self._link is None or self._changing:
            self._wake.set()

    def _handle_response(self, link: Link, request: SealedBatch, response: Command) -> None:
        of_this_group = self._logical is None or link is self._link
        news = of_this_group and self._instance.note_leader(self._view, response)
        if news and self._view.leader is not None:
            self._avoid.discard(self._view.leader)
        code = response.code
        if code in STORED_CODES:
            self.last_error = None
            self._instance.note_durability(self.group, response)
            self._stored(link, request, response)
        elif reason_of(response) == Reason.KEYS_MOVING:
            self._keys_moving(link, request, response)
        elif code in _NOT_STORED:
            self._again(link, request, response, certain=True, at_once=news or code == ResponseCode.OUT_OF_SEQUENCE)
        elif code == ResponseCode.OUTCOME_UNKNOWN:
            self._again(link, request, response, certain=False, at_once=news)
        elif code == ResponseCode.NOT_LEADER_FOR_QUEUE and request.atomic:
            self._reject(link, request, broker_error(response, link.addr))
        elif code == ResponseCode.NOT_LEADER_FOR_QUEUE:
            self._moved(link, request, response)
        elif rejects_message(response) or code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            if code == ResponseCode.INVALID_PARAMETER and self._replace_queue(link, request):
                return
            text = f"the broker rejected the message: {response.remark or response.code}"
            error = BadRequest(text, reason=reason_of(response))
            if error.reason in _STALE_ROUTE and not (request.atomic or request.again):
                self._reject(link, request, error, self._no_such_queue)
            elif len(request.slots) > 1 and request.slots[0].bundle is None:
                self._split(request)
            else:
                self._reject(link, request, error)
        elif code in _REFUSED_HERE:
            self._reject(link, request, refusal(response, link.addr), self._refused_here)
        elif code == ResponseCode.STALE_SEQUENCE:
            self._fail(
                request, lambda slot: self._unknown(slot, "an earlier attempt was abandoned and may have been stored")
            )
        elif request.attempts < ERROR_ATTEMPTS_MAX:
            self._again(link, request, response, certain=False, at_once=False)
        else:
            reason = str(refusal(response, link.addr))
            self._fail(request, lambda slot: self._unknown(slot, reason))

    def _stored(self, link: Link, request: SealedBatch, response: Command) -> None:
        if not self.accumulator.responded(request, stored=True):
            return
        self._mark_healthy()
        if request.atomic:
            self._stored_together(link, request, response)
            return
        ext = response.ext
        first = int(ext.get("queueOffset", -1))
        queue = request.queue
        self._instance.routes.stored(queue.topic, self.group)
        number = int(ext.get("queueId", queue.id))
        if number != queue.id:
            queue = Queue(queue.topic, queue.group, number)
        duplicate = ext.get("dup") in ("1", "true")
        ids = ext.get("msgId", "").split(",")
        at = from_ms(self._instance.clock.wall_ms())
        status = SendStatus(response.code)
        slots = request.slots
        if len(ids) != len(slots):
            ids = ids[:1] * len(slots)
        if self._link is link and self._view.leader != link.addr:
            self._end_detour(queue.topic)
        stored = StoredBatch(queue, first, status, duplicate, at, ids, link.addr, ext.get("recallHandle", ""))
        for place, slot in enumerate(slots):
            slot.place = place
            slot.settle(stored)

    def _end_detour(self, topic: str) -> None:
        """Switch from a forwarding replica to the leader, unless that is the leader that recently failed."""
        view, now = self._view, anyio.current_time()
        if view.leader is not None and ((view.leader, view.term) != self._passed_over or now >= self._detour_until):
            self._changing = True
        elif now >= self._doubt_at:
            self._doubt_at = now + RECOVERY_S
            self._instance.routes.moved(topic)

    def _stored_together(self, link: Link, request: SealedBatch, response: Command) -> None:
        duplicate = response.ext.get("dup") in ("1", "true")
        at = from_ms(self._instance.clock.wall_ms())
        places = decode_places(response.body)
        for slot, (number, offset, offset_id) in zip(request.slots, places, strict=True):
            assert slot.target is not None
            self._instance.routes.stored(slot.target.topic, slot.target.group)
            queue = Queue(slot.target.topic, slot.target.group, number)
            status = SendStatus(response.code)
            slot.settle(StoredBatch(queue, offset, status, duplicate, at, (offset_id,), link.addr))

    def _moved(self, link: Link, request: SealedBatch, response: Command) -> None:
        """Handle a response that the request's mapping item is closed and has not stored it."""
        ext = response.ext
        if "home" not in ext:  # RocketMQ does not name the new owner, so rely on the route
            self._again(link, request, response, certain=True, at_once=False)
            return
        self.accumulator.refused(request, certain=True)
        if not request.settled and self._link is link and ext["refused"] == str(self._generation):
            if request is self.accumulator.unsettled[0]:
                self._go_to(ext["home"], int(ext["generation"]))
            self._restart()

    def _keys_moving(self, link: Link, request: SealedBatch, response: Command) -> None:
        """Retry in the queues of the next route. Only its caller can choose those of an atomic send."""
        if request.atomic:
            self._reject(link, request, refusal(response, link.addr))
            return
        self._instance.routes.moved(request.queue.topic)
        if request.in_flight > 1 or request.doubtful:
            self._again(link, request, response, certain=True, at_once=False)
            return
        self.last_error, self.failed_at = refusal(response, link.addr), anyio.current_time()
        self._pause_until = self.failed_at + RETRY_S
        self._put_back(self.accumulator.withdraw(request))
        self._follow_keys()

    def _again(self, link: Link, request: SealedBatch, response: Command, *, certain: bool, at_once: bool) -> None:
        """Handle a failed transmission by restarting from the oldest unsettled request."""
        if not self.accumulator.refused(request, certain=certain) or self._link is not link:
            return
        error = refusal(response, link.addr)
        if self.accumulator.sequenced:
            self._restart()
        else:
            self._put_back(self.accumulator.retry(request))
        if response.code == ResponseCode.OUT_OF_SEQUENCE and request.attempts < ERROR_ATTEMPTS_MAX:
            return  # an earlier loss broke the order, and the restart has repaired it
        leader = self._view.leader
        if response.code == ResponseCode.OUTCOME_UNKNOWN and not at_once and leader not in (None, link.addr):
            self._avoid.add(leader)  # this replica forwarded it to a leader that died, and will see the next one first
        elif leader not in (None, link.addr) or not at_once:
            self._link = None
            if response.code != ResponseCode.SYSTEM_BUSY and not at_once:
                self._avoid.add(link.addr)
        if not at_once:
            self._pause_until = anyio.current_time() + self._backoff.next_s()
            self._mark_unhealthy(error)

    def _replace_queue(self, link: Link, request: SealedBatch) -> bool:
        """Refresh a route that may list too many queues. Return whether the messages were moved to queue 0."""
        slots = [slot for slot in request.slots if slot.outcome is None]
        for topic in sorted({(slot.target or slot.queue).topic for slot in slots}):
            self._instance.routes.moved(topic)
        queue, accumulator = request.queue, self.accumulator
        if self._logical is not None or queue.id == 0 or any(slot.pinned for slot in slots):
            return False
        if accumulator.responded(request, stored=False):
            for slot in slots:
                forget_queue(slot)
                slot.request, slot.queue = None, Queue(queue.topic, queue.group, 0)
                accumulator.put(slot)
        if accumulator.sequenced and self._link is link and accumulator.in_flight:
            self._restart()  # the following requests will be rejected as out of sequence
        return True

    def _split(self, request: SealedBatch) -> None:
        """Resend each message of a rejected automatic batch in its own request, since only one may be invalid."""
        for slot in request.slots:
            slot.message.alone = True
        self._put_back(self.accumulator.withdraw(request))

    def _reject(
        self,
        link: Link,
        request: SealedBatch,
        error: TrimqError,
        pass_on: Callable[[list[Slot], TrimqError], None] | None = None,
    ) -> None:
        """Handle a request that this queue will never store. Its messages fail, or go elsewhere through `pass_on`.

        Either is right only once every transmission was rejected, because an earlier one may have been stored.
        """
        accumulator = self.accumulator
        if request.doubtful or request.slots[0].doubtful or (request.interrupted and request.in_flight > 1):
            self._fail(request, lambda slot: self._unknown(slot, f"an attempt got no response, then {error.message}"))
        elif request.in_flight > 1:
            accumulator.refused(request, certain=True)
            return
        elif accumulator.responded(request, stored=False):
            slots = [slot for slot in request.slots if slot.outcome is None]
            is_unread = isinstance(error, Denied) and error.reason in _DENIED_UNREAD
            for slot in slots:
                if not (slot.again and is_unread):  # otherwise an earlier call may have stored it in this queue
                    forget_queue(slot)
                if pass_on is None:
                    slot.settle(error)
                else:
                    slot.request = None
            if pass_on is not None:
                pass_on(slots, error)
        if accumulator.sequenced and self._link is link and accumulator.in_flight:
            self._restart()  # the following requests will be rejected as out of sequence

    def _fail(self, request: SealedBatch, outcome: Callable[[Slot], TrimqError]) -> None:
        if self.accumulator.responded(request, stored=False):
            for slot in request.slots:
                slot.settle(outcome(slot))

    def _unknown(self, slot: Slot, reason: str) -> SendUnknown:
        message = slot.message.message
        return SendUnknown(f"message {message.id} to {slot.queue}: {reason}", id=message.id)

    # Failures

    def _lost(self, link: Link, reason: str) -> None:
        """Handle a lost connection. This is called once per request in flight, and only the first call acts."""
        if self._link is not link:
            return
        self._avoid.add(link.addr)
        self._link = None
        self._changing = False
        for request in self.accumulator.unsettled:
            request.interrupted |= request.in_flight > 0
        self._restart()
        self._mark_unhealthy(Disconnected(reason))

    def _abandon(self, reason: str) -> None:
        """Stop waiting for a silent connection. It stays open, so a late response is still processed."""
        link = self._link
        if link is not None:
            self._lost(link, reason)

    def _restart(self) -> None:
        self._put_back(self.accumulator.restart())

    def _put_back(self, slots: list[Slot]) -> None:
        for slot in slots:
            if not slot.again:
                forget_queue(slot)
        self.accumulator.put_back(slots)
        self._wake.set()

    def _mark_unhealthy(self, reason: TrimqError) -> None:
        self.last_error, self.failed_at = reason, anyio.current_time()
        if self.healthy:
            self.healthy = False
            log.info("replica group is unreachable", extra={"group": self.group, "reason": reason.message})
        movable = self.accumulator.take(lambda slot: not slot.pinned)
        if movable:
            self._reassign(self, movable)

    def _mark_healthy(self) -> None:
        self._hops = 0
        if not self.healthy:
            self.healthy = True
            self._avoid.clear()
            self._backoff.reset()


def remember_queues(slots: Sequence[Slot]) -> None:
    """Pin each message to its queue at its first transmission, until it is certain that it was not stored."""
    for slot in slots:
        message = slot.message.message
        if message._sent_to is None:
            object.__setattr__(message, "_sent_to", slot.target or slot.queue)


_DENIED_UNREAD = (Reason.MISSING_RIGHT, Reason.LOGIN_FAILED, Reason.OVER_QUOTA)
"""The denials that a broker makes before it looks for an earlier copy."""


def forget_queue(slot: Slot) -> None:
    """Unpin a message that was definitely not stored, so that it may go to any queue."""
    object.__setattr__(slot.message.message, "_sent_to", None)


def _no_timers(link: Link) -> BadRequest:
    return BadRequest(
        f"broker {link.addr} is older than RocketMQ 5 and would deliver the message immediately",
        advice="use delay_level instead of delay or at",
    )
