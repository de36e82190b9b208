"""The failures of a consumer's request that is being retried: their log levels, and the latest denial."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import anyio

from trimq.errors import BrokerError, Denied, TrimqError
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

if TYPE_CHECKING:
    from trimq.client.connection import Instance

__all__ = ["Denials", "FailureStreak"]

STUCK_AFTER = 8
"""The number of consecutive broker errors after which a warning is logged."""
DENIAL_VALID_S = 5.0
"""A request that is still denied is repeated within this time."""


class Denials:
    """The latest lack of a right, a login or a group that keeps one of a client's consumers from its messages."""

    def __init__(self, _: Instance) -> None:
        self._latest, self._until = "", 0.0

    def note(self, error: TrimqError) -> None:
        self._latest, self._until = error.message, anyio.current_time() + DENIAL_VALID_S

    @property
    def current(self) -> str:
        return self._latest if anyio.current_time() < self._until else ""


class FailureStreak:
    """A run of consecutive failures. It warns once about a denial, and once about broker errors that persist."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.reset()

    def reset(self) -> None:
        """Reset the counts after a success."""
        self._errors = self._denials = 0

    def level(self, error: TrimqError) -> int:
        """Count a failure, and return the level at which to log it."""
        warn = False
        if isinstance(error, Denied):
            if error.reason in (Reason.MISSING_RIGHT, Reason.LOGIN_FAILED):  # a pause is deliberate
                self._instance.feature(Denials).note(error)
            self._denials += 1
            warn = self._denials == 1
        elif isinstance(error, BrokerError):
            if error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                self._instance.feature(Denials).note(error)
            self._errors += 1
            warn = self._errors == STUCK_AFTER
        return logging.WARNING if warn else logging.INFO
