"""A RocketMQ push consumer that takes over a queue starts at its group's position, whatever offset it pulls at.

If their offset query fails, ali-ons and C++ start as a new group would, and Java 4's ordered consumer pulls at -1. A
member that only reconnects must go on where it was, which is after the committed offset. The two differ in what they
have asked: one that takes over has asked where to start, or begins at the start of the queue.

A follower's position may be a moment old, so it trusts an offset query that it has forwarded. It corrects only a member
that has gone on to ask for an end or a time, or begins at the start.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from broker.consuming.push.offsets import ALI_ONS
from broker.consuming.subscriptions.starts import StartUnknown
from broker.hooks import Component, on_connection_closed
from broker.server.request import TypedRequest, client_of
from trimq.remoting.server import Connection
from trimq.wire.codes import LanguageCode, RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.pull import PullFlag, PullHeader

if TYPE_CHECKING:
    from broker.consuming.position.cursor import Cursors
    from broker.consuming.push.offsets import OffsetCommits
    from broker.consuming.subscriptions.starts import Starts
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.topics.queue import Queue
    from trimq.remoting.server import ReplyTo

__all__ = ["Takeovers"]

log = logging.getLogger(__name__)

QUESTIONS_MAX: Final = 16_384
"""How many queues are remembered for one connection. A monitoring tool asks about all, and pulls none."""


class Takeovers(Component):
    def __init__(
        self, admission: Admission, clients: ClientTable, cursors: Cursors, starts: Starts, commits: OffsetCommits
    ) -> None:
        self._admission = admission
        self._clients = clients
        self._cursors = cursors
        self._starts = starts
        self._commits = commits
        self._asked: dict[ReplyTo, dict[tuple[str, int], None]] = {}
        """By connection, the queues for which it has asked for an offset since its last pull of them."""

    def asked(self, reply: ReplyTo, topic: str, number: int) -> None:
        """Note that a connection asks for a group's offset in a queue, for its end, or for the offset at a time."""
        if isinstance(reply, Connection) and client_of(reply) is None and not reply.closed:
            queues = self._asked.setdefault(reply, {})
            queues[topic, number] = None
            if len(queues) > QUESTIONS_MAX:
                del queues[next(iter(queues))]

    def forwarding(self, command: Command, reply: ReplyTo) -> None:
        """Note a request that another replica will serve."""
        if command.code in (RequestCode.GET_MAX_OFFSET, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP):
            with suppress(KeyError, ValueError):  # that replica refuses it
                self.asked(reply, command.ext["topic"], int(command.ext["queueId"]))

    @on_connection_closed
    def closed(self, reply: ReplyTo) -> None:
        self._asked.pop(reply, None)

    def correction(self, request: TypedRequest[PullHeader], reply: ReplyTo, queue: Queue) -> int | None:
        """Return the offset at which a pull's sender must start instead, or None if the pull is to be served."""
        header, asked = request.header, self._asked.get(reply, {})
        place = header.topic, header.queue_id
        if place not in asked and header.queue_offset > 0:
            return None
        position = self._position(header, queue) if self._takes_over(request, reply, queue) else None
        if position is None or position == header.queue_offset:
            asked.pop(place, None)
            return None
        facts = {"group": header.consumer_group, "topic": header.topic, "queue": header.queue_id, "position": position}
        log.info("a consumer must start at its group's position", extra=facts | {"offset": header.queue_offset})
        return position

    def _takes_over(self, request: TypedRequest[PullHeader], reply: ReplyTo, queue: Queue) -> bool:
        header = request.header
        if header.origin or client_of(reply) is not None or self._commits.continues(header, reply):
            return False
        group = self._clients.consumer_group(header.consumer_group)
        if group is not None and group.broadcast:
            return False
        if group is not None and (member := group.members.get(reply)) is not None:
            return member.consume_type == "CONSUME_PASSIVELY"
        # These clients open a new connection after a failed request, and send its heartbeat later.
        is_long_poll = header.sys_flag & (PullFlag.SUSPEND | PullFlag.LITE_PULL) == PullFlag.SUSPEND
        is_push = (request.language, request.version) == ALI_ONS or request.language == LanguageCode.CPP
        is_push = is_push or (group is not None and group.has_push_members)
        return is_long_poll and is_push and self._has_offset(header.consumer_group, queue)

    def _has_offset(self, name: str, queue: Queue) -> bool:
        """A broadcast group has none."""
        group = self._admission.state.groups.get(name)
        return group is not None and self._cursors.applied(group.gid, queue.key).committed is not None

    def _position(self, header: PullHeader, queue: Queue) -> int | None:
        """Return None if the consumer may choose, or is about to be told of a reset."""
        name, admission = header.consumer_group, self._admission
        group = admission.latest_tables.groups.get(name)
        if group is None or admission.moved_to(name, queue.key) is not None:
            return None
        if admission.admitting:
            cursor, committed = self._cursors.at(group.gid, queue.key), admission.committed(group.gid, queue.key)
        else:
            cursor = self._cursors.applied(group.gid, queue.key)
            committed = cursor.committed
        first = queue.bounds()[0]
        if committed is not None:
            self._cursors.hand_to_pullers(group, queue.key)
            return max(first, committed, cursor.pull_start() or 0)
        try:
            start = self._starts.known(name, queue, takes_young=True)
        except StartUnknown:
            return None
        is_earlier = start is not None and 0 <= header.queue_offset < start  # a consumer may choose that
        return None if start is None or is_earlier else max(first, start)
