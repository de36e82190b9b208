"""Transactions: half messages, their end (37), checks with their producers (39), resuming checks (323), and the list of
what is undecided (9022).

A half message is stored as a plain message of the half topic that remembers where it goes, so no consumer can get it.
Committing makes a second record in its real topic with the same content, which does not say any more where it goes. The
functions that make these records are pure.

**The end** (`TransactionProcessor`). A commit is one entry: the message in its real topic, and op 17, which ends the
half message. So it is visible or not, whoever leads next. Decisions are remembered (`broker.metadata.transactions`):
the same request again, after a lost answer, gets the same answer; a contradicting one is refused by name of what was
decided. Reading the half message is the only thing that waits, and only if it has left the cache. Whether it is still
open is looked up after that, in one step with placing the entry, in the leader's view: two requests that race cannot
both win.

**Checks** (`TransactionChecks`) ask the producers of half messages that stay undecided, and give up in the end. One
task of the ready leader does it for all of them, and visits only those that are due (`check_schedule.py`).
Being asked is logged (op 18), so a failover does not begin to count anew;
only asking a live producer counts, at whichever replica it is connected. After `transactionCheckMax` checks, or when it
is older than the log is kept, a half message is moved to TRANS_CHECK_MAX_TIME_TOPIC, in one entry with its end: an
operator can look at it there and resume the checks (code 323).

A producer answers one question after the other, and may fall far behind. While its answers are about half messages that
were there before a question was put, it may not have come to that question: asking again would only lengthen its queue,
and use up the checks of a transaction that it is going to commit. So the next check then waits until the group has been
silent for one interval per check.

RocketMQ appends a checked half message anew to move its queue on; here the table says what is open, so it stays where
it is and END_TRANSACTION finds it by the same offsets for ever.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from itertools import groupby, islice, takewhile

import trio
from msgspec import Struct

from broker.accounts import PUB
from broker.auth.rights import INSPECT, LOGIN
from broker.features.check_schedule import Audience, CheckSchedule
from broker.features.delay import addressed, put_aside
from broker.features.delay_routing import DelayRouter
from broker.features.feature import Feature, ReplicaContext
from broker.hooks import leader_task, retains_log
from broker.log.requests import PutMessage, Refused
from broker.metadata.transactions import OPEN_MAX, End, Ended, Half, HalfChecked, HalfEnd, OpenHalf
from broker.queues.copies import copy_of
from broker.server.client_calls import ClientReach
from broker.server.request import Request
from broker.server.routes import route
from broker.store.errors import StoreError, TierError
from trimq.errors import RecordError
from trimq.message import properties
from trimq.message.ids import offset_message_id, parse_offset_message_id
from trimq.message.names import TRANSIT_TOPIC
from trimq.message.record import Record, pack_record, unpack_record
from trimq.message.sysflag import TRANSACTION_COMMIT, TRANSACTION_MASK
from trimq.wire.body.transactions import OpenTransaction, TransactionList
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode
from trimq.wire.headers.transaction import CheckTransactionHeader, EndTransactionHeader, ResumeCheckHeader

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

HALF_TOPIC = "RMQ_SYS_TRANS_HALF_TOPIC"
OP_TOPIC = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
"""RocketMQ's second queue of marks. It exists for tools that look for it and stays empty: ends are ops of the log."""
GIVEN_UP_TOPIC = "TRANS_CHECK_MAX_TIME_TOPIC"
IMMUNITY = "CHECK_IMMUNITY_TIME_IN_SECONDS"
CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
NOWHERE_S = 5.0
"""A producer group without a live member is looked for at the other replicas at most so often."""
IMMUNITY_S_MAX = 3 * 86_400
"""The log is kept from the oldest undecided half message on, so nobody may ask for silence longer than this."""

