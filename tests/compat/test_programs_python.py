"""Python programs that worked with an earlier release, and have to keep working."""

from __future__ import annotations

import asyncio  # noqa: TID251  (these programs use it)
import subprocess
import sys
import threading
import types
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

import anyio
import anyio.from_thread
import pydantic
import pytest
import trio
from pydantic.alias_generators import to_camel

import trimq
from trimq.app import App
from trimq.client.callbacks import as_async
from trimq.standalone import BrokerThread

WITHIN_S = 60


# --- results and parameters of an App's handlers


class Line(pydantic.BaseModel):
    unit_price: int = pydantic.Field(0, serialization_alias="unitPrice")


class Invoice(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(
        alias_generator=pydantic.AliasGenerator(serialization_alias=to_camel), extra="forbid"
    )
    net_total: Decimal
    all_lines: list[Line] = []
    by_room: dict[str, Line] = {}
    free_text: dict[str, int] = {}
    replaced_invoice: Invoice | None = None


class Lines(pydantic.RootModel[tuple[int, Line]]):
    pass


class AlwaysByAlias(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId")

    def model_dump_json(self, **options: Any) -> str:
        return super().model_dump_json(by_alias=True, **options)


def pass_on(namesrv: str, produce: Callable[..., object], kind: Any) -> object:
    """Return what a handler with a parameter of type `kind` gets from the handler `produce`."""
    app, received = App(namesrv, default_timeout=WITHIN_S), []
    arrived = anyio.Event()

    async def consume(value) -> None:
        received.append(value)
        arrived.set()

    consume.__annotations__["value"] = kind
    app.on("in", group="first", to="out", start=trimq.Start.FIRST)(produce)
    app.on("out", group="second", start=trimq.Start.FIRST)(consume)

    async def main() -> None:
        async with trimq.connect(namesrv, default_timeout=WITHIN_S) as mq:
            for topic in ("in", "out"):
                await mq.admin.create_topic(topic, queues=1)
        async with app.open():
            await app.mq.send("in", b"go")
            with anyio.fail_after(WITHIN_S):
                await arrived.wait()

    anyio.run(main)
    return received[0]


@pytest.mark.parametrize(
    "model",
    [
        Line(unit_price=3),
        Invoice(
            net_total=Decimal("6.10"),
            all_lines=[Line(unit_price=1)],
            by_room={"unitPrice": Line(unit_price=2)},
            free_text={"unitPrice": 3},
            replaced_invoice=Invoice(net_total=Decimal(4)),
        ),
        Lines((1, Line(unit_price=2))),
        AlwaysByAlias(orderId=1),
    ],
    ids=type,
)
def test_the_next_handler_reads_the_model_that_a_handler_returns(mq: BrokerThread, model: pydantic.BaseModel) -> None:
    assert pass_on(mq.namesrv, lambda: model, type(model)) == model


def test_a_list_of_models_in_a_union_is_read(mq: BrokerThread) -> None:
    class Basket(pydantic.BaseModel):
        lines: list[int] | list[Line]

    basket = Basket(lines=[Line(unit_price=3)])
    assert pass_on(mq.namesrv, lambda: basket, Basket) == basket


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    name: str = pydantic.Field(serialization_alias="label")


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    nick: str = pydantic.Field(serialization_alias="label")


class Home(pydantic.BaseModel):
    pet: Cat | Dog = pydantic.Field(discriminator="kind")
    cats: list[Cat] | dict[str, Cat] | None = None


class Shifted(pydantic.BaseModel):
    id: int = pydantic.Field(serialization_alias="key")
    public_id: int = pydantic.Field(serialization_alias="id")


class Exchanged(pydantic.BaseModel):
    left: int = pydantic.Field(serialization_alias="right")
    right: int = pydantic.Field(serialization_alias="left")


@pytest.mark.parametrize(
    "model",
    [
        Home(pet=Dog(nick="rex"), cats={"hall": Cat(name="tom")}),
        Home(pet=Cat(name="tom"), cats=[Cat(name="tom")]),
        Shifted(id=1, public_id=2),
        Exchanged(left=1, right=2),
    ],
    ids=type,
)
def test_aliases_that_overlap_are_told_apart(model: pydantic.BaseModel) -> None:
    for body in (model, model.model_dump_json()):  # as this release writes it, and as release 0.2 did
        assert trimq.Message.of("t", body).json(type(model)) == model


class Priced(pydantic.BaseModel):
    price: int = pydantic.Field(0, validation_alias="price_cents")


class Translated(pydantic.BaseModel, extra="forbid"):
    user_id: int = pydantic.Field(serialization_alias="userId")

    @pydantic.model_validator(mode="before")
    @classmethod
    def translate(cls, data: dict) -> dict:
        return {"user_id": data["userId"]}


class Outer(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId")
    inner: Exchanged | None = None


def test_bodies_that_release_0_3_read_are_read_the_same() -> None:
    assert trimq.Message.of("t", {"price": 12}).json(Priced).price == 0
    assert trimq.Message.of("t", {"userId": 1}).json(Translated).user_id == 1
    assert trimq.Message.of("t", Outer(orderId=1)).json(Outer) == Outer(orderId=1)


@dataclass
class Basket:
    lines: list[Line]


def test_a_model_is_written_by_its_aliases_and_read_by_aliases_or_names() -> None:
    message = trimq.Message.of("t", Basket([Line(unit_price=3)]))
    assert message.json() == {"lines": [{"unitPrice": 3}]}
    assert message.json(Basket) == Basket([Line(unit_price=3)])
    assert trimq.Message.of("t", {"unit_price": 3}).json(Line) == Line(unit_price=3)
    with pytest.raises(trimq.InvalidBody):
        trimq.Message.of("t", '{"unitPrice": ').json(Line)


def test_a_parameter_may_have_an_abstract_type(mq: BrokerThread) -> None:
    assert pass_on(mq.namesrv, lambda: [1, 2], Iterable) == [1, 2]


# --- plain functions that `run` calls


def run_once(namesrv: str, backend: str, kind: str, make: Callable[[Callable], Callable]) -> list[str]:
    """Run the handler `make(work)` on one message, and return the ids of the messages that became dead letters."""

    async def main() -> list[str]:
        async with trimq.connect(namesrv, default_timeout=WITHIN_S) as mq:
            await mq.send("orders", b"lamp")
            async with getattr(mq, kind)("orders", group="billing", start=trimq.Start.FIRST, max_attempts=1) as orders:

                async def work(_: trimq.Received) -> None:
                    orders.stop()

                async def stop_at_failure() -> None:
                    while not await dead_letters():  # noqa: ASYNC110  (the broker has to be asked)
                        await anyio.sleep(0.05)
                    orders.stop()

                async def dead_letters() -> list[str]:
                    async with mq.admin.dead_letters("billing") as letters:
                        return [letter.id async for letter in letters.read()]

                with anyio.fail_after(WITHIN_S):
                    async with anyio.create_task_group() as tasks:
                        tasks.start_soon(stop_at_failure)
                        await orders.run(make(work))
                        tasks.cancel_scope.cancel()
            return await dead_letters()

    return anyio.run(main, backend=backend)


@pytest.mark.parametrize("kind", ["subscribe", "pop"])
def test_a_function_that_returns_asyncio_tasks_is_called_once(mq: BrokerThread, kind: str) -> None:
    calls = []

    def make(work: Callable) -> Callable:
        def handle(message: trimq.Received) -> object:
            calls.append(message.body)
            return asyncio.gather(work(message), work(message))

        return handle

    assert run_once(mq.namesrv, "asyncio", kind, make) == []
    assert calls == [b"lamp"]


def test_a_function_that_returns_asyncio_tasks_from_a_branch_is_called_once() -> None:
    calls = []

    def conditional(message: object) -> object:
        calls.append(message)
        return asyncio.gather(asyncio.sleep(0)) if message else asyncio.gather()

    def early(message: object) -> object:
        calls.append(message)
        if message:
            return asyncio.create_task(asyncio.sleep(0))
        raise ValueError

    for number, handler in enumerate((conditional, early), 1):
        anyio.run(as_async(handler, 1), number)
    assert calls == [1, 2]


def test_a_blocking_function_stays_in_its_thread_whatever_names_it_uses() -> None:
    threads = []
    tracker = types.SimpleNamespace(create_task=lambda *_: threads.append(threading.current_thread()))

    def reports(message: object) -> object:
        return tracker.create_task(asyncio.TimeoutError)

    def rarely_uses_the_loop(message: object) -> object:
        return asyncio.gather() if message else tracker.create_task()

    def passes_a_function(message: object) -> object:
        return tracker.create_task(asyncio.gather)

    def usually_returns_nothing(message: object) -> object:
        if message:
            return asyncio.gather()
        tracker.create_task()
        return None

    def has_a_result_first(message: object) -> object:
        return [tracker.create_task(), message] or asyncio.gather()  # noqa: SIM222

    for handler in (reports, rarely_uses_the_loop, passes_a_function, usually_returns_nothing, has_a_result_first):
        anyio.run(as_async(handler, 1), None)
    assert len(threads) == 5
    assert threading.main_thread() not in threads


def test_a_function_that_fails_on_the_loop_too_is_tried_there_once(caplog: pytest.LogCaptureFixture) -> None:
    calls = []

    def handle(message: int) -> None:
        calls.append(message)
        asyncio.get_event_loop().run_until_complete(asyncio.Future())

    async def main() -> None:
        call = as_async(handle, 1)
        for message in range(3):
            with pytest.raises(RuntimeError, match="no current event loop"):
                await call(message)

    anyio.run(main)
    assert calls == [0, 0, 1, 2]
    assert caplog.text.count("is called again") == 1


def test_an_error_of_its_own_does_not_keep_a_function_from_the_loop() -> None:
    def handle(is_bad: bool) -> object:
        done = asyncio.get_running_loop().create_future()
        if is_bad:
            raise NotImplementedError
        done.set_result("done")
        return done

    async def main() -> object:
        call = as_async(handle, 1)
        with pytest.raises(NotImplementedError):
            await call(True)
        return await call(False)

    assert anyio.run(main) == "done"


def both(work: Callable, message: trimq.Received) -> object:
    return asyncio.gather(work(message), work(message))


def timed(work: Callable, message: trimq.Received) -> object:
    trio.current_time()
    return work(message)


@pytest.mark.parametrize(("backend", "helper"), [("asyncio", both), ("trio", timed)])
def test_a_lambda_may_use_the_event_loop_through_a_helper(mq: BrokerThread, backend: str, helper: Callable) -> None:
    assert run_once(mq.namesrv, backend, "subscribe", lambda work: lambda message: helper(work, message)) == []


def test_a_generator_based_coroutine_is_a_handler(mq: BrokerThread) -> None:
    def make(work: Callable) -> Callable:
        @types.coroutine
        def handle(message: trimq.Received):
            yield from work(message)

        return handle

    assert run_once(mq.namesrv, "asyncio", "subscribe", make) == []


def test_a_call_on_the_message_may_run_in_a_task_of_its_own(mq: BrokerThread) -> None:
    tasks = []

    async def handle(work: Callable, message: trimq.Received) -> None:
        await work(message)
        tasks.append(asyncio.create_task(message.extend(timedelta(minutes=1))))

    assert run_once(mq.namesrv, "asyncio", "subscribe", lambda work: lambda message: handle(work, message)) == []


def test_a_lambda_that_blocks_runs_in_a_thread(mq: BrokerThread) -> None:
    def make(work: Callable) -> Callable:
        return lambda message: anyio.from_thread.run(work, message)

    assert run_once(mq.namesrv, "asyncio", "subscribe", make) == []


@pytest.mark.trimq(raises=TypeError)
def test_a_task_that_the_handler_does_not_return_acknowledges_nothing(mq: BrokerThread) -> None:
    tasks = []

    def handle(_: trimq.Received) -> None:
        tasks.append(asyncio.create_task(asyncio.sleep(0)))

    assert len(run_once(mq.namesrv, "asyncio", "subscribe", lambda _: handle)) == 1


# --- tests that use the fixtures

APPLICATION_TESTS = """
import threading
import pytest
from trimq import Message, Outcome, Start, blocking

pytestmark = pytest.mark.trimq(
    broker={"delay_levels_ms": (10,) * 18, "transaction_timeout_ms": 10, "transaction_check_interval_ms": 50}
)

@pytest.fixture
def client(mq):
    with blocking.connect(mq.namesrv, default_timeout=60) as client:
        client.send("orders", b"no number")
        yield client

def fail_for_good(client, error=ValueError):
    with client.subscribe("orders", group="billing", start=Start.FIRST, max_attempts=1) as orders, next(orders):
        raise error

def read_letters(client):
    with client.admin.dead_letters("billing") as letters:
        assert [letter.body for letter in letters.read()] == [b"no number"]

def test_reads_the_dead_letter(client):
    fail_for_good(client)
    read_letters(client)

def test_consumes_the_dead_letter_topic(client):
    fail_for_good(client)
    with client.subscribe("%DLQ%billing", group="audit", start=Start.FIRST) as letters, next(letters) as letter:
        assert letter.body == b"no number"

def test_receives_the_retry(client):
    with client.subscribe("orders", group="billing", start=Start.FIRST) as orders:
        with next(orders):
            raise ValueError
        assert next(orders).attempt == 2

def test_a_check_is_repeated(client):
    errors = [ConnectionError()]

    def check(message):
        if errors:
            raise errors.pop()
        return Outcome.COMMIT

    with client.producer("shop", check=check) as producer:
        with producer.transaction(Message(topic="paid", body=b"1")) as transaction:
            transaction.unknown()
        with client.subscribe("paid", group="audit", start=Start.FIRST) as paid, next(paid) as message:
            assert message.body == b"1"

def test_unnoticed(client):
    fail_for_good(client)

def test_assertion(client):
    fail_for_good(client, AssertionError)
    read_letters(client)
"""


def test_an_exception_fails_only_the_tests_that_do_not_look_at_its_effect(tmp_path: Path) -> None:
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS)
    command = [sys.executable, "-m", "pytest", "--tb=line"]
    report = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    failed = [line.split()[1].partition("::")[2] for line in report.splitlines() if line.startswith("FAILED")]
    assert failed == ["test_unnoticed", "test_assertion"], report
    assert "2 failed, 4 passed in" in report
