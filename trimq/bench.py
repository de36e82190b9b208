"""Throughput, latency and catch-up benchmarks of a running cluster, through trimq's client, for `trimq bench`.

**Producing** (`measure`, `run`): throughput and send latency for one body size and one way of sending. This is a closed
loop: `window` sends are in flight at any time, and each waits for its acknowledgement. A message's latency is the time
from the call to its receipt, and all messages of a batch share the latency of its call. The first tenth of the time is
warm-up and is not counted.

**Delivery** (`latency`): end-to-end latency at a fixed rate. This is an open loop: each message is sent on schedule,
regardless of earlier ones, and its latency counts from its scheduled time. This avoids coordinated omission: a broker
stall shows in every message that was due during it, not only in the one that was in flight.

**Catching up** (`catch_up`): how fast a consumer group reads a backlog.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

import trimq
from trimq import Client, Message, Producer, Queue, Start
from trimq.admin.api import Admin, open_admin
from trimq.errors import TrimqError, first_cause

__all__ = [
    "STANDARD",
    "Figures",
    "Latency",
    "Rate",
    "Workload",
    "catch_up",
    "latency",
    "latency_group",
    "measure",
    "run",
    "temporary",
]


_WARM_UP_SHARE = 0.1

_DUE = struct.Struct(">d")
_BATCH = 32
_FILLERS = 8
_LATE_S = 5.0
"""How long the last messages may take before they count as missing."""
_CLEAN_UP_S = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """One way of sending, which is one row of the results table."""

    name: str
    body_bytes: int
    window: int
    """The number of sends in flight."""
    batch: int = 1
    """The number of messages per send."""


STANDARD: tuple[Workload, ...] = tuple(
    Workload(name=name, body_bytes=size, window=window, batch=batch)
    for size in (100, 1024)
    for name, window, batch in (
        ("one by one", 1, 1),
        ("64 in flight", 64, 1),
        ("256 in flight", 256, 1),
        ("batches of 32, 16 in flight", 16, 32),
    )
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """The throughput and latency of one workload."""

    workload: Workload
    messages: int
    seconds: float
    p50_ms: float
    p99_ms: float

    @property
    def per_second(self) -> float:
        return self.messages / self.seconds

    @property
    def mb_per_second(self) -> float:
        """The throughput of message bodies, in units of 10^6 bytes per second."""
        return self.per_second * self.workload.body_bytes / 1e6


@asynccontextmanager
async def temporary(
    namesrv: str, topics: Sequence[str], groups: Sequence[str], warn: Callable[[str], None]
) -> AsyncIterator[None]:
    """Delete those of these topics and consumer groups that the block creates, when it exits or is cancelled.

    `warn` is called with a message for each that could not be deleted.
    """
    async with open_admin(namesrv) as admin:
        old_topics, old_groups = await _names(admin)
    try:
        yield
    finally:
        left = [("group", name) for name in dict.fromkeys(groups) if name not in old_groups]
        left += [("topic", name) for name in dict.fromkeys(topics) if name not in old_topics]
        with trio.move_on_after(_CLEAN_UP_S) as scope:
            scope.shield = True
            reason = await _delete(namesrv, left) if left else ""
        for noun, name in left:
            why = "timed out" if scope.cancelled_caught else reason
            warn(f"{noun} {name} may not have been deleted ({why}): delete it with trimq {noun} delete {name}")


async def _names(admin: Admin) -> tuple[set[str], set[str]]:
    """Return the topics and consumer groups of the replica groups that are up."""
    async with admin.session.partial_results():
        topics, groups = await admin.list_topics(system=True), await admin.list_groups(system=True)
    return {each.name for each in topics}, {each.name for each in groups}


async def _delete(namesrv: str, left: list[tuple[str, str]]) -> str:
    """Delete the listed topics and groups, removing each from the list. Return the error text if one fails."""
    reason = ""
    try:
        async with open_admin(namesrv) as admin:
            topics, groups = await _names(admin)
            while left:
                noun, name = left[0]
                if noun == "group" and name in groups:
                    await admin.delete_group(name)
                elif noun == "topic" and name in topics:
                    await admin.delete_topic(name)
                del left[0]
    except* TrimqError as errors:
        reason = str(first_cause(errors))
    return reason


async def measure(client: Client, queues: Sequence[Queue], workload: Workload, seconds: float) -> Figures:
    """Run one workload for `seconds`. A client error ends the run."""
    body = bytes(workload.body_bytes)
    latencies: list[float] = []
    begin = trio.current_time()
    count_from = begin + seconds * _WARM_UP_SHARE
    end = begin + seconds

    async def worker(producer: Producer, at: int) -> None:
        turn = at
        while (called := trio.current_time()) < end:
            queue = queues[turn % len(queues)]
            turn += workload.window
            if workload.batch == 1:
                await producer.send(Message(topic=queue.topic, body=body), queue=queue)
            else:
                messages = [Message(topic=queue.topic, body=body) for _ in range(workload.batch)]
                await producer.send_batch(messages, queue=queue)
            if called >= count_from:
                latencies.append(trio.current_time() - called)

    async with client.producer("trimq-bench") as producer, trio.open_nursery() as nursery:
        for at in range(workload.window):
            nursery.start_soon(worker, producer, at)
    latencies.sort()
    return Figures(
        workload=workload,
        messages=len(latencies) * workload.batch,
        seconds=trio.current_time() - count_from,
        p50_ms=_at(latencies, 0.50),
        p99_ms=_at(latencies, 0.99),
    )


def _at(ordered: Sequence[float], share: float) -> float:
    """Return a percentile of sorted durations in seconds, as milliseconds, or NaN if there are none."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] * 1000 if ordered else float("nan")


