"""Gives each job a scope of its own in Sentry's SDK, and reports each dead letter as one event."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import sentry_sdk
from sentry_sdk.scope import use_isolation_scope

from trimq.client.attempt import attempt_of
from trimq.client.model import Received
from trimq.client.tracebacks import exc_info_of
from trimq.message.retry import Failure

if TYPE_CHECKING:
    from sentry_sdk._types import Event, ExcInfo

__all__ = ["in_own_scope", "reporting_dead_letter"]


def _new_scope(message: Received) -> sentry_sdk.Scope:
    reported: list[BaseException | None] = []

    def once(event: Event, exc_info: ExcInfo) -> Event | None:
        """The job may have logged its exception. Version 2 of the SDK sees no repeat from another thread."""
        if any(each is exc_info[1] for each in reported):
            return None
        reported.append(exc_info[1])
        return event

    scope = sentry_sdk.get_isolation_scope().fork()
    scope.clear_breadcrumbs()  # they tell of other jobs
    scope.set_new_propagation_context()
    scope.set_tag("task", message.topic)
    scope.set_tag("job_id", message.id)
    scope.set_context("job", {"attempt": message.attempt, "group": message._home.consumer_group})
    scope.add_error_processor(once)
    return scope


async def in_own_scope(handle: Callable[[Received], Awaitable[object]], message: Received) -> object:
    attempt_of(message).error_scope = scope = _new_scope(message)
    with use_isolation_scope(scope):
        return await handle(message)


@contextmanager
def reporting_dead_letter(message: Received, cause: Failure) -> Iterator[None]:
    """Send the event. The block logs an error, which some versions of the SDK would report again."""
    scope = (attempt_of(message).error_scope or _new_scope(message)).fork()
    with use_isolation_scope(scope):
        if cause.error is None:
            sentry_sdk.capture_message(f"a job of {message.topic} is dead: {cause.reason}", "error")
        else:
            sentry_sdk.capture_exception(exc_info_of(cause.error))
        scope.add_event_processor(lambda *_: None)
        yield
