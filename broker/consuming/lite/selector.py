"""Selects the messages for a lite pop: the first of each lite topic that is ready, longest waiting first."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

import trio

from broker.config import BrokerConfig
from broker.consuming.lite.backlog import LiteBacklog, Subqueue
from broker.consuming.lite.members import LiteMembers
from broker.consuming.pop.parts import Fetch, Gathered, Part, expanded_size
from broker.consuming.pop.subscription import PopWait
from broker.consuming.position.cursor import Cursors
from broker.filter.selection import ALL
from broker.log.requests import Refused
from broker.store.errors import StoreError
from broker.store.message_store import Found
from broker.topics.queue import Queue
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.message.lite import ALL_LITE_TOPICS
from trimq.message.pop import GROUP_RETRY, NORMAL
from trimq.message.record import iter_records
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.lite import UNSUBSCRIBED

__all__ = ["EVICTED_MAX", "LiteSelector"]

EVICTED_MAX: Final = 128
"""The maximum number of taken-over lite topics listed in one response."""
GAP_MAX: Final = 16
"""Messages of a queue that are no further apart are read together."""


class _Head(NamedTuple):
    """The first message of a subqueue."""

    subqueue: Subqueue
    queue: Queue
    offset: int


_Run: TypeAlias = list[_Head]
"""First messages of one queue, ascending."""


class _Response:
    """The records that were read for one pop, within its size limit."""

    def __init__(self, wait: PopWait, max_bytes: int) -> None:
        self.records: list[tuple[_Head, bytes]] = []
        self.refusal: Refused | None = None
        self._counts_expanded = wait.expanded_max >= 0
        self._left = wait.expanded_max if self._counts_expanded else max_bytes

    @property
    def is_full(self) -> bool:
        return self._left < 0

    @property
    def left(self) -> int:
        return max(1, self._left)

    def add(self, head: _Head, record: bytes) -> None:
        """Add a record if it fits or is the first."""
        self._left -= expanded_size(record, self._left) if self._counts_expanded else len(record)
        if not (self.is_full and self.records):
            self.records.append((head, record))


class LiteSelector:
    """The strategy of one bound consumer group's subscription."""

    def __init__(
        self,
        config: BrokerConfig,
        clock: Clock,
        queues: Queues,
        cursors: Cursors,
        backlog: LiteBacklog,
        members: LiteMembers,
        request_scan: Callable[[PopWait, LiteBacklog, bool], bool],
    ) -> None:
        """`request_scan` has new messages sorted into subqueues, and returns whether there may be any.

        It is told whether the pop has something to deliver without that.
        """
        self._config = config
        self._clock = clock
        self._queues = queues
        self._cursors = cursors
        self._backlog = backlog
        self._members = members
        self._request_scan = request_scan
        self._selected: list[Subqueue] = []
        """The subqueues of the latest selection, which is leased before there can be another."""

    def gather(self, wait: PopWait) -> Gathered:
        """Select the messages that are available now, without leasing them. Raises `Refused`."""
        ready, reading = self._ready(wait), wait.subscription.reading
        is_scanning = self._request_scan(wait, self._backlog, bool(ready))
        self._report_evictions(wait)
        subqueues = list(islice((subqueue for subqueue in ready if subqueue not in reading), wait.count))
        response, runs = _Response(wait, self._config.hot_bytes), self._runs(subqueues)
        while runs and not response.is_full:
            queue, first, count = _span(run := runs.popleft())
            try:
                found = queue.read(wait, ALL, first, count, response.left, counted=False)
            except Refused as refusal:
                self._failed(wait, response, runs, run, refusal)
                continue
            if found is None:
                runs.appendleft(run)
                fetch = Fetch(partial(self._fetch, wait, response, runs), queue.is_remote(first), subqueues)
                return Gathered(fetch=fetch)
            self._add(response, run, found)
        got = self._gathered(wait, response)
        got.more = bool(subqueues)
        got.is_preparing = got.more or is_scanning
        return got

    async def _fetch(self, wait: PopWait, response: _Response, runs: deque[_Run]) -> Gathered:
        while runs and not response.is_full:
            queue, first, count = _span(run := runs.popleft())
            try:
                found = await queue.fetch(wait, ALL, first, count, response.left, counted=False)
            except (Refused, OSError, StoreError) as error:
                self._failed(wait, response, runs, run, error)
            else:
                self._add(response, self._still_first(run), found)
        current = {head.subqueue for head in self._still_first([head for head, _ in response.records])}
        response.records = [(head, record) for head, record in response.records if head.subqueue in current]
        return self._gathered(wait, response)

    def _runs(self, subqueues: Sequence[Subqueue]) -> deque[_Run]:
        """Group the first messages that one read can get. The run of the longest waiting one comes first."""
        heads = list(self._heads(subqueues))
        runs: list[_Run] = []
        for head in sorted(heads, key=lambda head: (head.subqueue.key, head.offset)):
            last = runs[-1][-1] if runs else None
            if last is not None and last.queue is head.queue and head.offset - last.offset <= GAP_MAX:
                runs[-1].append(head)
            else:
                runs.append([head])
        places = {head.subqueue: place for place, head in enumerate(heads)}
        return deque(sorted(runs, key=lambda run: min(places[head.subqueue] for head in run)))

    def _still_first(self, heads: Sequence[_Head]) -> list[_Head]:
        offsets = self._backlog.heads([head.subqueue for head in heads])
        return [head for head, offset in zip(heads, offsets, strict=True) if head.offset == offset]

    def _report_evictions(self, wait: PopWait) -> None:
        """End the pop if its member has lost lite topics to another, and does not know yet."""
        member = self._members.by_id.get(wait.client_id)
        if member is not None and member.evicted:
            names = list(islice(member.evicted, EVICTED_MAX))
            for name in names:
                del member.evicted[name]
            raise Refused(ResponseCode.POLLING_TIMEOUT, "taken over", {UNSUBSCRIBED: ",".join(names)})

    def _ready(self, wait: PopWait) -> OrderedDict[Subqueue, None]:
        member = self._members.by_id.get(wait.client_id)
        if member is None:
            return OrderedDict()
        if ALL_LITE_TOPICS in member.names or self._backlog.settings.wildcard:
            return self._backlog.ready
        return member.ready

    def _heads(self, subqueues: Sequence[Subqueue]) -> Iterator[_Head]:
        """Yield the subqueues' first messages. Drop deleted ones, and the subqueues of queues that are gone."""
        queues = {key: self._queues.find(key) for key in dict.fromkeys(subqueue.key for subqueue in subqueues)}
        firsts = {key: queue.bounds()[0] for key, queue in queues.items() if queue is not None}
        for subqueue, offset in zip(subqueues, self._backlog.heads(subqueues), strict=True):
            if (queue := queues[subqueue.key]) is None:
                self._backlog.drop(subqueue.key)
            elif offset is not None and offset < firsts[subqueue.key]:
                self._skip(subqueue, offset)
            elif offset is not None:
                yield _Head(subqueue, queue, offset)

    def _add(self, response: _Response, run: _Run, found: Found) -> None:
        """Add the records of a run, as far as the read has got."""
        data = b"".join(found.parts)
        records = {record.queue_offset: record for record in iter_records(data)}
        for head in run:
            if (record := records.get(head.offset)) is not None:
                response.add(head, data[record.at : record.at + record.size])
            elif head.offset < found.next_offset:
                self._skip(head.subqueue, head.offset)
            elif head is run[0] and not found.count:
                self._backlog.set_aside(head.subqueue, head.offset, OSError("the read returned nothing"))

    def _skip(self, subqueue: Subqueue, offset: int) -> None:
        """Finish a message that is deleted, past its time to live, or dropped by an extension."""
        self._backlog.finish(subqueue.key, [offset])
        self._backlog.refresh(subqueue)

    def _failed(self, wait: PopWait, response: _Response, runs: deque[_Run], run: _Run, error: Exception) -> None:
        """Note the error of a disk or an extension, which must not block the other lite topics."""
        subqueue, _, offset = run[0]
        if len(run) > 1:
            runs.extendleft([head] for head in reversed(run))
        elif not isinstance(error, Refused):
            self._backlog.set_aside(subqueue, offset, error)
        else:
            response.refusal = error
            if subqueue in (ready := self._ready(wait)):
                ready.move_to_end(subqueue)

    def _gathered(self, wait: PopWait, response: _Response) -> Gathered:
        """Return the records that belong to lite topics to which the member still subscribes."""
        ready, by_key = self._ready(wait), dict[int, Part]()
        self._selected.clear()
        for (subqueue, queue, offset), record in sorted(response.records, key=lambda item: item[0].offset):
            if subqueue not in ready:
                continue
            if (part := by_key.get(queue.key)) is None:
                flag = GROUP_RETRY if queue.topic.holds_copies else NORMAL
                cursor = self._cursors.at(self._backlog.gid, queue.key)
                part = by_key[queue.key] = Part(flag, cursor, queue, offset, offset)
                part.returned = part.offsets
            part.records.append(record)
            part.offsets.append(offset)
            self._selected.append(subqueue)
        waiting_behind = sum(len(subqueue.offsets) - 1 for subqueue in self._selected)
        rest = len(ready) - len(self._selected) + waiting_behind
        return Gathered(list(by_key.values()), rest if by_key else 0, refusal=response.refusal)

    def alike(self, wait: PopWait) -> Hashable:
        """The pops of all members are alike while they have nothing to receive or report, and time to wait."""
        member = self._members.by_id.get(wait.client_id)
        if (member is not None and member.evicted) or self._ready(wait) or trio.current_time() >= wait.deadline:
            return wait.subscription, wait.client_id
        return wait.subscription

    def taken(self, wait: PopWait, parts: Sequence[Part]) -> None:
        """Note that the subqueues of these parts have a message in flight."""
        self._backlog.taken(self._selected)
        if (member := self._members.by_id.get(wait.client_id)) is not None:
            member.consumed_ms = self._clock.wall_ms()


def _span(run: _Run) -> tuple[Queue, int, int]:
    """Return the queue, the first offset and the number of messages to read."""
    return run[0].queue, run[0].offset, run[-1].offset - run[0].offset + 1
