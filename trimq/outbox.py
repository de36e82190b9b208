"""A transactional outbox: messages are sent if and only if a database transaction commits, and are stored once.

    from trimq import outbox

    with sqlite3.connect("shop.db") as db:                  # your transaction
        db.execute("INSERT INTO orders ...")
        outbox.put(db, trimq.Message(topic="orders", body=b"..."))

    async with trimq.connect(...) as mq, outbox.open_relay(mq, "shop.db") as relay:
        ...                                                 # sends existing and new rows

`put` writes a row to your database inside your transaction, so the data and its message commit together, without a half
message or a check. A *relay*, in this process or another, then sends the rows. SQLite and PostgreSQL are supported.
`put` accepts a connection from `sqlite3`, psycopg or Django, and `put_async` one from psycopg, aiosqlite, asyncpg or
SQLAlchemy.

**Ordering.** Rows keep their order within a queue, so messages with the same `order_key` stay in order. A row that the
broker permanently rejects (too large, unknown topic) is marked with its error and does not block the others. `failed`
lists such rows.

**Deduplication.** Before a batch is first sent, its rows, queue and producer sequence are committed to the database. A
restarted relay resends exactly that batch, and the broker deduplicates it (docs/protocol.md, "Sends that are stored
once"). Two relays on one database are safe, because they resend each other's batches. RocketMQ's brokers ignore
sequences, so with them a crash can store a batch twice.

**Restores.** A restored backup or a promoted standby rewinds the database, including its sequences. Each batch
therefore skips a number of sequences that is a hash of its message ids, so that a "duplicate" response can only refer
to those ids. A broker that is ahead of the database reveals the restore. The relay then takes a new producer id, and
has the broker look up the id of every pending row before storing it.

**Logical queues.** Sequences are counted per replica group, or per queue on a topic with logical queues. Such a queue
may have moved since a batch was stored, so the ids of the first batch for each mapping item are also looked up in the
queue's earlier replica groups.

**Locking.** The same statements serve SQLite and PostgreSQL. Relays exclude each other with SQLite's write lock, or
with a PostgreSQL advisory lock, which does not block `put`.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import re
import sqlite3
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from trimq.client.connection import Instance, refusal
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES, batch_body, expiry, is_postponed, prepare, send_fields
from trimq.client.model import Message, Queue, from_ms, to_ms
from trimq.client.once import check_key
from trimq.client.partitioner import queue_key
from trimq.client.routes import Route, pick_by_key
from trimq.client.telemetry import carried
from trimq.client.timing import open_background
from trimq.errors import BadRequest, Denied, NoRoute, TrimqError, group_is_down, keys_are_unplaced
from trimq.logs import library_log
from trimq.message.names import LOGICAL_GROUP
from trimq.message.properties import EXPIRES
from trimq.remoting.system import SystemClock
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import Command

if TYPE_CHECKING:
    from trimq.client.client import Client

__all__ = ["FailedRow", "Relay", "create", "failed", "forget", "open_relay", "pending", "put", "put_async"]

log = library_log(__name__)

T = TypeVar("T")

PRODUCER_GROUP: Final = "TRIMQ_OUTBOX"
BATCH_ROWS: Final = 128
BATCH_BYTES: Final = 256 * 1024
POLL_S: Final = 0.2
"""The interval at which the relay polls for new rows, unless `notify` wakes it earlier."""
RESPONSE_TIMEOUT_S: Final = 30.0
RETRY_S: Final = 1.0
REDIRECTS_MAX: Final = 6
"""The number of redirects that a batch for a logical queue follows before it waits for `RETRY_S`."""
LOCKED_S: Final = 5.0
"""The timeout of one wait for a database lock. It is short, because closing the relay waits for that thread."""
COMPRESS_OVER: Final = 4096
TURN: Final = 0x7472696D71
"""The key of the PostgreSQL advisory lock that relays take: "trimq" in ASCII."""
SEQUENCE_MAX: Final = 1 << 62
"""Past this sequence, the outbox starts over with a new producer id."""
_POSTGRES_ADDRESS: Final = re.compile(
    r"postgres(ql)?://|(\s*\w+\s*=.*\s|\s*)(host|hostaddr|port|dbname|user|password|service)\s*=", re.DOTALL
)

Connection: TypeAlias = sqlite3.Connection | Any
"""`Any` stands for the connections of psycopg and Django, which are optional dependencies."""

_SCHEMA: Final = {
    "trimq_outbox": """CREATE TABLE IF NOT EXISTS trimq_outbox (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        topic  TEXT NOT NULL,
        body   BLOB NOT NULL,
        fields TEXT NOT NULL,
        batch  BIGINT,
        alone  INTEGER NOT NULL DEFAULT 0,
        error  TEXT
    )""",
    "trimq_outbox_open": (
        "CREATE INDEX IF NOT EXISTS trimq_outbox_open ON trimq_outbox (number) WHERE batch IS NULL AND error IS NULL"
    ),
    "trimq_outbox_sent": "CREATE INDEX IF NOT EXISTS trimq_outbox_sent ON trimq_outbox (batch) WHERE batch IS NOT NULL",
    "trimq_outbox_batch": """CREATE TABLE IF NOT EXISTS trimq_outbox_batch (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        replica_group TEXT NOT NULL,
        topic  TEXT NOT NULL,
        queue  INTEGER NOT NULL,
        first  BIGINT NOT NULL,
        size   INTEGER NOT NULL
    )""",
    "trimq_outbox_state": "CREATE TABLE IF NOT EXISTS trimq_outbox_state (name TEXT PRIMARY KEY, value TEXT NOT NULL)",
}
_BIGINT_COLUMNS: Final = {"trimq_outbox": "batch", "trimq_outbox_batch": "first"}
"""For each table, the column that older versions created with 32 bits in PostgreSQL."""


_INSERT: Final = "INSERT INTO trimq_outbox (topic, body, fields) VALUES ({}, {}, {})"


def _driver(db: Connection) -> str | None:
    """Return the name of the connection's driver package, if it is one that needs special handling."""
    packages = (cls.__module__.partition(".")[0] for cls in type(db).__mro__)
    return next((name for name in packages if name in ("psycopg", "aiosqlite", "asyncpg", "sqlalchemy")), None)


