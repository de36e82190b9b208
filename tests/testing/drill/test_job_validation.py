"""Each rule of the job drill's checker accepts a valid history and catches a planted violation."""

from __future__ import annotations

from math import inf

import pytest

from trimq.testing.drill.jobs.history import Attempt, Disruption, Ending, Gap, Job, JobHistory, Kind, Phase, kinds_of
from trimq.testing.drill.jobs.validation import VIOLATIONS, validate
from trimq.testing.drill.jobs.worker import Mode

FINISHED, FAILED, CANCELLED = Ending.FINISHED, Ending.FAILED, Ending.CANCELLED
Run = tuple[str, float, Ending | None]
"""The worker, the start and the ending of an attempt that takes a second."""


def add(
    history: JobHistory,
    *runs: Run,
    mode: Mode = Mode.PUSH,
    kind: Kind = Kind.FAST,
    phase: Phase = Phase.VIOLENT,
    key: str | None = None,
    dead_letters: int = 0,
) -> JobHistory:
    """Add an acknowledged job that was sent at time 0."""
    number = len(history.jobs)
    history.jobs.append(Job(number=number, phase=phase, mode=mode, kind=kind, key=key, sent_at=0, is_acknowledged=True))
    for worker, start, ending in runs:
        end = inf if ending is None else start + 1
        attempt = Attempt(job=number, worker=worker, number=1, started_at=start, ended_at=end, ending=ending)
        history.attempts.append(attempt)
    if dead_letters:
        history.dead_letters[number] = dead_letters
    return history


def violations(history: JobHistory) -> list[str]:
    result = validate(history, {})
    found = [name for name in VIOLATIONS if result.total(name)]
    assert (result.exit_status == 1) == bool(found) == bool(result.examples)
    return found


def failures(count: int, start: float = 0) -> list[Run]:
    return [("w0", start + 2 * number, FAILED) for number in range(count)]


def complete_history() -> JobHistory:
    """Return a valid history that has every kind of job in every mode and phase."""
    history = JobHistory(killed_at={"w9": 0.5})
    history.disruptions.update(Disruption)
    for phase in Phase:
        interrupted = ("w0", 0, CANCELLED) if phase is Phase.GRACEFUL else ("w9", 0, None)
        runs: dict[Kind, list[Run]] = {
            Kind.SLOW: [interrupted, ("w1", 5, FINISHED)],
            Kind.FLAKY: [*failures(1), ("w0", 5, FINISHED)],
            Kind.FAILING: failures(3),
        }
        for mode in Mode:
            for kind in kinds_of(mode):
                own = runs.get(kind, [("w0", 5, FINISHED)])
                add(history, *own, mode=mode, kind=kind, phase=phase, dead_letters=int(kind is Kind.FAILING))
    return history


ONE_OF_EVERY = dict.fromkeys(Disruption, 1)


def test_a_complete_history_passes() -> None:
    result = validate(complete_history(), ONE_OF_EVERY)
    assert (result.exit_status, result.invalid, result.examples) == (0, "", [])
    assert (result.total("jobs"), result.total("cancelled"), result.total("killed")) == (44, 5, 5)


@pytest.mark.parametrize("disruption", Disruption)
def test_a_missing_disruption_is_inconclusive(disruption: Disruption) -> None:
    result = validate(complete_history(), {**ONE_OF_EVERY, disruption: 2})
    assert (result.exit_status, result.invalid) == (2, f"not reached: 2 {disruption.value}")


@pytest.mark.parametrize("kind", Kind)
def test_a_missing_kind_of_job_is_inconclusive(kind: Kind) -> None:
    history = complete_history()
    history.jobs = [job for job in history.jobs if (job.phase, job.mode, job.kind) != (Phase.VIOLENT, Mode.POP, kind)]
    result = validate(history, ONE_OF_EVERY)
    assert (result.exit_status, result.invalid) == (2, f"not reached: {kind.value} pop jobs in the violent phase")


