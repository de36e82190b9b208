"""Draws random programs, and shrinks those that show a difference."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from tests.twins.actions import ACTIONS, Wait
from tests.twins.events import EVENTS
from tests.twins.program import Layout, Part, Program, Service, Step


def draw_program(seed: int) -> Program:
    rng = random.Random(f"{seed}/twins")
    layout = Layout.draw(rng)
    services = tuple(Service.draw(rng).made_valid(layout) for _ in range(rng.choice((1, 2, 2))))
    program = Program(layout, services, (), seed)
    actions, events = _favouring_some(rng, ACTIONS), _favouring_some(rng, EVENTS)
    steps: list[Step] = []
    for _ in range(rng.randint(6, 12)):
        steps.append(_draw_step(rng, actions, program))
        if rng.random() < 0.5:
            steps.append(Wait.draw(rng))
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(steps) + 1)
        steps[at:at] = [_draw_step(rng, events, program) for _ in range(rng.choice((1, 1, 2, 3)))]
    return replace(program, steps=tuple(steps))


def _favouring_some(rng: random.Random, weights: Mapping[type[Step], float]) -> dict[type[Step], float]:
    return {kind: weight * rng.choice((0.3, 1, 1, 3)) for kind, weight in weights.items()}


def _draw_step(rng: random.Random, weights: Mapping[type[Step], float], program: Program) -> Step:
    while True:
        (kind,) = rng.choices(list(weights), list(weights.values()))
        for step in (kind.draw(rng) for _ in range(10)):
            if step.fits(program):
                return step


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
