"""Admin requests that a broker relays to a consumer.

They reset its offsets (code 220), query its offsets (221) or its status (307), or have it process one message now
(309). `AdminRequests` handles them for all consumers of a client, and responds immediately except to 309. That message
goes to the consumer's handler like any other, but outside its queues and offsets, and the handler's outcome is the
response.

`ConsumerStats` collects a push consumer's statistics for `mqadmin consumerStatus`. It also feeds the message trace.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import anyio

from trimq.client.connection import Instance
from trimq.client.encoding import decode_records
from trimq.client.model import Queue, Received, Tag
from trimq.client.options import PushOptions
from trimq.client.outcomes import Ending, Outcome
from trimq.client.queue_reader import Reader
from trimq.client.read_only import ReadOnly
from trimq.client.timing import EventLoop
from trimq.errors import BadRequest, ProtocolError
from trimq.wire.body.heartbeat import MQ, SubscriptionData
from trimq.wire.body.running import (
    ConsumeDirectlyResult,
    ConsumerRunningInfo,
    ConsumeStatus,
    ProcessQueueInfo,
    queue_table_body,
    read_reset_body,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_RESPONSE, Command, encode
from trimq.wire.headers.offset import ConsumerStatusHeader, ResetClientHeader

__all__ = ["AdminRequests", "ConsumeRates", "ConsumerStats", "InspectedConsumer"]

SPAN_S: Final = 60.0
"""The window over which rates are computed."""

SAMPLE_S: Final = 5.0


class InspectedConsumer(Protocol):
    """The part of a consumer that `AdminRequests` uses."""

    group: str
    _ordered: bool

    def _reset(self, offsets: Mapping[Queue, int]) -> None:
        """Seek the assigned queues to these offsets."""
        ...

    def positions(self) -> Mapping[Queue, int]: ...

    def _running_info(self) -> ConsumerRunningInfo: ...

    def _consume(self, message: Received, respond: Callable[[Outcome, float], None]) -> bool:
        """Deliver a message ahead of all others, and pass on its outcome and its handler's time.

        Return False if the consumer is closing.
        """
        ...


class AdminRequests:
    """The handler of admin requests for all consumers of one client."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._consumers: list[InspectedConsumer] = []
        self._reports: list[tuple[str, Callable[[], ConsumerRunningInfo]]] = []
        instance.serve(RequestCode.RESET_CONSUMER_CLIENT_OFFSET, self._reset)
        instance.serve(RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT, self._positions)
        instance.serve(RequestCode.GET_CONSUMER_RUNNING_INFO, self._running_info)
        instance.serve(RequestCode.CONSUME_MESSAGE_DIRECTLY, self._consume)

    def add(self, consumer: InspectedConsumer) -> Callable[[], None]:
        """Register a consumer, and return a function that unregisters it."""
        self._consumers.append(consumer)
        return lambda: self._consumers.remove(consumer)

    def add_report(self, group: str, report: Callable[[], ConsumerRunningInfo]) -> Callable[[], None]:
        """Like `add`, for a pop consumer, which has no offsets and only reports its status (307)."""
        self._reports.append((group, report))
        return lambda: self._reports.remove((group, report))

    def of(self, group: str) -> list[InspectedConsumer]:
        """Return this client's consumers in a group."""
        return [consumer for consumer in self._consumers if consumer.group == group]

    def _reset(self, addr: str, command: Command) -> Command | None:
        header = ResetClientHeader.from_ext(command.ext)
        offsets = {Queue(mq.topic, mq.brokerName, mq.queueId): at for mq, at in read_reset_body(command.body).items()}
        for consumer in self.of(header.group):
            consumer._reset(offsets)
        return None if command.is_oneway else _respond(command)

    def _positions(self, addr: str, command: Command) -> Command:
        header = ConsumerStatusHeader.from_ext(command.ext)
        consumers = self.of(header.group)
        if not consumers:
            return _respond(command, ResponseCode.SYSTEM_ERROR, f"this client has no consumer of group {header.group}")
        table = {
            MQ(brokerName=queue.group, queueId=queue.id, topic=queue.topic): offset
            for consumer in consumers
            for queue, offset in consumer.positions().items()
            if header.topic in ("", queue.topic)
        }
        return _respond(command, body=queue_table_body(table))

    def _running_info(self, addr: str, command: Command) -> Command:
        group = command.ext.get("consumerGroup", "")
        for consumer in self.of(group):
            return _respond(command, body=consumer._running_info().to_json())
        for name, report in self._reports:
            if name == group:
                return _respond(command, body=report().to_json())
        return _respond(command, ResponseCode.SYSTEM_ERROR, f"this client has no consumer of group {group}")

    def _consume(self, addr: str, command: Command) -> Command | None:
        group = command.ext.get("consumerGroup", "")
        consumers = self.of(group)
        if not consumers and any(name == group for name, _ in self._reports):
            text = f"consumer group {group} pops its messages: run one with trimq job retry --again"
            return _respond(command, ResponseCode.SYSTEM_ERROR, text)
        if not consumers:
            return _respond(command, ResponseCode.SYSTEM_ERROR, f"this client has no consumer of group {group}")
        queue = Queue(command.ext.get("topic", ""), command.ext.get("brokerName", ""), 0)
        try:
            (message,) = decode_records(command.body, queue, Tag(), ReadOnly())
        except (ProtocolError, BadRequest, ValueError) as error:
            return _respond(command, ResponseCode.SYSTEM_ERROR, f"cannot decode the message: {error}")
        if not consumers[0]._consume(message, partial(self._report_outcome, addr, command, consumers[0]._ordered)):
            return _respond(command, ResponseCode.SYSTEM_ERROR, f"the consumer of group {group} is closing")
        return None

    def _report_outcome(self, addr: str, command: Command, ordered: bool, outcome: Outcome, took_s: float) -> None:
        remarks = {
            Ending.RETRY: "the handler failed or requested a retry",
            Ending.RELEASE: "the handler suspended the message",
            Ending.DEAD: f"the handler would dead-letter the message: {outcome.cause.reason}",
        }
        result = ConsumeDirectlyResult(
            consumeResult="CR_SUCCESS" if outcome.ending is Ending.DONE else "CR_LATER",
            order=ordered,
            remark=remarks.get(outcome.ending),
            spentTimeMills=round(took_s * 1000),
        )
        if (link := self._instance.links.open(addr)) is not None:
            link.channel.send(encode(_respond(command, body=result.to_json())))


