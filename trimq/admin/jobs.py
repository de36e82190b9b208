"""Jobs: what has become of a message in a consumer group. Each replica group answers for the copies that it has.

status = await mq.admin.job("shop-bill", id)
for failing in (await mq.admin.jobs("shop-bill", "retrying")).jobs:
    await mq.admin.retry_job("shop-bill", failing.id)
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from trimq.admin.dead_letters import DeadLetterAdmin, DeadLetterMessage, dead_letter_of
from trimq.admin.job_states import JobQuery, unsupported
from trimq.admin.session import Session
from trimq.client.job_status import JobStatus
from trimq.client.model import Queue, from_ms
from trimq.client.options import PullOptions
from trimq.client.pull_consumer import open_pull_consumer
from trimq.errors import BadRequest, NoRoute
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.body.jobs import PAGE_MAX, UNFINISHED, JobRows, JobState, TaskRow, TaskRows
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.jobs import ListJobsHeader

__all__ = ["JobAdmin", "JobPage", "TaskSummary", "tasks_at"]

LISTED_BODY_MAX: Final = 4_096


@dataclass(frozen=True, slots=True)
class JobPage:
    """One page of `Admin.jobs`. It may be short, or even empty, although more follow."""

    jobs: Sequence[JobStatus]
    cursor: str
    """The cursor to pass to the next call, or empty after the last page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSummary:
    """The unfinished and dead jobs of a task, or of any consumer group that pops a topic."""

    topic: str
    group: str
    """Empty for a topic that is kept until done, and that no group reads yet."""
    scheduled: int
    waiting: int
    running: int
    retrying: int
    dead: int
    oldest: datetime | None
    """Since when its oldest unfinished job has been due."""
    per_second: float
    """The rate at which it has finished jobs in the last minute."""
    workers: Sequence[str]
    """The client ids of its workers."""
    functions: Sequence[str] = ()
    """The functions that its workers run, with their accounts. More than one means that services share its name."""
    has_all_scheduled: bool = True
    """False while a broker is still counting its timers, so that `scheduled` may be too low."""


class _Listed(NamedTuple):
    time_ms: int
    status: JobStatus


class JobAdmin(DeadLetterAdmin):
    """The job methods of `Admin`. `group` is the consumer group, by default the one with the topic's name.

    They need brokers at feature level 8, and otherwise raise `BadRequest`.
    """

    def _query(self, topic: str, group: str) -> JobQuery:
        return JobQuery(self._instance, self._routed, topic, group or topic)

    async def job(self, topic: str, id: str, *, group: str = "") -> JobStatus:
        """Return what has become of a job. Raises `NoRoute` if that may depend on a replica group that is down.

        For example:

            status = await mq.admin.job("shop-bill", job_id)
            print(status.state, status.error)
        """
        return await self._query(topic, group).status(id)

    async def _job_state(self, topic: str, group: str, id: str) -> JobStatus:
        return await self._query(topic, group).status(id, body_max=0)

    async def find_jobs(self, topic: str, key: str, *, group: str = "") -> Sequence[JobStatus]:
        """Return the newest jobs with this id, idempotency key or message key, newest first.

        For example:

            for status in await mq.admin.find_jobs("shop-bill", "order-43"):
                print(status.id, status.state)
        """
        return await self._query(topic, group).find(key)

    async def cancel_job(self, topic: str, id: str, *, group: str = "") -> bool:
        """Remove a job that is not running, also a dead one. Return whether it is cancelled now.

            await mq.admin.cancel_job("shop-bill", job_id)

        A scheduled job is recalled, so no other consumer group gets it either.
        """
        return await self._query(topic, group).cancel(id)

    async def retry_job(self, topic: str, id: str, *, group: str = "", again: bool = False) -> bool:
        """Run a retrying or dead job now, and with `again` also one that is done. Return False for any other.

        For example:

            for status in await mq.admin.find_jobs("shop-bill", "order-43"):
                await mq.admin.retry_job("shop-bill", status.id)
        """
        query = self._query(topic, group)
        status = await query.hasten(id)
        is_repeated = again and status.state is JobState.DONE
        if status.queue is None or not (is_repeated or status.state is JobState.DEAD):
            return status.state is JobState.RETRYING
        async with self.dead_letters(query.group) as letters:
            if is_repeated:
                letter = await self._as_letter(status.queue, status.offset, topic)
            else:
                letter = await letters.at(status.queue, status.offset)
            if letter is None or letter.redriven:
                return False
            results = [each async for each in letters.redrive([letter], mark=not is_repeated)]
        if results and results[0].error is not None:
            raise results[0].error
        return bool(results)

    async def _as_letter(self, queue: Queue, offset: int, topic: str) -> DeadLetterMessage | None:
        """Return a stored job in the form that a redrive sends to one group."""
        async with open_pull_consumer(self._instance, PullOptions()) as reader:
            if (await self._instance.routes.route(queue.topic)).owners:
                queue = Queue(queue.topic, LOGICAL_GROUP, queue.id)
            messages = (await reader.read(queue, offset, max=1, wait=0)).messages
        if not messages or messages[0].offset != offset:
            return None
        return dataclasses.replace(dead_letter_of(messages[0], redriven=False), topic=topic)

    async def jobs(
        self, topic: str, state: JobState | str, *, group: str = "", limit: int = 50, cursor: str = ""
    ) -> JobPage:
        """Return a page of the jobs in one state: unfinished ones oldest first, and the others newest first.

            page = await mq.admin.jobs("shop-bill", "dead", limit=10)
            for status in page.jobs:
                print(status.id, status.error)

        With several replica groups, each fills an equal share of the page. Raises `NoRoute` if one is down.
        """
        states = [each.value for each in JobState if each is not JobState.UNKNOWN]
        if state not in states or not 1 <= limit <= PAGE_MAX:
            raise BadRequest(f"state must be one of {', '.join(states)}, and limit 1 to {PAGE_MAX}")
        state, query = JobState(state), self._query(topic, group)
        cursors = _read_cursor(cursor) if cursor else dict.fromkeys(await self._groups_of(topic), "")
        listed: list[_Listed] = []
        ready = list(cursors)  # not those that have returned a short page, which took all the work that one may take
        while asked := ready[: limit - len(listed)]:
            header = ListJobsHeader(
                consumer_group=query.group,
                topic=topic,
                state=state,
                limit=(limit - len(listed)) // len(asked),
                body_max=LISTED_BODY_MAX,
            )
            for name in asked:
                page = await query.request(name, RequestCode.LIST_JOBS, replace(header, cursor=cursors.pop(name)))
                listed += _listed(page, query, name)
                cursors |= {name: page.cursor} if page.cursor else {}
                if not page.cursor or len(page.rows) < header.limit:
                    ready.remove(name)
        listed.sort(key=lambda each: each.time_ms, reverse=state not in UNFINISHED)
        return JobPage([each.status for each in listed], msgspec.json.encode(cursors).decode() if cursors else "")

    async def tasks(self, topic: str = "") -> list[TaskSummary]:
        """Return the counts of all tasks that the account may see, or of those with one topic.

        For example:

            for task in await mq.admin.tasks():
                print(task.topic, task.waiting, task.running, task.dead)
        """
        found = await tasks_at(self.session, await self.session.leaders(topic=topic), topic)
        if not found:  # which may be for lack of rights
            await self._visible(await tasks_at(self.session, await self.session.leaders()) if topic else [], "task")
        return found

    async def task(self, topic: str, *, group: str = "") -> TaskSummary:
        """Return the counts of one task. Without `group`, that is the topic's only one, or the one with its name."""
        found = await self.tasks(topic)
        named = [each for each in found if each.group == (group or topic) or (not group and len(found) == 1)]
        if named:
            return named[0]
        if found and not group:
            raise BadRequest(f"several groups pop topic {topic}", advice=f"name one, such as {found[0].group}")
        raise NoRoute(f"no task has topic {topic}{f' and group {group}' if group else ''}", advice="see trimq job list")


