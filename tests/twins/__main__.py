"""Run a campaign of twin runs. The exit status is 1 if a difference is not excused."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.twins.generator import PAIRS, draw_program, shrink
from tests.twins.program import Program
from tests.twins.verdict import Verdict, judge

SHOWN = 4


def judge_seed(seed: int) -> Verdict:
    return judge(draw_program(seed))


def shrunk(program: Program, field: str) -> Program:
    return shrink(program, lambda candidate: any(each.field == field for each in judge(candidate).new))


def show(seed: int, verdict: Verdict) -> None:
    first_of_each = {difference.field: difference for difference in reversed(verdict.new)}
    print(f"seed {seed}: {len(verdict.new)} differences")
    for difference in list(reversed(first_of_each.values()))[:SHOWN]:
        print(f"  {difference}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.twins", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="run just these seeds")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--verbose", action="store_true", help="print what the disturbed twin of a shrunk program does")
    options = parser.parse_args()
    seeds = options.only or range(options.first, options.first + options.seeds)
    failed: dict[int, Verdict] = {}
    excused, meetings = Counter[str](), Counter[tuple[str, str]]()
    simulated_s = 0.0
    with ProcessPoolExecutor(options.jobs) as pool:
        for seed, verdict in zip(seeds, pool.map(judge_seed, seeds), strict=True):
            excused.update(verdict.excused.keys())
            meetings.update(verdict.meetings)
            simulated_s += verdict.simulated_s
            if verdict.new:
                failed[seed] = verdict
                show(seed, verdict)
    print(f"{len(seeds)} seeds, {simulated_s / 3600:.1f} simulated hours, {len(failed)} with new differences")
    for name, count in excused.most_common():
        print(f"  excused in {count} seeds: {name}")
    pairs = [(action.__name__, event.__name__) for action, event in PAIRS]
    missed = [pair for pair in pairs if not meetings[pair]]
    print(f"{len(pairs) - len(missed)} of {len(pairs)} pairs of an action and an event have met")
    is_incomplete = bool(missed) and len(seeds) >= len(PAIRS)
    if is_incomplete:
        print("  these have not:", ", ".join(f"{action} and {event}" for action, event in missed))
    if failed and not options.no_shrink:
        seed, verdict = next(iter(failed.items()))
        program = shrunk(draw_program(seed), verdict.new[0].field)
        print(program)
        show(seed, judge(program, print if options.verbose else None))
    return int(bool(failed) or is_incomplete)


if __name__ == "__main__":
    sys.exit(main())
