"""The workload of a drill (producers, probers, consumers and a final read), and the history that it records.

**Sends** have three outcomes: OK (acknowledged), FAILED (definitely not stored) and UNKNOWN (stored once or not at
all). Treating UNKNOWN as FAILED would report false phantoms, and treating it as OK would report false losses. Each body
contains the producer, a sequence number and a checksum, so it can be verified without any help from the broker.

**Producers** are idempotent and send at a fixed rate, in an open loop: a message is sent when it is due, even if
earlier ones are unacknowledged. A stall therefore shows the latency that users would see. Each producer has its own
sequence, and each message goes to a fixed queue, so that ordering can be checked.

**Probers**, one per replica group, send a message every 5 ms and record when it is acknowledged. Only probes that
*started* after the fault count towards the failover time, because the victim may have acknowledged earlier ones.

**Consumers.** Three push consumers share one consumer group. Three more consumer groups only commit: they repeatedly
commit the end of every queue. So offsets advance in four groups while leaders change. The committed offsets are polled
with one request at a time per consumer group and queue, which orders the responses.

**The final read** reads every queue from offset 0 to its end, from every node.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import Enum
from struct import Struct

import trio

from trimq import Client, Message, Producer, PullConsumer, Queue, Received, Start
from trimq.client.model import SendStatus
from trimq.errors import NotStored, TrimqError
from trimq.testing.local_cluster import LocalCluster

BODY_BYTES = 1024
_HEAD = Struct(">4sIQI")
_MAGIC = b"DRIL"

PRODUCERS = 8
PROBE_EVERY_S = 0.005
_TICK_S = 0.01
_PER_TICK_MAX = 25
"""Without a limit, a process that has fallen behind would start more sends in each tick, and fall further behind."""
SEND_DEADLINE_S = 30.0
"""Set as the client's default timeout, because a cancel scope per message would cost more than the send."""

_PER_READ = 256
_QUEUE_DEADLINE_S = 60.0
_NO_PROGRESS_S = 60.0
"""Timeout between reads, not for a whole queue, which can take minutes on a busy machine."""

CONSUMERS = 3
COMMITTING_GROUPS = 3
READERS_GROUP = "drill-readers"
_ERRORS_KEPT = 5
_POLL_INTERVAL_S = 0.25
_RESPONSE_TIMEOUT_S = 10.0


class SendOutcome(Enum):
    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Value:
    """The identity of a message, unique within a drill."""

    producer: int
    sequence: int


@dataclass(frozen=True, slots=True)
class QueueId:
    """A queue, including its replica group."""

    topic: str
    group: str
    queue: int


@dataclass(frozen=True, slots=True)
class ReadBack:
    """A record returned by the final read."""

    offset: int
    value: Value | None
    """None if the body is corrupt or was not sent by the drill."""


def make_body(value: Value, size: int = BODY_BYTES) -> bytes:
    """Return a body of `size` bytes that encodes `value`."""
    filler = bytes(size - _HEAD.size)
    crc = zlib.crc32(b"%d/%d" % (value.producer, value.sequence))
    return _HEAD.pack(_MAGIC, value.producer, value.sequence, crc) + filler


def read_body(body: bytes) -> Value | None:
    """Return the value encoded in `body`, or None if the body is invalid."""
    if len(body) < _HEAD.size:
        return None
    magic, producer, sequence, crc = _HEAD.unpack_from(body)
    if magic != _MAGIC or crc != zlib.crc32(b"%d/%d" % (producer, sequence)) or any(body[_HEAD.size :]):
        return None
    return Value(producer, sequence)


