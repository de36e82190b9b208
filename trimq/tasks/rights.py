"""Checking the right to send a handler's output, so that its lack shows before the handler has run."""

from __future__ import annotations

from trimq.client.client import Client
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute
from trimq.wire.codes import RequestCode
from trimq.wire.reasons import Reason

__all__ = ["require_right_to_send"]


async def require_right_to_send(client: Client, topic: str) -> None:
    """Raise `Denied` if the account may not send to a topic, which need not exist. Raises `TrimqError`."""
    session = client.admin.session
    if not session.logged_in:
        return
    try:
        led = [each.name for each in (await client.instance.routes.route(topic)).groups if each.leader]
    except NoRoute:
        led = [each.name for each in (await client.admin.cluster()).groups if each.leader]
    try:
        if led:  # a recall needs the same right, and changes nothing without a valid handle
            group = client.instance.rng.choice(led)  # repeated checks must not depend on one group
            await session.request(group, RequestCode.RECALL_MESSAGE, {"topic": topic, "recallHandle": "none"})
    except (BadRequest, BrokerError, Denied) as error:
        if error.reason == Reason.MISSING_RIGHT:
            raise
