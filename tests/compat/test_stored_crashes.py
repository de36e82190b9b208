"""A store of feature level 8 with the crashes of leases opens in every later release.

    python -m tests.compat.test_stored_crashes COMMIT

writes a new data set. One topic's lease is in its snapshot, and the other's in the log after it.
"""

import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

import trimq
from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import Deployment, Setup
from trimq import Start
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)
TOPICS = ("in-snapshot", "in-log")


async def crash_with_a_message(sim, topic: str) -> int:
    """Return the message's attempt, once its lease has timed out."""

    @asynccontextmanager
    async def consumer():
        async with trimq.connect() as mq, mq.pop(topic, group="g", start=Start.FIRST, invisible=10) as jobs:
            yield await anext(jobs)

    process = await sim.spawn(consumer)
    await process.kill()
    await trio.sleep(12)
    return process.value.attempt


@pytest.mark.parametrize("archive", sorted(HERE.glob("crashes-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_the_next_crash_makes_a_suspect(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        for topic in TOPICS:
            assert [await crash_with_a_message(sim, topic) for _ in range(3)] == [1, 1, 2]

    run_simulation(scenario, seed=2, settings=SETTINGS)


async def fill(sim):
    await trio.sleep(5)
    async with Deployment(sim, Setup()).connect() as mq:
        for topic in TOPICS:
            await mq.admin.create_topic(topic, queues=1)
            await sim.nodes[0].replicas()[0].store.snapshot()
            await mq.send(topic, "poison")
            await crash_with_a_message(sim, topic)
    save_disks(sim.nodes[0], HERE / f"crashes-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETTINGS)
