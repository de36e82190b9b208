"""The request dispatcher: which processor serves a request code, where it runs, and what the replica must be for it.

`Dispatcher` is the one way into the broker: the listener and the peer links hand it frames, all of one read pass at
once. Requests over a size limit are refused (`trimq.remoting.request_limits`). Where accounts are on,
`broker.server.access` takes out what may not be served. The rest is decoded, the code looked up, and then one of these
things happens:

- a *hot* processor answers synchronously (or hands the request to the admission, which answers on commit);
- a request only the leader may serve goes on to the leader as the raw frame;
- the ends of transactions are served together, after the other requests of the read;
- anything else enters its pool;
- a request that may wait for other replica groups gets a task, as does one that is forwarded to its queue's owner;
- an unknown code is answered REQUEST_CODE_NOT_SUPPORTED, a refusal with its own code and remark.

A request that another replica forwarded to this one is served by the same table but never forwarded again.

Requests of RocketMQ's tools that this broker will not serve are answered like unknown codes, but with the reason and
what to do instead: an operator who typed a command deserves better than a number. `docs/mqadmin.md` lists the commands.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Protocol

import trio

from broker.auth.rights import OPEN
from broker.hooks import Component, background_task
from broker.log.plain_sends import PlainSends
from broker.log.requests import OutcomeUnknown, born_host, leader_ext
from broker.queues.resolver import QueueElsewhere
from broker.replication.base import (
    EntryFate,
    NotLeading,
    Overloaded,
    ReplicaRole,
    Replicator,
    TooFewInSync,
    WriteOutcome,
)
from broker.replication.forwarding import Forwarder
from broker.replication.receipts import send_id
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.server.queue_forwarding import QueueForwarder
from broker.server.request import Refused, Request
from broker.server.routes import Needs, RequestRoute, Slow
from broker.server.send_gatherer import SendGatherer
from trimq.errors import ProtocolError
from trimq.remoting.request_limits import RequestLimits
from trimq.remoting.server import Connection, ReplyTo
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command, decode, encode, encode_response, response_to
from trimq.wire.requests import peek_code
from trimq.wire.signature import SIGNATURE

__all__ = ["REFUSALS", "Dispatcher"]


_COLD = (
    "reads never take memory from writes here (no page cache is shared by maps), so there is no cold data to hold back"
)
_CONTAINER = "containers are not supported: `trimq broker` has `create` and `remove-replica`"
_ROCKSDB = "nothing is stored in RocksDB: configuration and offsets are entries of the log"
_FOLLOWER = "replicas follow through the log itself: a RocketMQ slave cannot follow a broker of ours"
_TO_CLIENTS = "brokers ask this of clients, nobody asks it of a broker"
_NAME_SERVER = "this is a request to the name server: send it there"

REFUSALS: Mapping[int, str] = MappingProxyType(
    {
        **dict.fromkeys((39, 40, 220, 221, 326), _TO_CLIENTS),
        **dict.fromkeys((43, 45, 60), _FOLLOWER),
        61: "what waits for its time is listed by `trimq message delayed`",
        **dict.fromkeys((100, 101, 102, 103, 104, 106, 205, 206, 216, 217, 219, 224), _NAME_SERVER),
        **dict.fromkeys((304, 311, 312, 313, 318, 319, 322, 327, 901, 904, 9035, 9072), _NAME_SERVER),
        905: "there is no acting master to tell of: each replica group elects or promotes its leader",
        54: "no answer holds the secrets of accounts: `mqadmin listUser` and `listAcl` show the rest",
        353: "reading cannot be forbidden per topic yet: switch consumeEnable of the group off (updateSubGroup)",
        354: _ROCKSDB,
        355: _ROCKSDB,
        902: _CONTAINER,
        903: _CONTAINER,
        908: "the flush position is not set by request: replicas find their common end by comparing terms",
        1001: "there is no controller: each Raft group elects its leader",
        1002: "there is no controller: each Raft group elects its leader; to move it, stop the leader or hand it over",
        1005: "there is no controller: each Raft group elects its leader; ask brokers (haStatus, getBrokerEpoch)",
        1006: "there is no controller: ask the leader (haStatus)",
        1009: "there is no controller, and no configuration of one",
        1010: "there is no controller, and no configuration of one",
        1011: "there is no controller: members of a Raft group are changed by `trimq broker`",
        2001: _COLD,
        2002: _COLD,
        2003: _COLD,
        2004: _COLD,
        200072: "lite topics are acknowledged like other pops, with 200051",
        200073: _TO_CLIENTS,
        200056: "what is popped is in the log, so nothing is to be exported or rolled back",
    }
)
"""Request code → why not, and what instead."""


log = logging.getLogger(__name__)

POOL_TIMEOUT_S = 5.0
"""Longest stay of a slow request in its worker: past it the client has given up (3 s, queries 5 s)."""
TASK_TIMEOUT_S = 35.0
"""The same for a request with a task of its own, which may be forwarded several times."""
TASKS_MAX = 16_384
TASK_BYTES_MAX = 64 << 20
READY_S = 1.5
"""How long a request waits for this replica, which is elected already, to become a ready leader."""


def _not_supported(code: int) -> str:
    # The words are RocketMQ's, which tools and their users know; the reason, where there is one, is ours.
    reason = REFUSALS.get(code)
    return f" request type {code} not supported" + (f": {reason}" if reason else "")


def _busy(error: Overloaded, command: Command) -> Refused:
    """Too few replicas in sync is RocketMQ's IN_SYNC_REPLICAS_NOT_ENOUGH: a bare SYSTEM_ERROR. Our producers, to which
    that means an unknown outcome, hear what they wait and try again for."""
    if not isinstance(error, TooFewInSync):
        return Refused(ResponseCode.SYSTEM_BUSY, f"[OVERLOAD]system busy, {error}: try again a little later")
    is_trimq = "pid" in command.ext
    return Refused(ResponseCode.SYSTEM_BUSY if is_trimq else ResponseCode.SYSTEM_ERROR, str(error))


class LeaderlessService(Protocol):
    """Serves what it can of the leader's requests while there is no leader."""

    @property
    def alone(self) -> bool:
        """Whether this is a slave whose master has been down for a while."""

    def note(self, command: Command) -> None:
        """See a request for which no leader is known."""

    def respond(self, command: Command, outcome: WriteOutcome) -> bytes | None:
        """A provisional response to a request that found no leader in time, if there is one."""


