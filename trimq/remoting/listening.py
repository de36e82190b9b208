"""Accepting connections: the listener's task, the limits per connection, and which clients count as local.

**Limits** keep memory bounded whatever clients do. Every limit ends one connection (with a logged reason) or slows it
down; none of them stops the server. docs/limits.md lists them with all others.

**Local clients** may change configuration or destroy data by request; there are no accounts, so being on the server's
machine is the permission. A request is local when it comes from a loopback address, or from the very address that it
was sent to (a tool on the server's own host that uses the registered address). Servers take further hosts and networks
by name (`adminAllowFrom`), for operators who work from one known place. A WebSocket client is never local: through a
reverse proxy everybody has the proxy's address, and in a browser on the server's own host it is some page that asks.
Nor is the client of a load balancer, whose loopback address is that of another machine.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from trimq.env import Network, StreamHandler, TaskStatus

__all__ = ["BY_PROXY", "BY_WEBSOCKET", "CROWDED_BYTES", "ServerLimits", "host_of", "is_local", "serve_streams"]


MIB = 1024 * 1024

CROWDED_BYTES: Final = 4 * MIB
"""A client with more unread answers gets none of what it asks for, until it has read."""

BY_WEBSOCKET = "ws://"
"""Begins the address at which a WebSocket client reached us."""
BY_PROXY = "proxy://"
"""The same for a client of a load balancer (`trimq.remoting.proxy_protocol`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """Sizes in bytes, times in seconds."""

    frame_max_bytes: int = 16 * MIB
    """What RocketMQ's peers accept. A longer frame closes the connection before its body is buffered."""

    connections_max: int = 10_000
    """Further ones are refused. Keep it below the descriptor limit: segments and peer links need some too."""

    address_max: int = 0
    """Of these from one address; 0: half of them, so that no host keeps all others out."""

    unauthenticated_max: int = 0
    """Of these without a request that was served; 0: half. Beyond it the one that has waited longest is closed."""

    refusals_max: int = 16
    """Refused connections that may wait for their first request, to be told why. Further ones are closed at once."""

    first_frame_s: float = 30.0
    """A new connection must begin its first frame within this time. Clients connect when they have a request."""

    read_bytes: int = 512 * 1024
    """At most this much is read, and handled in one pass."""

    frames_per_pass_max: int = 1024
    """More frames of one read are handled in several passes, with other tasks in between."""

    queued_high_bytes: int = CROWDED_BYTES
    """With more bytes queued for a client nothing is read from it: it costs no work ..."""

    queued_low_bytes: int = CROWDED_BYTES // 2
    """... until no more than this is left."""

    queued_max_bytes: int = 64 * MIB
    """Answers to what was read before can still pile up; beyond this the connection is closed."""

    held_max_bytes: int = 512 * MIB
    """Half frames and queued answers of all connections together; above it the heaviest connection is closed."""

    unauthenticated_held_max_bytes: int = 128 * MIB
    """The same for those that have not logged in. A signature covers the body, so a first send has to be buffered."""

    half_frame_s: float = 30.0
    """A begun frame must be finished, or grow by `half_frame_progress_bytes`, within this time."""

    half_frame_progress_bytes: int = 64 * 1024

    idle_s: float = 120.0
    """A connection without a byte in either direction for so long is closed, as RocketMQ's servers do."""

    linger_s: float = 1.0
    """How long a closing connection may take to send what is already queued."""

    sweep_s: float = 5.0
    """How often the two time limits above are looked at: one task for all connections, instead of timers for each."""

    def __post_init__(self) -> None:
        if not 0 < self.queued_low_bytes <= self.queued_high_bytes <= self.queued_max_bytes:
            raise ValueError("queued bytes: 0 < low <= high <= max")

    @property
    def per_address(self) -> int:
        """`address_max`, worked out."""
        return self.address_max or (self.connections_max + 1) // 2

    @property
    def unauthenticated(self) -> int:
        """`unauthenticated_max`, worked out."""
        return self.unauthenticated_max or (self.connections_max + 1) // 2


def is_local(peer: str, local: str, allowed: Sequence[str] = ()) -> bool:
    """Does the client at `peer` sit at the machine that it reached as `local` (both `host:port`), or in `allowed`?"""
    try:
        address = ipaddress.ip_address(host_of(peer))
    except ValueError:
        return False
    if local.startswith((BY_WEBSOCKET, BY_PROXY)):
        return not address.is_loopback and any(address in ipaddress.ip_network(each) for each in allowed)
    if address.is_loopback or host_of(peer) == host_of(local):
        return True
    return any(address in ipaddress.ip_network(each) for each in allowed)


def host_of(address: str) -> str:
    """The host of `host:port`; an IPv6 host stands in brackets."""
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
    """Listen until cancelled, with `maintain` beside it; `started(bound port)`.

    Raises `OSError`, in no group, when the address cannot be bound.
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
