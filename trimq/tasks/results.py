"""The results of jobs: messages in an ordinary topic, with the job's id as their key.

A caller looks for the result in the key index, and meanwhile follows the end of the topic. It starts to follow first,
so it cannot miss a result that is stored in between. All callers of one client share that reading.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import anyio
import msgspec

from trimq.client.client import Client
from trimq.client.connection import refusal
from trimq.client.encoding import decode_records
from trimq.client.model import EVERYTHING, Message, Queue, Received
from trimq.client.pull_consumer import UNACKNOWLEDGED, PullConsumer
from trimq.client.routes import Route
from trimq.client.timing import Backoff
from trimq.errors import BadRequest, Denied, TrimqError
from trimq.logs import library_log
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import QueryMessageHeader
from trimq.wire.reasons import Reason

__all__ = ["Failed", "JobFailed", "Outcome", "ResultReader", "ResultWriter"]

log = library_log(__name__)

LOOK_AGAIN_S: Final = 5.0
"""How often a waiting caller repeats its lookup, in case a replica group was down or has been added."""
BRIEF_S: Final = 0.5
POLL_S: Final = 15.0
ATTEMPT_S: Final = 10.0
"""How long one attempt to store a result may take. A shutdown waits for it."""


class JobFailed(TrimqError):
    """Raised for the result of a job that has become a dead letter, or whose result could not be encoded."""

    def __init__(self, message: str = "", *, id: str = "", error_type: str = "", advice: str | None = None) -> None:
        super().__init__(message, advice=advice)
        self.id = id
        self.error_type = error_type
        """The class of the task's last exception, or "" if its worker died."""


class Failed(msgspec.Struct, frozen=True):
    reason: str
    type: str = ""


class Outcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a result."""

    value: msgspec.Raw = msgspec.Raw()
    error: Failed | None = None


class ResultWriter:
    """Stores the results of one task, in one worker."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._is_full = False

    def message(self, job: str, outcome: Outcome) -> Message:
        return Message.of(self._topic, msgspec.json.encode(outcome), keys=[job], content_type="application/json")

    async def store(self, job: str, outcome: Outcome) -> None:
        """Store the outcome of a job that has run, also through an outage. It never fails, or the job would run again.

        A full disk costs the result, because only finished jobs may free it.
        """
        message, backoff = self.message(job, outcome), Backoff(self._client.instance.rng)
        while True:
            try:
                with anyio.move_on_after(BRIEF_S if self._is_full else ATTEMPT_S, shield=True):
                    await self._client._sender.send(message)
                    self._is_full = False
                    return
            except TrimqError as error:
                self._is_full = error.reason == Reason.DISK_FULL
                facts = {"topic": self._topic, "id": job, "error": error}
                if isinstance(error, BadRequest) and outcome.error is None:
                    outcome = Outcome(
                        error=Failed(f"the job has run, but its result cannot be stored: {error.message}")
                    )
                    message = self.message(job, outcome)
                elif self._is_full or isinstance(error, BadRequest | Denied):
                    log.error("cannot store the result of a job", extra=facts)
                    return
                else:
                    log.warning("cannot store the result of a job, will retry", extra=facts)
            await anyio.sleep(backoff.next_s())


@dataclass(slots=True, eq=False)
class _Waiter:
    done: anyio.Event = field(default_factory=anyio.Event)
    outcome: Outcome | None = None
    denied: Denied | None = None
    is_fresh: bool = False
    """Whether the outcome was stored during the wait."""
    answered: set[str] = field(default_factory=set)
    """The replica groups that have responded to a lookup."""


