"""Pull requests, served synchronously from slices of the log.

Any replica serves the messages that it has committed and dispatched, but only a ready leader reports where a queue ends
("no message", "offset moved"). A pull that cannot be served yet is held in a table (`broker.consuming.long_poll`), not
in a task. Validation and results follow RocketMQ (docs/internals/protocol.md, "Pulling"). For what a follower
may report, see docs/internals/architecture.md, "One read".

Two rules protect consumers. Only the ready leader corrects an offset (PULL_OFFSET_MOVED), since another replica's end
may be before what the consumer has read elsewhere. And tag hashes are computed from the expression, never taken from
clients.

**Lagging consumers are redirected** (`Redirect`) to another replica, as in RocketMQ. With `slaveReadEnable`, the leader
redirects a consumer whose lag exceeds `accessMessageInMemoryMaxRatio` percent of memory to the replica in its group's
`whichBrokerWhenConsumeSlowly`, so that old messages are read from that replica's disk. A follower sends consumers back
once they have caught up. While there is no leader, a replica keeps its consumers regardless of the setting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import trio
from msgspec.structs import replace

from broker.auth.rights import CONSUME
from broker.config import BrokerConfig
from broker.consuming.long_poll import HeldPull, HoldTable
from broker.consuming.members.other_filters import OtherFilters
from broker.consuming.position.epochs import Epochs
from broker.consuming.push.offsets import OffsetCommits
from broker.consuming.push.takeovers import Takeovers
from broker.consuming.subscriptions.filter_checks import check_type, parse_failed
from broker.filter.selection import FilterCache, FilterError, Selection, SqlFilter
from broker.hooks import Component, background_task
from broker.log.admission import Admission
from broker.log.charging import paid_alike
from broker.log.requests import no_such_queue
from broker.metadata.clients import ClientTable, DeclaredSubscription
from broker.metadata.groups import settings_of
from broker.metadata.row_kinds import TRIMMED
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.replication.base import NotLeading, Overloaded
from broker.replication.replicator import RaftReplicator
from broker.server.metrics import Counters
from broker.server.request import QueueElsewhere, Refused, TypedRequest, client_of
from broker.server.routes import Needs, hot_route
from broker.server.worker_pool import WorkerPool
from broker.store.errors import StoreError, is_disk_error
from broker.store.message_store import Found, MessageStore
from broker.topics.owners import FORWARDED_HOLD_MS
from broker.topics.resolver import Queues
from trimq.message.permissions import PERM_READ
from trimq.message.tags import TagFilter
from trimq.remoting.listening import BACKPRESSURE_BYTES
from trimq.remoting.server import Connection, ReplyTo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import encode_response
from trimq.wire.headers.pull import OFFSET_RESET, PullFlag, PullHeader
from trimq.wire.reasons import Reason
from trimq.wire.requests import decode_pull
from trimq.wire.responses import encode_pull_head

__all__ = ["PullProcessor", "Redirect"]


LEADER = 0

HOLD_MAX_S = 30.0
"""The longest that a pull is held, regardless of the request. A client's own timeout is 30 s."""
LINE_S = 0.02
IN_FLIGHT_S = 0.2
"""How long a pull without long polling may wait for a message that is being stored."""
TRIMQ_COUNT_MAX = 1024
TRIMQ_BYTES_MAX = 1 << 20
"""The response limits for clients that sent HELLO, above RocketMQ's 32 messages and 256 KiB."""
APART_BYTES = 16 << 10
"""The response size that is worth its own system call. Smaller responses are copied, and a pass shares one call."""

FORMER_MASTER = "this replica cannot serve reads until it knows whether its unreplicated messages are still valid"


