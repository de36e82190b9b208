"""Counted nouns for messages and command output."""

from __future__ import annotations

__all__ = ["plural"]


def plural(number: int, noun: str) -> str:
    """Return a number with its noun: "1 message", "2,000 messages". The noun's plural must end in a plain "s"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
