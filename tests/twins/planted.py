"""Searches for the planted bugs of the other campaigns. Both twins have the bug, as they would in a release."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from unittest.mock import patch

import raft.group
from broker.metadata.state import GroupState
from tests.sim.bug import Bug, replaced
from tests.sim.planted import BUGS
from tests.spec.planted import PLANTED
from tests.twins import actions as a
from tests.twins import events as e
from tests.twins.generator import draw_program
from tests.twins.journal import Occurrence
from tests.twins.program import Layout, Program, Service, Step
from tests.twins.stage import Stage
from tests.twins.verdict import judge
from trimq.sim.cluster import SimDisk

SEEDS_MAX = 20_000
Need = Callable[[Program], bool]
Patch = Callable[[], AbstractContextManager[object]]


def step(kind: type[Step], modes: tuple[str, ...] = (), **values: tuple[object, ...]) -> Need:
    """Return a test for a step of this kind with one of each field's values, on a service with one of the modes."""

    def matches(program: Program, each: Step) -> bool:
        if not isinstance(each, kind) or (modes and program.service(each.service).mode not in modes):
            return False
        return all(getattr(each, name) in wanted for name, wanted in values.items())

    return lambda program: any(matches(program, each) for each in program.steps)


def during(event: Need, action: Need) -> Need:
    """Return a test for an event that is directly followed by an action."""

    def alone(program: Program, each: Step) -> Program:
        return Program(program.layout, program.services, (each,))

    return lambda program: any(
        event(alone(program, first)) and action(alone(program, second)) for first, second in pairwise(program.steps)
    )


def both(*needs: Need) -> Need:
    return lambda program: all(need(program) for need in needs)


def filters(program: Program) -> bool:
    return all(each.filtered for each in program.services)


STREAM = step(a.Send, count=(8, 20), apart_s=(0.01, 0.4), delay_s=(0,))
FAILING = step(a.Send, ("push",), behaviour=("always fails",))
ISOLATION = during(step(e.LoseLeader, how=("isolate from followers",), after_s=(0, 0.002, 0.005, 0.02)), STREAM)
POWER_LOSS = step(e.Outage, how=("power",))
LOST_RESPONSES = during(step(e.LoseLeader, how=("kill", "power", "isolate"), after_s=(0.002, 0.005)), step(a.Sending))

NEEDS: dict[str, Need] = {
    "core: match is one too high": ISOLATION,
    "disk: a sync does nothing": POWER_LOSS,
    "driver: log written without a sync": POWER_LOSS,
    "driver: hard state written without a sync": both(POWER_LOSS, lambda p: p.layout.replication == "raft"),
    "dispatch: a leader skips its own offsets": step(a.Send, ("push",)),
    "admission: no scan of the tail": LOST_RESPONSES,
    "admission: no duplicate check": LOST_RESPONSES,
    "admission: responds before the commit": ISOLATION,
    "client: a reader drops a message": step(a.Backlog, ("push", "ordered push"), count=(20,)),
    "transactions: a commit leaves its half": step(a.Transaction, ending=("commit",)),
    "transactions: one node checks": both(step(a.Transaction, ending=("crash",)), lambda p: p.layout.groups > 1),
    "delays: progress is not in the entry": both(step(a.Send, by_level=(True,), delay_s=(5,)), step(e.RollingRestart)),
    "delays: all are due with the first": step(a.Send, by_level=(True,), delay_s=(5, 30), apart_s=(0.4,)),
    "delays: a neighbour is cancelled": step(a.Recall),
    "retries: attempts are not counted": FAILING,
    "retries: buried elsewhere": FAILING,
    "ordered: a consumer runs ahead": step(a.Send, ("ordered push",), keys=(1, 3), takes_s=(0.2, 3)),
    "filters: the last tag is forgotten": filters,
    "filters: conditions always hold": step(a.Broadcast),
    "broadcast: the members share": step(a.Broadcast),
    "requests: a reply to whoever waits": step(a.Request),
    "requests: replies are not handed over": step(a.Request),
    "release-uses-an-attempt": step(a.Send, ("pop", "task"), behaviour=("suspends once",)),
    "copies-are-replayed": both(step(a.Redrive), step(a.Send, behaviour=("is rejected",))),
    "catalog-stays-local": step(e.AddReplicaGroup),
    "batches-skip-a-check": step(a.UpdateTable),
    "tasks: idempotency keys are forgotten": step(a.SendTwice),
    "tasks: a dead letter has no result": step(a.Send, ("task",), behaviour=("is rejected",)),
}
"""What a program needs in order to meet each bug. Only such programs are tried."""


