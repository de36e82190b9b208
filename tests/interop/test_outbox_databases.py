"""The outbox with PostgreSQL and with third-party database drivers."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cached_property
from importlib import import_module
from pathlib import Path

import pytest

import trimq
from tests.interop.environments import python_with
from tests.interop.helpers.frameworks import ROOT, WITHIN_S, postgres, until  # noqa: F401  # a fixture
from tests.interop.helpers.postgres import Pooler, Proxy, Server
from trimq import blocking, outbox
from trimq.testing.cluster import ClusterThread

pytestmark = pytest.mark.interop

REQUIREMENTS = ["aiosqlite", "asyncpg", "sqlalchemy[asyncio]", "psycopg[binary]>=3.1,<4"]

Program = Callable[[str], None]

PRELUDE = """
import asyncio, sys, psycopg, trimq
from trimq import blocking, outbox
from trimq.errors import BadRequest

url, namesrv = sys.argv[1:]
db = psycopg.connect(url, autocommit=True)
outbox.create(db)

def message():
    return trimq.Message(topic="orders", body=b"lamp")

def relay(address):
    with blocking.connect(namesrv) as mq, mq.outbox(address) as running:
        running.drain(timeout=30)
    assert outbox.pending(db) == 0

def refused(text, call, *args):
    try:
        call(*args)
    except BadRequest as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"{call} accepted {args}")
"""


@pytest.fixture
def program(postgres: str, mq_cluster: ClusterThread, tmp_path: Path) -> Program:  # noqa: F811
    python = python_with(*REQUIREMENTS, "--editable", str(ROOT))

    def run(text: str) -> None:
        command = [str(python), "-c", PRELUDE + text, postgres, mq_cluster.namesrv]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=90)

    return run


def test_a_relay_upgrades_old_tables_and_otherwise_needs_no_ddl(program: Program) -> None:
    program("""
db.execute("ALTER TABLE trimq_outbox ALTER batch TYPE INTEGER; ALTER TABLE trimq_outbox_batch ALTER first TYPE INTEGER")
db.execute("SELECT setval('trimq_outbox_batch_number_seq', 3000000000)")
db.execute("CREATE ROLE relay LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO relay")
db.execute("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO relay")
unprivileged = url.replace("shop@", "relay@")
outbox.put(db, message())
refused("as their owner", relay, unprivileged)
relay(url)
db.execute("UPDATE trimq_outbox_state SET value = (value::bigint + 3000000000)::text WHERE name LIKE 'next:%'")
outbox.put(db, message())
with psycopg.connect(url) as writer:
    outbox.put(writer, message())  # DDL would wait for this transaction
    outbox.create(db)
    relay(unprivileged)
""")


def test_asynchronous_drivers_write_within_their_transaction(program: Program) -> None:
    program("""
import sqlite3, aiosqlite, asyncpg
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

async def check(connection, commit, rollback, observer=db):
    before = outbox.pending(observer)
    refused("put_async", outbox.put, connection, message())
    for end in (rollback, commit):
        await outbox.put_async(connection, message())
        assert outbox.pending(observer) == before
        await end()
    assert outbox.pending(observer) == before + 1

async def main():
    async with await psycopg.AsyncConnection.connect(url) as c:
        await check(c, c.commit, c.rollback)
        await check(c.cursor(), c.commit, c.rollback)
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as c:
        await c.execute("BEGIN")
        await check(c, lambda: c.execute("COMMIT"), lambda: c.execute("ROLLBACK; BEGIN"))
        (error,) = await asyncio.gather(outbox.put_async(pool, message()), return_exceptions=True)
        assert isinstance(error, BadRequest)
    engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))
    async with AsyncSession(engine) as session, engine.connect() as c:
        await check(session, session.commit, session.rollback)
        await check(c, c.commit, c.rollback)
    await engine.dispose()
    file = sqlite3.connect("shop.db")
    outbox.create(file)
    async with aiosqlite.connect("shop.db") as c:
        await check(c, c.commit, c.rollback, file)
        await check(await c.cursor(), c.commit, c.rollback, file)

asyncio.run(main())
relay(url)
with blocking.connect(namesrv) as mq, mq.pull() as reader:
    assert [each.body for each in reader.iterate("orders")] == [b"lamp"] * 5
""")


def test_a_relay_takes_a_libpq_connection_string(program: Program) -> None:
    program("""
