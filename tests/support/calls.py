"""What work costs, in calls: a count that is the same on every machine, however busy it is."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def counted_calls() -> Iterator[Counter[str]]:
    """Calls of functions, Python's (a coroutine's every resumption too) and C's, while the block runs."""
    found: Counter[str] = Counter()

    def count(frame: FrameType, event: str, arg: object) -> None:
        found["calls"] += event in ("call", "c_call")

    collecting = gc.isenabled()
    gc.disable()  # a collection calls what other tests left behind: finalisers, and a callback of Hypothesis
    sys.setprofile(count)
    try:
        yield found
    finally:
        sys.setprofile(None)
        if collecting:
            gc.enable()


def calls(work: Callable[[], object]) -> int:
    with counted_calls() as found:
        work()
    return found["calls"]