async def run(
    namesrv: str, topic: str, queues: int, seconds: float, workloads: Sequence[Workload] = STANDARD
) -> list[Figures]:
    """Create `topic` with `queues` queues in every replica group, and run the workloads on it in turn."""
    found: list[Figures] = []
    async with trimq.connect(namesrv) as client:
        await client.admin.create_topic(topic, queues=queues)
        async with client.producer("trimq-bench") as producer:
            places = sorted(await producer.queues(topic))
        for workload in workloads:
            found.append(await measure(client, places, workload, seconds))
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """End-to-end latency in milliseconds, from a message's scheduled send time until the consumer received it."""

    rate: float
    messages: int
    missing: int
    """The number of messages that were acknowledged but not delivered in time."""
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Rate:
    """The rate at which a consumer group read a topic from its start."""

    consumers: int
    messages: int
    seconds: float
    """The time from the first message to the last."""

    @property
    def per_second(self) -> float:
        return self.messages / self.seconds if self.seconds else float("nan")


def latency_group(topic: str) -> str:
    return f"{topic}-latency"


async def latency(namesrv: str, topic: str, *, rate: float, seconds: float, body_bytes: int = 1024) -> Latency:
    """Send at `rate` messages a second and consume them in the same process. The first fifth is warm-up."""
    waits: list[float] = []
    came = 0
    count = int(rate * seconds)
    filler = bytes(max(0, body_bytes - _DUE.size))
    async with trimq.connect(namesrv) as client, trimq.connect(namesrv) as reader:
        await client.admin.create_topic(topic, queues=4)
        async with (
            reader.subscribe(topic, group=latency_group(topic), start=Start.LAST) as consumer,
            client.producer("trimq-bench") as producer,
            trio.open_nursery() as nursery,
        ):
            count_from = float("inf")
            all_here = trio.Event()

            async def consume() -> None:
                nonlocal came
                async for message in consumer:
                    async with message:
                        (due,) = _DUE.unpack_from(message.body)
                        came += due > 0
                        if due >= count_from:
                            waits.append(trio.current_time() - due)
                        if came >= count:
                            all_here.set()

            async def one(due: float) -> None:
                await producer.send(Message(topic=topic, body=_DUE.pack(due) + filler))

            nursery.start_soon(consume)
            await one(0.0)
            await trio.sleep(1)  # wait for the consumer's queue assignment
            begin = trio.current_time()
            count_from = begin + seconds * 0.2
            async with trio.open_nursery() as sends:
                for number in range(count):
                    due = begin + number / rate
                    if due > trio.current_time():
                        await trio.sleep_until(due)
                    sends.start_soon(one, due)
            with trio.move_on_after(_LATE_S):
                await all_here.wait()
            nursery.cancel_scope.cancel()
    waits.sort()
    return Latency(
        rate=rate,
        messages=len(waits),
        missing=max(0, count - came),
        p50_ms=_at(waits, 0.5),
        p99_ms=_at(waits, 0.99),
        p999_ms=_at(waits, 0.999),
        max_ms=_at(waits, 1.0),
    )


async def catch_up(
    namesrv: str, topic: str, group: str, *, messages: int, consumers: int = 1, body_bytes: int = 1024, queues: int = 4
) -> Rate:
    """Fill `topic`, which should be new, then read it with the members of a new consumer group."""
    messages -= messages % (_BATCH * _FILLERS)
    async with trimq.connect(namesrv) as client:
        await client.admin.create_topic(topic, queues=queues)
        async with client.producer("trimq-bench") as producer:
            places = sorted(await producer.queues(topic))

            async def fill(at: int) -> None:
                for number in range(messages // _BATCH // _FILLERS):
                    queue: Queue = places[(at + number) % len(places)]
                    bodies = [Message(topic=topic, body=bytes(body_bytes)) for _ in range(_BATCH)]
                    await producer.send_batch(bodies, queue=queue)

            async with trio.open_nursery() as nursery:
                for at in range(_FILLERS):
                    nursery.start_soon(fill, at)
    left = messages
    first = last = 0.0

    async def member(scope: trio.CancelScope) -> None:
        nonlocal left, first, last
        async with trimq.connect(namesrv) as own, own.subscribe(topic, group=group, start=Start.FIRST) as consumer:
            async for message in consumer:
                async with message:
                    last = trio.current_time()
                    first = first or last
                    left -= 1
                if left <= 0:
                    scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(consumers):
            nursery.start_soon(member, nursery.cancel_scope)
    return Rate(consumers=consumers, messages=messages, seconds=last - first)
