"""The real adapters: loopback sockets under Trio, and the remoting server on them."""

from __future__ import annotations

import logging
import os
import random
import resource
import socket
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
import trio
import trio.lowlevel
import trio.testing

from trimq.env import Stream
from trimq.logs import FieldsFormatter
from trimq.remoting.client import open_remoting_client
from trimq.remoting.server import Connection, RemotingServer, ServerLimits, serve_remoting
from trimq.remoting.system import AnyioNetwork, SystemClock, TrioNetwork, TrioStream, connection_limit
from trimq.wire.command import Command, decode, encode, response_to


class Addresses:
    """Responds to each request with the addresses of its connection."""

    def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> None:
        for frame in frames:
            conn.send(response_to(decode(frame), 0, ext={"peer": conn.peer, "local": conn.local}))

    def on_closed(self, conn: Connection) -> None:
        pass


@pytest.mark.trio
async def test_both_ends_know_the_addresses_of_a_connection() -> None:
    async with trio.open_nursery() as nursery:
        port: int = await nursery.start(serve_remoting, TrioNetwork(), "127.0.0.1", 0, Addresses())
        async with open_remoting_client(AnyioNetwork()) as client:
            channel = await client.channel(f"127.0.0.1:{port}")
            response = await channel.invoke(Command(code=1))
            assert response.ext == {"peer": channel.local, "local": f"127.0.0.1:{port}"}
            assert channel.peer == f"127.0.0.1:{port}"
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_the_kernel_does_not_end_connections_to_peers_that_do_not_read() -> None:
    found: list[tuple[int, int]] = []

    def check(stream: Stream) -> None:
        assert isinstance(stream, TrioStream)
        options = stream._socket
        silence = options.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        found.append((silence, options.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)))

    async def handle(stream: Stream) -> None:
        check(stream)
        await stream.aclose()

    async with trio.open_nursery() as nursery:
        port: int = await nursery.start(partial(TrioNetwork().serve, handle, "127.0.0.1", 0))
        stream = await TrioNetwork().connect("127.0.0.1", port)
        check(stream)
        assert await stream.receive_some(1) == b""
        await stream.aclose()
        nursery.cancel_scope.cancel()
    assert found == [(0, 1), (0, 1)]


@pytest.mark.trio
async def test_a_port_in_use_is_an_oserror_before_started() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        await RemotingServer(Addresses()).serve(TrioNetwork(), "127.0.0.1", taken.getsockname()[1])


