"""The application of `rolling_upgrade`: `python -I upgrade_client.py NAMESRV FOLDER`, run by the older version.

Each workload uses a topic with its own name. It appends acknowledged messages to `NAME.sent` and processed ones to
`NAME.processed`, and keeps messages pending in the broker while the nodes are upgraded. It stops sending when the file
`upgraded` appears. This file may use only the API that every release has.
"""

from __future__ import annotations

import itertools
import sys
from datetime import timedelta
from pathlib import Path

import trio

import trimq
from trimq.errors import TrimqError

PAUSE_S = 0.02
"""The pause between two sends, except for `ordered`, which sends as fast as it can."""


class Workload:
    """Plain sends to a push consumer. Subclasses change one side or both."""

    name: str

    def __init__(self, mq, folder):
        self.mq = mq
        self._upgraded = folder / "upgraded"
        self._sent = (folder / f"{self.name}.sent").open("w", buffering=1)
        self._processed = (folder / f"{self.name}.processed").open("w", buffering=1)

    @property
    def upgraded(self):
        return self._upgraded.exists()

    def numbers(self):
        return itertools.takewhile(lambda _: not self.upgraded, itertools.count())

    def sent(self, number):
        self._sent.write(f"{trio.current_time()} {number}\n")

    def processed(self, message):
        self._processed.write(f"{int(message.body)}\n")

    def options(self, number):
        return {}

    async def produce(self):
        for number in self.numbers():
            await self.mq.send(self.name, b"%d" % number, **self.options(number))
            self.sent(number)
            await trio.sleep(PAUSE_S)

    async def handle(self, message):
        self.processed(message)

    async def consume(self):
        async with self.mq.subscribe(self.name, group=self.name, start=trimq.Start.FIRST) as consumer:
            await consumer.run(self.handle)


class Ordered(Workload):
    name = "ordered"

    async def produce(self):
        numbers = self.numbers()

        async def send(key):
            for number in numbers:
                await self.mq.send(self.name, b"%d" % number, order_key=key)
                self.sent(number)

        async with trio.open_nursery() as nursery:
            for key in range(32):
                nursery.start_soon(send, str(key))


class Retried(Workload):
    name = "retried"

    async def handle(self, message):
        if message.attempt == 1:
            raise trimq.Retry(after=timedelta(seconds=(1, 10, 30)[int(message.body) % 3]))
        self.processed(message)


class Delayed(Workload):
    name = "delayed"

    def options(self, number):
        return {"delay": timedelta(seconds=1 + number % 30)} if number % 2 else {"delay_level": 1 + number // 2 % 4}


class Popped(Workload):
    """A third is acknowledged at once, a third seconds later by the same handle, and a third times out first."""

    name = "popped"

    async def consume(self):
        async with (
            self.mq.pop(self.name, group=self.name, start=trimq.Start.FIRST, invisible=12) as jobs,
            trio.open_nursery() as nursery,
        ):
            async for job in jobs:
                kind = int(job.body) % 3 if job.attempt == 1 else 0
                if kind < 2:
                    nursery.start_soon(self.acknowledge, job, 6 * kind)

    async def acknowledge(self, job, after_s):
        await trio.sleep(after_s)
        try:
            confirmed = await job.ack()
        except TrimqError:
            confirmed = False
        # After a failover, the new leader refuses the retry of an acknowledgement that the old one committed.
        if not confirmed:
            print(f"acknowledgement of popped message {int(job.body)} not confirmed", flush=True)
        self.processed(job)


class Abandoned(Workload):
    """The consumer takes messages and stops, so they wait in its retry topic for the whole upgrade."""

    name = "abandoned"

    async def consume(self):
        options = {"group": self.name, "start": trimq.Start.FIRST}
        async with self.mq.pop(self.name, invisible=1, **options) as jobs:
            for _ in range(30):
                await anext(jobs)
        while not self.upgraded:  # noqa: ASYNC110 (another process writes the file)
            await trio.sleep(0.2)
        async with self.mq.pop(self.name, **options) as jobs:
            await jobs.run(self.handle)


class Half(Workload):
    """Every other transaction stays undecided until a check after the upgrade."""

    name = "half"

    async def check(self, message):
        return trimq.Outcome.COMMIT if self.upgraded else trimq.Outcome.UNKNOWN

    async def produce(self):
        async with self.mq.producer(self.name, check=self.check) as producer:
            for number in self.numbers():
                async with producer.transaction(trimq.Message(topic=self.name, body=b"%d" % number)) as transaction:
                    self.sent(number)
                    if number % 2:
                        transaction.unknown()
                await trio.sleep(PAUSE_S)
            await trio.sleep_forever()


WORKLOADS = (Ordered, Retried, Delayed, Popped, Abandoned, Half)


async def main(namesrv, folder):
    async with trimq.connect(namesrv) as mq, trio.open_nursery() as nursery:
        for kind in WORKLOADS:
            await mq.admin.create_topic(kind.name, queues=4)
        for kind in WORKLOADS:
            workload = kind(mq, Path(folder))
            nursery.start_soon(workload.produce)
            nursery.start_soon(workload.consume)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
