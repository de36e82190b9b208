"""Cron schedules, which send a message repeatedly.

A schedule is two rows: its definition, and the time of its next occurrence. The leader delivers occurrences like timed
messages (`DeliveryLoop`), and writes the following time in the same entry as the message. Each occurrence is therefore
stored exactly once, even across a failover. Nothing waits in the timing wheel, so a schedule keeps no segment from
being deleted, and changing it needs no recall.

Of the occurrences that are more than a minute late, only the newest is delivered, which avoids a burst after an outage.
A schedule with the property `LATEST_FOR` has at most one unfinished occurrence in that consumer group: the next cancels
it, or waits while it runs.
"""

from __future__ import annotations

import hashlib
import heapq
import logging
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from typing import Final
from zlib import crc32
from zoneinfo import ZoneInfo

import trio

from broker.accounts import TOPIC
from broker.auth.rights import LOGIN, READ, SEND
from broker.config import BrokerConfig
from broker.deferred.cron import next_time
from broker.deferred.delay import IDLE_S, DeliveryLoop, addressed, transit_topic
from broker.deferred.quarantine import Copier
from broker.log.admission import Admission
from broker.log.charging import schedule_charges
from broker.log.requests import NO_HOST, PutMessage
from broker.metadata.ops import LEVEL_4, LEVEL_7, LEVEL_8, Op
from broker.metadata.row_kinds import SCHEDULE_CLAIMS, SCHEDULES, SCHEDULES_DUE, Claim, CronSchedule
from broker.metadata.state import Deleted, GroupState
from broker.metadata.tables import Tables
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.producing.pipeline import OCCURRENCE, SCHEDULE, Pipeline, RequestKind
from broker.replication.base import ReplicatorError
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.metrics import Counters
from broker.server.request import Refused, Request
from broker.server.routes import route
from trimq.env import Clock
from trimq.message import names, properties
from trimq.message.cron import expand
from trimq.wire.body.base import encode_body
from trimq.wire.body.timers import ScheduleRow
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.base import I32, I64, Header

__all__ = ["CronSchedules", "cron_schedules_of", "occurrence"]

log = logging.getLogger(__name__)

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
HEADER_BYTES: Final = 200
"""About what an occurrence's record has besides the declared body and properties."""
LATE_MS: Final = 60_000
REWIND_MS: Final = 3 * HOUR_MS
"""After the clock is set back by less, no occurrence is sent again. cron draws the line at the same place."""
SCHEDULES_MAX: Final = 1_000
"""The limit for one topic."""
SHARED_MAX: Final = 10_000
RESERVED: Final = 10
"""When the replica group has `SHARED_MAX` schedules, a topic may still have this many."""
SLICE: Final = 256
MESSAGE_BYTES_MAX: Final = 16 << 10
"""The size limit for body and properties together, which are kept in memory and in every snapshot."""
CRON_MAX: Final = 256

_OF_ONE_SEND: Final = (*properties.BROKER_OWNED, b"UNIQ_KEY", b"traceparent", b"tracestate")


def occurrence(cron: str, zone: str, from_ms: int, *, back: bool = False) -> int:
    """Return a schedule's first time after `from_ms`, or with `back` its last time before it. Raises `Refused`."""
    try:
        tz = ZoneInfo(zone)
    except (KeyError, ValueError, OSError):
        raise _bad(f"unknown time zone {zone[:64]!r}: use a name such as UTC or Europe/Berlin") from None
    try:
        found = next_time(cron, tz, from_ms, back=back)
    except ValueError as error:
        raise _bad(f"invalid cron expression {cron!r}: {error}") from None
    if found is None:
        raise _bad(f"cron expression {cron!r} never matches any date")
    return found


def _rate(schedule: CronSchedule, now_ms: int) -> int:
    """Return the bytes per second that a schedule sends in an hour in which it runs. All such hours are alike."""
    first = occurrence(schedule.cron, "UTC", now_ms)
    per_minute = _count(schedule.cron, first - first % MINUTE_MS, MINUTE_MS, 1000)
    minutes = _count(schedule.cron, first - first % HOUR_MS, HOUR_MS, MINUTE_MS)
    return (HEADER_BYTES + len(schedule.body) + len(schedule.properties)) * per_minute * minutes * 1000 // HOUR_MS


