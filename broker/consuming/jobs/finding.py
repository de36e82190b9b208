"""Finds the copies of a job by its id or key, and puts together what they and its notes tell."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from broker.consuming.jobs.notes import FOREVER_MS, Note, Notes, record_at
from broker.consuming.jobs.states import DELETED_TOPIC, PURGED, Copy, Judge, Reader, id_of
from broker.deferred.delay import DELAY_TOPIC
from broker.log.requests import Refused
from broker.metadata.ops import key_of, tid_of
from broker.metadata.row_kinds import DELETED_TOPICS
from broker.topics.compaction import READ_BYTES, READ_COUNT
from trimq.errors import BadRequest, RecordError
from trimq.message import names, properties
from trimq.message.compression import decompress
from trimq.message.record import Record, unpack_records
from trimq.wire.body.jobs import CANCELLED, UNFINISHED, FailureRow, JobRow, JobState, precedence
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.metadata.state import GroupState
    from broker.metadata.topics import Topic
    from broker.store.message_store import MessageStore
    from broker.topics.resolver import Queues

__all__ = ["Finder", "Job", "Wanted"]

COPIES_MAX: Final = 32
"""The most records with one key that are read in one topic, newest first."""
NOTES_MAX: Final = 32
KEPT_BYTES_MAX: Final = 32 << 20
"""How much one request searches of the jobs that are older than the log's retention, and so than the key index."""
ROUNDS_MAX: Final = 8


class Wanted(NamedTuple):
    """The jobs with an id, or else with an id or a key."""

    text: str
    is_id: bool = True
    place: tuple[int, int] | None = None
    """The number of a logical queue and an offset in it, if a former owner stores the job."""
    kept: Sequence[Copy] = ()
    """The copies that `Finder.search_kept` has found."""

    def matches(self, record: Record) -> bool:
        if id_of(record) == self.text:
            return True
        keys = (properties.get(record.properties, b"KEYS") or b"").decode(errors="replace")
        return not self.is_id and self.text in keys.split(" ") and bool(id_of(record))


class Job(NamedTuple):
    row: JobRow
    copy: Copy
    """The copy that decides."""
    copies: Sequence[Copy]
    """All, oldest first."""

    @property
    def is_untried(self) -> bool:
        state = self.row.state
        return state in UNFINISHED and self.row.attempt <= (state is JobState.RUNNING) and len(self.copies) == 1


