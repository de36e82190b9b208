"""Restoring a backup into a cluster that does not have its topics yet.

Topics, consumer groups and subscriptions are created first. Messages then go to the queues with the same ids, and every
group's offsets are restored. A restored queue starts at offset 0, so offsets and savepoints shift by the number of
messages that had expired at the source. Delayed messages and schedules come last, so that they do not interleave with
the others.

`QueueCopier` writes stored messages to one queue in order, and is also used by the mirror. A restore is the only writer
of that queue, so its end offset shows how much has been copied. An interrupted restore resumes from there, after
comparing every existing message with the backup.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import groupby
from pathlib import Path

import anyio
import anyio.to_thread
import msgspec

import trimq
from trimq.admin.replica_groups import is_trimq
from trimq.admin.waiting import Waiting
from trimq.admin.waiting import destination as due_in
from trimq.backup.archive import Manifest, load, load_accounts, queue_file, read_chunks
from trimq.backup.catalog import (
    ACCOUNTS,
    SavedCatalog,
    put_accounts,
    put_entries,
    put_marks,
    put_savepoint,
    put_schedules,
)
from trimq.backup.cluster import (
    BrokerLayout,
    QueueSpan,
    belongs_to,
    define,
    describe,
    replica_groups,
    restrict,
    set_offsets,
    set_progress,
    spans,
    warn_of_other_queues,
    warn_of_repeats,
)
from trimq.backup.delayed import LEAD_MS, Named, SavedDelays, postponed
from trimq.backup.destination import Destination, pair
from trimq.backup.identity import unique_id
from trimq.backup.running import require_stopped, wait_until_unread, warn_if_read
from trimq.backup.save import check
from trimq.client.options import ProducerOptions
from trimq.client.producer import Producer, open_producer
from trimq.client.timing import map_concurrently
from trimq.env import Clock
from trimq.errors import BadRequest, BrokerError, Denied, NotStored, RecordError, SendUnknown, TrimqError
from trimq.message.compression import decompress
from trimq.message.imports import COPY_GROUP, properties_for
from trimq.message.names import DLQ_PREFIX, LOGICAL_GROUP, is_derived, is_retry, retry_topic
from trimq.message.properties import DELAYS, FIRST_STORED, MAX_BYTES, annotated, get
from trimq.message.record import Record, unpack_record, unpack_records
from trimq.remoting.system import SystemClock
from trimq.wire.body.holds import QueueProgress
from trimq.wire.reasons import Reason

__all__ = [
    "CopyProducers",
    "QueueCopier",
    "Restored",
    "body_of",
    "ids_from",
    "is_scheduled",
    "open_copy_producers",
    "pair",
    "restore",
    "unique_id",
]

log = logging.getLogger(__name__)

OPTIONS = ProducerOptions(COPY_GROUP, max_in_flight=8192)
READ_MAX = 4096
PATIENCE_S = 600.0
"""The timeout for the destination to accept a batch."""
_FIRST_STORED = FIRST_STORED.encode()
_STAMPS_BYTES = 512
"""Space for the properties that the destination adds."""


def is_scheduled(record: Record) -> bool:
    """Return whether a cron schedule sent this message."""
    return get(record.properties, b"SCHEDULED_FOR") is not None


def body_of(record: Record) -> bytes:
    """Return a record's decompressed body, as consumers receive it."""
    try:
        return decompress(record.body, record.sys_flag)
    except RecordError as error:  # consumers get the same bytes
        log.warning("cannot decompress the body of message %r, using it as stored: %s", unique_id(record), error)
        return bytes(record.body)


def _text(properties: bytes, id: str) -> str:
    """Decode properties for a request. Invalid UTF-8 becomes U+FFFD, or `?` if that would be too long."""
    with suppress(UnicodeDecodeError):
        return properties.decode()
    log.warning("message %r has invalid UTF-8 in its properties, which is replaced in the copy", id)
    text = properties.decode("utf-8", "replace")
    if len(text.encode()) <= MAX_BYTES - _STAMPS_BYTES:
        return text
    items = text.split("\x02")
    return "\x02".join(item if item.startswith("UNIQ_KEY\x01") else item.replace("\ufffd", "?") for item in items)


