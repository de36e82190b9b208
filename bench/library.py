"""Runs the same send load with each broker's Python client: `python -m bench.library trimq|nats|kafka ADDRESS ...`.

It runs in its own process, as an application would, and prints one JSON object.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Awaitable, Callable
from itertools import count
from time import monotonic, process_time

import anyio

from bench.thin import percentile

Send = Callable[[], Awaitable[object]]
_WARM_UP_SHARE = 0.25


class Waits:
    """The acknowledgement latencies of the messages sent (or due) after the warm-up."""

    def __init__(self, seconds: float) -> None:
        self.begin = monotonic()
        self.count_from, self.end = self.begin + seconds * _WARM_UP_SHARE, self.begin + seconds
        self._waits: list[float] = []
        self._all = 0
        self._cpu_s = process_time()

    def add(self, since: float) -> None:
        self._all += 1
        if self.count_from <= since < self.end:
            self._waits.append(monotonic() - since)

    def show(self) -> None:
        self._waits.sort()
        found = {
            "per_second": len(self._waits) / (self.end - self.count_from),
            "p50_ms": percentile(self._waits, 0.5) * 1e3,
            "p99_ms": percentile(self._waits, 0.99) * 1e3,
            "messages": self._all,
            "client_cpu_ms": (process_time() - self._cpu_s) * 1e3 / self._all,
        }
        print(json.dumps(found))


async def run(args: argparse.Namespace, send: Send) -> None:
    await send()  # connects and finds the leader
    waits = Waits(args.seconds)

    async def closed() -> None:
        while (called := monotonic()) < waits.end:
            await send()
            waits.add(called)

    async def due(at: float) -> None:
        await send()
        waits.add(at)

    async with anyio.create_task_group() as group:
        if not args.rate:
            for _ in range(args.window):
                group.start_soon(closed)
        for number in range(int(args.rate * args.seconds)):
            at = waits.begin + number / args.rate
            if (early := at - monotonic()) > 0:
                await anyio.sleep(early)
            group.start_soon(due, at)
    waits.show()


async def trimq(args: argparse.Namespace) -> None:
    """Send to one queue, to match the other brokers' single stream or partition."""
    import trimq

    body = bytes(args.body)
    async with trimq.connect(args.address) as client, client.producer("bench") as producer:
        queue = min(await producer.queues("bench"))
        await run(args, lambda: producer.send(trimq.Message(topic="bench", body=body), queue=queue))


async def trimq_application(args: argparse.Namespace) -> None:
    """Send with `mq.send`, with a tag and a key, and let the client choose the queue."""
    import trimq

    body, numbers = bytes(args.body), count()
    async with trimq.connect(args.address) as mq:
        await run(args, lambda: mq.send(args.topic, body, tag="paid", keys=[f"order-{next(numbers)}"]))


async def nats(args: argparse.Namespace) -> None:
    import nats

    body = bytes(args.body)
    link = await nats.connect(args.address)
    stream = link.jetstream(timeout=15)
    await run(args, lambda: stream.publish("bench", body))
    await link.close()


def kafka(args: argparse.Namespace) -> None:
    """Run the closed loop of `run` with callbacks, because librdkafka has no coroutines. Uses its default settings."""
    from confluent_kafka import KafkaError, Message, Producer

    producer = Producer({"bootstrap.servers": args.address})
    body = bytes(args.body)
    producer.produce("bench", body)
    producer.flush()
    in_flight = 0
    waits = Waits(args.seconds)

    def acknowledged(called: float, error: KafkaError | None) -> None:
        nonlocal in_flight
        if error is not None:
            raise RuntimeError(str(error))
        in_flight -= 1
        waits.add(called)

    def send() -> None:
        nonlocal in_flight
        called = monotonic()

        def callback(error: KafkaError | None, _: Message) -> None:
            acknowledged(called, error)

        in_flight += 1
        producer.produce("bench", body, callback=callback)

    while monotonic() < waits.end:
        while in_flight < args.window:
            send()
        producer.poll(0.01)
    producer.flush(10)
    waits.show()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("client", choices=("trimq", "nats", "kafka"))
    parser.add_argument("address")
    parser.add_argument("--body", type=int, required=True)
    parser.add_argument("--window", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--topic", help="trimq: send to this topic as an asyncio application does")
    args = parser.parse_args()
    if args.client == "trimq" and args.topic:
        asyncio.run(trimq_application(args))
    elif args.client == "trimq":
        anyio.run(trimq, args, backend="trio")
    elif args.client == "nats":
        asyncio.run(nats(args))
    else:
        kafka(args)


if __name__ == "__main__":
    main()
