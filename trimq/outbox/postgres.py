"""The relay's access to PostgreSQL.

Nothing is kept in the session, because a pooler may give each transaction another one, and the database's defaults are
not trusted. So each transaction sets its own isolation level and timeouts, and no statement is prepared.

Either side may fall silent without closing the connection. The server ends the transaction of a silent relay, which
releases its lock, and the relay drops the connection to a silent server. After any failure, it connects anew.
"""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final, TypeVar

import anyio

from trimq.errors import BadRequest
from trimq.threads import in_own_thread

__all__ = ["Postgres", "address_of_django"]

T = TypeVar("T")

TURN: Final = 0x7472696D71
"""The key of the advisory lock that relays take: "trimq" in ASCII."""
CONNECT_S: Final = 5
LOCKED_S: Final = 5
"""The timeout of one wait for a lock, after which the relay logs that it waits."""
SILENT_S: Final = 20
"""How long the server waits for a relay inside a transaction, and how long the relay at first waits for the server."""
TIMEOUT_MAX_S: Final = 640
"""The relay's timeout doubles up to this, so that a transaction that is only slow completes in the end."""


class Postgres:
    """A PostgreSQL database, reached through one connection at a time."""

    name = "PostgreSQL"  # the address may contain a password

    def __init__(self, address: str) -> None:
        try:
            import psycopg
        except ImportError:
            raise BadRequest("a PostgreSQL outbox requires psycopg", advice="pip install 'psycopg[binary]'") from None

        try:
            parameters = psycopg.conninfo.conninfo_to_dict(address)
        except psycopg.ProgrammingError:
            parameters = None
        if parameters is None or _is_misread(parameters):
            raise BadRequest("the PostgreSQL connection string is malformed", advice="check its keywords and quoting")
        self.error: type[Exception] = psycopg.Error
        self._psycopg = psycopg
        self._connect = partial(
            psycopg.connect,
            address,
            autocommit=True,
            prepare_threshold=None,
            connect_timeout=CONNECT_S,
            client_encoding="utf8",  # otherwise a SQL_ASCII database returns text as bytes
        )
        # libpq finds the primary among all addresses. But PgBouncer tells it the role that its server once had, so each
        # host also gets a turn of its own.
        self._targets = [{"target_session_attrs": "read-write"}, *_single_hosts(parameters)]
        self._failed_connections = 0
        self._timeout_s = SILENT_S
        self._session: _Session | None = None

    async def read(self, work: Callable[..., T], *args: object) -> T:
        """Run `work` on one snapshot of the primary.

        It takes no lock, because no timeout reliably stops a server that is writing a large result to a frozen relay.
        """

        def transaction(db: Any) -> T:
            db.execute(self._begin("REPEATABLE READ"))
            # A standby may lack rows for ever, and the relay would take the outbox for empty.
            if db.execute("SHOW transaction_read_only").fetchone() == ("on",):
                raise self._psycopg.OperationalError("the server is a standby, or the database is read-only")
            return work(db, *args)

        return await self._run(transaction)

    async def write(self, work: Callable[..., T], *args: object) -> T:
        """Run `work` in one transaction that excludes other relays. After an error, it may have been committed."""

        def transaction(db: Any) -> T:
            db.execute(self._begin("READ COMMITTED"))  # a snapshot would be from before the wait for the lock
            try:
                db.execute(f"SELECT pg_advisory_xact_lock({TURN})")
            except self._psycopg.errors.LockNotAvailable as error:
                raise self._psycopg.OperationalError("another relay holds the outbox's lock") from error
            return work(db, *args)

        return await self._run(transaction)

    def is_misconfigured(self, error: Exception) -> bool:
        """Return whether an error at the start is about the relay's statements, and not about the server's state."""
        return not isinstance(error, self._psycopg.OperationalError | self._psycopg.InternalError)

    def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def _begin(self, isolation: str) -> str:
        """Return statements to send as one, so that no transaction is ever open without its timeouts."""
        return f"""
            BEGIN ISOLATION LEVEL {isolation};
            SET LOCAL statement_timeout = '{self._timeout_s}s';
            SET LOCAL lock_timeout = '{LOCKED_S}s';
            SET LOCAL idle_in_transaction_session_timeout = '{SILENT_S}s';
            SELECT set_config('tcp_user_timeout', '{SILENT_S}s', true)
                WHERE current_setting('server_version_num')::integer >= 120000
        """

    async def _run(self, transaction: Callable[[Any], T]) -> T:
        if self._session is None:
            target = self._targets[self._failed_connections % len(self._targets)]
            self._failed_connections += 1  # until a transaction succeeds
            self._session = _Session(partial(self._connect, **target))
        try:
            with anyio.move_on_after(self._timeout_s):
                result = await self._session.commit(transaction)
                self._failed_connections, self._timeout_s = 0, SILENT_S
                return result
            waited_s, self._timeout_s = self._timeout_s, min(2 * self._timeout_s, TIMEOUT_MAX_S)
            raise self._psycopg.OperationalError(f"the server did not respond within {waited_s} s")
        except BaseException:
            self.close()
            raise


