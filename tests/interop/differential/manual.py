"""The table of known differences in docs/internals/protocol.md."""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from tests.interop.differential.transcript import ABSENT, Difference

PAGE = Path(__file__).parents[3] / "docs/internals/protocol.md"
Row = list[list[str]]
"""For each part of a `Difference`, patterns of which one must match. An empty list matches any present value."""


def listed() -> list[Row]:
    section = PAGE.read_text().partition("### 11.1 ")[2].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall(r"`([^`]+)`", cell) for cell in line.split("|")[1:5]] for line in lines]


def _covers(row: Row, difference: Difference) -> bool:
    return all(
        any(fnmatchcase(value, pattern) for pattern in patterns) if patterns else value != ABSENT
        for patterns, value in zip(row, difference, strict=True)
    )


def unlisted(rows: Sequence[Row], found: Sequence[Difference]) -> list[Difference]:
    return [each for each in found if not any(_covers(row, each) for row in rows)]


def gone(rows: Sequence[Row], found: Sequence[Difference]) -> list[tuple[str, list[str]]]:
    """Return each pattern that matches no difference, with the requests of its row."""
    return [
        (pattern, row[0])
        for row in rows
        for column, patterns in enumerate(row)
        for pattern in patterns
        if not any(_covers(row, each) and fnmatchcase(each[column], pattern) for each in found)
    ]
