"""An outbox: messages that are sent exactly when a database transaction commits, and stored once.

For SQLite and PostgreSQL; `put` takes a connection of `sqlite3`, psycopg or Django.

    from trimq import outbox

    with sqlite3.connect("shop.db") as db:                  # your transaction
        db.execute("INSERT INTO orders ...")
        outbox.put(db, trimq.Message(topic="orders", body=b"..."))

    async with trimq.connect(...) as mq, outbox.open_relay(mq, "shop.db") as relay:
        ...                                                 # sends what is there, and what comes

`put` writes a row into your database, inside your transaction: so there is no half message, no check, and no moment in
which the order exists and its message does not. A *relay*, in this process or another, sends the rows in their order.

Stored once, through any crash. Before a batch of rows is sent for the first time, what it consists of, its queue and
its producer sequence are committed to the database. A relay that starts anew repeats exactly that batch, and the broker
recognises it (docs/protocol.md, "Sends that are stored once"). Two relays on one database do no harm: they repeat each
other's batches. At a broker that is not ours sequences mean nothing, and a crash can send a batch twice.

Rows keep their order per queue: messages of one `order_key` stay in order. A row that the broker refuses for good
(too large, topic unknown) is put aside with its error and does not hold up the others: `failed` lists them.

**Two dialects.** The statements below are SQLite's and PostgreSQL's alike. Relays take turns: by SQLite's write lock,
or by an advisory lock, which does not hold up those who put messages in.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from trimq.client.connection import Instance, refusal
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES, batch_body, expiry, is_postponed, prepare, send_fields
from trimq.client.model import Message, Queue, from_ms, to_ms
from trimq.client.routes import Route, interleave, pick_by_key
from trimq.client.timing import open_background
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message.properties import EXPIRES
from trimq.remoting.system import SystemClock
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

if TYPE_CHECKING:
    from trimq.client.client import Client

__all__ = ["FailedRow", "Relay", "create", "failed", "forget", "open_relay", "pending", "put"]

log = library_log(__name__)

T = TypeVar("T")

PRODUCER_GROUP: Final = "TRIMQ_OUTBOX"
BATCH_ROWS: Final = 128
BATCH_BYTES: Final = 256 * 1024
POLL_S: Final = 0.2
"""How often the relay looks for rows of which it was not told."""
ANSWER_S: Final = 30.0
RETRY_S: Final = 1.0
LOCKED_S: Final = 5.0
"""How long a thread waits for a lock at a time: leaving the relay's block waits for that thread."""
COMPRESS_OVER: Final = 4096
TURN: Final = 0x7472696D71
"""The advisory lock of PostgreSQL's relays: "trimq"."""

Connection: TypeAlias = sqlite3.Connection | Any
"""Any: psycopg's or Django's, which are not installed everywhere."""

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
"""By table: the column that older versions created with 32 bits in PostgreSQL."""


def _run(db: Connection, statement: str, *values: object) -> Any:  # Any: a cursor
    """One statement, with `?` for its values, on any of the connections."""
    if isinstance(db, sqlite3.Connection):
        return db.execute(statement, values)
    cursor = db.cursor()
    cursor.execute(statement.replace("?", "%s"), values)
    return cursor


def create(db: Connection) -> None:
    """Create or upgrade the outbox's tables. Commits, but for Django, whose migrations do."""
    for statement in _schema_changes(db, current_schema_only=True):
        _run(db, statement)
    if not hasattr(db, "vendor"):
        db.commit()


def put(db: Connection, message: Message) -> str:
    """Write a message into the outbox, as part of the connection's transaction; returns its unique id.

    Raises `BadRequest` for a message that no broker would take. `delay` and `ttl` count from now on.
    """
    prepare(message, COMPRESS_OVER)  # refuse here what can be refused, while the caller can still do something
    at = None if message.at is None else to_ms(message.at)
    if message.delay is not None:
        at = SystemClock().wall_ms() + round(message.delay / timedelta(milliseconds=1))
    expires = {} if message.ttl is None else {EXPIRES: str(expiry(message, message.ttl))}
    fields = {
        "id": message.id,
        "tag": message.tag,
        "keys": [message.keys] if isinstance(message.keys, str) else list(message.keys),
        "order_key": message.order_key,
        "at": at,
        "delay_level": message.delay_level,
        "properties": {**message.properties, **expires},
        "flag": message.flag,
    }
    priority = {} if message.priority is None else {"priority": message.priority}  # 0 is one
    text = json.dumps({name: value for name, value in fields.items() if value} | priority)
    try:
        _run(db, "INSERT INTO trimq_outbox (topic, body, fields) VALUES (?, ?, ?)", message.topic, message.body, text)
    except sqlite3.OperationalError as error:
        if "no such table" in str(error):
            advice = "call trimq.outbox.create(db) once before"
        elif _will_pass(error):
            advice = "nothing was written: roll back and repeat the transaction, or give connect() a longer timeout"
        else:
            advice = "nothing was written: the database says why"
        raise BadRequest(f"the outbox cannot be written: {error}", advice=advice) from error
    return message.id


