"""The delayed messages of a backup: where each goes, when it is due, and in which order they are restored."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from math import ceil
from pathlib import Path
from tempfile import SpooledTemporaryFile

import trimq
from trimq.admin.waiting import LEVELS_TOPIC
from trimq.admin.waiting import destination as due_in
from trimq.backup.archive import delayed_file, read_chunks
from trimq.backup.cluster import BrokerLayout, queue_count
from trimq.backup.destination import Destination
from trimq.backup.identity import unique_id
from trimq.message.properties import EXPIRES, MAX_BYTES, TIMER_SHIFT, append, get
from trimq.message.record import Record, unpack_record

__all__ = ["Named", "SavedDelays", "postponed"]

log = logging.getLogger(__name__)

BATCH_BYTES = 1 << 20
MEMORY_BYTES = 256 << 20
"""Beyond this, the messages are sorted in a temporary file."""
LEAD_MS = 2000
"""Time for a timer to reach the broker. If it were overdue by then, it could overtake those that were not."""
_SKEW_MS = 60_000
_TIME_BYTES = 16
"""How much longer the property of a due time can be than that of a delay."""
Named = tuple[trimq.Queue, str]
"""A delayed message's destination queue and unique id."""


class SavedDelays:
    """The delayed messages that a backup has for these brokers' topics."""

    def __init__(self, folder: Path, brokers: Mapping[str, BrokerLayout], destination: Destination) -> None:
        self._folder = folder
        self._brokers = brokers
        self._destination = destination

    def count(self) -> Counter[Named]:
        return Counter((queue, unique_id(record)) for queue, record, _ in self._read())

    def batches(self) -> Generator[tuple[trimq.Queue, list[Record]], None, None]:
        """Yield batches for each queue in order of due time, because a broker stores an overdue message at once."""
        with SpooledTemporaryFile(MEMORY_BYTES) as spool:
            index: dict[trimq.Queue, list[tuple[int, int, int]]] = {}
            for queue, record, raw in self._read():
                index.setdefault(queue, []).append((_due_ms(record) or 0, spool.tell(), len(raw)))
                spool.write(raw)
            for queue, entries in index.items():
                batch: list[Record] = []
                batch_bytes = 0
                for _, at, size in sorted(entries):
                    if batch_bytes >= BATCH_BYTES:
                        yield queue, batch
                        batch, batch_bytes = [], 0
                    spool.seek(at)
                    batch.append(unpack_record(spool.read(size)))
                    batch_bytes += size
                yield queue, batch

    def _read(self) -> Iterator[tuple[trimq.Queue, Record, bytes]]:
        """Yield each message with its queue. If that was removed while the message waited, it is one that remains."""
        for name, broker in self._brokers.items():
            for record, raw in _records(delayed_file(self._folder, name)):
                queue = due_in(record, name)
                if (config := broker.topics.get(queue.topic)) is not None:
                    remaining = trimq.Queue(queue.topic, name, queue.id % queue_count(config))
                    yield self._destination.queue(remaining), record, raw


def _records(path: Path) -> Iterator[tuple[Record, bytes]]:
    for chunk in read_chunks(path):
        at = 0
        while at < len(chunk.records):
            record = unpack_record(chunk.records, at)
            yield record, chunk.records[at : at + record.size]
            at += record.size


def _due_ms(record: Record) -> int | None:
    """Return a timer message's due time, or None if that is invalid or the message has a delay level."""
    due = get(record.properties, b"TIMER_OUT_MS") or b""
    if record.topic == LEVELS_TOPIC.encode() or not due.isdigit() or len(due) > 18:
        return None
    shift = get(record.properties, TIMER_SHIFT) or b""
    return int(due) - (int(shift) if shift.isdigit() and len(shift) <= 18 else 0)


def postponed(
    message: trimq.Message, properties: bytes, record: Record, started_ms: int, now_ms: int
) -> tuple[trimq.Message, bytes]:
    """Restore a message's delay. `started_ms` is when the first delayed message of its queue was restored.

    A timer message keeps its due time, or is due immediately if that is invalid. A delay level restarts from zero,
    and so does a delay that seems to begin in the future, because the source's clock was ahead.
    """
    if record.topic == LEVELS_TOPIC.encode():
        level = record.queue_id + 1
        return replace(message, delay_level=level), append(properties, b"DELAY", b"%d" % level)
    if (due := _due_ms(record)) is None:
        return message, properties
    # `delay` only marks the message as timed. The property has the time, which may not fit in a datetime.
    timed = replace(message, delay=timedelta())
    at = due if due <= started_ms else max(due, now_ms + LEAD_MS)
    if (expiry := get(properties, EXPIRES.encode())) and int(expiry) < at + LEAD_MS:
        at = due  # postponed, it might expire unread
    for name, unit_ms in (b"TIMER_DELAY_SEC", 1000), (b"TIMER_DELAY_MS", 1):
        delay = get(record.properties, name) or b""
        if not delay.isdigit() or len(delay) > 15:
            continue
        if due - int(delay) * unit_ms > now_ms + _SKEW_MS:
            return timed, append(properties, name, delay)
        if at > now_ms and len(record.properties) > MAX_BYTES - _TIME_BYTES:
            log.warning("message %r has no room for its due time, so it may come after slightly later ones", message.id)
            return timed, append(properties, name, b"%d" % min(int(delay), ceil((at - now_ms) / unit_ms)))
    return timed, append(properties, b"TIMER_DELIVER_MS", b"%d" % at)
