"""A running cluster into another one, until the moment of the switch.

Every queue has a task that reads on at the source and sends what comes, in its order, to the queue of the same number.
What stands where is noted in a file: *tracks*, one a queue. An interrupted run begins at the last note and looks first
which of the messages after it have arrived already, so nothing is copied twice.

Consumer groups are put where they stand at the source, every few seconds, as long as they have no members at the
destination. Producers may move one by one: a queue then has messages of theirs between the copies. A group that could
miss one of these is put before the first of them, and gets the copies after it again.

Subscriptions follow as they appear; cuts and schedules are copied at the end. A topic that was deleted and created
again at the source ends the run, since the offsets in the file are those of its predecessor.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import anyio
import anyio.abc
import anyio.to_thread
import msgspec

import trimq
from trimq.admin.waiting import Waiting
from trimq.backup.catalog import ACCOUNTS, put_cut, put_entries, put_schedules, read_entries, read_saved
from trimq.backup.cluster import (
    AT_ONCE,
    BrokerLayout,
    GroupQueue,
    QueueSpan,
    define,
    describe,
    has_members,
    replica_groups,
    restrict,
    set_offsets,
    spans,
)
from trimq.backup.destination import Destination
from trimq.backup.pops import LITE_POSITIONS, copy_request_modes, loses_lite_positions
from trimq.backup.restore import OPTIONS, QueueCopier, ids_from, unique_id
from trimq.client.producer import Producer, open_producer
from trimq.client.timing import side_by_side
from trimq.errors import BadInput, BadRequest, NoRoute, TrimqError
from trimq.message.names import LOGICAL_GROUP, group_of_retry
from trimq.message.record import Record, unpack_records
from trimq.platform import sync_file
from trimq.wire.body.catalog import CatalogEntry

__all__ = ["Mirror", "Mirrored", "MirroredQueue"]

READ_MAX = 4096
HOLD_S = 5.0
"""A read waits for so long at the source while nothing comes."""
POLL_S = 5.0
"""So often topics, groups and offsets are looked at."""
NOTE_S = 1.0
PAUSE_S = 0.5
"""After an error of the source's."""


class MirroredQueue(msgspec.Struct, kw_only=True):
    """How far one queue is copied, and where its messages are at the destination."""

    source: int
    """The next offset to copy."""
    target: int
    """The offset after the last copy."""
    runs: list[tuple[int, int]] = []
    """(Offset at the source, offset at the destination), where the distance between the two changed."""
    foreign: int | None = None
    """The first offset at the destination that others wrote."""
    uid: int = 0
    """The identity of the source's queue, which changes when its topic is created again; 0: it tells none."""
    last: tuple[int, str] | None = None
    """Offset at the source and unique id of the last message that was copied: it stands in for the identity."""

    def note(self, copied: Sequence[tuple[int, int]], following: int) -> None:
        """These messages have arrived: their offsets here and there; `following` comes next."""
        for source, target in copied:
            if target > self.target and self.foreign is None:
                self.foreign = self.target
            if not self.runs or target - source != self.runs[-1][1] - self.runs[-1][0]:
                self.runs.append((source, target))
            self.target = target + 1
        self.source = following

    def place(self, offset: int) -> int:
        """Where a consumer group goes on that stands at `offset` at the source: it misses nothing."""
        if offset >= self.source or not self.runs:
            found = self.target
        else:
            at = max(0, bisect_right(self.runs, offset, key=lambda run: run[0]) - 1)
            source, target = self.runs[at]
            end = self.runs[at + 1][1] if at + 1 < len(self.runs) else self.target
            found = min(target + max(0, offset - source), end)
        return found if self.foreign is None else min(found, self.foreign)


class Tracks(msgspec.Struct, kw_only=True):
    """The file."""

    queues: dict[str, MirroredQueue] = {}
    moved: set[str] = set()
    """Groups that have had members at the destination: where they stand is their own business now."""
    expired: int = 0
    committed: dict[str, dict[str, int]] = {}
    """Consumer group → queue of the destination → the last offset that the mirror committed."""


