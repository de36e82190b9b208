"""`trimq cluster status` exits with status 0 only for a cluster that it saw serving."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.support.processes import local_cluster
from trimq import blocking
from trimq.cli import main
from trimq.deploy.files import write_cluster
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import query, wait_ready_blocking

pytestmark = pytest.mark.slow


def status(cluster: LocalCluster) -> tuple[int, str, str]:
    """Return the exit status, the state of the only replica group, and the error line."""
    command = [sys.executable, "-m", "trimq", "cluster", "status", "--json", "--dir", str(cluster.directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    return done.returncode, json.loads(done.stdout)["groups"]["broker-a"]["state"], done.stderr.strip()


def test_a_cluster_is_ready_only_when_a_late_name_server_knows_its_leaders(tmp_path: Path) -> None:
    with local_cluster(tmp_path, groups=2, nodes=1) as cluster:
        cluster.stop("namesrv")
        cluster.start("namesrv")
        wait_ready_blocking(cluster)
        with blocking.connect(cluster.namesrv_address) as mq:
            mq.admin.create_topic("t", queues=1)
            with mq.pull() as reader:
                assert [queue.group for queue in reader.queues("t")] == ["broker-a", "broker-b"]


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_a_cluster_with_tls_only_on_its_brokers_becomes_ready(tmp_path, monkeypatch) -> None:
    assert CliRunner().invoke(main, ["certs", str(tmp_path), "127.0.0.1"]).exit_code == 0
    monkeypatch.setenv("TRIMQ_CA", f"{tmp_path}/ca.pem")
    tls = {"tls.server.certPath": f"{tmp_path}/127.0.0.1.pem", "tls.server.keyPath": f"{tmp_path}/127.0.0.1.key"}
    with local_cluster(tmp_path / "cluster", groups=1, nodes=1, **tls) as cluster:
        cluster.stop("namesrv")
        conf = cluster.directory / "conf" / "namesrv.conf"
        conf.write_text(conf.read_text().replace("\ntls.", "\n#tls."))
        cluster.start("namesrv")
        wait_ready_blocking(cluster)
        monkeypatch.delenv("TRIMQ_CA")
        with blocking.connect(cluster.namesrv_address) as mq:
            assert mq.send("t", "x").offset == 0


def test_status_distinguishes_healthy_unknown_and_unhealthy(tmp_path: Path) -> None:
    with local_cluster(tmp_path, groups=1) as cluster:
        assert status(cluster) == (0, "healthy", "")
        added = CliRunner().invoke(main, ["account", "add", "root", "--admin", "-n", cluster.namesrv_address])
        assert added.exit_code == 0, added.output
        code, state, error = status(cluster)
        assert (code, state) == (1, "unknown")
        assert "the request is not signed" in error
        cluster.kill(*cluster.processes)
        assert status(cluster) == (1, "unhealthy", "trimq: the name server is not responding; broker-a has no leader")


def test_a_replica_group_is_healthy_while_it_transfers_its_leadership(tmp_path: Path) -> None:
    def transfer() -> None:
        with blocking.connect(cluster.namesrv_address) as mq:
            for _ in range(5):
                mq.admin.transfer_leader("broker-a")

    with local_cluster(tmp_path, groups=1) as cluster, ThreadPoolExecutor() as threads:
        transfers, states = threads.submit(transfer), set()
        while not transfers.done():
            states.add(query(cluster)["broker-a"].state)
        transfers.result()
    assert states == {"healthy"}


@pytest.mark.long
def test_status_includes_a_replica_group_that_was_added(tmp_path: Path) -> None:
    with local_cluster(tmp_path, groups=1) as cluster:
        with blocking.connect(cluster.namesrv_address) as mq:
            hosts = [cluster.client_address(node, "broker-a") for node in cluster.nodes]
            made = mq.admin.create_replica_group("new", hosts)
        attempts = (query(cluster).get("new") for _ in range(10_000))
        new = next(each for each in attempts if each is not None and each.state == "healthy")
        assert {node: replica["addr"] for node, replica in new.replicas.items()} == made
        cluster.kill("n2")
        result = CliRunner().invoke(main, ["cluster", "status", "--json", "--dir", str(cluster.directory)])
        shown = json.loads(result.stdout)["groups"]["new"]
        assert (shown["state"], shown["replicas"]["n2"]["role"]) == ("unhealthy", "down")


@pytest.mark.long
def test_a_replica_group_that_was_deleted_is_no_longer_expected(tmp_path: Path) -> None:
    def run(line: str) -> tuple[int, str]:
        result = CliRunner().invoke(main, ["cluster", *line.split(), "--dir", str(cluster.directory)])
        return result.exit_code, result.stdout

    with local_cluster(tmp_path, groups=2) as cluster:
        with blocking.connect(cluster.namesrv_address) as mq:
            mq.admin.remove_replica_group("broker-b", force=True)
        for line in ("status", "up --no-demo"):
            code, shown = run(line)
            assert (code, "broker-a" in shown, "broker-b" in shown) == (0, True, False), shown
        cluster.kill(*cluster.nodes)
        assert run("status")[0] == 1


@pytest.mark.long
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_a_cluster_starts_in_the_environment_of_another(tmp_path: Path) -> None:
    def run(line: str) -> subprocess.CompletedProcess[str]:
        script = f'. trimq-cluster/admin.env && exec "$0" -m trimq cluster {line} --dir local'
        command = ["/bin/sh", "-c", script, sys.executable]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=150)

    write_cluster(tmp_path / "trimq-cluster", ["127.0.0.2", "127.0.0.3", "127.0.0.4"])
    try:
        done = run("up --base-port 0 --groups 1")
        assert (done.returncode, "ignoring TRIMQ_CA" in done.stderr) == (0, True), done.stderr
        assert "broker-a is healthy" in run("status").stdout
    finally:
        run("down")


@pytest.mark.parametrize("name", ["up", "status"])
def test_a_command_is_quiet_when_its_reader_has_closed_the_pipe(name, tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with local_cluster(tmp_path, groups=1, nodes=1) as cluster, open(writer, "wb") as closed:
        command = [sys.executable, "-m", "trimq", "cluster", name, "--dir", str(cluster.directory)]
        done = subprocess.run(command, stdout=closed, stderr=subprocess.PIPE, text=True, timeout=120)
        assert (done.returncode, done.stderr) == (1, "")
        assert all(map(cluster.running, cluster.processes))
