"""Runs statements and transactions on the supported databases, whatever their driver."""

from __future__ import annotations

import inspect
import os
import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

from trimq.errors import BadRequest
from trimq.outbox.postgres import Postgres, address_of_django
from trimq.threads import in_own_thread

__all__ = ["Connection", "Sqlite", "database_at", "driver_of", "explain_sqlite_errors", "is_async", "run"]

T = TypeVar("T")

LOCKED_S: Final = 5.0
"""The timeout of one wait for SQLite's lock. It is short, because closing the relay waits for that thread."""
_POSTGRES_ADDRESS: Final = re.compile(
    r"postgres(ql)?://|(\s*\w+\s*=.*\s|\s*)(host|hostaddr|port|dbname|user|password|service)\s*=", re.DOTALL
)

Connection: TypeAlias = sqlite3.Connection | Any
"""`Any` stands for the connections of psycopg and Django, which are optional dependencies."""


def driver_of(db: Connection) -> str | None:
    """Return the name of the connection's driver package, if it is one that needs special handling."""
    packages = (cls.__module__.partition(".")[0] for cls in type(db).__mro__)
    return next((name for name in packages if name in ("psycopg", "aiosqlite", "asyncpg", "sqlalchemy")), None)


def is_async(db: Connection) -> bool:
    return driver_of(db) in ("aiosqlite", "asyncpg") or inspect.iscoroutinefunction(getattr(db, "execute", None))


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


def run(db: Connection, statement: str, *values: object) -> Any:  # Any: a cursor
    """Execute one statement, with `?` placeholders, on any synchronous connection. The cursor yields tuples."""
    if isinstance(db, sqlite3.Connection):
        cursor: Any = db.cursor()
        cursor.row_factory = None
        return cursor.execute(statement, values)
    if is_async(db):
        raise _async_error()
    if not callable(getattr(db, "cursor", None)):
        raise BadRequest(
            f"{type(db).__name__} is not a database connection",
            advice="pass a sqlite3, psycopg or Django connection",
        )
    cursor = _not_awaitable(db.cursor())
    if driver_of(cursor) == "psycopg":
        cursor.row_factory = import_module("psycopg.rows").tuple_row
    _not_awaitable(cursor.execute(statement.replace("?", "%s"), values))
    return cursor


@contextmanager
def explain_sqlite_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        if "no such table" in str(error):
            advice = "call trimq.outbox.create(db) once first"
        elif _is_locked_or_full(error):
            advice = "nothing was written: roll back and retry the transaction, or give connect() a longer timeout"
        else:
            advice = "nothing was written"
        raise BadRequest(f"cannot write to the outbox: {error}", advice=advice) from error


def _is_locked_or_full(error: Exception) -> bool:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_FULL)


class Sqlite:
    """The relay's access to an SQLite file."""

    error: type[Exception] = sqlite3.Error

    def __init__(self, path: Path) -> None:
        self.name = str(path)

    async def read(self, work: Callable[..., T], *args: object) -> T:
        """Take no write lock: an application's transaction that has read already would fail at once to get it."""
        return await self._run("BEGIN", work, *args)

    async def write(self, work: Callable[..., T], *args: object) -> T:
        return await self._run("BEGIN IMMEDIATE", work, *args)

    async def _run(self, begin: str, work: Callable[..., T], *args: object) -> T:
        """Run `work` in one transaction on a new connection. If it fails, closing the connection rolls back."""

        def transaction() -> T:
            with closing(sqlite3.connect(self.name, timeout=LOCKED_S, isolation_level=None)) as db:
                db.execute(begin)
                result = work(db, *args)
                db.execute("COMMIT")
                return result

        return await in_own_thread(transaction)

    def is_misconfigured(self, error: Exception) -> bool:
        """Return whether an error at the start means that the file cannot be an outbox."""
        return not _is_locked_or_full(error)

    def close(self) -> None:
        pass


def database_at(path: str | Path | Connection) -> Sqlite | Postgres:
    """Return the database for an address. Errors do not quote the address, which may contain a password."""
    if hasattr(path, "vendor"):
        return _database_of_django(path)
    if not isinstance(path, str | os.PathLike):
        raise BadRequest(f"a relay cannot share a {type(path).__name__}", advice="pass the database's address")
    text = str(path)
    if isinstance(path, str) and _POSTGRES_ADDRESS.match(text):
        return Postgres(text)
    if text in ("", ":memory:") or re.match(r"[\w+]+://", text):
        raise BadRequest(
            "the outbox's address is neither an SQLite file nor a PostgreSQL database",
            advice="pass a file path, 'postgresql://user@host/database' or 'host=... dbname=...'",
        )
    return Sqlite(Path(path))


def _database_of_django(db: Any) -> Sqlite | Postgres:
    if db.vendor == "postgresql":
        return Postgres(address_of_django(db))
    if db.vendor != "sqlite":
        raise BadRequest(f"the outbox needs PostgreSQL or SQLite, but database {db.alias!r} is {db.display_name}")
    if db.is_in_memory_db():
        raise BadRequest(
            f"a relay cannot read database {db.alias!r}, which is in memory",
            advice='for tests, add "TEST": {"NAME": "test.db"} to its settings',
        )
    return Sqlite(Path(db.settings_dict["NAME"]))
