"""Replay a topic from its beginning, without a consumer group. This example uses asyncio.

trimq standalone                     # in another terminal
python examples/replay.py [NAMESRV]

Prints:

    ... readings, mean 4.50
    readings@...: offsets 0 to ...

The first run finds 10 readings. The topic retains them, so each further run finds ten more.
"""

import asyncio  # noqa: TID251  # an application may choose its event loop
import os
import sys

import trimq


async def main() -> None:
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    async with trimq.connect(address) as mq:
        async with mq.producer() as producer:
            # A batch is stored atomically, at consecutive offsets of one queue.
            await producer.send_batch([trimq.Message(topic="readings", body=b"%d" % n) for n in range(10)])
        async with mq.pull() as reader:
            count = total = 0
            async for message in reader.iterate("readings"):
                count += 1
                total += int(message.body)
            print(f"{count} readings, mean {total / count:.2f}")
            for queue in await reader.queues("readings"):
                first, end = await reader.bounds(queue)
                print(f"{queue}: offsets {first} to {end}")


if __name__ == "__main__":
    asyncio.run(main())
