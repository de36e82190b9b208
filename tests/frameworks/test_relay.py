"""`trimq relay`, and a relay in a web application under test."""

import json
import sqlite3
import threading
import urllib.request
from contextlib import closing

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

from tests.cli.helpers.run import running
from tests.support.ports import free_port
from trimq import Message, blocking, outbox
from trimq.app import App
from trimq.cli.workers import relaying
from trimq.client.timing import open_background
from trimq.errors import BadRequest
from trimq.outbox import backlog

SHOP = "from trimq.app import App\napp = App(name='shop')\n@app.task\ndef bill(order: int) -> None: pass\n"


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        outbox.create(db)
        yield db


def metrics(text: bytes) -> dict[str, float]:
    lines = (line.split() for line in text.decode().splitlines() if not line.startswith("#"))
    return {name.removeprefix("trimq_outbox_").removesuffix("{}"): float(value) for name, value in lines}


@pytest.mark.slow
def test_the_command_sends_rows_serves_its_pages_and_stops(mq, db, tmp_path, monkeypatch):
    def page(path):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=30) as response:
            return response.read()

    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.setenv("TRIMQ_OUTBOX", "shop.db")
    port = free_port()
    with running(tmp_path, "shop:app", "-n", mq.namesrv, "--http", str(port), command="relay") as relay:
        assert relay.stderr.readline() == f"trimq: relaying the outbox in shop.db to {mq.namesrv}\n"
        with blocking.connect(mq.namesrv) as client, client.pop("shop-bill", group="test") as jobs:
            sent = outbox.put(db, Message(topic="shop-bill", body=b'{"order": 1}'))
            with jobs.get(timeout=30) as job:
                assert job.id == sent
        assert json.loads(page("livez")) == json.loads(page("readyz")) == {"ok": True, "problems": []}
        assert metrics(page("metrics")).keys() == {"pending", "failed", "sent_total", "stuck_seconds"}
        relay.terminate()
        assert relay.wait(30) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "error"), [([], "pass --database"), (["--database", "shpo.db"], "shpo.db does not exist")]
)
def test_the_command_needs_a_database_that_exists(tmp_path, options, error):
    (tmp_path / "shop.py").write_text(SHOP)
    with running(tmp_path, "shop:app", *options, command="relay") as relay:
        assert error in relay.stderr.read()
        assert relay.wait() == 2
    assert not (tmp_path / "shpo.db").exists()


def test_the_pages_show_a_stuck_outbox_and_its_recovery(mq, db, tmp_path, monkeypatch):
    monkeypatch.setattr(relaying, "STUCK_S", 0.3)
    monkeypatch.setattr(backlog, "EVERY_S", 0.02)
    process = relaying.RelayProcess(App(mq.namesrv), str(tmp_path / "shop.db"))
    assert b"it is starting" in process.pages["/readyz"]()[2]

    async def until_ready_page_has(text):
        with anyio.fail_after(30):
            while text not in process.pages["/readyz"]()[2]:  # noqa: ASYNC110
                await anyio.sleep(0.02)
        return metrics(process.pages["/metrics"]()[2])

    async def main():
        async with open_background() as tasks:
            tasks.start_soon(process.run, threading.Event())
            stuck = await until_ready_page_has(b"has not moved")
            assert (stuck["pending"], stuck["failed"], stuck["sent_total"]) == (2, 1, 0)
            assert (process.pages["/livez"]()[0], process.pages["/readyz"]()[0]) == (200, 503)
            client.admin.update_topic("sold", perm=6)
            with anyio.fail_after(30):
                while (await until_ready_page_has(b'"ok":true'))["pending"]:  # noqa: ASYNC110
                    await anyio.sleep(0.02)
            assert metrics(process.pages["/metrics"]()[2])["sent_total"] == 2
            db.execute("ALTER TABLE trimq_outbox RENAME TO elsewhere")
            await until_ready_page_has(b"cannot read the outbox: no such table")

    with blocking.connect(mq.namesrv) as client:
        client.admin.create_topic("sold")
        client.admin.update_topic("sold", perm=4)
        for _ in range(3):
            outbox.put(db, Message(topic="sold", body=b"lamp"))
        db.execute("UPDATE trimq_outbox SET error = 'too large' WHERE number = 1")
        anyio.run(main)


def test_a_lifespan_with_a_relay_runs_under_mq_app_and_is_drained(mq_app, db, tmp_path):
    app, billed = App("127.0.0.1:1"), []  # the fixture's broker takes the place of this address
    bill = app.task(topic="bill")(lambda order: billed.append(order))
    service = mq_app(app)
    with start_blocking_portal() as web, web.wrap_async_context_manager(app.relay(tmp_path / "shop.db")):
        outbox.put(db, bill.message(7))
        service.drain()
        assert billed == [7]


def test_a_relay_refuses_a_connection_in_place_of_an_address(mq_app, db):
    with pytest.raises(BadRequest, match="pass the database's address"):
        mq_app(App(), outbox=db)
