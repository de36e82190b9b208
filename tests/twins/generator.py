"""Draws random programs, and shrinks those that show a difference."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import product

from tests.twins.actions import ACTIONS, MoveQueue, Send, SetQuotas, Wait
from tests.twins.events import EVENTS, Promote
from tests.twins.program import Layout, Part, Program, Service, Step

CANNOT_MEET = {(MoveQueue, Promote)}  # logical queues need Raft
PAIRS = [pair for pair in product(ACTIONS, EVENTS) if pair not in CANNOT_MEET]
random.Random("pairs").shuffle(PAIRS)


def draw_program(seed: int) -> Program:
    """Return a random program. It has one pair of `PAIRS` for certain, so consecutive seeds cover them all."""
    rng = random.Random(f"{seed}/twins")
    program, pair = _draw_cluster_for(rng, *PAIRS[seed % len(PAIRS)])
    actions, events = _favouring_some(rng, ACTIONS), _favouring_some(rng, EVENTS)
    scenes = [_at_a_busy_time(rng, program, pair)]  # first, so that its event waits for no other
    for _ in range(rng.randint(1, 2)):
        together = [_draw_step(rng, events, program) for _ in range(rng.choice((1, 1, 2, 3)))]
        scenes.append(_at_a_busy_time(rng, program, [*together, _draw_step(rng, actions, program)]))
    for _ in range(rng.randint(2, 5)):
        scenes.insert(rng.randint(0, len(scenes)), [_draw_step(rng, actions, program)])
    steps = [step for scene in scenes for step in (*scene, Wait.draw(rng))]
    if any(isinstance(step, SetQuotas) for step in steps):  # a larger burst would exceed the rate until its sends fail
        steps = [replace(step, count=min(step.count, 20)) if isinstance(step, Send) else step for step in steps]
    return replace(program, steps=tuple(steps), seed=seed)


def _draw_cluster_for(rng: random.Random, action: type[Step], event: type[Step]) -> tuple[Program, list[Step]]:
    while True:
        layout = Layout.draw(rng)
        services = tuple(Service.draw(rng).made_valid(layout) for _ in range(rng.choice((1, 2, 2))))
        program = Program(layout, services, ())
        pair = [_fitting(rng, kind, program) for kind in (event, action)]
        if all(pair):
            return program, [replace(pair[0], after_s=0), pair[1]]


def _at_a_busy_time(rng: random.Random, program: Program, steps: list[Step]) -> list[Step]:
    """Often, let jobs run and arrive while the steps happen, and let more follow them."""
    before = [_draw_step(rng, {Send: 1}, program) for _ in range(rng.choice((0, 1, 1, 2)))]
    after = [_draw_step(rng, {Send: 1}, program) for _ in range(rng.choice((0, 1, 1)))]
    return [*before, Wait(rng.choice((0, 1, 1))), *steps, Wait.draw(rng), *after]


def _favouring_some(rng: random.Random, weights: Mapping[type[Step], float]) -> dict[type[Step], float]:
    return {kind: weight * rng.choice((0.3, 1, 1, 3)) for kind, weight in weights.items()}


def _draw_step(rng: random.Random, weights: Mapping[type[Step], float], program: Program) -> Step:
    while True:
        (kind,) = rng.choices(list(weights), list(weights.values()))
        if step := _fitting(rng, kind, program):
            return step


def _fitting(rng: random.Random, kind: type[Step], program: Program) -> Step | None:
    return next((step for step in (kind.draw(rng) for _ in range(10)) if step.fits(program)), None)


def shrink(program: Program, still_differs: Callable[[Program], bool], *, tries: int = 150) -> Program:
    """Return a simpler program that still shows the difference."""
    tried = {program}
    while True:
        for candidate in _simpler(program):
            if candidate in tried or not candidate.is_valid():
                continue
            if len(tried) > tries:
                return program
            tried.add(candidate)
            if still_differs(candidate):
                program = candidate
                break
        else:
            return program


def _simpler(program: Program) -> Iterator[Program]:
    steps, services = program.steps, program.services
    size = len(steps) // 2
    while size:
        for at in reversed(range(0, len(steps), size)):
            yield replace(program, steps=steps[:at] + steps[at + size :])
        size //= 2
    for service in services[: 2 * (len(services) > 1)]:
        yield replace(program, services=(service,))
    for layout in _with_one_default(program.layout):
        yield replace(program, layout=layout)
    for name in "services", "steps":
        parts = getattr(program, name)
        for at, part in enumerate(parts):
            for simpler in _with_one_default(part):
                yield replace(program, **{name: (*parts[:at], simpler, *parts[at + 1 :])})


def _with_one_default(part: Part) -> list[Part]:
    return [part.with_default(name) for name in part.changed_fields()]
