"""Cron expressions: expansion of shorthands, and evaluation in a time zone."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from typing import Final
from zoneinfo import ZoneInfo

__all__ = ["expand", "next_time"]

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


def next_time(cron: str, zone: ZoneInfo, from_ms: int, *, back: bool = False) -> int | None:
    """Return the first time after `from_ms`, or with `back` the last before it, or None. Raises `ValueError`."""
    from cronsim import CronSimError

    try:
        # In the hour that repeats when daylight saving ends, a later time of day may already have passed.
        times = _times(expand(cron).split(), zone, from_ms, back)
        return next((time for time in times if (time < from_ms if back else time > from_ms)), None)
    except (CronSimError, TypeError, AssertionError) as error:
        raise ValueError(f"{error}; the fields are [second] minute hour day month weekday") from None


def _times(fields: list[str], zone: ZoneInfo, from_ms: int, back: bool) -> Iterator[int]:
    """Yield the matching times, starting with the minute of `from_ms`.

    cronsim handles daylight saving only for five fields, so it finds the minutes and the seconds are added here.
    """
    from cronsim import CronSim

    start = datetime.fromtimestamp(from_ms / 1000 - (0 if back else 60), zone)
    seconds = sorted(CronSim(" ".join(fields), start).seconds, reverse=back)
    for minute in CronSim(" ".join(fields[-5:]), start, reverse=back):
        for second in seconds:
            yield (int(minute.timestamp()) + second) * 1000
