"""Transactions: half messages, commit and rollback, checks with producers, and the list of open transactions.

A half message is stored as a plain message in the half topic, out of reach of consumers, with properties that name its
real topic and queue. Committing writes a second record to the real topic, with the same content but without those
properties. The functions that build these records are pure.

**Ending** (`TransactionProcessor`). A commit is one entry with both the message in its real topic and op 17, which ends
the half message, so it is atomic across failovers. Decisions are recorded (`broker.metadata.transactions`). A retry
after a lost response gets the same response, and a conflicting request gets an error that names the earlier decision.
After the half message has been read, checking in the leader's view that it is still open and adding the entry are one
step, so two racing requests cannot both succeed.

**Checks** (`TransactionChecks`) query the producers of half messages that stay undecided, and eventually give up. One
task on the ready leader handles all of them, and visits only those that are due (`check_schedule.py`). Each check is
logged (op 18), so the count survives a failover. A check counts only if it is sent to a live producer, which may be
connected to any replica. After `transactionCheckMax` checks, or when it is older than the retention time, a half
message is moved to TRANS_CHECK_MAX_TIME_TOPIC and ended in the same entry. An operator can inspect it there and resume
the checks.

A producer handles checks one at a time and may fall far behind. While it is still responding about half messages that
were stored before a given check was sent, it may not have reached that check. Repeating the check would only lengthen
its backlog, and use up the checks of a transaction that it is going to commit. In that case, the next check waits until
the producer group has been silent for one interval per check already sent.

RocketMQ appends a half message again when it checks it, to advance its queue. Here a table tracks the open
transactions, so a half message stays in place and END_TRANSACTION always finds it at the same offsets.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from itertools import groupby, islice, takewhile
from typing import NamedTuple

import trio
from msgspec import Struct

from broker.accounts import PUB, TOPIC
from broker.auth.rights import INSPECT, LOGIN
from broker.config import BrokerConfig
from broker.deferred.check_schedule import Audience, CheckSchedule
from broker.deferred.delay import DELAY_TOPIC, addressed, divert, real_queue, undiverted
from broker.deferred.delay_routing import TIMER_TOPIC, DelayRouter, due_of
from broker.hooks import Component, blocks_drain, leader_task, retains_log
from broker.log.admission import Admission
from broker.log.dedup import stamped
from broker.log.requests import PutMessage, Refused
from broker.log.steady_time import STEP_MS
from broker.metadata.clients import ClientTable
from broker.metadata.ops import key_of
from broker.metadata.reused_positions import is_another_message
from broker.metadata.state import GroupState
from broker.metadata.transactions import OPEN_MAX, End, Ended, Half, HalfChecked, HalfEnd, OpenHalf
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.client_calls import ClientReach
from broker.server.metrics import Counters
from broker.server.request import Request
from broker.server.routes import route
from broker.store.errors import StoreError, TierError
from broker.store.message_store import MessageStore
from broker.store.queue_index import UNIT_WORDS
from broker.topics.copies import copy_of
from trimq.env import Clock
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.ids import offset_message_id, parse_offset_message_id
from trimq.message.names import GIVEN_UP_TOPIC, HALF_TOPIC, TRANSIT_TOPIC
from trimq.message.record import Record, pack_record, unpack_record
from trimq.message.sysflag import TRANSACTION_COMMIT, TRANSACTION_MASK
from trimq.wire.body.transactions import OpenTransaction, TransactionList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode
from trimq.wire.headers.transaction import CheckTransactionHeader, EndTransactionHeader, ResumeCheckHeader, make_handle
from trimq.wire.reasons import Reason

__all__ = [
    "CHECK_TIMES",
    "GIVEN_UP_TOPIC",
    "HALF_TOPIC",
    "IMMUNITY",
    "OP_TOPIC",
    "Deferral",
    "TransactionChecks",
    "TransactionProcessor",
    "committed",
    "given_up",
    "halve",
    "shown",
]


log = logging.getLogger(__name__)

OP_TOPIC = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
"""RocketMQ's topic of end markers. It exists for tools that expect it, and stays empty because ends are log ops."""
IMMUNITY = "CHECK_IMMUNITY_TIME_IN_SECONDS"
CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
NOWHERE_S = 5.0
"""The minimum interval between searches of the other replicas for a producer group that has no live member."""
IMMUNITY_S_MAX = 3 * 86_400
"""The longest check immunity. It is limited because the log is retained from the oldest undecided half message."""

