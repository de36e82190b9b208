"""Continuous copying of a running cluster to another, until the cutover.

Each queue has a task that tails the source and sends its messages, in order, to the destination queue with the same id.
Progress is checkpointed in a state file, with one *track* per queue. An interrupted run resumes at the last checkpoint
and first checks which later messages have already arrived, so nothing is copied twice.

Consumer offsets are synchronized every few seconds, as long as the group has no members at the destination. Producers
may switch over one by one, so a destination queue can have their messages between the copies. A group that could miss
one of those is positioned before the first of them, and receives the later copies again.

Subscriptions are copied as they appear, and savepoints and schedules at the end. From then on the destination may be
in use, so later runs pass on only what has changed at the source. The run fails if a queue at either end is not the one
that the state file's offsets belong to.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import anyio
import anyio.abc
import anyio.to_thread
import msgspec

import trimq
from trimq.admin.consumers import copy_changes
from trimq.admin.history import Schedule
from trimq.admin.topic_requests import queue_offsets, topic_table
from trimq.admin.waiting import Waiting
from trimq.backup.catalog import (
    ACCOUNTS,
    SCHEDULES,
    SavedCatalog,
    put_entries,
    put_marks,
    put_savepoint,
    put_schedules,
    read_entries,
    read_saved,
    warn_of_stale_schedules,
)
from trimq.backup.cluster import (
    AT_ONCE,
    BrokerLayout,
    GroupQueue,
    QueueSpan,
    copy_topic_changes,
    define,
    describe,
    group_offsets,
    has_members,
    replica_groups,
    replica_groups_of,
    require_topics,
    restrict,
    set_offsets,
    set_progress,
    spans,
    warn_of_abandoned,
    warn_of_other_queues,
    warn_of_probe_topics,
    warn_of_repeats,
)
from trimq.backup.destination import Destination
from trimq.backup.identity import is_same_queue, queue_identity, unique_id
from trimq.backup.pops import LITE_POSITIONS, copy_request_modes, loses_lite_positions
from trimq.backup.restore import CopyProducers, QueueCopier, ids_from, is_scheduled, open_copy_producers
from trimq.backup.tracks import MirroredQueue, Tracks, load_tracks, write_tracks
from trimq.client.timing import map_concurrently
from trimq.errors import BadInput, BadRequest, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message.names import DLQ_PREFIX, LOGICAL_GROUP, group_of_retry, is_derived
from trimq.message.properties import get
from trimq.message.record import Record, unpack_records
from trimq.wire.body.catalog import CatalogEntry
from trimq.wire.body.holds import QueueProgress

__all__ = ["Mirror", "Mirrored", "MirroredQueue"]

log = library_log(__name__)

READ_MAX = 4096
HOLD_S = 5.0
"""The long polling timeout of reads from the source."""
POLL_S = 5.0
"""The interval between polls of topics, consumer groups and offsets."""
CHECKPOINT_S = 1.0
PAUSE_S = 0.5
"""The backoff after an error from the source."""
SKEW_MAX_S = 60.0
"""How long to wait for the destination's own occurrence of a schedule that both clusters run."""


@dataclass(frozen=True, slots=True)
class Mirrored:
    """The status of a mirror."""

    copied: int
    """The number of messages copied in this run."""
    behind: int
    """The number of source messages that have not been copied yet."""
    groups: int
    """The number of consumer groups whose offsets were synchronized."""
    waiting: int
    """The number of delayed messages at the source. They are copied once they are delivered there."""
    undecided: int
    """The number of open transactions at the source. They are copied once they are committed there."""
    expired: int
    """The number of messages that the source deleted before they were copied, over all runs."""
    trouble: str
    """The error that currently prevents reading from the source, if any."""
    ahead: list[str]
    """Consumer groups that are further ahead at the destination, and keep their offsets there."""
    left_out: list[str]
    """The kinds of metadata (accounts, subscriptions, schedules, savepoints) that were not copied."""
    unsettled_pops: bool = False
    """Whether RocketMQ may still redeliver popped messages that the offsets have passed. They are copied if it does."""
    refused_settings: Mapping[str, str] = field(default_factory=dict)
    """By consumer group, why the destination refuses its changed settings."""


