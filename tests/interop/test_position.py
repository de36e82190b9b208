"""RocketMQ's push consumers keep their place through ten failovers and ten stalls.

All clients run against one cluster at once, each with its own topic and consumer group, under a steady load. The
committed offsets are read before each event. No acknowledged message may be skipped, and none below those offsets may
come again. A group has one member whenever they are read, because two may both have a queue during a rebalance.

A C++ member that loses a queue and regains it can stop reading, with Apache's brokers too. Here that can follow each
kill of another member, so it may be replaced right after a kill, and the published result counts them.
ali-ons exits if its start meets a frozen broker. It is started again, as by a service manager, and that is counted too.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

import pytest
import trio

import trimq
from tests.interop import chromium, java_home
from tests.interop.bench import Killer, cluster_for_clients
from tests.interop.drivers import CLIENTS, GRPC, Program, ThirdPartyClient
from tests.interop.helpers.java import CLIENT
from tests.interop.table import FAILED, NOT_TO_BE_HAD, PASSED, Row, record
from trimq.client.requests import BrokerApi
from trimq.errors import TrimqError
from trimq.testing.local_cluster import LocalCluster
from trimq.testing.status import query, wait_ready_blocking

LIMIT_S = 2400
pytestmark = [pytest.mark.interop, pytest.mark.timeout(LIMIT_S)]
FEATURE = "push keeps its place, leader kills and stalls"
STALLS = ("takeover", "consumer", "takeover", "restart", "leader") * 2
STALL_S = 8
"""Longer than the clients wait for an offset, which is at most 5 s."""
STALLED = "broker-b"
"""Two members split the queues of the middle replica group, so the one that stays must ask it for an offset."""
PAUSE_S = 0.4
"""The time between two sends to a queue."""
PATIENCE_S = 240
"""The C++ client 2.1 can lose a pull when a broker is killed, and notices that only after two minutes."""
REPLACE_AFTER_S = 70
"""The wait before a C++ member that has stopped reading is replaced: twice the time for which a dead one is listed."""


def _java(module: str) -> list[str]:
    java_home.built()
    return java_home.command(module, "interop.Main", [], home=Path())


READERS = [
    *(ThirdPartyClient(CLIENT, java_home.VERSIONS[each], partial(_java, each)) for each in ("client4", "client5")),
    *(each for each in CLIENTS if each not in GRPC),
]


@dataclass
class Group:
    """One client's consumer group, and the topic of the same name."""

    name: str
    client: ThirdPartyClient
    command: list[str]
    home: Path
    members: list[Program] = field(default_factory=list)
    """All that were started, oldest first."""
    acked: dict[str, trimq.Receipt] = field(default_factory=dict)
    commits: list[tuple[str, int, dict[trimq.Queue, int]]] = field(default_factory=list)
    """For each reading, the event that followed, the number of deliveries before it, and the committed offsets."""
    stuck: str = ""
    """What it failed to do in time. It is not waited for again."""
    has_lost_member: bool = False
    """Whether the last event killed a member."""
    replaced: int = 0
    failed_starts: int = 0

    def join(self, namesrv: str) -> None:
        home = self.home / f"{self.name}-{len(self.members)}"
        home.mkdir()
        words = {"namesrv": namesrv, "topic": self.name, "group": self.name, "count": 10**9, "seconds": LIMIT_S}
        arguments = [f"{key}={value}" if self.client.name == CLIENT else value for key, value in words.items()]
        arguments += ["tags=TagA || TagB"] * (self.client.name == CLIENT)  # as the other programs have
        self.members.append(Program(self.command, home, "push", *arguments))

    def got(self) -> list[str]:
        return [body for member in self.members for body in list(member.got)]

    @contextmanager
    def waiting(self, what: str) -> Iterator[None]:
        with trio.move_on_after(0 if self.stuck else PATIENCE_S) as scope:
            yield
        if scope.cancelled_caught and not self.stuck:
            self.stuck = f"no {what} within {PATIENCE_S} s, after {len(self.commits)} events"

    async def produce(self, producer: trimq.Producer, queue: trimq.Queue) -> None:
        for number in count():
            body = f"{queue.group}-{queue.id}-{number}"
            message = trimq.Message(topic=self.name, body=body.encode(), tag="TagA")
            with suppress(TrimqError):
                self.acked[body] = await producer.send(message, queue=queue)
            await trio.sleep(PAUSE_S)

    async def note_commits(self, mq: trimq.Client, event: str, namesrv: str) -> None:
        """Note where the group stands, once it has made progress."""
        may_stop, self.has_lost_member = self.has_lost_member and "C++" in self.client.name, False
        if may_stop and not self.stuck:
            await self._until_listed_alone(mq)
            with trio.move_on_after(REPLACE_AFTER_S):
                await self._note_progress(mq, event, namesrv)
                return
            self.replaced += 1
            self.members[-1].close()
            self.join(namesrv)
        with self.waiting("progress in every queue"):
            await self._note_progress(mq, event, namesrv)

    async def _until_listed_alone(self, mq: trimq.Client) -> None:
        """Until every replica group has dropped the killed member, the other can lose its new queues again."""
        api, began = BrokerApi(mq.instance), time.monotonic()
        with self.waiting("agreement on its members"):
            for holder in (await mq.admin.route(self.name)).groups:
                while len(await api.members(self.name, holder.name)) != 1:  # noqa: ASYNC110 - polls a broker
                    await trio.sleep(0.5)
        print(f"{self.name}: the replica groups agree after {time.monotonic() - began:.0f} s")

    async def _note_progress(self, mq: trimq.Client, event: str, namesrv: str) -> None:
        """Wait until it has received and committed a new message in every queue."""
        async with mq.pull(self.name) as reader:
            ends = {queue: (await reader.bounds(queue))[1] for queue in await reader.queues(self.name)}
            while True:
                if "ali-ons" in self.client.name and self.members[-1].has_exited and not self.members[-1].got:
                    self.failed_starts += 1
                    self.join(namesrv)
                received = filter(None, map(self.acked.get, list(self.members[-1].got)))
                if {each.queue for each in received if each.offset >= ends[each.queue]} == ends.keys():
                    offsets = {queue: await reader.committed(queue) or 0 for queue in ends}
                    if all(offsets[queue] > end for queue, end in ends.items()):
                        self.commits.append((event, len(self.got()), offsets))
                        return
                await trio.sleep(0.5)

    def repeats(self) -> tuple[list[str], int]:
        """Describe the repeats from below an offset that had been read as committed, and count the others."""
        seen: set[str] = set()
        old, got = [], self.got()
        for at, body in enumerate(got):
            if body in seen and (receipt := self.acked.get(body)):
                events = [
                    e for e, before, offsets in self.commits if before <= at and receipt.offset < offsets[receipt.queue]
                ]
                if events:
                    old.append(f"{receipt.queue} at {receipt.offset}, committed before {events[-1]}")
            seen.add(body)
        return old, len(got) - len(seen) - len(old)


