"""Resends the messages that a replica saved after its replica group lost them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

from trimq.admin.waiting import LEVELS_TOPIC, destination
from trimq.backup.identity import unique_id
from trimq.backup.restore import READ_MAX, CopyProducers, open_copy_producers
from trimq.client.client import Client
from trimq.client.model import Queue
from trimq.errors import NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message import names, properties
from trimq.message.imports import first_stored_ms
from trimq.message.record import Record, unpack_records

__all__ = ["Resent", "resend"]

_DELAYED = frozenset({LEVELS_TOPIC.encode(), names.TIMER_TOPIC.encode()})
_PENDING = _DELAYED | {names.HALF_TOPIC.encode()}


@dataclass(slots=True)
class Resent:
    stored: int = 0
    skipped: int = 0
    """The number of records that clients cannot send."""
    outdated: int = 0
    """The number of those whose keys have newer values in a compacted topic."""
    unsent: list[tuple[Record, TrimqError]] = field(default_factory=list)
    present: int = 0
    """The number of committed transactions that their topics have, because a check has committed them again."""


async def resend(mq: Client, records: Sequence[Record], group: str) -> Resent:
    """Store records in their queues of a replica group. A rejected one does not stop the others, but an outage does."""
    cluster = await mq.admin.cluster()
    if group not in (known := [each.name for each in cluster.groups] + [each.name for each in cluster.missing]):
        raise NoRoute(f"replica group {group} does not exist", advice=f"available: {', '.join(known)}")
    async with open_copy_producers(mq) as producers:
        sender = _Sender(mq, producers)
        for target, run in groupby(_last_stages(records), partial(_target, group=group)):
            batch = list(run)
            if target is None:
                sender.result.skipped += len(batch)
                continue
            queue, delayed = target
            if mq.instance.routes.known(queue.topic) is None:  # each message of a batch would wait for a missing topic
                await sender.send([batch.pop(0)], queue, delayed=delayed)
            await sender.send(batch, queue, delayed=delayed)
    return sender.result


class _Sender:
    def __init__(self, mq: Client, producers: CopyProducers) -> None:
        self.result = Resent()
        self._mq = mq
        self._producers = producers
        self._outage: TrimqError | None = None
        self._unusable: dict[Queue, TrimqError] = {}
        self._written_ms: dict[Queue, dict[str, int]] = defaultdict(dict)
        """For each compacted queue, when each key's value was written, up to the offset in `_scanned`."""
        self._scanned: dict[Queue, int] = defaultdict(int)

    async def send(self, records: list[Record], queue: Queue, *, delayed: bool) -> None:
        if (error := self._outage or self._unusable.get(queue)) is None:
            try:
                await self._store(records, queue, delayed=delayed)
                return
            except TrimqError as failure:
                error = self._unusable[queue] = failure
        self.result.unsent += [(record, error) for record in records]

    async def _store(self, records: list[Record], queue: Queue, *, delayed: bool) -> None:
        """Raises `TrimqError` only before it sends."""
        routes = self._mq.instance.routes
        route = routes.known(queue.topic) or await routes.refresh(queue.topic)
        target = Queue(queue.topic, names.LOGICAL_GROUP, queue.id) if route is not None and route.owners else queue
        compacted = route is not None and route.compacted and not delayed
        current = await self._current(records, queue) if compacted else records
        missing = [record for record in current if not await self._was_committed_again(record, queue.topic)]
        outcomes = await self._producers.copier(target, compacted=compacted).send(missing, delayed=delayed)
        self.result.present += len(current) - len(missing)
        self.result.outdated += len(records) - len(current)
        for record, outcome in zip(missing, outcomes, strict=True):
            if not isinstance(outcome, TrimqError):
                self.result.stored += 1
                continue
            self.result.unsent.append((record, outcome))
            if isinstance(outcome, NotStored | SendUnknown):
                self._outage = outcome
            elif isinstance(outcome, NoRoute):  # each further attempt would wait for the route again
                self._unusable[queue] = outcome

    async def _was_committed_again(self, record: Record, topic: str) -> bool:
        """Return whether a record is a transaction's message that the key index finds in its topic."""
        if not record.prepared_offset:
            return False
        id = unique_id(record)
        try:
            found = await self._mq.admin.find(topic, id)
        except TrimqError:  # a duplicate is better than a loss
            return False
        return any((each.id, each.born_ms) == (id, record.born_ms) for each in found)

    async def _current(self, records: list[Record], queue: Queue) -> list[Record]:
        """Return the records that would not replace a newer value in a queue of a compacted topic."""
        written = self._written_ms[queue]
        async with self._mq.pull() as reader:
            _, end = await reader.bounds(queue)
            while (at := self._scanned[queue]) < end:
                got = await reader.read_stored(queue, at, max=READ_MAX, wait=0, inspect=True)
                if got.next_offset <= at:
                    raise NoRoute(f"cannot read the current values in {queue}")
                written.update(map(_version, unpack_records(got.body)))
                self._scanned[queue] = got.next_offset
        versions = ((record, *_version(record)) for record in records)
        return [record for record, key, at_ms in versions if at_ms >= written.get(key, 0)]


def _version(record: Record) -> tuple[str, int]:
    found = properties.parse(record.properties)
    return found.get("KEYS", ""), first_stored_ms(found, record.store_ms)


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
