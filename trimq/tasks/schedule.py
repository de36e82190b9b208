"""Keeps the cron schedule on the brokers as a task declares it.

During a deployment, old and new workers disagree, and either may start last. So each goes on checking, and the version
that keeps running prevails.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from trimq.client.client import Client
from trimq.errors import BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.tasks.task import TaskSettings
from trimq.wire.reasons import Reason

__all__ = ["SCHEDULE", "TaskSchedule"]

log = library_log(__name__)

SCHEDULE: Final = "task"
"""The name of a task's cron schedule."""
RETRY_S: Final = 5.0
CHECK_S: Final = 60.0


class TaskSchedule:
    """The schedule of one task, or its lack of one, in one worker."""

    def __init__(self, settings: TaskSettings, client: Client) -> None:
        self._settings = settings
        self._client = client
        self._stored: list[tuple[str, str]] | None = None
        """The expression and zone in the brokers' spelling, once this worker has declared them."""
        self._is_scheduled = settings.cron is not None
        """Whether some version of the task has a schedule."""

    async def set_up(self) -> None:
        """Raise `TrimqError` if it is refused for good. A worker must start in an outage, or to free a full disk."""
        try:
            await self._declare()
        except TrimqError as error:
            is_outage = isinstance(error, NoRoute | Disconnected)
            if not is_outage and error.reason not in (Reason.DISK_FULL, Reason.READ_ONLY):
                raise
            self._warn(error)

    async def keep(self) -> None:
        """Repeat a setup that has failed, and undo the changes of other versions."""
        while self._stored is None or self._is_scheduled:
            await anyio.sleep(RETRY_S if self._stored is None else CHECK_S)
            try:
                if self._stored is None or await self._on_brokers() != self._stored:
                    await self._declare()
            except TrimqError as error:
                if not isinstance(error, NoRoute | Disconnected):
                    self._warn(error)

    def _warn(self, error: TrimqError) -> None:
        if self._is_scheduled:
            log.warning(
                "cannot set a task's schedule, will retry", extra={"topic": self._settings.topic, "error": error}
            )

    async def _on_brokers(self) -> list[tuple[str, str]]:
        found = await self._client.admin.schedules(self._settings.topic)
        return [(each.cron, each.zone) for each in found if each.name == SCHEDULE]

    async def _declare(self) -> None:
        settings, client = self._settings, self._client
        if settings.cron is not None:
            await client.instance.namesrv.require_all(settings.topic)  # one that is down may have the schedule
            stored = await client.repeat(settings.topic, {}, name=SCHEDULE, cron=settings.cron, zone=settings.zone)
            self._stored = [(stored.cron, stored.zone)]
            return
        with suppress(Denied, BrokerError):  # a worker need not have the right to send, nor a broker have schedules
            if await client.admin.cancel_schedule(settings.topic, SCHEDULE):
                self._is_scheduled = True
                log.warning("cancelled the schedule of a task that no longer has one", extra={"topic": settings.topic})
            await client.instance.namesrv.require_all(settings.topic)
        self._stored = []
