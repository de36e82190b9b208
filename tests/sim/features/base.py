"""The base class of feature workloads, each of which has its own clients, topic, history and checker.

A feature pairs a workload with the guarantee that it tests. It runs alongside the plain workload, under the same
faults, and is checked against what its own clients observed. Each feature lists the states that a campaign must reach,
because a workload that never reaches them proves nothing.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, ClassVar, TypeVar

import trio

from tests.sim.world import NAMESRV, SimClock, World
from trimq import Client, Message, Producer, Queue, Receipt, Received
from trimq.client.client import open_client
from trimq.errors import TrimqError
from trimq.testing.drill.load import warm_up

__all__ = ["CALL_S", "DONE_WITHIN_S", "Feature"]

T = TypeVar("T")

DONE_WITHIN_S = 60.0
"""Time after healing within which all pending work must complete."""
READ_WITHIN_S = 60.0
CALL_S = 10.0


class Feature:
    """The workload and checker for one kind of message or consumer.

    A run calls `open`, then `run` until it is stopped, then `finish` on the healed cluster, and finally `validate`.
    """

    name: ClassVar[str]
    states: ClassVar[tuple[str, ...]] = ()
    """States that a campaign must reach at least once."""
    rare: ClassVar[tuple[str, ...]] = ()
    """States that a large campaign must reach."""
    broker: ClassVar[Mapping[str, Any]] = {}
    """`BrokerConfig` overrides that shorten the feature's delays and timeouts."""
    pause_s: ClassVar[float] = 0.8
    """Mean time between two steps of the workload."""

    def __init__(self, world: World, stack: AsyncExitStack) -> None:
        self.world = world
        self.stack = stack
        self.stop = trio.Event()
        self.topic = f"f-{self.name}"
        self.queues: list[Queue] = []
        self.violations: list[str] = []
        """Violations detected while the workload runs."""
        self.errors = 0
        self._clients = 0

    # -- called by the run

    async def open(self) -> None:
        """Connect, create topics, and open the resources that last for the whole run."""
        raise NotImplementedError

    async def run(self, readers: trio.Nursery) -> None:
        """Run the workload until `stop` is set. Start consumers in `readers`, which outlives this call."""
        raise NotImplementedError

    async def finish(self) -> None:
        """On the healed cluster, wait for pending work to complete and read the final state."""
        raise NotImplementedError

    def validate(self) -> list[str]:
        """Return all violations, each starting with the name of its rule."""
        raise NotImplementedError

    # -- helpers for subclasses

    def rng(self, purpose: str) -> random.Random:
        return random.Random(f"{self.world.plan.seed}/{self.name}/{purpose}")

    def reached(self, state: str, count: int = 1) -> None:
        self.world.oracle.reached[state] += count

    def connect(self) -> AbstractAsyncContextManager[Client]:
        """Return a context manager that opens a new client."""
        number, self._clients = self._clients, self._clients + 1
        return open_client(
            NAMESRV,
            self.world.clients(),
            SimClock(),
            self.rng(f"client/{number}"),
            client_id=f"{self.name}-{number}",
            default_timeout=CALL_S,
        )

    async def client(self) -> Client:
        """Open a client that lasts for the whole run. Call this from `open`."""
        return await self.stack.enter_async_context(self.connect())

    async def create(self, client: Client, topic: str = "", queues: int = 1) -> list[Queue]:
        """Create a topic on every replica group and return its queues."""
        while True:
            try:
                return await warm_up(client, topic or self.topic, self.world.groups, queues)
            except TrimqError:
                await trio.sleep(0.2)

    async def pause(self, rng: random.Random) -> bool:
        """Sleep between two steps. Return False if the workload has been stopped."""
        await trio.sleep(rng.expovariate(1 / self.pause_s))
        return not self.stop.is_set()

    async def tried(self, call: Callable[..., Awaitable[T]], *given: Any, **named: Any) -> T | None:
        """Return the result of a call, or None if it fails or times out. Failures are counted in `errors`."""
        # The library uses its caller's deadline, and the whole run has a long one, so set a shorter one here.
        with trio.move_on_after(CALL_S):
            try:
                return await call(*given, **named)
            except TrimqError:
                self.errors += 1
        return None

    async def store(self, producer: Producer, message: Message, queue: Queue | None = None) -> Receipt:
        """Retry the same message until it is acknowledged. Deduplication stores it only once."""
        while True:
            receipt: Receipt | None = await self.tried(producer.send, message, queue=queue)
            if receipt is not None:
                return receipt
            await trio.sleep(0.1)

    async def until(self, holds: Callable[[], bool], seconds: float = DONE_WITHIN_S) -> bool:
        return await self.world.until(holds, seconds)

    async def read(self, client: Client, topic: str = "") -> list[Received]:
        """Read a whole topic, queue by queue, from the current leaders."""
        found: list[Received] = []
        async with client.pull() as reader:
            for queue in await self.firmly(reader.queues, topic or self.topic):
                at, end = await self.firmly(reader.bounds, queue)
                while at < end:
                    batch = await self.firmly(reader.read, queue, at, max=256, wait=0.5)
                    found += batch.messages
                    at = max(batch.next_offset, at)
        return found

    @staticmethod
    async def firmly(call: Callable[..., Awaitable[T]], *given: Any, **named: Any) -> T:
        """Retry a call until it succeeds, for at most `READ_WITHIN_S`.

        On a healed cluster an error can come from a leadership transfer, but a persistent error is a bug.
        """
        with trio.fail_after(READ_WITHIN_S):
            while True:
                try:
                    return await call(*given, **named)
                except TrimqError:
                    await trio.sleep(0.1)

    def catch_up(self) -> None:
        """Advance lagging clocks to the newest log time.

        A clock that was set back could otherwise delay timers by up to an hour.
        """
        newest = max((replica.state.log_time for node in self.world.nodes for replica in node.replicas()), default=0)
        for node in self.world.nodes:
            node.clock.jump_ms += max(0, newest - node.clock.wall_ms())

    def missing(self, rule: str, what: Sequence[object], text: str) -> list[str]:
        """Return one violation that summarizes all items of `what`, or none if it is empty."""
        return [f"{rule}: {len(what)} {text}: {', '.join(map(str, what[:4]))}"] if what else []
