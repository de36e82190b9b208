"""What callers and operators learn when a handler of an `App` fails, in simulated clusters."""

from datetime import timedelta
from logging import Formatter

import pydantic
import pytest
import trio

from tests.client.helpers.clusters import in_cluster, stored
from trimq import DeadLetter, Received, Retry, RetryPolicy, Suspend
from trimq.app import App
from trimq.errors import RequestFailed


async def reasons(mq, group="g"):
    async with mq.admin.dead_letters(group) as letters:
        return [letter.reason async for letter in letters.read()]


@pytest.mark.parametrize("pop", [False, True])
def test_a_retry_comes_after_exactly_its_delay(pop):
    @in_cluster()
    async def scenario(cluster, mq):
        app, times = App(cluster.connect), []

        @app.on("t", group="g", pop=pop)
        async def handle(message: Received) -> None:
            times.append(trio.current_time())
            if message.attempt == 1:
                raise Retry(after=timedelta(seconds=1.5))

        async with app.open():
            await mq.send("t", "x")
            await trio.sleep(10)
        assert times[1] - times[0] == pytest.approx(1.5, abs=0.2)

    scenario()


@in_cluster()
async def test_a_request_is_retried_only_while_its_sender_waits(cluster, mq):
    app, attempts = App(cluster.connect), []

    @app.on("t", group="g", retry=RetryPolicy(delays=[1, 60]))
    async def quote(message: Received) -> None:
        attempts.append(message.attempt)
        raise KeyError("lamp")

    async with app.open():
        started = trio.current_time()
        with trio.fail_after(20), pytest.raises(RequestFailed, match="KeyError: 'lamp'"):
            await mq.request("t", "lamp")
        assert trio.current_time() - started < 3
        await trio.sleep(90)
    assert attempts == [1, 2]
    assert len(await reasons(mq)) == 1


class Order(pydantic.BaseModel):
    card: str
    count: int


@in_cluster()
async def test_one_validation_error_is_one_reason_without_the_data(cluster, mq):
    app = App(cluster.connect)

    @app.on("t", group="g")
    async def bill(order: Order) -> None: ...

    async with app.open():
        for card in ("4111", "4222"):
            await mq.send("t", {"card": card})
        await trio.sleep(2)
    first, second = await reasons(mq)
    assert first == second
    assert first.endswith("count: Field required")


@in_cluster()
async def test_a_send_that_is_not_awaited_fails_its_handler(cluster, mq):
    app = App(cluster.connect)
    await mq.admin.create_topic("out")

    @app.task
    async def notify() -> None: ...

    @app.on("t", group="g", retry=RetryPolicy(max_attempts=1))
    async def forward(how: str) -> None:
        if how == "task":
            notify.send()
        elif how == "send":
            app.mq.send("out", how)
        elif how == "returned":
            return {"receipt": app.mq.send("out", how)}
        else:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(app.mq.send, "out", how)
        return None

    async with app.open():
        for how in ("task", "send", "returned", "in a nursery"):
            await mq.send("t", how)
        await trio.sleep(2)
    assert ["did not await a send" in reason for reason in await reasons(mq)] == [True] * 3
    assert await stored(mq, "out") == ["in a nursery"]


def test_a_wrong_option_is_named():
    with pytest.raises(TypeError, match=r"@app\.on has no option 'orderd'"):
        App().on("t", group="g", orderd=True)
    with pytest.raises(TypeError, match="'invisible' only with pop=True"):
        App().on("t", group="g", invisible=5)


@pytest.mark.parametrize("where", ["subscribe", "pop", "handler", "middleware"])
def test_a_returned_outcome_counts_as_raised(where):
    outcomes = [Suspend, Retry(after=timedelta(seconds=1)), DeadLetter("refused")]

    async def handle(message: Received) -> object:
        return outcomes.pop(0)

    async def intercept(message, call_next):
        return outcomes.pop(0)

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app = App(cluster.connect)
        app.on("t", group="g")(handle)
        if where == "middleware":
            app.middleware(intercept)
        if where in ("handler", "middleware"):
            async with app.open():
                await mq.send("t", "x")
                await trio.sleep(20)
        else:
            async with getattr(mq, where)("t", group="g") as consumer:
                await mq.send("t", "x")
                with trio.move_on_after(20):
                    await consumer.run(handle)
        assert await reasons(mq) == ["refused"]

    scenario()


@in_cluster(groups=1)
async def test_a_dead_letter_without_its_topic_is_not_redriven_to_pop_consumers(cluster, mq):
    async with mq.pop("t", group="g") as jobs:
        await mq.send("t", "x", properties={"p": "x" * 32711})
        async with await anext(jobs):
            raise DeadLetter("refused")
        assert not (await cluster.command("dlq", "redrive", "g", "--all")).ok
    async with mq.subscribe("t", group="g") as jobs:
        assert (await cluster.command("dlq", "redrive", "g", "--all")).ok
        assert (await anext(jobs)).text == "x"


@in_cluster()
async def test_a_logical_queues_retry_without_room_for_its_topic_can_be_rejected(cluster, mq):
    assert (await cluster.command("admin", "topic", "spread", "-t", "p", "-q", 2, "--yes")).ok
    async with mq.pop("p", group="g") as jobs:
        await mq.send("p", "x", order_key="k", properties={"p": "x" * 32690})
        await (await anext(jobs)).retry()
        await (await anext(jobs)).dead_letter("refused")
    assert await stored(mq, "%DLQ%g") == ["x"]


@pytest.mark.parametrize("kind", ["task", "def task", "timeout", "push", "ordered", "pop", "DeadLetter"])
def test_only_the_final_failure_is_an_error_and_has_its_traceback(kind, caplog):
    """Error trackers such as Sentry report the records from ERROR up."""
    twice = RetryPolicy(max_attempts=2, delays=[1])

    def fail() -> None:
        raise KeyError("lamp")

    async def handle(message: Received) -> None:
        try:
            fail()
        except KeyError as error:
            if kind == "DeadLetter" and message.attempt == 2:
                raise DeadLetter("no lamps") from error
            raise

    async def job() -> None:
        if kind == "timeout":
            await trio.sleep_forever()
        fail()

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app, task = App(cluster.connect), None
        if kind.endswith("task") or kind == "timeout":
            task = app.task(retry=twice, timeout=3)(fail if kind == "def task" else job)
        else:
            app.on("t", group="g", retry=twice, pop=kind == "pop", ordered=kind == "ordered")(handle)
        async with app.open():
            await (mq.send("t", "x") if task is None else task.send())
            await trio.sleep(30)

    scenario()
    (record,) = [each for each in caplog.records if each.levelname == "ERROR"]
    assert ("sleep_forever" if kind == "timeout" else 'raise KeyError("lamp")') in Formatter().format(record)
