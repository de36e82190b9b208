"""The polling loop of pop, lite and Celery consumers: one task for each topic and replica group.

The loop follows the routes, and retries after any error, at the next replica. A consumer supplies what differs: when it
wants messages, and what it does with them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import anyio
import anyio.abc

from trimq.client.connection import Instance
from trimq.client.refusals import FailureStreak
from trimq.client.routes import Route
from trimq.client.timing import Backoff
from trimq.errors import Disconnected, TrimqError
from trimq.logs import library_log
from trimq.message.permissions import PERM_READ

__all__ = ["Pollers", "Source", "readable_groups"]

log = library_log(__name__)


class Source(Protocol):
    """One topic in one replica group, as a consumer reads it."""

    async def wait_for_demand(self) -> None:
        """Return when the consumer wants messages."""

    async def poll(self, address: str) -> None:
        """Get messages from a replica, and pass them on. Raises `TrimqError`."""


def readable_groups(route: Route | None) -> list[str]:
    return [] if route is None else [group.name for group in route.groups if group.perm & PERM_READ]


class Pollers:
    """The polling tasks of one consumer, until `stop`. `open_source` is called with a topic and a replica group."""

    def __init__(
        self, instance: Instance, tasks: anyio.abc.TaskGroup, open_source: Callable[[str, str], Source]
    ) -> None:
        self._instance = instance
        self._tasks = tasks
        self._open_source = open_source
        self._scopes: dict[str, dict[str, anyio.CancelScope]] = {}
        """By topic and replica group."""
        self._stop_watching: Callable[[], None] | None = None
        self._stopped = False

    def follow(self, topic: str) -> None:
        """Poll a topic in all its replica groups, including later ones. The caller keeps its route fresh."""
        if self._stopped:
            return
        if self._stop_watching is None:
            self._stop_watching = self._instance.routes.watch(self._route_changed)
        self._scopes.setdefault(topic, {})
        self._route_changed(topic)

    def is_following(self, topic: str) -> bool:
        return topic in self._scopes

    def unfollow(self, topic: str) -> list[str]:
        """Stop polling a topic, and return the replica groups in which it was polled."""
        scopes = self._scopes.pop(topic, {})
        for scope in scopes.values():
            scope.cancel()
        return list(scopes)

    def stop(self) -> None:
        self._stopped = True
        for topic in list(self._scopes):
            self.unfollow(topic)
        if self._stop_watching is not None:
            self._stop_watching()
            self._stop_watching = None

    def _route_changed(self, topic: str) -> None:
        if (scopes := self._scopes.get(topic)) is None:
            return
        for group in readable_groups(self._instance.routes.known(topic)):
            if group not in scopes:
                scopes[group] = anyio.CancelScope()
                self._tasks.start_soon(self._poll, scopes[group], self._open_source(topic, group), topic, group)

    async def _poll(self, scope: anyio.CancelScope, source: Source, topic: str, group: str) -> None:
        backoff = Backoff(self._instance.rng, first_s=0.05, most_s=1.0)
        refusals, failures = FailureStreak(self._instance), 0
        with scope:
            while True:
                await source.wait_for_demand()
                targets = self._instance.targets(group)
                try:
                    if not targets:
                        raise Disconnected(f"no address is known for replica group {group}")
                    await source.poll(targets[failures % len(targets)])
                except TrimqError as error:
                    text = "pop failed, trying another replica" if isinstance(error, Disconnected) else "pop rejected"
                    log.log(refusals.level(error), text, extra={"topic": topic, "group": group, "error": error})
                    failures += 1
                    await anyio.sleep(backoff.next_s())
                    await self._instance.routes.find_leader(group)
                else:
                    backoff.reset()
                    refusals.reset()
                    failures = 0