SLICE = 4096
"""Half messages looked at before others get their turn."""
BATCH = 256
"""Half messages asked about, or given up, in one entry."""
COMMITS_MAX = 32
COMMIT_BYTES_MAX = 128 << 10
"""Commits that are stored together, and the largest half message among them: all must fit one entry."""
RETRIED_MAX = 32
"""Producer groups without a member here that one pass tries again."""
LISTED_MAX = 100
"""Undecided transactions that operators are told; each is read from the log."""
CHECKED_ID_BYTES_MAX = 4096
"""A check request has the id twice in its header, where JSON may take six bytes for each."""
TICK_MAX_S = 5.0
TICK_MIN_S = 0.05

_WORDS = {End.COMMIT: "committed", End.ROLLBACK: "rolled back", End.GIVEN_UP: f"given up (see {GIVEN_UP_TOPIC})"}


class Deferral(Feature):
    """The last step of the produce pipeline, for messages that are not to be visible at once."""

    def __init__(self, replica: ReplicaContext, delays: DelayRouter) -> None:
        super().__init__(replica)
        self._delays = delays

    def defer(self, message: PutMessage, found: dict[str, str]) -> None:
        """Turn the message into a half or a delayed one, if its properties (`found`) say so. Raises `Refused`."""
        if found.get("TRAN_MSG", "").lower() == "true" and not (message.reconsume_times and found.get("DELAY")):
            self._check_transactions()
            halve(message, found, self._delays.queue_of(message))
        else:
            self._delays.place(message, found)

    def _check_transactions(self) -> None:
        if self._config.reject_transactions:
            raise Refused(
                ResponseCode.NO_PERMISSION,
                f"the broker {self._config.broker_name} takes no transactional messages (rejectTransactionMessage)",
            )
        open_halves = len(self._state.transactions.open)
        if open_halves >= OPEN_MAX:
            raise Refused(
                ResponseCode.SYSTEM_BUSY,
                f"{open_halves} transactions of this group are undecided, the limit: end some of them first",
            )
        if self._admission.view.topic(HALF_TOPIC.encode()) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "this group is being formed: try again in a moment")


def halve(message: PutMessage, found: dict[str, str], queue: int) -> None:
    """Turn `message`, whose properties are `found`, into a half message for `queue` of its topic. Raises `Refused`."""
    if not found.get(properties.PGROUP):
        if "\x02" in message.producer_group:
            raise Refused(ResponseCode.MESSAGE_ILLEGAL, "the name of the producer group contains the character 0x02")
        group = message.producer_group.encode(errors="replace")
        message.properties = properties.updated(message.properties, {b"PGROUP": group})
    immunity_ms = _immunity_ms(found.get(IMMUNITY, ""))
    message.transaction_id = found.get(properties.UNIQ_KEY, "")
    put_aside(message, queue, HALF_TOPIC, 0)
    message.sys_flag &= ~TRANSACTION_MASK
    message.mark = lambda _queue, offset, position: Half(offset, position, immunity_ms)


def _immunity_ms(text: str) -> int:
    """0: the broker's own time, which −1 asks for too."""
    if text in ("", "-1"):
        return 0
    seconds = int(text) if text.isascii() and text.isdigit() and len(text) < 10 else -1
    if not 0 <= seconds <= IMMUNITY_S_MAX:
        raise Refused(
            ResponseCode.MESSAGE_ILLEGAL,
            f"{IMMUNITY}={text[:20]!r}: whole seconds from 0 to {IMMUNITY_S_MAX} are allowed",
        )
    return seconds * 1000


def committed(half: Record) -> PutMessage | None:
    """The message that a half message becomes, visible in its real topic. None: it does not say where."""
    topic = properties.get(half.properties, b"REAL_TOPIC")
    queue = properties.get(half.properties, b"REAL_QID")
    if not topic:
        return None
    message = copy_of(half)
    message.topic = topic
    message.queue_id = int(queue) if queue and queue.isdigit() else 0
    message.properties = properties.without(half.properties, *properties.PLACE)  # a delay that it asks for begins now
    message.sys_flag = message.sys_flag & ~TRANSACTION_MASK | TRANSACTION_COMMIT
    message.prepared_offset = half.position
    return message


def given_up(half: Record, checks: int) -> PutMessage:
    """The copy for operators of a half message that nobody could decide."""
    message = copy_of(half)
    message.topic, message.queue_id = GIVEN_UP_TOPIC.encode(), 0
    message.properties = properties.annotated(message.properties, {CHECK_TIMES.encode(): b"%d" % checks})
    return message


