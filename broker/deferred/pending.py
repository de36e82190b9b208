"""Finds out whether a replica group has yet to deliver messages to a topic."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import trio

from broker.deferred.cron_schedules import cron_schedules_of
from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import due_of
from broker.metadata.ops import key_of
from broker.metadata.row_kinds import DELAY_OFFSETS
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.slices import Sliced
from broker.store.message_store import MessageStore
from trimq.message import properties
from trimq.message.names import TIMER_TOPIC, TRANSIT_TOPIC
from trimq.message.record import Record, unpack_records

__all__ = ["pending_for", "pending_message_for"]

READ_COUNT: Final = 512
READ_BYTES: Final = 256 << 10


async def pending_for(state: GroupState, store: MessageStore, topic: Topic) -> str:
    """Describe one thing that waits here for a topic, or return "". This may read all waiting messages."""
    if schedule := next(cron_schedules_of(state.tables, topic.tid), None):
        return f"the schedule {schedule.name}"
    return await pending_message_for(state, store, topic)


async def pending_message_for(state: GroupState, store: MessageStore, topic: Topic) -> str:
    """Like `pending_for`, but ignore schedules."""

    def has_pending(data: bytes) -> bool:
        return any(_is_pending(state, record, topic) for record in unpack_records(data))

    async for half in Sliced(list(state.transactions.open.values()), 64):
        if has_pending(await store.read_record(half.position) or b""):
            return "an undecided transaction"
    read_to: dict[int, int] = {}
    for _ in range(2):  # a timer may roll into a queue that has been read
        for key, first in _waiting_queues(state):
            offset, end = max(first, store.queues.first_offset(key), read_to.get(key, 0)), store.queues.next_offset(key)
            while offset < end:
                found = await store.get_from_disk(key, offset, READ_COUNT, READ_BYTES, None)
                if has_pending(b"".join(found.parts)):
                    return "a delayed or forwarded message"
                offset = read_to[key] = max(found.next_offset, offset + 1)
                await trio.lowlevel.checkpoint()
    return ""


def _waiting_queues(state: GroupState) -> Iterator[tuple[int, int]]:
    """Yield the key and first unfinished offset of each queue in which messages wait, in the order of their way."""
    if (info := state.topics.get(DELAY_TOPIC.encode())) is not None:
        for queue in range(info.write_queues):
            yield key_of(info.tid, queue), state.rows.get(DELAY_OFFSETS, queue + 1) or 0
    if (info := state.topics.get(TIMER_TOPIC.encode())) is not None:
        for queue in range(info.write_queues):
            yield key_of(info.tid, queue), state.timers.done(queue).start
    if (info := state.topics.get(TRANSIT_TOPIC.encode())) is not None:
        yield key_of(info.tid, 0), 0


def _is_pending(state: GroupState, record: Record, topic: Topic) -> bool:
    if properties.get(record.properties, b"REAL_TOPIC") != topic.name.encode() or state.topics.is_orphan(record):
        return False
    is_timer = record.topic == TIMER_TOPIC.encode()
    return not is_timer or state.timers.waits(record.queue_id, due_of(record), record.queue_offset)
