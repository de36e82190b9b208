"""A broker's memory per idle lite topic, in each state: `python -m tests.drills.lite_memory [COUNT]`.

It counts the Python allocations of the model, the features and the tables. The store's cache and index and the window
for deduplication are left out: they depend on the number of messages, as for any topic.
"""

from __future__ import annotations

import gc
import sys
import tempfile
import tracemalloc
from pathlib import Path

import trio

import broker
import trimq
from trimq.standalone import open_standalone
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

ROOT = Path(broker.__file__).parent
PACKAGES = ("admin", "logical", "cluster", "consuming", "deferred", "producing", "topics", "metadata")
COUNTED = [
    *(tracemalloc.Filter(True, f"{ROOT}/{package}/*") for package in PACKAGES),
    *(tracemalloc.Filter(False, f"{ROOT}/metadata/{module}.py") for module in ("id_window", "producers")),
]
INVISIBLE_S = 10


def allocated() -> int:
    gc.collect()
    return sum(each.size for each in tracemalloc.take_snapshot().filter_traces(COUNTED).statistics("filename"))


async def measure(count: int, folder: Path) -> None:
    names = [f"session-{number:012}" for number in range(count)]
    async with open_standalone(folder) as server, trimq.connect(server.namesrv, default_timeout=60) as mq:
        await mq.admin.create_topic("sessions", queues=4, lite=True)
        await mq.admin.update_group("web", settings={"attributes": {"lite.sub.client.quota": "-1"}})
        async with mq.lite("sessions", group="web", invisible=INVISIBLE_S) as consumer:
            tracemalloc.start()
            before = allocated()

            def report(state: str) -> None:
                nonlocal before
                now = allocated()
                print(f"{(now - before) / count:+7.0f} bytes: {state}", flush=True)
                before = now

            async with mq.producer() as producer, trio.open_nursery() as nursery:

                async def send(some: list[str]) -> None:
                    for name in some:
                        await producer.send(trimq.Message(topic="sessions", body=b"x", lite_topic=name))

                for first in range(200):
                    nursery.start_soon(send, names[first::200])
            report("one message is stored")
            await mq.admin.invoke(server.broker, Command(code=RequestCode.GET_LITE_GROUP_INFO, ext={"group": "web"}))
            report("the message waits for a consumer group")
            await consumer.subscribe("*")
            left = count

            async def handle(_: trimq.Received) -> None:
                nonlocal left
                if not (left := left - 1):
                    consumer.stop()

            await consumer.run(handle, concurrency=64)
            await trio.sleep(INVISIBLE_S + 1)
            report("the message is acknowledged")
        async with mq.lite("sessions", group="web", lite_topics=names):
            await trio.sleep(1)
            report("a client subscribes to it")
            query = Command(code=RequestCode.GET_PARENT_TOPIC_INFO, ext={"topic": "sessions"})
            assert (await mq.admin.invoke(server.broker, query)).code == 0
            report("it is in the directory")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        trio.run(measure, int(sys.argv[1]) if sys.argv[1:] else 2_000, Path(directory))
