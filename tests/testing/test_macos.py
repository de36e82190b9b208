"""The servers' fallbacks for macOS, reached on Linux by removing the names that macOS lacks."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from broker.store import fs
from trimq import platform

MACOS = Path(__file__).resolve().parents[1] / "support" / "macos"


@pytest.mark.parametrize("sync", [platform.sync_data, platform.sync_file])
@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "raised"])]
)
def test_a_sync_is_a_full_one_and_falls_back_only_where_that_is_unsupported(sync, error, calls, monkeypatch):
    made = []

    def full(*arguments):
        assert arguments == (7, 51)
        made.append("full")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", lambda _: made.append("fsync"))
    monkeypatch.delattr(os, "fdatasync")
    try:
        sync(7)
    except OSError:
        made.append("raised")
    assert made == calls


@pytest.mark.trio
@pytest.mark.parametrize("thread", dict.fromkeys([fs.PythonDiskThread, fs.DiskThread]))
@pytest.mark.parametrize("count", [1, 32, 10_000])  # one read of the pipe exactly; more than a pipe holds
async def test_the_disk_thread_reports_every_write_through_a_pipe(thread, count, tmp_path, monkeypatch):
    monkeypatch.setattr(fs, "DiskThread", thread)
    for name in ("eventfd", "posix_fallocate"):
        monkeypatch.delattr(os, name)
    pipes, open_pipe = [], platform.open_counter
    monkeypatch.setattr(platform, "open_counter", lambda: pipes.append(open_pipe()) or pipes[-1])
    file = await fs.RealFileSystem(tmp_path).open("log", create=True)
    assert not await file.allocate(0, 4096)
    results = []
    for at in range(count):
        file.begin_write(at, [b"x"], results.append, sync=at == count - 1)
    own = {(found.st_dev, found.st_ino) for found in map(os.stat, (tmp_path / "log", *pipes[0]))}
    assert own <= open_files()
    with trio.fail_after(60):
        await file.aclose()
    assert (results, (tmp_path / "log").read_bytes()) == ([None] * count, b"x" * count)
    assert len(pipes) == 1
    assert own.isdisjoint(open_files())


def open_files():
    """Return what this process has open. A count would include what other threads open meanwhile."""
    found = set()
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError):
            status = os.fstat(int(descriptor))
            found.add((status.st_dev, status.st_ino))
    return found


@pytest.mark.parametrize("proc", ["/proc", "/no/proc"])
def test_a_process_is_recognised_by_its_environment(proc, monkeypatch):
    monkeypatch.setattr(platform, "PROC", Path(proc))
    environment = {**os.environ, "TOKEN": "/a%20b:9876"}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env=environment) as child:
        child.stdin.write(b"\n")
        child.stdout.read(1)
        assert platform.runs_with(child.pid, "TOKEN=/a%20b:9876")
        assert not platform.runs_with(child.pid, "TOKEN=/a%20b:987")
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # a zombie
        assert not platform.runs_with(child.pid, "TOKEN=/a%20b:9876")
    assert not platform.runs_with(child.pid, "TOKEN=/a%20b:9876")


def test_the_boot_id_comes_from_sysctl(tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "PROC", tmp_path)
    assert platform.boot_id() == ""
    (tmp_path / "sysctl").write_text('#!/bin/sh\n[ "$*" = "-n kern.bootsessionuuid" ] && echo 1A-2B\n')
    (tmp_path / "sysctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert platform.boot_id() == "1A-2B"


def python(home, *arguments):
    environment = {**os.environ, "PYTHONPATH": f"{MACOS}:{MACOS.parents[2]}", "HOME": str(home)}
    done = subprocess.run([sys.executable, *arguments], cwd=home, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


APPLICATION = """
import os, sys
import trimq.blocking
from trimq.standalone import BrokerThread

def test_this_is_macos():
    assert not hasattr(os, "eventfd")

def test_the_fixtures(mq, mq_cluster):
    for servers in (mq, mq_cluster):
        with trimq.blocking.connect(servers.namesrv) as client:
            assert client.send("orders", b"lamp").offset == 0

def test_standalone_keeps_its_messages(tmp_path):
    for offset in range(2):
        with BrokerThread(tmp_path) as broker, trimq.blocking.connect(broker.namesrv) as client:
            assert client.send("orders", b"lamp", order_key="k").offset == offset
"""


@pytest.mark.long
def test_standalone_and_the_fixtures(tmp_path):
    (tmp_path / "test_application.py").write_text(APPLICATION)
    assert "3 passed" in python(tmp_path, "-m", "pytest", "-q")


@pytest.mark.long
def test_a_local_cluster(tmp_path):
    home = tmp_path / "José's files"
    home.mkdir()

    def cluster(*arguments):
        return python(home, "-m", "trimq", "cluster", *arguments)

    try:
        assert "1000 messages sent" in cluster("up", "--base-port", "0", "--groups", "1")
        pids = json.loads((home / ".trimq/cluster/cluster.json").read_text())["pids"]
        assert cluster("kill", "leader").startswith("killed n")
    finally:
        cluster("wipe")
    assert not [pid for pid in pids.values() if platform.runs_with(pid, f"HOME={home}")]
