"""The catalog: cluster-wide metadata, of which each replica group stores its own copy.

A catalog is a flat list of entries. An entry without a value is a tombstone. `combine` uses tombstones to stop a
replica group that missed a deletion from resurrecting the entry.
"""

# ruff: noqa: RUF012  (msgspec gives each value a default list of its own)

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Self

import msgspec

from trimq.wire.body.base import I64, Body
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, KEEP_BYTES, KEEP_TIME

__all__ = [
    "ACCOUNT",
    "CONSUMER_GROUP",
    "REQUEST_MODE",
    "SUBSCRIPTION",
    "TOPIC",
    "AccountRecord",
    "CatalogEntry",
    "CatalogPage",
    "PolicyRecord",
    "combine",
    "topic_kind",
]

ACCOUNT: Final = "account"
"""The value is an `AccountRecord`. A response has `{"digest": ...}` or `{"sealed": ...}` in its place."""
CONSUMER_GROUP: Final = "consumer group"
"""The value is a `SubscriptionGroupConfig`. A consumer group that was never configured has no entry."""
SUBSCRIPTION: Final = "subscription"
"""The value is a `SubscriptionRecord`."""
REQUEST_MODE: Final = "request mode"
"""The value is a `SetRequestModeRequest`."""
TOPIC: Final = "topic"
"""The value maps replica groups to the `topic_kind` that the topic has there. A plain topic has no entry."""


class CatalogEntry(Body, frozen=True, kw_only=True, omit_defaults=True):
    kind: str
    name: str
    """For a subscription or request mode, the consumer group."""
    topic: str = ""
    """Set only for a subscription or request mode."""
    timeMs: I64 = 0
    """The time of the last change or of the deletion, or 0 if unknown."""
    value: dict[str, Any] | None = None
    """None for a tombstone."""

    @classmethod
    def of(cls, kind: str, name: str, value: object, time_ms: int = 0, topic: str = "") -> Self:
        return cls(kind=kind, name=name, topic=topic, timeMs=time_ms, value=msgspec.to_builtins(value))

    @property
    def key(self) -> tuple[str, str, str]:
        return self.kind, self.name, self.topic

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" + (f" on {self.topic}" if self.topic else "")


class CatalogPage(Body, frozen=True, kw_only=True):
    """The response to 9070, and the request of 9071, whose response lists the entries that were added."""

    entries: list[CatalogEntry] = []
    next: str = ""
    """The value of `after` for the next request. Empty on the last page."""


class PolicyRecord(Body, frozen=True, kw_only=True):
    resource: str
    actions: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    allow: bool = True
    fallback: bool = False


class AccountRecord(Body, frozen=True, kw_only=True):
    secrets: list[tuple[str, I64]]
    """Each secret with the time at which it was set, newest first."""
    admin: bool = False
    disabled: bool = False
    policies: list[PolicyRecord] = []


def topic_kind(attributes: Mapping[str, str], *, logical: bool) -> str:
    """Return the traits that distinguish a topic from an auto-created one, such as "compacted", or an empty string."""
    traits = {
        "logical": logical,
        "compacted": attributes.get(CLEANUP_POLICY) == COMPACTION,
        "prioritised": attributes.get("message.type") == "PRIORITY",
        "lite": attributes.get("message.type") == "LITE",
        "limited": any(attributes.get(key, "-1") != "-1" for key in (KEEP_TIME, KEEP_BYTES)),
    }
    return ", ".join(name for name, holds in traits.items() if holds)


def combine(entries: Iterable[CatalogEntry]) -> list[CatalogEntry]:
    """Merge several catalogs into one sorted entry per key, without tombstones and the entries that they delete.

    The newest value wins, except for subscriptions, where the oldest wins because it covers the most messages.
    """
    entries = list(entries)
    deleted: dict[tuple[str, str], int] = {}
    for entry in entries:
        if entry.value is None:
            deleted[entry.kind, entry.name] = max(entry.timeMs, deleted.get((entry.kind, entry.name), 0))
    best: dict[tuple[str, str, str], CatalogEntry] = {}
    for entry in sorted(entries, key=lambda each: -each.timeMs if each.kind == SUBSCRIPTION else each.timeMs):
        if entry.value is not None and all(entry.timeMs > deleted.get(owner, -1) for owner in _owners(entry)):
            best[entry.key] = entry
    return [best[key] for key in sorted(best)]


def _owners(entry: CatalogEntry) -> list[tuple[str, str]]:
    """Return the (kind, name) of each object whose deletion also deletes this entry."""
    if entry.kind == SUBSCRIPTION:
        return [(CONSUMER_GROUP, entry.name), (TOPIC, entry.topic)]
    if entry.kind == REQUEST_MODE:
        return [(CONSUMER_GROUP, entry.name)]
    return [] if entry.kind == TOPIC else [(entry.kind, entry.name)]
