"""What has become of a job, as `Job.status` and the admin library return it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime

from trimq.client.model import Queue, from_ms
from trimq.errors import BadRequest, RecordError
from trimq.message.compression import decompress
from trimq.wire.body.jobs import FailureRow, JobRow, JobState

__all__ = ["JobFailure", "JobState", "JobStatus", "as_message_key", "error_text"]


def error_text(error_type: str, reason: str) -> str:
    """Return an error as the last line of its traceback has it. A handler's own verdict needs no type."""
    if error_type in ("", "DeadLetter", "Retry") and reason:
        return reason
    return f"{error_type}: {reason}" if reason else error_type


def as_message_key(idempotency_key: str) -> str:
    """Return the message key under which a job's idempotency key is indexed. Spaces separate such keys."""
    return idempotency_key.replace("%2", "%252").replace(" ", "%20")


@dataclass(frozen=True, slots=True)
class JobFailure:
    """One failed attempt. `str` gives its error in one line."""

    attempt: int
    at: datetime
    type: str
    """The class of the exception, or "" if there was none, as when the worker died."""
    reason: str
    traceback: str = field(repr=False)
    """At most 8 KiB, starting at the application's first frame. Only trimq's workers from 0.5 on send one."""
    worker: str

    @classmethod
    def of(cls, row: FailureRow) -> JobFailure:
        return cls(row.attempt, from_ms(row.atMs), row.type, row.reason, row.traceback, row.worker)

    def __str__(self) -> str:
        return error_text(self.type, self.reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """What has become of a job, or of any message in one consumer group.

    For example:

        status = await job.status()
        if status.state == "retrying":
            print(f"attempt {status.attempt} failed with {status.error}, next at {status.due}")
    """

    id: str
    topic: str
    group: str
    state: JobState
    reason: str = ""
    """Why it is gone, as in "cancelled", "purged" or "expired", or why its state is unknown."""
    attempt: int = 0
    """The number of its latest attempt, or 0 before the first. A redrive starts again."""
    sent_at: datetime | None = None
    since: datetime | None = None
    """When it got this state, if the brokers know. A success stores no time."""
    due: datetime | None = None
    """When it runs next, if it is scheduled or retrying."""
    worker: str = ""
    """The client id or address of the worker that runs it. For a moment after a failover, it is not known."""
    keys: Sequence[str] = ()
    body: bytes | None = field(default=None, repr=False)
    """Its arguments. None if it was deleted, the account may not read it, or a listing left it out for its size."""
    failures: Sequence[JobFailure] = ()
    """Its last 32 failed attempts, oldest first, if the account may read it. A listing has only the last."""
    queue: Queue | None = field(default=None, repr=False)
    offset: int = field(default=0, repr=False)
    """With `queue`, where the copy of the message is from which its state follows."""

    @property
    def error(self) -> JobFailure | None:
        """Its last failure."""
        return self.failures[-1] if self.failures else None

    @property
    def has_ended(self) -> bool:
        """Whether it is done, dead or gone."""
        return self.state in (JobState.DONE, JobState.DEAD, JobState.GONE)

    @classmethod
    def of(cls, row: JobRow, topic: str, group: str, replica_group: str) -> JobStatus:
        body = None
        with suppress(RecordError, BadRequest):
            body = None if row.body is None else decompress(row.body, row.sysFlag)
        return cls(
            id=row.id,
            topic=topic,
            group=group,
            state=row.state,
            reason=row.reason,
            attempt=row.attempt,
            sent_at=_time(row.sentMs),
            since=_time(row.sinceMs),
            due=_time(row.dueMs),
            worker=row.worker,
            keys=row.keys,
            body=body,
            failures=tuple(map(JobFailure.of, row.failures)),
            queue=Queue(row.storedIn, replica_group, row.queueId),
            offset=row.offset,
        )


def _time(ms: int) -> datetime | None:
    with suppress(ValueError, OverflowError, OSError):  # a sender states any time that it likes
        return from_ms(ms) if ms else None
    return None
