"""Headers of the requests about jobs. `trimq.wire.body.jobs` has their responses."""

from __future__ import annotations

from typing import Literal

from trimq.wire.body.jobs import JobState
from trimq.wire.headers.base import I32, I64, Header

__all__ = ["ChangeJobHeader", "JobHeader", "ListJobsHeader"]


class JobHeader(Header, frozen=True, kw_only=True):
    """Code 9110: get a job by its id, or the jobs with a key."""

    consumer_group: str
    topic: str
    id: str = ""
    key: str = ""
    queue_id: I32 | None = None
    offset: I64 = 0
    """With `queue_id`, the place of a job in a logical queue that has moved to this replica group."""
    cursor: str = ""
    """That of the previous response, to search the next part of the jobs that are older than the log's retention."""
    body_max: I32 = 0


class ChangeJobHeader(JobHeader, frozen=True, kw_only=True):
    """Code 9113: cancel a job, or end the delay of its retry. The response is that of 9110 afterwards."""

    action: Literal["cancel", "retry"]


class ListJobsHeader(Header, frozen=True, kw_only=True):
    """Code 9111: list the jobs in one state."""

    consumer_group: str
    topic: str
    state: JobState
    limit: I32
    cursor: str = ""
    body_max: I32 = 0