class Finder:
    """Reads jobs from the applied state of one replica. Methods raise `OSError`, `StoreError` or `Refused`."""

    def __init__(
        self, state: GroupState, store: MessageStore, queues: Queues, notes: Notes, judge: Callable[[], Judge]
    ) -> None:
        self._state = state
        self._store = store
        self._queues = queues
        self._notes = notes
        self._judge = judge

    async def find(self, reader: Reader, wanted: Wanted) -> list[Job]:
        """Return the jobs, in the order in which they were stored."""
        positions = await self._positions(reader, [wanted.text], 0)
        for _ in range(ROUNDS_MAX):
            found = self._judged(reader, await self._copies(reader, wanted, positions[0]))
            if all(job.row.state in UNFINISHED for job in found):
                break
            before, positions = positions, await self._positions(reader, [wanted.text], 0)
            if positions == before:  # otherwise a copy has ended in one that the lookup was too early for
                break
        else:
            raise Refused(ResponseCode.SYSTEM_BUSY, "the job keeps changing: try again")
        return await self.with_notes(reader, found, NOTES_MAX)

    async def decided_by(self, reader: Reader, ended: Sequence[Copy]) -> list[Job]:
        """Return the jobs of those copies that have not ended in a later one. Their notes are still to be added."""
        ended, jobs = [copy for copy in ended if id_of(copy.record)], list[Job]()
        since_ms = min((copy.record.store_ms for copy in ended), default=0)
        all_positions = await self._positions(reader, [id_of(copy.record) for copy in ended], since_ms)
        for copy, positions in zip(ended, all_positions, strict=True):
            others = [each for each in positions if each != copy.record.position]
            copies = await self._copies_at(reader, Wanted(id_of(copy.record)), others)
            jobs += [job for job in self._judged(reader, [*copies, copy]) if job.copy is copy]
        return jobs

    async def newest_with(self, reader: Reader, key: str) -> Wanted | None:
        """Return what finds the job that was last sent with a key."""
        topic, wanted = self._state.topics.get(reader.topic.encode()), Wanted(key, is_id=False)
        positions = [] if topic is None else await self._store.query_key(topic.tid, key.encode(), 0, FOREVER_MS, 4)
        copies = await self._copies(reader, wanted, positions)
        newest = max((copy.record for copy in copies), key=lambda record: record.store_ms, default=None)
        return None if newest is None else Wanted(id_of(newest))

    def _judged(self, reader: Reader, copies: Sequence[Copy]) -> list[Job]:
        by_id: dict[str, list[Copy]] = {}
        for copy in sorted(copies, key=lambda copy: (copy.record.store_ms, copy.record.position)):
            known = by_id.setdefault(id_of(copy.record), [])
            if not known or _have_one_body(known[0].record, copy.record):  # a sender may reuse another's id
                known.append(copy)
        judge, found = self._judge(), []
        for of_job in by_id.values():
            rows = [(judge.row(reader, copy), copy) for copy in reversed(of_job)]
            row, copy = max(rows, key=lambda pair: precedence(pair[0]))
            found.append(Job(replace(row, sentMs=of_job[0].record.born_ms), copy, of_job))
        return found

    async def with_notes(self, reader: Reader, jobs: Sequence[Job], most: int) -> list[Job]:
        """Add the newest failures, and tell a cancellation from a success."""
        tried = [job for job in jobs if not job.is_untried]
        firsts = [job.copies[0].record for job in tried]
        since_ms = min((each.store_ms if each.topic == reader.topic.encode() else 0 for each in firsts), default=0)
        ids = [job.row.id for job in tried]
        notes = iter(await self._notes.of_jobs(reader.gid, reader.topic, ids, since_ms=since_ms, most=most))
        return [job if job.is_untried else self._with_notes(reader, job, next(notes), most) for job in jobs]

    def _with_notes(self, reader: Reader, job: Job, notes: Sequence[Note], most: int) -> Job:
        row = job.row
        failures = [note.failure for note in notes if note.failure is not None]
        letters = (copy.record for copy in job.copies if copy.record.topic.decode() == names.dlq_topic(reader.group))
        failures = sorted([*reversed(failures), *map(_last_failure, letters)], key=lambda failure: failure.atMs)[-most:]
        row = replace(row, failures=tuple(failures))
        if row.state is JobState.RETRYING and failures:
            row = replace(row, sinceMs=failures[-1].atMs)
        if row.state not in UNFINISHED:
            row = self._as_ended(reader, job.copy, row, notes)
        return job._replace(row=row)

    def _as_ended(self, reader: Reader, copy: Copy, row: JobRow, notes: Sequence[Note]) -> JobRow:
        """An ended lease takes with it the number of the attempts that failed in place."""
        since_copy = [failure.attempt for failure in row.failures if failure.atMs >= row.storedMs]
        is_skipped = row.state is JobState.GONE
        for cancellation in (note.cancellation for note in notes if note.cancellation is not None):
            skips = self._judge().cursor_at(reader.gid, copy.key).skips
            if cancellation[:2] == (copy.key, copy.offset) and skips.reset_ms(copy.offset) < cancellation.at_ms:
                row = replace(row, state=JobState.GONE, reason=CANCELLED, sinceMs=cancellation.at_ms, hasMoved=False)
                is_skipped = True
        if row.state is JobState.DONE or is_skipped:
            failed = max([copy.record.reconsume_times, *since_copy])
            row = replace(row, attempt=failed + (row.state is JobState.DONE))
        return replace(row, failures=()) if row.reason == PURGED or copy.key == DELETED_TOPIC else row

    # --- looking up

    def _topics(self, reader: Reader) -> list[Topic]:
        wanted = *reader.stored_in, names.TIMER_TOPIC, DELAY_TOPIC
        topics = [topic for name in wanted if (topic := self._state.topics.get(name.encode())) is not None]
        return [topic for topic in topics if any(map(self._store.queues.next_offset, topic.keys()))]

    async def _positions(self, reader: Reader, words: Sequence[str], since_ms: int) -> list[list[int]]:
        """Return, for each id or key, the positions that the key index has for it."""
        tids = [topic.tid for topic in self._topics(reader)]
        tids += [tid for name, tid in self._state.rows.single(DELETED_TOPICS) or () if name in reader.stored_in]
        keys = [(tid, word.encode(errors="replace")) for word in words for tid in tids]
        found = iter(await self._store.query_keys(keys, since_ms, FOREVER_MS, COPIES_MAX))
        return [[position for _ in tids for position in next(found)] for _ in words]

    async def _copies_at(self, reader: Reader, wanted: Wanted, positions: Sequence[int]) -> list[Copy]:
        records = []
        for position in positions:
            await trio.lowlevel.checkpoint()
            if (record := await record_at(self._store, position)) is not None and wanted.matches(record):
                records.append(record)
        return [copy for record in records if (copy := self.copy_of(reader, record)) is not None]

    async def _copies(self, reader: Reader, wanted: Wanted, positions: Sequence[int]) -> list[Copy]:
        copies = await self._copies_at(reader, wanted, positions)
        if wanted.place is not None and (topic := self._state.topics.get(reader.topic.encode())) is not None:
            moved = await self.copy_at(reader, key_of(topic.tid, wanted.place[0] & 0xFFFF), wanted.place[1])
            copies += [moved] if moved is not None and wanted.matches(moved.record) else []
        return [*copies, *wanted.kept]

    def copy_of(self, reader: Reader, record: Record) -> Copy | None:
        """Return a record of the local log as a copy, if it is the reader's."""
        topic = self._state.topics.get(record.topic)
        if not reader.owns(record):
            return None
        if topic is None or self._state.topics.is_orphan(record):
            return Copy(record, DELETED_TOPIC, record.queue_offset)
        number, offset = topic.locate(record.queue_id, record.queue_offset)
        return Copy(record, key_of(topic.tid, number & 0xFFFF), offset)

    async def copy_at(self, reader: Reader, key: int, offset: int) -> Copy | None:
        """Return the record at an offset of a queue that is served here, for as long as the log has it."""
        queue = self._queues.find(key)
        if queue is None or not 0 <= offset < queue.bounds()[1]:
            return None
        found = await queue.fetch_delivered(reader.group, offset, 1, 1)
        record = next((record for part in found.parts for record in unpack_records(part)), None)
        return Copy(record, key, offset) if record is not None and record.queue_offset == offset else None

    def kept_queues(self, reader: Reader) -> dict[int, int]:
        """Return the first offsets of the queues with unfinished jobs that were rewritten, by key."""
        tids = {topic.tid for topic in self._topics(reader)}
        keys = [key for key, blocks in self._state.compacted.items() if blocks.is_kept and tid_of(key) in tids]
        return {key: self._store.queues.first_offset(key) for key in keys}

    async def search_kept(
        self, reader: Reader, wanted: Wanted, starts: Mapping[int, int]
    ) -> tuple[Wanted, dict[int, int]]:
        """Search a part of those queues. Return `wanted` with the copies found, and the `starts` of the rest."""
        text, budget, found = wanted.text.encode(errors="replace"), KEPT_BYTES_MAX, list[Copy]()
        rest = {key: max(first, starts[key]) for key, first in self.kept_queues(reader).items() if key in starts}
        while rest and budget > 0 and len(found) < COPIES_MAX:
            key, offset = next(iter(rest.items()))
            if not self._store.queues.is_kept(key, offset):
                del rest[key]
                continue
            read = await self._store.get_from_disk(key, offset, READ_COUNT, READ_BYTES, None)
            data, rest[key] = b"".join(read.parts), max(read.next_offset, offset + 1)
            budget -= len(data) + 1
            for record in unpack_records(data) if text in data else ():
                if wanted.matches(record) and (copy := self.copy_of(reader, record)) is not None:
                    found.append(copy)
            await trio.lowlevel.checkpoint()
        return wanted._replace(kept=found), rest


def _have_one_body(first: Record, second: Record) -> bool:
    if first.body == second.body:
        return True
    try:  # a redrive compresses it anew
        return decompress(first.body, first.sys_flag) == decompress(second.body, second.sys_flag)
    except (RecordError, BadRequest):
        return True


def _last_failure(letter: Record) -> FailureRow:
    found = properties.parse(letter.properties)
    return FailureRow(
        attempt=letter.reconsume_times,
        atMs=letter.store_ms,
        type=found.get(properties.DLQ_ERROR_TYPE, ""),
        reason=found.get(properties.DLQ_REASON, ""),
        traceback=found.get(properties.DLQ_TRACEBACK, ""),
        worker=found.get(properties.DLQ_WORKER, ""),
    )
