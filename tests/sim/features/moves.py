"""Strict ordering on logical queues while they move, replica groups are drained and commands are interrupted.

In addition to the checks of `Ordered`, a second topic receives bursts and is read in full at the end. Every
acknowledged message must be stored once, at the offset in its receipt, in the order of the send calls. This topic is
never released from a drained replica group. It also receives delayed and transactional messages, which must arrive
exactly once even if their queue moves while they are pending. Both topics also have pop consumers (`MovingPops`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Any, ClassVar

import trio

from tests.sim.features.base import DONE_WITHIN_S
from tests.sim.features.moving_pops import MovingPops
from tests.sim.features.ordered import Ordered
from tests.sim.world import NAMESRV, World
from trimq import Message, Outcome, Producer, Queue, Receipt, Received
from trimq.admin.placement import Drain, Placement, even_shares
from trimq.admin.session import Session
from trimq.sim.cluster import CLIENT_IP

__all__ = ["Moves"]

BURSTS = "f-moves-bursts"
QUEUES = 2


class Moves(Ordered):
    name: ClassVar[str] = "moves"
    states: ClassVar[tuple[str, ...]] = (
        "queue moved",
        "move broken off",
        "group drained",
        "message waited",
        "popped message abandoned",
    )
    broker: ClassVar[Mapping[str, Any]] = {"admin_allow": (CLIENT_IP,)}

    def __init__(self, world: World, stack: AsyncExitStack) -> None:
        super().__init__(world, stack)
        self._receipts: dict[int, Receipt] = {}
        self._repeated: set[int] = set()  # membership only
        self._count = 0
        self._waited: list[bytes] = []
        self._found: list[Received] = []
        self._pops = MovingPops(self, self.topic, ordered=True), MovingPops(self, BURSTS, ordered=False)

    async def open(self) -> None:
        self.mq = await self.client()
        self._session = Session(self.mq.instance.remoting, NAMESRV)
        for topic in (self.topic, BURSTS):
            await self.firmly(self._place, topic, even_shares({}, QUEUES, self.world.groups))

    async def _place(self, topic: str, owners: dict[int, str]) -> bool:
        placement = await Placement.of(self._session, topic)
        placement.check(self.world.groups)
        await placement.change(placement.owners | owners)
        return placement.owners != placement.owners | owners

    async def _drain(self, group: str) -> bool:
        others = [other for other in self.world.groups if other != group]
        drain = Drain(self._session, group, others, [self.topic], [])
        await drain.close(preview=False)
        while True:
            if not any(each.startswith(f"{self.topic}:") for each in await drain.left(release=True)):
                return True
            await trio.sleep(0.5)

    async def run(self, readers: trio.Nursery) -> None:
        for pops in self._pops:
            pops.start(readers)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run, readers)
            nursery.start_soon(self._bursts)
            nursery.start_soon(self._waits)
            nursery.start_soon(self._operate, self.topic)
            nursery.start_soon(self._operate, BURSTS)

    async def _operate(self, topic: str) -> None:
        rng = self.rng(f"operator/{topic}")
        while await self.pause(rng):
            group = rng.choice(self.world.groups)
            with trio.move_on_after(rng.choice((rng.uniform(0, 0.2), 8.0, 8.0))) as command:
                if topic == self.topic and rng.random() < 0.3:
                    self.reached("group drained", bool(await self.tried(self._drain, group)))
                else:
                    self.reached(
                        "queue moved", bool(await self.tried(self._place, topic, {rng.randrange(QUEUES): group}))
                    )
            self.reached("move broken off", command.cancelled_caught)

    async def _bursts(self) -> None:
        rng = self.rng("bursts")
        async with self.mq.producer("sim-bursts", auto_batch=rng.random() < 0.5) as producer:
            queues = await self.firmly(producer.queues, BURSTS)
            await self._send(producer, queues[0], 60.0)
            while await self.pause(rng):
                async with trio.open_nursery() as burst:
                    for _ in range(rng.choice((1, 4, 12))):
                        burst.start_soon(self._send, producer, rng.choice(queues), rng.choice((0.3, 10.0)))
                        await trio.sleep(rng.random() * 0.01)

    async def _waits(self) -> None:
        """Send delayed and transactional messages, which have negative numbers.

        Each is sent once, and must arrive only if it was acknowledged.
        """
        rng, number = self.rng("waits"), 0

        async def check(_: Received) -> Outcome:
            return Outcome.UNKNOWN

        async def done(step: Callable[[], Awaitable[None]]) -> bool:
            await step()
            return True

        async with self.mq.producer("sim-waits", check=check) as producer:
            while await self.pause(rng):
                number -= 1
                body, wait_s = b"%d" % number, rng.uniform(0.1, 2.0)
                if rng.random() < 0.7:
                    if await self.tried(
                        producer.send, Message(topic=BURSTS, body=body, delay=timedelta(seconds=wait_s))
                    ):
                        self._waited.append(body)
                    continue
                transaction = producer.transaction(Message(topic=BURSTS, body=body))
                if await self.tried(done, transaction.begin):
                    await trio.sleep(wait_s)
                    if await self.tried(done, transaction.commit):
                        self._waited.append(body)
        self.reached("message waited", len(self._waited))

    def _late(self) -> list[bytes]:
        found = {each.body for each in self._found}
        return [body for body in self._waited if body not in found]

    async def _send(self, producer: Producer, queue: Queue, patience_s: float) -> None:
        number, self._count = self._count, self._count + 1
        message, receipt = Message(topic=BURSTS, body=b"%d" % number), None
        with trio.move_on_after(patience_s):
            receipt = await self.tried(producer.send, message, queue=queue)
        if receipt is None:
            self._repeated.add(number)
        self._receipts[number] = receipt or await self.store(producer, message, queue)

    async def finish(self) -> None:
        await super().finish()
        for topic in (self.topic, BURSTS):
            await self.firmly(Placement.of, self._session, topic)  # every move is complete, with one owner
        for pause_s in (0, 2, 4, 8, 16):
            self.catch_up()
            await trio.sleep(pause_s)
            self._found = await self.read(self.mq, BURSTS)
            if not self._late():
                break
        await self.until(lambda: not any(pops.missing(owed) for pops, owed in self._owed()), 2 * DONE_WITHIN_S)

    def _owed(self) -> list[tuple[MovingPops, list[bytes]]]:
        keyed = [f"{key}:{number}".encode() for key, count in self.sent.items() for number in range(count)]
        return list(zip(self._pops, (keyed, [each.body for each in self._found]), strict=True))

    def validate(self) -> list[str]:
        places = {int(each.body): (each.queue, each.offset) for each in self._found if int(each.body) >= 0}
        twice = [body for body, count in Counter(each.body for each in self._found).items() if count > 1]
        lost = [number for number, each in self._receipts.items() if places.get(number) != (each.queue, each.offset)]
        order = [(queue, number) for number, (queue, _) in places.items() if number not in self._repeated]
        swapped = [found for found, due in zip(order, sorted(order), strict=True) if found != due]
        return [
            *super().validate(),
            *(violation for pops, owed in self._owed() for violation in pops.validate(owed)),
            *self.missing("twice", twice, "messages stored twice"),
            *self.missing("lost", lost, "messages not where their receipts say"),
            *self.missing("lost", self._late(), "delayed or committed messages that never came"),
            *self.missing("swap", swapped, "messages not in the order of their sends"),
        ]