class _Session:
    """One connection. Worker threads open and use it, and `close` interrupts them without waiting."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self._db: Any = None
        self._socket: socket.socket | None = None
        """A duplicate of the connection's socket, since libpq may close its own at any time."""
        self._opened = ExitStack()
        self._is_closed = False
        self._in_use = threading.Lock()
        self._closing = threading.Lock()

    async def commit(self, transaction: Callable[[Any], T]) -> T:
        """Run a transaction and commit it. After an error or a cancellation, call `close`."""
        return await in_own_thread(partial(self._commit, transaction), abandon=True)

    def _commit(self, transaction: Callable[[Any], T]) -> T:
        try:
            with self._in_use:
                if self._db is None:
                    self._db = self._connect()
                    self._opened.callback(self._db.close)
                    self._socket = self._opened.enter_context(socket.socket(fileno=socket.dup(self._db.fileno())))
                if self._is_closed:
                    raise anyio.ClosedResourceError  # nobody waits for this thread
                result = transaction(self._db)
                self._db.execute("COMMIT")
                return result
        finally:
            if self._is_closed:
                self.close()

    def close(self) -> None:
        """Close the connection, which rolls back. If a thread is using it, wake that thread, which then closes it."""
        with self._closing:
            self._is_closed = True
            if self._in_use.acquire(blocking=False):
                self._opened.close()
                self._in_use.release()
            elif self._socket is not None:
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)


def address_of_django(db: Any) -> str:  # Any: a Django connection
    """Return the libpq string for a Django connection's settings."""
    of_driver = ("context", "cursor_factory", "prepare_threshold")
    given = {name: value for name, value in db.get_connection_params().items() if name not in of_driver}
    if role := db.settings_dict["OPTIONS"].get("assume_role"):
        given["options"] = f"{given.get('options', '')} -c role=" + re.sub(r"([\\\s])", r"\\\1", role)
    escaped = {name: re.sub(r"([\\'])", r"\\\1", str(value)) for name, value in given.items() if value is not None}
    return " ".join(f"{name}='{value}'" for name, value in escaped.items())


def _is_misread(parameters: dict[str, Any]) -> bool:
    """Return whether an unescaped `@` or `/` has put part of a password into the host or port, which errors quote."""
    host, port = parameters.get("host", ""), parameters.get("port", "")
    return bool(re.match(r"[^/@,]+@", host) or re.search(r"[^\d\s,]", port))


def _single_hosts(parameters: dict[str, Any]) -> list[dict[str, str]]:
    """Return, for each host that an address lists, the parameters that select it."""
    lists = {
        name: parameters[name].split(",") for name in ("host", "hostaddr", "port") if "," in parameters.get(name, "")
    }
    return [dict(zip(lists, values, strict=True)) for values in zip(*lists.values(), strict=False)] or [{}]
