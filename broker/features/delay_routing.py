"""Routing of delayed messages: chooses delay level or timer from a message's DELAY and TIMER_* properties.

One rule (`DelayRouter`) for everything that becomes visible: sends, committed transactions. A message that has to wait
is stored in a topic of the broker's and remembers its real one.

**The timing wheel** (`Wheel`) is 512 queues of the timer topic, a slot of five minutes each, so it turns once in 42
hours and 40 minutes. A message that is due within `roll_ms` goes straight into the queue of its slot. One that is due
later goes into queue 0, the *far* queue, which is in order of arrival: what has been there for `roll_ms` is taken out
and placed again. So a message that waits for three years is appended anew every 36 hours, the log never has to be kept
longer than that for it, and memory holds 20 bytes for each message of the slot that is current, and nothing for all
others.

RocketMQ's wheel (TimerMessageStore) is a file of slots with linked lists through a second log, rolled every two days.
Here the queue index that every topic has anyway is the wheel: an index unit of the timer topic carries the due time
where others carry the tag.

**Encoding**: what a timed message looks like when it is stored, moved on, delivered. Wheel and encoding are pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from broker.features.delay import delayed, put_aside, real_message
from broker.features.feature import Feature, ReplicaContext
from broker.log.requests import PutMessage, Refused
from broker.queues.copies import copy_of
from trimq.message import properties
from trimq.message.record import Record
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.transaction import make_handle

__all__ = [
    "FAR_QUEUE",
    "ROLL_MS",
    "SLOTS",
    "SLOT_MS",
    "TIMER_QUEUES",
    "TIMER_TOPIC",
    "DelayRouter",
    "Wheel",
    "delay_level",
    "due_of",
    "real_timed",
    "slot_of",
    "time",
    "wanted_due",
]


TIMER_TOPIC: Final = "rmq_sys_wheel_timer"
FAR_QUEUE: Final = 0
SLOTS: Final = 512
SLOT_MS: Final = 300_000
TIMER_QUEUES: Final = 1 + SLOTS
ROLL_MS: Final = 36 * 3_600_000


_NUMBER = re.compile(r"-?[0-9]{1,18}")
_UNITS = {
    "TIMER_DELAY_SEC": "seconds",
    "TIMER_DELAY_MS": "milliseconds",
    "TIMER_DELIVER_MS": "milliseconds since 1970",
    "__STARTDELIVERTIME": "milliseconds since 1970",
}


def slot_of(due_ms: int) -> int:
    """The number of the slot since 1970 that a time belongs to."""
    return due_ms // SLOT_MS


@dataclass(frozen=True, slots=True)
class Wheel:
    """Where timed messages go. `roll_ms` belongs to the group's log: it must not change while messages wait."""

    roll_ms: int = ROLL_MS

    def __post_init__(self) -> None:
        # Two slots of distance keep the one that is being read apart from the one that comes round again.
        assert 0 < self.roll_ms <= (SLOTS - 2) * SLOT_MS, self.roll_ms

    def queue_for(self, due_ms: int, now_ms: int) -> int:
        """The queue of the timer topic for a message that is due after `now_ms`."""
        if due_ms - now_ms > self.roll_ms:
            return FAR_QUEUE
        return 1 + slot_of(due_ms) % SLOTS


def wanted_due(found: Mapping[str, str], now_ms: int) -> int | None:
    """The delivery time that the message's properties ask for; None when they do not. Raises `Refused`."""
    for key in properties.TIMER_KEYS:
        text = found.get(key)
        if text is None:
            continue
        if not _NUMBER.fullmatch(text):  # a negative one lies in the past: due at once
            raise Refused(ResponseCode.MESSAGE_ILLEGAL, f"{key}={text[:40]!r} is no number of {_UNITS[key]}")
        value = int(text)
        if key == "TIMER_DELAY_SEC":
            return now_ms + value * 1000
        return now_ms + value if key == "TIMER_DELAY_MS" else value
    return None


