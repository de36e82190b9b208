"""Consumers' requests for lite topics: pop, subscribe, and relaying to another replica group.

A consumer group's first request binds it to the parent topic, unless an operator has already done so
(`lite.bind.topic`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

import trio
from msgspec import structs

from broker.auth.rights import ACK, CONSUME, SUBSCRIBE_LITE
from broker.config import BrokerConfig
from broker.consuming.lite.backlog import OPS_MAX
from broker.consuming.lite.directory import KEEP_S, LiteDirectory
from broker.consuming.lite.group import AGAIN_S, LiteGroup, LiteTerm
from broker.consuming.lite.origin import client_address
from broker.consuming.lite.reach import reach_fields
from broker.consuming.pop.checks import check_amount, check_group_name, check_wait, topic_of
from broker.consuming.pop.server import PopServer, hold_deadline
from broker.consuming.pop.subscription import PopWait
from broker.consuming.position.cursor import Cursors
from broker.consuming.subscriptions.registry import SubscriptionRegistry, Usage, check_binding
from broker.filter.selection import ALL
from broker.hooks import Component, leader_task, on_queues_changed
from broker.log.admission import Admission
from broker.log.charging import OverQuota, on_behalf_of
from broker.metadata import lite
from broker.metadata.ops import LEVEL_6, tid_of
from broker.metadata.state import Deleted, GroupState
from broker.metadata.topic_rules import no_lite_topics
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.replication.base import Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.slices import Sliced
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.errors import BadName
from trimq.message import names
from trimq.message.lite import ALL_LITE_TOPICS, BIND_TOPIC, check_subscribed
from trimq.message.pop import ANY_QUEUE
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.lite import PAYER, PROPOSED_MS, REFUSED_QUOTA, PopLiteHeader, RelayLiteHeader
from trimq.wire.headers.pop import PopHeader
from trimq.wire.reasons import Reason

__all__ = ["LiteProcessor"]

CLIENT_ID_MAX: Final = 1_024
NAMES_MAX: Final = 100_000
"""The limit on one request's lite topics, which are validated at once so that no later request overtakes it."""
SWEEP_S: Final = 5.0
SLICE: Final = 8
"""The number of groups whose tasks are started or woken in one pass of the event loop."""
_RELAYED: Final = (RequestCode.POP_LITE_MESSAGE, RequestCode.ACK_MESSAGE, RequestCode.CHANGE_MESSAGE_INVISIBLETIME)


