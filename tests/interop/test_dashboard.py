"""rocketmq-dashboard and rocketmq-exporter are not published, and can only be built from source.

This test reports if they appear on Maven Central, in which case their pages and metrics need rows of their own. Until
then `test_mqadmin.py` covers their requests, because the dashboard uses mqadmin's 5.x admin library.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.interop.table import NOT_TO_BE_HAD, Row, record

PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:get"


@pytest.mark.interop
@pytest.mark.timeout(540)
@pytest.mark.parametrize("artifact", ["rocketmq-dashboard", "rocketmq-exporter"])
def test_it_is_published(artifact: str, tmp_path: Path) -> None:
    if shutil.which("mvn") is None:
        why = "no mvn on this machine"
    else:
        requested = f"org.apache.rocketmq:{artifact}:RELEASE"
        done = subprocess.run(
            ["mvn", "-B", "-q", PLUGIN, f"-Dartifact={requested}", "-Dtransitive=false"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=150,
            check=False,
        )
        assert done.returncode != 0, f"{requested} is to be had now: run it"
        why = f"Maven Central has no org.apache.rocketmq:{artifact}"
    record(
        Row(
            client=artifact,
            version="",
            feature="pages" if artifact.endswith("dashboard") else "metrics",
            result=NOT_TO_BE_HAD,
            note=why,
        )
    )
    pytest.skip(why)
