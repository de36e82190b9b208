"""`trimq drill --jobs`, from the command line."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from trimq.cli.drill import drill
from trimq.testing.drill.cluster import delete_cluster


@pytest.mark.long
@pytest.mark.timeout(900)
def test_jobs_run_once_through_deployments_and_survive_kills(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "trimq", "drill", "--jobs", "--kills", "2", "--json", "--dir", str(tmp_path)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except BaseException:
        delete_cluster(tmp_path / "jobs")
        raise
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert list(result["counts"]) == ["graceful", "violent"]
    assert all(result["disruptions"].values())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--kills 3", "--kills requires --jobs"),
        ("--jobs --fault pause", "--fault cannot be combined with --jobs"),
        ("--jobs --deployments 0 --kills 0 --outages 0", "at least one deployment, kill or outage"),
    ],
)
def test_options_that_would_be_ignored_are_rejected(tmp_path: Path, arguments: str, message: str) -> None:
    result = CliRunner().invoke(drill, [*arguments.split(), "--dir", str(tmp_path)])
    assert result.exit_code == 2
    assert message in result.output
