"""Google's own client in threads, against the server on loopback."""

from __future__ import annotations

import shutil
from functools import partial
from queue import Queue

import grpc
import pytest
import trio
from click.testing import CliRunner
from pytest_trio import trio_fixture

from tests.grpc.support import Script, serving
from trimq.cli import main
from trimq.remoting.listening import ServerLimits
from trimq.remoting.tls import ServerTls

pytestmark = pytest.mark.trio
TIME_S = 60


@trio_fixture
async def port_and_script():
    script = Script()
    async with serving(script) as (_, port):
        yield port, script


def calling(port, talk):
    """Run `talk(channel)` in a thread: Google's client blocks."""

    def run():
        options = [("grpc.max_receive_message_length", -1)]
        with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            return talk(channel)

    return trio.to_thread.run_sync(run)


def until(condition):
    """In a client thread, wait until a condition on the server holds."""

    async def wait():
        while not condition():  # noqa: ASYNC110  (the service is a plain object)
            await trio.sleep(0.01)

    trio.from_thread.run(wait)


def unary(name, message, channel):
    return channel.unary_unary(f"/t.T/{name}")(message, timeout=TIME_S)


async def test_a_unary_call_gets_a_response(port_and_script):
    port, script = port_and_script
    assert await calling(port, partial(unary, "Echo", b"hello")) == b"hello"
    call = script.calls["Echo"]
    assert call.path == "/t.T/Echo"
    assert call.metadata["content-type"] == "application/grpc"
    assert trio.current_time() < call.deadline <= trio.current_time() + TIME_S
    assert call.connection.peer.startswith("127.0.0.1:")
    assert call.connection.local == f"127.0.0.1:{port}"
    assert script.over == [("Echo", True)]


async def test_a_body_of_4_mib_goes_both_ways(port_and_script):
    port, _ = port_and_script
    body = bytes(range(256)) * (16 << 10)
    assert await calling(port, partial(unary, "Echo", body)) == body


async def test_both_sides_stream(port_and_script):
    port, _ = port_and_script

    def talk(channel):
        declared = [b"%d" % n for n in range(2_000)]
        assert list(channel.stream_stream("/t.T/Echo")(iter(declared), timeout=TIME_S)) == declared
        assert len(list(channel.unary_stream("/t.T/Count")(b"5000", timeout=TIME_S))) == 5_000

    await calling(port, talk)


async def test_response_headers_precede_the_first_message(port_and_script):
    port, script = port_and_script

    def talk(channel):
        declared = Queue()
        responses = channel.stream_stream("/t.T/Greet")(iter(declared.get, None), timeout=TIME_S)
        responses.initial_metadata()  # waits for them
        declared.put(b"now")
        assert next(responses) == b"now"
        declared.put(None)
        assert list(responses) == []

    await calling(port, talk)
    assert script.over == [("Greet", True)]


@pytest.mark.parametrize(
    ("name", "message", "code", "text"),
    [
        ("Missing", b"", grpc.StatusCode.UNIMPLEMENTED, "unknown call /t.T/Missing: 100 % ünbekannt"),
        ("Unreadable", b"", grpc.StatusCode.INVALID_ARGUMENT, "no such field"),
        ("Bug", b"", grpc.StatusCode.INTERNAL, "internal error: see the server's log"),
        ("Echo", bytes(5 << 20) + b"1", grpc.StatusCode.RESOURCE_EXHAUSTED, "the message is 5242881 bytes, over the"),
    ],
)
async def test_a_failed_call_has_a_status_and_the_connection_stays_open(port_and_script, name, message, code, text):
    port, script = port_and_script

    def talk(channel):
        with pytest.raises(grpc.RpcError) as refusal:
            unary(name, message, channel)
        assert refusal.value.code() is code
        assert refusal.value.details().startswith(text)
        assert unary("Echo", b"on", channel) == b"on"

    await calling(port, talk)
    assert script.calls["Echo"].connection.id == 1


