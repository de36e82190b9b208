"""Divides the seeds or cases of a costly test between the test tiers."""

from __future__ import annotations

import pytest


def tiered(count: int, *, in_ci: int) -> list[object]:
    """Return the seeds below `count` as parameters. Only `tests/run.sh --all` runs those from `in_ci` on."""
    return [seed if seed < in_ci else further(seed) for seed in range(count)]


def further(case: object) -> object:
    """Return a parameter that only `tests/run.sh --all` runs. CI runs the test with its other parameters."""
    return pytest.param(case, marks=pytest.mark.long)
