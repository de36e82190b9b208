"""Kills single processes and whole nodes of a cluster with two processes per node: `python -m tests.drills.processes`.

It uses the site and the job load of the machine drill, and fails if a job that was acknowledged has not run.
"""

from __future__ import annotations

import random
import signal
import sys

import psutil
import trio

from tests.drills.machines import Site, run_drill


async def drill(site: Site) -> None:
    rng, kills = random.Random(1), int(sys.argv[1]) if sys.argv[1:] else 50
    await site.run("init {a} {b} {c} --groups 2")
    for name in "abc":
        site.start(name)
    await site.healthy()
    await site.run("topic create jobs")
    async with trio.open_nursery() as nursery:
        await nursery.start(site.work)
        for _ in range(kills):
            name = rng.choice("abc")
            children = psutil.Process(site.nodes[name].pid).children()
            if rng.random() < 0.3 or not children:
                site.stop(name, signal.SIGKILL)
                site.start(name)
            else:
                rng.choice(children).kill()
            await trio.sleep(rng.uniform(1, 4))
        await site.all_done()
        assert all(node.poll() is None for node in site.nodes.values())
        await trio.sleep(15)  # for the last restart
        await site.run("machine list")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    run_drill(drill)
