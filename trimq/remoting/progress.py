"""Completes a consumer group's progress report across the replica groups of its topics.

A replica group reports only the topics for which it has a subscription record. It has none if it was down or
unreachable while the consumers ran, but its messages still count towards the consumer group's lag.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from trimq.message.names import is_derived
from trimq.wire.body.stats import ConsumeStats
from trimq.wire.headers.admin import ConsumeStatsHeader

__all__ = ["complete_progress"]

TOPICS_MAX = 100
"""The maximum number of topics per request."""


async def complete_progress(
    group: str,
    parts: Mapping[str, ConsumeStats | None],
    fetch: Callable[[str, ConsumeStatsHeader], Awaitable[ConsumeStats | None]],
) -> list[ConsumeStats]:
    """Return each replica group's part, extended with its queues of the topics that only other parts list.

    A part is None if that replica group does not know the consumer group. `fetch` is called with the keys of `parts`.
    """
    listed = {name: {queue.topic for queue in part.offsetTable} if part else set() for name, part in parts.items()}
    subscribed = {topic for topics in listed.values() for topic in topics if not is_derived(topic)}
    found = []
    for name, part in parts.items():
        lacking = sorted(subscribed - listed[name])
        for at in range(0, len(lacking), TOPICS_MAX):
            topics = ";".join(lacking[at : at + TOPICS_MAX])
            more = await fetch(name, ConsumeStatsHeader(consumer_group=group, topic_list=topics, subscribed=True))
            if more is not None and more.offsetTable:
                part = more if part is None else replace(part, offsetTable={**more.offsetTable, **part.offsetTable})
        if part is not None:
            found.append(part)
    return found
