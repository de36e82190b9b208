"""Messages that were pending when their logical queue moved reach its new owner in every later version.

    python -m tests.compat.test_stored_transit COMMIT

writes a new set of three stores. Message 1 is in transit at the old owner, and message 2 is not yet due there.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from broker.logical.transit import TransitForwarder
from tests.broker.helpers.logical_queues import B, Site, run
from tests.compat.stored import load_disks, save_disks

HERE = Path(__file__).parent


@pytest.mark.parametrize("archive", sorted(HERE.glob("transit-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_stored_messages_in_transit_arrive_once(archive: Path) -> None:
    async def read_back(site: Site) -> None:
        await load_disks(site.sim.nodes[0], archive)
        await trio.sleep(10)
        assert await site.read() == [(0, 0), (1, 1)]
        await trio.sleep(30)
        assert await site.read() == [(0, 0), (1, 1), (2, 2)]

    run(read_back)


async def fill(site: Site) -> None:
    await site.send([0])
    await site.mq.send("T", "1", delay=timedelta(seconds=2))
    await site.mq.send("T", "2", delay=timedelta(seconds=30))
    await site.place(B)
    await trio.sleep(5)
    assert await site.read() == [(0, 0)]
    save_disks(site.sim.nodes[0], HERE / f"transit-{sys.argv[1]}.tar.xz")


async def idle(_: TransitForwarder) -> None:
    await trio.sleep_forever()


if __name__ == "__main__":
    with patch.object(TransitForwarder, "run_term", idle):
        run(fill)
