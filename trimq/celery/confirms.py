"""Sends that are repeated until they are replicated as configured, like publisher confirms. Each is stored once.

An application waits for that. A worker must neither wait nor fail, because a time limit or an error would leave a
group half sent. So its sends are confirmed in the background, and stored again if a promotion has lost them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import anyio

from trimq.client.connection import Instance, unacknowledged
from trimq.client.model import Message, Queue, Receipt
from trimq.client.producer import Producer
from trimq.client.timing import Backoff
from trimq.errors import TrimqError
from trimq.logs import library_log

__all__ = ["Confirms", "Unconfirmed"]

log = library_log(__name__)

MARGIN_S = 0.1
"""How long before the caller's deadline the wait ends, because kombu would retry after a timeout."""
BACKLOG_BYTES = 64 << 20
"""The size of the bodies that a worker keeps to confirm. Further ones have only the client's warning."""


class Unconfirmed(TrimqError):
    """A message that a master has stored without its slaves. kombu must not retry it, which would store a copy."""


class Confirms:
    def __init__(self, instance: Instance, producer: Producer, is_worker: Callable[[], bool]) -> None:
        self._instance = instance
        self._producer = producer
        self._is_worker = is_worker
        self._backlogs: dict[str, deque[Message]] = {}
        """By replica group. Each has a task."""
        self._bytes = 0

    async def send(self, message: Message, *, queue: Queue | None = None) -> Receipt:
        """Like `Producer.send`. Outside a worker, also raises `Unconfirmed` after the client's default timeout."""
        deadline = anyio.current_time() + self._instance.default_timeout
        receipt = await self._producer.send(message, queue=queue)
        if not self._instance.is_unconfirmed(receipt.status, receipt.queue):
            return receipt
        if self._is_worker():
            self._confirm_later(self._instance.routes.owner(receipt.queue), message)
            return receipt
        with anyio.CancelScope(deadline=min(deadline, anyio.current_effective_deadline() - MARGIN_S)):
            return await self._confirm(message)
        raise Unconfirmed(unacknowledged(receipt.status, receipt.id).message, advice="run trimq doctor")

    async def _confirm(self, message: Message) -> Receipt:
        backoff = Backoff(self._instance.rng, first_s=0.1, most_s=2.0)
        while True:
            try:
                receipt = await self._producer.send(message)
                if not self._instance.is_unconfirmed(receipt.status, receipt.queue):
                    return receipt
            except TrimqError as error:
                if not error.retriable:
                    raise
            await anyio.sleep(backoff.next_s())

    def _confirm_later(self, group: str, message: Message) -> None:
        if self._bytes >= BACKLOG_BYTES:
            return
        if group not in self._backlogs:
            self._backlogs[group] = deque()
            self._instance.tasks.start_soon(self._confirm_backlog, group)
        self._backlogs[group].append(message)
        self._bytes += len(message.body)

    async def _confirm_backlog(self, group: str) -> None:
        while backlog := self._backlogs[group]:
            try:
                await self._confirm(backlog[0])
            except TrimqError as error:
                log.warning("cannot confirm that a task is replicated", extra={"id": backlog[0].id, "error": error})
            self._bytes -= len(backlog.popleft().body)
        del self._backlogs[group]
