"""Runs the background tasks that are active only while this replica is the ready leader.

They start when the replica becomes ready, and are cancelled in the step that drops the leader's view. A task that was
about to run at that moment gets `NotLeading` from the admission instead. So no task checks its role or catches that.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from broker.hooks import Component, Hook, background_task, leader_task, on_role_change, on_term_begin, on_term_end
from broker.log.leader_term import LeaderTerm
from broker.log.requests import Refused
from broker.replication.base import GroupFailed, NotLeading, OutcomeUnknown, Overloaded, Replicator
from broker.server.metrics import Counters
from broker.store.errors import StoreBroken
from trimq.errors import first_cause

__all__ = ["LeaderTasks", "outlive_terms"]

log = logging.getLogger(__name__)

RESTART_S = 0.2
"""Delay before restarting a task whose write was refused during the term."""
FAILED_RESTART_S = 1.0
"""Delay before restarting a task after an unexpected error."""
RESTARTED = "a background task failed and will be restarted"


class LeaderTasks(Component):
    """Runs the components' leader tasks, and calls their hooks for roles and terms."""

    def __init__(
        self, replicator: Replicator, leader_term: LeaderTerm, counters: Counters, components: Sequence[Component]
    ) -> None:
        self._replicator = replicator
        self._counters = counters
        self._components = components
        self._hooks: dict[Hook, list[Any]] = {}  # Any: see each hook
        """Looked up before the first event, so that a failover does not wait for it."""
        self._term = trio.CancelScope()
        leader_term.on_end.append(self._cancel_tasks)

    def _cancel_tasks(self) -> None:
        self._term.cancel()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow role events until cancelled."""
        for hook in on_role_change, on_term_begin, leader_task, on_term_end:
            self._hooks[hook] = hook.methods(self._components)
        task_status.started()
        async for event in self._replicator.subscribe():
            for observe in self._hooks[on_role_change]:
                observe(event)
            if event.ready:
                await self._lead()

    async def _lead(self) -> None:
        """Run the tasks until the term ends."""
        for begin in self._hooks[on_term_begin]:
            begin()
        try:
            async with trio.open_nursery() as nursery:
                self._term = nursery.cancel_scope
                for task in self._hooks[leader_task]:
                    nursery.start_soon(self._keep, task)
                await trio.sleep_forever()
        finally:
            for end in self._hooks[on_term_end]:
                end()

    async def _keep(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task until it returns. A failure restarts it, and leaves the replica and other tasks running."""
        logged = ""
        while True:
            pause_s = RESTART_S
            try:
                await task()
                return
            except* (NotLeading, Overloaded, OutcomeUnknown) as errors:
                log.debug("a leader task was refused", extra={"error": str(first_cause(errors))})
            except* Refused as errors:
                if repr(errors) != logged:
                    logged = repr(errors)
                    facts = {"error": str(first_cause(errors))}
                    log.warning("a leader task was refused and will be restarted", extra=facts)
            except* (StoreBroken, GroupFailed):
                raise
            except* Exception as errors:
                self._counters.task_failures += 1
                pause_s = FAILED_RESTART_S
                if repr(errors) != logged:
                    logged = repr(errors)
                    log.error(RESTARTED, exc_info=first_cause(errors))
            await trio.sleep(pause_s)


async def outlive_terms(
    task: Callable[..., Awaitable[None]], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run a background task. It is a bug if one needs the leader's view, but the replica must not fail for that."""
    while True:
        try:
            await task(task_status=task_status)
            return
        except* NotLeading as errors:
            log.error(RESTARTED, exc_info=first_cause(errors))
        task_status = trio.TASK_STATUS_IGNORED
        await trio.sleep(RESTART_S)
