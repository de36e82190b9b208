"""One replica's metrics: counters that the hot path increments, and rates over 10 s, 60 s and 600 s.

Counting is an integer addition on a slotted object. Everything else (rates, the text for mqadmin's `brokerStatus`, the
page in Prometheus's text format 0.0.4) is computed on demand. Rates come from samples that the housekeeping service
takes every 10 s, so this module reads no clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from broker.histogram import Latencies
from broker.metadata.state import Deleted
from trimq.message.names import is_system_group, is_system_topic
from trimq.prometheus import Family
from trimq.wire.codes import ResponseCode

__all__ = ["LABELLED_MAX", "SAMPLE_S", "Counters", "Rates", "counted"]


SAMPLE_S = 10.0
LABELLED_MAX = 2_000
"""Maximum number of series per metric with a topic or consumer group label."""
_LABELS_MAX = 512
"""Maximum combined length of topic and consumer group. A request may contain names longer than any valid one."""
_REMARK_MAX = 512


@dataclass(slots=True)
class Counters:
    """One replica's counters since it started. `_EXPORTED` describes each of them."""

    put_messages: int = 0
    put_bytes: int = 0
    put_refused: int = 0
    get_requests_found: int = 0
    get_requests_missed: int = 0
    get_messages: int = 0
    get_bytes: int = 0
    pulls_held: int = 0
    send_backs: int = 0
    dead_letters: int = 0
    delayed_delivered: int = 0
    timers_delivered: int = 0
    timers_rolled: int = 0
    timers_recalled: int = 0
    transactions_committed: int = 0
    transactions_rolled_back: int = 0
    transactions_checked: int = 0
    transactions_given_up: int = 0
    offsets_committed: int = 0
    pop_messages: int = 0
    pop_acks: int = 0
    pop_revived: int = 0
    pops_held: int = 0
    duplicates: int = 0
    same_ids: int = 0
    forwarded_in: int = 0
    replies: int = 0
    extension_refusals: int = 0
    extension_failures: int = 0
    trimmed_messages: int = 0
    expired_messages: int = 0
    compactions: int = 0
    compaction_bytes: int = 0
    compaction_refusals: int = 0
    quarantined_messages: int = 0
    task_failures: int = 0
    read_failures: int = 0
    keys_without_account: int = 0

    last_refusal: str = ""
    """The reason for the last of `put_refused`."""
    by_topic: dict[str, dict[tuple[str, str], int]] = field(default_factory=dict)
    """Counter name → (topic, consumer group) → count."""
    forgotten: dict[str, int] = field(default_factory=dict)
    """Counter name → the sum of the series that were deleted."""
    latencies: Latencies = field(default_factory=Latencies, compare=False)

    def add(self, name: str, count: int, topic: str, group: str = "") -> None:
        """Add to a counter that is labelled by topic, or by topic and consumer group. Call once per request or run."""
        setattr(self, name, getattr(self, name) + count)
        shares, key = self.by_topic.setdefault(name, {}), (topic, group)
        if key in shares:
            shares[key] += count
        elif len(shares) < LABELLED_MAX and len(topic) + len(group) <= _LABELS_MAX:
            shares[key] = count

    def forget(self, deleted: Deleted) -> None:
        """Drop the series of deleted topics and consumer groups, which makes room for others."""
        topics, groups = deleted
        for name, shares in self.by_topic.items():
            for key in [key for key in shares if key[0] in topics or key[1] in groups]:
                self.forgotten[name] = self.forgotten.get(name, 0) + shares.pop(key)

    def refused(self, remark: str, code: int | None = None) -> None:
        if code == ResponseCode.OUT_OF_SEQUENCE:  # it has a counter of its own, and relays cause it on purpose
            return
        self.put_refused += 1
        self.last_refusal = remark[:_REMARK_MAX]

    def took(self, count: int, size: int, topic: str) -> None:
        self.add("put_messages", count, topic)
        self.add("put_bytes", size, topic)

    def gave(self, count: int, size: int, topic: str, group: str) -> None:
        self.add("get_messages", count, topic, group)
        self.add("get_bytes", size, topic, group)

    def snapshot(self) -> Counters:
        return replace(self)


class Rates:
    """Per-second rates of `Counters` fields over the last 10, 60 and 600 seconds."""

    SPANS = (1, 6, 60)
    """The three windows, in samples."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Counters]] = deque(maxlen=max(self.SPANS) + 1)

        self._day = -1
        self.this_morning = Counters()
        """The counters at the start of today, or at process start if that was later."""
        self.yesterday_morning = Counters()
        """The previous value of `this_morning`."""

    def sample(self, now: float, counters: Counters, *, day: int = 0) -> None:
        """Record the counters at monotonic time `now`, on day number `day`. Call this every `SAMPLE_S`."""
        taken = counters.snapshot()
        if day != self._day and self._day >= 0:
            self.yesterday_morning, self.this_morning = self.this_morning, taken
        self._day = day
        self._samples.append((now, taken))

    def rate(self, name: str, span: int) -> float:
        """Return the rate per second over the last `span` samples, or over fewer just after startup."""
        if len(self._samples) < 2:
            return 0.0
        now, newest = self._samples[-1]
        then, oldest = self._samples[-1 - min(span, len(self._samples) - 1)]
        if now <= then:
            return 0.0
        return float(getattr(newest, name) - getattr(oldest, name)) / (now - then)

    def lasts(self, name: str) -> bool:
        """Return whether a counter has risen in each of the last two minutes."""
        minutes = [getattr(counters, name) for _, counters in list(self._samples)[:: -self.SPANS[1]][:3]]
        return len(set(minutes)) == 3

    def tps3(self, *names: str) -> str:
        """Format the three rates as RocketMQ's tools print them: `10s 60s 600s`."""
        return " ".join(f"{sum(self.rate(name, span) for name in names):.2f}" for span in self.SPANS)


