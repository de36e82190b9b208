"""Try every operation on every kind of topic, and write the results to docs/reference/topics.md.

    python -m tests.spec.topic_table

A cell says "yes" only if the operation had its effect. A refusal needs an entry in `REFUSALS`.
"""

from __future__ import annotations

import logging
import sqlite3
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import trio

import trimq
from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.spec.grpc_calls import GrpcCaller
from tests.support.bugs import run_simulation
from trimq import outbox
from trimq.errors import TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.sim import Simulation

PAGE = Path(__file__).parents[2] / "docs/reference/topics.md"
KINDS = {
    "plain": "`mq.admin.create_topic(name)`, or the first send",
    "logical": "`trimq topic spread`: its [queues move](logical-queues.md) between replica groups",
    "compacted": "`create_topic(name, compacted=True)`: it keeps the [newest message of each key](compaction.md)",
    "priority": "`create_topic(name, priority=True)`: each queue holds one [priority](consuming.md#priority)",
    "limited": "`trimq topic retention` on a plain topic: old messages are deleted, even if unconsumed",
    "lite": "`create_topic(name, lite=True)`: it is the parent of [lite topics](lite-topics.md)",
}


@dataclass(frozen=True)
class ExpectedRefusal:
    kinds: tuple[str, ...]
    operations: tuple[str, ...]
    error: str
    """A substring of the error message."""
    reason: str


REFUSALS = [
    ExpectedRefusal(
        ("compacted",),
        ("send without a key",),
        "key is missing",
        "Compaction keeps the newest message of each key, so every message needs one.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("send with a time to live",),
        "bring back an older value",
        "If a key's newest value expired, readers would see an older one again. Delete the key instead.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("send on a cron schedule",),
        "would bring back a key",
        "Each run of the schedule would restore the original value of a key that has since been changed or deleted.",
    ),
    ExpectedRefusal(
        ("priority",),
        ("send by gRPC with a message group",),
        "accepts only PRIORITY messages",
        "A message group requires delivery in send order, but a priority topic delivers by priority.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("add queues", "remove queues"),
        "each key must stay in its queue",
        "A key's values are ordered only within one queue. Changing the queue count would map it to another queue.",
    ),
    ExpectedRefusal(
        ("logical",),
        ("remove queues",),
        "number cannot be reduced",
        "The id and offsets of a logical queue are permanent. To scale down, use fewer replica groups.",
    ),
    ExpectedRefusal(
        ("plain", "compacted", "priority", "limited", "lite"),
        ("move a queue to another replica group",),
        "has plain queues",
        "Clients address these queues by replica group. Only logical queues can move.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("drain one of its replica groups",),
        "is compacted",
        "A drain discards consumed messages, but a compacted topic keeps its keys indefinitely. Copy it instead.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("limit age or size",),
        "keeps each key until it is deleted",
        "A compacted topic keeps each key until it is deleted, so retention limits do not apply to it.",
    ),
    ExpectedRefusal(
        ("compacted",),
        ("purge",),
        "is compacted and cannot be purged",
        "A compacted topic keeps each key until it is deleted. Delete its keys or the topic instead.",
    ),
    ExpectedRefusal(
        ("lite",),
        ("add queues", "remove queues"),
        "each lite topic must stay in its queue",
        "A lite topic is ordered within one queue. Changing the queue count would map it to another queue.",
    ),
    ExpectedRefusal(
        ("lite",),
        ("send by gRPC with a message group",),
        "accepts only LITE messages",
        "Over gRPC, a message must match its topic's type. Set a lite topic instead of a message group.",
    ),
    ExpectedRefusal(
        ("plain", "logical", "compacted", "priority", "limited"),
        ("consume lite topics",),
        "has no lite topics",
        "Only a topic of type `LITE` has lite topics.",
    ),
]


