"""The log as a history: named savepoints, and a consumer group's offsets at a past time.

**A savepoint** is the end offset of every queue at one position in the log. The leader reads the ends and logs them in
one step, so a savepoint that includes a message also includes all earlier ones, and never splits an atomic send.

**Past offsets** are recorded only in the ops that changed them. `_Search` finds the entry for the requested time and
reads from there, alternating between the two directions. Reading backwards finds the last op that set each offset.
Reading forwards shows which offsets have not changed since, so that an idle queue does not require a scan of the whole
log. Each request does about a second of this work and the client repeats it, so an abandoned search costs nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio

from broker.accounts import TOPIC
from broker.auth.rights import INSPECT, see_group
from broker.config import BrokerConfig
from broker.consuming.pop.checks import INVISIBLE_MAX_MS
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata import ops
from broker.metadata.op_fields import I64_MAX
from broker.metadata.ops import key_of, queue_of, tid_of
from broker.metadata.row_kinds import SAVEPOINT_ENDS, SAVEPOINTS
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.store.commit_log import CommitLog
from broker.store.entry import Entry, EntryKind
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from broker.topics.resolver import Queues
from trimq.message import names
from trimq.message.record import iter_records
from trimq.wire.body.base import encode_body
from trimq.wire.body.history import Places, RestoredSavepoint, SavepointRow
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.base import I64, Header
from trimq.wire.paging import Page

__all__ = ["History"]

SAVEPOINTS_MAX: Final = 100
SAVEPOINT_QUEUES_MAX: Final = 50_000

SEARCHES_MAX: Final = 16
WORK_S: Final = 1.0
READ_BYTES: Final = 128 << 10
AHEAD_MS: Final = 60_000
"""How far a client's clock may be ahead of the broker's."""


class _Move(NamedTuple):
    """The effect of one op on one queue of a consumer group."""

    op: ops.Op
    key: int
    offsets: Sequence[int]


def _moves(op: ops.Op, gid: int) -> Iterator[_Move]:
    match op:
        case ops.OffsetsPut():
            yield from (_Move(op, key_of(tid, queue), [at]) for of, tid, queue, at in op.offsets if of == gid)
        case ops.Reset() if op.gid == gid:
            yield from (_Move(op, key_of(tid, queue), [at]) for tid, queue, at in op.offsets)
        case ops.PopDone() | ops.PopCopied():
            yield from (_Move(op, key_of(tid, queue), done) for of, tid, queue, done in op.rows if of == gid)
        case ops.LeasePut() | ops.PopTake() | ops.OrderTake() if op.gid == gid:
            yield _Move(op, key_of(op.tid, op.queue), op.offsets)
        case ops.PopHide() if op.gid == gid:
            yield _Move(op, key_of(op.tid, op.queue), [op.offset])


@dataclass(slots=True)
class _QueueSearch:
    """Partial search result for one queue at the requested time.

    For a pop consumer group, the offset is that of the first message that was leased but not acknowledged. Such
    messages show up in either direction: earlier, as leased within the maximum invisible time and not acknowledged, or
    later, as acknowledged.
    """

    present: int
    """The current offset, or the lowest one that was acknowledged after the requested time."""
    low: int = I64_MAX
    """The lowest offset found to be unfinished at the requested time."""
    sure: bool = False
    popped_ms: int = 0
    """The time of the last pop before the requested time."""
    done: set[int] = field(default_factory=set)
    """The offsets that were acknowledged before the requested time, and whose pops have not been read yet."""
    popped_since: bool = False
    set_since: bool = False

    def before(self, move: _Move, time_ms: int) -> None:
        """Process the next older op."""
        op, _, offsets = move
        if self.sure:
            return
        if isinstance(op, ops.PopDone | ops.PopCopied):
            self.done.update(offsets)
        elif isinstance(op, ops.OffsetsPut | ops.Reset):
            self.low, self.sure = self.low if self.popped_ms else offsets[0], True
        else:
            self.low = min([self.low, *(each for each in offsets if each not in self.done)])
            if isinstance(op, ops.OrderTake):  # only one ordered batch is in flight at a time
                self.low, self.sure = min(self.low, offsets[-1] + 1 if offsets else op.next), True
            elif isinstance(op, ops.LeasePut) and op.next and op.lease.is_in_batch:  # it took all that is unfinished
                self.low, self.sure = min(self.low, op.next), True
            elif isinstance(op, ops.LeasePut | ops.PopTake) and (op.next or not offsets):  # their first pop
                self.done.difference_update(offsets)
                if not self.popped_ms:
                    self.low, self.popped_ms = min(self.low, op.next), time_ms

    def after(self, move: _Move) -> None:
        """Process the next newer op."""
        if isinstance(move.op, ops.OffsetsPut | ops.Reset):
            self.set_since = True
        else:
            self.popped_since = True
            self.present = min([self.present, *move.offsets])

    def offset(self, back_to_ms: int, *, up_to_now: bool) -> int | None:
        """Return the offset at the requested time, or None if more of the log must be read."""
        if self.sure or (self.popped_ms and back_to_ms < self.popped_ms - INVISIBLE_MAX_MS):
            return self.low
        if up_to_now and not self.set_since and (self.popped_ms or not self.popped_since):
            return min(self.low, self.present)
        return None


class _Search:
    """The state of one search, kept between requests. Its methods raise the same errors as `CommitLog.read`."""

    def __init__(self, log: CommitLog, gid: int, offsets: dict[int, int], last: int, arrived: set[int]) -> None:
        """`offsets` are the group's offsets after the entry `last`."""
        self.open = {key: _QueueSearch(offset) for key, offset in offsets.items()}
        self.found: dict[int, int] = {}
        self.arrived = arrived
        """The ids of the topics with a logical queue that moved here from another replica group at some time."""
        self.remapped: set[int] = set()
        """The topics in `arrived` that changed after the requested time."""
        self._log, self._gid, self._last = log, gid, last
        self._older = self._newer = 0
        """The index of the next entry to read in each direction."""
        self._back_to_ms = I64_MAX

    async def begin(self, time_ms: int) -> None:
        """Find the last entry at or before the requested time."""
        low, high = self._log.first_index, self._last + 1
        while low < high:
            at = middle = (low + high) // 2
            time = 0
            while at < high and not (time := _time_of(await self._log.load(at))):
                at += 1
            low, high = (at + 1, high) if 0 < time <= time_ms else (low, middle)
        if low == self._log.first_index > 1:
            raise LookupError("the log starts after the requested time")
        self._older, self._newer = low - 1, low

    async def step(self) -> bool:
        """Read further in both directions. Return False when the search is finished."""
        if self._newer <= self._last:
            await self._forwards()
        if self.open and self._older >= self._log.first_index:
            await self._backwards()
        up_to_now, at_start = self._newer > self._last, self._older < self._log.first_index
        for key, search in list(self.open.items()):
            offset = search.offset(0 if at_start and up_to_now else self._back_to_ms, up_to_now=up_to_now)
            if offset is not None:
                self.found[key] = offset
                del self.open[key]
        return bool(self.open and not at_start) or bool((self.open or self.arrived) and not up_to_now)

    async def _forwards(self) -> None:
        for entry in (await self._log.read(self._newer, READ_BYTES))[: self._last + 1 - self._newer]:
            for op in (await _ops_of(entry))[1]:
                if isinstance(op, ops.TopicPut) and op.tid in self.arrived:
                    self.remapped.add(op.tid)
                for move in _moves(op, self._gid):
                    if move.key in self.open:
                        self.open[move.key].after(move)
            self._newer = entry.index + 1

    async def _backwards(self) -> None:
        log, newest = self._log, self._log.entry_id(self._older)
        end = newest.end if newest is not None else (await log.load(self._older)).end
        first = log.index_at(max(log.first_position, end - READ_BYTES))
        entries: list[Entry] = []
        while first + len(entries) <= self._older:
            entries += await log.read(first + len(entries), READ_BYTES)
        for entry in reversed(entries[: self._older + 1 - first]):
            time_ms, changes = await _ops_of(entry)
            for move in reversed([move for op in changes for move in _moves(op, self._gid)]):
                if move.key in self.open:
                    self.open[move.key].before(move, time_ms)
            self._older, self._back_to_ms = entry.index - 1, time_ms or self._back_to_ms


