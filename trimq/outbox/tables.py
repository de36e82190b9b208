"""The outbox's tables, and what an application does with their rows."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from importlib import import_module
from typing import Any, Final

from trimq.client.encoding import check_flag, expiry, key_tuple, prepare
from trimq.client.model import Message, from_ms, to_ms
from trimq.client.once import check_key
from trimq.client.telemetry import carried
from trimq.errors import BadRequest
from trimq.message.ids import source_time_ms
from trimq.message.names import check_topic
from trimq.message.properties import EXPIRES
from trimq.outbox.database import Connection, driver_of, explain_sqlite_errors, is_async, run

__all__ = [
    "COMPRESS_OVER",
    "FailedRow",
    "create",
    "create_for_relay",
    "decode_message",
    "failed",
    "forget",
    "pending",
    "put",
    "put_async",
]

COMPRESS_OVER: Final = 4096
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
_RIGHTS: Final = (
    ("SELECT", "trimq_outbox"),
    ("UPDATE", "trimq_outbox"),
    ("DELETE", "trimq_outbox"),
    ("SELECT", "trimq_outbox_batch"),
)
"""The rights that every relay needs."""
_BATCH_RIGHTS: Final = (
    ("INSERT", "trimq_outbox_batch"),
    ("DELETE", "trimq_outbox_batch"),
    ("USAGE", "trimq_outbox_batch_number_seq"),
    ("SELECT", "trimq_outbox_state"),
    ("INSERT", "trimq_outbox_state"),
    ("UPDATE", "trimq_outbox_state"),
)
"""The further rights that a relay needs for rows without an idempotency key."""
_INSERT: Final = "INSERT INTO trimq_outbox (topic, body, fields) VALUES ({}, {}, {})"


def create(db: Connection) -> None:
    """Create or upgrade the outbox's tables, and commit. With a Django connection, the migration commits instead.

    For example:

        db = sqlite3.connect("shop.db")
        outbox.create(db)
        db.close()
    """
    for statement in _schema_changes(db, current_schema_only=True):
        run(db, statement)
    if not hasattr(db, "vendor"):
        db.commit()


def put(db: Connection, message: Message) -> str:
    """Write a message to the outbox as part of the connection's transaction, and return its unique id.

        with db:  # your transaction
            db.execute("insert into orders values (42)")
            outbox.put(db, trimq.Message.of("orders", {"id": 42, "amount": 30}))

    The message's `delay` and `ttl` count from this call.

    Raises:
        BadRequest: if the message is invalid, or the connection is asynchronous (use `put_async`).
    """
    fields = _encode_fields(message)
    with explain_sqlite_errors():
        run(db, _INSERT.format("?", "?", "?"), message.topic, message.body, fields)
    return message.id


async def put_async(db: Any, message: Message) -> str:  # Any: the drivers are optional
    """Like `put`, for an async connection of psycopg, aiosqlite, asyncpg or SQLAlchemy, or a SQLAlchemy session.

    For example:

        async with aiosqlite.connect("shop.db") as db:
            await db.execute("insert into orders values (42)")
            await outbox.put_async(db, trimq.Message.of("orders", {"id": 42, "amount": 30}))
            await db.commit()
    """
    driver = driver_of(db)
    # asyncpg's pool has `execute` too, which runs outside the caller's transaction.
    if driver is None or not is_async(db) or (driver == "asyncpg" and not hasattr(db, "is_in_transaction")):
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
        with explain_sqlite_errors():
            await db.execute(_INSERT.format("?", "?", "?"), values)
    else:
        statement = import_module("sqlalchemy").text(_INSERT.format(":topic", ":body", ":fields"))
        await db.execute(statement, dict(zip(("topic", "body", "fields"), values, strict=True)))
    return message.id


def _encode_fields(message: Message) -> str:
    """Validate a message and return all but its topic and body as JSON."""
    if not isinstance(message, Message):
        raise BadRequest(
            f"expected a Message, got {type(message).__name__}", advice="pass trimq.Message(topic=..., body=...)"
        )
    prepare(message, COMPRESS_OVER, once=True)  # validate now, while the caller can still handle the error
    check_topic(message.topic)
    if message.idempotency_key is not None:
        check_key(message.idempotency_key)
    at = None if message.at is None else to_ms(message.at)
    if message.delay is not None:
        at = source_time_ms() + round(message.delay / timedelta(milliseconds=1))
    expires = {} if message.ttl is None else {EXPIRES: str(expiry(message, message.ttl))}
    fields = {
        "id": message.id,
        "tag": message.tag,
        "keys": list(key_tuple(message.keys)),
        "order_key": message.order_key,
        "lite_topic": message.lite_topic,
        "at": at,
        "delay_level": message.delay_level,
        "properties": {**carried(), **message.properties, **expires},
        "flag": check_flag(message.flag),
        "idempotency_key": message.idempotency_key,
    }
    # 0 is a valid priority, and must not be dropped
    priority = {} if message.priority is None else {"priority": message.priority}
    return json.dumps({name: value for name, value in fields.items() if value} | priority)


def decode_message(topic: str, body: bytes, text: str) -> Message:
    fields = json.loads(text)
    if "at" in fields:
        fields["at"] = from_ms(fields["at"])
    return Message(topic=topic, body=body, **fields)


def pending(db: Connection) -> int:
    """Return the number of messages that are waiting to be sent, excluding failed ones.

    For example:

        print(outbox.pending(db), "messages are waiting")
    """
    (count,) = run(db, "SELECT count(*) FROM trimq_outbox WHERE error IS NULL").fetchone()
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
    """Return the rows that the broker permanently rejected, oldest first.

    For example:

        for row in outbox.failed(db):
            print(row.topic, row.error)
    """
    rows = run(
        db, "SELECT number, fields, topic, body, error FROM trimq_outbox WHERE error IS NOT NULL ORDER BY number"
    ).fetchall()
    return [
        FailedRow(number, json.loads(fields)["id"], topic, bytes(body), error)
        for number, fields, topic, body, error in rows
    ]


def forget(db: Connection, number: int, *, retry: bool = False) -> None:
    """Delete a failed row, or with `retry=True` have the relay send it again.

        with db:
            for row in outbox.failed(db):
                outbox.forget(db, row.number, retry=True)

    The change is part of the connection's transaction.
    """
    if retry:
        run(db, "UPDATE trimq_outbox SET error = NULL, alone = 1 WHERE number = ?", number)
    else:
        run(db, "DELETE FROM trimq_outbox WHERE number = ? AND error IS NOT NULL", number)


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
            run(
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


def create_for_relay(db: Connection) -> None:
    if not isinstance(db, sqlite3.Connection):
        # DDL that waits for a lock blocks all writers, so time out quickly; the relay retries.
        run(db, "SET LOCAL lock_timeout = '200ms'")
    for statement in _schema_changes(db, current_schema_only=False):
        try:
            run(db, statement)
        except Exception as error:
            if getattr(error, "sqlstate", None) != "42501":  # insufficient_privilege
                raise
            raise BadRequest(
                f"the outbox's tables must be created or upgraded: {error}",
                advice="call trimq.outbox.create(db) once as their owner",
            ) from error
    if not isinstance(db, sqlite3.Connection):
        _require(db, _RIGHTS)
        without_key = "SELECT 1 FROM trimq_outbox WHERE error IS NULL AND strpos(fields, ?) = 0 LIMIT 1"
        if run(db, without_key, '"idempotency_key"').fetchone():
            _require(db, _BATCH_RIGHTS)


def _require(db: Connection, rights: Sequence[tuple[str, str]]) -> None:
    """Raise `BadRequest` if the PostgreSQL role lacks one of these rights. A running relay would only log that."""
    checks = {
        "USAGE": "has_sequence_privilege(to_regclass(?::text)::oid, 'USAGE, UPDATE')",  # either allows `nextval`
        "DELETE": "has_table_privilege(?::text, 'DELETE')",
    }
    for right, name in rights:
        check = checks.get(right, f"has_any_column_privilege(?::text, '{right}')")
        if run(db, f"SELECT {check}", name).fetchone() == (False,):
            raise BadRequest(
                f"the relay's role lacks the right {right} on {name}",
                advice="let it read and write the outbox's tables, and use their sequences",
            )
