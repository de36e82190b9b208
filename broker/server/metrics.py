"""Metrics of one replica: counters that the hot path bumps, and rates over 10 s, 60 s and 600 s.

Counting is an integer addition on a slotted object; everything else (rates, text for mqadmin's `brokerStatus`, the page
for Prometheus in its format 0.0.4) is made when somebody asks. Rates come from samples taken every 10 s by the
housekeeping service, so nothing here reads a clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from broker.histogram import Histogram, Latencies
from trimq.message.names import is_system_group, is_system_topic

__all__ = ["LABELLED_MAX", "SAMPLE_S", "Counters", "Family", "Rates", "counted", "gauge", "histogram", "text_lines"]


SAMPLE_S = 10.0
LABELLED_MAX = 2_000
"""Series of one name that have a topic or a consumer group."""
_LABELS_MAX = 512
"""Characters of both names; a request may bring longer ones than can exist."""
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


@dataclass(slots=True)
class Counters:
    """What one replica has done since it started; `_EXPORTED` says what each of them counts."""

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

    by_topic: dict[str, dict[tuple[str, str], int]] = field(default_factory=dict)
    """Counter → (topic, consumer group) → its share."""
    latencies: Latencies = field(default_factory=Latencies, compare=False)

    def add(self, name: str, count: int, topic: str, group: str = "") -> None:
        """Count what RocketMQ tells by topic, or by topic and consumer group. Once per request or run."""
        setattr(self, name, getattr(self, name) + count)
        shares, key = self.by_topic.setdefault(name, {}), (topic, group)
        if key in shares:
            shares[key] += count
        elif len(shares) < LABELLED_MAX and len(topic) + len(group) <= _LABELS_MAX:
            shares[key] = count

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
    """In samples."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Counters]] = deque(maxlen=max(self.SPANS) + 1)

        self._day = -1
        self.this_morning = Counters()
        """The counters when this day began, or at the start of the process if that was later ..."""
        self.yesterday_morning = Counters()
        """... and the same of the day before."""

    def sample(self, now: float, counters: Counters, *, day: int = 0) -> None:
        """Remember the counters at monotonic time `now`, on day number `day`; call it every `SAMPLE_S`."""
        taken = counters.snapshot()
        if day != self._day and self._day >= 0:
            self.yesterday_morning, self.this_morning = self.this_morning, taken
        self._day = day
        self._samples.append((now, taken))

    def rate(self, name: str, span: int) -> float:
        """Per second, over the newest `span` samples (fewer right after the start)."""
        if len(self._samples) < 2:
            return 0.0
        now, newest = self._samples[-1]
        then, oldest = self._samples[-1 - min(span, len(self._samples) - 1)]
        if now <= then:
            return 0.0
        return float(getattr(newest, name) - getattr(oldest, name)) / (now - then)

    def tps3(self, *names: str) -> str:
        """Three rates, as RocketMQ's tools print them: `10s 60s 600s`."""
        return " ".join(f"{sum(self.rate(name, span) for name in names):.2f}" for span in self.SPANS)


def counted(counters: Counters) -> list[Family]:
    """The counters for the metrics page. Names follow RocketMQ 5's where the meaning is the same."""
    exported = [(_NAMES.get(name, f"trimq_{name}_total"), name) for name in _EXPORTED]
    return [Family(shown, "counter", _EXPORTED[name], _series(counters, name)) for shown, name in (*exported, *_ALSO)]


def _series(counters: Counters, name: str) -> list[tuple[Mapping[str, str], float]]:
    """The one without labels has what the others do not, so their sum is the counter."""
    shares = counters.by_topic.get(name, {})
    series: list[tuple[Mapping[str, str], float]] = [({}, getattr(counters, name) - sum(shares.values()))]
    for (topic, group), count in shares.items():
        labels = {"topic": topic, "is_system": str(is_system_topic(topic) or is_system_group(group)).lower()}
        series.append(({**labels, "consumer_group": group} if group else labels, count))
    return series


_ALSO: Final = (
    ("rocketmq_commit_messages_total", "transactions_committed"),
    ("rocketmq_rollback_messages_total", "transactions_rolled_back"),
    ("rocketmq_timer_dequeue_total", "timers_delivered"),
)
"""RocketMQ's names for counters that users' rules know by ours."""

_NAMES: Final = {
    "put_messages": "rocketmq_messages_in_total",
    "put_bytes": "rocketmq_throughput_in_total",
    "get_messages": "rocketmq_messages_out_total",
    "get_bytes": "rocketmq_throughput_out_total",
    "dead_letters": "rocketmq_send_to_dlq_messages_total",
}

