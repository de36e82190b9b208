"""Helpers that `test_frameworks.py` shares with other tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.interop.helpers.postgres import Server

ROOT = Path(__file__).resolve().parents[3]
WITHIN_S = 120


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WITHIN_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture
def postgres() -> Iterator[str]:
    """The address of a private PostgreSQL server for this test."""
    with closing(Server()) as server:
        yield server.url
