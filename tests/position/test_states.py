"""A job's state, and the lists of jobs by state, are the same in every mode."""

from datetime import timedelta

import pytest
import trio

from tests.client.helpers.clusters import in_cluster
from tests.position.consumers import MODES, running
from trimq import DeadLetter, Retry, Start


async def handle(message):
    if message.text == "retrying":
        raise Retry(after=timedelta(minutes=10))
    if message.text == "dead":
        raise DeadLetter("rejected")
    if message.text == "running":
        await trio.sleep(200)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("unfinished", ["running", "retrying"])
def test_each_job_is_listed_in_its_state(unfinished, mode):
    @in_cluster(groups=1)
    async def scenario(_, mq):
        await mq.admin.create_topic("t", queues=1)
        async with running(mq, mode, handle, start=Start.FIRST):
            expected = {"done": "done", "dead": "dead", unfinished: unfinished}
            expected["behind"] = "done" if mode in ("push", "pop") else "waiting"
            states = {(await mq.send("t", text, order_key="k")).id: state for text, state in expected.items()}
            await trio.sleep(30)
            assert {each: (await mq.admin.job("t", each, group="g")).state for each in states} == states
            for state in "waiting", "running", "retrying", "done", "dead":
                listed = (await mq.admin.jobs("t", state, group="g")).jobs
                assert {job.id for job in listed} == {each for each in states if states[each] == state}, state

    scenario()


@pytest.mark.parametrize("mode", ["push", "pop"])
def test_a_stopped_member_that_stays_open_keeps_no_queue(mode):
    got = []

    async def take(message):
        got.append(message.text)

    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("t", queues=4)
        async with cluster.connect() as other, running(mq, mode, take) as first, running(other, "push", take):
            await trio.sleep(5)
            first.stop()
            await trio.sleep(5)
            for number in range(8):
                await mq.send("t", str(number))
            await trio.sleep(5)
            assert len(got) == 8

    scenario()
