"""`python -m tests.drills.job_upgrade OLD_PYTHON`: upgrade three nodes to this version under the job drill's load.

OLD_PYTHON is the interpreter of an environment with release 0.3 or later. Two workers run that version throughout, and
one runs this version. Long jobs keep leases, retries and lite backlogs pending while each process is replaced.

Repeats, order and attempts are printed, but do not fail the drill, because the older version promises less. The exit
status is 1 if a job was lost or a worker exited, and 2 if the run was inconclusive.
"""

from __future__ import annotations

import random
import sys
import tempfile
from functools import partial
from pathlib import Path

import rich
import trio

from tests.drills.rolling_upgrade import SETTLE_S, MixedCluster, ready
from trimq.testing.drill.cluster import Inconclusive
from trimq.testing.drill.jobs.command import tabulate
from trimq.testing.drill.jobs.history import Ending, JobHistory, Kind, Phase
from trimq.testing.drill.jobs.runner import JobDrill, Plan, open_job_drill
from trimq.testing.drill.jobs.validation import validate
from trimq.testing.drill.jobs.worker import KEYS, Mode, Work
from trimq.wire.body.holds import HoldRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

PLAN = Plan(deployments=0, kills=0, outages=0, rate=20)
PENDING_S = 30.0
"""Longer than it takes to replace a process and to raise the feature level."""
LONG_JOBS = {Kind.SLOW: Work(0, seconds=PENDING_S), Kind.FLAKY: Work(0, failures=1, retry_s=PENDING_S)}


def pending(history: JobHistory) -> dict[str, int]:
    """Count the jobs that are running under a lease, waiting for a retry, or waiting in a lite topic."""
    last_attempts = {attempt.job: attempt for attempt in sorted(history.attempts, key=lambda run: run.started_at)}
    counts = {"leases": 0, "retries": 0, "lite backlog": 0}
    for job in history.unsettled():
        last = last_attempts.get(job.number)
        if last is None:
            counts["lite backlog"] += job.mode is Mode.LITE
        elif last.ending is None:
            counts["leases"] += job.mode.is_popped
        elif last.ending is Ending.FAILED:
            counts["retries"] += job.kind is Kind.FLAKY
    return counts


async def wait_for_level_7(drill: JobDrill) -> None:
    """Wait until every replica group answers requests for holds, which it refuses below feature level 7."""
    body = HoldRequest(consumerGroup=Mode.PUSH.group, clientId="probe", token="probe", changes=[]).to_json()
    with trio.move_on_after(PENDING_S):
        for group in drill.cluster.groups:
            while True:
                response = await drill.client.instance.call(group, Command(code=RequestCode.HOLD_QUEUES, body=body))
                if response.code == ResponseCode.SUCCESS:
                    break
                await trio.sleep(0.2)
        return
    raise Inconclusive("the feature level did not rise")


async def replace_processes(drill: JobDrill, cluster: MixedCluster) -> None:
    for process in cluster.processes:
        for mode in Mode:
            for kind, work in LONG_JOBS.items():
                await drill.load.send(Phase.GRACEFUL, mode, kind, work)
        for _ in KEYS:  # some of these join the lite topics of the long jobs
            await drill.load.send(Phase.GRACEFUL, Mode.LITE, Kind.FAST)
        await trio.sleep(2 * SETTLE_S)
        await trio.to_thread.run_sync(cluster.stop, process)
        del cluster.pythons[process]
        cluster.start(process)
        await ready(cluster)
        report_pending(drill, f"{process} runs this version")
    await wait_for_level_7(drill)
    report_pending(drill, "the feature level is at least 7")
    await trio.sleep(2 * SETTLE_S)


def report_pending(drill: JobDrill, event: str) -> None:
    drill.fleet.read_journals()
    counts = pending(drill.history)
    drill.progress(f"{event}; pending: {counts}")
    if not all(counts.values()):
        raise Inconclusive(f"{event}, but too little was pending")


async def upgrade(cluster: MixedCluster, old: str) -> int:
    cluster.pythons = dict.fromkeys(cluster.processes, old)
    cluster.start()
    await ready(cluster)
    async with open_job_drill(cluster, PLAN, random.Random(1), partial(print, flush=True)) as drill:
        pythons = (old, old, sys.executable)
        for python in pythons:
            await drill.fleet.start(python)
        await drill.fleet.fill(len(pythons))
        invalid = await drill.run_phase(Phase.GRACEFUL, partial(replace_processes, drill, cluster))
        await drill.fleet.stop(drill.fleet.running)
        drill.fleet.read_journals()
    result = validate(drill.history, PLAN.disruptions())
    rich.print(tabulate(result))
    print(*result.examples, sep="\n")
    if result.bad_exits or any(map(result.total, ("lost", "not_dead", "dead_unrun"))):
        print("FAILED")
        return 1
    invalid = invalid or result.invalid
    print(f"inconclusive: {invalid}" if invalid else "passed: no job was lost")
    return 2 if invalid else 0


def main() -> int:
    if len(sys.argv) != 2:
        print(__doc__, file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="trimq-upgrade-") as folder:
        cluster = MixedCluster.create(Path(folder) / "cluster", base_port=0, groups=2)
        assert isinstance(cluster, MixedCluster), "`create` makes what it is called on"
        try:
            return trio.run(upgrade, cluster, str(Path(sys.argv[1]).absolute()))
        finally:
            cluster.stop()


if __name__ == "__main__":
    sys.exit(main())
