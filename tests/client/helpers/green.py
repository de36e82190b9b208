"""Uses the blocking API under gevent. Arguments: the name server, when to patch, and a folder with certificates."""

import asyncio  # noqa: TID251
import os
import sqlite3
import ssl
import sys
from contextlib import closing, suppress
from pathlib import Path

import gevent
import gevent.event
import psutil
from gevent import monkey

namesrv, moment, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
native_sleep = monkey.get_original("time", "sleep")
native_ident = monkey.get_original("_thread", "get_ident")
MAIN = native_ident()
if moment == "before the import":
    monkey.patch_all()

from trimq import Message, Outcome, Start, blocking, outbox  # noqa: E402

context = ssl.create_default_context(cafile=folder / "ca.pem")
if moment == "after the first call":
    blocking.shared(namesrv).send("early", "x")
if moment != "before the import":
    monkey.patch_all()


def client():
    return blocking.shared(namesrv, default_timeout=60)


def is_plain_greenlet():
    """Django refuses queries while it sees a running loop, and gevent's sockets belong to one thread."""
    return asyncio._get_running_loop() is None and native_ident() == MAIN


def greenlets_race_for_the_shared_client():
    racing = [gevent.spawn(client) for _ in range(10)]
    assert {each.get() for each in racing} == {client()}


def a_loop_blocks_only_its_greenlet():
    def read():
        with client().subscribe("letters", group="g", start=Start.FIRST) as letters:
            reading.set()
            for letter in letters:
                with letter:
                    return letter.text
        return None

    reading = gevent.event.Event()
    reader = gevent.spawn(read)
    reading.wait()
    client().send("letters", "dear reader")
    assert reader.get() == "dear reader"
    assert is_plain_greenlet()


def handlers_are_concurrent_greenlets():
    def handle(message):
        seen.append(is_plain_greenlet())
        if len(seen) == 3:
            all_run.set()
        all_run.wait()
        client().send("done", message.body)
        jobs.stop()

    seen, all_run = [], gevent.event.Event()
    for number in range(3):
        client().send("jobs", str(number))
    with client().pop("jobs", group="workers", start=Start.FIRST) as jobs:
        jobs.run(handle, concurrency=3)
    assert seen == [True] * 3
    assert client().admin.lag("workers").messages == 0


def a_check_is_a_greenlet():
    def check(message):
        checked.set(is_plain_greenlet())
        return Outcome.COMMIT

    checked = gevent.event.AsyncResult()
    with client().producer("payments", check=check) as producer:
        with producer.transaction(Message(topic="paid", body=b"x")) as transaction:
            transaction.unknown()
        assert checked.get()


def a_timeout_of_gevent_takes_no_message():
    with client().subscribe("late", group="late") as consumer:
        with suppress(gevent.Timeout), gevent.Timeout(0.1):
            consumer.get()
        client().send("late", "x")
        with consumer.get() as message:
            assert message.attempt == 1


def the_client_works_while_no_greenlet_yields():
    client().send("prices", "1", keys=["tea"])
    with client().table("prices") as prices, client().producer() as producer, producer.stream() as stream:
        stream.send(Message(topic="prices", body=b"2", keys=["tea"]))
        while prices["tea"] != b"2":
            native_sleep(0.01)


def tls_takes_a_context_from_before_the_patch():
    with blocking.connect(namesrv.replace("localhost", "127.0.0.1"), tls=context, default_timeout=60) as secure:
        assert secure.send("secrets", "x").offset == 0


def the_relay_leaves_no_files_open():
    with closing(sqlite3.connect(folder / "shop.db")) as db, client().outbox(folder / "shop.db") as relay:
        for number in range(31):
            with db:
                outbox.put(db, Message(topic="orders", body=b"x"))
            relay.drain()
            if number == 0:
                files = psutil.Process().num_fds()
    assert relay.sent == 31
    assert psutil.Process().num_fds() < files + 10


def a_forked_child_has_its_own_runtime():
    if (child := os.fork()) == 0:
        client().send("family", "child", order_key="k")
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert client().send("family", "parent", order_key="k").offset == 1


greenlets_race_for_the_shared_client()
client().admin.create_topic("prices", compacted=True)
a_loop_blocks_only_its_greenlet()
handlers_are_concurrent_greenlets()
a_check_is_a_greenlet()
a_timeout_of_gevent_takes_no_message()
the_client_works_while_no_greenlet_yields()
tls_takes_a_context_from_before_the_patch()
the_relay_leaves_no_files_open()
a_forked_child_has_its_own_runtime()
print("done")
