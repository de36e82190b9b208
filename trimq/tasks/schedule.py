"""Sets or cancels a task's cron schedule when a worker starts, so that the worker which starts last decides.

In an outage or on a full disk, that happens later. A schedule holds the time at which its worker started, so that such
a late declaration does not undo a newer one. A cancellation leaves no such mark, so it is repeated at the schedule's
next job.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from trimq.client.client import Client
from trimq.client.model import Received
from trimq.errors import BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message import properties
from trimq.tasks.task import TaskSettings
from trimq.wire.reasons import Reason

__all__ = ["SCHEDULE", "TaskSchedule"]

log = library_log(__name__)

SCHEDULE: Final = "task"
"""The name of a task's cron schedule."""
DECLARED_AT: Final = "declaredAt"


class TaskSchedule:
    """The schedule of one task, or its lack of one, in one worker."""

    def __init__(self, settings: TaskSettings, client: Client) -> None:
        self._settings = settings
        self._client = client
        self._started_ms = client.instance.clock.wall_ms()
        self._is_late = self._is_checking = False

    async def set_up(self) -> bool:
        """Return False if it must be repeated. Raises `TrimqError`."""
        topic = self._settings.topic
        try:
            await self._client.instance.namesrv.require_all(topic)  # one that is down may have the schedule
            if self._is_late and await self._is_superseded():
                log.info("keeping the schedule of a worker that has started later", extra={"topic": topic})
            else:
                await self._declare()
        except TrimqError as error:
            is_refused = error.reason in (Reason.DISK_FULL, Reason.READ_ONLY)  # only a worker can free the disk
            if not is_refused and not isinstance(error, NoRoute | Disconnected):
                raise
            if self._settings.cron is not None or not self._is_late:
                log.warning(
                    "cannot set or cancel a task's schedule, will retry", extra={"topic": topic, "error": error}
                )
            self._is_late = True
            return False
        return True

    def note(self, job: Received) -> None:
        """Cancel the schedule that has sent a job, if this task has none and the schedule's worker is older."""
        mark = job.properties.get(DECLARED_AT)
        if mark and self._settings.cron is None and not self._is_newer(mark) and not self._is_checking:
            self._is_late = self._is_checking = True
            self._client.instance.tasks.start_soon(self._check)

    async def _check(self) -> None:
        try:
            await self.set_up()
        except TrimqError as error:
            log.warning("cannot cancel a task's schedule", extra={"topic": self._settings.topic, "error": error})
        finally:
            self._is_checking = False

    def _is_newer(self, mark: str) -> bool:
        """A mark from the future comes from a wrong clock."""
        is_time = mark.isdecimal() and len(mark) < 20
        return is_time and self._started_ms < int(mark) <= self._client.instance.clock.wall_ms()

    async def _declare(self) -> None:
        client, topic, cron = self._client, self._settings.topic, self._settings.cron
        if cron is not None:
            mark = {DECLARED_AT: str(self._started_ms)}
            await client.repeat(topic, {}, name=SCHEDULE, cron=cron, zone=self._settings.zone, properties=mark)
            return
        with suppress(Denied, BrokerError):  # a worker need not have the right to send, nor a broker have schedules
            if await client.admin.cancel_schedule(topic, SCHEDULE):
                log.warning("cancelled the schedule of a task that no longer has one", extra={"topic": topic})

    async def _is_superseded(self) -> bool:
        from trimq.admin.history import get_schedule  # only a program with tasks loads the admin library

        admin = self._client.admin
        with suppress(Denied, BrokerError):
            for schedule in await admin.schedules(self._settings.topic):
                if schedule.name == SCHEDULE and (stored := await get_schedule(admin.session, schedule)):
                    mark = (properties.get(stored.properties.encode(), DECLARED_AT.encode()) or b"").decode()
                    return self._is_newer(mark)
        return False
