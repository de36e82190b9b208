"""Run random programs against the model and a simulated cluster. Exits with status 1 if any of them differ."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
import time
from collections import Counter
from contextlib import nullcontext
from functools import partial

from tests.spec.job_steps import JOB_STEPS
from tests.spec.planted import PLANTED
from tests.spec.program import explore, replay, shrink
from tests.spec.reached import REQUIRED, REQUIRED_OF_LITE
from tests.spec.steps import LITE_STEPS, STEPS
from tests.spec.tolerances import TOLERANCES

CAMPAIGN_SEEDS = 50
"""From this many programs on, a run with workers or lite topics must reach all their situations."""


def _one(options: argparse.Namespace, seed: int) -> tuple[str, Counter[str], Counter[str], float, float]:
    patch = PLANTED[options.plant].patch if options.plant else nullcontext
    began = time.process_time()
    log = print if options.verbose and options.no_shrink else None
    result = explore(seed, options.steps, patch, log, lite=options.lite, workers=options.workers)
    cpu_s, report = time.process_time() - began, ""
    if result.violation is not None and options.no_shrink:
        report = f"seed {seed}: {result.violation}"
    elif result.violation is not None:
        small = shrink(result, patch)
        if options.verbose:
            replay(small.program, patch, print)
        report = f"seed {seed}: {small.violation}\n{small.program}"
    steps = Counter(type(step).__name__ for step in result.program.steps)
    return report, steps, result.reached, cpu_s, result.simulated_s


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.spec", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="number of programs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=50, help="steps in each program")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--plant", choices=sorted(PLANTED), help="run with this bug planted")
    parser.add_argument("--lite", action="store_true", help="programs with lite topics")
    parser.add_argument("--workers", action="store_true", help="programs with workers, bulk sends and outages")
    parser.add_argument("--no-shrink", action="store_true", help="report a difference without a minimal program")
    parser.add_argument("--verbose", action="store_true", help="print steps, deliveries and warnings")
    options = parser.parse_args()

    gc.freeze()  # each run starts with a full collection
    seeds, run = range(options.first, options.first + options.seeds), partial(_one, options)
    differences, steps, cpu_s, simulated_s = 0, Counter[str](), 0.0, 0.0
    reached = Counter[str]()
    with multiprocessing.get_context("fork").Pool(options.jobs) if options.jobs > 1 else nullcontext() as pool:
        for report, counts, situations, cpu, simulated in pool.imap_unordered(run, seeds) if pool else map(run, seeds):
            steps += counts
            reached += situations
            cpu_s, simulated_s = cpu_s + cpu, simulated_s + simulated
            if report:
                differences += 1
                print(report, flush=True)
    print(", ".join(f"{kind.__name__} {steps[kind.__name__]}" for kind in STEPS | LITE_STEPS | JOB_STEPS))
    print(", ".join(f"{name} {reached[name]}" for name in REQUIRED + REQUIRED_OF_LITE))
    print("tolerated:", ", ".join(f"{tolerance.name} {reached[tolerance.name]}" for tolerance in TOLERANCES))
    required = (REQUIRED if options.workers else ()) + (REQUIRED_OF_LITE if options.lite else ())
    missed = [name for name in required if len(seeds) >= CAMPAIGN_SEEDS and not reached[name]]
    if missed:
        print(f"never reached: {', '.join(missed)}")
    print(
        f"{len(seeds)} programs, {steps.total()} steps, {simulated_s / 3600:.1f} simulated hours,"
        f" {cpu_s / len(seeds):.2f} s of CPU each: {differences} differences"
    )
    return 1 if differences or missed else 0


if __name__ == "__main__":
    sys.exit(main())
