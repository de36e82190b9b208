"""The known differences: faults of the product that the specification does not report yet. This list must end empty.

While a name is listed, the model tolerates that fault, or programs avoid the steps that cause it.
`python -m tests.spec --strict` runs without the list. For most entries `test_known.py` has a program that shows the
fault, so that a fix does not leave its entry behind.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

KNOWN = {
    "stranded-letter": "A dead letter that is redriven after its topic was deleted stays in a pop group's lag.",
}
_suspended: set[str] = set()


def is_known(name: str) -> bool:
    """Return whether this difference is excused. Raises `KeyError` for one that is no longer listed."""
    return bool(KNOWN[name]) and name not in _suspended


@contextmanager
def strict(names: Collection[str] = KNOWN) -> Iterator[None]:
    """Report these differences, or all of them."""
    _suspended.update(names)
    try:
        yield
    finally:
        _suspended.clear()