@pytest.mark.parametrize(("ending", "words"), [(CANCELLED, "cancelled lite jobs"), (None, "worker was killed")])
def test_disruptions_that_hit_no_job_are_inconclusive(ending: Ending | None, words: str) -> None:
    history = complete_history()
    history.attempts = [attempt for attempt in history.attempts if attempt.ending is not ending]
    result = validate(history, ONE_OF_EVERY)
    assert result.exit_status == 2
    assert words in result.invalid


def test_a_worker_that_exits_fails_the_drill() -> None:
    history = complete_history()
    history.bad_exits.append("worker w1 exited by itself")
    result = validate(history, ONE_OF_EVERY)
    assert (result.exit_status, result.examples) == (1, ["worker w1 exited by itself"])


@pytest.mark.parametrize("runs", [[], [("w0", 0, None)], [("w0", 0, CANCELLED)], [("w0", 0, FAILED)]])
def test_an_acknowledged_job_without_an_outcome_is_lost(runs: list[Run]) -> None:
    history = add(JobHistory(), *runs)
    assert violations(history) == ["lost"]
    history.jobs[0].is_acknowledged = False
    assert violations(history) == []


def test_a_dead_letter_must_have_run() -> None:
    assert violations(add(JobHistory(), dead_letters=1)) == ["dead_unrun"]
    assert violations(add(JobHistory(), ("w0", 0, None), dead_letters=1)) == []


def test_a_job_that_always_fails_must_become_a_dead_letter() -> None:
    assert violations(add(JobHistory(), *failures(3), kind=Kind.FAILING)) == ["not_dead"]


@pytest.mark.parametrize(("count", "dead_letters"), [(2, 1), (4, 1), (3, 2)])
def test_attempts_and_dead_letters_are_exact_without_crashes(count: int, dead_letters: int) -> None:
    history = add(JobHistory(), *failures(count), kind=Kind.FAILING, phase=Phase.GRACEFUL, dead_letters=dead_letters)
    assert violations(history) == ["miscounted"]


def test_cancellations_must_not_make_a_dead_letter() -> None:
    history = add(JobHistory(), ("w0", 0, CANCELLED), kind=Kind.SLOW, phase=Phase.GRACEFUL, dead_letters=1)
    assert violations(history) == ["miscounted"]


def test_a_delayed_job_must_wait() -> None:
    assert violations(add(JobHistory(), ("w0", 1, FINISHED), kind=Kind.DELAYED)) == ["early"]


@pytest.mark.parametrize("mode", Mode)
@pytest.mark.parametrize("again", [("w1", 5, FINISHED), ("w1", 5, CANCELLED), ("w1", 0.5, FINISHED)])
def test_nothing_explains_a_repeat_in_the_graceful_phase(mode: Mode, again: Run) -> None:
    history = add(JobHistory(killed_at={"w0": 1.5}), ("w0", 0, FINISHED), again, mode=mode, phase=Phase.GRACEFUL)
    assert violations(history) == ["repeated"]


