"""The latency of one account's sends, alone and beside an account that ignores its quotas.

The other account runs in a process of its own. On each of its connections it sends, reads and creates consumer groups,
and repeats every request as soon as it has a response, refused or not.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, product
from statistics import median, quantiles
from subprocess import PIPE

import trio
from msgspec.structs import replace

import trimq
from bench.growth.cluster import command, create_topic, open_cluster, pop, send
from trimq.admin.accounts import rights_of
from trimq.remoting.client import RemotingClient, open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.signature import Credentials

__all__ = ["measure"]

QUIET, NOISY = Credentials("quiet", "secret-of-quiet"), Credentials("noisy", "secret-of-noisy")
CONNECTIONS = 4
IN_FLIGHT = 8
"""The number of requests of each kind that a connection has in flight."""
QUOTAS = {"groups": 20, "connections": CONNECTIONS, "send_rate": 256 << 10, "read_rate": 1 << 20}
SENDS_PER_S = 200
RATIO_MAX = 3


async def measure(rounds: int, seconds: float) -> tuple[str, bool]:
    """Return the report, and whether the ratio of the 99th percentiles is within its bound."""
    alone, beside = list[float](), list[float]()
    async with (
        open_cluster() as cluster,
        trimq.connect(cluster.processes.namesrv_address) as mq,
        open_remoting_client(TrioNetwork(), credentials=QUIET) as client,
    ):
        for login in (QUIET, NOISY):
            own = [f"{login.user}*"]
            await mq.admin.create_account(login.user, secret=login.secret, rights=rights_of(own, own, own))
            await cluster.request(create_topic(login.user))
        await mq.admin.set_quotas(NOISY.user, QUOTAS)
        await _p99_ms(client, cluster.address, 1)
        for _ in range(rounds):
            alone.append(await _p99_ms(client, cluster.address, seconds))
            async with trio.open_nursery() as nursery:
                words = [sys.executable, "-m", "bench.tenants", cluster.address]
                process = await nursery.start(partial(trio.run_process, words, stdout=PIPE))
                await process.stdout.receive_some()
                await trio.sleep(1)  # it uses up its credit
                beside.append(await _p99_ms(client, cluster.address, seconds))
                nursery.cancel_scope.cancel()
        refused = ", ".join(f"{use.quota} {use.refused:,}" for use in await mq.admin.quotas(NOISY.user) if use.refused)
    ratios = [loaded / idle for idle, loaded in zip(alone, beside, strict=True)]
    report = (
        f"p99 of a send: {median(alone):.1f} ms alone, {median(beside):.1f} ms beside the other account. Ratio "
        f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}). Its refused requests: {refused}."
    )
    return report, median(ratios) <= RATIO_MAX


async def _p99_ms(client: RemotingClient, address: str, seconds: float) -> float:
    latencies: list[float] = []

    async def timed() -> None:
        began = time.perf_counter()
        response = await client.invoke(address, send(QUIET.user))
        assert response.code == ResponseCode.SUCCESS, response.remark
        latencies.append(time.perf_counter() - began)

    async with trio.open_nursery() as nursery:
        began = trio.current_time()
        for number in range(round(seconds * SENDS_PER_S)):
            await trio.sleep_until(began + number / SENDS_PER_S)
            nursery.start_soon(timed)
    return 1000 * quantiles(latencies, n=100)[-1]


async def _flood(address: str) -> None:
    numbers = count()

    def write() -> Command:
        return replace(send(NOISY.user), body=bytes(1024))

    def read() -> Command:
        fields = dict.fromkeys(("queueId", "queueOffset", "commitOffset", "suspendTimeoutMillis", "subVersion"), 0)
        names = {"consumerGroup": "TRIMQ_PULL", "topic": NOISY.user, "subscription": "*"}
        return command(RequestCode.PULL_MESSAGE, maxMsgNums=32, sysFlag=4, **names, **fields)

    def join() -> Command:
        return pop(f"{NOISY.user}-{os.getpid()}-{next(numbers)}", NOISY.user)

    async def repeat(client: RemotingClient, request: Callable[[], Command]) -> None:
        while True:
            await client.invoke(address, request())

    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(open_remoting_client(TrioNetwork(), credentials=NOISY))
            for _ in range(CONNECTIONS)
        ]
        async with trio.open_nursery() as nursery:
            for client, request, _ in product(clients, (write, read, join), range(IN_FLIGHT)):
                nursery.start_soon(repeat, client, request)
            print("started", flush=True)


if __name__ == "__main__":
    trio.run(_flood, sys.argv[1])
