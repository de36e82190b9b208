"""Hooks run in the thread or task of the call that they wrap."""

import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

import anyio
import pytest

from trimq import RetryPolicy, Start
from trimq.app import App
from trimq.errors import BadRequest

current: ContextVar[str] = ContextVar("current")


def place() -> tuple[int, str]:
    return threading.get_ident(), current.get("")


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("kind", ["task", "task with a timeout", "on"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async def", "def"])
def test_hooks_wrap_each_attempt_where_it_runs(namesrv, fresh, backend, kind, is_async):
    app, topic, seen, done = App(namesrv), fresh("jobs"), [], threading.Event()

    @app.hook
    @contextmanager
    def outer(message):
        token = current.set(f"attempt {message.attempt}")
        seen.append(("before", place()))
        try:
            yield
            done.set()
        except RuntimeError as error:
            seen.append((str(error), place()))
        finally:
            current.reset(token)

    app.hook(lambda message: suppress(RuntimeError))

    def plain(number: int) -> None:
        seen.append(("call", place()))
        if current.get() == "attempt 1":
            raise RuntimeError("declined")

    async def coroutine(number: int) -> None:
        plain(number)

    options = {"retry": RetryPolicy(max_attempts=2, delays=[0])} | ({"timeout": 30} if "timeout" in kind else {})
    if kind == "on":
        app.on(topic, group=topic, start=Start.FIRST, pop=True, **options)(coroutine if is_async else plain)
    else:
        app.task(topic=topic, **options)(coroutine if is_async else plain)

    async def main():
        async with app.open():
            await app.mq.send(topic, "7" if kind == "on" else {"number": 7})
            assert await anyio.to_thread.run_sync(done.wait, 30)

    anyio.run(main, backend=backend)
    (first, _), (second, _) = seen[0][1], seen[-1][1]
    assert seen == [
        *((step, (first, "attempt 1")) for step in ("before", "call", "declined")),
        *((step, (second, "attempt 2")) for step in ("before", "call")),
    ]
    assert (first == second == threading.get_ident()) == is_async


def test_what_cannot_be_a_hook_is_refused():
    def generator(message):
        yield

    async def asynchronous(message):
        yield

    for wrong in generator, asynchronous, asynccontextmanager(asynchronous):
        with pytest.raises(BadRequest, match="hook"):
            App().hook(wrong)
