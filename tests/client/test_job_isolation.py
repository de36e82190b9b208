"""What one job does must not reach the next, and its arguments must arrive as they were sent."""

import asyncio  # noqa: TID251
import threading
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta, tzinfo
from functools import wraps
from typing import Annotated, Any

import anyio
import msgspec
import pydantic
import pytest

from trimq import DeadLetter, Received, RetryPolicy, Start, blocking, connect
from trimq.app import App, JobFailed, injected
from trimq.client.bodies import encode_value
from trimq.errors import BadRequest
from trimq.tasks.arguments import Codec

ONCE = {"concurrency": 1, "retry": RetryPolicy(max_attempts=1)}
both_loops = pytest.mark.parametrize("backend", ["asyncio", "trio"])


def outcomes(app, task, *arguments, backend="asyncio"):
    """Run one job after the other, and return their results or errors."""

    async def main():
        found = []
        async with app.open():
            for argument in arguments:
                with anyio.fail_after(30):
                    try:
                        found.append(await (await task.send(argument)).result())
                    except JobFailed as error:
                        found.append(error.message.partition("failed: ")[2])
        return found

    return anyio.run(main, backend=backend)


async def misbehave(how):
    async def fail():
        raise ValueError

    if how == "group":
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
    elif how == "future":
        (future := asyncio.get_running_loop().create_future()).cancel()
        await future
    elif how == "itself":
        asyncio.current_task().cancel()
    return how


def test_a_stray_cancellation_ends_only_its_job(mq):
    app = App(mq.namesrv)

    @app.task(**ONCE)
    async def stray(how: str) -> str:
        return await misbehave(how)

    cancelled = "RuntimeError: the task raised CancelledError, but was not cancelled"
    assert outcomes(app, stray, "group", "future", "itself", "") == ["group", cancelled, "itself", ""]


@pytest.mark.trimq(raises=RuntimeError)
def test_it_ends_no_consumer_either(mq):
    async def main():
        async def handle(message):
            if await misbehave(message.text) == "last":
                consumer.stop()
                handled.append(message.text)

        handled = []
        async with connect(mq.namesrv) as client:
            await client.admin.create_topic("t", queues=1)
            for how in "group", "future", "last":
                await client.send("t", how)
            async with client.pop("t", group="g", start=Start.FIRST) as consumer:
                with anyio.fail_after(30):
                    await consumer.run(handle, concurrency=1)
        return handled

    assert anyio.run(main) == ["last"]


@both_loops
def test_context_variables_end_with_their_job(mq, backend):
    app, user = App(mq.namesrv), ContextVar("user", default="nobody")

    @app.task(**ONCE)
    async def log_in(name: str) -> str:
        before = user.get()
        user.set(name)
        return before

    assert outcomes(app, log_in, "a", "b", backend=backend) == ["nobody", "nobody"]


@both_loops
def test_so_do_those_of_middleware_around_a_plain_task(mq, backend):
    app, user = App(mq.namesrv), ContextVar("user", default="nobody")

    @app.middleware
    async def log_in(message, call_next):
        if "first" in message.text:
            user.set("somebody")
        return await call_next(message)

    @app.task(**ONCE)
    def whoami(_: str) -> str:
        return user.get()

    assert outcomes(app, whoami, "first", "second", backend=backend) == ["somebody", "nobody"]


@both_loops
def test_an_async_task_under_a_plain_decorator_is_cancelled_too(mq, backend):
    app, ended = App(mq.namesrv), []

    async def sleep(seconds: float) -> int:
        try:
            await anyio.sleep(seconds)
        except anyio.get_cancelled_exc_class():
            ended.append("cancelled")
            raise
        return 1

    task = app.task(timeout=1, **ONCE)(wraps(sleep)(lambda seconds: sleep(seconds)))
    assert outcomes(app, task, 1.5, backend=backend) == ["TimeoutError: in its handler for more than 1 s"]
    assert ended == ["cancelled"]


def plain_decorator(function):
    return wraps(function)(lambda *arguments: function(*arguments))


@both_loops
@pytest.mark.parametrize("decorator", [lambda function: function, plain_decorator], ids=["bare", "decorated"])
def test_a_job_is_cancelled_at_its_timeout_and_under_asyncio_can_await_its_cleanup(mq, backend, decorator):
    app, cleaned = App(mq.namesrv), []

    @app.task(timeout=0.2, **ONCE)
    @decorator
    async def slow(seconds: float) -> int:
        try:
            await anyio.sleep(seconds)
        finally:
            await anyio.sleep(0.01)
            cleaned.append(seconds)
        return 1

    assert outcomes(app, slow, 60, 0, backend=backend) == ["TimeoutError: in its handler for more than 0.2 s", 1]
    assert cleaned == ([60, 0] if backend == "asyncio" else [0])


@both_loops
def test_a_late_thread_counts_also_behind_middleware(mq, backend):
    app = App(mq.namesrv)

    @app.middleware
    async def flush(message, call_next):
        result = await call_next(message)
        await anyio.sleep(0.01)
        return result

    @app.task(timeout=1, **ONCE)
    def late(seconds: float) -> bool:
        return not threading.Event().wait(seconds)

    assert outcomes(app, late, 1.1, backend=backend) == [True]


