"""Creates a topic without ever changing an existing one, unlike `Admin.create_topic` and `Admin.put_topic`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from trimq.admin.api import Admin
from trimq.admin.session import Outcome
from trimq.admin.topic_requests import not_drained, topic_table
from trimq.admin.topics import READ_WRITE, as_edits
from trimq.errors import BadRequest
from trimq.wire.body.topic_config import STRICT_ORDER

__all__ = ["new_topic"]


async def new_topic(
    admin: Admin,
    topic: str,
    queues: int,
    settings: Mapping[str, str | None],
    *,
    perm: int = READ_WRITE,
    broker: str | None = None,
    if_missing: bool = False,
) -> list[Outcome]:
    """Create a topic in `broker`, or in all replica groups that are not drained. See `topic_attributes` for `settings`.

    An interrupted call can be repeated. Raises `BadRequest` if the topic exists, or with `if_missing` returns [].
    """
    attributes = as_edits(settings)

    async def put_in(groups: Sequence[str]) -> list[Outcome]:
        return await admin.put_topic(
            topic,
            read_queues=queues,
            write_queues=queues,
            perm=perm,
            attributes=attributes,
            broker=broker,
            groups=groups,
        )

    known = [each.name for each in (await admin.cluster()).groups]
    # Not `list_topics`, which refuses an account that sees no topic yet.
    tables = await admin.session.read_each(partial(topic_table, admin.session))
    holders = [name for name, table in tables.items() if topic in table.topicConfigTable]
    if not holders and await admin.session.route(topic) is not None:
        await admin.topic_queues(topic)  # raises if it exists but is hidden
    if holders and not (broker or if_missing) and await _is_untouched(admin, topic, queues, settings):
        # An interrupted run created it in these replica groups.
        unfinished = [name for name in await not_drained(admin.session, known) if name not in holders]
        if unfinished:
            return await put_in(unfinished)
    if holders and broker in (None, *holders):
        if if_missing:
            return []
        lacking = "" if broker else ", ".join(name for name in known if name not in holders)
        advice = "change it with trimq topic update"
        if lacking and not ((info := await admin.topic_info(topic)).compacted or info.logical_queues):
            advice = f"trimq topic extend adds it to {lacking}"
        raise BadRequest(f"topic {topic} already exists in {', '.join(holders)}", advice=advice)
    if holders and (info := await admin.topic_info(topic)).logical_queues:
        raise BadRequest(f"{topic} has logical queues", advice="move them with trimq topic spread")
    if holders and info.compacted:
        raise BadRequest(f"topic {topic} is compacted, so its keys cannot move out of {', '.join(holders)}")
    if holders and broker:
        if any(each.attributes.get(STRICT_ORDER) == "true" for each in info.brokers.values()):
            attributes = as_edits({**settings, STRICT_ORDER: "true"})
        async with admin._moving_keys(topic, {broker: queues}):
            return await put_in([])
    active = [] if broker else await not_drained(admin.session, known)
    return await put_in(active if 0 < len(active) < len(known) else [])


async def _is_untouched(admin: Admin, topic: str, queues: int, attributes: Mapping[str, str | None]) -> bool:
    """Return whether a topic has these settings and has never had a message, so that more queues remap no keys."""
    info = await admin.topic_info(topic)
    for found in info.brokers.values():
        if (found.read_queues, found.write_queues) != (queues, queues):
            return False
        if {name: found.attributes.get(name) for name in attributes} != attributes:
            return False
    return not info.logical_queues and not any(queue.end for queue in await admin.topic_queues(topic))
