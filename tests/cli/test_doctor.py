"""`trimq doctor` against a real cluster, healthy and broken, and its individual rules."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import local_cluster
from trimq.admin.consumers import Summary
from trimq.admin.doctor import LAG_BYTES, of_consumers, of_group
from trimq.admin.replica_groups import GroupReport
from trimq.wire.body.group import ReplicaStatus


def declared(namesrv: str, status: int) -> list[str]:
    """Return the doctor's findings."""
    command = [sys.executable, "-m", "trimq.cli", "doctor", "--json", "-n", namesrv]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ, timeout=60)
    assert done.returncode == status, done
    return [finding["what"] for finding in json.loads(done.stdout)]


@pytest.mark.slow
def test_a_healthy_cluster_has_no_finding_and_a_killed_node_is_one(tmp_path: Path) -> None:
    with local_cluster(tmp_path, groups=1) as cluster:
        assert declared(cluster.namesrv_address, 0) == []
        cluster.kill("n0")
        assert "n0 of broker-a is not responding" in declared(cluster.namesrv_address, 1)


def replica(**fields: object) -> ReplicaStatus:
    return ReplicaStatus(**{"addr": "127.0.0.1:1", "pid": 7, "role": "follower", **fields})


def of(**replicas: ReplicaStatus) -> list[str]:
    replicas = {"n2": replica(lastPosition=LAG_BYTES + 1), **replicas}
    leader = next((node for node, each in replicas.items() if each.role == "leader"), None)
    view = GroupReport("broker-a", "c", ("127.0.0.1:1",), "raft", leader, replicas)
    return [finding.what for finding in of_group(view)]


def test_replica_group_problems_are_reported() -> None:
    leader = replica(role="leader", lastPosition=LAG_BYTES + 1)
    assert of(n0=leader, n1=replica(lastPosition=1)) == []
    assert of(n0=leader, n1=replica()) == ["n1 of broker-a is lagging"]
    assert of(n0=leader, n1=replica(detail="disk full: ...", lastPosition=1)) == ["n1 of broker-a is unhealthy"]
    assert of(n0=leader, n1=replica(pid=0, role="unknown")) == ["n1 of broker-a is not responding"]
    assert of(n0=replica())[0] == "broker-a has no leader and cannot accept messages"
    assert of(n0=leader) == ["broker-a has too few voters to survive a failure"]
    assert of(n0=leader, n1=replica(lastPosition=1, connected=False)) == [
        "n1 of broker-a has no contact with the leader"
    ]
    nobody = GroupReport("broker-a", "c", ("10.0.0.1:10911",))
    assert [finding.what for finding in of_group(nobody)] == ["no replica of broker-a is responding"]


def test_consumer_groups_that_miss_messages_or_members_are_named() -> None:
    def group(name: str = "g", consumers: int = 1, behind: int = 0, *warnings: str) -> Summary:
        return Summary(name, consumers, "CLUSTERING", 1, behind, ["broker-a"], list(warnings))

    assert not list(of_consumers([group(), group(behind=9), group(consumers=0), group("CID_RMQ_SYS_X", 0, 9)]))
    assert [each.what for each in of_consumers([group(consumers=0, behind=9)])] == ["consumer group g has no consumers"]
    found = list(of_consumers([group("g", 2, 0, "members subscribe differently to T")]))
    assert [each.what for each in found] == ["messages of g may wait for another member"]
