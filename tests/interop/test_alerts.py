"""The files in deploy/monitoring, checked by Prometheus's own promtool."""

from __future__ import annotations

import json
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest
import trio.testing

from tests.cli.diagnosis import FAULTS, SCRAPE_S, diagnose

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


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_the_alerts_name_the_cause_and_end_with_the_repair(promtool, fault, monkeypatch, tmp_path) -> None:
    clock = trio.testing.MockClock(autojump_threshold=0)
    scrapes, at_fault = trio.run(partial(diagnose, fault, monkeypatch, clock, tmp_path, alerts=True), clock=clock)

    def values(name: str) -> str:
        before = [{}, *scrapes]
        return " ".join(
            now.get(name, "stale" if name in last else "_") for last, now in zip(before, scrapes, strict=False)
        )

    def firing(scrape: int, alerts: set[str]) -> dict[str, object]:
        return {
            "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{scrape * SCRAPE_S}s",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in sorted(alerts)],
        }

    test = {
        "interval": f"{SCRAPE_S}s",
        "input_series": [{"series": name, "values": values(name)} for name in sorted(set().union(*scrapes))],
        "promql_expr_test": [firing(at_fault, fault.alerts), firing(len(scrapes) - 1, set())],
    }
    rules = [str(ROOT / "deploy/monitoring/alerts.yml")]
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": rules, "evaluation_interval": f"{SCRAPE_S}s", "tests": [test]})
    )
    done = subprocess.run([promtool, "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
