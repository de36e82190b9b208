"""Which changes of lite subscriptions must reach every replica group of the parent topic.

A replica group that misses a change catches up with the client's next complete set. That set neither seeks nor takes a
lite topic over from another client, so the client is told which groups such a change needs.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker.metadata.directory import shares_elsewhere
from broker.metadata.lite import LiteSettings
from broker.metadata.tables import Tables
from trimq.wire.body.lite import CURRENT, LiteSubscription
from trimq.wire.headers.lite import ALSO_NEEDED_IN

__all__ = ["must_reach_all", "reach_fields"]


def must_reach_all(tables: Tables, change: LiteSubscription) -> bool:
    """Return whether a change does more than the client's next complete set would."""
    if not change.liteTopicSet:
        return False
    group = tables.groups.get(change.group)
    settings = LiteSettings.of(group.settings if group is not None else {})
    if change.action == "PARTIAL_ADD":
        return settings.exclusive or (change.offsetOption or CURRENT) != CURRENT
    return change.action == "PARTIAL_REMOVE" and settings.rewind_on_unsubscribe


def reach_fields(tables: Tables, changes: Iterable[LiteSubscription]) -> dict[str, str]:
    """Return the response fields that name the other replica groups that need these changes, even if they are down."""
    topics = {change.topic for change in changes if must_reach_all(tables, change)}
    groups = {group for topic in topics for group in shares_elsewhere(tables.rows, topic)}
    return {ALSO_NEEDED_IN: ",".join(sorted(groups))} if groups else {}
