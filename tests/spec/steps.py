"""The steps that programs are made of.

To add a step, write a class with the `@step` decorator. Each field lists the values that the generator draws from. Put
the simplest first, because it is the default and the shrinker tries it. `enabled` returns whether the step applies in
the current state. Disabled steps are skipped, so any subsequence of a program is a valid program. `run` updates the
model, then the cluster.
"""

from __future__ import annotations

import json
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from typing import Any

import trio

import trimq
from broker.topics.keys import EXPIRED_S
from tests.spec.deployment import SEGMENT_BYTES, open_table
from tests.spec.grpc_calls import GrpcCaller
from tests.spec.members import INVISIBLE_S
from tests.spec.model import (
    GRPC,
    LITE,
    LITE_TOPICS,
    RACE_S,
    RETENTION_S,
    TIMER_LAG_S,
    Message,
    Subscription,
    Topic,
    Violation,
)
from tests.spec.stage import FED_KINDS, GROUPS, TOPICS, Stage, encode
from trimq import outbox
from trimq.errors import SendUnknown, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.sim.cluster import CLIENT_PORT, START_MS

STEPS: dict[type[Step], float] = {}
"""The weight with which each kind of step is drawn."""
LITE_STEPS: dict[type[Step], float] = {}
"""Additional steps for programs with lite topics."""


class Step:
    def enabled(self, stage: Stage) -> bool:
        return True

    async def run(self, stage: Stage) -> None:
        raise NotImplementedError

    @classmethod
    def draw(cls, rng: random.Random) -> Step:
        return cls(**{each.name: rng.choice(each.metadata["values"]) for each in fields(cls)})

    def __repr__(self) -> str:
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        given = [f"{each.name}={values[each.name]!r}" for each in fields(self) if values[each.name] != each.default]
        return f"{type(self).__name__}({', '.join(given)})"


def step(weight: float, table: dict[type[Step], float] = STEPS) -> Callable[[type], type]:
    def register(cls: type) -> type:
        made = dataclass(frozen=True, repr=False, kw_only=True)(cls)
        if weight:
            table[made] = weight
        return made

    return register


def one_of(*values: object) -> Any:
    """Declare a field with these possible values. A value that is listed twice is drawn twice as often."""
    return field(default=values[0], metadata={"values": values})


@step(0)
class OnTopic(Step):
    topic: str = one_of(*TOPICS)

    def enabled(self, stage: Stage) -> bool:
        return self.topic in stage.model.topics and self.suits(stage.model.topics[self.topic], stage)

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return True


@step(0)
class OnGroup(Step):
    group: str = one_of(*GROUPS)

    def enabled(self, stage: Stage) -> bool:
        sub = stage.model.subscriptions.get(self.group)
        return sub is not None and self.suits(sub, stage)

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return sub.mode != "broadcast"


def _open_groups(stage: Stage) -> list[str]:
    return [group for group in stage.model.replica_groups if group not in stage.model.drained]


# Topics


@step(12)
class CreateTopic(Step):
    topic: str = one_of(*TOPICS)
    kind: str = one_of("plain", "plain", "logical", "logical", "logical", "compacted", "priority", "limited")
    queues: int = one_of(1, 2)
    only_on: str | None = one_of(None, None, "broker-a", "broker-b")

    def enabled(self, stage: Stage) -> bool:
        return self.topic not in stage.model.topics and self._is_possible(stage)

    def _is_possible(self, stage: Stage) -> bool:
        needs_raft = self.kind == "logical"
        return self.only_on in (None, *_open_groups(stage)) and not (needs_raft and stage.setup.master_slave)

    async def run(self, stage: Stage) -> None:
        groups = [self.only_on] if self.only_on else _open_groups(stage)
        stage.model.create_topic(self.topic, self.kind, self.queues, self.only_on)
        if self.kind == "logical":
            placement = [word for group in groups for word in ("-g", group)]
            await stage.run("admin", "topic", "spread", "-t", self.topic, "-q", self.queues, *placement, "--yes")
        else:
            kinds = {
                "priority": self.kind == "priority",
                "compacted": self.kind == "compacted",
                "lite": self.kind == "lite",
            }
            await (await stage.operator()).admin.create_topic(self.topic, queues=self.queues, groups=groups, **kinds)
        await stage.routes_changed()
        if self.kind == "limited":
            await stage.run("admin", "topicRetention", "-t", self.topic, "--age", f"{RETENTION_S}s")


