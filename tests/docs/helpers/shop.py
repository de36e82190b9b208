"""The shop that the examples of docstrings take for granted. Each example gets a new one, with a broker of its own."""

import contextlib
import contextvars
import logging
import re
import sqlite3
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from types import SimpleNamespace

import anyio

import trimq
from broker.config import BrokerConfig
from trimq import blocking, outbox
from trimq.app import App, JobFailed, JobIdFilter, injected
from trimq.sim import SimSettings, simulate
from trimq.standalone import BrokerThread
from trimq.testing.cluster import ClusterThread
from trimq.testing.service import open_service

WITHIN_S = 60


@dataclass
class Order:
    id: int
    amount: Decimal


@dataclass
class Invoice:
    order_id: int
    total: Decimal


ORDERS = [Order(42, Decimal(30)), Order(43, Decimal(0))]


class AsyncConnection:
    """Stands in for the connection of aiosqlite, which is not installed."""

    __module__ = "aiosqlite"

    def __init__(self, db):
        self._db = db

    async def execute(self, *statement):
        self._db.execute(*statement)

    async def commit(self):
        self._db.commit()


IMPORTS = {
    each.__name__.rpartition(".")[2]: each
    for each in (
        *(anyio, contextlib, contextvars, logging, sqlite3, trimq, blocking, outbox),
        *(AsyncIterator, datetime, timedelta, Decimal, Order, Invoice),
        *(App, JobFailed, JobIdFilter, BrokerThread, ClusterThread, SimSettings, simulate),
    )
} | {"UTC": UTC, "injected": injected, "FastAPI": SimpleNamespace}


