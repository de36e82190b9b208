"""Programs: generate one from a seed, run it, and shrink it when it fails."""

from __future__ import annotations

import logging
import random
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, fields, replace
from math import inf
from pathlib import Path

import trio

from tests.spec import group_steps, handler_steps  # noqa: F401  (they add their steps to the tables)
from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.spec.job_steps import JOB_STEPS, StartWorker
from tests.spec.model import LITE, Violation
from tests.spec.reached import counting
from tests.spec.stage import GROUPS, Stage
from tests.spec.steps import LITE_STEPS, STEPS, CheckLag, CreateParent, CreateTopic, Finish, JoinLite, Step
from tests.support.bugs import run_simulation
from trimq.errors import first_cause
from trimq.sim import Simulation

Patch = Callable[[], AbstractContextManager[object]]
LIMIT_S = 3600


@dataclass(frozen=True)
class Program:
    steps: tuple[Step, ...]
    setup: Setup = Setup()  # noqa: RUF009  (frozen)
    seed: int = 0
    """Seeds the simulator."""

    def __str__(self) -> str:
        """Format the program as a call of `check`, to paste into `test_regressions.py`."""
        options = [f"{name}={value}" for name, value in vars(self.setup).items() if value != getattr(Setup, name)]
        arguments = [*map(repr, self.steps), *options, *([f"seed={self.seed}"] if self.seed else [])]
        return "check(\n" + "".join(f"    {argument},\n" for argument in arguments) + ")"


@dataclass(frozen=True)
class Result:
    program: Program
    """The steps that ran."""
    violation: Violation | None
    simulated_s: float
    reached: Counter[str]


def check(*steps: Step, seed: int = 0, **setup: object) -> None:
    """Run a program, and raise if the cluster differs from the model."""
    result = replay(Program(steps, Setup(**setup), seed))
    if result.violation is not None:
        raise result.violation
    assert result.program.steps == steps, "some steps were not enabled"


def replay(program: Program, patch: Patch = nullcontext, log: Callable[[str], None] | None = None) -> Result:
    return _run(program, lambda stage: (step for step in program.steps if step.enabled(stage)), patch, log)


def explore(
    seed: int,
    length: int = 50,
    patch: Patch = nullcontext,
    log: Callable[[str], None] | None = None,
    *,
    lite: bool = False,
    workers: bool = False,
) -> Result:
    """Run the random program of a seed. `lite` adds lite topics, and `workers` the steps of `job_steps.py`."""
    rng = random.Random(f"{seed}/program")
    setup = Setup(nodes=rng.choice((1, 1, 1, 3)), accounts=rng.random() < 0.2, tiered=rng.random() < 0.1)
    if workers:
        setup = replace(setup, **rng.choice(({}, {"nodes": 3}, {"nodes": 2, "master_slave": True})))
    return _run(Program((), setup, seed), lambda stage: _draw(rng, stage, length, lite, workers), patch, log)


def _draw(rng: random.Random, stage: Stage, length: int, lite: bool, workers: bool) -> Iterator[Step]:
    """Yield random steps. Each program favours some kinds and omits some rare ones, to reach rare combinations."""
    kinds = STEPS | LITE_STEPS if lite else STEPS
    if workers:
        kinds = kinds | JOB_STEPS
        first = CreateTopic(kind=rng.choice(("plain", "logical", "priority")), queues=2)
        yield first if first.enabled(stage) else CreateTopic(queues=2)
        yield replace(StartWorker.draw(rng), source="orders", group="billing_orders")
    if lite:
        parent = "eu_orders" if workers else "orders"
        yield CreateParent(topic=parent, queues=rng.choice((1, 2)))
        yield JoinLite(source=parent, mode=rng.choice(LITE))
    weights = [weight * rng.choice((1, 1, 2) if weight > 10 else (0, 1, 1, 3)) for weight in kinds.values()]
    while length:
        (kind,) = rng.choices(list(kinds), weights)
        for step in (kind.draw(rng) for _ in range(8)):
            if step.enabled(stage):
                length -= 1
                yield step
                break
    yield Finish()
    for step in [CheckLag(group=group) for group in GROUPS]:
        if step.enabled(stage):
            yield step


