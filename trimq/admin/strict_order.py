"""Giving a strict topic other queues, which would let a key's new messages pass its unfinished ones.

So the topic must have none, and get none until its senders have the new queues. The brokers pause its sends for that
long. A pause ends by itself, so an interrupted change leaves nothing to repair.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio

from trimq.admin.session import Session, in_parallel
from trimq.admin.topic_requests import queue_offsets, readers_of
from trimq.client.connection import ATTEMPT_S, Instance
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.errors import BadRequest, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.keys import STRICT_FLAG
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import PauseSendsHeader

__all__ = ["check_keys_may_move", "moving_keys"]

log = library_log(__name__)

CHANGE_S = 8.0
"""The longest pause for one change. It is shorter than a send's default timeout."""
FOLLOW_S = 1.0
"""Sends stay paused for this long after a change. A connected producer has the new route in about 0.1 s."""


async def check_keys_may_move(instance: Instance, session: Session, topic: str, shares: Mapping[str, int]) -> None:
    """Raise what `moving_keys` would raise now, without pausing any send."""
    if route := await _route_if_keys_move(instance, topic, shares):
        await _require_finished(instance, session, route)


@asynccontextmanager
async def moving_keys(
    instance: Instance, session: Session, topic: str, shares: Mapping[str, int]
) -> AsyncIterator[None]:
    """Guard a block that gives a topic these numbers of queues, by replica group.

    Raises `BadRequest` if that would move keys that have unfinished messages, and `NoRoute` if that depends on a
    replica group that is down.
    """
    if (route := await _route_if_keys_move(instance, topic, shares)) is None:
        yield
        return
    groups = [group.name for group in route.groups]
    ends = partial(in_parallel, groups, partial(queue_offsets, session, topic))
    finished = await ends()
    await _require_finished(instance, session, route)  # the slow part, so it comes before the pause
    paused_until = anyio.current_time() + CHANGE_S
    try:
        await in_parallel(groups, partial(_pause, session, topic, CHANGE_S))
        if await ends() != finished:
            raise _unfinished(topic)
        yield
        if anyio.current_time() > paused_until:
            log.warning(
                "a change of queues has outlasted its pause of sends: keys may be out of order",
                extra={"topic": topic},
            )
    finally:
        with anyio.move_on_after(ATTEMPT_S, shield=True), suppress(TrimqError):  # or else the long pause runs out
            await in_parallel(groups, partial(_pause, session, topic, FOLLOW_S))


async def _route_if_keys_move(instance: Instance, topic: str, shares: Mapping[str, int]) -> Route | None:
    route = await instance.namesrv.route(topic)
    if route is None or not route.sys_flag & STRICT_FLAG or shares.items() <= route.keys.shares.items():
        return None
    if route.down:
        raise group_is_down(*route.down)
    return route


async def _require_finished(instance: Instance, session: Session, route: Route) -> None:
    await instance.routes.refresh(route.topic)
    api = BrokerApi(instance)
    groups = {group for holder in route.groups for group in await readers_of(session, route.topic, holder.name)}
    for queue in route.read_queues:
        first, end = await api.first_offset(queue), await api.end_offset(queue)
        offsets = [await api.committed(group, queue) or 0 for group in groups]
        if max(first, min(offsets, default=0)) < end:
            raise _unfinished(route.topic)


async def _pause(session: Session, topic: str, seconds: float, group: str) -> None:
    ok = ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED  # such a broker knows no strict order either
    header = PauseSendsHeader(topic=topic, pause_ms=round(seconds * 1000))
    await session.request(group, RequestCode.PAUSE_SENDS, header.to_ext(), ok=ok)


def _unfinished(topic: str) -> BadRequest:
    return BadRequest(
        f"topic {topic} keeps strict order and has unfinished messages, which other queues would reorder",
        advice="stop its senders and wait until its consumers have finished, or force the change",
    )
