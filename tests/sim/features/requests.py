"""Request-reply: each reply matches its request, and on a healed cluster every request gets a reply."""

from __future__ import annotations

import random
from contextlib import AsyncExitStack
from typing import ClassVar

import trio

from tests.sim.features.base import Feature
from tests.sim.world import World
from trimq import Client, Received, Start
from trimq.errors import NoReply, TrimqError

__all__ = ["Requests"]

GROUP = "sim-repliers"
ASKERS = 2
FRESH = 3
RESPONDED_WITHIN_S = 10.0
IMPATIENT_S = 0.1
"""Some requests time out before their reply arrives. The reply must not then reach another request."""


class Requests(Feature):
    name: ClassVar[str] = "requests"
    states: ClassVar[tuple[str, ...]] = (
        "request answered",
        "request answered after healing",
        "request without a reply",
    )

    def __init__(self, world: World, stack: AsyncExitStack) -> None:
        super().__init__(world, stack)
        self.requested = 0
        self.unanswered: list[str] = []

    async def open(self) -> None:
        self.mq = await self.client()
        self.queues = await self.create(self.mq)

    async def run(self, readers: trio.Nursery) -> None:
        await readers.start(self._respond)
        async with trio.open_nursery() as nursery:
            for number in range(ASKERS):
                nursery.start_soon(self._ask_on, self.rng(f"asker/{number}"))

    async def _respond(self, *, task_status: trio.TaskStatus[None]) -> None:
        rng = self.rng("replier")

        async def handle(message: Received) -> None:
            await trio.sleep(rng.random() * 0.2)  # so that replies are reordered
            await self.tried(message.reply, _response_to(message.body))

        async with self.connect() as client, client.subscribe(self.topic, group=GROUP, start=Start.FIRST) as consumer:
            task_status.started()
            await consumer.run(handle, concurrency=8)

    async def _ask_on(self, rng: random.Random) -> None:
        while await self.pause(rng):
            async with trio.open_nursery() as nursery:
                for _ in range(rng.randrange(1, 4)):
                    within_s = IMPATIENT_S if rng.random() < 0.1 else RESPONDED_WITHIN_S
                    nursery.start_soon(self._request, self.mq, "request answered", within_s)

    async def _request(self, client: Client, state: str, within_s: float = RESPONDED_WITHIN_S) -> bool:
        self.requested += 1
        question = b"%d" % self.requested
        try:
            with trio.fail_after(within_s):
                reply = await client.request(self.topic, question)
        except (NoReply, trio.TooSlowError):
            self.reached("request without a reply")
            return False
        except TrimqError:
            self.errors += 1
            return False
        if reply.body != _response_to(question):
            self.violations.append(f"crossed: {question!r} was answered {reply.body!r}")
        self.reached(state)
        return True

    async def finish(self) -> None:
        for number in range(FRESH):
            if not await self._request(self.mq, "request answered after healing"):
                self.unanswered.append(f"fresh {number}")

    def validate(self) -> list[str]:
        return [
            *self.violations,
            *self.missing("unanswered", self.unanswered, f"requests to a whole cluster for {RESPONDED_WITHIN_S:.0f} s"),
        ]


def _response_to(question: bytes) -> bytes:
    return b"re:" + question[::-1]
