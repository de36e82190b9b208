"""For all tests."""

import gc
import os
from pathlib import Path

import pytest
from hypothesis import settings

# No property has a deadline: on a busy machine anything takes longer than Hypothesis' 200 ms now and then.
settings.register_profile("trimq", deadline=None)
settings.load_profile("trimq")

# Commands, also in subprocesses, must not use the saved contexts of whoever runs the tests. No file can have this path.
os.environ["TRIMQ_CONTEXTS_FILE"] = str(Path(os.devnull, "contexts.json"))
os.environ.pop("TRIMQ_CONTEXT", None)


@pytest.fixture(scope="module", autouse=True)
def _short_collections() -> None:
    """Every simulation begins with a full collection, which need not walk what pytest keeps of earlier files."""
    gc.collect()
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Side by side, files whose tests may take longest come first: none is left in the end."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    longest: dict[Path, int] = {}
    for item in items:
        timeout = item.get_closest_marker("timeout")
        seconds = timeout.args[0] if timeout else int("slow" in item.keywords)
        longest[item.path] = max(longest.get(item.path, 0), seconds)
    items.sort(key=lambda item: longest[item.path], reverse=True)
