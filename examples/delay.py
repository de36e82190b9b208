"""Delayed messages: deliver after a delay, at a time or by delay level. Also lists pending messages and recalls one.

trimq standalone                     # in another terminal
python examples/delay.py [NAMESRV]

Prints:

    pending: 3 messages
    recalled: water the plants
    level 1
    after 1.5 s
    at a fixed time
"""

import os
import sys
from datetime import UTC, datetime, timedelta

import trio

import trimq
from trimq import Message


async def main() -> None:
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    async with (
        trimq.connect(address) as mq,
        mq.subscribe("reminders", group="diary") as reminders,
        mq.producer() as producer,
    ):
        began = datetime.now(UTC)
        await producer.send(Message(topic="reminders", body=b"level 1", delay_level=1))
        after = await producer.send(Message(topic="reminders", body=b"after 1.5 s", delay=timedelta(seconds=1.5)))
        at = await producer.send(Message(topic="reminders", body=b"at a fixed time", at=began + timedelta(seconds=2.5)))
        plants = await producer.send(Message(topic="reminders", body=b"water the plants", delay=timedelta(days=365)))
        sent_ids = {after.id, at.id, plants.id}
        waiting = [timed for timed in await mq.admin.timers("reminders") if timed.id in sent_ids]
        print(f"pending: {len(waiting)} messages, the last due on {waiting[-1].due:%Y-%m-%d}")
        if await producer.recall(plants):
            print("recalled: water the plants")
        count = 0
        with trio.fail_after(20):
            async for message in reminders:
                async with message:
                    passed = (datetime.now(UTC) - began).total_seconds()
                    print(f"{message.body.decode()} (arrived {passed:.2f} s after the start)")
                    count += 1
                if count == 3:
                    break


if __name__ == "__main__":
    trio.run(main)
