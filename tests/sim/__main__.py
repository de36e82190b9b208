"""`python -m tests.sim`: run seeds and print a summary line, or search for the planted bugs.

    python -m tests.sim --seeds 2000 --hours 12 --jobs 2
    python -m tests.sim --ci NAME            fixed seeds, and new ones derived from NAME (a commit, a date)
    python -m tests.sim --planted            a table of the planted bugs and the seeds needed to find them
    python -m tests.sim --seeds 1 --first-seed 17 --verbose
    python -m tests.sim --seeds 1 --first-seed 17 --change "faults=('kill',)"     a shrunk run

The exit status is 0 if there was no violation and every required state was reached. A command that reproduces it is
printed for each failing seed, and the first few are shrunk.
"""

from __future__ import annotations

import argparse
import ast
import multiprocessing
import sys
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

from tests.sim.campaign import ENOUGH_SEEDS, FAULT_S, Campaign, run_campaign, without_history
from tests.sim.features.compaction import Compaction
from tests.sim.features.moves import Moves
from tests.sim.features.resends import ACCEPTED, Resends
from tests.sim.plan import Plan, draw_plan, with_compaction, with_moves, with_resends
from tests.sim.planted import print_table
from tests.sim.run import Result, simulate
from tests.sim.shrink import changes_of, rule_of, shrink

CI_FIXED_SEEDS = 12
CI_NEW_SEEDS = 12
CI_FAULT_S = 8.0
MOVES_FAULT_S = 8.0
"""Shorter than the default, because a run with moves has several replica groups and costs more."""
SHRUNK_MAX = 3
"""Maximum number of failing seeds to shrink. The rest are only listed."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description="Deterministic simulation of a cluster.")
    parser.add_argument("--seeds", type=int, default=ENOUGH_SEEDS, help="at least so many seeds")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--hours", type=float, default=0.0, help="go on for so many simulated hours at least")
    parser.add_argument("--fault-seconds", type=float, help="length of a seed's fault phase")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--ci", metavar="NAME", help="the share of a CI run: fixed seeds, and new ones drawn from NAME")
    parser.add_argument("--planted", action="store_true", help="look for every planted bug")
    parser.add_argument("--only", default="", help="with --planted: only bugs with this in their name")
    parser.add_argument("--change", action="append", default=[], metavar="FIELD=VALUE", help="change the drawn plan")
    parser.add_argument(
        "--moves", action="store_true", help="logical queues move, groups are drained, a topic is compacted"
    )
    parser.add_argument("--compaction", action="store_true", help="a compacted topic outlives the retention of the log")
    parser.add_argument("--resends", action="store_true", help="clients without sequence numbers retry at any replica")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--verbose", action="store_true", help="print the trace")
    requested = parser.parse_args()
    if requested.seeds < 1 or requested.jobs < 1:
        parser.error("--seeds and --jobs must be at least 1")
    if requested.fault_seconds is None:
        requested.fault_seconds = MOVES_FAULT_S if requested.moves else FAULT_S
    if requested.planted:
        return print_table(requested.jobs, requested.only)
    if requested.ci is not None:
        return _ci(requested.ci, requested.jobs)
    load, states = _load(requested)
    if load or requested.change or requested.verbose:
        drawn = [draw_plan(requested.first_seed + number, requested.fault_seconds) for number in range(requested.seeds)]
        plans = [_changed(load(plan) if load else plan, requested.change) for plan in drawn]
        return _single(plans, states, requested.jobs, verbose=requested.verbose)
    campaign = run_campaign(
        first_seed=requested.first_seed,
        seeds=requested.seeds,
        hours=requested.hours,
        fault_s=requested.fault_seconds,
        jobs=requested.jobs,
        notify=_notify,
    )
    _explain(campaign, requested.fault_seconds, shrinks=not requested.no_shrink)
    print(campaign.ledger())
    return 1 if campaign.violations else 0


def _load(requested: argparse.Namespace) -> tuple[Callable[[Plan], Plan] | None, tuple[str, ...]]:
    """Return the function that replaces a plan's workload, if any, and the states to report for it."""
    if requested.moves:
        return with_moves, (*Compaction.states, *Moves.states)
    if requested.compaction:
        return with_compaction, (*Compaction.states, *Compaction.rare)
    if requested.resends:
        return with_resends, Resends.states
    return None, ()


