"""TLS and plaintext on one port: which clients are accepted, certificate verification, and certificate rotation."""

from __future__ import annotations

import shutil
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import trimq
from broker.admin.http_status import alive
from broker.config import TlsMode
from broker.server.access import Access
from namesrv.config import NamesrvConfig, parse
from namesrv.server import serve_namesrv
from tests.remoting.helpers.server import Echo, read_frames, request
from tests.support.ports import free_port
from trimq.admin.doctor import examine_with
from trimq.cli import main
from trimq.errors import NoRoute, TrimqError
from trimq.remoting import self_signed
from trimq.remoting.client import open_remoting_client
from trimq.remoting.server import RemotingServer
from trimq.remoting.status_page import StatusPage
from trimq.remoting.system import SystemClock, TrioNetwork
from trimq.remoting.tls import ServerTls, client_context, dialing, open_tls, tls_of
from trimq.remoting.websocket import PORT_OFFSET
from trimq.standalone import open_standalone, standalone_config
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

pytestmark = [pytest.mark.trio, pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certs")
    for where in (directory, directory / "other"):
        made = CliRunner().invoke(main, ["certs", str(where), "127.0.0.1"])
        assert made.exit_code == 0, made.output
    return directory


@asynccontextmanager
async def name_server(files: Path, *more: str, port: int = 0) -> AsyncIterator[str]:
    text = [f"tls.server.certPath={files}/127.0.0.1.pem", f"tls.server.keyPath={files}/127.0.0.1.key", *more]
    config, notices = parse(
        "\n".join([f"listenPort={port}", "bindAddress=127.0.0.1", f"webSocketEnable={port > 0}".lower(), *text])
    )
    assert notices == []
    async with trio.open_nursery() as nursery:
        port = await nursery.start(partial(serve_namesrv, config, TrioNetwork()))
        yield f"127.0.0.1:{port}"
        nursery.cancel_scope.cancel()


async def requested(address: str, tls: bool | str | ssl.SSLContext | None) -> int:
    async with trimq.connect(address, tls=tls) as mq:
        return len((await mq.admin.cluster()).groups)


async def test_one_port_serves_tls_and_plain_text(files: Path) -> None:
    async with name_server(files) as address:
        assert await requested(address, None) == 0
        assert await requested(address, f"{files}/ca.pem") == 0


async def test_a_server_certificate_of_another_authority_is_not_trusted(files: Path) -> None:
    async with name_server(files) as address:
        for trusted in (True, f"{files}/other/ca.pem"):
            with pytest.raises(NoRoute, match=r"certificate|self.signed"):
                await requested(address, trusted)


async def test_doctor_tells_an_untrusted_certificate_from_a_silent_server(files: Path) -> None:
    async with (
        name_server(files) as untrusted,
        name_server(files / "other") as trusted,
        trimq.connect(f"{trusted};{untrusted}", tls=f"{files}/other/ca.pem") as mq,
    ):
        found = await examine_with(mq.admin.session, SystemClock())
    assert found[0].what == "the TLS handshake with 127.0.0.1 fails"


async def test_plain_text_is_refused_where_tls_is_required(files: Path) -> None:
    async with name_server(files, "tls.server.mode=enforcing") as address:
        assert await requested(address, f"{files}/ca.pem") == 0
        with pytest.raises(TrimqError, match=r"requires TLS \(trimq: tls="):
            await requested(address, None)


async def test_client_certificates_are_required_when_an_authority_is_configured(files: Path) -> None:
    async with name_server(files, f"tls.server.trustCertPath={files}/ca.pem", "tls.server.mode=enforcing") as address:
        with pytest.raises(TrimqError):
            await requested(address, f"{files}/ca.pem")
        context = client_context(f"{files}/ca.pem")
        context.load_cert_chain(f"{files}/127.0.0.1.pem", f"{files}/127.0.0.1.key")
        assert await requested(address, context) == 0


async def test_the_environment_can_name_a_client_certificate(files: Path) -> None:
    own = {"TRIMQ_CA": f"{files}/ca.pem", "TRIMQ_CERT": f"{files}/127.0.0.1.pem"}
    with pytest.raises(TrimqError, match="set TRIMQ_KEY"):
        tls_of(None, own)
    async with name_server(files, f"tls.server.trustCertPath={files}/ca.pem", "tls.server.mode=enforcing") as address:
        assert await requested(address, tls_of(None, own | {"TRIMQ_KEY": f"{files}/127.0.0.1.key"})) == 0


async def test_a_server_presents_its_renewed_certificate_in_outgoing_connections(files: Path, tmp_path: Path) -> None:
    own = [str(shutil.copy(files / "other" / name, tmp_path)) for name in ("127.0.0.1.pem", "127.0.0.1.key")]
    async with (
        name_server(files, f"tls.server.trustCertPath={files}/ca.pem", "tls.server.mode=enforcing") as address,
        open_remoting_client(TrioNetwork(), tls=dialing(f"{files}/ca.pem", *own)) as client,
    ):
        with pytest.raises(TrimqError):
            await client.invoke(address, Command(code=RequestCode.GET_BROKER_CLUSTER_INFO))
        for path in own:
            shutil.copy(files / Path(path).name, path)
        assert (await client.invoke(address, Command(code=RequestCode.GET_BROKER_CLUSTER_INFO))).code == 0


async def test_a_valid_new_certificate_is_reloaded_and_a_mismatched_one_is_not(
    files: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = tmp_path / "127.0.0.1.pem", tmp_path / "127.0.0.1.key"
    for source, target in ((files / certificate.name, certificate), (files / key.name, key)):
        shutil.copy(source, target)
    tls = ServerTls(str(certificate), str(key))
    first = tls.context()
    assert tls.context() is first
    shutil.copy(files / "other" / certificate.name, certificate)
    for _ in range(100):
        assert tls.context() is first, "its key is not there yet"
    assert len(caplog.records) == 1, "one line, however many connect"
    key.unlink()
    assert tls.context() is first
    shutil.copy(files / "other" / key.name, key)
    assert tls.context() is not first
    assert len(caplog.records) == 2


@pytest.mark.parametrize("late", [False, True])
async def test_responses_arrive_complete_and_in_order_whenever_they_are_read(files: Path, late: bool) -> None:
    server = RemotingServer(Echo(), tls=ServerTls(f"{files}/127.0.0.1.pem", f"{files}/127.0.0.1.key"))
    async with trio.open_nursery() as nursery:
        port = await nursery.start(server.serve, TrioNetwork(), "127.0.0.1", 0)
        plain = await TrioNetwork().connect("127.0.0.1", port)
        stream = await open_tls(plain, client_context(f"{files}/ca.pem"), "127.0.0.1")
        bodies = [bytes([number]) * 40_000 for number in range(250)]
        nursery.start_soon(stream.send_all, b"".join(request(number, body) for number, body in enumerate(bodies)))
        if late:
            await trio.sleep(1)
        responses = await read_frames(stream, len(bodies))
        assert [(response.opaque, response.body) for response in responses] == list(enumerate(bodies))
        await stream.aclose()
        nursery.cancel_scope.cancel()


async def test_a_half_finished_handshake_costs_one_connection(files: Path) -> None:
    async with name_server(files) as address:
        host, _, port = address.partition(":")
        with socket.create_connection((host, int(port))) as half:
            half.sendall(b"\x16\x03\x01\x02\x00\x01")
            assert await requested(address, f"{files}/ca.pem") == 0


async def test_mismatched_tls_files_are_refused(files: Path) -> None:
    with pytest.raises(ValueError, match="must be matching PEM files"):
        ServerTls(f"{files}/127.0.0.1.pem", f"{files}/other/127.0.0.1.key").context()
    assert NamesrvConfig().tls is None


async def test_a_gateway_speaks_tls_as_well(files: Path) -> None:
    async with name_server(files, "tls.server.mode=enforcing", port=free_port()) as address:
        host, _, port = address.partition(":")
        assert await requested(f"wss://{host}:{int(port) + PORT_OFFSET}", f"{files}/ca.pem") == 0
        with pytest.raises(NoRoute, match="wss://"):
            await requested(f"ws://{host}:{int(port) + PORT_OFFSET}", None)


async def test_a_gateway_serves_its_first_client_while_a_certificate_is_half_replaced(
    files: Path, tmp_path: Path
) -> None:
    for name in ("127.0.0.1.pem", "127.0.0.1.key"):
        shutil.copy(files / name, tmp_path)
    async with name_server(tmp_path, port=(port := free_port())):
        shutil.copy(files / "other/127.0.0.1.pem", tmp_path)
        assert await requested(f"wss://127.0.0.1:{port + PORT_OFFSET}", f"{files}/ca.pem") == 0


async def test_a_gateway_does_not_agree_to_http2(files: Path) -> None:
    def negotiated(port: int) -> str | None:
        context = client_context(f"{files}/ca.pem")
        context.set_alpn_protocols(["h2", "http/1.1"])
        with context.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname="127.0.0.1") as stream:
            return stream.selected_alpn_protocol()

    async with name_server(files, port=(port := free_port())):
        found = [await trio.to_thread.run_sync(negotiated, each) for each in (port, port + PORT_OFFSET)]
    assert found == ["h2", None]


async def test_enforced_tls_leaves_only_the_probes_in_plain_text(files: Path) -> None:
    tls = ServerTls(f"{files}/127.0.0.1.pem", f"{files}/127.0.0.1.key", required=True)
    paths = ("/livez", "/readyz", "/health", "/metrics")
    page = StatusPage(dict.fromkeys(paths, alive), Access({}), tls)

    async def status(path: str, encrypted: bool) -> int:
        stream = await TrioNetwork().connect("127.0.0.1", port)
        if encrypted:
            stream = await open_tls(stream, client_context(f"{files}/ca.pem"), "127.0.0.1")
        await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: b\r\n\r\n".encode())
        response = await stream.receive_some(1000)
        await stream.aclose()
        return int(response.split()[1])

    async with trio.open_nursery() as nursery:
        port = await nursery.start(partial(page.serve, TrioNetwork(), "127.0.0.1", 0))
        assert [await status(path, False) for path in paths] == [200, 200, 403, 403]
        assert [await status(path, True) for path in paths] == [200] * 4
        nursery.cancel_scope.cancel()


async def test_pages_speak_tls_as_well(files: Path, tmp_path: Path) -> None:
    tls = ServerTls(f"{files}/127.0.0.1.pem", f"{files}/127.0.0.1.key")
    page = StatusPage({"/livez": alive}, Access({}), tls)
    async with trio.open_nursery() as nursery:
        port = await nursery.start(partial(page.serve, TrioNetwork(), "127.0.0.1", 0))
        for context in (None, client_context(f"{files}/ca.pem")):
            stream = await TrioNetwork().connect("127.0.0.1", port)
            if context is not None:
                stream = await open_tls(stream, context, "127.0.0.1")
            await stream.send_all(b"GET /livez HTTP/1.1\r\nHost: b\r\n\r\n")
            assert (await stream.receive_some(1000)).startswith(b"HTTP/1.1 200")
            await stream.aclose()
        nursery.cancel_scope.cancel()


def unverified() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@pytest.fixture
def no_certificate_yet() -> None:
    self_signed._generate.cache_clear()


@pytest.mark.usefixtures("no_certificate_yet")
async def test_one_certificate_is_generated_for_the_first_tls_client(caplog: pytest.LogCaptureFixture) -> None:
    def warnings() -> int:
        return caplog.text.count("encrypts but does not authenticate")

    async def send(tls: ssl.SSLContext | None) -> None:
        async with trimq.connect(servers.namesrv, tls=tls) as mq:
            await mq.send("orders", b"x")

    async with open_standalone(None) as servers:
        await send(None)
        assert warnings() == 0
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(send, unverified())
        assert warnings() == 1
        with pytest.raises(NoRoute, match=r"self.signed"):
            await requested(servers.namesrv, True)


@pytest.mark.usefixtures("no_certificate_yet")
async def test_without_openssl_the_log_says_why_tls_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_standalone(None) as servers:
        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(tmp_path))
            with pytest.raises(NoRoute):
                await requested(servers.namesrv, unverified())
        assert any("openssl failed to generate" in vars(each).get("reason", "") for each in caplog.records)
        assert await requested(servers.namesrv, None) == 1
        assert await requested(servers.namesrv, unverified()) == 1


async def test_disabled_tls_generates_nothing() -> None:
    async with open_standalone(None, configure=replace(standalone_config(), tls_mode=TlsMode.DISABLED)) as servers:
        for address in servers:
            host, _, port = address.partition(":")
            with pytest.raises(ConnectionError):
                await open_tls(await TrioNetwork().connect(host, int(port)), unverified(), host)
