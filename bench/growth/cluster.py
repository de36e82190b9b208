"""One replica group on three probed nodes, and raw requests to its leader."""

from __future__ import annotations

import os
import sys
import tempfile
import time
import urllib.request
from base64 import b64encode
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import psutil
import trio

from bench.growth.probe import Reading
from bench.loads import ROOT
from bench.thin import Refused
from broker.admin.http_status import STATUS_PAGE_OFFSET
from trimq.message import properties
from trimq.remoting.client import RemotingClient, open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.signature import Credentials

__all__ = ["ADMIN", "WINDOW", "Cluster", "command", "create_topic", "open_cluster", "pop", "send"]

ADMIN = Credentials("bench", "secret-of-bench")
WINDOW = 16
"""The number of requests in flight while objects are built."""
_READY_WITHIN_S = 60


def command(code: int, body: object = None, **fields: object) -> Command:
    ext = {name: str(value) for name, value in fields.items()}
    return Command(code=code, ext=ext, body=b"" if body is None else msgspec.json.encode(body))


def create_topic(name: str, queues: int = 4, **fields: object) -> Command:
    fields |= {"topic": name, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6}
    return command(RequestCode.UPDATE_AND_CREATE_TOPIC, **fields)


def send(topic: str, queue: int = 0, **given: str) -> Command:
    fields = {"a": "bench", "b": topic, "c": "TBW102", "d": 4, "e": queue, "f": 0, "g": time.time_ns() // 10**6, "h": 0}
    return command(RequestCode.SEND_MESSAGE_V2, "x" * 98, i=properties.format(given), **fields)


def pop(group: str, topic: str, count: int = 1, poll_ms: int = 0) -> Command:
    fields = {"queueId": -1, "maxMsgNums": count, "invisibleTime": 3_600_000, "pollTime": poll_ms, "initMode": 0}
    return command(RequestCode.POP_MESSAGE, consumerGroup=group, topic=topic, **fields)


class _Probed(LocalCluster):
    def command(self, process: str) -> list[str]:
        line = super().command(process)
        if process == "namesrv":
            return line
        return [sys.executable, "-m", "bench.growth.probe", f"{process}.socket", *line[line.index("-c") :]]


class Cluster:
    def __init__(self, processes: LocalCluster, client: RemotingClient, tasks: trio.Nursery) -> None:
        self.processes = processes
        self.tasks = tasks
        """For clients that run until the cluster closes."""
        self.leader = ""
        self.is_steady = trio.Event()
        """Set except during a failover."""
        self._client = client

    @property
    def address(self) -> str:
        return self.processes.client_address(self.leader, self.processes.groups[0])

    def memory(self, process: str) -> int:
        return int(psutil.Process(self.processes.pids[process]).memory_info().rss)

    async def probe(self, node: str, action: bytes = b"read") -> Reading:
        async with await trio.open_unix_socket(self.processes.directory / f"{node}.socket") as stream:
            await stream.send_all(action)
            return msgspec.json.decode(await stream.receive_some(), type=Reading)

    async def find_leader(self) -> None:
        """Wait until a leader is ready."""
        with trio.fail_after(_READY_WITHIN_S):
            while True:
                await trio.sleep(0.2)
                found = await trio.to_thread.run_sync(status.query, self.processes)
                if (leader := found[self.processes.groups[0]].leader) is not None:
                    self.leader = leader
                    return

    async def start(self) -> None:
        """Start the processes, and wait until the preferred node leads, so that no transfer follows."""
        self.processes.start()
        await trio.to_thread.run_sync(lambda: status.wait_ready_blocking(self.processes, within_s=_READY_WITHIN_S))
        with trio.fail_after(_READY_WITHIN_S):
            while self.leader != self.processes.nodes[0]:
                await self.find_leader()
        self.is_steady.set()

    async def request(self, request: Command) -> Command:
        response = await self._client.invoke(self.address, request)
        if response.code not in (ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT):
            raise Refused(f"request {request.code} failed with code {response.code}: {response.remark}")
        return response

    async def request_all(self, requests: Iterable[Command], window: int = WINDOW) -> None:
        remaining = iter(requests)

        async def work() -> None:
            for request in remaining:
                await self.request(request)

        async with trio.open_nursery() as nursery:
            for _ in range(window):
                nursery.start_soon(work)

    async def scrape(self) -> None:
        host, _, port = self.address.rpartition(":")
        login = b64encode(f"{ADMIN.user}:{ADMIN.secret}".encode()).decode()
        url = f"http://{host}:{int(port) + STATUS_PAGE_OFFSET}/metrics"
        request = urllib.request.Request(url, headers={"Authorization": f"Basic {login}"})
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        await trio.to_thread.run_sync(lambda: opener.open(request).read())


@asynccontextmanager
async def open_cluster() -> AsyncIterator[Cluster]:
    """Start a cluster with accounts. This process's clients log in as `ADMIN`."""
    os.environ |= {"PYTHONPATH": str(ROOT), "TRIMQ_USER": ADMIN.user, "TRIMQ_SECRET": ADMIN.secret}
    login = msgspec.json.encode({"username": ADMIN.user, "password": ADMIN.secret}).decode()
    keys = {"initAuthenticationUser": login}
    with tempfile.TemporaryDirectory(prefix="trimq-bench-") as directory:
        processes = _Probed.create(Path(directory), base_port=0, groups=1, extra=keys)
        try:
            async with open_remoting_client(TrioNetwork(), credentials=ADMIN) as client, trio.open_nursery() as tasks:
                cluster = Cluster(processes, client, tasks)
                await cluster.start()
                yield cluster
                tasks.cancel_scope.cancel()
        finally:
            processes.kill(*filter(processes.running, processes.processes))