SLICE = 4096
"""The number of half messages to schedule before yielding to other tasks."""
BATCH = 256
"""The maximum number of half messages checked or given up in one entry."""
COMMITS_MAX = 32
COMMIT_BYTES_MAX = 128 << 10
"""Limits on the number and size of commits that are stored together, so that all fit in one entry."""
RETRIED_MAX = 32
"""The maximum number of producer groups without a local member that one pass retries."""
LISTED_MAX = 100
"""The maximum number of undecided transactions listed for operators. Each is read from the log."""
CHECKED_ID_BYTES_MAX = 4096
"""The longest id that fits a check request, whose header has it twice at up to six bytes of JSON per byte."""
TRANSIT_WAIT_S = 2.0
"""How long one commit request waits for its message to reach a logical queue that has moved."""
TRANSIT_POLL_S = 0.005
TICK_MAX_S = 5.0
TICK_MIN_S = 0.05

_OUTCOMES = {End.COMMIT: "committed", End.ROLLBACK: "rolled back", End.GIVEN_UP: f"given up (see {GIVEN_UP_TOPIC})"}


class Deferral:
    """The last step of the produce pipeline, for messages that must not be visible immediately."""

    def __init__(self, config: BrokerConfig, state: GroupState, admission: Admission, delays: DelayRouter) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._delays = delays

    def defer(self, message: PutMessage, found: dict[str, str]) -> None:
        """Turn the message into a half or delayed message if its properties, `found`, request it. Raises `Refused`."""
        if found.get("TRAN_MSG", "").lower() == "true" and not (message.reconsume_times and found.get("DELAY")):
            self._check_transactions()
            topic, queue = message.topic, self._delays.queue_of(message)
            halve(message, found, queue)
            if "DELAY" in found or not found.keys().isdisjoint(properties.TIMER_KEYS):
                self._check_delay(message, topic, queue, found)
        else:
            self._delays.place(message, found)

    def _check_delay(self, half: PutMessage, topic: bytes, queue: int, found: dict[str, str]) -> None:
        """Raise `Refused` now if the commit would be refused, which comes after the application's local work."""
        trial = copy(half)
        trial.topic, trial.queue_id = topic, queue
        trial.properties = stamped(properties.without(half.properties, *properties.PLACE), self._admission.sends.stamp)
        self._delays.place(trial, found)

    def _check_transactions(self) -> None:
        if self._config.reject_transactions:
            raise Refused(
                ResponseCode.NO_PERMISSION,
                f"broker {self._config.broker_name} does not accept transactional messages (rejectTransactionMessage)",
            )
        open_halves = len(self._state.transactions.open)
        if open_halves >= OPEN_MAX:
            raise Refused(
                ResponseCode.SYSTEM_BUSY,
                f"this replica group has reached its limit with {open_halves} undecided transactions: commit or "
                "roll back some first",
            )
        if self._admission.view.topic(HALF_TOPIC.encode()) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this replica group is still initializing: try again")


def halve(message: PutMessage, found: dict[str, str], queue: int) -> None:
    """Turn `message`, whose properties are `found`, into a half message for `queue` of its topic. Raises `Refused`."""
    if not found.get(properties.PGROUP):
        if "\x02" in message.producer_group:
            raise Refused(ResponseCode.MESSAGE_ILLEGAL, "the producer group name contains the character 0x02")
        group = message.producer_group.encode(errors="replace")
        message.properties = properties.updated(message.properties, {b"PGROUP": group})
    immunity_ms = _immunity_ms(found.get(IMMUNITY, ""))
    message.transaction_id = found.get(properties.UNIQ_KEY, "")
    divert(message, queue, HALF_TOPIC, 0)
    message.sys_flag &= ~TRANSACTION_MASK
    message.mark = lambda _queue, offset, position: Half(offset, position, immunity_ms)


def _immunity_ms(text: str) -> int:
    """Parse a check immunity time. Return 0, meaning the broker's default, if it is empty or -1."""
    if text in ("", "-1"):
        return 0
    seconds = int(text) if text.isascii() and text.isdigit() and len(text) < 10 else -1
    if not 0 <= seconds <= IMMUNITY_S_MAX:
        raise Refused(
            ResponseCode.MESSAGE_ILLEGAL,
            f"{IMMUNITY} must be a whole number of seconds from 0 to {IMMUNITY_S_MAX}, got {text[:20]!r}",
        )
    return seconds * 1000


