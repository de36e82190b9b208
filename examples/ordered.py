"""Ordered messages: those with the same order key stay in order, even when a handler fails.

trimq standalone                     # in another terminal
python examples/ordered.py [NAMESRV]

Prints:

    A created -> paid -> packed -> shipped
    B created -> paid -> packed -> shipped
    C created -> paid -> packed -> shipped
"""

import os
import sys
from collections import defaultdict
from datetime import timedelta

import trio

import trimq

STATES = ["created", "paid", "packed", "shipped"]


async def main() -> None:
    seen: dict[str, list[str]] = defaultdict(list)
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    async with (
        trimq.connect(address) as mq,
        mq.subscribe("order-states", group="warehouse", ordered=True) as states,
    ):
        async with mq.producer() as producer, producer.stream() as stream:
            for state in STATES:
                for order in ("A", "B", "C"):
                    await stream.send(trimq.Message(topic="order-states", body=state.encode(), order_key=order))
        # The stream's block exits once all twelve messages are stored.
        with trio.move_on_after(15):
            async for message in states:
                async with message:
                    if message.body == b"packed" and message.attempt == 1:
                        # This order's next state is held back until the retry succeeds.
                        raise trimq.Retry("no boxes left", after=timedelta(milliseconds=200))
                    seen[message.order_key or ""].append(message.body.decode())
                if sum(map(len, seen.values())) >= 3 * len(STATES):
                    break
    for order, history in sorted(seen.items()):
        print(order, " -> ".join(history))


if __name__ == "__main__":
    trio.run(main)
