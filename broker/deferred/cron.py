"""Cron expressions: evaluation in a time zone."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

from trimq.message.cron import expand

__all__ = ["next_time"]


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