@step(0.7)
class DeleteTopic(OnTopic):
    async def run(self, stage: Stage) -> None:
        stage.model.begin_deletion(self.topic)
        await stage.run("admin", "deleteTopic", "-t", self.topic, "--yes")
        stage.model.delete_topic(self.topic)
        stage.ever_deleted.add(self.topic)
        await stage.routes_changed()


@step(2.5)
class RecreateTopic(CreateTopic):
    """Delete a topic and recreate it at once, while its timers or half messages may still be pending."""

    def enabled(self, stage: Stage) -> bool:
        topic = stage.model.topics.get(self.topic)
        waiting = topic is not None and any(message.visible_by > trio.current_time() for message in topic.messages)
        return waiting and self._is_possible(stage)

    async def run(self, stage: Stage) -> None:
        await DeleteTopic(topic=self.topic).run(stage)
        await super().run(stage)


@step(2)
class AddQueues(OnTopic):
    """Add a queue, and extend a plain topic to all replica groups.

    A compacted topic's keys must stay in their queues, and a parent of lite topics only gains replica groups.
    """

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.queues < 4

    async def run(self, stage: Stage) -> None:
        topic, admin = stage.model.topics[self.topic], (await stage.operator()).admin
        if topic.kind == "compacted":
            try:
                await admin.create_topic(self.topic, queues=topic.queues, groups=_open_groups(stage), compacted=True)
            except TrimqError:
                pass
        elif topic.kind == "lite":
            topic.layout += 1
            await admin.create_topic(self.topic, queues=topic.queues, groups=_open_groups(stage), lite=True)
        else:
            topic.queues += 1
            topic.layout += 1
            if topic.kind == "logical":
                await stage.run("admin", "topic", "spread", "-t", self.topic, "-q", topic.queues, "--yes")
            else:
                priority = topic.kind == "priority"
                await admin.create_topic(self.topic, queues=topic.queues, groups=_open_groups(stage), priority=priority)
        await stage.routes_changed()


@step(1)
class RemoveQueue(OnTopic):
    """Close the last queue for writing, then for reading, which is refused while it has unconsumed messages."""

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind in ("plain", "limited") and topic.queues > 1 and not stage.model.drained

    async def run(self, stage: Stage) -> None:
        topic = stage.model.topics[self.topic]
        topic.layout += 1
        update = ("admin", "updateTopic", "-t", self.topic, "-w", topic.queues - 1, "-r")
        await stage.run(*update, topic.queues)
        if (await stage.attempt(*update, topic.queues - 1)).ok:
            topic.queues -= 1
        stage.model.let_go(topic, hidden=True)  # some replica groups may have accepted it
        await stage.routes_changed()


@step(5)
class MoveQueue(OnTopic):
    queue: int = one_of(0, 0, 1, 2)
    to: str = one_of("broker-b", "broker-a", "broker-c")

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind == "logical" and self.queue < topic.queues and self.to in _open_groups(stage)

    async def run(self, stage: Stage) -> None:
        await stage.run("admin", "topic", "move", "-t", self.topic, "-q", self.queue, "--to", self.to, "--yes")


@step(0.7)
class Purge(OnTopic):
    async def run(self, stage: Stage) -> None:
        if stage.model.topics[self.topic].kind != "compacted":
            stage.model.purge(self.topic)
            await stage.run("admin", "purgeTopic", "-t", self.topic, "--yes")
        elif (await stage.attempt("admin", "purgeTopic", "-t", self.topic, "--yes")).ok:
            raise Violation("refusal", f"the compacted topic {self.topic} was purged")


# Sends