outbox.put(db, message())
refused("malformed", relay, "host=127.0.0.1 colour=red")
relay(psycopg.conninfo.make_conninfo(**psycopg.conninfo.conninfo_to_dict(url)))
""")


def test_a_relay_reads_text_whatever_the_default_encoding(program: Program) -> None:
    program("""
outbox.put(db, message())
relay(psycopg.conninfo.make_conninfo(url, client_encoding="SQL_ASCII"))
""")


def test_psycopgs_row_factory_is_ignored(program: Program) -> None:
    program("""
db.row_factory = psycopg.rows.dict_row
outbox.create(db)
id_ = outbox.put(db, message())
assert outbox.pending(db) == 1
db.execute("UPDATE trimq_outbox SET error = 'rejected'")
assert outbox.failed(db) == [outbox.FailedRow(1, id_, "orders", b"lamp", "rejected")]
assert db.execute("SELECT 1 AS one").fetchone() == {"one": 1}
""")


def test_a_relay_does_not_start_without_the_rights_that_its_rows_need(program: Program) -> None:
    program("""
db.execute("CREATE ROLE relay LOGIN")
unprivileged = url.replace("shop@", "relay@")
refused("lacks the right SELECT on trimq_outbox", relay, unprivileged)
db.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO relay")
outbox.put(db, trimq.Message(topic="orders", body=b"lamp", idempotency_key="lamp"))
relay(unprivileged)
outbox.put(db, message())
refused("lacks the right USAGE on trimq_outbox_batch_number_seq", relay, unprivileged)
""")


def test_a_password_that_is_not_escaped_is_refused_before_an_error_can_quote_it(program: Program) -> None:
    program("""
for password in ("se@cret", "se/cret"):
    refused("malformed", relay, url.replace("shop@", f"shop:{password}@"))
""")


# Disturbances

PASSWORD = "open-sesame"
KEYS = 5
TIMEOUTS = ("statement_timeout", "lock_timeout", "idle_session_timeout", "idle_in_transaction_session_timeout")
PATIENT = " ".join(f"-c {name}=0" for name in TIMEOUTS) + r" -c default_transaction_isolation=read\ committed"
"""Exempts the test's own connections from the defaults that it sets for the relays."""


class Relay:
    """A relay in a process of its own."""

    def __init__(self, command: list[object], log: Path) -> None:
        self._log = log
        with log.open("w") as file:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=file)

    def log(self) -> str:
        return self._log.read_text()

    def wait_for(self, text: str) -> None:
        until(lambda: text in self.log() or self.process.poll() is not None)
        assert text in self.log()

    def leave(self) -> None:
        self.process.stdin.close()
        assert self.process.wait(WITHIN_S) == 0, self.log()

    def close(self) -> None:
        self.process.kill()
        self.process.stdin.close()
        self.process.wait()
        print(self.log())


class Shop:
    """An application's database. Relays reach it through `proxy`, and with `pooled` through PgBouncer before that."""

    def __init__(self, stack: ExitStack, folder: Path, python: Path, namesrv: str, *, pooled: bool) -> None:
        self._stack, self._folder, self._python, self._namesrv, self._pooled = stack, folder, python, namesrv, pooled
        self.primary = self.own(Server())
        self.proxy = self.own(Proxy(self.primary.port))
        self.poolers: list[Pooler] = []
        self.host = self.entrance(self.proxy)
        self.relays: list[Relay] = []
        self.rows = 0
        with self.connect() as db:
            outbox.create(db)

    def own(self, thing):
        return self._stack.enter_context(closing(thing))

    def entrance(self, proxy: Proxy) -> str:
        if not self._pooled:
            return f"127.0.0.1:{proxy.port}"
        self.poolers.append(self.own(Pooler(proxy.port)))
        return f"127.0.0.1:{self.poolers[-1].port}"

    @cached_property
    def standby(self) -> Server:
        return self.own(Server(self.primary))

    def connect(self, server: Server | None = None):
        return import_module("psycopg").connect((server or self.primary).url, options=PATIENT)

    def sql(self, statement: str, server: Server | None = None) -> object:
        with self.connect(server) as db:
            db.autocommit = True
            cursor = db.execute(statement)
            return cursor.description and cursor.fetchone()[0]

    def start_relay(self, *words: str, host: str | None = None) -> Relay:
        address = f"postgresql://shop:{PASSWORD}@{host or self.host}/postgres?application_name=relay"
        command = [self._python, ROOT / "tests/interop/helpers/outbox_relay.py", self._namesrv, address, *words]
        relay = self.own(Relay(command, self._folder / f"relay-{len(self.relays)}.log"))
        self.relays.append(relay)
        relay.wait_for("running")
        return relay

    def put(self, count: int = 20) -> None:
        with self.connect() as db:
            for number in range(self.rows, self.rows + count):
                outbox.put(db, trimq.Message(topic="orders", body=b"%d" % number, order_key=str(number % KEYS)))
        self.rows += count

    def send(self, count: int = 20) -> None:
        """Put rows, and wait until the outbox is empty."""

        def is_empty() -> bool:
            for relay in self.relays:
                assert relay.process.poll() is None, relay.log()
            return not self.sql("SELECT count(*) FROM trimq_outbox")

        self.put(count)
        until(is_empty)

    def replicate(self) -> None:
        standby, position = self.standby, self.sql("SELECT pg_current_wal_lsn()")
        until(lambda: self.sql(f"SELECT pg_last_wal_replay_lsn() >= '{position}'", standby))

    def fail_over(self, relay: Relay) -> None:
        """Lose the primary, and promote the standby only after the relay has met it."""
        self.proxy.target = self.standby.port
        self.primary.close()
        relay.wait_for("read-only")
        self.standby.control("promote")
        self.primary = self.standby