class LiteProcessor(Component):
    """Runs a `LiteGroup` for each bound consumer group while this replica is the leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        queues: Queues,
        subscriptions: SubscriptionRegistry,
        cursors: Cursors,
        server: PopServer,
        peers: Peers,
        require_consent: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._queues = queues
        self._subscriptions = subscriptions
        self.directory = LiteDirectory()
        self._server = server
        self._cursors = cursors
        cursors.on_settled.append(self._settled)
        self._peers = peers
        self._require_consent = require_consent
        self._groups: dict[int, LiteGroup] = {}
        self._term = LiteTerm()
        self._tasks: trio.Nursery | None = None
        self._started = trio.Event()
        self._groups_changed = trio.Event()
        self._changed: dict[int, None] = {}
        """The ids of the consumer groups that have changed since `_follow_groups` last looked."""
        state.on_group_put.append(lambda op: self._note_changes([op.gid]))
        self._may_have_left_rows = trio.Event()
        state.on_deleted.append(self._note_deletion)

    def _note_deletion(self, deleted: Deleted) -> None:
        if deleted.groups:
            for gid in self._groups.keys() & deleted.groups.values():  # a new group may have its id already
                self._groups.pop(gid).close()
            self._note_changes(deleted.groups.values())
            self._may_have_left_rows.set()

    def _note_changes(self, gids: Iterable[int]) -> None:
        for gid in gids if self._tasks is not None else ():
            self._changed[gid] = None
            self._groups_changed.set()

    # --- the leader's task

    @leader_task
    async def run_term(self) -> None:
        try:
            async with trio.open_nursery() as self._tasks:
                self._started.set()
                self._tasks.start_soon(self._start_groups)
                self._tasks.start_soon(self._sweep_groups)
                self._tasks.start_soon(self._delete_left_rows)
                await self._follow_groups()
        finally:
            self._tasks, self._started = None, trio.Event()
            self._groups.clear()
            self._term = LiteTerm()
            self.directory.clear()

    async def _follow_groups(self) -> None:
        while True:
            self._groups_changed = trio.Event()
            changed, self._changed = self._changed, {}
            for gid in changed:
                self._follow(gid)
            await self._groups_changed.wait()

    async def _delete_left_rows(self) -> None:
        """Delete the subscriptions of deleted groups, a slice at a time."""
        while True:
            self._may_have_left_rows = trio.Event()
            if self._cursors.has_states:
                left = lite.left_rows(self._state.rows)
            else:
                left = lite.orphaned_rows(self._state.rows, self._admission.view.tables.groups)
            try:
                while ops := list(islice(left, OPS_MAX)):
                    self._admission.put_ops(ops)
                    await self._admission.settle()
            except Overloaded:
                await trio.sleep(AGAIN_S)
            else:
                await self._may_have_left_rows.wait()

    def _follow(self, gid: int) -> None:
        """Start or stop a group's task, according to its binding."""
        info = self._admission.view.tables.groups.by_id.get(gid)
        if gid in self._groups and (self._groups[gid].is_deleted or not lite.bound_topic(info)):
            self._groups.pop(gid).close()
        if info is not None and lite.bound_topic(info) and self._state.settings.feature_level >= LEVEL_6:
            self._group(info.name)

    async def _start_groups(self) -> None:
        """Start the groups that were bound before this term, or before the feature level allowed lite topics."""
        while True:
            bound = [info.gid for info in self._state.groups.all() if BIND_TOPIC in info.settings]
            async for gid in Sliced(bound, SLICE):
                self._follow(gid)
            self.directory.drop_unused()
            await trio.sleep(KEEP_S)

    async def _sweep_groups(self) -> None:
        while True:
            await trio.sleep(SWEEP_S)
            async for group in Sliced(self._groups.values(), SLICE):
                group.sweep_soon()

    def _group(self, name: str) -> LiteGroup:
        info = self._admission.view.group(name)
        if self._tasks is None or info is None or not lite.bound_topic(info):
            raise Refused(ResponseCode.SYSTEM_BUSY, "the leader or the consumer group has just changed: try again")
        if (group := self._groups.get(info.gid)) is None:
            group = LiteGroup(
                self._config,
                self._admission,
                self._replicator,
                self._clock,
                self._queues,
                self._cursors,
                self._server.waking,
                self.directory,
                self._term,
                info,
            )
            self._groups[info.gid] = group
            self._tasks.start_soon(group.run)
        return group

    async def group(self, name: str) -> LiteGroup:
        """Return the `LiteGroup` of a bound consumer group. Raises `Refused`."""
        await self._peers.raise_level(LEVEL_6, "lite topics")
        if self._tasks is None:
            await self._started.wait()
        while not (group := self._group(name)).loaded.is_set():
            await group.loaded.wait()  # meanwhile the group may be deleted, or the term may end
        return group

    def _settled(self, gid: int, key: int, offsets: Sequence[int]) -> None:
        if (group := self._groups.get(gid)) is not None:
            group.left_flight(key, offsets)

    @on_queues_changed
    def queues_changed(self, touched: Mapping[int, int]) -> None:
        for tid in dict.fromkeys(map(tid_of, touched)) if self._groups else ():
            if (topic := self._state.topics.by_id.get(tid)) is not None:
                for group in self._term.up_to_date.pop(topic.name):
                    group.queues_changed()

    # --- requests

    def parent(self, name: str) -> Topic:
        """Return a parent topic. Raises `Refused` if it does not exist or does not support lite topics."""
        topic = topic_of(self._admission.view, name)
        if reason := no_lite_topics(name, topic):
            raise Refused(ResponseCode.INVALID_PARAMETER, reason)
        return topic

    async def _bind(self, name: str, topic: str, client_id: str) -> LiteGroup:
        """Validate a consumer's request, and bind its group if it is new. Raises `Refused`."""
        check_group_name(name)
        if not 0 < len(client_id) <= CLIENT_ID_MAX:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"clientId must have 1 to {CLIENT_ID_MAX} characters")
        self.parent(topic)
        await self._peers.raise_level(LEVEL_6, "lite topics")
        await self._require_consent(name, topic)
        info = self._admission.ensure_group(name)
        if lite.bound_topic(info) != topic:
            check_binding(self._state, info, topic)
            self._admission.put_ops([replace(info, settings={**info.settings, BIND_TOPIC: topic})])
        self._subscriptions.ensure(name, topic, Usage("pop"), "first")
        return await self.group(name)

    @route(RequestCode.POP_LITE_MESSAGE, pool="client", right=CONSUME)
    async def pop(self, request: Request) -> bytes | None:
        """Pop the next message from each of several lite topics that the client subscribes to."""
        header, reply = PopLiteHeader.from_ext(request.ext), request.reply
        check_amount(
            self._config.broker_name,
            PopHeader(
                consumer_group=header.consumer_group,
                topic=header.topic,
                queue_id=ANY_QUEUE,
                max_msg_nums=header.max_msg_num,
                count_max=header.count_max,
                invisible_time=header.invisible_time,
                poll_time=header.poll_time,
            ),
        )
        group = await self._bind(header.consumer_group, header.topic, header.client_id)
        wait = PopWait(
            reply=reply,
            opaque=request.command.opaque,
            serialize=request.serialize,
            group=header.consumer_group,
            topic=header.topic,
            subscription=group.subscription,
            filter=ALL,
            deadline=hold_deadline(reply, header.poll_time),
            count=header.count_max if header.count_max > 0 else header.max_msg_num,
            large=header.count_max > 0,
            invisible_ms=header.invisible_time,
            expanded_max=header.expanded_max,
            reports_starts=bool(header.reports_starts) and self._cursors.has_states,
            poller=header.poller,
            client_id=header.client_id,
        )
        check_wait(self._admission.view, wait)
        self._subscriptions.observe_lite(self._admission.ensure_group(wait.group), max(header.max_attempts, 0))
        group.members.seen(header.client_id)
        self._server.serve(wait)
        return None

    @route(RequestCode.LITE_SUBSCRIPTION_CTL, pool="relay", right=SUBSCRIBE_LITE)
    async def subscribe(self, request: Request) -> bytes:
        """Change clients' lite topic subscriptions, and respond once the changes are committed."""
        changes = LiteSubscriptionRequest.from_json(request.command.body).subscriptionSet
        if not changes:
            raise Refused(ResponseCode.INVALID_PARAMETER, "the request body contains no subscription (subscriptionSet)")
        if (count := sum(len(change.liteTopicSet) + len(change.intended or ()) for change in changes)) > NAMES_MAX:
            raise Refused(
                ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
                f"a request may name at most {NAMES_MAX} lite topics, got {count}: split it",
            )
        for change in changes:
            _validate(change)
        peer = (await client_address(request, changes[0].topic, self._config, self._queues.owners))[:CLIENT_ID_MAX]
        try:
            with on_behalf_of(self._state.accounts.by_name.get(request.ext.get(PAYER, ""))):
                proposed_ms = await self._change(changes, peer)
        except OverQuota as over:
            raise Refused(over.code, over.remark, {**Reason.OVER_QUOTA.ext, REFUSED_QUOTA: over.quota}) from None
        await self._admission.settle()
        fields = reach_fields(self._state.tables, changes)
        if proposed_ms:
            fields[PROPOSED_MS] = str(proposed_ms)
        return request.success(fields)

    async def _change(self, changes: Iterable[LiteSubscription], peer: str) -> int:
        """Make the changes in order. Return the time that is proposed for a takeover, or 0."""
        proposed_ms = 0
        for change in changes:
            if change.action != "COMPLETE_REMOVE":
                group = await self._bind(change.group, change.topic, change.clientId)
                if change.propose and group.is_takeover(change):
                    proposed_ms = max(proposed_ms, await group.propose(change, peer))
                else:
                    await group.change(change, peer)
            elif lite.bound_topic(self._admission.view.group(change.group)):
                await (await self.group(change.group)).change(change, peer)
        return proposed_ms

    @route(RequestCode.RELAY_LITE_REQUEST, pool="relay", needs=Needs.NOTHING, right=ACK)
    async def relay(self, request: Request) -> bytes:
        """Relay a request to another replica group. gRPC's lite simple consumers call only their topic's first one."""
        header = RelayLiteHeader.from_ext(request.ext)
        topic = lite.bound_topic(self._state.groups.get(header.consumer_group))
        if header.relay_code not in _RELAYED or request.ext.get("topic") not in (
            topic or None,
            names.retry_topic(header.consumer_group),
        ):
            raise Refused(
                ResponseCode.INVALID_PARAMETER, "only pops and acknowledgements of lite topics can be relayed"
            )
        command = structs.replace(request.command, code=header.relay_code)
        return request.relay(await self._queues.owners.request(topic, header.relay_to, command))


def _validate(change: LiteSubscription) -> None:
    try:
        check_subscribed(change.liteTopicSet)
    except BadName as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
    if not 0 <= (change.takenMs or 0) < 1 << 62:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"takenMs {change.takenMs} is out of range")
    if len(change.via or "") > CLIENT_ID_MAX:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"via may have at most {CLIENT_ID_MAX} characters")
    option = change.offsetOption
    if option and (option.value < 0 or (option.type == "POLICY" and option.value > 2)):
        raise Refused(ResponseCode.INVALID_PARAMETER, f"offsetOption {option.type} {option.value} is out of range")
    if option and (option.value or option.type != "POLICY") and ALL_LITE_TOPICS in change.liteTopicSet:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            "this offsetOption requires named lite topics, not the wildcard: reset the consumer group instead",
        )