_EXPORTED: Final = {
    "put_messages": "Messages taken.",
    "put_bytes": "Bytes of messages taken.",
    "put_refused": "Sends refused before they were stored.",
    "get_requests_found": "Pulls answered with messages.",
    "get_requests_missed": "Pulls answered without a message.",
    "get_messages": "Messages given to consumers.",
    "get_bytes": "Bytes of messages given to consumers.",
    "pulls_held": "Pulls that had to wait for a message.",
    "send_backs": "Messages that consumers gave back for another attempt.",
    "dead_letters": "Messages given up after their last attempt.",
    "delayed_delivered": "Messages delivered after a delay level.",
    "timers_delivered": "Messages delivered at a time of their own.",
    "timers_rolled": "Waiting messages written anew so that old segments can go.",
    "timers_recalled": "Waiting messages that were cancelled.",
    "transactions_committed": "Transactions committed.",
    "transactions_rolled_back": "Transactions rolled back.",
    "transactions_checked": "Questions to producers about undecided transactions.",
    "transactions_given_up": "Half messages whose producer never decided.",
    "offsets_committed": "Consumer offsets committed.",
    "pop_messages": "Messages popped.",
    "pop_acks": "Popped messages acknowledged.",
    "pop_revived": "Popped messages that came back because nobody acknowledged them in time.",
    "pops_held": "Pops that had to wait for a message.",
    "duplicates": "Messages sent again and not stored again.",
    "same_ids": "Messages stored although one with their unique id was stored shortly before.",
    "forwarded_in": "Requests served for other replicas, whose clients had asked there.",
    "extension_refusals": "Messages and logins that an extension refused.",
    "extension_failures": "Calls of an extension that failed, which refuses too.",
    "trimmed_messages": "Messages deleted by the limits of their topic, or purged.",
    "expired_messages": "Times that a read passed over a message whose time to live was over.",
    "compactions": "Passes over a queue of a compacted topic.",
    "compaction_bytes": "Bytes of messages that these passes kept, and wrote anew.",
    "compaction_refusals": "Sends that were answered as busy because compaction was behind.",
    "quarantined_messages": "Messages that the broker could not process and made dead letters.",
    "task_failures": "Unexpected errors in background tasks, which are retried.",
    "replies": "Replies to requests that were taken, whether they reached their client or not.",
}


class Family(NamedTuple):
    """All series of one name."""

    name: str
    kind: str
    """gauge, counter or histogram."""
    help: str
    samples: Sequence[tuple[Mapping[str, str], float]]
    """Labels beside those that all series have, and the value; of a histogram the series are told apart by `_PART`."""


def gauge(name: str, help: str, value: float) -> Family:
    """A single value of the moment."""
    return Family(name, "gauge", help, [({}, value)])


_PART: Final = "\0"
"""In the place of a label: what a histogram's series adds to the name."""


def histogram(name: str, help: str, found: Histogram | Iterable[tuple[Mapping[str, str], Histogram]]) -> Family:
    """One histogram, or several with their labels."""
    samples: list[tuple[Mapping[str, str], float]] = []
    for labels, each in [({}, found)] if isinstance(found, Histogram) else found:
        total = 0
        for bound, count in zip((*map(str, each.bounds), "+Inf"), each.counts, strict=True):
            total += count
            samples.append(({**labels, _PART: "_bucket", "le": bound}, total))
        samples += ({**labels, _PART: "_sum"}, each.sum), ({**labels, _PART: "_count"}, total)
    return Family(name, "histogram", help, samples)


def text_lines(labels: Mapping[str, str], families: Iterable[Family]) -> Iterator[str]:
    """The page, line by line. `labels` are those of all series."""
    common = _text(labels)
    for family in families:
        yield f"# HELP {family.name} {family.help}\n# TYPE {family.name} {family.kind}\n"
        for own, value in family.samples:
            both = ",".join(filter(None, (common, _text(own))))
            yield f"{family.name}{own.get(_PART, '')}{{{both}}} {_number(value)}\n"


def _text(labels: Mapping[str, str]) -> str:
    return ",".join(f'{name}="{value.translate(_ESCAPES)}"' for name, value in sorted(labels.items()) if name != _PART)


def _number(value: float) -> str:
    return str(int(value)) if isinstance(value, int) or value.is_integer() else repr(value)
