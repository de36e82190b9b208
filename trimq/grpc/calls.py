"""gRPC calls served by remoting requests: what a client asks in one protocol, the other one's handlers answer.

Each kind of call is a generator without I/O. It yields the remoting requests that it needs, is sent their answers, and
returns the messages for its client:

    def recall(exchange, request):
        answer, = yield [Command(code=RequestCode.RECALL_MESSAGE, ext=...)]
        return RecallMessageResponse(status=status_of(answer))

So both protocols have one set of rules, a call needs no task of its own, and all requests of one read pass are served
together. `GrpcClients` runs the generators: it is the service behind `trimq.remoting.grpc_transport`.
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

__all__ = ["ENTRIES_MAX", "NODE", "CallKind", "Commands", "Exchange", "GrpcClient", "GrpcClients", "Steps", "Telemetry"]

log = logging.getLogger(__name__)


SERVICE: Final = "/apache.rocketmq.v2.MessagingService/"
TELEMETRY: Final = SERVICE + "Telemetry"
NODE: Final = "HTTP"
"""The language that Node's client names."""
CLIENTS_MAX: Final = 1_024
"""Of one connection, which all clients of a Node process share. The oldest one without a stream makes room."""
CLIENT_ID_MAX: Final = 1_024
ENTRIES_MAX: Final = 1_024
"""Messages in one send, receipt handles in one acknowledgement."""
REQUEST_MAX_BYTES: Final = 64 << 10
"""Of a request, decompressed, unless its call is listed below."""
LARGER_REQUESTS: Final[Mapping[str, int]] = {
    SERVICE + "SendMessage": MESSAGE_MAX_BYTES,
    SERVICE + "AckMessage": 1 << 20,
    SERVICE + "SyncLiteSubscription": 3 << 20,
    TELEMETRY: 1 << 20,
}
_TOO_MANY_FIELDS: Final = f"the request is over the limit of {FIELDS_MAX} fields"

Commands: TypeAlias = Sequence[Command]
Steps: TypeAlias = Generator[Commands, Commands, Message | Sequence[Message]]
"""Requests out, answers in; returns one message, or the whole stream of them."""


@dataclass(frozen=True, slots=True)
class CallKind:
    """One kind of call. Every response has a `status`, which is all that a refused call says."""

    request: type[Message]
    response: type[Message]
    steps: Callable[[Exchange, Any], Steps]  # Any: each kind has a request type of its own
    nothing: Callable[[], Sequence[Message]] | None = None
    """The answer to a long poll that ends without anything; None: this kind does not wait."""

    def refused(self, error: Exception) -> Message:
        refusal = error if isinstance(error, Refusal) else Refusal(Code.BAD_REQUEST, str(error))
        return self.response(status=refusal.status)  # type: ignore[call-arg]  # every response type has it


class Telemetry(Protocol):
    """The stream that a client holds open: its settings come in, commands go out."""

    def on_telemetry(self, client: GrpcClient, command: TelemetryCommand) -> None: ...

    def on_request(self, client: GrpcClient, request: Command) -> None:
        """The broker asks something of this client, as it would ask a remoting client."""
        ...

    def left(self, client: GrpcClient) -> None:
        """Its last stream, or its connection, is over."""
        ...


@dataclass(slots=True, eq=False)
class Exchange:
    """One call under way."""

    client: GrpcClient
    call: Call | None = None
    """None: the broker began it itself (`GrpcClients.start`)."""
    kind: CallKind | None = None
    steps: Steps | None = None
    responses: list[Any] = field(default_factory=list)  # Any: None until the answer has come
    missing: int = 0
    requested: Sequence[int] = ()
    """The opaques of the requests of this step."""
    undelivered: Commands = ()
    """What to ask when the client was gone before it had the answer."""
    namespace: str = ""

    @property
    def left_s(self) -> float:
        """How long an answer may take: until the client gives up, or this server stops."""
        if self.call is None:
            return math.inf
        return 0.0 if self.call.connection.draining else self.call.deadline - trio.current_time()


