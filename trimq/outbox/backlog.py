"""Measures an outbox's backlog. It has its own connection, so that it goes on while a relay waits for a broker."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Final

import anyio

from trimq.outbox.database import Connection, database_at, run

__all__ = ["Backlog"]

EVERY_S: Final = 1.0


def _measure(db: Connection) -> tuple[int, int, int | None]:
    statement = "SELECT count(*), count(error), min(CASE WHEN error IS NULL THEN number END) FROM trimq_outbox"
    rows, failed, oldest = run(db, statement).fetchone()
    return rows - failed, failed, oldest


class Backlog:
    def __init__(self) -> None:
        self.pending = 0
        self.failed = 0
        self.error = ""
        """Why the latest measurement has failed. The counts are then earlier ones."""
        self.moved_at = anyio.current_time()
        """When the outbox was last seen empty, or with another oldest row."""

    async def watch(self, database: str | Path | Connection) -> None:
        """Measure until cancelled."""
        before = None
        with closing(database_at(database)) as place:
            while True:
                try:
                    self.pending, self.failed, oldest = await place.read(_measure)
                except place.error as error:
                    self.error = " ".join(str(error).split())
                else:
                    if oldest is None or oldest != before:
                        self.moved_at = anyio.current_time()
                    self.error, before = "", oldest
                await anyio.sleep(EVERY_S)
