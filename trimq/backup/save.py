"""Backing up a running cluster to files.

The snapshot reads consumer offsets first, then delayed messages, then the end offset of every queue. So every consumer
offset lies within the saved range, and a group that resumes after a restore misses nothing, although it receives again
what it consumed in between. A message that becomes due in between is saved twice rather than not at all.

A compacted topic is saved past the snapshot, because a key's value at that time may have been replaced by a later one.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

import anyio
import anyio.to_thread
import msgspec

import trimq
from trimq.admin.topic_requests import topic_table
from trimq.admin.waiting import Waiting
from trimq.backup.archive import (
    ACCOUNTS_FILE,
    Chunk,
    Manifest,
    delayed_file,
    load,
    load_accounts,
    open_chunks,
    queue_file,
    read_chunks,
    resume,
    store,
    store_accounts,
    write_chunk,
)
from trimq.backup.catalog import SavedCatalog, read_accounts, read_saved
from trimq.backup.cluster import (
    BrokerLayout,
    QueueSpan,
    belongs_to,
    describe,
    replica_groups,
    replica_groups_of,
    require_topics,
    spans,
    warn_of_abandoned,
    warn_of_probe_topics,
)
from trimq.backup.identity import is_same_queue, queue_identity
from trimq.client.timing import map_concurrently
from trimq.errors import BadInput, BadRequest, NoRoute, TrimqError
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import iter_records
from trimq.plural import plural

__all__ = ["Saved", "check", "save"]

log = logging.getLogger(__name__)

T = TypeVar("T")

QUEUES_AT_ONCE = 8
READ_MAX = 4096
"""The number of messages requested per read. Brokers may return fewer."""
CHUNK_BYTES = 1 << 20
Moved = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class Saved:
    """A summary of a backup's contents."""

    begun: str
    brokers: list[str]
    topics: int
    groups: int
    messages: int
    bytes: int
    """The total size of its files."""
    expired: int
    """The number of messages that retention deleted before they were read."""
    waiting: int
    """The number of delayed messages that are not in the backup."""
    delayed: int
    """The number of delayed messages in the backup, in addition to `messages`."""
    undecided: int
    """The number of open transactions, which are not in the backup."""
    schedules: int
    cuts: int
    """The number of savepoints. The name is a key in the JSON output."""
    accounts: int
    left_out: list[str]
    """The kinds of metadata (accounts, subscriptions, schedules, savepoints) that are not in the backup."""


