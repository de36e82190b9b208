"""The process of `trimq relay`, and its HTTP pages."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio

from trimq.app import STOP_POLL_S, App
from trimq.cli.workers.pages import STALLED_S, Page, health_page, metrics_page
from trimq.client.timing import open_background
from trimq.outbox.backlog import Backlog
from trimq.outbox.database import Connection
from trimq.outbox.relay import Relay
from trimq.prometheus import Family, gauge
from trimq.systemd import Systemd

__all__ = ["RelayProcess"]

STUCK_S: Final = 30.0
"""How long the oldest row may wait before the relay is not ready. A failover takes less."""


class RelayProcess:
    def __init__(self, app: App, database: str | Connection) -> None:
        self._app = app
        self._database = database
        self._relay: Relay | None = None
        self._backlog: Backlog | None = None
        self._stuck_s = 0.0
        self._ticked_at = time.monotonic()  # noqa: TID251  (the pages are served in another thread)
        self._systemd = Systemd()
        self.pages: dict[str, Callable[[], Page]] = {
            "/livez": self._live,
            "/readyz": self._ready,
            "/metrics": self._metrics,
        }

    async def run(self, stop: threading.Event) -> None:
        """Relay until `stop`. That may interrupt a send, which the next relay completes."""
        self._backlog = backlog = Backlog()
        async with open_background() as tasks:
            tasks.start_soon(self._send, backlog)
            while not stop.is_set():
                self._ticked_at = time.monotonic()  # noqa: TID251
                self._stuck_s = anyio.current_time() - backlog.moved_at
                self._systemd.alive()
                await anyio.sleep(STOP_POLL_S)

    async def _send(self, backlog: Backlog) -> None:
        async with self._app.relay(self._database) as self._relay:
            with suppress(OSError, AttributeError):  # its reader has gone, or it was closed from the start
                sys.stderr.write(f"trimq: relaying the outbox in {self._relay._place.name} to {self._app.namesrv}\n")
            self._systemd.ready()
            await backlog.watch(self._database)

    def _live(self) -> Page:
        blocked_s = time.monotonic() - self._ticked_at  # noqa: TID251
        problems = [f"its event loop has been blocked for {blocked_s:.0f} s"] * (blocked_s > STALLED_S)
        return health_page(problems, is_healthy=not problems)

    def _ready(self) -> Page:
        problems = []
        if self._relay is None or self._backlog is None:
            problems.append("it is starting")
        elif self._backlog.error:
            problems.append(f"cannot read the outbox: {self._backlog.error}")
        elif self._stuck_s > STUCK_S:
            problems.append(f"the outbox has not moved for {self._stuck_s:.0f} s")
        return health_page(problems, is_healthy=not problems)

    def _metrics(self) -> Page:
        families = [gauge("trimq_outbox_stuck_seconds", "The time since the outbox last moved.", round(self._stuck_s))]
        if self._relay is not None and self._backlog is not None:
            families += [
                gauge("trimq_outbox_pending", "Rows that wait to be sent.", self._backlog.pending),
                gauge("trimq_outbox_failed", "Rows that a broker has rejected for good.", self._backlog.failed),
                Family(
                    "trimq_outbox_sent_total", "counter", "Rows that this relay has sent.", [({}, self._relay.sent)]
                ),
            ]
        return metrics_page(families)