class Mirror:
    """One run of a mirror. `run` continues until it is cancelled, or until the source has been idle for a while."""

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
        """The keys of the catalog entries that were sent to the destination."""
        self._refused_settings: dict[str, str] = {}
        self._early: set[tuple[str, str]] = set()
        self._left_out = {ACCOUNTS}
        self._tracks = Tracks()
        self._queues: list[QueueSpan] = []
        self._followed: set[trimq.Queue] = set()
        self._errors: dict[trimq.Queue | None, str] = {}
        self._copied = 0
        self._groups: set[str] = set()
        self._waiting = self._undecided = 0
        self._unsettled_pops = self._resumed = False
        self._without_progress: set[GroupQueue] = set()
        self._repeating: set[GroupQueue] = set()
        """Those whose progress the destination has not stored, which was logged."""
        self._last_activity = 0.0
        self._saving = anyio.Lock()
        self._saves_wanted = self._saves_done = 0

    @property
    def _pairs(self) -> Mapping[str, str]:
        return self._destination.pairs

    @property
    def status(self) -> Mirrored:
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
            refused_settings=self._refused_settings,
        )

    async def run(self, report: Callable[[Mirrored], None], quiet_s: float | None = None) -> Mirrored:
        """Run the mirror, calling `report` with its status every few seconds.

        With `quiet_s`, finish once no message has arrived for that many seconds.
        """
        self._tracks = await anyio.to_thread.run_sync(load_tracks, self._file)
        self._resumed = bool(self._tracks.queues)
        self._last_activity = anyio.current_time()
        try:
            async with (
                self._source.pull() as reader,
                self._target.pull() as there,
                open_copy_producers(self._target) as producers,
                anyio.create_task_group() as tasks,
            ):
                tasks.start_soon(self._checkpoint_periodically)
                while True:
                    await self._poll(reader, there, producers, tasks)
                    quiet = anyio.current_time() - self._last_activity
                    if quiet_s is not None and quiet >= quiet_s and await self._finish(reader, there):
                        tasks.cancel_scope.cancel()
                    report(self.status)
                    await anyio.sleep(POLL_S if quiet_s is None else min(POLL_S, quiet_s))
        finally:
            with anyio.CancelScope(shield=True):  # waits for the disk only
                await self._save()
        return self.status

    async def _poll(
        self,
        reader: trimq.PullConsumer,
        there: trimq.PullConsumer,
        producers: CopyProducers,
        tasks: anyio.abc.TaskGroup,
    ) -> None:
        """Create the source's new topics and groups, start copying new queues, and synchronize consumer offsets."""
        try:
            brokers, queues = await self._survey()
            entries = await read_entries(self._source, brokers, self._left_out)
        except TrimqError as error:
            if not self._pairs:
                raise
            self._errors[None] = str(error)  # usually a failover
            return
        self._errors.pop(None, None)
        await self._destination.plan(brokers)
        new = [span for span in queues if span.place not in self._followed]
        await self._check_destination(reader, there, new)  # before anything is written to it
        await self._check_empty([span.place for span in new if str(span.place) not in self._tracks.queues])
        await self._sync_topics()
        if new:
            if not self._tracks.released:
                await warn_of_other_queues(self._target, self._destination.layouts)
            for name in self._destination.layouts:
                await define(self._target, name, self._unreleased(name))
            self._merged.clear()  # a broker accepts a subscription only if it has the topic
        await self._merge([*entries, *self._destination.subscriptions])
        for span in new:
            self._followed.add(span.place)
            target = self._destination.queue(span.place)
            copier = producers.copier(target, compacted=brokers[span.broker].is_compacted(span.topic))
            tasks.start_soon(self._follow, reader, there, copier, span)
        await self._sync_offsets(brokers)
        await self._sync_settings(brokers)

    async def _check_destination(
        self, reader: trimq.PullConsumer, there: trimq.PullConsumer, queues: Sequence[QueueSpan]
    ) -> None:
        """Raise `BadRequest` unless the destination has what the state file says was copied.

        A topic that was recreated at the source and deleted at the destination is copied anew.
        """
        known = [span.place for span in queues if str(span.place) in self._tracks.queues]
        present = {(name, topic) for name, topic, _ in await self._present(known)}

        async def check(queue: trimq.Queue) -> None:
            track, target = self._tracks.queues[str(queue)], self._destination.queue(queue)
            is_present = (target.group, target.topic) in present
            if is_present and (not track.runs or await _holds_copies(there, target, track)):
                return
            if is_present or (track.runs and await _is_same_source(reader, queue, track)):
                raise BadRequest(
                    f"the destination's {target} does not have the copies that {self._file.name} records",
                    advice="check the address of the destination. If it was rebuilt, use a new FILE; if only this "
                    "topic was deleted, select the others with -t",
                )
            self._tracks.forget(str(queue), target.group, target.topic)

        await map_concurrently(check, known, most=AT_ONCE)

    async def _check_empty(self, queues: Sequence[trimq.Queue]) -> None:
        """Raise `BadRequest` if the destination has messages in the queues that these would be copied to."""
        session, targets = self._target.admin.session, set(map(self._destination.queue, queues))
        for name, topic, group in await self._present(queues):
            for queue, bounds in (await queue_offsets(session, topic, group) or {}).items():
                if (target := trimq.Queue(topic, name, queue.queueId)) in targets:
                    self._require_empty(target, bounds.maxOffset)

    async def _present(self, queues: Sequence[trimq.Queue]) -> list[tuple[str, str, str]]:
        """Return the (broker name, topic, replica group) of the destination's existing topics for these queues."""
        wanted = {(target.group, target.topic) for target in map(self._destination.queue, queues)}
        return [
            (name, topic, group)
            for name in sorted({name for name, _ in wanted})
            for group in await replica_groups_of(self._target, name)
            for topic in sorted((await topic_table(self._target.admin.session, group)).topicConfigTable)
            if (name, topic) in wanted
        ]

    def _require_empty(self, target: trimq.Queue, end: int) -> None:
        # After the cutover, a group's first retry at the source may come after its first at the destination.
        if end and not (self._resumed and group_of_retry(target.topic)):
            raise BadRequest(
                f"destination queue {target} is not empty",
                advice="mirror into a cluster without this topic, or select other topics",
            )

    def _unreleased(self, name: str) -> BrokerLayout:
        """Return the topics and consumer groups of a destination broker that are still the mirror's to set up."""
        layout = self._destination.layouts[name]
        topics = {topic: it for topic, it in layout.topics.items() if (name, topic) not in self._tracks.released}
        groups = {group: it for group, it in layout.groups.items() if group not in self._tracks.moved}
        return msgspec.structs.replace(layout, topics=topics, groups=groups)

    async def _sync_topics(self) -> None:
        """Copy the settings of topics that have changed at the source."""
        for name, layout in self._destination.layouts.items():
            copied = self._tracks.topics.setdefault(name, {})
            for topic, config in layout.topics.items():
                is_released = (name, topic) in self._tracks.released
                await copy_topic_changes(self._target, name, copied.get(topic, config), config, with_limits=is_released)
                copied[topic] = config

    async def _sync_settings(self, brokers: Mapping[str, BrokerLayout]) -> None:
        """Copy the settings that have changed at the source, for the groups that have not moved to the destination."""
        session, refused = self._target.admin.session, dict[str, str]()
        for name, broker in brokers.items():
            # The first run leaves the settings of the destination's own groups alone.
            copied = self._tracks.settings.setdefault(name, {} if self._resumed else dict(broker.groups))
            for group, settings in broker.groups.items():
                if group not in self._tracks.moved and settings != copied.get(group):
                    # Only a group with offsets is recorded as moved, and a broadcast group has none.
                    if await has_members(self._target, group, self._pairs[name]):
                        copied[group] = settings
                        continue
                    try:
                        for target in await replica_groups_of(self._target, self._pairs[name]):
                            await copy_changes(session, group, copied.get(group, {}), settings, target)
                    except BadRequest as error:
                        refused[group] = error.message
                    else:
                        if copied.get(group, {}).get("consumeEnable") and not settings.get("consumeEnable", True):
                            log.warning("consumer group %s is now paused at the destination too", group)
                        copied[group] = settings
        self._refused_settings = refused

    async def _merge(self, entries: Sequence[CatalogEntry]) -> None:
        new = [entry for entry in entries if entry.key not in self._merged]
        await put_entries(self._target, new, self._destination.layouts, self._left_out)
        self._merged.update(entry.key for entry in new)

    async def _survey(self) -> tuple[Mapping[str, BrokerLayout], list[QueueSpan]]:
        """Read the source's current state, in the order in which messages move, so that none is missed."""
        brokers = await describe(self._source, self._topics)
        if gone := sorted(self._pairs.keys() - brokers.keys() - {LOGICAL_GROUP}):
            raise NoRoute(f"source broker {', '.join(gone)} is no longer registered", advice="restart it")
        waiting = [Waiting(self._source, name) for name in brokers]
        self._undecided = sum([await each.undecided() for each in waiting])
        self._waiting = sum([await each.count() for each in waiting])
        queues = await spans(self._source, brokers)
        self._queues = queues
        return brokers, queues

    async def _finish(self, reader: trimq.PullConsumer, there: trimq.PullConsumer) -> bool:
        """If all of the source's messages have been copied, copy the remaining metadata and return True."""
        before = await describe(self._source, self._topics)
        require_topics(before, [topic for topic in self._topics if not is_derived(topic)])
        catalog = await read_saved(self._source, before)
        pops = [await Waiting(self._source, name).has_unsettled_pops(reader, it.cluster) for name, it in before.items()]
        self._unsettled_pops = any(pops)
        brokers, queues = await self._survey()
        if self.status.behind or any(str(span.place) not in self._tracks.queues for span in queues):
            return False
        tracks = {span.place: self._tracks.queues[str(span.place)] for span in queues}
        copied = [(queue, track) for queue, track in tracks.items() if track.runs]
        await map_concurrently(lambda each: _check_source(reader, *each), copied, most=AT_ONCE)
        await replica_groups(self._target)
        await self._check_destination(reader, there, [span for span in queues if tracks[span.place].runs])
        await self._sync_offsets(brokers)
        if self._rewind and (moved := ", ".join(sorted(self._tracks.moved))):
            log.warning(
                "not rewinding consumer groups that have had members at the destination; after a rehearsal, use trimq"
                " group reset",
                extra={"groups": moved},
            )
        topics = {span.topic for span in queues}
        catalog = catalog.restricted(topics, {group for broker in brokers.values() for group in broker.groups})
        if not self._topics:
            await warn_of_probe_topics(self._source, before)
            await warn_of_abandoned(self._source, before)
        self._left_out.update(catalog.left_out)
        await self._merge(catalog.entries)
        await self._sync_settings(brokers)
        await copy_request_modes(self._source, self._target, self._pairs, topics)
        if await loses_lite_positions(self._source, self._target, self._pairs, brokers):
            self._left_out.add(LITE_POSITIONS)
        await self._copy_redrives(catalog, tracks)
        await self._release(catalog, tracks)
        return True

    async def _copy_redrives(self, catalog: SavedCatalog, tracks: Mapping[trimq.Queue, MirroredQueue]) -> None:
        for marks in catalog.redriven:
            if track := tracks.get(marks.place):
                await put_marks(self._target, self._destination.queue(marks.place), marks.offsets, track.place)
        for topic in sorted({queue.topic for queue, track in tracks.items() if track.foreign is not None}):
            if topic.startswith(DLQ_PREFIX):
                log.warning("%s has dead letters of both clusters, so redriven ones may count as open there", topic)

    async def _release(self, catalog: SavedCatalog, tracks: Mapping[trimq.Queue, MirroredQueue]) -> None:
        """Give the destination its savepoints, its schedules and its topics' final settings, each only once."""
        topics, given = {queue.topic for queue in tracks}, self._tracks
        for savepoint in catalog.cuts:
            ends = {
                self._destination.queue(q): tracks[q].place(end) for q, end in savepoint.offsets.items() if q in tracks
            }
            key = savepoint.name, savepoint.token, tuple(sorted(self._topics))
            if key not in given.savepoints and await put_savepoint(
                self._target, savepoint, ends, topics, self._left_out
            ):
                given.savepoints.add(key)
        schedules = [each for each in catalog.schedules if (each.topic, each.name) not in given.schedules]
        await put_schedules(self._target, schedules, self._pairs, self._left_out)  # last, or both would send
        if SCHEDULES not in self._left_out:
            given.schedules.update((each.topic, each.name) for each in schedules)
        copied = {(topic, name) for topic, name in given.schedules if topic in topics}
        await warn_of_stale_schedules(self._target, copied, catalog.schedules)
        for name in self._destination.layouts:
            await restrict(self._target, name, layout := self._unreleased(name))
            given.released.update((name, topic) for topic in layout.topics)

    async def _follow(
        self, reader: trimq.PullConsumer, there: trimq.PullConsumer, copy: QueueCopier, span: QueueSpan
    ) -> None:
        """Copy one queue until cancelled."""
        target = copy.queue
        track = self._tracks.queues.get(str(span.place))
        arrived: dict[str, list[int]] = {}
        _, scanned = await there.bounds(target)
        if track is None:
            end = scanned
            self._require_empty(target, end)
            track = MirroredQueue(source=span.first, target=end, foreign=0 if end else None)
            self._tracks.queues[str(span.place)] = track
            await self._save()
        else:
            arrived = await ids_from(there, target, track.target)
        track.target_uid, _ = await queue_identity(there, target, 0)
        wait = 0.0  # the first response provides the queue's identity
        while True:
            try:
                got = await reader.read_stored(span.place, track.source, max=READ_MAX, wait=wait, uid=track.uid)
                if not (wait and got.uid and track.uid):
                    await _check_source(reader, span.place, track)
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
            if track.uid and track.uid == track.target_uid:
                raise BadRequest(f"{target} would be copied into itself", advice="check the address of the destination")
            if got.next_offset == track.source:
                continue
            records = await anyio.to_thread.run_sync(unpack_records, got.body)
            is_shared = any(topic == span.topic for topic, _ in self._tracks.schedules)
            if is_shared and (ticks := [it for it in records if is_scheduled(it) and unique_id(it) not in arrived]):
                await self._wait_for_own(target.topic, ticks)
                at, (_, scanned) = scanned, await there.bounds(target)
                arrived = await ids_from(there, target, at, is_scheduled) | arrived
            try:
                copied = await _copied(copy, records, arrived, after_failure=track.failed)
            except TrimqError:
                track.failed = True
                await self._save()
                raise
            track.failed = False
            # Gaps within the queue do not count as lost: they were compacted away or past their time to live.
            missing = got.next_offset - track.source - len(records)
            self._tracks.expired += min(missing, max(0, got.first_offset - track.source))
            track.note(copied, got.next_offset)
            track.last = (records[-1].queue_offset, unique_id(records[-1])) if records else track.last
            self._copied += len(records)
            if not records or not all(map(is_scheduled, records)):  # schedules never fall silent
                self._last_activity = anyio.current_time()

    async def _wait_for_own(self, topic: str, occurrences: Sequence[Record]) -> None:
        """Wait until the destination's schedules have passed these occurrences, since its clock may be behind."""
        times = {get(each.properties, b"SCHEDULE"): get(each.properties, b"SCHEDULED_FOR") for each in occurrences}

        def is_behind(own: Schedule) -> bool:
            latest = times.get(own.name.encode())
            return latest is not None and own.due <= datetime.fromisoformat(latest.decode())

        with anyio.move_on_after(SKEW_MAX_S), suppress(TrimqError, ValueError, TypeError):  # then they are copied
            while any(map(is_behind, await self._target.admin.schedules(topic))):  # noqa: ASYNC110  (another cluster)
                await anyio.sleep(PAUSE_S)

    async def _sync_offsets(self, brokers: Mapping[str, BrokerLayout]) -> None:
        """Synchronize the offsets of each consumer group that has no members at the destination.

        Once a group has had members there, only new progress at the source is passed on, and it never moves back.
        """
        moved, committed = self._tracks.moved, self._tracks.committed
        running: set[tuple[str, str]] = set()
        for name, broker in brokers.items():
            for group in broker.offsets:
                if await has_members(self._target, group, self._pairs[name]):
                    running.add((group, name))
                    moved.add(group)
        offsets: dict[GroupQueue, int] = {}
        progress: dict[GroupQueue, QueueProgress] = {}
        for group, queue, original in group_offsets(brokers):
            if (track := self._tracks.queues.get(str(queue))) is None:
                continue
            place, offset = self._destination.queue(queue), track.place(original)
            if group in moved and offset <= committed.get(group, {}).get(str(place), 0):
                continue
            if (group, queue.group) in running:
                self._warn_of_early(group, queue.topic)
            else:
                offsets[group, place] = offset
                progress[group, place] = brokers[queue.group].progress_of(group, queue).translated(track.place)
        ahead = await set_offsets(self._target, offsets, self._may_rewind)
        await self._sync_progress(offsets, {key: each for key, each in progress.items() if key not in ahead})
        for (group, place), offset in offsets.items():
            if group in moved or (group, place) not in ahead:
                committed.setdefault(group, {})[str(place)] = offset
        self._ahead = {group for group, _ in ahead} - moved
        self._groups = (self._groups | {group for group, _ in offsets}) - self._ahead

    async def _sync_progress(
        self, offsets: Mapping[GroupQueue, int], progress: Mapping[GroupQueue, QueueProgress]
    ) -> None:
        """An earlier run may have stored any progress, so even an empty one is sent once."""
        due = {key: each for key, each in progress.items() if each.pairs or key not in self._without_progress}
        failed = await set_progress(self._target, offsets, due)
        self._without_progress -= due.keys()
        self._without_progress |= {key for key, each in due.items() if not each.pairs}
        warn_of_repeats(failed - self._repeating)
        self._repeating |= failed

    def _warn_of_early(self, group: str, topic: str) -> None:
        if (group, topic) not in self._early:
            self._early.add((group, topic))
            log.warning(
                "group %s runs at the destination without its offsets in %s, and may get finished messages again",
                group,
                topic,
            )

    def _may_rewind(self, key: GroupQueue, current: int) -> bool:
        """Allow rewinding an offset that this mirror committed. One that a consumer committed requires `rewind`."""
        group, queue = key
        is_own = self._tracks.committed.get(group, {}).get(str(queue)) == current
        return group not in self._tracks.moved and (self._rewind or is_own)

    # State file

    async def _checkpoint_periodically(self) -> None:
        while True:
            await anyio.sleep(CHECKPOINT_S)
            await self._save()

    async def _save(self) -> None:
        """Write the state file, unless a write that began after this call has done so."""
        self._saves_wanted = wanted = self._saves_wanted + 1
        async with self._saving:
            if self._saves_done < wanted:
                covered = self._saves_wanted
                await anyio.to_thread.run_sync(write_tracks, self._file, msgspec.json.encode(self._tracks))
                self._saves_done = covered


