"""`python -m tests.fuzz`: fuzz every parser of external input.

    python -m tests.fuzz --cases 10000000                   all parsers, each with its share
    python -m tests.fuzz --parser records --cases 200000    one parser
    python -m tests.fuzz --parser records --seed 17 --cases 1000     reproduce a finding

A parser must return a value or raise its documented error. Anything else is printed and makes the exit status 1. Cases
come in blocks of 1,000 with separate seeds, so that a finding late in a long run can be reproduced quickly.
"""

from __future__ import annotations

import argparse
import faulthandler
import logging
import sys
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

import trio

from tests.fuzz.mutation import Mutation
from tests.fuzz.parsers import PARSERS, Parser

BLOCK = 1_000
SHOWN_MAX = 5
"""The maximum number of findings printed per parser."""


@dataclass
class Result:
    """The results for one parser."""

    read: int = 0
    refused: int = 0
    findings: dict[str, str] = field(default_factory=dict)
    """The first failing case for each location that raised."""
    seconds: float = 0.0
    slowest_s: float = 0.0
    """CPU time of the slowest block."""

    @property
    def cases(self) -> int:
        return self.read + self.refused


def run_parser(name: str, parser: Parser, cases: int, seed: int) -> Result:
    """Run `cases` cases. More than 1,000 are rounded up to whole blocks."""
    mutation, result = Mutation(parser.samples, parser.words), Result()
    blocks = max(1, round(cases / BLOCK))
    for number in range(seed, seed + blocks):
        begun = time.process_time()
        _run_block(name, parser, mutation, number, min(cases, BLOCK), result)
        took = time.process_time() - begun
        result.seconds += took
        result.slowest_s = max(result.slowest_s, took)
    return result


def _run_block(name: str, parser: Parser, mutation: Mutation, seed: int, cases: int, result: Result) -> None:
    random = Random(f"{name} {seed}")
    draw, read, refusals = mutation.draw, parser.read, parser.refusals
    refused = 0
    for _ in range(cases):
        case = draw(random)
        try:
            read(case)
        except refusals:
            refused += 1
        except Exception as error:
            refused += 1
            frames = traceback.extract_tb(error.__traceback__)
            where = f"{type(error).__name__} at {frames[-1].filename}:{frames[-1].lineno}"
            if where not in result.findings:
                text = "".join(traceback.format_exception(error))
                again = f"python -m tests.fuzz --parser {name!r} --seed {seed} --cases {BLOCK}"
                result.findings[where] = f"{again}\n{case!r:.2000}\n{text}"
    result.refused += refused
    result.read += cases - refused


def shares(cases: int) -> Iterator[tuple[str, Parser, int]]:
    """Yield each parser with its share of `cases`."""
    total = sum(parser.share for parser in PARSERS.values())
    for name, parser in PARSERS.items():
        yield name, parser, max(1, -(-cases * parser.share // total))


def main() -> int:
    requested = argparse.ArgumentParser(prog="python -m tests.fuzz", description="Damaged input for every parser.")
    requested.add_argument("--cases", type=int, default=100_000, help="in all (default 100,000)")
    requested.add_argument("--seed", type=int, default=0)
    requested.add_argument("--parser", choices=sorted(PARSERS), help="only this one")
    given = requested.parse_args()
    faulthandler.enable()
    logging.disable()
    chosen = [(given.parser, PARSERS[given.parser], given.cases)] if given.parser else list(shares(given.cases))
    return trio.run(_report, chosen, given.seed)


async def _report(chosen: list[tuple[str, Parser, int]], seed: int) -> int:
    """Run and report under Trio, because some parsers belong to a connection and use Trio's clock."""
    cases = findings = 0
    print(f"{'parser':22}{'cases':>10}{'read':>10}{'refused':>10}{'us each':>9}{'at most':>9}  findings")
    for name, parser, share in chosen:
        print(f"{name:22}", end="", flush=True)  # print the name first, in case compiled code crashes
        found = run_parser(name, parser, share, seed)
        each, most = found.seconds / found.cases * 1e6, found.slowest_s / min(share, BLOCK) * 1e6
        row = f"{found.cases:>10,}{found.read:>10,}{found.refused:>10,}{each:>9.1f}{most:>9.1f}"
        print(f"{row}  {len(found.findings) or '-'}", flush=True)
        for text in list(found.findings.values())[:SHOWN_MAX]:
            print(text, flush=True)
        cases += found.cases
        findings += len(found.findings)
    print(f"{cases:,} cases, {findings} unhandled exceptions")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