def _respond(command: Command, code: int = ResponseCode.SUCCESS, remark: str = "", *, body: bytes = b"") -> Command:
    return Command(code=code, opaque=command.opaque, flag=FLAG_RESPONSE, remark=remark, body=body)


@dataclass(slots=True)
class _Counts:
    ok: int = 0
    failed: int = 0
    busy_s: float = 0.0
    pulls: int = 0
    pull_s: float = 0.0
    pulled: int = 0

    def copy(self) -> _Counts:
        return _Counts(self.ok, self.failed, self.busy_s, self.pulls, self.pull_s, self.pulled)


class ConsumeRates:
    """Per-topic counters for the last minute. Times are on the event loop's clock."""

    def __init__(self) -> None:
        self._counts: dict[str, _Counts] = {}
        self._samples: deque[tuple[float, dict[str, _Counts]]] = deque()

    def pulled(self, topic: str, messages: int, took_s: float, now: float) -> None:
        """Count one pull response."""
        counts = self._at(topic, now)
        counts.pulls += 1
        counts.pull_s += took_s
        counts.pulled += messages

    def handled(self, topic: str, took_s: float, now: float, *, ok: bool) -> None:
        """Count one finished handler call."""
        counts = self._at(topic, now)
        counts.busy_s += took_s
        if ok:
            counts.ok += 1
        else:
            counts.failed += 1

    def _at(self, topic: str, now: float) -> _Counts:
        samples = self._samples
        if not samples or now - samples[-1][0] >= SAMPLE_S:
            samples.append((now, {name: counts.copy() for name, counts in self._counts.items()}))
            while len(samples) > 1 and now - samples[0][0] > SPAN_S:
                samples.popleft()
        if topic not in self._counts:
            self._counts[topic] = _Counts()
        return self._counts[topic]

    def statuses(self, now: float) -> dict[str, ConsumeStatus]:
        """Return each topic's rates since the oldest retained sample, which is about a minute old at most."""
        if not self._samples:
            return {}
        since, then = self._samples[0]
        span = max(now - since, 1.0)
        return {topic: _status(counts, then.get(topic, _Counts()), span) for topic, counts in self._counts.items()}


