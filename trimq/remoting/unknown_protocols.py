"""Sans-I/O detection of a new connection's protocol from its first bytes.

A remoting frame starts with its length, at most 16 MiB, so its first byte is 0, or 1 for the very largest frame. Every
other protocol that reaches this port starts with a larger byte. An unexpected client therefore causes a clear log
message instead of "frame of 369295616 bytes", and an HTTP/1.1 client gets a response that explains what this port is
for.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

__all__ = ["HTTP1_REFUSAL", "FirstBytes", "sniff"]


class FirstBytes(Enum):
    """The protocol of a connection. The value is its name in log messages."""

    REMOTING = "remoting protocol"
    TLS = "TLS"
    HTTP2 = "HTTP/2 (gRPC)"
    PROXY = "PROXY protocol, from an address that is not in proxyProtocolFrom"
    HTTP1 = "HTTP/1.1"
    UNKNOWN = "unknown protocol"


_SIGNATURES: tuple[tuple[bytes, FirstBytes], ...] = (
    (b"\x16\x03", FirstBytes.TLS),
    (b"PRI * HTTP/2.0", FirstBytes.HTTP2),
    (b"PROXY ", FirstBytes.PROXY),
    (b"\r\n\r\n\x00\r\nQUIT\n", FirstBytes.PROXY),
    (b"GET ", FirstBytes.HTTP1),
    (b"PUT ", FirstBytes.HTTP1),
    (b"POST ", FirstBytes.HTTP1),
    (b"HEAD ", FirstBytes.HTTP1),
    (b"OPTIONS ", FirstBytes.HTTP1),
)


def sniff(head: bytes) -> FirstBytes | None:
    """Return the protocol of a connection that starts with `head`, or None if more bytes are needed."""
    if not head:
        return None
    if head[0] <= 1:
        return FirstBytes.REMOTING
    for signature, kind in _SIGNATURES:
        if head.startswith(signature):
            return kind
        if signature.startswith(head):
            return None
    return FirstBytes.UNKNOWN


_HTTP1_BODY: Final = (
    b"this port speaks RocketMQ's remoting protocol, not HTTP;"
    b" a broker's health and metrics are 8 ports above (metricsPort)\n"
)
HTTP1_REFUSAL: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b"
    % (len(_HTTP1_BODY), _HTTP1_BODY)
)
