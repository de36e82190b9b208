"""The relay, which sends an outbox's rows.

**Deduplication.** Before a batch is first sent, its rows, queue and producer sequence are committed to the database. A
restarted relay resends exactly that batch, and the broker deduplicates it (docs/internals/protocol.md, section 5).
Two relays on one database are safe, because they resend each other's batches. RocketMQ's brokers ignore
sequences, so with them a crash can store a batch twice.

**Restores.** A restored backup or a promoted standby rewinds the database, including its sequences. Each batch
therefore skips a number of sequences that is a hash of its message ids, so that a "duplicate" response can only refer
to those ids. A broker that is ahead of the database reveals the restore. The relay then takes a new producer id, and
has the broker look up the id of every pending row before storing it.

**Logical queues.** Sequences are counted per replica group, or per queue on a topic with logical queues. Such a queue
may have moved since a batch was stored, so the ids of the first batch for each mapping item are also looked up in the
queue's earlier replica groups.

**Locking.** The same statements serve SQLite and PostgreSQL. Relays exclude each other with SQLite's write lock, or
with a PostgreSQL advisory lock, which does not block `put`. No lock is held while a batch is sent.
"""

from __future__ import annotations

import logging
import zlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import anyio

from trimq.client.connection import Instance, refusal, unacknowledged
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES, batch_body, check_flag, is_postponed, prepare, send_fields
from trimq.client.model import Message, Queue, Receipt
from trimq.client.partitioner import queue_key
from trimq.client.requests import BrokerApi
from trimq.client.routes import Route
from trimq.client.timing import open_background
from trimq.errors import (
    BadName,
    BadRequest,
    Denied,
    NoRoute,
    TrimqError,
    group_is_down,
    keys_are_unplaced,
)
from trimq.logs import library_log
from trimq.message.keys import place_key
from trimq.message.names import LOGICAL_GROUP, OUTBOX_GROUP, check_topic
from trimq.message.properties import NEEDS_PRIORITIES
from trimq.outbox import batches
from trimq.outbox.batches import Batch, Row, stream_of
from trimq.outbox.database import Connection, Sqlite, database_at
from trimq.outbox.postgres import Postgres
from trimq.outbox.tables import COMPRESS_OVER, create_for_relay, pending
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason, reason_of, rejects_message

if TYPE_CHECKING:
    from trimq.client.client import Client

__all__ = ["Relay", "open_relay", "running_relay"]

log = library_log("trimq.outbox")

T = TypeVar("T")

BATCH_BYTES: Final = 256 * 1024
POLL_S: Final = 0.2
"""The interval at which the relay polls for new rows, unless `notify` wakes it earlier."""
RESPONSE_TIMEOUT_S: Final = 30.0
RETRY_S: Final = 1.0
REMIND_S: Final = 60.0
"""The interval at which the relay logs that its database still fails."""
GONE_S: Final = 60.0
"""How long an open batch waits for a queue that is gone. A drained replica group looks the same while it restarts."""
REDIRECTS_MAX: Final = 6
"""The number of redirects that a batch for a logical queue follows before it waits for `RETRY_S`."""
_SEQUENCE_CONFLICT: Final = frozenset({ResponseCode.STALE_SEQUENCE, ResponseCode.OUT_OF_SEQUENCE})
_REFUSED_HERE: Final = frozenset({ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST})
_TEMPORARY: Final = frozenset(
    {Reason.READ_ONLY, Reason.KEYS_MOVING, Reason.NO_SUCH_QUEUE, Reason.OVER_QUOTA, Reason.LOGIN_FAILED}
)
"""The refusals that are about the topic's or the account's present state. Their rows wait, as for a missing topic."""


class Observer(Protocol):
    """Learns of the rows that a relay has sent, before they are deleted."""

    async def stored(self, topic: str, group: str, offset: int | None) -> None: ...

    async def repeated(self, message: Message, first: Receipt) -> None:
        """A row was not stored, because it repeats an idempotency key. After a `TrimqError`, this is called again."""


