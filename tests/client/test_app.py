"""`trimq.app`: handlers by decorator."""

from __future__ import annotations

import asyncio  # noqa: TID251
import functools
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import NewType

import anyio
import pytest

import trimq
from tests.client.helpers.clusters import in_cluster
from trimq import blocking
from trimq.app import App
from trimq.errors import BadRequest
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
def test_handlers_get_typed_bodies_and_their_results_are_forwarded(mq: BrokerThread, backend: str, pop: bool) -> None:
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


def test_an_undecodable_body_becomes_a_dead_letter(mq: BrokerThread) -> None:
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


def test_a_running_handler_may_finish_at_shutdown(mq: BrokerThread) -> None:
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


def test_an_app_that_is_not_running_has_no_client() -> None:
    with pytest.raises(RuntimeError, match="is not running"):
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


def test_handlers_share_a_group_if_they_differ_only_in_naming_a_default() -> None:
    app = App()
    app.on("orders", group="billing", pop=True)(print)
    app.on("refunds", group="billing", pop=True, ordered=False, invisible=60, start=trimq.Start.LAST)(print)
    with pytest.raises(trimq.errors.BadRequest, match="with different options"):
        app.on("fees", group="billing", pop=True, max_attempts=16)(print)  # it overrides the group's retry policy


def test_handlers_that_cannot_share_a_group_are_refused() -> None:
    app = App()
    app.on("orders", group="billing")(print)
    with pytest.raises(trimq.errors.BadRequest, match="has a handler for 'orders'"):
        app.on("orders", group="billing", filter=trimq.Tag("paid"))(print)
    with pytest.raises(trimq.errors.BadRequest, match="with different options"):
        app.on("refunds", group="billing", ordered=True)(print)


def test_a_wrong_option_is_refused_where_it_is_declared() -> None:
    with pytest.raises(TypeError, match="orderd"):
        App().on("orders", group="billing", orderd=True)
    with pytest.raises(TypeError, match="invisible"):
        App().on("orders", group="billing", invisible=5)


@pytest.mark.trimq(raises=ConnectionError)
@pytest.mark.parametrize("options", [{}, {"pop": True}, {"ordered": True}, {"mode": "broadcast"}], ids=str)
def test_a_service_with_retries_middleware_and_a_resource(mq_app, options: dict) -> None:
    app = App("127.0.0.1:1")
    events = []

    @app.resource
    async def database():
        events.append("open")
        yield

    for name in ("outer", "inner"):

        @app.middleware
        async def record(message, call_next, name=name):
            events.append((name, message.attempt))
            return await call_next(message)

    @app.on("orders", group="billing", to="bills", retry=trimq.RetryPolicy(max_attempts=2, delays=[600]), **options)
    async def bill(order: Order, *, message: trimq.Received) -> Bill:
        if order.count == 0:
            raise ConnectionError(f"attempt {message.attempt}")
        return Bill(order.count * 3)

    service = mq_app(app)
    assert service.messages("bills") == []
    service.send("orders", Order("lamp", 2))
    assert service.messages("bills", Bill) == [Bill(6)]
    service.send("orders", Order("lamp", 0))
    assert events == ["open", ("outer", 1), ("inner", 1), ("outer", 1), ("inner", 1), ("outer", 2), ("inner", 2)]
    assert [letter.reason for letter in service.dead_letters("billing")] == ["attempt 2"]


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_application_lifecycle(mq: BrokerThread, backend: str) -> None:
    """The policy is stored, a plain wrapper's coroutine is awaited, and resources outlive a hanging handler."""
    app, events = App(shutdown_timeout=0.05), []
    policy = trimq.RetryPolicy(max_attempts=3, delays=[1, 10])

    @app.resource
    async def database():
        yield
        events.append("closed")

    async def main() -> None:
        begun = anyio.Event()

        async def bill(order: Order) -> None:
            begun.set()
            try:
                await anyio.sleep_forever()
            finally:
                events.append(order)

        app.on("orders", group="billing", retry=policy)(functools.wraps(bill)(lambda order: bill(order)))
        async with app.open(mq.namesrv):
            assert await app.mq.admin.retry_policy("billing") == policy
            await app.mq.send("orders", Order("lamp", 1))
            await begun.wait()

    anyio.run(main, backend=backend)
    assert events == [Order("lamp", 1), "closed"]


