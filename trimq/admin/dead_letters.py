"""Reading and redriving dead letters.

A message that a consumer group failed to process is stored in `%DLQ%group`. *Redriving* sends a copy with the same id
either to the group's retry topic, where only this group receives it, as a first attempt, or to the original topic,
where every group does. The dead letter itself is kept until retention deletes it.

Progress is recorded as consumer offsets of the group `TRIMQ_REDRIVE_<group>`, and as marks for letters that were
selected individually. So "all" means all that were not redriven before, and an interrupted run resumes where it
stopped. Letters are sent in batches of growing size, and a resumed run may resend part of the last batch.

    async with mq.admin.dead_letters("billing") as letters:
        async for letter in letters.read():
            print(letter.id, letter.topic, letter.attempts)
        async for done in letters.redrive():
            print(done.letter.id, done.ok)
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Literal

from msgspec import to_builtins

from trimq.admin.base import AdminBase
from trimq.admin.consumers import GroupAdmin, put_group
from trimq.admin.messages import FOREVER_MS, MessagePage, carry_gaps, read_page, require_continued
from trimq.admin.redriven import redrive_marks, redrive_progress
from trimq.admin.retry_queues import RetryQueues
from trimq.admin.session import Session, has_gaps, in_parallel, optional
from trimq.admin.topic_requests import queue_offsets, topic_table
from trimq.admin.topics import QueueRange, queue_ranges, report_unreadable, unreadable_queues
from trimq.client.connection import Instance, unacknowledged
from trimq.client.encoding import key_tuple, prepare_stored
from trimq.client.model import Message, Queue, Receipt, Received, from_ms, to_ms
from trimq.client.options import ProducerOptions, PullOptions
from trimq.client.producer import Producer, open_producer
from trimq.client.pull_consumer import PullConsumer, open_pull_consumer
from trimq.client.requests import BrokerApi
from trimq.client.retries import get_policy
from trimq.errors import BadRequest, BrokerError, Denied, NoRoute, SendUnknown, TrimqError
from trimq.logs import library_log
from trimq.message.imports import REDRIVE_MARKS_MAX, REDRIVE_MARKS_SPARE, redrive_group
from trimq.message.names import DLQ_PREFIX, QUARANTINE_GROUP, check_group, dlq_topic
from trimq.message.properties import (
    BROKER_OWNED,
    DLQ_ERROR_TYPE,
    DLQ_REASON,
    EXPIRES,
    FIRST_FAILURE,
    RETRIED_DLQ,
    priority_of,
)
from trimq.message.record import unpack_records
from trimq.message.redrives import ClosedLetters
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.offset import OffsetResponse, QueryOffsetHeader, SearchOffsetHeader
from trimq.wire.headers.pull import QueryMessageHeader

__all__ = [
    "Buried",
    "DeadLetterAdmin",
    "DeadLetterMessage",
    "DeadLetterPage",
    "DeadLetterQueue",
    "DeadLetters",
    "Edit",
    "Reason",
    "Reasons",
    "Redriven",
    "dead_letter_of",
    "open_since",
    "require_group",
]

log = library_log(__name__)

PAGE = 64
AT_ONCE_MAX = 256
"""The maximum number of letters in flight."""
AT_ONCE_WITH_ACCOUNT = 16
"""An account may have a quota. Each send over it pauses the connection, so more would time out."""
AT_ONCE_BYTES = 4 << 20
DAY_MS = 86_400_000
VARIANTS_MAX = 3
"""If more reasons than this differ only in numbers or ids, they are merged into one."""
_VARIABLE = re.compile(r"\b[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){2,}\b|[0-9]+")


@dataclass(frozen=True, slots=True)
class Buried:
    """A message in a consumer group's dead-letter topic."""

    id: str
    topic: str
    """The topic that the message was originally sent to."""
    queue: Queue
    """The dead-letter queue that stores it."""
    offset: int
    body: bytes
    tag: str | None
    keys: tuple[str, ...]
    attempts: int
    """The number of delivery attempts."""
    buried_at: datetime
    """The field that backs `dead_lettered_at`, which is the preferred name."""
    born_at: datetime
    flag: int
    properties: Mapping[str, str]
    """All stored properties, including RocketMQ's system properties."""
    redriven: bool
    """Whether it has been redriven."""
    reason: str = ""
    """The text of `DeadLetter` or of the handler's last exception, or else the reason given by the broker."""
    error_type: str = ""
    """The class name of that exception."""
    first_failed_at: datetime | None = None
    """None if earlier attempts were retried in place, by an ordered or broadcast consumer."""

    @property
    def dead_lettered_at(self) -> datetime:
        """The time at which the message was stored in the dead-letter topic."""
        return self.buried_at

    def has_reason(self, error_type: str, reason: str) -> bool:
        """Return whether this dead letter is counted under the `Reason` with these fields."""
        return error_type == self.error_type and reason in (self.reason, _pattern(self.reason))

    def mentions(self, text: str) -> bool:
        """Return whether its error type or reason contains this text, in which `#` may stand for numbers and ids."""
        return any(text in f"{self.error_type}: {reason}" for reason in (self.reason, _pattern(self.reason)))

    def edited(
        self,
        *,
        body: bytes | None = None,
        tag: str | None = None,
        keys: Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
    ) -> Buried:
        """Return a copy for `redrive(edit=...)`. `properties` are added; an empty property or tag is removed.

        For example:

            async with mq.admin.dead_letters("billing") as letters:
                async for result in letters.redrive(edit=lambda letter: letter.edited(tag="corrected")):
                    print(result.ok)
        """
        merged = {**self.properties, **(properties or {})}
        return replace(
            self,
            body=self.body if body is None else body,
            tag=self.tag if tag is None else tag,
            keys=key_tuple(keys) or self.keys,
            properties={name: value for name, value in merged.items() if value},
        )


