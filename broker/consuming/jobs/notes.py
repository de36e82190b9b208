"""Notes of a job's failed attempts and of its cancellation. Written from level 8 on.

A note is a message in a system topic, in the same entry as the change that it explains. So tracebacks take no memory,
the key index finds them, and retention deletes them after their jobs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

import msgspec

from broker.log.requests import PutMessage
from broker.metadata.ops import Op, TopicPut
from broker.store.errors import StoreError, TierError
from trimq.errors import RecordError
from trimq.message.names import NOTES_TOPIC
from trimq.message.record import Record, unpack_record
from trimq.wire.body.jobs import FailureRow

if TYPE_CHECKING:
    from broker.consuming.position.change import Change
    from broker.consuming.position.cursor import Cursors
    from broker.log.admission import Admission
    from broker.log.requests import Response
    from broker.store.message_store import MessageStore

__all__ = ["FOREVER_MS", "Cancellation", "Note", "Notes", "record_at"]

FOREVER_MS: Final = 1 << 62
_TOPIC: Final = NOTES_TOPIC.encode()


class Cancellation(NamedTuple):
    key: int
    offset: int
    """With the queue key, the copy that was cancelled."""
    position: int
    at_ms: int


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    gid: int
    topic: str
    id: str
    failure: FailureRow | None = None
    cancellation: Cancellation | None = None


_decode: Final = msgspec.msgpack.Decoder(Note).decode


def _job_key(gid: int, id: str) -> bytes:
    return b"%d:%08x" % (gid, crc32(id.encode(errors="replace")))


def _cancellations_key(gid: int) -> bytes:
    return b"%d:cancelled" % gid


async def record_at(store: MessageStore, position: int) -> Record | None:
    """Return the record at a position from the key index, unless it has left the log. Raises `OSError`."""
    try:
        return unpack_record(await store.read_record(position))
    except (RecordError, StoreError) as error:
        if isinstance(error, TierError) or position >= store.log.first_position:
            raise OSError(f"cannot read the message at position {position}: {error}") from error
        return None


class Notes:
    """The notes of one replica."""

    def __init__(self, store: MessageStore, admission: Admission, cursors: Cursors) -> None:
        self._store = store
        self._admission = admission
        self._cursors = cursors

    def write(self, change: Change, notes: Sequence[Note], response: Response | None = None) -> None:
        """Log a change together with notes. Raises the errors of `Admission.put_batch`."""
        topics, now_ms = self._admission.view.tables.topics, self._admission.log_time()
        ops: list[Op] = self._cursors.ops_of(change)
        if topics.get(_TOPIC) is None:
            ops.insert(0, TopicPut(topics.highest + 1, NOTES_TOPIC, 1, 1, 0))
        messages = []
        for note in notes:
            keys = _job_key(note.gid, note.id)
            if note.cancellation is not None:
                keys += b" " + _cancellations_key(note.gid)
            body = msgspec.msgpack.encode(note)
            messages.append(PutMessage(_TOPIC, 0, body, b"KEYS\x01%s\x02" % keys, born_ms=now_ms, own=True))
        self._admission.put_batch(messages, response, ops=ops)
        self._cursors.written(change)

    async def of_jobs(self, gid: int, topic: str, ids: Sequence[str], *, since_ms: int, most: int) -> list[list[Note]]:
        """Return each job's newest notes, newest first. Raises `OSError`."""
        found, keys = list[list[Note]](), [_job_key(gid, id) for id in ids]
        for id, positions in zip(ids, await self._positions(keys, since_ms, most), strict=True):
            notes = [await self.at(position) for position in positions]
            found.append([note for note in notes if note and (note.gid, note.topic, note.id) == (gid, topic, id)])
        return found

    async def cancellations(self, gid: int, *, before: int, most: int) -> list[int]:
        """Return the positions of the notes that may be a group's cancellations, newest first."""
        return (await self._positions([_cancellations_key(gid)], 0, most, before))[0]

    async def at(self, position: int) -> Note | None:
        record = await record_at(self._store, position)
        return _decode(record.body) if record is not None and record.topic == _TOPIC else None

    async def _positions(self, keys: list[bytes], since_ms: int, most: int, before: int = 1 << 64) -> list[list[int]]:
        topic = self._admission.state.topics.get(_TOPIC)
        if topic is None:
            return [[] for _ in keys]
        return await self._store.query_keys([(topic.tid, key) for key in keys], since_ms, FOREVER_MS, most, before)
