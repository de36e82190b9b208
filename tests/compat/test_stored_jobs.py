"""A store of feature level 8 with jobs' failures, cancellations and skips opens in every later release.

    python -m tests.compat.test_stored_jobs COMMIT

writes a new data set. One task's history is in its snapshot, and the other's in the log after it.
"""

import sys
from datetime import timedelta
from pathlib import Path

import pytest
import trio

from tests.compat.stored import load_disks, save_disks
from tests.spec.deployment import Deployment, Setup
from trimq import DeadLetter, RetryPolicy
from trimq.app import App
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)
TOPICS = ("in-snapshot", "in-log")
STORED = {
    "purged": ("gone", "purged", None),
    "cancelled": ("gone", "cancelled", None),
    "done": ("done", "", None),
    "retrying": ("retrying", "", "KeyError: 'retrying'"),
    "dead": ("dead", "", "declined"),
}


@pytest.mark.parametrize("archive", sorted(HERE.glob("jobs-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_each_job_keeps_its_state(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        async with Deployment(sim, Setup()).connect() as mq:
            for topic in TOPICS:
                for key, stored in STORED.items():
                    (job,) = await mq.admin.find_jobs(topic, key)
                    assert (job.state, job.reason, job.error and str(job.error)) == stored
                    assert job.error is None or "in bill" in job.error.traceback

    run_simulation(scenario, seed=2, settings=SETTINGS)


async def bill(what: str) -> None:
    if what == "dead":
        raise DeadLetter("declined") from KeyError(what)
    if what != "done":
        raise KeyError(what)


async def fill(sim):
    await trio.sleep(5)
    async with Deployment(sim, Setup()).connect() as mq:
        for topic in TOPICS:
            await sim.nodes[0].replicas()[0].store.snapshot()
            app = App()
            task = app.task(topic=topic, retry=RetryPolicy(max_attempts=3, delays=[timedelta(hours=6)]))(bill)
            async with app.sending():
                for key in STORED:
                    job = await task.options(idempotency_key=key).send(key)
                    if key == "purged":
                        await mq.admin.purge_topic(topic)
                    assert key != "cancelled" or await job.cancel()
            async with app.open():
                await trio.sleep(5)
    save_disks(sim.nodes[0], HERE / f"jobs-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETTINGS)