@dataclass(frozen=True, slots=True)
class CopyProducers:
    """The producers that send copies. Brokers accept no batches for retry topics, and a batch has no attempts."""

    batching: Producer
    single: Producer
    clock: Clock

    def copier(self, queue: trimq.Queue, *, compacted: bool = False) -> QueueCopier:
        producer = self.single if is_derived(queue.topic) else self.batching
        return QueueCopier(producer, queue, compacted=compacted, clock=self.clock)


@asynccontextmanager
async def open_copy_producers(mq: trimq.Client) -> AsyncIterator[CopyProducers]:
    async with (
        open_producer(mq.instance, OPTIONS) as batching,
        open_producer(mq.instance, replace(OPTIONS, auto_batch=False)) as single,
    ):
        yield CopyProducers(batching, single, mq.instance.clock)


class QueueCopier:
    """A writer of stored messages to one destination queue."""

    def __init__(
        self, producer: trimq.Producer, queue: trimq.Queue, *, compacted: bool = False, clock: Clock | None = None
    ) -> None:
        self._clock = clock or SystemClock()
        self._started_ms = self._clock.wall_ms()
        self._producer = producer
        self.compacted = compacted
        self.queue = queue

    async def send(self, records: Sequence[Record], *, delayed: bool = False) -> list[trimq.Receipt | TrimqError]:
        """Like `put`, but return the outcome of each record."""
        messages = []
        for record in records:
            properties = properties_for(record.properties, self.queue.topic)
            message = trimq.Message(
                topic=self.queue.topic, body=body_of(record), flag=record.flag, id=unique_id(record)
            )
            if not get(properties, b"UNIQ_KEY"):  # persist the offset id, because a resumed copy finds messages by id
                properties = annotated(properties, {b"UNIQ_KEY": message.id.encode()})
            if delayed:
                message, properties = postponed(message, properties, record, self._started_ms, self._clock.wall_ms())
            elif self.compacted:  # a table uses store times to choose between a key's values in several queues
                first = get(record.properties, _FIRST_STORED) or b"%d" % record.store_ms
                properties = annotated(properties, {_FIRST_STORED: first})
            messages.append((message, _text(properties, message.id), self.queue))
        used = [record.reconsume_times for record in records] if is_derived(self.queue.topic) else []
        with anyio.move_on_after(PATIENCE_S):
            return await self._producer.send_stored(messages, keep=(*DELAYS, _FIRST_STORED), used_attempts=used)
        return [SendUnknown("timed out waiting for a response")] * len(records)

    async def put(self, records: Sequence[Record], *, delayed: bool = False) -> list[int]:
        """Store records and return their offsets. With `delayed`, they are stored as pending delayed messages.

        Raises `BadRequest` for the first record that is rejected, and `SendUnknown` on a timeout.
        """
        sent = await self.send(records, delayed=delayed)
        for number, (receipt, record) in enumerate(zip(sent, records, strict=True)):
            if isinstance(receipt, TrimqError):
                if not record.body and "NullPointerException" in receipt.message:
                    raise BadRequest(
                        f"{self.queue} rejected message {unique_id(record)}: Apache RocketMQ accepts no empty body",
                        advice="choose the other topics with -t",
                    ) from receipt
                if all(isinstance(each, NotStored | SendUnknown) for each in sent[number:]):  # the copy has no gap
                    raise SendUnknown(
                        f"{self.queue} is not accepting messages: {receipt.message}",
                        id=unique_id(record),
                        advice="run the command again to resume when the cluster is healthy",
                    ) from receipt
                has_gap = any(isinstance(each, trimq.Receipt | SendUnknown) for each in sent[number:])
                raise BadRequest(
                    f"{self.queue} rejected message {unique_id(record)}: {receipt.message}",
                    advice="fix the cause, and delete the topic at the destination before you retry"
                    if has_gap
                    else "fix the cause, and run the command again to resume",
                ) from receipt
        return [receipt.offset for receipt in sent if isinstance(receipt, trimq.Receipt)]


