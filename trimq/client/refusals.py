"""Log levels for the failures of a request that is being retried."""

from __future__ import annotations

import logging

from trimq.errors import BrokerError, Denied, TrimqError

__all__ = ["FailureStreak"]

STUCK_AFTER = 8
"""The number of consecutive broker errors after which a warning is logged."""


class FailureStreak:
    """A run of consecutive failures. It warns once about a denial, and once about broker errors that persist."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Reset the counts after a success."""
        self._errors = self._denials = 0

    def level(self, error: TrimqError) -> int:
        """Count a failure, and return the level at which to log it."""
        warn = False
        if isinstance(error, Denied):
            self._denials += 1
            warn = self._denials == 1
        elif isinstance(error, BrokerError):
            self._errors += 1
            warn = self._errors == STUCK_AFTER
        return logging.WARNING if warn else logging.INFO
