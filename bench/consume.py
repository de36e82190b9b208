"""Consumes a backlog with each broker's Python client, under asyncio: `python -m bench.consume KIND trimq|nats ...`.

Each run uses a new consumer group, which reads the backlog from the start, parses each body and acknowledges each
message. Timing starts at the first message, and stops when the broker has confirmed all acknowledgements. The result is
printed as one JSON object. The kind `fill` writes the backlog.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from contextlib import AbstractAsyncContextManager
from time import monotonic, process_time

TOPIC = "bench-jobs"
QUEUES = 8
BACKLOG = 150_000
BODY_BYTES = 500
HANDLERS = 64
FETCH = 256
KEYS = 1_000
MODES = {"pop": TOPIC, "queue": f"{TOPIC}-keys", "key": f"{TOPIC}-keys", "lite": f"{TOPIC}-lite"}
"""The topic of each kind of trimq's pop consumers. Those in the middle are ordered per queue or per key."""


def job(number: int) -> bytes:
    """Return a JSON document of `BODY_BYTES` bytes."""
    head = f'{{"id": {number}, "customer": "c{number % 1000}", "amount": 12.5, "paid": true, "note": "'
    return f'{head:x<{BODY_BYTES - 2}}"}}'.encode()


class Meter:
    """Counts handled messages, and signals the end of the run."""

    def __init__(self, seconds: float) -> None:
        self.count = 0
        self.over = asyncio.Event()
        self._seconds = seconds
        self._began = self._cpu_before = 0.0

    def handle(self, body: bytes) -> None:
        if not self.count:
            self._began, self._cpu_before = monotonic(), process_time()
            asyncio.get_running_loop().call_later(self._seconds, self.over.set)
        json.loads(body)
        self.count += 1
        if self.count == BACKLOG:
            self.over.set()

    def show(self) -> None:
        found = {
            "per_second": self.count / (monotonic() - self._began),
            "messages": self.count,
            "client_cpu_ms": (process_time() - self._cpu_before) * 1e3 / self.count,
        }
        print(json.dumps(found))


async def fill_trimq(args: argparse.Namespace) -> None:
    import trimq

    async with trimq.connect(args.address) as client:
        topic = MODES[args.mode]
        await client.admin.create_topic(topic, queues=QUEUES, lite=args.mode == "lite")
        async with client.producer(topic) as producer, producer.stream() as stream:
            for number in range(args.messages):
                key = f"c{number % KEYS}"
                fields = {"pop": {}, "lite": {"lite_topic": key}}.get(args.mode, {"order_key": key})
                await stream.send(trimq.Message(topic=topic, body=job(number), **fields))  # type: ignore[arg-type]


async def consume_trimq(args: argparse.Namespace) -> None:
    import trimq

    meter = Meter(args.seconds)

    async def handle(message: trimq.Received) -> None:
        if args.work_ms:
            await asyncio.sleep(args.work_ms / 1000)
        meter.handle(message.body)

    def opened(client: trimq.Client) -> AbstractAsyncContextManager[trimq.PopConsumer | trimq.PushConsumer]:
        topic, group, start = MODES[args.mode], args.group, trimq.Start.FIRST
        if args.mode == "lite":
            return client.lite(topic, group=group, lite_topics="*")
        if args.kind == "subscribe":
            return client.subscribe(topic, group=group, start=start)
        return client.pop(
            topic, group=group, start=start, ordered="key" if args.mode == "key" else args.mode == "queue"
        )

    async with trimq.connect(args.address) as client:
        async with opened(client) as consumer:
            running = asyncio.create_task(consumer.run(handle, concurrency=args.handlers))
            await meter.over.wait()
            consumer.stop()
            await running  # a pop consumer's acknowledgements are committed by now
            if isinstance(consumer, trimq.PushConsumer):
                await consumer.commit()
            meter.show()
        if (left := (await client.admin.lag(args.group)).messages) < BACKLOG - meter.count:
            raise RuntimeError(f"handled {meter.count} messages, but the remaining lag is only {left}")


async def fill_nats(args: argparse.Namespace) -> None:
    import nats

    link = await nats.connect(args.address)
    stream = link.jetstream(timeout=15)
    for start in range(0, args.messages, 1000):
        await asyncio.gather(*(stream.publish(TOPIC, job(n)) for n in range(start, min(start + 1000, args.messages))))
    await link.close()


async def consume_nats(args: argparse.Namespace) -> None:
    import nats

    meter = Meter(args.seconds)
    link = await nats.connect(args.address)
    subscription = await link.jetstream(timeout=15).pull_subscribe_bind(args.group, TOPIC)
    while not meter.over.is_set():
        for message in await subscription.fetch(min(FETCH, BACKLOG - meter.count), timeout=15):
            meter.handle(message.data)
            await message.ack()
    while (await subscription.consumer_info()).num_ack_pending:  # noqa: ASYNC110  (`ack` waits for no response)
        await asyncio.sleep(0.002)
    meter.show()
    await link.close()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("fill", "pop", "subscribe"))
    parser.add_argument("client", choices=("trimq", "nats"))
    parser.add_argument("address")
    parser.add_argument("group", nargs="?")
    parser.add_argument("--seconds", type=float, default=2.5)
    parser.add_argument("--messages", type=int, default=BACKLOG, help="for `fill`")
    parser.add_argument("--mode", choices=list(MODES), default="pop")
    parser.add_argument("--handlers", type=int, default=HANDLERS)
    parser.add_argument("--work-ms", type=float, default=0, help="how long each handler waits")
    args = parser.parse_args()
    fill, consume = (fill_trimq, consume_trimq) if args.client == "trimq" else (fill_nats, consume_nats)
    asyncio.run(fill(args) if args.kind == "fill" else consume(args))


if __name__ == "__main__":
    main()
