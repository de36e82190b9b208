"""Resends the messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby

from trimq.admin.waiting import destination
from trimq.backup.restore import open_copy_producers
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.message import names
from trimq.message.record import Record

__all__ = ["resend"]

_DELAYED = frozenset({b"SCHEDULE_TOPIC_XXXX", b"rmq_sys_wheel_timer"})


async def resend(mq: Client, records: Sequence[Record], group: str) -> int:
    """Store records in their queues of a replica group, and return how many. Those of system topics are skipped."""
    resent = 0
    async with open_copy_producers(mq) as producers:
        for target, run in groupby(records, partial(_target, group=group)):
            if target is not None:
                resent += len(await producers.copier(target[0]).put(list(run), delayed=target[1]))
    return resent


def _target(record: Record, group: str) -> tuple[Queue, bool] | None:
    """Return a record's queue and whether it is still delayed, or None for a record that clients cannot send."""
    delayed = record.topic in _DELAYED
    queue = destination(record, group) if delayed else Queue(record.topic.decode(), group, record.queue_id)
    return None if names.is_reserved(queue.topic) or names.is_derived(queue.topic) else (queue, delayed)
