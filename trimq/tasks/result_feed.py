"""Follows the end of a results topic. The brokers send only the results of the senders whose jobs are awaited.

The ids of one process start alike, so a filter on that prefix needs no change as jobs come and go.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import anyio

from trimq.client.client import Client
from trimq.client.model import EVERYTHING, Filter, Queue, Received, Sql
from trimq.client.pull_consumer import PullConsumer
from trimq.client.timing import Backoff
from trimq.errors import BadRequest, BrokerError, TrimqError
from trimq.wire.codes import ResponseCode

__all__ = ["ResultFeed"]

POLL_S: Final = 15.0
PREFIX_CHARS: Final = 20
PREFIXES_MAX: Final = 16
"""Each costs a long poll. A caller that waits for the jobs of more processes reads all results."""
EXPECTED_MAX: Final = 10_000
_NO_FILTERS: Final = (ResponseCode.SYSTEM_ERROR, ResponseCode.SUBSCRIPTION_PARSE_FAILED)


class ResultFeed:
    """The readings of one results topic, in one client."""

    def __init__(
        self, client: Client, topic: str, deliver: Callable[[Received], None], failed: Callable[[TrimqError], None]
    ) -> None:
        self._client = client
        self._topic = topic
        self._deliver = deliver
        self._failed = failed
        self._wanted = Counter[str]()
        """The number of callers that wait, by prefix."""
        self._started: dict[tuple[str, Queue], anyio.Event] = {}
        """Each event is set once that reading has its start offset."""
        self._expected: dict[str, set[Queue]] = {}
        """The jobs that have no result yet in these queues, which have been read since before they were sent."""

    @property
    def is_active(self) -> bool:
        return bool(self._started)

    def expect(self, job: str) -> None:
        """Note a job that is about to be sent, so that waiting for it needs no lookup."""
        own = job[:PREFIX_CHARS]
        if queues := {
            queue for (prefix, queue), started in self._started.items() if prefix == own and started.is_set()
        }:
            self._expected[job] = queues
            if len(self._expected) > EXPECTED_MAX:
                del self._expected[next(iter(self._expected))]

    @contextmanager
    def wanting(self, job: str) -> Iterator[tuple[str, set[Queue]]]:
        """Yield the prefix by which to `follow` a job, and the queues that are known to have no result of it yet."""
        prefix, without_result = job[:PREFIX_CHARS], self._expected.pop(job, set())
        if len(self._wanted) >= PREFIXES_MAX and prefix not in self._wanted:
            prefix, without_result = "", set()
        self._wanted[prefix] += 1
        try:
            yield prefix, without_result
        finally:
            self._wanted[prefix] -= 1
            if not self._wanted[prefix]:
                del self._wanted[prefix]

    def follow(self, prefix: str, queue: Queue) -> anyio.Event:
        """Read a queue from its end for as long as a prefix is wanted. The event is set once that end is known."""
        if (prefix, queue) not in self._started:
            self._started[prefix, queue] = anyio.Event()
            self._client.instance.tasks.start_soon(self._follow, prefix, queue)
        return self._started[prefix, queue]

    async def _follow(self, prefix: str, queue: Queue) -> None:
        routes = self._client.instance.routes
        routes.want(self._topic)
        try:
            async with self._client.pull() as reader:
                await self._read_on(reader, prefix, queue)
        finally:
            routes.unwant(self._topic)

    async def _read_on(self, reader: PullConsumer, prefix: str, queue: Queue) -> None:
        offset, backoff = None, Backoff(self._client.instance.rng)
        wanted: Filter = Sql(f"KEYS STARTSWITH '{prefix}'") if prefix.isalnum() else EVERYTHING
        try:
            while prefix in self._wanted:
                try:
                    if offset is None:
                        offset = (await reader.bounds(queue))[1]
                        self._started[prefix, queue].set()
                    batch = await reader.read(queue, offset, max=256, wait=POLL_S, filter=wanted)
                except TrimqError as error:
                    if _refuses_filters(error):
                        wanted = EVERYTHING
                    self._failed(error)
                    await anyio.sleep(backoff.next_s())
                    continue
                offset = batch.first_offset if batch.next_offset < offset else batch.next_offset  # it was recreated
                for message in batch.messages:
                    self._expected.pop(" ".join(message.keys), None)
                    self._deliver(message)
        finally:
            del self._started[prefix, queue]
            self._expected = {job: queues for job, queues in self._expected.items() if not job.startswith(prefix)}


def _refuses_filters(error: TrimqError) -> bool:
    """As with `enablePropertyFilter=false`."""
    return isinstance(error, BadRequest) or (isinstance(error, BrokerError) and error.code in _NO_FILTERS)
