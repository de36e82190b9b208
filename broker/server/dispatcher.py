"""The request dispatcher, which selects a request's handler, where it runs, and the role that it requires.

`Dispatcher` is the only entry point into the broker. The listener and the peer links pass it all frames of one read at
once. Oversized requests are refused (`trimq.remoting.request_limits`), and if accounts are enabled,
`broker.server.access` removes unauthorized ones. Each remaining request is decoded and handled according to its code:

- A *hot* handler responds synchronously, or passes the request to the admission, which responds on commit.
- A leader-only request is forwarded to the leader as the raw frame. Only a tool's commit gains a flag.
- Requests that end transactions are served together, after the other requests of the read.
- A request that may wait for other replica groups, or is forwarded to its queue's owner, gets its own task.
- Any other request is queued in its worker pool.
- An unknown code gets REQUEST_CODE_NOT_SUPPORTED, and a `Refused` is sent with its own code and remark.

A request that another replica forwarded is routed by the same table, but is never forwarded again.

Unsupported requests of RocketMQ's tools are rejected like unknown codes, but with a reason and an alternative for the
operator. `docs/reference/mqadmin.md` lists the commands.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Protocol

import trio

from broker.auth.rights import OPEN
from broker.hooks import Component, background_task
from broker.log.plain_sends import PlainSends
from broker.log.requests import born_host, leader_ext
from broker.replication.base import (
    EntryFate,
    NotLeading,
    OutcomeUnknown,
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
from broker.server.request import QueueElsewhere, Refused, Request
from broker.server.routes import Needs, RequestRoute, Slow
from broker.server.send_gatherer import SendGatherer
from trimq.errors import ProtocolError
from trimq.remoting.request_limits import RequestLimits
from trimq.remoting.server import Connection, ReplyTo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, decode, encode, encode_response, response_to
from trimq.wire.leader_reads import AT_LEADER, LEADER_READS
from trimq.wire.reasons import Reason
from trimq.wire.requests import SEND_CODES, peek_code
from trimq.wire.signature import SIGNATURE

__all__ = ["REFUSALS", "Dispatcher"]


_COLD = "there is no cold data flow control: the log is not memory-mapped, so reads never take memory from writes"
_CONTAINER = "containers are not supported: use `trimq broker create` and `trimq broker remove-replica`"
_ROCKSDB = "nothing is stored in RocksDB: configuration and offsets are entries in the log"
_FOLLOWER = "replicas use trimq's own replication: a RocketMQ slave cannot follow a trimq broker"
_TO_CLIENTS = "brokers send this request to clients, and do not serve it"
_NAME_SERVER = "this is a name server request: send it to a name server"

REFUSALS: Mapping[int, str] = MappingProxyType(
    {
        **dict.fromkeys((39, 40, 220, 221, 326, 9122), _TO_CLIENTS),
        **dict.fromkeys((9072, 9075, 9083), "the directory has replaced this request: upgrade the sender"),
        **dict.fromkeys((43, 45, 60), _FOLLOWER),
        61: "use `trimq message delayed` to list delayed messages",
        **dict.fromkeys((100, 101, 102, 103, 104, 106, 205, 206, 216, 217, 219, 224), _NAME_SERVER),
        **dict.fromkeys((304, 311, 312, 313, 318, 319, 322, 327, 901, 904), _NAME_SERVER),
        905: "there is no acting master: each replica group elects or promotes its leader",
        54: "account secrets are never returned: `mqadmin listUser` and `listAcl` show everything else",
        353: "reading cannot be forbidden per topic yet: disable consumeEnable for the consumer group (updateSubGroup)",
        354: _ROCKSDB,
        355: _ROCKSDB,
        902: _CONTAINER,
        903: _CONTAINER,
        908: "the flush position cannot be set: replicas find their common prefix by comparing terms",
        1001: "there is no controller: each Raft group elects its leader",
        1002: "there is no controller: each Raft group elects its leader; to change it, stop the leader or transfer "
        "leadership",
        1005: "there is no controller: each Raft group elects its leader; query the brokers (haStatus, getBrokerEpoch)",
        1006: "there is no controller: query the leader (haStatus)",
        1009: "there is no controller to configure",
        1010: "there is no controller to configure",
        1011: "there is no controller: change the members of a Raft group with `trimq broker`",
        2001: _COLD,
        2002: _COLD,
        2003: _COLD,
        2004: _COLD,
        5001: "there is one timer engine",
        200072: "lite topics are acknowledged like other pops, with 200051",
        200073: _TO_CLIENTS,
        200056: "pop state is stored in the log, so there is nothing to export or roll back",
    }
)
"""Request code → the reason why it is not supported, and the alternative."""


log = logging.getLogger(__name__)

POOL_TIMEOUT_S = 5.0
"""Time limit of a request in a pool worker. By then the client has timed out (3 s, or 5 s for queries)."""
TASK_TIMEOUT_S = 35.0
"""Time limit of a request in its own task, which may be forwarded several times."""
TASKS_MAX = 16_384
TASK_BYTES_MAX = 64 << 20
READY_S = 1.5
"""Time that a request waits for this replica, which is already elected, to become a ready leader."""
_POPS = frozenset({RequestCode.POP_MESSAGE, RequestCode.POP_LITE_MESSAGE})


def _not_supported(code: int) -> str:
    # The wording is RocketMQ's, which its tools and users recognise. trimq adds the reason, if there is one.
    reason = REFUSALS.get(code)
    return f" request type {code} not supported" + (f": {reason}" if reason else "")


def _busy(error: Overloaded, command: Command) -> Refused:
    """Return the refusal for an overloaded replica.

    With too few replicas in sync, RocketMQ responds to a send with a plain SYSTEM_ERROR (IN_SYNC_REPLICAS_NOT_ENOUGH).
    trimq's sends and all other requests get SYSTEM_BUSY, on which a client backs off and retries.
    """
    if not isinstance(error, TooFewInSync):
        return Refused(ResponseCode.SYSTEM_BUSY, f"[OVERLOAD]system busy, {error}: try again shortly")
    is_rocketmq_send = command.code in SEND_CODES and "pid" not in command.ext
    return Refused(ResponseCode.SYSTEM_ERROR if is_rocketmq_send else ResponseCode.SYSTEM_BUSY, str(error))


class LeaderlessService(Protocol):
    """Serves some leader-only requests provisionally while there is no leader."""

    @property
    def alone(self) -> bool:
        """Whether this is a slave whose master has been down for a while."""

    def note(self, command: Command) -> None:
        """Observe a leader-only request that this replica cannot serve itself."""

    def respond(self, command: Command, outcome: WriteOutcome) -> bytes | None:
        """Return a provisional response to a request that reached no leader in time, or None."""

    def without_error(self, query: Command, response: bytes) -> bytes | None:
        """Replace or drop the response to a consumer's query if it is an error that its client would misread."""