class CrashAfterExpiry(e.ExpireLog):
    """The brokers have only the snapshots that they take by themselves, and are not stopped cleanly."""

    async def take_snapshots(self, stage: Stage) -> None:
        pass

    async def restart(self, stage: Stage) -> None:
        for machine in stage.cluster.all_machines():
            await machine.kill()
            await machine.start()


class TakeSnapshots(e.Event):
    """After a clean stop's snapshot comes only a leader's empty entry. After this one, a job's does."""

    async def run(self, stage: Stage, occurrence: Occurrence) -> None:
        await e.ExpireLog().take_snapshots(stage)


def _program(layout: Layout, service: Service, *steps: Step) -> Program:
    return Program(layout, (service,), steps)


def _sending_during(layout: Layout, *events: Step) -> Program:
    """The jobs are delayed, so that only the log has them when the events end."""
    return _program(layout, Service(), a.Send(), a.Wait(), *events, a.Send(count=8, delay_s=30, apart_s=0.01))


def _new_queues_expire_unread(mode: str) -> Program:
    aging = [a.Send(), a.Wait(100)] * 4
    backlog = a.Backlog(count=60, keys=0, apart_s=2)
    return _program(Layout(), Service(mode), *aging, e.AddQueues(), e.ExpireLog(after_s=20), backlog)


RAFT = Layout("raft")
POWER_CUT = e.Outage(how="power", after_s=0.1)
RESET = e.ResetConnections(after_s=0.02)

RARE = {
    "dispatch: a restart skips an entry": _sending_during(
        Layout(), TakeSnapshots(), e.Outage(how="power", after_s=0.5)
    ),
    "client: repeats with new numbers": _sending_during(Layout(), e.SlowDisks(), RESET),
    "core: acknowledges before the write": _sending_during(RAFT, e.SlowDisks(spared="the leader"), POWER_CUT),
    "core: counts itself before its sync": _sending_during(RAFT, e.SlowDisks(spared="one follower"), POWER_CUT),
    "driver: a failed sync is tried again later": _sending_during(Layout(), e.Outage(how="fail syncs")),
    "driver: syncs again after a failed sync": _sending_during(Layout(), e.Outage(how="fail one sync")),
    "store: a failed write counts as done": _sending_during(Layout(), e.Outage(how="fail writes")),
    "store: retention without a snapshot": _program(Layout(), Service("push"), a.Send(), CrashAfterExpiry()),
    "dispatch: producers missing in snapshots": _sending_during(
        Layout(), e.SlowDisks(), RESET, e.Outage(how="stop", after_s=0.02)
    ),
    "dispatch: before the commit": _program(
        RAFT,
        Service("push"),
        a.Send(),
        a.Wait(),
        e.LoseLeader(how="isolate from followers", seconds=6),
        *(a.Send(count=40, keys=0, apart_s=0.1, sender=sender) for sender in ("old", "new")),
    ),
    "admission: a duplicate is acknowledged early": _sending_during(
        Layout(), e.SlowDisks(), RESET, e.Outage(how="power", after_s=0.25)
    ),
    "admission: offsets acknowledged before they apply": _program(
        Layout(level=6), Service("push"), a.Send(), e.SlowDisks(after_s=0.5), a.Wait(), POWER_CUT, a.Backlog()
    ),
    "start-is-guessed": _new_queues_expire_unread("push"),
    "pop: a group begins where memory says": _new_queues_expire_unread("pop"),
    "retry-topics-collide": _program(
        Layout(), Service("pop"), a.AddGroup(first="subscribe", then="subscribe"), a.Send(behaviour="fails once")
    ),
    "client: unknown is called failed": _program(
        Layout(), Service(), a.Send(), a.Wait(), e.Outage(how="freeze", seconds=20), a.Send(count=8, apart_s=0.4)
    ),
    "together: a batch goes one by one": _program(Layout(), Service("push"), a.Send(count=20), a.SendTogether(count=8)),
    "together: an atomic send is several": _program(
        Layout(), Service("push"), a.Send(count=20), a.SendTogether(call="send_atomic", count=8)
    ),
    "ordered: locks for everybody": _program(
        Layout(level=6), Service("ordered push"), a.Send(count=8, takes_s=12), e.RestartWorkers(after_s=2)
    ),
    "resets: not told, and no fence": _program(Layout(level=6), Service("ordered push"), a.Send(count=8), a.Reset()),
    "moves: a seal misses messages in flight": _program(
        Layout(groups=2),
        Service("push", "logical"),
        a.Send(),
        a.Wait(),
        a.Send(count=300, keys=0, apart_s=0.001),
        a.Wait(0.05),
        a.MoveQueue(to=1),
    ),
    "compaction: keys collide": _program(
        Layout(), Service(), *[a.UpdateTable()] * 20, e.ExpireLog(), a.Wait(65), e.ExpireLog()
    ),
    "topics-are-known-by-name": _program(
        Layout(), Service("push"), a.Send(delay_s=30), e.DeleteTopic(after_s=0.5), a.Wait(), a.Send()
    ),
    "tasks: a new topic is not kept": _program(
        Layout(level=7), Service(), a.Send(), a.Wait(), e.DeleteTopic(), a.Wait(3), a.Send()
    ),
    "tasks: idempotency keys stay behind": _program(
        Layout(groups=2), Service(), e.AddQueues(after_s=0.5), *[a.SendTwice(apart_s=20)] * 4
    ),
}
"""Programs for the bugs that a dozen random ones are unlikely to meet. Each is tried with several timings."""