@both_loops
def test_a_cancellation_in_a_threads_own_loop_fails_only_its_job(mq, backend):
    app = App(mq.namesrv)

    @app.task(**ONCE)
    def nested(how: str) -> str:
        return asyncio.run(misbehave(how))

    failure, success = outcomes(app, nested, "future", "", backend=backend)
    assert ("CancelledError" in failure, success) == (True, "")


@both_loops
def test_a_thread_that_has_timed_out_leaves_its_place_to_the_next_job(mq, backend):
    app, released = App(mq.namesrv), threading.Event()

    @app.task(timeout=0.2, **ONCE)
    def hang(seconds: float) -> bool:
        return released.wait(seconds)

    try:
        assert outcomes(app, hang, 60, 0, backend=backend) == [
            "TimeoutError: in its handler for more than 0.2 s",
            False,
        ]
    finally:
        released.set()


@both_loops
def test_the_only_error_of_a_task_group_is_the_jobs(mq, backend):
    app = App(mq.namesrv)

    async def refuse():
        raise DeadLetter("no stock")

    @app.task
    async def order(_: int) -> int:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(refuse)
        return 0

    assert outcomes(app, order, 1, backend=backend) == ["no stock"]


@pydantic.dataclasses.dataclass
class Line:
    count: pydantic.PositiveInt


@pydantic.dataclasses.dataclass
class Scan:
    image: bytes


class Card(pydantic.BaseModel):
    cents: int = pydantic.Field(0, serialization_alias="amountCents")
    note: str | None = pydantic.Field(None, exclude=True)
    codes: list[str] = pydantic.Field([], exclude=True)


class Twin(pydantic.BaseModel):
    cents: int = 0


class Point(msgspec.Struct):
    x: int


@pytest.mark.parametrize(
    ("kind", "valid", "invalid"),
    [
        (pydantic.PositiveInt, 5, -5),
        (list[Annotated[int, pydantic.Field(gt=0)]] | None, [5], [-5]),
        (Line, Line(1), {"count": -1}),
        (list[Line], [Line(1)], [{"count": -1}]),
        (Card | Twin, Card(), Twin()),
        (Card, Card(), Card(codes=["HALF"])),
        (dict, {"a": "abc"}, {1: b"abc"}),
        (set, {"abc"}, {b"abc"}),
        (Annotated[bytes, pydantic.Field(max_length=5)], b"hello", b"goodbye"),
        (Annotated[list[Card], pydantic.Field(min_length=1)], [Card(cents=5)], []),
        (Annotated[list[Point], pydantic.Field(min_length=1)], [Point(1)], []),
        (Scan, Scan(b""), Scan(b"hello")),
        (Card, Card(cents=5), Card(cents=5, note="not sent")),
        (list[bytes], [b"abc"], ["abcd"]),
        (tuple[bytes, Any], (b"abc", "abc"), (b"abc", b"abc")),
        (str, "abc", b"abc"),
        (Any, {"file": "abc"}, {"file": b"abc"}),
        (bytes, b"abc", "abcd"),
        (int, 1, object()),
    ],
)
def test_an_argument_that_would_change_or_breaks_a_constraint_is_refused(kind, valid, invalid):
    async def take(value):
        pass

    take.__annotations__ = {"value": kind}
    task = App().task(take)
    assert Codec(kind).decode(encode_value(valid)) == valid
    task.message(valid)
    with pytest.raises(BadRequest, match="cannot send task take"):
        task.message(invalid)


def test_a_time_in_the_hour_of_a_clock_change_is_unchanged():
    class Ambiguous(tzinfo):
        def utcoffset(self, when):
            return timedelta(hours=2 - when.fold)

        def dst(self, when):
            return None

    when = datetime(2026, 10, 25, 2, 30, tzinfo=Ambiguous())
    assert (arrived := Codec(datetime).decode(encode_value(when))) != when
    assert arrived.timestamp() == when.timestamp()
    assert Codec(datetime).encode(when) == (encode_value(when), "")


def test_constraints_that_nothing_would_check_are_refused():
    with pytest.raises(BadRequest, match=r"msgspec\.Meta"):
        Codec(Annotated[list[Line], msgspec.Meta(max_length=1)])


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async def", "def"])
def test_a_job_that_raises_keyboard_interrupt_fails_only_its_attempt(namesrv, fresh, backend, is_async):
    app, attempts, stop = App(namesrv), [], threading.Event()

    def plain(message: Received = injected) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            raise KeyboardInterrupt
        stop.set()

    async def coroutine(message: Received = injected) -> None:
        plain(message)

    task = app.task(topic=fresh("jobs"), retry=RetryPolicy(delays=[0]))(coroutine if is_async else plain)
    task.blocking.send()
    app._run(backend, stop, lambda: None)
    assert attempts == [1, 2]


@both_loops
def test_the_traceback_of_a_timeout_shows_where_the_job_was(mq, backend):
    app = App(mq.namesrv)

    @app.task(timeout=0.2, **ONCE)
    async def hang(seconds: float) -> int:
        await anyio.sleep(seconds)
        return 1

    outcomes(app, hang, 60, backend=backend)
    with blocking.connect(mq.namesrv) as client:
        (job,) = client.admin.jobs("hang", "dead").jobs
    assert job.error.traceback.splitlines()[1].endswith("in hang")