class Dispatcher(Component):
    """Serves frames of one replica (a `remoting.Service` without its connection bookkeeping)."""

    def __init__(
        self,
        replicator: Replicator,
        forwarder: Forwarder,
        routes: Mapping[int, RequestRoute],
        leaderless: LeaderlessService,
        responded: Callable[[ReplyTo, Command], None],
        counters: Counters,
        access: Access,
        queue_forwarder: QueueForwarder,
        plain_sends: PlainSends,
    ) -> None:
        self._gatherer = SendGatherer(plain_sends, replicator.proposals, self._route)
        self._queue_forwarder = queue_forwarder
        self._task_count = self._task_bytes = 0
        self._tasks: trio.Nursery | None = None
        self._replicator = replicator
        self._gate = replicator.proposals
        self._forwarder = forwarder
        self._routes = routes
        self._rights = {code: route.right for code, route in routes.items()}
        self._leaderless = leaderless
        self._responded = responded
        self._counters = counters
        self._access = access
        self._limits = RequestLimits()
        self.requests = 0
        self.refused = 0
        self.busy = 0
        forwarder.serve = self.serve_forwarded
        forwarder.refusal = self.refusal

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the requests that have tasks of their own, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._tasks = None

    def serve(self, reply: ReplyTo, frames: Sequence[bytes]) -> bool:
        """Handle all frames of one read pass of a client. `ProtocolError` when one of them is no request of ours.

        False when accounts are on and none of them is a signed request: the client has not logged in.
        """
        self._gate.gather()
        try:
            return self._serve(reply, frames, forwarded=False)
        finally:
            self._gate.form()

    def screen(self, conn: Connection, head: bytes, size: int) -> bool:
        """Refuse a large frame by its header if it is over its limit, or unsigned while accounts are on."""
        if self._limits.refuses(conn, head, size):
            self.refused += 1
            return True
        if not self._access.on or conn.known:
            return False
        command = decode(head)
        if command.is_response:
            return True  # the broker asks nothing of a client that has not logged in
        return not command.ext.get(SIGNATURE) and not self._access.admitted(conn, [head], self._rights)

    def serve_forwarded(self, reply: ReplyTo, frames: Sequence[bytes]) -> None:
        """Handle what another replica forwarded, or what was parked here until this replica became the leader.

        These are whole frames, length word included.
        """
        self._counters.forwarded_in += len(frames)
        self._serve(reply, [frame[4:] for frame in frames], forwarded=True)

    def _serve(self, reply: ReplyTo, frames: Sequence[bytes], *, forwarded: bool) -> bool:
        self.requests += len(frames)
        within = self._limits.admitted(reply, frames)
        self.refused += len(frames) - len(within)
        frames, logged_in = within, True
        if self._access.on:
            frames = self._access.admitted(reply, frames, self._rights)
            logged_in = getattr(reply, "known", True) or any(map(self._needed_login, frames))
        if forwarded or not self._gatherer.offer(reply, frames, self._tasks):
            self._route(reply, frames, forwarded=forwarded)
        return logged_in

    def _route(self, reply: ReplyTo, frames: Sequence[bytes], *, forwarded: bool = False) -> None:
        routes = self._routes
        served, batching = 0, True
        for number, frame in enumerate(frames):
            if number < served:
                continue
            route = routes.get(code := peek_code(frame))
            if route is None:
                self._unknown(frame, reply)
            elif route.at_once is not None and self._replicator.is_ready and self._may_serve(route):
                self._serve_together(code, reply, frames[number:], forwarded=forwarded)
                return
            elif route.needs is not Needs.NOTHING and not self._may_serve(route):
                self._elsewhere(frame, reply, forwarded=forwarded)
            elif route.take is not None and batching:
                try:
                    served = number + route.take(reply, frames, number)
                except (Refused, NotLeading, Overloaded):
                    batching = False
                if served <= number:
                    self._serve_hot(route, frame, reply)
            elif route.hot is not None:
                self._serve_hot(route, frame, reply)
            else:
                self._enqueue(route, frame, reply)

    def _serve_together(self, code: int, reply: ReplyTo, frames: Sequence[bytes], *, forwarded: bool) -> None:
        """Serve the other frames, which may now form longer runs, and then all with this code in one call."""
        route, codes = self._routes[code], list(map(peek_code, frames))
        assert route.at_once is not None
        self._route(
            reply, [frame for frame, each in zip(frames, codes, strict=True) if each != code], forwarded=forwarded
        )
        pooled = [self._pooled(route, frame, reply) for frame, each in zip(frames, codes, strict=True) if each == code]
        for request in route.at_once([request for request in pooled if request is not None]):
            self._offer(route, request)

    def _needed_login(self, frame: bytes) -> bool:
        """Whether an admitted frame had its signature checked: responses and open requests are admitted without."""
        command = decode(frame)
        return not command.is_response and self._rights.get(command.code) is not OPEN

    def _unknown(self, frame: bytes, reply: ReplyTo) -> None:
        command = decode(frame)
        if command.is_response:
            self._responded(reply, command)
            return
        route = self._routes.get(command.code)
        if route is not None:
            raise ProtocolError(f"request {command.code} has an unusual header")
        self.refused += 1
        self._send(
            Request(command, reply),
            response_to(
                command,
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                remark=_not_supported(command.code),
            ),
        )

    def _may_serve(self, route: RequestRoute) -> bool:
        if route.needs is Needs.ADMITTING:
            return self._gate.admitting
        if route.needs is Needs.READY_OR_SLAVE and self._leaderless.alone:
            return True
        # A leader that is not ready yet will be in a moment: the pool's worker waits for that.
        return self._replicator.role.role is ReplicaRole.LEADER

    def _serve_hot(self, route: RequestRoute, frame: bytes, reply: ReplyTo) -> None:
        assert route.decode is not None
        assert route.hot is not None
        try:
            typed = route.decode(frame)
        except ProtocolError as error:
            self._bad_header(frame, reply, error)
            return
        try:
            if route.detach is not None and (handler := route.detach(typed)) is not None:
                self.start_task(Request(decode(frame), reply, len(frame)), handler)
                return
            response = route.hot(typed, reply)
        except ProtocolError as error:
            self._bad_header(frame, reply, error)
            return
        except QueueElsewhere as queue:
            self.start_task(Request(decode(frame), reply, len(frame)), partial(self._forward, queue))
            return
        except Refused as refusal:
            response = self._refused_frame(typed.opaque, typed.serialize, refusal)
        except NotLeading as error:
            response = self._refused_frame(typed.opaque, typed.serialize, self.not_available(error))
        except Overloaded as error:
            response = self._refused_frame(typed.opaque, typed.serialize, _busy(error, decode(frame)))
            self.busy += 1
        except Exception as error:
            # A forwarded request is served by the task of a peer link, whose failure would stop the replica.
            log.exception("request failed", extra={"code": typed.code, "peer": reply.peer})
            failure = Refused(ResponseCode.SYSTEM_ERROR, f"{type(error).__name__}: {error}")
            response = self._refused_frame(typed.opaque, typed.serialize, failure)
        if response is not None and not typed.is_oneway:
            reply.send(response)

    def start_task(self, request: Request, handler: Slow) -> None:
        """Serve a request in a task of its own. `handler` is called at once, so it sees requests in their order."""
        if self._tasks is None or self._task_count >= TASKS_MAX or self._task_bytes >= TASK_BYTES_MAX:
            self.busy += 1
            busy = "[OVERLOAD]too many requests for logical queues wait: try again in a second"
            self._send(request, request.respond(ResponseCode.SYSTEM_BUSY, busy))
            return
        work = handler(request)

        async def task() -> None:
            self._send(request, await self._respond_slowly(work, request, TASK_TIMEOUT_S))
            self._task_count -= 1
            self._task_bytes -= request.size

        self._task_count += 1
        self._task_bytes += request.size
        self._tasks.start_soon(task)

    async def _forward(self, queue: QueueElsewhere, request: Request) -> bytes | None:
        response = await self._queue_forwarder.forward(request, queue)
        if response is not None:
            return request.relay(response)
        route, frame = self._routes[request.command.code], encode(request.command)[4:]
        (self._enqueue if route.hot is None else self._serve_hot)(route, frame, request.reply)
        return None

    def _bad_header(self, frame: bytes, reply: ReplyTo, error: ProtocolError) -> None:
        """Fields that do not fit the code get an answer; bytes that are no frame end the connection."""
        command = decode(frame)
        if command.is_response:
            self._responded(reply, command)
            return
        self.refused += 1
        self._send(Request(command, reply), response_to(command, ResponseCode.SYSTEM_ERROR, remark=str(error)))

    def _enqueue(self, route: RequestRoute, frame: bytes, reply: ReplyTo) -> None:
        if (request := self._pooled(route, frame, reply)) is not None:
            self._offer(route, request)

    def _pooled(self, route: RequestRoute, frame: bytes, reply: ReplyTo) -> Request | None:
        """The request for the route's pool; None if the frame is a response, or has got a task of its own."""
        command = decode(frame)
        if command.is_response:
            self._responded(reply, command)
            return None
        request = Request(command, reply, len(frame))
        if route.detach is not None and (detached := route.detach(request)) is not None:
            self.start_task(request, partial(self._handle, detached, ready=self._needs_ready(route)))
            return None
        return request

    def _needs_ready(self, route: RequestRoute) -> bool:
        return route.needs is Needs.READY or (route.needs is Needs.READY_OR_SLAVE and not self._leaderless.alone)

    def _offer(self, route: RequestRoute, request: Request) -> None:
        assert route.pool is not None
        assert route.slow is not None
        handler, ready = route.slow, self._needs_ready(route)

        async def work() -> None:
            handling = self._handle(handler, request, ready=ready)
            self._send(request, await self._respond_slowly(handling, request, POOL_TIMEOUT_S))

        if not route.pool.offer(work, request.size):
            self.busy += 1
            self._send(request, self._refused(request, Refused(ResponseCode.SYSTEM_BUSY, route.pool.full)))

    async def _handle(self, handler: Slow, request: Request, *, ready: bool) -> bytes | None:
        if ready:
            await self._until_ready()
        return await handler(request)

    async def _respond_slowly(self, work: Awaitable[bytes | None], request: Request, limit_s: float) -> bytes | None:
        began = trio.current_time()
        try:
            with trio.fail_after(limit_s):
                return await work
        except QueueElsewhere as queue:
            self.start_task(request, partial(self._forward, queue))
            return None
        except Refused as refusal:
            return self._refused(request, refusal)
        except ProtocolError as error:
            return request.respond(ResponseCode.SYSTEM_ERROR, f"bad header or body: {error}")
        except NotLeading as error:
            return self._refused(request, self.not_available(error))
        except Overloaded as error:
            return self._refused(request, _busy(error, request.command))
        except OutcomeUnknown as error:
            return request.respond(
                ResponseCode.SYSTEM_ERROR, "the outcome is unknown: ask again", leader_ext(error.hint)
            )
        except trio.TooSlowError:
            return request.respond(
                ResponseCode.SYSTEM_ERROR, f"not finished within {limit_s:g} s: the outcome is unknown, ask again"
            )
        except Exception as error:
            # The top of a task: one request must not end the others. What broke the group ends it elsewhere.
            log.exception("request failed", extra={"code": request.command.code, "peer": request.reply.peer})
            return request.respond(ResponseCode.SYSTEM_ERROR, f"{type(error).__name__}: {error}")
        finally:
            self._counters.latencies.requests[request.command.code].add((trio.current_time() - began) * 1000)

    async def _until_ready(self) -> None:
        replicator = self._replicator
        if replicator.is_ready:
            return
        with trio.move_on_after(READY_S):
            async for event in replicator.subscribe():
                if event.ready:
                    return
                if event.role is not ReplicaRole.LEADER:
                    break
        if not replicator.is_ready:
            raise NotLeading(replicator.leader)

    def _elsewhere(self, frame: bytes, reply: ReplyTo, *, forwarded: bool) -> None:
        """The leader's business and we are not the leader: pass the raw frame on, once."""
        request = Request(decode(frame), reply, len(frame))
        if request.command.is_response:
            self._responded(reply, request.command)
            return
        self._leaderless.note(request.command)
        if forwarded:
            self._send(request, self._refused(request, self.not_available(NotLeading(self._replicator.leader))))
            return
        whole = len(frame).to_bytes(4, "big") + frame
        send = send_id(request.command, born_host(reply.peer))
        if not self._forwarder.submit(whole, reply, oneway=request.oneway, send=send):
            self.busy += 1
            busy = "[REJECTREQUEST]system busy, too much waits for the leader of this group: try again later"
            self._send(request, request.respond(ResponseCode.SYSTEM_BUSY, busy, leader_ext(self._replicator.leader)))

    def not_available(self, error: NotLeading) -> Refused:
        hint = error.hint if error.hint.addr else self._replicator.leader
        where = f"its leader is {hint.addr}" if hint.addr else "it has no leader at the moment"
        return Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE,
            f"this replica does not lead its group, {where}: refresh the route and try again",
            leader_ext(hint),
        )

    def refusal(self, frame: bytes, reply: ReplyTo, outcome: WriteOutcome) -> bytes | None:
        """The answer to a frame that could not be passed on to the leader (None for a oneway request)."""
        command = decode(memoryview(frame)[4:])
        if command.is_oneway:
            return None
        provisional = self._leaderless.respond(command, outcome)
        if provisional is not None:
            return provisional
        return encode_response(command.opaque, command.serialize, *self._outcome(command, outcome))

    def _outcome(self, command: Command, outcome: WriteOutcome) -> tuple[int, dict[str, str], str]:
        ext = leader_ext(outcome.leader)
        is_trimq = "pid" in command.ext
        if outcome.result is EntryFate.LOST:
            code = ResponseCode.NOT_STORED if is_trimq else ResponseCode.SERVICE_NOT_AVAILABLE
            return code, ext, "this group has no leader at the moment, nothing was stored: try again"
        code = ResponseCode.OUTCOME_UNKNOWN if is_trimq else ResponseCode.SYSTEM_ERROR
        return code, ext, "the leader was lost before it answered, the outcome is unknown: send the same message again"

    def _refused(self, request: Request, refusal: Refused) -> bytes:
        return self._refused_frame(request.command.opaque, request.serialize, refusal)

    def _refused_frame(self, opaque: int, serialize: int, refusal: Refused) -> bytes:
        self.refused += 1
        return encode_response(opaque, serialize, refusal.code, refusal.ext, refusal.remark)

    @staticmethod
    def _send(request: Request, frame: bytes | None) -> None:
        if frame is not None and not request.oneway:
            request.reply.send(frame)
