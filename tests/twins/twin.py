"""Runs one twin of a program."""

from __future__ import annotations

import logging
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from math import inf
from pathlib import Path
from unittest.mock import patch

import trio

import trimq.sim.cluster
from namesrv.config import NamesrvConfig
from tests.support.bugs import run_simulation
from tests.twins import ledger
from tests.twins.actions import Action, Wait
from tests.twins.cluster import SETTINGS
from tests.twins.events import Event
from tests.twins.journal import Entry, Journal
from tests.twins.program import Program
from tests.twins.stage import Stage, Stalled
from trimq.errors import first_cause
from trimq.sim import Simulation
from trimq.sim.cluster import CLIENT_IP

RESULTS_WITHIN_S = 70.0
"""The time from the end of the last job. The result of a dead letter comes from a consumer, which may lose a pop."""


def run_twin(program: Program, *, is_disturbed: bool, log: Callable[[str], None] | None = None) -> Journal:
    """Run the program with or without its events. The journal's `entries` are the ledger."""
    journal = Journal(log)

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            stage = Stage(sim, program, Path(folder), journal, nursery)
            nursery.start_soon(stage.watch_for_stalls)
            await stage.set_up()
            await _play(stage, is_disturbed)
            await _finish(stage)
            nursery.cancel_scope.cancel()

    name_server = partial(NamesrvConfig, admin_allow_from=CLIENT_IP)
    disabled = logging.root.manager.disable
    logging.disable(logging.NOTSET if log else logging.CRITICAL)
    try:
        with tempfile.TemporaryDirectory() as folder, patch.object(trimq.sim.cluster, "NamesrvConfig", name_server):
            run_simulation(scenario, seed=program.seed, settings=SETTINGS, limit_s=inf)
    except Exception as raised:
        error = first_cause(raised)
        field = "stalled" if isinstance(error, Stalled) else "crashed"
        detail = "" if field == "stalled" else "".join(traceback.format_exception(error, limit=-2))
        journal.entries[field, "the program"] = Entry(repr(error), detail=detail, start=0, end=journal.last_progress)
    finally:
        logging.disable(disabled)
    return journal


async def _play(stage: Stage, is_disturbed: bool) -> None:
    locks: defaultdict[str, trio.StrictFIFOLock] = defaultdict(trio.StrictFIFOLock)

    async def happen(event: Event) -> None:
        await trio.sleep(event.after_s)
        await stage.until("a restore", lambda: stage.may_begin_events)
        async with locks[event.lock] if event.lock == "backup" else nullcontext():
            stage.events_under_way += 1
            async with locks[event.lock] if event.lock not in ("", "backup") else nullcontext():
                with stage.journal.occurrence(event, stage.journal.events) as occurrence:
                    await event.run(stage, occurrence)
            stage.events_under_way -= 1

    async with trio.open_nursery() as nursery:
        due: list[Event] = []
        for step in (*stage.program.steps, Wait(0)):
            if not isinstance(step, Action):
                due += [step] * is_disturbed
                continue
            async with stage.acting:
                await step.prepare(stage)
                while due:
                    nursery.start_soon(happen, due.pop(0))
                with stage.journal.occurrence(step, stage.journal.actions):
                    await step.run(stage)


async def _finish(stage: Stage) -> None:
    """Wait for the end of all work, deploy once more, and write the ledger."""
    journal = stage.journal
    await stage.until("its workers", lambda: not stage.is_waiting_for("the restart of", "the stop of"))
    await stage.until_quiet()
    await stage.sim.until(stage.has_all_results, RESULTS_WITHIN_S)
    for job in stage.cancel_result_waits():
        journal.enter("no result", job.name, "the wait does not end", since=job.created, job=job, topic=job.topic)
    async with stage.fleet.changing:
        await stage.fleet.stop()
        await ledger.enter_cluster(stage)
        await stage.fleet.fill()  # nothing may be left for them, or keep them from starting
        await trio.sleep(3)
        await stage.stop_application()
    ledger.enter_jobs(journal)
    ledger.enter_occurrences(stage)
