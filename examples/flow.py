"""Flow control: limit a consumer's buffered messages and its rate, and pause and resume it.

trimq standalone                     # in another terminal
python examples/flow.py [NAMESRV]

Prints:

    at most 50 per second: 40 messages took ... s
    paused: nothing arrived
    resumed: 5 more
"""

import os
import sys

import trio

import trimq

LIMITS = trimq.Limits(
    messages=32,  # buffered in memory, over all queues
    bytes=1 << 20,  # total size of their bodies
    span=500,  # read at most this far past a stuck message
    per_second=50,
    process_s=60,  # a message is redelivered if its handler takes longer
)


async def take(consumer: trimq.PushConsumer, count: int) -> int:
    taken = 0
    async for message in consumer:
        async with message:
            taken += 1
        if taken == count:
            break
    return taken


async def main() -> None:
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    async with trimq.connect(address) as mq:
        await mq.admin.create_topic("page-views", queues=2)
        async with mq.subscribe(
            "page-views", group="statistics", limits=LIMITS, allocation=trimq.ConsistentHash()
        ) as views:
            async with mq.producer() as producer, producer.stream() as stream:
                for number in range(40):
                    await stream.send(trimq.Message(topic="page-views", body=b"%d" % number))
            began = trio.current_time()
            with trio.fail_after(20):
                await take(views, 40)
            print(f"at most 50 per second: 40 messages took {trio.current_time() - began:.1f} s")

            views.pause()
            for number in range(5):
                await mq.send("page-views", f"later {number}")
            with trio.move_on_after(0.5) as scope:
                await take(views, 1)
            print("paused: nothing arrived" if scope.cancelled_caught else "paused: a message arrived")
            views.resume()
            with trio.fail_after(20):
                print(f"resumed: {await take(views, 5)} more")


if __name__ == "__main__":
    trio.run(main)
