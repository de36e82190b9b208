"""The life of a cluster's machines under a job load, each in a network namespace: `python -m tests.drills.machines`.

Three machines become five. One dies and is replaced, one loses its disk, one goes through maintenance, and two are
removed. Then two of the last three stores are destroyed, and the third is backed up and recovered. It prints every
command with its output, and fails if a job that was acknowledged has not run.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

import trio

import trimq
from trimq.errors import TrimqError
from trimq.testing.namespaces import Namespaces, enter, open_namespaces

TRIMQ = [sys.executable, "-m", "trimq"]
NAMES = "abcdefgh"


class Site:
    def __init__(self, namespaces: Namespaces) -> None:
        self.namespaces = namespaces
        self.hosts = namespaces.hosts
        self.nodes: dict[str, subprocess.Popen] = {}
        self.sent: set[str] = set()
        self.done: set[str] = set()
        self.failed = 0
        self.pause = trio.Lock()

    def start(self, name: str) -> None:
        """Start a node. It runs from a copy of its directory, which later commands cannot update."""
        if not Path(name).exists():
            shutil.copytree(f"trimq-cluster/{self.hosts[name]}", name)
        with Path(f"{name}.log").open("a") as log:
            command = [*self.namespaces.prefix(name), *TRIMQ, "node", name]
            self.nodes[name] = subprocess.Popen(command, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})

    def stop(self, name: str, number: int = signal.SIGTERM) -> None:
        node = self.nodes.pop(name)
        node.send_signal(number)
        node.wait()

    async def run(self, line: str, *, status: int = 0, then_start: str = "") -> str:
        """Run a command, and start nodes as soon as it has written their directories."""
        words = shlex.split(line.format(**self.hosts))
        print("$ trimq", *words, flush=True)

        async def start(name: str) -> None:
            while not await trio.Path(f"trimq-cluster/{self.hosts[name]}").exists():  # noqa: ASYNC110
                await trio.sleep(0.2)
            await trio.sleep(1)
            self.start(name)

        async with trio.open_nursery() as nursery:
            for name in then_start:
                nursery.start_soon(start, name)
            done = await trio.run_process([*TRIMQ, *words], capture_stdout=True, stderr=subprocess.STDOUT, check=False)
        print(done.stdout.decode(), flush=True)
        assert done.returncode == status, f"exit status {done.returncode}"
        for export in Path("trimq-cluster/admin.env").read_text().splitlines():  # noqa: ASYNC240
            os.environ.update([shlex.split(export)[1].split("=", 1)])
        return done.stdout.decode()

    async def healthy(self) -> None:
        for _ in range(20):
            if not (await trio.run_process([*TRIMQ, "doctor"], capture_stdout=True, check=False)).returncode:
                return
            await trio.sleep(1)
        await self.run("doctor")

    async def work(self, *, task_status=trio.TASK_STATUS_IGNORED) -> None:
        """Send and run jobs with one client, which keeps the name servers that it was first given."""

        async def handle(message: trimq.Received) -> None:
            self.done.add(message.text)

        async with (
            trimq.connect(os.environ["NAMESRV_ADDR"]) as mq,
            mq.pop("jobs", group="workers", start=trimq.Start.FIRST) as jobs,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(jobs.run, handle)
            task_status.started()
            for number in map(str, count()):
                try:
                    async with self.pause:
                        await mq.send("jobs", number)
                    self.sent.add(number)
                except TrimqError:
                    self.failed += 1
                await trio.sleep(0.02)

    async def all_done(self) -> None:
        expected = set(self.sent)
        with trio.move_on_after(90):
            while not expected <= self.done:  # noqa: ASYNC110
                await trio.sleep(0.5)
        print(f"{len(expected):,} jobs acknowledged, {self.failed} sends failed, lost {len(expected - self.done)}\n")
        assert expected <= self.done


async def change_machines(site: Site) -> None:
    await site.run("machine add {d} {e} --wait 0.01", status=1)
    await site.run("machine add {d} {e}", then_start="de")
    await site.healthy()

    site.stop("b", signal.SIGKILL)
    assert "trimq machine replace n1 --with HOST" in " ".join((await site.run("doctor", status=1)).split())
    await site.run("machine replace n1 --with {f}", then_start="f")
    await site.healthy()

    site.stop("c", signal.SIGKILL)
    shutil.rmtree("c/data")
    site.start("c")
    await trio.sleep(8)
    assert "trimq machine replace n2" in " ".join((await site.run("doctor", status=1)).split())
    await site.run("machine replace n2")
    await site.healthy()

    await site.run("machine maintenance {a}")
    await site.run("machine maintenance {c}", status=1)
    site.stop("a")
    await site.run("machine list", status=1)
    site.start("a")
    await site.run("machine maintenance {a} --end")

    await site.run("machine remove {d} {e} {f} --yes", status=1)
    await site.run("machine remove {d} {e} --yes")
    for name in "de":
        site.stop(name)
    await site.healthy()
    await site.run("machine list")
    print(Path("trimq-cluster/prometheus/prometheus.yml").read_text())  # noqa: ASYNC240


async def lose_two(site: Site) -> None:
    await site.run("send kept one two three")
    async with site.pause:  # a recovery may lose what the survivor has not received yet
        await site.all_done()
        await trio.sleep(1)
        for name in "af":
            site.stop(name, signal.SIGKILL)
    shutil.rmtree("f/data")
    assert "trimq broker recover" in " ".join((await site.run("doctor", status=1)).split())
    await site.run("broker recover c --others-stopped", status=1)
    site.stop("c")
    await site.run("backup saved --store c")
    await site.run("broker recover c --dry-run")
    await site.run("broker recover c --others-stopped")
    site.start("c")
    site.start("a")
    site.start("f")
    with trio.fail_after(60):  # nine processes start at once
        while "it is fenced" not in await trio.Path("a.log").read_text():  # noqa: ASYNC110
            await trio.sleep(1)
    await trio.sleep(5)  # for the survivor's other replica groups
    site.stop("a")
    shutil.rmtree("a/data")
    site.start("a")
    kept = (await site.run("consume kept --no-follow")).splitlines()
    assert sorted(line.split()[-1] for line in kept) == ["one", "three", "two"]
    await site.run("machine add {a} {f}")
    await site.healthy()
    await site.run("machine list")


async def drill(site: Site) -> None:
    await site.run("init {a} {b} {c} --groups 2")
    for name in "abc":
        site.start(name)
    await site.healthy()
    await site.run("broker create broker-c --on {a}:10931 --on {b}:10931 --on {c}:10931")
    await site.healthy()
    await site.run("topic create jobs")
    async with trio.open_nursery() as nursery:
        await nursery.start(site.work)
        await change_machines(site)
        await lose_two(site)
        await site.all_done()
        nursery.cancel_scope.cancel()


def run_drill(drill) -> None:
    enter()
    with tempfile.TemporaryDirectory(prefix="trimq-machines-") as folder, open_namespaces(NAMES) as namespaces:
        os.chdir(folder)
        site = Site(namespaces)
        try:
            trio.run(partial(drill, site))
        except BaseException:
            for log in sorted(Path().glob("*.log")):
                print(log, *log.read_text().splitlines()[-6:], sep="\n  ")
            raise
        finally:
            for name in list(site.nodes):
                with suppress(OSError):
                    site.stop(name, signal.SIGKILL)


if __name__ == "__main__":
    run_drill(drill)
