"""Mutual TLS between replicas: plaintext is accepted only until TLS is required, and switching loses no message."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from click.testing import CliRunner
from trio.testing import MockClock

from broker.config import TlsMode
from namesrv.config import NamesrvConfig, parse
from namesrv.server import serve_namesrv
from tests.broker.machines import NAMESRV, node_ip, open_cluster, until
from tests.broker.support import World, open_local
from tests.grpc.clients import consumer_of
from tests.support.network import MemoryNetwork
from trimq.cli import main
from trimq.env import Network, NonBlockingStream, Stream
from trimq.errors import TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.remoting.client import open_remoting_client
from trimq.remoting.tls import ServerTls, TlsNetwork, client_context
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command
from trimq.wire.headers.transaction import make_handle

pytestmark = [pytest.mark.trio, pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")]

HERE, THERE = node_ip(0), node_ip(1)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certs")
    made = CliRunner().invoke(main, ["certs", str(directory), *map(node_ip, range(3)), NAMESRV.partition(":")[0]])
    assert made.exit_code == 0, made.output
    made = CliRunner().invoke(main, ["certs", str(directory / "other"), HERE])
    assert made.exit_code == 0, made.output
    return directory


def tls_of(files: Path, host: str, *, required: bool = False, authority: str = "ca.pem") -> ServerTls:
    return ServerTls(f"{files}/{host}.pem", f"{files}/{host}.key", authority=f"{files}/{authority}", required=required)


@asynccontextmanager
async def met(here: Network, there: Network) -> AsyncIterator[tuple[Stream, Stream, bytes]]:
    """Connect two networks and send the first bytes. Yield both ends, and the bytes received or the error text."""
    send, receive = trio.open_memory_channel[tuple[Stream, bytes]](1)
    done = trio.Event()

    async def accept(stream: Stream) -> None:
        try:
            heard = await stream.receive_some(100)
        except ConnectionError as error:
            heard = str(error).encode()
        await send.send((stream, heard))
        await done.wait()

    async with trio.open_nursery() as nursery:
        await nursery.start(partial(there.serve, accept, THERE, 1))
        near = await here.connect(THERE, 1)
        await near.send_all(b"first words")
        far, heard = await receive.receive()
        yield near, far, heard
        done.set()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("prompt_bytes", [0, 7, 100, 1 << 20])
async def test_nonblocking_tls_sends_arrive_in_order_despite_partial_writes(files: Path, prompt_bytes: int) -> None:
    net = MemoryNetwork()
    tls = [TlsNetwork(net.host(host), tls_of(files, host, required=True)) for host in (HERE, THERE)]
    async with met(*tls) as (near, far, heard):
        assert heard == b"first words"
        net.prompt_bytes = prompt_bytes
        for source, target in ((near, far), (far, near)):
            assert isinstance(source, NonBlockingStream)
            declared = got = b""
            for size in (1, 2, 500, 70_000):
                piece = bytes([65 + size % 26]) * size
                declared += piece
                rest = piece[source.send_now(piece) :]
                if rest:
                    await source.send_all(rest)
            while len(got) < len(declared):
                got += await target.receive_some(9_000)
            assert got == declared
    assert not any(b"first words" in pipe.data for pipe in net.pipes)


async def test_plain_text_works_until_tls_is_required_on_either_side(
    files: Path, caplog: pytest.LogCaptureFixture
) -> None:
    net = MemoryNetwork()
    plain = net.host(HERE), net.host(THERE)
    offered = [TlsNetwork(net.host(host), tls_of(files, host)) for host in (HERE, THERE)]
    required = [TlsNetwork(net.host(host), tls_of(files, host, required=True)) for host in (HERE, THERE)]
    for here, there in ((plain[0], offered[1]), (offered[0], offered[1]), (required[0], offered[1])):
        async with met(here, there) as (_, _, heard):
            assert heard == b"first words"
    async with met(plain[0], required[1]) as (_, _, heard):
        assert heard == b"no TLS"
    assert "connection rejected: this port requires TLS" in [record.message for record in caplog.records]
    assert await refused(required[0], plain[1])


async def refused(here: Network, there: Network) -> bool:
    """Return whether the connection fails although the server is listening."""

    async def hang_up(stream: Stream) -> None:
        with suppress(ConnectionError):
            await stream.receive_some(100)

    async with trio.open_nursery() as nursery:
        await nursery.start(partial(there.serve, hang_up, THERE, 1))
        try:
            stream = await here.connect(THERE, 1)
            await stream.send_all(b"first words")
            return not await stream.receive_some(100)
        except ConnectionError:
            return True
        finally:
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("required", [True, False])
async def test_a_node_with_a_certificate_of_another_authority_gets_no_tls(files: Path, required: bool) -> None:
    net = MemoryNetwork()
    other = ServerTls(f"{files}/other/{HERE}.pem", f"{files}/other/{HERE}.key", authority=f"{files}/ca.pem")
    there = TlsNetwork(net.host(THERE), tls_of(files, THERE, required=required))
    assert await refused(TlsNetwork(net.host(HERE), replace(other, required=True)), there)
    if required:
        assert await refused(TlsNetwork(net.host(HERE), other), there), "nor does it get in without"


async def test_a_running_cluster_gets_tls_node_by_node_and_then_requires_it(
    files: Path, autojump_clock: MockClock
) -> None:
    async with open_cluster() as cluster:
        await cluster.ready()
        for mode in (TlsMode.PERMISSIVE, TlsMode.ENFORCING):
            for node in cluster.nodes:
                host = node_ip(node.number)
                cluster.changes = {
                    "tls_mode": mode,
                    "tls_certificate": f"{files}/{host}.pem",
                    "tls_key": f"{files}/{host}.key",
                    "tls_trusted": f"{files}/ca.pem",
                }
                await node.stop()
                await cluster.ready()
                await node.start()
                leader = await cluster.ready()
                end = leader.replica().state.applied_index
                await until(lambda node=node, end=end: node.replica().state.applied_index >= end)


async def test_a_name_server_can_require_client_certificates(files: Path, autojump_clock: MockClock) -> None:
    world = World()
    where = NAMESRV.partition(":")[0]
    config = NamesrvConfig(
        tls_server_mode="enforcing",
        tls_server_cert_path=f"{files}/{where}.pem",
        tls_server_key_path=f"{files}/{where}.key",
        tls_server_trust_cert_path=f"{files}/ca.pem",
    )
    own = {"tls_certificate": f"{files}/{HERE}.pem", "tls_key": f"{files}/{HERE}.key", "tls_trusted": f"{files}/ca.pem"}
    unknown = client_context(f"{files}/ca.pem")
    known = client_context(f"{files}/ca.pem")
    known.load_cert_chain(own["tls_certificate"], own["tls_key"])
    invoke = Command(code=Code.GET_BROKER_CLUSTER_INFO)
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, config, world.at(where)))
        async with open_local(world, namesrv=(NAMESRV,), **own):
            await trio.sleep(5)
            async with open_remoting_client(world.at("10.0.9.1"), tls=known) as client:
                assert b"broker-a" in (await client.invoke(NAMESRV, invoke)).body
            async with open_remoting_client(world.at("10.0.9.1"), tls=unknown) as client:
                with pytest.raises(TrimqError):
                    await client.invoke(NAMESRV, invoke)
        nursery.cancel_scope.cancel()


async def test_a_name_server_relays_grpc_calls_to_a_broker_that_enforces_tls(
    files: Path, autojump_clock: MockClock
) -> None:
    world, where = World(), NAMESRV.partition(":")[0]
    config, _ = parse(f"tls.client.trustCertPath={files}/ca.pem")
    own = {"tls_certificate": f"{files}/{HERE}.pem", "tls_key": f"{files}/{HERE}.key", "tls_mode": TlsMode.ENFORCING}
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, config, world.at(where)))
        async with (
            open_local(world, namesrv=(NAMESRV,), **own),
            consumer_of(world, SimpleNamespace(address=NAMESRV), "me@1") as client,
        ):
            await trio.sleep(5)
            recall = pb.RecallMessageRequest(topic={"name": "t"}, recall_handle=make_handle("t", "broker-a", 1, "ID"))
            [response] = await client.request("RecallMessage", recall)
            assert "message ID is not pending" in response.status.message
        nursery.cancel_scope.cancel()


async def test_a_name_server_starts_without_the_authority_for_relays(tmp_path: Path, caplog) -> None:
    config, _ = parse(f"tls.client.trustCertPath={tmp_path}/missing.pem")
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, config, World().at(NAMESRV.partition(":")[0])))
        nursery.cancel_scope.cancel()
    assert "cannot read tls.client.trustCertPath" in caplog.text
