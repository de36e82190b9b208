"""Checks the history of a job drill. `validate` is a pure function. The violations are:

* lost: an acknowledged job neither finished nor became a dead letter;
* repeated: a job ran again after or beside an attempt that finished, and no crash explains it;
* dead_unrun: a dead letter whose handler never started;
* not_dead: a job that always fails ran, but did not become a dead letter;
* miscounted: in the graceful phase, a job failed more or less often than it should, or has a surplus dead letter;
* reordered: a job started before the previous one of its key was over;
* early: a delayed job started before its time;
* bad_exits: a worker exited by itself, or did not exit with status 0 on SIGTERM.

A crash explains a repeat only as docs/reference/guarantees.md allows. An attempt is *unconfirmed* from its start until
`_confirmation_s` after its end, not counting time without a leader. Within that time its worker must have been killed
or, if the job was popped, a replica group must have had no leader for the invisible time. So an ordinary failover
explains no repeat.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from math import inf
from typing import Any

from trimq.client.offset_store import COMMIT_EVERY_S
from trimq.testing.drill.jobs.history import (
    DELAY_S,
    MAX_ATTEMPTS,
    Attempt,
    Disruption,
    Ending,
    Job,
    JobHistory,
    Kind,
    Phase,
    kinds_of,
)
from trimq.testing.drill.jobs.worker import INVISIBLE_S, Mode

VIOLATIONS = ("lost", "repeated", "dead_unrun", "not_dead", "miscounted", "reordered", "early")
"""The violations that are counted by phase and mode."""
REQUEST_S = 2.0
"""The time allowed for an acknowledgement or a commit to be stored."""
_CLOCK_ERROR_S = 0.05
"""Delays follow the wall clock, in whole milliseconds."""
_EXAMPLES_MAX = 10
_FAILURES = {Kind.FLAKY: 1, Kind.FAILING: MAX_ATTEMPTS}


@dataclass(slots=True)
class JobResult:
    """The result of a job drill."""

    counts: dict[str, dict[str, dict[str, int]]] = field(default_factory=dict)
    """By phase and mode: the jobs of each kind that ran, what happened to them, and the `VIOLATIONS`."""
    disruptions: dict[str, int] = field(default_factory=dict)
    bad_exits: int = 0
    invalid: str = ""
    """The reason why the run is inconclusive, or ""."""
    examples: list[str] = field(default_factory=list)
    """Descriptions of the first few violations."""
    first_errors: list[str] = field(default_factory=list)

    def total(self, name: str) -> int:
        """Return the sum of a count over all phases and modes."""
        return sum(counts[name] for modes in self.counts.values() for counts in modes.values())

    @property
    def violations(self) -> int:
        return self.bad_exits + sum(map(self.total, VIOLATIONS))

    @property
    def exit_status(self) -> int:
        """0 if the drill passed, 1 after a violation, 2 if the run is inconclusive."""
        if self.violations:
            return 1
        return 2 if self.invalid else 0

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def validate(history: JobHistory, planned: Mapping[Disruption, int]) -> JobResult:
    """Count the violations. The result is inconclusive if a planned disruption or a kind of job was not reached."""
    result = JobResult(bad_exits=len(history.bad_exits), first_errors=history.first_errors)
    result.examples = history.bad_exits[:_EXAMPLES_MAX]
    result.disruptions = {disruption.value: history.disruptions[disruption] for disruption in Disruption}
    attempts: dict[int, list[Attempt]] = defaultdict(list)
    for attempt in sorted(history.attempts, key=lambda attempt: attempt.started_at):
        attempts[attempt.job].append(attempt)

    counts: dict[tuple[Phase, Mode], Counter[str]] = defaultdict(Counter)
    last_of_key: dict[tuple[Mode, str], Job] = {}
    for job in history.jobs:
        own = attempts[job.number]
        violations = list(_violations(history, job, own))
        if job.key is not None and job.is_acknowledged:
            previous = last_of_key.get((job.mode, job.key))
            if previous is not None and own and _overtakes(history, own[0], previous, attempts[previous.number]):
                violations.append("reordered")
            last_of_key[job.mode, job.key] = job
        counts[job.phase, job.mode].update([*violations, *_events(history, job, own)])
        if violations and len(result.examples) < _EXAMPLES_MAX:
            result.examples.append(f"{', '.join(violations)}: {_describe(history, job, own)}")

    names = ["jobs", *(kind.value for kind in Kind), "cancelled", "killed", "dead", "explained", *VIOLATIONS]
    for phase in Phase:
        if any(job.phase is phase for job in history.jobs):
            by_mode = {mode.value: {name: counts[phase, mode][name] for name in names} for mode in Mode}
            result.counts[phase.value] = by_mode
    if unreached := list(_unreached(history, planned, counts)):
        result.invalid = f"not reached: {', '.join(unreached)}"
    return result


def _events(history: JobHistory, job: Job, attempts: Sequence[Attempt]) -> Iterator[str]:
    """Yield the counts, other than violations, to which a job adds one."""
    if job.is_acknowledged:
        yield "jobs"
    if attempts:
        yield job.kind.value
    if _count(attempts, Ending.CANCELLED):
        yield "cancelled"
    if any(attempt.ending is None and attempt.worker in history.killed_at for attempt in attempts):
        yield "killed"
    if job.number in history.dead_letters:
        yield "dead"
    if _count(attempts[:-1], Ending.FINISHED) and not _repeats_unexplained(history, job, attempts):
        yield "explained"


def _violations(history: JobHistory, job: Job, attempts: Sequence[Attempt]) -> Iterator[str]:
    dead_letters = history.dead_letters[job.number]
    if job.is_acknowledged and not dead_letters and not _count(attempts, Ending.FINISHED):
        yield "not_dead" if job.kind is Kind.FAILING and attempts else "lost"
    elif dead_letters and not attempts:
        yield "dead_unrun"
    elif job.phase is Phase.GRACEFUL and attempts:
        expected = (_FAILURES.get(job.kind, 0), int(job.kind is Kind.FAILING))
        if (_count(attempts, Ending.FAILED), dead_letters) != expected:
            yield "miscounted"
    if _repeats_unexplained(history, job, attempts):
        yield "repeated"
    if job.kind is Kind.DELAYED and attempts and attempts[0].started_at < job.sent_at + DELAY_S - _CLOCK_ERROR_S:
        yield "early"


def _count(attempts: Sequence[Attempt], ending: Ending) -> int:
    return sum(attempt.ending is ending for attempt in attempts)


def _repeats_unexplained(history: JobHistory, job: Job, attempts: Sequence[Attempt]) -> bool:
    """Return whether an attempt that finished is followed by another, without a crash to explain it.

    A push consumer's failure stores a copy for the retry. If its worker is killed before the next commit, the original
    is redelivered as well. So each such failure explains one repeat.
    """
    copies = 0
    for attempt, following in pairwise(attempts):
        crashed_at = _crash_while_unconfirmed(history, job, attempt)
        if attempt.ending is Ending.FAILED and job.mode is Mode.PUSH and crashed_at < inf:
            copies += 1
        elif attempt.ending is Ending.FINISHED and crashed_at > following.started_at:
            if not copies:
                return True
            copies -= 1
    return False


def _crash_while_unconfirmed(history: JobHistory, job: Job, attempt: Attempt) -> float:
    """Return the time of the first crash at which the attempt was running or unconfirmed, or infinity."""
    if job.phase is Phase.GRACEFUL:
        return inf
    crashes = [history.killed_at.get(attempt.worker, inf)]
    confirmed_at = attempt.ended_at + _confirmation_s(job.mode)
    for gap in history.gaps:
        if gap.end > attempt.started_at and gap.start < confirmed_at:
            confirmed_at += max(0.0, gap.end - max(gap.start, attempt.ended_at))
            if job.mode.is_popped and gap.end - gap.start >= INVISIBLE_S:
                crashes.append(gap.start)
    return min((at for at in crashes if at <= confirmed_at), default=inf)


def _confirmation_s(mode: Mode) -> float:
    """Return the longest time from the end of a handler until its outcome is in the log."""
    return REQUEST_S if mode.is_popped else COMMIT_EVERY_S + REQUEST_S


def _overtakes(history: JobHistory, first: Attempt, previous: Job, earlier: Sequence[Attempt]) -> bool:
    """Return whether a job's `first` attempt started before the `previous` job of its key was over.

    A later run of a job that had finished is a repeat, and is judged as one.
    """
    if any(attempt.ending is Ending.FINISHED and attempt.ended_at <= first.started_at for attempt in earlier):
        return False
    before = [attempt for attempt in earlier if attempt.started_at <= first.started_at]
    if previous.number not in history.dead_letters or not before:
        return True
    last = before[-1]
    if _crash_while_unconfirmed(history, previous, last) < inf:
        return False
    return last.ended_at > first.started_at or len(before) < len(earlier)


def _unreached(
    history: JobHistory, planned: Mapping[Disruption, int], counts: Mapping[tuple[Phase, Mode], Counter[str]]
) -> Iterator[str]:
    for disruption, count in planned.items():
        if history.disruptions[disruption] < count:
            yield f"{count} {disruption.value}"
    for phase in Phase:
        if not any(job.phase is phase for job in history.jobs):
            continue
        for mode in Mode:
            needed = [kind.value for kind in kinds_of(mode)]
            if phase is Phase.GRACEFUL and planned.get(Disruption.DEPLOYMENT):
                needed.append("cancelled")
            for name in needed:
                if not counts[phase, mode][name]:
                    yield f"{name} {mode.value} jobs in the {phase.value} phase"
    if planned.get(Disruption.WORKER_KILL) and not any(counts[Phase.VIOLENT, mode]["killed"] for mode in Mode):
        yield "jobs that were running when their worker was killed"


def _describe(history: JobHistory, job: Job, attempts: Sequence[Attempt]) -> str:
    """Describe a job and its attempts, with times in seconds since it was sent."""
    parts = [f"job {job.number} ({job.phase.value}, {job.mode.value}, {job.kind.value}, {job.key or 'no key'})"]
    for attempt in attempts:
        text = f"attempt {attempt.number} on {attempt.worker} at {attempt.started_at - job.sent_at:.2f}"
        if attempt.ending is not None:
            text += f", {attempt.ending.value} at {attempt.ended_at - job.sent_at:.2f}"
        if attempt.worker in history.killed_at:
            text += f", worker killed at {history.killed_at[attempt.worker] - job.sent_at:.2f}"
        parts.append(text)
    parts.append(f"dead letters: {history.dead_letters[job.number]}")
    return "; ".join(parts)