@pytest.mark.trimq(raises=RuntimeError)
@pytest.mark.parametrize("seconds", [0, 1])
def test_asyncio_in_a_handler_under_trio_names_the_remedy(mq: BrokerThread, caplog, seconds: int) -> None:
    app = App(mq.namesrv)

    @app.on("orders", group="billing")
    async def bill(order: bytes) -> None:
        await asyncio.sleep(seconds)

    async def main() -> None:
        async with app.open():
            await app.mq.send("orders", b"lamp")
            while "handler failed" not in caplog.text:  # noqa: ASYNC110
                await anyio.sleep(0.01)

    anyio.run(main, backend="trio")
    assert 'app.run(backend="asyncio")' in caplog.text


@pytest.mark.trimq(raises=TypeError)
def test_a_call_that_is_never_awaited_does_not_acknowledge_the_message(mq_app) -> None:
    app = App()

    @app.middleware
    async def forgetful(message, call_next):
        call = call_next(message)
        return call if message.text == "middleware" else await call

    @app.on("plain", group="plain", retry=trimq.RetryPolicy(max_attempts=1))
    def plain(how: str):
        if how == "blocking":
            app.blocking.send("out", how)
        elif how == "from_thread":
            anyio.from_thread.run(app.mq.send, "out", how)
        elif how == "returned":
            return app.mq.send("out", how)
        else:
            app.mq.send("out", how)
        return None

    @app.on("async", group="async")
    async def delegate(how: str):
        return app.mq.send("out", how)

    service = mq_app(app)
    for how in ("blocking", "from_thread", "returned", "forgotten", "middleware"):
        service.send("plain", how)
    service.send("async", "delegated")
    assert sorted(each.text for each in service.messages("out")) == ["blocking", "delegated", "from_thread", "returned"]
    reasons = {letter.body: letter.reason for letter in service.dead_letters("plain")}
    assert "use app.blocking" in reasons.pop(b"forgotten")
    assert "did not await call_next" in reasons.pop(b"middleware")
    assert not reasons


@pytest.mark.trimq(raises=TypeError)
@pytest.mark.parametrize("pop", [False, True])
def test_a_plain_handler_fails_if_it_does_not_await_a_call_on_its_message(mq_app, pop: bool) -> None:
    app, seen = App(), []

    @app.on("jobs", group="workers", pop=pop, retry=trimq.RetryPolicy(max_attempts=1))
    def work(message: trimq.Received):
        seen.append((repr(message).partition("(")[0], replace(message, tag="copy").body == message.body))
        if message.text == "from_thread":
            anyio.from_thread.run(message.dead_letter, "from_thread")
        elif message.text == "returned":
            return message.dead_letter("returned")
        elif message.text != "done":
            getattr(message, message.text)()
        return None

    service = mq_app(app)
    for how in ("done", "from_thread", "returned", "retry", "release", "dead_letter"):
        service.send("jobs", how)
    reasons = {letter.body.decode(): letter.reason for letter in service.dead_letters("workers")}
    assert (reasons.pop("from_thread"), reasons.pop("returned")) == ("from_thread", "returned")
    assert reasons.keys() == {"retry", "release", "dead_letter"}
    assert all("cannot await the message's methods" in reason for reason in reasons.values())
    assert set(seen) == {("Received", True)}


@pytest.mark.trimq(raises=TypeError)
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("mode", ["subscribe", "pop"])
def test_run_does_not_acknowledge_a_message_whose_retry_was_not_awaited(mq: BrokerThread, backend, mode) -> None:
    async def main() -> list[str]:
        async with trimq.connect(mq.namesrv) as client:
            await client.send("jobs", "one")
            async with getattr(client, mode)("jobs", group="workers", start=trimq.Start.FIRST, max_attempts=1) as jobs:

                def work(message: trimq.Received) -> None:
                    message.retry()
                    anyio.from_thread.run_sync(jobs.stop)

                await jobs.run(work)
            async with client.admin.dead_letters("workers") as letters:
                return [letter.error_type async for letter in letters.read()]

    assert anyio.run(main, backend=backend) == ["TypeError"]


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_plain_handler_can_send_during_shutdown_and_errors_stay_unwrapped(mq: BrokerThread, backend: str) -> None:
    app, begun, closing, sent = App(mq.namesrv), threading.Event(), threading.Event(), []

    @app.on("orders", group="billing", start=trimq.Start.FIRST)
    def bill(order: str) -> None:
        begun.set()
        closing.wait(60)
        sent.append(app.blocking.send("bills", order))

    async def main() -> None:
        async with app.open():
            await app.mq.send("orders", "lamps")
            await anyio.to_thread.run_sync(begun.wait, 60)
            closing.set()
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        anyio.run(main, backend=backend)
    assert len(sent) == 1