def _is_async(db: Connection) -> bool:
    return _driver(db) in ("aiosqlite", "asyncpg") or inspect.iscoroutinefunction(getattr(db, "execute", None))


def _async_error() -> BadRequest:
    return BadRequest(
        "the connection is asynchronous, so the statement was not run",
        advice="use `await outbox.put_async(db, message)`; the outbox's other functions need a synchronous connection",
    )


def _not_awaitable(result: T) -> T:
    """Return a driver call's result. Raise `BadRequest` if it is an awaitable, which would never run."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise _async_error()
    return result


def _run(db: Connection, statement: str, *values: object) -> Any:  # Any: a cursor
    """Execute one statement, with `?` placeholders, on any synchronous connection. The cursor yields tuples."""
    if isinstance(db, sqlite3.Connection):
        cursor: Any = db.cursor()
        cursor.row_factory = None
        return cursor.execute(statement, values)
    if _is_async(db):
        raise _async_error()
    if not hasattr(db, "cursor"):
        raise BadRequest(
            f"{type(db).__name__} is not a database connection",
            advice="pass a sqlite3, psycopg or Django connection",
        )
    cursor = _not_awaitable(db.cursor())
    if _driver(cursor) == "psycopg":
        cursor.row_factory = import_module("psycopg.rows").tuple_row
    _not_awaitable(cursor.execute(statement.replace("?", "%s"), values))
    return cursor


def create(db: Connection) -> None:
    """Create or upgrade the outbox's tables, and commit. With a Django connection, the migration commits instead."""
    for statement in _schema_changes(db, current_schema_only=True):
        _run(db, statement)
    if not hasattr(db, "vendor"):
        db.commit()


def put(db: Connection, message: Message) -> str:
    """Write a message to the outbox as part of the connection's transaction, and return its unique id.

    The message's `delay` and `ttl` count from this call.

    Raises:
        BadRequest: if the message is invalid, or the connection is asynchronous (use `put_async`).
    """
    fields = _encode_fields(message)
    with _explain_sqlite_errors():
        _run(db, _INSERT.format("?", "?", "?"), message.topic, message.body, fields)
    return message.id


