"""The part of a backup that only trimq has: the catalog, cron schedules and cuts.

Brokers that lack a request (Apache's, or an older trimq) are skipped. Every function that may skip something notes
that in a set, `left_out`, which the commands print.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Collection, Mapping, Sequence
from dataclasses import asdict

import msgspec

import trimq
from trimq.admin.catalog import catalog_at, merge_at
from trimq.admin.history import (
    Schedule,
    StoredSchedule,
    cut_places,
    cuts_at,
    get_schedule,
    put_schedule,
    restore_cut,
    schedules_at,
)
from trimq.admin.replica_groups import is_trimq, is_unsupported
from trimq.admin.session import if_supported
from trimq.backup.cluster import AT_ONCE, BrokerLayout, replica_groups_of
from trimq.client.timing import side_by_side
from trimq.errors import BadRequest, BrokerError
from trimq.message.names import LOGICAL_GROUP
from trimq.wire.body.base import convert_body
from trimq.wire.body.catalog import ACCOUNT, TOPIC, AccountRecord, CatalogEntry, combine
from trimq.wire.body.history import CutRow, RestoredCut

__all__ = [
    "ACCOUNTS",
    "CUTS",
    "SCHEDULES",
    "SUBSCRIPTIONS",
    "SavedCatalog",
    "SavedCut",
    "SavedSchedule",
    "put_accounts",
    "put_cut",
    "put_entries",
    "put_schedules",
    "read_accounts",
    "read_entries",
    "read_saved",
]

log = logging.getLogger(__name__)

ACCOUNTS, SUBSCRIPTIONS, SCHEDULES, CUTS = "accounts", "subscriptions", "schedules", "cuts"
"""What can be left out."""


class SavedSchedule(msgspec.Struct, frozen=True, kw_only=True):
    broker: str
    """The replica group that keeps it; `LOGICAL_GROUP` if its topic has logical queues."""
    topic: str
    name: str
    cron: str
    zone: str
    properties: str
    flag: int
    body: bytes


class SavedCut(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    token: int
    at_ms: int
    ends: list[tuple[str, str, int, int]]
    """Topic, broker name, queue, offset. Other queues were empty."""

    @property
    def offsets(self) -> dict[trimq.Queue, int]:
        return {trimq.Queue(topic, broker, queue): offset for topic, broker, queue, offset in self.ends}


class SavedCatalog(msgspec.Struct, frozen=True, kw_only=True):
    entries: list[CatalogEntry] = []
    """Without accounts, which have a file of their own, and topic kinds, which come with the topics."""
    schedules: list[SavedSchedule] = []
    cuts: list[SavedCut] = []
    left_out: list[str] = []

    def restricted(self, topics: Collection[str], groups: Collection[str]) -> SavedCatalog:
        """The part that concerns these topics and consumer groups."""
        entries = [each for each in self.entries if each.name in groups]
        return SavedCatalog(
            entries=[each for each in entries if not each.topic or "*" in each.topic or each.topic in topics],
            schedules=[each for each in self.schedules if each.topic in topics],
            cuts=[
                msgspec.structs.replace(cut, ends=[row for row in cut.ends if row[0] in topics]) for cut in self.cuts
            ],
            left_out=self.left_out,
        )


# --- reading


async def read_saved(mq: trimq.Client, brokers: Mapping[str, BrokerLayout]) -> SavedCatalog:
    """What belongs to the topics and consumer groups of these brokers. Call it before the queues' ends are read."""
    left_out: set[str] = set()
    groups = sorted(brokers.keys() - {LOGICAL_GROUP})
    topics = {topic for broker in brokers.values() for topic in broker.topics}
    logical = brokers[LOGICAL_GROUP].topics if LOGICAL_GROUP in brokers else ()
    entries = await read_entries(mq, brokers, left_out)
    schedules = [each for group in groups for each in await _read_schedules(mq, group, topics, logical, left_out)]
    cuts = await _read_cuts(mq, groups, topics)
    return SavedCatalog(entries=entries, schedules=schedules, cuts=cuts, left_out=sorted(left_out))


async def read_entries(mq: trimq.Client, brokers: Mapping[str, BrokerLayout], left_out: set[str]) -> list[CatalogEntry]:
    """The catalog's entries for the topics and consumer groups of these brokers."""
    entries: list[CatalogEntry] = []
    for group in sorted(brokers.keys() - {LOGICAL_GROUP}):
        found = await catalog_at(mq.admin.session, group)
        if found is None and await is_trimq(mq.admin.session, group):
            left_out.add(SUBSCRIPTIONS)
        entries += found or ()
    saved = SavedCatalog(entries=[each for each in combine(entries) if each.kind not in (ACCOUNT, TOPIC)])
    topics = {topic for broker in brokers.values() for topic in broker.topics}
    return saved.restricted(topics, {group for broker in brokers.values() for group in broker.groups}).entries