def shown(half: Record) -> bytes:
    """The half message as its producer is asked about it: topic and queue are the real ones, the rest as stored."""
    topic = properties.get(half.properties, b"REAL_TOPIC") or half.topic
    queue = properties.get(half.properties, b"REAL_QID")
    return pack_record(
        topic=topic,
        queue_id=int(queue) if queue and queue.isdigit() else 0,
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
        properties=half.properties,
    )


def _real_topic(half: Record) -> str:
    return (properties.get(half.properties, b"REAL_TOPIC") or b"").decode()


def _producer_group(record: Record) -> str:
    return (properties.get(record.properties, b"PGROUP") or b"").decode(errors="replace")


class TransactionChecks(Feature):
    """Asks and gives up, while this replica is the ready leader."""

    def __init__(self, replica: ReplicaContext, reach: ClientReach) -> None:
        super().__init__(replica)
        self._reach = reach
        self._schedule = CheckSchedule()
        self._newest = -1
        """Offset of the newest half message that the schedule has been given."""
        self._nowhere: dict[Audience, float] = {}
        """Audience without an authorised member at any replica → when to look again. In the order of those times."""
        self._responded: dict[str, tuple[int, int]] = {}
        """Producer group → when the half message of its last answer was stored, and when that answer came."""
        self._opaque = 0
        self._turn = 0
        self._tick_s = min(
            TICK_MAX_S,
            max(
                TICK_MIN_S,
                min(self._config.transaction_timeout_ms, self._config.transaction_check_interval_ms) / 4000,
            ),
        )

    @leader_task
    async def run_term(self) -> None:
        """Check until cancelled."""
        self._schedule, self._newest = CheckSchedule(), -1
        while True:
            await trio.sleep(self._tick_s)
            await self._pass()

    async def _pass(self) -> None:
        now, schedule = self._clock.wall_ms(), self._schedule
        longest_ms = self._config.transaction_check_max * self._config.transaction_check_interval_ms
        self._responded = {group: last for group, last in self._responded.items() if now - last[1] < longest_ms}
        for audience in list(takewhile(lambda each: self._nowhere[each] <= trio.current_time(), self._nowhere)):
            del self._nowhere[audience]
        schedule.prune(self._state.transactions.open)
        await self._schedule_new()
        for audience in schedule.audiences_to_retry(self._clients.producer_groups(), RETRIED_MAX):
            count = 1  # the oldest shows whether anything has changed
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
                    self._schedule.add(offset, self._due_ms(half))
            await trio.lowlevel.checkpoint()

    def _due_ms(self, half: OpenHalf) -> int:
        if half.checked_ms:
            return half.checked_ms + self._config.transaction_check_interval_ms
        return half.begun_ms + (half.immunity_ms or self._config.transaction_timeout_ms)

    def responded(self, group: str, half: Record) -> None:
        """A producer has answered a question about this half message, perhaps not for the first time."""
        self._responded[group] = half.store_ms, self._clock.wall_ms()

    def _is_queued(self, group: str, half: OpenHalf, now: int) -> bool:
        """May this producer group still be busy with questions that were put before the last one about `half`?"""
        if not half.checks or group not in self._responded:
            return False
        stored_ms, responded_ms = self._responded[group]
        patience_ms = half.checks * self._config.transaction_check_interval_ms
        return stored_ms <= half.checked_ms and now - responded_ms < patience_ms

    async def _visit(self, offsets: Sequence[int], now: int) -> bool:
        """Check these half messages or give them up, and put those that stay undecided back into the schedule.

        Returns False if one of them had to be parked.
        """
        await self._replicator.capacity()
        schedule, interval_ms = self._schedule, self._config.transaction_check_interval_ms
        soon = now + max(1, interval_ms // 4)
        audiences: dict[Audience, list[Record]] = {}
        for offset in offsets:
            half = self._state.transactions.open.get(offset)
            if half is None:
                continue
            if (due_ms := self._due_ms(half)) > now:
                schedule.add(offset, due_ms)
                continue
            record = await self._read(half.position)
            if record is None:
                schedule.add(offset, soon)  # unreadable now: a damaged range is repaired from a peer
                continue
            group = _producer_group(record)
            too_old = now - half.begun_ms > self._store.config.retention.reserved_ms
            if self._admission.view.tables.topics.is_orphan(record):
                self._discard(offset)
            elif not too_old and self._is_queued(group, half, now):
                pass
            elif too_old or half.checks >= self._config.transaction_check_max or not self._can_check(record):
                self._give_up(offset, half, record)
            else:
                audiences.setdefault((group, _real_topic(record)), []).append(record)
                continue
            schedule.add(offset, soon)  # also after an end, whose entry may be lost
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
        """Send check requests to a producer at this replica, or else at another. False if there is none."""
        if links := self._reach.producers(audience[0], self._question(records[0])):
            for record in self._count_checks(records):
                self._turn += 1  # in turn, since any of them may be stuck
                links[self._turn % len(links)].send(encode(self._question(record)))
            return True
        if audience in self._nowhere:
            return False
        # Some clients stay connected to a replica that does not lead.
        if await self._reach.notify_producer(audience[0], [self._question(record) for record in records]):
            self._count_checks(records)
            return True
        self._nowhere[audience] = trio.current_time() + NOWHERE_S
        return False

    def _count_checks(self, records: Sequence[Record]) -> list[Record]:
        """Log a check of those that are still undecided, and return them."""
        open_halves = self._admission.view.tables.transactions.open
        undecided = [record for record in records if record.queue_offset in open_halves]
        if undecided:
            self._admission.put_ops([HalfChecked([record.queue_offset for record in undecided])])
            self._counters.transactions_checked += len(undecided)
        return undecided

    def _can_check(self, record: Record) -> bool:
        """Whether a check request can name this message: its id may be too long for a header."""
        return len(properties.get(record.properties, b"UNIQ_KEY") or b"") <= CHECKED_ID_BYTES_MAX

    def _question(self, record: Record) -> Command:
        self._opaque += 1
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
            body=shown(record),
        )

    async def _read(self, position: int) -> Record | None:
        try:
            return unpack_record(self._store.log.cached_record(position) or await self._store.read_record(position))
        except (RecordError, StoreError, OSError):
            return None

    def _discard(self, offset: int) -> None:
        """Roll back a half message whose topic was deleted. Producers of a successor must not be shown it."""
        if offset in self._admission.view.tables.transactions.open:
            self._admission.put_ops([HalfEnd(offset, End.ROLLBACK)])

    def _give_up(self, offset: int, half: OpenHalf, record: Record) -> None:
        if offset not in self._admission.view.tables.transactions.open:
            return  # ended a moment ago, not applied yet
        self._admission.put_batch(
            [given_up(record, half.checks)],
            mark=lambda queue, queue_offset, position: HalfEnd(offset, End.GIVEN_UP, queue, queue_offset, position),
        )
        self._counters.transactions_given_up += 1
        log.warning(
            "transaction given up: its producer group did not decide it",
            extra={
                "group": (properties.get(record.properties, b"PGROUP") or b"").decode(errors="replace"),
                "checks": half.checks,
                "position": record.position,
            },
        )

    @retains_log
    async def oldest_position(self) -> int | None:
        """From here on the log is needed, on every replica."""
        return self._state.transactions.oldest_position()


