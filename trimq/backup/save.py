"""A cluster into files, while it runs.

The cut: where every consumer group stands is read first, then what waits for its time, then how far every queue goes.
So each offset lies within what is saved, and a group that goes on after a restore misses nothing; what it consumed in
between it gets again. A message that came due in between is saved twice rather than not at all.

A compacted topic is saved beyond the cut, since the value that a key had then may be gone for a later one.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import BinaryIO

import anyio
import anyio.to_thread
import msgspec

import trimq
from trimq.admin.waiting import Waiting
from trimq.backup.archive import (
    ACCOUNTS_FILE,
    Chunk,
    Manifest,
    delayed_file,
    load,
    load_accounts,
    queue_file,
    read_chunks,
    resume,
    store,
    store_accounts,
    write_chunk,
)
from trimq.backup.catalog import SavedCatalog, read_accounts, read_saved
from trimq.backup.cluster import QueueSpan, belongs_to, describe, replica_groups, spans
from trimq.client.timing import side_by_side
from trimq.errors import BadInput, BadRequest, NoRoute
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import iter_records

__all__ = ["Saved", "check", "save"]

QUEUES_AT_ONCE = 8
READ_MAX = 4096
"""Messages asked for at a time; brokers give as many as they like."""
CHUNK_BYTES = 1 << 20
Moved = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class Saved:
    """What a backup holds."""

    begun: str
    brokers: list[str]
    topics: int
    groups: int
    messages: int
    bytes: int
    """Of all its files."""
    expired: int
    """Messages that retention took before they were read."""
    waiting: int
    """Messages that waited for their time: not in the backup."""
    delayed: int
    """Those that are in it, beside `messages`."""
    undecided: int
    """Open transactions: not in the backup."""
    schedules: int
    cuts: int
    accounts: int
    left_out: list[str]
    """Of accounts, subscriptions, schedules and cuts."""


async def save(
    mq: trimq.Client, folder: Path, topics: Sequence[str], begin: Callable[[Manifest], Moved], *, accounts: bool = False
) -> tuple[Manifest, bool]:
    """Save these topics, or all. Returns what the backup is and whether an interrupted one was continued.

    `begin` is told what will be saved, and gives what to call with each number of messages that came.
    """
    manifest = _begun(folder)
    await replica_groups(mq, topics)
    again = manifest is not None
    if manifest is None:
        manifest = await _snapshot(mq, folder, topics, accounts=accounts)
        store(folder, manifest)
    elif manifest.finished:
        raise BadRequest(f"{folder} holds the backup of {manifest.begun}", advice="name another folder for a new one")
    elif sorted(topics) != manifest.only:
        named = " ".join(f"-t {topic}" for topic in manifest.only) or "no -t"
        raise BadRequest(f"{folder} holds a backup that was begun with {named}", advice="go on with the same topics")
    elif accounts != (manifest.accounts is not None):
        begun = "without" if accounts else "with"
        raise BadRequest(f"{folder} holds a backup that was begun {begun} --accounts", advice="give the same options")
    moved = begin(manifest)
    async with mq.pull() as reader:
        wanted = [span for span in manifest.queues if span.count]
        done = await side_by_side(partial(_save_queue, reader, folder, moved, manifest), wanted, most=QUEUES_AT_ONCE)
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


def _begun(folder: Path) -> Manifest | None:
    """The backup that was begun in this folder; None: it holds nothing, or a cut that was interrupted."""
    folder.mkdir(parents=True, exist_ok=True)
    manifest = load(folder)
    unfinished_files = {
        folder / "backup.json.new",
        folder / ACCOUNTS_FILE,
        folder / "delayed",
        *folder.glob("delayed/*.trimq"),
    }
    if manifest is None and any(each not in unfinished_files for each in folder.rglob("*")):
        raise BadRequest(f"{folder} holds other files", advice="name an empty folder, or one that does not exist")
    return manifest


async def _snapshot(mq: trimq.Client, folder: Path, topics: Sequence[str], *, accounts: bool) -> Manifest:
    brokers = await describe(mq, topics)
    if missing := [topic for topic in topics if not any(topic in broker.topics for broker in brokers.values())]:
        raise NoRoute(f"no broker has a topic {', '.join(missing)}", advice="trimq topic list shows all")
    catalog = await read_saved(mq, brokers)
    logins = await read_accounts(mq, brokers.keys() - {LOGICAL_GROUP}) if accounts else None
    if logins is None:
        (folder / ACCOUNTS_FILE).unlink(missing_ok=True)  # of an interrupted run
    else:
        store_accounts(folder, logins)
    waiting = {name: Waiting(mq, name) for name in brokers}
    undecided = sum([await each.undecided() for each in waiting.values()])
    async with mq.pull() as reader:
        delayed = {
            name: await _save_delayed(each.read(reader, brokers[name].topics), folder, name)
            for name, each in waiting.items()
        }
    return Manifest(
        begun=datetime.now(UTC).isoformat(timespec="seconds"),
        only=sorted(topics),
        brokers=brokers,
        queues=await spans(mq, brokers),
        waiting=sum(each.unread for each in waiting.values()),
        undecided=undecided,
        delayed=delayed,
        catalog=catalog,
        accounts=None if logins is None else len(logins),
    )


async def _save_delayed(records: AsyncIterator[bytes], folder: Path, broker: str) -> int:
    path = delayed_file(folder, broker)
    path.parent.mkdir(exist_ok=True)
    written = count = 0
    held = bytearray()
    with path.open("wb") as file:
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
    """Returns the offsets that were saved, how many of them had no message, and how many of those by right."""
    compacted = manifest.brokers[span.broker].is_compacted(span.topic)
    if compacted:
        span = msgspec.structs.replace(span, end=max(span.end, (await reader.bounds(span.place))[1]))
    path = queue_file(folder, span)
    at, there = await anyio.to_thread.run_sync(resume, path, span.first)
    moved(there)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        while at < span.end:
            got = await reader.read_stored(span.place, at, max=min(READ_MAX, span.end - at), wait=0)
            if got.next_offset <= at:
                raise BadInput(
                    f"{span.place} gives nothing at {at}, though it goes on to {span.end}",
                    advice="trimq doctor looks for the reason; the same command goes on from here",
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
    """Write what belongs to the cut. In a thread."""
    count = 0
    for head in iter_records(records):
        if head.queue_offset >= end:
            records = records[: head.at]
            break
        count += 1
    write_chunk(file, Chunk(first, following, count, records))
    return count


def check(folder: Path, moved: Moved, topics: Sequence[str] = ()) -> Saved:
    """Compare the files of a finished backup, or of these topics, with what there should be. Raises `BadInput`."""
    manifest = load(folder)
    if manifest is None:
        raise BadRequest(f"there is no backup in {folder}", advice="name the folder that holds a backup.json")
    if not manifest.finished:
        raise BadRequest(f"the backup in {folder} was not finished", advice="the same trimq backup goes on with it")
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
                raise BadInput(f"{path}: after offset {at} comes {chunk.first}", advice="take the backup again")
            at = chunk.next
            found += chunk.messages
            moved(chunk.messages)
        if found != wanted:
            raise BadInput(f"{path} has {found} messages of {wanted}", advice="take the backup again")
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
