"""The metrics of tasks: the topics that are kept until done, with the consumer groups that pop them."""

from __future__ import annotations

from collections.abc import Sequence

from trimq.prometheus import Family
from trimq.wire.body.jobs import TaskRow

__all__ = ["task_families"]

STATES = ("scheduled", "waiting", "running", "retrying", "dead")


def task_families(rows: Sequence[TaskRow], now_ms: int) -> list[Family]:
    labelled = [({"consumer_group": row.group, "topic": row.topic}, row) for row in rows]
    return [
        Family(
            "trimq_jobs",
            "gauge",
            "Unfinished and dead jobs of a task, also before its first worker.",
            [({**labels, "state": state}, getattr(row, state)) for labels, row in labelled for state in STATES],
        ),
        Family(
            "trimq_task_workers",
            "gauge",
            "Workers of a task.",
            [(labels, len(row.workers)) for labels, row in labelled],
        ),
        Family(
            "trimq_oldest_job_age_seconds",
            "gauge",
            "Time since a task's oldest unfinished job became due, through all its attempts.",
            [(labels, max(0, now_ms - row.oldestMs) / 1000 if row.oldestMs else 0) for labels, row in labelled],
        ),
    ]