async def put_async(db: Any, message: Message) -> str:  # Any: the drivers are optional
    """Like `put`, for an async connection of psycopg, aiosqlite, asyncpg or SQLAlchemy, or a SQLAlchemy session."""
    driver = _driver(db)
    # asyncpg's pool has `execute` too, which runs outside the caller's transaction.
    if driver is None or not _is_async(db) or (driver == "asyncpg" and not hasattr(db, "is_in_transaction")):
        raise BadRequest(
            f"{type(db).__name__} is not an asynchronous connection of psycopg, aiosqlite, asyncpg or SQLAlchemy",
            advice="pass the connection that runs your transaction; use `outbox.put` for a synchronous one",
        )
    values = (message.topic, message.body, _encode_fields(message))
    if driver == "psycopg":
        await db.execute(_INSERT.format("%s", "%s", "%s"), values)
    elif driver == "asyncpg":
        await db.execute(_INSERT.format("$1", "$2", "$3"), *values)
    elif driver == "aiosqlite":
        with _explain_sqlite_errors():
            await db.execute(_INSERT.format("?", "?", "?"), values)
    else:
        statement = import_module("sqlalchemy").text(_INSERT.format(":topic", ":body", ":fields"))
        await db.execute(statement, dict(zip(("topic", "body", "fields"), values, strict=True)))
    return message.id


def _encode_fields(message: Message) -> str:
    """Validate a message and return all but its topic and body as JSON."""
    prepare(message, COMPRESS_OVER, once=True)  # validate now, while the caller can still handle the error
    if message.idempotency_key is not None:
        check_key(message.idempotency_key)
    at = None if message.at is None else to_ms(message.at)
    if message.delay is not None:
        at = SystemClock().wall_ms() + round(message.delay / timedelta(milliseconds=1))
    expires = {} if message.ttl is None else {EXPIRES: str(expiry(message, message.ttl))}
    fields = {
        "id": message.id,
        "tag": message.tag,
        "keys": [message.keys] if isinstance(message.keys, str) else list(message.keys),
        "order_key": message.order_key,
        "lite_topic": message.lite_topic,
        "at": at,
        "delay_level": message.delay_level,
        "properties": {**carried(), **message.properties, **expires},
        "flag": message.flag,
        "idempotency_key": message.idempotency_key,
    }
    # 0 is a valid priority, and must not be dropped
    priority = {} if message.priority is None else {"priority": message.priority}
    return json.dumps({name: value for name, value in fields.items() if value} | priority)


@contextmanager
def _explain_sqlite_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        if "no such table" in str(error):
            advice = "call trimq.outbox.create(db) once first"
        elif _is_transient(error):
            advice = "nothing was written: roll back and retry the transaction, or give connect() a longer timeout"
        else:
            advice = "nothing was written"
        raise BadRequest(f"cannot write to the outbox: {error}", advice=advice) from error


def _is_transient(error: sqlite3.OperationalError) -> bool:
    """Return whether the error is transient: the database is locked or full, not corrupt or missing."""
    return error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_FULL)


def pending(db: Connection) -> int:
    """Return the number of messages that are waiting to be sent, excluding failed ones."""
    (count,) = _run(db, "SELECT count(*) FROM trimq_outbox WHERE error IS NULL").fetchone()
    return int(count)


@dataclass(frozen=True, slots=True)
class FailedRow:
    """An outbox row whose message the broker permanently rejected. Pass its `number` to `forget`."""

    number: int
    id: str
    topic: str
    body: bytes
    error: str


def failed(db: Connection) -> list[FailedRow]:
    """Return the rows that the broker permanently rejected, oldest first."""
    rows = _run(
        db, "SELECT number, fields, topic, body, error FROM trimq_outbox WHERE error IS NOT NULL ORDER BY number"
    ).fetchall()
    return [
        FailedRow(number, json.loads(fields)["id"], topic, bytes(body), error)
        for number, fields, topic, body, error in rows
    ]


def forget(db: Connection, number: int, *, retry: bool = False) -> None:
    """Delete a failed row, or with `retry=True` have the relay send it again.

    The change is part of the connection's transaction.
    """
    if retry:
        _run(db, "UPDATE trimq_outbox SET error = NULL, alone = 1 WHERE number = ?", number)
    else:
        _run(db, "DELETE FROM trimq_outbox WHERE number = ? AND error IS NOT NULL", number)


@dataclass(frozen=True, slots=True)
class _Row:
    number: int
    message: Message
    alone: bool
    """Whether it has been in a refused batch or, with an idempotency key, may have been sent."""


@dataclass(frozen=True, slots=True)
class _Batch:
    """A batch as recorded in the database. Every retry sends it unchanged."""

    number: int
    queue: Queue
    first: int
    rows: tuple[_Row, ...]
    pid: str
    previous_end: int
    """The sequence after the stream's last batch that the database records as stored."""
    restored: bool
    """True if it has rows from a restored database, which may have been sent since the backup was made."""

    @property
    def identified(self) -> bool:
        """Whether the sequence identifies the messages. False for a batch left by an older relay."""
        return self.first == self.previous_end + _gap(self.rows)


