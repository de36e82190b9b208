"""Subscriptions as exchanged between replica groups and stored in backups: by name, without ids or offsets."""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec

from trimq.wire.body.base import Body

__all__ = ["ConsumeMode", "StartPolicy", "SubscriptionRecord"]

StartPolicy: TypeAlias = Literal["first", "last", "client"]
"""The start position of a subscription in the queues that existed before it.

It is the first message, the end of the queue when the subscription was created, or an offset that the client chooses,
for example by timestamp.
"""
ConsumeMode: TypeAlias = Literal["pull", "pop", "ordered"]
"""The way in which the group last consumed. Push consumers use `pull`, and `ordered` is an ordered pop."""


class SubscriptionRecord(Body, frozen=True, kw_only=True):
    """One consumer group's subscription to a topic, or to a pattern such as `orders-*`."""

    group: str
    topic: str
    sinceMs: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] = 0
    """The creation time, or 0 if the subscription was derived from offsets."""
    start: StartPolicy = "first"
    mode: ConsumeMode = "pull"
    expression: str = ""
    expressionType: str = "TAG"
    retryTopics: tuple[str, ...] = ()
    """The pop retry topics that the subscription owns in the replica group that listed it."""
    readers: tuple[str, ...] = ()
    """For a pattern, the accounts that have used it."""
    takesYoung: bool = False
    """Whether it starts at the first message of a young queue."""
