"""`trimq.app`: handlers by decorator."""

from __future__ import annotations

import threading
from dataclasses import dataclass

import anyio
import pytest

import trimq
from trimq.app import App
from trimq.standalone import BrokerThread


@dataclass
class Order:
    item: str
    count: int


@dataclass
class Bill:
    total: int


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("pop", [False, True])
def test_handlers_get_what_they_ask_for_and_pass_it_on(mq: BrokerThread, backend: str, pop: bool) -> None:
    app = App(mq.namesrv)
    billed: list[tuple[str, int]] = []

    @app.on("orders", group="billing", to="bills", start=trimq.Start.FIRST, pop=pop)
    async def bill(order: Order) -> Bill:
        return Bill(order.count * 3)

    async def main() -> None:
        done = anyio.Event()

        @app.on("bills", group="accounts", start=trimq.Start.FIRST)
        async def book(bill: Bill) -> None:
            billed.append(("lamp", bill.total))
            done.set()

        with anyio.fail_after(60):
            async with app.open():
                await app.mq.send("orders", b'{"item": "lamp", "count": 2}')
                await done.wait()

    anyio.run(main, backend=backend)
    assert billed == [("lamp", 6)]


def test_a_body_that_is_no_order_is_a_dead_letter(mq: BrokerThread) -> None:
    app = App(mq.namesrv)

    @app.on("orders", group="billing", start=trimq.Start.FIRST)
    async def bill(order: Order) -> None:
        raise AssertionError("never called")

    async def main() -> None:
        with anyio.fail_after(60):
            async with app.open():
                await app.mq.send("orders", b"two lamps")
                async with app.mq.admin.dead_letters("billing") as letters:
                    while not [letter async for letter in letters.read()]:  # noqa: ASYNC110
                        await anyio.sleep(0.05)

    anyio.run(main)


def test_a_handler_that_has_begun_may_end(mq: BrokerThread) -> None:
    app = App(mq.namesrv)
    ended: list[str] = []

    async def main() -> None:
        begun = anyio.Event()

        @app.on("orders", group="billing", start=trimq.Start.FIRST)
        async def bill(order: str) -> None:
            begun.set()
            await anyio.sleep(0.3)
            ended.append(order)

        with anyio.fail_after(60):
            async with app.open():
                await app.mq.send("orders", "lamps")
                await begun.wait()
        async with trimq.connect(mq.namesrv) as client:
            assert (await client.admin.lag("billing")).messages == 0

    anyio.run(main)
    assert ended == ["lamps"]


def test_without_running_there_is_no_client() -> None:
    with pytest.raises(RuntimeError, match="does not run"):
        App("127.0.0.1:1").mq  # noqa: B018


@pytest.mark.trimq(broker={"delay_levels_ms": (50,) * 18})
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_in_one_group_a_failed_message_comes_back_to_its_own_handler(mq: BrokerThread, backend: str) -> None:
    app = App(mq.namesrv)
    calls: list[tuple[str, str, int]] = []

    @app.on("orders", group="billing", start=trimq.Start.FIRST)
    async def bill(message: trimq.Received) -> None:
        calls.append(("bill", message.topic, message.attempt))
        if message.attempt == 1:
            raise trimq.Retry

    @app.on("refunds", group="billing", start=trimq.Start.FIRST)
    def refund(message: trimq.Received) -> None:
        assert threading.current_thread() is not threading.main_thread()
        calls.append(("refund", message.topic, message.attempt))

    async def main() -> None:
        async with app.open():
            await app.mq.send("orders", b"lamp")
            await app.mq.send("refunds", b"chair")
            while len(set(calls)) < 3:  # noqa: ASYNC110
                await anyio.sleep(0.01)
            raise KeyError("comes out as it is")

    with pytest.raises(KeyError):
        anyio.run(main, backend=backend)
    assert set(calls) == {("bill", "orders", 1), ("bill", "orders", 2), ("refund", "refunds", 1)}


def test_handlers_that_cannot_share_a_group_are_refused() -> None:
    app = App()
    app.on("orders", group="billing")(print)
    with pytest.raises(trimq.errors.BadRequest, match="has a handler for 'orders'"):
        app.on("orders", group="billing", filter=trimq.Tag("paid"))(print)
    with pytest.raises(trimq.errors.BadRequest, match="with other options"):
        app.on("refunds", group="billing", ordered=True)(print)