def _stream(queue: Queue) -> str:
    """Return the name of the stream in which this queue's sequences are counted."""
    return f"{queue.group}/{queue.topic}/{queue.id}" if queue.group == LOGICAL_GROUP else queue.group


def _gap(rows: Sequence[_Row]) -> int:
    """Return the number of sequences to skip before these rows: a 40-bit hash of their ids, never 0."""
    ids = json.dumps([(row.message.topic, row.message.id) for row in rows])
    return 1 + int.from_bytes(hashlib.blake2b(ids.encode(), digest_size=5).digest())


class _Sqlite:
    """The relay's access to an SQLite file."""

    def __init__(self, path: Path) -> None:
        self.name = str(path)

    def transact(self, work: Callable[..., T], *args: object) -> T:
        """Run `work` in one transaction on a new connection. If it fails, closing the connection rolls back."""
        with closing(sqlite3.connect(self.name, timeout=LOCKED_S, isolation_level=None)) as db:
            db.execute("BEGIN IMMEDIATE")
            result = work(db, *args)
            db.execute("COMMIT")
            return result

    def is_transient(self, error: Exception) -> bool:
        return isinstance(error, sqlite3.OperationalError) and _is_transient(error)

    def close(self) -> None:
        pass


class _Postgres:
    """The relay's access to a PostgreSQL database, through one connection that is reopened after a failure."""

    def __init__(self, address: str) -> None:
        try:
            import psycopg
        except ImportError:
            raise BadRequest("a PostgreSQL outbox requires psycopg", advice="pip install 'psycopg[binary]'") from None

        try:
            psycopg.conninfo.conninfo_to_dict(address)
        except psycopg.ProgrammingError:
            raise BadRequest(
                "the PostgreSQL connection string is malformed", advice="check its keywords and quoting"
            ) from None
        self.name = "PostgreSQL"  # the address may contain a password
        self._connect = partial(psycopg.connect, address, connect_timeout=int(LOCKED_S))
        self._lost: type[Exception] = psycopg.OperationalError
        self._db: Any = None

    def transact(self, work: Callable[..., T], *args: object) -> T:
        if self._db is None:
            self._db = self._connect()
        try:
            with self._db.transaction():
                _run(self._db, "SELECT pg_advisory_xact_lock(?)", TURN)
                return work(self._db, *args)
        except self._lost:
            self.close()
            raise

    def is_transient(self, error: Exception) -> bool:
        return isinstance(error, self._lost)

    def close(self) -> None:
        db, self._db = self._db, None
        if db is not None:
            db.close()


