"""Settings and hooks shared by all tests."""

import gc
import os
from pathlib import Path

import pytest
from hypothesis import settings

# Disable Hypothesis deadlines, because on a busy machine any example can exceed the default of 200 ms.
settings.register_profile("trimq", deadline=None)
settings.load_profile("trimq")

# Commands, including those in subprocesses, must not use the developer's saved contexts. This path cannot exist.
os.environ["TRIMQ_CONTEXTS_FILE"] = str(Path(os.devnull, "contexts.json"))
os.environ.pop("TRIMQ_CONTEXT", None)


@pytest.fixture(scope="module", autouse=True)
def _short_collections() -> None:
    """Exclude pytest's objects from earlier files from the full garbage collection that starts every simulation."""
    gc.collect()
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """In a parallel run, start the files with the longest timeouts first, so that none is left running at the end."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    longest: dict[Path, int] = {}
    for item in items:
        timeout = item.get_closest_marker("timeout")
        seconds = timeout.args[0] if timeout else int("slow" in item.keywords)
        longest[item.path] = max(longest.get(item.path, 0), seconds)
    items.sort(key=lambda item: longest[item.path], reverse=True)
