"""Every way to send a message with an order key. Each is a block that yields `send(key, text)`.

`trimq.js` does not run in the simulator. `tests/interop/test_js_keys.py` gives it the routes of the same outages.
"""

import sqlite3
from contextlib import asynccontextmanager, closing
from hashlib import md5
from types import SimpleNamespace

import trio

from tests.spec.grpc_calls import GrpcCaller
from trimq import Message, Start, outbox
from trimq.app import App
from trimq.celery.session import Session
from trimq.grpc import rocketmq_pb2 as pb

SENDERS = {}


def sender(function):
    SENDERS[function.__name__.removeprefix("by_")] = asynccontextmanager(function)
    return function


@sender
async def by_send(sim, topic, folder):
    async with sim.client() as mq:
        yield lambda key, text: mq.send(topic, text, order_key=key)


@sender
async def by_batch(sim, topic, folder):
    async with sim.client() as mq, mq.producer() as producer:
        yield lambda key, text: producer.send_batch([Message.of(topic, text, order_key=key) for _ in range(2)])


@sender
async def by_stream(sim, topic, folder):
    async def send(key, text):
        async with producer.stream() as stream:
            await stream.send(Message.of(topic, text, order_key=key))

    async with sim.client() as mq, mq.producer() as producer:
        yield send


@sender
async def by_atomic_send(sim, topic, folder):
    async with sim.client() as mq, mq.producer() as producer:
        yield lambda key, text: producer.send_atomic([Message.of(topic, text, order_key=key)])


@sender
async def by_idempotent_send(sim, topic, folder):
    async with sim.client() as mq:
        yield lambda key, text: mq.send(topic, text, order_key=key, idempotency_key=text)


@sender
async def by_ordered_task(sim, topic, folder):
    app = App(sim.client)

    @app.task(topic=topic, ordered=True)
    async def book(text: str) -> None: ...

    async with app.sending():
        yield lambda key, text: book.options(order_key=key).send(text)


@sender
async def by_outbox(sim, topic, folder):
    """Each send has an outbox of its own, because a row that waits holds up the later ones of its topic."""

    async def send(key, text):
        path = folder / f"{topic} {text}.db"
        with closing(sqlite3.connect(path)) as db:
            outbox.create(db)
            with db:
                outbox.put(db, Message.of(topic, text, order_key=key))
        async with outbox.open_relay(mq, path) as relay:
            await relay.drain()

    async with sim.client() as mq:
        yield send


@sender
async def by_grpc(sim, topic, folder):
    async def send(key, text):
        message = pb.Message(topic=pb.Resource(name=topic), body=text.encode())
        system = message.system_properties
        system.message_id, system.message_group, system.message_type = md5(text.encode()).hexdigest(), key, pb.FIFO
        await GrpcCaller(sim.clients(), "producer", "").send(message, 0)

    yield send


@sender
async def by_celery(sim, topic, folder):
    """A broadcast, such as an event or a control command. It needs no thread and no connection of kombu's."""
    async with sim.client() as mq, mq.producer() as producer, mq.pull() as reader:
        session = Session(None, SimpleNamespace(names=None), mq, producer, reader)
        yield lambda key, text: session.broadcast(topic, {"body": text}, key)


async def prepare_dead_letters(mq, topic, keys, group):
    """Give `by_redrive` one dead letter for each key, in a replica group that stays up."""
    async with mq.producer() as producer:
        queue = next(each for each in await producer.queues(topic) if each.group == group)
        for key in keys:
            await producer.send(Message.of(topic, "dead", order_key=key), queue=queue)
    async with mq.pop(topic, group=topic, start=Start.FIRST) as consumer:
        for _ in keys:
            await (await anext(consumer)).dead_letter("for the test")
    await trio.sleep(1)


@sender
async def by_redrive(sim, topic, folder):
    async def send(key, text):
        edit = lambda letter: letter.edited(body=text.encode())  # noqa: E731
        (result,) = [each async for each in letters.redrive([by_key[key]], to="topic", edit=edit)]
        if result.error is not None:
            raise result.error

    async with sim.client() as mq, mq.admin.dead_letters(topic) as letters:
        by_key = {each.properties["__SHARDINGKEY"]: each async for each in letters.read()}
        yield send