async def stall(kind: str, cluster: LocalCluster, groups: list[Group]) -> None:
    """Freeze the consumers or a leader. While a leader is frozen, a second or a new member may take the queues over."""
    first = [group.members[-1] for group in groups]
    if kind == "consumer":
        for member in first:
            member.signal(signal.SIGSTOP)
        await trio.sleep(STALL_S)
        for member in first:
            member.signal(signal.SIGCONT)
        return
    if kind == "takeover":  # a running member has the old route, and so asks the frozen leader
        for group in groups:
            group.join(cluster.namesrv_address)
        for group in groups:
            with group.waiting("message for a second member"):
                while not group.members[-1].got:  # noqa: ASYNC110 - a thread appends
                    await trio.sleep(0.25)
    while (leader := (await trio.to_thread.run_sync(query, cluster))[STALLED].leader) is None:
        await trio.to_thread.run_sync(wait_ready_blocking, cluster)
    cluster.pause(leader)
    for group, member in zip(groups, first, strict=True):
        if kind != "leader":
            member.close()
            group.has_lost_member = True
        if kind == "restart":
            group.join(cluster.namesrv_address)
    await trio.sleep(STALL_S)
    cluster.resume(leader)


async def drill(cluster: LocalCluster, killer: Killer, groups: list[Group]) -> None:
    async def note_commits(event: str) -> None:
        await trio.to_thread.run_sync(killer.healed)
        async with trio.open_nursery() as nursery:
            for group in groups:
                nursery.start_soon(group.note_commits, mq, event, cluster.namesrv_address)
        print(f"{time.monotonic() - started:4.0f} s: {event}")

    started = time.monotonic()
    async with trimq.connect(cluster.namesrv_address) as mq, mq.producer() as producer, trio.open_nursery() as load:
        for group in groups:
            await mq.admin.create_topic(group.name, queues=2)
            group.join(cluster.namesrv_address)
            for queue in await producer.queues(group.name):
                load.start_soon(group.produce, producer, queue)
        for number, kind in enumerate(STALLS, 1):
            await note_commits(f"failover {number}")
            await trio.to_thread.run_sync(killer.kill)
            await note_commits(f"stall {number} ({kind})")
            await stall(kind, cluster, groups)
        await note_commits("the end")
        load.cancel_scope.cancel()
    for group in groups:
        with group.waiting("delivery of all messages"):
            while group.acked.keys() - group.got():  # noqa: ASYNC110 - a thread appends
                await trio.sleep(0.25)


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[ThirdPartyClient, Group | str]:
    """Run the drill once, and return each client's group, or the reason why it is unavailable."""
    home = tmp_path_factory.mktemp("position")
    found: dict[ThirdPartyClient, Group | str] = {}
    for number, client in enumerate(READERS):
        try:
            found[client] = Group(f"place-{number}", client, client.command(), home)
        except (chromium.Unavailable, java_home.Unavailable) as reason:
            found[client] = str(reason)
    if groups := [each for each in found.values() if isinstance(each, Group)]:
        with cluster_for_clients(home / "cluster") as cluster:
            killer = Killer(cluster)
            try:
                trio.run(drill, cluster, killer, groups)
            finally:
                for group in groups:
                    for member in group.members:
                        member.close()
                killer.returned()
    return found