@step(0)
class Sending(OnTopic):
    key: str | None = one_of(None, "k1", "k1", "k2")
    tag: str = one_of("red", "red", "blue")
    handling: str = one_of(*["ack"] * 5, "fail once", "fail once", "fail always", "reject", "release once")
    text: str = one_of(*[""] * 6, "ü 雪 \U0001f600", 'a=b;"c"\n\\\t\x00', " ")

    def message(self, stage: Stage, topic: str = "", **more: Any) -> Message:
        topic = topic or self.topic
        kind = stage.model.topics[topic].kind if topic in stage.model.topics else ""
        key = None if kind == "priority" else self.key
        chosen = {"key": key, "tag": self.tag, "handling": self.handling, "text": self.text}
        return stage.model.new_message(topic, **chosen | more)

    async def producer(self, stage: Stage) -> trimq.Producer:
        return (await stage.sender(fresh=self.key is not None))[1]

    async def expect(self, stage: Stage, messages: list[Message], send: Any, *, may_refuse: bool = False) -> Any:
        """Await `send()` and compare its outcome with the model's. Returns None if the send was refused."""
        model = stage.model
        reason = next(filter(None, map(model.refusal, messages)), "")
        for message in () if reason else messages:
            model.store(message)
        try:
            with trio.move_on_after(1 if reason else inf):
                result = await send()
                if reason:
                    raise Violation("refusal", f"{messages[0]} was accepted although {reason}")
                for message in messages:
                    model.confirm(message)
                return result
        except TrimqError as error:
            if not reason and (not may_refuse or isinstance(error, SendUnknown)):
                raise Violation("send", f"{messages[0]} was not accepted: {error}") from None
        for message in () if reason else messages:
            model.withdraw(message)
        return None


@step(16)
class Send(Sending):
    ttl: int | None = one_of(*[None] * 8, 1, 3600)

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        message = self.message(stage, expires=trio.current_time() + (self.ttl or inf))
        ttl = timedelta(seconds=self.ttl) if self.ttl else None
        priority = message.number % 3 if message.topic.kind == "priority" else None
        await self.expect(stage, [message], lambda: producer.send(encode(message, ttl=ttl, priority=priority)))


@step(0.5)
class SendInvalid(Sending):
    """Send to a topic that does not exist or, if it exists, with a separator in a property."""

    def enabled(self, stage: Stage) -> bool:
        return True

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        message = self.message(stage, text="a\x01b" if self.topic in stage.model.topics else "")
        await self.expect(stage, [message], lambda: producer.send(encode(message)))


@step(5)
class SendBatch(Sending):
    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        messages = [self.message(stage), self.message(stage, handling="ack"), self.message(stage, handling="ack")]
        await self.expect(stage, messages, lambda: producer.send_batch([encode(each) for each in messages]))


@step(3)
class SendAtomic(Sending):
    """Send to two topics atomically. This may be refused, because both queues must be in one replica group."""

    other: str = one_of(*TOPICS)

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return self.other in stage.model.topics

    async def run(self, stage: Stage) -> None:
        _, producer = await stage.sender(fresh=True)  # an atomic send is not redirected when its route is stale
        messages = [self.message(stage, topic, keeps_order=False) for topic in (self.topic, self.other)]
        encoded = [encode(each) for each in messages]
        await self.expect(stage, messages, lambda: producer.send_atomic(encoded), may_refuse=self.other != self.topic)


@step(5)
class SendDelayed(Sending):
    by: str = one_of("timer", "timer", "level")

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind != "compacted"

    async def run(self, stage: Stage) -> None:
        producer = await self.producer(stage)
        message = self.message(stage, due=trio.current_time() + (2 if self.by == "timer" else 1))
        delay = {"delay": timedelta(seconds=2)} if self.by == "timer" else {"delay_level": 1}
        receipt = await self.expect(stage, [message], lambda: producer.send(encode(message, **delay)))
        if receipt and self.by == "timer":
            stage.recallable.append((message, receipt))


@step(4)
class Recall(Step):
    """Cancel the newest delayed message."""

    def enabled(self, stage: Stage) -> bool:
        topic = stage.recallable[-1][0].topic if stage.recallable else None
        return topic is not None and not topic.deleted and topic.name not in stage.model.revoked

    async def run(self, stage: Stage) -> None:
        message, receipt = stage.recallable.pop()
        if message.due < trio.current_time() - TIMER_LAG_S:
            return  # its replica group may be gone
        if await (await stage.sender())[1].recall(receipt):
            stage.model.withdraw(message)
        elif trio.current_time() < message.due - 0.5:
            raise Violation("effect", f"{message} was not recalled although it was still waiting")


