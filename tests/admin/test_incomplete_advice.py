"""The doctor's advice for deleted log files, in every combination of three replicas' states."""

import re
from itertools import product

import pytest
from msgspec.structs import replace

from trimq.admin.group_checks import of_group
from trimq.admin.replica_groups import GroupReport
from trimq.wire.body.group import INCOMPLETE, ReplicaStatus

WHOLE = ReplicaStatus(pid=1, role="follower", term=3, first=1)
STATES = {
    "whole": WHOLE,
    "accepted": replace(WHOLE, first=20),
    "short": replace(WHOLE, first=10, incomplete=True, detail=INCOMPLETE),
    "shorter": replace(WHOLE, first=30, incomplete=True, detail=INCOMPLETE),
    "cut off": replace(WHOLE, connected=False),
    "empty": replace(WHOLE, role="unformed", detail="waiting for all peers"),
    "down": ReplicaStatus(),
}
WEAK = {"cut off", "empty", "down"}


@pytest.mark.parametrize("strategy", ["raft", "sync"])
@pytest.mark.parametrize("leader", [None, "n0", "n2"])
def test_no_step_gives_up_another_copy_or_the_majority(strategy, leader):
    for chosen in product(STATES, repeat=3):
        states = dict(zip(("n0", "n1", "n2"), chosen, strict=True))
        if states.get(leader) in WEAK:
            continue
        replicas = {node: STATES[state] for node, state in states.items()}
        found = [
            each.next
            for each in of_group(GroupReport("g", "c", ("a:1",), strategy, leader, replicas))
            if "were deleted" in each.what
        ]
        assert len(found) == any(each.incomplete for each in replicas.values()), states
        starts = {node: replicas[node].first for node, state in states.items() if state not in ("empty", "down")}
        for advice in found:
            named = re.match(r"(n\d) has more of them", advice)
            if named:
                assert starts[named[1]] == min(starts.values()), (states, advice)
            elif accepted := re.search(r"trust-log g (n\d)", advice):
                is_harmless = leader and not replicas[leader].incomplete and starts[accepted[1]] <= starts[leader]
                assert is_harmless or starts[accepted[1]] == min(starts.values()), (states, advice)
                assert advice.startswith("first repair") or WEAK.isdisjoint(chosen), (states, advice)
            if stopped := re.search(r"stop (?:only )?(n\d)", advice):
                assert WEAK.isdisjoint(chosen), (states, advice)
                assert not replicas[leader].incomplete, (states, advice)
                assert starts[leader] < starts[stopped[1]], (states, advice)


@pytest.mark.parametrize(("later", "earlier"), [("short", "whole"), ("accepted", "short"), ("shorter", "short")])
def test_of_two_equally_recent_survivors_the_one_that_starts_earlier_is_recovered(later, earlier):
    replicas = {"n0": STATES[later], "n1": STATES[earlier]} | dict.fromkeys(("n2", "n3", "n4"), STATES["down"])
    leaderless, *_ = of_group(GroupReport("g", "c", ("a:1",), "raft", None, replicas))
    assert leaderless.next.endswith("--broker g on n1")
