"""The holds of one push consumer, by which it hands its queues over without repeating a finished message.

The consumer takes a queue before it reads it, and is told what earlier owners have finished. It stores its own progress
with every commit, and releases the queue with the last one. A reset takes effect when the hold reports it, so it does
so once, however often the consumer is told. `broker.consuming.position.hold_rules` has the broker's side.

Where queues cannot be held, offsets are committed as RocketMQ's clients do it. That is so on RocketMQ's brokers, below
feature level 7, and while a master is down. The consumer acquires the hold as soon as that becomes possible.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from math import inf
from typing import NamedTuple

import anyio
from msgspec.structs import replace

from trimq.client.connection import Instance, refusal
from trimq.client.model import Queue
from trimq.client.offset_store import COMMIT_EVERY_S, PARALLEL, OffsetStore
from trimq.client.queue_history import QueueHistory
from trimq.client.queue_reader import QueueLease, Reader
from trimq.client.refusals import FailureStreak
from trimq.client.requests import BrokerApi
from trimq.client.timing import map_concurrently
from trimq.errors import Busy, TrimqError
from trimq.logs import library_log
from trimq.wire.body.heartbeat import MQ
from trimq.wire.body.holds import (
    CHANGES_MAX,
    NO_PROGRESS,
    PAIRS_MAX,
    RENEW_S,
    STARTED_MAX,
    HoldChange,
    HoldRequest,
    HoldResponse,
    HoldResult,
    QueueProgress,
    Stamps,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason

__all__ = ["FORGET_S", "RETRY_S", "Holds", "Taken"]

log = library_log(__name__)

RETRY_S = 0.5
"""The pause after a failed commit. A crash would repeat all that was finished during an outage."""
RELEASE_S = 120.0
"""How long a release is repeated. After that, it waits until its replica group is in the topic's route."""
FORGET_S = 86_400.0
"""How long it waits."""
COMMIT_ATTEMPTS = 10


class _NotNow(Busy):
    """A later request of this consumer has overtaken a change, or its queue has just moved."""


class Taken(NamedTuple):
    """Where to read a queue that was taken."""

    offset: int | None = None
    """None if the group's offset must be queried."""
    progress: QueueProgress = NO_PROGRESS


@dataclass(slots=True)
class _Claim:
    """A queue that this consumer reads, or has asked for."""

    resets: int | None = None
    """The number of resets that the reader has followed. None while the queue is not known to be held."""
    confirmed: int = 0
    """The last offset that the broker confirmed."""
    sent: HoldChange | None = None
    is_stored: bool = False
    """Whether the broker has confirmed `sent`."""
    doubts: int = 0
    """The number of times that it was to be sent again: to renew the hold, or to learn of a reset or a lost copy."""
    answered: int = 0
    """The number of those that came before the latest request which has a response."""
    corrected_to: int | None = None
    """The offset to which a pull has moved the reader since the last response."""
    is_shared: bool = False
    """True if another consumer with this client id holds the queue. Both read it, as in RocketMQ."""
    inherited: Stamps = ()
    may_lend: bool = False

    def stamps(self, lease: QueueLease) -> Stamps:
        return tuple((dict(self.inherited) | lease.stamps).items())


_Outcome = HoldResult | TrimqError | None
"""None means that the replica group does not hold queues."""


