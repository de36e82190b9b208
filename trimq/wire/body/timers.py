"""Bodies that list pending timed messages (9020) and cron schedules (9052)."""

from __future__ import annotations

from trimq.wire.body.base import I64, Body

__all__ = ["ScheduleRow", "TimedMessage", "TimerList"]

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)


class TimedMessage(Body, frozen=True, kw_only=True):
    """One pending timed message."""

    topic: str
    queueId: int
    dueMs: int
    msgId: str = ""
    """The unique id."""
    keys: str = ""
    tag: str = ""
    bornMs: int = 0
    bodyBytes: int = 0
    rolled: int = 0
    """The number of times that the message was rolled forward (appended again) since it was sent."""
    recallHandle: str = ""
    position: int = -1
    """The log position of its record. Earlier versions do not report it."""


class TimerList(Body, frozen=True, kw_only=True):
    messages: list[TimedMessage] = []
    waiting: int = 0
    """An upper bound on the pending messages in this replica group. Cancelled ones count until they are due."""


class ScheduleRow(Body, frozen=True, kw_only=True):
    """One cron schedule in the response to 9052."""

    topic: str
    name: str
    cron: str
    zone: str
    dueMs: I64
