"""The trimq-specific part of a backup: the catalog, cron schedules, savepoints and the marks of redriven letters.

Brokers that do not support a request (Apache RocketMQ or an older trimq) are skipped. Every function that may skip
something records it in the set `left_out`, which the commands print.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime

import msgspec

import trimq
from trimq.admin.catalog import catalog_at, merge_at
from trimq.admin.history import (
    Schedule,
    StoredSchedule,
    get_schedule,
    put_schedule,
    restore_savepoint,
    savepoint_places,
    savepoints_at,
    schedules_at,
)
from trimq.admin.redriven import redrive_marks
from trimq.admin.replica_groups import is_trimq, is_unsupported
from trimq.admin.session import if_supported
from trimq.backup.cluster import AT_ONCE, BrokerLayout, replica_groups_of
from trimq.client.model import to_ms
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, BrokerError, Denied
from trimq.message import properties
from trimq.message.names import DLQ_PREFIX, LOGICAL_GROUP
from trimq.plural import plural
from trimq.wire.body.base import convert_body
from trimq.wire.body.catalog import ACCOUNT, TOPIC, AccountRecord, CatalogEntry, combine
from trimq.wire.body.history import RestoredSavepoint, SavepointRow

__all__ = [
    "ACCOUNTS",
    "SAVEPOINTS",
    "SCHEDULES",
    "SUBSCRIPTIONS",
    "SavedCatalog",
    "SavedSchedule",
    "SavepointRecord",
    "put_accounts",
    "put_entries",
    "put_marks",
    "put_savepoint",
    "put_schedules",
    "read_accounts",
    "read_entries",
    "read_saved",
    "warn_of_stale_schedules",
]

log = logging.getLogger(__name__)

ACCOUNTS, SUBSCRIPTIONS, SCHEDULES, SAVEPOINTS = "accounts", "subscriptions", "schedules", "cuts"
"""The possible members of `left_out`."""


class SavedSchedule(msgspec.Struct, frozen=True, kw_only=True):
    broker: str
    """The replica group that stores the schedule, or `LOGICAL_GROUP` if its topic has logical queues."""
    topic: str
    name: str
    cron: str
    zone: str
    properties: str
    flag: int
    body: bytes
    due: datetime | None = None
    """Its next occurrence when it was read."""


class SavepointRecord(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    token: int
    at_ms: int
    ends: list[tuple[str, str, int, int]]
    """(topic, broker name, queue, offset) for each queue that was not empty."""

    @property
    def offsets(self) -> dict[trimq.Queue, int]:
        return {trimq.Queue(topic, broker, queue): offset for topic, broker, queue, offset in self.ends}


class SavedMarks(msgspec.Struct, frozen=True, kw_only=True):
    """The dead letters of one queue that were redriven individually."""

    topic: str
    broker: str
    queue: int
    offsets: list[int]

    @property
    def place(self) -> trimq.Queue:
        return trimq.Queue(self.topic, self.broker, self.queue)


class SavedCatalog(msgspec.Struct, frozen=True, kw_only=True):
    entries: list[CatalogEntry] = []
    """All entries except accounts, which have their own file, and topic kinds, which are saved with the topics."""
    schedules: list[SavedSchedule] = []
    cuts: list[SavepointRecord] = []
    """The savepoints, under their name in the file format."""
    redriven: list[SavedMarks] = []
    left_out: list[str] = []

    def restricted(self, topics: Collection[str], groups: Collection[str]) -> SavedCatalog:
        """Return the part of the catalog that concerns these topics and consumer groups."""
        entries = [each for each in self.entries if each.name in groups]
        return SavedCatalog(
            entries=[each for each in entries if not each.topic or "*" in each.topic or each.topic in topics],
            schedules=[each for each in self.schedules if each.topic in topics],
            cuts=[
                msgspec.structs.replace(savepoint, ends=[row for row in savepoint.ends if row[0] in topics])
                for savepoint in self.cuts
            ],
            redriven=[each for each in self.redriven if each.topic in topics],
            left_out=self.left_out,
        )


# --- reading


async def read_saved(mq: trimq.Client, brokers: Mapping[str, BrokerLayout]) -> SavedCatalog:
    """Read the catalog for these brokers' topics and consumer groups. Call this before reading the end offsets."""
    left_out: set[str] = set()
    groups = sorted(brokers.keys() - {LOGICAL_GROUP})
    topics = {topic for broker in brokers.values() for topic in broker.topics}
    logical = brokers[LOGICAL_GROUP].topics if LOGICAL_GROUP in brokers else ()
    entries = await read_entries(mq, brokers, left_out)
    schedules = [each for group in groups for each in await _read_schedules(mq, group, topics, logical, left_out)]
    savepoints = await _read_savepoints(mq, groups, topics)
    redriven = await _read_marks(mq, brokers)
    return SavedCatalog(
        entries=entries, schedules=schedules, cuts=savepoints, redriven=redriven, left_out=sorted(left_out)
    )


