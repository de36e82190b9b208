"""Checks the parent's other replica groups before a consumer group is bound to its lite topics.

Each knows only its own part of the group's ordinary consumption. If one refused and another bound the group, no kind of
consumer could read the whole topic.
"""

from __future__ import annotations

from collections.abc import Iterator

from broker.cluster.shared_groups import generation_of
from broker.consuming.subscriptions.registry import check_binding
from broker.directory.copy import Copy
from broker.directory.reports import OwnParts
from broker.directory.service import Directory
from broker.log.admission import Admission
from broker.metadata.directory import BINDING, Bound, Subscribed, shares_elsewhere
from broker.metadata.lite import bound_topic
from broker.metadata.topic_rules import no_lite_topics
from broker.server.request import Refused
from trimq.wire.codes import ResponseCode

__all__ = ["BindingCheck"]


class BindingCheck:
    def __init__(self, name: str, admission: Admission, directory: Directory, own: OwnParts) -> None:
        self._name = name
        self._admission = admission
        self._directory = directory
        self._own = own

    async def require_consent(self, group: str, parent: str) -> None:
        """Raise `Refused` if another replica group would refuse a new binding. Bind without yielding afterwards.

        The intention is reported first, so that of two concurrent bindings at least one sees the other.
        """
        info = self._admission.view.group(group)
        if bound_topic(info) or (exchange := await self._directory.current()) is None:
            return
        if info is not None:
            check_binding(self._admission.state, info, parent)
        self._check(exchange.copy, group, parent)
        self._own.intended_bindings.append((group, parent))
        try:
            await self._directory.report([(BINDING, group)])
            self._check(exchange.copy, group, parent)
        finally:
            self._own.intended_bindings.remove((group, parent))
            exchange.recheck((BINDING, group))

    def _check(self, copy: Copy, group: str, parent: str) -> None:
        """A group may read ordinary topics where its parent has no queues.

        But an admin may name a topic that is not a parent yet, and so could get queues anywhere.
        """
        shares, topic = (
            shares_elsewhere(self._admission.state.rows, parent),
            self._admission.view.topic(parent.encode()),
        )
        for other, reason in sorted(self._objections(copy, group, parent)):
            if other != self._name and (other in shares or no_lite_topics(parent, topic)):
                remark = f"consumer group {group} {reason} in {other}: use another group, or delete this one"
                raise Refused(ResponseCode.INVALID_PARAMETER, remark)
        if any(name == group and other != parent for name, other in self._own.intended_bindings):
            remark = f"consumer group {group} is being bound to the lite topics of another parent: use another group"
            raise Refused(ResponseCode.INVALID_PARAMETER, remark)

    def _objections(self, copy: Copy, group: str, parent: str) -> Iterator[tuple[str, str]]:
        """Yield replica groups with their reasons. One that has yet to learn of the group's deletion has none."""
        generation, bindings = generation_of(self._admission.view.tables, group), copy.get((BINDING, group)).parts
        for other, part in bindings.items():
            if isinstance(part, Bound) and part.generation >= generation and part.parent != parent:
                yield other, f"is bound to the lite topics of {part.parent}"
        for name in copy.subscriptions_of(group):
            for other, part in copy.get(name).parts.items():
                if isinstance(part, Subscribed) and part.generation >= generation and other not in bindings:
                    found = part.subscription
                    if found.topic != parent or found.retryTopics:
                        yield other, f"already consumes {found.topic} as an ordinary topic"