@dataclass(frozen=True, slots=True)
class Mirrored:
    """How a mirror stands."""

    copied: int
    """Messages, in this run."""
    behind: int
    """Messages at the source that have not been copied."""
    groups: int
    """Consumer groups that were put where they stand at the source."""
    waiting: int
    """Messages that wait for their time at the source: they are copied when they are delivered there."""
    undecided: int
    """Open transactions at the source: they are copied when they are committed there."""
    expired: int
    """Messages that the source deleted before they were copied, in all runs."""
    trouble: str
    """Why the source is not being read just now."""
    ahead: list[str]
    """Consumer groups that have advanced at the destination, and keep their offsets there."""
    left_out: list[str]
    """Of accounts, subscriptions, schedules and cuts: what the source does not hand out, or the destination take."""
    unsettled_pops: bool = False
    """RocketMQ may yet redeliver popped messages, which the offsets have passed: they are copied when it does."""


class Mirror:
    """One run. `run` works until it is cancelled, or until nothing has come for a while."""

    def __init__(
        self,
        source: trimq.Client,
        target: trimq.Client,
        file: Path,
        topics: Sequence[str],
        brokers: Mapping[str, str],
        *,
        rewind: bool = False,
    ) -> None:
        self._rewind = rewind
        self._ahead: set[str] = set()
        self._source = source
        self._target = target
        self._file = file
        self._topics = topics
        self._destination = Destination(target, brokers)
        self._merged: set[tuple[str, str, str]] = set()
        """Keys of the catalog entries that the destination was given."""
        self._left_out = {ACCOUNTS}
        self._tracks = Tracks()
        self._queues: list[QueueSpan] = []
        self._followed: set[trimq.Queue] = set()
        self._errors: dict[trimq.Queue | None, str] = {}
        self._copied = 0
        self._groups: set[str] = set()
        self._waiting = self._undecided = 0
        self._unsettled_pops = self._resumed = False
        self._last_news = 0.0
        self._saving = anyio.Lock()

    @property
    def _pairs(self) -> Mapping[str, str]:
        return self._destination.pairs

    @property
    def stands(self) -> Mirrored:
        tracks = [(self._tracks.queues.get(str(span.place)), span) for span in self._queues]
        return Mirrored(
            copied=self._copied,
            behind=sum(span.count if track is None else max(0, span.end - track.source) for track, span in tracks),
            groups=len(self._groups),
            waiting=self._waiting,
            undecided=self._undecided,
            expired=self._tracks.expired,
            trouble=next(iter(self._errors.values()), ""),
            ahead=sorted(self._ahead),
            left_out=sorted(self._left_out),
            unsettled_pops=self._unsettled_pops,
        )

    async def run(self, report: Callable[[Mirrored], None], quiet_s: float | None = None) -> Mirrored:
        """`report` hears every few seconds how it stands; `quiet_s`: end when nothing has come for so long."""
        self._tracks = await anyio.to_thread.run_sync(self._load)
        self._resumed = bool(self._tracks.queues)
        self._last_news = anyio.current_time()
        try:
            async with (
                self._source.pull() as reader,
                self._target.pull() as there,
                open_producer(self._target.instance, OPTIONS) as producer,
                anyio.create_task_group() as tasks,
            ):
                tasks.start_soon(self._keep_notes)
                while True:
                    await self._poll(reader, there, producer, tasks)
                    quiet = anyio.current_time() - self._last_news
                    if quiet_s is not None and quiet >= quiet_s and await self._finish(reader):
                        tasks.cancel_scope.cancel()
                    report(self.stands)
                    await anyio.sleep(POLL_S if quiet_s is None else min(POLL_S, quiet_s))
        finally:
            with anyio.CancelScope(shield=True):  # waits for the disk only
                await self._save()
        return self.stands

    async def _poll(
        self, reader: trimq.PullConsumer, there: trimq.PullConsumer, producer: Producer, tasks: anyio.abc.TaskGroup
    ) -> None:
        """Make what is new at the source, follow its queues, and put consumer groups where they stand."""
        try:
            brokers, queues = await self._survey()
            entries = await read_entries(self._source, brokers, self._left_out)
        except TrimqError as error:
            if not self._pairs:
                raise
            self._errors[None] = str(error)  # mostly a failover
            return
        self._errors.pop(None, None)
        await self._destination.plan(brokers)
        new = [span for span in queues if span.place not in self._followed]
        if new:
            for name, broker in self._destination.layouts.items():
                await define(self._target, name, broker)
            self._merged.clear()  # a subscription is taken only where its topic is
        await self._merge([*entries, *self._destination.subscriptions])
        for span in new:
            self._followed.add(span.place)
            target = self._destination.queue(span.place)
            copier = QueueCopier(producer, target, compacted=brokers[span.broker].is_compacted(span.topic))
            tasks.start_soon(self._follow, reader, there, copier, span)
        await self._take_over(brokers)

    async def _merge(self, entries: Sequence[CatalogEntry]) -> None:
        new = [entry for entry in entries if entry.key not in self._merged]
        await put_entries(self._target, new, self._destination.layouts, self._left_out)
        self._merged.update(entry.key for entry in new)

    async def _survey(self) -> tuple[Mapping[str, BrokerLayout], list[QueueSpan]]:
        """What the source has now; in the order in which messages move, so that none passes unseen."""
        brokers = await describe(self._source, self._topics)
        if gone := sorted(self._pairs.keys() - brokers.keys() - {LOGICAL_GROUP}):
            raise NoRoute(f"{', '.join(gone)} of the source is not registered any more", advice="start it again")
        waiting = [Waiting(self._source, name) for name in brokers]
        self._undecided = sum([await each.undecided() for each in waiting])
        self._waiting = sum([await each.count() for each in waiting])
        queues = await spans(self._source, brokers)
        self._queues = queues
        return brokers, queues

    async def _finish(self, reader: trimq.PullConsumer) -> bool:
        """Hand everything else over if every message that the source has now is copied."""
        before = await describe(self._source, self._topics)
        catalog = await read_saved(self._source, before)
        pops = [await Waiting(self._source, name).has_unsettled_pops(reader, it.cluster) for name, it in before.items()]
        self._unsettled_pops = any(pops)
        brokers, queues = await self._survey()
        if self.stands.behind or any(str(span.place) not in self._tracks.queues for span in queues):
            return False
        tracks = {span.place: self._tracks.queues[str(span.place)] for span in queues}
        copied = [(queue, track) for queue, track in tracks.items() if track.runs]
        await side_by_side(lambda each: _check_identity(reader, *each), copied, most=AT_ONCE)
        await replica_groups(self._target)
        await self._take_over(brokers)
        topics = {span.topic for span in queues}
        catalog = catalog.restricted(topics, {group for broker in brokers.values() for group in broker.groups})
        self._left_out.update(catalog.left_out)
        await self._merge(catalog.entries)
        await copy_request_modes(self._source, self._target, self._pairs, topics)
        if await loses_lite_positions(self._source, self._target, self._pairs, brokers):
            self._left_out.add(LITE_POSITIONS)
        for cut in catalog.cuts:
            ends = {self._destination.queue(q): tracks[q].place(end) for q, end in cut.offsets.items() if q in tracks}
            await put_cut(self._target, cut, ends, topics, self._left_out)
        await put_schedules(self._target, catalog.schedules, self._pairs, self._left_out)  # earlier, both would send
        for name, broker in self._destination.layouts.items():
            await restrict(self._target, name, broker)
        return True

    async def _follow(
        self, reader: trimq.PullConsumer, there: trimq.PullConsumer, copy: QueueCopier, span: QueueSpan
    ) -> None:
        """One queue, until cancelled."""
        target = copy.queue
        track = self._tracks.queues.get(str(span.place))
        arrived: dict[str, list[int]] = {}
        if track is None:
            _, end = await there.bounds(target)
            # After the switch, a group's first retry at the source may follow its first at the destination.
            if end and not (self._resumed and group_of_retry(span.topic)):
                raise BadRequest(
                    f"{target} has messages already", advice="mirror into a cluster without this topic, or name others"
                )
            track = MirroredQueue(source=span.first, target=end, foreign=0 if end else None)
            self._tracks.queues[str(span.place)] = track
            await self._save()
        else:
            arrived = await ids_from(there, target, track.target)
        wait = 0.0  # the first response tells the queue's identity
        while True:
            try:
                got = await reader.read_stored(span.place, track.source, max=READ_MAX, wait=wait, uid=track.uid)
                if not (got.uid and track.uid):
                    await _check_identity(reader, span.place, track)
            except _Recreated:
                raise
            except TrimqError as error:
                self._errors[span.place] = f"{span.place}: {error}"
                await anyio.sleep(PAUSE_S)
                continue
            self._errors.pop(span.place, None)
            if got.next_offset < track.source or (track.uid and got.uid not in (0, track.uid)):
                raise _Recreated(span.place)
            track.uid, wait = got.uid or track.uid, HOLD_S
            if got.next_offset == track.source:
                continue
            records = await anyio.to_thread.run_sync(unpack_records, got.body)
            copied = await _copied(copy, records, arrived)
            # Gaps within the queue are no loss: compacted away, or past their time to live.
            missing = got.next_offset - track.source - len(records)
            self._tracks.expired += min(missing, max(0, got.first_offset - track.source))
            track.note(copied, got.next_offset)
            track.last = (records[-1].queue_offset, unique_id(records[-1])) if records else track.last
            self._copied += len(records)
            self._last_news = anyio.current_time()

    async def _take_over(self, brokers: Mapping[str, BrokerLayout]) -> None:
        """Put each group that has no members at the destination where it stands at the source."""
        offsets: dict[tuple[str, trimq.Queue], int] = {}
        for name, broker in brokers.items():
            for group, topics in broker.offsets.items():
                if group in self._tracks.moved or await has_members(self._target, group, self._pairs[name]):
                    self._tracks.moved.add(group)
                    continue
                for topic, queues in topics.items():
                    for number, offset in queues.items():
                        track = self._tracks.queues.get(str(trimq.Queue(topic, name, number)))
                        if track is not None:
                            place = self._destination.queue(trimq.Queue(topic, name, number))
                            offsets[group, place] = track.place(offset)
        ahead = await set_offsets(self._target, offsets, self._may_rewind)
        for (group, place), offset in offsets.items():
            if (group, place) not in ahead:
                self._tracks.committed.setdefault(group, {})[str(place)] = offset
        self._ahead = {group for group, _ in ahead}
        self._groups = (self._groups | {group for group, _ in offsets}) - self._ahead

    def _may_rewind(self, key: GroupQueue, current: int) -> bool:
        """An offset that this mirror committed follows the source backwards too; one of a consumer does not."""
        group, queue = key
        return self._rewind or self._tracks.committed.get(group, {}).get(str(queue)) == current

    # Notes

    async def _keep_notes(self) -> None:
        while True:
            await anyio.sleep(NOTE_S)
            await self._save()

    def _load(self) -> Tracks:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=Tracks)
        except FileNotFoundError:
            return Tracks()
        except msgspec.DecodeError as error:
            raise BadInput(f"{self._file} cannot be read: {error}", advice="name another file to begin anew") from None

    async def _save(self) -> None:
        async with self._saving:
            await anyio.to_thread.run_sync(self._write, msgspec.json.encode(self._tracks))

    def _write(self, raw: bytes) -> None:
        new = self._file.with_name(f"{self._file.name}.new")
        with new.open("wb") as file:
            file.write(raw)
            file.flush()
            sync_file(file.fileno())
        new.replace(self._file)


