"""The filters in the pops of gRPC consumers. Their settings may be outdated, or known only to another broker."""

from __future__ import annotations

from typing import Final

from broker.metadata.member_filters import MemberFilter

__all__ = ["Pollers"]

FILTERS_MAX: Final = 16
"""For one consumer group and topic. A deployment has two, and further ones are not recorded."""


class Pollers:
    def __init__(self) -> None:
        self._until: dict[str, dict[str, dict[tuple[str, str], dict[str, float]]]] = {}
        """Consumer group → topic → expression and type → client id → until when it counts."""

    def note(self, group: str, topic: str, used: MemberFilter, until: float) -> bool:
        """Record a client's filter in place of its earlier one. Return whether the topic's filters have changed."""
        filters = self._until.setdefault(group, {}).setdefault(topic, {})
        before, key = set(filters), (used.expression, used.expression_type)
        _remove(filters, used.client)
        if key in filters or len(filters) < FILTERS_MAX:
            filters.setdefault(key, {})[used.client] = until
        return before != filters.keys()

    def filters(self, group: str, topic: str) -> list[MemberFilter]:
        found = self._until.get(group, {}).get(topic, {})
        return [MemberFilter(*key, client) for key, clients in found.items() for client in clients]

    def all_use(self, group: str, topic: str, expression: str) -> bool:
        return group not in self._until or all(key[0] == expression for key in self._until[group].get(topic, ()))

    def places(self) -> list[tuple[str, str]]:
        return [(group, topic) for group, topics in self._until.items() for topic in topics]

    def left(self, group: str, client: str) -> None:
        for filters in self._until.get(group, {}).values():
            _remove(filters, client)

    def expire(self, group: str, topic: str, now: float) -> None:
        topics = self._until.get(group, {})
        filters = topics.get(topic, {})
        for client in [each for clients in filters.values() for each, until in clients.items() if until <= now]:
            _remove(filters, client)
        if not filters:
            topics.pop(topic, None)
        if not topics:
            self._until.pop(group, None)


def _remove(filters: dict[tuple[str, str], dict[str, float]], client: str) -> None:
    for key in [key for key, clients in filters.items() if clients.pop(client, None) is not None and not clients]:
        del filters[key]
