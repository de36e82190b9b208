"""Clusters from an installed wheel, outside any checkout. The wheel is built from an sdist of the last commit."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.blocks import ROOT
from trimq.version import VERSION

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]


def run(*command, cwd=None, **environment):
    """Run a command without compiling the extensions, which `deploy/wheels.py` tests."""
    environment = {**os.environ, "TRIMQ_PURE": "1", **environment}
    return subprocess.run(command, cwd=cwd, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.fixture(scope="module")
def installed(tmp_path_factory) -> Path:
    """The `bin` directory of a new environment."""
    home = tmp_path_factory.mktemp("wheel")
    run("git", "clone", "-q", ROOT, home / "source")
    run(sys.executable, "-m", "build", "-o", home / "dist", home / "source")
    assert not run("git", "status", "--porcelain", cwd=home / "source")
    shutil.rmtree(home / "source")
    run(sys.executable, "-m", "venv", home / "venv")
    run(home / "venv/bin/pip", "install", *home.glob("dist/*.whl"))
    return home / "venv/bin"


def test_the_wheel_knows_its_commit(installed, tmp_path):
    head = run("git", "rev-parse", "HEAD", cwd=ROOT)[:8]
    assert run(installed / "python", "-m", "trimq", "--version", cwd=tmp_path) == f"trimq {VERSION}+{head}\n"


def test_a_local_cluster_is_one_command(installed, tmp_path):
    def cluster(*arguments):
        return run(installed / "trimq", "cluster", *arguments, cwd=tmp_path, HOME=str(tmp_path))

    try:
        print(printed := cluster("up", "--base-port", "0"))
        assert "1000 messages sent" in printed
        groups = json.loads(cluster("status", "--json"))["groups"].values()
        assert [group["state"] for group in groups] == ["healthy"] * 3
        assert "passed: no messages lost" in cluster("drill", "--rounds", "1", "--rate", "200")
    finally:
        cluster("wipe")
    assert not (tmp_path / ".trimq/cluster").exists()


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs Prometheus")
def test_three_secured_machines_are_five_commands(installed, tmp_path):
    subprocess.run([sys.executable, "-m", "tests.interop.three_machines", installed, tmp_path], cwd=ROOT, check=True)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_accepts_the_units(installed, tmp_path):
    for unit in (*ROOT.glob("deploy/systemd/*.service"), ROOT / "trimq/deploy/trimq.service"):
        copy = tmp_path / unit.name.replace("@", "@a")
        copy.write_text(unit.read_text().replace("/opt/trimq/bin", str(installed)))
        done = subprocess.run(["systemd-analyze", "verify", copy], capture_output=True, text=True)
        assert (done.returncode, "trimq" in done.stderr) == (0, False), done.stderr
