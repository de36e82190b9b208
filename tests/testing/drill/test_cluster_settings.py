"""`trimq cluster up --set`: settings of a new cluster, checked before anything is started."""

from __future__ import annotations

import fcntl
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from trimq.cli import main
from trimq.testing.cluster_deletion import JOB_DRILL_MARKER
from trimq.testing.local_cluster import LocalCluster, free_layout


def test_settings_reach_every_broker_and_those_in_common_the_name_server(tmp_path: Path) -> None:
    settings = {"webSocketAllowedOrigins": "http://127.0.0.1:8000", "vipChannelEnable": "true"}
    cluster = LocalCluster.create(tmp_path, base_port=0, groups=1, extra=settings)
    for node in cluster.nodes:
        text = cluster.configuration_path(node, "broker-a").read_text()
        assert "webSocketAllowedOrigins=http://127.0.0.1:8000\n" in text
        assert "vipChannelEnable=true\n" in text
    text = (tmp_path / "conf" / "namesrv.conf").read_text()
    assert "webSocketAllowedOrigins=http://127.0.0.1:8000\n" in text
    assert "vipChannelEnable" not in text
    assert cluster.websocket_address == f"ws://127.0.0.1:{cluster.layout.namesrv + 4}"


def test_a_local_cluster_is_not_reachable_from_other_hosts(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path, base_port=0)
    files = sorted((tmp_path / "conf").iterdir())
    assert len(files) == 1 + len(cluster.nodes) * len(cluster.groups)
    assert all("bindAddress=127.0.0.1\n" in path.read_text() for path in files)


def run(*arguments):
    return CliRunner().invoke(main, ["cluster", *map(str, arguments)])


@pytest.mark.parametrize("setting", ["webSocketEnable", "=true", "webSocketEnable=", "webSocketEnable=perhaps"])
def test_an_invalid_setting_starts_nothing(setting: str, tmp_path: Path) -> None:
    result = run("up", "--dir", tmp_path / "c", "--base-port", 0, "--set", setting)
    assert result.exit_code in (1, 2)
    assert result.stderr.startswith("trimq: ")
    assert not (tmp_path / "c").exists()


@pytest.mark.parametrize("option", ["--groups=2", "--strategy=sync", "--flush=async", "--set=traceOn=false"])
def test_an_existing_cluster_refuses_options_that_it_would_ignore(option, tmp_path):
    LocalCluster.create(tmp_path, base_port=0, groups=1)
    result = run("up", "--dir", tmp_path, option)
    assert result.exit_code == 1
    assert f"{option.partition('=')[0]} cannot change the existing cluster" in result.stderr
    assert not LocalCluster.load(tmp_path).pids


def test_the_default_directory_is_in_the_home_or_for_run3_in_the_checkout(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert f"no cluster in {tmp_path}/.trimq/cluster:" in run("status").stderr
    assert f"no cluster in {tmp_path}/.run3:" in run("--root", tmp_path, "status").stderr
    LocalCluster.create(tmp_path / ".run3", base_port=0, groups=1)
    assert "--groups cannot change" in run("--root", tmp_path, "--groups", 2).stderr  # run3.sh implies `up`


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (lambda text: "[]", "not a JSON object"),
        (lambda text: "{}", "another version"),
        (lambda text: text[:20], "line"),
        (lambda text: text.replace('"pids"', '"pid"'), "it lacks 'pids'"),
    ],
)
def test_a_damaged_state_file_is_reported_and_can_be_wiped(tmp_path, edit, cause):
    LocalCluster.create(tmp_path, base_port=0)
    path = tmp_path / "cluster.json"
    path.write_text(edit(path.read_text()))
    assert cause in run("status", "--dir", tmp_path).stderr
    assert run("wipe", "--dir", tmp_path).exit_code == 0
    assert not tmp_path.exists()


def test_wipe_deletes_only_a_cluster(tmp_path):
    (tmp_path / "thesis").touch()
    assert run("wipe", "--dir", tmp_path).exit_code == 1
    assert (tmp_path / "thesis").exists()


@pytest.mark.parametrize(
    "others",
    [
        [],
        ["jobs/etl.py", "logs/shop.log", "namespaces/cluster.json", "store/orders.db", "thesis"],
        ["conf/n0-old-broker-a.conf", "history.json", "jobs/workers/w2v/model.py", "workers/w0/worker.py"],
    ],
)
@pytest.mark.parametrize("clusters", [["."], ["trouble"], [".", "jobs"]])
def test_wipe_keeps_the_files_beside_a_cluster(tmp_path, clusters, others):
    directory = tmp_path / "project"
    for name in clusters:
        cluster = LocalCluster.create(directory / name, base_port=0, faulty=name == "trouble")
        cluster.store_path("n0", "broker-a").mkdir(parents=True)
        cluster.log_path("n0").touch()
    if "jobs" in clusters:
        (directory / "jobs/workers/w0").mkdir(parents=True)
        (directory / "jobs/workers/w0/worker.py").touch()
        (directory / "jobs/history.json").touch()
        (directory / "jobs" / JOB_DRILL_MARKER).touch()
    for name in others:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()
    assert run("wipe", "--dir", directory).exit_code == 0
    assert sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()) == others
    assert directory.exists() == bool(others)


def test_a_cluster_in_a_folder_named_like_a_drill_is_kept(tmp_path):
    LocalCluster.create(tmp_path, base_port=0)
    LocalCluster.create(tmp_path / "jobs", base_port=0)
    assert run("wipe", "--dir", tmp_path).exit_code == 0
    assert "has another cluster" in run("drill", "--jobs", "--dir", tmp_path).stderr
    assert (tmp_path / "jobs/cluster.json").exists()


def test_wipe_refuses_a_store_in_use_and_finishes_a_partial_deletion(tmp_path):
    store = LocalCluster.create(tmp_path, base_port=0).store_path("n1", "broker-b")
    store.mkdir(parents=True)
    with (store / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "is in use" in run("wipe", "--dir", tmp_path).stderr
    assert store.exists()
    shutil.rmtree(tmp_path / "conf")
    assert run("wipe", "--dir", tmp_path).exit_code == 0
    assert not tmp_path.exists()


def test_clusters_that_are_not_started_yet_never_get_the_same_ports():
    for _ in range(200):
        ports = [port for groups in (1, 3, 1, 3) for port in free_layout(nodes=3, groups=groups).all_ports()]
        assert len(set(ports)) == len(ports)