async def _read_marks(mq: trimq.Client, brokers: Mapping[str, BrokerLayout]) -> list[SavedMarks]:
    async def read(queue: trimq.Queue) -> SavedMarks:
        try:
            marks = await redrive_marks(mq.admin.session, queue.topic.removeprefix(DLQ_PREFIX), queue)
        except Denied as error:
            log.warning("cannot tell which dead letters in %s were redriven: %s", queue, error.message)
            marks = None
        return SavedMarks(topic=queue.topic, broker=queue.group, queue=queue.id, offsets=sorted(marks or ()))

    queues = [
        trimq.Queue(topic, name, number)
        for name, broker in brokers.items()
        for topic, config in broker.topics.items()
        if topic.startswith(DLQ_PREFIX)
        for number in range(config.readQueueNums)
    ]
    return [each for each in await map_concurrently(read, queues, most=AT_ONCE) if each.offsets]


async def read_entries(mq: trimq.Client, brokers: Mapping[str, BrokerLayout], left_out: set[str]) -> list[CatalogEntry]:
    """Return the catalog entries for these brokers' topics and consumer groups."""
    entries: list[CatalogEntry] = []
    for group in sorted(brokers.keys() - {LOGICAL_GROUP}):
        found = await catalog_at(mq.admin.session, group)
        if found is None and await is_trimq(mq.admin.session, group):
            left_out.add(SUBSCRIPTIONS)
        entries += found or ()
    saved = SavedCatalog(entries=[each for each in _portable(entries) if each.kind not in (ACCOUNT, TOPIC)])
    topics = {topic for broker in brokers.values() for topic in broker.topics}
    return saved.restricted(topics, {group for broker in brokers.values() for group in broker.groups}).entries


async def _read_schedules(
    mq: trimq.Client, group: str, topics: Collection[str], logical: Collection[str], left_out: set[str]
) -> list[SavedSchedule]:
    async def read(schedule: Schedule) -> list[SavedSchedule]:
        found = await get_schedule(mq.admin.session, schedule)
        broker = LOGICAL_GROUP if schedule.topic in logical else group
        return [SavedSchedule(broker=broker, due=schedule.due, **asdict(found))] if found else []

    listed = [each for each in await if_supported(schedules_at(mq.admin.session, group)) or () if each.topic in topics]
    found = await if_supported(map_concurrently(read, listed, most=AT_ONCE))
    if found is None:
        left_out.add(SCHEDULES)
    return [each for part in found or () for each in part]


