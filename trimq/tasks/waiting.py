"""Waits for the results of jobs.

All callers of one client share one reading of the end of the results topic. A result from before that reading began is
looked up in the key index. Few lookups run at once, so any number of callers is a light load on the brokers.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import anyio
import anyio.abc
import msgspec

from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.encoding import decode_records
from trimq.client.model import EVERYTHING, Queue, Received
from trimq.client.pull_consumer import UNACKNOWLEDGED, PullConsumer
from trimq.client.routes import Route
from trimq.client.timing import Backoff
from trimq.errors import Denied, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.tasks.results import Outcome
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import QueryMessageHeader
from trimq.wire.reasons import Reason

__all__ = ["ResultReader"]

log = library_log(__name__)

CHECK_S: Final = 5.0
"""How often a caller checks the cached route for new queues."""
FIND_S: Final = 0.5
POLL_S: Final = 15.0
LOOK_AGAIN_S: Final = (10.0, 60.0, 600.0)
"""The pauses between a caller's lookups. They are repeated, because a replica that lags may have responded."""
LOOKUPS_MAX: Final = 4
EXPECTED_MAX: Final = 10_000


@dataclass(slots=True, eq=False)
class _Waiter:
    job: str
    searched: set[Queue]
    """The queues that have no earlier result but `outcome`."""
    searching: set[Queue] = field(default_factory=set)
    changed: anyio.Event = field(default_factory=anyio.Event)
    outcome: Outcome | None = None
    stored_ms: int = 0
    is_fresh: bool = False
    """Whether the outcome was stored during the wait."""
    failure: TrimqError | None = None


