"""A broker without timers refuses a delayed message with a code that usually means an unknown outcome."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest
import trio

import trimq
from trimq import Message, outbox
from trimq.errors import BadRequest
from trimq.outbox.relay import open_relay

pytestmark = [pytest.mark.trio, pytest.mark.trimq(broker={"timers": False})]


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_delayed_message_is_rejected_and_the_next_one_stored(mq, key):
    async with trimq.connect(mq.namesrv) as client:
        await client.admin.create_topic("orders", queues=1)
        with pytest.raises(BadRequest, match="timerWheelEnable"):
            await client.send("orders", b"later", delay=timedelta(seconds=7), idempotency_key=key)
        assert (await client.send("orders", b"now")).offset == 0


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_delayed_row_fails_and_does_not_stop_the_outbox(mq, tmp_path, key):
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        outbox.create(db)
        with db:
            db.execute("begin")
            outbox.put(db, Message(topic="orders", body=b"later", delay=timedelta(seconds=7), idempotency_key=key))
            outbox.put(db, Message(topic="orders", body=b"now"))
        async with trimq.connect(mq.namesrv) as client:
            await client.admin.create_topic("orders", queues=1)
            async with open_relay(client, tmp_path / "db") as relay:
                while outbox.pending(db):  # noqa: ASYNC110
                    await trio.sleep(0.05)
        assert (relay.sent, len(outbox.failed(db))) == (1, 1)
