"""Carries one accumulator: finds the group's leader, transmits what the accumulator hands out, judges the answers.

One task per producer and replica group, woken by new messages, by answers and by lost connections; between two wake-ups
nothing here runs. Transmitting and judging are synchronous (the answer's callback runs in the connection's reader), so
the cost per message is a share of one wake-up.

The task does what its state says. The first state whose condition holds is the one that counts:

| state | condition | the task | goes on to |
|---|---|---|---|
| silent | requests in flight have had no answer for `STALL_S` | asks the name server who leads | ready, connecting |
| idle | nothing waits or is in flight | sleeps; looks for a group in trouble each second | connecting, ready |
| paused | the broker cannot store now | waits for `_pause_until` | connecting, ready |
| connecting | there is no link | tries the next replica, or waits and asks who leads | ready |
| changing | another replica leads, this one passes requests on | sends nothing until all are answered | connecting |
| ready | there is a link | transmits what the accumulator hands out | any other |

What an answer means stands in `_validate`. What is *not* an answer matters as much:
- the connection ends: everything in flight on it is doubtful; the accumulator begins again at another replica at once,
  which parks or passes the requests on until a leader is there;
- silence: a frozen leader keeps its connections, so the link is left when another replica leads by now, and after
  `SILENT_S` it counts as dead.

The accumulator of a logical queue stays with one piece of it, which its requests name, until that piece's group says
that the oldest unsettled request is not stored and never will be. So whatever is in doubt is settled where it may be
stored.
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
from trimq.errors import BadRequest, BrokerError, Disconnected, SendUnknown, TrimqError
from trimq.remoting.client import Reply
from trimq.wire.body.atomic import decode_places
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["Sender", "State"]

log = logging.getLogger(__name__)

SLOW_S = 0.5
"""An answer that takes longer makes a group a slow one ..."""
SLOW_TIMES, SLOW_MAX_S = 10, 30.0
"""... for so many times that long, at most so long."""
STALL_S = 0.3
"""Silence with requests in flight: ask who leads. Shorter than an election, which takes about half a second."""

RETRY_S = 0.1
"""Then again this often: every moment between the new leader's registration and our noticing is downtime."""

SILENT_S = 3.0
"""Silence after which a connection counts as dead; RocketMQ's send timeout."""

RECOVERY_S = 1.0
"""How often a group in trouble is looked at while nothing is bound to it."""

DETOUR_S = 30.0
"""A leader that could not be reached is tried again after so long, while another replica passes requests on."""

QUEUED_BYTES_MAX = 4 * 1024 * 1024
"""With so much unsent on the connection nothing more is encoded."""

ERROR_ATTEMPTS_MAX = 3
"""Transmissions after which a bare SYSTEM_ERROR is believed (Java's client tries three times, too)."""

_STORED = frozenset({0, 10, 11, 12})

_REFUSED_FOR_GOOD = frozenset(
    {
        ResponseCode.MESSAGE_ILLEGAL,
        ResponseCode.INVALID_PARAMETER,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
        ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    }
)
"""Nothing was stored, and nothing will be, whoever leads."""

_NO_SUCH_QUEUE = ("is out of range: topic", "has logical queues, which this producer does not know")
"""In the remarks of those among them that are due to an old route."""

_REFUSED_HERE = frozenset({ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST})
"""Nothing was stored, and nothing of this topic will be in this replica group; another one may take it."""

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
"""Surely not stored by this transmission; another one may go well."""


class State(Enum):
    """What a driver is about: see the table in the module docstring."""

    SILENT = "silent"
    IDLE = "idle"
    PAUSED = "paused"
    CONNECTING = "connecting"
    CHANGING = "changing"
    READY = "ready"


