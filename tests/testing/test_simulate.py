"""`@simulate` fails handlers that are not idempotent, and passes those that are."""

from __future__ import annotations

import asyncio  # noqa: TID251  (as applications do)
import sqlite3
from contextlib import closing

import pytest
import trio

from trimq import DeadLetter, Message, Received
from trimq.sim import Simulation, simulate

ORDERS = [("a", 12), ("b", 30), ("c", 5), ("d", 7)]


def orders() -> list[Message]:
    return [Message(topic="orders", body=b"%d" % amount, keys=[name]) for name, amount in ORDERS]


@simulate(seeds=5)
async def test_an_idempotent_handler_passes(sim: Simulation) -> None:
    billed: dict[str, int] = {}
    calls = 0

    async def bill(order: Received) -> None:
        nonlocal calls
        calls += 1
        await trio.sleep(0.01)
        billed[order.keys[0]] = int(order.body)

    await sim.deliver(orders(), bill)
    assert billed == dict(ORDERS)
    assert calls > len(ORDERS), "each seed repeats something"


@pytest.mark.parametrize("seconds", [1, 2.5])
def test_a_slow_handler_finishes_its_redeliveries(seconds) -> None:
    @simulate(seeds=1)
    async def slow(sim: Simulation) -> None:
        finished = set()

        async def bill(order: Received) -> None:
            await trio.sleep(seconds)
            finished.add(order.id)

        with trio.fail_after(120):
            await sim.deliver([Message(topic="o", body=b"1") for _ in range(60)], bill)
        assert len(finished) == 60

    slow()


def test_a_non_idempotent_handler_is_caught_by_the_first_seed() -> None:
    @simulate(seeds=200)
    async def adds_up(sim: Simulation) -> None:
        total = 0

        async def bill(order: Received) -> None:
            nonlocal total
            total += int(order.body)

        await sim.deliver(orders(), bill)
        assert total == sum(amount for _, amount in ORDERS)

    with pytest.raises(AssertionError) as found:
        adds_up()
    assert found.value.__notes__[-1].startswith("seed 0;")


@pytest.mark.long
def test_work_that_is_not_one_transaction_is_found() -> None:
    """The handler records its work, but can crash between doing it and recording it."""

    @simulate(seeds=200)
    async def two_steps(sim: Simulation) -> None:
        total, done = 0, set()

        async def bill(order: Received) -> None:
            nonlocal total
            if order.id not in done:
                total += int(order.body)
                await trio.sleep(0.01)  # such as a call to another service
                done.add(order.id)

        await sim.deliver(orders(), bill)
        assert total == sum(amount for _, amount in ORDERS)

    with pytest.raises(AssertionError, match="assert"):
        two_steps()


@simulate(seeds=2)
async def test_handlers_on_asyncio_with_a_database(sim: Simulation) -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE bills (id TEXT PRIMARY KEY, amount INTEGER)")

        async def bill(order: Received) -> None:
            await asyncio.sleep(0.001)
            with db:
                db.execute("INSERT OR IGNORE INTO bills VALUES (?, ?)", (order.keys[0], int(order.body)))
            await asyncio.sleep(0)

        await sim.deliver(orders(), bill, loop="asyncio")
        assert dict(db.execute("SELECT * FROM bills")) == dict(ORDERS)


def test_a_handlers_persistent_exception_propagates() -> None:
    @simulate(seeds=2)
    async def fails(sim: Simulation) -> None:
        def bill(order: Received) -> None:
            raise ZeroDivisionError

        await sim.deliver(orders(), bill)

    with pytest.raises(ZeroDivisionError):
        fails()


def test_a_handler_that_raises_dead_letter_counts_as_done() -> None:
    @simulate(seeds=2)
    async def refuses(sim: Simulation) -> None:
        async def bill(order: Received) -> None:
            raise DeadLetter("no amount")

        await sim.deliver(orders(), bill)

    refuses()


@simulate(seeds=1)
async def test_it_takes_fixtures(sim: Simulation, tmp_path) -> None:
    assert tmp_path.is_dir()
