"""A few random programs, the faults that twin runs have found, and that a difference is noticed and shrunk."""

from pathlib import Path

import pytest

from tests.support.seeds import tiered
from tests.twins import planted
from tests.twins.actions import Deploy, MoveQueue, Redrive, Send, SendTwice, Wait
from tests.twins.events import KillWorker, LoseLeader, Outage, Promote, ResetConnections, RollingRestart, SendPoison
from tests.twins.excuses import EXCUSES
from tests.twins.generator import draw_program, shrink
from tests.twins.program import Layout, Program, Service
from tests.twins.twin import run_twin
from tests.twins.verdict import judge

DOCS = Path(__file__).parents[2] / "docs/reference"

REGRESSIONS = {
    "one crash costs no concurrency": Program(
        Layout(), (Service(),), (Send(count=8, takes_s=30), KillWorker(after_s=2))
    ),
    "the crashes of another service make no dead letter": Program(
        Layout(), (Service(), Service()), (Send(takes_s=30), SendPoison(service=1), Wait())
    ),
    "a worker starts in a short outage": Program(
        Layout(), (Service(), Service("lite", in_app=False)), (Outage(how="stop", seconds=2), Wait(), Deploy())
    ),
    "an outage does not fail the attempt whose output it delays": Program(
        Layout(), (Service("pop", has_output=True),), (Send(takes_s=3), Outage(after_s=2, how="freeze", seconds=15))
    ),
    "another process gets a result after a failover": Program(
        Layout("raft"), (Service(has_output=True),), (Send(), Wait(), LoseLeader())
    ),
    "a second send with a key returns the first job": Program(Layout(), (Service(has_output=True),), (SendTwice(),)),
    "push workers whose connections break repeat nothing": Program(
        Layout(), (Service("push"),), (Deploy(workers=2), ResetConnections(after_s=0.1), Send(count=300, takes_s=0.2))
    ),
    "an ordered worker keeps its progress through a long outage": Program(
        Layout(), (Service("ordered push"),), (Send(takes_s=3), Outage(after_s=2, seconds=150))
    ),
    "a pop worker repeats only unconfirmed jobs after an outage": Program(
        Layout(), (Service("pop"),), (Send(count=300, takes_s=0.2), Outage(after_s=0.5, seconds=40))
    ),
    "a delayed message with an idempotency key follows its logical queue": Program(
        Layout(groups=2),
        (Service("push", "logical"),),
        (Send(count=8, delay_s=5, idempotent=True), Wait(), MoveQueue(to=1)),
    ),
    "a key that moves passes no waiting send": Program(
        Layout(groups=2),
        (Service("pop by key"),),
        (Outage(seconds=100), Send(count=20, keys=3, sender="patient", apart_s=4), Wait(65)),
    ),
    "an outage moves no key of another group, and none of an ordered task": Program(
        Layout(groups=3),
        (Service("pop by key"), Service("ordered task")),
        (
            *(Send(service, count=8) for service in (0, 1)),
            Wait(),
            Outage(seconds=100),
            Wait(65),
            *(Send(service, count=8, sender="new") for service in (0, 1)),
        ),
    ),
    "a redrive does not take a former master's silence for the end": Program(
        Layout("sync", groups=2),
        (Service("pop", "created", from_first=True, in_app=False),),
        (Send(count=8, behaviour="is rejected"), Promote(group=1), Redrive()),
    ),
}


@pytest.mark.parametrize("seed", tiered(40, in_ci=3))
def test_a_random_program(seed):
    assert [str(difference) for difference in judge(draw_program(seed)).new] == []


@pytest.mark.parametrize("name", REGRESSIONS)
def test_a_fault_that_was_found(name):
    verdict = judge(REGRESSIONS[name])
    assert [str(difference) for difference in verdict.new] == []


def test_a_program_replays_exactly():
    program = Program(Layout(), (Service(),), (Send(count=3, behaviour="fails once"), RollingRestart(), Deploy()))
    logs = [], []
    for lines in logs:
        run_twin(program, is_disturbed=True, log=lines.append)
    assert logs[0] == logs[1] != []


def test_a_difference_is_shrunk():
    steps = (Send(count=3), Wait(), Deploy(workers=2), Send(count=8, behaviour="always fails"))
    program = Program(Layout(), (Service("push"),), steps)
    with planted.PATCHES["retries: buried elsewhere"]():
        short = shrink(program, lambda candidate: any(each.field == "lost" for each in judge(candidate).new))
    assert short.steps == (Send(behaviour="always fails"),)


@pytest.mark.parametrize("excuse", EXCUSES, ids=lambda excuse: excuse.name)
def test_an_excuse_quotes_the_manual(excuse):
    assert excuse.quote in " ".join((DOCS / excuse.page).read_text().split())


def test_every_planted_bug_is_searched_for_or_out_of_reach():
    assert sorted([*planted.NEEDS, *planted.RARE, *planted.OUT_OF_REACH]) == sorted(planted.PATCHES)


@pytest.mark.long
@pytest.mark.parametrize("name", [*planted.NEEDS, *planted.RARE])
def test_a_planted_bug_is_found(name):
    assert planted.find(name)[1]
