"""Serves gRPC calls by translating them into remoting requests.

Each kind of call is a generator without I/O. It yields the remoting requests that it needs, is sent their responses,
and returns the messages for its client:

    def recall(exchange, request):
        (response,) = yield [Command(code=RequestCode.RECALL_MESSAGE, ext=...)]
        return RecallMessageResponse(status=status_of(response))

Both protocols thus share one set of rules, a call needs no task of its own, and all requests from one read are served
together. `GrpcClients` drives the generators, as the service for `trimq.remoting.grpc_transport`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeAlias

import trio
from google.protobuf.message import DecodeError, Message

from trimq.errors import BadRequest, ProtocolError
from trimq.grpc.fields import FIELDS_MAX, has_too_many_fields
from trimq.grpc.namespaces import Namespaces, localize
from trimq.grpc.rocketmq_pb2 import Endpoints, TelemetryCommand
from trimq.grpc.status import Code, Refusal
from trimq.remoting.grpc_transport import MESSAGE_MAX_BYTES, Call, CallStatus, GrpcConnection
from trimq.wire.codes import LanguageCode, language_of
from trimq.wire.command import FLAG_ONEWAY, Command, decode, encode
from trimq.wire.signature import Credentials

__all__ = [
    "ENTRIES_MAX",
    "NODE",
    "RECEIVE_DEFAULT_BYTES",
    "REQUESTS_PER_PASS",
    "CallKind",
    "Commands",
    "Exchange",
    "GrpcClient",
    "GrpcClients",
    "Steps",
    "Telemetry",
]

log = logging.getLogger(__name__)


SERVICE: Final = "/apache.rocketmq.v2.MessagingService/"
TELEMETRY: Final = SERVICE + "Telemetry"
NODE: Final = "HTTP"
"""The language that the Node client reports."""
RECEIVE_DEFAULT_BYTES: Final = 4 << 20
"""The largest message that a gRPC library accepts by default. A 4 MiB body with its metadata exceeds it."""
_KEEP_RECEIVE_DEFAULT: Final = frozenset({NODE, "RUST", "DOTNET"})
"""The languages whose RocketMQ client neither raises that limit nor lets applications do so."""
CLIENTS_MAX: Final = 1_024
"""The limit per connection, which all clients of a Node process share. The oldest without a stream is evicted."""
CLIENT_ID_MAX: Final = 1_024
ENTRIES_MAX: Final = 1_024
"""The maximum number of messages in one send, or of receipt handles in one acknowledgement."""
REQUESTS_PER_PASS: Final = 64
"""The number of requests after which work that the server paces itself lets other tasks run."""
REQUEST_MAX_BYTES: Final = 64 << 10
"""The maximum decompressed size of a request, unless its call is in `LARGER_REQUESTS`."""
LARGER_REQUESTS: Final[Mapping[str, int]] = {
    SERVICE + "SendMessage": MESSAGE_MAX_BYTES,
    SERVICE + "AckMessage": 1 << 20,
    SERVICE + "SyncLiteSubscription": 3 << 20,
    TELEMETRY: 1 << 20,
}
FOLLOWERS_MAX: Final = 64
FOLLOWER_MAX_BYTES: Final = 4 << 10
"""The limits on calls that wait for another. Further or larger ones start at once."""
_TOO_MANY_FIELDS: Final = f"the request is over the limit of {FIELDS_MAX} fields"

Commands: TypeAlias = Sequence[Command]
Steps: TypeAlias = Generator[Commands, Commands, Message | Sequence[Message]]
"""A generator that yields requests, is sent their responses, and returns one message or a whole stream."""


@dataclass(frozen=True, slots=True)
class CallKind:
    """The definition of one gRPC method. Every response has a `status`, the only field set if the call is rejected."""

    request: type[Message]
    response: type[Message]
    steps: Callable[[Exchange, Any], Steps]  # Any: each kind has its own request type
    nothing: Callable[[], Sequence[Message]] | None = None
    """Returns the response to a long poll that ends empty. None if this method does not long-poll."""
    leads: Callable[[Any], bool] | None = None  # Any: each kind has its own request type
    """Returns whether the client's later calls of this method, unless they lead too, must wait for this request."""

    def refused(self, error: Exception) -> Message:
        refusal = error if isinstance(error, Refusal) else Refusal(Code.BAD_REQUEST, str(error))
        return self.response(status=refusal.status)  # type: ignore[call-arg]  # every response type has it


