"""Keeps the cron schedule on the brokers as a task declares it.

During a deployment, old and new workers disagree, and either may start last. So a worker repeats its declaration, each
time with a new mark. A worker without a schedule cancels it at its start, and later only if the mark stops changing.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from trimq.client.client import Client
from trimq.client.model import Received
from trimq.errors import BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.tasks.task import Definition
from trimq.wire.reasons import Reason

__all__ = ["SCHEDULE", "TaskSchedule"]

log = library_log(__name__)

SCHEDULE: Final = "task"
"""The name of a task's cron schedule."""
RETRY_S: Final = 5.0
REPEAT_S: Final = 60.0
ABANDONED_S: Final = 2 * REPEAT_S
MARK: Final = "declaration"


class TaskSchedule:
    """The schedule of one task, or its lack of one, in one worker."""

    def __init__(self, task: Definition, client: Client) -> None:
        self._settings = task.settings
        self._topic = task.topic_in(client)
        self._client = client
        self._is_declared = False
        self._seen: object = None
        self._seen_at = 0.0
        self._in_use = anyio.Event()
        """Set if some version of the task has a schedule."""
        if task.settings.cron is not None:
            self._in_use.set()

    async def set_up(self) -> None:
        """Raise `TrimqError` if it is refused for good. A worker must start in an outage, or to free a full disk."""
        try:
            await self._declare()
        except TrimqError as error:
            if not _is_temporary(error):
                raise
            self._warn(error)

    def note(self, job: Received) -> None:
        if job.all_properties.get("SCHEDULE") == SCHEDULE:
            self._in_use.set()

    async def keep(self) -> None:
        """Repeat the declaration, or watch for an abandoned one, until cancelled."""
        pause_s = REPEAT_S if self._is_declared else RETRY_S
        while True:
            if self._is_declared:
                await self._in_use.wait()
            await anyio.sleep(pause_s)
            try:
                await self._declare()
                pause_s = REPEAT_S
            except TrimqError as error:
                self._warn(error)
                self._seen = None  # the other version may have failed too
                pause_s = RETRY_S if _is_temporary(error) else REPEAT_S

    def _warn(self, error: TrimqError) -> None:
        if self._in_use.is_set():
            facts = {"topic": self._settings.topic, "error": error}
            log.warning("cannot set or cancel a task's schedule, will retry", extra=facts)

    async def _declare(self) -> None:
        settings, client, namesrv = self._settings, self._client, self._client.instance.namesrv
        if settings.cron is not None:
            await namesrv.require_all(settings.topic)  # one that is down may have the schedule
            if await namesrv.route(settings.topic) is None:
                await self._topic.declare()
            mark = {MARK: f"{client.instance.rng.getrandbits(32):08x}"}
            await client.repeat(
                settings.topic, {}, name=SCHEDULE, cron=settings.cron, zone=settings.zone, properties=mark
            )
        elif not self._is_declared:
            with suppress(Denied, BrokerError):  # it need not have the right to send, nor a broker have schedules
                await self._cancel()
            await namesrv.require_all(settings.topic)
        elif await self._is_abandoned():
            await self._cancel()
        self._is_declared = True

    async def _is_abandoned(self) -> bool:
        from trimq.admin.history import get_schedule  # only a program with tasks loads the admin library

        admin, now = self._client.admin, anyio.current_time()
        found = [each for each in await admin.schedules(self._settings.topic) if each.name == SCHEDULE]
        stored = [await get_schedule(admin.session, each) for each in found]
        if stored != self._seen:
            self._seen, self._seen_at = stored, now
        return bool(stored) and now - self._seen_at >= ABANDONED_S

    async def _cancel(self) -> None:
        topic = self._settings.topic
        if await self._client.admin.cancel_schedule(topic, SCHEDULE):
            self._in_use.set()
            log.warning("cancelled the schedule of a task that no longer has one", extra={"topic": topic})


def _is_temporary(error: TrimqError) -> bool:
    return isinstance(error, NoRoute | Disconnected) or error.reason in (Reason.DISK_FULL, Reason.READ_ONLY)
