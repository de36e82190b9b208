"""A store of feature level 8 with the failure of a lent message opens in every later release.

    python -m tests.compat.test_stored_loans COMMIT

writes a new data set.
"""

import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from broker.metadata.holds import HOLDS
from tests.compat.stored import load_disks, save_disks
from tests.position.consumers import drain, running
from tests.spec.deployment import Deployment, Setup
from trimq import Retry, Start
from trimq.client.retries import Retries
from trimq.errors import Denied
from trimq.sim import run_simulation

HERE = Path(__file__).parent
SETTINGS = Setup().settings(groups=1)


@pytest.mark.parametrize("archive", sorted(HERE.glob("loans-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_a_message_that_failed_after_its_queue_was_released_has_used_an_attempt(archive):
    async def scenario(sim):
        await load_disks(sim.nodes[0], archive)
        await trio.sleep(5)
        async with Deployment(sim, Setup()).connect() as mq:
            assert sorted((each.text, each.attempt) for each in await drain(mq, "push", 120)) == [
                ("fails", 2),
                ("slow", 1),
            ]

    run_simulation(scenario, seed=2, settings=SETTINGS)


async def handle(message):
    await trio.sleep(300 if message.text == "slow" else 8)
    raise Retry


async def fill(sim):
    await trio.sleep(5)
    async with Deployment(sim, Setup()).connect() as mq:
        await mq.admin.create_topic("t", queues=1)
        async with running(mq, "push", handle, start=Start.FIRST) as lender:
            await mq.send("t", "slow")
            await mq.send("t", "fails")
            await trio.sleep(5)
            lender.stop()
            with patch.object(Retries, "send_back", side_effect=Denied("refused")):  # so the loan keeps the failure
                await trio.sleep(5)
            rows = sim.replica(sim.nodes[0], "broker-a").state.tables.rows
            assert any(loan.attempts for key in rows.keys(HOLDS) for loan in rows.get(HOLDS, key).loans)
            save_disks(sim.nodes[0], HERE / f"loans-{sys.argv[1]}.tar.xz")


if __name__ == "__main__":
    run_simulation(fill, seed=1, settings=SETTINGS)