def _run(
    program: Program, steps: Callable[[Stage], Iterable[Step]], patch: Patch, log: Callable[[str], None] | None
) -> Result:
    ran: list[Step] = []
    ended, reached = 0.0, Counter[str]()

    async def scenario(sim: Simulation) -> None:
        nonlocal ended
        sim.nursery.start_soon(_limit_time)
        stage = Stage(Deployment(sim, program.setup), Path(folder))
        stage.model.reached = reached
        stage.model.log = log or stage.model.log
        await trio.sleep(0.3)
        await stage.connect()
        for step in steps(stage):
            ran.append(step)
            stage.model.log(f"{trio.current_time():8.3f} {step!r}")
            await step.run(stage)
            await trio.sleep(0.03)
        if not any(isinstance(step, Finish) for step in ran):
            await Finish().run(stage)
        await stage.disconnect()
        ended = trio.current_time()

    violation, disabled = None, logging.root.manager.disable
    with tempfile.TemporaryDirectory() as folder, simulated_tools(), counting(reached), patch():
        logging.disable(logging.NOTSET if log else logging.CRITICAL)
        try:  # a patch that cannot be applied is no violation
            run_simulation(scenario, seed=program.seed, settings=program.setup.settings(), limit_s=inf)
        except Exception as error:
            violation = _as_violation(error)
        finally:
            logging.disable(disabled)
    return Result(replace(program, steps=tuple(ran)), violation, ended, reached)


async def _limit_time() -> None:
    """End a program that hangs. The simulator's own limit is a deadline, which would replace every client's timeout."""
    await trio.sleep(LIMIT_S)
    raise trio.TooSlowError(f"the program has run for {LIMIT_S} s")


def _as_violation(error: Exception) -> Violation:
    found = error.subgroup(Violation) if isinstance(error, ExceptionGroup) else None
    cause = first_cause(found or error)
    if isinstance(cause, Violation):
        return cause
    return Violation(type(cause).__name__, "".join(traceback.format_exception(cause, limit=-5, chain=False)))


def shrink(failed: Result, patch: Patch = nullcontext) -> Result:
    """Remove steps and simplify values for as long as the same rule is violated."""
    best = failed

    def attempt(program: Program) -> bool:
        nonlocal best
        result = replay(program, patch)
        same = result.violation is not None and result.violation.rule == failed.violation.rule
        if same:
            best = result
        return same

    def with_steps(steps: Iterable[Step]) -> Program:
        return replace(best.program, steps=tuple(steps))

    def remove(size: int) -> None:
        end = len(best.program.steps)
        while end > 0:
            steps, start = best.program.steps, max(end - size, 0)
            attempt(with_steps(steps[:start] + steps[end:]))
            end = min(start, len(best.program.steps))

    for each in fields(Setup):
        if getattr(best.program.setup, each.name) != each.default:
            attempt(replace(best.program, setup=replace(best.program.setup, **{each.name: each.default})))
    for kind in dict.fromkeys(type(step) for step in reversed(best.program.steps)):
        if any(type(step) is kind for step in best.program.steps):
            attempt(with_steps(step for step in best.program.steps if type(step) is not kind))
    for size in (4, 1):
        remove(size)
    for at in range(len(best.program.steps)):
        for each in fields(best.program.steps[at]) if at < len(best.program.steps) else ():
            steps = best.program.steps
            if at < len(steps) and getattr(steps[at], each.name, each.default) != each.default:
                attempt(with_steps([*steps[:at], replace(steps[at], **{each.name: each.default}), *steps[at + 1 :]]))
    remove(1)
    attempt(replace(best.program, seed=0))
    return best
