"""Waits for the results of jobs.

A result that is stored during the wait comes from `ResultFeed`, and an earlier one from the key index. Meanwhile the
brokers are asked for the job's state, since it may end without a result. Few requests run at once, so any number of
callers is a light load on the brokers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final, NamedTuple

import anyio
import anyio.abc

from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.encoding import decode_records
from trimq.client.job_status import JobState, JobStatus
from trimq.client.model import EVERYTHING, Queue, Received
from trimq.client.pull_consumer import UNACKNOWLEDGED
from trimq.client.routes import Route
from trimq.client.timing import Backoff
from trimq.errors import BadRequest, Denied, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.tasks.result_feed import ResultFeed
from trimq.tasks.results import Outcome, read_outcome
from trimq.wire.body.jobs import CANCELLED, UNFINISHED
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import QueryMessageHeader
from trimq.wire.leader_reads import AT_LEADER
from trimq.wire.reasons import Reason

__all__ = ["ResultReader"]

log = library_log(__name__)

CHECK_S: Final = 5.0
"""How often a caller checks the cached route for new queues."""
FIND_S: Final = 0.5
ASK_AFTER_S: Final = (1.0, 4.0, 10.0, 30.0)
"""The pauses between a caller's requests for its job's state. The last repeats."""
ASK_APART_S: Final = 0.05
"""The least time between those of all callers."""
LOOKUPS_MAX: Final = 4


class _Stored(NamedTuple):
    at_ms: int
    outcome: Outcome
    is_fresh: bool
    """Whether it was stored during the wait."""


@dataclass(slots=True, eq=False)
class _Waiter:
    job: str
    prefix: str
    searched: set[Queue]
    """The queues that have no earlier result but `results`."""
    searching: set[Queue] = field(default_factory=set)
    unreachable: set[Queue] = field(default_factory=set)
    changed: anyio.Event = field(default_factory=anyio.Event)
    results: list[_Stored] = field(default_factory=list)
    outdated: list[_Stored] = field(default_factory=list)
    """Those of them that report a death, after which the job was retried or cancelled."""
    was_unfinished: bool = False
    """Whether the brokers have known the job. If they forget it after that, it is not still to come."""
    ending: JobStatus | None = None
    """The job's status, if it has ended without a result."""
    failure: TrimqError | None = None

    @property
    def result(self) -> _Stored | None:
        """A success stands, because a redriven job may have failed before. Another job under this id does not count."""
        results = sorted(self.results, key=lambda stored: (stored.is_fresh, stored.at_ms))
        own = [
            stored
            for stored in results
            if stored.outcome.may_follow(results[0].outcome) and stored not in self.outdated
        ]
        return next((stored for stored in own if stored.outcome.error is None), own[-1] if own else None)


