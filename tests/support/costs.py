"""Keeps CI within its time, by leaving the cases that take the most CPU time to `tests/run.sh --full`.

They are listed in `tests/costly.txt`, which `--record-costs` writes. So CI runs every new or renamed test.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator, Mapping
from pathlib import Path

import pytest

LIST = Path(__file__).parents[1] / "costly.txt"
BUDGET_S = 700
"""The CPU time of CI's tests. On two cores, they and the checks then take less than 12 minutes."""
CHEAP_S = 0.2
"""CI runs every case that takes less."""
ESSENTIAL = (
    "test_kills_lose_nothing_and_no_reported_consumer_offset_goes_back",
    "test_a_seeded_run_has_no_loss_duplicates_or_reordering",
    "test_the_cluster_agrees_with_the_model",
    "test_deployments_and_leader_transfers_repeat_nothing",
    "test_a_restricted_account_never_receives_the_marker",
    "test_every_crash_point",
    "test_send_consume_and_inspect",
    "test_tasks_results_control_and_events",
    "test_a_follower_with_outdated_accounts_keeps_no_service_away",
    "test_clients_and_commands_leave_a_name_server_that_is_cut_off",
)
"""CI runs a case of each of these and of each file, whatever it costs."""


def costly(costs: Mapping[str, float], budget_s: float = BUDGET_S) -> list[str]:
    """Return the cases that do not fit. For breadth, a function's second case counts double, its third triple."""
    cases, ranks = Counter[str](), dict[str, float]()
    for case in sorted(costs, key=costs.__getitem__):
        file, function = case.partition("::")[0], case.partition("[")[0]
        cases.update((file, function))
        is_essential = cases[file] == 1 or (function.endswith(ESSENTIAL) and cases[function] == 1)
        ranks[case] = 0 if is_essential or costs[case] < CHEAP_S else costs[case] * cases[function]
    left_out = []
    for case in sorted(ranks, key=ranks.__getitem__):
        budget_s -= costs[case]
        if budget_s < 0 and ranks[case]:
            left_out.append(case)
    return sorted(left_out)


def mark_costly(items: list[pytest.Item]) -> None:
    listed = set(LIST.read_text(encoding="utf-8").splitlines())
    for item in items:
        if item.nodeid in listed:
            item.add_marker("costly")


class Recorder:
    """The plugin for `--record-costs`. Workers measure, and the main process writes the list."""

    def __init__(self) -> None:
        self._began = 0.0
        self._costs: dict[str, float] = {}

    def pytest_runtest_logstart(self) -> None:
        self._began = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.user_properties.append(("cpu_s", _cpu_s() - self._began))
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._costs[report.nodeid] = float(str(dict(report.user_properties).get("cpu_s", 0)))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        options = session.config.option
        is_whole = len(self._costs) == session.testscollected and not (options.file_or_dir or options.keyword)
        if is_whole and "PYTEST_XDIST_WORKER" not in os.environ:
            LIST.write_text("".join(f"{case}\n" for case in costly(self._costs)), encoding="utf-8")


def _cpu_s() -> float:
    """Return the CPU time of this process and its finished children."""
    return sum(os.times()[:4])
