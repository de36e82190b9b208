"""What the leader does about room: limits of single topics, purging (9023), and the reserve of a disk that fills.

**Topics.** All topics share one log, so a topic's messages go in two steps. The leader moves the first offsets of its
queues by op 40, and from then on no replica serves them. Their bytes go with their segment (`broker.store.retention`).

**The reserve.** A log that cannot grow takes no offsets, acknowledgements or deletions either: nobody could work the
backlog off. So producers are refused a little earlier. That is not needed while a majority has room without the leader,
which hands over when its disk is full.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from broker.auth.rights import DELETE_TOPIC
from broker.features.feature import Feature, ReplicaContext
from broker.features.peers import Peers
from broker.hooks import background_task, leader_task
from broker.log.requests import OutcomeUnknown
from broker.metadata.ops import LEVEL_4, TRIM_LEVEL, Trim, key_of, queue_of, tid_of
from broker.metadata.retention_limits import RetentionLimits
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import Topic
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.store.errors import StoreError
from trimq import typed_values
from trimq.message import names
from trimq.wire.body.topic_config import KEEP_TIME
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import PurgeTopicHeader

__all__ = ["DiskReserve", "TopicRetention"]

log = logging.getLogger(__name__)

TRIM_EVERY_S: Final = 10.0
MEASURE_EVERY_S: Final = 1.0


class TopicRetention(Feature):
    """Deletes the oldest messages of single topics."""

    def __init__(self, replica: ReplicaContext, peers: Peers) -> None:
        super().__init__(replica)
        self._peers = peers

    async def allow(self, topic: str, age_ms: int = 0) -> None:
        """Get ready to delete from a topic, now or at this age. Raises `Refused`."""
        if names.is_system_topic(topic) or names.is_reserved(topic):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {topic} belongs to the system and keeps its messages")
        kept_ms = self._store.config.retention.reserved_ms
        if age_ms > kept_ms:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"{KEEP_TIME}={age_ms / 3_600_000:g} hours is longer than the log of all topics is kept,"
                f" {kept_ms / 3_600_000:g}: raise fileReservedTime first",
            )
        await self._peers.raise_level(TRIM_LEVEL, "retention by topic")

    async def allow_compaction(self, topic: str) -> None:
        """Get ready to create a compacted topic. Raises `Refused`."""
        if names.is_system_topic(topic) or names.is_derived(topic):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {topic} belongs to the system and keeps its messages")
        await self._peers.raise_level(LEVEL_4, "compaction")

    @route(RequestCode.PURGE_TOPIC, right=DELETE_TOPIC, destructive=True)
    async def purge(self, request: Request) -> bytes:
        """Code 9023: delete a topic's messages, or those stored before a time. Queues and offsets stay."""
        header = PurgeTopicHeader.from_ext(request.ext)
        info = self._admission.view.topic(header.topic.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"there is no topic {header.topic} here")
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

    @leader_task
    async def run_term(self) -> None:
        """Hold topics to their limits until cancelled."""
        for info in self._state.topics.all():
            try:
                RetentionLimits.of(info.attributes)
            except typed_values.ConfigError as error:
                log.warning(
                    "a topic's limits are invalid and not applied", extra={"topic": info.name, "error": str(error)}
                )
        while True:
            await trio.sleep(TRIM_EVERY_S)
            if self._state.settings.feature_level < TRIM_LEVEL:
                continue
            for info in [each for each in self._state.topics.all() if any(each.limits)]:
                try:
                    await self._limit(info)
                except (LookupError, StoreError, OSError, OutcomeUnknown) as error:
                    log.warning("a topic is not trimmed this time", extra={"topic": info.name, "error": str(error)})

    async def _limit(self, info: Topic) -> None:
        age_ms, size = info.limits
        firsts: dict[int, int] = {}
        for queue in range(max(info.read_queues, info.write_queues)):
            await trio.lowlevel.checkpoint()
            key = key_of(info.tid, queue)
            firsts[key] = max(
                await self._since(key, self._clock.wall_ms() - age_ms) if age_ms else 0,
                await self._store.queues.offset_by_size(key, size) if size else 0,
            )
        if self._admission.view.topic(info.name.encode()) == info:  # nobody has lifted the limits meanwhile
            await self._trim(info, firsts)

    async def _since(self, key: int, time_ms: int) -> int:
        """The first offset that was stored at or after a time. Raises `StoreError`."""
        store, low = self._store, self._store.queues.first_offset(key)
        if await store.store_time(key, low) >= time_ms:
            return low
        first = await store.offset_by_time(key, time_ms)
        # The search takes what it cannot read for old, which is no reason to delete it.
        if first > low and not 0 < await store.store_time(key, first - 1) < time_ms:
            raise StoreError(f"the time of message {first - 1} in queue {queue_of(key)} cannot be read")
        return first

    async def _trim(self, info: Topic, firsts: Mapping[int, int]) -> int:
        """Have queues begin at these offsets. Returns how many messages that deletes."""
        lows = {key: low for key, first in firsts.items() if (low := self._store.queues.first_offset(key)) < first}
        if lows:
            await self._admission.apply([Trim(info.tid, [(queue_of(key), firsts[key]) for key in lows])])
        count = sum(firsts[key] - low for key, low in lows.items())
        self._counters.trimmed_messages += count
        return count


class DiskReserve(Feature):
    """Measures the free room of one replica, and closes the group to producers while it leads without any."""

    def __init__(self, replica: ReplicaContext, peers: Peers) -> None:
        super().__init__(replica)
        self._peers = peers

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Until cancelled."""
        task_status.started()
        store = self._store
        while True:
            with suppress(OSError):  # the log's writer reports a broken disk
                store.space = await store.fs.space()
            closed = store.on_reserve and self._replicator.admitting and not await self._others_have_space()
            if closed != store.closed_to_producers:
                store.closed_to_producers = closed
                phrase = "disk is nearly full; sends are refused" if closed else "sends are no longer refused here"
                log.warning(phrase, extra={"group": self._config.broker_name, "free": store.space[0]})
            await trio.sleep(MEASURE_EVERY_S)

    async def _others_have_space(self) -> bool:
        """Whether the group goes on by itself when this disk is full."""
        status, voters = self._replicator.status(), dict(self._replicator.replicas.voters)
        if status.strategy != "raft":
            return False
        others = [voters[peer.node_id] for peer in status.peers if peer.connected and peer.node_id in voters]
        responses = [await self._peers.hello(address) for address in others]
        return sum(response is None or "onReserve" not in response.ext for response in responses) > len(voters) // 2