class Telemetry(Protocol):
    """The handler of a client's long-lived stream, which carries settings to the server and commands to the client."""

    def on_telemetry(self, client: GrpcClient, command: TelemetryCommand) -> None: ...

    def on_request(self, client: GrpcClient, request: Command) -> None:
        """Handle a request that the broker sends to this client as if it were a remoting client."""
        ...

    def left(self, client: GrpcClient) -> None:
        """Handle the end of the client's last stream, or of its connection."""
        ...


@dataclass(slots=True, eq=False)
class Exchange:
    """A call in progress."""

    client: GrpcClient
    call: Call | None = None
    """None if the broker started the exchange itself (`GrpcClients.start`)."""
    kind: CallKind | None = None
    steps: Steps | None = None
    responses: list[Any] = field(default_factory=list)  # Any: None until the response arrives
    missing: int = 0
    requested: Sequence[int] = ()
    """The opaques of the current step's requests."""
    undelivered: Commands = ()
    """The requests to issue if the client disconnects before it receives the response."""
    namespace: str = ""
    followers: list[Exchange] = field(default_factory=list)
    """The calls that start when this one ends (`CallKind.leads`)."""
    rate_wait_s: float | None = None
    """The wait that the send rate required at the call's first send, or 0. It decides the call's other sends too."""

    @property
    def left_s(self) -> float:
        """The seconds left to respond: until the client's deadline, or 0 if the server is draining."""
        if self.call is None:
            return math.inf
        return 0.0 if self.call.connection.draining else self.call.deadline - trio.current_time()


class GrpcClient:
    """One gRPC client on one connection. The broker treats it like any other connection (`ReplyTo`)."""

    one_of_several: Final = True
    """The same id may appear on other connections, because clients open one for each address list in their routes."""

    def __init__(
        self, clients: GrpcClients, connection: GrpcConnection, client_id: str, declared: Mapping[str, str]
    ) -> None:
        self.id = client_id
        self.connection = connection
        self.peer = connection.peer
        self.local = connection.local
        self.pacing = connection.pacing
        self.language = declared.get("x-mq-language", "")[:64]
        self.version = declared.get("x-mq-client-version", "")[:64]
        self.closed = False
        self.left = False
        """Whether its stream or connection has ended. After a failover, the Go client works for minutes without one."""
        self.credentials: Credentials | None = None
        """The credentials of the current call, which sign its remoting requests."""
        self.telemetry: Call | None = None
        self.namespace = ""
        """The namespace declared in the client's settings."""
        self.dialled: Endpoints | None = None
        """The address through which the client reached this server, if known."""
        self.data: Any = None
        """State owned by the `Telemetry` handler."""
        self.shares: dict[tuple[str, str], tuple[float, frozenset[int] | None]] = {}
        """By consumer group and topic: the expiry time, and the queues assigned to this client (None for all)."""
        self.leading: Exchange | None = None
        """The call in progress that later ones wait for (`CallKind.leads`)."""
        self._clients = clients
        self._language_code = _LANGUAGES.get(self.language) or language_of(self.language)
        self._opaque = 0
        self._waiting: dict[int, tuple[Exchange, int]] = {}
        self._frames: list[bytes] = []

    @property
    def lost(self) -> bool:
        return self.closed

    def can_receive(self, message: Message) -> bool:
        """Return False if the client is known to fail the call that carries this message."""
        return self.language not in _KEEP_RECEIVE_DEFAULT or message.ByteSize() <= RECEIVE_DEFAULT_BYTES

    def encode_command(self, command: TelemetryCommand) -> bytes:
        """Serialize a command for the telemetry stream, with names relative to the client's namespace."""
        return localize(command, self.namespace).SerializeToString()

    def request(self, exchange: Exchange, requests: Sequence[Command]) -> None:
        """Queue the requests, to be served together with the others of this pass."""
        exchange.responses, exchange.missing = [None] * len(requests), len(requests)
        exchange.requested = [self._put(request) for request in requests]
        for number, opaque in enumerate(exchange.requested):
            self._waiting[opaque] = exchange, number

    def notify(self, requests: Sequence[Command]) -> None:
        """Queue one-way requests, which get no response."""
        for request in requests:
            request.flag |= FLAG_ONEWAY
            self._put(request)

    def _put(self, request: Command) -> int:
        self._opaque = request.opaque = self._opaque + 1
        request.language = self._language_code
        if self.credentials is not None:
            self.credentials.sign(request.ext, request.body)
        self._frames.append(encode(request)[4:])
        self._clients.pending(self)
        return self._opaque

    def take_frames(self) -> list[bytes]:
        """Remove and return the queued request frames."""
        frames, self._frames = self._frames, []
        return frames

    def exchange_of(self, opaque: int) -> Exchange | None:
        """Return the exchange that waits for the response to this request."""
        waiting = self._waiting.get(opaque)
        return None if waiting is None else waiting[0]

    def forget(self, opaques: Iterable[int]) -> None:
        """Stop waiting for the responses to these requests."""
        for opaque in opaques:
            self._waiting.pop(opaque, None)

    def send(self, frame: bytes) -> None:
        """Receive one or more frames from the broker, usually responses. Implements `ReplyTo`."""
        if self.pacing.meter is not None:
            self.pacing.count(frame)
        at = 0
        while at < len(frame):
            end = at + 4 + int.from_bytes(frame[at : at + 4])
            command = decode(frame[at + 4 : end])
            at = end
            if not command.is_response:
                self._clients.telemetry.on_request(self, command)
            elif (waiting := self._waiting.pop(command.opaque, None)) is not None:
                exchange, number = waiting
                exchange.responses[number] = command
                exchange.missing -= 1
                if not exchange.missing:
                    self._clients.advance(exchange, exchange.responses)


