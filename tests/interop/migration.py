"""The procedure of docs/reference/migration.md: from RocketMQ 5.5 to trimq under load, and on to an empty RocketMQ.

`python -m tests.interop.migration HOME [MESSAGES]`, in a private network, records `HOME/result.json`.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import trio

import trimq
from tests.interop.apache55 import NAMESRV, apache55
from tests.support.processes import local_cluster
from trimq.admin.accounts import rights_of
from trimq.wire.body.pop import RequestModeTable, SetRequestModeRequest
from trimq.wire.codes import RequestCode

TOPIC, PUSH, POP, BROKER = "orders", "pushers", "poppers", "broker-a"
ADMIN, APP = ("operator", "operator-secret"), {"user": "shop", "secret": "shop-secret"}
_AUTH = "org.apache.rocketmq.auth"
SECURED = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "authenticationMetadataProvider": f"{_AUTH}.authentication.provider.LocalAuthenticationMetadataProvider",
    "authorizationMetadataProvider": f"{_AUTH}.authorization.provider.LocalAuthorizationMetadataProvider",
    "initAuthenticationUser": json.dumps({"username": ADMIN[0], "password": ADMIN[1]}),
}
FAILS_EVERY = 500
TIMERS = 50
LATE_S = 40
"""Timers and abandoned pops are due this long after the applications stop, which is after the switch."""
HANG_S = 600


def note(text: str) -> None:
    print(time.strftime("%X"), text, file=sys.stderr, flush=True)


class Shop:
    """A producer, a push consumer and a pop consumer, which record what was acknowledged and what was processed."""

    def __init__(self) -> None:
        self.sent: set[bytes] = set()
        self.done: dict[str, Counter[bytes]] = {PUSH: Counter(), POP: Counter()}
        self.failed: set[tuple[str, bytes]] = set()

    async def produce(self, namesrv: str, count: int) -> None:
        async with trimq.connect(namesrv, default_timeout=60, **APP) as mq, mq.producer() as producer:
            numbers = iter(range(len(self.sent), len(self.sent) + count))

            async def send() -> None:
                for number in numbers:
                    await producer.send(trimq.Message(topic=TOPIC, body=b"%d" % number))
                    self.sent.add(b"%d" % number)

            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(send)

    async def consume(self, namesrv: str, group: str, enough: int) -> None:
        """Consume until the group has processed `enough` distinct messages. Some fail once and are retried."""
        done, finished = self.done[group], trio.Event()

        async def handle(message: trimq.Received) -> None:
            if int(message.body) % FAILS_EVERY == 0 and (group, message.body) not in self.failed:
                self.failed.add((group, message.body))
                await message.retry(timedelta(seconds=5))
                return
            done[message.body] += 1
            if len(done) >= enough:
                finished.set()

        async with trimq.connect(namesrv, default_timeout=60, **APP) as mq, trio.open_nursery() as nursery:
            first = trimq.Start.FIRST
            async with (
                mq.pop(TOPIC, group=POP, start=first, invisible=20)
                if group == POP
                else mq.subscribe(TOPIC, group=PUSH, start=first)
            ) as consumer:
                nursery.start_soon(consumer.run, handle)
                with trio.move_on_after(HANG_S):
                    await finished.wait()
        note(f"{group} has processed {len(done)} at {namesrv}")

    async def leave_unfinished(self, namesrv: str) -> None:
        """Set timers, and pop messages without acknowledging them, like a consumer that crashes."""
        async with trimq.connect(namesrv, **APP) as mq:
            for _ in range(TIMERS):
                body = b"%d" % len(self.sent)
                await mq.send(TOPIC, body, delay=timedelta(seconds=LATE_S))
                self.sent.add(body)
            pop = {"consumerGroup": POP, "topic": TOPIC, "queueId": -1, "maxMsgNums": 32, "pollTime": 5000}
            pop |= {"invisibleTime": LATE_S * 1000, "bornTime": time.time_ns() // 1_000_000, "initMode": 0}
            await mq.admin.session.request(BROKER, RequestCode.POP_MESSAGE, {key: str(it) for key, it in pop.items()})


async def trimq_command(*words: object) -> str:
    line = [sys.executable, "-m", "trimq", *map(str, words)]
    return (await trio.run_process(line, capture_stdout=True)).stdout.decode()


@asynccontextmanager
async def in_background(*words: object) -> AsyncIterator[None]:
    """Run a command during the block, and kill it at the end."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trimq_command, *words)
        yield
        nursery.cancel_scope.cancel()