class GrpcClient:
    """One gRPC client on one connection. To the broker it is a connection like any (`ReplyTo`)."""

    one_of_several: Final = True
    """Its id on another connection is no mistake: clients open one for each list of addresses that routes name."""

    def __init__(
        self, clients: GrpcClients, connection: GrpcConnection, client_id: str, declared: Mapping[str, str]
    ) -> None:
        self.id = client_id
        self.peer = connection.peer
        self.local = connection.local
        self.language = declared.get("x-mq-language", "")[:64]
        self.version = declared.get("x-mq-client-version", "")[:64]
        self.closed = False
        self.left = False
        """Its stream or its connection has ended. (After a failover Go's works for minutes without a stream.)"""
        self.credentials: Credentials | None = None
        """Of the call that is being served: what it asks is signed with them."""
        self.telemetry: Call | None = None
        self.namespace = ""
        """That of its settings."""
        self.dialled: Endpoints | None = None
        """The address by which it reached this server, if it said so."""
        self.data: Any = None
        """For `Telemetry`."""
        self.shares: dict[tuple[str, str], tuple[float, frozenset[int] | None]] = {}
        """By consumer group and topic: until when, and which queues are this client's (None: all)."""
        self._clients = clients
        self._opaque = 0
        self._waiting: dict[int, tuple[Exchange, int]] = {}
        self._frames: list[bytes] = []

    @property
    def lost(self) -> bool:
        return self.closed

    def encode_command(self, command: TelemetryCommand) -> bytes:
        """For its telemetry stream, with the names of its namespace."""
        return localize(command, self.namespace).SerializeToString()

    def request(self, exchange: Exchange, requests: Sequence[Command]) -> None:
        """Have the requests served, with all others of this pass."""
        exchange.responses, exchange.missing = [None] * len(requests), len(requests)
        exchange.requested = [self._put(request) for request in requests]
        self._waiting.update((opaque, (exchange, number)) for number, opaque in enumerate(exchange.requested))

    def notify(self, requests: Sequence[Command]) -> None:
        """The same for requests whose answers matter to nobody."""
        for request in requests:
            request.flag |= FLAG_ONEWAY
            self._put(request)

    def _put(self, request: Command) -> int:
        self._opaque = request.opaque = self._opaque + 1
        request.language = _LANGUAGES.get(self.language) or language_of(self.language)
        if self.credentials is not None:
            self.credentials.sign(request.ext, request.body)
        self._frames.append(encode(request)[4:])
        self._clients.pending(self)
        return self._opaque

    def take_frames(self) -> list[bytes]:
        """What is to be served now."""
        frames, self._frames = self._frames, []
        return frames

    def forget(self, opaques: Iterable[int]) -> None:
        """These requests will not be answered."""
        for opaque in opaques:
            self._waiting.pop(opaque, None)

    def send(self, frame: bytes) -> None:
        """`ReplyTo`: one or several frames, answers mostly."""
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
    """All gRPC clients of one server (`grpc_transport.CallService`). `run` has to run."""

    def __init__(self, *, isolate_namespaces: bool = False) -> None:
        self._namespaces = Namespaces(isolated=isolate_namespaces)
        self._pending: dict[GrpcClient, None] = {}
        self._wake = trio.Event()

    def open(
        self,
        kinds: Mapping[str, CallKind],
        telemetry: Telemetry,
        serve: Callable[[Any, Sequence[bytes]], object],  # Any: a client passes for any connection
        *,
        login: Callable[[Mapping[str, str]], Credentials | None] = lambda metadata: None,
        guarded: Callable[[], bool] = lambda: False,
        cancelled: Callable[[GrpcClient, Sequence[int]], Iterable[int]] = lambda client, opaques: (),
        closed: Callable[[GrpcClient], None] = lambda client: None,
    ) -> None:
        """Call this before the first connection: the server is made before what it serves."""
        self.telemetry = telemetry
        self._kinds = {SERVICE + name: kind for name, kind in kinds.items()}
        self._serve = serve
        """Serves remoting frames, each without its length word."""
        self._login = login
        """What a client's requests are signed with, from its call's headers. Raises `Refusal`."""
        self._guarded = guarded
        """Whether clients have to log in."""
        self._cancelled = cancelled
        """Told which of its requests a client waits for no more; returns those that will have no answer."""
        self._closed = closed

    # --- the connection's events

    def on_open(self, call: Call) -> None:
        """Authenticate the call from its headers, before any of its messages is buffered."""
        if call.path != TELEMETRY and call.path not in self._kinds:
            call.finish(CallStatus.UNIMPLEMENTED, f"{call.path} is not served here")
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
        """The call's account; None while accounts are off. Raises `Refusal`."""
        if not self._guarded():
            return None
        credentials = self._login(call.metadata)
        if credentials is None:
            raise Refusal(
                Code.FORBIDDEN,
                "the request is not signed, and accounts are on here: give the client an access key and secret",
            )
        return credentials

    def on_message(self, call: Call, message: bytes) -> bool:
        """A unary call's request, or something that a client says on its open stream. False: it is a stranger."""
        if call.path == TELEMETRY:
            self._on_telemetry(call, message)
        else:
            self._requested(call, message)
        client = call.data.client if isinstance(call.data, Exchange) else call.data
        return client is not None and (client.credentials is not None or not self._guarded())

    def _requested(self, call: Call, message: bytes) -> None:
        kind = self._kinds[call.path]
        if call.data is not None:
            call.finish(CallStatus.INVALID_ARGUMENT, "one request to a call")
            return
        if has_too_many_fields(message, kind.request.DESCRIPTOR):
            call.finish(CallStatus.RESOURCE_EXHAUSTED, _TOO_MANY_FIELDS)
            return
        try:
            request = kind.request.FromString(message)
        except DecodeError as error:
            call.finish(CallStatus.INVALID_ARGUMENT, f"the request cannot be read: {error}")
            return
        try:
            client = self._client(call)
            namespace = self._namespaces.qualify(request, call.metadata)
        except Refusal as refusal:
            self._respond(call, kind.refused(refusal))
            return
        call.data = exchange = Exchange(client, call, kind, namespace=namespace)
        exchange.steps = kind.steps(exchange, request)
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
            call.finish(CallStatus.INVALID_ARGUMENT, f"the command cannot be read: {error}")

    def on_half_closed(self, call: Call) -> None:
        """The client has said everything: its stream ends, a call without a request is answered so."""
        if call.path == TELEMETRY:
            call.finish()
        elif call.discarding:
            self._respond(call, call.data)
        elif call.data is None:
            call.finish(CallStatus.INVALID_ARGUMENT, "a call has a request")

    def on_over(self, call: Call, *, delivered: bool) -> None:
        """The call is over; perhaps nobody heard the answer."""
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
        """The server stops. Who waits for something hears that there is nothing, and asks another one."""
        at = call.data
        if isinstance(at, GrpcClient):
            call.finish()
        elif isinstance(at, Exchange) and at.kind is not None and at.kind.nothing is not None:
            self._cancel(at)
            self._respond(call, at.kind.nothing())

    def _cancel(self, exchange: Exchange) -> None:
        """Nobody waits for it any more. What answers all the same is given back (`advance`)."""
        client = exchange.client
        client.forget(self._cancelled(client, exchange.requested))

    def on_pass(self, connection: GrpcConnection) -> None:
        """Serve what this pass brought, each client's requests together."""
        for client in (connection.data or {}).values():
            if client in self._pending:
                self._flush(client)

    def on_closed(self, connection: GrpcConnection) -> None:
        """All clients of this connection are gone."""
        for client in (connection.data or {}).values():
            self._drop(client)

    def _drop(self, client: GrpcClient) -> None:
        self._flush(client)  # what was given back for it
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
        """Take steps in the name of a client that did not call."""
        self.advance(Exchange(client, steps=steps), None)

    def advance(self, exchange: Exchange, responses: Commands | None) -> None:
        """Take the next step."""
        call, kind, steps = exchange.call, exchange.kind, exchange.steps
        assert steps is not None
        try:
            while not (requests := steps.send(responses)):  # type: ignore[arg-type]  # None begins a generator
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
                call.finish(CallStatus.INTERNAL, "a mistake of the server: see its log")
            return
        exchange.steps = None
        if call is None or call.over:
            exchange.client.notify(exchange.undelivered)
        else:
            self._respond(call, response, exchange.namespace)

    @staticmethod
    def _respond(call: Call, response: Message | Sequence[Message], namespace: str = "") -> None:
        for message in [response] if isinstance(response, Message) else response:
            call.send(localize(message, namespace).SerializeToString())
        call.finish()

    def pending(self, client: GrpcClient) -> None:
        """It has requests that are not served yet: this pass does it, else `run`."""
        self._pending[client] = None
        self._wake.set()

    def _flush(self, client: GrpcClient) -> None:
        self._pending.pop(client, None)
        if frames := client.take_frames():
            self._serve(client, frames)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve what an answer led to. Not at once: answers come in the middle of the group's turn."""
        task_status.started()
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            for client in list(self._pending):
                self._flush(client)