@pytest.fixture
def shop(pooled, mq, tmp_path, monkeypatch):
    python = python_with(*REQUIREMENTS, "--editable", str(ROOT))
    (packages,) = python.parents[1].glob("lib/*/site-packages")
    monkeypatch.setattr(sys, "path", [*sys.path, str(packages)])  # for psycopg
    with ExitStack() as stack:
        yield Shop(stack, tmp_path, python, mq.namesrv, pooled=pooled)


def standby_is_promoted_later(shop):
    relay = shop.start_relay()
    shop.send()
    shop.put(200)
    shop.replicate()
    shop.fail_over(relay)
    relay.wait_for("works again")


def relay_starts_on_a_standby(shop):
    shop.put()
    shop.proxy.target = shop.standby.port
    shop.fail_over(shop.start_relay())


def standby_lacks_the_last_commits(shop):
    relay = shop.start_relay("idle")
    shop.put()
    relay.wait_for("frozen")
    shop.put()
    shop.replicate()  # with an open batch, and rows in no batch
    shop.sql("ALTER SYSTEM SET primary_conninfo = ''", shop.standby)
    shop.standby.control("reload")
    until(lambda: not shop.sql("SELECT count(*) FROM pg_stat_replication"))
    relay.process.send_signal(signal.SIGCONT)
    shop.send()
    shop.fail_over(relay)
    relay.wait_for("the broker is ahead")


def name_leads_to_a_stale_standby_for_a_while(shop):
    shop.sql("SELECT pg_wal_replay_pause()", shop.standby)
    relay = shop.start_relay()
    shop.proxy.target = shop.standby.port
    shop.proxy.cut()
    relay.wait_for("the server is a standby")
    shop.proxy.target = shop.primary.port


def name_has_a_standby_as_its_first_address(shop):
    shop.sql("SELECT pg_wal_replay_pause()", shop.standby)
    port = int(shop.host.partition(":")[2])
    shop.own(Proxy(shop.standby.port, "127.0.0.2", port))
    shop.start_relay(host=f"both.localhost:{port}")


def two_hosts_swap_their_roles(shop):
    shop.sql("SELECT pg_wal_replay_pause()", shop.standby)
    other = shop.own(Proxy(shop.standby.port))
    shop.start_relay(host=f"{shop.host},{shop.entrance(other)}")
    shop.send()
    other.target, shop.proxy.target = shop.proxy.target, other.target
    other.cut()
    shop.proxy.cut()


def server_and_pooler_restart(shop):
    relays = [shop.start_relay() for _ in range(3)]
    shop.put(200)
    for pooler in shop.poolers:
        pooler.kill()
    shop.primary.control("restart", "-l", "log", "-m", "fast")
    for relay in relays:
        relay.wait_for("waiting for its database")
    for pooler in shop.poolers:
        pooler.start()


def timeouts_expire(shop):
    for name in TIMEOUTS:
        shop.sql(f"ALTER ROLE shop SET {name} = '30ms'")
    relay = shop.start_relay()
    with shop.connect() as migration:
        migration.execute("LOCK trimq_outbox")
        relay.wait_for("lock timeout")
    shop.send(200)