async def _read_savepoints(mq: trimq.Client, groups: Sequence[str], topics: Collection[str]) -> list[SavepointRecord]:
    parts: dict[tuple[str, int], dict[str, SavepointRow]] = {}
    for group in groups:
        for row in await if_supported(savepoints_at(mq.admin.session, group)) or ():
            parts.setdefault((row.name, row.token), {})[group] = row
    savepoints = []
    for (name, token), rows in sorted(parts.items()):
        first = next(iter(rows.values()))
        if any(group in groups and group not in rows for group in first.groups):
            log.warning("skipping savepoint %s, which is incomplete", name)
            continue
        ends: dict[tuple[str, str, int], int] = {}
        for group in rows:
            for topic, broker, queue, offset in (await savepoint_places(mq.admin.session, group, name)).offsets:
                if topic in topics:  # every past owner of a logical queue reports it
                    ends[topic, broker, queue] = max(offset, ends.get((topic, broker, queue), 0))
        listed_ends = [(*queue, offset) for queue, offset in sorted(ends.items())]
        savepoints.append(SavepointRecord(name=name, token=token, at_ms=first.atMs, ends=listed_ends))
    return savepoints


async def read_accounts(mq: trimq.Client, groups: Collection[str]) -> list[CatalogEntry]:
    """Return all accounts with their secrets. Raises `Denied` unless the client is logged in as an admin."""
    entries: list[CatalogEntry] = []
    for group in sorted(groups):
        found = await catalog_at(mq.admin.session, group, challenge=f"{mq.instance.rng.getrandbits(128):x}")
        if found is None:
            raise BadRequest(f"{group} does not support exporting accounts", advice="upgrade it, or omit --accounts")
        entries += found
    return [each for each in _portable(entries) if each.kind == ACCOUNT]