@pytest.mark.parametrize(
    ("mode", "killed_at", "gaps", "is_explained"),
    [
        pytest.param(Mode.PUSH, {}, [], False, id="no crash"),
        pytest.param(Mode.PUSH, {"w0": 17.9}, [], True, id="killed before the commit"),
        pytest.param(Mode.PUSH, {"w0": 18.1}, [], False, id="killed after the commit"),
        pytest.param(Mode.PUSH, {"w2": 11.5}, [], False, id="another worker killed"),
        pytest.param(Mode.POP, {"w0": 12.9}, [], True, id="killed before the acknowledgement"),
        pytest.param(Mode.POP, {"w0": 13.1}, [], False, id="killed after the acknowledgement"),
        pytest.param(Mode.PUSH, {"w0": 47.9}, [Gap(12, 42)], True, id="an outage delays the commit"),
        pytest.param(Mode.PUSH, {"w0": 48.1}, [Gap(12, 42)], False, id="but only by its length"),
        pytest.param(Mode.PUSH, {"w0": 50}, [Gap(19, 49)], False, id="outage after the commit"),
        pytest.param(Mode.PUSH, {}, [Gap(10.5, 42)], False, id="a push consumer outlasts an outage"),
        pytest.param(Mode.LITE, {}, [Gap(10.5, 42)], True, id="a lease does not"),
        pytest.param(Mode.LITE, {}, [Gap(13.1, 42)], False, id="outage after the acknowledgement"),
        pytest.param(Mode.LITE, {}, [Gap(1, 9)], False, id="outage before the start"),
        pytest.param(Mode.LITE, {}, [Gap(10.5, 11.5)], False, id="an ordinary failover"),
    ],
)
def test_only_a_crash_while_it_is_unconfirmed_explains_a_repeat(
    mode: Mode, killed_at: dict[str, float], gaps: list[Gap], is_explained: bool
) -> None:
    history = add(JobHistory(killed_at=killed_at, gaps=gaps), ("w0", 10, FINISHED), ("w1", 60, FINISHED), mode=mode)
    assert violations(history) == ([] if is_explained else ["repeated"])
    assert validate(history, {}).total("explained") == is_explained


def test_a_kill_does_not_explain_a_repeat_that_began_before_it() -> None:
    history = add(JobHistory(killed_at={"w0": 3}), ("w0", 0, FINISHED), ("w1", 2, FINISHED))
    assert violations(history) == ["repeated"]


@pytest.mark.parametrize("first", [FINISHED, None])
def test_a_kill_explains_one_further_run(first: Ending | None) -> None:
    history = add(JobHistory(killed_at={"w0": 2}), ("w0", 0, first), ("w1", 5, FINISHED), ("w1", 9, FINISHED))
    assert violations(history) == ["repeated"]


@pytest.mark.parametrize(("mode", "finishes", "expected"), [(Mode.PUSH, 2, 0), (Mode.PUSH, 3, 1), (Mode.POP, 2, 1)])
def test_an_unconfirmed_push_failure_explains_one_repeat(mode: Mode, finishes: int, expected: int) -> None:
    runs = [("w1", 5 + 2 * number, FINISHED) for number in range(finishes)]
    history = add(JobHistory(killed_at={"w0": 2}), ("w0", 0, FAILED), *runs, mode=mode, kind=Kind.FLAKY)
    assert validate(history, {}).total("repeated") == expected


@pytest.mark.parametrize(
    ("first", "dead_letters", "expected"),
    [
        pytest.param([("w0", 5, FINISHED)], 0, [], id="after it finished"),
        pytest.param([("w0", 9.5, FINISHED)], 0, ["reordered"], id="beside it"),
        pytest.param([("w0", 15, FINISHED)], 0, ["reordered"], id="before it"),
        pytest.param([("w0", 5, CANCELLED), ("w1", 15, FINISHED)], 0, ["reordered"], id="while it is cancelled"),
        pytest.param([("w9", 5, None), ("w1", 15, FINISHED)], 0, ["reordered"], id="while it is killed"),
        pytest.param([("w9", 5, FINISHED), ("w1", 15, FINISHED)], 0, [], id="before an explained repeat"),
        pytest.param(failures(3), 1, [], id="after its last failure"),
        pytest.param(failures(3, start=7.5), 1, ["reordered"], id="beside a failure"),
        pytest.param(failures(3, start=6.5), 1, ["reordered"], id="between its failures"),
        pytest.param(failures(3, start=15), 1, ["reordered"], id="before its failures"),
    ],
)
def test_a_job_waits_for_the_previous_one_of_its_key(first: list[Run], dead_letters: int, expected: list[str]) -> None:
    history = add(JobHistory(killed_at={"w9": 12}), *first, mode=Mode.ORDERED_PUSH, key="a", dead_letters=dead_letters)
    add(history, ("w0", 0, FINISHED), mode=Mode.ORDERED_PUSH, key="b")
    add(history, ("w0", 10, FINISHED), mode=Mode.ORDERED_PUSH, key="a")
    assert violations(history) == expected
