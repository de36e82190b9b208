"""The result of a health check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from trimq.errors import BrokerError, Denied
from trimq.wire.codes import ResponseCode

__all__ = ["Finding", "unchecked"]


@dataclass(frozen=True, slots=True)
class Finding:
    what: str
    seen: str
    """The evidence."""
    next: str
    """The recommended next step."""
    state: Literal["unhealthy", "unknown"] = "unhealthy"
    """`unknown` means that a check could not run, so there may or may not be a fault."""


def unchecked(subject: str, error: BaseException) -> Finding:
    """Return the finding for a check that could not run."""
    denied = isinstance(error, Denied) or (isinstance(error, BrokerError) and error.code == ResponseCode.NO_PERMISSION)
    advice = "set TRIMQ_USER and TRIMQ_SECRET to an account with the --look right"
    retry = "fix the cause, then run trimq doctor again"
    return Finding(f"{subject} could not be checked", str(error), advice if denied else retry, "unknown")