def _ci(name: str, jobs: int) -> int:
    """Run fixed seeds to catch regressions, and new seeds so that each CI run explores more."""
    new = zlib.crc32(name.encode()) % 1_000_000 + 1_000_000
    print(f"fixed seeds 0 to {CI_FIXED_SEEDS - 1}, new ones from {new} (drawn from {name!r})", flush=True)
    status = 0
    for first, count in ((0, CI_FIXED_SEEDS), (new, CI_NEW_SEEDS)):
        campaign = run_campaign(first_seed=first, seeds=count, fault_s=CI_FAULT_S, jobs=jobs, notify=_notify)
        _explain(campaign, CI_FAULT_S, shrinks=False)
        print(campaign.ledger(), flush=True)
        status = status or (1 if campaign.violations else 0)
    return status


def _single(plans: list[Plan], states: tuple[str, ...], jobs: int, *, verbose: bool) -> int:
    """Run traced or modified plans outside a campaign. Print their digests and the totals of `states`."""
    reached: Counter[str] = Counter()
    failed = []
    with multiprocessing.get_context("spawn").Pool(jobs) if jobs > 1 and not verbose else nullcontext() as pool:
        keep = sys.stdout.write if verbose else None
        results = pool.imap(without_history, plans) if pool else (simulate(plan, keep=keep) for plan in plans)
        for plan, result in zip(plans, results, strict=True):
            print(f"plan: {plan}")
            _notify(result)
            reached.update(result.reached, kills=result.kills)
            failed += [plan.seed] if result.violations else []
    if states:
        states += tuple(sorted(each for each in reached if each.startswith(ACCEPTED)))
        print("reached: " + ", ".join(f"{state} {reached[state]}" for state in (*states, "kills")))
        print(f"{len(plans)} seeds, with violations: {failed or 'none'}")
    return 1 if failed else 0


def _changed(plan: Plan, changes: list[str]) -> Plan:
    for change in changes:
        name, _, value = change.partition("=")
        plan = replace(plan, **{name: ast.literal_eval(value)})
    return plan


def _notify(result: Result) -> None:
    print(
        f"seed {result.seed}: {result.seconds:.0f} s, {len(result.faults)} faults, {result.kills} kills, "
        f"{result.acked} acked, {result.unknown} unknown, digest {result.digest[:12]}"
        + (f", VIOLATIONS {len(result.violations)}" if result.violations else ""),
        flush=True,
    )
    for violation in result.violations:
        print(f"  violation: {violation}", flush=True)


def _explain(campaign: Campaign, fault_s: float, *, shrinks: bool) -> None:
    for number, seed in enumerate(campaign.failed):
        print(f"repeat: {_command(draw_plan(seed, fault_s))}", flush=True)
        if shrinks and number < SHRUNK_MAX:
            plan = draw_plan(seed, fault_s)
            rule = rule_of(simulate(plan).violations[0])
            small = shrink(plan, lambda each: simulate(each).violations, rule)
            print(f"  shrunk, still breaks {rule!r}: {_command(small)}", flush=True)
    if campaign.blind:
        print(f"never reached, so the simulation is blind there: {', '.join(campaign.blind)}")
    print("reached: " + ", ".join(f"{state} {count}" for state, count in sorted(campaign.reached.items())))
    print(f"acknowledged {campaign.acked}, unknown {campaign.unknown}")
    print(f"{campaign.rate:.1f} simulated seconds per second of one processor", file=sys.stderr)


def _command(plan: Plan) -> str:
    """Return the command line that reproduces a run."""
    length = "" if plan.fault_s == FAULT_S else f" --fault-seconds {plan.fault_s!r}"
    changes = "".join(f' --change "{name}={value!r}"' for name, value in changes_of(plan).items())
    return f"python -m tests.sim --seeds 1 --first-seed {plan.seed}{length}{changes} --verbose"


if __name__ == "__main__":
    sys.exit(main())
