"""Keeps the cron schedule on the brokers as a task declares it.

During a deployment, old and new workers disagree, and either may start last. So each repeats its declaration, and the
version that keeps running prevails. A version without a schedule does that only once it has met one.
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


class TaskSchedule:
    """The schedule of one task, or its lack of one, in one worker."""

    def __init__(self, task: Definition, client: Client) -> None:
        self._settings = task.settings
        self._topic = task.topic_in(client)
        self._client = client
        self._is_declared = False
        self._in_use = anyio.Event()
        """Set if some version of the task has a schedule."""
        if task.settings.cron is not None:
            self._in_use.set()

    async def set_up(self) -> None:
        """Raise `TrimqError` if it is refused for good. A worker must start in an outage, or to free a full disk."""
        try:
            await self._declare()
        except TrimqError as error:
            is_outage = isinstance(error, NoRoute | Disconnected)
            if not is_outage and error.reason not in (Reason.DISK_FULL, Reason.READ_ONLY):
                raise
            self._warn(error)

    def note(self, job: Received) -> None:
        if job.all_properties.get("SCHEDULE") == SCHEDULE:
            self._in_use.set()

    async def keep(self) -> None:
        """Repeat the declaration until cancelled."""
        while True:
            if self._is_declared and not self._in_use.is_set():
                await self._in_use.wait()
            else:
                await anyio.sleep(REPEAT_S if self._is_declared else RETRY_S)
            try:
                await self._declare()
            except TrimqError as error:
                self._warn(error)

    def _warn(self, error: TrimqError) -> None:
        if self._in_use.is_set():
            facts = {"topic": self._settings.topic, "error": error}
            log.warning("cannot set a task's schedule, will retry", extra=facts)

    async def _declare(self) -> None:
        settings, client, namesrv = self._settings, self._client, self._client.instance.namesrv
        if settings.cron is not None:
            await namesrv.require_all(settings.topic)  # one that is down may have the schedule
            if await namesrv.route(settings.topic) is None:
                await self._topic.declare()
            await client.repeat(settings.topic, {}, name=SCHEDULE, cron=settings.cron, zone=settings.zone)
        else:
            with suppress(Denied, BrokerError):  # it need not have the right to send, nor a broker have schedules
                await self._cancel()
        self._is_declared = True

    async def _cancel(self) -> None:
        topic = self._settings.topic
        if await self._client.admin.cancel_schedule(topic, SCHEDULE):
            self._in_use.set()
            log.warning("cancelled the schedule of a task that no longer has one", extra={"topic": topic})
        await self._client.instance.namesrv.require_all(topic)
