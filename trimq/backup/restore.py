"""Files into a cluster that does not have these topics yet.

Topics and consumer groups are made first, messages go to queues of the same numbers, and at last every group is put
where it stood. A queue's messages begin at offset 0 there, so offsets move by what had expired at the source. Delayed
messages follow after all that, since they may come due and must not get between the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio.to_thread

import trimq
from trimq.backup.archive import Manifest, delayed_file, load, queue_file, read_chunks
from trimq.backup.cluster import Broker, Span, belongs_to, define, restrict, set_offsets
from trimq.backup.copying import OPTIONS, Copy, contents, ids_from, unique_id
from trimq.backup.save import check
from trimq.backup.waiting import Waiting, destination
from trimq.client.producer import Producer, open_producer
from trimq.client.timing import side_by_side
from trimq.errors import BadRequest
from trimq.message.record import Record, unpack_record, unpack_records

__all__ = ["Restored", "pair", "restore"]

QUEUES_AT_ONCE = 8
Moved = Callable[[int], None]
Named = tuple[trimq.Queue, str]
"""A delayed message: the queue that it is for, and its unique id."""


@dataclass(frozen=True, slots=True)
class Restored:
    """What came into the cluster."""

    topics: int
    groups: int
    messages: int
    before: int
    """Of these, messages that an interrupted run had brought."""
    offsets: int
    """Places in queues that consumer groups were given."""
    delayed: int
    """Messages that wait for their time, beside `messages`."""
    waiting: int
    """Those that the backup does not have."""
    undecided: int
    """Open transactions, which it does not have either."""


def pair(source: Sequence[str], there: Sequence[str], chosen: Mapping[str, str]) -> dict[str, str]:
    """Which broker takes over from which: as `chosen`, else the one of the same name, else in the order of names.

    Raises `BadRequest` where that leaves one over.
    """
    pairs = {name: chosen.get(name, name) for name in source}
    if not chosen and not set(source) & set(there):
        pairs = dict(zip(sorted(source), sorted(there), strict=False))
    missing = sorted(name for name in source if pairs.get(name) not in there)
    if missing or len(set(pairs.values())) < len(source):
        raise BadRequest(
            f"no broker takes over from {', '.join(missing or source)}: there are {', '.join(sorted(there)) or 'none'}",
            advice="say which does, one for each: --broker OLD=NEW",
        )
    return pairs


async def restore(
    mq: trimq.Client,
    folder: Path,
    topics: Sequence[str],
    brokers: Mapping[str, str],
    begin: Callable[[int], Moved],
) -> Restored:
    """Bring these topics of a backup, or all, into a cluster. The same call goes on with an interrupted one."""
    await anyio.to_thread.run_sync(check, folder, lambda _: None, topics)
    manifest = load(folder)
    assert manifest is not None
    wanted = _chosen(manifest, topics)
    pairs = pair(sorted(wanted), [group.name for group in (await mq.admin.cluster()).groups], brokers)
    queues = [span for span in manifest.queues if span.broker in wanted and belongs_to(span.topic, topics)]
    expired = sum(manifest.expired.get(str(span.place), 0) for span in queues)
    for name, broker in wanted.items():
        await define(mq, pairs[name], broker)
    delayed = Counter((queue, unique_id(each)) for queue, some in _delayed(folder, wanted, pairs) for each in some)
    moved = begin(sum(span.count for span in queues) - expired + delayed.total())
    async with mq.pull() as reader, open_producer(mq.instance, OPTIONS) as producer:
        waits = (
            await _waiting_there(mq, reader, {pairs[name]: each for name, each in wanted.items()}) if delayed else {}
        )
        work = partial(_restore_queue, reader, producer, folder, moved, wanted, pairs, delayed)
        done = await side_by_side(work, queues, most=QUEUES_AT_ONCE)
        offsets = {place: offset for each in done for place, offset in each.offsets.items()}
        await set_offsets(mq, offsets)
        there = Counter(waits) | Counter(key for each in done for key in each.delivered)
        for queue, records in _delayed(folder, wanted, pairs):
            new = []
            for record in records:
                there[queue, unique_id(record)] -= 1
                if there[queue, unique_id(record)] < 0:
                    new.append(record)
            await Copy(producer, queue).put(new, delayed=True)
            moved(len(records))
    for name, broker in wanted.items():
        await restrict(mq, pairs[name], broker)
    return Restored(
        topics=len({topic for broker in wanted.values() for topic in broker.topics}),
        groups=len({group for broker in wanted.values() for group in broker.groups}),
        messages=sum(each.messages for each in done),
        before=sum(each.before for each in done),
        offsets=len(offsets),
        delayed=delayed.total(),
        waiting=manifest.waiting,
        undecided=manifest.undecided,
    )


def _delayed(
    folder: Path, brokers: Mapping[str, Broker], pairs: Mapping[str, str]
) -> Iterator[tuple[trimq.Queue, list[Record]]]:
    """The delayed messages of these brokers' topics, some at a time, with the queue that they are for."""
    for name, broker in brokers.items():
        for chunk in read_chunks(delayed_file(folder, name)):
            found: dict[trimq.Queue, list[Record]] = {}
            for record in unpack_records(chunk.records):
                if (queue := destination(record, pairs[name])).topic in broker.topics:
                    found.setdefault(queue, []).append(record)
            yield from found.items()