async def ids_from(
    there: trimq.PullConsumer, target: trimq.Queue, at: int, wanted: Callable[[Record], bool] = lambda _: True
) -> dict[str, list[int]]:
    """Return the offsets of the destination's `wanted` messages by unique id, starting at offset `at`."""
    found: dict[str, list[int]] = {}
    _, end = await there.bounds(target)
    while at < end:
        got = await there.read_stored(target, at, max=READ_MAX, wait=0, inspect=True, known_end=end)
        for record in unpack_records(got.body, check_body=False):
            if wanted(record):
                found.setdefault(unique_id(record), []).append(record.queue_offset)
        if got.next_offset <= at:
            break
        at = got.next_offset
    return found


QUEUES_AT_ONCE = 8
Moved = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    topics: int
    groups: int
    messages: int
    before: int
    """How many of `messages` an interrupted run had already restored."""
    offsets: int
    """The number of consumer offsets restored."""
    delayed: int
    """The number of delayed messages restored, in addition to `messages`."""
    waiting: int
    """The number of delayed messages that are not in the backup."""
    undecided: int
    """The number of open transactions, which are not in the backup either."""
    ahead: list[str]
    """Consumer groups that kept offsets higher than those of the backup."""
    schedules: int
    cuts: int
    """The number of savepoints. The name is a key in the JSON output."""
    accounts: int
    deleted_accounts: list[str]
    """Accounts in the backup that were not restored because the cluster has deleted them since."""
    left_out: list[str]
    """The kinds of metadata (accounts, subscriptions, schedules, savepoints) that were not restored."""


async def restore(
    mq: trimq.Client,
    folder: Path,
    topics: Sequence[str],
    brokers: Mapping[str, str],
    begin: Callable[[int], Moved],
    *,
    rewind: bool = False,
    accounts: bool = False,
) -> Restored:
    """Restore these topics of a backup, or all of them. Repeating the call resumes an interrupted restore.

    A consumer group that is ahead of the backup keeps its offsets, unless `rewind` is set. With `accounts`, `mq` logs
    in as one of the restored admins if the cluster had no accounts.
    """
    await anyio.to_thread.run_sync(check, folder, lambda _: None, topics)
    manifest = load(folder)
    assert manifest is not None
    wanted = _chosen(manifest, topics)
    if accounts and manifest.accounts is None:
        raise BadRequest(
            f"the backup in {folder} has no accounts", advice="use trimq backup --accounts to include them"
        )
    logins = load_accounts(folder, manifest) if accounts else []
    left_out = manifest.left_out | (set() if accounts else {ACCOUNTS})
    names = {topic for broker in wanted.values() for topic in broker.topics}
    groups = {group for broker in wanted.values() for group in broker.groups}
    catalog = (manifest.catalog or SavedCatalog()).restricted(names, groups)
    savepoints = {savepoint.name: savepoint.offsets for savepoint in catalog.cuts}
    marks = {each.place: each.offsets for each in catalog.redriven}
    destination = Destination(mq, brokers)
    await destination.plan(wanted)
    pairs = destination.pairs
    if rewind:
        await require_stopped(mq, wanted, pairs)
    queues = [span for span in manifest.queues if span.broker in wanted and belongs_to(span.topic, topics)]
    queues.sort(key=_stage)
    expired = sum(manifest.expired.get(str(span.place), 0) for span in queues)
    await wait_until_unread(mq, manifest, queues, destination)
    delays = SavedDelays(folder, wanted, destination)
    delayed = delays.count()
    await _prepare(mq, destination, partial(_refuse_unrelated, mq, folder, destination, queues, delayed))
    routes = mq.instance.routes  # the comparison has cached those of topics that were not writable then
    await map_concurrently(routes.refresh, sorted(filter(routes.known, names)), most=QUEUES_AT_ONCE)
    await put_entries(mq, [*catalog.entries, *destination.subscriptions], destination.layouts, left_out)
    moved = begin(sum(span.count for span in queues) - expired + delayed.total())
    async with mq.pull() as reader, open_copy_producers(mq) as producers:
        waits = await _waiting_there(mq, reader, destination.layouts) if delayed else {}
        work = partial(
            _restore_queue, reader, producers, folder, moved, wanted, destination, savepoints, marks, delayed
        )
        done: list[_Queue] = []
        for _, stage in groupby(queues, _stage):
            done += await map_concurrently(work, list(stage), most=QUEUES_AT_ONCE)
        offsets = {place: offset for each in done for place, offset in each.offsets.items()}
        await warn_if_read(mq, offsets, {each.queue: each.before for each in done})
        ahead = await set_offsets(mq, offsets, lambda *_: rewind)
        progress = {place: found for each in done for place, found in each.progress.items() if place not in ahead}
        warn_of_repeats(await set_progress(mq, offsets, progress))
        for span, each in zip(queues, done, strict=True):
            await put_marks(mq, each.queue, marks.get(span.place, ()), each.moved_to.__getitem__)
        there = Counter(waits) | Counter(key for each in done for key in each.delivered)
        if waits and delayed - there:  # overdue timers must not overtake those that the interrupted run has postponed
            await anyio.sleep(2 * LEAD_MS / 1000)
        await _restore_delayed(producers, delays, there, moved)
    savepoint_count = 0
    for savepoint in catalog.cuts:
        ends = {each.queue: each.savepoint_ends.get(savepoint.name, 0) for each in done}
        savepoint_count += await put_savepoint(mq, savepoint, ends, names, left_out)
    schedules = await put_schedules(mq, catalog.schedules, pairs, left_out)  # last, since they write to the queues
    for name, broker in destination.layouts.items():
        await restrict(mq, name, broker)
    await replica_groups(mq)
    deleted = await put_accounts(mq, logins)
    return Restored(
        topics=len(names),
        groups=len(groups),
        messages=sum(each.messages for each in done),
        before=sum(each.before for each in done),
        offsets=len(offsets) - len(ahead),
        delayed=delayed.total(),
        waiting=manifest.waiting,
        undecided=manifest.undecided,
        ahead=sorted({group for group, _ in ahead}),
        schedules=schedules,
        cuts=savepoint_count,
        accounts=len(logins) - len(deleted),
        deleted_accounts=deleted,
        left_out=sorted(left_out),
    )


