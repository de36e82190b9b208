"""Runs one twin of a program."""

from __future__ import annotations

import logging
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from pathlib import Path
from unittest.mock import patch

import trio

import trimq.sim.cluster
from broker.replication.base import GroupFailed
from broker.store.errors import StoreError
from namesrv.config import NamesrvConfig
from tests.support.bugs import run_simulation
from tests.twins import ledger, statuses
from tests.twins.actions import Action, Wait
from tests.twins.application import BankIsClosed
from tests.twins.cluster import SETTINGS
from tests.twins.events import BackUpAndRestore, Event
from tests.twins.journal import Entry, Journal
from tests.twins.program import Program
from tests.twins.stage import Stage
from tests.twins.trouble import enter_trouble
from tests.twins.waits import Stalled
from trimq import DeadLetter
from trimq.errors import TrimqError, first_cause
from trimq.sim import Simulation
from trimq.sim.cluster import CLIENT_IP
from trimq.sim.deterministic import HOST

EXPECTED_ERRORS = (TrimqError, OSError, StoreError, GroupFailed, BankIsClosed, DeadLetter)
RESULTS_WITHIN_S = 70.0
"""The time from the end of the last job. The result of a dead letter comes from a consumer, which may lose a pop."""


def run_twin(program: Program, *, is_disturbed: bool, log: Callable[[str], None] | None = None) -> Journal:
    """Run the program with or without its events. The journal's `entries` are the ledger."""
    journal = Journal(log)

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            stage = Stage(sim, program, Path(folder), journal, nursery)
            nursery.start_soon(stage.waits.watch)
            with _noting_internal_errors(stage):
                await stage.set_up()
                nursery.start_soon(statuses.keep_asking, stage)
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


@contextmanager
def _noting_internal_errors(stage: Stage) -> Iterator[None]:
    """Enter each exception that a living process logs as an error, and that no failure or job explains."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            error = record.exc_info and record.exc_info[1] and first_cause(record.exc_info[1])
            dead = [each.ip for each in stage.sim.processes if not each.up]
            dead += [each.name for each in stage.sim.nodes if not each.up]
            if error and not isinstance(error, EXPECTED_ERRORS) and HOST.get() not in dead:
                stage.journal.enter("internal error", record.getMessage()[:80], repr(error))

    logging.root.addHandler(handler := Handler(logging.ERROR))
    try:
        yield
    finally:
        logging.root.removeHandler(handler)


async def _play(stage: Stage, is_disturbed: bool) -> None:
    locks: defaultdict[str, trio.StrictFIFOLock] = defaultdict(trio.StrictFIFOLock)

    async def happen(event: Event) -> None:
        await trio.sleep(event.after_s)
        gate = nullcontext() if isinstance(event, BackUpAndRestore) else stage.beside_others()
        async with gate, locks[event.lock] if event.lock else nullcontext():
            with stage.journal.occurrence(event, stage.journal.events) as occurrence:
                await event.run(stage, occurrence)

    async with trio.open_nursery() as nursery:
        due: list[Event] = []
        for step in (*stage.program.steps, Wait(0)):
            if not isinstance(step, Action):
                if is_disturbed:
                    due.append(step)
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
    await stage.waits.until_done("the restart of", "the stop of")
    journal.end_cron_period()
    await stage.until_quiet()
    await stage.sim.until(stage.has_all_results, RESULTS_WITHIN_S)
    for job in stage.cancel_result_waits():
        journal.enter("no result", job.name, "the wait does not end", since=job.created, job=job, topic=job.topic)
    async with stage.fleet.changing:
        await stage.fleet.stop()
        await ledger.enter_cluster(stage)
        await statuses.enter_statuses(stage)
        await stage.fleet.fill()  # nothing may be left for them, or keep them from starting
        await trio.sleep(3)
        await stage.stop_application()
    ledger.enter_jobs(journal)
    enter_trouble(journal)