def test_a_handler_that_could_never_run_is_refused(mq: BrokerThread) -> None:
    async def generates(message):
        yield message

    def plain_generates(message):
        yield message

    async def undecodable(order: threading.Event) -> None: ...

    async def main(handler) -> None:
        app = App(mq.namesrv)
        app.on("orders", group="billing")(handler)
        async with app.open():
            pass

    with pytest.raises(BadRequest, match="cannot decode JSON into Event"):
        anyio.run(main, undecodable)
    with blocking.connect(mq.namesrv) as client, client.subscribe("orders", group="billing") as orders:
        for handler in (generates, functools.partial(plain_generates)):
            with pytest.raises(BadRequest, match="generator"):
                anyio.run(main, handler)
            with pytest.raises(BadRequest, match="generator"):
                orders.run(handler, timeout=1)


@pytest.mark.trimq(raises=TypeError)
def test_a_blocking_handler_that_returns_a_coroutine_fails(mq: BrokerThread) -> None:
    with blocking.connect(mq.namesrv) as client:
        with client.subscribe("orders", group="billing", max_attempts=1) as orders:

            def wraps_async(message):
                orders.stop()
                return anyio.sleep(1)

            client.send("orders", "lamps")
            orders.run(wraps_async, timeout=60)
        with client.admin.dead_letters("billing") as letters:
            assert [letter.error_type for letter in letters.read()] == ["TypeError"]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_thread_that_outlasts_the_shutdown_timeout_finishes_its_middleware_and_forwards_its_result(
    mq: BrokerThread, backend: str
) -> None:
    app, started = App(mq.namesrv, shutdown_timeout=0), threading.Event()
    topic = f"slow-{backend}"

    @app.middleware
    async def commit_afterwards(message, call_next):
        result = await call_next(message)
        await anyio.sleep(0.01)
        return result

    @app.on(topic, group=topic, to=f"{topic}-results", start=trimq.Start.FIRST)
    def work(text: str) -> str:
        started.set()
        threading.Event().wait(0.5)
        return text

    async def main() -> None:
        async with app.open():
            await app.mq.send(topic, "job")
            assert await anyio.to_thread.run_sync(started.wait, 30)

    anyio.run(main, backend=backend)
    with blocking.connect(mq.namesrv) as client:
        assert client.admin.lag(topic).messages == 0
        with client.pop(f"{topic}-results", group="reader", start=trimq.Start.FIRST) as results:
            assert len(results.receive(wait=10)) == 1


def test_a_middleware_that_times_out_a_thread_gets_no_deadline(mq: BrokerThread, monkeypatch) -> None:
    monkeypatch.setattr("trimq.tasks.dispatch.CLOSE_GRACE_S", 0)
    app, done = App(mq.namesrv), threading.Event()

    @app.middleware
    async def fall_back(message, call_next):
        with anyio.CancelScope() as scope:
            scope.deadline = anyio.current_time() + 0.05
            await call_next(message)
        await anyio.sleep(0.01)
        done.set()

    @app.on("timed", group="timed", start=trimq.Start.FIRST, max_attempts=1)
    def work(text: str) -> None:
        threading.Event().wait(0.2)

    async def main() -> None:
        async with app.open():
            await app.mq.send("timed", "job")
            assert await anyio.to_thread.run_sync(done.wait, 30)

    anyio.run(main)