def _stage(span: QueueSpan) -> int:
    """Return when a queue is copied: before those whose failed messages a running consumer would add to it."""
    if span.topic.startswith(DLQ_PREFIX):
        return 0
    return 1 if is_retry(span.topic) else 2


async def _prepare(
    mq: trimq.Client, destination: Destination, compare: Callable[[], Awaitable[Mapping[str, BrokerLayout]]]
) -> None:
    """Create or open the topics, unless `compare` refuses them.

    RocketMQ's and older brokers do not serve a closed topic. It is compared once it is open, and closed if that fails.
    """
    closed = await compare()
    await warn_of_other_queues(mq, destination.layouts)
    try:
        for name, broker in destination.layouts.items():
            await define(mq, name, broker)
        if closed:
            await compare()
    except TrimqError:
        for name, broker in closed.items():
            try:
                await restrict(mq, name, broker)
            except TrimqError as error:
                log.warning("cannot close the topics of %s again, check their permissions: %s", name, error)
        raise


async def _refuse_unrelated(
    mq: trimq.Client, folder: Path, destination: Destination, queues: Sequence[QueueSpan], delayed: Container[Named]
) -> Mapping[str, BrokerLayout]:
    """Raise `BadRequest` if a queue has other messages than an earlier run's. This changes nothing.

    If a broker does not serve a closed queue, return the topics' settings. Otherwise the result is empty.
    """
    saved = {destination.queue(span.place): span for span in queues}
    if not saved:
        return {}
    brokers = await describe(mq, {queue.topic for queue in saved})
    used = [there for there in await spans(mq, brokers) if there.end and there.place in saved]
    async with mq.pull() as reader:

        async def compare(there: QueueSpan) -> None:
            span, count = saved[there.place], 0
            async with aclosing(_compared(reader, folder, span, there.place, (there.first, there.end))) as batches:
                async for records, known in batches:
                    if known < len(records):
                        return
                    count += known
            await _delivered(reader, there.place, count, delayed)

        async def verify(there: QueueSpan) -> bool:
            try:
                await compare(there)
            except (Denied, BrokerError) as error:
                if brokers[there.broker].is_readable(there) or not await _cannot_inspect(mq, there.broker, error):
                    raise
                return False
            return True

        return {} if all(await map_concurrently(verify, used, most=QUEUES_AT_ONCE)) else brokers


