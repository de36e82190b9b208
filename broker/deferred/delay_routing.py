"""Routing of delayed messages: chooses a delay level or the timer from a message's DELAY and TIMER_* properties.

`DelayRouter` applies the same rule to sends and to committed transactions. A message that must wait is stored in a
system topic, with its real topic in its properties.

**The timing wheel** (`Wheel`) consists of 512 queues of the timer topic, each a slot of five minutes, so one revolution
takes 42 hours and 40 minutes. A message that is due within `roll_ms` goes directly into the queue of its slot. A later
one goes into queue 0, the *far* queue, which is in order of arrival. After `roll_ms` there, it is *rolled*: taken out
and placed again. A message that waits for three years is thus appended again every 36 hours, and never needs the log to
be retained for longer than that. Memory use is 20 bytes for each message in the current slot, and nothing for the
others.

RocketMQ's wheel (TimerMessageStore) is a file of slots with linked lists through a second log, rolled every two days.
Here the ordinary queue index is the wheel: an index unit of the timer topic holds the due time in place of the tag.

This module also encodes a timed message when it is stored, rolled and delivered. The wheel and the encoding are pure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from broker.config import BrokerConfig
from broker.deferred.delay import delayed, divert, real_message
from broker.log.admission import Admission
from broker.log.requests import PutMessage, Refused
from broker.topics.copies import copy_of
from trimq.env import Clock
from trimq.message import properties
from trimq.message.names import TIMER_TOPIC
from trimq.message.record import Record
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.transaction import make_handle
from trimq.wire.reasons import Reason

__all__ = [
    "FAR_QUEUE",
    "ROLL_MS",
    "SLOTS",
    "SLOT_MS",
    "TIMER_QUEUES",
    "TIMER_TOPIC",
    "DelayRouter",
    "Now",
    "Wheel",
    "corrected_due",
    "delay_level",
    "due_of",
    "real_timed",
    "roll_count",
    "rolled",
    "slot_of",
    "stored_at",
    "wanted_due",
]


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
    """Return the number of the slot that contains a time, counted from the Unix epoch."""
    return due_ms // SLOT_MS


@dataclass(frozen=True, slots=True)
class Wheel:
    """Maps due times to timer queues. `roll_ms` is tied to the group's log and must not change while messages wait."""

    roll_ms: int = ROLL_MS

    def __post_init__(self) -> None:
        # A margin of two slots separates the slot that is being read from its next revolution.
        assert 0 < self.roll_ms <= (SLOTS - 2) * SLOT_MS, self.roll_ms

    def queue_for(self, due_ms: int, now_ms: int) -> int:
        """Return the queue of the timer topic for a message that is due after `now_ms`."""
        if due_ms - now_ms > self.roll_ms:
            return FAR_QUEUE
        return 1 + slot_of(due_ms) % SLOTS

    def is_newest_in_queue(self, due_ms: int, now_ms: int) -> bool:
        """Return whether no message can have entered the queue of this time's slot for a later revolution."""
        return now_ms + self.roll_ms < (slot_of(due_ms) + SLOTS) * SLOT_MS


def wanted_due(found: Mapping[str, str], now_ms: int) -> int | None:
    """Return the delivery time that a message's properties request, or None. Raises `Refused`."""
    for key in properties.TIMER_KEYS:
        text = found.get(key)
        if text is None:
            continue
        if not _NUMBER.fullmatch(text):  # a negative value is in the past, so it is due immediately
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL, f"{key} must be a whole number of {_UNITS[key]}, got {text[:40]!r}"
            )
        value = int(text)
        if key == "TIMER_DELAY_SEC":
            return now_ms + value * 1000
        return now_ms + value if key == "TIMER_DELAY_MS" else value
    return None


class Now(NamedTuple):
    """A leader's reading of the clock. Due times in the timer topic are steady times (`broker.log.steady_time`)."""

    wall_ms: int
    shift_ms: int

    @property
    def steady_ms(self) -> int:
        return self.wall_ms + self.shift_ms


def _stamped(raw: bytes, due_ms: int, wall_ms: int, shift_ms: int) -> bytes:
    stamps = {b"TIMER_OUT_MS": b"%d" % due_ms}
    if shift_ms:
        stamps |= {properties.TIMER_SHIFT: b"%d" % shift_ms, b"TIMER_ENQUEUE_MS": b"%d" % wall_ms}
    return properties.updated(raw, stamps)


def _number(record: Record, name: bytes) -> int:
    text = properties.get(record.properties, name)
    return int(text) if text is not None and text.isdigit() else 0


def due_of(record: Record) -> int:
    """Return the due time under which a timed message is stored."""
    return _number(record, b"TIMER_OUT_MS")


def roll_count(record: Record) -> int:
    return _number(record, b"TIMER_ROLL_TIMES")


