"""The state of one running program: the model, the cluster, and the clients that are connected to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path
from typing import Any

import trio

import trimq
from tests.spec.deployment import SECRET, Deployment, OpenBlock, Output, open_sender
from tests.spec.members import Member, member_of
from tests.spec.model import GRPC, LITE, MAX_ATTEMPTS, Message, Model, Subscription, Violation
from tests.spec.workers import PROCESS_S, Worker
from trimq.errors import TrimqError

TOPICS = ("orders", "eu_orders", "eu_refunds")
GROUPS = ("billing", "billing_eu", "billing_orders", "screens")
"""The first three collide when joined to a topic name with `_`. "screens" is the broadcast group."""
PATIENCE_S = 70.0
"""Longer than a client's route refresh plus a rebalance, and longer than a crashed member's lock lasts."""
RETRIES_S = 40.0
"""The longest total of a message's retry delays, which is that of the default policy."""
FED_KINDS = ("plain", "logical", "priority")
"""The kinds of topic that keep a message until it is read, and need no key."""


def encode(message: Message, **more: Any) -> trimq.Message:
    return trimq.Message(
        topic=message.topic.name,
        body=b"" if message.tombstone else b"%d" % message.number,
        tag=message.tag,
        keys=[message.key] if message.key else [],
        **{"lite_topic" if message.topic.kind == "lite" else "order_key": message.key},
        properties={"text": message.text} if message.text else {},
        **more,
    )


