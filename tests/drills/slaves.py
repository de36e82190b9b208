"""Master-slave drills on real processes: reading from a slave, and truncating an old master's divergent tail.

`python -m tests.drills.slaves reads DIR [--down 130]` runs three nodes under `sync`, with trimq consumers at a fixed
rate. The master is killed (kill -9) and stays down for `--down` seconds. Two members of one consumer group continue
through a slave, while in a second group one member leaves and another replaces it. Then the master returns. Every
message must be consumed exactly once, and the consumers' pause is printed.

`python -m tests.drills.slaves tail DIR` runs a master and a slave, under `sync` and under `async`. The slave is killed,
and the master accepts 50 more messages and dies. The slave is promoted and accepts different messages. The old master
returns and is read continuously from its first response on, and it must serve none of its tail. Finally both logs are
compared byte by byte.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
from collections import Counter
from dataclasses import asdict, dataclass, field
from pathlib import Path

import trio

import trimq
from tests.drills.support import compare_logs, log_lines, quiet
from tests.support.processes import local_cluster
from trimq import Client, Limits, Message, Queue, Received, Start
from trimq.client.model import SendStatus
from trimq.errors import NotStored, SendUnknown, TrimqError
from trimq.remoting.client import RemotingClient, open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing import status
from trimq.testing.local_cluster import LocalCluster
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.group import PromoteMasterHeader

TOPIC = "slaves"
QUEUES = 4
PACE = 25.0
"""Messages per second for one consumer."""
TAIL = 50


async def promote(remoting: RemotingClient, cluster: LocalCluster, node: str, *, force: bool = False) -> str:
    """Promote a node to master. Return "" on success, or else the refusal."""
    (group,) = cluster.groups
    header = PromoteMasterHeader(group=group, node=node, force=force)
    command = Command(code=RequestCode.PROMOTE_MASTER, ext=header.to_ext())
    try:
        response = await remoting.invoke(cluster.client_address(node, group), command)
    except TrimqError as error:
        return str(error)
    return "" if response.code == ResponseCode.SUCCESS else response.remark or str(response.code)


async def formed(remoting: RemotingClient, cluster: LocalCluster, node: str, *, within_s: float = 120.0) -> None:
    """Wait until the replica on a node responds and has joined its group."""
    with trio.fail_after(within_s):
        while True:
            if (await status.observe(remoting, cluster))[cluster.groups[0]].replicas[node]["role"] not in (
                "down",
                "unformed",
            ):
                return
            await trio.sleep(0.05)


async def whole(remoting: RemotingClient, cluster: LocalCluster, *, within_s: float = 120.0) -> None:
    """Wait until a master reports every node as in sync."""
    with trio.fail_after(within_s):
        while True:
            if len((await status.observe(remoting, cluster))[cluster.groups[0]].in_sync) == len(cluster.nodes):
                return
            await trio.sleep(0.05)


async def send(client: Client, queue: Queue, bodies: list[bytes]) -> list[bytes]:
    """Send all bodies concurrently and in order. Return those acknowledged with code 0 within 2 s."""
    acked: list[bytes] = []
    async with client.producer("slaves-drill") as producer:

        async def one(body: bytes) -> None:
            try:
                receipt = await producer.send(Message(topic=queue.topic, body=body), queue=queue)
            except (NotStored, SendUnknown):
                return  # the client sees the 2 s deadline and may fail the send just before it
            if receipt.status is SendStatus.OK:
                acked.append(body)

        with trio.move_on_after(2):
            async with trio.open_nursery() as nursery:
                for body in bodies:
                    nursery.start_soon(one, body)
                    await trio.lowlevel.checkpoint()
    return acked


async def read_through(client: Client, cluster: LocalCluster, node: str, queue: Queue) -> list[bytes]:
    """Return every message of a queue that a node serves."""
    found: list[bytes] = []
    address = cluster.client_address(node, queue.group)
    async with client.pull() as consumer:
        offset = 0
        while True:
            batch = await consumer.read(queue, offset, max=256, wait=0.3, replica=address)
            if not batch.messages and batch.next_offset == offset:
                return found
            found += [message.body for message in batch.messages]
            offset = batch.next_offset


async def make_topic(client: Client, cluster: LocalCluster, queues: int) -> list[Queue]:
    """Create the drill's topic and wait until the name server has its route."""
    await client.admin.create_topic(TOPIC, queues=queues, groups=list(cluster.groups))
    return list((await client.admin.route(TOPIC)).write_queues)


# reads


@dataclass
class Reads:
    """The output of `reads`."""

    sent: int = 0
    down_s: float = 0.0
    consumed_while_down: int = 0
    consumed: int = 0
    again: int = 0
    """Messages that a consumer group got more than once."""
    never: int = 0
    longest_pause_ms: float = 0.0
    """The longest pause of the two-member group, from before the kill to the end."""
    examples: list[str] = field(default_factory=list)