def stored_at(record: Record) -> Now:
    """Return the clock's reading when a timed message was stored."""
    shift_ms = _number(record, properties.TIMER_SHIFT)
    return Now(_number(record, b"TIMER_ENQUEUE_MS") if shift_ms else record.store_ms, shift_ms)


def corrected_due(record: Record, now: Now) -> int:
    """Return a timed message's due time, which is later than `due_of` if the clock has been set back since.

    The exception is a duration whose start the clock has still not reached: it ends when that much time has passed.
    """
    if not now.shift_ms:
        return due_of(record)
    then, raw = stored_at(record), record.properties
    is_duration = any(properties.get(raw, name) is not None for name in (b"TIMER_DELAY_SEC", b"TIMER_DELAY_MS"))
    is_duration |= record.reconsume_times > 0  # a retry
    if is_duration and then.wall_ms > now.wall_ms and not roll_count(record):
        return due_of(record)
    return due_of(record) + now.shift_ms - then.shift_ms


def real_timed(record: Record, now: Now) -> PutMessage | None:
    """Return the message that a timed record becomes in its real topic, or None if it names no real topic."""
    message = real_message(record)
    if message is not None:
        stamps = {b"TIMER_DEQUEUE_MS": b"%d" % now.wall_ms}
        if now.shift_ms:
            stamps = {b"TIMER_OUT_MS": b"%d" % (corrected_due(record, now) - now.shift_ms), **stamps}
            message.properties = properties.without(message.properties, properties.TIMER_SHIFT)
        message.properties = properties.annotated(message.properties, stamps)
    return message


def rolled(record: Record, now: Now, wheel: Wheel) -> PutMessage:
    """Return a copy of a timed message for its slot if it is due soon, and otherwise for the far queue again."""
    message, due_ms = copy_of(record), corrected_due(record, now)
    times = {b"TIMER_ROLL_TIMES": b"%d" % (roll_count(record) + 1)}
    message.properties = properties.annotated(_stamped(record.properties, due_ms, *now), times)
    message.queue_id = wheel.queue_for(due_ms, now.steady_ms)
    return message


class DelayRouter:
    """Routes the delayed messages of one replica group, while this replica is the leader."""

    def __init__(self, config: BrokerConfig, admission: Admission, clock: Clock, wheel: Wheel) -> None:
        self._config = config
        self._admission = admission
        self._clock = clock
        self._wheel = wheel
        self._levels = len(self._config.delay_levels_ms)
        self._rotation = 0

    def place(self, message: PutMessage, found: Mapping[str, str]) -> None:
        """Turn `message` into a delayed or timed one if its properties, `found`, request it. Raises `Refused`."""
        level = delay_level(found["DELAY"], self._levels) if "DELAY" in found else 0
        if level > 0:
            delayed(message, level, self.queue_of(message))
        elif not found.keys().isdisjoint(properties.TIMER_KEYS):
            self._time(message, found)

    def _time(self, message: PutMessage, found: Mapping[str, str]) -> None:
        if not self._config.timers:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"broker {self._config.broker_name} does not accept timed messages (timerWheelEnable): use a "
                "delay level",
                Reason.TIMERS_DISABLED.ext,
            )
        now = self._clock.wall_ms()
        due = wanted_due(found, now)
        if due is None or due <= now:
            return  # already due, so store it as a plain message
        longest = self._config.timer_max_delay_s
        if due - now > longest * 1000:
            raise Refused(
                ResponseCode.MESSAGE_ILLEGAL,
                f"a delay of {(due - now) // 1000} s exceeds the broker's timerMaxDelaySec of {longest} s: send "
                "the message later, or raise the limit",
            )
        if self._admission.view.topic(TIMER_TOPIC.encode()) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this replica group is still initializing: try again")
        real, queue = message.topic.decode(), self.queue_of(message)
        # The due time must be after the steady time, which the timer's cursor may have reached (`timer.py`).
        term = self._admission.leader_term.leading
        steady, shift = term.steady_now(), term.steady.shift_ms
        due = max(due + shift, steady + 1)
        message.properties = _stamped(message.properties, due, now, shift)
        divert(message, queue, TIMER_TOPIC, self._wheel.queue_for(due, steady))
        unique = found.get(properties.UNIQ_KEY, "")
        if unique:
            message.recall_handle = make_handle(real, self._config.broker_name, due, unique)

    def queue_of(self, message: PutMessage) -> int:
        """Return the message's target queue, picking one if it has none. Create the topic if necessary."""
        info = self._admission.ensure_topic(
            message.topic, default_topic=message.default_topic, default_queues=message.default_queues
        )
        if message.queue_id >= 0:
            return message.queue_id
        self._rotation += 1
        return self._rotation % max(1, info.write_count)


def delay_level(text: str, highest: int) -> int:
    """Return the delay level that a DELAY property requests, or 0 for none."""
    try:
        return min(int(text), highest) if text else 0
    except ValueError:
        return 0