class ResultReader:
    """The results of one task, in one client."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._routes = client.instance.routes
        self._topic = topic
        self._waiters: dict[str, list[_Waiter]] = {}
        self._followed: dict[Queue, anyio.Event] = {}
        """Each event is set once the queue's reading has its start offset."""
        self._expected: dict[str, set[Queue]] = {}
        """The jobs that have no result yet in these queues, which have been read since before they were sent."""
        self._finding = anyio.Lock(fast_acquire=True)
        self._lookups, self._repeats = anyio.Semaphore(LOOKUPS_MAX), anyio.Semaphore(1)
        self._is_closed = False
        client.instance.tasks.start_soon(self._end_with_client)

    async def _end_with_client(self) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            self._is_closed = True
            self._fail_waiters(None)

    def expect(self, job: str) -> None:
        """Note a job that is about to be sent, so that waiting for it needs no lookup."""
        if followed := {queue for queue, started in self._followed.items() if started.is_set()}:
            self._expected[job] = followed
            if len(self._expected) > EXPECTED_MAX:
                del self._expected[next(iter(self._expected))]

    async def wait(self, job: str) -> Outcome:
        """Return a job's outcome, however long that takes. Raises `Denied`, or `Disconnected` at the close."""
        waiter = _Waiter(job, self._expected.pop(job, set()))
        self._waiters.setdefault(job, []).append(waiter)
        try:
            async with anyio.create_task_group() as tasks:
                while True:
                    route, waiter.changed = await self._route(), anyio.Event()
                    if route is None or waiter.failure is not None or await self._has_ended(waiter, route):
                        break
                    self._search(waiter, route, tasks)
                    with anyio.move_on_after(CHECK_S):
                        await waiter.changed.wait()
                tasks.cancel_scope.cancel()
        finally:
            self._waiters[job].remove(waiter)
            if not self._waiters[job]:
                del self._waiters[job]
        if waiter.failure is not None:
            raise waiter.failure
        if waiter.outcome is None:
            raise Disconnected("the application has stopped", advice="get the result with task.job(id)")
        return waiter.outcome

    async def _route(self) -> Route | None:
        """Return the route once the first worker has created the topic, or None once the client is closed."""
        async with self._finding:
            while not self._is_closed:
                if self._followed and (route := self._routes.known(self._topic)):  # following keeps it fresh
                    return route
                with suppress(TrimqError):
                    await self._routes.refresh(self._topic)
                if route := self._routes.known(self._topic):
                    self._start_following(route)
                    return route
                await anyio.sleep(FIND_S)
        return None

    async def _has_ended(self, waiter: _Waiter, route: Route) -> bool:
        """An old error does not count until every replica group has been searched for the success of a redrive."""
        if waiter.outcome is None:
            return False
        if waiter.is_fresh or waiter.outcome.error is None:
            return True
        with suppress(TrimqError):
            if waiter.searched.issuperset(route.read_queues):
                await self._client.instance.namesrv.require_all(self._topic)
                return True
        return False

    def _search(self, waiter: _Waiter, route: Route, tasks: anyio.abc.TaskGroup) -> None:
        self._start_following(route)
        new = set(route.read_queues) - waiter.searching
        waiter.searching |= new
        for group in sorted({self._routes.owner(queue) for queue in new}):
            queues = [queue for queue in new if self._routes.owner(queue) == group]
            tasks.start_soon(self._keep_looking, waiter, group, queues)

    async def _keep_looking(self, waiter: _Waiter, group: str, queues: Collection[Queue]) -> None:
        for queue in queues:
            await self._followed.get(queue, anyio.Event()).wait()  # it is missing only after the close
        backoff, pauses = Backoff(self._client.instance.rng), iter(LOOK_AGAIN_S)
        while not waiter.searched.issuperset(queues):
            if await self._look_up(waiter, group, self._lookups):
                waiter.searched.update(queues)
                waiter.changed.set()
            else:
                await anyio.sleep(backoff.next_s())
        while True:
            await anyio.sleep(next(pauses, LOOK_AGAIN_S[-1]))
            await self._look_up(waiter, group, self._repeats)

    async def _look_up(self, waiter: _Waiter, group: str, turns: anyio.Semaphore) -> bool:
        """Search one replica group. Return whether it has responded."""
        ext = QueryMessageHeader(
            topic=self._topic, key=waiter.job, max_num=32, begin_timestamp=0, end_timestamp=1 << 62
        ).to_ext()
        try:
            async with turns:
                response = await self._client.instance.call(group, Command(code=RequestCode.QUERY_MESSAGE, ext=ext))
            if response.code == ResponseCode.SUCCESS:
                found = decode_records(response.body, Queue(self._topic, group, 0), EVERYTHING, UNACKNOWLEDGED)
                for message in sorted(found, key=lambda message: message.stored_ms):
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

    def _deliver(self, message: Received, *, is_fresh: bool) -> None:
        """Pass a result to its callers. A success stands, because a redriven job may have failed before."""
        self._expected.pop(job := " ".join(message.keys), None)
        for waiter in self._waiters.get(job, ()):
            with suppress(msgspec.DecodeError):  # another program's message
                outcome = msgspec.json.decode(message.body, type=Outcome)
                is_later = is_fresh or outcome.error is None or message.stored_ms >= waiter.stored_ms
                if waiter.outcome is None or (waiter.outcome.error is not None and is_later):
                    waiter.outcome, waiter.stored_ms = outcome, message.stored_ms
                    waiter.is_fresh |= is_fresh
                    waiter.changed.set()

    def _start_following(self, route: Route) -> None:
        for queue in route.read_queues:
            if queue not in self._followed and not self._is_closed:
                self._followed[queue] = anyio.Event()
                self._client.instance.tasks.start_soon(self._follow, queue)

    async def _follow(self, queue: Queue) -> None:
        """Read a queue from its end, for as long as anybody waits."""
        self._routes.want(self._topic)
        try:
            async with self._client.pull() as reader:
                await self._read_on(reader, queue)
        finally:
            self._routes.unwant(self._topic)

    async def _read_on(self, reader: PullConsumer, queue: Queue) -> None:
        offset, backoff = None, Backoff(self._client.instance.rng)
        try:
            while self._waiters:
                try:
                    if offset is None:
                        offset = (await reader.bounds(queue))[1]
                        self._followed[queue].set()
                    batch = await reader.read(queue, offset, max=256, wait=POLL_S)
                except TrimqError as error:
                    self._failed(error)
                    await anyio.sleep(backoff.next_s())
                    continue
                offset = batch.first_offset if batch.next_offset < offset else batch.next_offset  # it was recreated
                for message in batch.messages:
                    self._deliver(message, is_fresh=True)
        finally:
            del self._followed[queue]
            self._expected.clear()
