"""Resends the messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

from trimq.admin.waiting import LEVELS_TOPIC, destination
from trimq.backup.identity import unique_id
from trimq.backup.restore import open_copy_producers
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.errors import NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message import names, properties
from trimq.message.record import Record

__all__ = ["Resent", "resend"]

_DELAYED = frozenset({LEVELS_TOPIC.encode(), names.TIMER_TOPIC.encode()})
_PENDING = _DELAYED | {names.HALF_TOPIC.encode()}


@dataclass(slots=True)
class Resent:
    stored: int = 0
    skipped: int = 0
    """The number of records that clients cannot send."""
    unsent: list[tuple[Record, TrimqError]] = field(default_factory=list)


async def resend(mq: Client, records: Sequence[Record], group: str) -> Resent:
    """Store records in their queues of a replica group. A rejected one does not stop the others, but an outage does."""
    result, outage = Resent(), None
    async with open_copy_producers(mq) as producers:
        for target, run in groupby(_last_stages(records), partial(_target, group=group)):
            batch = list(run)
            if target is None:
                result.skipped += len(batch)
            elif outage is not None:
                result.unsent += [(record, outage) for record in batch]
            else:
                outcomes = await producers.copier(await _routed(mq, target[0])).send(batch, delayed=target[1])
                failed = [
                    (record, it) for record, it in zip(batch, outcomes, strict=True) if isinstance(it, TrimqError)
                ]
                result.stored += len(batch) - len(failed)
                result.unsent += failed
                outage = next((error for _, error in failed if isinstance(error, NotStored | SendUnknown)), None)
    return result


def _last_stages(records: Sequence[Record]) -> list[Record]:
    """Drop each delayed or half message that a later record has delivered, committed or rolled forward."""
    kept = dict(enumerate(records))
    pending: dict[tuple[bytes | None, str, int, int], list[int]] = defaultdict(list)
    for number, record in enumerate(records):
        is_pending = record.topic in _PENDING
        topic = properties.get(record.properties, b"REAL_TOPIC") if is_pending else record.topic
        earlier = pending[topic, unique_id(record), record.born_ms, record.body_crc]
        if len(earlier) == 1 and (not is_pending or properties.get(record.properties, b"TIMER_ROLL_TIMES")):
            del kept[earlier.pop()]  # if several match, all are resent
        if is_pending:
            earlier.append(number)
    return list(kept.values())


def _target(record: Record, group: str) -> tuple[Queue, bool] | None:
    """Return a record's queue and whether it is still delayed, or None for a record that clients cannot send."""
    delayed = record.topic in _DELAYED
    queue = destination(record, group) if delayed else Queue(record.topic.decode(), group, record.queue_id)
    return None if names.is_reserved(queue.topic) or names.is_derived(queue.topic) else (queue, delayed)


async def _routed(mq: Client, queue: Queue) -> Queue:
    """Return the name of a stored queue in its topic's route. A logical queue may have moved since."""
    routes = mq.instance.routes
    try:
        route = routes.known(queue.topic) or await routes.refresh(queue.topic)
    except NoRoute:
        return queue  # the send reports it
    return Queue(queue.topic, names.LOGICAL_GROUP, queue.id) if route is not None and route.owners else queue
