"""Feeds: the data that pages show, fetched once for all browsers that watch it.

A feed is identified by its name and arguments. It is polled only while a browser watches it, and each reading is
encoded once. A slow browser skips to the latest reading, so no backlog builds up.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec
import trio

from trimq.console.arguments import Arguments
from trimq.errors import TrimqError

__all__ = ["READ_S", "Feed", "Feeds", "Notifier", "outcome"]

log = logging.getLogger(__name__)

LEAST_S = 0.02
"""Minimum interval between two readings."""
READ_S = 15.0
"""Timeout of one reading."""
BACKOFF_S = 10.0
"""A slow feed pauses for ten times the duration of its last reading, up to this limit."""


class Notifier:
    """A repeatable event. Get `next` before doing work and wait on it afterwards, to miss no notification."""

    def __init__(self) -> None:
        self.next = trio.Event()

    def notify(self) -> None:
        self.next.set()
        self.next = trio.Event()


@dataclass(frozen=True, slots=True)
class Feed:
    """The read function and polling interval of one kind of feed."""

    read: Callable[[Arguments], Awaitable[object]]
    every_s: float
    news: Notifier = field(default_factory=Notifier)
    """Notified to trigger an early reading."""


@dataclass(slots=True)
class _Running:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    watchers: dict[object, Callable[[bytes], None]] = field(default_factory=dict)
    newest: bytes | None = None


class Feeds:
    """Polls the feeds that are being watched. `kinds` maps names to feeds."""

    def __init__(self, kinds: Mapping[str, Feed], nursery: trio.Nursery) -> None:
        self._kinds = kinds
        self._nursery = nursery
        self._running: dict[tuple[str, bytes], _Running] = {}

    @property
    def watched(self) -> frozenset[str]:
        """The names of the feeds that have watchers."""
        return frozenset(name for name, _ in self._running)

    def watch(self, name: str, arguments: Arguments, take: Callable[[bytes], None]) -> Callable[[], None]:
        """Call `take` with the feed's latest reading and each later one. Return a function that unsubscribes.

        Raises `KeyError` if `name` is unknown.
        """
        kind = self._kinds[name]
        key = name, msgspec.json.encode(dict(sorted(arguments.items())))
        running = self._running.get(key)
        if running is None:
            running = self._running[key] = _Running()
            self._nursery.start_soon(self._run, kind, arguments, running)
        elif running.newest is not None:
            take(running.newest)
        watcher = object()
        running.watchers[watcher] = take

        def leave() -> None:
            running.watchers.pop(watcher, None)
            if not running.watchers and self._running.get(key) is running:
                del self._running[key]
                running.scope.cancel()

        return leave

    async def _run(self, kind: Feed, arguments: Arguments, running: _Running) -> None:
        with running.scope:
            while True:
                news, began = kind.news.next, trio.current_time()
                reading: Mapping[str, object] = {"error": f"no response within {READ_S:g} s"}
                with trio.move_on_after(READ_S):
                    reading = await outcome("data", kind.read(arguments))
                running.newest = msgspec.json.encode(reading)
                for take in list(running.watchers.values()):
                    take(running.newest)
                pause = max(kind.every_s, min(BACKOFF_S, 10 * (trio.current_time() - began)))
                await trio.sleep(LEAST_S)
                with trio.move_on_after(pause - LEAST_S):
                    await news.wait()


async def outcome(key: str, work: Awaitable[object]) -> Mapping[str, object]:
    """Await `work`, and return `{key: result}` or `{"error": message}`.

    Bugs in the console are logged and returned as errors too, so that they cannot crash the broker of `trimq
    standalone`.
    """
    try:
        return {key: await work}
    except* Exception as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        text = " ".join(str(error).split()) or type(error).__name__
        if not isinstance(error, TrimqError | OSError | ValueError):
            log.exception("console request failed")
            text = f"internal console error: {error!r} (see its log for the traceback)"
    return {"error": text}
