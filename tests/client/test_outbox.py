"""The outbox: messages are written in the application's transaction, sent in order, and stored once despite crashes."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

import trimq
from tests.client.helpers.with_broker import BACKENDS, Names, run, until
from tests.client.scripted import Cluster, Stored, client_of, placed, reply
from trimq import blocking, outbox
from trimq.errors import BadRequest
from trimq.wire.codes import ResponseCode

Patch = pytest.MonkeyPatch


def shop(path: Path) -> sqlite3.Connection:
    db = sqlite3.connect(path)
    outbox.create(db)
    db.execute("PRAGMA synchronous = OFF")  # these tests have no power loss
    db.execute("CREATE TABLE IF NOT EXISTS orders (name TEXT)")
    return db


def order(db: sqlite3.Connection, topic: str, name: str, **fields: object) -> str:
    with db:
        db.execute("INSERT INTO orders VALUES (?)", (name,))
        message = trimq.Message(topic=topic, body=name.encode(), **fields)  # type: ignore[arg-type]  # of the caller
        return outbox.put(db, message)


async def stored(mq: trimq.Client, topic: str) -> list[trimq.Received]:
    async with mq.pull() as reader:
        return [message async for message in reader.iterate(topic)]


@BACKENDS
def test_committed_rows_are_sent_and_rolled_back_rows_are_not(
    backend: str, namesrv: str, fresh: Names, tmp_path: Path
) -> None:
    async def body() -> None:
        topic, path = fresh("orders"), tmp_path / "shop.db"
        with closing(shop(path)) as db:
            first = order(db, topic, "0", tag="paid", keys=["k"], order_key="a", properties={"colour": "red"})
            db.execute("INSERT INTO orders VALUES ('never')")
            outbox.put(db, trimq.Message(topic=topic, body=b"never"))
            db.rollback()
            async with trimq.connect(namesrv) as mq, outbox.open_relay(mq, path) as relay:
                with anyio.fail_after(15):
                    await relay.drain()
                    for number in range(1, 150):
                        order(db, topic, str(number), order_key="a" if number % 3 else f"{number}")
                    await relay.drain()
                assert outbox.pending(db) == 0
                assert (relay.sent, relay.duplicates) == (150, 0)
                messages = await stored(mq, topic)
                assert sorted(int(message.body) for message in messages) == list(range(150))
                ordered = [int(message.body) for message in messages if message.order_key == "a"]
                assert ordered == sorted(ordered)
                (zero,) = [message for message in messages if message.body == b"0"]
                assert (zero.id, zero.tag, zero.keys, zero.properties) == (first, "paid", ("k",), {"colour": "red"})

    run(backend, body)


class Dies(Exception):
    """Simulates a crash of the process."""


@BACKENDS
@pytest.mark.parametrize("moment", ["before sending", "before noting it"])
def test_a_relay_that_dies_sends_nothing_twice(
    backend: str, moment: str, namesrv: str, fresh: Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        topic, path = fresh("orders"), tmp_path / "shop.db"
        with closing(shop(path)) as db:
            for number in range(40):
                order(db, topic, str(number), order_key=str(number % 4))
            left = 4

            def dying(work: Callable[..., object]) -> Callable[..., object]:
                def maybe(*args: object) -> object:
                    nonlocal left
                    if left:
                        left -= 1
                        raise Dies
                    return work(*args)

                return maybe

            async def before_sending(self: outbox.Relay, batch: object, *, again: bool) -> None:
                nonlocal left
                if left:
                    left -= 1
                    raise Dies
                await send(self, batch, again=again)  # type: ignore[arg-type]  # private

            send = outbox.Relay._send
            if moment == "before sending":
                monkeypatch.setattr(outbox.Relay, "_send", before_sending)
            else:
                monkeypatch.setattr(outbox.batches, "settle", dying(outbox.batches.settle))
            lives = 0
            async with trimq.connect(namesrv) as mq:
                with anyio.fail_after(20):
                    while outbox.pending(db):
                        lives += 1
                        try:
                            async with outbox.open_relay(mq, path) as relay:
                                await relay.drain()
                        except* Dies:
                            pass
                assert lives == 5
                messages = await stored(mq, topic)
                assert sorted(int(message.body) for message in messages) == list(range(40))

    run(backend, body)


@BACKENDS
def test_two_relays_on_one_outbox_do_no_harm(backend: str, namesrv: str, fresh: Names, tmp_path: Path) -> None:
    async def body() -> None:
        topic, path = fresh("orders"), tmp_path / "shop.db"
        with closing(shop(path)) as db:
            async with (
                trimq.connect(namesrv) as mq,
                trimq.connect(namesrv) as other,
                outbox.open_relay(mq, path) as one,
                outbox.open_relay(other, path) as two,
            ):
                with anyio.fail_after(20):
                    for number in range(60):
                        order(db, topic, str(number), order_key=str(number))
                        one.notify()
                        two.notify()
                        await anyio.sleep(0.005)
                    while outbox.pending(db):
                        await one.drain()
                        await two.drain()
                messages = await stored(mq, topic)
                assert sorted(int(message.body) for message in messages) == list(range(60))

    run(backend, body)


def test_a_refused_row_is_set_aside_and_blocks_no_others(namesrv: str, fresh: Names, tmp_path: Path, caplog) -> None:
    topic, path = fresh("orders"), tmp_path / "shop.db"
    with closing(shop(path)) as db:
        order(db, topic, "1")
        bad = order(db, "SELF_TEST_TOPIC", "2")
        order(db, topic, "3", delay=timedelta(milliseconds=1))
        with blocking.connect(namesrv) as mq, mq.outbox(path) as relay:
            relay.notify()
            relay.drain(timeout=15)
            (row,) = outbox.failed(db)
            assert (row.id, row.topic, row.body) == (bad, "SELF_TEST_TOPIC", b"2")
            assert "reserved" in row.error
            assert [(each.id, each.error) for each in caplog.records if each.levelname == "ERROR"] == [(bad, row.error)]
            with db:
                outbox.forget(db, row.number, retry=True)
            relay.drain(timeout=15)
            (row,) = outbox.failed(db)
            with db:
                outbox.forget(db, row.number)
            assert outbox.failed(db) == []
            with mq.pull() as reader:
                seen = set()
                for message in reader.iterate(topic, follow=True):
                    seen.add(message.body)
                    if seen == {b"1", b"3"}:
                        break


def test_messages_that_no_broker_takes_are_refused_in_the_transaction(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "empty.db")) as db:
        with pytest.raises(BadRequest, match=r"trimq\.outbox\.create"):
            outbox.put(db, trimq.Message(topic="t", body=b""))
        outbox.create(db)
        with pytest.raises(BadRequest, match="is reserved"):
            outbox.put(db, trimq.Message(topic="t", body=b"", properties={"TAGS": "x"}))
        with pytest.raises(BadRequest, match="expected a Message, got dict"):
            outbox.put(db, {"order": 1})


def test_a_row_that_one_group_does_not_take_goes_to_another(tmp_path: Path) -> None:
    async def body() -> None:
        path = tmp_path / "shop.db"
        cluster = Cluster({"a": 1, "b": 1}, topics={"t": 2})
        cluster.validate = lambda group, command, header: (
            reply(command, ResponseCode.NO_PERMISSION) if group.name == "a" else None
        )
        with closing(shop(path)) as db:
            async with client_of(cluster) as mq, outbox.open_relay(mq, path) as relay:
                for number in range(4):
                    order(db, "t", str(number))
                    with anyio.fail_after(15):
                        await relay.drain()
            assert sorted(cluster.groups["b"].bodies) == [b"0", b"1", b"2", b"3"]
            assert outbox.failed(db) == []

    anyio.run(body, backend="trio")


def test_a_relay_outlives_a_locked_database(namesrv: str, fresh: Names, tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(outbox.database, "LOCKED_S", 0.01)
    monkeypatch.setattr(outbox.relay, "RETRY_S", 0.01)
    topic, path = fresh("orders"), tmp_path / "shop.db"
    with closing(shop(path)) as db, blocking.connect(namesrv) as mq, mq.outbox(path) as relay:
        relay.drain(timeout=15)
        db.execute("BEGIN EXCLUSIVE")
        outbox.put(db, trimq.Message(topic=topic, body=b"x"))
        with pytest.raises(TimeoutError):
            relay.drain(timeout=0.3)
        db.commit()
        relay.drain(timeout=15)
        assert outbox.pending(db) == 0


@pytest.mark.parametrize("error", ["no such table", "file is not a database", "unable to open database file"])
def test_a_relay_outlives_any_error_of_its_database(error, tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(outbox.relay, "RETRY_S", 0.01)
    monkeypatch.setattr(outbox.relay, "REMIND_S", 0.03)
    path, good, bad = tmp_path / "link.db", tmp_path / "shop.db", tmp_path / "bad.db"
    if error == "file is not a database":
        bad.write_bytes(b"x" * 4096)
    elif error == "unable to open database file":
        bad.mkdir()

    def point_at(target: Path) -> None:
        (tmp_path / "next").symlink_to(target)
        (tmp_path / "next").replace(path)

    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        point_at(good)
        async with client_of(cluster) as mq, outbox.open_relay(mq, path) as relay:
            point_at(bad)
            await until(lambda: "still waiting" in caplog.text)
            put_all(good, "t", "lamp")
            point_at(good)
            with anyio.fail_after(15):
                await relay.drain()
        assert cluster.groups["a"].bodies == [b"lamp"]

    anyio.run(body, backend="trio")
    first, *reminders, last = [record for record in caplog.records if record.name == "trimq.outbox"]
    assert (first.levelname, {each.levelname for each in reminders}) == ("WARNING", {"ERROR"})
    assert all(error in each.message for each in (first, *reminders))
    assert "works again" in last.message


def test_a_relay_does_not_start_on_a_file_that_it_cannot_open(tmp_path: Path) -> None:
    async def body() -> None:
        async with client_of(Cluster({"a": 1}, topics={})) as mq:
            with pytest.raises(sqlite3.OperationalError, match="unable to open"):
                await relay_all(mq, tmp_path / "missing" / "shop.db")

    anyio.run(body, backend="trio")


def test_an_idle_relay_does_not_compete_for_the_write_lock(namesrv: str, tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    with closing(shop(path)) as db, blocking.connect(namesrv) as mq, mq.outbox(path) as relay:
        db.execute("BEGIN IMMEDIATE")
        relay.notify()
        relay.drain(timeout=15)
        db.rollback()


def test_a_locked_database_is_not_called_one_without_tables(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    with closing(shop(path)) as other, closing(sqlite3.connect(path, timeout=0)) as db:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(BadRequest, match=r"database is locked \(nothing was written: roll back and retry"):
            outbox.put(db, trimq.Message(topic="t", body=b""))


class ManualCommit(sqlite3.Connection):
    """Emulates Python 3.12's `connect(autocommit=False)`: a transaction is always open, and scripts run inside it."""

    def executescript(self, script: str) -> sqlite3.Cursor:
        return super().executescript(f"BEGIN;{script}")


