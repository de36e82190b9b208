"""A replica that finds no master backs off its name server queries."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.cluster.joining import Joining
from broker.config import Strategy
from tests.broker.machines import in_sync, open_master_slave, until

pytestmark = pytest.mark.trio


async def test_a_slave_without_a_master_backs_off_and_still_joins_quickly(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[float] = []
    check = Joining._poll

    async def counted(self: Joining) -> None:
        requested.append(trio.current_time())
        await check(self)

    monkeypatch.setattr(Joining, "_poll", counted)
    async with open_master_slave(Strategy.SYNC, slaves=1) as cluster:
        master, _slave = cluster.nodes
        await master.kill()
        await trio.sleep(63)
        del requested[:]
        await trio.sleep(60)
        assert 25 <= len(requested) <= 35, "every two seconds by now"
        await master.start()
        back = trio.current_time()
        await until(lambda: len(in_sync(cluster)) == 2)
        assert trio.current_time() - back < 3