class Stage:
    def __init__(self, deployment: Deployment, folder: Path) -> None:
        self.deployment, self.folder = deployment, folder
        self.setup = deployment.setup
        self.model = Model(trio.current_time)
        self.members: dict[str, Member] = {}
        self.colleagues: dict[str, list[Worker]] = {}
        """The further members of the groups in `members`, oldest first."""
        self._hosts = 0
        self.tables: dict[str, OpenBlock] = {}
        self.drained_at = -inf
        self.ever_deleted: set[str] = set()
        self.recallable: list[tuple[Message, trimq.Receipt]] = []
        self.committed: set[str] = set()
        """Ids of the messages that the transaction check commits. It rolls back all others."""
        self.fifo: dict[str, bool] = {}
        """Whether each consumer group that was configured for gRPC is ordered."""
        self._nursery = deployment.sim.nursery
        self._clients: dict[str, OpenBlock] = {}

    # Clients

    async def connect(self) -> None:
        if self.setup.master_slave:
            for group in self.model.replica_groups:
                await (await self.operator()).admin.set_strategy(group, "sync")
            await trio.sleep(3)  # until the slaves are in sync
            self.model.reached["master-slave"] += 1
        if self.setup.accounts:
            sendable = [word for topic in TOPICS if topic not in self.model.revoked for word in ("--send", topic)]
            await self.run("account", "add", "shop", "--secret", SECRET, "--send", "ballast", *sendable)
            await self.run("account", "add", "worker", "--secret", SECRET, "--read", "*", "--use", "*")
            await self.followers_current()

    async def followers_current(self) -> None:
        """Wait for the next heartbeat, from which followers learn that an entry is committed."""
        if self.setup.nodes > 1:
            await trio.sleep(1)

    async def disconnect(self) -> None:
        for group in list(self.members):
            await self.leave(group)
        for held in [*self.tables.values(), *self._clients.values()]:
            await held.close()
        self.tables.clear()
        self._clients.clear()
        self.recallable.clear()

    async def operator(self) -> trimq.Client:
        return await self._client("operator", self.deployment.connect)

    async def sender(self, *, fresh: bool = False) -> tuple[trimq.Client, trimq.Producer]:
        """Return the long-lived sender, whose routes may be stale, or with `fresh` one with current routes."""

        async def check(message: trimq.Received) -> trimq.Outcome:
            return trimq.Outcome.COMMIT if message.id in self.committed else trimq.Outcome.ROLLBACK

        return await self._client("fresh" if fresh else "sender", lambda: open_sender(self.deployment, check))

    async def _client(self, name: str, connect: Callable[[], object]) -> object:
        if name not in self._clients:
            self._clients[name] = await self.hold(connect())
        return self._clients[name].value

    async def hold(self, block: object) -> OpenBlock:
        return await OpenBlock.open(self._nursery, block)

    async def routes_changed(self) -> None:
        await trio.sleep(0.1)  # until the name server has them
        if fresh := self._clients.pop("fresh", None):
            await fresh.close()

    # Commands

    async def attempt(self, *words: object) -> Output:
        return await self.deployment.command(*words)

    async def run(self, *words: object, on: Deployment | None = None) -> Output:
        """Run a command that must succeed."""
        output = await (on or self.deployment).command(*words, source=self.deployment)
        if not output.ok:
            raise Violation("command", f"trimq {' '.join(map(str, words))}: {output.stdout} {output.errors}")
        return output

    # Messages for one group

    def can_feed(self, sub: Subscription, kinds: tuple[str, ...] = FED_KINDS) -> bool:
        """Return whether a message that is sent to the group's topic now is certain to be owed to it."""
        topic = self.model.topics.get(sub.source)
        if topic is None or topic.name in self.model.revoked or sub.unconfirmed:
            return False
        return topic.kind in kinds and sub.reads(topic)

    async def feed(self, sub: Subscription, queue: trimq.Queue | None = None, **fields: Any) -> Message:
        """Send a message that passes the group's filter."""
        _, producer = await self.sender(fresh=True)
        message = self.model.new_message(sub.source, tag=sub.tag or "red", **fields)
        self.model.store(message)
        await producer.send(encode(message), queue=queue)
        return message

    # Consumers

    async def join(
        self, group: str, source: str, tag: str | None, start: str, mode: str, make: Any = member_of, **plan: object
    ) -> Member:
        fifo = mode == "grpc-fifo"
        if self.fifo.get(group, None if mode in GRPC else False) != fifo:
            await self.run("admin", "updateSubGroup", "-g", group, "-r", MAX_ATTEMPTS - 1, "-o", fifo)
            self.fifo[group] = fifo
            if known := self.model.subscriptions.get(group):
                known.retry_delays = ()  # the command restores the default
        sub = self.model.join(group, source, tag, start, mode)
        host = f"10.0.3.{GROUPS.index(group) + 1}"
        member = self.members[group] = make(self.deployment, self.model, sub, host)
        vars(member).update(plan)
        await self._nursery.start(member.run)
        await trio.sleep(0.2)  # a consumer that starts at the end fixes its start with its first poll
        return member

    async def add_colleague(self, sub: Subscription, make: Callable[..., Worker]) -> None:
        self._hosts += 1
        worker = make(self.deployment, self.model, sub, f"10.0.4.{self._hosts}")
        self.colleagues.setdefault(sub.group, []).append(worker)
        self.model.reached["several members"] += 1
        self.model.member_joined(sub)
        await self._nursery.start(worker.run)

    def all_members(self, sub: Subscription) -> list[Member]:
        return [self.members[sub.group], *self.colleagues.get(sub.group, ())] if sub.online else []

    @contextmanager
    def stalled(self, sub: Subscription) -> Iterator[None]:
        """Keep the group's handlers from starting. The block must be much shorter than a lease."""
        members, over = self.all_members(sub), trio.Event()
        for member in members:
            member.stalled_until = over
        try:
            yield
        finally:
            for member in members:
                member.stalled_until = None
            over.set()

    def poisoned(self, sub: Subscription) -> list[Worker]:
        """Return the workers that run a message which kills them."""
        return [worker for worker in self.all_members(sub) if worker.is_poisoned]

    async def restart_worker(self, sub: Subscription, worker: Worker, *, killed_by: Message) -> None:
        await worker.crash()
        self.model.member_killed(sub, killed_by)
        await trio.sleep(0.5)
        successor = worker.successor()
        if self.members[sub.group] is worker:
            self.members[sub.group] = successor
        else:
            colleagues = self.colleagues[sub.group]
            colleagues[colleagues.index(worker)] = successor
        await self._nursery.start(successor.run)

    async def remove_oldest(self, group: str, *, crash: bool) -> None:
        """Stop or crash the oldest member of a group that has several."""
        oldest, self.members[group] = self.members[group], self.colleagues[group].pop(0)
        await (oldest.crash() if crash else oldest.leave())
        self.model.member_left(self.model.subscriptions[group], crashed=crash)

    async def rejoin(self, sub: Subscription) -> None:
        if not sub.online and self.can_join(sub.source, sub.mode):
            await self.join(sub.group, sub.source, sub.tag, sub.start, sub.mode)

    def can_join(self, source: str, mode: str) -> bool:
        if mode in LITE:
            return source in self.model.topics and self.model.topics[source].kind == "lite"
        return "*" in source or source in self.model.topics

    async def leave(self, group: str) -> None:
        while self.colleagues.get(group):
            await self.remove_oldest(group, crash=False)
        member = self.members.pop(group)
        await member.leave()
        self.model.leave(group, polling=member.quota > 0)

    async def crash(self, group: str) -> None:
        while self.colleagues.get(group):
            await self.remove_oldest(group, crash=True)
        await self.members.pop(group).crash()
        self.model.leave(group, crashed=True)

    # Checks

    async def eventually(self, rule: str, difference: Callable[[], Awaitable[str]], within: float = PATIENCE_S) -> None:
        """Poll `difference` until it returns "". Raise `Violation` on timeout."""
        deadline, pause = trio.current_time() + within, 0.1
        while found := await difference():
            if trio.current_time() > deadline:
                raise Violation(rule, found)
            await trio.sleep(pause)
            pause = min(pause * 1.5, 3.0)

    async def settle(self, sub: Subscription) -> None:
        """Wait until the group's member has received every message that it is owed."""

        async def difference() -> str:
            if any(map(self.model.may_be_dead, self.model.pending(sub))):
                await self.letters_difference(sub)
            missing = [debt for debt in self.model.pending(sub) if sub.wants(debt.message)]
            return f"{sub.group} never got {', '.join(str(debt.message) for debt in missing)}" if missing else ""

        await self.eventually("lost", difference, self.patience(sub))

    def patience(self, sub: Subscription) -> float:
        """Return how long the group may need for all that it is owed."""
        seconds = PATIENCE_S
        for debt in sub.owed.values():
            message = debt.message
            seconds += MAX_ATTEMPTS * (PROCESS_S if message.hangs else message.takes)
            if message.hangs or (sub.retry_delays and message.handling.startswith("fail")):
                seconds += RETRIES_S
        return seconds

    async def lag_difference(self, sub: Subscription) -> str:
        admin = (await self.operator()).admin
        for member in self.all_members(sub):
            await member.commit()
        backlog_before = self.model.backlog(sub)
        lag = await admin.lag(sub.group)
        return self.model.compare_lag(sub, lag.messages, backlog_before)

    async def letters_difference(self, sub: Subscription) -> str:
        async with self.deployment.connect() as mq, mq.admin.dead_letters(sub.group) as letters:
            found = [(int(each.body), each.topic) async for each in letters.read(again=False) if each.body]
        return self.model.compare_letters(sub, found)

    def table_difference(self, table: trimq.Table) -> str:
        found = {key: int(value) for key, value in table.items()}
        expected = self.model.table(self.model.topics[table.topic])
        return "" if found == expected else f"the table {table.topic} holds {found}, not {expected}"

    async def check_open_table(self, name: str) -> None:
        """Check that a table is current after `sync`. It may raise instead if its topic has been deleted."""
        table, topic = self.tables[name].value, self.model.topics.get(name)
        try:
            if topic is not None and topic.kind == "compacted":
                await table.sync()
                if found := self.table_difference(table):
                    raise Violation("table", found)
                return
        except TrimqError:
            if name not in self.ever_deleted:
                raise
        await self.tables.pop(name).close()
