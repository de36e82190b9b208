"""Random histories of topics, with a home that fails, moves, is replaced, returns, or is restored from an old copy.

Run a campaign with `python -m tests.spec.directory`. After healing, all copies of the directory must be equal, and say
what each replica group has. Routes must agree with them, and every acknowledged message must be there. A confirmed
change must be in effect, unless every replica group that ran at the time has since been restored, or was unreachable
when the home was replaced.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from contextlib import suppress

import trio

from broker.directory.copy import own_share
from broker.metadata.directory import HEADER, RECORDS
from tests.spec import catalog
from tests.spec.catalog import AGREE_S, Cluster, Machine
from trimq.errors import TrimqError
from trimq.wire.body.catalog import TOPIC

TOPICS = "orders", "refunds", "prices", "audit"


class History:
    def __init__(self, seed: int, steps: int, reached: Counter[str]) -> None:
        self.rng, self.steps, self.reached = random.Random(seed), steps, reached
        self.log: list[str] = []
        self.cut_off: set[Machine] = set()
        self.copies: dict[Machine, dict[str, bytes]] = {}
        self.queues: dict[str, tuple[int, set[Machine], set[Machine]]] = {}
        """Topic → the queues of its last confirmed change, where they must be, and who is known to have heard of it."""
        self.sent: dict[tuple[str, str], set[bytes]] = {}
        """(Topic, replica group) → the acknowledged bodies."""

    def note(self, kind: str, detail: object = "") -> None:
        self.reached[kind] += 1
        self.log.append(f"{trio.current_time():.1f} {kind} {detail}")

    def reachable(self) -> set[Machine]:
        return {each for each in self.machines if each.up and each not in self.cut_off}

    async def run(self, cluster: Cluster, *_) -> None:
        self.cluster, self.machines = cluster, cluster.sim.nodes
        await cluster.add()
        await trio.sleep(3)
        changes = self.create, self.create, self.add_queues, self.send, self.send, self.delete, self.resize
        for _ in range(self.steps):
            draw, machine = self.rng.random(), self.rng.choice(self.machines)
            if draw < 0.08:
                await self.heal_and_check()
            elif draw < 0.3:
                await self.disrupt(machine)
            elif draw < 0.35:
                self.note("name servers restarted")
                for number in range(len(cluster.sim.name_servers)):
                    await cluster.sim.restart_name_server(number)
            else:
                async with cluster.connect(timeout=3) as mq:
                    with suppress(TrimqError):
                        if draw < 0.45:
                            await self.move_home(mq, machine)
                        else:
                            await self.rng.choice(changes)(mq, self.rng.choice(TOPICS))
            await trio.sleep(self.rng.choice((0, 0, 0.05, 0.9, 3)))
        await self.heal_and_check()

    async def disrupt(self, machine: Machine) -> None:
        draw = self.rng.random()
        if not machine.up:
            if draw < 0.3:
                self.note("restored", machine.group)
                machine.restore(self.copies[machine])
                self.sent = {key: bodies for key, bodies in self.sent.items() if key[1] != machine.group}
                for _, holders, witnesses in self.queues.values():
                    holders.discard(machine)
                    witnesses.discard(machine)
            self.note("returned", machine.group)
            await machine.boot()
            await self.change_alone(machine)
            await trio.sleep(self.rng.choice((0, 3)))
        elif draw < 0.3:
            self.note("cut off", machine.group)
            self.cut_off.add(machine)
            self.cluster.cut_off(machine)
        else:
            self.note("down", machine.group)
            await machine.kill()
            self.copies.setdefault(machine, machine.copy())

    async def change_alone(self, machine: Machine) -> None:
        """A former home may record this before it hears of its successor."""
        async with self.cluster.connect(timeout=3) as mq:
            with suppress(TrimqError):
                await mq.admin.put_topic(f"own-{len(self.log)}", read_queues=1, write_queues=1, broker=machine.group)

    async def resize(self, mq, topic: str) -> None:
        """Give the replica groups different numbers of queues, and then a number of write queues that not all have."""
        self.queues.pop(topic, None)
        self.note("resize", topic)
        count = 8 + len(self.log)
        await mq.admin.update_topic(topic, queues=count, broker=self.rng.choice(self.machines).group)
        await mq.admin.update_topic(topic, write_queues=count)

    async def move_home(self, mq, machine: Machine) -> None:
        consulted = {machine} if machine in self.cut_off else self.reachable()
        for _, _, witnesses in self.queues.values():
            witnesses &= consulted
        former = await mq.admin.move_home(machine.group)
        is_lost = former not in {each.group for each in consulted}
        self.note("home replaced" if is_lost else "home moved", f"{former} to {machine.group}")

    async def create(self, mq, topic: str) -> None:
        await self.change(topic, lambda count: mq.admin.create_topic(topic, queues=count, priority=topic == "prices"))

    async def add_queues(self, mq, topic: str) -> None:
        holders = {each for each in self.reachable() if each.state.topics.get(topic.encode())}
        await self.change(topic, lambda count: mq.admin.update_topic(topic, queues=count), holders)

    async def change(self, topic: str, call, holders: set[Machine] | None = None) -> None:
        count = 8 + len(self.log)
        self.queues.pop(topic, None)
        self.note("change", f"{topic} to {count}")
        await call(count)
        self.note("confirmed")
        headers = {each: each.state.rows.single(HEADER) for each in self.machines if each.up}
        witnesses = {each for each in self.reachable() if own_share(each.state.tables, topic)}
        if len({header.home for header in headers.values()}) == 1 and not self.has_unheard_home:
            self.queues[topic] = count, set(self.machines) if holders is None else holders, witnesses

    @property
    def has_unheard_home(self) -> bool:
        """Whether the home was moved since the last healing to a replica group that the others cannot reach now."""
        since = self.log[max((n for n, line in enumerate(self.log) if " healed" in line), default=0) :]
        homes = {line.rpartition(" ")[2] for line in since if " home " in line}
        return not homes <= {each.group for each in self.reachable()}

    async def send(self, mq, topic: str) -> None:
        for key in "abcdef":
            body = f"{len(self.log)}{key}".encode()
            receipt = await mq.send(topic, body, order_key=key)
            self.sent.setdefault((topic, receipt.queue.group), set()).add(body)
            self.note("sent", f"{topic} {receipt.queue.group}")

    async def delete(self, mq, topic: str) -> None:
        self.queues.pop(topic, None)
        self.sent = {key: bodies for key, bodies in self.sent.items() if key[0] != topic}
        self.note("deletion", topic)
        await mq.admin.delete_topic(topic)
        self.note("deleted")

    async def heal_and_check(self) -> None:
        self.note("healed")
        await self.cluster.sim.heal()
        self.cut_off.clear()
        await trio.sleep(AGREE_S)
        self.check_copies()
        for topic, (count, holders, witnesses) in self.queues.items():
            for machine in holders if witnesses else ():
                share = own_share(machine.state.tables, topic)
                assert (share and share.write_queues) == count, f"{machine.group} has {topic} as {share}, not {count}"
                self.reached["changes checked"] += 1
        async with self.cluster.connect() as mq:
            for topic in TOPICS:
                await self.check_route_and_messages(mq, topic)

    def check_copies(self) -> None:
        first = self.machines[0].state.rows
        for machine in self.machines:
            rows = machine.state.rows
            assert rows.single(HEADER) == first.single(HEADER), f"{machine.group} has {rows.single(HEADER)}"
            for topic in TOPICS:
                record = rows.get(RECORDS, (TOPIC, topic))
                assert record == first.get(RECORDS, (TOPIC, topic)), f"{machine.group} has {topic} as {record}"
                part = record and record.parts.get(machine.group)
                assert part == own_share(machine.state.tables, topic), f"{machine.group} does not have {topic} {part}"

    async def check_route_and_messages(self, mq, topic: str) -> None:
        shares = {each.group: share for each in self.machines if (share := own_share(each.state.tables, topic))}
        assert all(each.write_queues <= each.read_queues for each in shares.values()), f"{topic} hides messages"
        route = await mq.instance.namesrv.route(topic)
        routed = dict(route.keys.shares) if route else {}
        assert routed == {group: each.write_queues for group, each in shares.items()}, f"{topic} is routed {routed}"
        stored: dict[str, set[bytes]] = {}
        for message in (await mq.admin.browse(topic, limit=200)).messages if shares else ():
            stored.setdefault(message.queue.group, set()).add(message.body)
        for group in [group for name, group in self.sent if name == topic]:
            assert self.sent[topic, group] <= stored.get(group, set()), f"{group} has lost messages of {topic}"
            self.reached["messages checked"] += len(self.sent[topic, group])


def explore(seed: int, reached: Counter[str], steps: int = 30) -> str:
    return catalog.explore(seed, reached, steps, History)


if __name__ == "__main__":
    sys.exit(catalog.main("tests.spec.directory", __doc__, explore))
