"""Makes sure that a task's topic exists, and keeps its jobs."""

from __future__ import annotations

from trimq.client.client import Client
from trimq.errors import BadRequest, Denied
from trimq.wire.body.topic_config import KEEP_UNTIL_DONE, TopicConfig
from trimq.wire.codes import RequestCode

__all__ = ["declare_topic"]


async def declare_topic(client: Client, name: str, queues: int, *, until_done: bool, priority: bool = False) -> None:
    """Create a topic, or have it kept until done. That needs the right to create it only if something changes."""
    try:
        if (route := await client.instance.routes.refresh(name)) is None:
            await client.admin.create_topic(name, queues=queues, priority=priority, until_done=until_done)
            await client.instance.routes.refresh(name)
            return
        for group in route.groups if until_done or priority else ():
            if group.leader is not None:
                await _update(client, name, group.name, until_done=until_done, priority=priority)
    except Denied as error:
        flags = f"{' --until-done' if until_done else ''}{f' --priority -q {queues}' if priority else ''}"
        advice = f"grant --create {name} to the account, or have an admin run trimq topic create {name}{flags}"
        raise Denied(f"cannot set up topic {name}: {error.message}", advice=advice, reason=error.reason) from None


async def _update(client: Client, name: str, group: str, *, until_done: bool, priority: bool) -> None:
    from trimq.admin.topics import put_config  # only a program with tasks loads the admin library

    session = client.admin.session
    config = TopicConfig.from_json((await session.request(group, RequestCode.GET_TOPIC_CONFIG, {"topic": name})).body)
    if priority and config.attributes.get("message.type") != "PRIORITY":
        raise BadRequest(f"topic {name} exists without priorities", advice="give the task another topic")
    if until_done and config.attributes.get(KEEP_UNTIL_DONE) != "true":
        await put_config(session, group, config, attributes=f"+{KEEP_UNTIL_DONE}=true")
