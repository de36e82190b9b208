"""TLS over any stream of ours, for servers under Trio and clients under both event loops.

A server speaks TLS and plain text on one port: the first byte says which. Certificates are read again when their files
have changed, for new connections; a pair that does not fit together is reported, and the one before it stays.

Between servers of a cluster (`TlsNetwork`) both ends show a certificate of the same authority.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

import anyio

from trimq.env import Network, Prompt, Stream, StreamHandler, TaskStatus
from trimq.errors import BadRequest
from trimq.logs import ThrottledLog

__all__ = ["ServerTls", "TlsNetwork", "TlsStream", "client_context", "open_tls", "tls_of"]

log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0
READ_BYTES: Final = 512 * 1024
RECORD_BYTES: Final = 16 * 1024
"""One read gives no more, whatever room it was given; and it clears all that room first."""


class TlsStream:
    """The encrypted form of `stream`. One task may receive while another one sends."""

    encrypted: Final = True

    def __init__(
        self, stream: Stream, context: ssl.SSLContext, *, server_side: bool = False, host: str = "", begun: bytes = b""
    ) -> None:
        """`host`: whom a client means to reach. `begun`: what was read of the other side already."""
        self.peer: str = getattr(stream, "peer", "?")
        self.local: str = getattr(stream, "local", "?")
        self._stream = stream
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._incoming.write(begun)
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=host or None
        )
        self._sending = anyio.Lock()
        self._prompt = stream if isinstance(stream, Prompt) else None
        self._sealed = b""
        """Encrypted, and not sent promptly: first in line."""
        self._ahead = 0
        """Bytes that are encrypted already, although the caller was told to send them again."""

    async def handshake(self) -> None:
        """Agree on keys, and check certificates. Raises `ConnectionError` saying what was wrong."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._fill()
            except ssl.SSLError as error:
                await self._flush()  # tells the other side why
                raise ConnectionError(f"TLS: {getattr(error, 'verify_message', '') or error.reason or error}") from None
            else:
                await self._flush()
                return

    async def receive_some(self, max_bytes: int) -> bytes:
        parts: list[bytes] = []
        left = max_bytes
        while left:
            # Looked at first: an attempt that finds nothing costs more than the reading of a small message.
            if not (self._incoming.pending or self._tls.pending()):
                if parts:
                    break
                if self._outgoing.pending and not (self._sealed or self._sending.locked()):
                    await self._flush()  # an answer of TLS itself; never wait here for what others send
                await self._fill()
            try:
                part = self._tls.read(min(left, RECORD_BYTES))
            except ssl.SSLWantReadError:
                continue
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
                break  # frames tell by themselves whether they are whole
            except ssl.SSLError as error:
                raise ConnectionError(f"TLS: {error.reason or error}") from None
            if not part:
                break
            parts.append(part)
            left -= len(part)
        return b"".join(parts)

    async def send_all(self, data: bytes) -> None:
        ahead, self._ahead = self._ahead, 0
        if len(data) > ahead:
            self._tls.write(data[ahead:] if ahead else data)
        await self._flush()

    def send_now(self, data: bytes) -> int:
        """See `trimq.env.Prompt`. The caller has to go on with what was left."""
        if self._prompt is None or self._sealed or self._ahead or self._outgoing.pending or self._sending.locked():
            return 0
        if not data:
            return 0
        try:
            self._tls.write(data)
        except ssl.SSLError:  # `send_all` says so
            return 0
        sealed = self._outgoing.read()
        self._sealed = sealed[self._prompt.send_now(sealed) :]
        if self._sealed:
            self._ahead = 1  # so that the caller comes back for the last byte, and the rest goes out with it
        return len(data) - self._ahead

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def _fill(self) -> None:
        data = await self._stream.receive_some(READ_BYTES)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    async def _flush(self) -> None:
        if self._sealed or self._outgoing.pending:
            async with self._sending:
                while sealed := self._sealed or self._outgoing.read():
                    self._sealed = b""
                    await self._stream.send_all(sealed)


async def open_tls(stream: Stream, context: ssl.SSLContext, host: str) -> TlsStream:
    """A client's end. Raises `ConnectionError`, with `stream` closed."""
    opened = TlsStream(stream, context, host=host)
    try:
        await opened.handshake()
    except BaseException:
        with anyio.CancelScope(shield=True):
            await stream.aclose()
        raise
    return opened


def client_context(ca: str = "") -> ssl.SSLContext:
    """Checks servers against the authorities in the file `ca`, or those of the system. Raises `OSError`."""
    return ssl.create_default_context(cafile=ca or None)


