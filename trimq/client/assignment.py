"""The queues assigned to one member of a consumer group, which it acquires and releases at each rebalance.

Acquiring a queue determines its first offset. This is the group's committed offset, if there is one. Otherwise it is 0
for a queue that appeared after the consumer subscribed, so that no new message is missed, and `start` for any other
queue. The offset is committed immediately, even for an empty queue, so that a later owner or a restart does not choose
again.

Releasing a queue commits its offset before unlocking it, so that the next owner starts where this one stopped. The next
owner of a held queue (`Holds`) waits for that. The messages that still run are lent (`Loans`). An ordered queue, and
one whose brokers know no loans, is released only when its running handlers have ended.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import anyio
import anyio.abc
import anyio.to_thread

from trimq.client.connection import Instance
from trimq.client.holds import Holds, Taken
from trimq.client.loans import Loan, Loans
from trimq.client.model import Filter, Queue, Rebalance, Start, Tag
from trimq.client.offset_store import PARALLEL, LocalOffsets
from trimq.client.options import PushOptions
from trimq.client.queue_history import QueueHistory
from trimq.client.queue_locks import LOCK_RENEW_S, QueueLocks
from trimq.client.queue_reader import Reader
from trimq.client.queue_source import QueueSource
from trimq.client.refusals import FailureStreak
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.client.shares import Shares
from trimq.client.timing import map_concurrently
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.names import retry_topic
from trimq.wire.body.holds import PAIRS_MAX
from trimq.wire.headers.pull import NO_EPOCH

__all__ = ["REBALANCE_S", "Assignment"]

log = library_log(__name__)


REBALANCE_S = 20.0
"""RocketMQ's rebalance interval. Brokers announce membership changes immediately (code 40), so this is a fallback."""


INCOMPLETE_S = 1.0
"""The delay before an incomplete rebalance is retried."""

JOIN_S = 3.0
"""How long subscribing waits for the first complete assignment before it returns anyway."""

MISSING_S = 1.0
"""How long subscribing waits for a missing topic. A topic that was just created has a route by then."""

JOIN_RETRY_S = 0.1

SETTLE_S = 10.0
"""How long releasing an ordered queue waits for the handler that is processing one of its messages."""

FLUSH_S = 3.0
"""The timeout of the final commit."""

LENT_MAX = PAIRS_MAX // 2
"""A queue with more running messages waits for them, since they would not fit into its release."""

LAST_COMMIT_S = 1.0
"""If that fails, the time for leaving the offsets with a replica that has no leader."""


