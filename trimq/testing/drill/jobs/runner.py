"""Performs the phases of the job drill. Each ends when all its jobs have finished or become dead letters.

**The graceful phase** has a deployment and a simultaneous leader transfer in each round. The deployments alternate: one
stops all workers and then starts new ones, and the next starts a new worker and then stops the oldest.

**The violent phase** alternates between killing a worker and killing a leader. The outages are spread among the kills.
They alternate too: one kills every node, and the next leaves one node without a majority.
"""

from __future__ import annotations

import json
import os
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import trio

import trimq
from trimq import Client
from trimq.errors import TrimqError
from trimq.remoting.client import RemotingClient, login_of, open_remoting_client
from trimq.remoting.system import AnyioNetwork
from trimq.testing import status
from trimq.testing.drill import Fault
from trimq.testing.drill.cluster import Inconclusive, wait_settled
from trimq.testing.drill.jobs.fleet import Fleet, open_fleet
from trimq.testing.drill.jobs.history import Disruption, Gap, JobHistory, Phase
from trimq.testing.drill.jobs.load import JobLoad
from trimq.testing.drill.jobs.worker import Mode, now
from trimq.testing.drill.runner import inject, repair
from trimq.testing.local_cluster import LocalCluster

WORKERS = 2
_PAUSE_S = (0.5, 1.5)
"""The time between sending slow jobs and a disruption. They are still running then."""
_DEADLINE_S = 120.0
_NO_PROGRESS_S = 120.0
"""Twice the time for which a killed ordered consumer keeps its queues."""
_POLL_S = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The size of a job drill."""

    deployments: int
    kills: int
    outages: int
    rate: int
    outage_s: float = 30.0

    def disruptions(self) -> dict[Disruption, int]:
        return {
            Disruption.DEPLOYMENT: self.deployments,
            Disruption.TRANSFER: self.deployments,
            Disruption.WORKER_KILL: self.kills - self.kills // 2,
            Disruption.LEADER_KILL: self.kills // 2,
            Disruption.OUTAGE: self.outages,
        }


@dataclass(slots=True, kw_only=True)
class JobDrill:
    """A job drill on a new Raft cluster. Use `open_job_drill` to get one."""

    cluster: LocalCluster
    client: Client
    remoting: RemotingClient
    fleet: Fleet
    load: JobLoad
    history: JobHistory
    plan: Plan
    rng: random.Random
    progress: Callable[[str], None]

    async def run(self) -> str:
        """Run the phases of the plan, and stop the workers. Return why the run is inconclusive, or ""."""
        invalid = ""
        if self.plan.deployments:
            invalid = await self.run_phase(Phase.GRACEFUL, self._deploy_repeatedly)
        if not invalid and (self.plan.kills or self.plan.outages):
            invalid = await self.run_phase(Phase.VIOLENT, self._kill_repeatedly)
        await self.fleet.stop(self.fleet.running)
        self.fleet.read_journals()
        return invalid

    async def run_phase(self, phase: Phase, disrupt: Callable[[], Awaitable[None]]) -> str:
        """Send jobs while `disrupt` runs, and wait for them. Return why the phase is inconclusive, or ""."""
        invalid = ""
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.load.run, phase, self.plan.rate, stop)
            try:
                await disrupt()
                await self.fleet.fill(WORKERS)
            except Inconclusive as error:
                invalid = str(error)
            stop.set()
            nursery.cancel_scope.deadline = trio.current_time() + _DEADLINE_S
        self.progress(f"waiting for the jobs of the {phase.value} phase")
        undrained = await self._drain()
        return invalid or undrained

    def _count(self, disruption: Disruption, detail: str) -> None:
        self.history.disruptions[disruption] += 1
        done, planned = self.history.disruptions[disruption], self.plan.disruptions()[disruption]
        self.progress(f"{disruption.value} {done}/{planned}: {detail}")

    async def _give_slow_jobs(self, phase: Phase) -> None:
        with trio.move_on_after(_DEADLINE_S) as waiting:
            await self.load.send_slow_jobs(phase)
        if waiting.cancelled_caught:
            raise Inconclusive(f"a job could not be sent within {_DEADLINE_S:.0f} s")
        await trio.sleep(self.rng.uniform(*_PAUSE_S))

    # The graceful phase

    async def _deploy_repeatedly(self) -> None:
        for number in range(self.plan.deployments):
            is_rolling = number % 2 == 1
            await self.fleet.fill(WORKERS + 1 if is_rolling else WORKERS)
            group = self.cluster.groups[number % len(self.cluster.groups)]
            leader = await wait_settled(self.remoting, self.cluster, group)
            await self._give_slow_jobs(Phase.GRACEFUL)
            leaving = self.fleet.running[:1] if is_rolling else self.fleet.running[:]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._transfer, group, leader)
                await self.fleet.stop(leaving)
            self._count(Disruption.DEPLOYMENT, f"stopped {', '.join(worker.name for worker in leaving)}")

    async def _transfer(self, group: str, leader: str) -> None:
        """Move a group's leadership at some time during the workers' shutdown. It counts once it is observed."""
        await trio.sleep(self.rng.uniform(0.0, 1.0))
        target = self.rng.choice([node for node in self.cluster.nodes if node != leader])
        with trio.move_on_after(_DEADLINE_S):
            while (await status.observe(self.remoting, self.cluster))[group].leader != target:
                with suppress(TrimqError):  # such as during a transfer to the preferred leader
                    await self.client.admin.transfer_leader(group, target)
                await trio.sleep(_POLL_S)
            self._count(Disruption.TRANSFER, f"{group} from {leader} to {target}")

    # The violent phase

    async def _kill_repeatedly(self) -> None:
        kills, outages = self.plan.kills, self.plan.outages
        outages_before = Counter(kills * (number + 1) // (outages + 1) for number in range(outages))
        for number in range(kills + 1):
            for _ in range(outages_before[number]):
                await self._cause_outage()
            if number == kills:
                return
            if number % 2 == 0:
                await self._kill_worker()
            else:
                await self._kill_leader(number // 2)

    async def _kill_worker(self) -> None:
        await self.fleet.fill(WORKERS)
        await self._give_slow_jobs(Phase.VIOLENT)
        self.fleet.read_journals()
        busy = Counter(attempt.worker for attempt in self.history.attempts if attempt.ending is None)
        candidates = [worker for worker in self.fleet.running if busy[worker.name]] or self.fleet.running
        if not candidates:
            raise Inconclusive("no worker is running")
        victim = self.rng.choice(candidates)
        await self.fleet.kill(victim)
        await self.fleet.start()  # the next leader is killed while it starts
        self._count(Disruption.WORKER_KILL, f"{victim.name}, with {busy[victim.name]} running jobs")

    async def _kill_leader(self, number: int) -> None:
        group = self.cluster.groups[number % len(self.cluster.groups)]
        await trio.sleep(self.rng.uniform(*_PAUSE_S))
        leader = await wait_settled(self.remoting, self.cluster, group)
        killed_at = now()
        injection = await inject(self.cluster, Fault.KILL, leader, number)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(repair, self.cluster, Fault.KILL, injection, self.rng)
            gap_s = await self._record_gap(killed_at)
        self._count(Disruption.LEADER_KILL, f"{leader}, leader of {group}: no leader for {gap_s:.1f} s")

    async def _cause_outage(self) -> None:
        await self.fleet.fill(WORKERS)
        await wait_settled(self.remoting, self.cluster)
        await self._give_slow_jobs(Phase.VIOLENT)
        survivors = self.history.disruptions[Disruption.OUTAGE] % 2
        nodes = self.rng.sample(self.cluster.nodes, len(self.cluster.nodes) - survivors)
        killed_at = now()
        await trio.to_thread.run_sync(self.cluster.kill, *nodes)
        await trio.sleep(self.plan.outage_s)
        self.cluster.start(*nodes)
        gap_s = await self._record_gap(killed_at)
        await wait_settled(self.remoting, self.cluster)
        self._count(Disruption.OUTAGE, f"{', '.join(sorted(nodes))}: no leader for {gap_s:.1f} s")

    async def _record_gap(self, killed_at: float) -> float:
        """Wait until every replica group has a leader, and record and return the time since the kill."""
        with trio.move_on_after(_DEADLINE_S):
            while True:
                groups = await status.observe(self.remoting, self.cluster)
                if all(group.leader is not None for group in groups.values()):
                    break
                await trio.sleep(_POLL_S)
        gap = Gap(killed_at, now())
        self.history.gaps.append(gap)
        return gap.end - gap.start

    # The end of a phase

    async def _drain(self) -> str:
        """Wait until every job is settled and no consumer group has lag, so that no repeat is still to come.

        Return why that did not happen, or "".
        """
        fewest = len(self.history.jobs) + 1
        problem = "the cluster did not respond"
        with trio.move_on_after(_NO_PROGRESS_S) as patience:
            while True:
                self.fleet.read_journals()
                try:
                    await self._read_dead_letters()
                    unsettled = len(self.history.unsettled())
                    if unsettled < fewest:
                        fewest = unsettled
                        patience.deadline = trio.current_time() + _NO_PROGRESS_S
                    problem = f"{unsettled} jobs remain" if unsettled else await self._describe_lag()
                except TrimqError as error:
                    problem = str(error)
                if not problem:
                    return ""
                await trio.sleep(1.0)
        return f"no progress for {_NO_PROGRESS_S:.0f} s: {problem}"

    async def _describe_lag(self) -> str:
        for mode in Mode:
            lag = await self.client.admin.lag(mode.group)
            if lag.messages:
                return f"{mode.group} has a lag of {lag.messages}"
        return ""

    async def _read_dead_letters(self) -> None:
        found: Counter[int] = Counter()
        for mode in Mode:
            async with self.client.admin.dead_letters(mode.group) as letters:
                async for letter in letters.read():
                    found[json.loads(letter.body)["job"]] += 1
        self.history.dead_letters = found


@asynccontextmanager
async def open_job_drill(
    cluster: LocalCluster, plan: Plan, rng: random.Random, progress: Callable[[str], None]
) -> AsyncIterator[JobDrill]:
    """Create the topics and consumer groups. The workers' directories are in the cluster's directory `workers`."""
    history = JobHistory()
    async with (
        open_remoting_client(AnyioNetwork(), **login_of(os.environ)) as remoting,
        trimq.connect(cluster.namesrv_address) as client,
        client.producer("drill-jobs") as producer,
    ):
        load = JobLoad(client, producer, history, random.Random(rng.random()))
        await load.prepare(cluster.groups)
        async with open_fleet(cluster.directory / "workers", cluster.namesrv_address, history) as fleet:
            yield JobDrill(
                cluster=cluster,
                client=client,
                remoting=remoting,
                fleet=fleet,
                load=load,
                history=history,
                plan=plan,
                rng=rng,
                progress=progress,
            )