class ResultReader:
    """Waits for the results of one task, in one client."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._waiters: dict[str, list[_Waiter]] = {}
        self._followed: dict[Queue, anyio.Event] = {}
        """Each event is set once the queue's reading has its start offset."""

    async def wait(self, job: str) -> Outcome:
        """Return a job's outcome, however long that takes. Raises `Denied`."""
        waiter, routes = _Waiter(), self._client.instance.routes
        self._waiters.setdefault(job, []).append(waiter)
        try:
            route = routes.known(self._topic)
            while True:
                if route is not None:
                    await self._wait_briefly(job, route, waiter)
                    if waiter.outcome is not None and await self._is_final(waiter, route):
                        return waiter.outcome
                    if waiter.done.is_set():
                        waiter.done = anyio.Event()
                        await anyio.sleep(BRIEF_S)
                with suppress(TrimqError):
                    route = await routes.refresh(self._topic)
                if route is None:  # the first worker creates the topic
                    await anyio.sleep(BRIEF_S)
        finally:
            self._waiters[job].remove(waiter)
            if not self._waiters[job]:
                del self._waiters[job]

    async def _is_final(self, waiter: _Waiter, route: Route) -> bool:
        """Return False for an old error while a replica group is unavailable, which may have a redrive's success."""
        if waiter.is_fresh or (waiter.outcome is not None and waiter.outcome.error is None):
            return True
        try:
            await self._client.instance.namesrv.require_all(self._topic)
        except TrimqError:
            return False
        return waiter.answered >= {group.name for group in route.groups}

    async def _wait_briefly(self, job: str, route: Route, waiter: _Waiter) -> None:
        with anyio.move_on_after(LOOK_AGAIN_S):
            async with anyio.create_task_group() as tasks:
                for group in route.groups:
                    queues = [queue for queue in route.read_queues if queue.group == group.name]
                    tasks.start_soon(self._look_up, job, group.name, queues, waiter)
                await waiter.done.wait()
                if waiter.is_fresh or waiter.outcome is None or waiter.outcome.error is None:
                    tasks.cancel_scope.cancel()
        if waiter.denied is not None and waiter.outcome is None:
            raise waiter.denied

    async def _look_up(self, job: str, group: str, queues: Sequence[Queue], waiter: _Waiter) -> None:
        instance = self._client.instance
        for queue in queues:
            if queue not in self._followed:
                self._followed[queue] = anyio.Event()
                instance.tasks.start_soon(self._follow, queue)
        for started in [self._followed[queue] for queue in queues]:
            await started.wait()
        header = QueryMessageHeader(topic=self._topic, key=job, max_num=32, begin_timestamp=0, end_timestamp=1 << 62)
        with suppress(TrimqError):  # the next lookup tries again
            response = await instance.call(group, Command(code=RequestCode.QUERY_MESSAGE, ext=header.to_ext()))
            if response.code in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
                waiter.answered.add(group)
            if response.code == ResponseCode.SUCCESS:
                found = decode_records(response.body, Queue(self._topic, group, 0), EVERYTHING, UNACKNOWLEDGED)
                for message in sorted(found, key=lambda message: message.stored_ms):
                    self._deliver(message)
            elif isinstance(error := refusal(response, group), Denied):
                waiter.denied = error
                waiter.done.set()

    def _deliver(self, message: Received, *, is_fresh: bool = False) -> None:
        """Pass a result to its callers. A success stands, because a redriven job may have failed before."""
        for waiter in self._waiters.get(" ".join(message.keys), ()):
            with suppress(msgspec.DecodeError):  # another program's message
                if waiter.outcome is None or waiter.outcome.error is not None:
                    waiter.outcome = msgspec.json.decode(message.body, type=Outcome)
                    waiter.is_fresh |= is_fresh
                    waiter.done.set()

    async def _follow(self, queue: Queue) -> None:
        """Read a queue from its end, for as long as anybody waits."""
        routes, started = self._client.instance.routes, self._followed[queue]
        routes.want(self._topic)
        try:
            async with self._client.pull() as reader:
                await self._read_on(reader, queue, started)
        finally:
            routes.unwant(self._topic)

    async def _read_on(self, reader: PullConsumer, queue: Queue, started: anyio.Event) -> None:
        offset, backoff = None, Backoff(self._client.instance.rng)
        try:
            while self._waiters:
                try:
                    if offset is None:
                        offset = (await reader.bounds(queue))[1]
                    started.set()
                    batch = await reader.read(queue, offset, max=256, wait=POLL_S)
                except TrimqError as error:
                    log.debug("cannot read results", extra={"queue": str(queue), "error": error})
                    started.set()
                    await anyio.sleep(backoff.next_s())
                    continue
                offset = batch.next_offset
                for message in batch.messages:
                    self._deliver(message, is_fresh=True)
        finally:
            del self._followed[queue]
            started.set()