class Assignment:
    """The queues that one member holds. Call `discover`, `join` and `run`, and finally `leave`."""

    def __init__(
        self,
        instance: Instance,
        options: PushOptions,
        readers: dict[Queue, Reader],
        sink: QueueSource,
        holds: Holds,
        tasks: anyio.abc.TaskGroup,
        changed: Callable[[Rebalance], None],
    ) -> None:
        group = options.group
        self.topics: dict[str, Filter] = dict(options.topics)
        """The topics to read, including the group's retry topic, where broadcast members get redriven dead letters."""
        self.retry_topic = retry_topic(group)
        self.topics[self.retry_topic] = Tag()
        self.readers = readers
        """The readers of the assigned queues."""
        self._instance = instance
        self._api = BrokerApi(instance)
        self._group = group
        self._sink = sink
        self._tasks = tasks
        self._broadcast = options.broadcast
        self._ordered = options.in_queue_order
        self._needs_locks = options.ordered and not options.broadcast
        self._start = options.start
        self._changed = changed
        self._known_at_start: frozenset[Queue] = frozenset()
        self._down_at_start: set[str] = set()  # membership only
        """The replica groups that were down at a subscription. Their queues are not new, although no route had them."""
        self._joined_ms: dict[str, int] = {}
        """The time of each topic's first assignment. With `Start.LAST`, a queue that is acquired later starts at this
        time, so that the group gets everything sent since.
        """
        self._refusals: dict[Queue, FailureStreak] = {}
        self._skipped: set[str] = set()
        """The topics for which the warning about skipping existing messages was logged."""
        self._rebalance_lock = anyio.Lock()
        """Held during a rebalance."""
        self._shares = Shares(instance, self._api, group, options.allocation, everything=options.broadcast)
        self._released: dict[Queue, Reader] = {}
        """The readers of released queues whose final offsets are being stored."""
        self._holds = holds
        self._offsets = holds.offsets
        self._loans = Loans(holds, sink)
        self._has_resigned = False
        """Whether it has left the group, although handlers still run."""
        self._draining: set[Reader] = set()  # membership only
        """The readers of queues that are no longer assigned, and are released when their handlers have ended."""
        path = options.offsets_file
        self._local = LocalOffsets(Path(path), group, self.consumed, self._reader_of) if path is not None else None
        self._left_at: dict[Queue, tuple[Taken, int, int]] = {}
        """For a broadcast member, the progress, uid and epoch of each queue that has left its route, and may return."""
        self._locks = QueueLocks(self._api, group)
        self._rebalance_now = anyio.Event()
        self._scope = anyio.CancelScope()
        self._ended = anyio.Event()
        self._ended.set()

    def consumed(self) -> dict[Queue, int]:
        """Return, for each assigned queue, the offset below which all messages are finished."""
        return {queue: reader.process.commit_offset for queue, reader in self.readers.items()}

    def _reader_of(self, queue: Queue) -> Reader | None:
        return self.readers.get(queue) or self._released.get(queue)

    def rebalance_soon(self) -> None:
        """Request a rebalance, because the members, routes or locks have changed."""
        self._rebalance_now.set()

    async def discover(self) -> None:
        """Record which queues exist before joining, and create missing topics where that is allowed.

        Raises `NoRoute` if no name server responds, and `BadRequest` for an invalid offsets file or a filter that the
        brokers cannot evaluate.
        """
        for topic in self.topics:
            self._instance.routes.want(topic)
        if self._local is not None:
            await self._local.load()

        async def find(topic: str) -> Route | None:
            create = topic != self.retry_topic
            return await self._api.find_topic(self._group, topic, self.topics[topic], create=create)

        routes = await map_concurrently(find, self.topics, most=PARALLEL)
        missing = [topic for topic, route in zip(self.topics, routes, strict=True) if route is None]
        await self._api.warn_of_misspelt(self._group, [topic for topic in missing if topic != self.retry_topic])
        self._known_at_start = frozenset(queue for route in routes if route is not None for queue in route.read_queues)
        await self._note_groups_down()

    async def _note_groups_down(self) -> None:
        if self._start is not Start.FIRST:
            with suppress(TrimqError):  # then their old messages are delivered too
                self._down_at_start.update((await self._instance.namesrv.cluster()).missing)

    async def join(self) -> None:
        """Wait for the first assignment. Messages that are sent after this returns will be delivered.

        Returns after at most three seconds even if the assignment is incomplete, since the topic may not exist yet.
        """
        with anyio.move_on_after(JOIN_S):
            await self._join()
        self._joined_ms = dict.fromkeys(self.topics, self._instance.clock.wall_ms())

    async def add(self, topic: str, wanted: Filter, since_ms: int | None = None) -> None:
        """Add a topic, which is read from the next rebalance on. Raises the same errors as `discover`.

        For a topic that matches a pattern, `since_ms` is the time at which the group subscribed to the pattern.
        """
        self._instance.routes.want(topic)
        try:
            route = await self._api.find_topic(self._group, topic, wanted, create=since_ms is None)
            if since_ms is None:
                await self._note_groups_down()
        except BaseException:
            self._instance.routes.unwant(topic)
            raise
        if route is not None:
            self._known_at_start |= frozenset(route.read_queues)
        if since_ms is not None:
            self._joined_ms[topic] = since_ms
        self.topics[topic] = wanted

    def remove(self, topic: str) -> None:
        """Remove a topic. Its queues are released in the next rebalance."""
        del self.topics[topic]
        self._joined_ms.pop(topic, None)
        self._left_at = {queue: left for queue, left in self._left_at.items() if queue.topic != topic}
        self._instance.routes.unwant(topic)

    async def rejoin(self) -> None:
        """Like `join`, for use after `add` or `remove`. Queues of other topics are not interrupted."""
        with anyio.move_on_after(JOIN_S):
            await self._join()
        for topic in self.topics:
            self._joined_ms.setdefault(topic, self._instance.clock.wall_ms())

    async def _join(self) -> None:
        patience = anyio.current_time() + MISSING_S
        await self._instance.heartbeat_all(self._group)
        for topic in self._missing():
            await self._instance.routes.refresh(topic)  # the leaders have created the group's retry topic by now
        while not await self._rebalance():
            missing = self._missing()
            if self._broadcast and missing == [self.retry_topic]:
                return  # only a redrive needs it
            if set(missing) - {self.retry_topic} and anyio.current_time() > patience:
                return
            await anyio.sleep(JOIN_RETRY_S)
            for topic in missing:
                await self._instance.routes.refresh(topic)

    def _missing(self) -> list[str]:
        return [topic for topic in self.topics if self._instance.routes.known(topic) is None]

    async def run(
        self,
        *beside: Callable[[], Coroutine[None, None, None]],
        task_status: anyio.abc.TaskStatus[None] = anyio.TASK_STATUS_IGNORED,
    ) -> None:
        """Rebalance, commit and renew locks until cancelled or until `leave`. The `beside` tasks run as long."""
        self._ended = anyio.Event()
        try:
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    for work in (self._keep_assigned, *beside):
                        tasks.start_soon(work)
                    if self._local is not None:
                        tasks.start_soon(self._local.run)
                    elif not self._broadcast:
                        tasks.start_soon(self._holds.announce)
                        tasks.start_soon(self._holds.run)
                    if self._needs_locks:
                        tasks.start_soon(self._keep_locks)
                    task_status.started()
        finally:
            self._ended.set()

    async def commit(self) -> bool:
        """Commit the current offsets now, and return whether that has succeeded."""
        if self._local is not None:
            return await self._local.flush()
        return self._broadcast or all([await self._holds.commit(), await self._loans.flush()])

    def reset(self, offsets: Mapping[Queue, int]) -> None:
        """Seek the assigned queues to the offsets to which the brokers have reset the group."""
        held = [queue for queue in offsets if self._holds.is_held(queue)]
        if held:
            self._holds.check_soon(held)
        moved = [queue for queue in offsets if queue in self.readers and not self._holds.is_held(queue)]
        for queue in moved:
            self._offsets.assume(queue, offsets[queue])
            self.readers[queue].seek(offsets[queue])
        if moved:
            log.info("offsets reset", extra={"group": self._group, "queues": len(moved)})

    async def leave(self) -> None:
        """Stop rebalancing, commit the offsets, and release all queues and locks."""
        self._scope.cancel()
        with anyio.move_on_after(2 * FLUSH_S + SETTLE_S, shield=True):
            await self._ended.wait()
            for queue in self._holds.unread:
                self._holds.release(queue)
            await self._release(tuple(self.readers), last=True)
            with anyio.move_on_after(FLUSH_S):
                await self._loans.give_back()
            if self._ordered:
                # locks that were acquired for queues without a reader yet
                await self._locks.release(self._locks.held)

    async def resign(self) -> bool:
        """Hand all queues over while handlers still run, if that is possible. The caller then leaves the group."""
        async with self._rebalance_lock:
            readers = self.readers.values()
            if self._scope.cancel_called or not readers or not all(map(self._may_lend, readers)):
                return False
            if any(self._sink.has_unblocked(reader.lease) for reader in readers):
                return False  # the application may still settle those messages
            self._has_resigned = True
            queues = tuple(self.readers)
            await self._release(queues, lends=True)
            self._notify(frozenset(), frozenset(queues))
            return True

    def forget_topics(self) -> None:
        """Undo `discover`."""
        for topic in self.topics:
            self._instance.routes.unwant(topic)

    async def _keep_assigned(self) -> None:
        complete = False
        while True:
            with anyio.move_on_after(REBALANCE_S if complete else INCOMPLETE_S):
                await self._rebalance_now.wait()
            self._rebalance_now = anyio.Event()
            try:
                complete = await self._rebalance()
            except TrimqError as error:
                complete = False
                log.warning("rebalance failed", extra={"group": self._group, "error": error})

    async def _rebalance(self) -> bool:
        """Acquire and release queues, and return whether the assignment is complete."""
        async with self._rebalance_lock:
            return self._has_resigned or await self._rebalance_locked()

    async def _rebalance_locked(self) -> bool:
        topics = {topic: topic != self.retry_topic for topic in self.topics}
        change = await self._shares.change(topics, self._active())
        released = await self._hand_over(change.lost)
        await self._give_back(keep=frozenset(change.gained))
        free = tuple(queue for queue in change.gained if queue not in self.readers and queue not in self._released)
        if self._needs_locks and free:
            free = await self._locks.take(free)
        if self._broadcast:
            taken = await self._acquire_all(dict.fromkeys(free, Taken()))
        else:
            taken = await self._acquire_all(await self._holds.take(free))
        if taken or released:
            self._notify(frozenset(taken), frozenset(released))
        self._sink.pauses.forget(lambda queue: queue in change.elsewhere or queue.topic not in self.topics)
        return change.complete and len(taken) == len(change.gained)

    def _active(self) -> frozenset[Queue]:
        return frozenset(queue for queue, reader in self.readers.items() if reader not in self._draining)

    async def _hand_over(self, queues: Iterable[Queue]) -> tuple[Queue, ...]:
        """Release queues and return them, except those that wait for their handlers in the background."""
        idle: list[Queue] = []
        for queue in queues:
            reader = self.readers.get(queue)
            if reader is None or reader in self._draining:
                continue
            if self._broadcast or self._holds.is_held(queue) or self._sink.is_storing(reader.lease):
                self._sink.retire(reader)
                if self._sink.is_busy(queue) or self._sink.is_storing(reader.lease):
                    self._draining.add(reader)
                    self._tasks.start_soon(self._drain, reader)
                    self._holds.flush_soon()  # a member without holds starts at the committed offset now
                    continue
            idle.append(queue)
        if idle:
            await self._release(tuple(idle))
        return tuple(idle)

    async def _drain(self, reader: Reader) -> None:
        if self._may_lend(reader):
            await self._sink.drain_unblocked(reader.lease)
        if self._may_lend(reader):
            await self._revoke(reader, lends=True)
        else:
            await self._sink.drain(reader.lease)
            await self._revoke(reader)

    def _may_lend(self, reader: Reader) -> bool:
        """A suspect stays with its queue, whose hold counts its crashes."""
        fits = len(self._sink.running(reader.lease)) <= LENT_MAX
        return self._holds.may_lend(reader.queue) and reader.lease.history.running is None and fits

    def hold_lost(self, queue: Queue) -> None:
        """Give up a queue that another member has taken, because the broker took this one for dead."""
        log.warning("another member has taken this queue", extra={"group": self._group, "queue": str(queue)})
        reader = self.readers[queue]
        self._sink.retire(reader)
        self._draining.add(reader)
        self._tasks.start_soon(self._revoke, reader)

    async def _revoke(self, reader: Reader, *, lends: bool = False) -> None:
        if self.readers.get(reader.queue) is reader:
            await self._release((reader.queue,), lends=lends)
            self._notify(frozenset(), frozenset([reader.queue]))
            self.rebalance_soon()
        self._draining.discard(reader)

    async def _give_back(self, keep: frozenset[Queue]) -> None:
        """Release the holds and locks of queues that were never read, and are no longer assigned."""
        for queue in self._holds.unread:
            if queue not in keep:
                self._holds.release(queue)
                self._holds.flush_soon()
        needed = keep.union(self.readers, self._released)
        with anyio.move_on_after(FLUSH_S):
            await self._locks.release([queue for queue in self._locks.held if queue not in needed])

    async def _acquire_all(self, queues: Mapping[Queue, Taken]) -> list[Queue]:
        """Acquire queues concurrently, so that one without a leader does not delay the others."""
        taken: list[Queue] = []
        limiter = anyio.CapacityLimiter(PARALLEL)

        async def acquire(queue: Queue) -> None:
            async with limiter:
                if await self._acquire(queue, queues[queue]):
                    taken.append(queue)

        async with anyio.create_task_group() as tasks:
            for queue in sorted(queues):
                tasks.start_soon(acquire, queue)
        return taken

    async def _acquire(self, queue: Queue, taken: Taken) -> bool:
        uid = self._local.uids.get(queue) if self._local is not None else None
        epoch = self._local.epochs.get(queue, NO_EPOCH) if self._local is not None else NO_EPOCH
        taken, uid, epoch = self._left_at.pop(queue, (taken, uid, epoch))
        try:
            offset = await self._first_offset(queue) if taken.offset is None else taken.offset
        except TrimqError as error:
            level = self._refusals.setdefault(queue, FailureStreak(self._instance)).level(error)
            log.log(level, "cannot acquire queue yet", extra={"queue": str(queue), "error": error})
            return False
        self._refusals.pop(queue, None)
        wanted = self.topics.get(queue.topic)
        if wanted is None:
            return False  # its topic was removed meanwhile
        reader = self.readers[queue] = Reader(
            self._instance,
            self._api,
            self._group,
            queue,
            wanted,
            offset,
            self._sink,
            partial(self._holds.corrected, queue),
            uid,
            epoch=epoch,
            history=QueueHistory(taken.progress),
            check_hold=partial(self._holds.check, queue),
        )
        self._tasks.start_soon(reader.run)
        return True

    async def _first_offset(self, queue: Queue) -> int:
        if self._broadcast:
            kept = self._local.get(queue) if self._local is not None else None
            return kept if kept is not None else await self._start_of(queue)
        position = await self._api.group_position(self._group, queue)
        if (committed := position.offset) is not None:
            self._offsets.assume(queue, committed)
            return committed
        if queue.topic == self.retry_topic:
            return 0
        chosen = await self._start_of(queue)
        offset = position.start_for(chosen)
        if not position.provisional:  # without a leader it cannot be committed now; the offset store commits it later
            await self._api.commit(self._group, queue, offset)
            self._offsets.assume(queue, offset)
        if 0 < offset == chosen and self._start is Start.LAST and queue.topic not in self._skipped:
            self._skipped.add(queue.topic)
            log.warning(
                "a new consumer group skips existing messages unless it starts at Start.FIRST; to receive them "
                "now, run: trimq group reset %s %s --to first",
                self._group,
                queue.topic,
            )
        return offset

    async def _start_of(self, queue: Queue) -> int:
        joined_ms = self._joined_ms.get(queue.topic)
        if queue not in self._known_at_start and (queue.group not in self._down_at_start or joined_ms is None):
            return 0
        start = Start.LAST if queue.topic == self.retry_topic else self._start
        if start is Start.LAST and joined_ms is not None:
            return await self._api.offset_at(queue, joined_ms)
        return await self._api.offset_of(queue, start)

    async def _release(self, queues: tuple[Queue, ...], *, last: bool = False, lends: bool = False) -> None:
        """Release queues. This is shielded, because a partly released queue would stay locked for a minute."""
        with anyio.CancelScope(shield=True):
            if self._ordered:
                await self._settle(queues)
            with anyio.move_on_after(FLUSH_S):
                await self._commit_and_unlock(queues, last=last, lends=lends)
            with anyio.move_on_after(LAST_COMMIT_S):
                await self._holds.commit_unreleased()
            for queue in queues:
                self._released.pop(queue, None)

    async def _settle(self, queues: tuple[Queue, ...]) -> None:
        """Wait for the queues' running handlers, so that in strict order the next owner starts after their work."""
        readers = [self.readers[queue] for queue in queues if queue in self.readers]
        with anyio.move_on_after(SETTLE_S):
            async with anyio.create_task_group() as tasks:
                for reader in readers:
                    tasks.start_soon(self._sink.settle, reader.lease)

    async def _commit_and_unlock(self, queues: tuple[Queue, ...], *, last: bool, lends: bool) -> None:
        """With `last`, also repeat the earlier releases that failed."""
        consumed: dict[Queue, int] = {}
        for queue in queues:
            reader = self.readers.pop(queue, None)
            if reader is None:
                continue  # already released: a rebalance and a lost lock coincided
            consumed[queue], self._released[queue] = reader.process.commit_offset, reader
            if self._broadcast and reader.uid and queue.topic in self.topics:
                self._left_at[queue] = Taken(consumed[queue], reader.lease.progress()), reader.uid, reader.epoch
            if self._needs_locks and self._sink.has_blocks(queue):
                log.warning(
                    "handler has not finished, its queue stays locked until the lock expires",
                    extra={"queue": str(queue)},
                )
                self._locks.forget(queue)
            running = tuple(sorted(self._sink.running(reader.lease))) if lends else ()
            serial = self._holds.release(queue, reader, running)
            if running:
                self._loans.add(loan := Loan(reader.lease, serial, running))
                self._tasks.start_soon(self._loans.run, loan)
            else:
                reader.drop()
        if self._local is not None:
            await self._local.flush(consumed)
        await self._holds.flush(None if last else consumed)
        for queue in consumed:
            self._offsets.forget(queue)
        if self._ordered:
            await self._locks.release(consumed)

    def _notify(self, gained: frozenset[Queue], lost: frozenset[Queue]) -> None:
        held = frozenset(self.readers)
        log.info(
            "queues assigned",
            extra={"group": self._group, "gained": len(gained), "lost": len(lost), "held": len(held)},
        )
        self._changed(Rebalance(gained, lost, held))

    async def _keep_locks(self) -> None:
        """Renew the locks every 20 s, or more often after a failure. Release any queue whose lock was lost."""
        pause = LOCK_RENEW_S / 2
        while True:
            await anyio.sleep(pause)
            queues = frozenset(self.readers)
            await self._locks.take(queues)
            pause = LOCK_RENEW_S if all(self._locks.is_fresh(queue) for queue in queues) else INCOMPLETE_S
            if lost := sorted(queue for queue in queues & self._active() if not self._locks.trusted(queue)):
                log.warning("queue locks lost", extra={"group": self._group, "queues": len(lost)})
                if released := await self._hand_over(lost):
                    self._notify(frozenset(), frozenset(released))
                self.rebalance_soon()
