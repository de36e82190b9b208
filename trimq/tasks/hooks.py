"""Context managers that an application wraps around each call of a handler, in that call's own thread or task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import TypeAlias

from trimq.client.model import Received

__all__ = ["Hook", "await_in_hooks", "call_in_hooks"]

Hook: TypeAlias = Callable[[Received], AbstractContextManager[object]]
"""A function for `App.hook`. It returns a context manager that wraps one call of a handler or task."""


class _Observing:
    """Keeps a hook from suppressing the handler's exception, which would acknowledge a job that has failed."""

    def __init__(self, block: AbstractContextManager[object]) -> None:
        self._block = block

    def __enter__(self) -> None:
        self._block.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._block.__exit__(kind, error, trace)


def call_in_hooks(hooks: Sequence[Hook], message: Received, call: Callable[[], object]) -> object:
    if not hooks:
        return call()
    with _Observing(hooks[0](message)):
        return call_in_hooks(hooks[1:], message, call)


async def await_in_hooks(hooks: Sequence[Hook], message: Received, call: Callable[[], Awaitable[object]]) -> object:
    if not hooks:
        return await call()
    with _Observing(hooks[0](message)):
        return await await_in_hooks(hooks[1:], message, call)
