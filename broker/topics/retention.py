"""The leader's management of disk space: per-topic retention limits, purging, and the disk reserve.

**Topics.** All topics share one log, so a topic's messages are deleted in two steps. The leader advances the first
offsets of its queues (op 40), after which no replica serves them. Their bytes are freed with their segment
(`broker.store.retention`).

**The reserve.** A log that cannot grow also cannot store offsets, acknowledgements or deletions, so the backlog could
never be worked off. Sends are therefore rejected a little before the disk is full. That is unnecessary while the other
replicas form a majority with free space, because a leader with a full disk hands over leadership.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Final

import trio

from broker.auth.rights import DELETE_TOPIC
from broker.config import BrokerConfig
from broker.hooks import Component, background_task, leader_task, on_term_begin
from broker.log.admission import Admission
from broker.metadata.ops import LEVEL_4, LEVEL_7, TRIM_LEVEL, OffsetsPut, Op, Trim, key_of, queue_of, tid_of
from broker.metadata.retention_limits import RetentionLimits
from broker.metadata.row_kinds import TRIMMED
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.replication.base import OutcomeUnknown
from broker.replication.replicator import RaftReplicator
from broker.server.metrics import Counters
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.slices import Sliced
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from trimq import typed_values
from trimq.env import Clock
from trimq.message import names
from trimq.wire.body.topic_config import KEEP_TIME
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import PurgeTopicHeader

__all__ = ["DiskReserve", "TopicRetention"]

log = logging.getLogger(__name__)

TRIM_EVERY_S: Final = 10.0
MEASURE_EVERY_S: Final = 1.0
MEASUREMENTS_PER_RESERVE: Final = 8
"""Free space is also measured as the log grows, because producers may write more than the reserve in a second."""


class TopicRetention(Component):
    """Deletes the oldest messages of individual topics."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        clock: Clock,
        counters: Counters,
        peers: Peers,
    ) -> None:
        self._state = state
        self._store = store
        self._admission = admission
        self._clock = clock
        self._counters = counters
        self._peers = peers

    async def allow(self, topic: str, age_ms: int = 0) -> None:
        """Check that messages may be deleted from a topic, now or at `age_ms`, and raise the feature level.

        Raises `Refused`.
        """
        if names.is_system_topic(topic) or names.is_reserved(topic):
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"topic {topic} is a system topic, and its messages cannot be deleted"
            )
        kept_ms = self._store.config.retention.reserved_ms
        if age_ms > kept_ms:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"{KEEP_TIME} of {age_ms / 3_600_000:g} hours exceeds the log's retention of "
                f"{kept_ms / 3_600_000:g} hours: raise fileReservedTime first",
            )
        await self._peers.raise_level(TRIM_LEVEL, "per-topic retention")

    async def allow_compaction(self, topic: str) -> None:
        """Check that a topic may be compacted, and raise the feature level. Raises `Refused`."""
        if names.is_system_topic(topic) or names.is_derived(topic):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {topic} is a system topic and cannot be compacted")
        await self._peers.raise_level(LEVEL_4, "compaction")

    async def allow_keeping(self, topic: str) -> None:
        """The same for keeping a topic's messages until they are done."""
        if names.is_system_topic(topic) or names.is_derived(topic):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {topic} is a system topic: keep its source instead")
        await self._peers.require_level_7("keeping messages until they are done")

    @route(RequestCode.PURGE_TOPIC, right=DELETE_TOPIC, destructive=True)
    async def purge(self, request: Request) -> bytes:
        """Delete all of a topic's messages, or those stored before a time. Its queues and offsets are kept."""
        header = PurgeTopicHeader.from_ext(request.ext)
        info = self._admission.view.topic(header.topic.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {header.topic} does not exist on this broker")
        if reason := conflict(info, Use.PURGE):
            raise Refused(ResponseCode.INVALID_PARAMETER, reason)
        await self.allow(info.name)
        await self._admission.settle()
        queues, before = self._store.queues, header.before
        keys = [key for key in queues.keys() if tid_of(key) == info.tid]  # noqa: SIM118  (no dict)
        try:
            firsts = {
                key: queues.next_offset(key) if before is None else await self._since(key, before) for key in keys
            }
        except (StoreError, OSError) as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"nothing was deleted: {error}") from None
        return request.success({"deleted": str(await self._trim(info, firsts))})

    @on_term_begin
    def begin_term(self) -> None:
        self._store.ages.anchor(self._state.log_time)

    @leader_task
    async def run_term(self) -> None:
        """Enforce the topics' retention limits until cancelled."""
        async for info in Sliced(self._state.topics.all()):
            try:
                RetentionLimits.of(info.attributes)
            except typed_values.ConfigError as error:
                log.warning(
                    "ignoring a topic's invalid retention limits", extra={"topic": info.name, "error": str(error)}
                )
        while True:
            await trio.sleep(TRIM_EVERY_S)
            if self._store.needs_entry:  # or a disk that is too full for sends would stay so
                await self._admission.apply([OffsetsPut(())])
            if self._state.settings.feature_level < TRIM_LEVEL:
                continue
            for info in [topic async for topic in Sliced(self._state.topics.all(), 4_096) if any(topic.limits)]:
                try:
                    await self._limit(info)
                except (LookupError, StoreError, OSError, OutcomeUnknown) as error:
                    log.warning("cannot trim a topic, will retry", extra={"topic": info.name, "error": str(error)})

    async def _limit(self, info: Topic) -> None:
        age_ms, size = info.limits
        firsts: dict[int, int] = {}
        for queue in range(max(info.read_queues, info.write_queues)):
            await trio.lowlevel.checkpoint()
            key = key_of(info.tid, queue)
            firsts[key] = max(
                await self._since(key, self._store.ages.now_ms() - age_ms) if age_ms else 0,
                await self._store.queues.offset_by_size(key, size) if size else 0,
            )
        if self._admission.view.topic(info.name.encode()) == info:  # the limits have not changed in the meantime
            await self._trim(info, firsts)

    async def _since(self, key: int, time_ms: int) -> int:
        """Return the first offset that was stored at or after a time. Raises `StoreError`."""
        store, low = self._store, self._store.queues.first_offset(key)
        if await store.store_time(key, low) >= time_ms:
            return low
        first = await store.offset_by_time(key, time_ms)
        # The search treats unreadable messages as old, which must not cause their deletion.
        if first > low and not 0 < await store.store_time(key, first - 1) < time_ms:
            raise StoreError(f"cannot read the store time of message {first - 1} in queue {queue_of(key)}")
        return first

    async def _trim(self, info: Topic, firsts: Mapping[int, int]) -> int:
        """Advance the queues' first offsets. Return the number of messages that this deletes."""
        lows = {key: low for key, first in firsts.items() if (low := self._store.queues.first_offset(key)) < first}
        if lows:
            ops: list[Op] = [Trim(info.tid, [(queue_of(key), firsts[key]) for key in lows])]
            tables = self._admission.view.tables
            if tables.settings.feature_level >= LEVEL_7 and info.tid in tables.topics.by_id:
                ops += [TRIMMED.put(key, firsts[key]) for key in lows]
            await self._admission.apply(ops)
        count = sum(firsts[key] - low for key, low in lows.items())
        self._counters.trimmed_messages += count
        return count