class _Outage:
    """Logs the failures of one transaction: the first, a reminder while they go on, and their end."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._began = self._logged_at = anyio.current_time()
        self._errors: deque[str] = deque(maxlen=4)
        """The latest errors. They differ if the attempts go to several hosts."""

    def failed(self, error: Exception) -> None:
        is_first = not self._errors
        self._errors.append(" ".join(str(error).split()))
        if is_first:
            self._log(logging.WARNING, "the outbox is waiting for its database", error=self._errors[0])
        elif anyio.current_time() >= self._logged_at + REMIND_S:
            distinct = "; ".join(dict.fromkeys(self._errors))
            self._log(logging.ERROR, "the outbox is still waiting for its database", error=distinct)

    def end(self) -> None:
        if self._errors:  # a warning, so that it appears wherever the first line did
            self._log(logging.WARNING, "the outbox's database works again")

    def _log(self, level: int, event: str, **facts: str) -> None:
        self._logged_at = anyio.current_time()
        log.log(level, event, extra={"path": self._name, **facts, "waited_s": round(self._logged_at - self._began)})


def _log_if_failed(row: Row, error: str | None) -> None:
    if error is not None:
        log.error(
            "the outbox has set a rejected row aside: list it with outbox.failed, and retry it with outbox.forget",
            extra={"topic": row.message.topic, "id": row.message.id, "error": error},
        )


def _check_may_create_topic(row: Row) -> None:
    """A send creates a plain topic, with which the workers of a task with priorities cannot start."""
    if NEEDS_PRIORITIES in row.message.properties:
        raise NoRoute(
            f"topic {row.message.topic!r} of a task with priorities does not exist",
            advice="start a worker or a relay that has this task",
        )


class Relay:
    """A background sender of the rows in one outbox. Use `open_relay` to open one.

    For example:

        async with outbox.open_relay(mq, "shop.db") as relay:
            await relay.drain()
            print(relay.sent, "messages sent")
    """

    def __init__(self, client: Client, place: Sqlite | Postgres, observer: Observer | None = None) -> None:
        self._instance: Instance = client.instance
        self._producer = client._sender
        self._partitioners = client._sender._partitioners
        self._place = place
        self._observer = observer
        self._confirmed: dict[str, tuple[str, int]] = {}
        """For each stream, the producer id and end sequence at which this relay last saw the broker."""
        self._items: dict[str, tuple[str, int]] = {}
        """For each logical queue's stream, the replica group and generation of the mapping item that stored it."""
        self._turns: Counter[str] = Counter()
        """The number of batches per replica group, for choosing its queues round-robin."""
        self._refused_by: dict[int, set[str]] = {}
        """For each row number, the replica groups that have rejected the row."""
        self._unroutable: dict[str, TrimqError] = {}
        """Topics whose rows are skipped until `_reroute_at`, and why."""
        self._reroute_at = 0.0
        self._gone_since: dict[int, float] = {}
        """By the open batch's first sequence, the time since which each attempt has found its queue gone."""
        self._repeats: dict[str, Receipt] = {}
        """The first receipts of the rows that wait for the observer, by id. Their keys may expire meanwhile."""
        self._wake = anyio.Event()
        self._requested = 0
        """The number of `drain` calls so far."""
        self._responded = 0
        """The number of `drain` calls since which the outbox has been seen empty."""
        self._moved = anyio.Event()
        self.sent = 0
        """The number of messages that this relay has sent, including those that the broker deduplicated."""
        self.duplicates = 0

    def notify(self) -> None:
        """Wake the relay after a commit, so that it sends the new rows now instead of at its next poll.

        For example:

            with db:
                outbox.put(db, trimq.Message.of("orders", {"id": 42, "amount": 30}))
            relay.notify()
        """
        self._wake.set()

    async def drain(self) -> None:
        """Wait until the outbox has been empty at some point after this call. Failed rows are ignored."""
        self._requested += 1
        mine = self._requested
        self._wake.set()
        while self._responded < mine:
            await self._moved.wait()

    # The relay loop

    async def run(self) -> None:
        """Send rows until cancelled, retrying after the errors of brokers and of the database."""
        waits = False
        while True:
            self._wake = anyio.Event()
            try:
                # First resend, unchanged, the batches that an earlier run or another relay left open.
                for begun in await self._read(batches.unsettled):
                    await self._resend(begun)
                requested = self._requested
                while (batch := await self._next()) is not None:
                    await self._send(batch, again=False)
                    requested = self._requested
                waits = False
                if not await self._read(pending):  # another relay may still be sending
                    self._responded = requested
                    moved, self._moved = self._moved, anyio.Event()
                    moved.set()
                with anyio.move_on_after(POLL_S):
                    await self._wake.wait()
            except TrimqError as error:
                if not waits:
                    log.warning(
                        "the outbox is waiting for a broker", extra={"path": self._place.name, "error": str(error)}
                    )
                waits = True
                await anyio.sleep(RETRY_S)

    async def _resend(self, batch: Batch) -> None:
        """Send an open batch again. If its queue is gone for good, nobody can tell its outcome, so release its rows."""
        gone_since, self._gone_since = self._gone_since, {}
        with suppress(NoRoute):  # a new client learns the replica group's addresses from the route
            await self._instance.routes.publish_route(batch.queue.topic, DEFAULT_TOPIC_QUEUES)
        try:
            await self._send(batch, again=True)
        except TrimqError:
            if not await self._instance.namesrv.is_gone(batch.queue):
                raise
            since = self._gone_since[batch.first] = gone_since.get(batch.first, anyio.current_time())
            if anyio.current_time() < since + GONE_S:
                raise
            log.warning(
                "the queue of an unconfirmed batch no longer exists: its rows are sent again, and may be duplicates",
                extra={"queue": str(batch.queue), "ids": " ".join(row.message.id for row in batch.rows)},
            )
            await self._refuse(batch, None)

    def _new_pid(self) -> str:
        return f"{self._instance.rng.getrandbits(64):016x}"

    async def _read(self, work: Callable[..., T], *args: object) -> T:
        return await self._retry(partial(self._place.read, work, *args))

    async def _write(self, work: Callable[..., T], *args: object) -> T:
        return await self._retry(partial(self._place.write, work, *args))

    async def _retry(self, transaction: Callable[[], Awaitable[T]], *, starting: bool = False) -> T:
        """Repeat a transaction until the database confirms it. An attempt that failed may have been committed."""
        outage = _Outage(self._place.name)
        while True:
            try:
                result = await transaction()
            except self._place.error as error:
                if starting and self._place.is_misconfigured(error):
                    raise
                outage.failed(error)
            else:
                outage.end()
                return result
            await anyio.sleep(RETRY_S)

    async def _end_rows(self, ended: Sequence[tuple[Row, str | None]]) -> None:
        await self._write(batches.end_rows, ended)
        for row, error in ended:
            _log_if_failed(row, error)

    async def _refuse(self, batch: Batch, error: str | None) -> None:
        await self._write(batches.refused, batch, error)
        _log_if_failed(batch.rows[0], error)

    async def _next(self) -> Batch | None:
        """Choose the rows, queue and sequence of the next batch, and commit that choice."""
        while (routed := await self._routed_rows()) is not None and routed[1][0].message.idempotency_key is not None:
            if not await self._send_keyed(*routed):
                return None
        if routed is None:
            return None
        route, rows = routed
        head, queue = rows[0].message, self._target(route, rows[0])
        self._turns[queue.group] += 1
        chosen = [rows[0]]
        size = len(head.body)
        # A former owner can only report a whole batch as stored, so send rows singly until one is not a duplicate.
        probing = queue.group == LOGICAL_GROUP and stream_of(queue) not in self._items
        for row in rows[1:]:
            if probing or rows[0].alone or is_postponed(head) or head.priority is not None:
                break
            message = row.message
            if message.topic != head.topic:
                continue
            key = queue_key(message, route.sys_flag)
            if message.idempotency_key is not None or (key and route.unknown):
                break
            pinned = key or queue.group == LOGICAL_GROUP
            if self._target(route, row) != queue if pinned else self._group(route.write_queues, row) != queue.group:
                continue
            size += len(message.body) + 256
            if size > BATCH_BYTES or row.alone or is_postponed(message) or message.priority is not None:
                break
            chosen.append(row)
        return await self._write(batches.assign, queue, chosen, self._new_pid())

    async def _send_keyed(self, route: Route, rows: Sequence[Row]) -> bool:
        """Send the first rows that have an idempotency key. They need no batch, because the key deduplicates them.

        A key is forgotten after its window, so a row that may have been sent before is first looked up by its id,
        and by its sequence, which outlasts the message.
        Return False if another relay got there first.
        """
        head, *others = rows
        first_with_key = {row.message.idempotency_key: row for row in reversed(rows)}

        def may_follow(row: Row) -> bool:
            message = row.message
            if first_with_key[message.idempotency_key] is not row:
                return False  # it could overtake the row that it repeats
            if row.number - head.number >= batches.BATCH_ROWS:
                return False  # it could replace the sequence of another
            is_ordered = queue_key(message, route.sys_flag) is not None
            return message.idempotency_key is not None and message.topic == head.message.topic and not is_ordered

        async def send(row: Row) -> None:
            try:
                if (receipt := self._repeats.get(row.message.id)) is None:
                    sequence = batches.sequence_of(outbox_id or "", row)
                    (receipt,) = await self._producer._send_once(
                        [row.message], None, again=row.alone, sequence=sequence
                    )
                    if self._instance.is_unconfirmed(receipt.status, receipt.queue):
                        raise unacknowledged(receipt.status, receipt.id)
            except TrimqError as error:
                if isinstance(error, BadRequest | Denied) and error.reason not in _TEMPORARY:
                    ended.append((row, str(error)))
                else:
                    failures.append(error)
            else:
                if (failure := await self._report_keyed(row.message, receipt)) is not None:
                    failures.append(failure)
                    return
                ended.append((row, None))
                self.sent += 1
                self.duplicates += receipt.duplicate

        chosen = [head, *takewhile(may_follow, others)]
        if (outbox_id := await self._write(batches.begin_keyed, chosen, self._new_pid())) is None:
            return False
        started = anyio.current_time()
        ended, failures = list[tuple[Row, str | None]](), list[TrimqError]()
        async with anyio.create_task_group() as tasks:
            for row in chosen:
                tasks.start_soon(send, row)
        await self._end_rows(ended)
        if failures:  # the other topics get as much time as this attempt may have taken
            self._postpone(head.message.topic, failures[0], anyio.current_time() - started)
        return True

    def _postpone(self, topic: str, error: TrimqError, at_least_s: float = 0.0) -> None:
        """Skip a topic's rows for a while."""
        self._unroutable[topic] = error
        self._reroute_at = max(self._reroute_at, anyio.current_time() + max(RETRY_S, at_least_s))

    async def _report_keyed(self, message: Message, receipt: Receipt) -> TrimqError | None:
        """Tell the observer. Return its error, after which the row must stay."""
        if self._observer is None:
            return None
        await self._observer.stored(message.topic, receipt.queue.group, receipt.offset)
        if receipt.id != message.id:
            self._repeats[message.id] = receipt
            try:
                await self._observer.repeated(message, receipt)
            except TrimqError as error:
                return error
            del self._repeats[message.id]
        return None

    async def _routed_rows(self) -> tuple[Route, list[Row]] | None:
        """Return the route of the first writable topic and the oldest rows from there on, or None if there are none.

        Raises `NoRoute` if all pending rows are for topics that cannot be written now.
        """
        if anyio.current_time() >= self._reroute_at:
            self._unroutable.clear()
        while rows := await self._read(batches.open_rows, list(self._unroutable)):
            for at, row in enumerate(rows):
                topic = row.message.topic
                if topic in self._unroutable:
                    continue
                started = anyio.current_time()
                try:
                    check_topic(topic)
                    route, exists = await self._instance.routes.publish_route(topic, DEFAULT_TOPIC_QUEUES)
                    if not exists:
                        _check_may_create_topic(row)
                    if route.keys.awaited or not route.write_queues or self._is_unowned(route, row):
                        route = await self._instance.routes.refresh(topic) or route
                    await self._check_routable(route, row)
                    if row.message.idempotency_key is None:
                        route = await self._reachable(route, row)
                    return route, rows[at:]
                except BadName as error:  # earlier releases let `put` store such a row
                    await self._end_rows([(row, str(error))])
                except NoRoute as error:
                    self._postpone(topic, error, anyio.current_time() - started)
        if self._unroutable:
            raise next(iter(self._unroutable.values())).with_traceback(None)
        return None

    def _is_unowned(self, route: Route, row: Row) -> bool:
        return bool(route.unowned) and self._target(route, row).id in route.unowned

    async def _reachable(self, route: Route, row: Row) -> Route:
        """Return a route in which the row's replica group accepts connections, or raise `NoRoute`.

        A batch that is assigned to a failed group holds up all topics.
        """
        routes = self._instance.routes
        if await self._instance.any_link(first := routes.owner(self._target(route, row))):
            return route
        route = await routes.refresh(route.topic) or route
        await self._check_routable(route, row)
        if (group := routes.owner(self._target(route, row))) == first or not await self._instance.any_link(group):
            raise group_is_down(group)
        return route

    async def _check_routable(self, route: Route, row: Row) -> None:
        if not route.write_queues:
            raise NoRoute(f"topic {route.topic!r} has no writable queue", advice="check the topic's permission")
        if route.unknown and queue_key(row.message, route.sys_flag):
            raise keys_are_unplaced(route.topic, *route.unknown)
        await self._partitioners.find(route.topic)
        if (queue := self._target(route, row)) not in route.write_queues:
            raise group_is_down(queue.group)
        if queue.id in route.unowned:
            raise NoRoute(f"logical queue {queue.id} of topic {route.topic!r} is moving, or its replica group is down")

    def _target(self, route: Route, row: Row) -> Queue:
        if key := queue_key(row.message, route.sys_flag):
            substitutes = route.substitutes if row.message.idempotency_key is None else ()
            return place_key(route.key_queues, substitutes, key)
        queues = route.write_queues
        if queues[0].group == LOGICAL_GROUP:  # choose the same queue after a restore, so that its owner finds the id
            return queues[zlib.crc32(row.message.id.encode()) % len(queues)]
        group = self._group(queues, row)
        own = [queue for queue in queues if queue.group == group]
        return own[self._turns[group] % len(own)]

    def _group(self, queues: Sequence[Queue], row: Row) -> str:
        """Return the replica group for a row without an order key. It is stable, so a restore finds the id there."""
        if refused_by := self._refused_by.get(row.number):
            queues = [queue for queue in queues if queue.group not in refused_by] or queues
        return queues[zlib.crc32(row.message.id.encode()) % len(queues)].group

    async def _another_may_take(self, row: Row, refused: Queue) -> bool:
        """Record that a replica group rejected the row's topic, and return whether another one may accept it."""
        refused_by = self._refused_by.setdefault(row.number, set())
        refused_by.add(refused.group)
        route = await self._instance.routes.refresh(refused.topic)
        if route is not None and route.write_queues and self._target(route, row).group not in refused_by:
            return True
        del self._refused_by[row.number]
        return False

    async def _send(self, batch: Batch, *, again: bool) -> None:
        try:
            for row in batch.rows:
                check_flag(row.message.flag)
        except BadRequest as error:  # earlier releases let `put` store such a row, and could not send its batch
            await self._refuse(batch, str(error) if len(batch.rows) == 1 else None)
            return
        stream, again = stream_of(batch.queue), again or batch.restored
        if batch.queue.group == LOGICAL_GROUP:
            group, response = await self._follow_queue(batch, again=again)
        else:
            group = batch.queue.group
            response = await self._offer(group, batch, {}, again=again)
        duplicate = bool(response.ext.get("dup"))
        if response.code in _SEQUENCE_CONFLICT or (duplicate and not batch.identified):
            self._items.clear()
            if await self._write(batches.recover, batch, self._new_pid()):
                log.warning(
                    "the broker is ahead of the outbox's database, as after a restore: checking pending rows by id",
                    extra={"path": self._place.name, "group": group},
                )
        elif response.code in STORED_CODES:
            if self._instance.is_unconfirmed(response.code, batch.queue):
                raise unacknowledged(response.code, batch.rows[0].message.id)
            self._instance.routes.stored(batch.queue.topic, group)
            self._confirmed[stream] = (batch.pid, batch.first + len(batch.rows))
            self.sent += len(batch.rows)
            self.duplicates += len(batch.rows) if duplicate else 0
            if self._observer is not None:
                await self._observer.stored(batch.queue.topic, group, int(response.ext.get("queueOffset", 0)))
            await self._write(batches.settle, batch)
            self._refused_by.pop(batch.rows[0].number, None)
        elif rejects_message(response) or response.code in _REFUSED_HERE or reason_of(response) == Reason.KEYS_MOVING:
            # An attempt whose response was lost may have been stored. The next offer finds that out.
            self._confirmed.pop(stream, None)
            await self._refuse(batch, await self._final_error(batch, response, group))
        else:
            raise refusal(response, group)

    async def _final_error(self, batch: Batch, response: Command, group: str) -> str | None:
        """Return the error to record for a refused batch, or None if its rows are to be sent again, singly."""
        if len(batch.rows) > 1:
            return None
        if reason_of(response) == Reason.NO_SUCH_QUEUE:
            await BrokerApi(self._instance).recreate_deleted(batch.queue.topic)
        is_temporary = response.code == ResponseCode.TOPIC_NOT_EXIST or reason_of(response) in _TEMPORARY
        is_local = is_temporary or response.code == ResponseCode.NO_PERMISSION
        # These come before the broker looks for an earlier copy, so this replica group may have the row.
        is_unread = reason_of(response) in (Reason.LOGIN_FAILED, Reason.OVER_QUOTA)
        if is_local and not is_unread and await self._another_may_take(batch.rows[0], batch.queue):
            return None
        if is_temporary:
            self._postpone(batch.queue.topic, refusal(response, group))
            return None
        return str(refusal(response, group))

    async def _follow_queue(self, batch: Batch, *, again: bool) -> tuple[str, Command]:
        """Send a batch to the open mapping item of its logical queue. Return the replica group and its response."""
        routes, stream = self._instance.routes, stream_of(batch.queue)
        group, generation = self._items.pop(stream, ("", -1))
        redirects = 0
        while True:
            if generation < 0:
                await routes.refresh(batch.queue.topic)
                group = group or await routes.find_owner(batch.queue)
            response = await self._offer(group, batch, {"generation": str(generation)}, again=again)
            if response.code != ResponseCode.NOT_LEADER_FOR_QUEUE or "home" not in response.ext:
                break
            if (redirects := redirects + 1) > REDIRECTS_MAX:
                raise refusal(response, group)
            group, generation, again = response.ext["home"], int(response.ext["generation"]), True
        if response.code in STORED_CODES and not response.ext.get("dup"):
            self._items[stream] = group, generation
        return group, response

    async def _offer(self, group: str, batch: Batch, ext: dict[str, str], *, again: bool) -> Command:
        # Unless this relay saw the previous batch stored, first offer this one without skipping the gap.
        # The broker rejects it with the sequence that it expects, which shows whether it is ahead of the database.
        in_step = self._confirmed.get(stream_of(batch.queue)) == (batch.pid, batch.previous_end)
        response = await self._request(group, batch, batch.first if in_step else batch.previous_end, ext, again=again)
        if response.code == ResponseCode.OUT_OF_SEQUENCE and response.ext.get("next") == str(batch.previous_end):
            self._confirmed[stream_of(batch.queue)] = batch.pid, batch.previous_end  # a quota charges for each offer
            response = await self._request(group, batch, batch.first, ext, again=again)
        return response

    async def _request(self, group: str, batch: Batch, floor: int, more: dict[str, str], *, again: bool) -> Command:
        single = len(batch.rows) == 1
        messages = [prepare(row.message, COMPRESS_OVER if single else 1 << 62) for row in batch.rows]
        template = self._instance.routes.template_for([batch.queue])
        ext = send_fields(batch.queue, messages, OUTBOX_GROUP, self._instance.clock.wall_ms(), template)
        ext.update(more, pid=batch.pid, pe="0", ps=str(batch.first), pf=str(floor))
        if again:
            ext["again"] = "1"  # if the sequence is new to the broker, it looks up the ids
        command = Command(
            code=RequestCode.SEND_MESSAGE_V2 if single else RequestCode.SEND_BATCH_MESSAGE,
            ext=ext,
            body=messages[0].body if single else batch_body(messages),
        )
        return await self._instance.call(group, command, deadline=anyio.current_time() + RESPONSE_TIMEOUT_S)


@asynccontextmanager
async def open_relay(client: Client, path: str | Path | Connection) -> AsyncIterator[Relay]:
    """Run a `Relay`, which sends the rows of a database's outbox, for the duration of the block.

        async with outbox.open_relay(mq, "shop.db") as relay:
            await relay.drain()  # a service would stay in this block

    The outbox's tables are created or upgraded if necessary. Entering the block waits for a database that is locked or
    refuses the connection, and raises for a missing right or an unusable file. From then on, the relay logs every
    database error and retries.

    Args:
        client: The client to send with.
        path: The path of an SQLite file, or a PostgreSQL address: `postgresql://user@host/database` or `host=...
            dbname=...`. Or a Django connection, whose settings the relay uses for connections of its own.
    """
    async with running_relay(client, path) as relay:
        yield relay


@asynccontextmanager
async def running_relay(
    client: Client, path: str | Path | Connection, observer: Observer | None = None
) -> AsyncIterator[Relay]:
    place = database_at(path)
    relay = Relay(client, place, observer)
    try:
        await relay._retry(partial(place.write, create_for_relay), starting=True)
        async with open_background() as tasks:
            tasks.start_soon(relay.run)
            yield relay
    finally:
        place.close()