class Redirect:
    """Chooses the replica that a consumer should pull from next."""

    def __init__(self, config: BrokerConfig, state: GroupState, replicator: RaftReplicator, memory_bytes: int) -> None:
        self._config = config
        self._state = state
        self._replicator = replicator
        self._enabled = self._config.slave_read
        self._share_bytes = memory_bytes * self._config.memory_ratio // 100

    def suggest(self, group: str, position: int) -> int:
        """Return the broker id to pull from next, given the log position of the next message (0 for an old one)."""
        if not self._enabled:
            return self.at_end()
        replicator = self._replicator
        lagging = replicator.visible() - position > self._share_bytes
        own, leader = replicator.node_id, replicator.leader.leader_id
        if not replicator.is_ready:
            stays = lagging or not leader
            return replicator.replicas.broker_id(own, leader) if stays else LEADER
        if not lagging:
            return LEADER
        info = self._state.groups.get(group)
        wanted = settings_of(info.settings).which_broker_when_consume_slowly if info is not None else 1
        others = [node for node, _ in replicator.replicas.voters if node != own]
        return wanted if any(replicator.replicas.broker_id(node, own) == wanted for node in others) else LEADER

    def at_end(self) -> int:
        """Return the broker id for a consumer without lag: the leader, or this replica while there is none."""
        replicator = self._replicator
        if replicator.is_ready or replicator.leader.leader_id:
            return LEADER
        return replicator.replicas.broker_id(replicator.node_id, "")


def _takes_large_responses(header: PullHeader, reply: ReplyTo) -> bool:
    """Return True for trimq's client, and for a forwarded pull, to which its client's limits were already applied."""
    return client_of(reply) is not None or bool(header.origin)