async def tasks_at(session: Session, leaders: Mapping[str, str], topic: str = "") -> list[TaskSummary]:
    """Sum up the counts of these replica groups."""

    async def ask(leader: str) -> TaskRows:
        ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        response = await session.request(leader, RequestCode.COUNT_JOBS, {"topic": topic} if topic else {}, ok=ok)
        if response.code != ResponseCode.SUCCESS:
            raise unsupported(leader)
        return TaskRows.from_json(response.body)

    answers = (await session.read_each(ask, leaders)).values()
    by_task: dict[tuple[str, str], list[TaskRow]] = {}
    for row in (row for answer in answers for row in answer.rows):
        by_task.setdefault((row.topic, row.group), []).append(row)
    return [_summed(rows, all(each.isComplete for each in answers)) for _, rows in sorted(by_task.items())]


def _summed(rows: Sequence[TaskRow], has_all_scheduled: bool) -> TaskSummary:
    times = [row.oldestMs for row in rows if row.oldestMs]
    return TaskSummary(
        topic=rows[0].topic,
        group=rows[0].group,
        scheduled=sum(row.scheduled for row in rows),
        waiting=sum(row.waiting for row in rows),
        running=sum(row.running for row in rows),
        retrying=sum(row.retrying for row in rows),
        dead=sum(row.dead for row in rows),
        oldest=from_ms(min(times)) if times else None,
        per_second=sum(row.perSecond for row in rows),
        workers=sorted({worker for row in rows for worker in row.workers}),
        functions=sorted({function for row in rows for function in row.functions}),
        has_all_scheduled=has_all_scheduled,
    )


def _listed(page: JobRows, query: JobQuery, replica_group: str) -> list[_Listed]:
    return [
        _Listed(
            row.dueMs if row.state is JobState.SCHEDULED else row.storedMs,
            JobStatus.of(row, query.topic, query.group, replica_group),
        )
        for row in page.rows
    ]


def _read_cursor(cursor: str) -> dict[str, str]:
    try:
        return msgspec.json.decode(cursor, type=dict[str, str])
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        raise BadRequest(f"invalid page cursor {cursor[:80]!r}") from None
