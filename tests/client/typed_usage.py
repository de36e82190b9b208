"""Checked by mypy, never run. Each `type: ignore` marks a mistake that must be reported: an unused one is an error."""

from dataclasses import dataclass
from typing import assert_type

import trimq
from trimq import blocking
from trimq.app import App, CallNext, injected


@dataclass
class Order:
    id: int


app = App(default_timeout=5)
App(default_timout=5)  # type: ignore[call-arg]
app.on("orders", group="billing", orderd=True)  # type: ignore[call-arg]
app.on("orders", group="billing", start="first")  # type: ignore[arg-type]


@app.middleware
async def passing(message: trimq.Received, call_next: CallNext) -> object:
    return await call_next(message)


@app.on("orders", group="billing", start=trimq.Start.FIRST)
async def bill(message: trimq.Received) -> None:
    assert_type(message.json(Order), Order)
    assert_type(message.json(list[Order]), list[Order])
    assert_type(message.text, str)
    await app.mq.send("bills", Order(1), tag="paid", keys=["1"])
    await app.mq.send("bills", Order(1), tags="paid")  # type: ignore[call-arg]
    await app.mq.send("bills", Order(1), delay=5)  # type: ignore[arg-type]
    await app.mq.send(message)  # type: ignore[call-arg, arg-type]
    await trimq.connect()  # type: ignore[misc]
    app.mq.subscribe("orders", group="billing", prefech=1)  # type: ignore[call-arg]


def without_a_loop() -> None:
    with blocking.connect() as mq, mq.subscribe("orders", group="billing") as orders:
        mq.send("orders", Order(1), order_kye="1")  # type: ignore[call-arg]
        mq.producer(max_in_fligt=1)  # type: ignore[call-arg]
        if order := orders.poll(timeout=10):
            with order:
                assert_type(order.json(Order), Order)
        with orders.get(timeout=10) as order:
            assert_type(order.text, str)
        assert_type(mq.admin.lag("billing", timeout=5).messages, int)


class Database: ...


@app.task(timeout=30)
async def total(order: Order, discount: int = 0, db: Database = injected) -> float:
    return 1.0


@app.task
def thumbnail(path: str) -> bytes:
    return b""


async def sending_tasks() -> None:
    assert_type(await (await total.send(Order(1), discount=5)).result(), float)
    assert_type(await (await thumbnail.options(priority=1).send("a.png")).result(), bytes)
    assert_type(total.blocking.send(Order(1)).result(timeout=5), float)
    await total.send(1)  # type: ignore[arg-type]
    await total.send()  # type: ignore[call-arg]
    total.blocking.send(Order(1), discont=5)  # type: ignore[call-arg]
    thumbnail.message(5)  # type: ignore[arg-type]