def committed(half: Record) -> PutMessage | None:
    """Return the message that a half message becomes in its real topic, or None if it names no real topic."""
    message = undiverted(half, properties.without(half.properties, *properties.PLACE))  # any delay starts now
    if message is None:
        return None
    message.sys_flag = message.sys_flag & ~TRANSACTION_MASK | TRANSACTION_COMMIT
    message.prepared_offset = half.position
    return message


def given_up(half: Record, checks: int) -> PutMessage:
    """Return the copy, kept for operators, of a half message that no producer decided."""
    message = copy_of(half)
    message.topic, message.queue_id = GIVEN_UP_TOPIC.encode(), 0
    message.properties = properties.annotated(message.properties, {CHECK_TIMES.encode(): b"%d" % checks})
    return message


def shown(half: Record, check: int) -> bytes:
    """Encode a half message for the check with this number, with its real topic and queue."""
    topic = properties.get(half.properties, b"REAL_TOPIC") or half.topic
    return pack_record(
        topic=topic,
        queue_id=real_queue(half),
        queue_offset=half.queue_offset,
        position=half.position,
        flag=half.flag,
        sys_flag=half.sys_flag,
        born_ms=half.born_ms,
        born_host=half.born_host,
        store_ms=half.store_ms,
        store_host=half.store_host,
        reconsume_times=half.reconsume_times,
        prepared_offset=half.prepared_offset,
        body=half.body,
        properties=properties.annotated(half.properties, {CHECK_TIMES.encode(): b"%d" % check}),
    )


def _real_topic(half: Record) -> str:
    return (properties.get(half.properties, b"REAL_TOPIC") or b"").decode()


def _producer_group(record: Record) -> str:
    return (properties.get(record.properties, b"PGROUP") or b"").decode(errors="replace")


class _Response(NamedTuple):
    stored_ms: int
    """The store time of the half message that it was about."""
    at_ms: int
    may_send: Callable[[str], bool]
    """Returns whether its account may send to a topic, and so gets the checks of its transactions."""


