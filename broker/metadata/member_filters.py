"""The filters of a consumer group's members, stored for as long as they differ."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from broker.metadata.clients import describe
from broker.metadata.rows import Part, RowKind, packed

__all__ = ["MEMBER_FILTERS", "MemberFilter", "described"]


class MemberFilter(NamedTuple):
    expression: str
    expression_type: str
    client: str
    """One of the members that use it."""


MEMBER_FILTERS: Final = RowKind[tuple[int, str], tuple[MemberFilter, ...]](
    "member filters", (Part.GROUP, Part.TOPIC_NAME), packed(tuple[MemberFilter, ...])
)
"""By consumer group and topic, two or more filters. From level 8 on."""


def described(filters: Iterable[MemberFilter]) -> tuple[str, ...]:
    return tuple(describe((each.expression_type, each.expression)) for each in filters)