_LANGUAGES: Final[Mapping[str, int]] = {NODE: LanguageCode.NODE_JS, "GOLANG": LanguageCode.GO}


class GrpcClients:
    """The gRPC clients of one server. Implements `grpc_transport.CallService`. `run` must be running."""

    def __init__(self, *, isolate_namespaces: bool = False) -> None:
        self._namespaces = Namespaces(isolated=isolate_namespaces)
        self._pending: dict[GrpcClient, None] = {}
        self._wake = trio.Event()

    def open(
        self,
        kinds: Mapping[str, CallKind],
        telemetry: Telemetry,
        serve: Callable[[Any, Sequence[bytes]], object],  # Any: a client stands in for a connection
        *,
        login: Callable[[Mapping[str, str]], Credentials | None] = lambda metadata: None,
        guarded: Callable[[], bool] = lambda: False,
        cancelled: Callable[[GrpcClient, Sequence[int]], Iterable[int]] = lambda client, opaques: (),
        closed: Callable[[GrpcClient], None] = lambda client: None,
    ) -> None:
        """Install the handlers. Call this before the first connection; the server is created before its handlers."""
        self.telemetry = telemetry
        self._kinds = {SERVICE + name: kind for name, kind in kinds.items()}
        self._serve = serve
        """Serves remoting frames, each without its length word."""
        self._login = login
        """Returns the credentials that sign a client's requests, given the call's headers. Raises `Refusal`."""
        self._guarded = guarded
        """Returns whether authentication is required."""
        self._cancelled = cancelled
        """Called with the requests that a client has abandoned. Returns those that will get no response."""
        self._closed = closed

    def may_meter(self) -> bool:
        """Only accounts have quotas."""
        return self._guarded()

    # --- connection events

    def on_open(self, call: Call) -> None:
        """Authenticate the call from its headers, before any of its messages is buffered."""
        if call.path != TELEMETRY and call.path not in self._kinds:
            call.finish(CallStatus.UNIMPLEMENTED, f"{call.path} is not implemented by this server")
            return
        call.max_bytes = LARGER_REQUESTS.get(call.path, REQUEST_MAX_BYTES)
        try:
            self._authenticate(call)
        except Refusal as refusal:
            if call.path == TELEMETRY:
                call.finish(CallStatus.UNAUTHENTICATED, refusal.status.message)
            else:
                call.data, call.discarding = self._kinds[call.path].refused(refusal), True
            return
        if call.path == TELEMETRY:
            call.accept()

    def _authenticate(self, call: Call) -> Credentials | None:
        """Return the call's credentials, or None if authentication is off. Raises `Refusal`."""
        if not self._guarded():
            return None
        credentials = self._login(call.metadata)
        if credentials is None:
            raise Refusal(
                Code.FORBIDDEN,
                "the request is not signed, but accounts are enabled: give the client an access key and secret",
            )
        return credentials

    def on_message(self, call: Call, message: bytes) -> bool:
        """Handle a unary request or a telemetry command. Return False if the client was not admitted."""
        if call.path == TELEMETRY:
            self._on_telemetry(call, message)
        else:
            self._requested(call, message)
        client = call.data.client if isinstance(call.data, Exchange) else call.data
        return client is not None and (client.credentials is not None or not self._guarded())

    def _requested(self, call: Call, message: bytes) -> None:
        kind = self._kinds[call.path]
        if call.data is not None:
            call.finish(CallStatus.INVALID_ARGUMENT, "a unary call must have exactly one request")
            return
        if has_too_many_fields(message, kind.request.DESCRIPTOR):
            call.finish(CallStatus.RESOURCE_EXHAUSTED, _TOO_MANY_FIELDS)
            return
        try:
            request = kind.request.FromString(message)
        except DecodeError as error:
            call.finish(CallStatus.INVALID_ARGUMENT, f"cannot decode the request: {error}")
            return
        try:
            client = self._client(call)
            namespace = self._namespaces.qualify(request, call.metadata)
        except Refusal as refusal:
            self._respond(call, kind.refused(refusal))
            return
        call.data = exchange = Exchange(client, call, kind, namespace=namespace)
        exchange.steps = kind.steps(exchange, request)
        if kind.leads is not None:
            leading = client.leading
            if kind.leads(request):
                client.leading = exchange
            elif leading is not None and len(leading.followers) < FOLLOWERS_MAX and len(message) <= FOLLOWER_MAX_BYTES:
                leading.followers.append(exchange)
                return
        self.advance(exchange, None)

    def _on_telemetry(self, call: Call, message: bytes) -> None:
        if has_too_many_fields(message, TelemetryCommand.DESCRIPTOR):
            call.finish(CallStatus.RESOURCE_EXHAUSTED, _TOO_MANY_FIELDS)
            return
        try:
            client = self._client(call)
            client.telemetry, client.left = call, False
            call.data = client
            command = TelemetryCommand.FromString(message)
            namespace = self._namespaces.qualify(command, call.metadata)
            if command.HasField("settings"):
                client.namespace = namespace
            self.telemetry.on_telemetry(client, command)
        except Refusal as refusal:
            unknown = refusal.status.code in (Code.UNAUTHORIZED, Code.FORBIDDEN)
            call.finish(CallStatus.UNAUTHENTICATED if unknown else CallStatus.INVALID_ARGUMENT, refusal.status.message)
        except DecodeError as error:
            call.finish(CallStatus.INVALID_ARGUMENT, f"cannot decode the command: {error}")

    def on_half_closed(self, call: Call) -> None:
        """Handle the client's half-close: end a telemetry stream, and fail a call that has no request."""
        if call.path == TELEMETRY:
            call.finish()
        elif call.discarding:
            self._respond(call, call.data)
        elif call.data is None:
            call.finish(CallStatus.INVALID_ARGUMENT, "the call has no request")

    def on_over(self, call: Call, *, delivered: bool) -> None:
        """Clean up after a call, whose response may not have been delivered."""
        at = call.data
        if isinstance(at, GrpcClient):
            if at.telemetry is call:
                at.telemetry, at.left = None, True
                self.telemetry.left(at)
        elif isinstance(at, Exchange) and not delivered:
            if at.steps is not None:
                self._cancel(at)
            else:
                at.client.notify(at.undelivered)

    def on_leave(self, call: Call) -> None:
        """Handle server shutdown: end streams, and complete long polls as empty so that clients try another server."""
        at = call.data
        if isinstance(at, GrpcClient):
            call.finish()
        elif isinstance(at, Exchange) and at.kind is not None and at.kind.nothing is not None:
            self._cancel(at)
            self._respond(call, at.kind.nothing())

    def _cancel(self, exchange: Exchange) -> None:
        """Cancel the requests of an abandoned call. If a response still arrives, `advance` releases its messages."""
        client = exchange.client
        client.forget(self._cancelled(client, exchange.requested))

    def on_pass(self, connection: GrpcConnection) -> None:
        """Serve the requests of this pass, in one batch per client."""
        for client in (connection.data or {}).values():
            if client in self._pending:
                self._flush(client)

    def on_closed(self, connection: GrpcConnection) -> None:
        """Drop all clients of a closed connection."""
        for client in (connection.data or {}).values():
            self._drop(client)

    def _drop(self, client: GrpcClient) -> None:
        self._flush(client)  # serve the requests that release its messages
        client.closed = client.left = True
        self.telemetry.left(client)
        self._closed(client)

    # --- serving

    def _client(self, call: Call) -> GrpcClient:
        client_id = call.metadata.get("x-mq-client-id", "")
        if not client_id:
            raise Refusal(Code.CLIENT_ID_REQUIRED, "the header x-mq-client-id is missing")
        if len(client_id) > CLIENT_ID_MAX:
            raise Refusal(Code.BAD_REQUEST, f"x-mq-client-id is over the limit of {CLIENT_ID_MAX} characters")
        credentials = self._authenticate(call)
        known = call.connection.data
        if known is None:
            known = call.connection.data = {}
        client: GrpcClient | None = known.get(client_id)
        if client is None:
            if len(known) >= CLIENTS_MAX:
                idle = next((each for each in known.values() if each.telemetry is None), None)
                if idle is None:
                    raise Refusal(Code.TOO_MANY_REQUESTS, f"at most {CLIENTS_MAX} clients may share one connection")
                self._drop(known.pop(idle.id))
            client = known[client_id] = GrpcClient(self, call.connection, client_id, call.metadata)
        client.credentials = credentials
        return client

    def start(self, client: GrpcClient, steps: Steps) -> None:
        """Run steps on behalf of a client, without a call."""
        self.advance(Exchange(client, steps=steps), None)

    def advance(self, exchange: Exchange, responses: Commands | None) -> None:
        """Resume an exchange with the responses to its last step, and respond if it finishes."""
        call, kind, steps = exchange.call, exchange.kind, exchange.steps
        assert steps is not None
        try:
            while not (requests := steps.send(responses)):  # type: ignore[arg-type]  # None starts a generator
                responses = ()
            exchange.client.request(exchange, requests)
            return
        except StopIteration as done:
            response = done.value
        except (Refusal, BadRequest, ProtocolError) as error:
            response = kind.refused(error) if kind is not None else ()
        except Exception:
            log.exception("gRPC call failed", extra={"call": call and call.path, "peer": exchange.client.peer})
            if call is not None:
                call.finish(CallStatus.INTERNAL, "internal server error: see the server's log")
            self._start_followers(exchange)
            return
        exchange.steps = None
        if call is None or call.over:
            exchange.client.notify(exchange.undelivered)
        else:
            self._respond(call, response, exchange.namespace)
        self._start_followers(exchange)

    def _start_followers(self, ended: Exchange) -> None:
        if ended.client.leading is ended:
            ended.client.leading = None
        for follower in ended.followers:
            self.advance(follower, None)

    @staticmethod
    def _respond(call: Call, response: Message | Sequence[Message], namespace: str = "") -> None:
        for message in [response] if isinstance(response, Message) else response:
            call.send(localize(message, namespace).SerializeToString())
        call.finish()

    def pending(self, client: GrpcClient) -> None:
        """Mark a client as having queued requests. The current pass serves them, or else `run` does."""
        self._pending[client] = None
        self._wake.set()

    def _flush(self, client: GrpcClient) -> int:
        """Serve a client's queued requests, and return their number."""
        self._pending.pop(client, None)
        if frames := client.take_frames():
            self._serve(client, frames)
        return len(frames)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve follow-up requests. They are deferred because responses arrive in the middle of a Raft turn."""
        task_status.started()
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            served = 0
            for client in list(self._pending):
                served += self._flush(client)
                if served >= REQUESTS_PER_PASS:
                    served = 0
                    await trio.lowlevel.checkpoint()