class Relay:
    """A background sender of the rows in one outbox. Use `open_relay` to open one."""

    def __init__(self, client: Client, place: _Sqlite | _Postgres) -> None:
        self._instance: Instance = client.instance
        self._producer = client._sender
        self._place = place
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
        """Wake the relay after a commit, so that it sends the new rows now instead of at its next poll."""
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
        """Send rows until cancelled, retrying after transient errors."""
        waits = False
        while True:
            self._wake = anyio.Event()
            try:
                # First resend, unchanged, the batches that an earlier run or another relay left open.
                for begun in await self._with_db(_unsettled):
                    with suppress(NoRoute):  # a new client learns the replica group's addresses from the route
                        await self._instance.routes.publish_route(begun.queue.topic, DEFAULT_TOPIC_QUEUES)
                    await self._send(begun, again=True)
                requested = self._requested
                while (batch := await self._next()) is not None:
                    await self._send(batch, again=False)
                    requested = self._requested
                waits = False
                if not await self._with_db(pending):  # another relay may still be sending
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

    def _new_pid(self) -> str:
        return f"{self._instance.rng.getrandbits(64):016x}"

    async def _with_db(self, work: Callable[..., T], *args: object) -> T:
        """Run `work` in a worker thread as one transaction, retrying while the database is locked or unavailable."""

        waits = False
        while True:
            try:
                return await anyio.to_thread.run_sync(partial(self._place.transact, work, *args))
            except Exception as error:
                if not self._place.is_transient(error):
                    raise
                if not waits:
                    log.warning(
                        "the outbox is waiting for its database", extra={"path": self._place.name, "error": str(error)}
                    )
                waits = True
            await anyio.sleep(RETRY_S)

    async def _next(self) -> _Batch | None:
        """Choose the rows, queue and sequence of the next batch, and commit that choice."""
        while (routed := await self._routed_rows()) is not None and routed[1][0].message.idempotency_key is not None:
            await self._send_keyed(routed[1])
        if routed is None:
            return None
        route, rows = routed
        head, queue = rows[0].message, self._target(route, rows[0])
        self._turns[queue.group] += 1
        chosen = [rows[0]]
        size = len(head.body)
        # A former owner can only report a whole batch as stored, so send rows singly until one is not a duplicate.
        probing = queue.group == LOGICAL_GROUP and _stream(queue) not in self._items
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
        return await self._with_db(_assign, queue, chosen, self._new_pid())

    async def _send_keyed(self, rows: Sequence[_Row]) -> None:
        """Send the first rows that have an idempotency key. They need no batch, because the key deduplicates them.

        A key is forgotten after its window, so a row that may have been sent before is first looked up by its id.
        """
        head, *others = rows

        def may_follow(row: _Row) -> bool:
            message = row.message
            is_ordered = message.order_key is not None or message.lite_topic is not None
            return message.idempotency_key is not None and message.topic == head.message.topic and not is_ordered

        async def send(row: _Row) -> None:
            try:
                (receipt,) = await self._producer._send_once([row.message], None, again=row.alone)
            except (BadRequest, Denied) as error:
                ended.append((row, str(error)))
            except TrimqError as error:
                failures.append(error)
            else:
                ended.append((row, None))
                self.sent += 1
                self.duplicates += receipt.duplicate

        chosen = [head, *takewhile(may_follow, others)]
        await self._with_db(_begin_keyed, chosen)
        started = anyio.current_time()
        ended, failures = list[tuple[_Row, str | None]](), list[TrimqError]()
        async with anyio.create_task_group() as tasks:
            for row in chosen:
                tasks.start_soon(send, row)
        await self._with_db(_end_keyed, ended)
        if failures:  # the other topics get as much time as this attempt may have taken
            self._unroutable[head.message.topic] = failures[0]
            self._reroute_at = anyio.current_time() + max(RETRY_S, anyio.current_time() - started)

    async def _routed_rows(self) -> tuple[Route, list[_Row]] | None:
        """Return the route of the first writable topic and the oldest rows from there on, or None if there are none.

        Raises `NoRoute` if all pending rows are for topics that cannot be written now.
        """
        if anyio.current_time() >= self._reroute_at:
            self._unroutable.clear()
        while rows := await self._with_db(_open_rows, list(self._unroutable)):
            for at, row in enumerate(rows):
                topic = row.message.topic
                if topic in self._unroutable:
                    continue
                try:
                    route, _ = await self._instance.routes.publish_route(topic, DEFAULT_TOPIC_QUEUES)
                    if route.missing:
                        route = await self._instance.routes.refresh(topic) or route
                    self._check_routable(route, row)
                    return route, rows[at:]
                except NoRoute as error:
                    self._unroutable[topic] = error
                    self._reroute_at = anyio.current_time() + RETRY_S
        if self._unroutable:
            raise next(iter(self._unroutable.values())).with_traceback(None)
        return None

    def _check_routable(self, route: Route, row: _Row) -> None:
        if not route.write_queues:
            raise NoRoute(f"topic {route.topic!r} has no writable queue", advice="check the topic's permission")
        if route.unknown and queue_key(row.message, route.sys_flag):
            raise keys_are_unplaced(route.topic, *route.unknown)
        if route.missing and (queue := self._target(route, row)) in route.missing:
            raise group_is_down(queue.group)

    def _target(self, route: Route, row: _Row) -> Queue:
        if key := queue_key(row.message, route.sys_flag):
            return pick_by_key(route.key_queues, key)
        queues = route.write_queues
        if queues[0].group == LOGICAL_GROUP:  # choose the same queue after a restore, so that its owner finds the id
            return queues[zlib.crc32(row.message.id.encode()) % len(queues)]
        group = self._group(queues, row)
        own = [queue for queue in queues if queue.group == group]
        return own[self._turns[group] % len(own)]

    def _group(self, queues: Sequence[Queue], row: _Row) -> str:
        """Return the replica group for a row without an order key. It is stable, so a restore finds the id there."""
        if refused_by := self._refused_by.get(row.number):
            queues = [queue for queue in queues if queue.group not in refused_by] or queues
        return queues[zlib.crc32(row.message.id.encode()) % len(queues)].group

    async def _another_may_take(self, row: _Row, refused: Queue) -> bool:
        """Record that a replica group rejected the row's topic, and return whether another one may accept it."""
        refused_by = self._refused_by.setdefault(row.number, set())
        refused_by.add(refused.group)
        route = await self._instance.routes.refresh(refused.topic)
        if route is not None and route.write_queues and self._target(route, row).group not in refused_by:
            return True
        del self._refused_by[row.number]
        return False

    async def _send(self, batch: _Batch, *, again: bool) -> None:
        stream, again = _stream(batch.queue), again or batch.restored
        if batch.queue.group == LOGICAL_GROUP:
            group, response = await self._follow_queue(batch, again=again)
        else:
            group = batch.queue.group
            response = await self._offer(group, batch, {}, again=again)
        duplicate = bool(response.ext.get("dup"))
        if response.code in _SEQUENCE_CONFLICT or (duplicate and not batch.identified):
            self._items.clear()
            if await self._with_db(_recover, batch, self._new_pid()):
                log.warning(
                    "the broker is ahead of the outbox's database, as after a restore: checking pending rows by id",
                    extra={"path": self._place.name, "group": group},
                )
        elif response.code in STORED_CODES:
            self._instance.routes.stored(batch.queue.topic, group)
            self._confirmed[stream] = (batch.pid, batch.first + len(batch.rows))
            self.sent += len(batch.rows)
            self.duplicates += len(batch.rows) if duplicate else 0
            await self._with_db(_settle, batch)
            self._refused_by.pop(batch.rows[0].number, None)
        elif response.code in _REFUSED:
            # The batch was definitely not stored, so its sequences can be reused.
            here = response.code in (ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST)
            final = len(batch.rows) == 1 and not (here and await self._another_may_take(batch.rows[0], batch.queue))
            await self._with_db(_refused, batch, str(refusal(response, group)) if final else None)
        else:
            raise refusal(response, group)

    async def _follow_queue(self, batch: _Batch, *, again: bool) -> tuple[str, Command]:
        """Send a batch to the open mapping item of its logical queue. Return the replica group and its response."""
        routes, stream = self._instance.routes, _stream(batch.queue)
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

    async def _offer(self, group: str, batch: _Batch, ext: dict[str, str], *, again: bool) -> Command:
        # Unless this relay saw the previous batch stored, first offer this one without skipping the gap.
        # The broker rejects it with the sequence that it expects, which shows whether it is ahead of the database.
        in_step = self._confirmed.get(_stream(batch.queue)) == (batch.pid, batch.previous_end)
        response = await self._request(group, batch, batch.first if in_step else batch.previous_end, ext, again=again)
        if response.code == ResponseCode.OUT_OF_SEQUENCE and response.ext.get("next") == str(batch.previous_end):
            self._confirmed[_stream(batch.queue)] = batch.pid, batch.previous_end  # a quota charges for each offer
            response = await self._request(group, batch, batch.first, ext, again=again)
        return response

    async def _request(self, group: str, batch: _Batch, floor: int, more: dict[str, str], *, again: bool) -> Command:
        single = len(batch.rows) == 1
        messages = [prepare(row.message, COMPRESS_OVER if single else 1 << 62) for row in batch.rows]
        ext = send_fields(batch.queue, messages, PRODUCER_GROUP, self._instance.clock.wall_ms())
        ext.update(more, pid=batch.pid, pe="0", ps=str(batch.first), pf=str(floor))
        if again:
            ext["again"] = "1"  # if the sequence is new to the broker, it looks up the ids
        command = Command(
            code=RequestCode.SEND_MESSAGE_V2 if single else RequestCode.SEND_BATCH_MESSAGE,
            ext=ext,
            body=messages[0].body if single else batch_body(messages),
        )
        return await self._instance.call(group, command, deadline=anyio.current_time() + RESPONSE_TIMEOUT_S)