async def save(
    mq: trimq.Client, folder: Path, topics: Sequence[str], begin: Callable[[Manifest], Moved], *, accounts: bool = False
) -> tuple[Manifest, bool]:
    """Back up these topics, or all topics. Returns the manifest, and whether an interrupted backup was resumed.

    `begin` is called with the manifest, and returns a progress callback that receives each count of saved messages.
    """
    manifest = _begun(folder)
    await replica_groups(mq, topics)
    again = manifest is not None
    if manifest is None:
        manifest = await _snapshot(mq, folder, topics, accounts=accounts)
        store(folder, manifest)
    elif manifest.finished:
        raise BadRequest(f"{folder} already contains a backup from {manifest.begun}", advice="use another directory")
    elif sorted(topics) != manifest.only:
        named = " ".join(f"-t {topic}" for topic in manifest.only) or "no -t"
        raise BadRequest(
            f"{folder} contains a backup that was started with {named}", advice="resume it with the same topics"
        )
    elif accounts != (manifest.accounts is not None):
        begun = "without" if accounts else "with"
        raise BadRequest(
            f"{folder} contains a backup that was started {begun} --accounts", advice="resume it with the same options"
        )
    moved = begin(manifest)
    async with mq.pull() as reader:
        wanted = [span for span in manifest.queues if span.count]
        deleted: set[tuple[str, str]] = set()

        async def for_each(work: Callable[[QueueSpan], Awaitable[T]]) -> list[T]:
            """Do this for each queue whose topic still exists."""

            async def one(span: QueueSpan) -> list[T]:
                try:
                    return [] if (span.broker, span.topic) in deleted else [await work(span)]
                except TrimqError:
                    if span.topic in topics or not await _is_deleted(mq, span):
                        raise
                    deleted.add((span.broker, span.topic))
                    return []

            return [each for found in await map_concurrently(one, wanted, most=QUEUES_AT_ONCE) for each in found]

        if again:
            await for_each(partial(_check_source, reader, manifest))
        done = await for_each(partial(_save_queue, reader, folder, moved, manifest))
        if not await for_each(partial(_check_source, reader, manifest)) and deleted and again:
            raise NoRoute(  # nothing shows that this is the same cluster
                "none of the backup's topics that had messages exists any more",
                advice="check the name server's address, or start again in an empty directory",
            )
    names = {topic for _, topic in deleted}
    deleted |= {
        (span.broker, span.topic) for span in manifest.queues if span.topic in names and await _is_deleted(mq, span)
    }
    done = [each for each in done if (each[0].broker, each[0].topic) not in deleted]
    manifest = _without(folder, manifest, deleted)
    saved = {span.place: span for span, _, _ in done}
    finished = datetime.now(UTC).isoformat(timespec="seconds")
    manifest = msgspec.structs.replace(
        manifest,
        finished=finished,
        queues=[saved.get(span.place, span) for span in manifest.queues],
        expired={str(span.place): missing for span, missing, _ in done if missing},
        outdated=sum(outdated for _, _, outdated in done),
    )
    store(folder, manifest)
    return manifest, again


async def _is_deleted(mq: trimq.Client, span: QueueSpan) -> bool:
    await replica_groups(mq, [span.topic])
    tables = [await topic_table(mq.admin.session, group) for group in await replica_groups_of(mq, span.broker)]
    return not any(span.topic in table.topicConfigTable for table in tables)


def _without(folder: Path, manifest: Manifest, deleted: Set[tuple[str, str]]) -> Manifest:
    """Remove the (broker, topic) pairs that were deleted during the backup from its files and its manifest."""
    if not deleted:
        return manifest
    for topic in sorted({topic for _, topic in deleted}):
        log.warning("topic %s was deleted during the backup, and is left out", topic)
    for span in manifest.queues:
        if (span.broker, span.topic) in deleted:
            queue_file(folder, span).unlink(missing_ok=True)

    def kept(name: str, by_topic: Mapping[str, T]) -> dict[str, T]:
        return {topic: each for topic, each in by_topic.items() if (name, topic) not in deleted}

    brokers = {
        name: msgspec.structs.replace(
            broker,
            topics=kept(name, broker.topics),
            offsets={group: kept(name, read) for group, read in broker.offsets.items()},
        )
        for name, broker in manifest.brokers.items()
    }
    queues = [span for span in manifest.queues if (span.broker, span.topic) not in deleted]
    catalog = manifest.catalog or SavedCatalog()
    schedules = [each for each in catalog.schedules if (each.broker, each.topic) not in deleted]
    catalog = msgspec.structs.replace(catalog, schedules=schedules)
    return msgspec.structs.replace(manifest, brokers=brokers, queues=queues, catalog=manifest.catalog and catalog)


async def _check_source(reader: trimq.PullConsumer, manifest: Manifest, span: QueueSpan) -> None:
    identity = manifest.identities.get(str(span.place))
    if identity is not None and not await is_same_queue(reader, span.place, span.end, *identity):
        raise BadRequest(
            f"{span.place} is not the queue that this backup began with: it is in another cluster, was recreated, "
            "or has lost messages",
            advice="check the name server's address, or start again in an empty directory",
        )