@step(2)
class SendScheduled(Sending):
    """Create a cron schedule whose only occurrence this year is in two seconds."""

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind != "compacted" and not stage.model.drained

    async def run(self, stage: Stage) -> None:
        mq, _ = await stage.sender(fresh=True)
        message = self.message(stage, key=None, due=int(trio.current_time()) + 2)
        at = datetime.fromtimestamp(START_MS // 1000 + message.due, UTC)
        options = {"tag": message.tag, "properties": encode(message).properties, "name": f"once-{message.number}"}
        cron = f"{at.second} {at.minute} {at.hour} {at.day} {at.month} *"
        await self.expect(stage, [message], lambda: mq.repeat(self.topic, str(message.number), cron=cron, **options))


@step(4)
class SendInTransaction(Sending):
    ending: str = one_of("commit", "rollback", "commit by check", "commit after a rollback")

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind != "compacted" or self.ending != "commit by check"

    async def run(self, stage: Stage) -> None:
        await stage.sender()  # it stays connected, and answers the broker's checks
        producer = await self.producer(stage)
        due = trio.current_time() + {"rollback": inf, "commit by check": 1}.get(self.ending, 0)
        message = self.message(stage, due=due, awaits_check=self.ending == "commit by check")

        async def send() -> None:
            encoded = encode(message)
            if self.ending == "commit after a rollback":
                async with producer.transaction(encoded) as transaction:
                    await transaction.rollback()
            async with producer.transaction(encoded) as transaction:
                if self.ending == "rollback":
                    await transaction.rollback()
                    return
                if self.ending == "commit by check":
                    stage.committed.add(transaction.id)
                    transaction.unknown()

        if self.ending != "rollback":
            await self.expect(stage, [message], send)
        elif not stage.model.refusal(message):
            await send()


@step(6)
class SendByGrpc(Sending):
    entry: int = one_of(0, 1, 2, 3)
    """The entry of the route that the client picks."""

    async def run(self, stage: Stage) -> None:
        lite = stage.model.topics[self.topic].kind == "lite"
        if lite or self.key:  # like `producer`, it needs a current route, and this sender's is cached by the broker
            await trio.sleep_until(stage.drained_at + EXPIRED_S)
        message = self.message(stage, **{"key": self.key or "k1"} if lite else {})
        request = pb.Message(topic=pb.Resource(name=self.topic), body=b"%d" % message.number)
        system = request.system_properties
        system.message_id, system.tag = f"{message.number:032X}", message.tag
        if message.text:
            request.user_properties["text"] = message.text
        if lite:
            system.lite_topic, system.message_type = message.key, pb.LITE
        elif message.key:
            system.message_group, system.message_type = message.key, pb.FIFO
            system.keys.append(message.key)
        if message.topic.kind == "priority":
            system.priority, system.message_type = message.number % 3, pb.PRIORITY
        client = GrpcCaller(stage.deployment.sim.clients(), "grpc-producer", "shop" if stage.setup.accounts else "")
        await self.expect(stage, [message], lambda: client.send(request, self.entry))


@step(1)
class SendByOutbox(Sending):
    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.name not in stage.model.revoked and (topic.kind != "compacted" or self.key is not None)

    async def run(self, stage: Stage) -> None:
        mq, _ = await stage.sender(fresh=True)
        message, path = self.message(stage), stage.folder / "outbox.db"

        async def send() -> None:
            with closing(sqlite3.connect(path)) as db:
                outbox.create(db)
                with db:
                    outbox.put(db, encode(message))
                async with outbox.open_relay(mq, path) as relay:
                    with trio.move_on_after(20):
                        await relay.drain()
                if outbox.pending(db) or outbox.failed(db):
                    raise TrimqError(f"it is still in the outbox: {outbox.failed(db)}")

        await self.expect(stage, [message], send)


@step(3)
class SendTombstone(OnTopic):
    key: str = one_of("k1", "k2")

    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind == "compacted"

    async def run(self, stage: Stage) -> None:
        _, producer = await stage.sender(fresh=True)
        message = stage.model.new_message(self.topic, key=self.key, tombstone=True)
        await Sending().expect(stage, [message], lambda: producer.send(encode(message)))


# Consumers


@step(14)
class Join(Step):
    """Start a member. `source`, `tag` and `start` apply only to a new group, but each member may change the mode."""

    group: str = one_of(*GROUPS)
    mode: str = one_of("push", "ordered", "pop", "pop", "pop-key", "pop-ordered", "grpc", "grpc-fifo")
    source: str = one_of(*TOPICS, "orders", "eu_*")
    tag: str | None = one_of(None, None, None, None, "red", "blue")
    """"red" is selected by a tag filter, "blue" by SQL."""
    start: str = one_of("first", "last")
    keep_mode: bool = one_of(False, True, True)

    def resolve(self, stage: Stage) -> tuple[str, str, str | None, str, str]:
        sub = stage.model.subscriptions.get(self.group)
        if sub is not None:
            return (
                self.group,
                sub.source,
                sub.tag,
                sub.start,
                sub.mode if self.keep_mode or sub.mode in LITE else self.mode,
            )
        mode = "broadcast" if self.group == "screens" else self.mode
        return self.group, self.source, self.tag, "last" if mode in GRPC else self.start, mode

    def enabled(self, stage: Stage) -> bool:
        _, source, _, _, mode = self.resolve(stage)
        return self.group not in stage.members and stage.can_join(source, mode) and not (mode in GRPC and "*" in source)

    async def run(self, stage: Stage) -> None:
        await stage.join(*self.resolve(stage))


@step(4, LITE_STEPS)
class CreateParent(CreateTopic):
    kind: str = one_of("lite")


@step(2, LITE_STEPS)
class RecreateParent(RecreateTopic):
    kind: str = one_of("lite")


@step(12, LITE_STEPS)
class JoinLite(Step):
    """Start a member that consumes lite topics. Its group stays a lite group permanently."""

    group: str = one_of(*GROUPS[:-1])
    mode: str = one_of(*LITE)
    source: str = one_of(*TOPICS)

    def enabled(self, stage: Stage) -> bool:
        sub = stage.model.subscriptions.get(self.group)
        fits = sub is None or (sub.mode in LITE and sub.source == self.source and not sub.online)
        return fits and stage.can_join(self.source, self.mode)

    async def run(self, stage: Stage) -> None:
        await stage.join(self.group, self.source, None, "first", self.mode)


@step(6, LITE_STEPS)
class ToggleLiteTopic(OnGroup):
    """Unsubscribe from a lite topic, or subscribe again."""

    name: str = one_of(*LITE_TOPICS)

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return sub.mode in LITE and stage.can_join(sub.source, sub.mode)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        stage.model.toggle_lite_topic(sub, self.name)
        for member in stage.all_members(sub):
            await member.change(self.name, self.name in sub.lite_topics)


@step(4, LITE_STEPS)
class SeekLiteTopic(ToggleLiteTopic):
    to: str = one_of("first", "last")

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return super().suits(sub, stage) and sub.online

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        stage.model.seek(sub, self.name, self.to)
        first, *others = stage.all_members(sub)
        await first.change(self.name, True, self.to)
        stage.model.reset_confirmed(sub)
        for member in others:
            await member.change(self.name, True)


@step(4)
class Visit(Join):
    """A member handles a few messages and leaves, releasing what it has prefetched."""

    count: int = one_of(1, 2)

    def enabled(self, stage: Stage) -> bool:
        sub = stage.model.subscriptions.get(self.group)
        return super().enabled(stage) and self.resolve(stage)[4] not in GRPC and sub is not None and not sub.unconfirmed

    async def run(self, stage: Stage) -> None:
        await stage.join(*self.resolve(stage), quota=self.count)
        await stage.leave(self.group)


@step(7)
class Leave(OnGroup):
    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return sub.online

    async def run(self, stage: Stage) -> None:
        await stage.leave(self.group)


@step(2)
class Crash(OnGroup):
    """Crash the member. If the group is offline, first start a member that hangs on its first message."""

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return sub.online or (stage.can_join(sub.source, sub.mode) and not sub.unconfirmed)

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        if not sub.online:
            await stage.join(sub.group, sub.source, sub.tag, sub.start, sub.mode, hangs=True)
        await stage.crash(self.group)


@step(3)
class OpenTable(OnTopic):
    def suits(self, topic: Topic, stage: Stage) -> bool:
        return topic.kind == "compacted" and self.topic not in stage.tables

    async def run(self, stage: Stage) -> None:
        stage.tables[self.topic] = await stage.hold(open_table(stage.deployment, self.topic))


@step(2)
class Reset(OnGroup):
    topic: str = one_of(*TOPICS)
    to: str = one_of("first", "last")

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return super().suits(sub, stage) and sub.source == self.topic in stage.model.topics and not sub.unconfirmed

    async def run(self, stage: Stage) -> None:
        stage.model.reset(self.group, self.topic, self.to)
        async with stage.deployment.connect() as mq:
            await mq.admin.reset(self.group, self.topic, to=trimq.Start(self.to))
            stage.model.reset_confirmed(stage.model.subscriptions[self.group])
        await trio.sleep(0.1)


@step(4)
class Redrive(OnGroup):
    to: str = one_of("group", "group", "topic")

    def suits(self, sub: Subscription, stage: Stage) -> bool:
        topics = [stage.model.messages[number].topic for number in [*sub.letters, *sub.handled]]
        writable = not any(topic.deleted or topic.kind == "compacted" for topic in topics)
        return super().suits(sub, stage) and bool(sub.letters) and (self.to == "group" or writable)

    async def run(self, stage: Stage) -> None:
        model, sub = stage.model, stage.model.subscriptions[self.group]
        await stage.eventually("dead letters", lambda: stage.letters_difference(sub), 10)

        def announce(letter: Any) -> Any:
            if letter.body:
                model.redrive(self.group, int(letter.body), self.to)
            return letter

        async with stage.deployment.connect() as mq, mq.admin.dead_letters(self.group) as letters:
            async for result in letters.redrive(to=self.to, edit=announce):
                if result.ok:
                    continue
                message = model.messages[int(result.letter.body)]
                if not message.topic.deleted:
                    raise Violation("redrive", f"{message}: {result.error}")
                model.redrive_refused(sub, message)


@step(1)
class DeleteGroup(OnGroup):
    def suits(self, sub: Subscription, stage: Stage) -> bool:
        return not sub.online

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions.pop(self.group)
        stage.fifo.pop(self.group, None)
        output = await stage.attempt("admin", "deleteSubGroup", "-g", self.group, "-r", "true", "--yes")
        if not output.ok and (sub.handled or "*" not in sub.source):
            raise Violation("command", f"deleteSubGroup {self.group}: {output.stdout} {output.errors}")
        await trio.sleep(0.1)


# Rights


@step(2)
class ToggleRight(OnTopic):
    """Revoke the producer's right to send to a topic, or grant it again."""

    def suits(self, topic: Topic, stage: Stage) -> bool:
        waiting = any(message.visible_by > trio.current_time() for message in topic.messages)
        # transaction checks need the right
        return stage.setup.accounts and (self.topic in stage.model.revoked or not waiting)

    async def run(self, stage: Stage) -> None:
        revoked = stage.model.revoked
        await stage.run("account", "grant" if self.topic in revoked else "revoke", "shop", "--send", self.topic)
        (revoked.remove if self.topic in revoked else revoked.append)(self.topic)
        await stage.followers_current()


# Replica groups and machines


@step(0.6)
class AddReplicaGroup(Step):
    def enabled(self, stage: Stage) -> bool:
        return "broker-c" not in stage.model.replica_groups

    async def run(self, stage: Stage) -> None:
        deployment = stage.deployment
        for node in deployment.sim.nodes:
            deployment.add_disk(node)
        hosts = [word for node in deployment.sim.nodes for word in ("--on", f"{node.ip}:{CLIENT_PORT}")]
        await stage.run("admin", "group", "create", "-g", "broker-c", *hosts)
        stage.model.replica_groups.append("broker-c")
        await deployment.wait_ready(["broker-c"])
        await trio.sleep(1)


@step(0.7)
class Drain(Step):
    """Drain broker-b, and optionally remove it once it is reported empty. No owed message may be lost."""

    remove: bool = one_of(False, True)

    def enabled(self, stage: Stage) -> bool:
        return "broker-b" in stage.model.replica_groups

    async def run(self, stage: Stage) -> None:
        model, drain = stage.model, ("admin", "group", "drain", "-g", "broker-b", "--yes", "--json", "--wait")
        model.drained = ["broker-b"]
        for topic in model.topics.values():
            topic.layout += topic.kind not in ("logical", "compacted")
        output = await stage.attempt(*drain, 0)
        stage.drained_at = trio.current_time()
        if not output.stdout and "is compacted" not in output.errors:
            raise Violation("command", f"group drain: {output.errors}")
        if (
            self.remove
            and output.stdout
            and all("stale routes" in reason for reason in json.loads(output.stdout)["left"])
        ):
            output = await stage.attempt(*drain, 40)
        for topic in model.topics.values():
            if topic.kind == "logical" or (output.ok and self.remove):
                model.let_go(topic)
        if output.ok and self.remove:
            model.disturb(True)  # its connections end
            await stage.run("admin", "group", "remove", "-g", "broker-b", "--force", "--yes")
            model.disturb(False)
            model.replica_groups.remove("broker-b")
            stage.deployment.sim.groups.remove("broker-b")
            stage.recallable.clear()
        await stage.routes_changed()


@step(0)
class Failure(Step):
    async def run(self, stage: Stage) -> None:
        stage.model.disturb(True)
        await self.fail(stage)
        await stage.deployment.wait_ready(stage.model.replica_groups)
        await trio.sleep(1.5)
        stage.model.disturb(False)

    async def fail(self, stage: Stage) -> None:
        raise NotImplementedError


@step(0.4)
class Restart(Failure):
    """All machines lose power."""

    async def fail(self, stage: Stage) -> None:
        for node in stage.deployment.sim.nodes:
            await node.kill(power=True)
        for node in stage.deployment.sim.nodes:
            await node.start()
        if stage.setup.master_slave:
            await self._promote_longer_slaves(stage)

    async def _promote_longer_slaves(self, stage: Stage) -> None:
        """Do what docs/reference/replication.md tells an operator to do if a slave has more data than its master."""
        sim, groups = stage.deployment.sim, stage.model.replica_groups
        await sim.until(lambda: all(map(sim.leader, groups)), 15)
        for group in groups:
            if sim.leader(group) is None:
                ends = {node.name: sim.replica(node, group).store.log.last.index for node in sim.nodes}
                if len(set(ends.values())) > 1:
                    await stage.run("admin", "group", "promote", "-g", group, "-r", max(ends, key=ends.get))


@step(2)
class Failover(Failure):
    of: str = one_of("broker-a", "broker-b")

    def enabled(self, stage: Stage) -> bool:
        return stage.setup.elects and self.of in stage.model.replica_groups

    async def fail(self, stage: Stage) -> None:
        sim = stage.deployment.sim
        await sim.until(lambda: sim.leader(self.of) is not None, 30)
        node = sim.leader(self.of)
        await node.kill()
        await sim.until(lambda: all(map(sim.leader, stage.model.replica_groups)), 30)
        await node.start()


@step(0.6)
class RebuildReplica(Failure):
    """A replica loses its disk, copies the log from the others, and then becomes the leader."""

    of: str = one_of("broker-a", "broker-b")

    def enabled(self, stage: Stage) -> bool:
        # A machine's first disk also records the replica groups that were created by command.
        return stage.setup.elects and stage.model.replica_groups == ["broker-a", "broker-b"]

    async def fail(self, stage: Stage) -> None:
        sim = stage.deployment.sim
        node, group = sim.nodes[2], ("-g", self.of)
        await stage.run("admin", "group", "remove-replica", *group, "-r", node.name, "--maintenance")
        await node.kill()
        node.disks[self.of].wipe()
        await node.start()
        await stage.deployment.wait_ready(stage.model.replica_groups)
        address = f"{node.ip}:{node.config(self.of).listen_port}"
        await stage.run("admin", "group", "add-replica", *group, "-a", address)
        await stage.run("admin", "group", "promote-learner", *group, "-r", node.name)
        await stage.run("admin", "group", "transfer", *group, "--to", node.name)


@step(1.5)
class FillSegment(Step):
    """Write enough to seal a segment in each replica group, so that earlier messages move to the tier."""

    def enabled(self, stage: Stage) -> bool:
        return stage.setup.tiered

    async def run(self, stage: Stage) -> None:
        async with stage.deployment.connect() as mq, mq.producer(compress_over=SEGMENT_BYTES) as producer:
            await mq.admin.create_topic("ballast", queues=1, groups=_open_groups(stage))
            await trio.sleep(0.1)
            for group in _open_groups(stage) * 3:
                message = trimq.Message(topic="ballast", body=bytes(SEGMENT_BYTES // 2))
                await producer.send(message, queue=trimq.Queue("ballast", group, 0))
        await trio.sleep(2)


@step(0.6)
class Migrate(Step):
    """Stop all clients, copy the cluster, shut it down, and continue with the copy."""

    by: str = one_of("backup", "mirror")

    def enabled(self, stage: Stage) -> bool:
        return not stage.model.drained

    async def run(self, stage: Stage) -> None:
        model, path = stage.model, stage.folder / f"copy-{trio.current_time()}"
        for group in list(stage.members):
            await stage.leave(group)
        target = await stage.deployment.start_another(len(model.replica_groups))
        # Open transactions are not copied, and a mirror copies delayed messages when they are due.
        await trio.sleep_until(max([0, *(message.visible_by for message in model.messages.values())]))
        await stage.disconnect()
        if self.by == "backup":
            await stage.run("backup", path)
            await stage.run("restore", path, on=target)
        else:
            mirror = "mirror", path, "--from", "source:1", "--until-quiet", 2
            with trio.fail_after(120):  # longer than any retry waits
                while True:  # as docs/reference/migration.md says
                    output = await target.command(*mirror, source=stage.deployment)
                    if "keep the source running" not in output.stdout + output.errors:
                        break
            limited = any(topic.kind == "limited" for topic in model.topics.values())
            if not output.ok and not (limited and "expired at the source" in output.errors):
                raise Violation("command", f"mirror: {output.stdout} {output.errors}")
        await stage.deployment.shut_down()
        model.copied()
        stage.deployment = target
        await stage.connect()
        await stage.routes_changed()


# Checks


@step(2)
class Wait(Step):
    seconds: float = one_of(0.5, 1.5)

    async def run(self, stage: Stage) -> None:
        await trio.sleep(self.seconds)


@step(1.5)
class Settle(Step):
    """Wait until every online member has received all that it is owed, and check every open table."""

    async def run(self, stage: Stage) -> None:
        for group in stage.members:
            await stage.settle(stage.model.subscriptions[group])
        for name in list(stage.tables):
            await stage.check_open_table(name)


@step(4)
class CheckLag(OnGroup):
    """Compare the lag. A group that is online and has nothing to do then gets a backlog, whose size is known."""

    async def run(self, stage: Stage) -> None:
        sub = stage.model.subscriptions[self.group]
        difference = partial(stage.lag_difference, sub)

        async def while_working() -> str:
            return await difference() if any(sub.wants(debt.message) for debt in stage.model.pending(sub)) else ""

        if sub.online:
            await stage.eventually("lag", while_working, stage.patience(sub))
        await stage.eventually("lag", difference, 70 if sub.online else 3)
        if sub.online and self._is_idle(stage, sub) and stage.can_feed(sub, (*FED_KINDS, "lite")):
            await self._check_backlog(stage, sub)

    def _is_idle(self, stage: Stage, sub: Subscription) -> bool:
        now = trio.current_time()
        has_delayed = any(message.visible_by >= now for message in stage.model.messages.values())
        return stage.model.lag(sub) == (0, 0) and not sub.running and not has_delayed

    async def _check_backlog(self, stage: Stage, sub: Subscription) -> None:
        """Compare the lag while two messages are unfinished, and again while the first waits for its retry."""
        difference = partial(stage.lag_difference, sub)
        key = "k1" if stage.model.topics[sub.source].kind == "lite" else None
        with stage.stalled(sub):
            await stage.feed(sub, key=key, handling="fail once")
            await stage.feed(sub, key=key)
            await trio.sleep(RACE_S)
            await stage.eventually("lag", difference, 0)
        await trio.sleep(2 * RACE_S)
        await stage.eventually("lag", difference, 2 * RACE_S)


@step(0)
class Finish(Step):
    """The last step of every program: all groups come online and settle, and no further message may arrive."""

    async def run(self, stage: Stage) -> None:
        model = stage.model
        for sub in list(model.subscriptions.values()):
            await stage.rejoin(sub)
            for name in sorted({*LITE_TOPICS} - sub.lite_topics):
                if (again := ToggleLiteTopic(group=sub.group, name=name)).enabled(stage):
                    await again.run(stage)
            await stage.rejoin(sub)
        await Settle().run(stage)
        await trio.sleep(INVISIBLE_S + 1)  # a lease that was not ended expires
        await Settle().run(stage)
        for sub in model.subscriptions.values():
            if sub.mode != "broadcast" and (sub.letters or sub.handled):
                await stage.eventually("dead letters", lambda sub=sub: stage.letters_difference(sub), 10)
        async with stage.deployment.connect() as mq, mq.pull() as reader:
            for topic in model.topics.values():

                async def difference(topic: Topic = topic) -> str:
                    found = [int(each.body) async for each in reader.iterate(topic.name) if each.body]
                    return model.compare_contents(topic, found)

                await stage.eventually("contents", difference)
                if topic.kind == "compacted":
                    async with mq.table(topic.name) as table:
                        if found := stage.table_difference(table):
                            raise Violation("table", found)