def _count(cron: str, start_ms: int, length_ms: int, step_ms: int) -> int:
    """Return how many steps of a period have an occurrence."""
    count, at = 0, start_ms
    while (at := occurrence(cron, "UTC", at - 1)) < start_ms + length_ms:
        count, at = count + 1, at - at % step_ms + step_ms
    return count


def _latest_for(schedule: CronSchedule) -> str:
    return (properties.get(schedule.properties, properties.LATEST_FOR.encode()) or b"").decode(errors="replace")


def _key_of(schedule: CronSchedule) -> str:
    return f"schedule:{schedule.name}"


def _message(schedule: CronSchedule, topic: Topic, due_ms: int) -> PutMessage:
    """Build the message for one occurrence. All go to the same queue, so they stay in order."""
    unique = hashlib.sha256(f"{topic.name} {schedule.name} {due_ms}".encode())
    raw = properties.updated(
        schedule.properties,
        {
            b"UNIQ_KEY": unique.hexdigest()[:32].upper().encode(),
            b"SCHEDULE": schedule.name.encode(),
            b"SCHEDULED_FOR": datetime.fromtimestamp(due_ms / 1000, UTC).isoformat().encode(),
        },
    )
    if _latest_for(schedule):
        raw = properties.updated(raw, {b"KEYS": _key_of(schedule).encode()})
    queue = topic.any_queue(crc32(schedule.name.encode()))
    return PutMessage(topic.name.encode(), queue, schedule.body, raw, schedule.flag, 0, due_ms, NO_HOST, 0, own=True)


def cron_schedules_of(tables: Tables, tid: int | None = None) -> Iterator[ScheduleRow]:
    """Yield the schedules of a topic, or all, except those whose topics were deleted."""
    dues = tables.rows.all(SCHEDULES_DUE) if tid is None else tables.rows.of_topic(SCHEDULES_DUE, tid)
    for key, due in dues.items():
        found = tables.rows.get(SCHEDULES, key)
        if found is not None and (topic := tables.topics.by_id.get(found.tid)) is not None:
            yield ScheduleRow(topic=topic.name, name=found.name, cron=found.cron, zone=found.zone, dueMs=due)


class _ScheduleHeader(Header, frozen=True, kw_only=True):
    topic: str
    name: str
    cron: str = ""
    zone: str = "UTC"
    properties: str = ""
    flag: I32 = 0
    due_ms: I64 | None = None
    """For a schedule that moves here, its next occurrence, which may be overdue."""


class _ClaimHeader(Header, frozen=True, kw_only=True):
    topic: str
    worker: I64
    """A random number."""
    age_ms: I64
    """The time since its start."""