class _Commit(Struct):
    """A commit that is accepted and not stored yet."""

    message: PutMessage
    request: Request
    topic: str
    half_stored_ms: int


class TransactionProcessor(Feature):
    """Ends transactions. Register it for a ready leader."""

    def __init__(self, replica: ReplicaContext, placing: DelayRouter, checks: TransactionChecks) -> None:
        super().__init__(replica)
        self._placing = placing
        self._checks = checks
        self._commits: dict[int, _Commit] = {}
        """Half offset → message, request and topic of an accepted commit. Empty at every `await`."""

    @route(RequestCode.END_TRANSACTION, pool="client", right=LOGIN)
    async def end(self, request: Request) -> bytes | None:
        """Code 37. The admission answers. Raises `Refused`."""
        header = EndTransactionHeader.from_ext(request.ext)
        if header.commit_or_rollback == 0:
            return request.success()  # "unknown": the half message stays, its producer is asked again
        if header.commit_or_rollback not in (End.COMMIT, End.ROLLBACK):
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"commitOrRollback {header.commit_or_rollback} is none of 0 (unknown), 8 (commit), 12 (rollback)",
            )
        end = End(header.commit_or_rollback)
        half = await self._half(header)
        self._accept(half, header, request)
        ended = self._admission.view.tables.transactions.ended.get(half.queue_offset)
        if ended is not None:
            await (
                self._admission.settle()
            )  # the first request may still be on its way: nothing is told before it counts
            return self._again(request, ended, end)
        if half.queue_offset not in self._admission.view.tables.transactions.open:
            raise Refused(
                ResponseCode.SYSTEM_ERROR, "this transaction ended long ago: look for its message in the real topic"
            )
        (self._rollback if end is End.ROLLBACK else self._commit)(half, request)
        self._store_commits()
        return None

    def end_at_once(self, requests: Sequence[Request]) -> list[Request]:
        """`end` for the requests of one read: their commits are stored together.

        Returns the requests that have to wait or fail. Nothing was done for them, and `end` finds the same error.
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
        (self._rollback if end == End.ROLLBACK else self._commit)(half, request)
        return True

    def _accept(self, half: Record, header: EndTransactionHeader, request: Request) -> None:
        """Raise `Refused` unless this request may end the transaction."""
        self._access.require(request, PUB, _real_topic(half))
        self._check(half, header)
        if header.from_transaction_check:
            self._checks.responded(header.producer_group, half)

    async def identify(self, position: int) -> tuple[str, tuple[str, ...]]:
        """The real topic and the ids of the half message at a log position; no ids if there is none."""
        half = await self._read(position)
        if half is None or half.topic != HALF_TOPIC.encode():
            return "", ()
        unique = (properties.get(half.properties, b"UNIQ_KEY") or b"").decode(errors="replace")
        return _real_topic(half), (unique, offset_message_id(half.store_host, half.position))

    async def _half(self, header: EndTransactionHeader) -> Record:
        if header.commit_log_offset >= self._replicator.visible():
            await self._admission.settle()  # it is acknowledged on commit, and may not be dispatched here yet
        record = await self._read(header.commit_log_offset)
        if record is None or record.topic != HALF_TOPIC.encode():
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"no half message at position {header.commit_log_offset}: it expired, or belongs to another group",
            )
        return record

    async def _read(self, position: int) -> Record | None:
        if not 0 <= position < self._replicator.visible():
            return None
        try:
            return unpack_record(await self._store.read_record(position))
        except TierError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"the message cannot be read: {error}") from None
        except (RecordError, StoreError, OSError):
            return None

    def _check(self, half: Record, header: EndTransactionHeader) -> None:
        group = properties.get(half.properties, b"PGROUP") or b""
        if group.decode(errors="replace") != header.producer_group:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the producer group {header.producer_group!r} did not begin this transaction: it is of another group",
            )
        if half.queue_offset != header.tran_state_table_offset:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the half message at position {half.position} has queue offset {half.queue_offset},"
                f" not {header.tran_state_table_offset}",
            )
        immunity = properties.get(half.properties, IMMUNITY.encode())
        if immunity and immunity.isdigit() and not header.from_transaction_check:
            age_ms = self._clock.wall_ms() - half.born_ms
            if age_ms > int(immunity) * 1000:
                raise Refused(
                    ResponseCode.ILLEGAL_OPERATION,
                    f"the transaction is {age_ms / 1000:.0f} s old, beyond its {IMMUNITY} of {int(immunity)} s:"
                    " only the answer to a check may end it now",
                )

    def _again(self, request: Request, ended: Ended, end: End) -> bytes:
        if ended.end is not end:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"the transaction was {_WORDS[ended.end]} before: it cannot be {_WORDS[end]} any more",
            )
        if ended.queue_offset < 0:
            return request.success()
        response = request.later()
        return self._admission.leader_term.responses.stored(
            response, ((ended.queue, ended.queue_offset, ended.position),), duplicate=True
        )

    def _rollback(self, half: Record, request: Request) -> None:
        self._admission.put_batch([], request.later(request.success()), ops=[HalfEnd(half.queue_offset, End.ROLLBACK)])
        self._counters.add("transactions_rolled_back", 1, _real_topic(half))
        self._note_ended([half.store_ms])

    def _note_ended(self, stored_ms: Sequence[int]) -> None:
        now_ms = self._admission.log_time()
        self._counters.latencies.transactions.add_all([now_ms - each for each in stored_ms])

    def _commit(self, half: Record, request: Request) -> None:
        message, view = committed(half), self._admission.view
        if message is None or view.topic(message.topic) is None or view.tables.topics.is_orphan(half):
            raise _topic_deleted(half)
        topic = message.topic.decode()
        self._placing.place(message, properties.parse(message.properties))
        if not addressed(message, view.topic):
            raise _topic_deleted(half)
        offset = half.queue_offset
        if message.topic == TRANSIT_TOPIC.encode():  # the response names no place: another replica group assigns it
            self._admission.put_batch([message], request.later(request.success()), ops=[HalfEnd(offset, End.COMMIT)])
            self._counters.add("transactions_committed", 1, topic)
            self._note_ended([half.store_ms])
        else:
            message.mark = partial(HalfEnd, offset, End.COMMIT)
            self._commits[offset] = _Commit(message, request, topic, half.store_ms)

    def _store_commits(self) -> None:
        """Store the accepted commits in one entry, or none of them. Raises as `Sends.put_each` does."""
        commits, self._commits = self._commits.values(), {}
        if commits:
            self._admission.sends.put_each([(each.message, each.request.later()) for each in commits])
            for topic, same in groupby([each.topic for each in commits]):
                self._counters.add("transactions_committed", len(list(same)), topic)
            self._note_ended([each.half_stored_ms for each in commits])

    @route(RequestCode.LIST_TRANSACTIONS, pool="query", right=INSPECT)
    async def undecided(self, request: Request) -> bytes:
        """Code 9022: how many transactions are undecided, and the oldest of them."""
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
        return request.success(body=TransactionList(open=len(open_halves), oldest=oldest).to_json())

    @route(RequestCode.RESUME_CHECK_HALF_MESSAGE)
    async def resume(self, request: Request) -> bytes | None:
        """Code 323: a half message, or its given-up copy, becomes a new half message that is checked from the start."""
        header = ResumeCheckHeader.from_ext(request.ext)
        try:
            _, position = parse_offset_message_id(header.msg_id)
        except RecordError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, str(error)) from None
        record = await self._read(position)
        if record is None or record.topic not in (HALF_TOPIC.encode(), GIVEN_UP_TOPIC.encode()):
            raise Refused(ResponseCode.SYSTEM_ERROR, f"there is no half message at position {position}")
        open_halves = self._admission.view.tables.transactions.open
        if record.topic == HALF_TOPIC.encode() and record.queue_offset in open_halves:
            raise Refused(ResponseCode.SYSTEM_ERROR, "this half message is still being checked")
        if self._admission.view.tables.topics.is_orphan(record):
            raise _topic_deleted(record)
        message = _afresh(record)
        self._admission.put_batch(
            [message],
            request.later(request.success()),
            mark=lambda _queue, queue_offset, at: Half(queue_offset, at, 0),
        )
        return None


def _topic_deleted(half: Record) -> Refused:
    return Refused(
        ResponseCode.TOPIC_NOT_EXIST,
        f"the topic of this transaction does not exist any more: {_real_topic(half) or 'none is named'}",
    )


def _afresh(record: Record) -> PutMessage:
    message = copy_of(record)
    message.topic, message.queue_id = HALF_TOPIC.encode(), 0
    message.properties = properties.without(message.properties, b"TRANSACTION_CHECK_TIMES")
    return message