class TransactionChecks(Component):
    """Checks undecided transactions with their producers, and gives up on them. Runs on the ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        clock: Clock,
        counters: Counters,
        reach: ClientReach,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._clock = clock
        self._counters = counters
        self._reach = reach
        self._schedule = CheckSchedule()
        self._newest = -1
        """The offset of the newest half message in the schedule."""
        self._nowhere: dict[Audience, float] = {}
        """Audience with no authorised member at any replica → when to search again. Ordered by that time."""
        self._responded: dict[str, dict[str, _Response]] = {}
        """Producer group → account → its last response to a check. No right protects a producer group's name."""
        self._opaque = 0
        self._tick_s = min(
            TICK_MAX_S,
            max(
                TICK_MIN_S,
                min(self._config.transaction_timeout_ms, self._config.transaction_check_interval_ms) / 4000,
            ),
        )

    @leader_task
    async def run_term(self) -> None:
        """Run checks until cancelled."""
        while True:
            self._schedule, self._newest = CheckSchedule(), -1
            shift_ms = self._admission.clock_shift_ms()
            while self._admission.clock_shift_ms() == shift_ms:  # start again after the clock was set back
                await trio.sleep(self._tick_s)
                await self._pass()

    async def _pass(self) -> None:
        now, schedule = self._clock.wall_ms(), self._schedule
        longest_ms = self._config.transaction_check_max * self._config.transaction_check_interval_ms
        self._responded = {
            group: recent
            for group, responses in self._responded.items()
            if (recent := {account: last for account, last in responses.items() if now - last.at_ms < longest_ms})
        }
        for audience in list(takewhile(lambda each: self._nowhere[each] <= trio.current_time(), self._nowhere)):
            del self._nowhere[audience]
        schedule.prune(self._state.transactions.open)
        await self._schedule_new()
        for audience in schedule.audiences_to_retry(self._clients.producer_groups(), RETRIED_MAX):
            count = 1  # probe with the oldest one first
            while (offsets := schedule.take_parked(audience, count)) and await self._visit(offsets, now):
                count = min(2 * count, BATCH)
        while offsets := schedule.take_due(now, BATCH):
            await self._visit(offsets, now)

    async def _schedule_new(self) -> None:
        transactions = self._state.transactions
        offsets = transactions.opened_after(self._newest)
        self._newest = offsets[-1] if offsets else self._newest
        for at in range(0, len(offsets), SLICE):
            for offset in offsets[at : at + SLICE]:
                if (half := transactions.open.get(offset)) is not None:
                    self._schedule.add(offset, self._due_ms(half, self._clock.wall_ms()))
            await trio.lowlevel.checkpoint()

    def _due_ms(self, half: OpenHalf, if_ahead_ms: int) -> int:
        """Return when to check a half message. If its time is far ahead of the clock, count from `if_ahead_ms`."""
        since_ms = half.checked_ms or half.begun_ms
        if since_ms > self._clock.wall_ms() + STEP_MS:
            since_ms = if_ahead_ms
        if half.checked_ms:
            return since_ms + self._config.transaction_check_interval_ms
        return since_ms + (half.immunity_ms or self._config.transaction_timeout_ms)

    def responded(self, group: str, account: str, half: Record, may_send: Callable[[str], bool]) -> None:
        """Record a producer's response to a check of this half message. It may be a duplicate."""
        self._responded.setdefault(group, {})[account] = _Response(half.store_ms, self._clock.wall_ms(), may_send)

    def _is_queued(self, audience: Audience, half: OpenHalf, now: int) -> bool:
        """Return whether the producer group may still be working on checks sent before the last check of `half`."""
        group, topic = audience
        patience_ms = half.checks * self._config.transaction_check_interval_ms
        return bool(half.checks) and any(
            last.stored_ms <= half.checked_ms and now - last.at_ms < patience_ms and last.may_send(topic)
            for last in self._responded.get(group, {}).values()
        )

    async def _visit(self, offsets: Sequence[int], now: int) -> bool:
        """Check or give up these half messages, and reschedule those that stay undecided.

        Return False if any had to be parked because no producer was reachable.
        """
        await self._replicator.capacity()
        schedule, interval_ms = self._schedule, self._config.transaction_check_interval_ms
        soon = now + max(1, interval_ms // 4)
        audiences: dict[Audience, list[Record]] = {}
        for offset in offsets:
            half = self._state.transactions.open.get(offset)
            if half is None:
                continue
            if (due_ms := self._due_ms(half, 0)) > now:
                schedule.add(offset, due_ms)
                continue
            record = await self._read(half.position)
            if record is None and await self._store.is_given_up(half.position):
                self._discard(offset)
                continue
            if record is None:
                schedule.add(offset, soon)  # unreadable for now, but a corrupt range is repaired from a peer
                continue
            audience = _producer_group(record), _real_topic(record)
            too_old = self._store.ages.now_ms() - half.begun_ms > self._store.config.retention.reserved_ms
            if self._admission.view.tables.topics.is_orphan(record):
                self._discard(offset)
            elif not too_old and self._is_queued(audience, half, now):
                pass
            elif too_old or half.checks >= self._config.transaction_check_max or not self._can_check(record):
                self._give_up(offset, half, record)
            else:
                audiences.setdefault(audience, []).append(record)
                continue
            schedule.add(offset, soon)  # even if it was just ended, because that entry may be lost
        all_reached = True
        for audience, records in audiences.items():
            if await self._check(audience, records):
                for record in records:
                    schedule.add(record.queue_offset, now + interval_ms)
            else:
                schedule.park(audience, [record.queue_offset for record in records])
                all_reached = False
        return all_reached

    async def _check(self, audience: Audience, records: Sequence[Record]) -> bool:
        """Send check requests to a producer at this replica, or else at another. Return False if there is none."""
        if links := self._reach.producers(audience[0], self._check_request(records[0])):
            open_halves = self._admission.view.tables.transactions.open
            for record in self._count_checks(records):
                # Each check of a transaction goes to the next producer, since any of them may be stuck.
                turn = record.queue_offset + open_halves[record.queue_offset].checks
                links[turn % len(links)].send(encode(self._check_request(record)))
            return True
        if audience in self._nowhere:
            return False
        # Some clients stay connected to a follower.
        if await self._reach.notify_producer(audience[0], [self._check_request(record) for record in records]):
            self._count_checks(records)
            return True
        self._nowhere[audience] = trio.current_time() + NOWHERE_S
        return False

    def _count_checks(self, records: Sequence[Record]) -> list[Record]:
        """Log a check for each record that is still undecided, and return those records."""
        open_halves = self._admission.view.tables.transactions.open
        undecided = [record for record in records if record.queue_offset in open_halves]
        if undecided:
            self._admission.put_ops([HalfChecked([record.queue_offset for record in undecided])])
            self._counters.transactions_checked += len(undecided)
        return undecided

    def _can_check(self, record: Record) -> bool:
        """Return whether the message's id fits in the header of a check request."""
        return len(properties.get(record.properties, b"UNIQ_KEY") or b"") <= CHECKED_ID_BYTES_MAX

    def _check_request(self, record: Record) -> Command:
        self._opaque += 1
        half = self._state.transactions.open.get(record.queue_offset)  # as applied, so without this check
        unique = (properties.get(record.properties, b"UNIQ_KEY") or b"").decode(errors="replace")
        header = CheckTransactionHeader(
            topic=HALF_TOPIC,
            tran_state_table_offset=record.queue_offset,
            commit_log_offset=record.position,
            msg_id=unique,
            transaction_id=unique,
            offset_msg_id=offset_message_id(record.store_host, record.position),
            bname=self._config.broker_name,
        )
        return Command(
            code=RequestCode.CHECK_TRANSACTION_STATE,
            opaque=self._opaque,
            flag=FLAG_ONEWAY,
            ext=header.to_ext(),
            body=shown(record, 1 if half is None else half.checks + 1),
        )

    async def _read(self, position: int) -> Record | None:
        try:
            return unpack_record(self._store.log.cached_record(position) or await self._store.read_record(position))
        except (RecordError, StoreError, OSError):
            return None

    def _discard(self, offset: int) -> None:
        """Roll back a half message that is lost, or whose topic was deleted: a recreated topic must never see it."""
        if offset in self._admission.view.tables.transactions.open:
            self._admission.put_ops([HalfEnd(offset, End.ROLLBACK)])

    def _give_up(self, offset: int, half: OpenHalf, record: Record) -> None:
        if offset not in self._admission.view.tables.transactions.open:
            return  # just ended, but not applied yet
        self._admission.put_batch(
            [given_up(record, half.checks)],
            mark=lambda queue, queue_offset, position: HalfEnd(offset, End.GIVEN_UP, queue, queue_offset, position),
        )
        self._counters.transactions_given_up += 1
        log.warning(
            "gave up on a transaction that its producer group did not commit or roll back",
            extra={
                "group": _producer_group(record),
                "checks": half.checks,
                "position": record.position,
            },
        )

    @blocks_drain
    @retains_log
    async def oldest_position(self) -> int | None:
        """Return the log position from which every replica must retain the log."""
        return self._state.transactions.oldest_position()


class _Commit(Struct):
    """A commit that has been accepted but not stored yet."""

    message: PutMessage
    request: Request
    topic: str
    half_stored_ms: int


class TransactionProcessor(Component):
    """Commits and rolls back transactions. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        access: Access,
        delays: DelayRouter,
        checks: TransactionChecks,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._access = access
        self._delays = delays
        self._checks = checks
        self._resuming = trio.Lock()
        self._commits: dict[int, _Commit] = {}
        """The accepted commits, by the offset of their half message. Empty at every `await`."""

    @route(RequestCode.END_TRANSACTION, pool="client", right=LOGIN)
    async def end(self, request: Request) -> bytes | None:
        """Commit or roll back a transaction. The admission sends the response. Raises `Refused`."""
        header = EndTransactionHeader.from_ext(request.ext)
        if header.commit_or_rollback == 0:
            return request.success()  # "unknown": keep the half message and check it again later
        if header.commit_or_rollback not in (End.COMMIT, End.ROLLBACK):
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"commitOrRollback must be 0 (unknown), 8 (commit) or 12 (rollback), got {header.commit_or_rollback}",
            )
        end = End(header.commit_or_rollback)
        half = await self._half(header)
        self._accept(half, header, request)
        ended = self._admission.view.tables.transactions.ended.get(half.queue_offset)
        if ended is not None:
            await self._admission.settle()  # the first request may be in flight, so wait until its outcome is durable
            return await self._again(request, ended, end)
        if half.queue_offset not in self._admission.view.tables.transactions.open:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                "this transaction ended too long ago for its outcome to be known: search its topic for the message",
            )
        if end is End.ROLLBACK:
            self._rollback(half, request)
        elif self._admission.view.tables.topics.is_orphan(half):
            self._admission.put_ops([HalfEnd(half.queue_offset, End.ROLLBACK)])
            await self._admission.settle()  # until then, a failover could undo the deletion
            raise _topic_deleted(half, Reason.ALREADY_ENDED.ext)
        elif _is_in_transit(message := self._committed(half)):
            # Another replica group assigns the offset, so the response has none.
            self._admission.put_batch([message], ops=[HalfEnd(half.queue_offset, End.COMMIT)])
            self._counters.add("transactions_committed", 1, _real_topic(half))
            self._note_ended([half.store_ms])
            return await self._when_forwarded(request)
        else:
            self._commit(half, message, request)
            self._store_commits()
        return None

    def end_at_once(self, requests: Sequence[Request]) -> list[Request]:
        """Run `end` for the requests of one read, storing their commits together.

        Return the requests that must wait or that fail. They have had no effect, and `end` raises the same error for
        them.
        """
        left: list[Request] = []
        for at in range(0, len(requests), COMMITS_MAX):
            for request in requests[at : at + COMMITS_MAX]:
                try:
                    if not self._end_cached(request):
                        left.append(request)
                except Exception:
                    left.append(request)
            waiting = [each.request for each in self._commits.values()]
            try:
                self._store_commits()
            except Exception:
                left += waiting
        return left

    def _end_cached(self, request: Request) -> bool:
        """End a transaction if it is undecided and its half message is in memory."""
        header = EndTransactionHeader.from_ext(request.ext)
        offset, position, end = header.tran_state_table_offset, header.commit_log_offset, header.commit_or_rollback
        undecided = self._state.transactions.open.get(offset)
        if undecided is None or undecided.position != position or end not in (End.COMMIT, End.ROLLBACK):
            return False
        if offset in self._commits or offset not in self._admission.view.tables.transactions.open:
            return False
        if (raw := self._store.log.cached_record(position)) is None or len(raw) > COMMIT_BYTES_MAX:
            return False
        half = unpack_record(raw)
        self._accept(half, header, request)
        if end == End.ROLLBACK:
            self._rollback(half, request)
        elif _is_in_transit(message := self._committed(half)):
            return False
        else:
            self._commit(half, message, request)
        return True

    def _accept(self, half: Record, header: EndTransactionHeader, request: Request) -> None:
        """Raise `Refused` unless this request may end the transaction."""
        self._access.require(request, PUB, _real_topic(half))
        self._check(half, header)
        if header.from_transaction_check:
            account = self._access.account_of(request.command)
            may_send = partial(self._access.sees, request, TOPIC, actions=(PUB,))
            self._checks.responded(header.producer_group, "" if account is None else account.name, half, may_send)

    async def identify(self, position: int) -> tuple[str, tuple[str, ...]]:
        """Return the real topic and the ids of the half message at a log position, or empty values if there is none."""
        half = await self._read(position)
        if half is None or half.topic != HALF_TOPIC.encode():
            return "", ()
        unique = (properties.get(half.properties, b"UNIQ_KEY") or b"").decode(errors="replace")
        return _real_topic(half), (unique, offset_message_id(half.store_host, half.position))

    async def _half(self, header: EndTransactionHeader) -> Record:
        if header.commit_log_offset >= self._replicator.visible():
            await self._admission.settle()  # a half message is acknowledged on commit, possibly before it is dispatched
        record = await self._read(header.commit_log_offset)
        if record is None or record.topic != HALF_TOPIC.encode():
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"no half message at position {header.commit_log_offset}: it expired or belongs to another "
                "replica group",
                Reason.MESSAGE_GONE.ext,
            )
        return record

    async def _read(self, position: int) -> Record | None:
        if not 0 <= position < self._replicator.visible():
            return None
        try:
            return unpack_record(await self._store.read_record(position))
        except TierError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the message: {error}") from None
        except (RecordError, StoreError, OSError):
            return None

    def _check(self, half: Record, header: EndTransactionHeader) -> None:
        if is_another_message(self._state.tables, half, header.msg_id, header.transaction_id):
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the half message at position {half.position} has another id: the log has lost this transaction",
                Reason.MESSAGE_GONE.ext,
            )
        group = properties.get(half.properties, b"PGROUP") or b""
        if group.decode(errors="replace") != header.producer_group:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"this transaction belongs to another producer group, not to {header.producer_group!r}",
            )
        if half.queue_offset != header.tran_state_table_offset:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the half message at position {half.position} has queue offset {half.queue_offset},"
                f" not {header.tran_state_table_offset}",
            )
        immunity = properties.get(half.properties, IMMUNITY.encode())
        is_open = half.queue_offset in self._admission.view.tables.transactions.open
        if immunity and immunity.isdigit() and is_open and not header.from_transaction_check:
            age_ms = self._clock.wall_ms() - half.born_ms
            if age_ms > max(int(immunity) * 1000, self._config.transaction_timeout_ms):
                raise Refused(
                    ResponseCode.ILLEGAL_OPERATION,
                    f"the transaction is {age_ms / 1000:.0f} s old, past its {IMMUNITY} of {int(immunity)} s: "
                    "only a response to a transaction check can end it now",
                )

    async def _again(self, request: Request, ended: Ended, end: End) -> bytes:
        if ended.end is not end:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the transaction was already {_OUTCOMES[ended.end]} and cannot be {_OUTCOMES[end]}",
                Reason.ALREADY_ENDED.ext,
            )
        if ended.queue_offset < 0:
            return request.success() if end is End.ROLLBACK else await self._when_forwarded(request)
        head = self._as_first_reported(await self._read(ended.position))
        term, response = self._admission.leader_term, request.later()
        frame = term.responses.stored(
            response, ((ended.queue, ended.queue_offset, ended.position),), head, duplicate=True
        )
        return term.repeated_frame(ended.position, response, frame)

    def _as_first_reported(self, record: Record | None) -> PutMessage | None:
        """Return the queue and the recall handle for the response about a committed message, if it is delayed."""
        if record is None or not (topic := _real_topic(record)):
            return None
        head = copy_of(record)
        head.response_queue = real_queue(record)
        if record.topic == TIMER_TOPIC.encode() and (unique := properties.get(record.properties, b"UNIQ_KEY")):
            name = self._config.broker_name
            head.recall_handle = make_handle(topic, name, due_of(record), unique.decode(errors="replace"))
        return head

    async def _when_forwarded(self, request: Request) -> bytes:
        """Respond once the messages in transit have arrived, so that no later send overtakes a commit."""
        info = self._admission.view.topic(TRANSIT_TOPIC.encode())
        if info is None or request.command.is_oneway:
            return request.success()
        key = key_of(info.tid, 0)
        end = self._admission.view.next_offset(key)
        with trio.move_on_after(TRANSIT_WAIT_S):
            await self._admission.settle()
            pause_s = TRANSIT_POLL_S
            while self._store.queues.first_offset(key) < end:
                await trio.sleep(pause_s)
                pause_s *= 1.5
            return request.success()
        raise Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE,
            "the committed message has not reached its queue, which has moved to another replica group: commit again",
        )

    def _rollback(self, half: Record, request: Request) -> None:
        self._admission.put_batch([], request.later(request.success()), ops=[HalfEnd(half.queue_offset, End.ROLLBACK)])
        self._counters.add("transactions_rolled_back", 1, _real_topic(half))
        self._note_ended([half.store_ms])

    def _note_ended(self, stored_ms: Sequence[int]) -> None:
        now_ms = self._admission.log_time()
        self._counters.latencies.transactions.add_all([now_ms - each for each in stored_ms])

    def _committed(self, half: Record) -> PutMessage:
        """Return the message that a commit stores, before the next `await`. Raises `Refused`."""
        message, view = committed(half), self._admission.view
        if message is None or view.topic(message.topic) is None or view.tables.topics.is_orphan(half):
            raise _topic_deleted(half)
        self._delays.place(message, properties.parse(message.properties))
        if not addressed(message, view.topic):
            raise _topic_deleted(half)
        return message

    def _commit(self, half: Record, message: PutMessage, request: Request) -> None:
        message.mark = partial(HalfEnd, half.queue_offset, End.COMMIT)
        self._commits[half.queue_offset] = _Commit(message, request, _real_topic(half), half.store_ms)

    def _store_commits(self) -> None:
        """Store the accepted commits atomically in one entry. Raises the same errors as `Sends.put_each`."""
        commits, self._commits = self._commits.values(), {}
        if commits:
            self._admission.sends.put_each([(each.message, each.request.later()) for each in commits])
            for topic, same in groupby([each.topic for each in commits]):
                self._counters.add("transactions_committed", len(list(same)), topic)
            self._note_ended([each.half_stored_ms for each in commits])

    @route(RequestCode.LIST_TRANSACTIONS, pool="query", right=INSPECT)
    async def undecided(self, request: Request) -> bytes:
        """Return the number of undecided transactions, and list the oldest."""
        await self._replicator.barrier()
        open_halves = self._state.transactions.open
        oldest = []
        for offset, half in list(islice(open_halves.items(), LISTED_MAX)):
            record = await self._read(half.position)
            found = properties.parse(record.properties) if record is not None else {}
            oldest.append(
                OpenTransaction(
                    topic=found.get("REAL_TOPIC", ""),
                    msgId=found.get(properties.UNIQ_KEY, ""),
                    producerGroup=found.get(properties.PGROUP, ""),
                    begunMs=half.begun_ms,
                    checks=half.checks,
                    checkedMs=half.checked_ms,
                    offset=offset,
                )
            )
        since_ms = request.ext.get("givenUpSince", "")
        newest = await self._given_up_since(int(since_ms)) if since_ms.isdecimal() else []
        return request.success(body=TransactionList(open=len(open_halves), oldest=oldest, givenUp=newest).to_json())

    async def _given_up_since(self, since_ms: int) -> list[OpenTransaction]:
        if (topic := self._state.topics.get(GIVEN_UP_TOPIC.encode())) is None:
            return []
        key, listed = key_of(topic.tid, 0), []
        first = max(await self._store.offset_by_time(key, since_ms), self._store.queues.next_offset(key) - LISTED_MAX)
        for position in (await self._store.queues.units(key, first, LISTED_MAX))[::UNIT_WORDS]:
            record = await self._read(position)
            if record is not None and not await self._has_other_copy(record):
                listed.append(OpenTransaction(topic=_real_topic(record), producerGroup=_producer_group(record)))
        return listed

    @route(RequestCode.RESUME_CHECK_HALF_MESSAGE)
    async def resume(self, request: Request) -> bytes | None:
        """Store a half message, or its given-up copy, as a new half message whose checks start again."""
        header = ResumeCheckHeader.from_ext(request.ext)
        try:
            _, position = parse_offset_message_id(header.msg_id)
        except RecordError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, str(error)) from None
        record = await self._read(position)
        if record is None or record.topic not in (HALF_TOPIC.encode(), GIVEN_UP_TOPIC.encode()):
            raise Refused(ResponseCode.SYSTEM_ERROR, f"no half message at position {position}")
        async with self._resuming:
            await self._admission.settle()  # so that the key index has the previous request's half message
            await self._check_resumable(record)
            if self._admission.view.tables.topics.is_orphan(record):
                raise _topic_deleted(record)
            self._admission.put_batch(
                [_as_new_half(record)],
                request.later(request.success()),
                mark=lambda _queue, queue_offset, at: Half(queue_offset, at, 0),
            )
        return None

    async def _check_resumable(self, record: Record) -> None:
        """Raise `Refused` if another half message could deliver this message twice."""
        if record.topic == HALF_TOPIC.encode() and record.queue_offset in self._state.transactions.open:
            raise Refused(ResponseCode.SYSTEM_ERROR, "this half message is still being checked")
        ended = self._state.transactions.ended.get(record.queue_offset) if record.topic == HALF_TOPIC.encode() else None
        if (ended is not None and ended.end is End.COMMIT) or await self._has_other_copy(record):
            remark = "the transaction was already committed or resumed"
            raise Refused(ResponseCode.SYSTEM_ERROR, remark, Reason.ALREADY_ENDED.ext)

    async def _has_other_copy(self, record: Record) -> bool:
        """Return whether the log has its id as a later half message or a committed one. Decisions are soon evicted."""
        unique, real = properties.get(record.properties, b"UNIQ_KEY"), _real_topic(record)
        for name in HALF_TOPIC, DELAY_TOPIC, TIMER_TOPIC, TRANSIT_TOPIC, real:
            if not unique or (topic := self._state.topics.get(name.encode())) is None:
                continue
            for position in await self._store.query_key(topic.tid, unique, 0, sys.maxsize, limit=sys.maxsize):
                is_later = position > record.position
                other = await self._read(position) if is_later or name != HALF_TOPIC else None
                if other is None and is_later:  # an earlier one may have expired
                    raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the record at {position}: try again")
                if other is None or properties.get(other.properties, b"UNIQ_KEY") != unique:
                    continue
                if other.topic == real.encode() or _real_topic(other) == real:
                    return True
        return False


def _is_in_transit(message: PutMessage) -> bool:
    return message.topic == TRANSIT_TOPIC.encode()


def _topic_deleted(half: Record, ext: dict[str, str] | None = None) -> Refused:
    return Refused(
        ResponseCode.TOPIC_NOT_EXIST,
        f"the topic of this transaction does not exist anymore: {_real_topic(half) or '(unnamed)'}",
        ext or {},
    )


def _as_new_half(record: Record) -> PutMessage:
    message = copy_of(record)
    message.topic, message.queue_id = HALF_TOPIC.encode(), 0
    message.properties = properties.without(message.properties, b"TRANSACTION_CHECK_TIMES")
    return message
