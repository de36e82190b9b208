"""Formatting of wire timestamps for operators."""

from __future__ import annotations

from datetime import UTC, datetime

__all__ = ["utc"]


def utc(millis: int) -> str:
    """Format a timestamp in milliseconds as UTC, to the second. Returns "" if it is not set."""
    if millis <= 0:
        return ""
    return datetime.fromtimestamp(millis / 1000, tz=UTC).isoformat(sep=" ", timespec="seconds").removesuffix("+00:00")
