"""A scripted gRPC service that records its calls, a server for it, and an HTTP/2 client in Trio."""

from __future__ import annotations

from contextlib import asynccontextmanager

import ngh2
import trio

from trimq.errors import ProtocolError
from trimq.remoting.grpc_transport import CallStatus
from trimq.remoting.server import RemotingServer, ServerLimits
from trimq.remoting.system import TrioNetwork


def framed(message):
    return b"\0" + len(message).to_bytes(4) + message


class Http2Client:
    """One connection, on a stream of any kind. It keeps the received data of each call."""

    def __init__(self, stream, config=None, settings=None, path="/t.T/"):
        self.stream = stream
        self.path = path
        self.http = ngh2.Connection(ngh2.Role.CLIENT, config)
        self.http.initiate_connection(settings)
        self.data, self.trailers, self.events = {}, {}, []

    def call(self, name, *messages, end=True, **more):
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", (self.path + name).encode()),
            (b":authority", b"server"),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        headers += [(key.replace("_", "-").encode(), value.encode()) for key, value in more.items()]
        stream_id = self.http.send_request(headers)
        self.http.send_data(stream_id, b"".join(map(framed, messages)), end_stream=end)
        return stream_id

    async def flush(self):
        if data := self.http.data_to_send():
            self.events += self.http.events()
            await self.stream.send_all(data)

    async def read(self):
        """Read once. Return False if the connection has ended."""
        await self.flush()
        data = await self.stream.receive_some(1 << 20)
        if data:
            self.http.receive_data(data)
            for event in self.http.events():
                self.events.append(event)
                match event:
                    case ngh2.DataReceived():
                        self.data.setdefault(event.stream_id, bytearray()).extend(event.data)
                    case ngh2.TrailersReceived() | ngh2.ResponseReceived():
                        facts = {name.decode(): value.decode() for name, value in event.headers}
                        if "grpc-status" in facts or event.end_stream:
                            self.trailers[event.stream_id] = facts
            await self.flush()
        return bool(data)

    async def ended(self, stream_id):
        """Wait for a call to end and return its trailers."""
        while stream_id not in self.trailers:
            assert await self.read(), "the connection is closed"
        return self.trailers[stream_id]

    async def closed(self):
        while await self.read():
            pass


class Script:
    """The scripted service. `/t.T/Echo` echoes each message, and the other methods behave as their names suggest."""

    def __init__(self):
        self.calls = {}
        """The newest call of each name."""
        self.over = []
        """The name of each finished call, and whether its whole response was delivered."""
        self.passes = []
        """The messages received in each pass."""
        self.closed = 0
        self.messages = 0
        self.waiting = []
        self.left = []
        """Calls that were open when the server stopped."""

    def may_meter(self):
        return False

    def on_open(self, call):
        name = call.path.rpartition("/")[2]
        self.calls[name] = call
        match name:
            case "Greet":
                call.accept()
            case "Wait":
                self.waiting.append(call)
            case "Echo" | "Count" | "Bug" | "Unreadable" | "Stranger":
                pass
            case _:
                call.finish(CallStatus.UNIMPLEMENTED, f"unknown call {call.path}: 100 % ünbekannt")

    def on_message(self, call, message):
        self.messages += 1
        match call.path:
            case "/t.T/Echo" | "/t.T/Greet":
                call.send(message)
            case "/t.T/Count":
                for n in range(int(message)):
                    call.send(b"%d" % n)
            case "/t.T/Bug":
                raise KeyError("planted")
            case "/t.T/Unreadable":
                raise ProtocolError("no such field")
            case "/t.T/Stranger":
                return False
        return None

    def on_half_closed(self, call):
        if call not in self.waiting:
            call.finish()

    def on_over(self, call, *, delivered):
        self.over.append((call.path.rpartition("/")[2], delivered))

    def on_leave(self, call):
        self.left.append(call)

    def on_pass(self, connection):
        self.passes.append(self.messages)
        self.messages = 0

    def on_closed(self, connection):
        self.closed += 1


class NoRemoting:
    """A stub for the remoting side of a port that only gRPC clients use."""

    def on_frames(self, conn, frames):
        raise AssertionError("no client of these tests speaks remoting")

    def on_closed(self, conn):
        pass


@asynccontextmanager
async def serving(service, network=None, limits=None, tls=None):
    """Start a server and yield it with its port."""
    server = RemotingServer(NoRemoting(), limits=limits or ServerLimits(), tls=tls, grpc=service)
    async with trio.open_nursery() as nursery:
        port = await nursery.start(server.serve, network or TrioNetwork(), "127.0.0.1", 0)
        yield server, port
        nursery.cancel_scope.cancel()