def test_create_commits_where_a_transaction_is_always_open(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    with closing(sqlite3.connect(path, factory=ManualCommit)) as db, closing(sqlite3.connect(path)) as other:
        outbox.create(db)
        assert outbox.pending(other) == 0


def put_all(path: Path, topic: str, *names: str, **fields: object) -> None:
    with closing(shop(path)) as db:
        for name in names:
            order(db, topic, name, **fields)


async def relay_all(mq: trimq.Client, path: Path) -> None:
    with anyio.fail_after(20):
        async with outbox.open_relay(mq, path) as relay:
            await relay.drain()


def copy(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


@pytest.mark.parametrize("waiting", [0, 2])
@pytest.mark.parametrize(("lost_batches", "new_rows"), [(1, 1), (1, 3), (3, 1)])
def test_after_a_restore_every_row_is_stored_once(
    waiting: int, lost_batches: int, new_rows: int, namesrv: str, fresh: Names, tmp_path: Path
) -> None:
    async def body() -> None:
        topic, path, backup = fresh("orders"), tmp_path / "shop.db", tmp_path / "backup.db"
        old = [f"waiting {number}" for number in range(waiting)]
        lost = [f"lost {number}" for number in range(lost_batches)]
        new = [f"new {number}" for number in range(new_rows)]
        async with trimq.connect(namesrv) as mq:
            put_all(path, topic, "first")
            await relay_all(mq, path)
            put_all(path, topic, *old)
            copy(path, backup)
            for name in lost:
                put_all(path, topic, name)
                await relay_all(mq, path)
            copy(backup, path)
            put_all(path, topic, *new)
            await relay_all(mq, path)
            found = [message.body.decode() for message in await stored(mq, topic)]
            assert sorted(found) == sorted(["first", *old, *lost, *new])

    run("trio", body)


def test_a_restore_under_a_running_relay_with_several_groups(tmp_path: Path) -> None:
    async def body() -> None:
        path, backup = tmp_path / "shop.db", tmp_path / "backup.db"
        cluster = Cluster({"a": 1, "b": 1, "c": 1}, topics={"t": 2})
        old = [str(number) for number in range(10)]
        async with client_of(cluster) as mq:
            put_all(path, "t", "first")
            await relay_all(mq, path)
            put_all(path, "t", *old)
            copy(path, backup)
            async with outbox.open_relay(mq, path) as relay:
                with anyio.fail_after(20):
                    await relay.drain()
                    copy(backup, path)
                    await relay.drain()
                    put_all(path, "t", "new")
                    await relay.drain()
        found = [body.decode() for group in cluster.groups.values() for body in group.bodies]
        assert sorted(found) == sorted(["first", *old, "new"])

    anyio.run(body, backend="trio")


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_duplicate_response_to_an_older_relays_batch_is_checked_by_id(was_sent: bool, tmp_path: Path) -> None:
    async def body() -> None:
        path = tmp_path / "shop.db"
        cluster = Cluster({"a": 1}, topics={"t": 1})
        group, pid = cluster.groups["a"], "00000000000000ab"
        with closing(shop(path)) as db:
            id_ = order(db, "t", "mine")
            with db:
                db.execute("INSERT INTO trimq_outbox_state VALUES ('pid', ?)", (pid,))
                db.execute("INSERT INTO trimq_outbox_batch VALUES (1, 'a', 't', 0, 0, 1)")
                db.execute("UPDATE trimq_outbox SET batch = 1")
        group.log.append(Stored(0, 0, b"mine", id_) if was_sent else Stored(0, 0, b"other", "other"))
        group.tables[pid] = (1, {(0, 1): placed(0, 0)})
        async with client_of(cluster) as mq:
            await relay_all(mq, path)
        assert group.bodies == ([b"mine"] if was_sent else [b"other", b"mine"])

    anyio.run(body, backend="trio")


def test_sequences_start_over_before_they_overflow(namesrv: str, fresh: Names, tmp_path: Path) -> None:
    async def body() -> None:
        topic, path = fresh("orders"), tmp_path / "shop.db"
        async with trimq.connect(namesrv) as mq:
            for number, sequence in enumerate([0, 1 << 62, (1 << 63) - 1]):
                with closing(shop(path)) as db, db:
                    db.execute("UPDATE trimq_outbox_state SET value = ? WHERE name LIKE 'next:%'", (str(sequence),))
                put_all(path, topic, str(number))
                await relay_all(mq, path)
            assert sorted(message.body for message in await stored(mq, topic)) == [b"0", b"1", b"2"]

    run("trio", body)


class AsyncCursor:
    async def execute(self, statement: str, values: object) -> None:
        raise AssertionError("nothing awaits this")


class AsyncConnection:
    def cursor(self) -> AsyncCursor:
        return AsyncCursor()


class ConnectionWithAwaitableCursor:
    async def cursor(self) -> AsyncCursor:
        return AsyncCursor()


@pytest.mark.parametrize("db", [AsyncCursor(), AsyncConnection(), ConnectionWithAwaitableCursor()])
def test_synchronous_functions_reject_an_asynchronous_connection(db: object) -> None:
    with pytest.raises(BadRequest, match="put_async"):
        outbox.put(db, trimq.Message(topic="t", body=b""))
    with pytest.raises(BadRequest, match="put_async"):
        outbox.forget(db, 1)
    with pytest.raises(BadRequest, match="put_async"):
        outbox.create(db)


def test_put_async_rejects_a_synchronous_connection(tmp_path: Path) -> None:
    with closing(shop(tmp_path / "shop.db")) as db:
        with pytest.raises(BadRequest, match="not an asynchronous connection"):
            anyio.run(outbox.put_async, db, trimq.Message(topic="t", body=b""))
        assert outbox.pending(db) == 0


def test_rows_for_an_unknown_topic_wait_without_blocking_others(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(outbox.relay, "RETRY_S", 0.01)

    async def body() -> None:
        path = tmp_path / "shop.db"
        cluster = Cluster({"a": 1}, topics={"t": 1, "TBW102": 0})
        group, late = cluster.groups["a"], [str(number) for number in range(2 * outbox.batches.BATCH_ROWS + 1)]
        put_all(path, "late", *late)
        put_all(path, "t", "known")
        async with client_of(cluster) as mq, outbox.open_relay(mq, path) as relay:
            await until(lambda: group.bodies == [b"known"])
            cluster.topics["late"] = 1
            with anyio.fail_after(15):
                await relay.drain()
        assert [body.decode() for body in group.bodies] == ["known", *late]

    anyio.run(body, backend="trio")


@pytest.mark.parametrize(
    ("address", "error"),
    [
        ("host=127.0.0.1 dbname=shop password=secret", "requires psycopg"),
        ("sslmode=require dbname = shop", "requires psycopg"),
        ("postgresql+psycopg://shop:secret@127.0.0.1/shop", "neither an SQLite file"),
        ("sqlite:///shop.db", "neither an SQLite file"),
        (":memory:", "neither an SQLite file"),
    ],
)
def test_a_connection_string_is_not_a_file_name(address: str, error: str, tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "psycopg", None)

    async def body() -> None:
        async with client_of(Cluster({"a": 1}, topics={})) as mq:
            with pytest.raises(BadRequest, match=error) as caught:
                async with outbox.open_relay(mq, address):
                    pass
            assert "secret" not in str(caught.value)

    anyio.run(body, backend="trio")
    assert list(tmp_path.iterdir()) == []


def test_the_connections_row_factory_is_ignored(tmp_path: Path) -> None:
    with closing(shop(tmp_path / "shop.db")) as db:
        db.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))
        id_ = order(db, "t", "lamp")
        assert outbox.pending(db) == 1
        db.execute("UPDATE trimq_outbox SET error = 'rejected'")
        assert outbox.failed(db) == [outbox.FailedRow(1, id_, "t", b"lamp", "rejected")]