def _portable(entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
    """Combine the catalogs of a cluster into one that is valid in any cluster."""
    return [msgspec.structs.replace(entry, generation=None, version=None) for entry in combine(entries)]


# --- writing


async def put_entries(
    mq: trimq.Client, entries: Sequence[CatalogEntry], brokers: Collection[str], left_out: set[str]
) -> None:
    """Merge entries into the replica groups for these broker names. The entries' topics must already exist."""
    for group in sorted({group for name in brokers for group in await replica_groups_of(mq, name)}) if entries else ():
        merged = await merge_at(mq.admin.session, group, entries, restore=True)
        if merged is None and any(each.topic for each in entries):
            left_out.add(SUBSCRIPTIONS)


async def put_marks(mq: trimq.Client, queue: trimq.Queue, offsets: Sequence[int], place: Callable[[int], int]) -> None:
    """Mark the copies of redriven dead letters. `place` maps an offset to that of the first copy at or after it."""
    copies = [place(offset) for offset in offsets if place(offset + 1) == place(offset) + 1]
    group, problem = queue.topic.removeprefix(DLQ_PREFIX), "the broker cannot mark them"
    try:
        if not copies or await redrive_marks(mq.admin.session, group, queue, copies) is not None:
            return
    except (BadRequest, Denied) as error:
        problem = error.message
    log.warning("%s in %s will count as not redriven: %s", plural(len(copies), "dead letter"), queue, problem)


async def put_schedules(
    mq: trimq.Client, schedules: Sequence[SavedSchedule], pairs: Mapping[str, str], left_out: set[str]
) -> int:
    """Create the schedules that the cluster is missing, and return how many of `schedules` it now has."""
    known: set[tuple[str, str]] = set()
    for group in await replica_groups_of(mq, LOGICAL_GROUP) if schedules else ():
        known |= {(it.topic, it.name) for it in await if_supported(schedules_at(mq.admin.session, group)) or ()}
    count = 0
    for each in schedules:
        if (each.topic, each.name) not in known:
            group = await mq.instance.routes.find_owner(trimq.Queue(each.topic, pairs[each.broker], 0))
            stored = StoredSchedule(each.topic, each.name, each.cron, each.zone, each.properties, each.flag, each.body)
            if not await _put(put_schedule(mq.admin.session, group, stored)):
                left_out.add(SCHEDULES)
                continue
            if each.due is not None and to_ms(each.due) <= mq.instance.clock.wall_ms():
                log.warning(
                    "schedule %s of %s skips its occurrences from %s until now, which the source may have sent",
                    *(each.name, each.topic, each.due.isoformat(timespec="seconds")),
                )
        count += 1
    return count


async def warn_of_stale_schedules(
    mq: trimq.Client, copied: Collection[tuple[str, str]], schedules: Sequence[SavedSchedule]
) -> None:
    """Warn of the schedules that count as `copied`, by topic and name, and that now differ from `schedules`."""

    def definition(schedule: SavedSchedule) -> object:
        return schedule.cron, schedule.zone, properties.parse(schedule.properties), schedule.flag, schedule.body

    current = {(each.topic, each.name): definition(each) for each in schedules}
    topics = {topic for topic, _ in copied}
    for group in await replica_groups_of(mq, LOGICAL_GROUP) if copied else ():
        for each in await _read_schedules(mq, group, topics, (), set()):
            key = each.topic, each.name
            if key in copied and current.get(key) != definition(each):
                state = "differs from the source's" if key in current else "is cancelled at the source"
                remedy = "set it again" if key in current else "cancel it"
                log.warning(
                    "schedule %r of topic %s %s: if the destination's is outdated, %s there",
                    each.name,
                    each.topic,
                    state,
                    remedy,
                )


async def put_savepoint(
    mq: trimq.Client,
    savepoint: SavepointRecord,
    ends: Mapping[trimq.Queue, int],
    topics: Collection[str],
    left_out: set[str],
) -> bool:
    """Create a savepoint in every replica group with these end offsets for `topics`. Returns whether it succeeded."""
    groups = await replica_groups_of(mq, LOGICAL_GROUP)
    row = SavepointRow(name=savepoint.name, token=savepoint.token, atMs=savepoint.at_ms, groups=groups)
    for group in groups:
        own = [(q.topic, q.id, end) for q, end in sorted(ends.items()) if end and q.group in (group, LOGICAL_GROUP)]
        if not await _put(
            restore_savepoint(mq.admin.session, group, RestoredSavepoint(cut=row, topics=sorted(topics), ends=own))
        ):
            left_out.add(SAVEPOINTS)
            return False
    return True


async def _put(change: Awaitable[None]) -> bool:
    """Apply a change, or return False if the broker rejects it, so that the rest of the copy can continue."""
    try:
        await change
    except BadRequest as error:
        log.warning("%s", error.message)
        return False
    except BrokerError as error:
        if not is_unsupported(error):
            raise
        return False
    return True


async def put_accounts(mq: trimq.Client, accounts: Sequence[CatalogEntry]) -> list[str]:
    """Add the accounts that the cluster is missing.

    Accounts that the cluster has deleted since the backup stay deleted, and their names are returned. If the cluster
    had no accounts, the client logs in as one of the restored admins.
    """
    groups = await replica_groups_of(mq, LOGICAL_GROUP) if accounts else []
    catalogs = [await catalog_at(mq.admin.session, group) for group in groups]
    if None in catalogs:
        raise BadRequest(
            f"{groups[catalogs.index(None)]} does not support restoring accounts",
            advice="upgrade it, or use trimq account apply",
        )
    present = [entry for catalog in catalogs for entry in catalog or () if entry.kind == ACCOUNT]
    wanted = combine([*accounts, *(entry for entry in present if entry.value is None)])
    deleted = {each.name for each in accounts} - {each.name for each in (*wanted, *present) if each.value is not None}
    if wanted and not any(entry.value is not None for entry in present):
        records = {each.name: convert_body(each.value, AccountRecord) for each in wanted}
        for name, record in records.items():
            if record.admin and not record.disabled and record.secrets:
                mq.admin.session.log_in(name, record.secrets[0][0])
                break
    for group in groups:
        await merge_at(mq.admin.session, group, wanted)
    return sorted(deleted)
