"""Request routing. A handler declares its request codes, where it runs, and the role and right that it requires.

```python
@route(RequestCode.LIST_TIMERS, pool="query", right=READ)
async def list_waiting(self, request: Request) -> bytes: ...
```

The defaults are strict: only the ready leader serves the request, and only to admins. `make_routes` collects the
declarations of a replica's components into the dispatcher's table.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from broker.auth.rights import ADMIN, Right
from broker.hooks import Component, Marker, marked
from broker.server.access import Access
from broker.server.request import Request, TypedRequest, require_local
from broker.server.worker_pool import WorkerPool, WorkerPools
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import code_name

__all__ = ["Handles", "Needs", "RequestRoute", "Slow", "hot_route", "make_routes", "route"]

log = logging.getLogger(__name__)

Slow = Callable[[Request], Awaitable[bytes | None]]
Decoder = Callable[[bytes], TypedRequest[Any]]  # Any: each decoder has its own header type
PoolName = Literal["client", "query", "admin", "relay", "remote"]


class Needs(enum.Enum):
    """The role that a replica needs to serve a request."""

    NOTHING = "nothing"
    """Any replica."""
    ADMITTING = "admitting"
    """A leader that accepts writes, even if it is not ready."""
    READY = "ready"
    """A ready leader."""
    READY_OR_SLAVE = "ready or slave"
    """A ready leader, or a slave while its master is down."""


@dataclass(frozen=True, slots=True)
class RequestRoute:
    """The route of one request code: either a decoder and a hot handler, or a handler in a worker pool."""

    needs: Needs
    right: Right
    """The right that an account needs, if accounts are enabled."""
    decode: Callable[[bytes], Any] | None = None  # Any: each decoder has its own header type
    hot: Callable[[Any, ReplyTo], bytes | None] | None = None
    take: Callable[[ReplyTo, Sequence[bytes], int], int] | None = None
    """Serves as many frames as it can in one batch, starting at the given index, and returns their number.

    If it raises, it has served none, and the rest of the read is served one by one.
    """
    slow: Slow | None = None
    pool: WorkerPool | None = None
    detach: Callable[[Any], Slow | None] | None = None  # Any: the request that the handler would get
    """Returns another handler, to run in its own task, for a request that may wait for other replica groups."""
    at_once: Callable[[Sequence[Request]], Sequence[Request]] | None = None
    """Receives all of this route's requests from one read, after the other requests.

    It serves those that need not wait, and returns the rest for the pool.
    """


@dataclass(frozen=True)
class Handles(Marker):
    """Marks a method as the handler of some request codes."""

    codes: tuple[int, ...]
    needs: Needs
    right: Right
    decoder: Decoder | None = None
    pool: PoolName = "admin"
    destructive: bool = False


def route(
    *codes: int, pool: PoolName = "admin", needs: Needs = Needs.READY, right: Right = ADMIN, destructive: bool = False
) -> Handles:
    """Declare `async (Request) -> frame`, a handler that may wait and so runs in a worker pool.

    A `destructive` request deletes data or changes configuration. While there are no accounts, it is served only to
    this machine and to `adminAllowFrom`.
    """
    return Handles(codes, needs, right, pool=pool, destructive=destructive)


def hot_route(*codes: int, decoder: Decoder, needs: Needs, right: Right) -> Handles:
    """Declare `(TypedRequest, ReplyTo) -> frame`, a handler that is called in the pass that reads the request."""
    return Handles(codes, needs, right, decoder)


def make_routes(
    components: Iterable[Component], pools: WorkerPools, access: Access, admin_allow: Sequence[str]
) -> dict[int, RequestRoute]:
    """Return the routes that these components declare, by request code."""
    routes: dict[int, RequestRoute] = {}
    for declared, handler in marked(components, Handles):
        if declared.decoder is not None:
            made = RequestRoute(declared.needs, declared.right, decode=declared.decoder, hot=handler)
        else:
            slow = _local_only(handler, declared.needs, access, admin_allow) if declared.destructive else handler
            made = RequestRoute(declared.needs, declared.right, slow=slow, pool=getattr(pools, declared.pool))
        for code in declared.codes:
            if routes.setdefault(code, made) is not made:
                raise ValueError(f"{code_name(code)} has two handlers")
    return routes


def _local_only(handler: Slow, needs: Needs, access: Access, allowed: Sequence[str]) -> Slow:
    """Restrict a handler to local and allowed addresses. A forwarded request has those of its client's connection."""

    async def serve(request: Request) -> bytes | None:
        name = code_name(request.command.code)
        if access.trusts_by_address:
            require_local(request, name, allowed, is_forwarded=needs in (Needs.ADMITTING, Needs.READY))
        about = {key: request.ext[key] for key in ("topic", "groupName", "group") if key in request.ext}
        log.info("administration", extra={"request": name, "peer": request.reply.peer, **about})
        return await handler(request)

    return serve
