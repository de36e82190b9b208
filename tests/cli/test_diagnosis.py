"""`doctor` and the console name the cause of each fault, and report health once the advice has been followed."""

import re
from pathlib import Path

import pytest

from tests.cli.diagnosis import FAULTS, diagnose
from tests.support.seeds import further

IN_CI = (
    "a node crashes",
    "a disk is replaced",
    "a majority is lost",
    "a disk hangs",
    "a new replica group lacks the accounts",
)
CASES = [fault if fault.name in IN_CI else further(fault) for fault in FAULTS]


def test_every_row_of_the_failure_table_is_covered():
    page = (Path(__file__).parents[2] / "docs/reference/operations.md").read_text()
    rows = re.findall(r"^\| (a [^|]+) \|", page.partition("## Failures")[2].partition("\n#")[0], re.M)
    assert len(rows) >= 9
    assert set(rows) <= {fault.name for fault in FAULTS}


@pytest.mark.trio
@pytest.mark.parametrize("fault", CASES, ids=lambda fault: fault.name)
async def test_the_cause_is_named_and_the_advice_repairs_it(fault, monkeypatch, autojump_clock, tmp_path):
    await diagnose(fault, monkeypatch, autojump_clock, tmp_path, alerts=False)