DeadLetterMessage = Buried
"""The preferred name. The class itself keeps the name under which it was released."""

Edit = Callable[[DeadLetterMessage], DeadLetterMessage]
"""A function that edits a dead letter before it is redriven.

The body, tag, keys and properties of its result are used. A message with a changed body gets a new id.
"""


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of redriving one dead letter."""

    letter: DeadLetterMessage
    receipt: Receipt | None
    error: TrimqError | None

    @property
    def ok(self) -> bool:
        return self.error is None


@dataclass(frozen=True, slots=True)
class DeadLetterQueue:
    """The dead-letter counts of one consumer group."""

    group: str
    total: int
    open: int
    """The number that have not been redriven."""
    last_ms: int
    """The store time of the newest dead letter."""
    last_day: int
    """The number stored in the last 24 hours."""


@dataclass(frozen=True, slots=True)
class Reason:
    """The dead letters of one consumer group that have the same cause."""

    error_type: str
    reason: str
    """Numbers and ids are replaced with # if they vary."""
    total: int
    open: int
    first_ms: int
    last_ms: int
    example_id: str
    """The id of the newest dead letter."""


@dataclass(frozen=True, slots=True)
class Reasons:
    """Dead letters grouped by cause, in descending order of `Reason.open`."""

    reasons: Sequence[Reason]
    complete: bool
    """False if older dead letters exist that were not counted."""


@dataclass(frozen=True, slots=True)
class DeadLetterPage:
    """One page of `Admin.browse_dead_letters`; `cursor` and `scanned` are as in `MessagePage`."""

    letters: Sequence[DeadLetterMessage]
    cursor: str
    scanned: int


