"""Apache RocketMQ 5.5 and trimq respond alike to one script, except as the manual says."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.interop.apache55 import run_isolated
from tests.interop.differential import manual
from tests.interop.differential.transcript import differences

pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]


def test_the_differences_are_those_in_the_manual(tmp_path: Path) -> None:
    result = run_isolated("tests.interop.differential", tmp_path)
    assert len(result["apache"]) > 300
    found, rows = differences(result["apache"], result["trimq"]), manual.listed()
    assert manual.unlisted(rows, found) == []
    assert manual.gone(rows, found) == []
