"""The procedure of docs/reference/migration.md, between Apache RocketMQ 5.5 and three trimq nodes, both ways."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.interop.apache55 import run_isolated
from tests.interop.migration import POP, PUSH

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]


def test_nothing_is_lost_and_consumers_continue(tmp_path: Path) -> None:
    result = run_isolated("tests.interop.migration", tmp_path)
    print(result)
    assert result["there"]["sent"] == 100_000
    for way in (result["there"], result["back"]):
        assert way["lost"] == {PUSH: 0, POP: 0}
        assert way["new"] == way["old"], "offsets, consume mode and accounts"
        assert way["new"]["mode"] == "POP"
        assert way["runs"][0]["waiting"], "timers were pending at the switch, and reported"
        assert "positions in lite topics" in way["runs"][0]["left_out"]
        for group in (PUSH, POP):
            assert 0 < way["processed_at_switch"][group] < way["sent"]
            assert way["duplicates"][group] < way["processed_at_switch"][group] / 10
    assert result["there"]["runs"][0]["unsettled_pops"]
