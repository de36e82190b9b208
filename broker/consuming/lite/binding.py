"""Asking the parent's other replica groups before a consumer group is bound to it.

Each knows only its own part of the group's ordinary consumption. If one refused and another bound the group, no kind of
consumer could read the whole topic.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import trio

from broker.server.request import Refused
from broker.topics.owners import Owners
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import CHECK_BINDING

__all__ = ["check_binding_elsewhere"]

TIMEOUT_S: Final = 0.5


async def check_binding_elsewhere(owners: Owners, replica_groups: Iterable[str], group: str, topic: str) -> None:
    """Raise `Refused` if one of these replica groups would refuse the binding. One that is down cannot object."""
    if owners.lacks_account():
        return
    # An earlier version ignores the field, and removes the subscriptions of a client that does not exist.
    change = LiteSubscription(action="COMPLETE_REMOVE", clientId=CHECK_BINDING, group=group, topic=topic)
    body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
    command = Command(code=RequestCode.LITE_SUBSCRIPTION_CTL, ext={CHECK_BINDING: "true"}, body=body)
    objections: list[str] = []

    async def ask(replica_group: str) -> None:
        with trio.move_on_after(TIMEOUT_S), suppress(Refused):
            response = await owners.request(topic, replica_group, command)
            if response.code == ResponseCode.INVALID_PARAMETER:
                objections.append(response.remark)

    async with trio.open_nursery() as nursery:
        for replica_group in replica_groups:
            nursery.start_soon(ask, replica_group)
    if objections:
        raise Refused(ResponseCode.INVALID_PARAMETER, min(objections))