def _will_pass(error: sqlite3.OperationalError) -> bool:
    """Whether the database is locked or full, and not damaged or missing."""
    return error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_FULL)


def pending(db: Connection) -> int:
    """How many messages wait to be sent."""
    (count,) = _run(db, "SELECT count(*) FROM trimq_outbox WHERE error IS NULL").fetchone()
    return int(count)


@dataclass(frozen=True, slots=True)
class FailedRow:
    """A message that the broker refused for good."""

    number: int
    id: str
    topic: str
    body: bytes
    error: str


def failed(db: Connection) -> list[FailedRow]:
    """What was refused for good, oldest first."""
    rows = _run(
        db, "SELECT number, fields, topic, body, error FROM trimq_outbox WHERE error IS NOT NULL ORDER BY number"
    ).fetchall()
    return [
        FailedRow(number, json.loads(fields)["id"], topic, bytes(body), error)
        for number, fields, topic, body, error in rows
    ]


def forget(db: Connection, number: int, *, retry: bool = False) -> None:
    """Drop a failed row, or let the relay try it again. Part of the connection's transaction."""
    if retry:
        _run(db, "UPDATE trimq_outbox SET error = NULL, alone = 1 WHERE number = ?", number)
    else:
        _run(db, "DELETE FROM trimq_outbox WHERE number = ? AND error IS NOT NULL", number)


@dataclass(frozen=True, slots=True)
class _Row:
    number: int
    message: Message
    alone: bool


@dataclass(frozen=True, slots=True)
class _Batch:
    """What is sent, and repeated, as it stands in the database."""

    number: int
    queue: Queue
    first: int
    rows: tuple[_Row, ...]


class _Sqlite:
    """The relay's side of an SQLite file."""

    def __init__(self, path: Path) -> None:
        self.name = str(path)

    def transact(self, work: Callable[..., T], *args: object) -> T:
        """`work` with a connection of its own, as one transaction. Closing rolls back what is not committed."""
        with closing(sqlite3.connect(self.name, timeout=LOCKED_S, isolation_level=None)) as db:
            db.execute("BEGIN IMMEDIATE")
            result = work(db, *args)
            db.execute("COMMIT")
            return result

    def will_pass(self, error: Exception) -> bool:
        return isinstance(error, sqlite3.OperationalError) and _will_pass(error)

    def close(self) -> None:
        pass


class _Postgres:
    """The relay's side of a PostgreSQL database: one connection, made again when it broke."""

    def __init__(self, address: str) -> None:
        try:
            import psycopg
        except ImportError:
            raise BadRequest("an outbox in PostgreSQL needs psycopg", advice="pip install 'psycopg[binary]'") from None

        self.name = "PostgreSQL"  # the address may hold a password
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

    def will_pass(self, error: Exception) -> bool:
        return isinstance(error, self._lost)

    def close(self) -> None:
        db, self._db = self._db, None
        if db is not None:
            db.close()


