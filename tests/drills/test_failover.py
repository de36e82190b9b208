"""Short failover drills on real processes, including consumer offsets across failovers.

Set TRIMQ_DRILL_ROUNDS to run more rounds than the suite's default.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator

import pytest
import trio

from tests.support.processes import local_cluster
from tests.support.seeds import further
from trimq.testing.drill import Fault
from trimq.testing.drill.runner import Drill
from trimq.testing.local_cluster import LocalCluster

ROUNDS = os.environ.get("TRIMQ_DRILL_ROUNDS")
RATE = 600
"""Messages per second, in addition to the probes' 200 per second in each replica group."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A shared cluster. Each drill leaves it running and healed."""
    with local_cluster(tmp_path_factory.mktemp("plain"), groups=3) as found:
        yield found


@pytest.fixture(scope="module")
def faulty(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster with fault injection enabled."""
    with local_cluster(tmp_path_factory.mktemp("troubled"), groups=3, faulty=True) as found:
        yield found


def run_drill(cluster: LocalCluster, fault: Fault, rounds: int, *, websocket: bool = False) -> Drill:
    """Run a drill, assert that it passes, and print its measurements."""
    rounds = int(ROUNDS or rounds)
    drill = Drill(
        cluster=cluster,
        fault=fault,
        rounds=rounds,
        rate=RATE,
        topic=f"drill-{fault.value}-{rounds}-{'websocket' if websocket else 'tcp'}",
        rng=random.Random(f"{fault.value}/{rounds}"),
        progress=print,
        websocket=websocket,
    )
    result = trio.run(drill.run)
    print(f"{fault.value}: {result.as_json()}")
    assert not result.invalid
    assert result.violations == 0, result.examples
    assert result.rounds_hit == rounds
    return drill


@pytest.mark.slow
@pytest.mark.timeout(int(ROUNDS or 4) * 90 + 360)
@pytest.mark.parametrize("rounds", [2, further(4)])
def test_kills_lose_nothing_and_no_reported_consumer_offset_goes_back(cluster: LocalCluster, rounds: int) -> None:
    """Of four consumer groups, one consumes and three continuously commit and query offsets."""
    reported = run_drill(cluster, Fault.KILL, rounds).history.reported_offsets
    groups: dict[str, int] = {}
    for (group, _), responses in reported.items():
        groups[group] = groups.get(group, 0) + len(responses)
        assert responses == sorted(responses)
    print(f"told offsets: {groups}")
    assert len(groups) == 4
    assert all(responses > 20 for responses in groups.values())


@pytest.mark.long
@pytest.mark.timeout(int(ROUNDS or 2) * 90 + 360)
def test_pauses_lose_nothing(cluster: LocalCluster) -> None:
    run_drill(cluster, Fault.PAUSE, 2)


@pytest.mark.long
@pytest.mark.timeout(int(ROUNDS or 2) * 120 + 360)
def test_restarts_of_all_nodes_at_once_lose_nothing(cluster: LocalCluster) -> None:
    run_drill(cluster, Fault.RESTART, 2)


@pytest.mark.long
@pytest.mark.timeout(int(ROUNDS or 3) * 90 + 360)
def test_kills_lose_nothing_for_clients_that_come_by_websocket(cluster: LocalCluster) -> None:
    run_drill(cluster, Fault.KILL, 3, websocket=True)


@pytest.mark.long
@pytest.mark.timeout(int(ROUNDS or 6) * 90 + 360)
def test_partitions_lose_nothing(faulty: LocalCluster) -> None:
    """One round of each pattern."""
    run_drill(faulty, Fault.PARTITION, 6)


@pytest.mark.long
@pytest.mark.timeout(int(ROUNDS or 1) * 120 + 360)
@pytest.mark.parametrize("fault", [Fault.DISK_FULL, Fault.DISK_ERROR, Fault.DISK_HANG, Fault.STALL])
def test_a_leader_with_injected_faults_loses_nothing(faulty: LocalCluster, fault: Fault) -> None:
    run_drill(faulty, fault, 1)
