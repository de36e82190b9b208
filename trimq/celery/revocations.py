"""Persists revocations, so that they still apply to queued tasks after the workers have restarted.

Celery broadcasts a revocation, and workers remember it for three hours. The transport also writes it to a topic in
every replica group, which workers read before they deliver tasks. A delayed task may outlast that topic's retention, so
it gets a second record, timed to appear just before the task. A revoked task is delivered like any other, and Celery
discards it with the usual result, event and signal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from math import inf
from typing import Any

import anyio
import msgspec

from trimq.celery.confirms import send_confirmed
from trimq.celery.envelope import Envelope, task_id
from trimq.celery.names import Names, digest, task_key
from trimq.celery.topics import Topics
from trimq.client.client import Client
from trimq.client.model import Message, Queue, from_ms
from trimq.client.producer import Producer
from trimq.client.pull_consumer import PullConsumer
from trimq.client.requests import BrokerApi
from trimq.client.timing import map_concurrently

__all__ = ["Revocations", "revoked_by"]

APPLIES_MS = 3 * 3_600_000
"""As in Celery, a revocation also covers a task with that id sent up to this much later. Then the id may be reused."""
LEAD = timedelta(minutes=1)
"""A delayed task's revocation record appears this long before the task is due."""
KEYS_PER_RECORD = 10_000


class _Record(msgspec.Struct):
    at_ms: int
    keys: list[str]


def _listed(value: Any) -> Iterable[Any]:
    return value if isinstance(value, list | tuple | set) else [value]


def _stamp_keys(stamps: Mapping[str, Any]) -> list[str]:
    return [digest("stamp", str(name), str(value)) for name, values in stamps.items() for value in _listed(values)]


def revoked_by(command: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the task ids and the stamp keys that a remote control command revokes."""
    arguments = command.get("arguments") or {}
    if command.get("method") in ("revoke", "terminate"):
        return [each for each in _listed(arguments.get("task_id")) if isinstance(each, str)], []
    if command.get("method") == "revoke_by_stamped_headers":
        stamps = arguments.get("headers") or {}
        return [], _stamp_keys(stamps if isinstance(stamps, Mapping) else dict(e.partition("=")[::2] for e in stamps))
    return [], []


class _Log:
    """The revocations read so far from one queue."""

    def __init__(self) -> None:
        self.revoked: dict[str, tuple[int, int]] = {}
        """Key → (time of its revocation, offset of that record)."""
        self.first = self.next = 0
        self.lock = anyio.Lock()


class Revocations:
    def __init__(self, mq: Client, producer: Producer, reader: PullConsumer, topics: Topics, names: Names) -> None:
        self._instance = mq.instance
        self._producer = producer
        self._reader = reader
        self._topics = topics
        self._names = names
        self._logs: dict[Queue, _Log] = {}
        self._read_at: dict[str, float] = {}

    async def add(self, tasks: Sequence[str], stamps: Sequence[str]) -> None:
        """Record a revocation. Raise an exception if a replica group is down, because the task may be stored there."""
        ids = [task_key(each) for each in tasks]
        keys = [*ids, *stamps]
        for start in range(0, len(keys), KEYS_PER_RECORD):
            await self._write(keys[start : start + KEYS_PER_RECORD])
        # Search after the write, so that the sender of a timer that the search misses finds the record (`carry_over`).
        route = await self._topics.ensure(self._names.revocations)
        for group in route.groups:
            await map_concurrently(partial(self._write_for_timers, group.name), ids, most=32)
        await self._instance.namesrv.require_all()

    async def _write_for_timers(self, group: str, key: str) -> None:
        for timer in await BrokerApi(self._instance).timers(group, self._names.revocations, 1_000, key=key):
            await self._write([key], timer.due)

    async def carry_over(self, task: Envelope, sent_ms: int, group: str, due: datetime) -> None:
        """If the task is already revoked, extend the revocation until its timer fires. Call after setting the timer."""
        await self.catch_up(group)
        if (id := task_id(task)) is not None and self.covers(task, sent_ms):
            await self._write([task_key(id)], due)

    async def _write(self, keys: list[str], before: datetime | None = None) -> None:
        topic, now_ms = self._names.revocations, self._instance.clock.wall_ms()
        body = msgspec.json.encode(_Record(now_ms, keys))
        at = before - LEAD if before is not None and before - LEAD > from_ms(now_ms) else None
        for queue in (await self._topics.ensure(topic)).write_queues:
            if queue.id == 0:
                await send_confirmed(
                    self._instance, self._producer, Message(topic=topic, body=body, at=at), queue=queue
                )

    async def catch_up(self, group: str, *, max_age_s: float = 0.0) -> None:
        """Read the new records for tasks of this replica group, unless that was done within `max_age_s`."""
        now = anyio.current_time()
        if now - self._read_at.get(group, -inf) < max_age_s:
            return
        route = await self._topics.find(self._names.revocations)
        queues = [queue for queue in route.read_queues if queue.id == 0] if route else []
        for queue in [queue for queue in queues if queue.group == group] or queues:
            await self._read(queue, self._logs.setdefault(queue, _Log()))
        self._read_at[group] = now

    async def _read(self, queue: Queue, log: _Log) -> None:
        async with log.lock:
            while True:
                batch = await self._reader.read(queue, log.next, max=1024, wait=0)
                for message in batch.messages:
                    with suppress(msgspec.DecodeError):
                        record = msgspec.json.decode(message.body, type=_Record)
                        for key in record.keys:
                            log.revoked[key] = max(record.at_ms, log.revoked.get(key, (0, 0))[0]), message.offset
                if batch.first_offset > log.first:
                    log.first = batch.first_offset
                    log.revoked = {key: each for key, each in log.revoked.items() if each[1] >= log.first}
                stalled, log.next = log.next == batch.next_offset, batch.next_offset
                if stalled or log.next >= batch.end_offset:
                    return

    def covers(self, task: Envelope, sent_ms: int) -> bool:
        """Return whether a record read so far revokes this task."""
        if not self._logs or (id := task_id(task)) is None:
            return False
        stamps = task["headers"].get("stamps")
        keys = {task_key(id): APPLIES_MS} | dict.fromkeys(_stamp_keys(stamps) if isinstance(stamps, dict) else (), 0)
        return any(
            key in log.revoked and sent_ms <= log.revoked[key][0] + later_ms
            for log in self._logs.values()
            for key, later_ms in keys.items()
        )
