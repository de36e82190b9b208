"""The time from a send until a handler has the message, at a steady rate: `python -m bench.delivery trimq|nats ...`.

One asyncio process sends and consumes, and acknowledges each message. The result is printed as one JSON object.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Any

from bench.consume import BODY_BYTES
from bench.library import Waits

TOPIC = "bench-live"
GROUP = "live"


class _Run:
    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._waits: Waits | None = None
        self._arrived = asyncio.Semaphore(0)

    def handle(self, body: bytes) -> None:
        if self._waits is not None:
            self._waits.add(float(body))
        self._arrived.release()

    async def drive(self, send: Callable[[bytes], Awaitable[object]]) -> None:
        await send(b"0")
        await self._arrived.acquire()
        waits = self._waits = Waits(self._args.seconds)
        count = int(self._args.rate * self._args.seconds)

        async def send_now() -> None:
            await send(repr(monotonic()).encode().ljust(BODY_BYTES))

        async with asyncio.TaskGroup() as sends:
            for number in range(count):
                await asyncio.sleep(waits.begin + number / self._args.rate - monotonic())
                sends.create_task(send_now())
        for _ in range(count):
            await self._arrived.acquire()
        waits.show()


async def _trimq(args: argparse.Namespace) -> None:
    import trimq

    async def handle(message: trimq.Received) -> None:
        run.handle(message.body)

    run = _Run(args)
    async with trimq.connect(args.address) as mq, mq.pop(TOPIC, group=GROUP, start=trimq.Start.FIRST) as consumer:
        running = asyncio.create_task(consumer.run(handle))
        await run.drive(lambda body: mq.send(TOPIC, body))
        consumer.stop()
        await running


async def _nats(args: argparse.Namespace) -> None:
    import nats

    async def handle(message: Any) -> None:
        run.handle(message.data)
        await message.ack()

    run, link = _Run(args), await nats.connect(args.address)
    stream = link.jetstream(timeout=15)
    await stream.subscribe(TOPIC, durable=GROUP, cb=handle, manual_ack=True)  # a fetch would wait to fill its batch
    await run.drive(lambda body: stream.publish(TOPIC, body))
    await link.drain()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("client", choices=("trimq", "nats"))
    parser.add_argument("address")
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--rate", type=float, required=True)
    args = parser.parse_args()
    asyncio.run(_trimq(args) if args.client == "trimq" else _nats(args))


if __name__ == "__main__":
    main()
