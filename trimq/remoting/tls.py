"""TLS over any `Stream`, for servers under Trio and clients under Trio or asyncio.

A server accepts TLS and plaintext on the same port, and distinguishes them by the first byte. Certificates are reloaded
for new connections when their files change. If the new certificate and key do not match, the error is logged and the
previous pair stays in use.

Between the servers of a cluster (`TlsNetwork`), both ends present a certificate from the same CA.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

import anyio

from trimq.env import Network, NonBlockingStream, Stream, StreamHandler, TaskStatus
from trimq.errors import BadRequest
from trimq.logs import ThrottledLog
from trimq.remoting.validity import Expiry, certificate_expiry
from trimq.threads import native
from trimq.typed_values import plain

__all__ = [
    "AnyContext",
    "CertificateError",
    "ServerTls",
    "TlsNetwork",
    "TlsStream",
    "client_context",
    "dialing",
    "open_tls",
    "tls_of",
]

log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 10.0
READ_BYTES: Final = 512 * 1024
RECORD_BYTES: Final = 16 * 1024
"""One TLS read returns at most this much, and zeroes its whole buffer first, so a larger one is wasted."""


class CertificateError(ValueError):
    """A server's certificate or key cannot be loaded."""


class TlsStream:
    """A TLS layer over `stream`. One task may receive while another sends."""

    encrypted: Final = True

    def __init__(
        self, stream: Stream, context: ssl.SSLContext, *, server_side: bool = False, host: str = "", begun: bytes = b""
    ) -> None:
        """`host` is the server name that a client verifies. `begun` holds bytes already read from the peer."""
        self.peer: str = getattr(stream, "peer", "?")
        self.local: str = getattr(stream, "local", "?")
        self._stream = stream
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._incoming.write(begun)
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=host or None
        )
        self._sending = anyio.Lock()
        self._prompt = stream if isinstance(stream, NonBlockingStream) else None
        self._sealed = b""
        """Ciphertext that `send_now` could not send. It goes out before anything else."""
        self._ahead = 0
        """The number of bytes that are already encrypted, but were reported to the caller as unsent."""

    async def handshake(self) -> None:
        """Perform the handshake and verify certificates. Raises `ConnectionError` with the reason."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._fill()
            except ssl.SSLError as error:
                await self._flush()  # send the alert to the peer
                raise ConnectionError(f"TLS: {getattr(error, 'verify_message', '') or error.reason or error}") from None
            else:
                await self._flush()
                return

    async def receive_some(self, max_bytes: int) -> bytes:
        parts: list[bytes] = []
        left = max_bytes
        while left:
            # Check first, because a failed read costs more than reading a small message.
            if not (self._incoming.pending or self._tls.pending()):
                if parts:
                    break
                if self._outgoing.pending and not (self._sealed or self._sending.locked()):
                    await self._flush()  # TLS's own output; never wait here for another task's send
                await self._fill()
            try:
                part = self._tls.read(min(left, RECORD_BYTES))
            except ssl.SSLWantReadError:
                continue
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
                break  # the framing layer detects truncation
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
        """See `trimq.env.NonBlockingStream`. The caller must send the unsent remainder next."""
        if self._prompt is None or self._sealed or self._ahead or self._outgoing.pending or self._sending.locked():
            return 0
        if not data:
            return 0
        try:
            self._tls.write(data)
        except ssl.SSLError:  # `send_all` will raise it
            return 0
        sealed = self._outgoing.read()
        self._sealed = sealed[self._prompt.send_now(sealed) :]
        if self._sealed:
            self._ahead = 1  # make the caller resend the last byte, which flushes the rest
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
    """Perform a client handshake. On failure, closes `stream` and raises `ConnectionError`."""
    opened = TlsStream(stream, context, host=host)
    try:
        await opened.handshake()
    except BaseException:
        with anyio.CancelScope(shield=True):
            await stream.aclose()
        raise
    return opened


if TYPE_CHECKING:
    AnyContext = ssl.SSLContext
else:  # gevent replaces the class with a subclass, and a program may have created its context before that
    AnyContext = native("ssl", "SSLContext")


def client_context(ca: str = "") -> ssl.SSLContext:
    """Return a context that verifies servers against the CA file `ca`, or the system's CAs. Raises `OSError`."""
    return ssl.create_default_context(cafile=ca or None)


def dialing(ca: str, certificate: str, key: str, password: str = "") -> ServerTls:
    """Return a server's settings for outgoing connections, with its certificate if it has one. Raises like `load`."""
    tls = ServerTls(certificate, key if certificate else "", password, ca, dials=True)
    tls.context()
    return tls


def _load_key(context: ssl.SSLContext, certificate: str, key: str, password: str) -> None:
    """Load a certificate and its key. A `#` after a space may belong to the password, or start a comment."""
    try:
        context.load_cert_chain(certificate, key, password)
    except ssl.SSLError:
        context.load_cert_chain(certificate, key, plain(password))


