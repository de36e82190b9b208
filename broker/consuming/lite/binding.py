"""Asking the parent's other replica groups before a consumer group is bound to it.

Each knows only its own part of the group's ordinary consumption. If one refused and another bound the group, no kind of
consumer could read the whole topic.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from broker.auth.rights import CONSUME
from broker.consuming.subscriptions import check_binding
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.lite import bound_topic
from broker.metadata.topic_kinds import kinds_elsewhere
from broker.metadata.topic_rules import no_lite_topics
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.topics.owners import Owners
from trimq.message.names import retry_topic
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import LiteBindingHeader

__all__ = ["BindingChecks"]

TIMEOUT_S: Final = 0.5


class BindingChecks(Component):
    """Sends this replica group's checks, and answers those of the others."""

    def __init__(self, name: str, admission: Admission, owners: Owners) -> None:
        self._name = name
        self._admission = admission
        self._owners = owners
        self._pending: list[tuple[str, str]] = []
        """The consumer groups and parents of the checks in flight, at most one for each worker."""

    async def require_consent(self, group: str, topic: str) -> None:
        """Raise `Refused` if another replica group refuses a new binding. One that does not respond cannot object."""
        if bound_topic(self._admission.view.group(group)) or self._owners.lacks_account():
            return
        if not (others := await self._whom_to_ask(group, topic)):
            return
        self._check(group, topic)
        header = LiteBindingHeader(consumer_group=group, topic=topic)
        command = Command(code=RequestCode.CHECK_LITE_BINDING, ext=header.to_ext())
        objections: list[str] = []

        async def ask(replica_group: str) -> None:
            with trio.move_on_after(TIMEOUT_S), suppress(Refused):
                response = await self._owners.request(others[replica_group], replica_group, command)
                if response.code == ResponseCode.INVALID_PARAMETER:
                    objections.append(response.remark)

        self._pending.append((group, topic))
        try:
            async with trio.open_nursery() as nursery:
                for replica_group in sorted(others):
                    nursery.start_soon(ask, replica_group)
        finally:
            self._pending.remove((group, topic))
        if objections:
            raise Refused(ResponseCode.INVALID_PARAMETER, min(objections))

    async def _whom_to_ask(self, group: str, topic: str) -> dict[str, str]:
        """Return the other replica groups that may object, each with a topic whose route has its addresses.

        A group may read ordinary topics where its parent has no queues. But an admin may name a topic that is not a
        parent yet, and so could get queues anywhere.
        """
        others = dict.fromkeys(kinds_elsewhere(self._admission.state.tables, topic), topic)
        if no_lite_topics(topic, self._admission.view.topic(topic.encode())):
            with trio.move_on_after(TIMEOUT_S):
                for name in topic, retry_topic(group):
                    others |= {queues.brokerName: name for queues in (await self._owners.route(name, 0)).queueDatas}
        others.pop(self._name, None)
        return others

    @route(RequestCode.CHECK_LITE_BINDING, pool="query", right=CONSUME)  # a pool in which nothing waits for this check
    async def answer(self, request: Request) -> bytes:
        """Succeed if the consumer group could be bound to the parent here."""
        header = LiteBindingHeader.from_ext(request.ext)
        self._check(header.consumer_group, header.topic)
        return request.success()

    def _check(self, group: str, topic: str) -> None:
        if (info := self._admission.view.group(group)) is not None:
            check_binding(self._admission.state, info, topic)
        for name, parent in self._pending:
            if name == group and parent != topic:
                raise Refused(
                    ResponseCode.INVALID_PARAMETER,
                    f"consumer group {group} is being bound to the lite topics of {parent}: use another group",
                )
