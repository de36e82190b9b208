"""Logical queues under load, on three real nodes: `python -m tests.drills.moving_queues --help`.

A producer and an ordered consumer run while a queue moves back and forth. Then one replica group is added, and another
is drained and removed. Prints one line of JSON, and exits with status 1 if a message was lost, duplicated or reordered.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path

import trio

import trimq
from tests.support.order_history import OrderHistory
from tests.support.processes import local_cluster
from trimq.admin.placement import Drain, Placement, even_shares, remove_group
from trimq.admin.replica_groups import create_group
from trimq.admin.session import Session, open_session
from trimq.errors import TrimqError
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import wait_ready_blocking
from trimq.wire.body.stats import TopicStatsTable
from trimq.wire.codes import LanguageCode, RequestCode
from trimq.wire.command import Command

TOPIC, QUEUES, NEW = "MOVING", 4, "broker-new"


class Drill:
    def __init__(self, cluster: LocalCluster, session: Session, mq: trimq.Client) -> None:
        self.cluster, self.session, self.mq = cluster, session, mq
        self.history = OrderHistory()
        self.sent: Counter[str] = Counter()
        self.sending = True
        self.stored_in_removed = 0
        self.longest = 0.0
        """The longest gap that the consumer saw between two messages of the moving queue."""
        self._last = 0.0

    async def produce(self, rate: int) -> None:
        async with self.mq.producer() as producer, producer.stream() as stream:
            queues, began = await producer.queues(TOPIC), trio.current_time()
            while self.sending:
                due = int((trio.current_time() - began) * rate)
                for number in range(self.sent.total(), min(due, self.sent.total() + rate // 20)):
                    queue = queues[number % QUEUES]
                    await stream.send(trimq.Message(topic=TOPIC, body=b"%100d" % (number // QUEUES)), queue=queue)
                    self.sent[str(queue.id)] += 1
                await trio.sleep(0.01)

    async def handle(self, message: trimq.Received) -> None:
        self.history.leave(message.queue, "", str(message.queue.id), int(message.body))
        if message.queue.id == 0:
            now = trio.current_time()
            self.longest, self._last = max(self.longest, now - (self._last or now)), now

    async def stored(self, group: str) -> int:
        """Return the number of messages in the group's physical queues, as it reports them to Java's tools."""
        invoke = Command(code=RequestCode.GET_TOPIC_STATS_INFO, ext={"topic": TOPIC}, language=LanguageCode.JAVA)
        response = await self.mq.instance.call(group, invoke)
        return sum(each.maxOffset for each in TopicStatsTable.from_json(response.body).offsetTable.values())

    async def place(self, owners: dict[int, str]) -> None:
        """Move the queues, retrying as an operator would during an election."""
        with trio.fail_after(60):
            while True:
                try:
                    placement = await Placement.of(self.session, TOPIC)
                    placement.check(list(owners.values()))
                    return await placement.change(placement.owners | owners)
                except TrimqError:
                    await trio.sleep(0.1)

    async def kill_leader(self, group: str) -> None:
        address = (await self.session.leaders())[group]
        node = next(node for node in self.cluster.nodes if self.cluster.client_address(node, group) == address)
        await trio.to_thread.run_sync(self.cluster.kill, node)
        await trio.to_thread.run_sync(self.cluster.start, node)

    async def operate(self, moves: int, kills: int) -> dict[str, float]:
        groups = self.cluster.groups
        await trio.sleep(2)
        self.longest = 0.0
        await trio.sleep(3)
        figures = {"longest_pause_without_moves_ms": self.longest * 1000}
        self.longest, began, before = 0.0, trio.current_time(), self.history.processed
        for number in range(1, moves + 1):
            async with trio.open_nursery() as nursery:
                if number in {moves * kill // (kills + 1) for kill in range(1, kills + 1)}:
                    nursery.start_soon(self.kill_leader, groups[number % 2])
                await self.place({0: groups[number % 2]})
            await trio.sleep(0.5)
        figures["longest_pause_ms"] = self.longest * 1000
        figures["consumed_per_s"] = (self.history.processed - before) / (trio.current_time() - began)
        await trio.to_thread.run_sync(wait_ready_blocking, self.cluster)

        began = trio.current_time()
        hosts = tuple(self.cluster.client_address(node, groups[0]) for node in self.cluster.nodes)
        await create_group(self.session, NEW, hosts)
        await self.place(even_shares((await Placement.of(self.session, TOPIC)).owners, QUEUES, [*groups, NEW]))
        while not await self.stored(NEW):  # noqa: ASYNC110  (another process)
            await trio.sleep(0.01)
        figures["first_message_in_new_group_s"] = trio.current_time() - began

        began = trio.current_time()
        drain = await Drain.of(self.session, groups[1])
        await drain.close(preview=False)
        assert await drain.finish(120) == []
        figures["drained_s"] = trio.current_time() - began
        self.stored_in_removed = await self.stored(groups[1])

        self.longest, began = 0.0, trio.current_time()
        await remove_group(self.session, groups[1])
        figures["removed_s"], before = trio.current_time() - began, self.history.processed
        await trio.sleep(3)
        assert (await self.mq.admin.route(TOPIC)).group(groups[1]) is None
        figures["longest_pause_at_removal_ms"] = self.longest * 1000
        return figures | {"consumed_after_removal": self.history.processed - before}


async def drill(cluster: LocalCluster, rate: int, moves: int, kills: int) -> dict[str, float]:
    async with open_session(cluster.namesrv_address) as session, trimq.connect(cluster.namesrv_address) as mq:
        work = Drill(cluster, session, mq)
        await work.place(even_shares({}, QUEUES, cluster.groups))
        async with mq.subscribe(TOPIC, group="G", ordered=True) as consumer, trio.open_nursery() as reading:
            reading.start_soon(consumer.run, work.handle)
            async with trio.open_nursery() as load:
                load.start_soon(work.produce, rate)
                figures = await work.operate(moves, kills)
                work.sending = False
            with trio.move_on_after(60):
                while work.history.missing(work.sent):  # noqa: ASYNC110  (a condition of many messages)
                    await trio.sleep(0.5)
            consumer.stop()
        history, sent = work.history, work.sent.total()
        return figures | {
            "sent": sent,
            "copied": sum([await work.stored(group) for group in (cluster.groups[0], NEW)], work.stored_in_removed)
            - sent,
            "lost": sent - history.processed + history.redelivered,
            "doubled": history.redelivered,
            "swapped": len(history.swaps),
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=int, default=5_000, help="messages a second")
    parser.add_argument("--moves", type=int, default=50)
    parser.add_argument("--kills", type=int, default=0, help="of leaders, during moves")
    requested = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, local_cluster(Path(directory), groups=2) as cluster:
        figures = trio.run(drill, cluster, requested.rate, requested.moves, requested.kills)
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}))
    return int(any(figures[name] for name in ("copied", "lost", "doubled", "swapped")))


if __name__ == "__main__":
    sys.exit(main())
