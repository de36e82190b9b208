"""Helpers for drills on real processes: bulk load, waiting for convergence, and inspecting log files."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import trio

from tests.support.processes import SEGMENT_BYTES
from trimq import Client, Queue
from trimq.remoting.client import RemotingClient
from trimq.testing import status
from trimq.testing.drill.load import DrillHistory, DrillProducer, read_everything
from trimq.testing.drill.validation import DrillResult, validate
from trimq.testing.local_cluster import LocalCluster

HEADER_BLOCK_BYTES = 4096
BULK_BODY_BYTES = 60_000
_IN_FLIGHT = 32
_NEVER = 1 << 62
_POLL_S = 0.05
_MiB = 1 << 20


async def send_bulk(
    client: Client, queues: Sequence[Queue], history: DrillHistory, *, number: int, megabytes: int
) -> None:
    """Fill the queues with about `megabytes` of messages, through one producer."""
    async with client.producer(f"bulk-{number}", compress_over=_NEVER) as producer:
        sender = DrillProducer(number, producer, queues, history, body_bytes=BULK_BODY_BYTES)
        await sender.send_one()  # fetch the route first, so that concurrent sends keep their order
        room = trio.Semaphore(_IN_FLIGHT)

        async def one() -> None:
            try:
                await sender.send_one()
            finally:
                room.release()

        async with trio.open_nursery() as nursery:
            for _ in range(megabytes * _MiB // BULK_BODY_BYTES):
                await room.acquire()
                nursery.start_soon(one)


async def told_by(remoting: RemotingClient, cluster: LocalCluster, node: str, group: str) -> dict[str, Any]:
    """Return the status that one replica currently reports."""
    return (await status.observe(remoting, cluster))[group].replicas[node]


async def quiet(remoting: RemotingClient, cluster: LocalCluster, group: str, *, within_s: float = 40.0) -> int:
    """Wait until all replicas have stored, committed and dispatched the same log. Return its end position."""
    seen: dict[str, Any] = {}
    with trio.move_on_after(within_s):
        while True:
            found = (await status.observe(remoting, cluster))[group]
            seen = found.replicas
            if found.leader is not None and all(r["role"] in ("leader", "follower") for r in seen.values()):
                marks = {(r["lastPosition"], r["last"], r["commit"], r["dispatched"]) for r in seen.values()}
                if len(marks) == 1:
                    position, last, commit, dispatched = marks.pop()
                    if last == commit == dispatched:
                        return int(position)
            await trio.sleep(_POLL_S)
    raise AssertionError(f"{group} is not quiet after {within_s:.0f} s: {json.dumps(seen)}")


async def until(condition: Callable[[], bool], what: str, *, within_s: float = 30.0) -> None:
    """Poll until a condition on files or processes holds."""
    with trio.move_on_after(within_s):
        while not condition():  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(_POLL_S)
        return
    raise AssertionError(f"not within {within_s:.0f} s: {what}")


async def read_and_validate(
    client: Client,
    cluster: LocalCluster,
    queues: Sequence[Queue],
    history: DrillHistory,
    nodes: Sequence[str] | None = None,
) -> DrillResult:
    """Read every queue through every node, or the given nodes, and validate. Each call checks only its own reads."""
    history.reads.clear()
    await read_everything(client, cluster, queues, history, nodes)
    return validate(history)


def segments(cluster: LocalCluster, node: str, group: str) -> list[int]:
    """Return the base positions of a replica's segments, oldest first."""
    return sorted(int(path.name) for path in (cluster.store_path(node, group) / "commitlog").glob("[0-9]" * 20))


def segment_file(cluster: LocalCluster, node: str, group: str, base: int) -> Path:
    return cluster.store_path(node, group) / "commitlog" / f"{base:020d}"


def compare_logs(cluster: LocalCluster, group: str, one: str, other: str, end: int) -> int:
    """Assert that two replicas' log files are equal byte by byte up to position `end`, headers and all.

    Segments that only one still holds are left out. Returns the number of bytes compared.
    """
    common = [base for base in segments(cluster, one, group) if base < end]
    common = [base for base in common if base in segments(cluster, other, group)]
    assert common, f"{one} and {other} have no segment in common"
    assert common[-1] + SEGMENT_BYTES >= end, f"{one} or {other} lacks the segment at the log's end"
    compared = 0
    for base in common:
        size = HEADER_BLOCK_BYTES + min(SEGMENT_BYTES, end - base)
        left, right = (segment_file(cluster, node, group, base).read_bytes()[:size] for node in (one, other))
        assert len(left) == size, f"{one}: segment {base} has {len(left)} bytes of {size}"
        if left != right:
            at = next(i for i, (a, b) in enumerate(zip(left, right, strict=False)) if a != b)
            raise AssertionError(f"{one} and {other} differ in segment {base} at byte {at}")
        compared += size
    return compared


def flip_bit(path: Path, offset: int) -> None:
    """Flip one bit of a file, to simulate disk corruption."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        assert byte, f"{path} ends before {offset}"
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x04]))


def log_lines(cluster: LocalCluster, node: str, *, since: int = 0) -> str:
    """Return a node's log output from byte offset `since`."""
    return cluster.log_path(node).read_bytes()[since:].decode(errors="replace")