_SEQUENCE_CONFLICT: Final = frozenset({ResponseCode.STALE_SEQUENCE, ResponseCode.OUT_OF_SEQUENCE})
_REFUSED: Final = frozenset(
    {
        ResponseCode.MESSAGE_ILLEGAL,
        ResponseCode.NO_PERMISSION,
        ResponseCode.TOPIC_NOT_EXIST,
        ResponseCode.INVALID_PARAMETER,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    }
)


def _database(path: str | Path) -> _Sqlite | _Postgres:
    """Return the database for an address. Errors do not quote the address, which may contain a password."""
    text = str(path)
    if isinstance(path, str) and _POSTGRES_ADDRESS.match(text):
        return _Postgres(text)
    if text in ("", ":memory:") or re.match(r"[\w+]+://", text):
        raise BadRequest(
            "the outbox's address is neither an SQLite file nor a PostgreSQL database",
            advice="pass a file path, 'postgresql://user@host/database' or 'host=... dbname=...'",
        )
    return _Sqlite(Path(path))


@asynccontextmanager
async def open_relay(client: Client, path: str | Path) -> AsyncIterator[Relay]:
    """Run a `Relay`, which sends the rows of a database's outbox, for the duration of the block.

    The outbox's tables are created or upgraded if necessary.

    Args:
        client: The client to send with.
        path: The path of an SQLite file, or a PostgreSQL address: `postgresql://user@host/database` or `host=...
            dbname=...`.
    """
    place = _database(path)
    relay = Relay(client, place)
    try:
        await relay._with_db(_create)
        async with open_background() as tasks:
            tasks.start_soon(relay.run)
            yield relay
    finally:
        place.close()