@dataclass(slots=True)
class DrillHistory:
    """Everything that the clients observed during a drill."""

    sends: dict[Value, tuple[QueueId, SendOutcome]] = field(default_factory=dict)
    """Target and outcome of every send. The outcome is UNKNOWN until the send completes."""
    reads: dict[tuple[str, QueueId], list[ReadBack]] = field(default_factory=lambda: defaultdict(list))
    """(node, queue) -> all records of the queue, from offset 0."""
    reported_offsets: dict[tuple[str, QueueId], list[int]] = field(default_factory=lambda: defaultdict(list))
    """(consumer group, queue) -> the committed offsets that the cluster reported, in response order."""
    deliveries: dict[Value, int] = field(default_factory=dict)
    """Number of times each value was delivered to a consumer."""
    slowest_send_s: float = 0.0
    unsent: int = 0
    """Number of messages that were due, but had not been started when the load ended."""
    client_errors: int = 0
    short: int = 0
    """Number of sends that a master stored without the required slaves."""
    acked_at: dict[Value, float] = field(default_factory=dict)
    """The time of each acknowledgement (`trio.current_time()`)."""
    faults_at: list[float] = field(default_factory=list)
    """The time at which each round's fault was injected."""
    first_errors: list[str] = field(default_factory=list)

    def note_error(self, call: str, error: TrimqError) -> None:
        """Count a failed call, and keep the messages of the first few."""
        self.client_errors += 1
        if len(self.first_errors) < _ERRORS_KEPT:
            self.first_errors.append(f"{call}: {error}")

    def begin(self, value: Value, queue: QueueId) -> None:
        self.sends[value] = (queue, SendOutcome.UNKNOWN)

    def end(self, value: Value, outcome: SendOutcome, at: float = 0.0) -> None:
        self.sends[value] = (self.sends[value][0], outcome)
        if outcome is SendOutcome.OK:
            self.acked_at[value] = at

    def delivered(self, value: Value) -> None:
        self.deliveries[value] = self.deliveries.get(value, 0) + 1

    def queues(self) -> Iterator[QueueId]:
        """Yield each queue that was read back, once."""
        yield from dict.fromkeys(queue for _, queue in self.reads)


@dataclass(slots=True)
class DrillProducer:
    """A producer that sends numbered messages to its queues, round-robin."""

    number: int
    producer: Producer
    queues: Sequence[Queue]
    history: DrillHistory
    body_bytes: int = BODY_BYTES
    in_flight: int = 0
    next_sequence: int = 0
    _begun: trio.Event = field(default_factory=trio.Event)

    async def busy(self) -> None:
        """Wait until a send is in flight."""
        if not self.in_flight:
            self._begun = trio.Event()
            await self._begun.wait()

    async def send_one(self) -> float | None:
        """Send the next value. Return the time of its acknowledgement, or None if it was not acknowledged."""
        value = Value(self.number, self.next_sequence)
        queue = self.queues[self.next_sequence % len(self.queues)]
        self.next_sequence += 1
        target = QueueId(queue.topic, queue.group, queue.id)
        self.history.begin(value, target)
        self.in_flight += 1
        self._begun.set()
        message = Message(topic=queue.topic, body=make_body(value, self.body_bytes))
        begun = trio.current_time()
        try:
            receipt = await self.producer.send(message, queue=queue)
        except NotStored as error:
            self.history.note_error("send", error)
            self.history.end(value, SendOutcome.FAILED)
        except TrimqError as error:
            self.history.note_error("send", error)
        else:
            if receipt.status is SendStatus.OK:
                self.history.end(value, SendOutcome.OK, trio.current_time())
                return trio.current_time()
            self.history.short += 1  # stored on too few replicas to count as acknowledged
        finally:
            self.in_flight -= 1
            self.history.slowest_send_s = max(self.history.slowest_send_s, trio.current_time() - begun)
        return None


async def run_sender(sender: DrillProducer, rate: float, stop: trio.Event) -> None:
    """Send up to `rate` messages per second until `stop` is set, then wait for the sends in flight."""
    begun = trio.current_time()
    sent = due = 0
    async with trio.open_nursery() as nursery:
        while not stop.is_set():
            due = int((trio.current_time() - begun) * rate)
            for _ in range(min(due - sent, _PER_TICK_MAX)):
                # Tasks that become runnable together start in any order, so the sequence number is assigned inside the
                # task, just before the message enters the producer.
                nursery.start_soon(sender.send_one)
                sent += 1
            await trio.sleep(_TICK_S)
        sender.history.unsent += due - sent


@dataclass(slots=True)
class Prober:
    """Measures the availability of one replica group, as a client sees it."""

    sender: DrillProducer
    waiting_since: float = 0.0
    recovered_at: float | None = None
    recovered: trio.Event = field(default_factory=trio.Event)
    longest_s: float = 0.0
    """The longest gap between acknowledgements since `watch` was called."""
    _last_ok: float = 0.0

    def watch(self, since: float) -> None:
        """Start watching for the first acknowledgement of a probe sent after `since`."""
        self.waiting_since, self.recovered_at, self.recovered = since, None, trio.Event()
        self.longest_s, self._last_ok = 0.0, since

    async def probe(self) -> None:
        begun = trio.current_time()
        responded = await self.sender.send_one()
        if responded is not None:
            self.longest_s = max(self.longest_s, responded - self._last_ok)
            self._last_ok = responded
        if responded is not None and self.recovered_at is None and begun > self.waiting_since > 0:
            self.recovered_at = responded
            self.recovered.set()

    async def run(self, stop: trio.Event) -> None:
        """Send a probe every 5 ms until `stop` is set. Each has its own task, so a slow probe delays no other."""
        async with trio.open_nursery() as nursery:
            next_at = trio.current_time()
            while not stop.is_set():
                nursery.start_soon(self.probe)
                next_at = max(next_at + PROBE_EVERY_S, trio.current_time() - PROBE_EVERY_S)
                await trio.sleep_until(next_at)