def _status(counts: _Counts, then: _Counts, span: float) -> ConsumeStatus:
    done = counts.ok + counts.failed - then.ok - then.failed
    pulls = counts.pulls - then.pulls
    return ConsumeStatus(
        consumeOKTPS=(counts.ok - then.ok) / span,
        consumeFailedTPS=(counts.failed - then.failed) / span,
        consumeFailedMsgs=counts.failed - then.failed,
        consumeRT=1000 * (counts.busy_s - then.busy_s) / done if done else 0.0,
        pullTPS=(counts.pulled - then.pulled) / span,
        pullRT=1000 * (counts.pull_s - then.pull_s) / pulls if pulls else 0.0,
    )


class ConsumerStats:
    """The statistics of a push consumer, updated for each pull and each message block."""

    def __init__(self, instance: Instance, options: PushOptions, readers: Mapping[Queue, Reader]) -> None:
        self._instance = instance
        self._group = options.group
        self._readers = readers
        self._ordered = options.in_queue_order
        self._rates = ConsumeRates()
        self._now = EventLoop().now
        self._last_consumed: dict[Queue, int] = {}

    def pulled(self, reader: Reader, count: int) -> None:
        """Record a pull that returned `count` messages."""
        self._rates.pulled(reader.queue.topic, count, reader.last_pull_s, anyio.current_time())

    def handled(self, message: Received, began: float, *, ok: bool) -> None:
        """Record the outcome of a handler that started at this time."""
        now = self._now()
        self._rates.handled(message.topic, now - began, now, ok=ok)
        self._last_consumed[message.queue] = self._instance.clock.wall_ms()
        if self._instance.tracer is not None:
            self._instance.tracer.consumed(message, self._group, now - began, ok=ok)

    def info(self, subscriptions: list[SubscriptionData], since_ms: int) -> ConsumerRunningInfo:
        """Return the report that `mqadmin consumerStatus` shows."""
        now_ms = self._instance.clock.wall_ms()
        return ConsumerRunningInfo(
            properties={
                "PROP_NAMESERVER_ADDR": ";".join(self._instance.namesrv.addresses),
                "PROP_CONSUME_TYPE": "CONSUME_PASSIVELY",
                "PROP_CONSUMEORDERLY": str(self._ordered).lower(),
                "PROP_CLIENT_VERSION": "V5_3_3",
                "PROP_THREADPOOL_CORE_SIZE": "0",
                "PROP_CONSUMER_START_TIMESTAMP": str(since_ms),
                "clockMs": str(now_ms),
            },
            subscriptions=list(subscriptions),
            queues={
                MQ(brokerName=queue.group, queueId=queue.id, topic=queue.topic): ProcessQueueInfo(
                    cachedMsgCount=len(reader.process),
                    cachedMsgMinOffset=reader.process.commit_offset,
                    cachedMsgMaxOffset=max(reader.process.next_offset - 1, 0),
                    cachedMsgSizeInMiB=reader.process.bytes_held >> 20,
                    commitOffset=reader.process.commit_offset,
                    locked=self._ordered,
                    lastLockTimestamp=now_ms if self._ordered else 0,
                    lastPullTimestamp=reader.last_pull_ms,
                    lastConsumeTimestamp=self._last_consumed.get(queue, 0),
                )
                for queue, reader in self._readers.items()
            },
            statuses=self._rates.statuses(anyio.current_time()),
        )
