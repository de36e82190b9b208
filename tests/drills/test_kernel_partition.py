"""Kernel-level partitions. Each drill is a subprocess, because it re-executes itself in new namespaces."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.drills.one_way import STEPS

ROUNDS = int(os.environ.get("TRIMQ_DRILL_ROUNDS") or 2)
ROOT = Path(__file__).parents[2]
PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
_LINKS = b"link add br0 type bridge\nlink add v0 type veth peer name e0\n"


def run(*command: str, within_s: float = 30.0, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    environment = {**os.environ, "PATH": PATH}
    return subprocess.run(
        command, input=stdin, capture_output=True, check=False, cwd=ROOT, env=environment, timeout=within_s
    )


def namespaces_can_be_had() -> bool:
    try:
        return run("unshare", "-Urn", "ip", "-batch", "-", stdin=_LINKS).returncode == 0
    except FileNotFoundError:
        return False


def drill(directory: Path, rounds: int) -> list[str]:
    options = ["--fault", "kernel-partition", "--rounds", str(rounds), "--rate", "300", "--json"]
    return [sys.executable, "-m", "trimq.testing.run3", "drill", "--dir", str(directory), *options]


def left_behind(directory: Path) -> list[str]:
    """Return the command lines of running processes that mention the drill's folder."""
    found: list[str] = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            text = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue  # it ended meanwhile
        if str(directory) in text:
            found.append(text)
    return found


def assert_says_what_is_missing(done: subprocess.CompletedProcess[bytes]) -> None:
    assert done.returncode == 2
    lines = done.stderr.decode().strip().splitlines()
    assert len(lines) == 1, lines
    assert re.match("drill: cannot (create|set up) network namespaces: ", lines[0])
    assert "--fault partition" in lines[0]
    assert not done.stdout


@pytest.mark.long
@pytest.mark.timeout(ROUNDS * 90 + 360)
def test_kernel_partitions_lose_nothing_or_report_what_is_missing(tmp_path: Path) -> None:
    done = run(*drill(tmp_path, ROUNDS), within_s=ROUNDS * 30 + 90)
    if not namespaces_can_be_had():
        assert_says_what_is_missing(done)
        return
    assert done.returncode == 0, done.stderr.decode()
    result = json.loads(done.stdout)
    assert result["rounds_hit"] == ROUNDS
    assert result["acked"] > 300
    assert not any(result[name] for name in ("lost", "duplicates", "reordered", "phantom", "disagree", "two_leaders"))
    assert "kernel-partition (leader isolated)" in done.stderr.decode()
    assert result["failover_ms"]["max"] > 150, "nobody had to be elected: nothing was cut"
    assert left_behind(tmp_path) == []


@pytest.mark.long
def test_ctrl_c_in_the_middle_leaves_nothing_behind(tmp_path: Path, interruptible: None) -> None:
    if not namespaces_can_be_had():
        assert_says_what_is_missing(run(*drill(tmp_path, 1)))
        return
    with subprocess.Popen(
        drill(tmp_path, 6), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, cwd=ROOT, start_new_session=True
    ) as running:
        assert running.stderr is not None
        declared = running.stderr.readline()
        before = left_behind(tmp_path)
        os.killpg(running.pid, signal.SIGINT)  # to the whole process group, as a terminal does
        declared += running.stderr.read()
    assert b"round 1/6" in declared
    assert b"Traceback" not in declared
    assert len(before) == 5, "the drill, the name server, three nodes"
    assert running.returncode == 130
    assert left_behind(tmp_path) == []


@pytest.mark.slow
def test_a_kernel_without_namespace_support_gives_a_one_line_error(tmp_path: Path) -> None:
    if not namespaces_can_be_had():
        assert_says_what_is_missing(run(*drill(tmp_path, 1)))
        return
    forbid = 'echo 0 >/proc/sys/user/max_net_namespaces && exec "$@"'
    assert_says_what_is_missing(run("unshare", "-Ur", "sh", "-c", forbid, "sh", *drill(tmp_path, 1)))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_one_way_partition_drops_packets_in_that_direction_only() -> None:
    done = run(sys.executable, "-m", "tests.drills.one_way")
    if not namespaces_can_be_had():
        assert done.returncode == 2
        return
    assert done.returncode == 0, done.stderr.decode()
    found = json.loads(done.stdout)
    assert found["b"] == [name for name, cuts in STEPS if ("a", "b") not in cuts]
    assert found["a"] == [name for name, cuts in STEPS if ("b", "a") not in cuts]
    assert found["connecting"] == "TimeoutError", "a lost packet is not answered"
