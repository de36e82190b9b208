"""Settings and hooks shared by all tests."""

import gc
import logging
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies

from tests.support.costs import Recorder, mark_costly
from tests.support.selection import BROKER_FIXTURES, can_start_broker
from trimq.logs import FieldsFormatter

# Hypothesis has no deadline, because on a busy machine any example can exceed the default of 200 ms.
settings.register_profile("fresh", deadline=None)
settings.register_profile("seeded", deadline=None, derandomize=True)
settings.load_profile("seeded")

gc.set_threshold(20_000)  # by default, collections take a third of the time that it takes to import the tests

TESTS = Path(__file__).parent
pytest.register_assert_rewrite(*(".".join(path.relative_to(TESTS.parent).parts) for path in TESTS.rglob("helpers")))

# Commands, including those in subprocesses, must not use the developer's saved contexts. This path cannot exist.
os.environ["TRIMQ_CONTEXTS_FILE"] = str(Path(os.devnull, "contexts.json"))
os.environ.pop("TRIMQ_CONTEXT", None)


@pytest.fixture(scope="session", autouse=True)
def _hypothesis_started() -> None:
    """Hypothesis checks once that something refers to its generator, and would not see a frozen object that does."""
    given(strategies.none())(lambda _: None)()


@pytest.fixture(scope="module", autouse=True)
def _short_collections() -> None:
    """Exclude pytest's objects from earlier files from the full garbage collection that starts every simulation."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _restored_logging() -> Iterator[None]:
    """Undo the logging setup of a command that ran in this process. Its handler's stream is closed after the test."""
    root = logging.getLogger()
    level = root.level
    yield
    root.setLevel(level)
    for handler in [each for each in root.handlers if isinstance(each.formatter, FieldsFormatter)]:
        root.removeHandler(handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--without-broker", action="store_true", help="run only the tests that need no broker")
    parser.addoption("--record-costs", action="store_true", help="with tests/run.sh --full, rewrite tests/costly.txt")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_costs"):
        config.pluginmanager.register(Recorder())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("without_broker") and collection_path.match("test_*.py") and can_start_broker(collection_path):
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    mark_costly(items)
    if config.getoption("without_broker"):
        items[:] = [item for item in items if BROKER_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))]
    if "PYTEST_XDIST_WORKER" in os.environ:
        _longest_first(items)


def _longest_first(items: list[pytest.Item]) -> None:
    """Start the files with the longest timeouts first, so that none is left running at the end of a parallel run."""
    longest: dict[Path, int] = {}
    for item in items:
        timeout = item.get_closest_marker("timeout")
        seconds = timeout.args[0] if timeout else int("slow" in item.keywords)
        longest[item.path] = max(longest.get(item.path, 0), seconds)
    items.sort(key=lambda item: longest[item.path], reverse=True)


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Restore the SIGINT handler within the block, because a shell's background jobs and their children ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
