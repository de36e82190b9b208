"""Send-back: a message that a consumer could not process is redelivered later, or becomes a dead letter.

The message is read from the log by its position, and `broker.topics.delivery` decides its next state. A retry is a copy
that waits at a delay level or in the timing wheel, and then enters the consumer group's retry topic. The response is
sent when the copy is committed.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from functools import partial

from broker.accounts import SUB
from broker.auth.rights import use_group
from broker.config import BrokerConfig
from broker.consuming.jobs.workers import worker_of
from broker.consuming.pop.handles import Handles, no_longer_valid
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursor, Cursors
from broker.consuming.position.epochs import Epochs
from broker.deferred.delay_routing import DelayRouter
from broker.deferred.quarantine import log_quarantined
from broker.hooks import Component, on_term_end
from broker.log.admission import Admission
from broker.log.requests import PutMessage, Response
from broker.metadata.groups import GroupInfo, retry_policy, settings_of
from broker.metadata.ops import Op, key_of
from broker.metadata.reused_positions import is_another_message
from broker.metadata.row_kinds import SENT_BACK
from broker.metadata.topics import retried_topic
from broker.producing.send import MAX_RECONSUME_VERSION
from broker.replication.base import Shortfall
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.server.request import QueueElsewhere, Refused, Request
from broker.server.routes import Needs, route
from broker.server.statistics import Statistics
from broker.store.errors import StoreError, TierError
from broker.store.message_store import MessageStore
from broker.topics.copies import dead_letter, note_first_pop, origin_topic, retry_of
from broker.topics.delivery import Dead, DeliveryEvent, Redeliver, consumer_policy, transition
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.errors import RecordError
from trimq.message import names, properties
from trimq.message.ids import offset_message_id
from trimq.message.imports import real_topic
from trimq.message.permissions import PERM_WRITE
from trimq.message.pop import Handle
from trimq.message.record import Record, unpack_record, unpack_records
from trimq.message.retry import Failure
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.send import SendBackHeader, SendBackResponse
from trimq.wire.reasons import Reason

__all__ = ["SendBackProcessor"]

FIRST_RETRY_LEVEL = 3
"""The delay level of the first retry, 10 s by default. Each further attempt uses the next level."""
REQUESTS_KEPT = 4_096
"""A repeated request is recognised until its consumer group has sent at least this many later ones."""
UNCONFIRMED_MAX = 100_000
"""Beyond this many copies that wait for a slave, a repeated request is stored again."""
FORGET_EVERY = 512
"""The number of a consumer group's requests after which its old ones are forgotten."""


def _is_named(record: Record, header: SendBackHeader, position: int) -> bool:
    """Return whether a request means this record, which was delivered from `position`."""
    found = properties.parse(record.properties)
    ids = found.get("UNIQ_KEY"), offset_message_id(record.store_host, position)
    stored_in = record.topic.decode()
    topics = stored_in, found.get(properties.RETRY_TOPIC), real_topic(stored_in, record.properties)
    return header.origin_msg_id in ids and header.origin_topic in topics


