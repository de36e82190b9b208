"""Checking the right to send a handler's output, so that its lack shows before the handler has run."""

from __future__ import annotations

import anyio

from trimq.admin.session import in_parallel
from trimq.client.client import Client
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute, TrimqError
from trimq.wire.codes import RequestCode
from trimq.wire.reasons import Reason

__all__ = ["require_right_to_send"]

OTHERS_S = 0.5
"""How long the other replica groups have to respond after the first."""


async def require_right_to_send(client: Client, topic: str) -> None:
    """Raise `Denied` if any replica group denies sends to a topic, which need not exist. Raises `TrimqError`."""
    session = client.admin.session
    if not session.logged_in:
        return
    try:
        led = [each.name for each in (await client.instance.routes.route(topic)).groups if each.leader]
    except NoRoute:
        led = [each.name for each in (await client.admin.cluster()).groups if each.leader]
    errors: list[TrimqError] = []

    async def ask(group: str) -> None:
        try:  # a recall needs the same right, and changes nothing without a valid handle
            await session.request(group, RequestCode.RECALL_MESSAGE, {"topic": topic, "recallHandle": "none"})
        except (BadRequest, BrokerError, Denied) as error:
            if error.reason == Reason.MISSING_RIGHT:
                raise
        except TrimqError as error:
            errors.append(error)
            return
        waiting.deadline = min(waiting.deadline, anyio.current_time() + OTHERS_S)

    with anyio.CancelScope() as waiting:
        await in_parallel(led, ask)
    if errors and len(errors) == len(led):
        raise errors[0]