async def _cannot_inspect(mq: trimq.Client, broker: str, error: Denied | BrokerError) -> bool:
    """Return whether a read failed only because the queue is closed to consumers."""
    if error.reason in (Reason.NOT_READABLE, Reason.NO_SUCH_QUEUE):
        return True
    return broker != LOGICAL_GROUP and not await is_trimq(mq.admin.session, broker)


async def _restore_delayed(producers: CopyProducers, delays: SavedDelays, there: Counter[Named], moved: Moved) -> None:
    """Send the delayed messages, except those that are `there` already."""
    copier = cache(producers.copier)
    with closing(delays.batches()) as batches:
        for queue, records in batches:
            new = []
            for record in records:
                there[queue, unique_id(record)] -= 1
                if there[queue, unique_id(record)] < 0:
                    new.append(record)
            await copier(queue).put(new, delayed=True)
            moved(len(records))


async def _waiting_there(
    mq: trimq.Client, reader: trimq.PullConsumer, brokers: Mapping[str, BrokerLayout]
) -> Counter[Named]:
    """Count the delayed messages that an interrupted run restored and that are still pending.

    Call this before reading the queues, so that a message that becomes due in between is found there.
    """
    found: Counter[Named] = Counter()
    for name, broker in brokers.items():
        async for raw in Waiting(mq, name).read(reader, broker.topics):
            record = unpack_record(raw)
            found[due_in(record, name), unique_id(record)] += 1
    return found


def _chosen(manifest: Manifest, topics: Sequence[str]) -> dict[str, BrokerLayout]:
    """Return the brokers' layouts, restricted to these topics and the groups that read them."""
    if not topics:
        return manifest.brokers
    found = {}
    for name, broker in manifest.brokers.items():
        offsets = {
            group: own
            for group, read in broker.offsets.items()
            if (own := {topic: queues for topic, queues in read.items() if belongs_to(topic, topics)})
        }
        configs = {topic: config for topic, config in broker.topics.items() if belongs_to(topic, topics)}
        groups = {
            group: config
            for group, config in broker.groups.items()
            if group in offsets or retry_topic(group) in configs
        }
        if configs:
            found[name] = msgspec.structs.replace(broker, topics=configs, groups=groups, offsets=offsets)
    missing = [topic for topic in topics if not any(topic in broker.topics for broker in found.values())]
    if missing:
        raise BadRequest(f"topic {', '.join(missing)} is not in the backup", advice="its backup.json lists the topics")
    return found


@dataclass(frozen=True, slots=True)
class _Queue:
    queue: trimq.Queue
    messages: int
    before: int
    offsets: Mapping[tuple[str, trimq.Queue], int]
    progress: Mapping[tuple[str, trimq.Queue], QueueProgress]
    savepoint_ends: Mapping[str, int]
    moved_to: Mapping[int, int]
    """Source → destination offset, for the offsets that the backup refers to."""
    delivered: Sequence[Named]
    """Delayed messages from an interrupted run that have since been delivered."""