# Functions that run inside one database transaction


def _schema_changes(db: Connection, *, current_schema_only: bool) -> list[str]:
    """Return the statements that bring the tables up to date.

    PostgreSQL's catalog is read first, because even with IF NOT EXISTS its DDL needs the owner's rights and blocks
    writers.
    """
    if isinstance(db, sqlite3.Connection) or getattr(db, "vendor", "postgresql") != "postgresql":
        return list(_SCHEMA.values())
    where = "quote_ident(current_schema()) || '.' || " if current_schema_only else ""
    changes = []
    for name, statement in _SCHEMA.items():
        columns = dict(
            _run(
                db,
                "SELECT attname::text, atttypid::regtype::text FROM pg_attribute"  # noqa: S608
                f" WHERE attrelid = to_regclass({where}?::text)",
                name,
            ).fetchall()
        )
        if not columns:
            serial = statement.replace("INTEGER PRIMARY KEY AUTOINCREMENT", "BIGSERIAL PRIMARY KEY")
            changes.append(serial.replace("BLOB", "BYTEA"))
        elif (column := _BIGINT_COLUMNS.get(name)) and columns.get(column) == "integer":
            changes.append(f"ALTER TABLE {name} ALTER COLUMN {column} TYPE BIGINT")
    return changes


def _create(db: Connection) -> None:
    if not isinstance(db, sqlite3.Connection):
        # DDL that waits for a lock blocks all writers, so time out quickly; the relay retries.
        _run(db, "SET LOCAL lock_timeout = '200ms'")
    for statement in _schema_changes(db, current_schema_only=False):
        try:
            _run(db, statement)
        except Exception as error:
            if getattr(error, "sqlstate", None) != "42501":  # insufficient_privilege
                raise
            raise BadRequest(
                f"the outbox's tables must be created or upgraded: {error}",
                advice="call trimq.outbox.create(db) once as their owner",
            ) from error


def _state(db: Connection) -> dict[str, str]:
    return dict(_run(db, "SELECT name, value FROM trimq_outbox_state").fetchall())


def _set_state(db: Connection, name: str, value: object) -> None:
    _run(
        db,
        "INSERT INTO trimq_outbox_state VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value",
        *(name, str(value)),
    )


def _batch(state: dict[str, str], number: int, queue: Queue, first: int, rows: Sequence[_Row]) -> _Batch:
    previous_end = int(state.get(f"next:{_stream(queue)}", 0))
    restored = any(row.number <= int(state.get("restored", 0)) for row in rows)
    pid = state["pid"]
    if queue.group == LOGICAL_GROUP:  # one replica group may own several streams
        pid = hashlib.blake2b(f"{pid} {_stream(queue)}".encode(), digest_size=8).hexdigest()
    return _Batch(number, queue, first, tuple(rows), pid, previous_end, restored)


def _message(topic: str, body: bytes, text: str) -> Message:
    fields = json.loads(text)
    if "at" in fields:
        fields["at"] = from_ms(fields["at"])
    return Message(topic=topic, body=body, **fields)


def _rows(cursor: Any) -> list[_Row]:
    return [
        _Row(number, _message(topic, bytes(body), fields), bool(alone))
        for number, topic, body, fields, alone in cursor.fetchall()
    ]


def _open_rows(db: Connection, skipped_topics: Sequence[str]) -> list[_Row]:
    skip = f" AND topic NOT IN ({','.join('?' * len(skipped_topics))})" if skipped_topics else ""
    return _rows(
        _run(
            db,
            "SELECT number, topic, body, fields, alone FROM trimq_outbox"  # noqa: S608
            f" WHERE batch IS NULL AND error IS NULL{skip} ORDER BY number LIMIT ?",
            *skipped_topics,
            BATCH_ROWS,
        )
    )


