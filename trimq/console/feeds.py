"""What pages show, read once for all browsers that look at it.

A feed has a name and arguments. It is read while somebody watches it, and each reading is encoded once. A browser gets
the newest one when it has taken the one before: who is slow misses some, and nothing piles up.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec
import trio

from trimq.console.arguments import Arguments
from trimq.errors import TrimqError

__all__ = ["READ_S", "Feed", "Feeds", "News", "outcome"]

log = logging.getLogger(__name__)

LEAST_S = 0.02
"""Between two readings, however much is new."""
READ_S = 15.0
"""A reading may take so long."""
BACKOFF_S = 10.0
"""A slow feed pauses for ten times as long as its reading took, up to this."""


class News:
    """Wakes those who wait. Who takes `next` before his work misses nothing that is told during it."""

    def __init__(self) -> None:
        self.next = trio.Event()

    def notify(self) -> None:
        self.next.set()
        self.next = trio.Event()


@dataclass(frozen=True, slots=True)
class Feed:
    """How to read one kind of feed."""

    read: Callable[[Arguments], Awaitable[object]]
    every_s: float
    news: News = field(default_factory=News)
    """Tells when a reading is due earlier."""


@dataclass(slots=True)
class _Running:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    watchers: dict[object, Callable[[bytes], None]] = field(default_factory=dict)
    newest: bytes | None = None


class Feeds:
    """All feeds that are watched. `kinds`: by name."""

    def __init__(self, kinds: Mapping[str, Feed], nursery: trio.Nursery) -> None:
        self._kinds = kinds
        self._nursery = nursery
        self._running: dict[tuple[str, bytes], _Running] = {}

    @property
    def watched(self) -> frozenset[str]:
        """Names of the feeds that somebody watches."""
        return frozenset(name for name, _ in self._running)

    def watch(self, name: str, arguments: Arguments, take: Callable[[bytes], None]) -> Callable[[], None]:
        """Call `take` with the newest reading, now and whenever there is another; until what is returned is called.

        Raises `KeyError` for a name that is none.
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
    """The result under `key`, or under `error` one line for people.

    A mistake of the console's own is logged and told as well: it must not end the broker of `trimq standalone`.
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
            text = f"the console failed: {error!r} (its log has the traceback)"
    return {"error": text}
