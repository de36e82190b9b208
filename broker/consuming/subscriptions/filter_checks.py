"""The refusals of a subscription's filter, for heartbeats, pulls and pops."""

from __future__ import annotations

from broker.config import BrokerConfig
from broker.filter.selection import FilterError
from broker.log.requests import Refused
from trimq.wire.codes import ResponseCode

__all__ = ["check_type", "parse_failed"]


def check_type(config: BrokerConfig, expression_type: str) -> None:
    """Raise `Refused` for a filter type that this broker does not support."""
    if expression_type in ("", "TAG") or (expression_type == "SQL92" and config.property_filter):
        return
    advice = "set enablePropertyFilter=true, or use TAG" if expression_type == "SQL92" else "use TAG or SQL92"
    raise Refused(
        ResponseCode.SYSTEM_ERROR,
        f"The broker does not support consumer to filter message by {expression_type}: {advice}",
    )


def parse_failed(error: FilterError) -> Refused:
    """Return the error for an invalid filter expression."""
    return Refused(ResponseCode.SUBSCRIPTION_PARSE_FAILED, f"parse the subscription failed: {error}")