async def _restore_queue(
    reader: trimq.PullConsumer,
    producers: CopyProducers,
    folder: Path,
    moved: Moved,
    brokers: Mapping[str, BrokerLayout],
    destination: Destination,
    savepoints: Mapping[str, Mapping[trimq.Queue, int]],
    marks: Mapping[trimq.Queue, Sequence[int]],
    delayed: Container[Named],
    span: QueueSpan,
) -> _Queue:
    target = destination.queue(span.place)
    committed = {
        group: read[span.topic][span.queue]
        for group, read in brokers[span.broker].offsets.items()
        if span.queue in read.get(span.topic, {})
    }
    savepoint_ends = {name: ends[span.place] for name, ends in savepoints.items() if span.place in ends}
    marked = [offset + step for offset in marks.get(span.place, ()) for step in (0, 1)]
    saved = {
        group: found for group in committed if (found := brokers[span.broker].progress_of(group, span.place)).pairs
    }
    marked += [offset for found in saved.values() for offset in found.bounds]
    moved_to = dict.fromkeys([*committed.values(), *savepoint_ends.values(), *marked], 0)
    unplaced = sorted(moved_to, reverse=True)
    oldest, before = await reader.bounds(target)
    copy = producers.copier(target, compacted=brokers[span.broker].is_compacted(span.topic))
    count = 0
    async with aclosing(_compared(reader, folder, span, target, (oldest, before))) as batches:
        async for records, there in batches:
            while unplaced and records and unplaced[-1] <= records[-1].queue_offset:
                offset = unplaced.pop()
                moved_to[offset] = count + bisect_left(records, offset, key=lambda record: record.queue_offset)
            if there < len(records):
                places = await copy.put(records[there:])
                if places != list(range(count + there, count + len(records))):
                    raise _unrelated_messages(target)
            count += len(records)
            moved(len(records))
    moved_to |= dict.fromkeys(unplaced, count)
    delivered = await _delivered(reader, target, count, delayed) if before > count else []
    offsets = {(group, target): moved_to[offset] for group, offset in committed.items()}
    ends = {name: moved_to[offset] for name, offset in savepoint_ends.items()}
    progress = {(group, target): found.translated(moved_to.__getitem__) for group, found in saved.items()}
    return _Queue(target, count, min(before, count), offsets, progress, ends, moved_to, delivered)


async def _compared(
    reader: trimq.PullConsumer, folder: Path, span: QueueSpan, target: trimq.Queue, bounds: tuple[int, int]
) -> AsyncGenerator[tuple[Sequence[Record], int], None]:
    """Yield each batch of a saved queue, and how many of its records the target has within `bounds`."""
    oldest, end = bounds
    if 0 < min(end, span.count) <= oldest:
        raise _unverifiable(target)
    count = 0
    with closing(read_chunks(queue_file(folder, span))) as chunks:
        while (chunk := await anyio.to_thread.run_sync(next, chunks, None)) is not None:
            records = await anyio.to_thread.run_sync(unpack_records, chunk.records)
            there = min(max(0, end - count), len(records))
            deleted = max(0, oldest - count)
            await _compare(reader, target, count + deleted, records[deleted:there])
            yield records, there
            count += len(records)


async def _delivered(
    reader: trimq.PullConsumer, target: trimq.Queue, first: int, delayed: Container[Named]
) -> list[Named]:
    """Return the restored delayed messages that a queue has from offset `first` on.

    Raises `BadRequest` if it has others there, unless they are retries or dead letters, which a consumer may add.
    """
    beyond = await ids_from(reader, target, first, lambda record: not is_scheduled(record))
    if not is_derived(target.topic) and any((target, each) not in delayed for each in beyond):
        raise _unrelated_messages(target)
    return [(target, each) for each in beyond if (target, each) in delayed for _ in beyond[each]]


async def _compare(reader: trimq.PullConsumer, target: trimq.Queue, first: int, records: Sequence[Record]) -> None:
    """Verify that the queue has these records from offset `first` on, because an interrupted run restored them.

    An offset may have no message, if that was compacted away or is past its time to live.
    """
    at, end = first, first + len(records)
    while at < end:
        got = await reader.read_stored(target, at, max=min(READ_MAX, end - at), wait=0, inspect=True)
        if got.next_offset <= at:
            raise _unrelated_messages(target)
        for found in unpack_records(got.body):
            if found.queue_offset < end and not _is_copy(found, records[found.queue_offset - first]):
                raise _unrelated_messages(target)
        at = got.next_offset


def _is_copy(found: Record, original: Record) -> bool:
    return unique_id(found) == unique_id(original) and body_of(found) == body_of(original)


def _unverifiable(target: trimq.Queue) -> BadRequest:
    return BadRequest(
        f"{target} has deleted the messages that would show whether it holds this backup",
        advice="to restore the backup again, delete the topic first",
    )


def _unrelated_messages(target: trimq.Queue) -> BadRequest:
    stop = "stop its group's consumers and " if is_derived(target.topic) else ""
    return BadRequest(
        f"{target} has messages that are not from this backup",
        advice=f"restore into a cluster without this topic, or {stop}delete the topic first",
    )
