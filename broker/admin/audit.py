"""Writes an audit record for each administrative request. Account requests write their own."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from broker.auth.rights import ACCOUNT_CODES, creates_like_send, is_administrative
from broker.log.admission import Admission
from broker.metadata.accounts import Audited
from broker.replication.base import NotLeading, OutcomeUnknown, Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import RequestRoute
from trimq.typed_text import decode
from trimq.wire.codes import RequestCode, code_name
from trimq.wire.command import Command

__all__ = ["Auditor"]

log = logging.getLogger(__name__)

DETAILS_MAX = 200
"""The maximum number of characters of names or settings from a request's body in one record."""
COMMIT_WAIT_S = 1.0
"""How long a response waits for its record. The change has been made, so the request succeeds without it."""
_LISTS = (RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST)
"""These can be refused after some of their changes."""
_NAMED = (
    "topic",
    "groupName",
    "group",
    "consumerGroup",
    "srcGroup",
    "destGroup",
    "msgId",
    "node",
    "action",
    "strategy",
    "attributes",
)
"""The header fields that identify the subject of an administrative request."""


class Auditor:
    """Records who changed what, in the replica group's log and in the broker's own."""

    def __init__(self, node_id: str, admission: Admission, replicator: RaftReplicator, access: Access) -> None:
        self._node_id = node_id
        self._admission = admission
        self._replicator = replicator
        self._access = access

    def wrap(self, routes: Mapping[int, RequestRoute]) -> dict[int, RequestRoute]:
        """Return the routes, with the administrative ones audited."""
        return {
            code: self._audited(each) if is_administrative(each.right) and code not in ACCOUNT_CODES else each
            for code, each in routes.items()
        }

    def _audited(self, route: RequestRoute) -> RequestRoute:
        if (handler := route.slow) is None:
            return route

        async def serve(request: Request) -> bytes | None:
            who = self._access.account_of(request.command)  # it may be deleted while the handler runs
            if who is None or creates_like_send(request.command):
                return await handler(request)
            record = partial(self._record, who.name, route, request)
            if is_announced := self._ends_leadership(request.command):
                record(" (requested)")
            try:
                response = await handler(request)
            except (Refused, OutcomeUnknown, trio.Cancelled) as error:
                if not isinstance(error, Refused) or request.command.code in _LISTS:
                    record(" (failed, perhaps after some changes)")
                elif is_announced:
                    record(" (refused)")
                raise
            if record():
                with trio.move_on_after(COMMIT_WAIT_S) as scope, suppress(NotLeading):
                    scope.shield = True  # the request's timeout must not hide its success
                    await self._admission.settle()
            return response

        return replace(route, slow=serve)

    def _ends_leadership(self, command: Command) -> bool:
        """Return whether this replica cannot write a record once the request has succeeded."""
        if command.code == RequestCode.CHANGE_GROUP_MEMBERS:
            return (command.ext.get("action"), command.ext.get("node")) == ("remove", self._node_id)
        return command.code == RequestCode.TRANSFER_GROUP_LEADER

    def _record(self, who: str, route: RequestRoute, request: Request, outcome: str = "") -> bool:
        """Log a request, and return whether its record was admitted."""
        what = _describe(route, request.command) + outcome
        log.info("administrative request", extra={"by": who, "peer": request.reply.peer, "what": what})
        if not self._replicator.admitting:
            return False
        try:
            self._admission.put_ops([Audited(who, request.reply.peer, what)])
        except (NotLeading, Overloaded, Refused) as error:
            log.warning("cannot write an audit record", extra={"what": what, "by": who, "error": str(error)})
            return False
        return True


def _describe(route: RequestRoute, command: Command) -> str:
    words = [code_name(command.code), *(command.ext[key] for key in _NAMED if command.ext.get(key))]
    if route.right and callable(names := route.right[0].names) and command.body:  # the subjects are in the body
        words.append(_shortened(list(names(command))))
    if command.code == RequestCode.UPDATE_BROKER_CONFIG:  # none of the changeable settings is a secret
        words.append(_shortened(decode(command.body).split()))
    return " ".join(words)


def _shortened(items: list[str]) -> str:
    text = " ".join(items)
    return text if len(text) <= DETAILS_MAX else f"{text[:DETAILS_MAX]}... ({len(items)} in all)"