def counted(counters: Counters) -> list[Family]:
    """Return the counters for the metrics page. Names follow RocketMQ 5's where the meaning is the same."""
    exported = [(_NAMES.get(name, f"trimq_{name}_total"), name) for name in _EXPORTED]
    return [Family(shown, "counter", _EXPORTED[name], _series(counters, name)) for shown, name in (*exported, *_ALSO)]


def _series(counters: Counters, name: str) -> list[tuple[Mapping[str, str], float]]:
    """Return a counter's series. The unlabelled one holds what never had labels, so a deletion does not raise it."""
    shares = counters.by_topic.get(name, {})
    rest = getattr(counters, name) - sum(shares.values()) - counters.forgotten.get(name, 0)
    series: list[tuple[Mapping[str, str], float]] = [({}, rest)]
    for (topic, group), count in shares.items():
        labels = {"topic": topic, "is_system": str(is_system_topic(topic) or is_system_group(group)).lower()}
        series.append(({**labels, "consumer_group": group} if group else labels, count))
    return series


_ALSO: Final = (
    ("rocketmq_commit_messages_total", "transactions_committed"),
    ("rocketmq_rollback_messages_total", "transactions_rolled_back"),
    ("rocketmq_timer_dequeue_total", "timers_delivered"),
)
"""Counters that are exported under RocketMQ's name too. They keep trimq's name, which users' rules rely on."""

_NAMES: Final = {
    "put_messages": "rocketmq_messages_in_total",
    "put_bytes": "rocketmq_throughput_in_total",
    "get_messages": "rocketmq_messages_out_total",
    "get_bytes": "rocketmq_throughput_out_total",
    "dead_letters": "rocketmq_send_to_dlq_messages_total",
}

_EXPORTED: Final = {
    "put_messages": "Messages accepted from producers.",
    "put_bytes": "Bytes of messages accepted from producers.",
    "put_refused": "Sends refused before they were stored.",
    "get_requests_found": "Pulls that returned messages.",
    "get_requests_missed": "Pulls that returned no message.",
    "get_messages": "Messages delivered to consumers.",
    "get_bytes": "Bytes of messages delivered to consumers.",
    "pulls_held": "Pulls that had to wait for a message.",
    "send_backs": "Messages that consumers sent back for a retry or as dead letters.",
    "dead_letters": "Messages dead-lettered after their last attempt.",
    "delayed_delivered": "Messages delivered after a delay level.",
    "timers_delivered": "Timer messages delivered at their scheduled time.",
    "timers_rolled": "Delayed messages rewritten so that old segments can be deleted.",
    "timers_recalled": "Delayed messages that were cancelled.",
    "transactions_committed": "Transactions committed.",
    "transactions_rolled_back": "Transactions rolled back.",
    "transactions_checked": "Transaction checks sent to producers.",
    "transactions_given_up": "Half messages that their producer never committed or rolled back.",
    "offsets_committed": "Consumer offsets committed.",
    "pop_messages": "Messages popped.",
    "pop_acks": "Popped messages acknowledged.",
    "pop_revived": "Messages of unordered pops that failed or were not acknowledged in time.",
    "pops_held": "Pops that had to wait for a message.",
    "duplicates": "Resent messages that were deduplicated.",
    "same_ids": "Messages stored although a message with the same unique id was stored shortly before.",
    "forwarded_in": "Requests forwarded by other replicas.",
    "extension_refusals": "Messages and logins that an extension refused.",
    "extension_failures": "Extension calls that failed, which also refuses the request.",
    "trimmed_messages": "Messages deleted by the limits of their topic, or purged.",
    "expired_messages": "Times that a read skipped a message whose time to live had expired.",
    "compactions": "Compaction passes over a queue.",
    "compaction_bytes": "Bytes of messages that compaction kept and rewrote.",
    "compaction_refusals": "Sends rejected as busy because compaction was lagging.",
    "quarantined_messages": "Messages dead-lettered because the broker could not process them.",
    "keys_without_account": "Times that idempotency keys were unavailable, because the brokers have no account.",
    "read_failures": "Pulls and pops that failed because the local disk could not be read.",
    "task_failures": "Unexpected errors in background tasks, which are retried.",
    "replies": "Request-reply responses accepted, whether or not they reached their client.",
}
