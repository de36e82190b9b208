"""Recognizes a queue again, so that a resumed copy does not continue in another cluster or in a recreated topic."""

from __future__ import annotations

import trimq
from trimq.message.ids import offset_message_id
from trimq.message.properties import get
from trimq.message.record import Record, unpack_records

__all__ = ["is_same_queue", "queue_identity", "unique_id"]


def unique_id(record: Record) -> str:
    """Return a record's producer-assigned id, or its offset id if it has none."""
    found = get(record.properties, b"UNIQ_KEY")
    return found.decode("utf-8", "replace") if found else offset_message_id(record.store_host, record.position)


async def queue_identity(reader: trimq.PullConsumer, queue: trimq.Queue, end: int) -> tuple[int, str]:
    """Return a queue's uid, and the id of the message before `end`. They are 0 and "" if the broker has none."""
    uid, last, _ = await _read_last(reader, queue, end, 0)
    return uid, last


async def is_same_queue(reader: trimq.PullConsumer, queue: trimq.Queue, end: int, uid: int, last: str) -> bool:
    """Return whether a queue still has the identity that it had when it ended at `end`.

    It must have no other message in the last place, as after a lost tail. RocketMQ has no uid, so there it must also
    reach that far.
    """
    found_uid, found_last, reaches = await _read_last(reader, queue, end, uid)
    is_same = uid == found_uid if uid and found_uid else reaches
    return is_same and (not last or found_last in ("", last))


async def _read_last(reader: trimq.PullConsumer, queue: trimq.Queue, end: int, uid: int) -> tuple[int, str, bool]:
    got = await reader.read_stored(queue, max(0, end - 1), max=1, wait=0, uid=uid, inspect=True)
    ids = (unique_id(record) for record in unpack_records(got.body) if record.queue_offset == end - 1)
    return got.uid or 0, next(ids, ""), got.next_offset >= end