def _begun(folder: Path) -> Manifest | None:
    """Return the manifest in this folder, or None if the folder is empty or its snapshot was interrupted."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    manifest = load(folder)
    unfinished_files = {
        folder / "backup.json.new",
        folder / ACCOUNTS_FILE,
        folder / "delayed",
        *folder.glob("delayed/*.trimq"),
    }
    if manifest is None and any(each not in unfinished_files for each in folder.rglob("*")):
        raise BadRequest(f"{folder} contains other files", advice="use an empty or new directory")
    return manifest


async def _snapshot(mq: trimq.Client, folder: Path, topics: Sequence[str], *, accounts: bool) -> Manifest:
    brokers = await describe(mq, topics)
    require_topics(brokers, topics)
    catalog = await read_saved(mq, brokers)
    logins = await read_accounts(mq, brokers.keys() - {LOGICAL_GROUP}) if accounts else None
    (folder / ACCOUNTS_FILE).unlink(missing_ok=True)  # left by an interrupted run
    accounts_checksum = None if logins is None else store_accounts(folder, logins)
    waiting = {name: Waiting(mq, name) for name in brokers}
    undecided = sum([await each.undecided() for each in waiting.values()])
    async with mq.pull() as reader:
        for name, each in waiting.items():
            await _warn_of_pops(reader, each, name, brokers[name].cluster)
        delayed = {
            name: await _save_delayed(each.read(reader, brokers[name].topics), folder, name)
            for name, each in waiting.items()
        }
    if not topics:
        pending = {(name, topic) for name, each in waiting.items() for topic in each.delayed_topics}
        await warn_of_probe_topics(mq, brokers, pending)
        await warn_of_abandoned(mq, brokers)
    queues = await spans(mq, brokers)
    _check_readable(brokers, queues)
    used = [span for span in queues if span.count]
    async with mq.pull() as reader:
        identities = await map_concurrently(
            lambda span: queue_identity(reader, span.place, span.end), used, most=QUEUES_AT_ONCE
        )
    return Manifest(
        begun=datetime.now(UTC).isoformat(timespec="seconds"),
        only=sorted(topics),
        brokers=brokers,
        queues=queues,
        identities={str(span.place): identity for span, identity in zip(used, identities, strict=True)},
        waiting=sum(each.unread for each in waiting.values()),
        undecided=undecided,
        delayed=delayed,
        catalog=catalog,
        accounts=None if logins is None else len(logins),
        accounts_checksum=accounts_checksum,
    )


async def _warn_of_pops(reader: trimq.PullConsumer, waiting: Waiting, broker: str, cluster: str) -> None:
    try:
        if await waiting.has_unsettled_pops(reader, cluster):
            log.warning(
                "%s may have unacknowledged popped messages, which their groups will not get after a restore: "
                "stop the pop and gRPC consumers, wait for their invisible time, and back up again",
                broker,
            )
    except TrimqError as error:  # a backup needs no right on RocketMQ's system topics
        log.warning("cannot tell whether %s has unacknowledged popped messages: %s", broker, error)


def _check_readable(brokers: Mapping[str, BrokerLayout], queues: Sequence[QueueSpan]) -> None:
    """Raise `BadRequest` if a topic's settings hide stored messages. A backup without them would look complete."""
    if hidden := sorted({span.topic for span in queues if span.count and not brokers[span.broker].is_readable(span)}):
        raise BadRequest(
            f"cannot read all messages of {', '.join(hidden)}: write-only, or fewer read queues than write queues",
            advice="change that with trimq topic update, or select the other topics with -t",
        )


async def _save_delayed(records: AsyncIterator[bytes], folder: Path, broker: str) -> int:
    written = count = 0
    held = bytearray()
    with open_chunks(folder, delayed_file(folder, broker), "wb") as file:
        async for record in records:
            held += record
            count += 1
            if len(held) >= CHUNK_BYTES:
                write_chunk(file, Chunk(written, count, count - written, bytes(held)))
                written, held = count, bytearray()
        write_chunk(file, Chunk(written, count, count - written, bytes(held)))
    return count


