"""Cancels a job, or ends the delay of its retry."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker.consuming.jobs.finding import Finder, Job, Wanted
from broker.consuming.jobs.notes import Cancellation, Note, Notes
from broker.consuming.jobs.states import Copy, Judge, Reader
from broker.consuming.position.change import Change
from broker.consuming.position.redrive import marking
from broker.deferred.delay import DELAY_TOPIC
from broker.log.requests import Refused
from broker.metadata.lite import bound_topic
from broker.metadata.timers import CANCELLED_MAX, TimerCancel
from trimq.message import names
from trimq.message.imports import redrive_group
from trimq.wire.body.holds import PAIRS_MAX
from trimq.wire.body.jobs import UNFINISHED, JobRow, JobState
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.consuming.position.cursor import Cursors
    from broker.log.admission import Admission
    from broker.topics.resolver import Queues

__all__ = ["JobChanges"]

ROUNDS_MAX: Final = 8


class JobChanges:
    """Requires a leader at level 8. Methods raise like `Finder` and `Admission.put_ops`, and are safe to repeat."""

    def __init__(
        self,
        admission: Admission,
        queues: Queues,
        cursors: Cursors,
        notes: Notes,
        finder: Finder,
        judge: Callable[[], Judge],
    ) -> None:
        """`judge` reads the leader's view."""
        self._admission = admission
        self._queues = queues
        self._cursors = cursors
        self._notes = notes
        self._finder = finder
        self._judge = judge

    async def cancel(
        self, group: str, topic: str, wanted: Wanted, *, recall_refusal: str = "", also_dead: bool = True
    ) -> list[Job]:
        """Remove a job unless it is running. Return it as it is afterwards.

        A delayed message is recalled for all groups, unless `recall_refusal` says why the caller may not.
        """
        for _ in range(ROUNDS_MAX):
            reader = Reader.of(self._admission.view.tables, group, topic)
            jobs = await self._finder.find(reader, wanted)
            state = jobs[0].row.state if jobs else JobState.UNKNOWN
            is_open = state in UNFINISHED or (also_dead and state is JobState.DEAD)
            if not is_open or state is JobState.RUNNING:
                return jobs
            if state is JobState.SCHEDULED and jobs[0].row.storedIn == names.TIMER_TOPIC:
                if recall_refusal:
                    raise Refused(ResponseCode.NO_PERMISSION, f"cannot cancel a scheduled job: {recall_refusal}")
            elif state is not JobState.DEAD:
                self._require_popped(reader)
            self._cancel(reader._replace(gid=self._admission.ensure_group(group).gid), jobs[0])
            await self._admission.settle()
        raise Refused(ResponseCode.SYSTEM_BUSY, "the job keeps changing: try again")

    async def make_way(self, group: str, topic: str, key: str) -> bool:
        """Cancel the newest job with a key if it has yet to run. Return False if it is running."""
        if not self._cursors.has_history:  # a schedule that has moved here
            return True
        reader = Reader.of(self._admission.view.tables, group, topic)
        newest = await self._finder.newest_with(reader, key)
        jobs = [] if newest is None else await self.cancel(group, topic, newest, also_dead=False)
        return not jobs or jobs[0].row.state is not JobState.RUNNING

    def _cancel(self, reader: Reader, job: Job) -> None:
        """Cancel the copy that decides, unless its state is changing. The next round finds any other."""
        copy, row, change = job.copy, self._judge().row(reader, job.copy), Change()
        if row.state is not job.row.state:
            return
        if row.state is JobState.DEAD:
            self._close_letter(change, reader, copy)
        elif row.storedIn in (names.TIMER_TOPIC, DELAY_TOPIC):
            self._recall(change, row)
        else:
            self._finish(change, reader, copy)
        cancellation = Cancellation(copy.key, copy.offset, copy.record.position, self._admission.log_time())
        self._notes.write(change, [Note(reader.gid, reader.topic, row.id, cancellation=cancellation)])

    def _close_letter(self, change: Change, reader: Reader, copy: Copy) -> None:
        queue = self._queues.find(copy.key)
        assert queue is not None, "it has just been judged"
        gid = self._admission.ensure_group(redrive_group(reader.group)).gid
        change.ops += marking(self._admission.view.tables, gid, queue, [copy.offset])[0]

    def _recall(self, change: Change, row: JobRow) -> None:
        if row.storedIn == DELAY_TOPIC:
            raise _refusal("it waits at a delay level: cancel it when it is due")
        if len(self._admission.state.timers.cancelled) >= CANCELLED_MAX:
            raise _refusal(f"{CANCELLED_MAX} cancelled messages have yet to reach their time")
        change.ops.append(TimerCancel(row.queueId, row.offset))

    def _finish(self, change: Change, reader: Reader, copy: Copy) -> None:
        cursor = self._cursors.at(reader.gid, copy.key)
        if copy.offset in cursor.blocking():
            raise _refusal("it holds up an ordered queue until its delay ends")
        if cursor.lease(copy.offset) is not None:
            cursor.finish(change, [copy.offset])
        elif not cursor.finish_unread(change, copy.offset):
            raise _refusal(f"its queue has {PAIRS_MAX} cancelled jobs that no worker has reached: purge the topic")

    async def retry(self, group: str, topic: str, wanted: Wanted) -> list[Job]:
        """Make a job's waiting retry due now. Return the job as it was."""
        reader = Reader.of(self._admission.view.tables, group, topic)
        jobs = await self._finder.find(reader, wanted)
        for job in (job for job in jobs if job.row.state is JobState.RETRYING):
            self._require_popped(reader)
            cursor, change = self._cursors.at(reader.gid, job.copy.key), Change()
            if job.row.storedIn in (names.TIMER_TOPIC, DELAY_TOPIC):
                raise _refusal("it is the retry of a push consumer")
            if self._queues.find(cursor.key) is None:
                raise Refused(ResponseCode.SYSTEM_BUSY, "the job's queue is being moved: try again")
            cursor.hasten(change, job.copy.offset)
            self._cursors.write(change)
            await self._admission.settle()
        return jobs

    def _require_popped(self, reader: Reader) -> None:
        if bound_topic(self._admission.view.group(reader.group)):
            raise _refusal(f"consumer group {reader.group} reads lite topics")
        if self._cursors.mode_of(reader.gid, reader.topic) == "pull":
            raise _refusal(f"consumer group {reader.group} does not pop its messages, so its members may have it")


def _refusal(why: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, f"cannot change the job, because {why}")