async def serve_reads(cluster: LocalCluster, down_s: float) -> Reads:
    figures = Reads(down_s=down_s)
    seen: dict[str, Counter[bytes]] = {"pair": Counter(), "relay": Counter()}
    times: list[float] = []
    count = round(2 * PACE * (down_s + 40))

    async def consume(client: Client, group: str, stop: trio.Event) -> None:
        async def note(message: Received) -> None:
            seen[group][message.body] += 1
            if group == "pair":
                times.append(trio.current_time())

        limits = Limits(per_second=PACE if group == "pair" else PACE / 2)
        async with (
            client.subscribe(TOPIC, group=group, start=Start.FIRST, limits=limits) as consumer,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(consumer.run, note)
            await stop.wait()
            nursery.cancel_scope.cancel()

    async with (
        trimq.connect(cluster.namesrv_address) as one,
        trimq.connect(cluster.namesrv_address) as two,
        open_remoting_client(AnyioNetwork()) as remoting,
    ):
        queues = await make_topic(one, cluster, QUEUES)
        bodies = [b"%d" % number for number in range(count)]
        for number, queue in enumerate(queues):
            assert len(await send(one, queue, bodies[number::QUEUES])) == len(bodies[number::QUEUES])
        figures.sent = count
        over, first_leaves = trio.Event(), trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, one, "pair", over)
            nursery.start_soon(consume, two, "pair", over)
            nursery.start_soon(consume, one, "relay", first_leaves)
            await trio.sleep(10)
            killed = trio.current_time()
            cluster.kill("n0")
            before = sum(len(each) for each in seen.values())
            await trio.sleep(down_s / 2)
            first_leaves.set()
            await trio.sleep(5)
            nursery.start_soon(consume, two, "relay", over)
            await trio.sleep_until(killed + down_s)
            figures.consumed_while_down = sum(len(each) for each in seen.values()) - before
            cluster.start("n0")
            await whole(remoting, cluster)
            with trio.move_on_after(80):
                while len(seen["pair"]) < count:  # noqa: ASYNC110 - the counters are plain values
                    await trio.sleep(0.2)
            over.set()
    pauses = [later - earlier for earlier, later in itertools.pairwise(times)]
    figures.longest_pause_ms = round(max(pauses) * 1000, 1)
    figures.consumed = sum(len(each) for each in seen.values())
    for group, each in seen.items():
        again = [body for body, times_seen in each.items() if times_seen > 1]
        figures.again += len(again)
        figures.examples += [f"{group}: {body!r}" for body in again[:5]]
    figures.never = count - len(seen["pair"])
    return figures


# tail


@dataclass
class Tail:
    """The output of `tail` for one strategy."""

    strategy: str
    acked: int
    tail: int
    tail_acked: int
    """Messages acknowledged by the old master alone, which `async` allows and `sync` does not."""
    lost: int
    """Messages acknowledged before the tail that were not found."""
    looks: int
    """The number of reads that the old master responded to after its restart."""
    served: int
    """The number of tail messages in those responses."""
    compared_bytes: int
    reopened: bool


async def give_up_a_tail(cluster: LocalCluster) -> Tail:
    (group,) = cluster.groups
    async with (
        trimq.connect(cluster.namesrv_address) as client,
        open_remoting_client(AnyioNetwork()) as remoting,
    ):
        (queue,) = await make_topic(client, cluster, 1)
        acked = await send(client, queue, [b"both %d" % number for number in range(100)])
        await quiet(remoting, cluster, group)
        cluster.kill("n1")
        await trio.sleep(1)
        tail = [b"tail %d" % number for number in range(TAIL)]
        tail_acked = await send(client, queue, tail)
        cluster.kill("n0")
        cluster.start("n1")
        await formed(remoting, cluster, "n1")
        refusal = await promote(remoting, cluster, "n1")
        if refusal:
            assert cluster.strategy == "async", refusal
            assert not await promote(remoting, cluster, "n1", force=True)
        acked += await send(client, queue, [b"new %d" % number for number in range(100)])
        old_log = cluster.log_path("n0").stat().st_size
        served: set[bytes] = set()
        looks = 0
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                nonlocal looks
                address = cluster.client_address("n0", group)
                async with client.pull() as consumer:
                    while True:
                        for offset in (0, 100):
                            try:
                                batch = await consumer.read(queue, offset, max=256, wait=0, replica=address)
                            except TrimqError:
                                continue
                            looks += 1
                            served.update(message.body for message in batch.messages)
                        await trio.sleep(0.005)

            nursery.start_soon(watch)
            cluster.start("n0")
            await whole(remoting, cluster)
            end = await quiet(remoting, cluster, group)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        found = [await read_through(client, cluster, node, queue) for node in cluster.nodes]
    assert found[0] == found[1], "the replicas differ"
    declared = log_lines(cluster, "n0", since=old_log)
    cluster.stop("n0", "n1")
    return Tail(
        strategy=cluster.strategy,
        acked=len(acked),
        tail=TAIL,
        tail_acked=len(tail_acked),
        lost=len(set(acked) - set(found[0])),
        looks=looks,
        served=len(served & set(tail)),
        compared_bytes=compare_logs(cluster, group, "n0", "n1", end),
        reopened="the log conflicts with the master's" in declared,
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.drills.slaves")
    parser.add_argument("what", choices=["reads", "tail"])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--down", type=float, default=130.0, help="seconds without a master")
    arguments = parser.parse_args()
    bad = False
    if arguments.what == "reads":
        with local_cluster(arguments.directory, groups=1, strategy="sync") as cluster:
            figures = trio.run(serve_reads, cluster, arguments.down)
        print(json.dumps(asdict(figures)))
        bad = bool(figures.again or figures.never)
    else:
        for strategy in ("sync", "async"):
            with local_cluster(arguments.directory / strategy, groups=1, nodes=2, strategy=strategy) as cluster:
                tail = trio.run(give_up_a_tail, cluster)
            print(json.dumps(asdict(tail)), flush=True)
            bad = bad or bool(tail.served or tail.lost) or (strategy == "sync" and tail.tail_acked > 0)
    sys.exit(bad)


if __name__ == "__main__":
    main()
