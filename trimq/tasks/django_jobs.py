"""Treats Django's database connections and caches in a job as Django does in a request."""

from __future__ import annotations

import asyncio  # noqa: TID251  (Django's async code needs it)
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django import db
from django.core.cache import close_caches

from trimq.client.model import Received
from trimq.logs import library_log

__all__ = ["like_asgi", "like_wsgi"]

log = library_log(__name__)

_thread = threading.local()


class _ClosedWithThread:
    """Idle threads end. Their persistent connections would stay open until a full garbage collection."""

    def __init__(self) -> None:
        self.connections: list[db.backends.base.base.BaseDatabaseWrapper] = []

    def __del__(self) -> None:
        for connection in self.connections:
            with suppress(Exception):  # Django refuses it in another thread, as after a fork
                connection.close()


@contextmanager
def like_wsgi(loop_thread: int, keeps_connections: bool, _: Received) -> Iterator[None]:
    """The hook for plain functions. A thread keeps its connections for `CONN_MAX_AGE`, unless they are broken."""
    if threading.get_ident() == loop_thread:
        yield
        return
    db.reset_queries()
    db.close_old_connections()
    try:
        yield
    finally:
        _clean_up(db.close_old_connections if keeps_connections else db.connections.close_all)
        if not hasattr(_thread, "kept"):
            _thread.kept = _ClosedWithThread()
        _thread.kept.connections = db.connections.all(initialized_only=True)


async def like_asgi(message: Received, call_next: Callable[[Received], Awaitable[object]]) -> object:
    """The middleware for async code. A job's queries get a thread of their own, and its connections end with it."""
    async with ThreadSensitiveContext() as context:
        try:
            return await call_next(message)
        finally:
            if context in SyncToAsync.context_to_thread_executor:  # otherwise it has needed no thread
                await asyncio.shield(sync_to_async(_clean_up)(db.connections.close_all))


def _clean_up(close_connections: Callable[[], None]) -> None:
    """The job's work is done, so an error must not make it run again."""
    for close in close_connections, close_caches:
        try:
            close()
        except Exception as error:
            log.warning("cannot close Django's connections after a job", extra={"error": error})
