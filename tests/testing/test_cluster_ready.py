"""A local cluster that is reported as ready can be used at once."""

import json

import pytest
from click.testing import CliRunner

import trimq.blocking
from tests.support.processes import local_cluster
from trimq.cli import main
from trimq.testing.status import ObservedGroup, wait_ready_blocking


@pytest.mark.slow
def test_a_topic_can_be_created_as_soon_as_a_cluster_with_accounts_is_ready(tmp_path, monkeypatch):
    monkeypatch.setenv("TRIMQ_USER", "root")
    monkeypatch.setenv("TRIMQ_SECRET", "s3cret-root")
    account = json.dumps({"username": "root", "password": "s3cret-root"})
    starting = local_cluster(tmp_path, groups=2, nodes=1, authenticationEnabled="true", initAuthenticationUser=account)
    with starting as cluster, trimq.blocking.connect(cluster.namesrv_address) as mq:
        mq.admin.create_topic("chats", lite=True)
        assert {mq.send("chats", "hi", lite_topic=f"chat-{n}").queue.group for n in range(20)} == set(cluster.groups)


@pytest.mark.slow
def test_a_cluster_is_not_ready_while_a_replica_group_waits_for_accounts(tmp_path, monkeypatch):
    with local_cluster(tmp_path, groups=2, nodes=1) as cluster:
        with trimq.blocking.connect(cluster.namesrv_address) as mq:
            secret = mq.admin.create_account("root", admin=True, broker="broker-a")
        monkeypatch.setenv("TRIMQ_USER", "root")
        monkeypatch.setenv("TRIMQ_SECRET", secret)
        wait_ready_blocking(cluster)
        done = CliRunner().invoke(main, f"admin updateSubGroup -n {cluster.namesrv_address} -g billing")
        assert done.exit_code == 0, done.output


@pytest.mark.parametrize(("waiting", "state"), [((), "healthy"), (("n1",), "unhealthy"), (("n0", "n1"), "unhealthy")])
def test_a_replica_group_is_not_healthy_while_a_replica_waits_for_accounts(waiting, state):
    roles = {"n0": "leader", "n1": "follower"}
    rows = {n: {"role": role, "term": 1, "ready": True, "awaitsAccounts": n in waiting} for n, role in roles.items()}
    assert ObservedGroup("broker-a", rows).state == state