async def _save_queue(
    reader: trimq.PullConsumer, folder: Path, moved: Moved, manifest: Manifest, span: QueueSpan
) -> tuple[QueueSpan, int, int]:
    """Save one queue.

    Returns the saved range, the number of its offsets that had no message, and how many of those were compacted away or
    past their time to live.
    """
    compacted = manifest.brokers[span.broker].is_compacted(span.topic)
    if compacted:
        span = msgspec.structs.replace(span, end=max(span.end, (await reader.bounds(span.place))[1]))
    path = queue_file(folder, span)
    at, there = await anyio.to_thread.run_sync(resume, path, span.first)
    moved(there)
    with open_chunks(folder, path, "ab") as file:
        while at < span.end:
            got = await reader.read_stored(span.place, at, max=min(READ_MAX, span.end - at), wait=0)
            if got.next_offset <= at:
                raise BadInput(
                    f"{span.place} returned no message at offset {at}, although it ends at {span.end}",
                    advice="run trimq doctor, then run this command again to resume",
                )
            if compacted and sum(1 for _ in iter_records(got.body)) < got.next_offset - at:
                span = msgspec.structs.replace(span, end=max(span.end, got.end_offset))
            count = await anyio.to_thread.run_sync(_keep, file, got.body, at, min(got.next_offset, span.end), span.end)
            moved(count)
            there += count
            at = got.next_offset
    missing = span.count - there
    removed = max(0, (await reader.bounds(span.place))[0] - span.first) if missing and not compacted else 0
    return span, missing, max(0, missing - removed)


def _keep(file: BinaryIO, records: bytes, first: int, following: int, end: int) -> int:
    """Write the records before offset `end` as a chunk, and return their count. Runs in a thread."""
    count = 0
    for head in iter_records(records):
        if head.queue_offset >= end:
            records = records[: head.at]
            break
        count += 1
    write_chunk(file, Chunk(first, following, count, records))
    return count


def check(folder: Path, moved: Moved, topics: Sequence[str] = ()) -> Saved:
    """Verify the files of a finished backup, or of these topics, against the manifest. Raises `BadInput`."""
    manifest = load(folder)
    if manifest is None:
        raise BadRequest(f"no backup found in {folder}", advice="specify the directory that contains backup.json")
    if not manifest.finished:
        raise BadRequest(
            f"the backup in {folder} is incomplete", advice="run the same trimq backup command to resume it"
        )
    size = (folder / "backup.json").stat().st_size
    files = [
        (queue_file(folder, span), span.first, span.count - manifest.expired.get(str(span.place), 0), True)
        for span in manifest.queues
        if belongs_to(span.topic, topics)
    ] + [(delayed_file(folder, name), 0, manifest.delayed.get(name, 0), False) for name in manifest.brokers]
    for path, first, wanted, ordered in files:
        found, at = 0, first
        for chunk in read_chunks(path, ordered=ordered):
            if chunk.first != at:
                raise BadInput(
                    f"{path}: expected a chunk at offset {at}, found {chunk.first}", advice="make a new backup"
                )
            at = chunk.next
            found += chunk.messages
            moved(chunk.messages)
        if found != wanted:
            raise BadInput(f"{path} has {plural(found, 'message')}, expected {wanted}", advice="make a new backup")
        size += path.stat().st_size if found else 0
    catalog = manifest.catalog or SavedCatalog()
    return Saved(
        begun=manifest.begun,
        brokers=sorted(manifest.brokers.keys() - {LOGICAL_GROUP}),
        topics=len({topic for broker in manifest.brokers.values() for topic in broker.topics}),
        groups=len({group for broker in manifest.brokers.values() for group in broker.groups}),
        messages=manifest.messages,
        bytes=size,
        expired=sum(manifest.expired.values()) - manifest.outdated,
        waiting=manifest.waiting,
        delayed=sum(manifest.delayed.values()),
        undecided=manifest.undecided,
        schedules=len(catalog.schedules),
        cuts=len(catalog.cuts),
        accounts=len(load_accounts(folder, manifest)) if manifest.accounts and not topics else manifest.accounts or 0,
        left_out=sorted(manifest.left_out),
    )
