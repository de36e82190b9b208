"""Batching of a pop consumer's acknowledgements.

`AckBatcher` sends concurrent acknowledgements in one request, while each caller still waits until its own is committed.
The first caller of a batch sends it. If the response does not confirm a caller's acknowledgement, that caller resends
it individually to get the exact result or error. This also covers a cancelled sender, and brokers whose response has no
per-message results.

`AckPipeline` serves callers that do not need the result. They continue while a background task sends the batches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import anyio

from trimq.client.connection import Instance
from trimq.client.timing import EventLoop, map_concurrently
from trimq.errors import TrimqError
from trimq.message.pop import Handle
from trimq.wire.body.pop import BITS_MAX, BatchAck, BatchAckRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.pop import REJECTED_MAX, BatchAckHeader, BatchAckResponse

__all__ = ["AckBatcher", "AckPipeline"]

LINGER_S: Final = 0.005
"""The pause between two batches of a busy pipeline. A batch costs the brokers the same, whatever its size."""
PIPELINED: Final = 2
"""The maximum number of requests in flight. Acknowledgements that arrive meanwhile form the next batch."""
PROBE_S: Final = 60.0
"""How long to send single acknowledgements to a replica group that does not confirm batches."""


@dataclass(slots=True)
class _PendingAcks:
    messages: list[tuple[str, Handle]] = field(default_factory=list)
    confirmed: set[int] = field(default_factory=set)
    """Indexes into `messages`."""
    done: anyio.Event = field(default_factory=anyio.Event)


class AckBatcher:
    """A batcher for one consumer group's acknowledgements to one replica group."""

    def __init__(self, instance: Instance, replica_group: str, consumer_group: str) -> None:
        self._instance = instance
        self._replica_group = replica_group
        self._consumer_group = consumer_group
        self._open: _PendingAcks | None = None
        self._slots = anyio.Semaphore(PIPELINED)
        self._disabled_until = float("-inf")
        self._now = EventLoop().now

    async def confirm(self, topic: str, handle: Handle, deadline: float) -> bool:
        """Acknowledge a message of the subscribed `topic` as part of a batch.

        Return False if it was not confirmed. The caller must then acknowledge it individually.
        """
        if self._now() < self._disabled_until:
            return False
        batch = self._open
        if batch is None or len(batch.messages) >= REJECTED_MAX:
            batch = self._open = _PendingAcks()
        index = len(batch.messages)
        batch.messages.append((topic, handle))
        if index:
            await batch.done.wait()
            return index in batch.confirmed
        try:
            async with self._slots:  # a checkpoint, at which other handlers join the batch
                self._close(batch)
                batch.confirmed = await self.send(batch.messages, deadline)
        finally:
            self._close(batch)
            batch.done.set()
        return index in batch.confirmed

    def _close(self, batch: _PendingAcks) -> None:
        if self._open is batch:
            self._open = None

    async def send(
        self, messages: Sequence[tuple[str, Handle]], deadline: float, *, may_wait: bool = False
    ) -> set[int]:
        """Acknowledge up to `REJECTED_MAX` messages in one request, and return the indexes of the confirmed ones."""
        if len(messages) < 2 or self._now() < self._disabled_until:
            return set()
        by_pop: dict[tuple[str, int, int, int, int], list[int]] = {}
        for index, (topic, handle) in enumerate(messages):
            if 0 <= handle.offset - handle.start < BITS_MAX:
                by_pop.setdefault((topic, handle.retry, handle.queue, handle.pop_ms, handle.start), []).append(index)
        if not by_pop:
            return set()
        acks = [self._entry([messages[index] for index in indexes]) for indexes in by_pop.values()]
        body = BatchAckRequest(brokerName=self._replica_group, acks=acks).to_json()
        request = Command(code=RequestCode.BATCH_ACK_MESSAGE, ext=BatchAckHeader(may_wait=may_wait).to_ext(), body=body)
        try:
            response = await self._instance.call(self._replica_group, request, deadline=deadline)
            rejected = BatchAckResponse.from_ext(response.ext).read() if response.code == ResponseCode.SUCCESS else None
        except TrimqError:
            return set()
        if rejected is None:
            self._disabled_until = anyio.current_time() + PROBE_S
            return set()
        return {
            index
            for entry, indexes in enumerate(by_pop.values())
            for index in indexes
            if not rejected or (entry, messages[index][1].offset) not in rejected
        }

    def _entry(self, messages: Sequence[tuple[str, Handle]]) -> BatchAck:
        topic, first = messages[0]
        return BatchAck(
            group=self._consumer_group,
            topic=topic,
            retry=str(first.retry),
            start=first.start,
            queue=first.queue,
            revive_queue=first.revive_queue,
            pop_ms=first.pop_ms,
            invisible_ms=first.invisible_ms,
            bits=BatchAck.pack(first.start, [handle.offset for _, handle in messages]),
        )


class Lease(Protocol):
    """The part of a popped message that `AckPipeline` uses."""

    topic: str
    """The subscribed topic."""
    handle: Handle

    def confirmed(self) -> None: ...

    async def ack_alone(self, deadline: float, *, may_wait: bool) -> None:
        """Acknowledge the message in a separate request."""


class AckPipeline:
    """A background sender of acknowledgements to one replica group. The first of a batch waits for `delay_s`."""

    def __init__(self, batcher: AckBatcher, spawn: Callable[..., object], timeout_s: float, delay_s: float) -> None:
        self.batcher = batcher
        self._spawn = spawn
        self._timeout_s = timeout_s
        self._delay_s = delay_s
        self._queue: list[Lease] = []
        """The unconfirmed acknowledgements. Those at the front are the batch in flight."""
        self._progress: anyio.Event | None = None
        """Set after each batch. None while no task is sending."""

    def add(self, lease: Lease) -> bool:
        """Queue an acknowledgement, and return whether a full batch is unconfirmed."""
        self._queue.append(lease)
        if self._progress is None:
            self._progress = anyio.Event()
            self._spawn(self._run)
        return len(self._queue) >= REJECTED_MAX

    async def wait_for_room(self) -> None:
        while self._progress is not None and len(self._queue) >= REJECTED_MAX:
            await self._progress.wait()

    async def _run(self) -> None:
        assert self._progress is not None
        try:
            if self._delay_s:
                await anyio.sleep(self._delay_s)
            while self._queue:
                await self._send_batch()
                self._progress.set()
                self._progress = anyio.Event()
                if 0 < len(self._queue) < REJECTED_MAX // 2:
                    await anyio.sleep(max(LINGER_S, self._delay_s))
        finally:
            self._progress.set()
            self._progress = None

    async def _send_batch(self) -> None:
        batch, deadline = self._queue[:REJECTED_MAX], anyio.current_time() + self._timeout_s
        may_wait = not self._delay_s and len(batch) < REJECTED_MAX // 2  # at the maximum, handlers wait for room
        confirmed = await self.batcher.send([(each.topic, each.handle) for each in batch], deadline, may_wait=may_wait)
        for index in sorted(confirmed):
            batch[index].confirmed()
        if len(confirmed) < len(batch):
            rest = [each for index, each in enumerate(batch) if index not in confirmed]
            await map_concurrently(lambda each: each.ack_alone(deadline, may_wait=may_wait), rest, most=REJECTED_MAX)
        del self._queue[: len(batch)]
