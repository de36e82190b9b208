"""The result of a health check."""

from __future__ import annotations

from dataclasses import dataclass
from shlex import quote
from typing import Literal

from trimq.errors import BrokerError, Denied, TrimqError
from trimq.remoting.listening import host_of
from trimq.wire.codes import ResponseCode

__all__ = ["Finding", "unchecked", "untrusted"]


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
    if "requires TLS" in str(error):
        advice = "set TRIMQ_CA to the cluster's ca.pem"
    retry = "fix the cause, then run trimq doctor again"
    return Finding(f"{subject} could not be checked", str(error), advice if denied else retry, "unknown")


def untrusted(address: str, error: TrimqError | None) -> Finding | None:
    """Return the finding for a server that is running, if the error is that of its TLS handshake."""
    if error is None or not (reason := error.message.partition(": TLS: ")[2]):
        return None
    host = host_of(address)
    advice = (
        f"run trimq certs trimq-cluster/ca {quote(host)} (or ask your own authority), and copy the new certificate "
        "and key over the old ones; if they are right, check TRIMQ_CA"
    )
    if "certificate required" in reason.lower().replace("_", " "):
        advice = "it requires a client certificate: set TRIMQ_CERT and TRIMQ_KEY"
    return Finding(f"the TLS handshake with {host} fails", reason, advice)
