"""Message traces: who sent and consumed each message and how long it took, written to a trace topic.

    async with trimq.connect(namesrv, trace=True) as mq: ...

A send or a handler only appends a line of text to a bounded buffer. A background task sends the records, several per
message, in the format that RocketMQ's tools read (`trimq.message.trace`). If the brokers cannot keep up, records are
dropped and counted, so tracing never blocks the application.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TypeAlias

import anyio
import anyio.abc

from trimq.client.encoding import is_postponed, key_tuple
from trimq.client.model import Message, Receipt, Received
from trimq.env import Clock
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.trace import TracedType, consumed, sent

__all__ = ["TRACE_GROUP", "Tracer", "run_tracer"]

log = library_log(__name__)

TRACE_GROUP = "_INNER_TRACE_PRODUCER"
HELD_MAX = 8_192
"""The capacity of the buffer. Further records are dropped."""
BATCH_MAX = 100
"""The maximum number of records in one trace message, as in RocketMQ."""
BODY_MAX_BYTES = 128_000
"""RocketMQ's traceMaxMsgSize."""
FLUSH_S = 0.5
LAST_S = 2.0
"""How long a closing client waits for its last traces to be sent."""

Send: TypeAlias = Callable[[Message], Awaitable[Receipt]]


class Tracer:
    """The collector of one client's trace records."""

    def __init__(self, clock: Clock, rng: random.Random, topic: str) -> None:
        self.topic = topic
        self.dropped = 0
        self._clock = clock
        self._rng = rng
        self._held: deque[tuple[str, Sequence[str]]] = deque()
        self._due = anyio.Event()
        """Set when a full batch is buffered, or the client is closing."""
        self._closed = False
        self._logged = False

    def sent(self, message: Message, group: str, host: str, took_s: float, receipt: Receipt | None) -> None:
        """Record a finished send. `receipt` is None if it failed."""
        if message.topic == self.topic:
            return
        now_ms = self._clock.wall_ms()
        took_ms = round(took_s * 1000)
        delayed = is_postponed(message)
        record = sent(
            at_ms=now_ms - took_ms,
            group=group,
            topic=message.topic,
            message_id=message.id,
            tag=message.tag,
            keys=key_tuple(message.keys),
            store_host=host,
            body_bytes=len(message.body),
            cost_ms=took_ms,
            kind=TracedType.DELAY if delayed else TracedType.ORDER if message.order_key else TracedType.NORMAL,
            offset_id=receipt.offset_id if receipt is not None else "",
            success=receipt is not None,
        )
        self._put(record, message)

    def consumed(self, message: Received, group: str, took_s: float, *, ok: bool) -> None:
        """Record a finished delivery."""
        took_ms = round(took_s * 1000)
        record = consumed(
            at_ms=self._clock.wall_ms() - took_ms,
            group=group,
            message_id=message.id,
            attempt=message.attempt,
            keys=key_tuple(message.keys),
            request=f"{self._rng.getrandbits(128):032X}",
            cost_ms=took_ms,
            success=ok,
        )
        self._put(record, message)

    def _put(self, record: str, message: Message) -> None:
        if len(self._held) >= HELD_MAX:
            self.dropped += 1
            return
        self._held.append((record, (message.id, *key_tuple(message.keys))))
        if len(self._held) == BATCH_MAX:
            self._due.set()

    async def run(self, send: Send) -> None:
        """Send the buffered records twice a second or when a batch is full. After `close`, send the rest and return."""
        while True:
            with anyio.move_on_after(FLUSH_S):
                await self._due.wait()
            self._due = anyio.Event()
            await self._flush(send)
            if self._closed:
                return

    def close(self) -> None:
        """Make `run` send the buffered records and return."""
        self._closed = True
        self._due.set()

    async def _flush(self, send: Send) -> None:
        """Send all buffered records. Those that cannot be sent are dropped, with a single warning."""
        while self._held:
            body, keys, count = self._take()
            message = Message(topic=self.topic, body=body, keys=keys)
            try:
                await send(message)
            except TrimqError as error:
                self.dropped += count
                if not self._logged:
                    self._logged = True
                    log.warning(
                        "cannot send message traces, dropping them", extra={"topic": self.topic, "error": error}
                    )

    def _take(self) -> tuple[bytes, list[str], int]:
        held, size, count = self._held, 0, 0
        text: list[str] = []
        keys: dict[str, None] = {}
        while held and count < BATCH_MAX and (not text or size + len(held[0][0]) <= BODY_MAX_BYTES // 4):
            record, names = held.popleft()
            text.append(record)
            keys.update(dict.fromkeys(names))
            size += len(record)
            count += 1
        return "".join(text).encode(), list(keys), count


@asynccontextmanager
async def run_tracer(tracer: Tracer, tasks: anyio.abc.TaskGroup, send: Send) -> AsyncIterator[None]:
    """Run the tracer for the duration of the block. On exit, wait up to two seconds for the remaining records.

    `tasks` is the client's task group, which outlives this block.
    """
    # Shielded, because records in flight have left the buffer and would be lost if their send were cancelled.
    scope = anyio.CancelScope(shield=True)
    ended = anyio.Event()

    async def run() -> None:
        try:
            with scope:
                await tracer.run(send)
        finally:
            ended.set()

    tasks.start_soon(run)
    try:
        yield
    finally:
        tracer.close()
        with anyio.move_on_after(LAST_S, shield=True):
            await ended.wait()
        scope.cancel()