class Sender:
    """See the module docstring. `run` is its task; everything else is synchronous."""

    def __init__(
        self,
        instance: Instance,
        group: str,
        *,
        producer_group: str,
        pid: str | None,
        batching: bool,
        moved_on: Callable[[Queue], None],
        rehome: Callable[[Sender, list[Slot]], None],
        refused_here: Callable[[list[Slot], TrimqError], None],
        no_such_queue: Callable[[list[Slot], TrimqError], None],
        loop: EventLoop,
        logical: Queue | None = None,
    ) -> None:
        self._logical = logical
        self._generation = -1
        """Of the logical queue's piece that may store our requests; -1: none may, its group is asked which is open."""
        self.group = group
        self.accumulator = Accumulator(group, sequenced=pid is not None, batching=batching)
        self.healthy = True
        """False while the group cannot be reached or refuses: messages that may go elsewhere do."""
        self.last_error: TrimqError | None = None
        """Why it is not healthy; goes into the error of a message that ran out of time."""
        self._instance = instance
        self._view = instance.routes.group(group)
        self._producer_group = producer_group
        self._pid = pid
        self._moved_on = moved_on
        self._rehome = rehome
        self._refused_here = refused_here
        self._no_such_queue = no_such_queue
        self._loop = loop
        self.transmitted = 0
        """Requests sent, repetitions included."""
        self._wake = self._loop.event()
        self._poked = False
        """`poke` has set this `_wake` already."""
        self._link: Link | None = None
        self._one_by_one = True
        """Ready: what was transmitted last was a single message."""
        self._avoid: set[str] = set()
        """Connecting: addresses that did not answer, or could not store."""
        self._hops = 0
        """Connecting: replicas tried since something was stored, or since the last wait."""
        self._backoff = Backoff(instance.rng)
        """Connecting and paused: how long to wait."""
        self._pause_until = 0.0
        """Paused: until then; 0 when it is not."""
        self._passed_over: tuple[str | None, int] | None = None
        self._detour_until = self._doubt_at = 0.0
        """Ready, at another replica: leader and term that did not serve; when it is tried, and the route asked for."""
        self._changing = False
        self._silent = False
        self._heard = 0.0
        """When the link gave its last answer, or had nothing to answer."""
        self._slow_until = 0.0
        """Its answers took long: until then others are preferred."""
        self._request_at = 0.0
        """Silent: when the name server may be asked again."""

    @property
    def quick(self) -> bool:
        """Whether its answers came promptly of late."""
        return not self._slow_until or anyio.current_time() >= self._slow_until

    @property
    def state(self) -> State:
        """What the task does next."""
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
        """A message was put in.

        Where messages come one by one it goes out at once. Where the last ones came together, the next ones will, too:
        then the task sends them, after all who were woken by the same answers had their turn.
        """
        if self._one_by_one and self._link is not None and not self.accumulator.busy and not self._pause_until:
            self._transmit()
        elif not self._poked:
            self._poked = True
            self._wake.set()

    def wake(self) -> None:
        """There may be something to do."""
        self._wake.set()

    def check_at(self, now: float) -> None:
        """Called every 50 ms: notices silence, so that no accumulator needs a timer."""
        if self._link is None or self.accumulator.idle:
            return
        if not self.accumulator.in_flight:
            self._wake.set()
        elif now - self._heard >= STALL_S and now >= self._request_at:
            self._request_at = now + RETRY_S
            self._silent = True
            self._wake.set()

    # The task

    async def run(self) -> None:
        """Until cancelled."""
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
                    await anyio.lowlevel.checkpoint()  # tasks woken by the same answers put their next messages first
                    self._transmit()
                    await self._sleep(None)

    async def _rest(self) -> None:
        """Nothing to send. A group in trouble is looked at now and then, or nothing would ever go there again."""
        if self.healthy:
            await self._sleep(None)
            return
        await self._sleep(RECOVERY_S)
        if self.accumulator.idle and self._link is None:
            await self._connect()
        if self.accumulator.idle and self._link is not None:
            self.healthy = True

    async def _sleep(self, seconds: float | None) -> None:
        """Wait to be woken, at most `seconds`."""
        if seconds is None:
            await self._wake.wait()
        else:
            with anyio.move_on_after(seconds):
                await self._wake.wait()
        self._wake, self._poked = self._loop.event(), False

    async def _find_leader(self) -> None:
        """The link is silent: leave it when it has been for too long, or when somebody else leads by now."""
        link = self._link
        if link is None or not self.accumulator.in_flight:
            return
        silent = anyio.current_time() - self._heard
        if silent >= SILENT_S:
            self._abandon(f"{link.addr} has not answered for {silent:.1f} s")
            return
        with anyio.move_on_after(ATTEMPT_S):
            await self._instance.routes.find_leader(self.group)
        if self._link is link and self._view.leader not in (link.addr, None, *self._avoid):
            self._abandon(f"{link.addr} is silent, and {self._view.leader} leads by now")

    async def _connect(self) -> None:
        """Find a replica that may take our requests. Leaves no link when there is none yet: then `run` comes back."""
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
            reason = error if isinstance(error, Disconnected) else Disconnected(f"{addr} does not answer")
            self._mark_unhealthy(reason)
            return
        if not self.accumulator.unsettled:
            self.accumulator.sequenced = self._pid is not None and link.is_trimq
        self._link = link
        self._heard = anyio.current_time()

    async def _follow_route(self, queue: Queue) -> None:
        """The group of a logical queue does not serve, and may be gone: leave it, if nothing is in doubt there."""
        routes = self._instance.routes
        with anyio.move_on_after(ATTEMPT_S):
            await routes.find_leader(self.group, queue.topic)
        free = self._generation < 0 or all(request.certain for request in self.accumulator.unsettled)
        owner, route = routes.owner(queue), routes.known(queue.topic)
        if route is not None and not route.owners:  # recreated with plain queues: any of its groups refuses this one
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
            self._heard = anyio.current_time()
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
                self._refuse(link, request, _no_timers(link))
                continue
            if request.attempts == 1:
                self._moved_on(request.queue)
                remember_queues(request.slots)
            opaque = channel.next_opaque()
            try:
                frame = channel.request(self._command(request, opaque, now_ms))
            except BadRequest as error:  # an explicit batch that is too large for one
                self._refuse(link, request, error)
                continue
            self.transmitted += 1
            channel.submit(frame, opaque, partial(self._on_reply, link, request))
        if before:
            self._one_by_one = before == 1

    def _command(self, request: SealedBatch, opaque: int, now_ms: int) -> Command:
        messages = [slot.message for slot in request.slots]
        if request.atomic:
            ext = atomic_fields(request.queue.group, self._producer_group, now_ms)
        else:
            ext = send_fields(request.queue, messages, self._producer_group, now_ms)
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

    # Answers

    def _on_reply(self, link: Link, request: SealedBatch, reply: Reply) -> None:
        if isinstance(reply, Command):
            now = anyio.current_time()
            if (took := now - self._heard) > SLOW_S:
                self._slow_until = now + min(SLOW_TIMES * took, SLOW_MAX_S)
            self._heard = now
            self._validate(link, request, reply)
        else:
            self._lost(link, reply.message)
        if self.accumulator.due or self._link is None or self._changing:
            self._wake.set()

    def _validate(self, link: Link, request: SealedBatch, response: Command) -> None:
        of_this_group = self._logical is None or link is self._link
        news = of_this_group and self._instance.note_leader(self._view, response)
        if news and self._view.leader is not None:
            self._avoid.discard(self._view.leader)
        code = response.code
        if code in _STORED:
            self._stored(link, request, response)
        elif code in _NOT_STORED:
            self._again(link, request, response, certain=True, at_once=news or code == ResponseCode.OUT_OF_SEQUENCE)
        elif code == ResponseCode.OUTCOME_UNKNOWN:
            self._again(link, request, response, certain=False, at_once=news)
        elif code == ResponseCode.NOT_LEADER_FOR_QUEUE and request.atomic:
            self._refuse(link, request, BrokerError(code, response.remark, address=link.addr))
        elif code == ResponseCode.NOT_LEADER_FOR_QUEUE:
            self._moved(link, request, response)
        elif code in _REFUSED_FOR_GOOD:
            if code == ResponseCode.INVALID_PARAMETER and self._replace_queue(link, request):
                return
            reason = response.remark or str(response.code)
            error = BadRequest(f"the broker refuses the message: {reason}")
            if any(text in reason for text in _NO_SUCH_QUEUE) and not (request.atomic or request.again):
                self._reroute(link, request, error)
            else:
                self._refuse(link, request, error)
        elif code in _REFUSED_HERE:
            self._refuse(link, request, refusal(response, link.addr), others_may_take_it=True)
        elif code == ResponseCode.STALE_SEQUENCE:
            self._fail(
                request, lambda slot: self._unknown(slot, "an earlier attempt was given up and may have been stored")
            )
        elif request.attempts < ERROR_ATTEMPTS_MAX:
            self._again(link, request, response, certain=False, at_once=False)
        else:
            reason = str(refusal(response, link.addr))
            self._fail(request, lambda slot: self._unknown(slot, reason))

    def _stored(self, link: Link, request: SealedBatch, response: Command) -> None:
        if not self.accumulator.responded(request, stored=True):
            return
        self._well()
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
        """This replica may only pass our requests on: change to the leader, unless that is the one which failed us."""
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
        """The piece that this transmission named has not stored it, and is not open."""
        ext = response.ext
        if "home" not in ext:  # Apache's brokers leave the rest to the route
            self._again(link, request, response, certain=True, at_once=False)
            return
        self.accumulator.refused(request, certain=True)
        if not request.settled and self._link is link and ext["refused"] == str(self._generation):
            if request is self.accumulator.unsettled[0]:
                self._go_to(ext["home"], int(ext["generation"]))
            self._restart()

    def _again(self, link: Link, request: SealedBatch, response: Command, *, certain: bool, at_once: bool) -> None:
        """This transmission did not succeed: begin again, from the oldest unsettled request."""
        if not self.accumulator.refused(request, certain=certain) or self._link is not link:
            return
        error = refusal(response, link.addr)
        if self.accumulator.sequenced:
            self._restart()
        else:
            self._put_back(self.accumulator.repeat(request))
        if response.code == ResponseCode.OUT_OF_SEQUENCE and request.attempts < ERROR_ATTEMPTS_MAX:
            return  # the order was broken by an earlier loss, which going back has mended
        leader = self._view.leader
        if response.code == ResponseCode.OUTCOME_UNKNOWN and not at_once and leader not in (None, link.addr):
            self._avoid.add(leader)  # this replica passed it on to a leader that died, and will know the next one first
        elif leader not in (None, link.addr) or not at_once:
            self._link = None
            if response.code != ResponseCode.SYSTEM_BUSY and not at_once:
                self._avoid.add(link.addr)
        if not at_once:
            self._pause_until = anyio.current_time() + self._backoff.next_s()
            self._mark_unhealthy(error)

    def _replace_queue(self, link: Link, request: SealedBatch) -> bool:
        """The topic may have fewer queues than our route says. Returns whether the messages go to queue 0 instead."""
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
            self._restart()  # what followed it will be refused as out of sequence
        return True

    def _reroute(self, link: Link, request: SealedBatch, error: TrimqError) -> None:
        """Its queue does not exist. The messages may go to another one once every transmission was refused."""
        accumulator = self.accumulator
        if request.doubtful or (request.interrupted and request.in_flight > 1):
            self._fail(request, lambda slot: self._unknown(slot, f"an attempt had no answer, then {error.message}"))
        elif request.in_flight > 1:
            accumulator.refused(request, certain=True)
            return
        elif accumulator.responded(request, stored=False):
            slots = [slot for slot in request.slots if slot.outcome is None]
            for slot in slots:
                forget_queue(slot)
                slot.request = None
            self._no_such_queue(slots, error)
        if accumulator.sequenced and self._link is link and accumulator.in_flight:
            self._restart()  # what followed it will be refused as out of sequence

    def _refuse(self, link: Link, request: SealedBatch, error: TrimqError, *, others_may_take_it: bool = False) -> None:
        """This request will never be stored here."""
        accumulator = self.accumulator
        slots = [slot for slot in request.slots if slot.outcome is None]
        awaited = accumulator.responded(request, stored=False)
        if awaited:
            if others_may_take_it:
                for slot in slots:
                    forget_queue(slot)
                    slot.request = None
                self._refused_here(slots, error)
            elif len(slots) > 1 and slots[0].bundle is None:
                # One of them is at fault; the others only shared its request.
                for slot in slots:
                    slot.request = None
                    slot.message.alone = True
                accumulator.put_first(slots)
            else:
                for slot in slots:
                    forget_queue(slot)
                    slot.settle(error)
        if accumulator.sequenced and self._link is link and accumulator.in_flight:
            # What followed it will be refused as out of sequence: its numbers are missing.
            self._restart()

    def _fail(self, request: SealedBatch, outcome: Callable[[Slot], TrimqError]) -> None:
        if self.accumulator.responded(request, stored=False):
            for slot in request.slots:
                slot.settle(outcome(slot))

    def _unknown(self, slot: Slot, reason: str) -> SendUnknown:
        message = slot.message.message
        return SendUnknown(f"message {message.id} to {slot.queue}: {reason}", id=message.id)

    # Trouble

    def _lost(self, link: Link, reason: str) -> None:
        """The connection is gone. Called once per request in flight; the first call does the work."""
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
        """Stop waiting for a silent connection. It stays open: a late answer still counts."""
        link = self._link
        if link is not None:
            self._lost(link, reason)

    def _restart(self) -> None:
        self._put_back(self.accumulator.restart())

    def _put_back(self, slots: list[Slot]) -> None:
        for slot in slots:
            if not slot.again:
                forget_queue(slot)
        self.accumulator.put_first(slots)
        self._wake.set()

    def _mark_unhealthy(self, reason: TrimqError) -> None:
        self.last_error = reason
        if self.healthy:
            self.healthy = False
            log.info("replica group not reachable", extra={"group": self.group, "reason": reason.message})
        movable = self.accumulator.take_unpinned()
        if movable:
            self._rehome(self, movable)

    def _well(self) -> None:
        self._hops = 0
        if not self.healthy:
            self.healthy = True
            self._avoid.clear()
            self._backoff.reset()


def remember_queues(slots: Sequence[Slot]) -> None:
    """From its first transmission on a message belongs to its queue, until it is certain that it was not stored."""
    for slot in slots:
        message = slot.message.message
        if message._sent_to is None:
            object.__setattr__(message, "_sent_to", slot.target or slot.queue)


def forget_queue(slot: Slot) -> None:
    """It is certain that the message was not stored: it may go anywhere."""
    object.__setattr__(slot.message.message, "_sent_to", None)


def _no_timers(link: Link) -> BadRequest:
    return BadRequest(
        f"the broker {link.addr} is older than RocketMQ 5 and would deliver the message at once",
        advice="use delay_level instead of delay and at",
    )