def tls_of(wanted: bool | str | ssl.SSLContext | None, environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """Return the context for an application's `tls` option, which defaults to TRIMQ_CA.

    TRIMQ_CERT and TRIMQ_KEY name the client's own certificate. Raises `BadRequest` if a file cannot be loaded.
    """
    if isinstance(wanted, AnyContext):
        return wanted
    if wanted is None:
        wanted = environment.get("TRIMQ_CA", "")
    if not wanted:
        return None
    try:
        context = client_context("" if wanted is True else wanted)
    except OSError as error:
        raise BadRequest(f"cannot load the CA file {wanted}: {error.strerror or error}") from None
    if certificate := environment.get("TRIMQ_CERT"):
        try:
            context.load_cert_chain(certificate, environment.get("TRIMQ_KEY") or None, password="")
        except OSError as error:
            raise BadRequest(
                f"cannot load TRIMQ_CERT ({certificate}) with its key: {error.strerror or error}",
                advice="set TRIMQ_KEY to its unencrypted key",
            ) from None
    return context


@dataclass(slots=True)
class ServerTls:
    """A server's TLS settings. `load` raises `OSError` or `CertificateError` if the files are unusable."""

    certificate: str
    """The PEM file with the server's certificate, followed by any intermediates."""
    key: str
    password: str = field(default="", repr=False)
    authority: str = ""
    """The CA that must have signed client certificates. If empty, clients need none."""
    required: bool = False
    """Whether plaintext connections are rejected."""
    dials: bool = False
    """Whether this is for outgoing connections: present the certificate, and verify servers against `authority`."""
    http2: bool = False
    """Whether to offer HTTP/2 through ALPN."""
    _context: ssl.SSLContext | None = None
    _seen: tuple[tuple[int, int], ...] = ()
    _expiry: Expiry | None = None
    problem: str = field(default="", init=False)
    """Why the current files cannot be loaded, while the previous ones stay in use."""

    def load(self) -> ssl.SSLContext:
        """Create a context from the current contents of the files."""
        for path in filter(None, (self.certificate, self.key, self.authority)):
            open(path, "rb").close()  # OpenSSL's errors do not name the file
        context = client_context(self.authority) if self.dials else ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        try:
            if self.certificate or not self.dials:
                _load_key(context, self.certificate, self.key, self.password or "")
        except ssl.SSLError as error:
            raise CertificateError(
                f"cannot load certificate {self.certificate} with key {self.key}: they must be matching PEM files"
                + (f" ({error.reason})" if error.reason else "")
            ) from None
        if self.http2:
            context.set_alpn_protocols(["h2"])
        if self.authority and not self.dials:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(self.authority)
        return context

    def with_http2(self, *, http2: bool = True) -> ServerTls:
        """Return a copy of these settings for a port that serves gRPC, or for one that does not."""
        copy = replace(self, http2=http2, _context=None)
        with suppress(OSError, ValueError):
            copy.expiry()  # loads a configured certificate now, to have one to keep while the files are replaced
        return copy

    async def open(self, stream: Stream, begun: bytes) -> TlsStream:
        """Complete the handshake with a client whose first bytes were `begun`. Raises `ConnectionError`."""
        try:
            context = self.context()
        except (OSError, ValueError) as error:
            raise ConnectionError(f"TLS: cannot load the certificate: {error}") from None
        opened = TlsStream(stream, context, server_side=True, begun=begun)
        try:
            with anyio.fail_after(HANDSHAKE_S):
                await opened.handshake()
        except TimeoutError:
            raise ConnectionError(f"TLS: handshake timed out after {HANDSHAKE_S:g} s") from None
        return opened

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, reloading changed files. A failed reload is logged once."""
        seen = tuple(_version(path) for path in (self.certificate, self.key, self.authority) if path)
        if seen != self._seen or self._context is None:
            self._seen = seen
            try:
                self._context, self.problem = self.load(), ""
                self._expiry = certificate_expiry(self.certificate) if self.certificate else None
            except (OSError, ValueError) as error:
                if self._context is None:
                    raise
                self.problem = str(error)
                log.warning("cannot load the new certificate, keeping the current one", extra={"error": str(error)})
        return self._context

    def expiry(self) -> Expiry | None:
        """Return when the certificate that a new connection gets expires, or None if none is configured."""
        if self.certificate:
            self.context()
        return self._expiry


def _version(path: str) -> tuple[int, int]:
    """Return a value that changes when the file is written, replaced or has its permissions changed."""
    try:
        found = os.stat(path)
    except OSError:
        return 0, 0
    return found.st_mtime_ns, found.st_ctime_ns


class TlsNetwork:
    """A network of servers that use mutual TLS with one CA.

    Unless TLS is required, connections to a server without it fall back to plaintext, which allows a rolling upgrade.
    """

    def __init__(self, network: Network, tls: ServerTls) -> None:
        """`tls` must have an `authority`. Raises `OSError` or `ValueError` if the files are unusable."""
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
            # With TLS 1.3, a rejected client certificate shows only after the handshake, too late to fall back.
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        try:
            return await open_tls(stream, context, host)
        except ConnectionError as error:
            where = f"{host}:{port}"
            if self._dials.required:
                self._complaints.warning(
                    "cannot connect: TLS is required, and the handshake failed", where, reason=str(error)
                )
                raise
            self._complaints.warning("TLS handshake failed, falling back to plaintext", where, reason=str(error))
        return await self._network.connect(host, port)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        async def handle(stream: Stream) -> None:
            await handler(_Accepted(stream, self._accepts, self._complaints))

        await self._network.serve(handle, host, port, task_status=task_status)


class _Accepted:
    """An accepted connection that detects TLS from its first byte, during the first `receive_some`.

    The handler's own timeouts and limits on silent connections therefore cover the handshake too.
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
                self._complaints.warning("connection rejected: this port requires TLS", self.peer)
                raise ConnectionError("no TLS")
            self._become(self._stream)
            return head
        try:
            opened = await self._tls.open(self._stream, head)
        except ConnectionError as error:
            self._complaints.warning("TLS handshake failed", self.peer, reason=str(error))
            raise
        self._become(opened)
        return await opened.receive_some(max_bytes)

    async def send_all(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def aclose(self) -> None:
        await self._stream.aclose()

    def _become(self, stream: Stream) -> None:
        """Delegate all further calls directly to `stream`."""
        for name in ("receive_some", "send_all", "send_now", "aclose"):
            if hasattr(stream, name):
                setattr(self, name, getattr(stream, name))