class DeadLetterAdmin(AdminBase):
    """The dead-letter methods of `Admin`."""

    def dead_letters(self, group: str) -> AbstractAsyncContextManager[DeadLetters]:
        """Open a consumer group's dead letters for reading and redriving.

        For example:

            async with mq.admin.dead_letters("billing") as letters:
                async for letter in letters.read():
                    print(letter.id, letter.reason, letter.attempts)
        """
        return self._open_dead_letters(group)

    @asynccontextmanager
    async def _open_dead_letters(self, group: str) -> AsyncIterator[DeadLetters]:
        """A topic without a route reads as empty, so first rule out an outage or a rejected login."""
        topic = dlq_topic(check_group(group))
        groups = await self._every_group(topic)
        if await self._instance.namesrv.route(topic) is None:
            for name in groups:
                await queue_offsets(self._routed, topic, name)
        async with (
            open_pull_consumer(self._instance, PullOptions()) as reader,
            open_producer(self._instance, ProducerOptions(redrive_group(group), auto_batch=False)) as producer,
        ):
            yield DeadLetters(group, reader, producer, self._routed)

    async def dead_letter_queues(self, group: str = "") -> list[DeadLetterQueue]:
        """Return the dead-letter counts of one consumer group, or of all that have any, most recent first.

        For example:

            for counts in await mq.admin.dead_letter_queues():
                print(counts.group, counts.open, "of", counts.total)
        """
        at = await self._routed.leaders(topic=dlq_topic(group) if group else "")
        groups = {check_group(group)} if group else set()
        if not group:
            for table in (await self._routed.read_each(partial(topic_table, self._routed), at)).values():
                groups |= {it.removeprefix(DLQ_PREFIX) for it in table.topicConfigTable if it.startswith(DLQ_PREFIX)}
            await self._visible(sorted(groups), "dead-letter topic")
        api, yesterday = BrokerApi(self._instance), self._instance.clock.wall_ms() - DAY_MS

        async def count(group: str) -> DeadLetterQueue:
            queues = [each for each in await queue_ranges(self._routed, dlq_topic(group), at) if each.messages]
            progress = await self._redriven(group, queues)
            recent = [
                each.end - await api.offset_at(each.queue, yesterday) for each in queues if each.last_ms > yesterday
            ]
            return DeadLetterQueue(
                group,
                sum(each.messages for each in queues),
                sum(progress.get(each.queue, ClosedLetters()).count_open(each.first, each.end) for each in queues),
                max((each.last_ms for each in queues), default=0),
                sum(recent),
            )

        found = await in_parallel(sorted(groups), count)
        return sorted((each for each in found if each.total), key=lambda each: -each.last_ms)

    async def _redriven(self, group: str, queues: Sequence[QueueRange]) -> dict[Queue, ClosedLetters]:
        found = {}
        for each in queues:
            with optional(f"redriven letters of {group}"):
                found[each.queue] = await redrive_progress(self._instance, self._routed, group, each.queue)
        return found

    async def browse_dead_letters(
        self,
        group: str,
        *,
        limit: int = 50,
        contains: bytes = b"",
        only_open: bool = False,
        reason: tuple[str, str] | None = None,
        cursor: str = "",
    ) -> DeadLetterPage:
        """Return a page of a consumer group's dead letters, newest first.

        `reason` filters by an (error type, reason) pair, and `only_open` omits letters that were redriven. Later
        pages report an earlier page's gap within `partial_results`, and otherwise log a warning.
        """
        topic = dlq_topic(check_group(group))
        queues = await queue_ranges(self._routed, topic, await self._routed.leaders(topic=topic))
        if not any(each.messages for each in queues) and not (cursor and has_gaps()):
            return DeadLetterPage([], "", 0)
        progress = await self._redriven(group, queues)

        def letter(message: Received) -> DeadLetterMessage:
            return dead_letter_of(message, redriven=message.offset in progress.get(message.queue, ()))

        def matches(message: Received) -> bool:
            it = letter(message)
            return contains in it.body and (not reason or it.has_reason(*reason)) and not (only_open and it.redriven)

        async def read(cursor: str) -> MessagePage:
            with optional(topic):
                await self._routed.require_all(topic=topic)
            page = await read_page(self._instance, topic, matches, limit=limit, cursor=cursor)
            await require_continued(self._routed, topic, cursor, page)
            await _require_readable(self._instance, self._routed, group, only_open=only_open)
            return page

        page = await carry_gaps(read, topic, cursor)
        return DeadLetterPage([letter(each) for each in page.messages], page.cursor, page.scanned)

    async def dead_letter_reasons(self, group: str, *, limit: int = 10_000) -> Reasons:
        """Group a consumer group's dead letters by cause. Only the newest `limit` are counted.

        For example:

            for cause in (await mq.admin.dead_letter_reasons("billing")).reasons:
                print(cause.open, cause.error_type, cause.reason)
        """
        found: dict[tuple[str, str], Reason] = {}
        cursor = ""
        while True:
            page = await self.browse_dead_letters(group, limit=min(limit, AT_ONCE_MAX), cursor=cursor)
            for it in page.letters:
                key, at = (it.error_type, it.reason), to_ms(it.dead_lettered_at)
                known = found.get(key) or Reason(*key, 0, 0, at, at, it.id)
                found[key] = replace(known, total=known.total + 1, open=known.open + (not it.redriven), first_ms=at)
            cursor, limit = page.cursor, limit - len(page.letters)
            if not cursor or not limit:
                return Reasons(sorted(_merged(found.values()), key=lambda each: (-each.open, -each.total)), not cursor)