@dataclass
class Trial:
    """One cell of the table: an operation on a new topic of one kind."""

    deployment: Deployment
    mq: trimq.Client
    kind: str
    topic: str
    folder: Path

    async def create(self) -> None:
        if self.kind == "logical":
            await self.admin("topic", "spread", "-q", 2, "--yes")
        else:
            await self.declare(2)
        await trio.sleep(0.1)
        if self.kind == "limited":
            await self.admin("topicRetention", "--age", "1d")

    async def declare(self, queues: int) -> None:
        kinds = {
            "priority": self.kind == "priority",
            "compacted": self.kind == "compacted",
            "lite": self.kind == "lite",
        }
        await self.mq.admin.create_topic(self.topic, queues=queues, **kinds)

    async def admin(self, *words: object) -> str:
        return await self.command("admin", *words)

    async def command(self, *words: object, on: Deployment | None = None, topic: bool = True) -> str:
        selection = ("-t", self.topic) if topic else ()
        output = await (on or self.deployment).command(*words, *selection, source=self.deployment)
        if not output.ok:
            raise TrimqError(output.stdout + output.errors)
        return output.stdout

    def message(self, **fields: Any) -> trimq.Message:
        return trimq.Message(**{"topic": self.topic, "body": b"x", "keys": ["k"], "tag": "red", **fields})

    async def send(self, **fields: Any) -> trimq.Receipt:
        async with self.mq.producer() as producer:
            return await producer.send(self.message(**fields))

    async def holds(self, count: int, on: Deployment | None = None) -> None:
        async with (on or self.deployment).connect() as mq, mq.pull() as reader:
            for _ in range(10):
                if (found := len([each async for each in reader.iterate(self.topic)])) == count:
                    return
                await trio.sleep(0.5)
        raise AssertionError(f"{self.topic} holds {found} messages, not {count}")

    def consumer(self, how: str = "subscribe", **options: Any) -> Any:
        options = {"topic": self.topic, "group": f"of-{self.topic}", "start": trimq.Start.FIRST, **options}
        return getattr(self.mq, how)(**options)

    async def consume(self, how: str = "subscribe", **options: Any) -> None:
        await self.send()
        async with self.consumer(how, **options) as consumer:
            assert await (await anext(consumer)).ack()

    def grpc(self) -> GrpcCaller:
        return GrpcCaller(self.deployment.sim.clients(), "grpc", "")

    async def send_by_grpc(self, **system: Any) -> None:
        properties = pb.SystemProperties(message_id=self.topic, keys=["k"], **system)
        await self.grpc().send(
            pb.Message(topic=pb.Resource(name=self.topic), body=b"x", system_properties=properties), 0
        )
        await self.holds(1)


OPERATIONS: dict[str, Callable[[Trial], Awaitable[None]]] = {}


def operation(name: str) -> Callable[[Any], Any]:
    return lambda function: OPERATIONS.setdefault(name, function)


def sending(name: str, **fields: Any) -> None:
    @operation(name)
    async def _(trial: Trial) -> None:
        await trial.send(**fields)
        await trial.holds(1)


sending("send")
sending("send without a key", keys=[])
sending("send with an order key", order_key="k")
sending("send with a time to live", ttl=timedelta(hours=1))
sending("send with a delay", delay=timedelta(seconds=1))
sending("send with a delay level", delay_level=1)


@operation("recall a delayed message")
async def _(trial: Trial) -> None:
    async with trial.mq.producer() as producer:
        assert await producer.recall(await producer.send(trial.message(delay=timedelta(seconds=1))))
    await trio.sleep(2)
    await trial.holds(0)


@operation("send a batch")
async def _(trial: Trial) -> None:
    async with trial.mq.producer() as producer:
        await producer.send_batch([trial.message(), trial.message()])
    await trial.holds(2)


@operation("send atomically")
async def _(trial: Trial) -> None:
    async with trial.mq.producer() as producer:
        await producer.send_atomic([trial.message(), trial.message(topic="other")])
    await trial.holds(1)


@operation("send in a transaction")
async def _(trial: Trial) -> None:
    async def check(_: trimq.Received) -> trimq.Outcome:
        return trimq.Outcome.COMMIT

    async with trial.mq.producer("bookings", check=check) as producer, producer.transaction(trial.message()):
        await trial.holds(0)
    await trial.holds(1)


@operation("send through the outbox")
async def _(trial: Trial) -> None:
    path = trial.folder / f"{trial.topic}.db"
    with closing(sqlite3.connect(path)) as db:
        outbox.create(db)
        with db:
            outbox.put(db, trial.message())
        async with outbox.open_relay(trial.mq, path) as relay:
            await relay.drain()
        if failed := outbox.failed(db):
            raise TrimqError(str(failed))
    await trial.holds(1)


@operation("send on a cron schedule")
async def _(trial: Trial) -> None:
    await trial.mq.repeat(trial.topic, "x", name="often", cron="* * * * * *", keys=["k"])
    async with trial.consumer() as consumer:
        await anext(consumer)
    assert await trial.mq.admin.cancel_schedule(trial.topic, "often")


@operation("send by gRPC")
async def _(trial: Trial) -> None:
    typed = {"priority": {"priority": 1, "message_type": pb.PRIORITY}, "lite": {"lite_topic": "k"}}
    await trial.send_by_grpc(**typed.get(trial.kind, {}))


