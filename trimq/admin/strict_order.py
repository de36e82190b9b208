"""The check before a strict topic gets other queues, which would let a key's new messages pass its unfinished ones."""

from __future__ import annotations

from collections.abc import Mapping

from trimq.admin.session import Session
from trimq.admin.topic_requests import readers_of
from trimq.client.connection import Instance
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, group_is_down
from trimq.message.keys import STRICT_FLAG

__all__ = ["check_keys_may_move"]


async def check_keys_may_move(instance: Instance, session: Session, topic: str, shares: Mapping[str, int]) -> None:
    """Raise `BadRequest` if these numbers of queues, by replica group, would move keys that have unfinished messages.

    Raises `NoRoute` if that depends on a replica group that is down.
    """
    route = await instance.namesrv.route(topic)
    if route is None or not route.sys_flag & STRICT_FLAG or shares.items() <= route.keys.shares.items():
        return
    if route.down:
        raise group_is_down(*route.down)
    await instance.routes.refresh(topic)
    api = BrokerApi(instance)
    groups = {group for holder in route.groups for group in await readers_of(session, topic, holder.name)}
    for queue in route.read_queues:
        first, end = await api.first_offset(queue), await api.end_offset(queue)
        offsets = [await api.committed(group, queue) or 0 for group in groups]
        if max(first, min(offsets, default=0)) < end:
            raise BadRequest(
                f"topic {topic} keeps strict order and has unfinished messages, which other queues would reorder",
                advice="stop its senders and wait until its consumers have finished, or force the change",
            )