class ResultReader:
    """The results of one task, in one client. `status_of` returns the status of a job by its id."""

    def __init__(self, client: Client, topic: str, status_of: Callable[[str], Awaitable[JobStatus]]) -> None:
        self._client = client
        self._routes = client.instance.routes
        self._topic = topic
        self._status_of = status_of
        self._waiters: dict[str, list[_Waiter]] = {}
        self._feed = ResultFeed(client, topic, self._deliver, self._failed)
        self.expect = self._feed.expect
        self._finding = anyio.Lock(fast_acquire=True)
        self._lookups, self._asking = anyio.Semaphore(LOOKUPS_MAX), anyio.Semaphore(1)
        self._is_closed = False
        client.instance.tasks.start_soon(self._end_with_client)

    async def _end_with_client(self) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            self._is_closed = True
            self._fail_waiters(None)

    async def wait(self, job: str) -> Outcome | JobStatus:
        """Return a job's outcome, or its status if it has ended without one, however long that takes.

        Raises `Denied`, or `Disconnected` at the close.
        """
        with self._feed.wanting(job) as (prefix, without_result):
            waiter = _Waiter(job, prefix, without_result)
            self._waiters.setdefault(job, []).append(waiter)
            try:
                await self._wait(waiter)
            finally:
                self._waiters[job].remove(waiter)
                if not self._waiters[job]:
                    del self._waiters[job]
        if waiter.failure is not None:
            raise waiter.failure
        if (result := waiter.result) is not None:
            return result.outcome
        if waiter.ending is None:
            raise Disconnected("the application has stopped", advice="get the result with task.job(id)")
        return waiter.ending

    async def _wait(self, waiter: _Waiter) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._keep_asking, waiter, tasks.cancel_scope)
            while True:
                route, waiter.changed = await self._route(), anyio.Event()
                if route is None or waiter.failure is not None or await self._has_result(waiter, route):
                    break
                self._search(waiter, route, tasks)
                with anyio.move_on_after(CHECK_S):
                    await waiter.changed.wait()
            tasks.cancel_scope.cancel()

    async def _route(self) -> Route | None:
        """Return the route once the first worker has created the topic, or None once the client is closed."""
        async with self._finding:
            while not self._is_closed:
                if self._feed.is_active and (route := self._routes.known(self._topic)):  # following keeps it fresh
                    return route
                with suppress(TrimqError):
                    await self._routes.refresh(self._topic)
                if route := self._routes.known(self._topic):
                    return route
                await anyio.sleep(FIND_S)
        return None

    async def _has_result(self, waiter: _Waiter, route: Route) -> bool:
        """An old error counts only once every replica group has been searched, and if its job is still dead."""
        result = waiter.result
        if result is None:
            return False
        if result.is_fresh or result.outcome.error is None:
            return (waiter.searched | waiter.unreachable).issuperset(route.read_queues)
        deaths = [each for each in waiter.results if each.outcome.error and not each.outcome.error.has_run]
        with suppress(TrimqError):
            if waiter.searched.issuperset(route.read_queues):
                await self._client.instance.namesrv.require_all(self._topic)
                if result.outcome.error.has_run or not await self._was_changed(waiter.job):
                    return True
                waiter.outdated += deaths
        return False

    async def _was_changed(self, job: str) -> bool:
        """Return whether a job that has died was retried or cancelled. Raises `TrimqError` during an outage."""
        try:
            status = await self._status_of(job)
            return status.state in (*UNFINISHED, JobState.DONE) or status.reason == CANCELLED
        except (BadRequest, Denied):  # an older broker, or an account that only reads results
            return False

    def _search(self, waiter: _Waiter, route: Route, tasks: anyio.abc.TaskGroup) -> None:
        new = [queue for queue in route.read_queues if queue not in waiter.searching]
        waiter.searching.update(new)
        for group in sorted({self._routes.owner(queue) for queue in new}):
            queues = [queue for queue in new if self._routes.owner(queue) == group]
            starts = [self._feed.follow(waiter.prefix, queue) for queue in queues]
            if not waiter.searched.issuperset(queues):
                tasks.start_soon(self._keep_looking, waiter, group, queues, starts)

    async def _keep_looking(
        self, waiter: _Waiter, group: str, queues: Collection[Queue], starts: Iterable[anyio.Event]
    ) -> None:
        backoff = Backoff(self._client.instance.rng)
        with anyio.move_on_after(FIND_S) as waiting:
            for started in starts:
                await started.wait()
        if waiting.cancelled_caught:
            self._note(waiter, waiter.unreachable, queues)
        for started in starts:
            await started.wait()
        while True:
            async with self._lookups:
                if await self._look_up(waiter, group):
                    break
            self._note(waiter, waiter.unreachable, queues)
            await anyio.sleep(backoff.next_s())
        self._note(waiter, waiter.searched, queues)

    @staticmethod
    def _note(waiter: _Waiter, known: set[Queue], queues: Collection[Queue]) -> None:
        known.update(queues)
        waiter.changed.set()

    async def _keep_asking(self, waiter: _Waiter, waiting: anyio.CancelScope) -> None:
        for pause_s in chain(ASK_AFTER_S, repeat(ASK_AFTER_S[-1])):
            await anyio.sleep(pause_s)
            async with self._asking:
                with suppress(TrimqError):
                    waiter.ending = await self._ending(waiter)
                if waiter.ending is not None:
                    waiting.cancel()
                await anyio.sleep(ASK_APART_S)

    async def _ending(self, waiter: _Waiter) -> JobStatus | None:
        """Return a job's status if it has ended, and no result is stored. A worker stores that before it finishes."""
        status = None
        with suppress(TrimqError):  # as from an older broker
            status = await self._status_of(waiter.job)
        if status is not None and status.state in UNFINISHED:
            waiter.was_unfinished = True
            return None
        await self._client.instance.namesrv.require_all(self._topic)
        route = await self._routes.refresh(self._topic)
        responses = [await self._look_up(waiter, group.name) for group in (route.groups if route else ())]
        has_ended = status is not None and (status.has_ended or (waiter.was_unfinished and status.sent_at is None))
        return status if has_ended and all(responses) and waiter.result is None else None

    async def _look_up(self, waiter: _Waiter, group: str) -> bool:
        """Search one replica group. Return whether it has responded."""
        header = QueryMessageHeader(
            topic=self._topic, key=waiter.job, max_num=32, begin_timestamp=0, end_timestamp=1 << 62
        )
        command = Command(code=RequestCode.QUERY_MESSAGE, ext=header.to_ext() | {AT_LEADER: "true"})
        try:
            response = await self._client.instance.call(group, command)
            if response.code == ResponseCode.SUCCESS:
                for message in decode_records(response.body, Queue(self._topic, group, 0), EVERYTHING, UNACKNOWLEDGED):
                    self._deliver(message, is_fresh=False)
            elif response.code != ResponseCode.QUERY_NOT_FOUND:
                raise refusal(response, group)
        except TrimqError as error:
            self._failed(error)
            return False
        return True

    def _failed(self, error: TrimqError) -> None:
        log.debug("cannot read results", extra={"topic": self._topic, "error": error})
        if isinstance(error, Denied):
            if error.reason == Reason.MISSING_RIGHT:  # the broker names only what this one request needs
                advice = f"grant it --read {self._topic}"
                error = Denied(f"the account may not read topic {self._topic}", advice=advice, reason=error.reason)
            self._fail_waiters(error)

    def _fail_waiters(self, error: TrimqError | None) -> None:
        for waiter in (waiter for waiters in self._waiters.values() for waiter in waiters):
            waiter.failure = error
            waiter.changed.set()

    def _deliver(self, message: Received, *, is_fresh: bool = True) -> None:
        for waiter in self._waiters.get(" ".join(message.keys), ()):
            if (outcome := read_outcome(message)) is None:
                continue
            if (stored := _Stored(message.stored_ms, outcome, is_fresh)) not in waiter.results:
                waiter.results.append(stored)
                waiter.changed.set()
