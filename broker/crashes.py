"""Records when a replica has started after a crash or a failure, so that one that keeps failing is reported.

The file is not synced, and its errors are ignored: it serves only the diagnosis.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from broker.store.fs import FileSystem, read_whole
from trimq.env import Clock
from trimq.wire.body.group import RECENT_MS

__all__ = ["Crashes"]

PATH: Final = "crashes"
KEPT: Final = 100
RUNNING, STOPPED = b"running", b"stopped"


class Crashes:
    def __init__(self, fs: FileSystem, clock: Clock) -> None:
        self._fs = fs
        self._clock = clock
        self._times: list[int] = []
        self._started = trio.Event()

    def recent(self) -> int:
        return sum(0 <= self._clock.wall_ms() - time_ms < RECENT_MS for time_ms in self._times)

    async def note_start(self) -> None:
        with suppress(OSError, ValueError):
            state, *times = (await read_whole(self._fs, PATH)).split()
            self._times = [*map(int, times), *([self._clock.wall_ms()] if state == RUNNING else [])][-KEPT:]
        await self._write(RUNNING)
        self._started.set()

    async def note_stop(self) -> None:
        await self._started.wait()
        await self._write(STOPPED)

    async def _write(self, state: bytes) -> None:
        with suppress(OSError):
            file = await self._fs.open(PATH, create=True)
            try:  # the text never gets shorter
                await file.write(0, [state, *(b"\n%d" % time_ms for time_ms in self._times)], sync=False)
            finally:
                with trio.CancelScope(shield=True):  # waits only for the disk
                    await file.aclose()
