"""The server's per-client, per-host and total limits, tested just below, at and just above each limit."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio
import trio.testing

from tests.remoting.helpers.gateway import on_pipes, shake
from tests.remoting.helpers.server import KIB, Echo, read_frames, request, serving
from tests.support.network import MemoryStream, pipe
from trimq.remoting import gateway
from trimq.remoting.gateway import HANDSHAKE_S
from trimq.remoting.listening import Descriptors
from trimq.remoting.server import Connection, RemotingServer, ServerLimits
from trimq.wire.codes import ResponseCode
from trimq.wire.command import MAX_HEADER_BYTES, Command, encode

pytestmark = pytest.mark.trio
SMALL = ServerLimits(frame_max_bytes=64 * KIB)


def sized(size: int) -> bytes:
    """Return a request of `size` bytes, including its length prefix."""
    return request(7, bytes(size - len(request(7))))


@pytest.mark.parametrize("size", [64 * KIB - 1, 64 * KIB])
async def test_a_frame_up_to_the_limit_is_served(size: int, autojump_clock: object) -> None:
    async with serving(Echo(), SMALL) as (network, _):
        stream = await network.open()
        await stream.send_all(sized(size))
        assert (await read_frames(stream, 1))[0].code == 0


@pytest.mark.parametrize("cut", [5, 40, 1000])
async def test_a_frame_above_the_limit_gets_an_error_and_closes_the_connection(
    cut: int, autojump_clock: object
) -> None:
    echo = Echo()
    async with serving(echo, SMALL) as (network, server):
        stream = await network.open(max_buffer=32 * KIB)
        frame = sized(64 * KIB + 1)
        await stream.send_all(frame[:cut])
        await trio.testing.wait_all_tasks_blocked()
        await stream.send_all(frame[cut:])  # a client reads responses only after sending the whole frame
        (response,) = await read_frames(stream, 1)
        assert (response.opaque, response.code) == (7, ResponseCode.MESSAGE_ILLEGAL)
        assert "over the limit of 65536 bytes (maxFrameSize)" in response.remark
        assert await stream.receive_some(1) == b""
        assert server.statistics().held_bytes == 0
    assert echo.passes == []


async def test_a_header_up_to_the_limit_is_served_and_a_longer_one_refused(autojump_clock: object) -> None:
    async with serving(Echo()) as (network, _):
        stream = await network.open()
        room = MAX_HEADER_BYTES - int.from_bytes(encode(Command(code=10, ext={"p": ""}))[5:8])
        codes = []
        for more in (-1, 0, 1):
            await stream.send_all(encode(Command(code=10, ext={"p": "x" * (room + more)})))
            codes.append((await read_frames(stream, 1))[0].code)
    assert codes == [0, 0, ResponseCode.MESSAGE_ILLEGAL]


class Hosts:
    """Opens connections from chosen addresses."""

    def __init__(self, server: RemotingServer, nursery: trio.Nursery) -> None:
        self._server, self._nursery, self._port = server, nursery, 50_000

    async def request(self, host: str, *, stay: bool = True) -> tuple[MemoryStream, Command]:
        """Connect and send a request. Return the stream and the response."""
        stream = self.connect(host)
        await stream.send_all(request(1))
        return stream, (await read_frames(stream, 1))[0]

    def connect(self, host: str) -> MemoryStream:
        self._port += 1
        client, server = pipe(f"{host}:{self._port}", "10.0.0.1:1")
        self._nursery.start_soon(self._server.handle, server)
        return client


async def test_connections_over_the_total_or_per_address_limit_get_a_reason(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    async with trio.open_nursery() as nursery:
        server = RemotingServer(Echo(), limits=ServerLimits(connections_max=5))
        hosts = Hosts(server, nursery)
        responses = [(await hosts.request("10.0.0.7"))[1] for _ in range(4)]
        assert [response.code for response in responses] == [0, 0, 0, ResponseCode.SYSTEM_BUSY]
        assert responses[3].remark == "10.0.0.7 has reached the limit of 3 connections (maxConnectionsPerAddress)"

        others = [await hosts.request("10.0.0.8") for _ in range(3)]
        assert [response.code for _, response in others] == [0, 0, ResponseCode.SYSTEM_BUSY]
        assert others[2][1].remark == "the limit of 5 connections has been reached"
        assert await others[2][0].receive_some(1) == b""

        await others[0][0].aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert (await hosts.request("10.0.0.9"))[1].code == 0
        assert server.statistics().refused == 2

        for _ in range(1000):  # a client that keeps retrying
            await hosts.request("10.0.0.8")
        assert [vars(line)["peer"].partition(":")[0] for line in caplog.records] == ["10.0.0.7", "10.0.0.8"]
        await trio.sleep(60)
        await hosts.request("10.0.0.8")
        assert vars(caplog.records[-1])["left_out_before"] == 1000
        nursery.cancel_scope.cancel()


async def test_the_servers_of_a_process_share_its_descriptors(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery:
        descriptors = Descriptors(2)
        first, second = (Hosts(RemotingServer(Echo(), descriptors=descriptors), nursery) for _ in range(2))
        clients = [await hosts.request("10.0.0.7") for hosts in (first, second, second)]
        assert [response.code for _, response in clients] == [0, 0, ResponseCode.SYSTEM_BUSY]
        assert "open files" in clients[2][1].remark
        await clients[0][0].aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert (await second.request("10.0.0.7"))[1].code == 0
        nursery.cancel_scope.cancel()


async def test_only_a_few_refused_connections_are_kept_open_for_a_response(autojump_clock: object) -> None:
    async with trio.open_nursery() as nursery:
        server = RemotingServer(Echo(), limits=ServerLimits(connections_max=1, refusals_max=2))
        hosts = Hosts(server, nursery)
        await hosts.request("10.0.0.7")
        silent = []
        for _ in range(3):
            silent.append(hosts.connect("10.0.0.8"))
            await trio.testing.wait_all_tasks_blocked()
        assert await silent[2].receive_some(1) == b""
        assert trio.current_time() < 1
        assert [await each.receive_some(1) for each in silent] == [b""] * 3
        assert trio.current_time() <= 1.1
        nursery.cancel_scope.cancel()


class Locked(Echo):
    """Accepts only requests that have a body."""

    def on_frames(self, conn: Connection, frames: Sequence[bytes]) -> bool:
        super().on_frames(conn, frames)
        return any(frame.endswith(b"secret") for frame in frames)


async def test_unauthenticated_connections_are_evicted_for_new_ones(autojump_clock: object) -> None:
    locked = Locked()
    async with serving(locked, ServerLimits(unauthenticated_max=2)) as (network, server):
        known = await network.open()
        await known.send_all(request(1, b"secret"))
        await read_frames(known, 1)
        unauthenticated = [await network.open() for _ in range(2)]
        for stream in unauthenticated:
            await stream.send_all(request(1, b"guess"))
            await read_frames(stream, 1)
        assert locked.closed == []
        unauthenticated.append(await network.open())
        await trio.testing.wait_all_tasks_blocked()
        assert [conn.close_reason for conn in locked.closed] == ["not authenticated"]
        assert await unauthenticated[0].receive_some(1) == b""
        assert server.statistics().unauthenticated == 2
        for stream in (known, *unauthenticated[1:]):
            await stream.send_all(request(2, b"secret"))
            await read_frames(stream, 1)
        assert server.statistics().unauthenticated == 0


async def test_a_connection_without_a_request_is_closed_and_one_with_a_late_one_is_not(autojump_clock: object) -> None:
    echo = Echo()
    async with serving(echo) as (network, _):
        silent, late = await network.open(), await network.open()
        await trio.sleep(29)
        await late.send_all(request(1))
        await read_frames(late, 1)
        assert await silent.receive_some(1) == b""
        assert 30 <= trio.current_time() <= 35
        assert [conn.close_reason for conn in echo.closed] == ["no request"]
        await trio.sleep(60)
        assert len(echo.closed) == 1


async def test_closed_slow_and_non_reading_clients_leak_no_server_resources(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    """A count-based version of `python -m tests.drills.connections`."""
    echo = Echo()
    limits = ServerLimits(queued_high_bytes=8 * KIB, queued_low_bytes=4 * KIB, read_bytes=KIB)
    async with serving(echo, limits) as (network, server), trio.open_nursery() as nursery:
        good = await network.open()
        deaf = [await network.open(max_buffer=KIB) for _ in range(20)]
        slow = [await network.open() for _ in range(20)]
        for stream in deaf:
            nursery.start_soon(stream.send_all, request(1, bytes(900)) * 40)
        for stream in slow:
            await stream.send_all(request(1, bytes(900))[:100])
        for number in range(200):
            leaving = await network.open()
            await leaving.aclose()
            await good.send_all(request(number))
            assert (await read_frames(good, 1))[0].opaque == number
        held = server.statistics()
        assert held.connections == 41
        assert held.held_bytes <= 20 * 12 * KIB
        nursery.cancel_scope.cancel()
        for at in range(5):  # the good client continues, and the others are closed
            await trio.sleep(30)
            await good.send_all(request(at))
            await read_frames(good, 1)
        assert (server.statistics().connections, server.statistics().held_bytes) == (1, 0)
        assert len(caplog.records) < 5


async def test_handshakes_up_to_the_limit_may_be_under_way(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "HANDSHAKES_MAX", 3)
    async with on_pipes() as (network, server, _):
        begun = []
        for _ in range(2):
            begun.append(await network.open())
            await begun[-1].send_all(b"GET / HTTP/1.1\r\n")
            await shake(network)
        begun.append(await network.open())
        await trio.testing.wait_all_tasks_blocked()
        assert await (await network.open()).receive_some() == b""
        assert trio.current_time() < HANDSHAKE_S
        assert server.statistics().accepted == 2
        await begun[0].aclose()
        await trio.testing.wait_all_tasks_blocked()
        await shake(network)


async def test_unauthenticated_connections_share_a_smaller_budget(autojump_clock: object) -> None:
    locked = Locked()
    async with serving(locked, ServerLimits(unauthenticated_held_max_bytes=100 * KIB)) as (network, server):
        known, small, large = [await network.open() for _ in range(3)]
        await known.send_all(request(1, b"secret"))
        await read_frames(known, 1)
        frame = request(2, bytes(500 * KIB) + b"secret")
        for stream, size in ((known, 400 * KIB), (large, 70 * KIB), (small, 40 * KIB)):
            await stream.send_all(frame[:size])
            await trio.testing.wait_all_tasks_blocked()
        assert [conn.close_reason for conn in locked.closed] == [
            "unauthenticated connections exceed their buffer limit"
        ]
        assert await large.receive_some(1) == b""
        assert server.statistics().held_bytes == 440 * KIB
