"""Giving a strict topic other queues, which would let a key's new messages pass its unfinished ones.

So the topic must have none, and get none in a key's former queue. The brokers see to the latter
(`broker.topics.key_moves`). Their pause ends by itself, so an interrupted change leaves nothing to repair.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import anyio

from trimq.admin.session import Session, in_parallel
from trimq.admin.topic_requests import readers_of
from trimq.client.connection import ATTEMPT_S, Instance
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.errors import BadRequest, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.keys import STRICT_FLAG
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import PauseKeysHeader

__all__ = ["check_keys_may_move", "moving_keys"]

log = library_log(__name__)

PAUSE_MS = 8_000
"""The timeout of a pause, in case this tool dies before it ends it. It is shorter than a send's default timeout."""


async def check_keys_may_move(instance: Instance, session: Session, topic: str, shares: Mapping[str, int]) -> None:
    """Raise what `moving_keys` would raise now, without pausing any send."""
    if route := await _route_if_keys_move(instance, session, topic, shares):
        await _require_finished(instance, session, route)


@asynccontextmanager
async def moving_keys(
    instance: Instance, session: Session, topic: str, shares: Mapping[str, int]
) -> AsyncIterator[None]:
    """Guard a block that gives a topic these numbers of queues, by replica group.

    Raises `BadRequest` if that would move keys that have unfinished messages, and `NoRoute` if it would move
    keys while a replica group is down.
    """
    if (route := await _route_if_keys_move(instance, session, topic, shares)) is None:
        yield
        return
    finished = await _require_finished(instance, session, route)  # before the pause, which is to be short
    paused_until = anyio.current_time() + PAUSE_MS / 1000
    try:
        received = await _received(session, route, pause_ms=PAUSE_MS)
        if any(count > finished.get(group, 0) for group, count in received.items()):
            raise _unfinished(topic)
        yield
        if len(received) < len(route.groups) or anyio.current_time() > paused_until:
            why = "the change was slow, or a replica group is below feature level 8"
            log.warning(
                "sends were not paused throughout, so keys may be out of order: %s", why, extra={"topic": topic}
            )
    finally:
        with anyio.move_on_after(ATTEMPT_S, shield=True), suppress(TrimqError):  # or else the pause runs out
            await _received(session, route, pause_ms=0)


async def _route_if_keys_move(
    instance: Instance, session: Session, topic: str, shares: Mapping[str, int]
) -> Route | None:
    route = await instance.namesrv.route(topic)
    if route is None or route.owners or not route.sys_flag & STRICT_FLAG or shares.items() <= route.keys.shares.items():
        return None
    if route.down:
        raise group_is_down(*route.down)
    await session.require_all(route.groups[0].cluster)  # the brokers get the new key map from the directory's home
    return route


async def _require_finished(instance: Instance, session: Session, route: Route) -> dict[str, int]:
    """Return what `_received` returned before the check."""
    received = await _received(session, route)
    await instance.routes.refresh(route.topic)
    api = BrokerApi(instance)
    groups = {group for holder in route.groups for group in await readers_of(session, route.topic, holder.name)}
    for queue in route.read_queues:
        first, end = await api.first_offset(queue), await api.end_offset(queue)
        offsets = [await api.committed(group, queue) or 0 for group in groups]
        if max(first, min(offsets, default=0)) < end:
            raise _unfinished(route.topic)
    return received


async def _received(session: Session, route: Route, *, pause_ms: int | None = None) -> dict[str, int]:
    """Return how many messages of the topic each replica group has ever stored. Omit those that cannot pause.

    Raises `BadRequest` if one has yet to deliver a message to its queue.
    """
    ext = PauseKeysHeader(topic=route.topic, pause_ms=pause_ms).to_ext()
    groups, ok = [group.name for group in route.groups], (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    responses = await in_parallel(groups, lambda group: session.request(group, RequestCode.PAUSE_KEYS, ext, ok=ok))
    if pending := next((each.ext["pending"] for each in responses if "pending" in each.ext), ""):
        raise _unfinished(route.topic, f" ({pending})")
    return {group: int(each.ext["received"]) for group, each in zip(groups, responses, strict=True) if not each.code}


def _unfinished(topic: str, which: str = "") -> BadRequest:
    return BadRequest(
        f"topic {topic} keeps strict order and has unfinished messages{which}, which other queues would reorder",
        advice="stop its senders and wait until its consumers have finished, or force the change",
    )
