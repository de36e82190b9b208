"""Random histories of a group that consumes in order per key, while members and leaders come and go.

The specification's programs have few keys. These have many, some of them hot, and a small window.
"""

from __future__ import annotations

import argparse
import gc
import logging
import random
import sys
from collections import Counter, defaultdict
from datetime import timedelta
from unittest.mock import patch

import trio

from tests.support.bugs import run_simulation
from trimq import DeadLetter, Received, Retry, Start
from trimq.errors import first_cause
from trimq.sim import SimSettings, Simulation

MESSAGES = 100
INVISIBLE_S = 6


class _History:
    def __init__(self, sim: Simulation, rng: random.Random) -> None:
        self._sim, self._rng = sim, rng
        self.unfinished: dict[str, list[int]] = defaultdict(list)
        self._last: dict[str, int] = {}
        self._running: set[str] = set()
        self._failures = Counter[int]()
        self.errors: list[str] = []
        self.may_repeat = False

    async def handle(self, message: Received) -> None:
        key, number, rng = message.order_key, int(message.text), self._rng
        if self._last.get(key) == number and self.may_repeat:
            return
        if self.unfinished[key][:1] != [number] or key in self._running:
            self.errors.append(f"got {number} of {key}, whose next are {self.unfinished[key][:2]}")
            return
        if not self.may_repeat and message.attempt != self._failures[number] + 1:
            self.errors.append(f"got attempt {message.attempt} of {number}")
        self._running.add(key)
        try:
            await trio.sleep(rng.choice((0, 0, 0, 0.01, 0.3)))
        finally:
            self._running.discard(key)
        if (luck := rng.random()) < 0.1:
            self._failures[number] += 1
            raise Retry(after=timedelta(seconds=rng.choice((0.1, 2))))
        self._last[key] = self.unfinished[key].pop(0)
        if luck > 0.98:
            raise DeadLetter("rejected")

    async def member(self, number: int) -> None:
        """Consume, with restarts and now and then in another ordered mode."""
        _, worker = self._sim.worker(number)
        async with worker as mq:
            while True:
                ordered = self._rng.choice(("key", "key", "key", "key", True))
                options = {"start": Start.FIRST, "invisible": INVISIBLE_S, "max_attempts": 50, "ordered": ordered}
                async with mq.pop("jobs", group="g", **options) as jobs, trio.open_nursery() as nursery:
                    nursery.start_soon(lambda: jobs.run(self.handle, concurrency=self._rng.choice((1, 4, 50))))
                    await trio.sleep(self._rng.uniform(0.5, 6))
                    jobs.stop()

    async def fail_over(self) -> None:
        await trio.sleep(self._rng.uniform(0, 4))
        if (leader := self._sim.leader("broker-a")) is not None:
            self.may_repeat = True
            await leader.kill()
            await trio.sleep(2)
            await leader.start()


def check(seed: int) -> None:
    rng = random.Random(seed)
    keys = [f"k{number}" for number in range(rng.choice((1, 3, 30)))]
    keys += keys[:1] * rng.choice((0, 20))

    async def scenario(sim: Simulation) -> None:
        history = _History(sim, rng)
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("jobs", queues=rng.choice((1, 2)))
            for number in range(rng.randint(1, 3)):
                nursery.start_soon(history.member, number + 1)
            if rng.random() < 0.5:
                nursery.start_soon(history.fail_over)
            for number in range(MESSAGES):
                history.unfinished[key := rng.choice(keys)].append(number)
                await mq.send("jobs", str(number), order_key=key)
            is_done = await sim.until(lambda: history.errors or not any(history.unfinished.values()), 300)
            assert not history.errors, history.errors[0]
            assert is_done, f"unfinished: { {key: left[:2] for key, left in history.unfinished.items() if left} }"
            await trio.sleep(INVISIBLE_S * history.may_repeat + 3)
            assert (await mq.admin.lag("g")).messages == 0, "a lag remains"
            nursery.cancel_scope.cancel()

    with patch("broker.consuming.pop.selector.WINDOW", rng.choice((5, 40, 10_000))):
        run_simulation(scenario, seed=seed, settings=SimSettings(groups=1))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.spec.key_order", description=__doc__)
    parser.add_argument("--seeds", type=int, default=50, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    gc.freeze()  # each run starts with a full collection
    differences = 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            check(seed)
        except Exception as error:
            differences += 1
            print(f"seed {seed}: {first_cause(error)!r}", flush=True)
    print(f"{options.seeds} histories: {differences} differences")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
