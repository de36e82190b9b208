"""A store of feature level 7 with the leases of order per key opens in every later release.

    python -m tests.compat.test_stored_key_order COMMIT

writes a new data set. One topic's leases are in its snapshot, and the other's in the log after it.
"""

import sys
from datetime import timedelta
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import Deployment, Setup
from trimq import Start
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)


def opening(mq, topic):
    return mq.pop(topic, group="g", ordered="key", start=Start.FIRST)


@pytest.mark.parametrize("archive", sorted(HERE.glob("keys-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_a_failed_key_waits_with_its_parked_messages_and_the_others_continue(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        async with Deployment(sim, Setup()).connect() as mq:
            for topic in "in-snapshot", "in-log":
                await mq.send(topic, "a4", order_key="a")
                await mq.send(topic, "b5", order_key="b")
            async with opening(mq, ["in-snapshot", "in-log"]) as jobs:
                seen = {"in-snapshot": [], "in-log": []}
                with trio.move_on_after(150):
                    async for job in jobs:
                        seen[job.topic].append((job.text, job.attempt))
                        await job.ack()
        assert list(seen.values()) == [[("b5", 1), ("a0", 2), ("a2", 1), ("a4", 1)]] * 2

    run_simulation(scenario, seed=2, settings=SETTINGS)


async def fill(sim):
    await trio.sleep(5)
    async with Deployment(sim, Setup()).connect() as mq:
        for topic in "in-snapshot", "in-log":
            await sim.nodes[0].replicas()[0].store.snapshot()
            await mq.admin.create_topic(topic, queues=1)
            for number, key in enumerate("abab"):
                await mq.send(topic, f"{key}{number}", order_key=key)
            async with opening(mq, topic) as jobs:
                while messages := await jobs.receive(wait=1):
                    for job in messages:
                        await (job.retry(timedelta(seconds=90)) if job.text == "a0" else job.ack())
    save_disks(sim.nodes[0], HERE / f"keys-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETTINGS)