class _Recreated(BadInput):
    def __init__(self, queue: trimq.Queue) -> None:
        super().__init__(
            f"cannot continue copying {queue}: its topic was deleted and recreated, or has lost copied messages",
            advice="delete the topic at the destination too, and run this command again",
        )


async def _is_same_source(reader: trimq.PullConsumer, queue: trimq.Queue, track: MirroredQueue) -> bool:
    offset, unique = track.last or (track.source - 1, "")
    return await is_same_queue(reader, queue, offset + 1, track.uid, unique)


async def _check_source(reader: trimq.PullConsumer, queue: trimq.Queue, track: MirroredQueue) -> None:
    if not await _is_same_source(reader, queue, track):
        raise _Recreated(queue)


async def _holds_copies(there: trimq.PullConsumer, target: trimq.Queue, track: MirroredQueue) -> bool:
    """Return whether this is the destination queue that received a track's copies, and it has not lost them."""
    last = track.last[1] if track.last else ""
    is_same = await is_same_queue(there, target, track.target, track.target_uid, last)
    return is_same and (await there.bounds(target))[1] >= track.target


async def _copied(
    copy: QueueCopier, records: Sequence[Record], arrived: dict[str, list[int]], *, after_failure: bool
) -> list[tuple[int, int]]:
    """Send the records that have not arrived yet. Returns each record's source and destination offsets.

    After a failed copy, a missing record may have been overtaken, which raises `BadRequest`. At other times, a later
    record that has arrived was sent to both clusters, as a cron schedule's messages are.
    """
    known = [arrived.get(unique_id(record)) for record in records]
    there = [places.pop(0) if places else None for places in known]
    missing = [record for record, place in zip(records, there, strict=True) if place is None]
    if after_failure and missing and not copy.compacted:  # compaction leaves gaps of its own
        later = list(zip(records, there, strict=True))[there.index(None) :]
        if any(place is not None and not is_scheduled(record) for record, place in later):
            raise _out_of_order(copy.queue, missing[0])
    if copy.compacted and missing:  # an old value must not end up last, so everything after a gap is sent again
        first = there.index(None)
        there[first:], missing = [None] * (len(records) - first), list(records[first:])
    sent = iter(await copy.put(missing))
    return [
        (record.queue_offset, next(sent) if place is None else place)
        for record, place in zip(records, there, strict=True)
    ]


def _out_of_order(queue: trimq.Queue, record: Record) -> BadRequest:
    return BadRequest(
        f"cannot keep the order of {queue}: message {unique_id(record)} was overtaken by a later one",
        advice="delete the topic at the destination, and mirror it with a new FILE",
    )
