"""The HTTP pages of a supervisor or a relay, which have the same names as a broker's."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

import msgspec
from anyio.from_thread import start_blocking_portal

from trimq.cli.workers.report import Jobs, Report
from trimq.prometheus import Family, gauge, histogram, text_lines
from trimq.remoting.status_page import Query, StatusPage
from trimq.remoting.system import TrioNetwork

__all__ = ["STALLED_S", "Page", "Status", "WorkerStatus", "health_page", "metrics_page", "serving", "serving_pages"]

Page: TypeAlias = tuple[int, str, bytes]
"""A status, a content type and a body."""

STALLED_S: Final = 30.0
"""The age of a report at which its worker's event loop counts as blocked."""


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    pid: int
    report: Report | None
    age_s: float

    @property
    def is_stalled(self) -> bool:
        return self.report is not None and self.age_s > STALLED_S and not self.report.is_done

    @property
    def problems(self) -> list[str]:
        """The reasons why it takes no jobs."""
        if self.report is None:
            return ["it is starting"]
        if self.is_stalled:
            return [f"its event loop has been blocked for {self.age_s:.0f} s"]
        if self.report.leaves_for == "exit":
            return ["it is exiting"]
        if self.report.limit:
            return [f"it has reached its limit on {self.report.limit}"]
        unread = [f"cannot read {topic}: {problem}" for topic, problem in self.report.problems.items()]
        return [*filter(None, [self.report.denial]), *self.report.denied_outputs.values(), *unread]


@dataclass(frozen=True, slots=True)
class Status:
    workers: Sequence[WorkerStatus]
    jobs: Mapping[str, Jobs]
    """By consumer group, including those of earlier workers."""
    restarts: Mapping[str, int]
    is_stopping: bool


def health_page(problems: Sequence[str], *, is_healthy: bool) -> Page:
    return 200 if is_healthy else 503, "application/json", msgspec.json.encode({"ok": is_healthy, "problems": problems})


def metrics_page(families: Iterable[Family]) -> Page:
    return 200, "text/plain; version=0.0.4; charset=utf-8", "".join(text_lines({}, families)).encode()


def _health(status: Status, *, is_healthy: bool) -> Page:
    problems = [f"worker {worker.pid}: {problem}" for worker in status.workers for problem in worker.problems]
    return health_page(problems + ["stopping"] * status.is_stopping, is_healthy=is_healthy)


def _live(status: Status) -> Page:
    """A restart would not help against a broker's outage, so only a blocked event loop fails this."""
    return _health(status, is_healthy=status.is_stopping or not any(worker.is_stalled for worker in status.workers))


def _ready(status: Status) -> Page:
    return _health(status, is_healthy=not status.is_stopping and any(not worker.problems for worker in status.workers))


def _metrics(status: Status) -> Page:
    groups = [({"group": name}, jobs) for name, jobs in sorted(status.jobs.items())]
    outcomes = [
        ({**labels, "outcome": name}, count) for labels, jobs in groups for name, count in jobs.outcomes.items()
    ]
    restarts = [({"reason": reason}, count) for reason, count in status.restarts.items()]
    running = [(labels, jobs.running) for labels, jobs in groups]
    resident = sum(worker.report.resident for worker in status.workers if worker.report is not None)
    families = [
        Family("trimq_worker_jobs_total", "counter", "Attempts that have ended.", outcomes),
        Family("trimq_worker_jobs_running", "gauge", "Attempts that are running.", running),
        histogram("trimq_worker_job_seconds", "The duration of attempts.", groups),
        Family("trimq_worker_restarts_total", "counter", "Worker processes that were replaced.", restarts),
        gauge("trimq_worker_processes_ready", "Processes that take jobs.", sum(not w.problems for w in status.workers)),
        *([gauge("trimq_worker_resident_bytes", "The memory of all processes.", resident)] if resident else []),
    ]
    return metrics_page(families)


PAGES: Final = {"/livez": _live, "/readyz": _ready, "/metrics": _metrics}


def serving(host: str, port: int, status: Callable[[], Status]) -> AbstractContextManager[None]:
    """Serve a supervisor's pages."""

    def render(page: Callable[[Status], Page]) -> Page:
        return page(status())

    return serving_pages(host, port, {path: partial(render, page) for path, page in PAGES.items()})


@contextmanager
def serving_pages(host: str, port: int, pages: Mapping[str, Callable[[], Page]]) -> Iterator[None]:
    """Serve the pages in a thread. Raises `OSError` if the address cannot be bound."""

    async def respond(page: Callable[[], Page], _: Query) -> Page:
        return page()

    server = StatusPage({path: partial(respond, page) for path, page in pages.items()})
    with start_blocking_portal("trio") as portal:
        task, _ = portal.start_task(server.serve, TrioNetwork(), host, port)
        try:
            yield
        finally:
            task.cancel()