class Shop(contextlib.ExitStack):
    """Its attributes are the examples' variables, and are set up on first use. They belong to the blocking API."""

    def __init__(self, title, source, monkeypatch):
        super().__init__()
        self._title, self._source, self._monkeypatch = title, source, monkeypatch
        self.saved = set()
        self.app = App(name="shop", shutdown_timeout=WITHIN_S)
        self._declare()
        monkeypatch.setenv("NAMESRV_ADDR", "not started")  # never the default address
        monkeypatch.setattr(blocking, "_shared", {})
        monkeypatch.setattr(blocking, "atexit", SimpleNamespace(register=self.callback))

    # The cluster

    @cached_property
    def namesrv(self):
        broker = self.enter_context(BrokerThread(configure=BrokerConfig(broker_name="broker-a")))
        self._monkeypatch.setenv("NAMESRV_ADDR", broker.namesrv)
        return broker.namesrv

    @cached_property
    def mq(self):
        return self.enter_context(blocking.connect(self.namesrv, default_timeout=WITHIN_S))

    def stock(self):
        """Give the broker what the example speaks of."""
        mq, source = self.mq, self._source
        if re.search(r"orders|billing|@app|consumer|message|admin", source) and "service." not in source:
            self._stock_orders()
        if '"chats"' in source or "chats." in source:
            self._create_topic("chats", lite=True)
            mq.send("chats", "hello", lite_topic="customer-7")
        if "prices" in source:
            self._create_topic("prices", compacted=True)
        if 'mq.request("quotes"' in source:
            quotes = self.enter_context(mq.subscribe("quotes", group="prices", start=trimq.Start.FIRST))
            self._in_background(lambda: quotes.get(timeout=WITHIN_S).reply({"price": 30}))
        if '"reminders"' in source:
            mq.send("reminders", "order 41 is unpaid", delay=timedelta(days=1))
        if '"reports"' in source:
            mq.repeat("reports", "sales", name="morning", cron="@daily")
        if "admin.dead_letter" in source:
            with mq.pop("orders", group="billing") as orders:
                orders.get(timeout=WITHIN_S).dead_letter("nothing to bill")
        if '"shop-bill"' in source or "admin.tasks" in source:
            self.bill.blocking.options(idempotency_key="order-43").send(43, Decimal(0))
            self.service.drain()
        if '"retrying"' in source:
            self.job = self.bill.job(self.job_id)
            with mq.pop("shop-bill", group="shop-bill", start=trimq.Start.FIRST) as jobs:
                jobs.get(timeout=WITHIN_S).retry(after=timedelta(hours=1))
        if re.search(r"\b(bill|job)[.(]", source) and not re.search(r"\bapp\b", source):
            self.service  # noqa: B018  (it starts a worker)
        if "shop.db" in source:
            self.db  # noqa: B018  (it creates the tables)
        if "admin.grant" in source or "admin.rotate_secret" in source:
            mq.admin.create_account("root", admin=True)
            mq.admin.create_account("shop")

    def _create_topic(self, name, **options):
        """Wait until the name server lists it too."""
        self.mq.admin.create_topic(name, **options)
        while name not in [topic.name for topic in self.mq.admin.topics()]:
            pass

    def _stock_orders(self):
        """Create a topic with two orders, which the example's consumer groups have yet to read."""
        self._create_topic("orders", queues=1)
        for order in ORDERS:
            receipt = self.mq.send("orders", order, tag="paid", keys=[str(order.id)])
        for group in "billing", "shipping", "audit", "ledger":
            if group == "billing" or f'"{group}"' in self._source:
                self.mq.admin.replay(group, {receipt.queue: 0})

    def _in_background(self, work):
        self.callback(self.enter_context(ThreadPoolExecutor(1)).submit(work).result)

    # The client

    @cached_property
    def producer(self):
        return self.enter_context(self.mq.producer())

    @cached_property
    def consumer(self):
        join = self.mq.subscribe if "PushConsumer" in self._title else self.mq.pop
        return self.enter_context(join("orders", group="billing"))

    @cached_property
    def message(self):
        return self.consumer.get(timeout=WITHIN_S)

    @cached_property
    def request(self):
        quotes = self.enter_context(self.mq.subscribe("quotes", group="prices", start=trimq.Start.FIRST))
        self._in_background(lambda: self.mq.request("quotes", {"item": "lamp"}))
        return quotes.get(timeout=WITHIN_S)

    @cached_property
    def reader(self):
        return self.enter_context(self.mq.pull())

    @cached_property
    def chats(self):
        return self.enter_context(self.mq.lite("chats", group="support"))

    @cached_property
    def prices(self):
        return self.enter_context(self.mq.table("prices"))

    @staticmethod
    def check(message):
        return trimq.Outcome.UNKNOWN

    # The database

    @cached_property
    def db(self):
        db = self.enter_context(contextlib.closing(sqlite3.connect("shop.db", WITHIN_S, check_same_thread=False)))
        db.execute("create table orders (id integer primary key)")
        outbox.create(db)
        if "outbox.failed" in self._source:
            with db:
                outbox.put(db, trimq.Message(topic="SCHEDULE_TOPIC_XXXX", body=b"no client may send this"))
            with self.mq.outbox("shop.db") as relay:
                relay.drain()
        return db

    @cached_property
    def relay(self):
        return self.enter_context(self.mq.outbox("shop.db"))

    @cached_property
    def aiosqlite(self):
        return SimpleNamespace(connect=lambda _: contextlib.nullcontext(AsyncConnection(self.db)))

    # The application

    def _declare(self):
        """Add the tasks, handlers and resources that the example does not declare itself."""
        app, source = self.app, self._source
        if "def bill(" not in source:
            self.bill = app.task(bill)
        if "sqlite3.Connection" in source and "@app.resource" not in source:

            @app.resource
            async def database() -> AsyncIterator[sqlite3.Connection]:
                yield self.db

        if "@app.on" not in source and re.search(r"@app\.|mq_app|service\.", source):

            @app.on("orders", group="billing", to="bills")
            async def make_invoice(order: Order) -> Invoice:
                return await bill(order.id, order.amount)

        if "app.override" in source:

            @app.on("orders", group="ledger")
            async def record(order: Order, db: sqlite3.Connection) -> None:
                with db:
                    db.execute("insert into orders values (?)", [order.id])

    @cached_property
    def service(self):
        return self.enter_context(open_service(self.app, self.namesrv))

    @cached_property
    def job_id(self):
        return self.bill.blocking.send(42, Decimal(30)).id

    @cached_property
    def job(self):
        return self.bill.job(self.job_id)


async def bill(order_id: int, amount: Decimal) -> Invoice:
    if amount <= 0:
        raise trimq.DeadLetter("nothing to bill")
    return Invoice(order_id, amount)
