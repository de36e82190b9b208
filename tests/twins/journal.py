"""What the application and its operator saw in one run, with times. It judges nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf

import trio

from tests.twins.program import ATTEMPTS, Service, Step
from trimq import Queue


@dataclass(eq=False)
class Span:
    start: float = field(default_factory=trio.current_time, kw_only=True)
    end: float = field(default=inf, kw_only=True)

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@dataclass(eq=False)
class Run(Span):
    """One call of a handler."""

    job: Job
    copy: int
    """The try of the job's send that stored this message."""
    attempt: int
    host: str
    round: int
    is_popped: bool
    group: str
    """The replica group that delivered it."""
    number: int = 0
    """Its place among all runs, since many start at the same simulated time."""
    beside: int = 0
    """The number of its service's handlers that were running in its process at its start."""
    outcome: str = "interrupted"


@dataclass(eq=False)
class Job:
    """One piece of work, and how its handler behaves."""

    name: str
    topic: str
    service: Service
    action: Occurrence | None = None
    key: str | None = None
    takes_s: float = 0.0
    behaviour: str = "succeeds"
    delay_s: float = 0.0
    has_delay_level: bool = False
    is_idempotent: bool = False
    is_wanted: bool = True
    """False if it is recalled, or its consumer's filter drops it."""
    is_intruder: bool = False
    """Whether an event sent it, so that the other twin lacks it."""

    created: float = field(default_factory=trio.current_time)
    called: float = inf
    """When the send began that succeeded."""
    stored: float = inf
    queue: Queue | None = None
    sender: str = ""
    has_own_producer: bool = False
    id: str = ""
    ids: set[str] = field(default_factory=set)
    """Those of the messages as which it has arrived."""
    is_in_order: bool = False
    """Whether it must run after the jobs of its key whose sends were called before."""
    refused: set[int] = field(default_factory=set)
    """The tries that were reported as not stored, or were rolled back."""
    abandoned: set[int] = field(default_factory=set)
    """The tries with an unknown outcome that could not be repeated safely. They may run, beside the job."""
    round: int = 0
    """The number of resets and redrives that were meant to run it again."""
    is_repaired: bool = False
    """Whether its handler succeeds from now on."""
    all_runs: list[Run] = field(default_factory=list)
    outputs: list[str] = field(default_factory=list)

    @property
    def number(self) -> int:
        return int(self.name.rpartition("-")[2])

    @property
    def tag(self) -> str:
        return ("paid", "refunded", "paid", "viewed")[self.number % 4]

    @property
    def runs(self) -> list[Run]:
        return [run for run in self.all_runs if run.copy not in self.abandoned]

    @property
    def first_round(self) -> list[Run]:
        return [run for run in self.runs if run.round == 0]

    @property
    def finished(self) -> int:
        return sum(run.outcome == "finished" for run in self.runs)

    @property
    def _last_runs(self) -> list[Run]:
        """The runs after which no other was needed."""
        is_last = {"finished": 1, "rejected": 1, "failed": ATTEMPTS}
        return [run for run in self.first_round if run.attempt >= is_last.get(run.outcome, inf)]

    @property
    def has_last_run(self) -> bool:
        return bool(self._last_runs)

    @property
    def settled(self) -> float:
        """When it first needed no further run, or else when its last run ended."""
        if self._last_runs:
            return min(run.end for run in self._last_runs)
        return max((run.end for run in self.first_round), default=inf)


@dataclass(eq=False)
class Occurrence(Span):
    """A step while it ran."""

    step: Step
    groups: list[str] = field(default_factory=list)
    """The replica groups that it affected."""
    hosts: list[str] = field(default_factory=list)
    """The application's processes that it affected."""
    topic: str = ""


@dataclass(eq=False)
class Entry(Span):
    """A line of the ledger, with the time that it is about."""

    value: object
    job: Job | None = None
    topic: str = ""
    detail: str = ""


class Journal:
    def __init__(self, log: Callable[[str], None] | None) -> None:
        self.jobs: dict[str, Job] = {}
        self.runs: list[Run] = []
        self.actions: list[Occurrence] = []
        self.events: list[Occurrence] = []
        self.breaks: list[tuple[str | None, Span]] = []
        """When the program had paused a topic's group, or had stopped all workers."""
        self.kills: list[tuple[str, float]] = []
        """The workers that were killed, and when."""
        self.starts: list[float] = []
        """When workers started."""
        self.stops: list[tuple[str, Span]] = []
        """The workers that were told to stop, until they had exited."""
        self.cron_periods: list[Span] = []
        """When the cron task was to run every few seconds."""
        self.cron_runs: defaultdict[int, list[float]] = defaultdict(list)
        """When each of its occurrences has run."""
        self.creations: dict[str, Span] = {}
        """When the program first used each topic that did not exist at its start."""
        self.entries: dict[tuple[str, str], Entry] = {}
        """The lines of the ledger that were known at once, by field and subject."""
        self.last_progress = 0.0
        self._log = log

    def log(self, text: str) -> None:
        if self._log is not None:
            self._log(f"{trio.current_time():8.3f} {text}")

    def progress(self, text: str) -> None:
        self.last_progress = trio.current_time()
        self.log(text)

    def enter(self, field: str, subject: str, value: object, *, since: float | None = None, **about: object) -> None:
        """Add a line to the ledger. A subject that is there already gets a number."""
        now = trio.current_time()
        self.log(f"{field} of {subject}: {value} {about.get('detail', '')}")
        name, number = subject, 1
        while (field, name) in self.entries:
            number += 1
            name = f"{subject} ({number})"
        self.entries[field, name] = Entry(value, start=now if since is None else since, end=now, **about)

    def enter_job(self, field: str, job: Job, value: object, *, end: float | None = None, suffix: str = "") -> None:
        if end is None:
            end = max(run.end for run in job.runs) if job.has_last_run else inf
        self.entries[field, job.name + suffix] = Entry(value, job, job.topic, start=job.created, end=end)

    def expect(self, subject: str, value: object, truth: object, **about: object) -> None:
        if value != truth:
            self.enter("untrue", subject, f"{value}, instead of {truth}", **about)

    @contextmanager
    def occurrence(self, step: Step, among: list[Occurrence]) -> Iterator[Occurrence]:
        among.append(occurrence := Occurrence(step))
        self.progress(f"begins: {step}")
        try:
            yield occurrence
        finally:
            occurrence.end = trio.current_time()
            self.progress(f"ends:   {step}")

    def begin_break(self, topic: str | None = None) -> None:
        self.breaks.append((topic, Span()))

    def end_break(self) -> None:
        self.breaks[-1][1].end = trio.current_time()

    def end_cron_period(self) -> None:
        for period in self.cron_periods:
            period.end = min(period.end, trio.current_time())

    def jobs_of(self, topic: str) -> list[Job]:
        return [job for job in self.jobs.values() if job.topic == topic]

    def running(self) -> list[Run]:
        return [run for run in self.runs if run.end == inf]