def _pattern(reason: str) -> str:
    return _VARIABLE.sub("#", reason)


def _merged(reasons: Iterable[Reason]) -> Iterator[Reason]:
    """Merge reasons that differ only in numbers or ids. `reasons` must be sorted newest first.

    Error texts often contain an id, which would otherwise give every letter its own reason.
    """
    similar: dict[tuple[str, str], list[Reason]] = {}
    for each in reasons:
        similar.setdefault((each.error_type, _pattern(each.reason)), []).append(each)
    for (_, pattern), variants in similar.items():
        if len(variants) <= VARIANTS_MAX and all(each.reason != pattern for each in variants):
            yield from variants
        else:
            total, still_open = sum(each.total for each in variants), sum(each.open for each in variants)
            first_ms = min(each.first_ms for each in variants)
            yield replace(variants[0], reason=pattern, total=total, open=still_open, first_ms=first_ms)


async def open_since(session: Session, at: Mapping[str, str], since_ms: int) -> dict[str, int]:
    """Count the dead letters stored since `since_ms` and not redriven, for each consumer group that has any."""

    async def offset(queue: Queue, code: int, header: SearchOffsetHeader | QueryOffsetHeader) -> int:
        ok = (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
        response = await session.request(at.get(queue.group, queue.group), code, header.to_ext(), ok=ok)
        return OffsetResponse.from_ext(response.ext).offset if response.code == ResponseCode.SUCCESS else 0

    async def count(group: str) -> int:
        found = 0
        for held in await queue_ranges(session, dlq_topic(group), at):
            if held.messages and held.last_ms >= since_ms:
                queue = held.queue
                search = SearchOffsetHeader(topic=queue.topic, queue_id=queue.id, timestamp=since_ms)
                query = QueryOffsetHeader(consumer_group=redrive_group(group), topic=queue.topic, queue_id=queue.id)
                first = await offset(queue, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, search)
                done = await offset(queue, RequestCode.QUERY_CONSUMER_OFFSET, query)
                closed = ClosedLetters(done, await redrive_marks(session, group, queue) or frozenset())
                found += closed.count_open(max(first, held.first), held.end)
        return found

    names = await session.topics()
    groups = [name.removeprefix(DLQ_PREFIX) for name in names if name.startswith(DLQ_PREFIX)]
    return {group: found for group, found in zip(groups, await in_parallel(groups, count), strict=True) if found}


class DeadLetters:
    """The dead letters of one consumer group. Only valid inside the block of `Admin.dead_letters`.

    For example:

        async with mq.admin.dead_letters("billing") as letters:
            async for letter in letters.read(again=False):
                print(letter.id, letter.reason)
    """

    def __init__(self, group: str, reader: PullConsumer, producer: Producer, session: Session) -> None:
        self.group = group
        self._topic = dlq_topic(group)
        self._reader = reader
        self._producer = producer
        self._session = session
        self._instance = reader._instance
        self._prepared: set[str] = set()
        self._is_denied: dict[str, bool] = {}
        """For other groups' dead-letter topics, whether this account lacks the right to read them."""

    async def read(self, *, again: bool = True) -> AsyncGenerator[DeadLetterMessage, None]:
        """Iterate over the dead letters, oldest first in each replica group. `again=False` skips redriven ones.

        Raises `NoRoute` if some of them are in a queue that is down or write-only.
        """
        await _require_readable(self._instance, self._session, self.group, only_open=not again)
        reader = self._reader
        for queue in await self._queues():
            first, end = await reader.bounds(queue)
            progress = await redrive_progress(self._instance, self._session, self.group, queue)
            at = first if again else max(first, progress.done)
            while at < end:
                batch = await reader._read_before(end, queue, at, max=PAGE)
                for message in batch.messages:
                    redriven = message.offset in progress
                    if message.offset < end and (again or not redriven):
                        yield dead_letter_of(message, redriven=redriven)
                if batch.next_offset <= at:
                    break
                at = batch.next_offset

    async def find(self, id: str) -> DeadLetterMessage | None:
        """Return the newest dead letter with this unique id, or None."""
        return (await self._find([id])).get(id)

    async def find_all(self, ids: Sequence[str]) -> list[DeadLetterMessage]:
        """Return the newest dead letter for each distinct id. Raises `NoRoute` if one is not found."""
        wanted = dict.fromkeys(ids)
        found = await self._find(wanted)
        if missing := [each for each in wanted if each not in found]:
            raise NoRoute(f"{self.group} has no dead letter with id {', '.join(missing)}", advice="")
        return [found[each] for each in wanted]

    async def _find(self, ids: Collection[str]) -> dict[str, DeadLetterMessage]:
        """Look a few ids up in the brokers' key index. Read all letters for many, or for one that the index lacks."""
        if len(ids) <= PAGE:
            with suppress(BrokerError):
                found = {id: letter for id in ids if (letter := await self._indexed(id)) is not None}
                if len(found) == len(ids):
                    return found
        last = {(letter.id, letter.queue): letter async for letter in self.read() if letter.id in ids}
        return {letter.id: letter for letter in sorted(last.values(), key=_recency)}

    async def _indexed(self, id: str) -> DeadLetterMessage | None:
        header = QueryMessageHeader(
            topic=self._topic, key=id, max_num=PAGE, begin_timestamp=0, end_timestamp=FOREVER_MS, unique_key=True
        )
        ok = (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND)
        last: list[DeadLetterMessage] = []
        for queue in await self._queues():
            response = await self._session.request(queue.group, RequestCode.QUERY_MESSAGE, header.to_ext(), ok=ok)
            offsets = [record.queue_offset for record in unpack_records(response.body) if record.queue_id == queue.id]
            if offsets:
                letter = await self.at(queue, max(offsets))
                if letter is None or letter.id != id:
                    return None
                last.append(letter)
        newest = max(last, key=_recency, default=None)
        if newest is not None and newest.redriven:  # it may have failed again, in another replica group
            await _require_readable(self._instance, self._session, self.group, only_open=True)
        return newest

    async def at(self, queue: Queue, offset: int) -> DeadLetterMessage | None:
        """Return the dead letter at an offset in one of the group's dead-letter queues, or None."""
        if queue in await self._queues():
            for message in (await self._reader.read(queue, offset, max=1, wait=0)).messages:
                if message.offset == offset:
                    progress = await redrive_progress(self._instance, self._session, self.group, queue)
                    return dead_letter_of(message, redriven=offset in progress)
        elif any(held.queue == queue for held in await unreadable_queues(self._session, self._topic)):
            report_unreadable(queue)
        return None

    async def redrive(
        self,
        letters: Sequence[DeadLetterMessage] | None = None,
        *,
        to: Literal["group", "topic"] = "group",
        edit: Edit | None = None,
        mark: bool = False,
    ) -> AsyncIterator[Redriven]:
        """Redrive the given dead letters, or all that were not redriven before, and yield a result for each.

            async with mq.admin.dead_letters("billing") as letters:
                async for result in letters.redrive():
                    print(result.letter.id, result.error or "redriven")

        Letters passed explicitly are recorded as redriven only if `mark` is true. A letter that cannot be sent yields
        its error and is not recorded, so the next run retries it. Quarantined messages always go to their topic, since
        their group has no consumers.
        """
        if to not in ("group", "topic"):  # earlier releases accepted any value
            log.warning("to= must be the word 'group' or 'topic': using the letters' original topics", extra={"to": to})
        is_for_group = to == "group" and self.group != QUARANTINE_GROUP
        retry_queues = RetryQueues(self._instance, self._session, self.group) if is_for_group else None
        failed: set[Queue] = set()
        some: list[tuple[DeadLetterMessage, DeadLetterMessage]] = []
        limit = AT_ONCE_WITH_ACCOUNT if self._session.logged_in else AT_ONCE_MAX
        size, most = 0, 1  # start with one, so a caller that stops after the first result has sent only one
        async with aclosing(self.read(again=False) if letters is None else _each(letters)) as source:
            async for letter in source:
                some.append((letter, letter if edit is None else edit(letter)))
                size += len(letter.body)
                if len(some) >= most or size >= AT_ONCE_BYTES:
                    for done in await self._redrive(some, retry_queues, failed, everything=letters is None, mark=mark):
                        yield done
                    some, size, most = [], 0, min(2 * most, limit)
        for done in await self._redrive(some, retry_queues, failed, everything=letters is None, mark=mark):
            yield done

    async def _redrive(
        self,
        letters: Sequence[tuple[DeadLetterMessage, DeadLetterMessage]],
        retry_queues: RetryQueues | None,
        failed: set[Queue],
        *,
        everything: bool,
        mark: bool,
    ) -> list[Redriven]:
        """Send a batch of (original, edited) letters, and record which were sent."""
        for name in (
            sorted({letter.queue.group for letter, _ in letters} - self._prepared) if everything or mark else ()
        ):
            await self._create_redrive_group(name)
        if everything:
            after_failure = [it for it, _ in letters if it.queue in failed]
            await self._require_room(after_failure, 0, "first redrive those that failed, one at a time")
        elif mark:
            spare = REDRIVE_MARKS_SPARE if len(letters) == 1 else 0
            await self._require_room([it for it, _ in letters if not it.redriven], spare, "redrive all of them instead")
        if everything or mark:
            letters = await self._still_open(letters)
        prepared = [await self._outgoing(*each, retry_queues) for each in letters]
        sent = iter(await self._producer.send_stored(each for each in prepared if not isinstance(each, TrimqError)))
        receipts = [
            each if isinstance(each, TrimqError) else self._confirmed(next(sent), letter)
            for (letter, _), each in zip(letters, prepared, strict=True)
        ]
        reached: dict[Queue, int] = {}
        out_of_order: dict[Queue, list[int]] = {}
        results: list[Redriven] = []
        for (letter, _), receipt in zip(letters, receipts, strict=True):
            if isinstance(receipt, TrimqError):
                failed.add(letter.queue)
                results.append(Redriven(letter, None, receipt))
                continue
            if everything and letter.queue not in failed:
                reached[letter.queue] = letter.offset + 1
            elif everything or mark:
                out_of_order.setdefault(letter.queue, []).append(letter.offset)
            results.append(Redriven(letter, receipt, None))
        for queue, offset in reached.items():
            await BrokerApi(self._instance).commit(redrive_group(self.group), queue, offset, set_back=True, tool=True)
        for queue, offsets in out_of_order.items():
            if await redrive_marks(self._session, self.group, queue, offsets) is None:
                log.warning("the broker cannot mark individual dead letters as redriven", extra={"group": queue.group})
        return results

    async def _still_open(
        self, letters: Sequence[tuple[DeadLetterMessage, DeadLetterMessage]]
    ) -> list[tuple[DeadLetterMessage, DeadLetterMessage]]:
        """Leave out the letters that were cancelled or redriven since they were read."""
        queues = dict.fromkeys(letter.queue for letter, _ in letters)
        closed = {queue: await redrive_progress(self._instance, self._session, self.group, queue) for queue in queues}
        return [each for each in letters if each[0].redriven or each[0].offset not in closed[each[0].queue]]

    async def _require_room(self, letters: Sequence[DeadLetterMessage], spare: int, advice: str) -> None:
        """Refuse letters that could not be marked, because the next redrive would send them again."""
        for queue in dict.fromkeys(letter.queue for letter in letters):
            marks = await redrive_marks(self._session, self.group, queue)
            added = {letter.offset for letter in letters if letter.queue == queue}
            if marks is not None and len(marks | added) > REDRIVE_MARKS_MAX + spare:
                problem = f"at most {REDRIVE_MARKS_MAX} dead letters can be redriven individually"
                raise BrokerError(ResponseCode.INVALID_PARAMETER, f"{problem}: {advice}")

    def _confirmed(self, sent: Receipt | TrimqError, letter: DeadLetterMessage) -> Receipt | TrimqError:
        """Turn a receipt into an error if a promotion could lose the copy, but not the letter's mark."""
        if isinstance(sent, TrimqError) or not self._instance.is_unconfirmed(sent.status, sent.queue):
            return sent
        if self._instance.routes.owner(sent.queue) == letter.queue.group:
            return sent  # the mark follows it in the same log
        advice = "run trimq doctor; the letter is not marked, so the next redrive sends it again"
        return SendUnknown(unacknowledged(sent.status, sent.id).message, id=sent.id, advice=advice)

    async def _outgoing(
        self, letter: DeadLetterMessage, sent: DeadLetterMessage, retry_queues: RetryQueues | None
    ) -> tuple[Message, str, Queue | None] | TrimqError:
        """Return what to send for a letter: to one of `retry_queues`, or without them to its topic."""
        properties = {
            name: value for name, value in sent.properties.items() if name.encode(errors="replace") not in BROKER_OWNED
        }
        _put(properties, "TAGS", sent.tag)
        _put(properties, "KEYS", " ".join(key_tuple(sent.keys)))
        self._warn_if_expired(letter, properties.get(EXPIRES, ""))
        topic, queue = letter.topic, None
        has_origin = letter.topic != self._topic
        if retry_queues is not None:
            try:
                read_from = await self._read_from(letter, retry_queues)
                if not (has_origin or read_from):
                    await _require_push(letter, retry_queues)
                queue = await retry_queues.choose(read_from or letter.topic, letter.queue.group, letter.properties)
            except TrimqError as error:
                return error
            topic = queue.topic
            _put(properties, "RETRY_TOPIC", letter.topic if has_origin else None)
            _put(properties, RETRIED_DLQ, read_from)
        elif not has_origin:
            advice = "redrive it to its group, or resend it with trimq send"
            return BadRequest("the dead letter does not record its original topic", advice=advice)
        priority = priority_of(properties) if queue is None else None  # it keeps the message out of batches
        message = Message(topic=topic, body=sent.body, flag=sent.flag, priority=priority)
        if sent.body == letter.body:
            message = replace(message, id=letter.id)
        properties["UNIQ_KEY"] = message.id
        with suppress(BadRequest):
            return message, prepare_stored({"ORIGIN_MESSAGE_ID": letter.id} | properties), queue
        try:
            return message, prepare_stored(properties), queue
        except BadRequest as error:
            return BadRequest(f"{error.message}; remove a property with trimq dlq edit --set NAME=")

    def _warn_if_expired(self, letter: DeadLetterMessage, expires_ms: str) -> None:
        with suppress(ValueError):  # it has no time to live, or one that the broker will reject
            if int(expires_ms) <= self._instance.clock.wall_ms():
                log.warning(
                    "this dead letter has expired, so no consumer gets its copy; to deliver it, use trimq dlq edit with"
                    " --set %s=",
                    EXPIRES,
                    extra={"id": letter.id},
                )

    async def _read_from(self, letter: DeadLetterMessage, retry_queues: RetryQueues) -> str | None:
        """Return the other group's dead-letter topic that a letter's copy should name, if it was read from one.

        Naming it takes the right to read it, which earlier releases did not need for a redrive to push consumers.
        """
        topic, replica_group = letter.properties.get(RETRIED_DLQ), letter.queue.group
        if topic is None or topic == self._topic:
            return None
        if topic not in self._is_denied:
            self._is_denied[topic] = not await _may_read(self._session, replica_group, topic)
            if self._is_denied[topic]:
                log.warning(
                    "this account may not read the group's source topic, so its redrives reach only push consumers",
                    extra={"group": self.group, "topic": topic},
                )
        if self._is_denied[topic] and not await retry_queues.pops(replica_group, letter.properties):
            return None
        return topic

    async def _queues(self) -> Sequence[Queue]:
        """Return the dead-letter queues. Raises `NoRoute` if a replica group is down, and so not in the route."""
        await self._session.require_all(topic=self._topic)  # waits for one that is restarting
        queues: Sequence[Queue] = ()
        with suppress(NoRoute):  # the group has never had a dead letter
            queues = await self._reader.queues(self._topic)
        await self._instance.namesrv.require_all(self._topic)
        return queues

    async def _create_redrive_group(self, replica_group: str) -> None:
        """Create the redrive group, for brokers that do not create consumer groups on first use."""
        name = redrive_group(self.group)
        with suppress(Denied):  # only admins may create groups; for other accounts, first use creates it or fails
            if await get_policy(self._instance, replica_group, name) is None:
                config = SubscriptionGroupConfig(groupName=name, retryQueueNums=0)
                await put_group(self._session, replica_group, to_builtins(config))
        self._prepared.add(replica_group)


async def _require_push(letter: DeadLetterMessage, retry_queues: RetryQueues) -> None:
    """Refuse a letter without its topic if its group is known to pop. Otherwise warn, since it may."""
    problem = "the dead letter does not record its original topic, so only push consumers can get it"
    if await retry_queues.pops(letter.queue.group, letter.properties):
        raise BadRequest(problem, advice="resend it with trimq send")
    log.warning(problem, extra={"id": letter.id})


async def _require_readable(instance: Instance, session: Session, group: str, *, only_open: bool) -> None:
    for held in await unreadable_queues(session, dlq_topic(group)):
        if not only_open or (await redrive_progress(instance, session, group, held.queue)).count_open(
            held.first, held.end
        ):
            report_unreadable(held.queue)


async def _each(letters: Sequence[DeadLetterMessage]) -> AsyncGenerator[DeadLetterMessage, None]:
    for letter in letters:
        yield letter


def _put(properties: dict[str, str], name: str, value: str | None) -> None:
    if value:
        properties[name] = value
    else:
        properties.pop(name, None)


def _recency(letter: DeadLetterMessage) -> tuple[bool, datetime]:
    """Order one message's letters in different replica groups, whose clocks may differ. An open one is the newer."""
    return not letter.redriven, letter.dead_lettered_at


def dead_letter_of(message: Received, *, redriven: bool) -> DeadLetterMessage:
    failed_ms = message.all_properties.get(FIRST_FAILURE, "")[:18]
    return DeadLetterMessage(
        message.id,
        message.all_properties.get("RETRY_TOPIC", message.topic),
        message.queue,
        message.offset,
        message.body,
        message.tag,
        tuple(message.keys),
        message.attempt - 1,
        message.stored_at,
        message.born_at,
        message.flag,
        message.all_properties,
        redriven,
        message.all_properties.get(DLQ_REASON, ""),
        message.all_properties.get(DLQ_ERROR_TYPE, ""),
        from_ms(int(failed_ms)) if failed_ms.isdecimal() else None,
    )


async def require_group(admin: GroupAdmin, group: str) -> None:
    """Raise `NoRoute` for an unknown group, so that a typo is not mistaken for a group without dead letters."""
    if group != QUARANTINE_GROUP:
        check_group(group)
        with suppress(BadRequest):  # the group exists, but its policy differs between replica groups
            await admin.retry_policy(group)


async def _may_read(session: Session, replica_group: str, topic: str) -> bool:
    """Return whether this account has the right to read a topic, which need not exist."""
    header = QueryMessageHeader(topic=topic, key="none", max_num=1, begin_timestamp=0, end_timestamp=0)
    try:
        await session.request(replica_group, RequestCode.QUERY_MESSAGE, header.to_ext())
    except Denied:
        return False
    except (BrokerError, NoRoute):
        pass  # nothing was found
    return True
