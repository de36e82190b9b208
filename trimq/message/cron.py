"""The form in which brokers store a cron expression."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["expand"]

SHORTHANDS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


def expand(cron: str) -> str:
    """Replace a shorthand and Quartz's `?` with plain fields. Raises `ValueError`."""
    fields = cron.split()
    if fields and fields[0].startswith("@"):
        if len(fields) > 1 or fields[0].lower() not in SHORTHANDS:
            raise ValueError(f"a shorthand must be one of {', '.join(SHORTHANDS)}")
        return SHORTHANDS[fields[0].lower()]
    if len(fields) not in (5, 6) or "?" not in (fields[-3], fields[-1]):
        return cron
    if len(fields) == 6 and re.search(r"(^|[,-])\d", fields[-1]):
        raise ValueError("with `?`, give weekdays by name (MON-FRI): 1 is Sunday in Quartz and Monday in cron")
    for index in (-3, -1):
        if fields[index] == "?":
            fields[index] = "*"
    return " ".join(fields)