def test_a_handler_of_a_dead_letter_topic_also_gets_its_retries(mq: BrokerThread) -> None:
    app, alerted, counted = App(mq.namesrv), threading.Event(), []

    @app.on("refused", group="refusing", start=trimq.Start.FIRST)
    async def refuse(text: str) -> None:
        raise trimq.DeadLetter("no")

    @app.on("%DLQ%refusing", group="alerting", start=trimq.Start.FIRST)
    async def alert(message: trimq.Received) -> None:
        if message.attempt == 2:
            raise trimq.Retry(after=timedelta(seconds=1))
        alerted.set()

    @app.on("refused", group="alerting", start=trimq.Start.FIRST)
    async def count(text: str) -> None:
        counted.append(text)

    async def main() -> None:
        async with app.open():
            await app.mq.send("refused", "job")
            assert await anyio.to_thread.run_sync(alerted.wait, 30)

    anyio.run(main)
    assert counted == ["job"]


@pytest.mark.trio
async def test_a_result_goes_to_the_cluster_that_its_message_came_from() -> None:
    app = App()

    @app.on("orders", group="billing", to="bills", start=trimq.Start.FIRST)
    async def bill(order: str) -> str:
        return f"bill for {order}"

    with BrokerThread() as first, BrokerThread() as second:
        async with app.open(first.namesrv), app.open(second.namesrv), trimq.connect(first.namesrv) as mq:
            await mq.send("orders", "tea")
            async with mq.pop("bills", group="reader", start=trimq.Start.FIRST) as bills:
                assert [each.text for each in await bills.receive(wait=20)] == ["bill for tea"]


Stopping = NewType("Stopping", threading.Event)


def test_a_handler_gets_a_resource_that_is_a_new_type(mq_app):
    app, event = App(), threading.Event()

    @app.resource
    async def stopping() -> AsyncIterator[Stopping]:
        yield Stopping(event)

    @app.on("orders", group="billing")
    async def bill(order: Order, stopping: Stopping) -> None:
        stopping.set()

    mq_app(app).send("orders", Order("tea", 1))
    assert event.is_set()


@in_cluster()
async def test_the_groups_waits_for_dead_brokers_do_not_add_up(cluster, mq):
    async def handle(order: str) -> None:
        pass

    await mq.admin.create_topic("orders", queues=1)
    app = App(cluster.connect)
    for number in range(8):
        app.on("orders", group=f"g{number}")(handle)
    async with app.open():
        await anyio.sleep(3)
        for node in cluster.sim.nodes:
            await node.kill()
        began = anyio.current_time()
    assert anyio.current_time() - began < 15


@in_cluster()
async def test_a_group_commits_if_the_brokers_return_while_another_delays_the_stop(cluster, mq):
    app = App(cluster.connect, shutdown_timeout=30)

    @app.on("orders", group="quick")
    async def quick(order: str) -> None:
        await anyio.sleep(2)

    @app.on("orders", group="slow")
    async def slow(order: str) -> None:
        await anyio.sleep(10)
        await cluster.sim.heal()
        await anyio.sleep(10)

    await mq.admin.create_topic("orders", queues=1)
    async with app.open():
        await mq.send("orders", "tea")
        await anyio.sleep(1)
        for node in cluster.sim.nodes:
            await node.kill()
    assert (await mq.admin.lag("quick")).messages == 0


@pytest.mark.slow
def test_a_service_waits_for_a_broadcast_handler_to_find_a_new_topic(mq_app) -> None:
    app, seen = App(), []

    @app.on("*", group="screens", mode="broadcast", filter=trimq.Tag("shown"))
    async def show(text: str) -> None:
        seen.append(text)

    service = mq_app(app)
    service.send("prices", "tea", tag="shown")
    service.send("prices", "coffee", tag="hidden", timeout=10)  # less than a long poll
    assert seen == ["tea"]


@pytest.mark.slow
def test_a_service_waits_for_a_broadcast_handler_whose_message_is_gone(mq_app) -> None:
    app, seen = App(), []

    @app.on("prices", group="screens", mode="broadcast")
    async def show(text: str) -> None:
        await app.mq.admin.purge_topic("prices")
        await anyio.sleep(0.5)
        seen.append(text)

    mq_app(app).send("prices", "tea")
    assert seen == ["tea"]
