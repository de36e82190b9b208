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
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, KEEP_BYTES, KEEP_TIME, KEEP_UNTIL_DONE

__all__ = [
    "ACCOUNT",
    "CLUSTER_WIDE",
    "CONSUMER_GROUP",
    "REQUEST_MODE",
    "REVOKED",
    "SUBSCRIPTION",
    "TOPIC",
    "AccountRecord",
    "CatalogEntry",
    "CatalogPage",
    "PolicyRecord",
    "combine",
    "kind_conflict",
    "scope",
    "topic_kind",
]

CLUSTER_WIDE: Final = "clusterWide"
"""The header field of a change that is meant for every replica group. Without it, a change stays local.

It lists the changed settings of a consumer group, is a random token for a group's deletion, and otherwise "true".
"""
REVOKED: Final = "revoked"
"""The header field of a cluster-wide change of policies that lists the actions which it revokes on its `resource`."""

ACCOUNT: Final = "account"
"""The value is an `AccountRecord`. A response has `{"digest": ...}` or `{"sealed": ...}` in its place."""
CONSUMER_GROUP: Final = "consumer group"
"""The value is a `SubscriptionGroupConfig`. A consumer group that was never configured has no entry."""
SUBSCRIPTION: Final = "subscription"
"""The value is a `SubscriptionRecord`."""
REQUEST_MODE: Final = "request mode"
"""The value is a `SetRequestModeRequest`."""
TOPIC: Final = "topic"
"""Listed by brokers up to release 0.4. The value maps replica groups to the `topic_kind` that it has there."""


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
    generation: I64 | None = None
    """The generation of the `owner` in the replica group that listed the entry. It means nothing in another cluster."""
    version: dict[str, Any] | None = None
    """For an account or consumer group, the cluster-wide changes that its value includes. Only brokers read it."""
    payer: str = ""
    """The account for whose quota the consumer group counts."""

    @classmethod
    def of(cls, kind: str, name: str, value: object, time_ms: int = 0, topic: str = "") -> Self:
        return cls(kind=kind, name=name, topic=topic, timeMs=time_ms, value=msgspec.to_builtins(value))

    @property
    def key(self) -> tuple[str, str, str]:
        return self.kind, self.name, self.topic

    @property
    def owner(self) -> tuple[str, str]:
        """The kind and name of the account or consumer group with which the entry is deleted. A topic has none."""
        return ACCOUNT if self.kind == ACCOUNT else CONSUMER_GROUP, self.name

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
    quotas: dict[str, I64] = {}
    laterQuotas: dict[str, I64] = {}
    """Those of feature level 8. Release 0.4 would refuse the account if they were among the others."""

    @property
    def all_quotas(self) -> dict[str, int]:
        return self.quotas | self.laterQuotas


def scope(broker: str | None, value: str = "true") -> dict[str, str]:
    """Return the header fields of a change that is addressed to one broker, or to the cluster if there is none."""
    return {} if broker else {CLUSTER_WIDE: value}


def topic_kind(attributes: Mapping[str, str], *, logical: bool) -> str:
    """Return the traits that distinguish a topic from an auto-created one, such as "compacted", or an empty string."""
    traits = {
        "logical": logical,
        "compacted": attributes.get(CLEANUP_POLICY) == COMPACTION,
        "prioritised": attributes.get("message.type") == "PRIORITY",
        "lite": attributes.get("message.type") == "LITE",
        "limited": any(attributes.get(key, "-1") != "-1" for key in (KEEP_TIME, KEEP_BYTES)),
        "kept until done": attributes.get(KEEP_UNTIL_DONE) == "true",
    }
    return ", ".join(name for name, holds in traits.items() if holds)


def kind_conflict(topic: str, wanted: str, elsewhere: Mapping[str, str]) -> str:
    """Return why a topic cannot be of the kind `wanted`, given its kinds by replica group, or "".

    Its retention may differ.
    """
    for group, kind in sorted(elsewhere.items()):
        if not {*kind.split(", ")} ^ {*wanted.split(", ")} <= {"", "limited", "kept until done"}:
            return (
                f"topic {topic} is {kind or 'plain'} in replica group {group}, so it cannot be {wanted or 'plain'} in "
                "another: create it with the same kind, or choose another name"
            )
    return ""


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
        if entry.value is not None and (entry.kind == TOPIC or entry.timeMs > deleted.get(entry.owner, -1)):
            best[entry.key] = entry
    return [best[key] for key in sorted(best)]
