"""Detection of async calls that a handler never awaits.

Such a call does nothing. Python only warns about it, so the handler would succeed and its message would be
acknowledged. The mistake is easiest to make in a plain `def` handler, which cannot use `await` at all.

A coroutine that something still refers to may be awaited later, so only one that was dropped counts as a mistake.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, TypeAlias, TypeVar

from trimq.client.callbacks import as_async, is_async
from trimq.client.model import Received, raise_if_outcome
from trimq.logs import library_log

__all__ = ["Calls", "as_handler", "call_checked", "is_in_handler", "noted", "noting", "recording", "require_awaited"]

log = library_log(__name__)

Calls: TypeAlias = list[Coroutine[Any, Any, object]]

_ONLY_LISTED = next(map(sys.getrefcount, [object()]))
"""The count that `map` sees for an object to which only its list refers."""

_message_calls: ContextVar[Calls] = ContextVar("message_calls")
"""The coroutines that the current handler has created by calling its message's methods."""


_handler_calls: ContextVar[list[Calls]] = ContextVar("handler_calls")
"""Holds the current handler's sends while it runs. Afterwards it is empty, also for tasks that have inherited it."""

C = TypeVar("C", bound=Coroutine[Any, Any, object])


def noted(call: C) -> C:
    """Return a coroutine. If an application's handler has created it, that fails unless it awaits it."""
    for calls in _handler_calls.get(()):
        calls.append(call)
    return call


async def noting(handle: Callable[[], Awaitable[object]], mistake: str) -> object:
    """Run a handler, and raise `TypeError(mistake)` if it has not awaited a call that was `noted`."""
    calls: Calls = []
    token = _handler_calls.set(holder := [calls])
    try:
        result = await handle()
    finally:
        holder.clear()
        _handler_calls.reset(token)
    if calls:
        require_awaited(calls, result, mistake)
    return result


def is_in_handler() -> bool:
    return bool(_handler_calls.get(()))


def recording(function: Callable[..., Any], calls: Calls) -> Callable[..., Any]:
    """Wrap an async function so that it appends the coroutines that it creates to `calls`."""

    def call(*arguments: object, **named: object) -> object:
        calls.append(coroutine := function(*arguments, **named))
        return coroutine

    return call


def require_awaited(calls: Calls, result: object, mistake: str) -> None:
    """Raise `TypeError(mistake)` if a handler has dropped or returned one of these coroutines unstarted."""
    references = list(map(sys.getrefcount, calls))
    counted = zip(calls, references, strict=True)
    unstarted = {call: count for call, count in counted if inspect.getcoroutinestate(call) == inspect.CORO_CREATED}
    calls.clear()
    if not unstarted:
        return
    returned = set(map(id, _parts_of(result)))
    forgotten = [call for call, count in unstarted.items() if count == _ONLY_LISTED or id(call) in returned]
    if not forgotten:
        _warn_once(getattr(next(iter(unstarted)), "__qualname__", ""))
        return
    for call in forgotten:
        call.close()
    raise TypeError(mistake)


def _parts_of(result: object) -> Iterable[object]:
    if isinstance(result, dict):
        return result.values()
    return result if isinstance(result, list | tuple | set) else [result]


@cache
def _warn_once(name: str) -> None:
    log.warning(
        "a handler has ended before its call was awaited: unless that follows, it is lost", extra={"call": name}
    )


def _recorded(method: Callable[..., Any]) -> Any:  # Any: it overrides a method of any signature
    return property(lambda self: recording(method.__get__(self), _message_calls.get([])))


class _RecordingMessage(Received):
    """A message whose async methods record their calls. `ack` is exempt, because returning acknowledges too."""

    __slots__ = ()
    __qualname__ = "Received"  # for `repr`

    retry = _recorded(Received.retry)
    release = _recorded(Received.release)
    dead_letter = _recorded(Received.dead_letter)
    extend = _recorded(Received.extend)
    reply = _recorded(Received.reply)


async def call_checked(call: Callable[[], Awaitable[object]], message: Received) -> object:
    """Raise `TypeError` after a call that has called an async method of `message` without awaiting it."""
    # Changing the class for the duration keeps the message's identity, and costs async handlers nothing.
    calls: Calls = []
    token = _message_calls.set(calls)
    object.__setattr__(message, "__class__", _RecordingMessage)
    try:
        result = await call()
    finally:
        object.__setattr__(message, "__class__", Received)
        _message_calls.reset(token)
    require_awaited(
        calls,
        result,
        "a plain `def` handler cannot await the message's methods: raise trimq.Retry, Suspend or DeadLetter, "
        "call anyio.from_thread.run(message.reply, body), or write `async def`",
    )
    return result


def as_handler(function: Callable[[Received], object], concurrency: int) -> Callable[[Received], Awaitable[object]]:
    """Wrap a message handler as `as_async` does. Check its result, and the calls of a plain one."""
    call: Callable[[Received], Awaitable[object]] = as_async(function, concurrency)
    is_plain = not is_async(function)

    async def checked(message: Received) -> object:
        running = call_checked(partial(call, message), message) if is_plain else call(message)
        return raise_if_outcome(await running)

    return checked
