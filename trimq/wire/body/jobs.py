"""The responses to requests 9110 to 9113, which tell and change what has become of a message in a consumer group.

A job is a message as one consumer group sees it, through all its retries, timers and dead letters.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from trimq.wire.body.base import Body

__all__ = [
    "CANCELLED",
    "FILTERED",
    "PAGE_MAX",
    "REDRIVEN",
    "UNFINISHED",
    "FailureReport",
    "FailureRow",
    "JobRow",
    "JobRows",
    "JobState",
    "TaskRow",
    "TaskRows",
    "precedence",
]

PAGE_MAX: Final = 200
CANCELLED: Final = "cancelled"
FILTERED: Final = "not wanted by the group's filter"
REDRIVEN: Final = "redriven as another message"
"""Three of the reasons for which a job is gone."""


class JobState(StrEnum):
    """What has become of a job."""

    SCHEDULED = "scheduled"
    """Its time has not come."""
    WAITING = "waiting"
    """The next worker with a free slot gets it."""
    RUNNING = "running"
    """A worker has it."""
    RETRYING = "retrying"
    """It has failed, and waits for the time of its next attempt."""
    DONE = "done"
    DEAD = "dead"
    """It has failed for good, and is a dead letter."""
    GONE = "gone"
    """It will not run: it was cancelled, skipped or purged, or has expired."""
    UNKNOWN = "unknown"
    """The brokers do not have it: it has not been sent yet, or is past their retention."""


UNFINISHED: Final = (JobState.SCHEDULED, JobState.RETRYING, JobState.WAITING, JobState.RUNNING)
"""The states from which a job may still run, by how near it is to that."""


class FailureRow(Body, frozen=True, kw_only=True, omit_defaults=True):
    attempt: int
    atMs: int
    type: str = ""
    reason: str = ""
    traceback: str = ""
    worker: str = ""


class FailureReport(Body, frozen=True, kw_only=True, omit_defaults=True):
    """What a pop consumer tells of a failed attempt."""

    id: Annotated[str, Meta(max_length=255)]
    attempt: Annotated[int, Meta(ge=0, le=1 << 31)]
    type: str = ""
    reason: str = ""
    traceback: str = ""


class JobRow(Body, frozen=True, kw_only=True, omit_defaults=True):
    """What one replica group knows about a job."""

    id: str
    state: JobState
    reason: str = ""
    """Why it is gone or unknown."""
    attempt: int = 0
    sentMs: int
    sinceMs: int = 0
    dueMs: int = 0
    worker: str = ""
    keys: tuple[str, ...] = ()
    body: bytes | None = None
    """As it is stored. None if it is over `bodyMax`, was deleted, or may not be read."""
    sysFlag: int = 0
    failures: tuple[FailureRow, ...] = ()
    storedIn: str
    """With the next three, the copy of the message from which its state follows."""
    queueId: int
    offset: int
    storedMs: int
    hasMoved: bool = False
    """Whether that logical queue has another owner, which knows the state."""
    resetMs: int = 0
    """For a copy that is done, when a reset last went back over it."""


def precedence(row: JobRow) -> tuple[int, int]:
    """Return the key by which one copy of a job decides: the nearest to running, an open dead letter, or the newest.

    Store times alone would not do, because a restore stores the copies in another order.
    """
    if row.state in UNFINISHED:
        return 2 + UNFINISHED.index(row.state), row.storedMs
    return row.state is JobState.DEAD or row.resetMs > 0, max(row.storedMs, row.resetMs)


class JobRows(Body, frozen=True, kw_only=True, omit_defaults=True):
    rows: list[JobRow] = []  # noqa: RUF012  (msgspec copies it)
    cursor: str = ""
    """Where the next page starts, or "" after the last."""


class TaskRow(Body, frozen=True, kw_only=True, omit_defaults=True):
    """The unfinished jobs of one consumer group in one topic."""

    topic: str
    group: str
    scheduled: int = 0
    waiting: int = 0
    running: int = 0
    retrying: int = 0
    dead: int = 0
    oldestMs: int = 0
    """Since when its oldest job has been due, or 0."""
    perSecond: float = 0.0
    workers: tuple[str, ...] = ()
    functions: tuple[str, ...] = ()


class TaskRows(Body, frozen=True, kw_only=True):
    """The response to code 9112."""

    rows: list[TaskRow]
    isComplete: bool = True
    """False while the broker has yet to count all timers."""