async def prepare() -> None:
    async with trimq.connect(NAMESRV) as mq:
        await mq.admin.create_topic(TOPIC, queues=4)
        lite = {"topic": "sessions", "readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "order": "false"}
        lite |= {"defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG", "attributes": "+message.type=LITE"}
        await mq.admin.session.request(BROKER, RequestCode.UPDATE_AND_CREATE_TOPIC, lite)
        # RocketMQ requires Get for a queue's bounds, and treats a pop retry topic's name as a consumer group's.
        rights = [*rights_of([TOPIC], [TOPIC], [PUSH, POP, f"{POP}_{TOPIC}"]), (f"Topic:{TOPIC}", "Get")]
        await mq.admin.create_account(APP["user"], secret=APP["secret"], rights=rights)
        mode = SetRequestModeRequest(topic=TOPIC, consumerGroup=POP, mode="POP")
        await mq.admin.session.request(BROKER, RequestCode.SET_MESSAGE_REQUEST_MODE, body=mode.to_json())


async def state(namesrv: str) -> dict[str, object]:
    """Return the state that must be the same on both sides at the switchover."""
    async with trimq.connect(namesrv) as mq, mq.pull(PUSH) as push, mq.pull(POP) as pop:
        queues = await push.queues(TOPIC)
        response = await mq.admin.session.request(BROKER, RequestCode.GET_ALL_MESSAGE_REQUEST_MODE)
        return {
            PUSH: [await push.committed(queue) for queue in queues],
            POP: [await pop.committed(queue) for queue in queues],
            "mode": RequestModeTable.from_json(response.body).messageRequestModeMap[TOPIC][POP].mode,
            "accounts": {it.name: [it.admin, sorted(map(str, it.rules))] for it in await mq.admin.accounts()},
        }


async def migrate(shop: Shop, old: str, new: str, file: Path, count: int) -> dict[str, Any]:
    mirror = ("mirror", file, "--from", old, "-n", new, "--accounts")
    started, part = time.monotonic(), len(shop.sent) + count * 6 // 10
    twice = {group: done.total() - len(done) for group, done in shop.done.items()}
    async with in_background(*mirror), trio.open_nursery() as nursery:
        nursery.start_soon(shop.produce, old, count - TIMERS)
        for group in (PUSH, POP):
            nursery.start_soon(shop.consume, old, group, part)
    await shop.leave_unfinished(old)
    runs = [json.loads(await trimq_command(*mirror, "--until-quiet", 2, "--json"))]
    at_switch = {"old": await state(old), "new": await state(new)}
    processed = {group: len(done) for group, done in shop.done.items()}
    note(f"switch: {runs[0]} {at_switch}")
    async with trio.open_nursery() as nursery:
        for group in (PUSH, POP):
            nursery.start_soon(shop.consume, new, group, len(shop.sent))
        with trio.fail_after(HANG_S):
            while any(runs[-1][key] for key in ("waiting", "undecided", "unsettled_pops")):
                await trio.sleep(5)
                runs.append(json.loads(await trimq_command(*mirror, "--until-quiet", 2, "--json")))
                note(f"again: {runs[-1]}")
    return {
        **at_switch,
        "sent": len(shop.sent),
        "processed_at_switch": processed,
        "lost": {group: len(shop.sent - done.keys()) for group, done in shop.done.items()},
        "duplicates": {group: done.total() - len(done) - twice[group] for group, done in shop.done.items()},
        "runs": runs,
        "seconds": round(time.monotonic() - started),
    }


def main(home: Path, count: int) -> None:
    os.environ.update(TRIMQ_USER=ADMIN[0], TRIMQ_SECRET=ADMIN[1])
    shop, result = Shop(), {}
    with ExitStack() as stack:
        with apache55(home / "first", **SECURED):
            ours = stack.enter_context(local_cluster(home / "trimq", groups=1)).namesrv_address
            trio.run(prepare)
            result["there"] = trio.run(migrate, shop, NAMESRV, ours, home / "there.json", count)
            note(str(result))
        with apache55(home / "second", **SECURED):
            result["back"] = trio.run(migrate, shop, ours, NAMESRV, home / "back.json", max(count // 10, 2000))
    (home / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 100_000)