async def _waiting_there(mq: trimq.Client, reader: trimq.PullConsumer, brokers: Mapping[str, Broker]) -> Counter[Named]:
    """What an interrupted run brought and still waits. Ask before the queues, which have what comes due meanwhile."""
    found: Counter[Named] = Counter()
    for name, broker in brokers.items():
        async for raw in Waiting(mq, name).read(reader, broker.topics):
            record = unpack_record(raw)
            found[destination(record, name), unique_id(record)] += 1
    return found


def _chosen(manifest: Manifest, topics: Sequence[str]) -> dict[str, Broker]:
    """The brokers with these topics, and the groups that read them."""
    if not topics:
        return manifest.brokers
    found = {}
    for name, broker in manifest.brokers.items():
        offsets = {
            group: own
            for group, read in broker.offsets.items()
            if (own := {topic: queues for topic, queues in read.items() if topic in topics})
        }
        configs = {topic: config for topic, config in broker.topics.items() if topic in topics}
        groups = {group: config for group, config in broker.groups.items() if group in offsets}
        if configs:
            found[name] = Broker(cluster=broker.cluster, topics=configs, groups=groups, offsets=offsets)
    missing = [topic for topic in topics if not any(topic in broker.topics for broker in found.values())]
    if missing:
        raise BadRequest(f"the backup has no topic {', '.join(missing)}", advice="its backup.json lists all")
    return found


@dataclass(frozen=True, slots=True)
class _Queue:
    messages: int
    before: int
    offsets: Mapping[tuple[str, trimq.Queue], int]
    delivered: Sequence[Named]
    """Delayed messages of an interrupted run that have come due."""


async def _restore_queue(
    reader: trimq.PullConsumer,
    producer: Producer,
    folder: Path,
    moved: Moved,
    brokers: Mapping[str, Broker],
    pairs: Mapping[str, str],
    delayed: Container[Named],
    span: Span,
) -> _Queue:
    target = trimq.Queue(span.topic, pairs[span.broker], span.queue)
    stands = {
        group: read[span.topic][span.queue]
        for group, read in brokers[span.broker].offsets.items()
        if span.queue in read.get(span.topic, {})
    }
    offsets = {(group, target): 0 for group in stands}
    _, before = await reader.bounds(target)
    copy = Copy(producer, target)
    count = 0
    chunks = read_chunks(queue_file(folder, span))
    while (chunk := await anyio.to_thread.run_sync(next, chunks, None)) is not None:
        records = await anyio.to_thread.run_sync(unpack_records, chunk.records)
        for group, offset in stands.items():
            if offset > chunk.first:
                passed = sum(record.queue_offset < offset for record in records)
                offsets[group, target] += passed
        there = min(max(0, before - count), len(records))
        if there > 0:
            await _compare(reader, target, count + there - 1, records[there - 1])
        if there < len(records):
            places = await copy.put(records[there:])
            if places != list(range(count + there, count + len(records))):
                raise _foreign(target)
        count += len(records)
        moved(len(records))
    beyond = await ids_from(reader, target, count) if before > count else {}
    if any((target, each) not in delayed for each in beyond):
        raise _foreign(target)
    return _Queue(count, min(before, count), offsets, [(target, each) for each in beyond for _ in beyond[each]])


async def _compare(reader: trimq.PullConsumer, target: trimq.Queue, offset: int, record: Record) -> None:
    """A message that is there has to be the one of the backup: then an interrupted run brought them."""
    got = await reader.read_stored(target, offset, max=1, wait=0)
    there = unpack_records(got.body)
    if not there or unique_id(there[0]) != unique_id(record) or contents(there[0])[0] != contents(record)[0]:
        raise _foreign(target)


def _foreign(target: trimq.Queue) -> BadRequest:
    return BadRequest(
        f"{target} has messages that are not from this backup",
        advice="restore into a cluster without this topic, or delete it there first",
    )