class PullProcessor(Component):
    """Serves the pulls of one replica, including held ones."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        counters: Counters,
        queues: Queues,
        commits: OffsetCommits,
        holds: HoldTable,
        disk: WorkerPool,
        remote: WorkerPool,
        redirect: Redirect,
        epochs: Epochs,
        other_filters: OtherFilters,
        takeovers: Takeovers,
    ) -> None:
        self._takeovers = takeovers
        self._other_filters = other_filters
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._counters = counters
        self._queues = queues
        self._redirect = redirect
        self._commits = commits
        self._holds = holds
        self._disk = disk
        self._remote = remote
        self._epochs = epochs
        self._filters = FilterCache()
        self._lines: dict[ReplyTo, deque[tuple[HeldPull, bool]]] = {}
        """The queued pulls of clients that have not read their earlier responses."""
        self._in_lines = 0
        self._some = trio.Event()

    # --- a new pull

    @hot_route(
        RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE, decoder=decode_pull, needs=Needs.NOTHING, right=CONSUME
    )
    def pull(self, request: TypedRequest[PullHeader], reply: ReplyTo) -> bytes | None:
        """Serve a pull from memory or from disk, or hold it. Raises `Refused` for an invalid pull."""
        header = request.header
        self.check_broker_is_readable()
        self._check_group(header)
        topic = self.readable_topic(header)
        if not 0 <= header.queue_id < (topic.queue_count if header.inspect else topic.read_count):
            raise no_such_queue(header.topic, header.queue_id, topic.read_count, "read queues")
        try:
            queue = self._queues.resolve(topic, header.queue_id)
        except QueueElsewhere as elsewhere:
            elsewhere.ext = self._spelled_out(header, reply).to_ext()
            raise
        wanted = self._filter(header, reply)
        if not isinstance(wanted, TagFilter | SqlFilter):
            self._compile_first(request, reply, *wanted)
            return None
        uid = None if header.queue_uid is None else topic.queue_uid(self._store.log.lineage, header.queue_id)
        stale = header.queue_uid and header.queue_uid != uid
        start = None if header.log_epoch is not None else self._takeovers.correction(request, reply, queue)
        if not stale and start is None:
            self._commits.pulled(header, reply)
        elif stale and not self._replicator.is_ready:
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE,
                f"topic {header.topic} may have been recreated: pull from the leader",
            )
        now = trio.current_time()
        is_trimq = _takes_large_responses(header, reply)
        count, size = self.limits(header, is_trimq=is_trimq)
        pull = HeldPull(
            reply=reply,
            opaque=request.opaque,
            serialize=request.serialize,
            group=header.consumer_group,
            topic=header.topic,
            queue=queue,
            offset=header.queue_offset,
            filter=wanted,
            max_count=count,
            max_bytes=size,
            is_trimq=is_trimq,
            inspect=bool(header.inspect),
            uid=uid,
            epoch=header.log_epoch,
            origin=header.origin,
            deadline=now + self._hold_s(header) if header.sys_flag & PullFlag.SUSPEND else 0.0,
        )
        if stale:
            self._correct_offset(pull, False, stale=True)
        elif start is not None:  # "offset moved" would make Java drop the queue for ten seconds
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, start, remark="NO_MATCHED_MESSAGE")
        else:
            self.check(pull, pull.deadline > now)
        return None

    def readable_topic(self, header: PullHeader) -> Topic:
        """Return the topic. Raises `Refused` unless it exists and its permissions let it be read."""
        name = header.topic.encode()
        topic = self._state.topics.get(name)
        if topic is None and self._replicator.admitting:
            # not applied yet, though its first message may have been acknowledged
            topic = self._admission.view.topic(name)
        if topic is None:
            raise Refused(
                ResponseCode.TOPIC_NOT_EXIST,
                f"topic {header.topic} does not exist on this broker: create it or refresh the route",
            )
        if not topic.perm & PERM_READ and not header.inspect:
            raise Refused(
                ResponseCode.NO_PERMISSION,
                f"topic {header.topic} is not readable (perm {topic.perm})",
                Reason.NOT_READABLE.ext,
            )
        return topic

    def check_broker_is_readable(self) -> None:
        if not self._config.permission & PERM_READ:
            raise Refused(
                ResponseCode.NO_PERMISSION,
                f"broker {self._config.broker_name} is write-only (brokerPermission)",
                Reason.WRITE_ONLY.ext,
            )

    def _check_group(self, header: PullHeader) -> None:
        group = self._state.groups.get(header.consumer_group)
        if group is None:
            if not self._admission.leader_term.config.creation.auto_create_group:
                raise Refused(
                    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                    f"consumer group {header.consumer_group} does not exist on this broker: create it "
                    "(autoCreateSubscriptionGroup is off)",
                )
            return
        if not settings_of(group.settings).consume_enable:
            raise Refused(
                ResponseCode.NO_PERMISSION, f"consumer group {header.consumer_group} may not consume (consumeEnable)"
            )

    def _filter(self, header: PullHeader, reply: ReplyTo) -> Selection | tuple[str, str]:
        """Return the client's filter, or its expression and type if it must be compiled first."""
        if header.sys_flag & PullFlag.SUBSCRIPTION:
            return self._parse(header.subscription, header.expression_type)
        subscription = self._subscription(header, reply)
        if subscription.filter is None:
            return self._parse(subscription.expression, subscription.expression_type)
        return subscription.filter

    def _subscription(self, header: PullHeader, reply: ReplyTo) -> DeclaredSubscription:
        """Return the subscription from the client's heartbeat."""
        found = self._clients.consumer_group(header.consumer_group)
        if found is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_NOT_EXIST,
                f"consumer group {header.consumer_group} has no consumer on this broker: send a heartbeat first",
            )
        if found.broadcast and not self._may_broadcast(header.consumer_group):
            raise Refused(
                ResponseCode.NO_PERMISSION,
                f"consumer group {header.consumer_group} may not consume by broadcast (consumeBroadcastEnable)",
            )
        subscription = found.subscription(header.topic, reply)
        if reply not in found.members and self._other_filters.differ(header.consumer_group, header.topic):
            subscription = None  # that of another member would select messages which this client drops
        if subscription is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_NOT_EXIST,
                f"consumer group {header.consumer_group} does not subscribe to {header.topic}: send a heartbeat first",
            )
        if subscription.version < header.sub_version:
            raise Refused(
                ResponseCode.SUBSCRIPTION_NOT_LATEST,
                f"the subscription of {header.consumer_group} to {header.topic} is older than the pull's:"
                " send a heartbeat first",
            )
        return subscription

    def _spelled_out(self, header: PullHeader, reply: ReplyTo) -> PullHeader:
        """Return the pull with an explicit filter, limits and hold time, for forwarding to another replica group."""
        if not header.sys_flag & PullFlag.SUBSCRIPTION:
            subscription = self._subscription(header, reply)
            header = replace(header, subscription=subscription.expression, expression_type=subscription.expression_type)
        count, size = self.limits(header, is_trimq=_takes_large_responses(header, reply))
        hold_ms = min(int(self._hold_s(header) * 1000), FORWARDED_HOLD_MS)
        return replace(
            header,
            sys_flag=header.sys_flag | int(PullFlag.SUBSCRIPTION),
            max_msg_nums=count,
            max_msg_bytes=size,
            suspend_timeout_millis=hold_ms if header.sys_flag & PullFlag.SUSPEND else 0,
        )

    def selection(self, header: PullHeader) -> Selection:
        """Return the filter that is given in a pull's header. Raises `Refused`."""
        wanted = self._parse(header.subscription, header.expression_type)
        try:
            return wanted if isinstance(wanted, TagFilter | SqlFilter) else self._filters.compile(*wanted)
        except FilterError as error:
            raise parse_failed(error) from None

    def _parse(self, expression: str, expression_type: str) -> Selection | tuple[str, str]:
        check_type(self._config, expression_type)
        kind = expression_type or "TAG"
        try:
            return self._filters.known(expression, kind) or (expression, kind)
        except FilterError as error:
            raise parse_failed(error) from None

    def _compile_first(self, request: TypedRequest[PullHeader], reply: ReplyTo, expression: str, kind: str) -> None:
        """Compile a new SQL92 filter in a worker, then serve the pull."""

        async def work() -> None:
            try:
                self._filters.compile(expression, kind)
                self.pull(request, reply)
            except FilterError as error:
                refuse(parse_failed(error))
            except Refused as refusal:  # the pull has become invalid in the meantime
                refuse(refusal)
            except QueueElsewhere:
                refuse(Refused(ResponseCode.SYSTEM_BUSY, "the queue has just moved: retry the pull"))

        def refuse(why: Refused) -> None:
            reply.send(encode_response(request.opaque, request.serialize, why.code, why.ext, why.remark))

        if not self._disk.offer(paid_alike(work), len(expression)):
            refuse(Refused(ResponseCode.SYSTEM_BUSY, self._disk.full))

    def _may_broadcast(self, group: str) -> bool:
        info = self._state.groups.get(group)
        return info is None or settings_of(info.settings).consume_broadcast_enable

    def limits(self, header: PullHeader, *, is_trimq: bool) -> tuple[int, int]:
        count = TRIMQ_COUNT_MAX if is_trimq else self._config.hot_count
        size = TRIMQ_BYTES_MAX if is_trimq else self._config.hot_bytes
        if header.max_msg_bytes is not None and header.max_msg_bytes > 0:
            size = min(size, header.max_msg_bytes)
        return min(count, max(1, header.max_msg_nums)), size

    def _hold_s(self, header: PullHeader) -> float:
        requested = (
            header.suspend_timeout_millis / 1000 if self._config.long_polling else self._config.short_polling_ms / 1000
        )
        return min(max(0.0, requested), HOLD_MAX_S)

    # --- any pull, new or held

    def resume(self, pull: HeldPull, may_hold: bool) -> None:
        """Run `check` for a pull that has been waiting."""
        if not self._is_served(pull):
            return
        if pull.deadline and self._is_closed(pull):  # the next pull gets the refusal
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.offset, remark="reading was turned off")
        elif pull.had_group and self._state.groups.get(pull.group) is None:
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.offset, remark="the group was deleted")
        else:
            self.check(pull, may_hold and trio.current_time() < pull.deadline)

    def _is_closed(self, pull: HeldPull) -> bool:
        """Return whether an operator has turned off reading for the broker, the topic or the consumer group."""
        group = self._state.groups.get(pull.group)
        if group is not None and not settings_of(group.settings).consume_enable:
            return True
        return not self._config.permission & PERM_READ or not (pull.queue.topic.perm & PERM_READ or pull.inspect)

    def _is_served(self, pull: HeldPull) -> bool:
        """Look up the queue again. If it has moved or was deleted, make the client retry and return False."""
        queue = self._queues.find(pull.key)
        if queue is None:
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.offset, remark="the queue has changed")
            return False
        pull.queue = queue
        return True

    def check(self, pull: HeldPull, may_hold: bool) -> None:
        """Read the available messages, and respond or hold the pull."""
        if getattr(pull.reply, "queued", 0) > BACKPRESSURE_BYTES:
            self._wait_in_line(pull, may_hold)
            return
        if self._commits.lost_tail.recent and not self._check_tail(pull):
            return
        if self._admission.fenced and (target := self._admission.moved_to(pull.group, pull.key)) is not None:
            self._respond(pull, ResponseCode.PULL_OFFSET_MOVED, target, remark=OFFSET_RESET)
            return
        if not self._replicator.serves_reads:
            if not (may_hold and self._hold(pull)):
                self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.offset, remark=FORMER_MASTER)
            return
        if self._is_from_past_epoch(pull):
            self._validate_offset(pull, may_hold)
            return
        low, end = pull.queue.bounds()
        if not low <= pull.scanned < end:
            self._outside(pull, low, end, may_hold)
            return
        pull.contest = self._other_filters.contest_of_pull(pull.group, pull.topic, pull.filter, pull.reply)
        if pull.contest is not None and pull.is_stopped:
            self._wait_for_other_member(pull, may_hold)
            return
        wanted = pull.filter if pull.contest is None else pull.contest.union
        try:
            found = pull.queue.read(pull, wanted, pull.scanned, pull.max_count, pull.max_bytes)
        except Refused as refusal:
            self._respond(pull, refusal.code, pull.offset, remark=refusal.remark)
            return
        if found is None:
            self._fetch(pull, may_hold)
        else:
            self._found(pull, found, may_hold)

    def _check_tail(self, pull: HeldPull) -> bool:
        """Check a pull that may have been held since before a promotion. Return False if it was refused."""
        try:
            if not self._commits.lost_tail.has_epoch(pull.epoch):
                self._commits.lost_tail.check(pull.place, pull.offset, pull.peer)
        except (Refused, NotLeading, Overloaded) as error:
            self._respond(pull, ResponseCode.SYSTEM_BUSY, 0, remark=str(error))
            return False
        return True

    def _is_from_past_epoch(self, pull: HeldPull) -> bool:
        return pull.epoch is not None and 0 <= pull.epoch < self._epochs.current

    def _validate_offset(self, pull: HeldPull, may_hold: bool) -> None:
        """Send a reader back if the log has lost messages before its offset. Otherwise serve it."""

        async def work() -> None:
            current = self._epochs.current
            try:
                end = await self._epochs.end_of(pull.epoch or 0, pull.queue)
            except (LookupError, OSError, StoreError) as error:
                self._respond(pull, ResponseCode.SYSTEM_ERROR, 0, remark=f"cannot validate the offset: {error}")
                return
            if pull.offset > end:
                self._respond(pull, ResponseCode.PULL_OFFSET_MOVED, end, remark="OFFSET_MOVED")
            else:
                pull.epoch = current
                self.resume(pull, may_hold)

        if not self._disk.offer(work, 0):
            self._respond(pull, ResponseCode.SYSTEM_BUSY, 0, remark=self._disk.full)

    def _wait_in_line(self, pull: HeldPull, may_hold: bool) -> None:
        """Queue a pull until its client reads earlier responses, so that a thousand pulls do not buffer a gigabyte."""
        if self._in_lines >= self._config.held_pulls_max:
            self._respond(
                pull,
                ResponseCode.SYSTEM_BUSY,
                0,
                remark="[OVERLOAD]earlier responses have not been read yet: read them, then retry the pull",
            )
            return
        self._in_lines += 1
        self._lines.setdefault(pull.reply, deque()).append((pull, may_hold))
        self._some.set()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Resume queued pulls as their clients read earlier responses, until cancelled."""
        task_status.started()
        while True:
            if not self._lines:
                self._some = trio.Event()
                await self._some.wait()
            await trio.sleep(LINE_S)
            for reply in list(self._lines):
                self._resume_queued(reply)

    def _resume_queued(self, reply: ReplyTo) -> None:
        line = self._lines[reply]
        while line and (reply.closed or getattr(reply, "queued", 0) <= BACKPRESSURE_BYTES):
            pull, may_hold = line.popleft()
            self._in_lines -= 1
            if not reply.closed:
                self.resume(pull, may_hold)
        if not line:
            del self._lines[reply]

    def _fetch(self, pull: HeldPull, may_hold: bool) -> None:
        async def work() -> None:
            count, size = pull.max_count, pull.max_bytes
            if not pull.is_trimq:
                count, size = min(count, self._config.cold_count), min(size, self._config.cold_bytes)
            try:
                wanted = pull.filter if pull.contest is None else pull.contest.union
                found = await pull.queue.fetch(pull, wanted, pull.scanned, count, size)
            except LookupError:
                self._outside(pull, *pull.queue.bounds(), False)  # retention deleted the messages first
            except Refused as refusal:
                self._respond(pull, refusal.code, pull.offset, remark=refusal.remark)
            except (OSError, StoreError) as error:
                self._counters.read_failures += is_disk_error(error)
                self._respond(pull, ResponseCode.SYSTEM_ERROR, 0, remark=f"cannot read the message: {error}")
            else:
                if found.count or self._is_served(pull):
                    self._found(pull, found, may_hold and trio.current_time() < pull.deadline)

        pool = self._remote if pull.queue.is_remote(pull.scanned) else self._disk
        if not pool.offer(work, 0):
            self._respond(pull, ResponseCode.SYSTEM_BUSY, 0, remark=pool.full)

    def _found(self, pull: HeldPull, found: Found, may_hold: bool) -> None:
        pull.is_stopped = False
        if pull.contest is not None:
            found, pull.is_stopped = pull.contest.share(found)
        pull.scanned = found.next_offset
        pull.pay_for_scan(found)
        self._commits.given(pull, found)
        if found.count:
            self._counters.get_requests_found += 1
            self._respond(pull, ResponseCode.SUCCESS, found.next_offset, parts=found.parts, remark="FOUND")
            return
        low, end = pull.queue.bounds()
        if pull.is_stopped:
            self._wait_for_other_member(pull, may_hold)
            return
        if low <= pull.scanned < end:
            # The read reached its scan limit, or messages arrived meanwhile. The client retries immediately from the
            # new offset, so a long scan does not block the event loop.
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.scanned, remark="NO_MATCHED_MESSAGE")
            return
        self._outside(pull, low, end, may_hold)

    def _wait_for_other_member(self, pull: HeldPull, may_hold: bool) -> None:
        """Hold a pull whose next message only another member accepts. It must first learn what it has skipped."""
        if not (may_hold and pull.scanned == pull.offset and self._hold(pull)):
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.scanned, remark="NO_MATCHED_MESSAGE")

    def _outside(self, pull: HeldPull, low: int, end: int, may_hold: bool) -> None:
        """Handle an offset without a message, depending on where it is and on this replica's role."""
        offset, moved = pull.scanned, pull.scanned != pull.offset
        ready = self._replicator.is_ready
        # Acknowledged messages become readable a moment later, so offsets up to the end in the leader's view are valid.
        if ready and not moved and offset < low:
            self._respond(pull, ResponseCode.PULL_OFFSET_MOVED, low, remark="OFFSET_MOVED")
            return
        if ready and not moved and offset > pull.queue.pending_end():
            self._correct_offset(pull, may_hold)
            return
        if not ready and offset < low and not self._replicator.admitting:
            if (kept := self._after_trimmed(pull)) > offset:
                self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, kept, remark="NO_MATCHED_MESSAGE")
                return
            # This replica's log may start later than the leader's, so redirect the client there.
            self._respond(
                pull, ResponseCode.PULL_RETRY_IMMEDIATELY, offset, remark="pull from the leader (broker id 0)"
            )
            return
        if not may_hold and ready and pull.deadline == 0 and pull.queue.pending_end() > offset:
            # A message for this offset is in flight and may already be acknowledged, so wait briefly for it.
            pull.deadline = trio.current_time() + IN_FLIGHT_S
            may_hold = True
        if may_hold:
            if self._hold(pull):
                return
            self._respond(pull, ResponseCode.SYSTEM_BUSY, 0, remark=self._holds.full)
            return
        self._counters.get_requests_missed += 1
        if ready and not moved:
            self._respond(pull, ResponseCode.PULL_NOT_FOUND, offset, remark="OFFSET_OVERFLOW_ONE")
        else:
            self._respond(pull, ResponseCode.PULL_RETRY_IMMEDIATELY, offset, remark="NO_MATCHED_MESSAGE")

    def _after_trimmed(self, pull: HeldPull) -> int:
        """Return the pull's offset, advanced past the messages that no replica has any more."""
        stored = pull.queue.stored_at(pull.scanned)
        if stored is None:
            return pull.scanned
        key, physical = stored
        return pull.scanned + max(0, (self._state.tables.rows.get(TRIMMED, key) or 0) - physical)

    def _correct_offset(self, pull: HeldPull, may_hold: bool, *, stale: bool = False) -> None:
        """Correct an offset that is past the end, or `stale` (from a deleted topic), after confirming leadership.

        A leader that was paused or partitioned may be unaware of its successor, and of the messages stored since.
        """

        async def work() -> None:
            try:
                await self._replicator.barrier()
                await self._epochs.wait_to_compare(pull.epoch)
            except NotLeading:
                pull.uid = None
                self._respond(
                    pull, ResponseCode.PULL_RETRY_IMMEDIATELY, pull.offset, remark="pull from the leader (broker id 0)"
                )
                return
            if not self._is_served(pull):
                return
            is_past_end = pull.offset > pull.queue.pending_end() and not self._is_from_past_epoch(pull)
            if self._replicator.is_ready and (stale or is_past_end):
                restart = stale or self._has_group_offset(pull) or self._may_have_read_predecessor(pull)
                target = self._restart_offset(pull) if restart else pull.queue.bounds()[1]
                self._respond(pull, ResponseCode.PULL_OFFSET_MOVED, target, remark="OFFSET_MOVED")
            elif stale:
                self._respond(pull, ResponseCode.SERVICE_NOT_AVAILABLE, pull.offset, remark="pull from the leader")
            else:
                self.check(pull, may_hold and trio.current_time() < pull.deadline)

        if not self._disk.offer(work, 0):
            busy = "[OVERLOAD]too many pulls past the end of a queue: try again in a second"
            self._respond(pull, ResponseCode.SYSTEM_BUSY, 0, remark=busy)

    def _has_group_offset(self, pull: HeldPull) -> bool:
        """Return whether the pull is a push consumer's whose group has an offset in the queue.

        Such a consumer is past the end only if the log has lost what it read, as when a store is restored from a copy.
        It has not seen the messages that were stored since.
        """
        live, group = self._clients.consumer_group(pull.group), self._admission.view.group(pull.group)
        if live is None or group is None or live.broadcast or not live.has_push_members:
            return False
        return self._admission.committed(group.gid, pull.key) is not None

    def _may_have_read_predecessor(self, pull: HeldPull) -> bool:
        """Return whether a RocketMQ broadcast consumer may have read a deleted topic of the same name.

        Such a consumer sends no queue identity, and has no offset on the broker that could be reset.
        """
        group = self._clients.consumer_group(pull.group)
        broadcast = pull.uid is None and group is not None and group.broadcast
        return broadcast and pull.topic.encode() in self._state.topics.deleted

    def _restart_offset(self, pull: HeldPull) -> int:
        """Return where a consumer continues if what it has read is gone: at its group's offset, or the start."""
        group = self._admission.view.group(pull.group)
        committed = None if group is None else self._admission.committed(group.gid, pull.key)
        return max(committed or 0, pull.queue.bounds()[0])

    def _hold(self, pull: HeldPull) -> bool:
        if getattr(pull.reply, "closed", False):
            return True  # the client is no longer waiting for the response
        if not self._holds.add(pull):
            return False
        pull.had_group = self._state.groups.get(pull.group) is not None
        self._counters.pulls_held += 1
        return True

    def _respond(
        self, pull: HeldPull, code: int, next_offset: int, *, parts: Sequence[bytes | memoryview] = (), remark: str = ""
    ) -> None:
        if self._commits.lost_tail.recent and next_offset != pull.offset:  # an echoed offset may be unchecked
            self._commits.lost_tail.allow(pull.place, pull.peer, next_offset)
        low, end = pull.queue.bounds()
        epoch = pull.epoch
        if epoch is not None and (next_offset != pull.offset or (epoch < 0 and next_offset <= end)):
            epoch = self._epochs.current
        size = sum(map(len, parts))
        if size and next_offset < end:
            suggest = self._redirect.suggest(pull.group, pull.queue.position_of(next_offset))
        else:
            suggest = self._redirect.at_end()
        head = encode_pull_head(
            pull.opaque,
            pull.serialize,
            code,
            next_offset,
            low,
            end,
            size,
            suggest=suggest,
            remark=remark,
            queue_uid=pull.uid,
            log_epoch=epoch,
        )
        if size >= APART_BYTES and isinstance(pull.reply, Connection):
            pull.reply.send_parts((head, *parts))
        else:
            pull.reply.send(b"".join((head, *parts)))