async def _read_schedules(
    mq: trimq.Client, group: str, topics: Collection[str], logical: Collection[str], left_out: set[str]
) -> list[SavedSchedule]:
    async def read(schedule: Schedule) -> list[SavedSchedule]:
        found = await get_schedule(mq.admin.session, schedule)
        broker = LOGICAL_GROUP if schedule.topic in logical else group
        return [SavedSchedule(broker=broker, **asdict(found))] if found else []

    listed = [each for each in await if_supported(schedules_at(mq.admin.session, group)) or () if each.topic in topics]
    found = await if_supported(side_by_side(read, listed, most=AT_ONCE))
    if found is None:
        left_out.add(SCHEDULES)
    return [each for part in found or () for each in part]


async def _read_cuts(mq: trimq.Client, groups: Sequence[str], topics: Collection[str]) -> list[SavedCut]:
    parts: dict[tuple[str, int], dict[str, CutRow]] = {}
    for group in groups:
        for row in await if_supported(cuts_at(mq.admin.session, group)) or ():
            parts.setdefault((row.name, row.token), {})[group] = row
    cuts = []
    for (name, token), rows in sorted(parts.items()):
        first = next(iter(rows.values()))
        if any(group in groups and group not in rows for group in first.groups):
            log.warning("the cut %s is incomplete, and is left out", name)
            continue
        ends: dict[tuple[str, str, int], int] = {}
        for group in rows:
            for topic, broker, queue, offset in (await cut_places(mq.admin.session, group, name)).offsets:
                if topic in topics:  # each replica group that a logical queue was in reports it
                    ends[topic, broker, queue] = max(offset, ends.get((topic, broker, queue), 0))
        listed_ends = [(*queue, offset) for queue, offset in sorted(ends.items())]
        cuts.append(SavedCut(name=name, token=token, at_ms=first.atMs, ends=listed_ends))
    return cuts


async def read_accounts(mq: trimq.Client, groups: Collection[str]) -> list[CatalogEntry]:
    """All accounts with their secrets. Raises `Denied` unless the client has logged in as an admin."""
    entries: list[CatalogEntry] = []
    for group in sorted(groups):
        found = await catalog_at(mq.admin.session, group, challenge=f"{mq.instance.rng.getrandbits(128):x}")
        if found is None:
            raise BadRequest(f"{group} does not hand out its accounts", advice="upgrade it, or leave --accounts out")
        entries += found
    return [each for each in combine(entries) if each.kind == ACCOUNT]


# --- writing


async def put_entries(
    mq: trimq.Client, entries: Sequence[CatalogEntry], brokers: Collection[str], left_out: set[str]
) -> None:
    """Merge them into the replica groups behind these broker names. Their topics must exist by now."""
    for group in sorted({group for name in brokers for group in await replica_groups_of(mq, name)}) if entries else ():
        merged = await merge_at(mq.admin.session, group, entries, restore=True)
        if merged is None and any(each.topic for each in entries):
            left_out.add(SUBSCRIPTIONS)


async def put_schedules(
    mq: trimq.Client, schedules: Sequence[SavedSchedule], pairs: Mapping[str, str], left_out: set[str]
) -> int:
    """Declare those that the cluster does not have. Returns how many of them it has now."""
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
        count += 1
    return count


async def put_cut(
    mq: trimq.Client, cut: SavedCut, ends: Mapping[trimq.Queue, int], topics: Collection[str], left_out: set[str]
) -> bool:
    """Create a cut in every replica group, with these ends for the queues of `topics`. Returns whether it exists."""
    groups = await replica_groups_of(mq, LOGICAL_GROUP)
    row = CutRow(name=cut.name, token=cut.token, atMs=cut.at_ms, groups=groups)
    for group in groups:
        own = [(q.topic, q.id, end) for q, end in sorted(ends.items()) if end and q.group in (group, LOGICAL_GROUP)]
        if not await _put(restore_cut(mq.admin.session, group, RestoredCut(cut=row, topics=sorted(topics), ends=own))):
            left_out.add(CUTS)
            return False
    return True


async def _put(change: Awaitable[None]) -> bool:
    """False if the broker cannot have it; the messages have been copied, and the rest should be too."""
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
    """Add those that the cluster lacks. Returns the names of those that it has deleted since, which stay deleted.

    In a cluster without accounts the client goes on as one of the restored admins.
    """
    groups = await replica_groups_of(mq, LOGICAL_GROUP) if accounts else []
    catalogs = [await catalog_at(mq.admin.session, group) for group in groups]
    if None in catalogs:
        raise BadRequest(
            f"{groups[catalogs.index(None)]} takes no accounts from a backup", advice="upgrade it, or use account apply"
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
