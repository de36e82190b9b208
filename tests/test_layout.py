"""Rules about the tests themselves."""

import re

import pytest

from tests.support.selection import ROOT, can_start_broker


def test_no_file_imports_a_test_file() -> None:
    importing = re.compile(
        r"(?m)^\s*(from tests[\w.]*\.test_\w+ import|from tests[\w.]* import .*\btest_|import tests)"
    )
    assert [path.name for path in (ROOT / "tests").rglob("*.py") if importing.search(path.read_text())] == []


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("wire/test_frame.py", False),
        ("raft/core/test_election.py", False),
        ("broker/consuming/test_pop.py", True),
        ("client/test_send_order.py", True),
        ("cli/test_run.py", True),
    ],
)
def test_the_fast_tier_finds_the_files_that_can_start_a_broker(file: str, expected: bool) -> None:
    assert can_start_broker(ROOT / "tests" / file) is expected
