"""Cron schedules, atomic sends and the outbox on logical queues that move, in a simulated cluster."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import anyio.to_thread
import pytest
import trio

from tests.broker.helpers.logical_queues import A, B, C, Site, run, simulated
from trimq import Message, Received, outbox
from trimq.errors import BadRequest, SendUnknown
from trimq.sim.cluster import CLIENT_IP


async def stored(site: Site, topic: str = "T") -> list[Received]:
    async with site.sim.client() as mq, mq.pull() as reader:
        return [each async for each in reader.iterate(topic)]


def test_a_schedule_stores_each_occurrence_once_through_moves_and_a_failover() -> None:
    async def test(site: Site) -> None:
        await site.mq.repeat("T", b"tick", name="tick", cron="* * * * * *")
        for owner in (B, C, A, B):
            await trio.sleep(2)
            await site.place(owner)
        leader = site.sim.leader(A)
        assert leader is not None
        await leader.kill()
        await trio.sleep(8)
        assert await site.mq.admin.cancel_schedule("T", "tick")
        await trio.sleep(1)
        times = [
            datetime.fromisoformat(each.all_properties["SCHEDULED_FOR"]).timestamp() for each in await stored(site)
        ]
        assert len(times) >= 15
        assert sorted(times) == [min(times) + second for second in range(len(times))]

    run(test, nodes=3)


@simulated
async def test_an_atomic_send_follows_its_queues_and_needs_them_in_one_replica_group(site: Site) -> None:
    await site.mq.admin.create_topic("plain", queues=1)
    await site.place(A, A)
    async with site.mq.producer() as producer:
        keys = {}
        for key in "abcdef":
            keys[(await producer.send(Message(topic="T", body=b"", order_key=key))).queue.id] = key
        ends = [sum(each.queue.id == number for each in await stored(site)) for number in (0, 1)]

        def messages() -> list[Message]:
            keyed = [Message(topic="T", body=b"x", order_key=keys[number]) for number in (0, 1)]
            return [Message(topic="plain", body=b"x"), *keyed]

        for step, owner in enumerate((A, B, C)):
            await site.place(owner, owner)
            plain, *logical = await producer.send_atomic(messages())
            assert plain.queue.group == owner
            assert [(each.queue.id, each.offset) for each in logical] == [(0, ends[0] + step), (1, ends[1] + step)]
        await site.place(A, B)
        with pytest.raises(BadRequest, match="one replica group"):
            await producer.send_atomic(messages())
        unkeyed = await producer.send_atomic([Message(topic="T", body=b"y"), messages()[2]])
        assert [each.queue.id for each in unkeyed] == [1, 1]
    assert len(await stored(site, "plain")) == 3


@simulated
async def test_an_atomic_send_with_an_unknown_outcome_is_stored_once_after_a_move(site: Site) -> None:
    messages = [Message(topic="T", body=b"%d" % number) for number in (1, 2)]
    async with site.sim.client() as mq, mq.producer() as producer:
        await producer.send_atomic([Message(topic="T", body=b"0")])
        site.sim.net.partition(site.sim.nodes[0].ip, CLIENT_IP)
        with trio.move_on_after(2), suppress(SendUnknown):
            await producer.send_atomic(messages)
        await site.sim.heal()
        await trio.sleep(5)
        await site.place(B)
        await mq.instance.routes.refresh("T")
        assert [(each.offset, each.duplicate) for each in await producer.send_atomic(messages)] == [
            (1, True),
            (2, True),
        ]
    assert await site.read() == [(0, 0), (1, 1), (2, 2)]


@pytest.fixture
def database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A database that the relay uses without a thread, because the simulated clock would not wait for one."""

    async def run_inline(work: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    monkeypatch.setattr(anyio.to_thread, "run_sync", run_inline)
    return tmp_path / "shop.db"


def put(database: Path, numbers: Iterable[int], *, keyed: bool = True) -> None:
    with closing(sqlite3.connect(database)) as db, db:
        outbox.create(db)
        for number in numbers:
            outbox.put(db, Message(topic="T", body=b"%d" % number, order_key=f"k{number % 5}" if keyed else None))


def test_the_outbox_stores_each_row_once_and_in_order_through_moves_and_crashes(database: Path) -> None:
    async def test(site: Site) -> None:
        await site.place(A, B)
        for step in range(24):
            put(database, range(5 * step, 5 * step + 5))
            async with site.sim.client() as mq, outbox.open_relay(mq, database):
                await trio.sleep(step * 0.002)  # then the relay crashes
            await site.place(*(site.sim.rng.choice((A, B, C)) for _ in range(2)))
        async with outbox.open_relay(site.mq, database) as relay:
            await relay.drain()
            for step, owner in enumerate((A, B, C), 24):
                await site.place(owner, owner)
                put(database, range(5 * step, 5 * step + 5))
                await relay.drain()
        found = [int(each.body) for each in await stored(site)]
        assert [[n for n in found if n % 5 == key] for key in range(5)] == [[*range(key, 135, 5)] for key in range(5)]

    run(test)


def test_an_outbox_that_is_restored_after_a_move_sends_nothing_twice(database: Path) -> None:
    async def test(site: Site) -> None:
        async def relay_all() -> None:
            async with outbox.open_relay(site.mq, database) as relay:
                await relay.drain()

        await site.place(A, A)
        put(database, range(3), keyed=False)
        await relay_all()
        put(database, range(3, 9), keyed=False)
        shutil.copy(database, backup := database.with_suffix(".copy"))
        await relay_all()
        put(database, range(9, 12), keyed=False)
        await relay_all()
        await site.place(B, C)
        shutil.copy(backup, database)
        put(database, range(12, 15), keyed=False)
        await relay_all()
        assert sorted(int(each.body) for each in await stored(site)) == [*range(15)]

    run(test)