async def warm_up(client: Client, topic: str, groups: Sequence[str], queues: int, *, lite: bool = False) -> list[Queue]:
    """Create the drill's topic in every replica group, and return its queues once all are in the route."""
    await client.admin.create_topic(topic, queues=queues, groups=list(groups), lite=lite)
    while True:
        route = await client.admin.route(topic)
        found = list(route.write_queues)
        if {queue.group for queue in found} == set(groups):
            return found
        await trio.sleep(0.05)


async def read_everything(
    client: Client,
    cluster: LocalCluster,
    queues: Sequence[Queue],
    history: DrillHistory,
    nodes: Sequence[str] | None = None,
) -> None:
    """Fill `history.reads` by reading every queue from each of `nodes` (default: all nodes).

    If a node makes no progress on a queue for a minute, the unread messages count as lost.
    """
    async with client.pull() as consumer:
        ends: dict[Queue, int] = {}
        for queue in queues:
            with trio.fail_after(_QUEUE_DEADLINE_S):
                _, ends[queue] = await consumer.bounds(queue)

        async def through(node: str) -> None:
            for queue in queues:
                found = history.reads[node, QueueId(queue.topic, queue.group, queue.id)]
                address = cluster.client_address(node, queue.group)
                offset = 0
                with trio.move_on_after(_NO_PROGRESS_S) as patience:
                    while offset < ends[queue]:
                        try:
                            batch = await consumer.read(queue, offset, max=_PER_READ, wait=0.5, replica=address)
                        except TrimqError:
                            await trio.sleep(0.1)
                            continue
                        found += (ReadBack(message.offset, read_body(message.body)) for message in batch.messages)
                        if batch.next_offset > offset:
                            patience.deadline = trio.current_time() + _NO_PROGRESS_S
                        offset = batch.next_offset

        async with trio.open_nursery() as nursery:
            for node in cluster.nodes if nodes is None else nodes:
                nursery.start_soon(through, node)


async def run_consumer(
    client: Client, topic: str, history: DrillHistory, *, task_status: trio.TaskStatus[None]
) -> None:
    """Run one push consumer of `READERS_GROUP` until cancelled."""

    async def note(message: Received) -> None:
        value = read_body(message.body)
        if value is not None:
            history.delivered(value)

    async with client.subscribe(topic, group=READERS_GROUP, start=Start.FIRST) as consumer:
        task_status.started()
        await consumer.run(note)


async def watch_offsets(
    client: Client,
    queues: Sequence[Queue],
    history: DrillHistory,
    stop: trio.Event,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Poll the committed offsets of every consumer group until `stop` is set, and advance those that only commit.

    However slow the machine is, every offset is read before this reports its start, and again after `stop`.
    """

    async def poll(consumer: PullConsumer, group: str) -> None:
        for queue in queues:
            with trio.move_on_after(_RESPONSE_TIMEOUT_S):
                await _invoke(consumer, group, queue, history, moves=group != READERS_GROUP)

    async def keep_polling(consumer: PullConsumer, group: str) -> None:
        while not stop.is_set():
            await trio.sleep(_POLL_INTERVAL_S)
            await poll(consumer, group)
        await poll(consumer, group)

    groups = [READERS_GROUP, *(f"drill-committer-{n}" for n in range(COMMITTING_GROUPS))]
    async with AsyncExitStack() as stack:
        consumers = {group: await stack.enter_async_context(client.pull(group)) for group in groups}
        async with trio.open_nursery() as nursery:
            for group, consumer in consumers.items():
                nursery.start_soon(poll, consumer, group)
        task_status.started()
        async with trio.open_nursery() as nursery:
            for group, consumer in consumers.items():
                nursery.start_soon(keep_polling, consumer, group)


async def _invoke(consumer: PullConsumer, group: str, queue: Queue, history: DrillHistory, *, moves: bool) -> None:
    """Record a queue's committed offset, first committing its end if `moves`. Errors are counted, but are not
    violations.
    """
    try:
        if moves:
            _, end = await consumer.bounds(queue)
            await consumer.commit({queue: end})
        reported = await consumer.committed(queue)
    except TrimqError as error:
        history.note_error(f"offset of {queue}", error)
        return
    if reported is not None:
        history.reported_offsets[group, QueueId(queue.topic, queue.group, queue.id)].append(reported)