@operation("send by gRPC with a message group")
async def _(trial: Trial) -> None:
    await trial.send_by_grpc(message_group="k", message_type=pb.FIFO)


@operation("request and reply")
async def _(trial: Trial) -> None:
    async def respond(request: trimq.Received) -> None:
        await request.reply(b"y")

    async with trial.consumer() as consumer, trio.open_nursery() as nursery:
        nursery.start_soon(consumer.run, respond)
        assert (await trial.mq.request(trial.topic, b"x", keys=["k"])).body == b"y"
        nursery.cancel_scope.cancel()


operation("subscribe")(lambda trial: trial.consume())
operation("subscribe in order")(lambda trial: trial.consume(ordered=True))
operation("subscribe in broadcast mode")(lambda trial: trial.consume(mode="broadcast"))
operation("subscribe by wildcard")(lambda trial: trial.consume(topic=f"{trial.topic}*"))
operation("subscribe with an SQL filter")(lambda trial: trial.consume(filter=trimq.Sql("TAGS = 'red'")))
operation("pop")(lambda trial: trial.consume("pop"))
operation("pop in order")(lambda trial: trial.consume("pop", ordered=True))
operation("pop by wildcard")(lambda trial: trial.consume("pop", topic=f"{trial.topic}*"))


@operation("consume lite topics")
async def _(trial: Trial) -> None:
    await trial.send(lite_topic="k")
    async with trial.mq.lite(trial.topic, group=f"of-{trial.topic}", lite_topics="k") as consumer:
        assert await (await anext(consumer)).ack()


@operation("receive by gRPC")
async def _(trial: Trial) -> None:
    await trial.send()
    responses = []
    for queue in await trial.grpc().route(trial.topic, pb.READ):
        request = pb.ReceiveMessageRequest(group=pb.Resource(name=trial.topic), message_queue=queue, batch_size=1)
        request.invisible_duration.seconds, request.long_polling_timeout.nanos = 3600, 10**8
        async with trial.grpc().channel(queue) as channel:
            responses += await channel.call("ReceiveMessage", request, also_ok=Code.MESSAGE_NOT_FOUND)
    assert [each.message.body for each in responses if each.HasField("message")] == [b"x"]


@operation("read as a table")
async def _(trial: Trial) -> None:
    async with trial.mq.table(trial.topic) as table:
        await table.put("k", b"x")
        assert table.copy() == {"k": b"x"}


@operation("retry, dead-letter and redrive")
async def _(trial: Trial) -> None:
    await trial.send()
    async with trial.consumer() as consumer:
        await (await anext(consumer)).retry(timedelta(seconds=1))
        await (await anext(consumer)).dead_letter("on purpose")
        await trio.sleep(0.1)
        async with trial.mq.admin.dead_letters(consumer.group) as letters:
            assert [result.ok async for result in letters.redrive()] == [True]
        assert (await anext(consumer)).topic == trial.topic


@operation("reset a consumer group")
async def _(trial: Trial) -> None:
    await trial.consume()
    await trial.mq.admin.reset(f"of-{trial.topic}", trial.topic, to=trimq.Start.FIRST)
    async with trial.consumer() as consumer:
        await anext(consumer)


@operation("find a message by key")
async def _(trial: Trial) -> None:
    receipt = await trial.send()
    await trio.sleep(0.1)
    assert [each.id for each in await trial.mq.admin.find(trial.topic, "k")] == [receipt.id]


async def _queue_count(trial: Trial) -> int:
    await trio.sleep(0.1)
    async with trial.deployment.connect() as mq, mq.pull() as reader:
        return len(await reader.queues(trial.topic))


async def _resize(trial: Trial, queues: int) -> None:
    before = await _queue_count(trial)
    await (trial.admin("topic", "spread", "-q", queues, "--yes") if trial.kind == "logical" else trial.declare(queues))
    assert await _queue_count(trial) == before * queues // 2


operation("add queues")(lambda trial: _resize(trial, 3))
operation("remove queues")(lambda trial: _resize(trial, 1))


@operation("move a queue to another replica group")
async def _(trial: Trial) -> None:
    await trial.send()
    assert "1 moved" in await trial.admin("topic", "move", "-q", 0, "--to", "broker-b", "--yes")
    await trial.holds(1)


