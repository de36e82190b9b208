"""Background jobs. Declare a task with `@app.task` of a `trimq.app.App`."""

from trimq.client.job_status import JobFailure, JobState, JobStatus
from trimq.tasks.resources import injected
from trimq.tasks.results import JobFailed
from trimq.tasks.task import BlockingJob, Job, Task

__all__ = ["BlockingJob", "Job", "JobFailed", "JobFailure", "JobState", "JobStatus", "Task", "injected"]
