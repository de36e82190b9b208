"""Serves the requests about jobs, and decides how much of a job an account sees."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict, replace

from broker.accounts import GROUP, PUB, SUB, TOPIC
from broker.auth.rights import CONSUME, LOGIN, SEE_TOPIC
from broker.consuming.backlog.delayed import DelayedMessages
from broker.consuming.jobs.changing import JobChanges
from broker.consuming.jobs.counting import JobCounts
from broker.consuming.jobs.finding import Finder, Job, Wanted
from broker.consuming.jobs.listing import Lister
from broker.consuming.jobs.states import DELETED_TOPIC, Judge, Reader
from broker.filter.selection import FilterCache
from broker.hooks import Component
from broker.metadata.ops import LEVEL_8
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.store.errors import StoreError
from broker.store.message_store import Found
from trimq.message import names, properties
from trimq.message.names import is_retry
from trimq.message.record import Record, pack_record
from trimq.wire.body.jobs import (
    PAGE_MAX,
    JobRow,
    JobRows,
    JobState,
    TaskRows,
)
from trimq.wire.body.topic_config import KEEP_FOR_GROUP
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.jobs import ChangeJobHeader, JobHeader, ListJobsHeader
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.consuming.backlog.lag import Backlog
    from broker.consuming.jobs.notes import Notes
    from broker.consuming.jobs.workers import Workers
    from broker.consuming.members.groups import GroupMembers
    from broker.consuming.position.cursor import Cursors
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.peers import Peers
    from broker.replication.replicator import RaftReplicator
    from broker.server.access import Access
    from broker.server.statistics import Statistics
    from broker.store.message_store import MessageStore
    from broker.topics.resolver import Queues
    from trimq.env import Clock

__all__ = ["JobRequests"]

BODIES_BYTES: Final = 8 << 20
"""The limit for the bodies in one response, after the first."""
_START: Final = re.compile(r"(-?[0-9]{1,18}):([0-9]{1,40})")


class JobRequests(Component):
    """Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        access: Access,
        peers: Peers,
        queues: Queues,
        cursors: Cursors,
        subscriptions: SubscriptionRegistry,
        backlog: Backlog,
        members: GroupMembers,
        statistics: Statistics,
        notes: Notes,
        workers: Workers,
        screen: Callable[[Found, str, str], Found] | None,
    ) -> None:
        self._state = state = admission.state
        self._config = config
        self._replicator = replicator
        self._access = access
        self._peers = peers
        self._queues = queues
        self._screen = screen
        judge = partial(
            Judge,
            config=config,
            clock=clock,
            index=store.queues,
            queues=queues,
            cursors=cursors,
            workers=workers,
            filters=FilterCache(),
            is_member=members.is_alive,
        )

        def applied() -> Judge:
            return judge(state.tables, cursors.applied)

        timers = DelayedMessages(state, store, lambda topic: not is_retry(topic))
        self._finder = finder = Finder(state, store, queues, notes, applied)
        self._lister = Lister(state, store, queues, notes, finder, timers, backlog.delayed, applied)
        self.counts = JobCounts(state, queues, cursors, subscriptions, backlog, members, statistics, finder, timers)
        self.changes = JobChanges(
            admission, queues, cursors, notes, finder, lambda: judge(admission.view.tables, cursors.at)
        )

    @route(RequestCode.GET_JOBS, pool="query", right=SEE_TOPIC)
    async def get(self, request: Request) -> bytes:
        """Return the job with an id, or those with a key."""
        header = JobHeader.from_ext(request.ext)
        reader = await self._reader(request, header.consumer_group, header.topic)
        with _reading():
            wanted, starts = await self._wanted(reader, header)
            jobs = await self._finder.find(reader, wanted)
        return self._respond(request, reader, jobs, header.body_max, starts)

    @route(RequestCode.LIST_JOBS, pool="query", right=SEE_TOPIC)
    async def list_page(self, request: Request) -> bytes:
        """Return a page of the jobs in one state. Even an empty page may have a next one."""
        header = ListJobsHeader.from_ext(request.ext)
        if header.state is JobState.UNKNOWN or not 1 <= header.limit <= PAGE_MAX:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"list a known state, with a limit of 1 to {PAGE_MAX}")
        reader = await self._reader(request, header.consumer_group, header.topic, is_listing=True)
        with _reading():
            jobs, starts = await self._lister.page(reader, header.state, header.limit, _read_cursor(header.cursor))
        return self._respond(request, reader, jobs, header.body_max, starts)

    @route(RequestCode.COUNT_JOBS, pool="query", right=LOGIN)
    async def count(self, request: Request) -> bytes:
        """Return the counts of all tasks that the account may see, or of those with one topic."""
        topic = request.ext.get("topic", "")

        def is_wanted(reader: Reader) -> bool:
            sees = partial(self._access.sees, request)
            return topic in ("", reader.topic) and sees(TOPIC, reader.topic) and sees(GROUP, reader.group)

        await self._replicator.barrier()
        with _reading():
            rows, is_complete = await self.counts.rows(is_wanted)
        return request.success(body=TaskRows(rows=rows, isComplete=is_complete).to_json())

    @route(RequestCode.CHANGE_JOB, pool="query", right=CONSUME)
    async def change(self, request: Request) -> bytes:
        """Cancel or retry a job. That needs the rights of a worker, which could finish it too."""
        header = ChangeJobHeader.from_ext(request.ext)
        if not header.id:
            raise Refused(ResponseCode.INVALID_PARAMETER, "a change needs the id of a job")
        reader = await self._reader(request, header.consumer_group, header.topic)
        cancel = partial(self.changes.cancel, recall_refusal=self._recall_refusal(request, reader.topic))
        change = cancel if header.action == "cancel" else self.changes.retry
        with _reading():
            wanted, _ = await self._wanted(reader, header)
            jobs = await change(reader.group, reader.topic, wanted)
        return self._respond(request, reader, jobs, header.body_max, {})

    async def _wanted(self, reader: Reader, header: JobHeader) -> tuple[Wanted, dict[int, int]]:
        """Also return where the search of jobs too old for the key index goes on. Only a cursor starts it."""
        if bool(header.id) == bool(header.key):
            raise Refused(ResponseCode.INVALID_PARAMETER, "name a job by either its id or a key")
        place = None if header.queue_id is None else (header.queue_id, header.offset)
        wanted = Wanted(header.id or header.key, is_id=bool(header.id), place=place)
        if (starts := _read_cursor(header.cursor)) is None:
            return wanted, self._finder.kept_queues(reader)
        return await self._finder.search_kept(reader, wanted, starts)

    def _recall_refusal(self, request: Request, topic: str) -> str:
        if not self._config.recall:
            return "recalling messages is disabled (recallMessageEnable)"
        return "" if self._access.sees(request, TOPIC, topic, (PUB,)) else f"the account may not send to topic {topic}"

    async def _reader(self, request: Request, group: str, topic: str, *, is_listing: bool = False) -> Reader:
        """Who sends a task's jobs may ask for each of them. All else needs the right to see the group."""
        try:
            names.check_topic(topic)
            names.check_group(group)
        except names.BadName as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
        info = self._state.topics.get(topic.encode())
        is_task = group in (topic, None if info is None else info.attributes.get(KEEP_FOR_GROUP))
        may_ask = is_task and not is_listing and self._access.sees(request, TOPIC, topic, (PUB,))
        if not may_ask and not self._access.sees(request, GROUP, group):
            text = f"the account may not see consumer group {group}"
            raise Refused(ResponseCode.NO_PERMISSION, text, Reason.MISSING_RIGHT.ext)
        await self._peers.require_level(LEVEL_8, "the states of jobs")
        await self._replicator.barrier()
        return Reader.of(self._state.tables, group, topic)

    def _respond(
        self, request: Request, reader: Reader, jobs: Sequence[Job], body_max: int, starts: Mapping[int, int]
    ) -> bytes:
        """Bodies and keys are for those who may read the topic. Failures also need the right to use the group."""
        may_read = self._access.sees(request, TOPIC, reader.topic, (SUB,))
        may_use = may_read and self._access.sees(request, GROUP, reader.group, (SUB,))
        rows, room = list[JobRow](), BODIES_BYTES
        for job in jobs:
            row, record = job.row, job.copy.record
            is_shown = may_read and self._is_readable(reader, job)
            if is_shown:
                keys = (properties.get(record.properties, b"KEYS") or b"").decode(errors="replace")
                row = replace(row, keys=tuple(keys.split()))
            if is_shown and len(record.body) <= body_max and room > 0:
                row = replace(row, body=bytes(record.body), sysFlag=record.sys_flag)
                room -= len(record.body)
            if not (is_shown and may_use):
                row = replace(row, failures=())
            rows.append(row if may_use or self._access.sees(request, GROUP, reader.group) else replace(row, worker=""))
        cursor = ",".join(f"{key}:{start}" for key, start in starts.items())
        return request.success(body=JobRows(rows=rows, cursor=cursor).to_json())

    def _is_readable(self, reader: Reader, job: Job) -> bool:
        """Return False if it has been deleted and will not run, or an extension withholds it."""
        queue = self._queues.find(job.copy.key)
        is_deleted = job.copy.key == DELETED_TOPIC or (queue is not None and job.copy.offset < queue.bounds()[0])
        if is_deleted and job.row.state not in (JobState.RUNNING, JobState.RETRYING):
            return False
        return self._screen is None or self._passes_screen(self._screen, reader, job.copy.record)

    @staticmethod
    def _passes_screen(screen: Callable[[Found, str, str], Found], reader: Reader, record: Record) -> bool:
        fields = {name: value for name, value in asdict(record).items() if name not in ("size", "body_crc")}
        try:
            return screen(Found(0, 1, [pack_record(**fields)]), reader.topic, "").count > 0
        except Refused:
            return False


def _read_cursor(text: str) -> dict[int, int] | None:
    starts = [_START.fullmatch(part) for part in text.split(",")]
    if text and None in starts:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid page cursor {text[:80]!r}")
    return {int(start[1]): int(start[2]) for start in starts if start} if text else None


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except (OSError, StoreError) as error:
        raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the job: {error}") from None
