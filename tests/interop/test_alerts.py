"""The files in deploy/monitoring, checked by Prometheus's own promtool."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.interop

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def promtool() -> str:
    """The installed promtool, or Debian's. The package is only unpacked, because installing it would start a server."""
    home = ROOT / ".interop" / "prometheus"
    unpacked = home / "usr/bin/promtool"
    if not shutil.which("promtool") and not unpacked.exists() and shutil.which("apt-get"):
        home.mkdir(parents=True, exist_ok=True)
        for package in ("promtool", "prometheus"):  # Debian 13 and 12
            subprocess.run(["apt-get", "download", package], cwd=home, check=False, capture_output=True)
        for archive in home.glob("*.deb"):
            subprocess.run(["dpkg", "-x", archive, home], check=True)
    return shutil.which("promtool") or shutil.which(unpacked) or pytest.skip("promtool is not available")


@pytest.mark.parametrize("command", ["check config prometheus.yml", "test rules alerts_test.yml"])
def test_promtool_accepts(promtool: str, command: str) -> None:
    done = subprocess.run([promtool, *command.split()], cwd=ROOT / "deploy/monitoring", capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