@pytest.mark.parametrize("client", READERS, ids=lambda each: each.name.split()[0] + each.version)
def test_a_push_consumer_keeps_its_place(
    client: ThirdPartyClient, results: dict[ThirdPartyClient, Group | str]
) -> None:
    row = partial(Row, client=client.name, version=client.version, feature=FEATURE)
    if isinstance(group := results[client], str):
        record(row(result=NOT_TO_BE_HAD, note=group))
        pytest.skip(group)
    skipped = sorted(group.acked.keys() - group.got())
    old, others = group.repeats()
    note = f"{len(STALLS)} stalls; {len(old)} delivered again from below a commit, and {others} others"
    if group.replaced:
        note += f"; {group.replaced} members stopped reading and were replaced"
    if group.failed_starts:
        note += f"; {group.failed_starts} starts failed and were repeated"
    record(
        row(
            result=FAILED if group.stuck or skipped or old else PASSED,
            messages=len(group.acked),
            kills=len(STALLS),
            lost=len(skipped),
            note="; ".join(filter(None, (note, group.stuck))),
        )
    )
    assert not old, f"{len(old)} messages came again from below a commit"
    assert not skipped, f"{len(skipped)} messages were skipped; {group.stuck}"
    assert not group.stuck


@pytest.mark.parametrize(
    "client", [*READERS, *(each for each in GRPC if each.push)], ids=lambda each: each.name + each.version
)
def test_a_deployment_that_widens_the_filter_loses_nothing(client: ThirdPartyClient, tmp_path: Path) -> None:
    """The client is the old member, and trimq's is the new one."""
    try:
        group = Group("widened", client, client.command(), tmp_path)
    except (chromium.Unavailable, java_home.Unavailable) as reason:
        pytest.skip(str(reason))
    got: set[str] = set()

    async def take(message: trimq.Received) -> None:
        got.add(message.text)

    async def deploy(namesrv: str) -> None:
        async with trimq.connect(namesrv) as mq:
            await mq.admin.create_topic(group.name, queues=4)
            consume = mq.pop if client in GRPC else mq.subscribe
            wider = trimq.Tag("TagA || TagB || TagC")
            async with consume(group.name, group=group.name, filter=wider) as new, trio.open_nursery() as tasks:
                await tasks.start(new.run, take)
                group.join(namesrv)
                with trio.fail_after(PATIENCE_S):
                    while not group.got():
                        await mq.send(group.name, "old", tag="TagA")
                        await trio.sleep(0.25)
                for number in range(40):
                    await mq.send(group.name, str(number), tag="TagC", order_key=str(number))
                    await mq.send(group.name, "old", tag="TagA", order_key=str(number))
                await trio.sleep(12)  # the old member commits
                group.members[0].close()
                with trio.move_on_after(PATIENCE_S):
                    while len(got - {"old"}) < 40:  # noqa: ASYNC110
                        await trio.sleep(0.25)
                new.stop()

    with cluster_for_clients(tmp_path / "cluster", groups=1) as cluster:
        try:
            trio.run(deploy, cluster.namesrv_address)
        finally:
            for member in group.members:
                member.close()
    assert got - {"old"} == {str(number) for number in range(40)}
    assert set(group.got()) == {"old"}
