"""Which account has created each topic, consumer group, subscription and schedule, for its quotas.

A charge is a row that is deleted with its object, and for a consumer group with its offsets. The progress table
sums the charges of each account.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from broker.metadata.ops import Scalar
from broker.metadata.rows import Part, RowKind, packed
from trimq.wire.body.quotas import Quota

__all__ = ["CHARGES", "Charge", "amounts_of"]


class Charge(NamedTuple):
    account: str
    queues: int = 0
    send_rate: int = 0
    """The bytes per second that a schedule sends."""
    objects: int = 1
    """The number of a client's lite subscriptions, which share one charge."""


_CODEC: Final = packed(Charge)
CHARGES: Final[Mapping[Quota, RowKind[Any, Charge]]] = {  # Any: each has the key of its object
    Quota.TOPICS: RowKind("topic charge", (Part.TOPIC,), _CODEC),
    Quota.GROUPS: RowKind("group charge", (Part.GROUP_OFFSETS,), _CODEC),
    Quota.SUBSCRIPTIONS: RowKind("subscription charge", (Part.GROUP_OFFSETS, Part.TOPIC_NAME_OR_PATTERN), _CODEC),
    Quota.LITE_SUBSCRIPTIONS: RowKind("lite charge", (Part.GROUP, Part.TEXT), _CODEC),
    Quota.SCHEDULES: RowKind("schedule charge", (Part.TOPIC, Part.TEXT), _CODEC, separator=":"),
}
_QUOTA_OF: Final = {kind.name: quota for quota, kind in CHARGES.items()}


def amounts_of(kind: str, value: Scalar | None) -> Mapping[tuple[str, str], int]:
    """Return what a stored row adds to the totals, by account and quota."""
    if kind not in _QUOTA_OF or value is None:
        return {}
    charge = _CODEC.decode(value)
    amounts = {_QUOTA_OF[kind]: charge.objects, Quota.QUEUES: charge.queues, Quota.SEND_RATE: charge.send_rate}
    return {(charge.account, quota): amount for quota, amount in amounts.items()}
