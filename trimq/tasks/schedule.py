"""Sets or cancels a task's cron schedule when a worker starts, so that the worker which starts last decides.

A worker first *claims* the schedule in the topic's replica groups, which remember the last start. One that an outage
has delayed thus learns whether a newer worker has decided meanwhile. Without claims, as with brokers of release 0.4, it
only creates a schedule that is missing, and says so.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from trimq.client.client import Client
from trimq.errors import BadRequest, BrokerError, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message.cron import expand
from trimq.message.properties import LATEST_FOR
from trimq.tasks.task import TaskSettings
from trimq.wire.codes import RequestCode
from trimq.wire.reasons import Reason

__all__ = ["SCHEDULE", "TaskSchedule"]

log = library_log(__name__)

SCHEDULE: Final = "task"
"""The name of a task's cron schedule."""


class TaskSchedule:
    """The schedule of one task, or its lack of one, in one worker."""

    def __init__(self, settings: TaskSettings, client: Client) -> None:
        self._settings = settings
        self._client = client
        self._is_late = False
        self._worker = client.instance.rng.getrandbits(63)
        self._started = anyio.current_time()

    async def set_up(self) -> bool:
        """Return False if it must be repeated. Raises `TrimqError`."""
        topic, cron = self._settings.topic, self._settings.cron
        try:
            is_last = await self._claim()
            if is_last is None and self._is_late:
                await self._catch_up()
            elif is_last is not False:
                await self._decide()
        except TrimqError as error:
            is_refused = error.reason in (Reason.DISK_FULL, Reason.READ_ONLY)  # only a worker can free the disk
            if not is_refused and not isinstance(error, NoRoute | Disconnected):
                raise
            if cron is not None and not self._is_late:
                log.warning("cannot set a task's schedule yet", extra={"topic": topic, "error": error})
            self._is_late = True
            return False
        return True

    async def _claim(self) -> bool | None:
        """Return whether no later worker has decided, or None if some replica group cannot tell."""
        topic, instance = self._settings.topic, self._client.instance
        responses = []
        for group in (await instance.routes.whole(topic)).groups:
            age_ms = round(1000 * (anyio.current_time() - self._started))
            ext = {"topic": topic, "worker": str(self._worker), "ageMs": str(age_ms)}
            try:
                responses.append(await self._client.admin.session.request(group.name, RequestCode.CLAIM_SCHEDULE, ext))
            except (Denied, BrokerError):  # a worker need not have the right to send
                return None
        return not any("superseded" in response.ext for response in responses)

    async def _decide(self) -> None:
        client, topic = self._client, self._settings.topic
        if self._settings.cron is not None:
            if not await client.admin._schedule_copies(topic, SCHEDULE):
                await client.instance.namesrv.require_all(topic)  # one that is down may have it
            await self._declare(self._settings.cron)
            return
        with suppress(Denied, BrokerError):  # a broker need not have schedules
            if await client.admin._schedule_copies(topic, SCHEDULE):
                await self._cancel()
                return
        await client.instance.namesrv.require_all(topic)

    async def _cancel(self) -> None:
        topic = self._settings.topic
        try:
            await self._client.admin.cancel_schedule(topic, SCHEDULE)
        except (Denied, BrokerError) as error:  # a worker need not have the right to send
            log.warning("cannot cancel the schedule of a task that has none", extra={"topic": topic, "error": error})
        else:
            log.warning("cancelled the schedule of a task that no longer has one", extra={"topic": topic})

    async def _catch_up(self) -> None:
        topic, cron, zone = self._settings.topic, self._settings.cron, self._settings.zone
        found = [each for each in await self._client.admin.schedules(topic) if each.name == SCHEDULE]
        if not found and cron is not None:
            await self._declare(cron)
        elif found and (found[0].cron, found[0].zone) != (_as_stored(cron), zone):
            log.warning(
                "a task's schedule was not set when this worker started: if it should change, restart a worker",
                extra={"topic": topic, "schedule": found[0].cron, "declared": cron},
            )

    async def _declare(self, cron: str) -> None:
        settings = self._settings
        properties = {LATEST_FOR: settings.group} if settings.latest_only and await self._has_job_states() else {}
        await self._client.repeat(
            settings.topic, {}, name=SCHEDULE, cron=cron, zone=settings.zone, properties=properties
        )

    async def _has_job_states(self) -> bool:
        try:
            await self._client.admin.job(self._settings.topic, SCHEDULE, group=self._settings.group)
        except BadRequest as error:
            log.warning(
                "latest_only has no effect: upgrade the brokers, and then restart a worker",
                extra={"topic": self._settings.topic, "error": error},
            )
            return False
        return True


def _as_stored(cron: str | None) -> str | None:
    with suppress(ValueError):  # then it differs from any that is stored
        return cron and expand(cron)
    return cron
