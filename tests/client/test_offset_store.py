"""Which consumer offset commits are resent, and which are skipped."""

from __future__ import annotations

from typing import cast

import anyio
import pytest

from trimq.client.model import Queue
from trimq.client.offset_store import OffsetStore
from trimq.client.requests import BrokerApi

QUEUE = Queue("T", "broker-a", 0)


class SlowApi:
    """Accepts every update after a short delay."""

    def __init__(self) -> None:
        self.requested: list[int] = []
        self.response = anyio.Event()

    async def commit(self, group: str, queue: Queue, offset: int, *, uid: int | None) -> None:
        self.requested.append(offset)
        await self.response.wait()


async def _overtaken() -> None:
    """A commit in flight during a reset is acknowledged but ignored, so the same offset must be sent again."""
    api, consumed = SlowApi(), {QUEUE: 10}
    store = OffsetStore(cast(BrokerApi, api), "g")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(store.flush, consumed)
        await anyio.wait_all_tasks_blocked()
        store.assume(QUEUE, 0)  # the brokers reset the group and ignore the commit in flight
        api.response.set()
    await store.flush(consumed)  # everything was consumed again
    assert api.requested == [10, 10]
    await store.flush(consumed)
    assert api.requested == [10, 10], "what is committed is not sent twice"
    store.forget(QUEUE)  # a pull returned "moved", so the committed offset is unknown
    await store.flush(consumed)
    assert api.requested == [10, 10, 10]


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_reset_that_overtakes_a_commit_does_not_leave_the_group_at_the_reset(backend: str) -> None:
    anyio.run(_overtaken, backend=backend)