async def test_compressed_requests_are_decompressed_within_the_same_limit(port_and_script):
    port, _ = port_and_script

    def talk(channel):
        echo = channel.unary_unary("/t.T/Echo")
        assert echo(bytes(4 << 20), compression=grpc.Compression.Gzip, timeout=TIME_S) == bytes(4 << 20)
        with pytest.raises(grpc.RpcError) as bomb:
            echo(bytes(64 << 20), compression=grpc.Compression.Gzip, timeout=TIME_S)
        assert bomb.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        with pytest.raises(grpc.RpcError) as other:
            echo(bytes(1 << 10), compression=grpc.Compression.Deflate, timeout=TIME_S)
        assert other.value.code() is grpc.StatusCode.UNIMPLEMENTED

    await calling(port, talk)


async def test_cancelled_and_timed_out_calls_end(port_and_script):
    port, script = port_and_script

    def talk(channel):
        wait = channel.unary_unary("/t.T/Wait")
        with pytest.raises(grpc.RpcError) as late:
            wait(b"", timeout=0.2)
        assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        begun = wait.future(b"", timeout=TIME_S)
        until(lambda: len(script.waiting) == 2)
        begun.cancel()
        until(lambda: len(script.over) == 2)

    await calling(port, talk)
    assert script.over == [("Wait", False)] * 2
    assert all(call.over for call in script.waiting)


async def test_a_thousand_calls_are_open_at_once(port_and_script):
    port, script = port_and_script

    def talk(channel):
        wait = channel.unary_unary("/t.T/Wait")
        begun = [wait.future(b"", timeout=TIME_S) for _ in range(1_000)]
        until(lambda: len(script.waiting) == 1_000)
        assert unary("Echo", b"meanwhile", channel) == b"meanwhile"
        trio.from_thread.run_sync(finish_all)
        assert {each.result() for each in begun} == {b"done"}

    def finish_all():
        for call in script.waiting:
            call.send(b"done")
            call.finish()

    await calling(port, talk)
    assert {call.connection.id for call in script.waiting} == {1}


async def test_clients_go_elsewhere_when_the_server_stops():
    script = Script()
    async with serving(script, limits=ServerLimits(linger_s=30.0)) as (server, port), trio.open_nursery() as nursery:

        def talk(channel):
            begun = channel.unary_unary("/t.T/Wait").future(b"", timeout=TIME_S)
            until(lambda: script.waiting)
            trio.from_thread.run_sync(nursery.start_soon, server.drain)
            until(lambda: script.waiting[0].connection.draining)
            trio.from_thread.run_sync(script.waiting[0].send, b"done")
            trio.from_thread.run_sync(script.waiting[0].finish)
            assert begun.result() == b"done"

        await calling(port, talk)
    assert script.over == [("Wait", True)]
    assert script.closed == 1


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
async def test_clients_with_tls_agree_on_http2(tmp_path):
    assert CliRunner().invoke(main, ["certs", str(tmp_path), "127.0.0.1"]).exit_code == 0
    tls = ServerTls(f"{tmp_path}/127.0.0.1.pem", f"{tmp_path}/127.0.0.1.key", required=True)
    script = Script()
    async with serving(script, tls=tls) as (_, port):

        def run():
            trusted = grpc.ssl_channel_credentials((tmp_path / "ca.pem").read_bytes())
            options = [("grpc.max_receive_message_length", -1)]
            with grpc.secure_channel(f"127.0.0.1:{port}", trusted, options) as channel:
                return unary("Echo", bytes(4 << 20), channel)

        assert await trio.to_thread.run_sync(run) == bytes(4 << 20)
        assert script.calls["Echo"].connection.encrypted
        with pytest.raises(grpc.RpcError):
            await calling(port, partial(unary, "Echo", b""))


async def test_calls_still_open_at_shutdown_get_unavailable():
    script = Script()
    async with serving(script) as (server, port), trio.open_nursery() as nursery:

        def talk(channel):
            begun = channel.unary_unary("/t.T/Wait").future(b"", timeout=TIME_S)
            until(lambda: script.waiting)
            trio.from_thread.run_sync(nursery.start_soon, server.drain)
            assert begun.code() is grpc.StatusCode.UNAVAILABLE
            assert begun.details() == "the server is shutting down"

        await calling(port, talk)
