"""Runs both twins of a program, and sorts their differences."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.twins.case import Case
from tests.twins.excuses import excuse_for
from tests.twins.journal import Journal
from tests.twins.ledger import Difference, compare
from tests.twins.program import Program
from tests.twins.twin import run_twin


@dataclass
class Verdict:
    new: list[Difference] = field(default_factory=list)
    excused: Counter[str] = field(default_factory=Counter)
    meetings: set[tuple[str, str]] = field(default_factory=set)
    """The kinds of action and event that were under way at the same time."""
    simulated_s: float = 0.0


def judge(program: Program, log: Callable[[str], None] | None = None) -> Verdict:
    calm = run_twin(program, is_disturbed=False)
    return judge_journals(program, calm, run_twin(program, is_disturbed=True, log=log))


def judge_journals(program: Program, calm: Journal, disturbed: Journal) -> Verdict:
    verdict = Verdict(simulated_s=calm.last_progress + disturbed.last_progress)
    for difference in compare(calm.entries, disturbed.entries):
        case = Case(difference, program, calm if difference.is_calm_trouble else disturbed)
        if name := excuse_for(case):
            verdict.excused[name] += 1
        else:
            verdict.new.append(difference)
    for action in disturbed.actions:
        jobs = [job for job in disturbed.jobs.values() if job.action is action and job.runs]
        end = max([action.end, *(job.runs[0].end for job in jobs)])
        events = [event for event in disturbed.events if event.overlaps(action.start, end)]
        verdict.meetings |= {(type(action.step).__name__, type(event.step).__name__) for event in events}
    return verdict
