"""Offset commits: UPDATE_CONSUMER_OFFSET, and the commits that are piggybacked on pulls.

The handlers are synchronous. The admission writes commits in batches and decides which ones count
(`broker.log.offset_commits`). This module adds which connection made a consumer group's latest pull of each queue,
because only that connection may move the offset backwards.

The offset at which a member starts reading a queue is committed for its group, even if the queue is empty. RocketMQ's
clients commit only what they have consumed, so a consumer that received nothing before a restart would otherwise skip
the messages sent in the meantime.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from broker.auth.rights import CONSUME
from broker.consuming.long_poll import HeldPull
from broker.consuming.subscriptions.registry import Usage
from broker.hooks import Component, background_task
from broker.log.charging import OverQuota
from broker.log.requests import Refused
from broker.metadata.clients import TRIMQ_LANGUAGE
from broker.metadata.holds import HOLDS
from broker.metadata.ops import LEVEL_8, Reset, queue_of
from broker.metadata.skips import NO_SKIPS, SKIPS, Cause
from broker.replication.base import NotLeading, Overloaded
from broker.server.request import TypedRequest, client_of, later, success
from broker.server.routes import Needs, hot_route
from broker.slices import Sliced
from broker.topics.queue import Queue
from trimq.message.names import DLQ_PREFIX
from trimq.remoting.server import Connection
from trimq.wire.body.holds import NO_PROGRESS
from trimq.wire.body.subscriptions import ConsumeMode, StartPolicy
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode
from trimq.wire.command import FLAG_TOOL, Command
from trimq.wire.headers.offset import UpdateOffsetHeader
from trimq.wire.headers.pull import PullFlag, PullHeader
from trimq.wire.requests import decode_update_offset

if TYPE_CHECKING:
    from broker.consuming.position.lost_tail import LostTail
    from broker.consuming.subscriptions.registry import SubscriptionRegistry
    from broker.log.admission import Admission
    from broker.metadata.clients import ClientTable
    from broker.server.metrics import Counters
    from broker.store.message_store import MessageStore
    from broker.store.pulls import Found
    from broker.topics.resolver import Queues
    from trimq.remoting.server import ReplyTo

__all__ = ["OffsetCommits"]

FORGET_S = 60.0
PULLERS_MAX = 262_144
"""The number of (consumer group, topic, queue) triples whose latest puller is tracked. The oldest are evicted."""
ALI_ONS = LanguageCode.JAVA, 121
_TWO_WAY_CONSUMERS = frozenset({(LanguageCode.GO, 317), ALI_ONS, (LanguageCode.OTHER, 479)})
"""The language and protocol version of Go's client, ali-ons and trimq.js.

Their commits are not oneway, and may precede the heartbeat on a new connection, so they would look like a tool's.
"""
_STARTS: dict[str, StartPolicy] = {"CONSUME_FROM_FIRST_OFFSET": "first", "CONSUME_FROM_LAST_OFFSET": "last"}


@dataclass(slots=True)
class _Puller:
    """The connection that made a consumer group's latest pull of a queue."""

    peer: str
    first: int
    """The offset of its first pull."""
    given: int = 0
    """The offset after the messages that were delivered on this connection."""
    reached: int = 0
    """The offset after those, and after the messages that its filter has dropped."""
    may_lower: bool = True
    """False from a release of the queue's hold until the next pull. A member that pops may have gone on meanwhile."""