class DiskReserve(Component):
    """Measures a replica's free disk space, and rejects sends while it leads and is down to the reserve."""

    def __init__(
        self, config: BrokerConfig, state: GroupState, store: MessageStore, replicator: RaftReplicator, peers: Peers
    ) -> None:
        self._config = config
        self._store = store
        self._replicator = replicator
        self._peers = peers
        self._pause = trio.CancelScope()
        self._measure_at = inf
        """The log position that ends the pause."""
        state.on_applied.append(self._applied)

    def _applied(self, _index: int, end: int) -> None:
        if end >= self._measure_at:
            self._pause.cancel()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Measure the free space until cancelled."""
        task_status.started()
        store = self._store
        while True:
            measured_at = store.dispatched_end
            with suppress(OSError):  # the log's writer reports a broken disk
                store.space = await store.fs.space()
            closed = store.on_reserve and self._replicator.admitting and not await self._others_have_space()
            if closed != store.closed_to_producers:
                store.closed_to_producers = closed
                phrase = (
                    "disk is nearly full, rejecting sends"
                    if closed
                    else "no longer rejecting sends for lack of disk space"
                )
                log.warning(phrase, extra={"group": self._config.broker_name, "free": store.space[0]})
            reserve = store.config.retention.reserve(store.space[1]) or inf
            self._measure_at = measured_at + reserve / MEASUREMENTS_PER_RESERVE
            with trio.CancelScope() as self._pause:
                await trio.sleep(MEASURE_EVERY_S)

    async def _others_have_space(self) -> bool:
        """Return whether the other replicas can keep the group writable when this disk is full."""
        status, voters = self._replicator.status(), dict(self._replicator.replicas.voters)
        if status.strategy != "raft":
            return False
        connected = [peer.node_id for peer in status.peers if peer.connected and peer.node_id in voters]
        responses = (await self._peers.hellos(only=connected)).values()  # the disk keeps filling during a timeout
        return sum(each is not None and "onReserve" not in each.ext for each in responses) > len(voters) // 2
