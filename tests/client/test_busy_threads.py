"""A client needs none of the threads that an application's jobs can use up."""

from __future__ import annotations

import asyncio  # noqa: TID251
import sqlite3
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path

import anyio
import pytest

import trimq
from trimq import outbox
from trimq.standalone import BrokerThread


@asynccontextmanager
async def all_threads_busy(backend: str) -> AsyncIterator[None]:
    released = threading.Event()
    if backend == "asyncio":
        asyncio.get_running_loop().set_default_executor(executor := ThreadPoolExecutor(1))
        executor.submit(released.wait)
    limiter = anyio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    await limiter.acquire_on_behalf_of("a job")
    try:
        yield
    finally:
        released.set()


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_names_the_offsets_file_and_the_outbox_need_no_shared_thread(
    mq: BrokerThread, tmp_path: Path, backend: str
) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db, db:
        outbox.create(db)
        outbox.put(db, trimq.Message(topic="orders", body=b"tea"))
    options = {"group": "g", "mode": "broadcast", "start": trimq.Start.FIRST, "offsets_file": tmp_path / "offsets"}

    async def main() -> None:
        with anyio.fail_after(60):
            async with all_threads_busy(backend), trimq.connect(mq.namesrv.replace("127.0.0.1", "localhost")) as client:
                async with outbox.open_relay(client, tmp_path / "shop.db") as relay:
                    await relay.drain()
                async with client.subscribe("orders", **options) as orders, await anext(orders) as order:
                    assert order.text == "tea"

    anyio.run(main, backend=backend)
    assert '"orders"' in (tmp_path / "offsets").read_text()