@operation("drain one of its replica groups")
async def _(trial: Trial) -> None:
    deployment = await trial.deployment.start_another(2)
    try:
        async with deployment.connect() as mq:
            own = replace(trial, deployment=deployment, mq=mq)
            await own.create()
            async with mq.producer() as producer, own.consumer() as consumer:
                for queue in await producer.queues(own.topic):
                    await producer.send(own.message(), queue=queue)
                    await (await anext(consumer)).ack()
        await own.command("admin", "group", "drain", "-g", "broker-b", "--wait", 45, "--yes", topic=False)
    finally:
        await deployment.shut_down()


@operation("limit age or size")
async def _(trial: Trial) -> None:
    await trial.send()
    await trial.admin("topicRetention", "--age", "1s")
    await trio.sleep(12)
    await trial.holds(0)


@operation("purge")
async def _(trial: Trial) -> None:
    await trial.send()
    await trial.admin("purgeTopic", "--yes")
    await trial.holds(0)


@operation("delete and create again")
async def _(trial: Trial) -> None:
    await trial.send()
    await trial.admin("deleteTopic", "--yes")
    await trio.sleep(0.1)
    await trial.create()
    await trial.holds(0)


@operation("back up and restore")
async def _(trial: Trial) -> None:
    await trial.send()
    target = await trial.deployment.start_another(2)
    await trial.command("backup", trial.folder / trial.topic)
    await trial.command("restore", trial.folder / trial.topic, on=target)
    await trial.holds(1, on=target)
    await target.shut_down()


@operation("mirror")
async def _(trial: Trial) -> None:
    await trial.send()
    target = await trial.deployment.start_another(2)
    await trial.command("mirror", trial.folder / trial.topic, "--from", "source:1", "--until-quiet", 1, on=target)
    await trial.holds(1, on=target)
    await target.shut_down()


def try_all(kind: str) -> dict[str, str]:
    """Return the error message of each operation on this kind of topic, or "" where it succeeds."""
    results: dict[str, str] = {}

    async def scenario(sim: Simulation) -> None:
        deployment = Deployment(sim, Setup())
        await trio.sleep(0.3)
        async with deployment.connect() as mq:
            await mq.admin.create_topic("other", queues=1)
        for number, (name, run) in enumerate(OPERATIONS.items()):
            async with deployment.connect(timeout=5) as mq:
                trial = Trial(deployment, mq, kind, f"{kind}-{number:02}", Path(folder))
                await trial.create()
                try:
                    with trio.fail_after(60):
                        await run(trial)
                    results[name] = ""
                except TrimqError as error:
                    results[name] = str(error)
                except Exception as error:
                    error.add_note(f"{name} on a {kind} topic")
                    raise

    with tempfile.TemporaryDirectory() as folder, simulated_tools():
        run_simulation(scenario, seed=0, settings=Setup().settings())
    return results


def render() -> str:
    results = {kind: try_all(kind) for kind in KINDS}
    used: set[tuple[str, str]] = set()

    def cell(kind: str, name: str) -> str:
        if not (error := results[kind][name]):
            return "yes"
        for number, each in enumerate(REFUSALS, 1):
            if kind in each.kinds and name in each.operations and each.error in error:
                used.add((kind, name))
                return f"refused ({number})"
        raise AssertionError(f"{name} on a {kind} topic is refused without a listed reason: {error}")

    rows = [f"| {name} | {' | '.join(cell(kind, name) for kind in KINDS)} |" for name in OPERATIONS]
    listed = {(kind, name) for each in REFUSALS for kind in each.kinds for name in each.operations}
    assert listed == used, f"these work, although REFUSALS lists them: {sorted(listed - used)}"
    lines = [
        "# Kinds of topics",
        "",
        "This page shows which operations work on which kind of topic. `python -m tests.spec.topic_table` generates it",
        "by trying each cell on a simulated cluster with two replica groups.",
        "",
        "| kind | created by |",
        "|---|---|",
        *(f"| {kind} | {text} |" for kind, text in KINDS.items()),
        "",
        "[Tiering](tiering.md) is a setting of the broker and applies to topics of every kind. A message's `priority`",
        "takes effect only in a priority topic, and [excludes some operations](consuming.md#priority). A message with",
        "a `lite_topic` cannot be sent on a cron schedule. Over gRPC, each message to these two kinds of topic must",
        "name its priority or lite topic.",
        "",
        "## Operations",
        "",
        f"| operation | {' | '.join(KINDS)} |",
        "|---" * (len(KINDS) + 1) + "|",
        *rows,
        "",
        "## Why operations are refused",
        "",
        *(f"{number}. {each.reason}" for number, each in enumerate(REFUSALS, 1)),
    ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    logging.disable()
    PAGE.write_text(render())