def time(message: PutMessage, due_ms: int, now_ms: int, wheel: Wheel, queue: int) -> None:
    """Turn `message` into one that waits for `due_ms` and then goes to `queue`. Raises `Refused`."""
    message.properties = properties.updated(message.properties, {b"TIMER_OUT_MS": b"%d" % due_ms})
    put_aside(message, queue, TIMER_TOPIC, wheel.queue_for(due_ms, now_ms))


def due_of(record: Record) -> int:
    """When a stored timed message is due."""
    text = properties.get(record.properties, b"TIMER_OUT_MS")
    return int(text) if text is not None and text.isdigit() else 0


def real_timed(record: Record, now_ms: int) -> PutMessage | None:
    """The message that a timed one becomes in its real topic. None: it names none."""
    message = real_message(record)
    if message is not None:
        message.properties = properties.annotated(message.properties, {b"TIMER_DEQUEUE_MS": b"%d" % now_ms})
    return message


def rolled(record: Record, now_ms: int, wheel: Wheel) -> PutMessage:
    """The same message placed anew: in its slot when that is near, else in the far queue once more."""
    message = copy_of(record)
    text = properties.get(record.properties, b"TIMER_ROLL_TIMES")
    times = int(text) + 1 if text is not None and text.isdigit() else 1
    message.properties = properties.annotated(record.properties, {b"TIMER_ROLL_TIMES": b"%d" % times})
    message.queue_id = wheel.queue_for(due_of(record), now_ms)
    return message


class DelayRouter(Feature):
    """Decides for one replica group, while this replica leads it."""

    def __init__(self, replica: ReplicaContext, wheel: Wheel) -> None:
        super().__init__(replica)
        self._wheel = wheel
        self._levels = len(self._config.delay_levels_ms)
        self._rotation = 0

    def place(self, message: PutMessage, found: Mapping[str, str]) -> None:
        """Turn `message`, whose properties are `found`, into one that waits, if they say so. Raises `Refused`."""
        level = delay_level(found["DELAY"], self._levels) if "DELAY" in found else 0
        if level > 0:
            delayed(message, level, self.queue_of(message))
        elif not found.keys().isdisjoint(properties.TIMER_KEYS):
            self._time(message, found)

    def _time(self, message: PutMessage, found: Mapping[str, str]) -> None:
        if not self._config.timers:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the broker {self._config.broker_name} takes no timed messages (timerWheelEnable): use a delay level",
            )
        now = self._clock.wall_ms()
        due = wanted_due(found, now)
        if due is None or due <= now:
            return  # due already: a plain message
        longest = self._config.timer_max_delay_s
        if due - now > longest * 1000:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL,
                f"the message would be due in {(due - now) // 1000} s, longer than the broker's timerMaxDelaySec of"
                f" {longest} s: send it later, or raise that limit",
            )
        if self._admission.view.topic(TIMER_TOPIC.encode()) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this group is being formed: try again in a moment")
        real, queue = message.topic.decode(), self.queue_of(message)
        # Never at or before the log's time: the timer's cursor may stand there (`broker.features.timer`).
        logged = self._admission.log_time()
        due = max(due, logged + 1)
        time(message, due, logged, self._wheel, queue)
        unique = found.get(properties.UNIQ_KEY, "")
        if unique:
            message.recall_handle = make_handle(real, self._config.broker_name, due, unique)

    def queue_of(self, message: PutMessage) -> int:
        """The queue that the message is for, creating its topic if need be; one is picked where none is named."""
        info = self._admission.ensure_topic(
            message.topic, default_topic=message.default_topic, default_queues=message.default_queues
        )
        if message.queue_id >= 0:
            return message.queue_id
        self._rotation += 1
        return self._rotation % max(1, info.write_count)


def delay_level(text: str, highest: int) -> int:
    """The delay level that a DELAY property asks for; 0: none."""
    try:
        return min(int(text), highest) if text else 0
    except ValueError:
        return 0
