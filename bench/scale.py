"""Benchmarks trimq with a large backlog: memory, restart time, and a live consumer's latency during other work.

It uses one replica group on three nodes, with default settings except that expired segments are deleted at any hour.
Each measurement yields rows of the table, and depends on the state left by the previous one.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from struct import Struct

import psutil
import trio

import trimq
import trimq.blocking
from bench.loads import ROOT
from bench.peers.base import QUEUES, Processes, free_ports, until
from bench.peers.remoting import Pulls, SendsWithIds
from bench.peers.trimq import Trimq, opener
from bench.thin import Refused, drive, percentile
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster

__all__ = ["BACKLOG", "Row", "measure", "table"]

Row = tuple[str, str]
"""A measurement and its result."""

BACKLOG = 10_000_000
_BODY_BYTES = 100
_LEASE_GROUPS = 13
"""Several are needed, because a consumer group may have only 10,000 messages per queue in flight."""
_LIVE_RATE = 500
_LIVE_S = 10.0
_DELETED_WITHIN_S = 240.0
_POLLS = 100
_TIME = Struct(">d")


def measure(backlog: int = BACKLOG) -> Iterator[Row]:
    """Yield the table's rows. Takes about five minutes and 10 GB of disk. Raises Unavailable or Refused."""
    with tempfile.TemporaryDirectory(prefix="trimq-bench-") as directory:
        yield _idle_standalone(Path(directory) / "standalone")
        any_hour = ";".join(f"{hour:02}" for hour in range(24))
        with opener(extra={"deleteWhen": any_hour})(Path(directory) / "cluster") as peer:
            assert isinstance(peer, Trimq)
            yield from _fill(peer, backlog)
            yield _restart(peer)
            yield _leases(peer, backlog // 10)
            yield from _live_latency(peer, backlog)
            yield trio.run(_wake_long_polls, peer.namesrv("polled"))
            yield trio.run(_reroute, peer)


def table(rows: list[Row]) -> str:
    """Format the rows as a Markdown table."""
    return "\n".join(f"| {name} | {result} |" for name, result in [("measurement", "result"), ("---", "---"), *rows])


def _memory(pid: int) -> str:
    return f"{psutil.Process(pid).memory_info().rss / 1e6:,.0f} MB"


def _leader_memory(peer: Trimq) -> str:
    peer.leader()
    return _memory(peer.processes()[peer.cluster.nodes[0]])


def _idle_standalone(directory: Path) -> Row:
    running, (port,) = Processes(directory), free_ports(1)
    try:
        running.start(
            "standalone", [sys.executable, "-m", "trimq.cli", "standalone", "--port", port, "--dir", directory]
        )
        until("standalone", lambda: str(port) in (directory / "standalone.log").read_text(), running)
        time.sleep(2)
        return "memory of an idle `trimq standalone`", _memory(running.pids()["standalone"])
    finally:
        running.stop()


def _fill(peer: Trimq, backlog: int) -> Iterator[Row]:
    peer.namesrv("backlog")
    rates = [
        drive(peer.leader(), SendsWithIds("backlog", _BODY_BYTES), window=256, messages=backlog // 10).per_second
        for _ in range(10)
    ]
    yield (
        f"send rate while the backlog grows to {backlog:,} messages: first 10 %; last 10 %",
        f"{rates[0]:,.0f}/s; {rates[-1]:,.0f}/s",
    )
    yield "memory of the leader with that backlog", _leader_memory(peer)


def _restart(peer: Trimq) -> Row:
    cluster = peer.cluster
    cluster.kill(*cluster.nodes)
    began = time.monotonic()
    cluster.start()
    status.wait_ready_blocking(cluster, within_s=120)
    return "restart of all three nodes after `kill -9`, until a leader is ready", f"{time.monotonic() - began:.1f} s"


def _leases(peer: Trimq, count: int) -> Row:
    async def pop(address: str) -> None:
        async with trimq.connect(address) as mq:
            held = 0
            for number in range(_LEASE_GROUPS):
                async with mq.pop("backlog", group=f"g{number}", start=trimq.Start.FIRST, invisible=3600) as consumer:
                    while (missing := count * (number + 1) // _LEASE_GROUPS - held) > 0:
                        if not (messages := await consumer.receive(max=min(missing, 1024))):
                            raise Refused(f"only {held:,} messages could be popped")
                        held += len(messages)

    trio.run(pop, peer.namesrv("backlog"))
    return f"memory of the leader with {count:,} messages popped and not acknowledged", _leader_memory(peer)


def _live_latency(peer: Trimq, backlog: int) -> Iterator[Row]:
    def beside(name: str, work: Callable[[], str]) -> Row:
        latencies, remark = trio.run(_latencies, peer.namesrv("live"), work)
        p50, p99 = (percentile(latencies, share) * 1e3 for share in (0.5, 0.99))
        return f"live consumer, p50; p99, {name}", f"{p50:.1f} ms; {p99:.1f} ms{remark}"

    def idle() -> str:
        time.sleep(_LIVE_S)
        return ""

    yield beside("with no other load", idle)
    _evict(peer.cluster.directory)
    yield beside("while another client reads the backlog from disk", partial(_read_backlog, peer, backlog))
    yield beside("while retention deletes the backlog", partial(_delete_backlog, peer))


async def _latencies(address: str, work: Callable[[], str]) -> tuple[list[float], str]:
    """Measure end-to-end latency while `work` runs in a thread. Return the sorted seconds and `work`'s result."""
    found: list[float] = []

    async def handle(message: trimq.Received) -> None:
        found.append(trio.current_time() - _TIME.unpack_from(message.body)[0])

    async def produce() -> None:
        due = trio.current_time()
        while True:
            await trio.sleep_until(due := due + 1 / _LIVE_RATE)
            tasks.start_soon(mq.send, "live", _TIME.pack(due))

    async with (
        trimq.connect(address) as mq,
        mq.subscribe("live", group="live") as consumer,
        trio.open_nursery() as tasks,
    ):
        tasks.start_soon(consumer.run, handle)
        tasks.start_soon(produce)
        await trio.sleep(1)
        found.clear()
        remark = await trio.to_thread.run_sync(work)
        tasks.cancel_scope.cancel()
    return sorted(found), remark


def _evict(directory: Path) -> None:
    """Drop the files from the page cache."""
    os.sync()
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _read_backlog(peer: Trimq, backlog: int) -> str:
    """Read the backlog in another process, so as not to compete with the live consumer for the GIL."""
    line = [sys.executable, "-m", "bench.scale", *map(str, peer.leader()), str(backlog // QUEUES)]
    rate = float(subprocess.run(line, cwd=ROOT, check=True, capture_output=True).stdout)
    return f" (it reads {rate:,.0f}/s)"


def _delete_backlog(peer: Trimq) -> str:
    def stored() -> int:
        line = ["du", "-sb", peer.cluster.directory / "store"]
        return int(subprocess.run(line, capture_output=True).stdout.split()[0])

    before, end = stored(), time.monotonic() + _DELETED_WITHIN_S
    with trimq.blocking.connect(peer.cluster.namesrv_address) as mq:
        for number in range(_LEASE_GROUPS):
            mq.admin.delete_group(f"g{number}")  # the log keeps their messages for a retry
        mq.admin.purge_topic("backlog")
    while stored() > before * 0.9:
        if time.monotonic() > end:
            raise Refused(f"no segment was deleted within {_DELETED_WITHIN_S:g} s of a purge")
        time.sleep(1)
    time.sleep(_LIVE_S / 2)
    return f" ({(before - stored()) / 1e9:.1f} GB freed)"


async def _wake_long_polls(address: str) -> Row:
    took = []
    async with trimq.connect(address) as mq, mq.producer() as producer, mq.pull() as reader:
        queue = min(await producer.queues("polled"))

        async def poll(offset: int) -> None:
            if not (await reader.read(queue, offset)).messages:
                raise Refused("a long poll ended without its message")

        for offset in range(21):
            async with trio.open_nursery() as polls:
                for _ in range(_POLLS):
                    polls.start_soon(poll, offset)
                await trio.sleep(0.1)
                began = trio.current_time()
                await producer.send(trimq.Message(topic="polled", body=b"wake"), queue=queue)
            took.append(trio.current_time() - began)
    return f"time to deliver a message to {_POLLS} long polls, median", f"{median(took) * 1e3:.0f} ms"


async def _reroute(peer: Trimq) -> Row:
    """Time a send with a stale route. Blocks the event loop on purpose, so that the client cannot refresh it."""
    cluster, took = peer.cluster, []
    async with trimq.connect(cluster.namesrv_address) as mq:
        for _ in range(5):
            await mq.send("live", b"before")
            with ThreadPoolExecutor(1) as thread:
                victim = thread.submit(_replace_leader, cluster).result()
            began = trio.current_time()
            await mq.send("live", b"after")
            took.append(trio.current_time() - began)
            cluster.start(victim)
            await trio.to_thread.run_sync(status.wait_ready_blocking, cluster)
    return "send latency with a stale route after a failover, median", f"{median(took) * 1e3:.0f} ms"


def _replace_leader(cluster: LocalCluster) -> str:
    """Kill the leader, wait for its successor, and return the killed node."""
    status.wait_ready_blocking(cluster)
    victim = status.query(cluster)[cluster.groups[0]].leader
    assert victim is not None
    cluster.kill(victim)
    while status.query(cluster)[cluster.groups[0]].leader in (None, victim):
        time.sleep(0.05)
    time.sleep(0.5)
    return victim


if __name__ == "__main__":
    host, port, messages = sys.argv[1:]
    pulls = Pulls("backlog", batch=32, messages=int(messages))
    print(drive((host, int(port)), pulls, window=2, seconds=_LIVE_S).per_second)