class Holds:
    """The holds and commits of one member. `lost` is called with a queue that another member has taken."""

    def __init__(
        self,
        instance: Instance,
        consumer_group: str,
        readers: Mapping[Queue, Reader],
        lost: Callable[[Queue], None],
        *,
        borrows: bool = False,
    ) -> None:
        self.running_in: Callable[[QueueLease], Collection[int]] = lambda _lease: ()
        self.loans_changed: Callable[[QueueLease, QueueProgress], None] = lambda _lease, _news: None
        """Called with what has become of a lease's borrowed messages."""
        self._borrows = borrows
        self.offsets = OffsetStore(BrokerApi(instance), consumer_group, self._uid_of)
        """Commits the offsets of the queues that are not held."""
        self._instance = instance
        self._group = consumer_group
        self._readers = readers
        self._lost = lost
        self._token = f"{instance.rng.getrandbits(64):016x}{instance.clock.wall_ms():x}"
        self._serials = count(1)
        self._claims: dict[Queue, _Claim] = {}
        self._maybe_denied: set[str] = set()
        """The topics that get requests of their own, because a broker refuses a whole request for one missing right."""
        self._releases: dict[Queue, HoldChange] = {}
        """The releases that are not confirmed yet."""
        self._released_at: dict[Queue, float] = {}
        self._unstored: set[Queue] = set()  # membership only
        """The queues whose latest release had progress that the broker lacked."""
        self._refusals = FailureStreak(instance)
        self._committing: dict[str, bool] = {}
        """For each replica group that a task is committing to, whether another commit is due."""
        self._warned_at = -inf
        self._due = anyio.Event()

    def is_held(self, queue: Queue) -> bool:
        claim = self._claims.get(queue)
        return claim is not None and claim.resets is not None

    def may_lend(self, queue: Queue) -> bool:
        """Return whether the queue can be released while its handlers run."""
        return self.is_held(queue) and self._claims[queue].may_lend

    @property
    def unread(self) -> list[Queue]:
        """The queues that may be held although they have no reader, because taking them failed halfway."""
        return [queue for queue in self._claims if queue not in self._readers]

    def _uid_of(self, queue: Queue) -> int | None:
        if (reader := self._readers.get(queue)) is not None:
            return reader.uid
        release = self._releases.get(queue)
        return int(release.uid) if release is not None and release.uid else None

    # Taking

    async def announce(self) -> None:
        """Tell the replica groups that any earlier process with this client id has ended. It may have crashed."""

        async def tell(group: str) -> None:
            while True:
                with suppress(TrimqError):
                    await self._request(group, {})
                    return
                await anyio.sleep(COMMIT_EVERY_S)

        with anyio.move_on_after(RELEASE_S):
            await map_concurrently(tell, [view.name for view in self._instance.routes.groups], most=PARALLEL)

    async def take(self, queues: Collection[Queue]) -> dict[Queue, Taken]:
        """Take queues, and return those that may be read now."""
        unreleased = await self.flush([queue for queue in queues if queue in self._releases])
        changes: dict[Queue, HoldChange] = {}
        for queue in queues:
            if queue not in unreleased:
                self._releases.pop(queue, None)
                self._claims[queue] = _Claim()
                changes[queue] = HoldChange(mq=_mq(queue), action="take", serial=next(self._serials))
        taken: dict[Queue, Taken] = {}
        failures: list[TrimqError] = []

        def settle(queue: Queue, outcome: _Outcome) -> None:
            if isinstance(outcome, TrimqError):
                failures.append(outcome)
            elif outcome is None or outcome.status == "missing":
                taken[queue] = Taken()
            elif outcome.status == "held":
                self._follow(queue, changes[queue], outcome)
                taken[queue] = Taken(outcome.offset, outcome.progress)
            else:
                self._claims.pop(queue, None)

        await self._exchange(changes, settle)
        if failures:
            facts = {"group": self._group, "queues": len(failures), "error": failures[0]}
            log.log(self._refusals.level(failures[0]), "cannot acquire queue yet", extra=facts)
        else:
            self._refusals.reset()
        return taken

    def _follow(self, queue: Queue, change: HoldChange, result: HoldResult) -> None:
        """Adopt the position that the broker has given."""
        claim = self._claims.get(queue)
        if claim is None:
            return  # released meanwhile
        claim.resets, claim.confirmed, claim.inherited = result.resets, result.offset or 0, result.stamps
        claim.sent = replace(
            change, action="keep", resets=result.resets, offset=result.offset, progress=result.progress
        )
        claim.is_stored, claim.may_lend = True, result.lends
        if result.resets:
            self._doubt([queue])  # the next keep tells every later leader that the reset was followed
        if result.offset is not None:
            self.offsets.assume(queue, result.offset)

    # Keeping

    async def run(self) -> None:
        """Store the progress every five seconds, and on request, until cancelled.

        Each replica group has its own task, so that one that is down delays no other.
        """
        renewed_at = checked_at = anyio.current_time()
        async with anyio.create_task_group() as tasks:
            while True:
                with anyio.CancelScope(deadline=checked_at + COMMIT_EVERY_S):
                    await self._due.wait()
                self._due = anyio.Event()
                if anyio.current_time() >= checked_at + COMMIT_EVERY_S:
                    checked_at = anyio.current_time()
                    self._doubt([*filter(self._has_unsafe_copies, self._claims), *self._borrowing()])
                if anyio.current_time() - renewed_at >= RENEW_S:
                    renewed_at = anyio.current_time()
                    self._doubt([queue for queue in self._claims if self.is_held(queue)])
                    self._forget_old_releases()
                for group in sorted({self._instance.routes.owner(queue) for queue in self._queues()}):
                    if group not in self._committing:
                        tasks.start_soon(self._commit_to, group)
                    self._committing[group] = True

    def _has_unsafe_copies(self, queue: Queue) -> bool:
        return queue in self._readers and bool(self._claims[queue].stamps(self._readers[queue].lease))

    def _borrowing(self) -> list[Queue]:
        return [queue for queue, reader in self._readers.items() if reader.lease.history.lent and queue in self._claims]

    def check_loans(self) -> None:
        """Find out what has become of the messages that ran at earlier holders."""
        if queues := self._borrowing():
            self.check_soon(queues)

    def _queues(self) -> list[Queue]:
        releases = (queue for queue in self._releases if self._is_recent(queue) or self.is_routed(queue))
        return [*self._readers, *releases]

    def _is_recent(self, released: Queue) -> bool:
        return anyio.current_time() < self._released_at[released] + RELEASE_S

    def is_routed(self, queue: Queue) -> bool:
        """Return False if a queue's replica group is known to be down, or to be removed."""
        routes = self._instance.routes
        route = routes.known(queue.topic)
        return route is None or route.group(routes.owner(queue)) is not None

    async def _commit_to(self, group: str) -> None:
        owner = self._instance.routes.owner
        while self._committing[group]:
            self._committing[group] = False
            if await self.flush([queue for queue in self._queues() if owner(queue) == group]):
                self._committing[group] = True
                await anyio.sleep(RETRY_S)
        del self._committing[group]

    def _forget_old_releases(self) -> None:
        since = anyio.current_time() - FORGET_S
        self._releases = {queue: change for queue, change in self._releases.items() if self._released_at[queue] > since}
        self._released_at = {queue: self._released_at[queue] for queue in self._releases}
        self._unstored.intersection_update(self._releases)

    def _doubt(self, queues: Iterable[Queue]) -> None:
        for queue in queues:
            self._claims[queue].doubts += 1

    def check_soon(self, queues: Iterable[Queue]) -> None:
        """Find out whether these held queues were reset."""
        self._doubt(queues)
        self.flush_soon()

    def flush_soon(self) -> None:
        self._due.set()

    async def check(self, queue: Queue) -> bool:
        """If the queue is held, find out whether it was reset, move its reader if so, and return True."""
        if not self.is_held(queue):
            return False
        self._doubt([queue])
        await self.flush([queue])
        return True

    def corrected(self, queue: Queue) -> None:
        """Record that the reader follows the response to a pull, because its offset was out of range."""
        self.offsets.forget(queue)
        if (claim := self._claims.get(queue)) is not None:
            claim.confirmed, claim.corrected_to = 0, self._readers[queue].position
            self.check_soon([queue])  # a recreated queue needs a new hold, or the next leader would correct it again

    async def commit(self) -> bool:
        """Store the progress that has changed, and return whether it is stored. Other queues are not waited for."""
        changed = [queue for queue, reader in self._readers.items() if self._has_changed(queue, reader)]
        changed += [queue for queue in self._releases if queue in self._unstored and self.is_routed(queue)]
        for _ in range(COMMIT_ATTEMPTS):
            failures, is_accepted = await self._store(changed)
            if not failures:
                return is_accepted and self._unstored.isdisjoint(self._releases)
            if not is_accepted or not all(isinstance(error, _NotNow) for error in failures.values()):
                break
        return False

    def _has_changed(self, queue: Queue, reader: Reader) -> bool:
        claim = self._claims.get(queue)
        if claim is None or claim.sent is None or not claim.is_stored:
            return True
        return (claim.sent.offset, claim.sent.progress) != (reader.process.commit_offset, reader.lease.progress())

    async def flush(self, queues: Iterable[Queue] | None = None) -> set[Queue]:
        """Store the progress and the releases of these queues, or of all. Return the queues for which that failed."""
        failed, _ = await self._store(self._queues() if queues is None else queues)
        return set(failed)

    async def _store(self, queues: Iterable[Queue]) -> tuple[dict[Queue, TrimqError], bool]:
        """Return the queues whose holds could not be changed, and whether the offsets of all others are committed."""
        changes: dict[Queue, HoldChange] = {}
        plain: dict[Queue, int] = {}
        for queue in queues:
            if queue in self._releases:
                changes[queue] = self._releases[queue]
            elif queue not in self._readers or queue not in self._claims:
                continue
            elif self._claims[queue].is_shared:
                plain[queue] = self._readers[queue].process.commit_offset
            elif (change := self._keep(queue)) is not None:
                changes[queue] = change
        leases = {queue: self._readers[queue].lease for queue in changes if queue in self._readers}
        doubts = {queue: self._claims[queue].doubts for queue in changes if queue in self._claims}
        failures: dict[Queue, TrimqError] = {}
        statuses: dict[Queue, str] = {}

        def settle(queue: Queue, outcome: _Outcome) -> None:
            change = changes[queue]
            if isinstance(outcome, HoldResult):
                statuses[queue] = outcome.status
            if isinstance(outcome, TrimqError):
                failures[queue] = outcome
            elif change.action == "keep" and leases[queue].process.dropped:
                return  # the reader has moved or ended since
            elif outcome is None and change.stamps:  # a slave would accept the offset, although it may lack the copies
                failures[queue] = Busy(f"{queue.group} has not confirmed that the latest retries are replicated")
            elif outcome is None or outcome.status == "missing" or outcome.holder == self._instance.client_id:
                self._not_held(queue, change, outcome)
                if change.offset is not None:
                    plain[queue] = change.offset
            elif change.action == "keep":
                self._kept(queue, change, outcome, doubts[queue])
                claim = self._claims.get(queue) if outcome.safe and outcome.status == "held" else None
                if claim is not None and claim.stamps(leases[queue]) == change.stamps:
                    claim.inherited, leases[queue].stamps = (), {}
            elif self._releases.get(queue) is change:
                del self._releases[queue]

        await self._exchange(changes, settle)
        lost = {queue for queue, status in statuses.items() if status in ("refused", "moved")} - plain.keys()
        lost |= await self.offsets.flush(plain)
        is_accepted = all(statuses.get(queue) == "missing" for queue in lost)  # a deleted queue needs no offset
        for queue, change in changes.items():
            if queue not in failures and self._releases.get(queue) is change and change.resets is None:
                del self._releases[queue]
        if failures and anyio.current_time() >= self._warned_at + COMMIT_EVERY_S:
            self._warned_at = anyio.current_time()
            facts = {"group": self._group, "queues": len(failures), "error": next(iter(failures.values()))}
            log.warning("cannot commit offsets", extra=facts)
        return failures, is_accepted

    def _keep(self, queue: Queue) -> HoldChange | None:
        """Return the change that stores a queue's progress, or None if the broker has it."""
        claim, reader = self._claims[queue], self._readers[queue]
        offset, progress, sent = reader.process.commit_offset, reader.lease.progress(), claim.sent
        stamps = claim.stamps(reader.lease)
        started = tuple(sorted(self.running_in(reader.lease))[:STARTED_MAX])
        state = claim.resets, offset, progress, started
        if sent is not None and (sent.resets, sent.offset, sent.progress, sent.started) == state:
            claim.is_stored &= stamps in ((), sent.stamps)
            if claim.is_stored and claim.answered == claim.doubts:
                return None
            serial = sent.serial  # so the broker need not write anything
        else:
            serial, claim.is_stored = next(self._serials), False
        claim.sent = HoldChange(
            mq=_mq(queue),
            action="keep",
            serial=serial,
            uid=str(reader.uid or ""),
            resets=claim.resets,
            confirmed=claim.confirmed,
            epoch=reader.epoch,
            offset=offset,
            progress=progress,
            stamps=stamps,
            started=started,
            fetched=reader.position,
        )
        return claim.sent

    def _kept(self, queue: Queue, change: HoldChange, result: HoldResult, doubts: int) -> None:
        claim = self._claims.get(queue)
        if claim is None:
            return  # a concurrent request has found the hold lost
        corrected_to, claim.corrected_to = claim.corrected_to, None
        if result.status == "refused":
            del self._claims[queue]
            self._lost(queue)
        elif result.status == "moved" and change.resets is None and result.offset == corrected_to and not change.stamps:
            self._follow(queue, change, result)  # the reader has started there, and its handlers may be running
            self.check_soon([queue])
        elif result.status == "moved":
            self._follow(queue, change, result)
            self._readers[queue].seek(result.offset or 0, QueueHistory(result.progress))
            self.check_soon([queue])
            log.info("offsets reset", extra={"group": self._group, "queue": str(queue), "offset": result.offset})
        elif claim.sent is change:
            claim.resets, claim.confirmed, claim.is_stored = result.resets, change.offset or 0, True
            claim.sent, claim.answered = replace(change, resets=result.resets), doubts
            claim.may_lend = result.lends
            self.offsets.assume(queue, claim.confirmed)
        if result.status == "held" and self._readers[queue].lease.history.lent:
            claim.inherited = tuple((dict(claim.inherited) | dict(result.stamps)).items())
            self.loans_changed(self._readers[queue].lease, result.progress)

    def _not_held(self, queue: Queue, change: HoldChange, result: HoldResult | None) -> None:
        """Record that a change had no effect. Without a result, an existing hold remains, and is updated later."""
        if result is None:
            return
        if change.action == "keep":
            self._claims[queue] = _Claim(is_shared=result.status == "refused")
        elif self._releases.get(queue) is change and change.resets is not None:
            self._releases[queue] = replace(change, resets=None)

    # Releasing

    def release(self, queue: Queue, reader: Reader | None = None, lent: tuple[int, ...] = ()) -> int:
        """Record a queue's final progress, which the next `flush` stores. None of its messages may start any more.

        Return the id of the loan of the messages `lent`.
        """
        if queue not in self._claims:
            return 0
        self._unstored.discard(queue)
        if reader is not None and self._has_changed(queue, reader):
            self._unstored.add(queue)
        claim = self._claims.pop(queue)
        change = HoldChange(mq=_mq(queue), action="release", serial=next(self._serials), resets=claim.resets)
        if reader is not None:
            progress = replace(reader.lease.progress(), window=0, running=None, lent=lent)
            room = PAIRS_MAX - len(progress.attempts) - len(lent)
            change = replace(
                change,
                uid=str(reader.uid or ""),
                confirmed=claim.confirmed,
                epoch=reader.epoch,
                offset=reader.process.commit_offset,
                progress=replace(progress, finished=progress.finished[:room]),
                stamps=claim.stamps(reader.lease),
            )
        self._releases[queue], self._released_at[queue] = change, anyio.current_time()
        return change.serial

    async def settle(self, lease: QueueLease, loan: int, progress: QueueProgress) -> bool:
        """Report on a loan, and return whether the broker still has it. Raises `TrimqError`."""
        queue, outcomes = lease.reader.queue, list[_Outcome]()
        if queue in self._releases and await self.flush([queue]):
            raise _NotNow(f"{queue} is not released yet")
        uid, stamps = str(lease.reader.uid or ""), tuple(lease.stamps.items())
        change = HoldChange(mq=_mq(queue), action="settle", serial=loan, uid=uid, progress=progress, stamps=stamps)
        await self._exchange({queue: change}, lambda _, outcome: outcomes.append(outcome))
        (outcome,) = outcomes
        if isinstance(outcome, HoldResult):
            return outcome.status == "held"
        raise outcome or _NotNow(f"{queue.group} cannot hold queues now")

    async def commit_unreleased(self) -> None:
        """Commit the offsets of the releases that failed. Without a leader, a replica keeps them for the next one."""
        releases = [(queue, change) for queue, change in self._releases.items() if self._is_recent(queue)]
        await self.offsets.flush(
            {queue: change.offset for queue, change in releases if change.offset is not None and not change.stamps}
        )

    # Requests

    async def _exchange(self, changes: Mapping[Queue, HoldChange], settle: Callable[[Queue, _Outcome], None]) -> None:
        """Send the changes to their replica groups, and call `settle` for each as soon as its outcome is known."""
        by_group: dict[tuple[str, str], list[Queue]] = {}
        for queue in changes:
            try:
                alone = queue.topic if queue.topic in self._maybe_denied else ""
                by_group.setdefault((await self._instance.routes.find_owner(queue), alone), []).append(queue)
            except TrimqError as error:
                settle(queue, error)

        async def send(part: tuple[str, list[Queue]]) -> None:
            group, queues = part
            outcomes: Mapping[Queue, _Outcome]
            topics = {queue.topic for queue in queues}
            try:
                outcomes = await self._request(group, {queue: changes[queue] for queue in queues})
                self._maybe_denied -= topics
            except TrimqError as error:
                outcomes = dict.fromkeys(queues, error)
                if error.reason == Reason.MISSING_RIGHT:
                    self._maybe_denied |= topics
                    if len(topics) > 1:
                        await self._exchange({queue: changes[queue] for queue in queues}, settle)
                        return
            for queue in queues:
                settle(queue, outcomes[queue])

        parts = [(group, batch) for (group, _), queues in by_group.items() for batch in _batches(queues, changes)]
        if parts:
            await map_concurrently(send, parts, most=PARALLEL)

    async def _request(self, group: str, changes: Mapping[Queue, HoldChange]) -> Mapping[Queue, _Outcome]:
        if not await self._is_trimq(group):
            return dict.fromkeys(changes)
        body = HoldRequest(
            consumerGroup=self._group,
            clientId=self._instance.client_id,
            token=self._token,
            changes=[*changes.values()],
            borrows=self._borrows,
        )
        response = await self._instance.call(group, Command(code=RequestCode.HOLD_QUEUES, body=body.to_json()))
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return dict.fromkeys(changes)
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        outcomes: dict[Queue, _Outcome] = dict.fromkeys(changes, _NotNow(f"{group} cannot change the hold now"))
        for result in HoldResponse.from_json(response.body).results:
            if result.status != "retry":
                outcomes[Queue(result.mq.topic, result.mq.brokerName, result.mq.queueId)] = result
        return outcomes

    async def _is_trimq(self, group: str) -> bool:
        """Return False if the replica group's brokers are RocketMQ's, which are never sent trimq's requests."""
        link = await self._instance.any_link(group)
        return self._instance.was_trimq(group) if link is None else link.is_trimq


def _mq(queue: Queue) -> MQ:
    return MQ(topic=queue.topic, brokerName=queue.group, queueId=queue.id)


def _batches(queues: Iterable[Queue], changes: Mapping[Queue, HoldChange]) -> Iterator[list[Queue]]:
    """Split queues into lists that fit in one request.

    A request names each queue once. While a topic changes between plain and logical, two `Queue`s can mean the same.
    """
    batch: dict[tuple[str, int], Queue] = {}
    pairs = 0
    for queue in queues:
        more = changes[queue].progress.pairs
        if len(batch) == CHANGES_MAX or pairs + more > PAIRS_MAX or (queue.topic, queue.id) in batch:
            yield list(batch.values())
            batch, pairs = {}, 0
        batch[queue.topic, queue.id] = queue
        pairs += more
    yield list(batch.values())
