"""What a worker does for Django and for Sentry's SDK. It imports neither, unless the application has."""

from __future__ import annotations

import sys
import threading
from functools import partial

import sniffio

from trimq.client.pop_consumer import PopConsumer
from trimq.client.push_consumer import PushConsumer
from trimq.tasks.dispatch import CallNext, Middleware
from trimq.tasks.hooks import Hook

__all__ = ["django_wrappers", "name_job", "uses_django", "with_sentry"]


def uses_django() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and bool(settings.configured)


def django_wrappers(*, is_test: bool) -> tuple[list[Middleware], list[Hook]]:
    """Return what goes around the application's own middleware and hooks, for the running event loop.

    In a test, threads keep no connections. They outlive it, and would keep its database from being dropped.
    """
    if not uses_django():
        return [], []
    from trimq.tasks.django_jobs import like_asgi, like_wsgi

    is_asyncio = sniffio.current_async_library() == "asyncio"
    return [like_asgi] if is_asyncio else [], [partial(like_wsgi, threading.get_ident(), not is_test)]


def _uses_sentry() -> bool:
    return hasattr(sys.modules.get("sentry_sdk"), "get_isolation_scope")  # version 1 only sees the log


def name_job(task: str) -> None:
    """Name the running job's task in its error reports, if several share its topic."""
    if _uses_sentry():
        sys.modules["sentry_sdk"].set_tag("task", task)


def with_sentry(consumer: PopConsumer | PushConsumer, handler: CallNext) -> CallNext:
    """Have a consumer report its dead letters, and return the handler for it."""
    if not _uses_sentry():
        return handler
    from trimq.tasks.sentry import in_own_scope, reporting_dead_letter

    consumer._engine.retries.reporting = reporting_dead_letter
    return partial(in_own_scope, handler)