class SendBackProcessor(Component):
    """Serves send-backs. Requires a leader that admits writes."""

    def __init__(
        self,
        config: BrokerConfig,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        access: Access,
        queues: Queues,
        cursors: Cursors,
        handles: Handles,
        statistics: Statistics,
        rng: random.Random,
        delays: DelayRouter,
        epochs: Epochs,
    ) -> None:
        self._config = config
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._access = access
        self._queues = queues
        self._cursors = cursors
        self._handles = handles
        self._statistics = statistics
        self._rng = rng
        self._delays = delays
        self._epochs = epochs
        self._requests = Counter[int]()
        """The number of requests with an id in this term, by consumer group id."""
        self._unconfirmed: set[tuple[int, int]] = set()  # membership only
        """The consumer group ids and positions of the messages whose copies wait for a slave."""

    @on_term_end
    def end_term(self) -> None:
        self._unconfirmed.clear()
        self._requests.clear()

    @route(RequestCode.CONSUMER_SEND_MSG_BACK, pool="client", needs=Needs.ADMITTING, right=use_group("group"))
    async def send_back(self, request: Request) -> bytes | None:
        """Read a failed message and store its copy. The admission sends the response. Raises `Refused`."""
        header = SendBackHeader.from_ext(request.ext)
        return await self.take(request, header)

    async def has(self, header: SendBackHeader) -> bool:
        """Return whether this replica group's log has the requested message at the given position."""
        try:
            record = await self._read(header.offset)
        except Refused:
            return False
        return _is_named(record, header, record.position)

    async def _rewritten(self, header: SendBackHeader) -> Record | None:
        """Return the message if compaction or `Keeping` has moved it since its delivery. Raises `Refused`."""
        if header.handle:
            try:
                key, offset = self._cursor(header).key, Handle.parse(header.handle).offset
            except (Refused, QueueElsewhere):
                return None
        else:
            topic = self._admission.view.topic(header.queue_topic.encode())
            if topic is None or not 0 <= header.queue_id < topic.queue_count:
                return None
            key, offset = key_of(topic.tid, header.queue_id), header.queue_offset
        if offset < 0 or not self._store.queues.in_block(key, offset):
            return None
        try:
            found = await self._store.get_from_disk(key, offset, 1, 1, None)
        except (StoreError, OSError) as error:
            raise _unreadable(error) from None
        record = next((record for part in found.parts for record in unpack_records(part)), None)
        return record if record is not None and _is_named(record, header, header.offset) else None

    async def take(self, request: Request, header: SendBackHeader) -> bytes | None:
        """Serve a send-back for a message that is stored in this replica group."""
        info = self._group(header)
        try:
            record = await self._read(header.offset)
        except Refused:
            if (rewritten := await self._rewritten(header)) is None:
                raise
            record = rewritten
        else:
            if is_another_message(self._admission.view.tables, record, header.origin_msg_id):
                remark = f"the message at position {header.offset} has another id: the log has lost this one"
                raise Refused(ResponseCode.SYSTEM_ERROR, remark, Reason.MESSAGE_GONE.ext)
        self._access.require(request, SUB, record.topic.decode())
        state = self._next_state(request, header, record)
        topic = origin_topic(record, header.group)
        deleted_with = retried_topic(record) if names.is_derived(record.topic.decode()) else topic
        if self._admission.view.tables.topics.deleted_after(deleted_with, record.position):
            return request.success()
        if isinstance(state, Dead) and (cursor := self._cursor_of(header, record)) is not None:
            self._end_lease(request, cursor, header, partial(self._dead_letter, record, topic, header.group, state))
            return None
        row, response = (info.gid, header.request_id), request.later(request.success())
        if header.request_id and self._admission.view.tables.rows.get(SENT_BACK, row) is not None:
            await self._admission.settle()
            last = self._replicator.visible() - 1  # the copy is no later
            return request.success() if self._replicator.proposals.is_safe(last) else self._stamped(request, last)
        if not header.request_id and not header.handle:  # its consumer knows no stamps
            self._respond_like_send(response, (info.gid, header.offset))
        if isinstance(state, Dead):
            message = self._dead_letter(record, topic, header.group, state)
        else:
            message = self._retry(record, topic, header, state, settings_of(info.settings).retry_queue_nums)

        def placed(_queue: int, _offset: int, position: int) -> Op:
            response.short_frame = self._stamped(request, position)
            if self._replicator.proposals.acknowledges_early:
                response.ok_frame = response.short_frame
            return SENT_BACK.put(row, self._admission.log_time())

        if header.request_id and self._cursors.has_states:
            self._forget_old_requests(info.gid)
            message.mark = placed
        self._admission.sends.put(message, response)
        if response.like_send and self._replicator.proposals.next_shortfall is Shortfall.SLAVE_NOT_AVAILABLE:
            self._unconfirmed.add((info.gid, header.offset))
        self._counters.send_backs += 1
        self._statistics.sent_back(topic.decode(errors="replace"), header.group)
        return None

    def _respond_like_send(self, response: Response, delivery: tuple[int, int]) -> None:
        """Report a shortfall as an error, so that the consumer keeps the message. Raises `Refused` for its repeats.

        The first request is always stored, because Go's client up to 2.1.2 commits whatever the response is.
        """
        shortfall = self._replicator.proposals.next_shortfall
        response.like_send = shortfall is not Shortfall.NO_SLAVES
        if shortfall is not Shortfall.SLAVE_NOT_AVAILABLE or len(self._unconfirmed) >= UNCONFIRMED_MAX:
            self._unconfirmed.clear()
        elif delivery in self._unconfirmed:
            self._admission.require_slaves_for_retry()

    def _stamped(self, request: Request, position: int) -> bytes:
        return request.success(SendBackResponse(stamp=self._epochs.stamp(), position=position).to_ext())

    def _forget_old_requests(self, gid: int) -> None:
        if self._requests[gid] % FORGET_EVERY == 0:
            times = self._admission.view.tables.rows.of_group(SENT_BACK, gid)
            if old := sorted(times, key=lambda row: (times[row], row))[:-REQUESTS_KEPT]:
                self._admission.put_ops([SENT_BACK.delete(row) for row in old])
        self._requests[gid] += 1

    async def take_popped(self, request: Request, header: SendBackHeader) -> None:
        """Dead-letter a popped message of a logical queue at its owner, whichever replica group stores it.

        Raises `QueueElsewhere` or `Refused`.
        """
        offset, queue = Handle.parse(header.handle).offset, self._queues.find(self._cursor(header).key)
        assert queue is not None
        self._access.require(request, SUB, queue.topic.name)
        try:
            found = await queue.fetch_delivered(header.group, offset, 1, 1)
        except (StoreError, OSError) as error:
            raise _unreadable(error) from None
        record = next((record for part in found.parts for record in unpack_records(part)), None)
        if record is None or record.queue_offset != offset:
            raise Refused(ResponseCode.NO_MESSAGE, f"message {header.origin_msg_id} is no longer stored")
        state = self._next_state(request, header, record)
        assert isinstance(state, Dead)
        letter = partial(self._dead_letter, record, record.topic, header.group, state)
        self._end_lease(request, self._cursor(header), header, letter)

    def _group(self, header: SendBackHeader) -> GroupInfo:
        """Return the consumer group, if copies can be stored for it. Raises `Refused`."""
        info = self._admission.view.group(header.group)
        if info is None:
            raise Refused(
                ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
                f"consumer group {header.group} does not exist on this broker: send a heartbeat to create it",
            )
        if not self._config.permission & PERM_WRITE:
            raise Refused(ResponseCode.NO_PERMISSION, f"broker {self._config.broker_name} is read-only")
        return info

    def _next_state(self, request: Request, header: SendBackHeader, record: Record) -> Redeliver | Dead:
        info = self._group(header)
        own_limit = header.max_reconsume_times if request.command.version >= MAX_RECONSUME_VERSION else None
        policy = consumer_policy(retry_policy(info.settings), own_limit)
        queues = settings_of(info.settings).retry_queue_nums
        is_exact = header.attempt > 0 and (header.handle or header.delay_level < 0)
        worker = worker_of(request.reply) if header.reason or header.error_type else ""
        return transition(
            DeliveryEvent.REJECTED if header.delay_level < 0 else DeliveryEvent.FAILED,
            header.attempt if is_exact else max(record.reconsume_times + 1, header.attempt),
            policy if queues > 0 else policy.limited_to(1),
            Failure(header.reason, header.error_type, traceback=header.traceback, worker=worker),
        )

    def _cursor(self, header: SendBackHeader) -> Cursor:
        handle = Handle.parse(header.handle)
        return self._handles.cursor(header.group, header.handle_topic, handle.queue, handle.offset, handle.pop_ms)

    def _cursor_of(self, header: SendBackHeader, record: Record) -> Cursor | None:
        """Return the cursor of a popped message, unless the request has no handle for it that is known here."""
        if not header.handle:
            return None
        handle = Handle.parse(header.handle)
        try:
            cursor = self._cursor(header)
        except (Refused, QueueElsewhere):
            return None
        queue, topic = self._queues.find(cursor.key), self._admission.view.topic(record.topic)
        if queue is None or topic is None:
            return None
        is_same = queue.stored_at(handle.offset) == (key_of(topic.tid, record.queue_id), record.queue_offset)
        return cursor if is_same else None

    def _end_lease(
        self, request: Request, cursor: Cursor, header: SendBackHeader, dead_letter: Callable[[], PutMessage]
    ) -> None:
        """Store a dead letter and end its lease in one entry. A repeated request stores nothing. Raises `Refused`."""
        handle, change = Handle.parse(header.handle), Change()
        if cursor.ack(change, handle.pop_ms, [handle.offset], ordered=handle.ordered):
            raise no_longer_valid(handle)
        letters = [dead_letter()] if change else []
        for letter in letters:
            note_first_pop(letter, handle.pop_ms)
        response = request.later(request.success(SendBackResponse(acknowledged=True).to_ext()))
        self._admission.put_batch(letters, response, ops=self._cursors.ops_of(change))
        self._cursors.written(change)
        for letter in letters:
            self._counters.send_backs += 1
            self._statistics.sent_back(header.origin_topic or letter.topic.decode(), header.group)

    async def _read(self, position: int) -> Record:
        """Return the committed message at a log position."""
        missing = Refused(
            ResponseCode.SYSTEM_ERROR,
            f"no message at position {position}: it expired or belongs to another replica group",
            Reason.MESSAGE_GONE.ext,
        )
        if position >= self._replicator.visible():
            await self._admission.settle()  # a new leader has yet to learn that its log is committed
        if not 0 <= position < self._replicator.visible():
            raise missing
        try:
            return unpack_record(await self._store.read_record(position))
        except TierError as error:
            raise _unreadable(error) from None
        except (RecordError, StoreError, OSError):
            raise missing from None

    def _dead_letter(self, record: Record, topic: bytes, group: str, state: Dead) -> PutMessage:
        message = dead_letter(record, group, topic, state, self._clock.wall_ms())
        self._admission.ensure_topic(message.topic)
        self._counters.add("dead_letters", 1, topic.decode(errors="replace"), group)
        return message

    def _retry(self, record: Record, topic: bytes, header: SendBackHeader, state: Redeliver, queues: int) -> PutMessage:
        """Return the delayed copy for the next attempt, or a dead letter if the retry's properties do not fit."""
        message = retry_of(record, names.retry_topic(header.group), topic, state, self._clock.wall_ms())
        # In the group's retry topic, only this property identifies the original topic, so it must not be omitted.
        message.properties = properties.updated(message.properties, {b"RETRY_TOPIC": topic})
        info = self._admission.ensure_topic(message.topic)
        message.queue_id = self._rng.randrange(max(1, min(queues, info.write_queues)))
        try:
            self._delays.place(message, self._delay(header, state))
        except Refused as refusal:
            if refusal.code != ResponseCode.MESSAGE_ILLEGAL:
                raise
        else:
            if len(message.properties) <= properties.MAX_BYTES:
                return message
        cause = Failure("retry: the properties are too long")
        self._counters.quarantined_messages += 1
        log_quarantined(record, header.group, topic, cause.reason)
        return self._dead_letter(record, topic, header.group, Dead(state.attempts, cause))

    def _delay(self, header: SendBackHeader, state: Redeliver) -> dict[str, str]:
        """Return the delay as properties: the consumer's, else the policy's, else one level per attempt."""
        config = self._config
        delay_ms = min(header.delay_ms, config.delay_levels_ms[-1])
        if delay_ms < 0:
            if header.delay_level or state.delay_s is None:
                return {"DELAY": str(header.delay_level or FIRST_RETRY_LEVEL + state.attempts - 1)}
            delay_ms = round(state.delay_s * 1000)
        if not delay_ms:
            return {}
        if config.timers and delay_ms not in config.delay_levels_ms and delay_ms <= config.timer_max_delay_s * 1000:
            return {"TIMER_DELAY_MS": str(delay_ms)}
        return {"DELAY": str(bisect_left(config.delay_levels_ms, delay_ms) + 1)}


def _unreadable(error: Exception) -> Refused:
    """Return a refusal after which trimq's clients repeat the request."""
    return Refused(ResponseCode.SYSTEM_BUSY, f"cannot read the message: {error}")