class Relay:
    """Sends the rows of one outbox. Made by `open_relay`."""

    def __init__(self, client: Client, place: _Sqlite | _Postgres) -> None:
        self._instance: Instance = client.instance
        self._place = place
        self._pid = ""
        self._turn = 0
        self._refused_by: dict[int, set[str]] = {}
        """Of a row that a replica group does not take: which groups have said so."""
        self._wake = anyio.Event()
        self._asked = 0
        """Calls of `drain` so far."""
        self._answered = 0
        """Calls after which nothing waited at one moment."""
        self._moved = anyio.Event()
        self.sent = 0
        """Messages stored by this relay; those that turned out to be stored before are among them."""
        self.duplicates = 0

    def notify(self) -> None:
        """A transaction with messages was committed: send them now, and not at the next look."""
        self._wake.set()

    async def drain(self) -> None:
        """Return when nothing waited at one moment from now on. Rows that failed do not count."""
        self._asked += 1
        mine = self._asked
        self._wake.set()
        while self._answered < mine:
            await self._moved.wait()

    # --- the loop

    async def run(self) -> None:
        """Send until cancelled. What fails for a while is tried again."""
        self._pid = await self._with_db(_producer_id, f"{self._instance.rng.getrandbits(64):016x}")
        waits = False
        while True:
            self._wake = anyio.Event()
            try:
                # What an earlier life (or another relay) has begun comes first, exactly as it was.
                for begun in await self._with_db(_unsettled):
                    await self._send(begun, again=True)
                asked = self._asked
                while (batch := await self._next()) is not None:
                    await self._send(batch, again=False)
                    asked = self._asked
                waits = False
                if not await self._with_db(pending):  # another relay may be at it
                    self._answered = asked
                    moved, self._moved = self._moved, anyio.Event()
                    moved.set()
                with anyio.move_on_after(POLL_S):
                    await self._wake.wait()
            except TrimqError as error:
                if not waits:
                    log.warning("the outbox waits for a broker", extra={"path": self._place.name, "error": str(error)})
                waits = True
                await anyio.sleep(RETRY_S)

    async def _with_db(self, work: Callable[..., T], *args: object) -> T:
        """`work` in a thread, with a connection of its own, as one transaction; waits for a database that is locked."""

        waits = False
        while True:
            try:
                return await anyio.to_thread.run_sync(partial(self._place.transact, work, *args))
            except Exception as error:
                if not self._place.will_pass(error):
                    raise
                if not waits:
                    log.warning(
                        "the outbox waits for its database", extra={"path": self._place.name, "error": str(error)}
                    )
                waits = True
            await anyio.sleep(RETRY_S)

    async def _next(self) -> _Batch | None:
        """Choose the next rows, their queue and their numbers, and commit that choice."""
        rows = await self._with_db(_open_rows)
        if not rows:
            return None
        route, rows = await self._first_routed(rows)
        head = rows[0].message
        self._turn += 1
        queue = self._target(route, rows[0])
        chosen = [rows[0]]
        size = len(head.body)
        for row in rows[1:]:
            if rows[0].alone or is_postponed(head) or head.priority is not None:
                break
            message = row.message
            if message.topic != head.topic or (message.order_key and self._target(route, row) != queue):
                continue
            size += len(message.body) + 256
            if size > BATCH_BYTES or row.alone or is_postponed(message) or message.priority is not None:
                break
            chosen.append(row)
        return await self._with_db(_assign, queue, chosen)

    async def _first_routed(self, rows: list[_Row]) -> tuple[Route, list[_Row]]:
        """The rows from the first on whose topic can be written to now, and its route. Raises when there is none."""
        problem: TrimqError | None = None
        missing: set[str] = set()
        for at, row in enumerate(rows):
            topic = row.message.topic
            if topic in missing:
                continue
            try:
                route, _ = await self._instance.routes.publish_route(topic, DEFAULT_TOPIC_QUEUES)
            except NoRoute as error:
                problem = problem or error
                missing.add(topic)
                continue
            if route.write_queues:
                return route, rows[at:]
            missing.add(topic)
        raise problem or NoRoute("no queue of these topics may be written", advice="check the permission of the topics")

    def _target(self, route: Route, row: _Row) -> Queue:
        if row.message.order_key:
            return pick_by_key(route.write_queues, row.message.order_key)
        refused_by = self._refused_by.get(row.number, ())
        spread = [queue for queue in interleave(route.write_queues) if queue.group not in refused_by]
        spread = spread or interleave(route.write_queues)
        return spread[self._turn % len(spread)]

    async def _another_may_take(self, row: _Row, refused: Queue) -> bool:
        """Whether there is another queue for a row whose topic this replica group does not take (any more)."""
        refused_by = self._refused_by.setdefault(row.number, set())
        refused_by.add(refused.group)
        route = await self._instance.routes.refresh(refused.topic)
        if route is not None and route.write_queues and self._target(route, row).group not in refused_by:
            return True
        del self._refused_by[row.number]
        return False

    async def _send(self, batch: _Batch, *, again: bool) -> None:
        single = len(batch.rows) == 1
        messages = [prepare(row.message, COMPRESS_OVER if single else 1 << 62) for row in batch.rows]
        ext = send_fields(batch.queue, messages, PRODUCER_GROUP, self._instance.clock.wall_ms())
        ext.update(pid=self._pid, pe="0", ps=str(batch.first), pf=str(batch.first))
        if again:
            ext["again"] = "1"  # should the broker have forgotten this producer, it looks the ids up
        command = Command(
            code=RequestCode.SEND_MESSAGE_V2 if single else RequestCode.SEND_BATCH_MESSAGE,
            ext=ext,
            body=messages[0].body if single else batch_body(messages),
        )
        group = await self._instance.routes.find_home(batch.queue)
        answer = await self._instance.call(group, command, deadline=anyio.current_time() + ANSWER_S)
        if answer.code in _STORED:
            self._instance.routes.stored(batch.queue.topic, group)
            self.sent += len(messages)
            self.duplicates += len(messages) if answer.ext.get("dup") else 0
            await self._with_db(_settle, batch.number)
            self._refused_by.pop(batch.rows[0].number, None)
        elif answer.code in _REFUSED:
            # Surely not stored: its numbers are free again.
            here = answer.code in (ResponseCode.NO_PERMISSION, ResponseCode.TOPIC_NOT_EXIST)
            final = single and not (here and await self._another_may_take(batch.rows[0], batch.queue))
            await self._with_db(_refused, batch.number, str(refusal(answer, group)) if final else None)
        else:
            raise refusal(answer, group)