class Dispatcher(Component):
    """Serves the frames of one replica. It is a `remoting.Service` without the connection tracking."""

    def __init__(
        self,
        replicator: Replicator,
        forwarder: Forwarder,
        routes: Mapping[int, RequestRoute],
        leaderless: LeaderlessService,
        responded: Callable[[ReplyTo, Command], None],
        counters: Counters,
        access: Access,
        forward_to_owner: Callable[[Request, QueueElsewhere], Awaitable[Command | None]],
        plain_sends: PlainSends,
        before_forwarding: Callable[[Command, ReplyTo], Command],
    ) -> None:
        self._before_forwarding = before_forwarding
        self._gatherer = SendGatherer(plain_sends, replicator.proposals, self._route)
        self._forward_to_owner = forward_to_owner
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
        """Host the tasks of the requests that have their own, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._tasks = None

    def serve(self, reply: ReplyTo, frames: Sequence[bytes]) -> bool:
        """Handle all frames of one read from a client. Raises `ProtocolError` if a frame is malformed.

        Returns False if accounts are enabled and none of the frames is a signed request, so the client has not
        authenticated.
        """
        self._gate.gather()
        try:
            return self._serve(reply, frames, forwarded=False)
        finally:
            self._gate.form()

    def screen(self, conn: Connection, head: bytes, size: int) -> bool:
        """Refuse a large frame on its header alone, if it is oversized, or is unsigned while accounts are enabled."""
        if self._limits.refuses(conn, head, size):
            self.refused += 1
            return True
        if not self._access.on or conn.known:
            return False
        command = decode(head)
        if command.is_response:
            return True  # the broker sends no requests to an unauthenticated client
        return not command.ext.get(SIGNATURE) and not self._access.admitted(conn, [head], self._rights)

    def serve_forwarded(self, reply: ReplyTo, frames: Sequence[bytes]) -> None:
        """Handle frames that another replica forwarded, or that were parked until this replica became the leader.

        The frames include their length prefix.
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
            if code in LEADER_READS and route is not None and AT_LEADER in decode(frame).ext:
                route = replace(route, needs=Needs.READY_OR_SLAVE)
            if route is None:
                self._unknown(frame, reply)
            elif route.at_once is not None and self._replicator.is_ready and self._may_serve(route):
                self._serve_together(code, reply, frames[number:], forwarded=forwarded)
                return
            elif route.needs is not Needs.NOTHING and not self._may_serve(route):
                self._forward_to_leader(frame, reply, forwarded=forwarded)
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
        """Serve the frames with other codes, which may now form longer runs, then all with this code in one call."""
        route, codes = self._routes[code], list(map(peek_code, frames))
        assert route.at_once is not None
        self._route(
            reply, [frame for frame, each in zip(frames, codes, strict=True) if each != code], forwarded=forwarded
        )
        pooled = [self._pooled(route, frame, reply) for frame, each in zip(frames, codes, strict=True) if each == code]
        for request in route.at_once([request for request in pooled if request is not None]):
            self._offer(route, request)

    def _needed_login(self, frame: bytes) -> bool:
        """Return whether an admitted frame's signature was checked. Responses and open requests are not checked."""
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
        # A leader that is not ready yet soon will be, and the pool's worker waits for that.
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
            with self._access.paying(partial(decode, frame), reply):
                response = route.hot(typed, reply)
        except ProtocolError as error:
            self._bad_header(frame, reply, error)
            return
        except QueueElsewhere as queue:
            command = self._before_forwarding(decode(frame), reply)
            self.start_task(Request(command, reply, len(frame)), partial(self._forward, queue))
            return
        except Refused as refusal:
            response = self._refused_frame(typed.opaque, typed.serialize, refusal)
        except NotLeading as error:
            response = self._refused_frame(typed.opaque, typed.serialize, self.not_available(error))
        except Overloaded as error:
            response = self._refused_frame(typed.opaque, typed.serialize, _busy(error, decode(frame)))
            self.busy += 1
        except Exception as error:
            # A forwarded request runs in the task of a peer link, where an exception would stop the replica.
            log.exception("request failed", extra={"code": typed.code, "peer": reply.peer})
            failure = Refused(ResponseCode.SYSTEM_ERROR, f"{type(error).__name__}: {error}")
            response = self._refused_frame(typed.opaque, typed.serialize, failure)
        if response is not None and not typed.is_oneway:
            reply.send(response)

    def start_task(self, request: Request, handler: Slow) -> None:
        """Serve a request in its own task. `handler` is called immediately, so it sees requests in order."""
        if self._tasks is None or self._task_count >= TASKS_MAX or self._task_bytes >= TASK_BYTES_MAX:
            self.busy += 1
            busy = "[OVERLOAD]too many requests for logical queues are waiting: try again in a second"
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
        response = await self._forward_to_owner(request, queue)
        if response is not None:
            return request.relay(response)
        route, frame = self._routes[request.command.code], encode(request.command)[4:]
        (self._enqueue if route.hot is None else self._serve_hot)(route, frame, request.reply)
        return None

    def _bad_header(self, frame: bytes, reply: ReplyTo, error: ProtocolError) -> None:
        """Respond with an error to invalid header fields. A malformed frame raises, which closes the connection."""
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
        """Return the request for the route's pool, or None if the frame is a response or was given its own task."""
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
            with trio.fail_after(limit_s), self._access.paying(lambda: request.command, request.reply):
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
            ext = leader_ext(error.hint) | Reason.OUTCOME_UNKNOWN.ext
            return request.respond(ResponseCode.SYSTEM_ERROR, "the outcome is unknown: try again", ext)
        except trio.TooSlowError:
            remark = f"timed out after {limit_s:g} s and the outcome is unknown: try again"
            return request.respond(ResponseCode.SYSTEM_ERROR, remark, Reason.OUTCOME_UNKNOWN.ext)
        except Exception as error:
            # One request must not cancel the others. An error that breaks the group stops it elsewhere.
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

    def _forward_to_leader(self, frame: bytes, reply: ReplyTo, *, forwarded: bool) -> None:
        """Forward a leader-only request to the leader, unless it was already forwarded.

        A replica that is stopping forwards no pop. Its response could come too late, and strand the leased messages.
        """
        request = Request(decode(frame), reply, len(frame))
        if request.command.is_response:
            self._responded(reply, request.command)
            return
        self._leaderless.note(request.command)
        if forwarded or (self._gate.draining and request.command.code in _POPS):
            self._send(request, self._refused(request, self.not_available(NotLeading(self._replicator.leader))))
            return
        marked = self._before_forwarding(request.command, reply)
        whole = len(frame).to_bytes(4, "big") + frame if marked is request.command else encode(marked)
        send = send_id(request.command, born_host(reply.peer))
        if not self._forwarder.submit(whole, reply, oneway=request.oneway, send=send):
            self.busy += 1
            busy = (
                "[REJECTREQUEST]system busy, too many requests are waiting for the leader of this group: try again "
                "later"
            )
            self._send(request, request.respond(ResponseCode.SYSTEM_BUSY, busy, leader_ext(self._replicator.leader)))

    def not_available(self, error: NotLeading) -> Refused:
        hint = error.hint if error.hint.addr else self._replicator.leader
        where = f"the leader is {hint.addr}" if hint.addr else "which has no leader at the moment"
        return Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE,
            f"this replica is not the leader of its group, {where}: refresh the route and try again",
            leader_ext(hint) | Reason.NOT_LEADER.ext,
        )

    def refusal(self, frame: bytes, reply: ReplyTo, outcome: WriteOutcome) -> bytes | None:
        """Return the response to a frame that could not be forwarded to the leader, or None if it is oneway."""
        command = decode(memoryview(frame)[4:])
        if command.is_oneway:
            return None
        provisional = self._leaderless.respond(command, outcome)
        if provisional is not None:
            return provisional
        response = encode_response(command.opaque, command.serialize, *self._outcome(command, outcome))
        return self._for_client(command, response)

    def _for_client(self, command: Command, response: bytes) -> bytes | None:
        if command.code in (RequestCode.QUERY_CONSUMER_OFFSET, RequestCode.GET_CONSUMER_LIST_BY_GROUP):
            return self._leaderless.without_error(command, response)
        return response

    def _outcome(self, command: Command, outcome: WriteOutcome) -> tuple[int, dict[str, str], str]:
        ext = leader_ext(outcome.leader)
        is_trimq = "pid" in command.ext
        if outcome.result is EntryFate.LOST:
            code = ResponseCode.NOT_STORED if is_trimq else ResponseCode.SERVICE_NOT_AVAILABLE
            return code, ext, "this group has no leader at the moment, nothing was stored: try again"
        remark = "the leader was lost before it responded and the outcome is unknown: send the same message again"
        if is_trimq:
            return ResponseCode.OUTCOME_UNKNOWN, ext, remark
        return ResponseCode.SYSTEM_ERROR, ext | Reason.OUTCOME_UNKNOWN.ext, remark

    def _refused(self, request: Request, refusal: Refused) -> bytes:
        return self._refused_frame(request.command.opaque, request.serialize, refusal)

    def _refused_frame(self, opaque: int, serialize: int, refusal: Refused) -> bytes:
        self.refused += 1
        return encode_response(opaque, serialize, refusal.code, refusal.ext, refusal.remark)

    def _send(self, request: Request, frame: bytes | None) -> None:
        if frame is not None and not request.oneway and (frame := self._for_client(request.command, frame)):
            request.reply.send(frame)
