"""The master-slave simulation passes, is deterministic, and detects planted bugs."""

from __future__ import annotations

import pytest

from broker.config import Strategy
from broker.replication.master_slave.rules import GroupRules
from tests.sim.ha_world import simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("strategy", [Strategy.SYNC, Strategy.ASYNC])
def test_the_promises_of_a_strategy_hold(strategy: Strategy) -> None:
    runs = [simulate(seed, strategy) for seed in (1, 2)]
    assert [run.violations for run in runs] == [[], []]
    assert all(run.reached["acked"] > 20 for run in runs)


def test_what_a_forced_promotion_loses_is_saved() -> None:
    run = simulate(4, Strategy.ASYNC)
    assert run.violations == []
    assert run.reached["lost by force"]


@pytest.mark.parametrize("strategy", [Strategy.SYNC, Strategy.ASYNC])
@pytest.mark.parametrize("seed", [4, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(5, 15))])
def test_a_former_master_with_a_corrupt_log_rejoins(strategy: Strategy, seed: int) -> None:
    assert simulate(seed, strategy, takeovers=2, corrupts=True).violations == []


@pytest.mark.long
def test_the_same_seed_gives_the_same_run() -> None:
    first, second = simulate(3, Strategy.SYNC), simulate(3, Strategy.SYNC)
    assert (first.sent, first.reached) == (second.sent, second.reached)


@pytest.mark.long
def test_a_master_that_acknowledges_alone_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupRules, "_acknowledged", lambda self, core, membership, reached: reached[core.id])
    for seed in range(1, 20):
        run = simulate(seed, Strategy.SYNC)
        if any("acknowledged and lost" in violation for violation in run.violations):
            return
    raise AssertionError("acknowledging alone went unnoticed for 19 seeds")


@pytest.mark.long
def test_votes_for_shorter_logs_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slave may vote for a candidate with a shorter log only if that is the returning master."""
    monkeypatch.setattr(GroupRules, "yields_tail", lambda *_: True)
    for seed in range(1, 40):
        run = simulate(seed, Strategy.SYNC)
        if any("acknowledged and lost" in violation for violation in run.violations):
            return
    raise AssertionError("votes for shorter logs went unnoticed for 39 seeds")