def tls_of(wanted: bool | str | ssl.SSLContext | None, environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """What an application says of TLS, else TRIMQ_CA. Raises `BadRequest` for a file that cannot be used."""
    if isinstance(wanted, ssl.SSLContext):
        return wanted
    if wanted is None:
        wanted = environment.get("TRIMQ_CA", "")
    if not wanted:
        return None
    try:
        return client_context("" if wanted is True else wanted)
    except OSError as error:
        raise BadRequest(f"the authority {wanted} cannot be used: {error.strerror or error}") from None


@dataclass(slots=True)
class ServerTls:
    """How a server speaks TLS. Raises `OSError` or `ValueError` from `load` for files that cannot be used."""

    certificate: str
    """PEM: the server's certificate, followed by those between it and the authority."""
    key: str
    password: str = field(default="", repr=False)
    authority: str = ""
    """Clients have to show a certificate that this one signed. Empty: they need none."""
    required: bool = False
    """Plain text is refused."""
    dials: bool = False
    """The certificate is shown to servers, whom `authority` has to have signed."""
    http2: bool = False
    """Clients that ask whether HTTP/2 is spoken (ALPN) are told so."""
    _context: ssl.SSLContext | None = None
    _seen: tuple[tuple[int, int], ...] = ()

    def load(self) -> ssl.SSLContext:
        """A context from the files as they are now."""
        for path in filter(None, (self.certificate, self.key, self.authority)):
            open(path, "rb").close()  # OpenSSL's errors do not name the file
        context = client_context(self.authority) if self.dials else ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        try:
            context.load_cert_chain(self.certificate, self.key, self.password or "")
        except ssl.SSLError as error:
            raise ValueError(
                f"{self.certificate} and {self.key} cannot be used together (PEM files are needed): {error.reason}"
            ) from None
        if self.http2:
            context.set_alpn_protocols(["h2"])
        if self.authority and not self.dials:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(self.authority)
        return context

    def with_http2(self) -> ServerTls:
        """The same for a port where gRPC is served."""
        return replace(self, http2=True, _context=None)

    async def open(self, stream: Stream, begun: bytes) -> TlsStream:
        """Go on in TLS with a client that began so. Raises `ConnectionError`."""
        opened = TlsStream(stream, self.context(), server_side=True, begun=begun)
        try:
            with anyio.fail_after(HANDSHAKE_S):
                await opened.handshake()
        except TimeoutError:
            raise ConnectionError(f"TLS: no handshake within {HANDSHAKE_S:g} s") from None
        return opened

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. Files that cannot be used are reported once, until they change."""
        seen = tuple(_version(path) for path in (self.certificate, self.key, self.authority) if path)
        if seen != self._seen or self._context is None:
            self._seen = seen
            try:
                self._context = self.load()
            except (OSError, ValueError) as error:
                if self._context is None:
                    raise
                log.warning("the certificate in use stays: the new one cannot be used", extra={"error": str(error)})
        return self._context


def _version(path: str) -> tuple[int, int]:
    """Differs when the file was written, replaced, or made readable."""
    try:
        found = os.stat(path)
    except OSError:
        return 0, 0
    return found.st_mtime_ns, found.st_ctime_ns


class TlsNetwork:
    """A network of servers that show each other certificates of one authority.

    Where TLS is not required, a server without it is reached in plain text. So they can get it one after the other.
    """

    def __init__(self, network: Network, tls: ServerTls) -> None:
        """`tls` has an authority. Raises `OSError` or `ValueError` for files that cannot be used."""
        self._network = network
        self._accepts = tls
        self._dials = replace(tls, dials=True)
        self._complaints = ThrottledLog(log)
        for each in (self._accepts, self._dials):
            each.context()

    async def connect(self, host: str, port: int) -> Stream:
        stream = await self._network.connect(host, port)
        context = self._dials.context()
        if not self._dials.required:
            # Under TLS 1.3 a client learns only later that its certificate was refused: too late for plain text.
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        try:
            return await open_tls(stream, context, host)
        except ConnectionError as error:
            where = f"{host}:{port}"
            if self._dials.required:
                self._complaints.warning("no connection: it needs TLS here", where, reason=str(error))
                raise
            self._complaints.warning("connected in plain text, since TLS failed", where, reason=str(error))
        return await self._network.connect(host, port)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        async def handle(stream: Stream) -> None:
            await handler(_Accepted(stream, self._accepts, self._complaints))

        await self._network.serve(handle, host, port, task_status=task_status)


class _Accepted:
    """A connection that becomes what its first byte says, within the first `receive_some`.

    So whoever serves it bounds the time for that, and how many may keep silent, as it does without TLS.
    """

    def __init__(self, stream: Stream, tls: ServerTls, complaints: ThrottledLog) -> None:
        self.peer: str = getattr(stream, "peer", "?")
        self.local: str = getattr(stream, "local", "?")
        self._stream = stream
        self._tls = tls
        self._complaints = complaints

    async def receive_some(self, max_bytes: int) -> bytes:
        head = await self._stream.receive_some(max_bytes)
        if head[:1] != b"\x16":
            if head and self._tls.required:
                self._complaints.warning("connection refused: this port takes TLS only", self.peer)
                raise ConnectionError("no TLS")
            self._become(self._stream)
            return head
        try:
            opened = await self._tls.open(self._stream, head)
        except ConnectionError as error:
            self._complaints.warning("TLS connection refused", self.peer, reason=str(error))
            raise
        self._become(opened)
        return await opened.receive_some(max_bytes)

    async def send_all(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def aclose(self) -> None:
        await self._stream.aclose()

    def _become(self, stream: Stream) -> None:
        """From now on all calls go straight to `stream`."""
        for name in ("receive_some", "send_all", "send_now", "aclose"):
            if hasattr(stream, name):
                setattr(self, name, getattr(stream, name))