def _unsettled(db: Connection) -> list[_Batch]:
    found: list[_Batch] = []
    for number, group, topic, queue, first in _run(
        db, "SELECT number, replica_group, topic, queue, first FROM trimq_outbox_batch ORDER BY number"
    ).fetchall():
        rows = _rows(
            _run(
                db,
                "SELECT number, topic, body, fields, alone FROM trimq_outbox WHERE batch = ? ORDER BY number",
                number,
            )
        )
        found.append(_batch(_state(db), number, Queue(topic, group, queue), first, rows))
    return found


def _assign(db: Connection, queue: Queue, rows: Sequence[_Row], new_pid: str) -> _Batch | None:
    """Record the next batch. Return None if another relay got there first, or a restore has replaced the rows."""
    marks = ",".join("?" * len(rows))
    numbers = [row.number for row in rows]
    free = _run(
        db,
        f"SELECT fields FROM trimq_outbox WHERE number IN ({marks})"  # noqa: S608
        " AND batch IS NULL AND error IS NULL ORDER BY number",
        *numbers,
    ).fetchall()
    (open_batches,) = _run(db, "SELECT count(*) FROM trimq_outbox_batch").fetchone()
    if open_batches or [json.loads(fields)["id"] for (fields,) in free] != [row.message.id for row in rows]:
        return None
    state, name = _state(db), f"next:{_stream(queue)}"
    if "pid" not in state or int(state.get(name, 0)) > SEQUENCE_MAX:
        _run(db, "DELETE FROM trimq_outbox_state WHERE name LIKE ?", "next:%")
        _set_state(db, "pid", new_pid)
        state = _state(db)
    first = int(state.get(name, 0)) + _gap(rows)
    _run(
        db,
        "INSERT INTO trimq_outbox_batch (replica_group, topic, queue, first, size) VALUES (?, ?, ?, ?, ?)",
        *(queue.group, queue.topic, queue.id, first, len(rows)),
    )
    (batch,) = _run(db, "SELECT max(number) FROM trimq_outbox_batch").fetchone()
    _run(db, f"UPDATE trimq_outbox SET batch = ? WHERE number IN ({marks})", batch, *numbers)  # noqa: S608
    return _batch(state, batch, queue, first, rows)


def _close(db: Connection, batch: _Batch) -> bool:
    """Delete a batch's record. Return False if another relay has already closed it, or a restore has removed it."""
    cursor = _run(db, "DELETE FROM trimq_outbox_batch WHERE number = ? AND first = ?", batch.number, batch.first)
    return bool(cursor.rowcount)


def _settle(db: Connection, batch: _Batch) -> None:
    """Delete the rows of a stored batch, and advance its stream's sequence."""
    if _close(db, batch):
        _set_state(db, f"next:{_stream(batch.queue)}", batch.first + len(batch.rows))
        _run(db, "DELETE FROM trimq_outbox WHERE batch = ?", batch.number)


def _begin_keyed(db: Connection, rows: Sequence[_Row]) -> None:
    marks = ",".join("?" * len(rows))
    _run(db, f"UPDATE trimq_outbox SET alone = 1 WHERE number IN ({marks})", *(row.number for row in rows))  # noqa: S608


def _end_keyed(db: Connection, ended: Sequence[tuple[_Row, str | None]]) -> None:
    """Delete the rows that were stored, and record the errors of the others. A restore may have replaced them."""
    for row, error in ended:
        stored = _run(db, "SELECT fields FROM trimq_outbox WHERE number = ?", row.number).fetchone()
        if stored is None or json.loads(stored[0])["id"] != row.message.id:
            continue
        if error is None:
            _run(db, "DELETE FROM trimq_outbox WHERE number = ?", row.number)
        else:
            _run(db, "UPDATE trimq_outbox SET error = ? WHERE number = ?", error, row.number)


def _refused(db: Connection, batch: _Batch, error: str | None) -> None:
    """Close a rejected batch. Record `error` for its single row, or have its rows retried singly."""
    if _close(db, batch):
        _run(db, "UPDATE trimq_outbox SET batch = NULL, alone = 1, error = ? WHERE batch = ?", error, batch.number)


def _recover(db: Connection, batch: _Batch, new_pid: str) -> bool:
    """Release a batch whose sequence the broker has passed, and mark all pending rows as possibly sent.

    Return False if the batch is already closed, which means that another relay advanced the sequence.
    """
    if not _close(db, batch):
        return False
    _run(db, "UPDATE trimq_outbox SET batch = NULL WHERE batch = ?", batch.number)
    (last,) = _run(db, "SELECT coalesce(max(number), 0) FROM trimq_outbox").fetchone()
    _set_state(db, "restored", last)
    _set_state(db, "pid", new_pid)
    return True