OUT_OF_REACH = {
    "core: grants before the write": "a voter must restart between two requests of one election",
    "driver: the vote is not stored": "a voter must restart between two requests of one election",
    "compaction: retention spares no block": "compaction must fail for the whole retention time",
    "store: damage is cut off as if torn": "no event damages a store",
    "returns: another history is not seen": "no event replaces a store",
    "returns: an old copy votes": "no event replaces a store",
    "delays: halved after a clock step": "no event sets a clock",
    "resends: replicates before it responds": "programs use trimq's client",
    "resends: forwarded counts as delivered": "programs use trimq's client",
    "resends: every resend is a retry": "programs use trimq's client",
    "grpc-has-its-own-key-rule": "programs use trimq's client",
}
"""Why no program shows these. The campaigns that they were planted for find them."""

MISSING_PARTS = {
    "tasks: idempotency keys are forgotten": "broker.cluster.idempotency.keys.Keys.get",
    "tasks: idempotency keys stay behind": "broker.cluster.idempotency.placement.Placements._fetch_keys",
    "tasks: a new topic is not kept": "trimq.tasks.topics.DeclaredTopic._check",
    "tasks: a dead letter has no result": "trimq.tasks.declaring.TaskWorker.store_failure",
}


def _lying_disks() -> AbstractContextManager[object]:
    def make(original: Callable) -> Callable:
        def init(self: SimDisk, *arguments: object, **options: object) -> None:
            original(self, *arguments, **options)
            self.lying = True

        return init

    return replaced(SimDisk, "__init__", make)


@contextmanager
def _without_id_window(bug: Patch) -> Iterator[None]:
    """Otherwise a broker would recognize the repeats by their ids."""
    with bug(), patch("broker.replica.GroupState", lambda window_ms: GroupState(window_ms=0)):
        yield


def _patch_of(bug: Bug) -> Patch:
    if bug.name == "disk: a sync does nothing":
        return _lying_disks
    if bug.name == "client: repeats with new numbers":
        return partial(_without_id_window, bug.patch)
    return bug.patch or partial(patch.object, raft.group, "RaftCore", bug.core_type)


PATCHES: dict[str, Patch] = {
    **{bug.name: _patch_of(bug) for bug in BUGS},
    **{name: bug.patch for name, bug in PLANTED.items()},
    **{name: partial(patch, target, return_value=None) for name, target in MISSING_PARTS.items()},
}


def find(name: str, programs: int = 12) -> tuple[int, str]:
    """Return the number of programs tried, and a difference that only the bug causes, or ""."""
    if name in RARE:
        candidates = (replace(RARE[name], seed=seed) for seed in range(programs))
    else:
        candidates = filter(NEEDS[name], map(draw_program, range(SEEDS_MAX)))
    for tried, program in enumerate(islice(candidates, programs), 1):
        with PATCHES[name]():
            found = judge(program).new
        if found and not judge(program).new:
            return tried, f"seed {program.seed}: {found[0]}"
    return programs, ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.twins.planted", description=__doc__)
    parser.add_argument("names", nargs="*", help="parts of the bugs' names")
    parser.add_argument("--programs", type=int, default=12, help="the most programs to try for each bug")
    parser.add_argument("--jobs", type=int, default=1)
    options = parser.parse_args()
    names = [name for name in (*NEEDS, *RARE) if any(part in name for part in options.names or [""])]
    missed = 0
    with ProcessPoolExecutor(options.jobs) as pool:
        for name, (tried, found) in zip(names, pool.map(partial(find, programs=options.programs), names), strict=True):
            print(f"{name}, program {tried}: {found[:160] or 'NOT FOUND'}", flush=True)
            missed += not found
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main())
