"""Every `trimq admin` command reports the expected values for known data, as text and as JSON.

`tests/interop/test_same_figures.py` runs the same steps with RocketMQ's mqadmin. Commands that change a replica group
need several processes and are in `tests/drills/group_commands.py`.
"""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest
import trio

from broker.server import statistics
from tests.cli.helpers.commands import commands
from tests.cli.helpers.output_values import (
    STEPS,
    walk,
)
from trimq.cli.admin import command as admin

# fmt: on


@pytest.mark.parametrize("form", ["text", "json"])
def test_every_command_reports_correct_figures(form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics, "SAMPLE_S", 0.2)
    trio.run(walk, tmp_path, form)


def test_no_command_is_left_out() -> None:
    names = [path for path, found in commands(admin) if not isinstance(found, click.Group)]
    names = [path for path in names if path[0] not in ("group", "topic", "diverged")]  # these need several brokers
    names = [path for path in names if not re.search("Lite|Parent", path[0])]  # see tests/spec/test_lite_topics.py
    requested = {tuple(step.line.split()[:count]) for step in STEPS for count in (1, 2)}
    assert not set(names) - requested