@pytest.mark.trio
async def test_data_sent_together_is_read_together_and_eof_follows_it() -> None:
    sent = random.Random(1).randbytes(150_000)
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        stream = TrioStream(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
        for at in range(0, len(sent), 50_000):  # each chunk is also a separate read
            theirs.sendall(sent[at : at + 50_000])
        got = [await stream.receive_some(120_000), await stream.receive_some(120_000)]
        assert (b"".join(got), [len(data) for data in got]) == (sent, [120_000, 30_000])
        theirs.sendall(b"last")
        theirs.shutdown(socket.SHUT_WR)
        assert await stream.receive_some(120_000) == b"last"
        assert await stream.receive_some(120_000) == b""
        await stream.aclose()


@pytest.mark.trio
async def test_closing_a_stream_during_a_read_raises() -> None:
    async def handle(stream: Stream) -> None:
        await trio.sleep_forever()

    async def read(stream: Stream) -> None:
        with pytest.raises(ConnectionError):
            await stream.receive_some(1)

    async with trio.open_nursery() as nursery:
        port: int = await nursery.start(TrioNetwork().serve, handle, "127.0.0.1", 0)
        stream = await TrioNetwork().connect("127.0.0.1", port)
        async with trio.open_nursery() as reading:
            reading.start_soon(read, stream)
            await trio.testing.wait_all_tasks_blocked()
            await stream.aclose()
        with pytest.raises(ConnectionError):
            await stream.receive_some(1)
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_sockets_send_at_once_and_notice_dead_hosts() -> None:
    seen: list[Stream] = []

    async def handle(stream: Stream) -> None:
        seen.append(stream)
        await stream.receive_some(1)

    async with trio.open_nursery() as nursery:
        port: int = await nursery.start(TrioNetwork().serve, handle, "127.0.0.1", 0)
        stream = await TrioNetwork().connect("127.0.0.1", port)
        while not seen:
            await trio.lowlevel.checkpoint()
        for end in (stream, seen[0]):
            sock = end._stream.socket  # type: ignore[attr-defined]  # this tests a private detail
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        await stream.aclose()
        with pytest.raises(ConnectionError):
            await stream.send_all(b"x")
        nursery.cancel_scope.cancel()


def test_the_wall_clock_is_this_centurys() -> None:
    assert SystemClock().wall_ms() > 1_700_000_000_000


def test_descriptors_are_left_for_files_and_peers() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        assert 0 < connection_limit(reserve=100) <= 10_000
        assert connection_limit(reserve=hard) >= 1
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_log_line_ends_with_its_structured_fields() -> None:
    record = logging.LogRecord("x.y", logging.INFO, "", 0, "leader elected", (), None)
    record.term, record.note = 7, "two words"
    assert FieldsFormatter().format(record).endswith("INFO x.y: leader elected  term=7 note='two words'")
    record.note = "line\nbreak"
    assert "\n" not in FieldsFormatter().format(record)


@pytest.mark.trio
async def test_a_refused_connect_raises_connection_refused() -> None:
    """Raft treats it as a hint that a peer's process has died, which a bare OSError would hide."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with pytest.raises(ConnectionRefusedError):
        await TrioNetwork().connect("127.0.0.1", port)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_name_that_no_host_can_have_is_an_oserror(backend: str) -> None:
    """The caller then tries the next address."""

    async def body() -> None:
        with pytest.raises(OSError, match="invalid host name"):
            await AnyioNetwork().connect("\N{ARABIC-INDIC DIGIT ONE}0.0.0.1", 9876)

    anyio.run(body, backend=backend)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_names_addresses_are_tried_until_one_accepts(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def three_addresses(host: str, *arguments: object, **options: object) -> list[object]:
        hosts = ["127.0.0.3", "127.0.0.2", "127.0.0.1"] if host == "broker" else [host]
        return [found for each in hosts for found in look_up(each, *arguments, **options)]

    async def body() -> None:
        with (
            socket.create_server(("127.0.0.1", 0)) as accepting,
            socket.create_server(("127.0.0.3", port := accepting.getsockname()[1]), backlog=0) as silent,
            socket.create_connection(silent.getsockname()),  # fills its backlog
        ):
            stream = await AnyioNetwork().connect("broker", port)
            assert stream.peer == f"127.0.0.1:{port}"
            await stream.aclose()
        with pytest.raises(OSError, match=r"broker.* (refused|failed)"):
            await AnyioNetwork().connect("broker", port)

    monkeypatch.setattr(socket, "getaddrinfo", three_addresses)
    anyio.run(body, backend=backend)


@pytest.mark.trio
async def test_a_server_is_not_bound_to_a_name_that_no_host_can_have() -> None:
    with pytest.raises(OSError, match="invalid host name"):
        await RemotingServer(Addresses()).serve(TrioNetwork(), "a..b", 0)


class Mailbox:
    """A service that never responds by itself."""

    def __init__(self) -> None:
        self.conn: Connection | None = None
        self.met = trio.Event()

    def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> None:
        self.conn = conn
        self.met.set()

    def on_closed(self, conn: Connection) -> None:
        pass


@asynccontextmanager
async def talking(limits: ServerLimits | None = None) -> AsyncIterator[tuple[Connection, trio.SocketStream]]:
    """Yield a server-side connection and its client's stream."""
    mailbox = Mailbox()
    async with trio.open_nursery() as nursery:
        server = RemotingServer(mailbox, limits=limits or ServerLimits())
        port: int = await nursery.start(server.serve, TrioNetwork(), "127.0.0.1", 0)
        client = await trio.open_tcp_stream("127.0.0.1", port)
        await client.send_all(encode(Command(code=10)))
        await mailbox.met.wait()
        assert mailbox.conn is not None
        yield mailbox.conn, client
        await client.aclose()
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_response_is_sent_before_any_task_runs() -> None:
    async with talking() as (conn, client):
        conn.send(b"answer")
        assert conn.queued == 0
        raw = socket.socket(fileno=os.dup(client.socket.fileno()))
        with raw:
            assert raw.recv(100, socket.MSG_DONTWAIT) == b"answer"


@pytest.mark.trio
async def test_the_rest_of_a_partial_write_follows_in_order() -> None:
    """Send 10 MB to a client that is not reading yet. The socket accepts part of it, and the writer queues the rest."""
    async with talking(ServerLimits(queued_max_bytes=64 << 20, held_max_bytes=64 << 20)) as (conn, client):
        frames = [bytes([number % 251]) * (1 + number * 131 % 5_000) for number in range(4_000)]
        for number, frame in enumerate(frames):
            conn.send(frame)
            if number % 1_000 == 0:
                await trio.lowlevel.checkpoint()
        assert conn.queued > 0
        wanted, got = b"".join(frames), bytearray()
        while len(got) < len(wanted):
            got += await client.receive_some(1 << 20)
        assert got == wanted
        assert conn.queued == 0


@pytest.mark.trio
async def test_a_connection_that_broke_is_found_by_the_writer() -> None:
    async with talking() as (conn, client):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await client.aclose()
        with trio.fail_after(5):
            while not conn.closed:
                conn.send(bytes(1000))
                await trio.sleep(0.001)


class InParts(Addresses):
    """Echoes bodies in chunks whose size is the request's code, or whole for code 0."""

    def on_frames(self, conn, frames):
        for request in map(decode, frames):
            response, size = response_to(request, 0, body=bytes(request.body) * 1000), request.code
            if size:
                conn.send_parts([memoryview(response)[at : at + size] for at in range(0, len(response), size)])
            else:
                conn.send(response)


@pytest.mark.trio
@pytest.mark.parametrize(
    "requested",
    [
        pytest.param([(1000, 30), (1000, 30)], id="at once"),
        pytest.param([(0, 1), (1000, 30)], id="behind what is queued"),
        pytest.param([(30_000, 6000), (1000, 30)], id="more than the socket takes"),
        pytest.param([(10, 30), (1000, 30)], id="more parts than a call takes"),
    ],
)
async def test_multipart_responses_arrive_complete_and_in_order(requested):
    rng = random.Random(1)
    requests = [Command(code=part, opaque=at, body=rng.randbytes(size)) for at, (part, size) in enumerate(requested)]
    expected = b"".join(response_to(each, 0, body=each.body * 1000) for each in requests)
    server = RemotingServer(InParts())
    async with trio.open_nursery() as nursery:
        port = await nursery.start(server.serve, TrioNetwork(), "127.0.0.1", 0)
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(b"".join(map(encode, requests)))
            came = bytearray()
            async for data in stream:
                came += data
                if len(came) >= len(expected):
                    break
        nursery.cancel_scope.cancel()
    assert came == expected
    assert server.statistics().held_bytes == 0