async def _ops_of(entry: Entry) -> tuple[int, list[ops.Op]]:
    if entry.index % 32 == 0:
        await trio.lowlevel.checkpoint()
    return ops.decode_payload(entry.control) if entry.kind != EntryKind.MEMBERSHIP and entry.control else (0, [])


def _time_of(entry: Entry) -> int:
    """Return an entry's log time, or 0 for an entry that only Raft uses."""
    if entry.kind != EntryKind.MEMBERSHIP and entry.control:
        return ops.log_time_of(entry.control)
    return next(iter(iter_records(entry.records))).store_ms if entry.record_count else 0


class _SavepointHeader(Header, frozen=True, kw_only=True):
    name: str
    token: I64 = 0
    groups: str = ""


class _PastOffsetsHeader(Header, frozen=True, kw_only=True):
    consumer_group: str
    timestamp: I64
    topics: str = ""


class History(Component):
    """Serves the savepoints and past offsets of one replica group. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        queues: Queues,
        peers: Peers,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._access = access
        self._queues = queues
        self._peers = peers
        self._searches: dict[_PastOffsetsHeader, _Search] = {}
        self._searching = trio.Lock()

    # --- savepoints

    @route(RequestCode.CREATE_CUT)
    async def create_savepoint(self, request: Request) -> bytes:
        """Create a savepoint. A retry with the same token changes nothing."""
        header = _SavepointHeader.from_ext(request.ext)
        if await self._has_savepoint(header.name, header.token):
            await self._admission.settle()
            return request.success()
        topics = self._admission.view.tables.topics.all()
        ends = {
            key: end
            for info in topics
            if self._counts(info)
            for key, end in info.ends(self._admission.view.next_offset)
        }
        row = SavepointRow(
            name=header.name, token=header.token, atMs=self._admission.log_time(), groups=header.groups.split()
        )
        await self._put_savepoint(row, ends)
        return request.success()

    @route(RequestCode.RESTORE_CUT)
    async def restore_savepoint(self, request: Request) -> bytes:
        """Restore a savepoint from a backup. For topics that are not in the backup, use their ends at its time."""
        body = RestoredSavepoint.from_json(request.command.body)
        row, restored, ends = body.cut, set(body.topics), dict[int, int]()
        if not await self._has_savepoint(row.name, row.token):
            for info in [each for each in self._state.topics.all() if self._counts(each) and each.name not in restored]:
                for queue in self._queues.served(info):
                    ends[queue.key] = await queue.offset_at(row.atMs) if queue.bounds()[1] else 0
        tables = self._admission.view.tables
        if await self._has_savepoint(row.name, row.token):
            row = tables.rows.get(SAVEPOINTS, row.name) or row
            ends = tables.rows.get(SAVEPOINT_ENDS, row.name) or {}
        infos = {info.name: info for info in tables.topics.all() if info.name in restored}
        tids = {info.tid for info in infos.values()}
        ends = {key: end for key, end in ends.items() if tid_of(key) not in tids}
        for topic, number, end in body.ends:
            if topic in infos:
                if not (0 <= number < infos[topic].queue_count and end >= 0):
                    raise _refused(f"topic {topic} has no offset {end} in queue {number}")
                ends[key_of(infos[topic].tid, number)] = end
        await self._put_savepoint(row, ends)
        return request.success()

    async def _has_savepoint(self, name: str, token: int) -> bool:
        """Return whether this savepoint exists. Raises `Refused` if it does not and cannot be created."""
        try:
            names.check_name(name, "savepoint")
        except names.BadName as error:
            raise _refused(str(error)) from None
        await self._peers.raise_level(ops.LEVEL_4, "savepoints")
        savepoints = self._admission.view.tables.rows.all(SAVEPOINTS)
        if name in savepoints:
            if savepoints[name].token != token:
                raise _refused(f"savepoint {name} already exists: delete it, or choose another name")
            return True
        if len(savepoints) >= SAVEPOINTS_MAX:
            raise _refused(
                f"{self._config.broker_name} has reached the limit of {SAVEPOINTS_MAX} savepoints: delete some first"
            )
        return False

    async def _put_savepoint(self, row: SavepointRow, ends: dict[int, int]) -> None:
        ends = {key: end for key, end in ends.items() if end}
        if len(ends) > SAVEPOINT_QUEUES_MAX:
            raise _refused(
                f"a savepoint can cover at most {SAVEPOINT_QUEUES_MAX} queues, but {len(ends)} have messages in this "
                "replica group"
            )
        await self._admission.apply([SAVEPOINTS.put(row.name, row), SAVEPOINT_ENDS.put(row.name, ends)])

    @route(RequestCode.DELETE_CUT, destructive=True)
    async def delete_savepoint(self, request: Request) -> bytes:
        """Delete a savepoint. Succeed if it does not exist."""
        name = _SavepointHeader.from_ext(request.ext).name
        if self._state.settings.feature_level >= ops.LEVEL_4:
            await self._admission.apply([SAVEPOINTS.delete(name), SAVEPOINT_ENDS.delete(name)])
        return request.success()

    @route(RequestCode.LIST_CUTS, right=INSPECT)
    async def list_savepoints(self, request: Request) -> bytes:
        """List the savepoints."""
        await self._replicator.barrier()
        return request.success(body=encode_body(list(self._state.rows.all(SAVEPOINTS).values())))

    @route(RequestCode.READ_CUT, right=INSPECT)
    async def read_savepoint(self, request: Request) -> bytes:
        """Return all current topics, and a savepoint's offsets for the queues that had messages before it."""
        await self._replicator.barrier()
        ends = self._state.rows.get(SAVEPOINT_ENDS, _SavepointHeader.from_ext(request.ext).name) or {}
        page = Page(request.ext)
        topics = page.sorted_names(info.name for info in self._state.topics.after(page.after) if self._counts(info))
        offsets = [] if page.after else self._rows(ends)  # at most `SAVEPOINT_QUEUES_MAX`
        return request.success(page.ext, body=Places(offsets=offsets, topics=topics).to_json())

    # --- past offsets of a consumer group

    @route(RequestCode.QUERY_PAST_OFFSETS, pool="query", right=see_group("consumerGroup"))
    async def past_offsets(self, request: Request) -> bytes:
        """Return a consumer group's offsets at a past time. If the response sets `more`, repeat the request."""
        header = _PastOffsetsHeader.from_ext(request.ext)
        await self._replicator.barrier()
        if header.timestamp > self._admission.log_time() + AHEAD_MS:
            raise _refused("the timestamp is in the future")
        if self._searching.locked():  # waiting for the lock would tie up the workers that other queries need
            return request.success(body=Places(more=True).to_json())
        async with self._searching:
            try:
                found = await self._search(header)
            except LookupError:
                raise _refused(
                    f"the log for that time was deleted by retention on {self._config.broker_name}"
                ) from None
            except (StoreError, OSError) as error:
                raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the log: {error}") from None
        topics = [topic for topic in found.topics if self._access.sees(request, TOPIC, topic)]
        offsets = [row for row in found.offsets if self._access.sees(request, TOPIC, row[0])]
        return request.success(body=Places(topics=topics, offsets=offsets, more=found.more).to_json())

    async def _search(self, header: _PastOffsetsHeader) -> Places:
        until = trio.current_time() + WORK_S
        search = self._searches.pop(header, None) or await self._begin(header)
        if search is None:
            return Places()
        while await search.step():
            await trio.lowlevel.checkpoint()
            if trio.current_time() >= until:
                self._searches[header] = search
                if len(self._searches) > SEARCHES_MAX:
                    del self._searches[next(iter(self._searches))]
                return Places(more=True)
        if moved := self._rows({key_of(tid, 0): 0 for tid in sorted(search.remapped)}):
            raise _refused(
                f"the logical queues of topic {moved[0][0]} have changed since that time: choose other topics or "
                "a later time"
            )
        unknown = self._rows(dict.fromkeys(search.open, 0))
        # otherwise the log is complete, so the group had not started reading these queues
        if self._store.log.first_index > 1:
            for key in search.open:
                if not await self._was_empty(key, header.timestamp) and (lost := self._rows({key: 0})):
                    raise _refused(
                        f"cannot determine the offset of {header.consumer_group} in queue {queue_of(key)} of "
                        f"topic {lost[0][0]} at that time, because retention has deleted the log that would show "
                        "it: choose other topics or a later time"
                    )
        rows = self._rows(search.found)
        return Places(offsets=rows, topics=sorted({row[0] for row in (*rows, *unknown)}))

    async def _begin(self, header: _PastOffsetsHeader) -> _Search | None:
        state, wanted = self._state, set(header.topics.split())
        group = state.groups.get(header.consumer_group)
        tids = {info.tid for info in state.topics.all() if self._counts(info) and (not wanted or info.name in wanted)}
        offsets: dict[int, int] = {}
        arrived: set[int] = set()
        for key, offset in state.offsets.of_group(group.gid).items() if group is not None else ():
            queue = self._queues.find(key) if tid_of(key) in tids else None
            if queue is None:
                continue
            if queue.has_moved:
                arrived.add(tid_of(key))
            offsets[key] = offset
        if group is None or not offsets:
            return None
        search = _Search(self._store.log, group.gid, offsets, state.applied_index, arrived)
        await search.begin(header.timestamp)
        return search

    async def _was_empty(self, key: int, time_ms: int) -> bool:
        """Return whether a queue that never moved had not received any message by this time."""
        queue = self._queues.find(key)
        if queue is None or queue.has_moved:
            return False
        return not queue.bounds()[1] or await queue.time_at("", 0) > time_ms

    def _counts(self, info: Topic) -> bool:
        return names.is_users_topic(info.name, self._config.cluster_name, self._config.broker_name)

    def _rows(self, offsets: dict[int, int]) -> list[tuple[str, str, int, int]]:
        """Convert offsets to the rows of `Places`, omitting deleted topics."""
        topics = self._state.topics
        return [
            (info.name, self._queues.broker_name(info), queue_of(key), offset)
            for key, offset in offsets.items()
            if (info := topics.by_id.get(tid_of(key))) is not None
        ]


def _refused(text: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, text)