class OffsetCommits(Component):
    """Serves the offset commits of one replica."""

    def __init__(
        self,
        store: MessageStore,
        admission: Admission,
        clients: ClientTable,
        counters: Counters,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        lost_tail: LostTail,
    ) -> None:
        self._store = store
        self._admission = admission
        self._clients = clients
        self._counters = counters
        self._queues = queues
        self._subscriptions = subscriptions
        self.lost_tail = lost_tail
        self._newest: dict[tuple[str, str, int], _Puller] = {}

    @hot_route(RequestCode.UPDATE_CONSUMER_OFFSET, decoder=decode_update_offset, needs=Needs.ADMITTING, right=CONSUME)
    def update(self, request: TypedRequest[UpdateOffsetHeader], reply: ReplyTo) -> bytes | None:
        """Commit an offset and respond once it is applied. A oneway commit gets no response."""
        header = request.header
        if header.commit_offset < 0:
            return success(request)  # the client never read this queue, so there is nothing to store
        topic = self._admission.view.topic(header.topic.encode())
        queue = None
        if topic is not None and 0 <= header.queue_id < topic.queue_count:
            queue = self._queues.resolve(topic, header.queue_id)
            if header.queue_uid and header.queue_uid != topic.queue_uid(self._store.log.lineage, queue.number):
                raise Refused(
                    ResponseCode.TOPIC_NOT_EXIST,
                    f"this offset belongs to an earlier, deleted topic named {header.topic}",
                )
        key = (header.consumer_group, header.topic, header.queue_id)
        self._subscriptions.check_quota(header.consumer_group, [header.topic])
        self._counters.offsets_committed += 1
        newest_puller = self.pulled_last(*key, header.origin or reply.peer)
        is_tool = self._is_tool(request, header.origin, reply)
        if queue is not None:
            may_reset = (is_tool and not newest_puller) or self._replaces_reset(header, queue)
            if may_reset and self._set(request, reply, queue):
                return None
        if not is_tool and not header.set_back:
            self.lost_tail.restore_position(key, header.commit_offset)
        if not is_tool and not header.tool:
            self.lost_tail.check(key, header.commit_offset, header.origin or reply.peer)
        if header.set_back and queue is not None:
            self._forget_progress(header.consumer_group, queue.key)
        self._admission.commit_offset(
            header.consumer_group,
            header.topic,
            header.queue_id,
            header.commit_offset,
            newest_puller=self.may_lower(key, header.origin or reply.peer),
            forced=header.set_back,
            response=None if request.is_oneway else later(request, reply, success(request)),
        )
        if (is_tool or header.tool) and queue is not None and not header.topic.startswith(DLQ_PREFIX):
            self._note_copied(header.consumer_group, queue.key, header.commit_offset)
        self.subscribe(header.consumer_group, header.topic, reply)
        return None

    def _note_copied(self, name: str, key: int, offset: int) -> None:
        """Record that a tool moves a group on, as in a restore. How those messages have ended is not known here."""
        tables = self._admission.view.tables
        gid = tables.groups.offsets_id(name)
        if gid is None or tables.settings.feature_level < LEVEL_8:
            return
        if (start := tables.offsets.get(gid, key) or 0) < offset:
            skips = (tables.rows.get(SKIPS, (gid, key)) or NO_SKIPS).including([(start, offset, Cause.UNCLEAR)])
            with suppress(Overloaded):  # the commit has its response
                self._admission.put_ops([SKIPS.put((gid, key), skips)])

    def pulled_last(self, group: str, topic: str, queue: int, peer: str) -> bool:
        """Return whether this connection made the consumer group's latest pull of a queue."""
        newest = self._newest.get((group, topic, queue))
        return newest is not None and newest.peer == peer

    def continues(self, header: PullHeader, reply: ReplyTo) -> bool:
        """Return whether a pull goes on from where this replica's responses have taken its connection."""
        newest = self._newest.get((header.consumer_group, header.topic, header.queue_id))
        if newest is None or newest.peer != reply.peer:
            return False
        return newest.first <= header.queue_offset <= max(newest.first, newest.reached)

    def may_lower(self, place: tuple[str, str, int], peer: str) -> bool:
        """Return whether this connection may commit a lower offset."""
        return self.pulled_last(*place, peer) and self._newest[place].may_lower

    def released(self, place: tuple[str, str, int]) -> None:
        """Record that a queue's holder has stored its final offset."""
        if (newest := self._newest.get(place)) is not None:
            newest.may_lower = False

    def _forget_progress(self, name: str, key: int) -> None:
        """Forget what push consumers have finished above the offset, because a client is seeking."""
        view = self._admission.view
        if (group := view.group(name)) is None:
            return
        hold = view.tables.rows.get(HOLDS, (group.gid, key))
        if hold is not None and (hold.loans or hold.progress != NO_PROGRESS):
            self._admission.put_ops([HOLDS.put((group.gid, key), replace(hold, progress=NO_PROGRESS, loans=()))])

    def subscribe(self, group: str, topic: str, reply: ReplyTo) -> None:
        """Create the subscription on a group's first commit in a topic."""
        if not self._subscriptions.is_known(group, topic):
            with suppress(Overloaded):  # the group's offsets then imply a subscription
                self._subscriptions.ensure(group, topic, *self._declared(group, topic, reply))

    def _declared(self, group: str, topic: str, reply: ReplyTo) -> tuple[Usage, StartPolicy]:
        """Return the filter and start policy that the group's members declared in their heartbeats."""
        live = self._clients.consumer_group(group)
        member = None if live is None else live.members.get(reply) or live.newest
        if live is None or member is None:
            return Usage(), "client"
        wanted = live.subscription(topic, reply)
        mode: ConsumeMode = "pop" if member.consume_type == "CONSUME_POP" else "pull"  # it commits a pattern's start
        usage = Usage(mode, takes_young=member.language != TRIMQ_LANGUAGE)
        if wanted is not None:
            usage = usage._replace(expression=wanted.expression, expression_type=wanted.expression_type)
        return usage, _STARTS.get(member.from_where, "client")

    def _observe(self, header: PullHeader, reply: ReplyTo) -> None:
        usage, start = self._declared(header.consumer_group, header.topic, reply)
        if header.sys_flag & PullFlag.SUBSCRIPTION:
            usage = usage._replace(expression=header.subscription, expression_type=header.expression_type)
        self._subscriptions.check_unbound(header.consumer_group)
        try:
            self._subscriptions.observe(header.consumer_group, header.topic, usage, start, spelled=header.subscription)
        except OverQuota:
            raise
        except (Refused, Overloaded):
            pass  # the next pull retries

    def mark_sender(self, command: Command, reply: ReplyTo) -> Command:
        """Return the request to forward. A tool's commit is marked, because only this replica sees its connection."""
        is_commit = command.code == RequestCode.UPDATE_CONSUMER_OFFSET
        if is_commit and self._is_tool(command, command.ext.get("origin", ""), reply):
            return replace(command, flag=command.flag | FLAG_TOOL)
        return command

    def _is_tool(self, request: Command | TypedRequest[UpdateOffsetHeader], origin: str, reply: ReplyTo) -> bool:
        """Return whether the commit comes from a RocketMQ tool, which clones and resets offsets with plain updates.

        A tool waits for the response, on a connection with no registered consumer. trimq's tools say so in the header.
        """
        if request.is_oneway or (request.language, request.version) in _TWO_WAY_CONSUMERS:
            return False
        if origin or not isinstance(reply, Connection):
            return bool(request.flag & FLAG_TOOL)
        return client_of(reply) is None and not self._clients.ids_of(reply)

    def _replaces_reset(self, header: UpdateOffsetHeader, queue: Queue) -> bool:
        """Return whether one of trimq's tools moves a group that has not followed its last reset yet."""
        moved_to = self._admission.moved_to(header.consumer_group, queue.key) if header.tool else None
        if moved_to is None:
            return False
        return header.commit_offset > moved_to or (header.commit_offset < moved_to and header.set_back)

    def _set(self, request: TypedRequest[UpdateOffsetHeader], reply: ReplyTo, queue: Queue) -> bool:
        """Apply a tool's commit as a reset if it moves backwards or follows a reset. Return whether it was applied.

        Such a commit would be ignored if it came from a consumer.
        """
        header, key = request.header, queue.key
        name = header.consumer_group
        gid = self._admission.view.tables.groups.offsets_id(name)
        known = None if gid is None else self._admission.committed(gid, key)
        if known is None or header.commit_offset > queue.pending_end():
            return False
        if header.commit_offset >= known and self._admission.moved_to(name, key) is None:
            return False
        group = self._admission.ensure_group(name)
        reset = Reset(group.gid, [(queue.topic.tid, header.queue_id, header.commit_offset)], reply.peer)
        self._admission.put_ops([reset], responses=[later(request, reply, success(request))])
        return True

    def pulled(self, header: PullHeader, reply: ReplyTo) -> None:
        """Record which connection made a pull, and apply any piggybacked commit."""
        if (
            not self._subscriptions.is_current(header.consumer_group, header.topic, "pull", header.subscription)
            and self._admission.admitting
            and self._is_member(header)
        ):
            self._observe(header, reply)
        key = (header.consumer_group, header.topic, header.queue_id)
        newest, peer = self._newest.get(key), header.origin or reply.peer
        if self.lost_tail.recent:
            self._check_tail(header, key, peer)
        if newest is None or newest.peer != peer:
            if len(self._newest) >= PULLERS_MAX and newest is None:
                del self._newest[next(iter(self._newest))]
            self._newest[key] = _Puller(peer, header.queue_offset)
            if self._is_member(header):
                self._commit(header, reply, header.queue_offset, first_poll=True)
        else:
            newest.may_lower = True
        if self._admission.fenced:
            self._admission.note_pull(header.consumer_group, header.topic, header.queue_id, header.queue_offset)
        if _has_commit(header):
            self._commit(header, reply, header.commit_offset, first_poll=False)

    def _check_tail(self, header: PullHeader, place: tuple[str, str, int], peer: str) -> None:
        if _has_commit(header):
            self.lost_tail.restore_position(place, header.commit_offset)
        elif self._is_member(header):
            self.lost_tail.restore_position(place, header.queue_offset, is_finished=False)
        if not self.lost_tail.has_epoch(header.log_epoch):
            self.lost_tail.check(place, header.queue_offset, peer)

    @background_task
    async def forget_pullers(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Forget who has pulled for deleted groups and from deleted topics, once that member has left."""
        task_status.started()
        state = self._admission.state
        while True:
            await trio.sleep(FORGET_S)
            async for group, topic, queue in Sliced(self._newest):
                if state.groups.get(group) and state.topics.get(topic.encode()):
                    continue
                if not any(self.pulled_last(group, topic, queue, link.peer) for link in self._clients.links(group)):
                    self._newest.pop((group, topic, queue), None)

    def given(self, pull: HeldPull, found: Found) -> None:
        """Record what a read has found for a pull."""
        newest = self._newest.get((pull.group, pull.topic, queue_of(pull.key)))
        if newest is not None and newest.peer == pull.reply.peer:
            newest.reached = found.next_offset
            if found.count:
                newest.given = found.next_offset

    def pulled_to(self, group: str, topic: str, queue: int) -> int:
        """Return the offset up to which a connected member has received a queue's messages, consumed or not, or 0."""
        newest = self._newest.get((group, topic, queue))
        if newest is None or all(link.peer != newest.peer for link in self._clients.links(group)):
            return 0
        return newest.given

    def _is_member(self, header: PullHeader) -> bool:
        """Return whether a pull is from a group that shares messages, not from a tool reading arbitrary offsets."""
        group = self._clients.consumer_group(header.consumer_group)
        newest = group.newest if group is not None else None
        if group is None or newest is None or group.broadcast:
            return False
        is_pushed = newest.consume_type == "CONSUME_PASSIVELY" or group.has_push_members
        return is_pushed or bool(header.sys_flag & PullFlag.LITE_PULL)

    def _commit(self, header: PullHeader, reply: ReplyTo, offset: int, *, first_poll: bool) -> None:
        place = header.consumer_group, header.topic, header.queue_id
        try:
            self._admission.commit_offset(*place, offset, newest_puller=not first_poll, first_poll=first_poll)
        except (Refused, NotLeading, Overloaded):
            # This commit was not acknowledged, and the client's next one supersedes it.
            return
        self.subscribe(header.consumer_group, header.topic, reply)
        self._counters.offsets_committed += not first_poll


def _has_commit(header: PullHeader) -> bool:
    return bool(header.sys_flag & PullFlag.COMMIT_OFFSET) and header.commit_offset >= 0