class CronSchedules(DeliveryLoop):
    """Stores the schedules of one replica group, and sends their messages while this replica is the ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clock: Clock,
        counters: Counters,
        access: Access,
        pipeline: Pipeline,
        peers: Peers,
        copier: Copier,
    ) -> None:
        super().__init__(state, admission, copier)
        self._config = config
        self._replicator = replicator
        self._clock = clock
        self._counters = counters
        self._access = access
        self._pipeline = pipeline
        self._peers = peers
        self.make_way: Callable[[str, str, str], Awaitable[bool]] | None = None
        """Given a group, a topic and a key, cancels the newest such job. Returns False if it is running."""
        self._shift_ms = 0
        self._stuck: set[tuple[int, str]] = set()  # membership only
        """The schedules whose failure to send has already been logged."""
        self._due: list[tuple[int, tuple[int, str]]] = []
        """A heap of when to look at each schedule. It may include cancelled schedules, and earlier declarations."""
        self._reload_at = 0
        """The size at which the heap is built again from the rows."""
        state.on_deleted.append(self._deleted)

    # --- requests

    @route(RequestCode.PUT_SCHEDULE, pool="client", right=SEND)
    async def declare(self, request: Request) -> bytes:
        """Create or replace a schedule. If its expression and time zone are unchanged, keep its next occurrence."""
        header, body = _ScheduleHeader.from_ext(request.ext), bytes(request.command.body)
        raw = properties.without(header.properties.encode(errors="replace"), *_OF_ONE_SEND)
        if properties.get(raw, properties.EXPIRES.encode()):
            raise _bad("a schedule's message cannot have a time to live: check SCHEDULED_FOR in the consumer instead")
        self._check(header, len(body) + len(raw))
        self._validate(SCHEDULE, PutMessage(header.topic.encode(), 0, body, raw, header.flag))
        await self._peers.raise_level(LEVEL_4, "cron schedules")
        if properties.get(raw, properties.LATEST_FOR.encode()):
            await self._peers.require_level(LEVEL_8, "a schedule that runs only its latest occurrence")
        tables, tid = self._admission.view.tables, self._topic(header.topic).tid
        key = tid, header.name
        known = tables.rows.get(SCHEDULES, key)
        if known is None:
            self._check_room(header.topic, tid)
        # Store the expanded form, because an older broker that becomes leader cannot parse shorthands.
        wanted = CronSchedule(tid, header.name, expand(header.cron), header.zone, body, raw, header.flag)
        ops = [SCHEDULES.put(key, wanted), *schedule_charges(tables, key, _rate(wanted, self._clock.wall_ms()))]
        if known is None or (known.cron, known.zone) != (wanted.cron, wanted.zone):
            due_ms = occurrence(wanted.cron, wanted.zone, self._admission.log_time())
            ops.append(SCHEDULES_DUE.put(key, due_ms if header.due_ms is None else min(max(header.due_ms, 0), due_ms)))
        try:
            await self._admission.apply(ops)
        finally:  # even after an error, it may be stored
            heapq.heappush(self._due, (0, key))
            self._wake.set()
        return request.success()

    def _check_room(self, topic: str, tid: int) -> None:
        rows = self._admission.view.tables.rows
        count = rows.count(SCHEDULES_DUE, tid=tid)
        if count >= SCHEDULES_MAX:
            raise _bad(f"topic {topic} has reached the limit of {SCHEDULES_MAX} schedules: cancel some first")
        if count >= RESERVED and rows.count(SCHEDULES_DUE) >= SHARED_MAX:
            raise _bad(
                f"{self._config.broker_name} has reached the limit of {SHARED_MAX} schedules, so topic {topic} may "
                f"have only {RESERVED}: cancel some first"
            )

    def _check(self, header: _ScheduleHeader, size: int) -> None:
        if not self._config.timers:
            raise _bad(f"broker {self._config.broker_name} does not accept timed messages (timerWheelEnable)")
        try:
            names.check_name(header.name, "schedule")
        except names.BadName as error:
            raise _bad(str(error)) from None
        most = min(MESSAGE_BYTES_MAX, self._config.max_message_bytes)
        if size > most:
            raise _bad(f"a schedule's message may have at most {most} bytes including its properties, got {size}")
        if len(header.cron) + len(header.zone) > CRON_MAX:
            raise _bad(f"a cron expression and its time zone may have at most {CRON_MAX} characters together")
        occurrence(header.cron, header.zone, self._clock.wall_ms())
        self._topic(header.topic)

    def _topic(self, name: str) -> Topic:
        """Return a topic. Raises `Refused` unless it exists and supports schedules."""
        info, config = self._admission.view.topic(name.encode()), self._config
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {name} does not exist on this broker: create it first")
        if reason := conflict(info, Use.SCHEDULE):
            raise _bad(reason)
        if not names.is_users_topic(name, config.cluster_name, config.broker_name):
            raise _bad(f"topic {name} is a system topic: send to another topic")
        return info

    def _validate(self, entrance: RequestKind, message: PutMessage) -> None:
        try:
            self._pipeline.validate(entrance, message)
            if message.refusal is not None:
                raise message.refusal
        except Refused as refusal:
            # Replace the codes for a read-only topic or a full disk, which would make a client try another leader or
            # account.
            if refusal.code == ResponseCode.MESSAGE_ILLEGAL:
                raise
            raise Refused(ResponseCode.INVALID_PARAMETER, refusal.remark, refusal.ext) from None

    @route(RequestCode.DELETE_SCHEDULE, pool="client", right=SEND)
    async def cancel(self, request: Request) -> bytes:
        """Cancel a schedule. No occurrence is stored after the response."""
        header = _ScheduleHeader.from_ext(request.ext)
        topic = self._admission.view.topic(header.topic.encode())
        if topic is not None and self._state.settings.feature_level >= LEVEL_4:
            await self._admission.apply(_ending((topic.tid, header.name)))
        return request.success()

    @route(RequestCode.CLAIM_SCHEDULE, pool="client", right=SEND)
    async def claim(self, request: Request) -> bytes:
        """Record a worker's start, unless a later one is recorded. The response's `superseded` says so."""
        if self._state.settings.feature_level < LEVEL_8:
            raise Refused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, "claims of schedules need feature level 8")
        header = _ClaimHeader.from_ext(request.ext)
        tid, started_ms = self._topic(header.topic).tid, self._admission.steady_time() - max(0, header.age_ms)
        known = self._admission.view.tables.rows.get(SCHEDULE_CLAIMS, tid)
        if known is not None and known.worker != header.worker and known.started_ms > started_ms:
            return request.success({"superseded": "true"})
        if known is None or known.worker != header.worker:
            await self._admission.apply([SCHEDULE_CLAIMS.put(tid, Claim(header.worker, started_ms))])
        return request.success()

    @route(RequestCode.LIST_SCHEDULES, pool="client", right=LOGIN)
    async def list_all(self, request: Request) -> bytes:
        """List the schedules of one topic, or of all topics that the account may see."""
        await self._replicator.barrier()
        wanted = request.ext.get("topic", "")
        topic = self._state.topics.get(wanted.encode(errors="replace"))
        rows = cron_schedules_of(self._state.tables, topic.tid if topic else None) if topic or not wanted else ()
        return request.success(body=encode_body([row for row in rows if self._access.sees(request, TOPIC, row.topic)]))

    @route(RequestCode.GET_SCHEDULE, pool="client", right=READ)
    async def get(self, request: Request) -> bytes:
        """Return one schedule with its message, for a backup. The response is empty if it does not exist."""
        header = _ScheduleHeader.from_ext(request.ext)
        await self._replicator.barrier()
        topic = self._state.topics.get(header.topic.encode())
        found = self._state.rows.get(SCHEDULES, (topic.tid, header.name)) if topic is not None else None
        if found is None:
            return request.success()
        ext = {"cron": found.cron, "zone": found.zone, "flag": str(found.flag)}
        return request.success(ext | {"properties": found.properties.decode(errors="replace")}, body=found.body)

    # --- the loop

    def _begin(self, topic: Topic) -> None:
        self._stuck.clear()
        self._reload_at = 0

    def _deleted(self, deleted: Deleted) -> None:
        if deleted.topics and self._state.settings.feature_level < LEVEL_7:
            self._reload_at = 0

    async def _reload(self) -> None:
        rows = self._admission.view.tables.rows
        self._due, self._reload_at = [], 2 * rows.count(SCHEDULES_DUE) + SLICE
        for number, key in enumerate(rows.keys(SCHEDULES_DUE), 1):
            heapq.heappush(self._due, (0, key))
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()

    async def _deliver_due(self) -> float:
        before_ms, self._shift_ms = self._shift_ms, self._admission.clock_shift_ms()
        if len(self._due) >= self._reload_at or self._shift_ms != before_ms:
            await self._reload()
        keys, now = dict[tuple[int, str], None](), self._clock.wall_ms()
        while self._due and self._due[0][0] <= now and len(keys) < SLICE:
            keys[heapq.heappop(self._due)[1]] = None
        for key in keys:
            if (again := await self._look_at(key)) is not None:
                heapq.heappush(self._due, (again, key))
        return (self._due[0][0] - self._clock.wall_ms()) / 1000 if self._due else IDLE_S

    async def _look_at(self, key: tuple[int, str]) -> int | None:
        """Deliver a schedule's message if it is due. Return when to look again, or None if the schedule has ended."""
        tables, (tid, name) = self._admission.view.tables, key
        due, now = tables.rows.get(SCHEDULES_DUE, key), self._clock.wall_ms()
        retry_at = now + int(IDLE_S * 1000)
        if due is None:
            self._stuck.discard(key)
            return None
        if tid not in tables.topics.by_id:  # below level 7, rows outlive their topic
            self._log(_ending(key))
            return retry_at
        if due > now:
            return retry_at if self._rewind(key, due, now) else due
        await trio.lowlevel.checkpoint()
        try:
            if not await self._has_way(key):
                return retry_at
            await self._replicator.capacity()
            again = self._deliver(key)
        except ReplicatorError:
            raise
        except Exception as error:  # the schedule stays due, and the others continue
            if key not in self._stuck:
                self._stuck.add(key)
                self._counters.task_failures += not isinstance(error, Refused)
                log.warning(
                    "cannot send a schedule's message, will retry",
                    extra={"schedule": f"{tid}:{name}", "error": str(error)},
                )
            return retry_at
        self._stuck.discard(key)
        return again

    async def _has_way(self, key: tuple[int, str]) -> bool:
        """Return whether no earlier occurrence keeps the next from being sent."""
        tables = self._admission.view.tables
        schedule, topic = tables.rows.get(SCHEDULES, key), tables.topics.by_id.get(key[0])
        if schedule is None or topic is None or self.make_way is None or not _latest_for(schedule):
            return True
        await self._admission.settle()
        return await self.make_way(_latest_for(schedule), topic.name, _key_of(schedule))

    def _rewind(self, key: tuple[int, str], due: int, now: int) -> bool:
        """Return a schedule to the present if a clock that was far ahead has moved it on, and say whether so."""
        schedule = self._admission.view.tables.rows.get(SCHEDULES, key)
        if schedule is None or self._state.log_time <= now + REWIND_MS:
            return False
        if occurrence(schedule.cron, schedule.zone, now + REWIND_MS) >= due:
            return False  # the log's time stays ahead long after the correction, while the schedule goes on normally
        self._log([SCHEDULES_DUE.put(key, occurrence(schedule.cron, schedule.zone, now))])
        return True

    def _deliver(self, key: tuple[int, str]) -> int:
        """Store one occurrence if it is still due, and return when to check again. Raises `Refused`."""
        tables, now = self._admission.view.tables, self._clock.wall_ms()
        schedule, due = tables.rows.get(SCHEDULES, key), tables.rows.get(SCHEDULES_DUE, key) or 0
        if schedule is None or due > now or schedule.tid not in tables.topics.by_id:
            return now
        topic = self._topic(tables.topics.by_id[schedule.tid].name)
        late_ms = now - due
        if _latest_for(schedule):
            due, late_ms = max(due, occurrence(schedule.cron, schedule.zone, now, back=True)), 0
        elif late_ms > LATE_MS:
            due = max(due, occurrence(schedule.cron, schedule.zone, now - LATE_MS, back=True))
        following = occurrence(schedule.cron, schedule.zone, due)
        message = _message(schedule, topic, due)
        self._validate(OCCURRENCE, message)
        self._pipeline.prepare(OCCURRENCE, message)
        if topic.physical(message.queue_id) is None and (ops := transit_topic(tables)):
            self._log(ops)
        if not addressed(message, self._admission.view.topic) or not self._log(
            [SCHEDULES_DUE.put(key, following)], [message]
        ):
            return now
        if late_ms > LATE_MS:
            log.warning(
                "a schedule's message is late",
                extra={"schedule": f"{topic.tid}:{schedule.name}", "seconds": late_ms // 1000},
            )
        self._counters.timers_delivered += 1
        return following


def _ending(key: tuple[int, str]) -> list[Op]:
    return [SCHEDULES.delete(key), SCHEDULES_DUE.delete(key)]


def _bad(text: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, text)
