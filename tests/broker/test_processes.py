"""A node whose replica groups run in separate processes."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

import trimq.blocking
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.slow


def write_node(folder, *extra):
    port, common = free_port(), "bindAddress=127.0.0.1\nwebSocketEnable=false\n"
    (folder / "namesrv.conf").write_text(f"{common}listenPort={port}\nkvConfigPath=kv.json\n")
    for number, more in enumerate(extra, 1):
        (folder / f"broker{number}.conf").write_text(
            f"{common}brokerName=g{number}\nnamesrvAddr=127.0.0.1:{port}\nstorePathRootDir=g{number}\nmetricsPort=-1\n"
            f"listenPort={free_port()}\nnodeProcess={number}\n{more}"
        )
    return f"127.0.0.1:{port}"


@contextmanager
def running(folder, **environment):
    command = [sys.executable, "-m", "trimq", "node", str(folder)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes, env={**os.environ, "PYTHONPATH": str(ROOT), **environment}) as node:
        try:
            yield node
        finally:
            node.kill()


def pids(mq):
    return {group.name: each.pid for group in mq.admin.replica_groups() for each in group.replicas.values()}


def test_a_crashed_process_is_restarted_alone_and_none_outlives_the_node(tmp_path):
    namesrv = write_node(tmp_path, "", "")
    with running(tmp_path) as node:
        assert ", g2 at " in node.stdout.readline()
        with trimq.blocking.connect(namesrv) as mq:
            mq.admin.create_topic("jobs", queues=1)
            before = pids(mq)
            assert {*before.values()} == {child.pid for child in psutil.Process(node.pid).children()}
            (tmp_path / "broker1.conf").rename(tmp_path / "away")  # the other process does not need it
            os.kill(before["g2"], signal.SIGKILL)
            assert {mq.send("jobs", "x", order_key=key).queue.group for key in "ab"} == {"g1", "g2"}
            after = pids(mq)
        assert (after["g1"] == before["g1"], after["g2"] == before["g2"]) == (True, False)
        node.kill()
        (tmp_path / "away").rename(tmp_path / "broker1.conf")
        assert "has exited, restarting it" in node.communicate(timeout=20)[1]  # its processes share that pipe
    with running(tmp_path) as node:
        assert "is ready" in node.stdout.readline()
        node.terminate()
        assert node.communicate(timeout=30)[1].count("broker stopping") == 3
        assert node.returncode == 0


def test_under_a_watchdog_a_process_that_hangs_is_restarted(tmp_path):
    namesrv = write_node(tmp_path, "", "")
    with running(tmp_path, NOTIFY_SOCKET=str(tmp_path / "systemd"), WATCHDOG_USEC="5000000") as node:
        assert "is ready" in node.stdout.readline()
        with trimq.blocking.connect(namesrv, default_timeout=60) as mq:
            mq.admin.create_topic("jobs", queues=1)
            frozen = psutil.Process(pids(mq)["g2"])
            frozen.suspend()
            try:
                frozen.wait(60)
            finally:
                with suppress(psutil.NoSuchProcess):
                    frozen.kill()
            assert {mq.send("jobs", "x", order_key=key).queue.group for key in "ab"} == {"g1", "g2"}


def test_a_process_that_cannot_start_ends_the_node(tmp_path):
    write_node(tmp_path, "", "")
    (tmp_path / "g2").write_text("not a directory")
    with running(tmp_path) as node:
        log = node.communicate(timeout=30)[1]
    assert (node.returncode, "broker: g2: " in log, "process 2 cannot start" in log) == (1, True, True)


def test_processes_cannot_share_a_replication_port(tmp_path):
    raft = "enableDLegerCommitLog=true\ndLegerPeers=n0-127.0.0.1:40911\ndLegerSelfId=n0\n"
    write_node(tmp_path, raft, raft)
    with running(tmp_path) as node:
        assert "they need the same nodeProcess" in node.communicate(timeout=30)[1]