_STORED: Final = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.FLUSH_DISK_TIMEOUT,
        ResponseCode.SLAVE_NOT_AVAILABLE,
        ResponseCode.FLUSH_SLAVE_TIMEOUT,
        # Another relay has settled this batch and gone on.
        ResponseCode.STALE_SEQUENCE,
    }
)
_REFUSED: Final = frozenset(
    {
        ResponseCode.MESSAGE_ILLEGAL,
        ResponseCode.NO_PERMISSION,
        ResponseCode.TOPIC_NOT_EXIST,
        ResponseCode.INVALID_PARAMETER,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    }
)


@asynccontextmanager
async def open_relay(client: Client, path: str | Path) -> AsyncIterator[Relay]:
    """Send what is in the outbox of this database, for as long as the block runs. Creates its tables if need be.

    `path`: an SQLite file, or `postgresql://user@host/database`.
    """
    there = str(path).startswith(("postgresql://", "postgres://"))
    place = _Postgres(str(path)) if there else _Sqlite(Path(path))
    relay = Relay(client, place)
    try:
        await relay._with_db(_create)
        async with open_background() as tasks:
            tasks.start_soon(relay.run)
            yield relay
    finally:
        place.close()


# --- what is done inside one transaction


def _schema_changes(db: Connection, *, current_schema_only: bool) -> list[str]:
    """The statements that bring the tables up to date.

    PostgreSQL's catalog is read first: even with IF NOT EXISTS, its DDL needs the owner's rights and blocks writers.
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
        # Writers queue up behind DDL that waits for a lock, so give up soon; the relay retries.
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


def _producer_id(db: Connection, fresh: str) -> str:
    _run(db, "INSERT INTO trimq_outbox_state VALUES ('pid', ?) ON CONFLICT DO NOTHING", fresh)
    (pid,) = _run(db, "SELECT value FROM trimq_outbox_state WHERE name = 'pid'").fetchone()
    return str(pid)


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


def _open_rows(db: Connection) -> list[_Row]:
    return _rows(
        _run(
            db,
            "SELECT number, topic, body, fields, alone FROM trimq_outbox"
            " WHERE batch IS NULL AND error IS NULL ORDER BY number LIMIT ?",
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
        found.append(_Batch(number, Queue(topic, group, queue), first, tuple(rows)))
    return found


def _assign(db: Connection, queue: Queue, rows: Sequence[_Row]) -> _Batch | None:
    """Fix what the next batch is. None when another relay was faster."""
    marks = ",".join("?" * len(rows))
    numbers = [row.number for row in rows]
    (free,) = _run(
        db,
        f"SELECT count(*) FROM trimq_outbox WHERE number IN ({marks}) AND batch IS NULL AND error IS NULL",  # noqa: S608
        *numbers,
    ).fetchone()
    (open_batches,) = _run(db, "SELECT count(*) FROM trimq_outbox_batch").fetchone()
    if free != len(rows) or open_batches:
        return None
    name = f"next:{queue.group}"
    row = _run(db, "SELECT value FROM trimq_outbox_state WHERE name = ?", name).fetchone()
    first = int(row[0]) if row else 0
    _run(
        db,
        "INSERT INTO trimq_outbox_batch (replica_group, topic, queue, first, size) VALUES (?, ?, ?, ?, ?)",
        *(queue.group, queue.topic, queue.id, first, len(rows)),
    )
    (batch,) = _run(db, "SELECT max(number) FROM trimq_outbox_batch").fetchone()
    _run(db, f"UPDATE trimq_outbox SET batch = ? WHERE number IN ({marks})", batch, *numbers)  # noqa: S608
    return _Batch(batch, queue, first, tuple(rows))


def _settle(db: Connection, number: int) -> None:
    """The batch is stored. Does nothing when another relay has noted that before."""
    row = _run(db, "SELECT replica_group, first, size FROM trimq_outbox_batch WHERE number = ?", number).fetchone()
    if row is None:
        return
    group, first, size = row
    _run(
        db,
        "INSERT INTO trimq_outbox_state VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value",
        *(f"next:{group}", str(first + size)),
    )
    _run(db, "DELETE FROM trimq_outbox WHERE batch = ?", number)
    _run(db, "DELETE FROM trimq_outbox_batch WHERE number = ?", number)


def _refused(db: Connection, number: int, error: str | None) -> None:
    """The batch surely is not stored: note why (one row), or try its rows one by one to find the one at fault."""
    _run(db, "UPDATE trimq_outbox SET batch = NULL, alone = 1, error = ? WHERE batch = ?", error, number)
    _run(db, "DELETE FROM trimq_outbox_batch WHERE number = ?", number)
