"""The polling loop of pop, lite and Celery consumers: one task for each topic and replica group.

The loop follows the routes, and retries after any error, at the next replica. A consumer supplies what differs: when it
wants messages, and what it does with them.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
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

__all__ = ["BRISK_S", "Flow", "Pollers", "Source", "readable_groups"]

log = library_log(__name__)

BRISK_S = 0.025
"""A flow is brisk while its pops get messages within this time."""


class Source(Protocol):
    """One topic in one replica group, as a consumer reads it."""

    async def wait_for_demand(self) -> None:
        """Return when the consumer wants messages."""

    async def poll(self, address: str) -> None:
        """Get messages from a replica, and pass them on. Raises `TrimqError`."""


class Flow:
    """The pops of one topic in one replica group.

    While messages arrive briskly, two pops share the waiting handlers. So the broker has one while the other's response
    is on its way, and can lease a message in the entry that stores it.
    """

    def __init__(self) -> None:
        self.brisk = anyio.Event()
        self.claimed = 0
        """The number of handlers for which pops are in flight."""
        self._released: anyio.Event | None = None

    def set_brisk(self, is_brisk: bool) -> None:
        if is_brisk:
            self.brisk.set()
        elif self.brisk.is_set():
            self.brisk = anyio.Event()

    def claim(self, waiting: int) -> int:
        """Return for how many of the waiting handlers the next pop asks. Call `release` when it has ended."""
        count = max(min(waiting - self.claimed, (waiting + 1) // 2 if self.brisk.is_set() else waiting), 0)
        self.claimed += count
        return count

    def release(self, count: int) -> None:
        self.claimed -= count
        if self._released is not None:
            self._released.set()
            self._released = None

    async def next_release(self) -> None:
        self._released = self._released or anyio.Event()
        await self._released.wait()


def readable_groups(route: Route | None) -> list[str]:
    return [] if route is None else [group.name for group in route.groups if group.perm & PERM_READ]


class Pollers:
    """The polling tasks of one consumer, until `stop`.

    Each of `open_sources` is called with a topic and a replica group, and its source gets a task.
    """

    def __init__(
        self, instance: Instance, tasks: anyio.abc.TaskGroup, *open_sources: Callable[[str, str], Source]
    ) -> None:
        self._instance = instance
        self._tasks = tasks
        self._open_sources = open_sources
        self._scopes: dict[str, dict[str, list[anyio.CancelScope]]] = {}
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
        for scope in chain.from_iterable(scopes.values()):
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
                scopes[group] = [anyio.CancelScope() for _ in self._open_sources]
                for scope, open_source in zip(scopes[group], self._open_sources, strict=True):
                    self._tasks.start_soon(self._poll, scope, open_source(topic, group), topic, group)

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
