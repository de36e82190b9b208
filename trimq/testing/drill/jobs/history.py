"""What happened in a job drill. All times are those of `worker.now`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from math import inf

from trimq.testing.drill.jobs.worker import Mode

MAX_ATTEMPTS = 3
DELAY_S = 2.0


class Phase(Enum):
    GRACEFUL = "graceful"
    """Deployments of workers, and leader transfers."""
    VIOLENT = "violent"
    """Kills of workers and leaders, and outages."""


class Kind(Enum):
    FAST = "fast"
    SLOW = "slow"
    FLAKY = "flaky"
    """Fails in its first attempt."""
    FAILING = "failing"
    """Fails in every attempt."""
    DELAYED = "delayed"


class Disruption(Enum):
    """Something that the drill does to the workers or the cluster."""

    DEPLOYMENT = "deployments"
    TRANSFER = "leader transfers"
    WORKER_KILL = "worker kills"
    LEADER_KILL = "leader kills"
    OUTAGE = "outages"


class Ending(Enum):
    FINISHED = "finished"
    FAILED = "failed"
    CANCELLED = "cancelled"


def kinds_of(mode: Mode) -> list[Kind]:
    """Return the kinds of jobs that a mode gets. A delayed job would leave the order of its key."""
    return [kind for kind in Kind if kind is not Kind.DELAYED or not mode.is_ordered]


@dataclass(slots=True, kw_only=True)
class Job:
    number: int
    """Unique in the drill, and ascending in the order of the sends."""
    phase: Phase
    mode: Mode
    kind: Kind
    sent_at: float
    key: str | None = None
    is_acknowledged: bool = False


@dataclass(slots=True, kw_only=True)
class Attempt:
    """One call of the handler."""

    job: int
    worker: str
    number: int
    """The attempt according to the message, from 1."""
    started_at: float
    ended_at: float = inf
    ending: Ending | None = None
    """None while it runs, and if its worker died meanwhile."""


@dataclass(frozen=True, slots=True)
class Gap:
    """A period in which at least one replica group had no leader."""

    start: float
    end: float


@dataclass(slots=True)
class JobHistory:
    jobs: list[Job] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    dead_letters: Counter[int] = field(default_factory=Counter)
    """The number of dead letters of each job."""
    killed_at: dict[str, float] = field(default_factory=dict)
    """The time just before SIGKILL was sent, by worker."""
    gaps: list[Gap] = field(default_factory=list)
    disruptions: Counter[Disruption] = field(default_factory=Counter)
    bad_exits: list[str] = field(default_factory=list)
    """A description of each worker that exited by itself, or did not exit properly on SIGTERM."""
    first_errors: list[str] = field(default_factory=list)
    """The first few errors of the drill's own client. They are not violations."""

    def unsettled(self) -> list[Job]:
        """Return the acknowledged jobs that have neither finished nor become dead letters."""
        finished = {attempt.job for attempt in self.attempts if attempt.ending is Ending.FINISHED}
        settled = finished | self.dead_letters.keys()
        return [job for job in self.jobs if job.is_acknowledged and job.number not in settled]
