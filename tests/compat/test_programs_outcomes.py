"""Programs of 0.3 that settle a message, or await a send, later than most do. No guard may destroy their work."""

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, stored
from tests.client.helpers.jobs import ONE, fill, letters, opening
from trimq import DeadLetter, Received, RetryPolicy, Start
from trimq.app import App
from trimq.errors import NoReply
from trimq.sim import simulate


async def delivered_within(seconds, consumer):
    found = []
    with trio.move_on_after(seconds):
        async for message in consumer:
            async with message:
                found.append((message.text, message.attempt))
    return found


@pytest.mark.parametrize("how", ["call", "twice", "raise", "after closing"])
@pytest.mark.parametrize("mode", ["push", "ordered", "pop", "ordered pop", "keyed pop", "lite"])
@simulate(seeds=1, settings=ONE)
async def test_an_acknowledged_message_can_become_a_dead_letter(sim, mode, how):
    async with sim.client() as mq:
        await fill(mq, 1, **({"lite": True} if mode == "lite" else {}))
        async with opening(mq, mode) as payouts:
            async with await anext(payouts) as payout:
                assert await payout.ack()
                if how == "raise":
                    raise DeadLetter("refused")
                for _ in range({"call": 1, "twice": 2}.get(how, 0)):
                    await payout.dead_letter("refused")
            assert await delivered_within(70, payouts) == []
        if how == "after closing":
            await payout.dead_letter("refused")
        assert await letters(mq) == [(b"0", 1)]


@pytest.mark.parametrize("options", [{}, {"pop": True}, {"ordered": True}], ids=str)
def test_a_request_is_retried_by_the_policy_that_applies(options):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app = App(cluster.connect)

        @app.on("t", group="g", **options)
        async def quote(request: Received) -> None:
            if request.attempt == 1:
                raise ConnectionError
            await request.reply("12.50")

        if "ordered" not in options:  # whose default is 1 s
            await mq.admin.set_retry_policy("g", RetryPolicy(max_attempts=5, delays=[1]))
        async with app.open():
            assert (await mq.request("t", "lamp")).body == b"12.50"
        assert await letters(mq) == []

    scenario()


@in_cluster(groups=1)
async def test_a_request_whose_sender_has_gone_is_retried_like_any_message(cluster, mq):
    app, attempts = App(cluster.connect), []

    @app.on("t", group="g", start=Start.FIRST)
    async def order(request: Received) -> None:
        attempts.append(request.attempt)
        if request.attempt == 1:
            raise ConnectionError

    with pytest.raises(NoReply):
        await mq.request("t", "lamp")
    async with app.open():
        await trio.sleep(15)
    assert (attempts, await letters(mq)) == ([1, 2], [])


@pytest.mark.parametrize("what", ["send", "task"])
def test_a_background_task_may_await_a_send_after_its_handler(what):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        app, ran = App(cluster.connect), []
        await mq.admin.create_topic("mails", queues=1)

        async def later(call):
            await trio.sleep(1)
            await call

        @app.task
        async def mail(text: str) -> None:
            ran.append(text)

        @app.on("t", group="g", retry=RetryPolicy(max_attempts=1))
        async def notify(order: str) -> None:
            background.start_soon(later, app.mq.send("mails", order) if what == "send" else mail.send(order))

        async with app.open(), trio.open_nursery() as background:
            await mq.send("t", "lamp")
            await trio.sleep(5)
        assert (ran + await stored(mq, "mails"), await letters(mq)) == (["lamp"], [])

    scenario()


@pytest.mark.parametrize("after_s", [0, 9.8])
@pytest.mark.parametrize("first", [0, 1])
@simulate(seeds=1, settings=ONE)
async def test_a_batch_can_be_finished_after_its_consumer_has_closed(sim, first, after_s):
    async with sim.client() as mq, sim.client() as other, trio.open_nursery() as nursery:
        await fill(mq, 3)
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=10) as jobs:
            batch = await jobs.receive(max=3)
            async with batch.pop(first):
                pass

        async def finish():
            await trio.sleep(after_s)
            assert [await job.ack() for job in batch] == [True, True]

        nursery.start_soon(finish)
        async with other.pop("jobs", group="g") as jobs:
            assert await delivered_within(20, jobs) == []


@pytest.mark.parametrize(("client_closes", "within_s"), [(False, 12), (True, 1)])
@simulate(seeds=1, settings=ONE)
async def test_the_rest_of_a_batch_that_is_never_finished_uses_no_attempt(sim, client_closes, within_s):
    async def check():
        async with sim.client() as other, other.pop("jobs", group="g") as jobs:
            assert sorted(await delivered_within(within_s, jobs)) == [("0", 1), ("2", 1)]

    async with sim.client() as mq:
        await fill(mq, 3)
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=10) as jobs, (await jobs.receive())[1]:
            pass
        if not client_closes:
            await check()
    if client_closes:
        await check()


@simulate(seeds=1, settings=ONE)
async def test_an_acknowledgement_that_came_too_late_allows_no_dead_letter(sim):
    async with sim.client() as mq:
        await fill(mq, 1)
        async with mq.pop("jobs", group="g", start=Start.FIRST, invisible=2) as jobs:
            late = await anext(jobs)
            await trio.sleep(20)
            current = await anext(jobs)
            assert not await late.ack()
            await late.dead_letter()
            assert await current.ack()
        assert await letters(mq) == []
