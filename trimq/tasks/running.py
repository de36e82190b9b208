"""An open application's client, and the proxies through which handlers and other threads use it."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from math import inf
from typing import TypeVar, cast

import anyio
import anyio.to_thread

from trimq.blocking.portal import Portal
from trimq.client.client import Client
from trimq.client.pop_consumer import PopConsumer
from trimq.client.push_consumer import PushConsumer
from trimq.client.timing import deadline_for
from trimq.client.unawaited import Calls, noted, recording
from trimq.outbox.relay import Relay

__all__ = ["FromOtherThread", "Run", "in_loop_of", "thread_calls", "through_portal"]

T = TypeVar("T")

thread_calls: ContextVar[Calls | None] = ContextVar("thread_calls", default=None)
"""In the thread of a plain handler, the coroutines that it has created through `app.mq`."""


@dataclass(frozen=True, eq=False)
class Run:
    """The state of an application while it is open."""

    client: Client
    portal: Portal
    thread: int
    """The thread of the event loop."""
    only_sends: bool
    consumers: list[PopConsumer | PushConsumer] = field(default_factory=list)
    resources: dict[object, object] = field(default_factory=dict)
    relays: list[Relay] = field(default_factory=list)

    @cached_property
    def in_handler(self) -> Client:
        return cast(Client, _InHandler(self.client))


class FromOtherThread:
    """A proxy for the client or its `admin` outside the application's thread. Its coroutines run in that thread."""

    def __init__(self, target: object, run: Run, calls: Calls | None) -> None:
        self._target = target
        self._run = run
        self._calls = calls

    @property  # type: ignore[misc]  # read-only, and only for `isinstance`
    def __class__(self) -> type:
        return type(self._target)

    def __getattr__(self, name: str) -> object:
        found = getattr(self._target, name)
        if name == "admin":
            return FromOtherThread(found, self._run, self._calls)
        if not inspect.iscoroutinefunction(found):
            return found
        forwarded = partial(self._forward, found)
        return forwarded if self._calls is None else recording(forwarded, self._calls)

    async def _forward(
        self, method: Callable[..., Awaitable[object]], /, *arguments: object, **named: object
    ) -> object:
        return await in_loop_of(self._run, partial(method, *arguments, **named))


async def in_loop_of(run: Run, work: Callable[[], Awaitable[T]]) -> T:
    """Await a call in the application's event loop, from that or any other."""
    if run.thread == threading.get_ident() and run.portal.has_thread:
        return await work()
    return await through_portal(run.portal, work)


async def through_portal(portal: Portal, work: Callable[[], Awaitable[T]]) -> T:
    """Await a call in another thread's event loop. It gets the caller's deadline and cancellation."""

    async def bounded() -> T:
        with anyio.fail_after(timeout):
            return await work()

    await anyio.lowlevel.checkpoint_if_cancelled()
    deadline = anyio.current_effective_deadline()
    timeout = None if deadline == inf else deadline_for(inf) - anyio.current_time()
    call = portal.start(bounded)
    try:  # calls that wait for results must not use up the threads that all others share
        return await anyio.to_thread.run_sync(call.result, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    finally:
        portal.cancel(call)


class _InHandler:
    """A proxy for the client in a handler, which then fails if it does not await a send."""

    __slots__ = ("__weakref__", "_client")

    _client: Client

    def __init__(self, client: Client) -> None:
        object.__setattr__(self, "_client", client)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._client, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._client, name)

    def __eq__(self, other: object) -> bool:
        return self._client is (other._client if type(other) is _InHandler else other)

    def __hash__(self) -> int:
        return hash(self._client)

    @property  # type: ignore[misc]  # read-only, and only for `isinstance`
    def __class__(self) -> type:
        return type(self._client)

    def __getattr__(self, name: str) -> object:
        found = getattr(self._client, name)
        if name in ("send", "request", "repeat"):
            return lambda *arguments, **named: noted(found(*arguments, **named))
        return found
