"""Accepting connections: the listener task, the connection limits, and the definition of a local client.

**Limits** keep memory bounded whatever clients do. Exceeding one throttles or closes a single connection, with a logged
reason, and never stops the server. docs/reference/limits.md lists them along with all other limits.

**Local clients** may send requests that change configuration or destroy data. Without accounts, being on the server's
machine is the authorization. A request is local if it comes from a loopback address, or from the same address that it
was sent to (a tool on the server's host that uses the registered address). `adminAllowFrom` adds more hosts and
networks.

A WebSocket client is never local: through a reverse proxy, every client has the proxy's address, and in a browser on
the server's host, any web page could send the request. Nor is a load balancer's client, whose loopback address belongs
to another machine.
"""

from __future__ import annotations

import ipaddress
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from trimq.env import Network, StreamHandler, TaskStatus

__all__ = [
    "BACKPRESSURE_BYTES",
    "BY_PROXY",
    "BY_WEBSOCKET",
    "Descriptors",
    "ServerLimits",
    "host_of",
    "is_local",
    "remote_advice",
    "serve_streams",
]


MIB = 1024 * 1024

BACKPRESSURE_BYTES: Final = 4 * MIB
"""A client with more unread response bytes than this is not served until it reads them."""

BY_WEBSOCKET = "ws://"
"""The prefix of the local address of a WebSocket connection."""
BY_PROXY = "proxy://"
"""The prefix of the local address of a connection through a load balancer (`trimq.remoting.proxy_protocol`)."""


@dataclass(slots=True)
class Descriptors:
    """The file descriptors that are left for clients. Servers that share a process share one."""

    free: int = sys.maxsize

    @contextmanager
    def held(self) -> Iterator[None]:
        """Count a connection that no server counts yet, for the duration of the block."""
        self.free -= 1
        try:
            yield
        finally:
            self.free += 1


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """A server's limits on connections. Sizes are in bytes, and times in seconds."""

    frame_max_bytes: int = 16 * MIB
    """The same limit as RocketMQ's. A longer frame closes the connection before its body is buffered."""

    connections_max: int = 10_000
    """Further connections are rejected. Keep it below the descriptor limit: segments and peers need descriptors too."""

    address_max: int = 0
    """The maximum connections per address. 0 means half of `connections_max`, so one host cannot lock others out."""

    unauthenticated_max: int = 0
    """The maximum connections that have not yet had a request served. 0 means half. Beyond it, the oldest is closed."""

    refusals_max: int = 16
    """The maximum rejected connections kept open to get an error for their first request. Others are closed at once."""

    first_frame_s: float = 30.0
    """A new connection must start its first frame within this time. Clients connect only when they have a request."""

    read_bytes: int = 512 * 1024
    """The maximum size of one read, which is handled in one pass."""

    frames_per_pass_max: int = 1024
    """The most frames of one read that are handled before other tasks run. Costly requests get fewer (`pacing`)."""

    queued_high_bytes: int = BACKPRESSURE_BYTES
    """The high watermark. With more bytes queued for a client, the server stops reading from it."""

    queued_low_bytes: int = BACKPRESSURE_BYTES // 2
    """The low watermark, at which reading resumes."""

    queued_max_bytes: int = 64 * MIB
    """Responses to earlier requests can still accumulate. Above this, the connection is closed."""

    held_max_bytes: int = 512 * MIB
    """The limit on partial frames and queued responses of all connections. Above it, the largest user is closed."""

    unauthenticated_held_max_bytes: int = 128 * MIB
    """The same for unauthenticated connections. A signature covers the body, so a first send must be buffered."""

    half_frame_s: float = 30.0
    """A partial frame must be completed, or grow by `half_frame_progress_bytes`, within this time."""

    half_frame_progress_bytes: int = 64 * 1024

    idle_s: float = 120.0
    """A connection with no traffic in either direction for this long is closed, as in RocketMQ."""

    linger_s: float = 1.0
    """The time that a closing connection has to send its queued output."""

    sweep_s: float = 5.0
    """The interval between timeout checks. One task checks all connections, instead of a timer for each."""

    def __post_init__(self) -> None:
        if not 0 < self.queued_low_bytes <= self.queued_high_bytes <= self.queued_max_bytes:
            raise ValueError("the queued byte limits must satisfy 0 < low <= high <= max")

    @property
    def per_address(self) -> int:
        """The effective `address_max`."""
        return self.address_max or (self.connections_max + 1) // 2

    @property
    def unauthenticated(self) -> int:
        """The effective `unauthenticated_max`."""
        return self.unauthenticated_max or (self.connections_max + 1) // 2


def is_local(peer: str, local: str, allowed: Sequence[str] = ()) -> bool:
    """Return whether the client at `peer` is on the machine that it reached at `local`, or is in `allowed`.

    Both addresses are `host:port`.
    """
    try:
        address = ipaddress.ip_address(host_of(peer))
    except ValueError:
        return False
    if local.startswith((BY_WEBSOCKET, BY_PROXY)):
        return not address.is_loopback and any(address in ipaddress.ip_network(each) for each in allowed)
    if address.is_loopback or host_of(peer) == host_of(local):
        return True
    return any(address in ipaddress.ip_network(each) for each in allowed)


def remote_advice(local: str) -> str:
    """Return how a client that reached `local` can count as local, for an error that has named the server's host."""
    return "run the tool there" + " without WebSocket or a proxy" * local.startswith((BY_WEBSOCKET, BY_PROXY))


def host_of(address: str) -> str:
    """Return the host of `host:port`, without the brackets around an IPv6 address."""
    host = address.rpartition(":")[0]
    return host.removeprefix("[").removesuffix("]")


async def serve_streams(
    network: Network,
    host: str,
    port: int,
    handle: StreamHandler,
    *,
    maintain: Callable[[], Awaitable[None]],
    task_status: TaskStatus = trio.TASK_STATUS_IGNORED,
) -> None:
    """Listen until cancelled, running `maintain` concurrently. Reports the bound port through `task_status`.

    Raises a bare `OSError`, not an exception group, if the address cannot be bound.
    """
    bind_error: OSError | None = None
    async with trio.open_nursery() as nursery:
        try:
            bound = await nursery.start(partial(network.serve, handle, host, port))
        except OSError as error:
            bind_error = error
        else:
            nursery.start_soon(maintain)
            task_status.started(bound)
    if bind_error is not None:
        raise bind_error
