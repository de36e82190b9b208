"""Subscriptions: one record for each consumer group and topic or pattern, stored as rows.

A row is keyed by the group's id and the topic's name, so it can exist before its topic does. It is deleted with the
topic, and with the group's offsets.

Releases without subscriptions store these rows but ignore them. A group that has offsets in a topic and no row
therefore has an implied subscription, `Subscription()`. This is also how the stores of those releases are migrated.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from broker.metadata.ops import ProgressPut
from broker.metadata.rows import Part, RowKind, Rows, packed
from trimq.wire.body.subscriptions import ConsumeMode, StartPolicy

__all__ = ["SUBSCRIPTIONS", "Subscription", "SubscriptionTable"]


class Subscription(msgspec.Struct, frozen=True, omit_defaults=True):
    """A consumer group's subscription to one topic or pattern."""

    since_ms: int = 0
    """The log time of its creation."""
    start: StartPolicy = "first"
    ends: tuple[int, ...] = ()
    """The end of each queue at that time, by number. A missing queue was empty or young, or was added later."""
    mode: ConsumeMode = "pull"
    expression: str = ""
    expression_type: str = "TAG"
    max_attempts: int = 0
    """The limit of the pop consumer that read last, if it is above the group's default. Otherwise 0."""
    readers: tuple[str, ...] = ()
    """For a pattern, the accounts that have used it. It covers the topics that they may read, or all if it has none."""
    takes_young: bool = False
    """Whether it starts at the first message of a young queue, as pops and RocketMQ's consumers do by default."""

    def start_of(self, queue: int) -> int | None:
        """Return the start offset in a queue, or None if the client chooses it."""
        end = self.ends[queue] if 0 <= queue < len(self.ends) else 0
        return None if end and self.start == "client" else end

    def read_by(self, *accounts: str) -> Subscription:
        """Return this subscription with more `readers`."""
        return msgspec.structs.replace(self, readers=tuple(sorted({*self.readers, *accounts})))

    def op(self, gid: int, topic: str) -> ProgressPut:
        """Return the op that stores this subscription."""
        return SUBSCRIPTIONS.put((gid, topic), self)


SUBSCRIPTIONS: Final = RowKind[tuple[int, str], Subscription](
    "subscription", (Part.GROUP_OFFSETS, Part.TOPIC_NAME_OR_PATTERN), packed(Subscription)
)


class SubscriptionTable:
    """The rows of `SUBSCRIPTIONS`."""

    __slots__ = ("_rows",)

    def __init__(self, rows: Rows) -> None:
        self._rows = rows

    def get(self, gid: int, topic: str) -> Subscription | None:
        """Return the stored record, or None. Implied subscriptions are not returned."""
        return self._rows.get(SUBSCRIPTIONS, (gid, topic))

    def topics(self, gid: int) -> list[str]:
        """Return the topics and patterns for which a group has a record."""
        return [topic for _, topic in self._rows.keys_of_group(SUBSCRIPTIONS, gid)]

    def groups(self, topic: str) -> set[int]:
        """Return the ids of the groups that have a record for a topic."""
        return {gid for gid, _ in self._rows.of_topic_name(SUBSCRIPTIONS, topic)}

    def drop_topic(self, topic: str, gids: Iterable[int]) -> None:
        """Delete the subscriptions of these groups to a topic."""
        for gid in gids:
            self._rows.drop(SUBSCRIPTIONS, (gid, topic))

    def drop_group(self, gid: int) -> None:
        """Delete a group's subscriptions."""
        for topic in self.topics(gid):
            self._rows.drop(SUBSCRIPTIONS, (gid, topic))