def relays_compete(shop, isolation):
    shop.sql(f"ALTER ROLE shop SET default_transaction_isolation = '{isolation}'")
    relays = [shop.start_relay() for _ in range(3)]
    for _ in range(10):
        shop.send(100)
    assert not any("could not serialize" in relay.log() or "prepared" in relay.log() for relay in relays)


def serializable_is_the_default(shop):
    relays_compete(shop, "serializable")


def repeatable_read_is_the_default(shop):
    relays_compete(shop, "repeatable read")


def backends_are_terminated(shop):
    shop.start_relay()
    shop.start_relay()
    for _ in range(30):
        shop.put()
        shop.sql("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'relay'")


def commits_are_not_answered(shop):
    shop.start_relay()
    shop.proxy.commits_to_cut = 100
    while shop.proxy.commits_to_cut:
        shop.send()


def table_is_missing_for_a_while(shop):
    relay = shop.start_relay()
    shop.sql("ALTER TABLE trimq_outbox_batch RENAME TO elsewhere")
    shop.put()
    relay.wait_for("ERROR:trimq.outbox:the outbox is still waiting for its database")
    shop.sql("ALTER TABLE elsewhere RENAME TO trimq_outbox_batch")
    relay.wait_for("works again")


def transaction_takes_longer_than_the_timeout(shop):
    shop.sql("""CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(5); RETURN NULL; END';
        CREATE TRIGGER slow AFTER DELETE ON trimq_outbox EXECUTE FUNCTION slow()""")
    shop.start_relay()
    shop.send(1)
    shop.sql("DROP TRIGGER slow ON trimq_outbox")


def server_falls_silent(shop):
    relay = shop.start_relay()
    shop.put(200)
    shop.proxy.silence()
    relay.wait_for("did not respond")


def relay_freezes(shop, moment="idle"):
    frozen = shop.start_relay(moment)
    shop.put()
    frozen.wait_for("frozen")
    shop.start_relay()
    shop.send()
    frozen.process.send_signal(signal.SIGCONT)
    frozen.wait_for("works again")


def relay_freezes_while_it_receives(shop):
    relay_freezes(shop, "receiving")


@pytest.mark.parametrize("pooled", [False, True], ids=["direct", "pooled"])
@pytest.mark.parametrize(
    "disturb",
    [
        standby_is_promoted_later,
        relay_starts_on_a_standby,
        standby_lacks_the_last_commits,
        name_leads_to_a_stale_standby_for_a_while,
        name_has_a_standby_as_its_first_address,
        two_hosts_swap_their_roles,
        server_and_pooler_restart,
        timeouts_expire,
        serializable_is_the_default,
        repeatable_read_is_the_default,
        backends_are_terminated,
        commits_are_not_answered,
        table_is_missing_for_a_while,
        transaction_takes_longer_than_the_timeout,
        server_falls_silent,
        relay_freezes,
        relay_freezes_while_it_receives,
    ],
)
def test_every_row_is_stored_once_and_in_order(disturb, shop, mq) -> None:
    disturb(shop)
    shop.send()
    for relay in shop.relays:
        relay.leave()
        assert PASSWORD not in relay.log()
    with blocking.connect(mq.namesrv) as client, client.pull() as reader:
        stored = [int(message.body) for message in reader.iterate("orders")]
    for key in range(KEYS):
        assert [number for number in stored if number % KEYS == key] == list(range(key, shop.rows, KEYS))


@pytest.mark.parametrize("pooled", [False])
def test_a_relay_says_that_it_waits_for_another(shop, monkeypatch) -> None:
    monkeypatch.setenv("SILENT_S", "3600")
    waiting = shop.start_relay()
    with shop.connect() as other:
        other.execute("SELECT pg_advisory_xact_lock(%s)", [int.from_bytes(b"trimq")])  # every release uses this key
        shop.put()
        waiting.wait_for("another relay holds the outbox's lock")
    shop.send()


@pytest.mark.parametrize("pooled", [False])
def test_leaving_the_block_does_not_wait_for_a_silent_server(shop, monkeypatch) -> None:
    monkeypatch.setenv("SILENT_S", "3600")
    relay = shop.start_relay()
    shop.proxy.silence()
    assert shop.proxy.swallowed.wait(WITHIN_S)
    relay.leave()