class _Recreated(BadInput):
    def __init__(self, queue: trimq.Queue) -> None:
        super().__init__(
            f"{queue} is not the queue that was copied so far: its topic was deleted and created again",
            advice="delete the topic at the destination too, and mirror it with another FILE",
        )


async def _check_identity(reader: trimq.PullConsumer, queue: trimq.Queue, track: MirroredQueue) -> None:
    """Raises `_Recreated` if the source's queue has another identity, or another message where the last copy was."""
    offset, unique = track.last or (track.source, "")
    got = await reader.read_stored(queue, offset, max=1, wait=0, uid=track.uid)
    if got.uid and track.uid:
        same = got.uid == track.uid
    else:
        found = [record for record in unpack_records(got.body) if unique and record.queue_offset == offset]
        same = got.next_offset >= offset + bool(unique) and all(unique_id(record) == unique for record in found)
    if not same:
        raise _Recreated(queue)


async def _copied(copy: QueueCopier, records: Sequence[Record], arrived: dict[str, list[int]]) -> list[tuple[int, int]]:
    """Send what has not arrived. Returns each message's offsets, at the source and at the destination."""
    known = [arrived.get(unique_id(record)) for record in records]
    there = [places.pop(0) if places else None for places in known]
    sent = iter(await copy.put([record for record, place in zip(records, there, strict=True) if place is None]))
    return [
        (record.queue_offset, next(sent) if place is None else place)
        for record, place in zip(records, there, strict=True)
    ]
