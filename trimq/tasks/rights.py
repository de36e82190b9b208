"""Checking the right to send a handler's output, so that its lack shows before the handler has run."""

from __future__ import annotations

import anyio

from trimq.client.client import Client
from trimq.client.timing import map_concurrently
from trimq.errors import Denied, NoRoute, TrimqError
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.reasons import Reason

__all__ = ["require_right_to_send"]

OTHERS_S = 0.5
"""How long the other replica groups have to respond after the first."""


async def require_right_to_send(client: Client, topic: str) -> bool:
    """Raise `Denied` if any replica group denies sends to a topic, which need not exist.

    Return False if none could tell. Raises `TrimqError` if no name server responds.
    """
    session = client.admin.session
    if not session.logged_in:
        return True
    try:
        led = [each.name for each in (await client.instance.routes.route(topic)).groups if each.leader]
    except NoRoute:
        led = [each.name for each in (await client.admin.cluster()).groups if each.leader]
    ext = {"topic": topic, "recallHandle": "none"}
    allowing: list[str] = []

    async def ask(group: str) -> None:
        try:  # a recall needs the same right, and changes nothing without a valid handle
            await session.request(group, RequestCode.RECALL_MESSAGE, ext, ok=(ResponseCode.ILLEGAL_OPERATION,))
        except Denied as error:  # any other denial means that recalls are disabled
            if error.reason in (Reason.MISSING_RIGHT, Reason.LOGIN_FAILED):
                raise
        except TrimqError:
            return
        allowing.append(group)
        waiting.deadline = min(waiting.deadline, anyio.current_time() + OTHERS_S)

    with anyio.CancelScope() as waiting:
        await map_concurrently(ask, led, most=16)
    return bool(allowing)
